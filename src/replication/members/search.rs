//! A node without a leader asks its seeds and the known members, and chooses a cluster.
//!
//! | this node | joins |
//! |---|---|
//! | is empty | any cluster with a leader, an open one first |
//! | cannot use its data | only the cluster of that data |
//! | is in an unopened cluster | an open cluster; while it is alone, one with a lower id |
//! | is in an open cluster | no other: the answers tell it only where its members are |
//!
//! The third row merges the clusters of several founders, unless each of them has a second member.
//!
//! The seeds of a node can all have moved or left. So the leader probes silent members too, and
//! each probe to a member contains its name. With the autopilot, a node that has this name asks the
//! sender like a seed.

use std::cmp::Reverse;

use super::super::Replica;
use super::super::io::Output;
use super::admission::{AdmissionStage, SearchCause};
use super::creation::PendingCreation;
use super::founding::{PendingFounding, SecretSeed};
use super::obstacle::ObstacleLog;
use super::probe::{
    Answer, Contact, JoinRequest, NodeReport, Probe, SearchInput, SearchMessage, removal_proof,
};
use crate::ids::ClusterId;
use crate::membership::{ClusterView, MAX_LISTED_MEMBERS, MemberState};
use crate::replication::NodeIdentity;
use crate::time::Instant;
use crate::vec_map::VecMap;

/// The maximum number of reports: from each node a probe, and answers for three addresses.
pub const MAX_REPORTS: usize = 4 * MAX_LISTED_MEMBERS;

/// For how many election timeouts a report or a refusal counts.
const REPORT_TIMEOUTS: u32 = 3;

/// For how many election timeouts a new cluster waits for an open one to elect a leader.
const ELECTION_WAIT_TIMEOUTS: u32 = 10;

/// The addresses to probe, each with the name of the member that is recorded there.
type ProbeTargets = VecMap<String, Option<String>>;

/// What this node has learned from probes and answers.
#[derive(Debug)]
pub struct Search {
    pub(super) seed: SecretSeed,
    /// The number of directories that this boot has created.
    pub(super) generation: u64,
    /// Increases whenever earlier answers must no longer count.
    round: u64,
    /// The newest report of each node, by the address that it has answered for. `None` stands for
    /// a probe, which any node can send.
    pub(in crate::replication) reports: VecMap<(Contact, Option<String>), (Instant, NodeReport)>,
    /// The number of nodes at each seed, if the transport has reported it.
    seed_sizes: VecMap<String, usize>,
    /// Why the leader has refused this node, and why a transport has.
    pub(super) refusal: Option<(Instant, String)>,
    pub(super) rejection: Option<(Instant, String)>,
    /// A member that has probed this node by name, and its cluster.
    pub(super) prober: Option<(Instant, (Contact, ClusterId))>,
    /// Since when this member of an unopened cluster has had answers from an open one.
    rival_seen_at: Option<Instant>,
    next_round_at: Instant,
    /// When to repeat the request to join. It is soon only after an answer, to spare a slow leader.
    next_request_at: Instant,
    pub(super) founding: Option<PendingFounding>,
    pub(super) creation: Option<PendingCreation>,
    pub(super) obstacle_log: ObstacleLog,
}

impl Search {
    pub fn new(seed: SecretSeed, now: Instant) -> Self {
        Self {
            seed,
            generation: 0,
            round: 0,
            reports: VecMap::new(),
            seed_sizes: VecMap::new(),
            refusal: None,
            rejection: None,
            prober: None,
            rival_seen_at: None,
            next_round_at: now,
            next_request_at: now,
            founding: None,
            creation: None,
            obstacle_log: ObstacleLog::default(),
        }
    }

    /// Returns the identity with which this node would become a new member.
    pub(super) fn next_identity(&self) -> NodeIdentity {
        self.seed.identity(self.generation)
    }

    /// Forgets all answers, ignores those on their way, and asks again at the next tick.
    pub(super) fn restart(&mut self) {
        self.round += 1;
        self.reports.retain(|(_, target), _| target.is_none());
        (self.refusal, self.next_round_at) = (None, Instant::default());
    }

    /// Each target has its own nonce, so that a node cannot answer for another address.
    fn nonce(&self, target: &str) -> u64 {
        self.seed.nonce(self.round, target)
    }

    /// Returns the reports from probes and from answers.
    pub(super) fn all_reports(&self) -> impl Iterator<Item = (&Contact, &NodeReport)> + Clone {
        self.reports.iter().map(|((contact, _), (_, report))| (contact, report))
    }

    pub(super) fn answers(&self) -> impl Iterator<Item = (&Contact, &NodeReport)> {
        let answers = self.reports.iter().filter(|((_, target), _)| target.is_some());
        answers.map(|((contact, _), (_, report))| (contact, report))
    }

    /// Returns whether a node has answered a probe to the address that it claims.
    pub(super) fn has_answered(&self, node: &Contact) -> bool {
        self.reports.contains_key(&(node.clone(), Some(node.address.clone())))
    }

    /// Records a report. Returns whether it differs from the last one.
    fn record(&mut self, key: (Contact, Option<String>), report: NodeReport, now: Instant) -> bool {
        // Without the autopilot only probes name the member. That difference must not count as a
        // change, or each probe would start another round.
        let report = NodeReport { member: None, ..report };
        // Probes may fill only half of the table, so that they cannot displace the answers.
        let limit = if key.1.is_some() { MAX_REPORTS } else { MAX_REPORTS / 2 };
        let is_changed = self.reports.get(&key).is_none_or(|(_, known)| *known != report);
        let fits = self.reports.len() < limit || self.reports.contains_key(&key);
        if fits {
            // The node may have changed since it has answered for another address.
            for ((contact, _), (_, known)) in self.reports.iter_mut() {
                if key.1.is_some() && *contact == key.0 {
                    known.clone_from(&report);
                }
            }
            self.reports.insert(key, (now, report));
        }
        fits && is_changed
    }
}

impl Replica {
    /// Returns the address at which the other nodes reach this one.
    pub fn own_address(&self) -> &str {
        let settings = &self.cx.settings;
        let recorded = Some(&self.admission.address).filter(|address| !address.is_empty());
        let claimed = settings.address.as_ref().filter(|_| !self.admission.is_announced());
        claimed.or(recorded).unwrap_or(&settings.name)
    }

    /// Returns whether this node has no data, and no leader that is about to send it some.
    ///
    /// A member that has never received a snapshot has acknowledged nothing, so it is empty too.
    pub(super) fn is_empty(&self) -> bool {
        match &self.admission.stage {
            AdmissionStage::Searching(cause) => *cause == SearchCause::Empty,
            AdmissionStage::Creating | AdmissionStage::Halted(_) => false,
            _ => !self.has_state() && !self.has_contact(),
        }
    }

    /// Returns whether the directory contains a state of the cluster, or is installing one.
    pub(super) fn has_state(&self) -> bool {
        self.consensus.last_index().get() > 0
    }

    /// Returns whether the state in memory is that of the directory, and not of a former member.
    pub(in crate::replication) fn has_own_state(&self) -> bool {
        self.admission.is_member() && self.machine.members().get(self.cx.identity.node).is_some()
    }

    pub(super) fn own_report(&self) -> NodeReport {
        let NodeIdentity { node, incarnation, boot } = self.cx.identity;
        let leader = self.cx.role.leader.filter(|_| self.admission.is_admitted());
        let address_of = |id| match self.cx.peers.by_id.get(&id) {
            _ if id == node => Some(self.own_address().to_owned()),
            peer => peer.map(|peer| peer.route().to_owned()),
        };
        NodeReport {
            token: self.cx.settings.token.clone(),
            is_empty: self.is_empty(),
            is_healing: self.member_state() == MemberState::Healing,
            cluster: self.cx.peers.address.cluster,
            is_open: self.cx.is_open,
            leader: leader.filter(|_| self.has_contact()).and_then(address_of),
            member: self.admission.is_member().then_some((node, (incarnation, boot))),
        }
    }

    /// Forgets old reports, founds a cluster if that is due, and sends the probes that are due.
    pub(super) fn advance_search(&mut self) {
        let (now, max_age) = (self.cx.now, self.cx.settings.election * REPORT_TIMEOUTS);
        let Search { reports, refusal, rejection, prober, .. } = &mut self.search;
        reports.retain(|_, (at, _)| now.since(*at) < max_age);
        refusal.take_if(|(at, _)| now.since(*at) >= max_age);
        rejection.take_if(|(at, _)| now.since(*at) >= max_age);
        prober.take_if(|(at, _)| now.since(*at) >= max_age);
        self.search.rival_seen_at =
            self.open_rival().map(|_| self.search.rival_seen_at.unwrap_or(now));
        self.advance_founding();
        if !self.admission.may_search() {
            return;
        }
        let mut targets = ProbeTargets::new();
        if now >= self.search.next_round_at {
            targets = self.search_targets();
        }
        // An empty round does not count, so a node that loses its leader probes at once.
        if !targets.is_empty() {
            self.search.next_round_at = now.after(self.cx.settings.election / 2);
        }
        let chosen = self.cluster_to_join();
        if let Some((_, leader)) = chosen.as_ref().filter(|_| now >= self.search.next_request_at) {
            self.search.next_request_at = now.after(self.cx.settings.election / 2);
            targets.insert(leader.clone(), None);
        }
        let join = chosen.map(|(cluster, _)| {
            let NodeIdentity { node: id, incarnation, .. } = self.search.next_identity();
            JoinRequest { cluster, id, incarnation, formats: self.cx.settings.formats }
        });
        for (target, expected_name) in targets {
            self.probe(Probe { target, expected_name, join, ..Probe::default() });
        }
    }

    /// Sends a probe, with the nonce and the report of this node.
    pub(super) fn probe(&mut self, probe: Probe) {
        let nonce = self.search.nonce(&probe.target);
        let probe = Probe { nonce, sender: self.own_report(), ..probe };
        self.send_to(probe.target.clone(), &SearchMessage::Probe(probe));
    }

    /// Returns the addresses to probe: without a leader, those of all members and the seeds.
    ///
    /// The leader probes the silent members.
    fn search_targets(&self) -> ProbeTargets {
        let is_settled = self.cx.is_open && self.has_contact() && self.admission.is_admitted();
        let is_silent = |id| self.cx.is_leader() && !self.is_responding(id);
        let others = self.cx.peers.view.members.iter().filter(|it| it.id != self.cx.identity.node);
        let members = others.filter(|member| !is_settled || is_silent(member.id));
        let mut targets: ProbeTargets =
            members.map(|it| (it.address.clone(), Some(it.name.clone()))).collect();
        if !is_settled {
            // Without the autopilot, a stranger must not choose the cluster of this node.
            let prober = self.search.prober.as_ref().filter(|_| self.cx.settings.autopilot);
            let prober = prober.map(|(_, (contact, _))| &contact.address);
            let seeds = self.cx.settings.seeds.iter().chain(prober);
            targets.extend(seeds.map(|address| (address.clone(), None)));
        }
        targets.remove(self.own_address());
        targets
    }

    /// Returns the answers to the probes that went to a seed.
    pub(super) fn seed_answers(&self) -> impl Iterator<Item = (&Contact, &NodeReport)> {
        let is_seed = |target: &String| self.cx.settings.seeds.contains(target);
        let reports = self.search.reports.iter();
        let answers = reports.filter(move |((_, target), _)| target.as_ref().is_some_and(is_seed));
        answers.map(|((contact, _), (_, report))| (contact, report))
    }

    pub(super) fn send_to(&mut self, address: String, message: &SearchMessage) {
        self.cx.push(Output::SendTo { address, message: message.seal() });
    }

    /// Returns a member of an open cluster that has answered this member of an unopened one.
    fn open_rival(&self) -> Option<(&Contact, &NodeReport)> {
        let (own, token) = (self.cx.peers.address.cluster, &self.cx.settings.token);
        let is_rival = |it: &NodeReport| it.is_open && it.cluster != own && it.accepts(token);
        let is_founding = self.has_own_state() && !self.cx.is_open;
        self.search.answers().find(|(_, report)| is_founding && is_rival(report))
    }

    /// Returns a member of an open cluster, if this new cluster must wait for its election.
    ///
    /// Two members that were restored from a backup could otherwise open a second cluster while
    /// the others elect a new leader. The wait ends, because a restore also follows a lost quorum.
    pub(super) fn awaited_cluster(&self) -> Option<(&Contact, &NodeReport)> {
        let wait = self.cx.settings.election * ELECTION_WAIT_TIMEOUTS;
        let is_recent = self.cx.now.since(self.search.rival_seen_at?) < wait;
        self.open_rival().filter(|(_, report)| is_recent || report.leader.is_some())
    }

    /// Returns the seeds from which an answer is missing.
    pub(super) fn silent_seeds(&self) -> Vec<&str> {
        let Search { reports, seed_sizes, .. } = &self.search;
        let is_silent = |seed: &&String| {
            let answers = reports.keys().filter(|(_, target)| target.as_ref() == Some(seed));
            *seed != self.own_address() && answers.count() < *seed_sizes.get(*seed).unwrap_or(&1)
        };
        self.cx.settings.seeds.iter().filter(is_silent).map(String::as_str).collect()
    }

    /// Returns the cluster that this node asks for a place, and the address of its leader.
    pub(super) fn cluster_to_join(&self) -> Option<(ClusterId, String)> {
        let own = self.cx.peers.address.cluster;
        let is_alone = || {
            let members = self.machine.members();
            members.iter().filter(|it| it.incarnation.is_some()).count() == 1
                && members.pending().is_none()
        };
        let may_join = |report: &NodeReport| match &self.admission.stage {
            _ if !report.accepts(&self.cx.settings.token) => false,
            _ if self.is_empty() => true,
            AdmissionStage::Searching(_) if own.get() == 0 => report.is_open,
            AdmissionStage::Searching(_) => report.cluster == own,
            _ => !self.cx.is_open && (report.is_open || (report.cluster < own && is_alone())),
        };
        // A member that has probed this node counts only if no seed leads to another cluster.
        let has_cluster =
            |it: &&NodeReport| it.knows_cluster() && it.accepts(&self.cx.settings.token);
        let of_seeds = self.seed_answers().map(|(_, report)| report).filter(has_cluster);
        let of_seeds: Vec<_> = of_seeds.map(|report| report.cluster).collect();
        let is_eligible = |id| of_seeds.is_empty() || of_seeds.contains(&id);
        let reports = self.search.answers().map(|(_, report)| report);
        let best = reports
            .filter(|it| it.leader.is_some() && may_join(it) && is_eligible(it.cluster))
            .max_by_key(|report| (report.is_open, Reverse(report.cluster)))?;
        let has_place = best.cluster == own && self.admission.is_member();
        let is_busy = self.search.founding.is_some() || !self.admission.may_search();
        Some((best.cluster, best.leader.clone()?)).filter(|_| !has_place && !is_busy)
    }

    pub(super) fn on_search_input(&mut self, input: SearchInput) {
        match input {
            SearchInput::Message(from, message) => match *message {
                SearchMessage::Probe(probe) => self.on_probe(from, probe),
                SearchMessage::Answer(answer) => self.on_answer(&from, answer),
            },
            SearchInput::Resolved { address, nodes } => {
                if self.cx.settings.seeds.contains(&address) {
                    self.search.seed_sizes.insert(address, nodes.max(1));
                }
            }
            SearchInput::Rejected { address, reason } => {
                let text = format!("the connection to {address:?} was rejected: {reason}");
                // Several seeds reject in turn, and an obstacle that alternates is never logged.
                if self.search.rejection.as_ref().is_none_or(|(_, known)| *known == text) {
                    self.search.rejection = Some((self.cx.now, text));
                }
            }
        }
    }

    fn on_probe(&mut self, from: Contact, probe: Probe) {
        self.learn_route(&from, &probe.sender);
        if probe.sender.member.is_none() {
            self.end_detours(&from);
        }
        let answer = self.answer(&from, &probe);
        self.send_to(from.address.clone(), &SearchMessage::Answer(answer));
        if let Some(name) = &probe.expected_name {
            // Another cluster may still list an address that this node has taken over. An
            // invitation without a name is for any node.
            let is_own_name = name.is_empty() || *name == self.cx.settings.name;
            if !is_own_name || !probe.sender.accepts(&self.cx.settings.token) {
                return;
            }
            // Several members probe in turn, and an obstacle that alternates is never logged.
            let is_first = self.search.prober.as_ref().is_none_or(|(_, (known, _))| *known == from);
            if is_first && !probe.sender.is_empty {
                self.search.prober = Some((self.cx.now, (from.clone(), probe.sender.cluster)));
            }
        }
        // A node that has just started can answer now, so do not wait for the next round.
        if self.search.record((from, None), probe.sender, self.cx.now) {
            self.search.next_round_at = self.cx.now;
        }
    }

    fn on_answer(&mut self, from: &Contact, answer: Answer) {
        let Answer { nonce, target, sender, view, refusal, removal_proofs } = answer;
        if nonce != self.search.nonce(&target) {
            return;
        }
        let cluster = sender.cluster;
        self.search.record((from.clone(), Some(target.clone())), sender.clone(), self.cx.now);
        if let Some((_, leader)) = self.cluster_to_join().filter(|(chosen, _)| *chosen == cluster) {
            if target == leader {
                let soon = self.cx.now.after(self.cx.settings.heartbeat);
                self.search.next_request_at = self.search.next_request_at.min(soon);
            }
            if let Some(reason) = refusal {
                self.search.refusal = Some((self.cx.now, reason));
            }
            view.into_iter().for_each(|view| self.join_if_accepted(cluster, view));
        } else if let Some(view) = view.filter(|_| cluster == self.cx.peers.address.cluster) {
            self.learn_view(&view);
        }
        self.learn_route(from, &sender);
        self.learn_removal(&removal_proofs);
        self.advance_search();
    }

    /// Adopts a newer view of this cluster, so that the hellos reach its current members.
    fn learn_view(&mut self, view: &ClusterView) {
        // With the autopilot, the sender could make itself a member anyway.
        let is_trusted = self.cx.settings.autopilot
            || (self.cx.peers.view.members.is_empty() && !self.has_state())
            || self.is_genuine_offer(view);
        if is_trusted && self.admission.is_member() && !self.has_contact() {
            self.cx.peers.adopt(view);
            self.on_members_changed();
        }
    }

    /// Accepts that this member was removed, if a node proves it with the newest known secret.
    fn learn_removal(&mut self, proofs: &[u64]) {
        let Some(&secret) = self.cx.peers.view.secrets.last() else { return };
        let id = self.cx.identity.node;
        let is_proved =
            |may_return: &bool| proofs.contains(&removal_proof(secret, id, *may_return));
        if self.admission.is_member()
            && !self.has_contact()
            && let Some(may_return) = [false, true].into_iter().find(is_proved)
        {
            self.on_removed(may_return);
        }
    }

    /// Sends the messages for a silent member to the address at which it has just spoken.
    fn learn_route(&mut self, from: &Contact, report: &NodeReport) {
        let Some((id, (incarnation, boot))) = report.member else { return };
        let announced = self.machine.members().get(id).map(|it| it.boot).unwrap_or_default();
        let peer = self.cx.peers.by_id.get(&id);
        if self.cx.settings.autopilot
            && report.cluster == self.cx.peers.address.cluster
            && id != self.cx.identity.node
            && peer.is_some_and(|it| it.name == from.name && it.incarnation == Some(incarnation))
            && !boot.contradicts(announced)
            && !self.is_responding(id)
        {
            self.set_detour(id, Some(&from.address));
        }
    }

    /// Ends the detours to a node that has stopped being a member.
    ///
    /// A stray copy would otherwise keep the running member silent until it can replace it.
    fn end_detours(&mut self, to: &Contact) {
        for id in self.cx.peers.others() {
            let peer = &self.cx.peers.by_id[&id];
            let has_detour = peer.detour.as_ref().is_some_and(|(_, at)| *at == to.address);
            if has_detour && peer.name == to.name {
                self.set_detour(id, None);
            }
        }
    }
}
