//! Fuzz target: a simulated cluster whose network and disks the case controls.
//!
//! ```text
//!   a ◄──► network ◄──► b      A case is a sequence of steps: time passes; an envelope arrives,
//!             ▲  ▲             arrives twice, is lost, is changed or is forged; a write or a read
//!     c ◄─────┘  └── forger    starts; a disk completes a write, or is too slow.
//! ```
//!
//! The target checks that:
//! - No step makes a member panic or send more than a limited number of envelopes.
//! - A *Byzantine* message is a forged or changed message about consensus or membership. Without
//!   such a message, no member halts, and the checkers of the simulator find no violation.
//! - No message from a node outside the cluster counts as Byzantine. Such a message does not change
//!   the stage, the view, the term or the log of a member, and the response reveals nothing. If the
//!   autopilot is off, the same holds for probes and answers from such a node.
//! - After a Byzantine message, a member may halt with an error that describes the contradiction,
//!   but must not panic. Raft cannot protect the log from a Byzantine member (R13 in
//!   `replication/consensus/mod.rs`).
//!
//! With the option [`LONE_NODE`], the case instead sends probes and answers to a single node in any
//! stage (`search/mod.rs`).

mod forge;

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use self::forge::Forger;
use super::input::CaseReader;
use super::members::{frame, parts};
use super::search::{self, ForgedSearch, observe};
use quorate::internals::{
    ConsensusRole, DiskInput, Input as CoreInput, MIN_MESSAGE_BYTES, ReplicaInput,
};
use quorate::{Config, Revision};
use quorate_sim::{Builder, ControlledCluster, Faults, HeldEnvelope, Seed};

pub(super) const MEMBERS: usize = 3;
const NAMES: [&str; MEMBERS] = ["a", "b", "c"];

/// The maximum number of steps, and of deliveries and syncs, in one case.
const MAX_WORK: usize = 3_000;
/// The maximum number of envelopes in the network. Older envelopes are dropped.
const MAX_IN_FLIGHT: usize = 300;
/// The maximum number and total size of the envelopes that one input may cause.
///
/// The limits are high enough to send the whole state to two empty followers.
const BURST_ENVELOPES: usize = 200;
const BURST_BYTES: usize = 4 << 20;
/// A number of ticks that is large enough for a member to start an election.
const ELECTION_TICKS: usize = 24;

/// An option in the first byte of a case: the first member is elected before the first step.
const ELECT_FIRST: u8 = 1;
/// An option in the first byte of a case: snapshot jobs do not run after each delivery.
const MANUAL_SNAPSHOT_JOBS: u8 = 2;
/// An option in the first byte of a case: the autopilot is off.
const WITHOUT_AUTOPILOT: u8 = 4;
/// An option in the first byte of a case: the case runs a single node instead of a cluster.
const LONE_NODE: u8 = 8;

/// The kinds of steps, by their byte.
pub(super) mod step {
    pub(super) const TICK: u8 = 0;
    pub(super) const TICK_ALL: u8 = 1;
    pub(super) const DELIVER: u8 = 2;
    pub(super) const REPEAT: u8 = 3;
    pub(super) const LOSE: u8 = 4;
    pub(super) const CHANGE: u8 = 5;
    pub(super) const FORGE: u8 = 6;
    pub(super) const PERSIST: u8 = 7;
    pub(super) const WRITE: u8 = 8;
    pub(super) const READ: u8 = 9;
    pub(super) const TRANSFER: u8 = 10;
    pub(super) const OVERDUE: u8 = 11;
    pub(super) const UNREACHABLE: u8 = 12;
    pub(super) const WORK: u8 = 13;
    pub(super) const ELECT: u8 = 14;
    pub(super) const SETTLE: u8 = 15;
    // The kind 16 has no name: it isolates a member, or connects it again.
    pub(super) const SEARCH: u8 = 17;
    pub(super) const COUNT: u8 = 18;
}

/// Runs a case, which consists of a byte with options, followed by steps.
pub fn deliver(data: &[u8]) {
    run(data);
}

/// Runs a case, and returns its cluster if it has one.
fn run(data: &[u8]) -> Option<FuzzedCluster> {
    let mut input = CaseReader::new(data);
    let options = input.byte();
    if options & LONE_NODE != 0 {
        search::run(&mut input, options & WITHOUT_AUTOPILOT == 0);
        return None;
    }
    let mut network = FuzzedCluster::new(options);
    network.settle();
    if options & ELECT_FIRST != 0 {
        network.elect(0);
    }
    while !input.is_empty() && network.work_left > 0 {
        network.step(&mut input);
    }
    network.settle();
    Some(network)
}

/// Returns a cluster with the smallest limits, so that short cases reach them.
pub(super) fn cluster(autopilot: bool) -> ControlledCluster {
    let limits = move |config: Config| {
        let config = config.max_message_bytes(MIN_MESSAGE_BYTES).max_request_bytes(48 << 10);
        let config = config.snapshot_count(8).snapshot_catchup_entries(2).segment_bytes(64 << 10);
        config
            .election_timeout(Duration::from_millis(500))
            .max_inflight_appends(4)
            .autopilot(autopilot)
    };
    let faults = Faults::none().delay(Duration::ZERO..Duration::ZERO);
    let builder = Builder::new(Seed::new(1)).members(MEMBERS).faults(faults).config(limits);
    ControlledCluster::new(builder).unwrap()
}

/// The cluster of a case, and the state of its network.
struct FuzzedCluster {
    members: ControlledCluster,
    /// See [`MANUAL_SNAPSHOT_JOBS`].
    has_manual_snapshot_jobs: bool,
    has_autopilot: bool,
    /// Which members are isolated.
    is_isolated: [bool; MEMBERS],
    /// The number of steps, deliveries and syncs that may still follow.
    work_left: usize,
    #[cfg(test)]
    delivered: Vec<(u8, Bytes)>,
}

impl FuzzedCluster {
    fn new(options: u8) -> Self {
        let has_autopilot = options & WITHOUT_AUTOPILOT == 0;
        Self {
            members: cluster(has_autopilot),
            has_manual_snapshot_jobs: options & MANUAL_SNAPSHOT_JOBS != 0,
            has_autopilot,
            is_isolated: [false; MEMBERS],
            work_left: MAX_WORK,
            #[cfg(test)]
            delivered: Vec::new(),
        }
    }

    /// Passes one input to the cluster, and checks its effects.
    fn run_and_check<T>(&mut self, input: impl FnOnce(&ControlledCluster) -> T) -> T {
        self.work_left = self.work_left.saturating_sub(1);
        let before = self.members.in_flight(|held| held.len());
        let result = input(&self.members);
        self.members.in_flight(|held| {
            let sent = held.get(before..).unwrap_or_default();
            let bytes: usize = sent.iter().map(|held| held.envelope.len()).sum();
            let is_small = sent.len() <= BURST_ENVELOPES && bytes <= BURST_BYTES;
            assert!(is_small, "one input caused {} envelopes with {bytes} bytes", sent.len());
            held.drain(..held.len().saturating_sub(MAX_IN_FLIGHT));
        });
        if let Some(failure) = self.members.cluster().failure() {
            panic!("{failure}");
        }
        result
    }

    fn deliver_envelope(&mut self, from: usize, to: usize, envelope: Bytes) {
        if self.is_isolated[from] || self.is_isolated[to] {
            return;
        }
        #[cfg(test)]
        self.delivered.push(parts(&envelope));
        let sender = self.members.cluster().id(NAMES[from]).unwrap();
        self.run_and_check(|members| members.deliver(sender, to, envelope));
        self.finish_jobs();
    }

    /// Delivers a stranger's message to the member `to`, and checks that the member is unchanged.
    fn run_without_effect(&mut self, to: usize, deliver: impl FnOnce(&ControlledCluster)) {
        // Run the event loop first, so that pending work does not look like the stranger's effect.
        self.run_and_check(|members| members.report(to, CoreInput::Time));
        let before = self.members.inspect(to, observe);
        self.run_and_check(deliver);
        assert_eq!(self.members.inspect(to, observe), before, "a stranger has changed a member");
    }

    fn finish_jobs(&mut self) {
        for member in 0..MEMBERS {
            while !self.has_manual_snapshot_jobs
                && self.work_left > 0
                && self.run_and_check(|members| members.run_snapshot_job(member))
            {}
        }
    }

    /// Completes all work and delivers all envelopes until the cluster is idle, or for 30 rounds.
    fn settle(&mut self) {
        for _ in 0..30 {
            let mut is_busy = false;
            for member in 0..MEMBERS {
                is_busy |= self.run_and_check(|members| members.sync(member));
                while self.work_left > 0
                    && self.run_and_check(|members| members.run_snapshot_job(member))
                {
                    is_busy = true;
                }
            }
            for HeldEnvelope { from, to, envelope } in self.members.in_flight(std::mem::take) {
                is_busy = true;
                self.deliver_envelope(from, to, envelope);
            }
            if !is_busy || self.work_left == 0 {
                return;
            }
        }
    }

    /// Advances the clocks until `member` is the leader. Gives up after [`ELECTION_TICKS`] ticks.
    fn elect(&mut self, member: usize) {
        for other in (0..MEMBERS).filter(|other| *other != member) {
            // Advance this member's clock until it is willing to vote. A member rejects candidates
            // if it has recently heard from a leader.
            let ticks = self
                .members
                .inspect(other, |core| core.inspector().ticks_until_vote())
                .unwrap_or_default();
            for _ in 0..ticks {
                self.run_and_check(|members| members.tick(other));
            }
        }
        for _ in 0..ELECTION_TICKS {
            let role = self.members.inspect(member, quorate::internals::Core::role);
            if role.is_none_or(|role| role == ConsensusRole::Leader) {
                return;
            }
            self.run_and_check(|members| members.tick(member));
            self.settle();
        }
    }

    fn step(&mut self, input: &mut CaseReader<'_>) {
        let step = input.byte() % step::COUNT;
        match step {
            step::TICK_ALL => {
                for at in 0..MEMBERS {
                    self.run_and_check(|members| members.tick(at));
                }
            }
            step::DELIVER | step::REPEAT | step::LOSE | step::CHANGE => {
                self.step_in_flight(step, input);
            }
            step::SETTLE => self.settle(),
            _ => {
                let member = input.below(MEMBERS);
                self.step_on_member(member, step, input);
            }
        }
    }

    /// Delivers, repeats, loses or changes an envelope in the network.
    fn step_in_flight(&mut self, step: u8, input: &mut CaseReader<'_>) {
        let at = input.below(self.members.in_flight(|held| held.len()));
        if step == step::CHANGE {
            self.change(at, input);
            return;
        }
        let sent = self.members.in_flight(|held| match step {
            step::REPEAT => held.get(at).cloned(),
            _ if at < held.len() => Some(held.remove(at)),
            _ => None,
        });
        if let Some(HeldEnvelope { from, to, envelope }) = sent.filter(|_| step != step::LOSE) {
            self.deliver_envelope(from, to, envelope);
        }
    }

    /// Adds a small positive or negative number to a number in the body of an envelope.
    fn change(&mut self, at: usize, input: &mut CaseReader<'_>) {
        let offset = input.byte();
        let by = input.byte().cast_signed();
        let Some(HeldEnvelope { from, to, envelope }) =
            self.members.in_flight(|held| held.get(at).cloned())
        else {
            return;
        };
        let (kind, body) = parts(&envelope);
        let mut body = BytesMut::from(&body[..]);
        let offset = usize::from(offset).checked_rem(body.len()).unwrap_or(0);
        let Some(rest) = body.get_mut(offset..).filter(|rest| !rest.is_empty()) else { return };
        if let Some(number) = rest.first_chunk_mut::<8>() {
            *number = u64::from_le_bytes(*number).wrapping_add_signed(by.into()).to_le_bytes();
        } else {
            rest[0] = rest[0].wrapping_add_signed(by);
        }
        let [from, to] = [from, to].map(|member| self.members.address(member).unwrap());
        let changed = frame(kind, &from, to.node, to.incarnation, &body);
        self.members.in_flight(|held| held[at].envelope = changed);
        self.allow_byzantine_after(kind);
    }

    fn allow_byzantine_after(&self, kind: u8) {
        use forge::{HELLO, OFFER, PROGRESS, QUORUM, RAFT};
        if matches!(kind, RAFT | QUORUM | OFFER | HELLO | PROGRESS) {
            self.members.allow_byzantine();
        }
    }

    /// Runs a step that concerns one member.
    fn step_on_member(&mut self, member: usize, step: u8, input: &mut CaseReader<'_>) {
        match step {
            step::TICK => self.run_and_check(|members| members.tick(member)),
            step::FORGE => {
                let addresses = [0, 1, 2].map(|at| self.members.address(at).unwrap());
                let forger = Forger { addresses, to: member };
                let forged = self.members.inspect(member, |core| forger.forge(input, core));
                let Some(forged) = forged.flatten().filter(|_| !self.is_isolated[member]) else {
                    return;
                };
                if forged.from == forge::STRANGER {
                    return self.run_without_effect(member, |members| {
                        members.deliver_from_stranger(forge::STRANGER, member, forged.envelope);
                    });
                }
                self.allow_byzantine_after(forged.kind);
                self.run_and_check(|members| members.deliver(forged.from, member, forged.envelope));
                self.finish_jobs();
            }
            step::SEARCH => self.forge_search(member, input),
            step::PERSIST => {
                for _ in 0..=input.below(4) {
                    self.run_and_check(|members| members.sync(member));
                }
            }
            step::WRITE | step::READ | step::TRANSFER => self.call(member, step, input),
            step::OVERDUE => {
                let report = CoreInput::Disk(DiskInput::Overdue(input.flag()));
                self.run_and_check(|members| members.report(member, report));
            }
            step::UNREACHABLE => {
                let other = self.members.cluster().id(NAMES[input.below(MEMBERS)]).unwrap();
                self.run_and_check(|members| {
                    members.report(member, CoreInput::Replica(ReplicaInput::Unreachable(other)));
                });
            }
            step::WORK => {
                self.run_and_check(|members| members.run_snapshot_job(member));
            }
            step::ELECT => self.elect(member),
            _ => self.is_isolated[member] = !self.is_isolated[member],
        }
    }

    /// Passes a forged probe or answer to a member.
    fn forge_search(&mut self, member: usize, input: &mut CaseReader<'_>) {
        let forged = self.members.inspect(member, |core| ForgedSearch::new(input, core, None));
        let Some(forged) = forged.flatten() else { return };
        let is_harmless = forged.is_from_stranger && !self.has_autopilot;
        let deliver = |members: &ControlledCluster| members.report(member, forged.into_input());
        if is_harmless {
            return self.run_without_effect(member, deliver);
        }
        // Disable the checkers, because the sender may become a member that the simulator does not
        // know.
        self.members.allow_byzantine();
        self.run_and_check(deliver);
    }

    /// Starts a client call, and ignores its result.
    fn call(&mut self, member: usize, step: u8, input: &mut CaseReader<'_>) {
        let cluster = self.members.cluster().clone();
        let Ok(store) = cluster.store(NAMES[member]) else { return };
        let what = input.byte();
        let key = vec![b'a' + input.byte() % 4];
        match (step, what >> 5) {
            (step::TRANSFER, _) => {
                let to = NAMES[usize::from(what) % MEMBERS];
                let transfer = cluster.transfer_leader(NAMES[member], to).unwrap();
                cluster.spawn(async move { drop(transfer.await) });
            }
            (step::READ, _) => cluster.spawn(async move {
                let _ = store.get(key).await;
            }),
            (_, 5) => cluster.spawn(async move {
                let _ = store.delete(key).await;
            }),
            (_, 6) => cluster.spawn(async move {
                let _ = store.delete(key..).await;
            }),
            (_, 7) => {
                let revision = Revision::new(input.number());
                cluster.spawn(async move {
                    let _ = store.compact(revision).await;
                });
            }
            _ => {
                let value = vec![what; usize::from(input.byte()) * 160];
                cluster.spawn(async move {
                    let _ = store.put(key, value).await;
                });
            }
        }
        self.run_and_check(|members| members.report(member, CoreInput::Time));
    }
}

/// Returns the kind and the body of each envelope that arrives in a case.
#[cfg(test)]
pub(super) fn delivered(data: &[u8]) -> Vec<(u8, Bytes)> {
    run(data).map_or_default(|network| network.delivered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::internals::repetitions;
    use quorate_sim::rng::SimRng;

    /// MEM-34: a stranger sends every kind of envelope to members with and without a leader.
    #[test]
    fn a_stranger_changes_no_member() {
        for seed in 0..4 * repetitions(4) {
            let mut rng = SimRng::new(Seed::new(seed));
            let mut network = FuzzedCluster::new(0);
            if seed % 4 > 0 {
                network.settle();
            }
            if seed % 4 > 1 {
                network.elect(0);
            }
            for shape in (0..16).chain([8; 200]) {
                let mut case = vec![u8::try_from(MEMBERS).unwrap(), shape];
                case.extend((0..64).map(|_| rng.number().to_le_bytes()[0]));
                network.step_on_member(
                    rng.position(MEMBERS),
                    step::FORGE,
                    &mut CaseReader::new(&case),
                );
            }
        }
    }

    /// MEM-43.
    #[test]
    fn without_the_autopilot_a_stranger_does_not_join() {
        for (options, members) in [(0, MEMBERS + 1), (WITHOUT_AUTOPILOT, MEMBERS)] {
            // The stranger sends the leader a request to join, with id 9 and incarnation 9.
            let case = [ELECT_FIRST | options, step::SETTLE, step::SEARCH, 0, 0, 0, 0, 0, 9, 9];
            let network = run(&case).unwrap();
            let count = network.members.inspect(0, |core| core.machine().members().iter().len());
            assert_eq!(count, Some(members));
        }
    }

    /// Runs cases that send mostly forged messages to leaders, candidates and followers.
    #[test]
    fn forged_messages_never_panic() {
        for seed in 0..repetitions(300) {
            let mut rng = SimRng::new(Seed::new(seed));
            let options = if seed % 2 == 0 { WITHOUT_AUTOPILOT } else { 0 };
            let mut case = vec![options | u8::from(rng.below(2) == 0)];
            for _ in 0..30 {
                let step = match rng.below(8) {
                    0 => step::TICK,
                    1 => step::SETTLE,
                    2 => step::ELECT,
                    3 => step::SEARCH,
                    _ => step::FORGE,
                };
                case.push(step);
                case.extend((0..12).flat_map(|_| rng.number().to_le_bytes().into_iter().take(2)));
            }
            deliver(&case);
        }
    }
}
