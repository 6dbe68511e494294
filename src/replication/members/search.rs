//! A node without a leader asks its seeds, and chooses a cluster from their answers.
//!
//! | this node | joins |
//! |---|---|
//! | is empty | any cluster with a leader, an open one first |
//! | cannot use its data | only the cluster of that data |
//! | is in an unopened cluster | an open cluster; while it is alone, one with a lower id |
//! | is in an open cluster | no other: the answers tell it only where its members are |
//!
//! The third row merges the clusters of several founders, unless each of them has a second member.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::super::Replica;
use super::super::io::Output;
use super::admission::{AdmissionStage, SearchCause};
use super::creation::PendingCreation;
use super::founding::{PendingFounding, Purpose, SecretSeed};
use super::obstacle::ObstacleLog;
use super::probe::{Answer, Contact, JoinRequest, NodeReport, Probe, SearchInput, SearchMessage};
use crate::ids::ClusterId;
use crate::membership::{ClusterView, MAX_LISTED_MEMBERS};
use crate::replication::NodeIdentity;
use crate::time::Instant;

/// The maximum number of reports: from each node a probe, and answers for three addresses.
pub const MAX_REPORTS: usize = 4 * MAX_LISTED_MEMBERS;

/// For how many election timeouts a report or a refusal counts.
const REPORT_TIMEOUTS: u32 = 3;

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
    pub(in crate::replication) reports: BTreeMap<(Contact, Option<String>), (Instant, NodeReport)>,
    /// The number of nodes at each seed, if the transport has reported it.
    seed_sizes: BTreeMap<String, usize>,
    /// Why the leader has refused this node, and why a transport has.
    pub(super) refusal: Option<(Instant, String)>,
    pub(super) rejection: Option<(Instant, String)>,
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
            reports: BTreeMap::new(),
            seed_sizes: BTreeMap::new(),
            refusal: None,
            rejection: None,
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

    fn nonce(&self) -> u64 {
        self.seed.number(Purpose::Nonce, self.round)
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
            for ((contact, _), (_, known)) in &mut self.reports {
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

    /// Returns whether the directory contains a state of the cluster, or is receiving one.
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
            cluster: self.cx.peers.address.cluster,
            is_open: self.cx.is_open,
            leader: leader.filter(|_| self.has_contact()).and_then(address_of),
            member: self.admission.is_member().then_some((node, (incarnation, boot))),
        }
    }

    /// Forgets old reports, founds a cluster if that is due, and sends the probes that are due.
    pub(super) fn advance_search(&mut self) {
        let (now, max_age) = (self.cx.now, self.cx.settings.election * REPORT_TIMEOUTS);
        let Search { reports, refusal, rejection, .. } = &mut self.search;
        reports.retain(|_, (at, _)| now.since(*at) < max_age);
        refusal.take_if(|(at, _)| now.since(*at) >= max_age);
        rejection.take_if(|(at, _)| now.since(*at) >= max_age);
        self.advance_founding();
        let is_settled = self.cx.is_open && self.has_contact() && self.admission.is_admitted();
        if is_settled || !self.admission.may_search() {
            return;
        }
        let mut targets = BTreeSet::new();
        if now >= self.search.next_round_at {
            self.search.next_round_at = now.after(self.cx.settings.election / 2);
            targets = self.search_targets();
        }
        let chosen = self.cluster_to_join();
        if let Some((_, leader)) = chosen.as_ref().filter(|_| now >= self.search.next_request_at) {
            self.search.next_request_at = now.after(self.cx.settings.election / 2);
            targets.insert(leader.clone());
        }
        let NodeIdentity { node: id, incarnation, .. } = self.search.next_identity();
        let join = chosen.map(|(cluster, _)| JoinRequest { cluster, id, incarnation });
        for target in targets {
            self.probe(target, join);
        }
    }

    pub(super) fn probe(&mut self, target: String, join: Option<JoinRequest>) {
        let (nonce, sender) = (self.search.nonce(), self.own_report());
        let probe = Probe { nonce, target: target.clone(), sender, join };
        self.send_to(target, &SearchMessage::Probe(probe));
    }

    /// Returns the seeds, and the known members if hellos cannot lead this node to their cluster.
    fn search_targets(&self) -> BTreeSet<String> {
        let known = self.cx.peers.view.members.iter().map(|member| &member.address);
        let known = known.filter(|_| !self.admission.is_member() || !self.cx.is_open);
        let targets = self.cx.settings.seeds.iter().chain(known);
        targets.filter(|target| *target != self.own_address()).cloned().collect()
    }

    pub(super) fn send_to(&mut self, address: String, message: &SearchMessage) {
        self.cx.push(Output::SendTo { address, message: message.seal() });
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
        let reports = self.search.answers().map(|(_, report)| report);
        let best = reports
            .filter(|report| report.leader.is_some() && may_join(report))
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
        // A node that has just started can answer now, so do not wait for the next round.
        if self.search.record((from, None), probe.sender, self.cx.now) {
            self.search.next_round_at = self.cx.now;
        }
    }

    fn on_answer(&mut self, from: &Contact, answer: Answer) {
        let Answer { nonce, target, sender, view, refusal } = answer;
        if nonce != self.search.nonce() {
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
