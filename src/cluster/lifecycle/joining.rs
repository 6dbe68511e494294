//! How a member answers a probe, and how the leader lets a searching node join.
//!
//! | the leader finds | with the autopilot | without it |
//! |---|---|---|
//! | an unused invitation for the address | binds the node that answers there | the same |
//! | a member with the name that responds | refuses | the same |
//! | a silent member whose route has just changed | refuses, while it reconnects | the same |
//! | a silent replacement or original of the node | replaces it after `remove_after` | refuses |
//! | a silent member with the name | replaces it | the same, if it has the address too |
//! | none of these | adds a learner, if necessary in place of a silent one | refuses |
//!
//! The node repeats its request until an answer shows that the change is committed.

use super::view::LifecycleView;
use crate::base::ids::{Incarnation, NodeId};
use crate::base::members::ClusterView;
use crate::base::time::{nanos, timeouts};
use crate::cluster::members::{
    AcknowledgedEntry, Answer, Contact, JoinRequest, MAX_REASON_BYTES, NodeReport, OldData, Probe,
    outdated_proof, removal_proof,
};
use crate::cluster::replication::{Context, MemberIdentity};
use crate::state_machine::{InviteCommand, Member, MemberChange, MemberRejection, check_joining};

/// Returns the answer to `probe`, and any membership change that is needed for its sender to join.
pub(super) fn answer(
    view: &LifecycleView<'_>,
    from: &Contact,
    probe: &Probe,
) -> (Answer, Option<MemberChange>) {
    let mut sender = view.own_report();
    let autopilot = view.cx.settings.autopilot;
    // Without the autopilot, a stranger must not learn what identifies a member.
    sender.member = sender.member.filter(|_| autopilot);
    let is_for_this_cluster =
        |join: &JoinRequest| join.cluster == sender.cluster && probe.sender.accepts(&sender.token);

    let mut cluster_view = None;
    let mut change = None;
    let mut refusal = None;
    let mut is_copy = false;
    if view.stage.has_state() {
        if let Some(join) = probe.join.filter(is_for_this_cluster) {
            cluster_view = cluster_view_for(view, from, join.incarnation);
            if cluster_view.is_none() && decides_joins(view) {
                is_copy =
                    view.members.iter().any(|member| is_original(view.cx, member, from, join));
                match let_join(view, from, join) {
                    Ok(accepted) => change = Some(accepted),
                    Err(reason) => refusal = Some(shorten(&reason)),
                }
            }
        } else if !is_outdated(view, &probe.sender) {
            cluster_view = cluster_view_for_member(view, from, &probe.sender);
        }
    }

    let proofs = if cluster_view.is_none() { proofs(view, &probe.sender) } else { Vec::new() };
    let answer = Answer {
        nonce: probe.nonce,
        target: probe.target.clone(),
        sender,
        view: cluster_view,
        refusal,
        is_copy,
        proofs,
        acknowledged: acknowledged_entry(view, from, &probe.sender),
    };
    (answer, change)
}

/// Returns the recorded contact of a member that has no state yet and probes from another address.
///
/// Such a member forgets a new address when it restarts. The probe does not prove that it comes
/// from the member, so the view may go only to the recorded address.
pub(super) fn forgotten_contact(
    view: &LifecycleView<'_>,
    from: &Contact,
    probe: &Probe,
) -> Option<Contact> {
    let claimed = probe.sender.member.filter(|_| probe.sender.is_empty && probe.join.is_none())?;
    let member = view.members.get(claimed.node)?;
    let recorded = Contact { name: from.name.clone(), address: member.address.clone() };
    let is_moved =
        !is_at(view, member, from) && is_sender(view, member, &recorded, claimed.incarnation);
    is_moved.then_some(recorded)
}

/// Returns the entry that the sender of `report` must have, if the sender is a member.
fn acknowledged_entry(
    view: &LifecycleView<'_>,
    from: &Contact,
    report: &NodeReport,
) -> Option<AcknowledgedEntry> {
    let MemberIdentity { node: id, incarnation, .. } = report.member?;
    let member = view.members.get(id)?;
    let (index, term) = view.cx.peers.by_id.get(&id)?.acknowledged;
    let entry = AcknowledgedEntry { member: id, index, term };
    is_sender(view, member, from, incarnation).then_some(entry)
}

/// Truncates a refusal's reason to `MAX_REASON_BYTES`. A reason can list many addresses.
fn shorten(reason: &str) -> String {
    // A character has up to 4 bytes.
    reason.chars().take(MAX_REASON_BYTES / 4).collect()
}

/// Returns proofs that the sender of `report` was removed or is an old copy. Empty if it is
/// neither.
///
/// The sender may never learn this from hellos: its hellos may reach no current member, and the
/// replies may go to the node with the newer copy.
fn proofs(view: &LifecycleView<'_>, report: &NodeReport) -> Vec<u64> {
    let Some(MemberIdentity { node: id, boot, .. }) = report.member else { return Vec::new() };
    let members = view.members;
    let secrets = view.cx.peers.view.secrets.iter();
    if members.is_removed(id) {
        return secrets.map(|secret| removal_proof(*secret, id, members.may_return(id))).collect();
    }
    let is_outdated = is_outdated(view, report);
    secrets.filter(|_| is_outdated).map(|secret| outdated_proof(*secret, id, boot)).collect()
}

/// Returns whether the sender of a report is a member that was started from an old copy of its data
/// directory.
fn is_outdated(view: &LifecycleView<'_>, report: &NodeReport) -> bool {
    let Some(MemberIdentity { node: id, incarnation, boot }) = report.member else { return false };
    let member = view.members.get(id).filter(|member| member.incarnation == Some(incarnation));
    view.has_own_state() && member.is_some_and(|member| boot.contradicts(member.boot))
}

/// Returns the cluster view if the sender matches a member whose incarnation is `incarnation`.
fn cluster_view_for(
    view: &LifecycleView<'_>,
    from: &Contact,
    incarnation: Incarnation,
) -> Option<ClusterView> {
    let is_member = view.members.iter().any(|member| is_sender(view, member, from, incarnation));
    is_member.then(|| view.members.view())
}

/// Returns the cluster view for a node that runs a current or former member of this cluster.
fn cluster_view_for_member(
    view: &LifecycleView<'_>,
    from: &Contact,
    report: &NodeReport,
) -> Option<ClusterView> {
    let is_own_cluster = report.cluster == view.cx.peers.address.cluster;
    let incarnation = report.member.filter(|_| is_own_cluster)?.incarnation;
    // With the autopilot, a removed member also gets the view, but without the secrets. It needs
    // the addresses of the current members, because those members tell it that it was removed.
    let without_secrets = || ClusterView { secrets: Vec::new(), ..view.members.view() };
    cluster_view_for(view, from, incarnation)
        .or_else(|| view.cx.settings.autopilot.then(without_secrets))
}

/// Returns whether `member` is the sender `from`, which claims to have `incarnation`.
fn is_sender(
    view: &LifecycleView<'_>,
    member: &Member,
    from: &Contact,
    incarnation: Incarnation,
) -> bool {
    member.incarnation == Some(incarnation) && is_at(view, member, from)
}

/// Returns whether the sender `from` may speak for `member`.
///
/// The names must match. Without the autopilot, the addresses must match too, because the transport
/// may have verified only the address.
fn is_at(view: &LifecycleView<'_>, member: &Member, from: &Contact) -> bool {
    member.name == from.name && (view.cx.settings.autopilot || member.address == from.address)
}

/// Returns whether this node decides on requests to join. Only a leader does.
fn decides_joins(view: &LifecycleView<'_>) -> bool {
    // A bootstrap node that is about to join another cluster must not accept members into its own.
    view.cx.is_leader() && view.cluster_to_join().is_none()
}

/// Returns the change that lets a node join, or the reason why the node cannot join now.
fn let_join(
    view: &LifecycleView<'_>,
    from: &Contact,
    join: JoinRequest,
) -> Result<MemberChange, String> {
    let subject =
        format_args!("the cluster, whose Raft leader supports {},", view.cx.settings.formats);
    join.formats.check(view.cx.format, subject).map_err(|error| error.to_string())?;
    let change = change_for(view, from, join)?;
    if matches!(change, MemberChange::Invite(InviteCommand { replaces: None, .. })) {
        let responding =
            view.members.iter().filter(|member| !view.cx.has_stopped_answering(member.id));
        check_joining(responding).map_err(|rejection| rejection.to_string())?;
    }
    match (view.members.check(&change), most_silent_learner(view)) {
        (Ok(()), _) => Ok(change),
        (Err(MemberRejection::TooManyMembers(_)), Some(id)) => Ok(MemberChange::Evict { id }),
        (Err(rejection), _) => Err(rejection.to_string()),
    }
}

/// Returns the learner to evict if the list of the members is full.
fn most_silent_learner(view: &LifecycleView<'_>) -> Option<NodeId> {
    let settings = &view.cx.settings;
    let absence = |member: &Member| Some((view.cx.unanswered_for(member.id)?, member.id));
    let learners = view.members.iter().filter(|member| settings.autopilot && member.is_evictable());
    learners.filter_map(absence).max().map(|(_, id)| id)
}

/// Returns the change that binds a node to its invitation, or that invites it as a new member.
fn change_for(
    view: &LifecycleView<'_>,
    from: &Contact,
    join: JoinRequest,
) -> Result<MemberChange, String> {
    let Contact { name, address } = from.clone();
    let members = view.members;
    let is_reserved = |member: &&Member| {
        member.incarnation.is_none()
            && member.address == address
            && (member.name.is_empty() || member.name == name)
    };
    if let Some(&Member { id, .. }) = members.iter().find(is_reserved) {
        return Ok(MemberChange::Bind { id, incarnation: join.incarnation, name });
    }
    // Refuse the join if a member with the same name still responds. A stray copy of a replica must
    // not replace the running member.
    let namesakes = members.iter().filter(|member| member.name == name);
    if let Some(running) = namesakes.clone().find(|old| !view.cx.has_stopped_answering(old.id)) {
        return Err(format!(
            "the member at {:?} has the name {name:?} and still responds: give each replica \
             its own name",
            running.address
        ));
    }
    let replaced = namesakes.max_by_key(|member| member.invited_at);
    if !view.cx.settings.autopilot && !replaced.is_some_and(|member| is_at(view, member, from)) {
        return Err(format!(
            "no member has the name {name:?} and the address {address:?}, and the autopilot is \
             off: add this node as a member first"
        ));
    }
    // If the sender is a copy of the member, it may have diverted the messages for that member.
    let peer = replaced.and_then(|member| view.cx.peers.by_id.get(&member.id));
    let reconnect_time = timeouts::RECONNECT.of(view.cx.settings.election);
    if peer.is_some_and(|peer| peer.has_new_route(view.cx.now, reconnect_time)) {
        return Err(format!("the Raft leader reconnects to {name:?}: wait {reconnect_time:?}"));
    }
    // A replacement that has the node's own address cannot run any more.
    let is_replacement = |member: &Member| join.is_displaced && member.address != address;
    let is_other =
        |member: &&Member| is_replacement(member) || is_original(view.cx, member, from, join);
    if let Some(other) = replaced.filter(is_other) {
        check_gone(view.cx, other)?;
    }
    Ok(MemberChange::Invite(InviteCommand {
        name,
        address,
        replaces: replaced.map(|member| member.id),
        stays_learner: false,
        joining: Some((join.id, join.incarnation)),
    }))
}

/// Returns whether the node that asks to join has a copy of the data of `member`, and both have run
/// at the same time.
fn is_original(cx: &Context, member: &Member, from: &Contact, join: JoinRequest) -> bool {
    let has_responded_within = |span| {
        let last_heard = cx.heard_at(member.id);
        member.id == cx.identity.node || last_heard.is_some_and(|at| nanos(cx.now.since(at)) < span)
    };
    match join.old_data {
        _ if member.name != from.name => false,
        OldData::None => false,
        // The last envelopes of a process can arrive after it has restarted.
        OldData::Unusable { .. } if member.address == from.address => false,
        OldData::Unusable { silent_nanos } => has_responded_within(silent_nanos),
        OldData::Copy => true,
    }
}

/// Fails if `member` may only be restarting.
fn check_gone(cx: &Context, member: &Member) -> Result<(), String> {
    let limit = cx.settings.remove_after;
    if cx.absence(member.id) >= Some(limit) {
        return Ok(());
    }
    Err(format!(
        "the member at {:?} has the place of this replica, and keeps it until it has been \
         unreachable for {limit:?} (remove_after): stop this replica, or remove that member",
        member.address
    ))
}

#[cfg(test)]
mod tests;
