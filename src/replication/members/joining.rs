//! How a member answers a probe, and how the leader gives a searching node its place.
//!
//! | the leader finds | with the autopilot | without it |
//! |---|---|---|
//! | an unused invitation for the address | binds the node that answers there | the same |
//! | a member with the name that responds | refuses | the same |
//! | a silent member with the name | replaces it | the same, if it has the address too |
//! | none of these | adds a learner | refuses |
//!
//! The node repeats its request until an answer shows that the change is committed.

use super::super::Replica;
use super::probe::{
    Answer, Contact, JoinRequest, MAX_REASON_BYTES, NodeReport, Probe, removal_proof,
};
use crate::ids::Incarnation;
use crate::membership::ClusterView;
use crate::state_machine::{InviteCommand, Member, MemberChange};

impl Replica {
    pub(super) fn answer(&mut self, from: &Contact, probe: &Probe) -> Answer {
        let (mut sender, autopilot) = (self.own_report(), self.cx.settings.autopilot);
        // Without the autopilot, a stranger must not learn what identifies a member.
        sender.member = sender.member.filter(|_| autopilot);
        let is_for_this = |join: &JoinRequest| {
            join.cluster == sender.cluster && probe.sender.accepts(&sender.token)
        };
        let (view, refusal) = match probe.join {
            _ if !self.admission.is_member() || !self.has_state() => (None, None),
            Some(join) if is_for_this(&join) => match self.view_for(from, join.incarnation) {
                Some(view) => (Some(view), None),
                None => (None, self.let_join(from, join).err()),
            },
            _ => (self.view_for_member(from, &probe.sender), None),
        };
        // A reason can list many addresses. A character has up to 4 bytes.
        let refusal = refusal.map(|reason| reason.chars().take(MAX_REASON_BYTES / 4).collect());
        let removal_proofs =
            if view.is_none() { self.removal_proofs(&probe.sender) } else { Vec::new() };
        let (nonce, target) = (probe.nonce, probe.target.clone());
        Answer { nonce, target, sender, view, refusal, removal_proofs }
    }

    /// Returns the proofs for a removed member, which may know none of the current members.
    fn removal_proofs(&self, report: &NodeReport) -> Vec<u64> {
        let members = self.machine.members();
        let Some((id, _)) = report.member.filter(|(id, _)| members.is_removed(*id)) else {
            return Vec::new();
        };
        let prove = |secret: &u64| removal_proof(*secret, id, members.may_return(id));
        self.cx.peers.view.secrets.iter().map(prove).collect()
    }

    /// Returns the view if a committed entry has bound a member at this place to `incarnation`.
    fn view_for(&self, from: &Contact, incarnation: Incarnation) -> Option<ClusterView> {
        let is_sender = |it: &Member| it.incarnation == Some(incarnation) && self.is_at(it, from);
        self.machine.members().iter().any(is_sender).then(|| self.machine.members().view())
    }

    /// Returns the view for a node that runs a member of this cluster, or a former member.
    fn view_for_member(&self, from: &Contact, report: &NodeReport) -> Option<ClusterView> {
        let is_own_cluster = report.cluster == self.cx.peers.address.cluster;
        let (_, (incarnation, _)) = report.member.filter(|_| is_own_cluster)?;
        // A removed member needs the addresses of the members, to learn from them that it is.
        let without_secrets =
            || ClusterView { secrets: Vec::new(), ..self.machine.members().view() };
        self.view_for(from, incarnation)
            .or_else(|| self.cx.settings.autopilot.then(without_secrets))
    }

    /// Returns whether a node may stand for a member.
    ///
    /// The transport may have verified only the address, so without the autopilot it must match.
    fn is_at(&self, member: &Member, from: &Contact) -> bool {
        member.name == from.name && (self.cx.settings.autopilot || member.address == from.address)
    }

    /// Requests the change that gives a node its place, or returns why it gets none now.
    fn let_join(&mut self, from: &Contact, join: JoinRequest) -> Result<(), String> {
        // A founder that is about to join another cluster must stay alone.
        if !self.cx.is_leader() || self.cluster_to_join().is_some() {
            return Ok(());
        }
        let subject =
            format_args!("the cluster, whose leader supports {},", self.cx.settings.formats);
        join.formats.check(self.cx.format, subject).map_err(|error| error.to_string())?;
        let change = self.change_for(from, join)?;
        self.machine.members().check(&change).map_err(|rejection| rejection.to_string())?;
        // The transport may have verified only the name, which an invitation need not contain.
        if matches!(change, MemberChange::Bind { .. }) && !self.search.has_answered(from) {
            self.probe(Probe { target: from.address.clone(), ..Probe::default() });
        } else if self.machine.members().pending().is_none() {
            self.request_change(change);
        }
        Ok(())
    }

    fn change_for(&self, from: &Contact, join: JoinRequest) -> Result<MemberChange, String> {
        let (Contact { name, address }, members) = (from.clone(), self.machine.members());
        let is_reserved = |it: &&Member| {
            it.incarnation.is_none()
                && it.address == address
                && (it.name.is_empty() || it.name == name)
        };
        if let Some(&Member { id, .. }) = members.iter().find(is_reserved) {
            return Ok(MemberChange::Bind { id, incarnation: join.incarnation, name });
        }
        // A stray copy of a replica must not push out the one that is running.
        let namesakes = members.iter().filter(|member| member.name == name);
        if let Some(running) = namesakes.clone().find(|it| !self.cx.peers.is_lost(it.id)) {
            return Err(format!(
                "the member at {:?} has the name {name:?} and still responds: give each replica \
                 its own name",
                running.address
            ));
        }
        let replaced = namesakes.max_by_key(|member| member.invited_at);
        if !self.cx.settings.autopilot && !replaced.is_some_and(|it| self.is_at(it, from)) {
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
}

#[cfg(test)]
mod tests;
