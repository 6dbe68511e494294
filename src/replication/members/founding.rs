//! The founders of a new cluster agree on their data directories before consensus starts.
//!
//! Each founder asks all others for their incarnations, and then for the list that they have
//! collected. If all lists are equal, it writes the list into its log as the first entry. A founder
//! that is late adopts the list from one that has written it.
//!
//! A cluster therefore begins only when every founder is there and has no data. Members that have
//! lost their disks cannot begin another cluster while a founder with data exists: that one either
//! does not respond, or tells them that they have lost their data. If a sole founder has lost its
//! disk, the hellos of members that joined later halt the new cluster (`admission.rs`).
//!
//! All founders write the same list, even if a disk is replaced meanwhile. A founder that sees a
//! second incarnation of another one starts a new round, and counts only replies to that round. A
//! replaced directory cannot reply to a round that began after its successor had spoken.

use std::collections::BTreeMap;

use super::super::Replica;
use super::admission::{Admission, AdmissionStage};
use super::hello::{Hello, HelloReply, Verdict};
use crate::ids::{Incarnation, NodeId};
use crate::state_machine::{Command, Member, Origin, set_origin};
use crate::time::Instant;

/// How many election timeouts a sole founder that may rejoin listens for its former cluster.
const LISTEN_TIMEOUTS: u32 = 4;

/// What the other founders have replied in the current round.
#[derive(Debug)]
pub(super) struct FoundingRound {
    began: Instant,
    /// The incarnation of each founder, and the list that it has collected, if any.
    replies: BTreeMap<NodeId, (Incarnation, Vec<Incarnation>)>,
    /// The incarnations of all founders in the order of their ids, or empty while one is missing.
    founders: Vec<Incarnation>,
    /// Whether the list is being written to the log.
    is_decided: bool,
    /// The missing founders in the last log event.
    reported: Vec<String>,
}

impl FoundingRound {
    pub(super) fn new(began: Instant) -> Self {
        let (replies, founders, reported) = Default::default();
        Self { began, replies, founders, is_decided: false, reported }
    }
}

impl Admission {
    /// Returns the list that this founder has collected. `None` if this node is not founding.
    pub(super) fn heard_founders(&self) -> Option<Vec<Incarnation>> {
        let AdmissionStage::Founding(round) = &self.stage else { return None };
        Some(round.founders.clone())
    }
}

impl Replica {
    /// Returns whether this node is a founder that has not applied the list of founders yet.
    pub fn is_founding(&self) -> bool {
        !self.machine.members().is_founded() && !self.machine.conf().voters.is_empty()
    }

    /// Founds the cluster if this member is its only founder.
    pub(super) fn found_alone(&mut self) {
        let AdmissionStage::Founding(round) = &self.admission.stage else { return };
        // The cluster may have grown before this member lost its disk. Its leader then greets it.
        let settings = &self.cx.settings;
        let is_listening =
            settings.rejoin && self.cx.now.since(round.began) < settings.election * LISTEN_TIMEOUTS;
        if self.cx.peers.others().is_empty() && !is_listening {
            self.decide(vec![self.cx.identity.incarnation]);
        }
    }

    pub(super) fn on_founder_reply(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        hello: &Hello,
        reply: HelloReply,
    ) {
        let (own, members) = (self.cx.identity, self.machine.members());
        let Admission { stage: AdmissionStage::Founding(round), round: number, .. } =
            &mut self.admission
        else {
            return;
        };
        if round.is_decided || reply.round != *number {
            return;
        }
        if round.replies.get(&from).is_some_and(|(first, _)| *first != incarnation) {
            (*round, *number) = (FoundingRound::new(round.began), *number + 1);
            return self.greet_all();
        }
        let list = match reply.verdict {
            Verdict::Welcome { .. } => return self.decide(hello.view.founders.clone()),
            // The ids do not depend on the names, so compare the whole lists.
            Verdict::Founding(list) if hello.view == members.view() => list,
            _ => return,
        };
        let (_, known) = round.replies.entry(from).or_insert((incarnation, Vec::new()));
        if !list.is_empty() {
            *known = list;
        }
        let incarnation_of = |founder: &Member| {
            let replied = round.replies.get(&founder.id).map(|(incarnation, _)| *incarnation);
            if founder.id == own.node { Some(own.incarnation) } else { replied }
        };
        let Some(founders) = members.iter().map(incarnation_of).collect::<Option<Vec<_>>>() else {
            return;
        };
        let is_agreed = round.replies.values().all(|(_, list)| *list == founders);
        let is_new = std::mem::replace(&mut round.founders, founders.clone()).is_empty();
        if is_agreed {
            self.decide(founders);
        }
        if is_new {
            self.greet_all();
        }
    }

    /// Writes the incarnations of the founders into the log.
    fn decide(&mut self, incarnations: Vec<Incarnation>) {
        let AdmissionStage::Founding(round) = &mut self.admission.stage else { return };
        let members = self.machine.members();
        let Some(first) = members.iter().next() else { return };
        if round.is_decided || incarnations.len() != members.len() {
            return;
        }
        let founders = members.iter().zip(&incarnations);
        let founders =
            founders.map(|(it, bound)| Member { incarnation: Some(*bound), ..it.clone() });
        let mut payload = Command::Found(founders.collect()).encode();
        // The entry must be equal on all founders, so it does not name this one.
        let (incarnation, boot) = Default::default();
        let origin = Origin { node: first.id, incarnation, boot, sequence: 0, watermark: 0 };
        set_origin(&mut payload, &origin);
        self.consensus.append_first_entry(payload.freeze());
        (round.founders, round.is_decided) = (incarnations, true);
    }

    /// Returns the names of the founders that have not replied.
    pub(super) fn missing_founders(&self, round: &FoundingRound) -> Vec<String> {
        let is_missing = |id| id != self.cx.identity.node && !round.replies.contains_key(&id);
        let missing =
            self.machine.members().iter().filter(|it| !round.is_decided && is_missing(it.id));
        let mut names: Vec<_> = missing.map(|founder| founder.name.clone()).collect();
        names.sort_unstable();
        names
    }

    /// Logs the missing founders after an election timeout, and whenever they change.
    pub(super) fn report_founders(&mut self) {
        let AdmissionStage::Founding(round) = &self.admission.stage else { return };
        let missing = self.missing_founders(round);
        let is_late = self.cx.now.since(round.began) >= self.cx.settings.election;
        if let AdmissionStage::Founding(round) = &mut self.admission.stage
            && is_late
            && !missing.is_empty()
            && missing != round.reported
        {
            let waiting_for = missing.join(", ");
            round.reported = missing;
            self.cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, waiting_for, "a new cluster needs all of its members once"
                );
            });
        }
    }
}
