//! Tests that scripts cannot express: random logs, and corrupt or arbitrary bytes.

mod clients;
mod restriction_parser;
mod script;
mod steps;

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use super::queue::{ClaimCommand, JobChange, JobCommand, NewJob};
use super::reserved::ReservedKind;
use super::state_snapshot::MAX_SECTION_BYTES;
use super::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, PutCommand,
    TxnCommand,
};
use super::*;
use crate::base::entry::Section;
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{Incarnation, Index, LeaseId, Revision};
use crate::mvcc::KeyRange;
use crate::mvcc::tests::fixtures::assert_fixture;
use crate::node::driver::{restore_backup, snapshot_head};
use crate::testing::effort::proptest_cases;
use crate::testing::reload::{empty_history, reload};

/// Returns the initial state of a cluster with members 1, 2 and 3.
pub(super) fn genesis() -> Genesis {
    let ids = [1, 2, 3].map(NodeId::new);
    let member = |id: NodeId| Member {
        id,
        name: format!("n{id}"),
        address: format!("host:{id}"),
        ..Member::default()
    };
    let conf = ConfState { voters: ids.to_vec(), ..ConfState::default() };
    Genesis {
        format: Format::FIRST,
        cluster: ClusterId::new(77),
        members: ids.map(member).to_vec(),
        metadata: SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf },
        target_voters: 3,
        secret: 1,
    }
}

pub(super) fn member_ids(ids: &[NodeId]) -> Vec<u64> {
    ids.iter().map(|id| id.get()).collect()
}

/// A proposal as its origin made it. It can reach the log any number of times.
#[derive(Clone, Debug)]
struct Proposal {
    origin: Origin,
    command: Command,
}

fn origin(node: u64, boot: u64, sequence: u64, watermark: u64) -> Origin {
    let incarnation = Incarnation::new(node * 11);
    Origin { node: NodeId::new(node), incarnation, boot: BootId::new(boot), sequence, watermark }
}

fn entry(machine: &StateMachine, proposal: &Proposal) -> Entry {
    let (index, term) = machine.applied();
    let mut data = proposal.command.encode();
    set_origin(&mut data, &proposal.origin);
    Entry { index: index.next(), term, kind: EntryKind::Normal, data: data.freeze() }
}

fn apply(machine: &mut StateMachine, proposal: &Proposal) -> CommandResponse {
    let applied = machine.apply(&entry(machine, proposal)).unwrap();
    assert_eq!(applied.origin, Some(proposal.origin));
    applied.response
}

fn restored(snapshot: &StateSnapshot) -> StateMachine {
    reload(snapshot).unwrap()
}

fn key() -> impl Strategy<Value = Bytes> {
    (b'a'..=b'e').prop_map(|byte| Bytes::copy_from_slice(&[byte]))
}

fn put_command() -> impl Strategy<Value = Command> {
    let fields = (key(), any::<[u8; 2]>(), 0_u64..10, any::<bool>());
    fields.prop_map(|(key, value, lease, prev)| {
        let value = Bytes::copy_from_slice(&value);
        let lease = LeaseId::new(lease / 9);
        Command::Put(PutCommand { lease, prev, ..PutCommand::new(key, value) })
    })
}

fn range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        2 => key().prop_map(KeyRange::key),
        1 => (key(), key()).prop_map(|(start, end)| KeyRange::from(start..end)),
    ]
}

fn enqueue(id: Bytes, delay: u64) -> Command {
    let change = JobChange::Enqueue(NewJob { id, delay, ..NewJob::default() });
    Command::Job(JobCommand { queue: ReservedKind::Queue.directory(b"q").unwrap(), change })
}

fn claim(lease: u64) -> Command {
    let queue = ReservedKind::Queue.directory(b"q").unwrap();
    let lease = LeaseId::new(lease);
    Command::Claim(ClaimCommand {
        queue,
        lease,
        time_limit: 9,
        max_jobs: 1,
        ..ClaimCommand::default()
    })
}

/// Returns a state machine whose clock is current, with the lease 1.
fn ticked_machine() -> StateMachine {
    let mut machine = StateMachine::new(genesis());
    let id = LeaseId::new(1);
    let (index, term) = machine.applied();
    machine.state.leases.tick(term, 0, Format::FIRST, 0);
    machine.state.leases.grant(id, index, 1000, b"", b"", term).unwrap();
    machine
}

fn queue_command() -> impl Strategy<Value = Command> {
    prop_oneof![key().prop_map(|id| enqueue(id, 0)), Just(claim(1))]
}

fn command() -> impl Strategy<Value = Command> {
    let delete = (range(), any::<bool>());
    prop_oneof![
        2 => queue_command(),
        6 => put_command(),
        3 => delete.prop_map(|(range, prev)| Command::Delete(DeleteCommand { range, prev })),
        1 => (0_u64..40).prop_map(|at| Command::Compact { revision: Revision::new(at) }),
    ]
}

/// Generates proposals with distinct ids.
///
/// The sequences of a node increase, with gaps for lost proposals. The watermark follows at some
/// distance. Now and then a node restarts.
fn proposals() -> impl Strategy<Value = Vec<Proposal>> {
    let step = (1_u64..=3, command(), 0_u64..12, 1_u64..3, 0_u64..4);
    proptest::collection::vec(step, 1..60).prop_map(|steps| {
        let mut last = [(1, 0, 1); 3];
        let propose = |(node, command, reboot, gap, behind): (u64, _, u64, u64, u64)| {
            let (boot, sequence, watermark) = &mut last[usize::try_from(node).unwrap() - 1];
            if reboot == 0 {
                *boot += 1;
                *sequence = 0;
                *watermark = 1;
            }
            *sequence += gap;
            *watermark = (*watermark).max(sequence.saturating_sub(behind));
            Proposal { origin: origin(node, *boot, *sequence, *watermark), command }
        };
        steps.into_iter().map(propose).collect()
    })
}

/// Generates a log of random proposals, some of them repeated later.
fn log() -> impl Strategy<Value = Vec<Proposal>> {
    (proposals(), proptest::collection::vec((any::<prop::sample::Index>(), 0_usize..12), 0..80))
        .prop_map(|(proposals, moves)| {
            let mut log: Vec<_> = proposals.clone();
            for (which, distance) in moves {
                let repeat = which.index(log.len());
                let at = (repeat + distance).min(log.len());
                log.insert(at, log[repeat].clone());
                if distance % 3 == 0 {
                    // Swapping neighbors lets a later proposal overtake an earlier one.
                    let at = at.min(log.len() - 2);
                    log.swap(at, at + 1);
                }
            }
            log
        })
}

type ProposalId = (NodeId, u64, u64);

fn proposal_id(origin: &Origin) -> ProposalId {
    (origin.node, origin.boot.get(), origin.sequence)
}

/// A reference model of exactly-once execution, without windows.
///
/// It keeps the ids of all applied proposals, and the boot and watermark of each node.
#[derive(Default)]
struct ExactlyOnceModel {
    applied: BTreeSet<ProposalId>,
    boots: [u64; 4],
    watermarks: [u64; 4],
}

impl ExactlyOnceModel {
    fn admits(&mut self, origin: &Origin) -> bool {
        let node = usize::try_from(origin.node.get()).unwrap();
        if origin.boot.get() > self.boots[node] {
            self.boots[node] = origin.boot.get();
            self.watermarks[node] = 0;
        }
        if origin.boot.get() < self.boots[node] {
            return false;
        }
        self.watermarks[node] = self.watermarks[node].max(origin.watermark);
        origin.sequence >= self.watermarks[node] && self.applied.insert(proposal_id(origin))
    }
}

/// Removes the parts of a response that a dedup window does not record.
fn without_unrecorded_parts(response: CommandResponse) -> CommandResponse {
    match response {
        CommandResponse::Put { revision, .. } => CommandResponse::Put { revision, prev: None },
        CommandResponse::Deleted { revision, count, .. } => {
            CommandResponse::Deleted { revision, count, prev: Vec::new() }
        }
        CommandResponse::Claimed(claimed) if !claimed.is_empty() => {
            CommandResponse::Deleted { revision: Revision::default(), count: 1, prev: Vec::new() }
        }
        other => other,
    }
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// Invariant 2 of the state machine. A second machine applies only the proposals that the model
    /// admits. Each one has its own boot number there, so the machine never treats it as a repeat.
    /// The stores must be equal.
    #[test]
    fn each_proposal_is_applied_at_most_once(log in log()) {
        let mut machine = ticked_machine();
        let mut expected_machine = ticked_machine();
        let mut model = ExactlyOnceModel::default();
        let mut outcomes = std::collections::BTreeMap::new();
        for (at, proposal) in log.iter().enumerate() {
            let outcome = apply(&mut machine, proposal);
            let Origin { node, boot, sequence, .. } = proposal.origin;
            if model.admits(&proposal.origin) {
                let new_boot = BootId::new(at as u64 + 1);
                let fresh = Origin { boot: new_boot, watermark: sequence, ..proposal.origin };
                let expected = Proposal { origin: fresh, command: proposal.command.clone() };
                let expected = apply(&mut expected_machine, &expected);
                prop_assert_eq!(&outcome, &expected);
                outcomes.insert(proposal_id(&proposal.origin), without_unrecorded_parts(outcome));
                prop_assert!(machine.recorded_response(node, boot, sequence).is_some());
            } else if outcome != CommandResponse::Superseded {
                prop_assert_eq!(Some(&outcome), outcomes.get(&proposal_id(&proposal.origin)));
                prop_assert_eq!(machine.recorded_response(node, boot, sequence), Some(outcome));
            }
        }
        let records = |machine: &StateMachine| -> Vec<Vec<u8>> {
            machine
                .mvcc()
                .pin_history()
                .records()
                .map(|record| record.as_bytes().to_vec())
                .collect()
        };
        prop_assert_eq!(records(&machine), records(&expected_machine));
        prop_assert_eq!(machine.mvcc().revision(), expected_machine.mvcc().revision());
        prop_assert_eq!(machine.mvcc().compacted(), expected_machine.mvcc().compacted());
    }

    /// DUR-14, HSH-6, invariant 6: a state snapshot at any entry plus the rest of the log gives the
    /// same state as the whole log (`INV-11`), even if the snapshot is read while later entries are
    /// applied.
    #[test]
    fn a_snapshot_and_the_rest_of_the_log_equal_the_whole_log(
        log in log(),
        at: prop::sample::Index,
    ) {
        let mut machine = ticked_machine();
        let (before, after) = log.split_at(at.index(log.len()));
        for proposal in before {
            apply(&mut machine, proposal);
        }
        let snapshot = machine.snapshot();
        let hash = machine.hash();
        let outcomes: Vec<_> = after.iter().map(|entry| apply(&mut machine, entry)).collect();
        prop_assert_eq!(snapshot.hash(), hash, "later entries do not change a snapshot");

        let mut other = restored(&snapshot);
        prop_assert_eq!(other.hash(), hash);
        let others: Vec<_> = after.iter().map(|entry| apply(&mut other, entry)).collect();
        prop_assert_eq!(outcomes, others);
        prop_assert_eq!(machine.hash(), other.hash());
    }

    /// HSH-3, DM-18: the progress of garbage collection affects no hash, no state snapshot and no
    /// response.
    #[test]
    fn gc_progress_does_not_change_a_snapshot(
        log in log(),
        gc_steps in proptest::collection::vec(0_usize..4, 1..20),
    ) {
        let mut without_gc = ticked_machine();
        let mut with_gc = ticked_machine();
        for (proposal, work) in log.iter().zip(gc_steps.iter().cycle()) {
            prop_assert_eq!(apply(&mut without_gc, proposal), apply(&mut with_gc, proposal));
            with_gc.collect_garbage(GcLimits {
                work: work + 1,
                max_pinned_revisions: 0,
                oldest_watched: None,
                defragments: true,
            });
            prop_assert_eq!(to_bytes(&without_gc), to_bytes(&with_gc));
            prop_assert_eq!(restored(&without_gc.snapshot()).hash(), with_gc.hash());
        }
    }

    /// Storage detects corruption by checksums. Without them, changed bytes are rejected, or
    /// restore the state that they describe.
    #[test]
    fn a_changed_snapshot_is_rejected_or_consistent(
        log in log(),
        bit: prop::sample::Index,
    ) {
        let mut machine = ticked_machine();
        for proposal in &log {
            apply(&mut machine, proposal);
        }
        let good = to_bytes(&machine);
        let restore = |parts: &[&[u8]]| {
            let bytes = parts.iter().map(|part| Bytes::copy_from_slice(part));
            let mut sections = bytes.map(|bytes| Ok(Section { kind: 1, bytes }));
            restore_backup(&snapshot_head(&machine.snapshot()), &mut sections)
        };
        let at = bit.index(good.len() * 8);
        let mut flipped = good.to_vec();
        flipped[at / 8] ^= 1 << (at % 8);
        if let Ok(mut restored) = restore(&[&flipped]) {
            let section = Section { kind: 1, bytes: flipped.clone().into() };
            let (head, records) = decode_sections([Ok(section)].into_iter()).unwrap();
            restored.set_files(Arc::new(empty_history().import(records, head.revision).unwrap()));
            prop_assert_eq!(to_bytes(&restored), flipped);
        }
        let (start, end) = good.split_at(at / 8);
        prop_assert_eq!(restore(&[start, end]).unwrap().hash(), machine.hash());
        prop_assert!(restore(&[start]).is_err());
        prop_assert!(restore(&[&good, end]).is_err());
        prop_assert!(restore(&[end]).is_err() || start.is_empty());
    }

    #[test]
    fn arbitrary_sections_never_panic(
        mut head in proptest::collection::vec(any::<u8>(), 1..60),
        rest: [u8; 9],
    ) {
        head[0] = 1;
        let len = u32::try_from(head.len()).unwrap().to_le_bytes();
        let section = Section { kind: 1, bytes: [&len[..], &head, &rest].concat().into() };
        let header = snapshot_head(&StateMachine::new(genesis()).snapshot());
        let restored = restore_backup(&header, &mut [Ok(section)].into_iter());
        prop_assert!(restored.is_err());
    }
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// INV-6: A response that is rebuilt from a window equals the original one. It can always be
    /// rebuilt for a put or a deletion that does not return previous values, and for a transaction
    /// that runs only such puts.
    #[test]
    fn a_rebuilt_response_equals_the_original(
        steps in prop::collection::vec((0..6_usize, key(), 0..3_u64), 1..30),
    ) {
        let mut machine = StateMachine::new(genesis());
        for (at, (kind, key, lease)) in steps.into_iter().enumerate() {
            let lease = LeaseId::new(lease / 2);
            let one = || PutCommand { lease, ..PutCommand::new(key.clone(), key.clone()) };
            let range = KeyRange::key(key.clone());
            let operator = CompareOperator::Equal;
            let absent = CompareCondition {
                range: range.clone(),
                operator,
                target: CompareTarget::Version(0),
            };
            let delete = DeleteCommand { range, prev: false };
            let txn = |success, failure| TxnCommand { compares: vec![absent], success, failure };
            let (command, can_rebuild) = match kind {
                0 => (Command::Put(one()), true),
                1 => (Command::Put(PutCommand { prev: true, ..one() }), false),
                2 => (Command::Delete(delete), true),
                3 => (
                    Command::Txn(txn(
                        vec![OpCommand::Put(one()), OpCommand::Put(one())],
                        Vec::new(),
                    )),
                    true,
                ),
                4 => (
                    Command::Txn(txn(vec![OpCommand::Put(one())], vec![OpCommand::Delete(delete)])),
                    false,
                ),
                _ => (Command::Txn(txn(Vec::new(), vec![OpCommand::Put(one())])), true),
            };
            let origin = origin(1, 1, at as u64 + 1, 1);
            let outcome = apply(&mut machine, &Proposal { origin, command: command.clone() });
            let recorded =
                machine.recorded_response(origin.node, origin.boot, origin.sequence).unwrap();
            let rebuilt = command.rebuild_response(&[], recorded);
            prop_assert!(rebuilt.is_some() || !can_rebuild, "{:?}", outcome);
            prop_assert!(rebuilt.is_none_or(|rebuilt| rebuilt == outcome), "{:?}", outcome);
        }
    }
}

fn put(sequence: u64, value: Vec<u8>) -> Proposal {
    let key = Bytes::from(format!("key{sequence:05}"));
    let value = Bytes::from(value);
    let command = Command::Put(PutCommand::new(key, value));
    Proposal { origin: origin(1, 1, sequence, 1), command }
}

fn leased(key: &'static str, lease: u64) -> Command {
    let lease = LeaseId::new(lease);
    Command::Put(PutCommand { lease, ..PutCommand::new(key.into(), Bytes::new()) })
}

/// Returns a state with everything that a snapshot can contain.
fn full_state() -> StateMachine {
    let mut machine = StateMachine::new(genesis());
    for sequence in 1..=3 {
        apply(&mut machine, &put(sequence, vec![7; 3]));
    }
    let grant = |lease, ttl, scope: &'static str| Command::Grant {
        lease: LeaseId::new(lease),
        ttl,
        scope: scope.into(),
        process: (lease == 8).then_some(0),
    };
    let lease = LeaseId::new(6);
    let granted_at = Index::default();
    let scope = Bytes::new();
    let compact = |revision| Command::Compact { revision: Revision::new(revision) };
    let announce = |address: &str| {
        Command::Announce(Box::new(Announcement {
            formats: FormatRange::default(),
            address: Some(address.into()),
            version: "1".into(),
            ..Announcement::default()
        }))
    };
    let remove =
        |id| Command::ChangeMembers(Box::new(MemberChange::Remove { id: NodeId::new(id) }));
    let kept = PutCommand { ignore_value: true, ..PutCommand::new("none".into(), Bytes::new()) };
    let commands = [
        Command::Delete(DeleteCommand { range: KeyRange::key("key00001"), prev: true }),
        compact(4),
        compact(3),
        compact(99),
        announce("new"),
        announce("host:1"),
        remove(9),
        remove(3),
        Command::Txn(TxnCommand::default()),
        Command::Put(kept),
        Command::Tick { advance: 1 << 33 },
        grant(5, 5000, ""),
        grant(6, 2000, ""),
        Command::Tick { advance: 700 },
        enqueue("id".into(), 0),
        enqueue(Bytes::new(), 5),
        claim(5),
        claim(5),
        grant(5, 9, ""),
        leased("k", 5),
        leased("k", 4),
        Command::Revoke { lease, granted_at, scope },
        grant(8, 3000, "a/"),
        leased("a/k", 8),
        Command::OpenOrigin { name: "app".into() },
    ];
    for (sequence, command) in (5_u64..).zip(commands) {
        apply(&mut machine, &Proposal { origin: origin(2, 6, sequence, 3), command });
    }
    // This lease is granted before the first tick of a later term, so its TTL has not started.
    let command = grant(u64::MAX, 1, "");
    let next = entry(&machine, &Proposal { origin: origin(2, 6, 40, 3), command });
    machine.apply(&Entry { term: Term::new(8), ..next }).unwrap();
    let conf = ConfState {
        voters: [1, 2].map(NodeId::new).to_vec(),
        learners: vec![NodeId::new(4)],
        voters_outgoing: [1, 2, 3].map(NodeId::new).to_vec(),
        learners_next: vec![NodeId::new(3)],
        auto_leave: true,
    };
    let index = machine.applied().0.next();
    let term = Term::new(8);
    let data = Bytes::new();
    machine.apply_conf(&Entry { index, term, kind: EntryKind::ConfChange, data }, conf).unwrap();
    machine
}

fn to_bytes(machine: &StateMachine) -> Bytes {
    machine.snapshot().sections().flat_map(|section| section.unwrap().bytes).collect()
}

#[test]
fn a_full_state_is_restored_and_matches_its_fixture() {
    let machine = full_state();
    let read = restored(&machine.snapshot());
    assert_eq!(read.hash(), machine.hash());
    assert_eq!((read.conf(), read.members()), (machine.conf(), machine.members()));
    assert_eq!(read.state.windows, machine.state.windows);
    assert_eq!(read.state.clients, machine.state.clients);
    assert_eq!(read.leases(), machine.leases());
    assert_fixture("state-snapshot", [to_bytes(&machine)]);
}

#[test]
fn a_state_with_an_unfinished_command_matches_its_fixture() {
    let mut machine = StateMachine::new(genesis());
    machine.set_limits(MachineLimits::with_max_changes(2));
    for sequence in 1..=5 {
        apply(&mut machine, &put(sequence, vec![7]));
    }
    let command = Command::Delete(DeleteCommand { range: KeyRange::all(), prev: false });
    machine.apply(&entry(&machine, &Proposal { origin: origin(1, 1, 6, 1), command })).unwrap();
    assert!(machine.unfinished_since().is_some());
    assert_fixture("unfinished-command", [to_bytes(&machine)]);
}

#[test]
fn a_snapshot_at_an_index_that_no_log_reaches_is_rejected() {
    let mut machine = full_state();
    machine.set_applied(Index::new(u64::MAX), Term::new(8));
    let snapshot = machine.snapshot();
    let restored = reload(&snapshot);
    assert!(restored.is_err_and(|error| error.is_corrupt()));
}

#[test]
fn a_backup_contains_no_incarnation_and_no_secret() {
    let machine = full_state();
    let incarnations = |machine: &StateMachine| {
        machine.members().iter().filter_map(|member| member.incarnation).count()
    };
    assert!(incarnations(&machine) > 0 && machine.dedup_stats().0 > 0);
    let backup = restored(&StateSnapshot::for_backup(&machine));
    let view = backup.members().view();
    assert_eq!((incarnations(&backup), backup.dedup_stats().0), (0, 0));
    assert!(view.secrets.is_empty() && !machine.members().view().secrets.is_empty());
    assert_eq!(
        (backup.leases(), backup.mvcc().stats().keys),
        (machine.leases(), machine.mvcc().stats().keys)
    );
}

#[test]
fn sections_are_bounded_for_values_of_any_size() {
    let mut machine = StateMachine::new(genesis());
    for sequence in 1..=40 {
        let len = usize::try_from(sequence).unwrap() * 37_000;
        apply(&mut machine, &put(sequence, vec![b'x'; len]));
    }
    let snapshot = machine.snapshot();
    let sizes: Vec<_> =
        snapshot.sections().map(Result::unwrap).map(|section| section.bytes.len()).collect();
    assert!(sizes.iter().all(|size| *size <= MAX_SECTION_BYTES), "{sizes:?}");
    let (_, full) = sizes.split_last().unwrap();
    assert!(full.iter().all(|size| *size == MAX_SECTION_BYTES), "{sizes:?}");
    let restored = restore_backup(&snapshot_head(&snapshot), &mut snapshot.sections()).unwrap();
    assert_eq!(restored.hash(), machine.hash());
}

#[test]
fn a_wrong_position_and_a_newer_version_are_reported() {
    let snapshot = full_state().snapshot();
    let header = snapshot_head(&snapshot);
    let mut elsewhere = header.clone();
    elsewhere.metadata.index = Index::new(1);
    let error = restore_backup(&elsewhere, &mut snapshot.sections()).err().unwrap();
    assert!(error.is_corrupt() && error.to_string().contains("index 1"), "{error}");
    let mut newer = snapshot.sections().map(Result::unwrap).map(|section| {
        let mut bytes = section.bytes.to_vec();
        bytes[4] = 99;
        Ok(Section { bytes: bytes.into(), ..section })
    });
    let error = restore_backup(&header, &mut newer).err().unwrap();
    assert!(error.is_unsupported_format(), "BST-12: {error}");
    let unread = || Err(Error::corrupt("bad sector"));
    let error = restore_backup(&header, &mut [unread()].into_iter()).err().unwrap();
    assert_eq!(error.to_string(), "bad sector", "read errors are passed on");
}

/// DM-12: the error concerns only this node, and the entry changes nothing.
#[test]
fn an_entry_of_the_wrong_kind_is_an_error() {
    let mut machine = StateMachine::new(genesis());
    let normal = entry(&machine, &put(1, vec![1]));
    let conf = Entry { kind: EntryKind::ConfChange, ..normal.clone() };
    assert!(machine.apply(&conf).unwrap_err().is_corrupt());
    assert!(machine.apply_conf(&normal, genesis().metadata.conf).unwrap_err().is_corrupt());
    machine.apply(&normal).unwrap();
}

/// DUR-20
#[test]
fn a_reader_sees_the_state_before_or_after_an_install() {
    let mut machine = StateMachine::new(genesis());
    apply(&mut machine, &put(1, vec![1]));
    machine.publish();
    let reader = machine.reader();
    let newer = full_state();
    let revision = newer.mvcc().revision();
    let before = machine.replace(restored(&newer.snapshot()));
    assert_eq!(before.mvcc().revision(), Revision::new(2));
    assert_eq!(reader.revision(), revision);
    assert_eq!(machine.hash(), newer.hash());
    assert!(reader.get(b"key00001", None).unwrap().1.is_none());
    assert!(reader.get(b"key00003", None).unwrap().1.is_some());
}
