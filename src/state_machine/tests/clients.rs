//! Tests of the writes of clients that scripts cannot express.

use bytes::BytesMut;

use super::*;
use crate::mvcc::{Query, RangeSet, STEP_KEYS};
use crate::state_machine::lease::LeaseFilter;
use crate::testing::effort::proptest_cases;

/// The id of the origin that [`machine_with_client`] opens.
const ORIGIN: Index = Index::new(2);

fn machine_with_client() -> StateMachine {
    let mut machine = StateMachine::new(genesis());
    propose(&mut machine, 1, &Command::OpenOrigin { name: "app".into() }, None);
    machine
}

/// Applies a new proposal of a node, for the write of the client with this sequence.
fn propose(
    machine: &mut StateMachine,
    node: u64,
    command: &Command,
    sequence: Option<u64>,
) -> AppliedEntry {
    let client = sequence.map(|sequence| {
        let name = "app".into();
        ClientStamp {
            name,
            owns_all_leases: false,
            origin: ORIGIN,
            sequence,
            watermark: 1,
            address: "host:1".into(),
        }
    });
    let (index, term) = machine.applied();
    let mut data: BytesMut = command.encode();
    Restriction { client, ..Restriction::default() }.append_to(&mut data);
    set_origin(&mut data, &origin(node, 1, index.get(), index.get()));
    let entry = Entry { index: index.next(), term, kind: EntryKind::Normal, data: data.freeze() };
    machine.apply(&entry).unwrap()
}

fn put_key(key: &str, lease: u64) -> Command {
    let put = PutCommand::new(Bytes::copy_from_slice(key.as_bytes()), "value".into());
    Command::Put(PutCommand { lease: LeaseId::new(lease), ..put })
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// Invariant 8. A second machine applies only the first copy of each write, without a stamp.
    #[test]
    fn a_write_is_applied_once_and_a_rebuilt_response_is_right(
        commands in proptest::collection::vec(command(), 1..20),
        sent in proptest::collection::vec((any::<prop::sample::Index>(), 1_u64..=3), 1..50),
    ) {
        let [mut machine, mut expected] = [(); 2].map(|()| {
            let mut machine = machine_with_client();
            let id = LeaseId::new(1);
            let (index, term) = machine.applied();
            machine.state.leases.tick(term, 0, Format::FIRST, 0);
            machine.state.leases.grant(id, index, 1000, b"", b"app", term).unwrap();
            machine
        });
        let mut responses = std::collections::BTreeMap::new();
        for (which, node) in sent {
            let which = which.index(commands.len());
            let command = &commands[which];
            let applied = propose(&mut machine, node, command, Some(which as u64 + 1));
            if let Some(first) = responses.get(&which) {
                let CommandResponse::Repeated(recorded) = applied.response else { panic!() };
                match command.rebuild_response(&[], *recorded) {
                    Some(rebuilt) => prop_assert_eq!(&rebuilt, first),
                    None => prop_assert!(applied.client.unwrap().returns_data),
                }
                machine = restored(&machine.snapshot());
            } else {
                let first = propose(&mut expected, 1, command, None).response;
                prop_assert_eq!(&applied.response, &first);
                responses.insert(which, first);
            }
            prop_assert_eq!(machine.mvcc().revision(), expected.mvcc().revision());
        }
    }
}

#[test]
fn every_member_computes_the_whole_response_for_a_client() {
    let mut machine = machine_with_client();
    machine.respond_only_to(NodeId::new(3), BootId::new(1));
    let success = vec![OpCommand::Range(Query::new(KeyRange::all()))];
    let txn = Command::Txn(TxnCommand { success, ..TxnCommand::default() });
    for (sequence, count) in [(None, 0), (Some(1), 1)] {
        let applied = propose(&mut machine, 1, &txn, sequence);
        let CommandResponse::Txn(response) = applied.response else { panic!() };
        assert_eq!(response.responses.len(), count);
        assert_eq!(applied.client.is_some_and(|write| write.returns_data), count > 0);
    }
}

#[test]
fn the_response_to_a_restored_command_is_not_whole() {
    let mut machine = machine_with_client();
    machine.set_limits(MachineLimits::with_max_changes(2));
    for key in ["a", "b", "c"] {
        propose(&mut machine, 1, &put_key(key, 0), None);
    }
    let delete = Command::Delete(DeleteCommand { range: KeyRange::all(), prev: true });
    assert_eq!(propose(&mut machine, 1, &delete, Some(1)).response, CommandResponse::Unfinished);
    for (mut machine, is_whole) in [(restored(&machine.snapshot()), false), (machine, true)] {
        let applied = propose(&mut machine, 2, &Command::Continue, None);
        assert_eq!(
            applied.client.map(|write| (write.sequence, write.returns_data)),
            Some((1, is_whole))
        );
    }
}

#[test]
fn a_backup_has_no_origins() {
    let machine = machine_with_client();
    assert_eq!(restored(&machine.snapshot()).client_stats().0, 1);
    assert_eq!(restored(&StateSnapshot::for_backup(&machine)).client_stats().0, 0);
}

#[test]
fn a_filter_selects_leases_by_scope_owner_and_keys() {
    let mut machine = machine_with_client();
    for (id, scope, sequence) in [(1, "", None), (2, "", Some(1)), (3, "b", Some(2))] {
        let grant =
            Command::Grant { lease: LeaseId::new(id), ttl: 9, scope: scope.into(), process: None };
        propose(&mut machine, 1, &grant, sequence);
    }
    for (key, lease) in [("a", 2), ("b1", 2), ("b2", 3)] {
        propose(&mut machine, 1, &put_key(key, lease), None);
    }
    let all = LeaseFilter::default;
    let mut keys = RangeSet::default();
    keys.insert(&KeyRange::prefix("b"));
    let cases: [(_, &[u64]); 5] = [
        (all(), &[1, 2, 3]),
        (LeaseFilter { scope: "b".into(), ..all() }, &[3]),
        (LeaseFilter { owner: Some("app".into()), ..all() }, &[2, 3]),
        (LeaseFilter { owner: Some(Bytes::new()), ..all() }, &[]),
        (LeaseFilter { keys: Some(keys), ..all() }, &[1, 3]),
    ];
    for (filter, expected) in cases {
        let page = machine.leases().page(&filter, LeaseId::new(0));
        assert_eq!(page.leases.iter().map(|(_, id)| id.get()).collect::<Vec<_>>(), expected);
        let found =
            (1..=4).filter(|id| machine.leases().find(LeaseId::new(*id), &filter).is_some());
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }
}

#[test]
fn the_keys_that_a_filter_examines_count_toward_the_page() {
    let mut machine = machine_with_client();
    let mut keys = RangeSet::default();
    let leases = &mut machine.state.leases;
    for id in [1, 2].map(LeaseId::new) {
        leases.grant(id, ORIGIN, 9, b"", b"", Term::new(1)).unwrap();
    }
    for key in (0..STEP_KEYS).map(usize::to_be_bytes) {
        assert!(leases.attach(&key, LeaseId::new(1)));
        keys.insert(&KeyRange::key(key));
    }
    let page =
        leases.page(&LeaseFilter { keys: Some(keys), ..Default::default() }, LeaseId::new(0));
    assert_eq!((page.leases.len(), page.last), (1, Some(LeaseId::new(1))));
}
