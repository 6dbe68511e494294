//! The NOSPACE alarm, which rejects writes that add data until an operator disarms it.
//!
//! Each member that has reached the quota has an attribute. Puts run in a transaction that requires
//! that there is none, so the alarm starts and ends at the same log position on all members.

use bytes::Bytes;
use quorate::txn::TxnOps;
use quorate::{Compare, Header, KeyRange, Node, NodeId};

use super::Services;
use super::error::EtcdError;

/// The prefix of the attributes. The id of the member follows.
const PREFIX: &str = "nospace/";

/// Returns the members that have a NOSPACE alarm, as far as this member knows. It needs no quorum.
///
/// # Errors
///
/// Fails if the node has shut down or is overloaded.
pub async fn alarms(node: &Node) -> quorate::Result<Vec<NodeId>> {
    Ok(members_of(&node.store().attributes().list_local(PREFIX).await?))
}

impl Services {
    /// Runs operations that add data, unless there is an alarm.
    pub(super) async fn write_unless_alarm<T: TxnOps>(
        &self,
        ops: T,
    ) -> Result<(Header, T::Response), EtcdError> {
        let no_alarm = Compare::no_attribute(KeyRange::prefix(Bytes::from(PREFIX)));
        match self.store.txn().when(no_alarm).then(ops).await {
            Ok(response) => {
                Ok((response.header, response.branch.then().ok_or(EtcdError::NoSpace)?))
            }
            Err(error) => Err(self.raise_if_no_space(error).await),
        }
    }

    /// Fails if there is an alarm. This is for writes that cannot be part of a transaction.
    pub(super) async fn check_no_alarm(&self) -> Result<(), EtcdError> {
        // Another member may have disarmed an alarm that this member still knows.
        if alarms(&self.node).await?.is_empty() || self.list_alarms().await?.is_empty() {
            return Ok(());
        }
        Err(EtcdError::NoSpace)
    }

    /// Converts the error of a write, and raises the alarm of this member if it has no space.
    pub(super) async fn raise_if_no_space(&self, error: quorate::Error) -> EtcdError {
        let id = self.node.id();
        if error.is_no_space() && alarms(&self.node).await.is_ok_and(|all| !all.contains(&id)) {
            // If this fails, for example on a full disk, the next rejected write tries again.
            if self.raise_alarm(id).await.is_ok() {
                tracing::warn!(%error, "raised the alarm NOSPACE: free space, then disarm it");
            }
        }
        error.into()
    }

    pub(super) async fn raise_alarm(&self, member: NodeId) -> quorate::Result<()> {
        self.store.attributes().put(format!("{PREFIX}{member}"), "").await
    }

    /// Disarms the alarm of a member. Returns whether there was one.
    pub(super) async fn disarm_alarm(&self, member: NodeId) -> quorate::Result<bool> {
        self.store.attributes().delete(format!("{PREFIX}{member}")).await
    }

    /// Returns the members that have an alarm, with a linearizable read.
    pub(super) async fn list_alarms(&self) -> quorate::Result<Vec<NodeId>> {
        Ok(members_of(&self.store.attributes().list(PREFIX).await?))
    }
}

fn members_of(attributes: &[(Bytes, Bytes)]) -> Vec<NodeId> {
    let member = |key: &[u8]| str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.parse().ok();
    attributes.iter().filter_map(|(key, _)| member(key)).collect()
}
