//! The names of members, for handles that cannot list the members.

use super::call::CallContext;
use crate::backend::{Lookup, Request};
use crate::error::Result;
use crate::ids::NodeId;
use crate::vec_map::{VecMap, VecSet};

/// Returns the known names of at least these members. A node makes no request for that.
pub(crate) async fn member_names(
    context: &CallContext,
    members: VecSet<NodeId>,
) -> Result<VecMap<NodeId, String>> {
    if let Some(local) = context.store.backend().local() {
        return Ok(members
            .into_iter()
            .filter_map(|id| Some((id, local.member_name(id)?)))
            .collect());
    }
    if members.is_empty() {
        return Ok(VecMap::new());
    }
    context.submit(Request::lookup(Lookup::MemberNames)).await
}
