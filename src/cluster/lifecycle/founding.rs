//! How a cluster begins: one node makes itself the only voter of a cluster with a random id.
//!
//! Empty nodes cannot tell a new cluster from one whose data is out of reach. So only a call of
//! `found` begins a cluster, or the setting `found_if_all_empty`. Both first ask the seeds, and
//! give up if a node with data answers.
//!
//! The cluster accepts no request until it *opens*, when a majority of `voters` have become voters.
//! A founder that stays alone has therefore acknowledged nothing, and can still join another
//! cluster (`search.rs`).

use super::view::LifecycleView;
use crate::base::time::Instant;
use crate::cluster::members::{Contact, FoundRequest, NodeReport};
use crate::cluster::replication::Context;
use crate::error::{Error, ErrorKind, Result};

/// How many election timeouts a call of `found` waits for the answers of silent seeds.
const ANSWER_TIMEOUTS: u32 = 2;

/// A call of `found` that waits for the answers of the seeds.
#[derive(Debug)]
pub(super) struct PendingFounding {
    pub request: FoundRequest,
    until: Instant,
}

impl PendingFounding {
    pub(super) fn new(cx: &Context, request: FoundRequest) -> Self {
        Self { request, until: cx.now.after(cx.settings.election * ANSWER_TIMEOUTS) }
    }
}

/// Returns whether this node founds a cluster now, or why its call fails. `None` if it waits.
pub(super) fn decide(node: &LifecycleView<'_>) -> Option<Result<()>> {
    let Some(pending) = &node.search.founding else {
        let is_due = node.cx.settings.found_if_all_empty && is_first_of_empty_nodes(node);
        return is_due.then_some(Ok(()));
    };
    // A report without a cluster can be from an earlier call that has failed, so wait for the
    // answer that replaces it.
    let is_decided = !node.is_empty()
        || node.search.all_reports().any(|(_, it)| it.knows_cluster())
        || node.cx.now >= pending.until
        || node.silent_seeds().is_empty();
    is_decided.then(|| existing_data(node).map_or(Ok(()), Err))
}

/// Returns the error of `found` if this node or another one has data.
fn existing_data(node: &LifecycleView<'_>) -> Option<Error> {
    let (holder, cluster) = if node.is_empty() {
        let (Contact { name, address }, report) =
            node.search.all_reports().find(|(_, report)| !report.is_empty)?;
        (format!("{name:?} at {address:?}"), report.cluster)
    } else {
        ("this node".to_owned(), node.cx.peers.address.cluster)
    };
    let data = match cluster.get() {
        0 => "is creating its directory, or cannot read it".to_owned(),
        _ => format!("has the data of cluster {cluster}"),
    };
    let text = format!(
        "cannot found a cluster: {holder} {data}: a new cluster needs empty directories on all \
         replicas"
    );
    Some(Error::new(ErrorKind::ClusterExists, text))
}

/// Returns whether enough nodes are empty, none has data, and this one has the lowest name.
///
/// A seed records each probe that it answers. So of two nodes of which one is a seed of the
/// other, at most one finds that it is the first.
fn is_first_of_empty_nodes(node: &LifecycleView<'_>) -> bool {
    let own = (node.cx.settings.name.as_str(), node.cx.own_address());
    let is_empty_and_later = |(contact, report): (&Contact, &NodeReport)| {
        let is_later = (contact.name.as_str(), contact.address.as_str()) >= own;
        report.is_empty && (is_later || report.never_votes)
    };
    // A member that waits for its first snapshot knows a cluster, which may still have data.
    let can_ask = node.cx.settings.seeds.iter().any(|seed| seed != own.1);
    node.is_empty()
        && node.may_search()
        && node.cx.settings.may_vote
        && (can_ask || !node.stage.is_member())
        && node.search.all_reports().all(is_empty_and_later)
        && node.silent_seeds().is_empty()
        && node.known_replicas().len() >= node.cx.settings.voters
}
