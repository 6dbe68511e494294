//! Fuzz target: the encoding of commands in the log, and their effect on a state machine.
//!
//! The target checks that:
//! - A payload is rejected with a reason, or is exactly the encoding of its command.
//! - A state machine applies every valid command, and rejects every other one as corrupt. The
//!   target `deliver` relies on this. A state machine never panics.
//! - Restoring a state machine from snapshots does not change its final state or its hash
//!   (`INV-11`).

use bytes::Bytes;

use super::damage::damage;
use super::input::CaseReader;
use super::members::{VOTERS, genesis};
use super::store::{NESTED, RevisionWindow, StepDecoder};
use quorate::internals::{
    BootId, ClaimTag, Command, ConfState, EnqueueCommand, Entry, EntryKind, InviteCommand,
    MAX_TTL_MS, MemberChange, MemberRejection, Origin, StateMachine, TakeCommand, UnclaimCommand,
    decode_command, set_origin,
};
use quorate::{Incarnation, Index, NodeId, Revision};

/// The maximum number of entries in a case. Each entry can add a dedup window to the snapshots.
const MAX_ENTRIES: usize = 100;
/// The maximum number of snapshots in a case.
const MAX_SNAPSHOTS: usize = 6;

/// The kinds of steps. Kind 2 is an empty entry, 3 a damaged command, and 4 to 15 are commands.
const CONFIGURE: u8 = 0;
const RESTORE: u8 = 1;
const KINDS: u8 = 16;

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
    let (origin, command) = match decode_command(payload.clone()) {
        Ok(decoded) => decoded,
        Err(malformed) => {
            assert!(!malformed.what.is_empty());
            return false;
        }
    };
    let mut again = command.encode();
    set_origin(&mut again, &origin);
    assert_eq!(again, payload, "{command:?}");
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
        let kind = input.byte() % KINDS;
        let data = payload(input, kind);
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
}

impl MachinePair {
    /// Applies the next entry. Returns false if the state machines cannot continue.
    fn step(&mut self, input: &mut CaseReader<'_>) -> bool {
        match input.byte() % KINDS {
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
            kind => self.apply(payload(input, kind)),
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
        let restored =
            StateMachine::restore(snapshot.sections().map(Ok), snapshot.metadata()).unwrap();
        assert_eq!(restored.snapshot().hash(), snapshot.hash());
        self.machine = restored;
    }

    fn compare(mut self) {
        self.restore();
        assert_eq!(self.machine.applied(), self.never_restored.applied());
        assert_eq!(self.machine.snapshot().hash(), self.never_restored.snapshot().hash(), "INV-11");
    }
}

/// Returns the payload of a log entry.
fn payload(input: &mut CaseReader<'_>, kind: u8) -> Bytes {
    match kind {
        CONFIGURE | RESTORE | 2 => Bytes::new(),
        3 => {
            let kind = 4 + input.byte() % (KINDS - 4);
            let mut payload = payload(input, kind).to_vec();
            damage(input, &mut payload);
            payload.into()
        }
        _ => {
            let (origin, command) = (origin(input), command(input, kind));
            let mut payload = command.encode();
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

fn command(input: &mut CaseReader<'_>, kind: u8) -> Command {
    let mut draw = StepDecoder { input, window: REVISION_WINDOW };
    match kind {
        4 => Command::Put(draw.put()),
        5 => Command::Delete(draw.delete()),
        6 => Command::Compact { revision: Revision::new(draw.input.number()) },
        7 => Command::Txn(draw.txn(NESTED)),
        8 => {
            let ttl = draw.input.number().clamp(1, MAX_TTL_MS);
            Command::Grant { lease: draw.lease(), ttl, scope: draw.scope() }
        }
        9 => {
            let (lease, granted_at) = (draw.lease(), Index::default());
            Command::Revoke { lease, granted_at, scope: draw.scope() }
        }
        10 => {
            let leases = (0..draw.input.below(4)).map(|_| draw.lease()).collect();
            Command::Renew { leases, scope: draw.scope() }
        }
        11 => Command::Tick { advance: draw.input.number() },
        12 => {
            let (queue, value, lease) = (draw.key(), draw.value(), draw.lease());
            let priority = u16::from(draw.input.byte());
            Command::Enqueue(EnqueueCommand { queue, priority, value, lease })
        }
        13 => {
            let (queue, hint) = (draw.key(), draw.key());
            let claim = draw.input.flag().then(|| claim(&mut draw));
            Command::Take(TakeCommand { queue, hint, claim })
        }
        14 => {
            let (queue, claim) = (draw.key(), claim(&mut draw));
            Command::Unclaim(UnclaimCommand { queue, claim })
        }
        _ => member_command(draw.input),
    }
}

/// Returns a membership or attribute command. Names and addresses come from a small set.
fn member_command(input: &mut CaseReader<'_>) -> Command {
    let id = NodeId::new(1 + u64::from(input.byte() % 5));
    let (name, address) = (format!("n{}", input.byte() % 6), format!("host:{}", input.byte() % 6));
    let (index, flag) = (Index::new(input.number()), input.flag());
    let change = match input.byte() % 15 {
        kind @ (0 | 1 | 11) => {
            let replaces = flag.then_some(id);
            let proposed = (NodeId::new(index.get()), Incarnation::new(index.get() % 3));
            let (joining, stays_learner) = ((kind == 11).then_some(proposed), false);
            MemberChange::Invite(InviteCommand { name, address, replaces, stays_learner, joining })
        }
        2 => MemberChange::Bind { id, incarnation: Incarnation::new(input.number()), name },
        3 => MemberChange::Promote {
            id,
            is_automatic: flag,
            evicts: flag.then(|| NodeId::new(index.get() % 4)),
        },
        4 => MemberChange::Demote { id },
        5 => MemberChange::Remove { id },
        6 => MemberChange::Expire { id, invited_at: index },
        7 => MemberChange::Move { id, address },
        8 if index.get() % 2 == 1 => {
            return Command::SetAttribute { key: name.into(), value: flag.then(|| address.into()) };
        }
        8 => MemberChange::CheckStop { id },
        9 => {
            let refusal = flag.then(|| Box::new(MemberRejection::NoQuorum(vec![name])));
            return Command::FinishChange { requested_at: index, refusal, secret: index.get() };
        }
        12 => MemberChange::Evict { id },
        13 => MemberChange::Leave { id },
        14 => MemberChange::SetVoters { count: 1 + input.below(32) },
        _ => return Command::Announce { address: flag.then_some(address), version: name },
    };
    Command::ChangeMembers(Box::new(change))
}

fn claim(draw: &mut StepDecoder<'_, '_>) -> ClaimTag {
    ClaimTag { lease: draw.lease(), id: vec![draw.input.byte() % 2].into() }
}
