//! Tests of commands that several log entries carry out.

use super::*;
use crate::mvcc::{LongRead, Order, Query, ReservedKeys, SortBy};
use crate::state_machine::txn::{ListedRange, OpCommandResponse, RangeReads};
use crate::testing::effort::proptest_cases;

/// Applies a proposal, and continues it until it is complete.
fn apply_in_steps(machine: &mut StateMachine, proposal: &Proposal) -> CommandResponse {
    let reader = machine.reader();
    let mut response = apply(machine, proposal);
    let before = reader.revision();
    let hash = machine.mvcc().pin_history().hash(None).unwrap();
    while response == CommandResponse::Unfinished {
        machine.publish();
        assert_eq!(reader.revision(), before, "no change is visible before the last one");
        assert_eq!(machine.mvcc().pin_history().hash(None).unwrap(), hash);
        let other = Proposal { command: Command::Compact { revision: before }, ..proposal.clone() };
        assert_eq!(apply(machine, &other), CommandResponse::Postponed);
        let command = Command::SetAttributes([("a".into(), None)].into());
        let other = Proposal { command, ..proposal.clone() };
        assert_eq!(apply(machine, &other), CommandResponse::Postponed);
        let next = Proposal { origin: origin(1, 1, 0, 0), command: Command::Continue };
        let entry = entry(machine, &next);
        response = machine.apply(&entry).unwrap().response;
    }
    machine.publish();
    response
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// `SEL-14`: a command that takes several entries has the same result as in one entry.
    #[test]
    fn steps_have_the_result_of_one_entry(
        log in log(),
        txns in proptest::collection::vec(proptest::collection::vec(command(), 1..6), 1..10),
        max_changes in 1_usize..5,
    ) {
        let [mut whole, mut divided] = [(); 2].map(|()| ticked_machine());
        divided.set_limits(MachineLimits::with_max_changes(max_changes));
        for (mut proposal, number) in log.into_iter().zip(0..) {
            if number % 3 == 0 {
                let op = |command: Command| match command {
                    Command::Put(put) => Some(OpCommand::Put(put)),
                    Command::Delete(delete) => Some(OpCommand::Delete(delete)),
                    Command::Job(job) => Some(OpCommand::Job(job)),
                    _ => None,
                };
                let success = txns[number % txns.len()].iter().cloned().filter_map(op).collect();
                proposal.command = Command::Txn(TxnCommand { success, ..TxnCommand::default() });
            }
            let response = apply(&mut whole, &proposal);
            whole.publish();
            prop_assert_eq!(apply_in_steps(&mut divided, &proposal), response);
            prop_assert_eq!(whole.mvcc().stats(), divided.mvcc().stats());
        }
        prop_assert_eq!(&whole.state.windows, &divided.state.windows);
        let keys = |machine: &StateMachine| machine.lease_keys(LeaseId::new(1)).unwrap();
        prop_assert_eq!(keys(&whole), keys(&divided));
        let hash = |machine: &StateMachine| machine.mvcc().pin_history().hash(None).unwrap();
        prop_assert_eq!(hash(&whole), hash(&divided));
    }
}

/// The number of keys in [`filled`]. They take several leaves of the index.
const KEYS: u8 = 200;

fn write(machine: &mut StateMachine, command: Command) -> CommandResponse {
    let sequence = machine.applied().0.get();
    apply_in_steps(machine, &Proposal { origin: origin(1, 1, sequence, 1), command })
}

fn txn(success: Vec<OpCommand>) -> Command {
    Command::Txn(TxnCommand { success, ..TxnCommand::default() })
}

fn put_op(key: u8, value: u8) -> OpCommand {
    OpCommand::Put(PutCommand::new(vec![b'k', key].into(), vec![value].into()))
}

fn filled(max_changes: usize) -> StateMachine {
    let mut machine = StateMachine::new(genesis());
    machine.set_limits(MachineLimits::with_max_changes(max_changes));
    write(&mut machine, txn((0..KEYS).map(|key| put_op(key, key % 7)).collect()));
    machine
}

fn wide_range() -> impl Strategy<Value = KeyRange> {
    (0..KEYS, 0..=u8::MAX).prop_map(|(start, end)| (vec![b'k', start]..vec![b'k', end]).into())
}

/// Generates a transaction whose conditions and reads cover many keys.
fn wide_txn() -> impl Strategy<Value = TxnCommand> {
    let compares = || {
        let compare = (wide_range(), 5_u8..9).prop_map(|(range, value)| CompareCondition {
            range,
            operator: CompareOperator::Less,
            target: CompareTarget::Value(vec![value].into()),
        });
        proptest::collection::vec(compare, 0..3)
    };
    let sort = proptest::sample::select(vec![SortBy::Key, SortBy::Value, SortBy::ModRevision]);
    let order = proptest::sample::select(vec![Order::Ascending, Order::Descending]);
    let read = (wide_range(), sort, order, 0_usize..3).prop_map(|(range, sort, order, limit)| {
        OpCommand::Range(Query { sort, order, limit: limit * 9, ..Query::new(range) })
    });
    let op = prop_oneof![
        3 => read,
        3 => (0..=u8::MAX, 0_u8..9).prop_map(|(key, value)| put_op(key, value)),
        1 => wide_range().prop_map(|range| OpCommand::Delete(DeleteCommand { range, prev: false })),
    ];
    let of_ops = move |op: BoxedStrategy<OpCommand>| {
        let ops = || proptest::collection::vec(op.clone(), 0..5);
        (compares(), ops(), ops()).prop_map(|(compares, success, failure)| TxnCommand {
            compares,
            success,
            failure,
        })
    };
    of_ops(op.prop_recursive(2, 8, 3, move |op| of_ops(op).prop_map(OpCommand::Txn)).boxed())
}

fn collect_all(machine: &mut StateMachine, max_pinned_revisions: u64) {
    let revision = machine.mvcc().revision();
    write(machine, Command::Compact { revision });
    let limits =
        GcLimits { work: 1000, max_pinned_revisions, oldest_watched: None, defragments: true };
    while machine.collect_garbage(limits) {}
}

fn delete_all() -> Command {
    Command::Delete(DeleteCommand { range: KeyRange::all(), prev: false })
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// `SEL-15`, `TXN-22`: neither the steps of conditions nor deferred reads change the response,
    /// whatever happens to the store before the caller reads.
    #[test]
    fn conditions_and_reads_in_steps_have_the_result_of_one_entry(
        txn in wide_txn(),
        max_changes in 1_usize..5,
    ) {
        let mut whole = filled(MAX_CHANGES);
        let mut divided = filled(max_changes);
        let expected = write(&mut whole, Command::Txn(txn.clone()));
        let CommandResponse::Txn(mut response) = write(&mut divided, Command::Txn(txn)) else {
            panic!("the transaction is rejected");
        };
        write(&mut divided, delete_all());
        collect_all(&mut divided, 1000);
        let mut reads = RangeReads::default();
        while !reads.complete(&mut response, &mut 10).unwrap() {}
        prop_assert_eq!(CommandResponse::Txn(response), expected);
    }

    /// `SEL-15`: deleted keys that only one member still holds do not change the number of entries.
    #[test]
    fn all_members_need_the_same_entries(txn in wide_txn(), deleted in wide_range()) {
        let [here, there] = [false, true].map(|has_collected| {
            let mut machine = filled(1);
            let delete = DeleteCommand { range: deleted.clone(), prev: false };
            write(&mut machine, Command::Delete(delete));
            write(&mut machine, put(0, Vec::new()).command);
            if has_collected {
                collect_all(&mut machine, 0);
                machine.respond_only_to(NodeId::default(), BootId::default());
            }
            let before = machine.applied().0.get();
            write(&mut machine, Command::Txn(txn.clone()));
            machine.applied().0.get() - before
        });
        prop_assert_eq!(here, there);
    }
}

/// TXN-22
#[test]
fn a_deferred_read_fails_if_its_state_is_gone() {
    let mut machine = filled(1);
    let read = OpCommand::Range(Query::new(KeyRange::all()));
    let CommandResponse::Txn(mut response) = write(&mut machine, txn(vec![put_op(0, 1), read]))
    else {
        panic!("the transaction is rejected");
    };
    assert!(matches!(response.responses[1], OpCommandResponse::Deferred { .. }));
    write(&mut machine, delete_all());
    collect_all(&mut machine, 0);
    let error = RangeReads::default().complete(&mut response, &mut 1000).unwrap_err();
    assert!(error.is_compacted(), "{error}");
}

/// SEL-16
#[test]
fn a_read_that_loses_its_pin_again_and_again_ends() {
    let mut machine = filled(MAX_CHANGES);
    let reader = machine.reader();
    let query = Query::new(KeyRange::all());
    let mut read = LongRead::default();
    let error = (0..10).find_map(|_| {
        write(&mut machine, txn(vec![put_op(0, 0)]));
        collect_all(&mut machine, 0);
        read.step(&query, &reader, 1).err()
    });
    assert!(error.is_some_and(|error| error.is_compacted()));
}

/// Generates commands that use the lease 1, end it, or let it expire.
fn lease_command() -> impl Strategy<Value = Command> {
    let lease = LeaseId::new(1);
    let leased = move |key| {
        let put = PutCommand::new(vec![b'k', key].into(), Bytes::new());
        OpCommand::Put(PutCommand { lease, ..put })
    };
    prop_oneof![
        Just(Command::Grant { lease, ttl: 1000, scope: Bytes::new(), process: None }),
        (0..KEYS).prop_map(move |first| txn((first..first + 9).map(leased).collect())),
        (0_u64..1500).prop_map(|advance| Command::Tick { advance }),
        Just(Command::Revoke { lease, granted_at: Index::default(), scope: Bytes::new() }),
    ]
}

proptest! {
    #![proptest_config(proptest_cases(64))]

    /// `SEL-14`: a member that restores a snapshot after each entry stays equal to the others.
    #[test]
    fn a_snapshot_contains_an_unfinished_command(
        commands in proptest::collection::vec(prop_oneof![
            6 => Just(Command::Continue),
            6 => lease_command(),
            1 => wide_txn().prop_map(Command::Txn),
            1 => command(),
        ], 1..100),
        max_changes in 3_usize..9,
    ) {
        let [mut machine, mut restoring] = [(); 2].map(|()| filled(max_changes));
        for (command, sequence) in commands.into_iter().zip(1..) {
            let next = entry(&machine, &Proposal { origin: origin(2, 1, sequence, 1), command });
            machine.apply(&next).unwrap();
            restoring.apply(&next).unwrap();
            prop_assert_eq!(restoring.hash(), machine.hash());
            restoring.replace(restored(&restoring.snapshot()));
            prop_assert_eq!(restoring.unfinished_since(), machine.unfinished_since());
        }
    }
}

#[test]
fn a_snapshot_with_a_command_that_no_member_could_have_started_is_rejected() {
    let leased = PutCommand { lease: LeaseId::new(7), ..PutCommand::new("a".into(), "1".into()) };
    let cases = [
        (txn(vec![OpCommand::Put(leased), put_op(0, 0)]), 1, 1, "after 1 steps (limit 0)"),
        (put(0, Vec::new()).command, 1, 1, "always takes one step"),
        (delete_all(), u64::MAX, 1, "after 18446744073709551615 steps (limit "),
        (delete_all(), 1, 0, "0 changes in a step (limit 1 to 5000)"),
        (delete_all(), 1, u64::MAX, "18446744073709551615 changes in a step"),
    ];
    for (command, steps, max_changes, cause) in cases {
        let mut machine = filled(1);
        apply(&mut machine, &Proposal { origin: origin(2, 1, 1, 1), command: delete_all() });
        let data = entry(&machine, &Proposal { origin: origin(2, 1, 1, 1), command }).data;
        let progress = &mut machine.unfinished.as_mut().unwrap().progress;
        progress.source = unfinished::CommandSource::Entry(data);
        progress.steps = steps;
        progress.max_changes = max_changes;
        let snapshot = machine.snapshot();
        let error = reload(&snapshot);
        let text = error.unwrap_err().to_string();
        assert!(text.contains("invalid unfinished command") && text.contains(cause), "{text}");
    }
}

/// Returns the next entry, with a transaction in `format` that has these conditions on all keys.
fn compare_all_entry(
    machine: &StateMachine,
    format: Format,
    conditions: &[(CompareOperator, CompareTarget)],
) -> Entry {
    let compare =
        |(operator, target)| CompareCondition { range: KeyRange::all(), operator, target };
    let compares = conditions.iter().cloned().map(compare).collect();
    let command = Command::Txn(TxnCommand { compares, ..TxnCommand::default() });
    let mut data = command.encode();
    set_header(&mut data, format, &origin(2, 1, 1, 1));
    Entry { data: data.freeze(), ..continue_entry(machine) }
}

fn continue_entry(machine: &StateMachine) -> Entry {
    entry(machine, &Proposal { origin: origin(1, 1, 0, 0), command: Command::Continue })
}

/// SEL-15, TXN-4
#[test]
fn the_first_key_decides_a_condition_that_all_live_keys_meet_from_format_2_on() {
    use CompareOperator::{Equal, Greater, NotEqual};
    use CompareTarget::{CreateRevision, Lease, ModRevision, Version};

    let all = usize::from(KEYS);
    for (operator, target, keys) in [
        (Greater, Version(0), 1),
        (NotEqual, Version(0), 1),
        (Greater, CreateRevision(Revision::new(0)), 1),
        (NotEqual, ModRevision(Revision::new(0)), 1),
        (Greater, ModRevision(Revision::new(1)), all),
        (NotEqual, Version(2), all),
        (Equal, Lease(LeaseId::new(0)), all),
    ] {
        for (format, keys) in [(Format::FIRST, all), (Format::SECOND, keys)] {
            let mut machine = filled(MAX_CHANGES);
            machine.state.format = format;
            let entry = compare_all_entry(&machine, format, &[(operator, target.clone())]);
            let cost = cost::Workload::of(&decode_command(entry.data.clone()).unwrap().1);
            assert_eq!(cost.cost(&machine) < SMALL_WRITE_BYTES, keys == 1, "{target:?}");
            let applied = machine.apply(&entry).unwrap();
            assert!(matches!(applied.response, CommandResponse::Txn(txn) if txn.succeeded));
            assert_eq!(applied.examined_keys, unfinished::LOOKUP_COST + keys, "{target:?}");
        }
    }
}

/// SEL-15: a member that restores a snapshot after each entry takes the steps of the others.
#[test]
fn a_transaction_keeps_its_steps_when_the_format_rises() {
    let conditions = [
        (CompareOperator::Greater, CompareTarget::Version(0)),
        (CompareOperator::Equal, CompareTarget::Version(1)),
    ];
    let count_steps = |format, rises_after| {
        let mut machine = filled(1);
        machine.state.format = format;
        machine.apply(&compare_all_entry(&machine, format, &conditions)).unwrap();
        let mut steps = 1;
        while machine.has_unfinished_command() {
            if steps == rises_after {
                machine.state.format = Format::SECOND;
            }
            machine.replace(restored(&machine.snapshot()));
            machine.apply(&continue_entry(&machine)).unwrap();
            steps += 1;
        }
        steps
    };
    assert_eq!([0, 1, 20].map(|after| count_steps(Format::FIRST, after)), [26; 3]);
    assert_eq!(count_steps(Format::SECOND, 0), 14);
}

/// TXN-32, SEL-15
#[test]
fn a_listing_sees_each_change_in_steps_and_after_a_restore() {
    let put = |key: &'static [u8]| Command::Put(PutCommand::new(key.into(), "".into()));
    let delete = |key: &'static [u8]| {
        Command::Delete(DeleteCommand { range: KeyRange::key(key), prev: false })
    };
    let cases = [
        (vec![], true),
        (vec![put(b"k\x64/\xffquorate/lock/l/3"), put(b"\xffquorate/lock/l/1")], true),
        (vec![put(b"k\xc0")], false),
        (vec![delete(b"k\xc0")], false),
        (vec![delete(b"k\x01"), put(b"z")], false),
    ];
    for (changes, is_same) in cases {
        for max_changes in [1, MAX_CHANGES] {
            let mut machine = filled(max_changes);
            machine.state.format = Format::SECOND;
            write(&mut machine, put(b"k\x64/\xffquorate/lock/l/1"));
            write(&mut machine, put(b"k\x64/\xffquorate/lock/l/2"));
            let revision = machine.mvcc().revision();
            for change in changes.clone() {
                write(&mut machine, change);
            }
            collect_all(&mut machine, 0);

            let listed =
                ListedRange { revision, keys: KEYS.into(), reserved: ReservedKeys::Skipped };
            let condition = [(CompareOperator::Equal, CompareTarget::Listing(listed))];
            let entry = compare_all_entry(&machine, Format::SECOND, &condition);
            let mut response = machine.apply(&entry).unwrap().response;
            assert_eq!(machine.has_unfinished_command(), max_changes == 1);
            while machine.has_unfinished_command() {
                machine.replace(restored(&machine.snapshot()));
                response = machine.apply(&continue_entry(&machine)).unwrap().response;
            }
            let CommandResponse::Txn(txn) = response else { panic!("{response:?}") };
            assert_eq!(txn.succeeded, is_same, "{changes:?}");
        }
    }
}
