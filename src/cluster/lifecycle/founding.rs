//! How a cluster begins: one node makes itself the only voter of a cluster with a random id.
//!
//! Empty nodes cannot tell whether the cluster is new, or exists on nodes that they cannot reach.
//! So a cluster begins only on a call of `found`, or with the setting `found_if_all_empty`. In both
//! cases the node first asks the seeds, and gives up if a node with data answers.
//!
//! The cluster accepts no request until it *opens*, when a majority of `voters` have become voters.
//! A founder that stays alone has therefore acknowledged nothing, and can still join another
//! cluster (`search.rs`).

use super::view::LifecycleView;
use crate::base::time::Instant;
use crate::cluster::members::{Contact, FoundRequest, NodeReport};
use crate::cluster::replication::Context;
use crate::error::Error;

/// How long a call to `found` waits for silent seeds to answer, in election timeouts.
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

/// What a node does about founding a cluster.
pub(super) enum FoundingDecision {
    /// No founding is due, or the call of `found` still waits for the seeds.
    Wait,
    Found,
    /// The call of `found` fails with this error.
    Refuse(Error),
}

/// Decides whether this node founds a cluster now.
pub(super) fn decide(view: &LifecycleView<'_>) -> FoundingDecision {
    let Some(pending) = &view.search.founding else {
        let is_due = view.cx.settings.found_if_all_empty && is_first_of_empty_nodes(view);
        return if is_due { FoundingDecision::Found } else { FoundingDecision::Wait };
    };
    // Another node's report ends the wait at once only if the report names a cluster. A node can
    // report data but no cluster if an earlier `found` failed on that node. The node's next answer
    // replaces such a report.
    let is_decided = !view.is_empty()
        || view.search.all_reports().any(|(_, report)| report.knows_cluster())
        || view.cx.now >= pending.until
        || view.silent_seeds().is_empty();
    if !is_decided {
        return FoundingDecision::Wait;
    }
    existing_data(view).map_or(FoundingDecision::Found, FoundingDecision::Refuse)
}

/// Returns the error that `found` fails with if this node or another node has data.
fn existing_data(view: &LifecycleView<'_>) -> Option<Error> {
    let (holder, cluster) = if view.is_empty() {
        let (Contact { name, address }, report) =
            view.search.all_reports().find(|(_, report)| !report.is_empty)?;
        (format!("{name:?} at {address:?}"), report.cluster)
    } else {
        ("this node".to_owned(), view.cx.peers.address.cluster)
    };
    let data = match cluster.get() {
        0 => "is creating its directory, or cannot read it".to_owned(),
        _ => format!("has the data of cluster {cluster}"),
    };
    Some(Error::cluster_exists(&format!("{holder} {data}")))
}

/// Returns whether enough nodes are empty, no node has data, and this node has the lowest name.
///
/// A seed records each probe that it answers. So if one node is a seed of another node, the two
/// know each other, and at most one of them concludes that it has the lowest name.
fn is_first_of_empty_nodes(view: &LifecycleView<'_>) -> bool {
    let own = (view.cx.settings.name.as_str(), view.cx.own_address());
    let is_empty_and_later = |(contact, report): (&Contact, &NodeReport)| {
        let is_later = (contact.name.as_str(), contact.address.as_str()) >= own;
        report.is_empty && (is_later || report.never_votes)
    };
    // A member that is waiting for its first snapshot counts as empty, but the cluster that it
    // joined may still have data. So such a member may found a new cluster only if it has a seed to
    // ask first.
    let can_ask = view.cx.settings.seeds.iter().any(|seed| seed != own.1);
    view.is_empty()
        && view.may_search()
        && view.cx.settings.may_vote
        && (can_ask || !view.stage.is_member())
        && view.search.all_reports().all(is_empty_and_later)
        && view.silent_seeds().is_empty()
        && view.known_replicas().len() >= view.cx.settings.voters
}
