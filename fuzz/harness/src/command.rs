//! Fuzz target: the encoding of commands in the log, and their effect on a state machine.
//!
//! The target checks that:
//! - A payload is rejected with a reason, or is exactly the encoding of its command and its
//!   restriction.
//! - A state machine applies every valid command, and rejects every other one as corrupt. The
//!   target `deliver` relies on this. A state machine never panics.
//! - Restoring a state machine from snapshots does not change its final state or its hash
//!   (`INV-11`).

use std::time::Duration;

use bytes::Bytes;

use super::corruption::corrupt;
use super::input::CaseReader;
use super::members::{VOTERS, genesis};
use super::store::{NESTED, RevisionWindow, StepDecoder};
use quorate::internals::{
    AllowedSender, Announcement, Attempt, BootId, COMMAND_HEADER_BYTES, ClaimCommand, ClaimRef,
    ClientStamp, Command, ConfState, Entry, EntryKind, ExtendedPutCommand, Incarnation,
    InviteCommand, JobAck, JobChange, JobCommand, KeyCondition, KeyTerms, MAX_CHANGES, MAX_TTL_MS,
    MachineLimits, MemberChange, MemberRejection, NewJob, OpCommand, Origin, PutCommand,
    QueuedKeys, RangeSet, Restriction, RetryPolicy, SlotOffer, StateMachine, WorkerRecord,
    decode_proposal, decode_request, header_format, reload, set_header, set_origin,
};
use quorate::{FormatRange, Index, LeaseId, NodeId, Revision};

/// The maximum number of entries in a case. Each entry can add a dedup window to the snapshots.
const MAX_ENTRIES: usize = 100;
/// The maximum number of snapshots in a case.
const MAX_SNAPSHOTS: usize = 6;

/// The kinds of steps. Kind 2 is an empty entry, 3 a corrupt command, and 4 to 15 are commands.
const CONFIGURE: u8 = 0;
const RESTORE: u8 = 1;
const KINDS: u8 = 16;

/// The higher bits of the first byte of a step. Each of these adds a part of the restriction.
const WITH_CLIENT: u8 = 0x10;
const WITH_LEASE_KEYS: u8 = 0x20;
const WITH_ATTRIBUTE: u8 = 0x40;
/// Selects a variant: a limit of the changes instead of a configuration, other commands, and the
/// attempt of a transaction.
const VARIANT: u8 = 0x80;

/// The names of clients. The last one is invalid.
const NAMES: [&str; 4] = ["a", "b", "c", ""];

/// Generated commands use revisions close to the two ends of this window.
const REVISION_WINDOW: RevisionWindow =
    RevisionWindow { compacted: None, newest: Revision::new(4) };

/// Runs a case, which is a sequence of entries.
pub fn command_decode(data: &[u8]) {
    let mut input = CaseReader::new(data);
    let mut pair = MachinePair {
        machine: StateMachine::new(genesis()),
        never_restored: StateMachine::new(genesis()),
        snapshots_left: MAX_SNAPSHOTS,
        max_changes: MAX_CHANGES,
    };
    for _ in 0..MAX_ENTRIES {
        if input.is_empty() || !pair.step(&mut input) {
            break;
        }
    }
    pair.compare();
}

/// Decodes a payload, and encodes the command again. Returns whether the payload is valid.
fn check_round_trip(payload: &Bytes) -> bool {
    let (origin, command, restriction) = match decode_proposal(payload.clone()) {
        Ok(decoded) => decoded,
        Err(malformed) => {
            assert!(!malformed.what.is_empty());
            return false;
        }
    };
    let mut again = command.encode();
    restriction.append_to(&mut again);
    // A request has no format, so it lacks the checksum that the trial format adds to an entry.
    let request = Bytes::copy_from_slice(&again[COMMAND_HEADER_BYTES..]);
    // The header has the format of the cluster, which can be newer than the command needs.
    let format = header_format(payload).unwrap();
    assert!(header_format(&again).unwrap() <= format, "{command:?}");
    set_header(&mut again, format, &origin);
    assert_eq!(again, payload, "{command:?}");
    assert_eq!(decode_request(request), Ok((command, restriction)));
    true
}

/// Applies the commands of a case and adds them to `entries`. Stops at the first corrupt command.
pub(super) fn apply(
    machine: &mut StateMachine,
    input: &mut CaseReader<'_>,
    entries: &mut Vec<Entry>,
) {
    for _ in 0..MAX_ENTRIES {
        if input.is_empty() {
            break;
        }
        let step = input.byte();
        let data = payload(input, step);
        let (index, term) = machine.applied();
        let entry = Entry { index: index.next(), term, kind: EntryKind::Normal, data };
        if let Err(error) = machine.apply(&entry) {
            assert!(error.is_corrupt(), "{error:?}");
            break;
        }
        entries.push(entry);
    }
}

/// Returns a state machine that has applied the commands of a case.
pub(super) fn machine(input: &mut CaseReader<'_>) -> StateMachine {
    let mut machine = StateMachine::new(genesis());
    apply(&mut machine, input, &mut Vec::new());
    machine
}

/// Two state machines that apply the same entries. Only `machine` is restored from snapshots.
struct MachinePair {
    machine: StateMachine,
    never_restored: StateMachine,
    /// The number of snapshots that may still be taken.
    snapshots_left: usize,
    /// The maximum number of changes in one entry.
    max_changes: usize,
}

impl MachinePair {
    /// Applies the next entry. Returns false if the state machines cannot continue.
    fn step(&mut self, input: &mut CaseReader<'_>) -> bool {
        let step = input.byte();
        match step % KINDS {
            // A restore repeats the steps of an unfinished command, so they must have one size.
            CONFIGURE if step & VARIANT != 0 && self.machine.unfinished_since().is_none() => {
                self.max_changes = 1 + input.below(4);
                self.machine.set_limits(MachineLimits::with_max_changes(self.max_changes));
                self.never_restored.set_limits(MachineLimits::with_max_changes(self.max_changes));
                true
            }
            CONFIGURE => {
                self.configure(input.byte(), input.byte(), input.byte());
                true
            }
            RESTORE => {
                if let Some(left) = self.snapshots_left.checked_sub(1) {
                    self.snapshots_left = left;
                    self.restore();
                }
                true
            }
            _ => self.apply(payload(input, step)),
        }
    }

    fn next(&self, data: Bytes, kind: EntryKind) -> Entry {
        let (index, term) = self.never_restored.applied();
        Entry { index: index.next(), term, kind, data }
    }

    fn apply(&mut self, data: Bytes) -> bool {
        let is_valid = data.is_empty() || check_round_trip(&data);
        let entry = self.next(data, EntryKind::Normal);
        for machine in [&mut self.machine, &mut self.never_restored] {
            match machine.apply(&entry) {
                Ok(_) => assert!(is_valid),
                Err(error) => {
                    assert!(!is_valid && error.is_corrupt(), "{error:?}");
                    assert!(error.to_string().contains(&entry.index.to_string()), "{error}");
                }
            }
        }
        is_valid
    }

    /// Applies a valid configuration, which has at least one voter. The arguments are bit sets.
    fn configure(&mut self, voters: u8, learners: u8, outgoing: u8) {
        let ids =
            |set: u8| (0..8).filter(move |id| set & 1 << id != 0).map(|id| NodeId::new(id + 1));
        let voters = voters | 1;
        let conf = ConfState {
            voters: ids(voters).collect(),
            learners: ids(learners & !voters & !outgoing).collect(),
            voters_outgoing: ids(outgoing).collect(),
            ..ConfState::default()
        };
        let entry = self.next(Bytes::new(), EntryKind::ConfChange);
        self.machine.apply_conf(&entry, conf.clone()).unwrap();
        self.never_restored.apply_conf(&entry, conf).unwrap();
    }

    fn restore(&mut self) {
        let snapshot = self.machine.snapshot();
        let restored = reload(&snapshot).unwrap();
        assert_eq!(restored.snapshot().hash(), snapshot.hash());
        assert_eq!(restored.jobs(), self.never_restored.jobs());
        self.machine = restored;
        self.machine.set_limits(MachineLimits::with_max_changes(self.max_changes));
    }

    fn compare(mut self) {
        self.restore();
        assert_eq!(self.machine.applied(), self.never_restored.applied());
        assert_eq!(self.machine.snapshot().hash(), self.never_restored.snapshot().hash(), "INV-11");
    }
}

/// Returns the payload of a log entry.
fn payload(input: &mut CaseReader<'_>, step: u8) -> Bytes {
    match step % KINDS {
        CONFIGURE | RESTORE | 2 => Bytes::new(),
        3 => {
            let kind = 4 + input.byte() % (KINDS - 4);
            let mut payload = payload(input, step / KINDS * KINDS + kind).to_vec();
            corrupt(input, &mut payload);
            payload.into()
        }
        _ => {
            let origin = origin(input);
            let command = command(input, step);
            let mut payload = command.encode();
            restriction(input, step, &command).append_to(&mut payload);
            set_origin(&mut payload, &origin);
            let payload = payload.freeze();
            assert!(check_round_trip(&payload), "{command:?}");
            payload
        }
    }
}

fn origin(input: &mut CaseReader<'_>) -> Origin {
    let origin_bits = input.byte();
    let node = VOTERS.get(usize::from(origin_bits % 4)).copied().unwrap_or(NodeId::new(6));
    let incarnation = Incarnation::new(100 + u64::from(origin_bits >> 2 & 1));
    let watermark = input.number();
    let sequence = watermark.saturating_add(input.number());
    Origin {
        node,
        incarnation,
        boot: BootId {
            count: u32::from(origin_bits >> 3 & 3),
            random: u32::from(origin_bits >> 7),
        },
        sequence,
        watermark,
    }
}

/// Returns the restriction of a command. The bits of `step` select its parts.
pub(super) fn restriction(input: &mut CaseReader<'_>, step: u8, command: &Command) -> Restriction {
    let mut restriction = Restriction::default();
    if step & WITH_CLIENT != 0 && command.properties().sender == AllowedSender::Any {
        let bits = input.byte();
        let name = NAMES[usize::from(bits % 4)].into();
        let owns_all_leases = bits & 4 != 0;
        let origin = Index::new(input.number());
        let sequence = input.number();
        let watermark = input.number();
        restriction.client = Some(ClientStamp {
            name,
            owns_all_leases,
            origin,
            sequence,
            watermark,
            address: "host:1".into(),
        });
    }
    if step & WITH_ATTRIBUTE != 0 {
        let key = format!("n{}", input.byte() % 6);
        let value = format!("host:{}", input.byte() % 6);
        restriction.attributes.push((key.into(), input.flag().then(|| value.into())));
    }
    if step & WITH_LEASE_KEYS != 0 {
        let keys = restriction.lease_keys.insert(RangeSet::default());
        let mut draw = StepDecoder { input, window: REVISION_WINDOW };
        for _ in 0..draw.input.below(4) {
            keys.insert(&draw.range());
        }
    }
    if step & VARIANT != 0 && matches!(command, Command::Txn(_)) {
        let bits = input.byte();
        let keys = [QueuedKeys::All, QueuedKeys::Written, QueuedKeys::None];
        let keys = keys[usize::from(bits >> 4) % keys.len()];
        let duration = Duration::from_nanos(input.number());
        restriction.attempt = Some(Attempt { call: u64::from(bits % 8), duration, keys });
    }
    restriction
}

fn extended_put(draw: &mut StepDecoder<'_, '_>) -> Command {
    let mut put = PutCommand { ignore_value: false, ignore_lease: false, ..draw.put() };
    let ttl = draw.input.number().min(MAX_TTL_MS);
    let if_absent = draw.input.flag();
    if ttl > 0 {
        put.lease = LeaseId::new(0);
    }
    let scope = put.key.slice(..draw.input.below(put.key.len()));
    Command::ExtendedPut(Box::new(ExtendedPutCommand { ttl, scope, if_absent, put }))
}

/// Returns a command of the kind in the lower bits of `step`.
pub(super) fn command(input: &mut CaseReader<'_>, step: u8) -> Command {
    let mut draw = StepDecoder { input, window: REVISION_WINDOW };
    let is_variant = step & VARIANT != 0;
    let granted_at =
        |input: &mut CaseReader<'_>| Index::new(if is_variant { input.number() } else { 0 });
    match step % KINDS {
        11 if is_variant => Command::Continue,
        15 if is_variant => Command::OpenOrigin { name: NAMES[draw.input.below(4)].into() },
        4 if is_variant => extended_put(&mut draw),
        4 => Command::Put(draw.put()),
        5 => Command::Delete(draw.delete()),
        6 => Command::Compact { revision: Revision::new(draw.input.number()) },
        7 => Command::Txn(draw.txn(NESTED)),
        8 => {
            let ttl = draw.input.number().clamp(1, MAX_TTL_MS);
            Command::Grant { lease: draw.lease(), ttl, scope: draw.scope(), process: None }
        }
        9 => {
            let lease = draw.lease();
            let granted_at = granted_at(draw.input);
            Command::Revoke { lease, granted_at, scope: draw.scope() }
        }
        10 => {
            let count = draw.input.below(4);
            let leases = (0..count).map(|_| (draw.lease(), granted_at(draw.input))).collect();
            Command::Renew { leases, scope: draw.scope() }
        }
        11 => match draw.input.number() {
            time if time % 8 == 7 => Command::WallTime { time },
            advance => Command::Tick { advance },
        },
        12 => Command::Job(job_command(&mut draw)),
        13 => Command::Claim(claim_command(&mut draw)),
        14 => {
            let mut txn = draw.txn(0);
            let jobs = (0..=draw.input.below(4)).map(|_| job_command(&mut draw));
            txn.success.extend(
                jobs.filter(|job| {
                    matches!(job.change, JobChange::Enqueue(_) | JobChange::Ack { .. })
                })
                .map(OpCommand::Job),
            );
            Command::Txn(txn)
        }
        _ => member_command(draw.input),
    }
}

/// Returns a membership or attribute command. Names and addresses come from a small set.
fn member_command(input: &mut CaseReader<'_>) -> Command {
    let id = NodeId::new(1 + u64::from(input.byte() % 5));
    let name = format!("n{}", input.byte() % 6);
    let address = format!("host:{}", input.byte() % 6);
    let index = Index::new(input.number());
    let flag = input.flag();
    let change = match input.byte() % 15 {
        kind @ (0 | 1 | 11) => {
            let replaces = flag.then_some(id);
            let proposed = (NodeId::new(index.get()), Incarnation::new(index.get() % 3));
            let joining = (kind == 11).then_some(proposed);
            let stays_learner = false;
            MemberChange::Invite(InviteCommand { name, address, replaces, stays_learner, joining })
        }
        2 => MemberChange::Bind { id, incarnation: Incarnation::new(input.number()), name },
        3 if flag => {
            let other = NodeId::new(input.number() % 4);
            MemberChange::MoveVotes { version: index, promoted: vec![id], demoted: vec![other] }
        }
        3 => MemberChange::Promote { id },
        4 if flag => MemberChange::MarkStandby { id },
        4 => MemberChange::Demote { id },
        5 => MemberChange::Remove { id },
        6 => MemberChange::Expire { id, invited_at: index },
        7 => MemberChange::Move { id, address },
        8 if index.get() % 2 == 1 => {
            return Command::SetAttributes([(name.into(), flag.then(|| address.into()))].into());
        }
        8 => MemberChange::CheckStop { id },
        9 => {
            let refusal = flag.then(|| Box::new(MemberRejection::NoQuorum(vec![name])));
            return Command::FinishChange { requested_at: index, refusal, secret: index.get() };
        }
        12 => MemberChange::Evict { id },
        13 => MemberChange::Leave { id },
        14 => MemberChange::SetVoters { count: 1 + input.below(32) },
        _ => {
            return Command::Announce(Box::new(Announcement {
                formats: FormatRange::SUPPORTED,
                address: flag.then_some(address),
                version: name,
                ..Announcement::default()
            }));
        }
    };
    Command::ChangeMembers(Box::new(change))
}

/// Returns a change of a job. Queues and ids come from a small set.
fn job_command(draw: &mut StepDecoder<'_, '_>) -> JobCommand {
    let queue = queue(draw.input);
    let kind = draw.input.byte() % 14;
    let id = job_id(draw.input);
    let change = match kind {
        0..4 => {
            let value = draw.value();
            let priority = i16::from(draw.input.byte() % 3) - 1;
            let delay = span(draw.input);
            let id_window = u32::from(draw.input.byte());
            let max_len = draw.input.flag().then(|| draw.input.number());
            let metadata_bytes = u16::from(draw.input.byte());
            let ordering = draw.input.flag().then(|| Box::new(key_terms(draw.input)));
            let coalesces = ordering.as_ref().is_some_and(|terms| terms.coalesces);
            let outcome_ttl = (!coalesces && draw.input.flag()).then(|| draw.input.byte().into());
            JobChange::Enqueue(NewJob {
                id,
                value,
                metadata_bytes,
                priority,
                delay,
                start_time: (delay % 2 == 1).then_some(delay),
                id_window,
                max_len,
                ordering,
                outcome_ttl,
            })
        }
        4 => JobChange::Cancel { id },
        5 => JobChange::Retry { id },
        6 if id.is_empty() => JobChange::ReserveNext,
        6 => JobChange::Clear,
        12 => JobChange::SetPaused(draw.input.flag()),
        13 => {
            let lease = Some(draw.lease()).filter(|lease| lease.get() != 0);
            let lease = lease.unwrap_or(LeaseId::new(1));
            JobChange::Register { lease, worker: WorkerRecord::default() }
        }
        7 => JobChange::Unclaim { lease: draw.lease(), tag: u64::from(draw.input.byte() % 4) },
        _ => {
            let token = Revision::new(draw.input.number());
            let lease = draw.lease();
            let claim = ClaimRef { id, token, lease };
            match kind {
                8 => JobChange::Ack { claim, result: draw.value() },
                9 => JobChange::Fail { claim, reason: "r".into(), is_permanent: draw.input.flag() },
                10 => JobChange::Extend { claim, time_limit: span(draw.input) },
                _ => JobChange::Release { claim, delay: span(draw.input) },
            }
        }
    };
    JobCommand { queue, change }
}

pub(crate) fn claim_command(draw: &mut StepDecoder<'_, '_>) -> ClaimCommand {
    let queue = queue(draw.input);
    let lease = draw.lease().max(LeaseId::new(1));
    let bits = draw.input.byte();
    let tag = u64::from(bits % 4);
    let time_limit = span(draw.input);
    let [max_attempts, first_backoff, max_backoff] = [(); 3].map(|()| draw.input.number());
    let [first_backoff, max_backoff] =
        [first_backoff, max_backoff].map(|backoff| u32::try_from(backoff).unwrap_or(u32::MAX));
    let max_attempts = u16::try_from(max_attempts).unwrap_or(u16::MAX);
    let policy = RetryPolicy {
        max_attempts,
        first_backoff,
        max_backoff,
        dead_letter_ttl: draw.input.byte().into(),
    };
    let is_standing = bits & 4 != 0;
    let max_jobs = [1, 2, 256, usize::from(is_standing)][usize::from(bits >> 3) % 4];
    let max_bytes = (bits & 32 != 0).then_some(usize::from(bits));
    let ack_count = if is_standing { 0 } else { bits >> 6 };
    let acks: Vec<_> = (0..ack_count)
        .map(|_| JobAck { id: job_id(draw.input), token: Revision::new(draw.input.number()) })
        .collect();
    // The dead letter's TTL also selects the offer, so that each stored input keeps its length.
    let slots = u16::try_from(policy.dead_letter_ttl).expect("it is one byte");
    let offer = (!is_standing && slots % 2 == 1).then(|| SlotOffer {
        slots: slots >> 6,
        capacity: (slots >> 4) % 4,
        accepts_hand_over: slots & 2 == 0,
        returns_after: acks.last().filter(|_| slots & 4 != 0).map(|ack| ack.token),
    });
    ClaimCommand {
        queue,
        lease,
        tag,
        time_limit,
        policy,
        acks,
        max_jobs,
        max_bytes,
        is_standing,
        offer,
    }
}

fn job_id(input: &mut CaseReader<'_>) -> Bytes {
    ["", "a", "b"][input.below(3)].into()
}

fn key_terms(input: &mut CaseReader<'_>) -> KeyTerms {
    let conditions = [KeyCondition::Any, KeyCondition::Unclaimed, KeyCondition::Free];
    let key = ["k", "l"][input.below(2)].into();
    KeyTerms { key, coalesces: input.flag(), condition: conditions[input.below(3)] }
}

fn queue(input: &mut CaseReader<'_>) -> bytes::Bytes {
    let scope: &[u8] = if input.flag() { b"a" } else { b"" };
    [scope, b"\xffquorate/queue/q/"].concat().into()
}

fn span(input: &mut CaseReader<'_>) -> u64 {
    input.number().min(MAX_TTL_MS)
}

#[cfg(test)]
mod tests {
    use quorate::internals::TRIAL_FORMAT;

    use super::*;

    /// A corruption would have to guess the checksum, so the fixed cases do not reach this format.
    #[test]
    fn a_command_in_the_trial_format_is_valid() {
        let mut payload = Command::Compact { revision: Revision::new(1) }.encode();
        set_header(&mut payload, TRIAL_FORMAT, &origin(&mut CaseReader::new(&[])));
        assert!(check_round_trip(&payload.freeze()));
    }
}
