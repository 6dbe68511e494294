//! How a member answers a probe, and how the leader gives a searching node its place.
//!
//! | the leader finds | with the autopilot | without it |
//! |---|---|---|
//! | an unused invitation for the address | binds the node that answers there | the same |
//! | a member with the name that responds | refuses | the same |
//! | a silent member with the name | replaces it | the same, if it has the address too |
//! | none of these | adds a learner, if necessary in place of a silent one | refuses |
//!
//! The node repeats its request until an answer shows that the change is committed.

use super::view::LifecycleView;
use crate::base::ids::{Incarnation, NodeId};
use crate::base::members::ClusterView;
use crate::cluster::members::{
    Answer, Contact, JoinRequest, MAX_REASON_BYTES, NodeReport, Probe, outdated_proof,
    removal_proof,
};
use crate::cluster::replication::Context;
use crate::state_machine::{InviteCommand, Member, MemberChange, MemberRejection, check_joining};

/// Returns the answer to a probe, and the change that gives its sender a place.
pub(super) fn answer(
    node: &LifecycleView<'_>,
    from: &Contact,
    probe: &Probe,
) -> (Answer, Option<MemberChange>) {
    let mut sender = node.own_report();
    let autopilot = node.cx.settings.autopilot;
    // Without the autopilot, a stranger must not learn what identifies a member.
    sender.member = sender.member.filter(|_| autopilot);
    let is_for_this =
        |join: &JoinRequest| join.cluster == sender.cluster && probe.sender.accepts(&sender.token);
    let (view, decision) = match probe.join {
        _ if !node.stage.has_state() => (None, Ok(None)),
        Some(join) if is_for_this(&join) => match view_for(node, from, join.incarnation) {
            Some(view) => (Some(view), Ok(None)),
            None => (None, let_join(node, from, join)),
        },
        _ if is_outdated(node, &probe.sender) => (None, Ok(None)),
        _ => (view_for_member(node, from, &probe.sender), Ok(None)),
    };
    // A reason can list many addresses. A character has up to 4 bytes.
    let shorten = |reason: &String| reason.chars().take(MAX_REASON_BYTES / 4).collect();
    let refusal = decision.as_ref().err().map(shorten);
    let proofs = if view.is_none() { proofs(node, &probe.sender) } else { Vec::new() };
    let nonce = probe.nonce;
    let target = probe.target.clone();
    (Answer { nonce, target, sender, view, refusal, proofs }, decision.ok().flatten())
}

/// Returns the proofs for a member that was removed or is an old copy.
///
/// Its hellos may reach no current member, and the replies may go to the newer copy.
fn proofs(node: &LifecycleView<'_>, report: &NodeReport) -> Vec<u64> {
    let Some((id, (_, boot))) = report.member else { return Vec::new() };
    let members = node.members;
    let secrets = node.cx.peers.view.secrets.iter();
    if members.is_removed(id) {
        return secrets.map(|secret| removal_proof(*secret, id, members.may_return(id))).collect();
    }
    let is_outdated = is_outdated(node, report);
    secrets.filter(|_| is_outdated).map(|secret| outdated_proof(*secret, id, boot)).collect()
}

fn is_outdated(node: &LifecycleView<'_>, report: &NodeReport) -> bool {
    let Some((id, (incarnation, boot))) = report.member else { return false };
    let member = node.members.get(id).filter(|it| it.incarnation == Some(incarnation));
    node.has_own_state() && member.is_some_and(|member| boot.contradicts(member.boot))
}

/// Returns the view if a committed entry has bound a member at this place to `incarnation`.
fn view_for(
    node: &LifecycleView<'_>,
    from: &Contact,
    incarnation: Incarnation,
) -> Option<ClusterView> {
    let is_sender = |it: &Member| it.incarnation == Some(incarnation) && is_at(node, it, from);
    node.members.iter().any(is_sender).then(|| node.members.view())
}

/// Returns the view for a node that runs a member of this cluster, or a former member.
fn view_for_member(
    node: &LifecycleView<'_>,
    from: &Contact,
    report: &NodeReport,
) -> Option<ClusterView> {
    let is_own_cluster = report.cluster == node.cx.peers.address.cluster;
    let (_, (incarnation, _)) = report.member.filter(|_| is_own_cluster)?;
    // A removed member needs the addresses of the members, to learn from them that it is.
    let without_secrets = || ClusterView { secrets: Vec::new(), ..node.members.view() };
    view_for(node, from, incarnation).or_else(|| node.cx.settings.autopilot.then(without_secrets))
}

/// Returns whether a node may stand for a member.
///
/// The transport may have verified only the address, so without the autopilot it must match.
fn is_at(node: &LifecycleView<'_>, member: &Member, from: &Contact) -> bool {
    member.name == from.name && (node.cx.settings.autopilot || member.address == from.address)
}

/// Returns the change that gives a node its place, or why it gets none now.
fn let_join(
    node: &LifecycleView<'_>,
    from: &Contact,
    join: JoinRequest,
) -> Result<Option<MemberChange>, String> {
    // A founder that is about to join another cluster must stay alone.
    if !node.cx.is_leader() || node.cluster_to_join().is_some() {
        return Ok(None);
    }
    let subject = format_args!("the cluster, whose leader supports {},", node.cx.settings.formats);
    join.formats.check(node.cx.format, subject).map_err(|error| error.to_string())?;
    let change = change_for(node, from, join)?;
    if matches!(change, MemberChange::Invite(InviteCommand { replaces: None, .. })) {
        let responding = node.members.iter().filter(|member| !node.cx.peers.is_lost(member.id));
        check_joining(responding).map_err(|rejection| rejection.to_string())?;
    }
    match (node.members.check(&change), most_silent_learner(node)) {
        (Ok(()), _) => Ok(Some(change)),
        (Err(MemberRejection::TooManyMembers(_)), Some(id)) => Ok(Some(MemberChange::Evict { id })),
        (Err(rejection), _) => Err(rejection.to_string()),
    }
}

/// Returns the learner that yields its place in a full list.
fn most_silent_learner(node: &LifecycleView<'_>) -> Option<NodeId> {
    let Context { peers, settings, .. } = node.cx;
    let absence = |it: &Member| Some((peers.by_id.get(&it.id)?.lost_for(settings.tick)?, it.id));
    let learners = node.members.iter().filter(|it| settings.autopilot && it.is_evictable());
    learners.filter_map(absence).max().map(|(_, id)| id)
}

fn change_for(
    node: &LifecycleView<'_>,
    from: &Contact,
    join: JoinRequest,
) -> Result<MemberChange, String> {
    let Contact { name, address } = from.clone();
    let members = node.members;
    let is_reserved = |it: &&Member| {
        it.incarnation.is_none() && it.address == address && (it.name.is_empty() || it.name == name)
    };
    if let Some(&Member { id, .. }) = members.iter().find(is_reserved) {
        return Ok(MemberChange::Bind { id, incarnation: join.incarnation, name });
    }
    // A stray copy of a replica must not push out the one that is running.
    let namesakes = members.iter().filter(|member| member.name == name);
    if let Some(running) = namesakes.clone().find(|it| !node.cx.peers.is_lost(it.id)) {
        return Err(format!(
            "the member at {:?} has the name {name:?} and still responds: give each replica \
             its own name",
            running.address
        ));
    }
    let replaced = namesakes.max_by_key(|member| member.invited_at);
    if !node.cx.settings.autopilot && !replaced.is_some_and(|it| is_at(node, it, from)) {
        return Err(format!(
            "no member has the name {name:?} and the address {address:?}, and the autopilot is \
             off: add this node as a member first"
        ));
    }
    Ok(MemberChange::Invite(InviteCommand {
        name,
        address,
        replaces: replaced.map(|member| member.id),
        stays_learner: false,
        joining: Some((join.id, join.incarnation)),
    }))
}

#[cfg(test)]
mod tests;
