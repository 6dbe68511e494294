//! A node without a leader asks its seeds and the known members, and chooses a cluster.
//!
//! | this node | joins |
//! |---|---|
//! | is empty | any cluster with a leader, an open one first |
//! | cannot use its data | only the cluster of that data |
//! | is in an unopened cluster | an open cluster; while it is alone, one with a lower id |
//! | is in an open cluster | no other: the answers tell it only where its members are |
//!
//! The third row merges the clusters of several bootstrap nodes, unless each of them has a second
//! member.
//!
//! All of a node's seeds may have moved or left. So the leader also probes its silent members, and
//! each such probe contains the expected member's name. With the autopilot, a node that has this
//! name then treats the sender as an additional seed.

use std::time::Duration;

use super::bootstrap::{self, BootstrapDecision, PendingBootstrap};
use super::creation::NewMember;
use super::pace::{JoinPace, ProbePace, ProbeSchedule};
use super::view::{LifecycleView, ProbeTargets};
use super::{Core, Stage, joining};
use crate::base::ids::ClusterId;
use crate::base::members::{ClusterView, MAX_LISTED_MEMBERS};
use crate::base::time::{Instant, timeouts};
use crate::base::vec_map::VecMap;
use crate::cluster::io::{Output, Response};
use crate::cluster::members::{
    AcknowledgedEntry, Answer, BootstrapRequest, Contact, JoinRequest, NodeReport, OldData, Probe,
    ReplicaEnd, SearchInput, SearchMessage, SecretSeed, outdated_proof, removal_proof,
};
use crate::cluster::replication::{Context, MemberIdentity};
use crate::error::ErrorKind;
use crate::state_machine::{MemberChange, Membership};

/// The maximum number of entries in `Search::reports`. There is room for four reports per node: one
/// from its probe, and three from its answers at different addresses.
pub const MAX_REPORTS: usize = 4 * MAX_LISTED_MEMBERS;

/// What this node has learned from probes and answers.
#[derive(Debug)]
pub struct Search {
    pub(super) seed: SecretSeed,
    /// The number of data directories that this node has created since it started.
    pub(super) generation: u64,
    /// The current round of the search. The probes' nonces depend on it, so increasing it
    /// invalidates the answers to all earlier probes.
    round: u64,
    /// The newest report from each source.
    pub(super) reports: VecMap<ReportSource, ReceivedReport>,
    /// How many nodes each seed address resolves to, if the transport has reported it.
    pub(super) seed_sizes: VecMap<String, usize>,
    /// Why the leader has refused to let this node join.
    pub(super) refusal: Option<Denial>,
    /// Why a connection of the transport was rejected.
    pub(super) rejection: Option<Denial>,
    pub(super) prober: Option<Prober>,
    /// The time since which an open cluster has been answering this node. Set only while this
    /// node's own cluster has not opened yet.
    pub(super) rival_seen_at: Option<Instant>,
    /// Since when `refusal` or `rejection` has been set without interruption.
    refused_since: Option<Instant>,
    pub(super) schedule: ProbeSchedule,
    /// See [`ProbePace::offset`].
    offset: u64,
    join_pace: JoinPace,
    /// Whether this node has bootstrapped a cluster, and has yet to tell its seeds that it leads.
    pub(super) must_announce: bool,
    pub(super) bootstrap: Option<PendingBootstrap>,
    /// Whether the directory is a copy of a member that has run elsewhere at the same time. A mark
    /// in the directory keeps this across restarts.
    pub(super) is_copy: bool,
    /// The time after which no envelope of this process arrives in the name of its former member.
    pub(super) silent_since: Instant,
}

/// The node that has sent a report, and whether it did so in a probe or in an answer.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReportSource {
    pub contact: Contact,
    /// For an answer, the address to which this node sent the probe. `None` if the report came in a
    /// probe, which any node can send.
    pub target: Option<String>,
}

#[derive(Debug)]
pub(super) struct ReceivedReport {
    received_at: Instant,
    pub report: NodeReport,
}

/// The reason why a leader or a transport has not accepted this node.
#[derive(Debug)]
pub(super) struct Denial {
    received_at: Instant,
    pub reason: String,
}

/// A node that has probed this node, and is a member of some cluster.
///
/// The probe expected this node's name, so that cluster lists this node.
#[derive(Debug)]
pub(super) struct Prober {
    probed_at: Instant,
    pub contact: Contact,
    pub cluster: ClusterId,
}

impl Search {
    pub fn new(seed: SecretSeed, now: Instant, is_copy: bool) -> Self {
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
            refused_since: None,
            schedule: ProbeSchedule::with_full_round(),
            offset: seed.nonce(u64::MAX, ""),
            join_pace: JoinPace::default(),
            must_announce: false,
            bootstrap: None,
            is_copy,
            silent_since: now,
        }
    }

    /// Returns the identity with which this node would become a new member.
    pub(super) fn next_identity(&self) -> MemberIdentity {
        self.seed.identity(self.generation)
    }

    /// Forgets all answers, ignores the answers in flight, and asks again at the next tick.
    pub(super) fn restart(&mut self) {
        self.round += 1;
        self.reports.retain(|source, _| source.target.is_none());
        self.refusal = None;
        self.schedule = ProbeSchedule::with_full_round();
        self.join_pace = JoinPace::default();
    }

    /// Returns the nonce of the probes to `target`.
    ///
    /// Each target has its own nonce, so that a node cannot answer for another address.
    fn nonce(&self, target: &str) -> u64 {
        self.seed.nonce(self.round, target)
    }

    /// Returns the reports from probes and from answers.
    pub(super) fn all_reports(&self) -> impl Iterator<Item = (&Contact, &NodeReport)> + Clone {
        self.reports.iter().map(|(source, received)| (&source.contact, &received.report))
    }

    /// Returns only the reports from answers.
    pub(super) fn answers(&self) -> impl Iterator<Item = (&Contact, &NodeReport)> {
        let answers = self.reports.iter().filter(|(source, _)| source.target.is_some());
        answers.map(|(source, received)| (&source.contact, &received.report))
    }

    /// Returns whether `contact` has answered a probe that was sent to its claimed address.
    fn has_answered(&self, contact: &Contact) -> bool {
        let target = Some(contact.address.clone());
        self.reports.contains_key(&ReportSource { contact: contact.clone(), target })
    }

    /// Records a report if there is room.
    ///
    /// Returns true if it has recorded a new or changed report.
    fn record(&mut self, source: ReportSource, report: NodeReport, now: Instant) -> bool {
        // Drop `member` before comparing. Without the autopilot, probes contain this field but
        // answers do not, which is no change.
        let report = NodeReport { member: None, ..report };
        let is_answer = source.target.is_some();
        // Probes may fill only half of the table, so that they cannot displace the answers.
        let limit = if is_answer { MAX_REPORTS } else { MAX_REPORTS / 2 };
        if self.reports.len() >= limit && !self.reports.contains_key(&source) {
            return false;
        }

        let is_changed = self.reports.get(&source).is_none_or(|known| known.report != report);
        if is_answer {
            // Also update the sender's older reports, such as its answers at other addresses,
            // because they may be out of date.
            for (known_source, known) in self.reports.iter_mut() {
                if known_source.contact == source.contact {
                    known.report.clone_from(&report);
                }
            }
        }
        self.reports.insert(source, ReceivedReport { received_at: now, report });
        is_changed
    }

    /// Refreshes the stored answers that agree with a new answer from the Raft leader.
    ///
    /// A seed then vouches for that leader's cluster without being probed.
    fn confirm_answers(&mut self, of_leader: &NodeReport, now: Instant) {
        for (source, known) in self.reports.iter_mut() {
            if source.target.is_some() && agrees(&known.report, of_leader) {
                known.received_at = now;
            }
        }
    }
}

/// Returns whether two reports say the same about a cluster.
fn agrees(one: &NodeReport, other: &NodeReport) -> bool {
    one.is_empty == other.is_empty
        && one.cluster == other.cluster
        && one.is_open == other.is_open
        && one.leader == other.leader
}

/// An action that the node must take as a result of the search.
#[derive(Debug)]
pub(super) enum SearchOutcome {
    /// The node bootstraps a cluster, or a leader has accepted the node.
    Create(Box<NewMember>),
    /// The node at `address` has proved that this member was removed or is an old copy.
    Rejected { address: String, reason: ReplicaEnd },
    /// This node is the leader, and must request this membership change so that another node can
    /// join.
    Request(MemberChange),
}

/// Sends probes, and handles probes and answers.
pub(super) struct SearchHandler<'a> {
    cx: &'a mut Context,
    members: &'a Membership,
    search: &'a mut Search,
    stage: &'a Stage,
    is_directory_lost: bool,
}

impl<'a> SearchHandler<'a> {
    pub(super) fn new(Core { serving, search, stage, .. }: &'a mut Core) -> Self {
        let is_directory_lost = serving.disk.is_directory_lost;
        let members = serving.machine.members();
        Self { cx: &mut serving.cx, members, search, stage, is_directory_lost }
    }

    fn view(&self) -> LifecycleView<'_> {
        LifecycleView { cx: self.cx, members: self.members, search: self.search, stage: self.stage }
    }

    /// Starts a call of `bootstrap`.
    pub(super) fn start_bootstrap(&mut self, request: BootstrapRequest) -> Option<SearchOutcome> {
        if !self.cx.settings.may_vote {
            let text = "may_vote is false: bootstrap the cluster on a replica that may vote";
            self.cx.fail(request.request_id, ErrorKind::Config, text);
            return None;
        }
        if self.search.bootstrap.is_some() {
            let text = "another call is bootstrapping a cluster on this node";
            self.cx.fail(request.request_id, ErrorKind::ClusterExists, text);
            return None;
        }
        self.search.bootstrap = Some(PendingBootstrap::new(self.cx, request));
        // Ignore answers to probes that were sent before this call of `bootstrap`.
        self.search.restart();
        self.advance()
    }

    /// Returns the new member if this node bootstraps a cluster now.
    ///
    /// Fails the pending call of `bootstrap` if this node or another one has data.
    fn advance_bootstrap(&mut self) -> Option<NewMember> {
        match bootstrap::decide(&self.view()) {
            BootstrapDecision::Wait => None,
            BootstrapDecision::Bootstrap => {
                let request = self.search.bootstrap.take().map(|pending| pending.request);
                self.search.must_announce = true;
                Some(NewMember::bootstrap_node(self.cx, self.search, request))
            }
            BootstrapDecision::Refuse(error) => {
                if let Some(pending) = self.search.bootstrap.take() {
                    self.cx.respond(pending.request.request_id, Response::Failed(error));
                }
                None
            }
        }
    }

    /// Forgets old reports, bootstraps a cluster if that is due, and sends the probes that are due.
    pub(super) fn advance(&mut self) -> Option<SearchOutcome> {
        let now = self.cx.now;
        let max_age = timeouts::PROBE_REPORT.of(self.cx.settings.election);
        let Search { reports, refusal, rejection, prober, .. } = self.search;
        reports.retain(|_, report| now.since(report.received_at) < max_age);
        refusal.take_if(|refusal| now.since(refusal.received_at) >= max_age);
        rejection.take_if(|rejection| now.since(rejection.received_at) >= max_age);
        prober.take_if(|prober| now.since(prober.probed_at) >= max_age);

        let is_refused = refusal.is_some() || rejection.is_some();
        self.search.refused_since = is_refused.then_some(self.search.refused_since.unwrap_or(now));
        let has_rival = self.view().open_rival().is_some();
        self.search.rival_seen_at = has_rival.then_some(self.search.rival_seen_at.unwrap_or(now));

        if let Some(bootstrap_node) = self.advance_bootstrap() {
            return Some(SearchOutcome::Create(Box::new(bootstrap_node)));
        }
        if self.view().may_search() {
            self.send_due_probes();
        }
        None
    }

    fn send_due_probes(&mut self) {
        let now = self.cx.now;
        let chosen = self.view().cluster_to_join();
        let leader = chosen.as_ref().map(|(_, leader)| leader);
        let mut targets = self.take_due_targets(leader);
        if let Some(leader) = leader {
            if self.search.join_pace.leader != *leader {
                self.search.join_pace = JoinPace::new(leader.clone());
            }
            if now >= self.search.join_pace.due_at {
                let pause = self.search.join_pace.on_request(now);
                self.search.join_pace.due_at =
                    self.retry_at(pause.max(timeouts::PROBE_ROUND.of(self.cx.settings.election)));
                targets.insert(leader.clone(), None);
            }
        }
        let join = chosen.map(|(cluster, _)| {
            let MemberIdentity { node: id, incarnation, .. } = self.search.next_identity();
            JoinRequest {
                cluster,
                id,
                incarnation,
                formats: self.cx.settings.formats,
                is_displaced: self.view().is_displaced(),
                old_data: self.view().old_data(),
            }
        });
        for (target, expected_name) in targets {
            self.probe(Probe { target, expected_name, join, ..Probe::default() });
        }
    }

    /// Returns the targets to probe now. `leader` is the Raft leader that this node asks to join.
    fn take_due_targets(&mut self, leader: Option<&String>) -> ProbeTargets {
        let now = self.cx.now;
        let election = self.cx.settings.election;
        let mut targets = self.view().search_targets();
        if self.search.must_announce && self.view().own_report().leader.is_some() {
            // The other replicas would otherwise wait until it is this node's turn to be probed.
            self.search.must_announce = false;
            self.search.schedule = ProbeSchedule::with_full_round();
            targets.extend(self.cx.settings.seeds.iter().map(|seed| (seed.clone(), None)));
            targets.remove(self.cx.own_address());
        }

        let view = self.view();
        if leader.is_some_and(|leader| view.is_confirmed_leader(leader))
            || view.awaits_first_snapshot()
        {
            let pause = timeouts::RECHECK.of(election);
            return self.search.schedule.take_after_pause(now, targets, pause);
        }
        let size_of = |target| self.search.seed_sizes.get(target).copied().unwrap_or(1);
        let is_candidate = bootstrap::is_candidate(&view);
        let is_urgent = |target: &&String| is_candidate || view.may_have_empty_node(target);
        let pace = ProbePace {
            round: timeouts::PROBE_ROUND.of(election),
            nodes: targets.keys().map(size_of).fold(0, usize::saturating_add),
            urgent: targets.keys().filter(is_urgent).cloned().collect(),
            retry_at: self.retry_at(Duration::ZERO),
            offset: self.search.offset,
        };
        self.search.schedule.take_due(now, targets, &pace)
    }

    /// Returns when the pause before the next probe ends.
    ///
    /// The pause is an eighth of the time since the first refusal, or `min` if that is longer.
    /// It never exceeds `max_pause`.
    fn retry_at(&self, min: Duration) -> Instant {
        let refused_for = self.search.refused_since.map(|at| self.cx.now.since(at));
        self.cx.now.after((refused_for.unwrap_or_default() / 8).max(min).min(self.max_pause()))
    }

    /// Returns the longest pause between two probes. It ends before a report expires.
    fn max_pause(&self) -> Duration {
        timeouts::MAX_PROBE_PAUSE.of(self.cx.settings.election)
    }

    /// Sends a probe, with the nonce and the report of this node.
    pub(super) fn probe(&mut self, probe: Probe) {
        self.cx.counters.probes += 1;
        let nonce = self.search.nonce(&probe.target);
        let probe = Probe { nonce, sender: self.view().own_report(), ..probe };
        self.send_to(probe.target.clone(), &SearchMessage::Probe(probe));
    }

    fn send_to(&mut self, address: String, message: &SearchMessage) {
        self.cx.push(Output::SendTo { address, message: message.seal() });
    }

    pub(super) fn handle(&mut self, input: SearchInput) -> Option<SearchOutcome> {
        match input {
            SearchInput::Message(from, message) => match *message {
                SearchMessage::Probe(probe) => return self.on_probe(&from, &probe),
                SearchMessage::Answer(answer) => return self.on_answer(&from, answer),
            },
            SearchInput::Resolved { address, nodes } => {
                if self.cx.settings.seeds.contains(&address) {
                    self.search.seed_sizes.insert(address, nodes.max(1));
                }
            }
            SearchInput::Rejected { address, reason } => {
                let text = format!("the connection to {address:?} was rejected: {reason}");
                // Keep the first rejection until it expires. Several seeds reject in turn, and the
                // rejection appears in the "not ready" reason (`obstacle.rs`), which is logged only
                // if it stays the same for a while.
                if self.search.rejection.as_ref().is_none_or(|known| known.reason == text) {
                    self.search.rejection = Some(Denial { received_at: self.cx.now, reason: text });
                }
            }
        }
        None
    }

    fn on_probe(&mut self, from: &Contact, probe: &Probe) -> Option<SearchOutcome> {
        self.learn_route(from, &probe.sender);
        if probe.sender.member.is_none() {
            self.end_detours(from);
        }
        let (answer, mut change) = joining::answer(&self.view(), from, probe);
        // Before binding the sender to an invitation, require it to answer a probe at the invited
        // address. The transport may have verified only the sender's name, and an invitation need
        // not contain a name.
        if matches!(change, Some(MemberChange::Bind { .. })) && !self.search.has_answered(from) {
            change = None;
            self.probe(Probe { target: from.address.clone(), ..Probe::default() });
        }
        self.send_to(from.address.clone(), &SearchMessage::Answer(answer));
        if let Some(recorded) = joining::forgotten_contact(&self.view(), from, probe) {
            let (answer, _) = joining::answer(&self.view(), &recorded, probe);
            self.send_to(recorded.address, &SearchMessage::Answer(answer));
        }
        self.record_probe(from, probe);
        change.filter(|_| self.members.pending().is_none()).map(SearchOutcome::Request)
    }

    fn record_probe(&mut self, from: &Contact, probe: &Probe) {
        if let Some(name) = &probe.expected_name {
            // Ignore a probe that is meant for another node: a different cluster may still list an
            // address that this node has taken over. An empty name comes from an invitation without
            // a name, and matches any node.
            let is_own_name = name.is_empty() || *name == self.cx.settings.name;
            if !is_own_name || !probe.sender.accepts(&self.cx.settings.token) {
                return;
            }
            // Keep the first prober until it expires. Several members probe in turn, and the prober
            // appears in the "not ready" reason (`obstacle.rs`), which is logged only if it stays
            // the same for a while.
            let is_first = self.search.prober.as_ref().is_none_or(|known| known.contact == *from);
            if is_first && !probe.sender.is_empty {
                self.search.prober = Some(Prober {
                    probed_at: self.cx.now,
                    contact: from.clone(),
                    cluster: probe.sender.cluster,
                });
            }
        }

        let source = ReportSource { contact: from.clone(), target: None };
        let is_changed = self.search.record(source, probe.sender.clone(), self.cx.now);
        if is_changed {
            self.probe_back(from, &probe.sender);
        }
    }

    /// Probes the sender of a new or changed `report` early, if its answer may advance the search.
    fn probe_back(&mut self, from: &Contact, report: &NodeReport) {
        let view = self.view();
        let is_known = self.search.answers().any(|(_, answer)| agrees(answer, report));
        let may_have_news = bootstrap::is_candidate(&view) || !(report.is_empty || is_known);
        let is_missed =
            self.stage.has_state() && !self.cx.has_contact() && !self.search.has_answered(from);
        let seeds = &self.cx.settings.seeds;
        for (target, _) in view.search_targets() {
            // Unless the sender's address is a seed, any seed can be another name for it.
            let may_be_sender = seeds.contains(&target) && !seeds.contains(&from.address);
            if (target == from.address && (may_have_news || is_missed))
                || (may_be_sender && may_have_news)
            {
                self.search.schedule.make_due(target);
            }
        }
    }

    fn on_answer(&mut self, from: &Contact, answer: Answer) -> Option<SearchOutcome> {
        let Answer { nonce, target, sender, view, refusal, is_copy, proofs, acknowledged } = answer;
        if nonce != self.search.nonce(&target) {
            return None;
        }
        // A copy of the whole cluster has the same secrets, but its view leads to other nodes.
        let has_own_token = sender.accepts(&self.cx.settings.token);
        let is_old_copy =
            |member: MemberIdentity| self.cx.peers.is_old_copy(member.node, member.boot);
        let is_from_copy = sender.cluster == self.cx.peers.address.cluster
            && sender.member.is_some_and(is_old_copy);
        let view = view.filter(|_| has_own_token && !is_from_copy);
        let rejected = |reason| SearchOutcome::Rejected { address: from.address.clone(), reason };
        let is_genuine = view.as_ref().is_some_and(|view| self.cx.peers.is_genuine_offer(view));
        if is_genuine && let Some(end) = acknowledged.and_then(|entry| self.end_if_lacking(entry)) {
            return Some(rejected(end));
        }
        let cluster = sender.cluster;
        let source = ReportSource { contact: from.clone(), target: Some(target.clone()) };
        self.search.record(source, sender.clone(), self.cx.now);

        let chosen = self.view().cluster_to_join();
        if let Some((_, leader)) = chosen.filter(|(chosen, _)| *chosen == cluster) {
            if target == leader {
                self.on_leader_answer(&leader, &sender);
            }
            if is_copy && matches!(self.view().old_data(), OldData::Unusable { .. }) {
                self.search.is_copy = true;
                if !self.is_directory_lost {
                    self.cx.push(Output::MarkCopy);
                }
            }
            if let Some(reason) = refusal {
                self.search.refusal = Some(Denial { received_at: self.cx.now, reason });
            }
            let joiner = view.and_then(|view| NewMember::joiner(self.search, cluster, view));
            if let Some(joiner) = joiner {
                self.search.must_announce = false;
                return Some(SearchOutcome::Create(Box::new(joiner)));
            }
        } else if let Some(view) = view.filter(|_| cluster == self.cx.peers.address.cluster) {
            self.learn_view(&view);
        }
        self.learn_route(from, &sender);
        self.proved_end(&proofs).filter(|_| has_own_token).map(rejected).or_else(|| self.advance())
    }

    fn on_leader_answer(&mut self, leader: &str, report: &NodeReport) {
        if report.is_open && report.leader.as_deref() == Some(leader) {
            self.search.confirm_answers(report, self.cx.now);
        }
        if let Some(pause) = self.search.join_pace.on_answer(self.cx.now) {
            let pause = pause.clamp(self.cx.settings.heartbeat, self.cx.settings.election);
            self.search.join_pace.due_at = self.retry_at(pause);
        }
    }

    /// Adopts a newer view of this cluster, so that this node's hellos reach the current members.
    fn learn_view(&mut self, view: &ClusterView) {
        // With the autopilot, trust any sender, because it could make itself a member anyway.
        // Otherwise the view must contain this cluster's secret, unless this node knows no secret.
        let is_trusted = self.cx.settings.autopilot
            || self.knows_nothing()
            || self.cx.peers.is_genuine_offer(view);
        if is_trusted && self.stage.is_member() && !self.cx.has_contact() {
            self.cx.peers.adopt(view);
            self.cx.update_peers(self.members);
        }
    }

    /// Returns the reason to end if this member lacks an entry that it has acknowledged.
    fn end_if_lacking(&self, entry: AcknowledgedEntry) -> Option<ReplicaEnd> {
        let AcknowledgedEntry { member, index, term } = entry;
        let consensus = &self.stage.replica()?.consensus;
        (member == self.cx.identity.node && !consensus.reaches(index, term))
            .then(|| ReplicaEnd::for_missing_entry(consensus, index, term))
    }

    /// Returns whether this node has no state and no view. It then has no cluster secret with which
    /// to check proofs.
    fn knows_nothing(&self) -> bool {
        self.cx.peers.view.members.is_empty() && !self.stage.has_state()
    }

    /// Returns the reason to end if `proofs` show that this member was removed or is an old copy.
    ///
    /// The proofs are checked with the newest cluster secret that this member knows.
    fn proved_end(&self, proofs: &[u64]) -> Option<ReplicaEnd> {
        if !self.stage.is_member() {
            return None;
        }
        // A member that knows no secret accepts any proof. It cannot check one, but it also has no
        // data to lose.
        if self.knows_nothing() && !proofs.is_empty() {
            return Some(ReplicaEnd::Removed { may_return: true });
        }
        let secret = *self.cx.peers.view.secrets.last()?;
        let MemberIdentity { node: id, boot, .. } = self.cx.identity;
        let ends = [
            (removal_proof(secret, id, false), ReplicaEnd::Removed { may_return: false }),
            (removal_proof(secret, id, true), ReplicaEnd::Removed { may_return: true }),
            (outdated_proof(secret, id, boot), ReplicaEnd::Outdated),
        ];
        let (_, end) = ends.into_iter().find(|(proof, _)| proofs.contains(proof))?;
        Some(end)
    }

    /// Redirects a silent member's messages to the address from which it has just sent `report`.
    fn learn_route(&mut self, from: &Contact, report: &NodeReport) {
        let Some(MemberIdentity { node: id, incarnation, boot }) = report.member else { return };
        let announced = self.members.get(id).map_or_default(|member| member.boot);
        let peer = self.cx.peers.by_id.get(&id);
        if self.cx.settings.autopilot
            && self.stage.is_member()
            && report.cluster == self.cx.peers.address.cluster
            && report.accepts(&self.cx.settings.token)
            && id != self.cx.identity.node
            && peer
                .is_some_and(|peer| peer.name == from.name && peer.incarnation == Some(incarnation))
            && !boot.contradicts(announced)
            && !self.cx.is_heard_here_or_by_leader(id)
        {
            self.cx.set_detour(id, Some(&from.address));
        }
    }

    /// Stops redirecting messages to `to`, a node that now reports that it is not a member.
    ///
    /// `to` may have run a stray copy of a member's data directory. If the real member's messages
    /// kept going to `to`, the real member would seem silent, and `to` could then replace it.
    fn end_detours(&mut self, to: &Contact) {
        let mut has_ended = false;
        for peer in self.cx.peers.by_id.values_mut().filter(|peer| peer.name == to.name) {
            if peer.detour.take_if(|detour| detour.address == to.address).is_some() {
                peer.route_changed_at = Some(self.cx.now);
                has_ended = true;
            }
        }
        if has_ended {
            self.cx.publish_peers();
        }
    }
}
