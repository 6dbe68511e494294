//! State checks: the members compare their states regularly, to find one that has diverged.
//!
//! The leader proposes an entry that has no effect. Each member that applies the entry takes the
//! [fingerprint](crate::state_machine::StateMachine::fingerprint) (hash) of its state, and asks all
//! voters for their hashes. Each member decides only about itself, and the leader's hash counts no
//! more than any other voter's:
//!
//! | a member finds | result |
//! |---|---|
//! | its hash at all voters | the check has passed |
//! | its hash at a majority | it continues, and logs the voters that differ or do not respond |
//! | another hash at a majority | it has *diverged*: it stops serving, and heals |
//! | another hash, and no majority for any | it raises its alarm, and continues |
//! | too few hashes at the deadline | the check is incomplete, and an alarm stays |
//!
//! A snapshot copies the leader's state. If that state were wrong, the receiver would then confirm
//! the wrong hash. So the leader checks its state before it sends a snapshot, and sends none while
//! its own hash is disputed.

mod comparison;

use std::collections::VecDeque;

pub use self::comparison::HashReport;
use self::comparison::{HashComparison, is_majority};
use super::RaftReplica;
use super::disk::DiskState;
use super::leadership::resign;
use crate::base::entry::LogPosition;
use crate::base::ids::{Index, NodeId};
use crate::base::time::{Instant, timeouts};
use crate::base::vec_map::VecMap;
use crate::cluster::consensus::Consensus;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::members::{Admission, ReplicaEnd, Standings};
use crate::cluster::replication::ServingState;
use crate::cluster::replication::context::Context;
use crate::state_machine::{Command, StateMachine};

/// How many of its recent hashes a member keeps, to answer members that apply a check late.
const KEPT_HASHES: usize = 16;

/// The state checks of this member. See the module documentation.
#[derive(Debug, Default)]
pub struct StateChecks {
    /// When this member proposes the next check, if it leads.
    next_at: Instant,
    /// The index of the last check that this member has proposed.
    proposed: Index,
    /// The hashes of this member at the last checks, the oldest first.
    own: VecDeque<HashReport>,
    running: Option<RunningCheck>,
    /// The log index of the last check in which a majority had the same hash as this member.
    confirmed: Index,
    /// The time since which this leader has delayed the snapshot for each member that needs one.
    /// The leader delays a snapshot to check its own state first.
    waiting: VecMap<NodeId, Instant>,
    /// The voters that differed in the last check. The same list is not logged again.
    logged_differing: Vec<NodeId>,
    /// The voters that were missing in the last check. The same list is not logged again.
    logged_missing: Vec<NodeId>,
    /// Whether some voter reported a different hash, and no majority has confirmed this member's
    /// hash since then.
    pub has_alarm: bool,
    /// The log index of the last check in which all voters had the same hash as this member.
    pub passed: Index,
}

/// A check that waits for the hashes of other members.
#[derive(Debug)]
struct RunningCheck {
    comparison: HashComparison,
    /// When this member first asked the voters for their hashes, or `None` if it has not asked yet.
    /// The member waits until the next tick before it asks. If many checks are applied in a row,
    /// only the last check therefore causes requests.
    asked_at: Option<Instant>,
    retry_at: Instant,
}

impl StateChecks {
    pub fn new(first_at: Instant) -> Self {
        Self { next_at: first_at, ..Self::default() }
    }

    /// Cancels the running check, because a snapshot has replaced the state.
    pub fn on_state_replaced(&mut self) {
        self.running = None;
    }

    /// Starts a check after its entry was applied.
    pub fn on_applied(&mut self, cx: &mut Context, machine: &StateMachine) {
        let (index, term) = machine.applied();
        let own = HashReport::new(LogPosition { index, term }, machine.fingerprint());
        if self.own.len() == KEPT_HASHES {
            self.own.pop_front();
        }
        self.own.push_back(own);
        self.next_at = cx.now.after(cx.settings.state_check_interval);

        // The new check replaces the running check, whose responses may still be on their way. So
        // report the result of the running check only if it is late or disputed.
        let is_late = |at| cx.now.since(at) >= timeouts::HASH_LATE.of(cx.settings.election);
        if self.running.as_ref().is_some_and(|running| running.asked_at.is_some_and(is_late))
            || self.is_disputed()
        {
            self.finish(cx);
        }
        let comparison = HashComparison::new(cx.identity.node, own, machine.conf().clone());
        let running = RunningCheck { comparison, asked_at: None, retry_at: cx.now };
        self.running = is_enabled(cx).then_some(running);
    }

    fn is_disputed(&self) -> bool {
        self.has_alarm
            || self.running.as_ref().is_some_and(|running| running.comparison.is_disputed())
    }

    /// Asks the voters whose hashes are missing, or ends the running check at its deadline.
    fn ask(&mut self, cx: &mut Context) {
        let Some(running) = &mut self.running else { return };
        let asked_at = *running.asked_at.get_or_insert(cx.now);
        if cx.now.since(asked_at) >= cx.settings.give_up_timeout() {
            self.finish(cx);
            return;
        }
        if cx.now >= running.retry_at {
            running.retry_at = cx.now.after(cx.settings.retry_interval());
            let body = EnvelopeBody::Hash { report: running.comparison.own, wants_reply: true };
            for id in running.comparison.missing() {
                if cx.peers.is_member(id) {
                    cx.send(id, &body);
                }
            }
        }
    }

    /// Evaluates the hashes received so far. Returns whether this member has diverged.
    fn evaluate(&mut self, cx: &mut Context) -> bool {
        let Some(RunningCheck { comparison, .. }) = &self.running else { return false };
        if comparison.is_outvoted() {
            let index = comparison.own.index;
            let peers = names(cx, &comparison.differing());
            cx.report(move |cluster, member| {
                tracing::error!(
                    %cluster, member, %index, peers,
                    "the state of this member differs from the majority's state: it stops serving"
                );
            });
            self.running = None;
            return true;
        }
        if comparison.is_confirmed() {
            self.confirmed = comparison.own.index;
            if self.has_alarm {
                self.has_alarm = false;
                cx.report(move |cluster, member| {
                    tracing::info!(%cluster, member, "a majority confirms this member again");
                });
            }
        }
        if comparison.missing().is_empty() {
            self.finish(cx);
        }
        false
    }

    /// Ends the running check, and reports its result.
    fn finish(&mut self, cx: &mut Context) {
        let Some(RunningCheck { comparison, .. }) = self.running.take() else { return };
        let index = comparison.own.index;
        let differing = comparison.differing();
        let mut missing = comparison.missing();
        if differing.is_empty() && missing.is_empty() {
            self.passed = index;
        }
        // Do not report missing hashes from voters that have left the cluster since the check
        // began.
        missing.retain(|id| cx.peers.is_member(*id));
        cx.counters.incomplete_checks += u64::from(!missing.is_empty());

        let peers = names(cx, &differing);
        if comparison.is_disputed() {
            if !self.has_alarm {
                self.has_alarm = true;
                cx.report(move |cluster, member| {
                    tracing::error!(
                        %cluster, member, %index, peers,
                        "the states of the members differ, and none has a majority"
                    );
                });
            }
        } else if !differing.is_empty() && differing != self.logged_differing {
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, %index, peers,
                    "the state of another member differs from the state of a majority"
                );
            });
        }
        if !missing.is_empty() && missing != self.logged_missing {
            let peers = names(cx, &missing);
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, %index, peers,
                    "a state check is incomplete: some voters have not sent their hashes"
                );
            });
        }
        self.logged_differing = differing;
        self.logged_missing = missing;
    }
}

/// Runs the state checks, and ends the replica if its state has diverged.
pub struct StateCheckHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    disk: &'a DiskState,
    consensus: &'a mut Consensus,
    checks: &'a mut StateChecks,
    admission: &'a mut Admission,
    standings: &'a Standings,
}

impl<'a> StateCheckHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, disk, .. } = serving;
        let RaftReplica { consensus, checks, admission, health, .. } = replica;
        Self { cx, machine, disk, consensus, checks, admission, standings: &health.standings }
    }

    /// Proposes a check if one is due, and continues the running one. Runs once per tick.
    pub fn tick(&mut self) {
        if !self.admission.is_admitted() {
            return;
        }
        let Self { cx, checks, .. } = self;
        let max_age = timeouts::CHECK_WAIT.of(cx.settings.election);
        checks.waiting.retain(|_, since| cx.now.since(*since) < max_age);
        // Propose no check while a full disk restricts writes, because the entry would use up the
        // log's reserve.
        let is_due = cx.is_leader()
            && cx.now >= checks.next_at
            && is_enabled(cx)
            && (self.machine.members().len() > 1 || checks.has_alarm)
            && self.disk.refusal(cx).is_none();
        if is_due {
            let result = self.consensus.propose(vec![cx.encode_once(&Command::CheckState)]);
            // If the log rejects the entry, the next tick tries again.
            if result.is_ok() {
                checks.next_at = cx.now.after(cx.settings.state_check_interval);
                checks.proposed = self.consensus.last_index();
            }
        }
        checks.ask(cx);
        self.evaluate();
    }

    /// Handles the hash of another member.
    pub fn on_hash(&mut self, from: NodeId, report: &HashReport, wants_reply: bool) {
        let own = self.checks.own.iter().find(|own| own.is_comparable(report));
        if wants_reply && let Some(&report) = own {
            self.cx.send(from, &EnvelopeBody::Hash { report, wants_reply: false });
        }
        if let Some(running) = &mut self.checks.running {
            running.comparison.add(from, report);
            self.evaluate();
        }
    }

    fn evaluate(&mut self) {
        let has_diverged = self.checks.evaluate(self.cx);
        if has_diverged {
            // Resigning is not needed for safety. It saves the other members an election timeout.
            resign(self.cx, self.machine, self.consensus, self.standings);
            self.admission.end(ReplicaEnd::Diverged);
        }
    }

    /// Returns whether this leader may send its snapshot at `index` now.
    ///
    /// If not, consensus requests the transfer again later.
    ///
    /// The leader first waits for a state check, for at most an election timeout. It skips the wait
    /// if the voters other than `to` cannot complete a check, because the cluster may then need
    /// `to` for its quorum.
    pub fn may_send_snapshot(&mut self, to: NodeId, index: Index) -> bool {
        let Self { cx, checks, .. } = self;
        if !self.admission.is_admitted() || checks.is_disputed() {
            return false;
        }
        let is_witness = |id| id != to && !cx.has_stopped_answering(id);
        let conf = self.machine.conf();
        let can_check = is_enabled(cx) && conf.voters.len() > 1 && is_majority(conf, is_witness);
        if can_check && checks.confirmed < index {
            if checks.proposed < index {
                checks.next_at = cx.now;
            }
            let since = *checks.waiting.get_or_insert_with(to, || cx.now);
            if cx.now.since(since) < cx.settings.election {
                return false;
            }
        }
        checks.waiting.remove(&to);
        true
    }
}

fn is_enabled(cx: &Context) -> bool {
    !cx.settings.state_check_interval.is_zero() && cx.is_open
}

fn names(cx: &Context, ids: &[NodeId]) -> String {
    let name = |id: &NodeId| Some(cx.peers.name(*id)).filter(|name| !name.is_empty());
    ids.iter().map(|id| name(id).unwrap_or_else(|| id.to_string())).collect::<Vec<_>>().join(", ")
}
