//! How a cluster begins: one node makes itself the only voter of a cluster with a random id.
//!
//! Empty nodes cannot tell whether the cluster is new, or exists on nodes that they cannot reach.
//! So a cluster begins only on a call of `bootstrap`, or with the setting `bootstrap_if_all_empty`.
//! In both cases the node first asks the seeds, and gives up if a node with data answers.
//!
//! The cluster accepts no request until it *opens*, when a majority of `voters` have become voters.
//! A bootstrap node that stays alone has therefore acknowledged nothing, and can still join another
//! cluster (`search.rs`).

use super::view::LifecycleView;
use crate::base::time::{Instant, timeouts};
use crate::cluster::members::{BootstrapRequest, Contact, NodeReport};
use crate::cluster::replication::Context;
use crate::error::Error;

/// A call of `bootstrap` that waits for the answers of the seeds.
#[derive(Debug)]
pub(super) struct PendingBootstrap {
    pub request: BootstrapRequest,
    until: Instant,
}

impl PendingBootstrap {
    pub(super) fn new(cx: &Context, request: BootstrapRequest) -> Self {
        Self { request, until: cx.now.after(timeouts::SEED_ANSWER.of(cx.settings.election)) }
    }
}

/// What a node does about bootstrapping a cluster.
pub(super) enum BootstrapDecision {
    /// No bootstrap is due, or the call of `bootstrap` still waits for the seeds.
    Wait,
    Bootstrap,
    /// The call of `bootstrap` fails with this error.
    Refuse(Error),
}

/// Decides whether this node bootstraps a cluster now.
pub(super) fn decide(view: &LifecycleView<'_>) -> BootstrapDecision {
    let Some(pending) = &view.search.bootstrap else {
        let is_due = view.cx.settings.bootstrap_if_all_empty && is_first_of_empty_nodes(view);
        return if is_due { BootstrapDecision::Bootstrap } else { BootstrapDecision::Wait };
    };
    // Another node's report ends the wait at once only if the report names a cluster. A node can
    // report data but no cluster if an earlier `bootstrap` failed on that node. The node's next
    // answer replaces such a report.
    let is_decided = !view.is_empty()
        || view.search.all_reports().any(|(_, report)| report.knows_cluster())
        || view.cx.now >= pending.until
        || view.silent_seeds().is_empty();
    if !is_decided {
        return BootstrapDecision::Wait;
    }
    existing_data(view).map_or(BootstrapDecision::Bootstrap, BootstrapDecision::Refuse)
}

/// Returns the error that `bootstrap` fails with if this node or another node has data.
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
    is_first_of_known_nodes(view)
        && view.silent_seeds().is_empty()
        && view.known_replicas().len() >= view.cx.settings.voters
}

/// Returns whether this node bootstraps a cluster unless further answers prevent that.
pub(super) fn is_candidate(view: &LifecycleView<'_>) -> bool {
    view.search.bootstrap.is_some()
        || (view.cx.settings.bootstrap_if_all_empty && is_first_of_known_nodes(view))
}

/// Returns whether all nodes that this one has heard of are empty, and have later names.
fn is_first_of_known_nodes(view: &LifecycleView<'_>) -> bool {
    let own = (view.cx.settings.name.as_str(), view.cx.own_address());
    let is_empty_and_later = |(contact, report): (&Contact, &NodeReport)| {
        let is_later = (contact.name.as_str(), contact.address.as_str()) >= own;
        report.is_empty && (is_later || report.never_votes)
    };
    // A member that is waiting for its first snapshot counts as empty, but the cluster that it
    // joined may still have data. So such a member may bootstrap a new cluster only if it has a
    // seed to ask first.
    let can_ask = view.cx.settings.seeds.iter().any(|seed| seed != own.1);
    view.is_empty()
        && view.may_search()
        && view.cx.settings.may_vote
        && (can_ask || !view.stage.is_member())
        && view.search.all_reports().all(is_empty_and_later)
}
