//! Tests of leases against a simple reference model, and tests that scripts cannot express.

mod explore;

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::base::entry::{Entry, EntryKind};
use crate::base::format::Format;
use crate::base::ids::{BootId, Incarnation, Index, NodeId, Revision};
use crate::mvcc::KeyRange;
use crate::state_machine::tests::genesis;
use crate::state_machine::txn::{DeleteCommand, ExtendedPutCommand, PutCommand};
use crate::state_machine::{
    Command, CommandResponse, MAX_CHANGES, MachineLimits, Origin, StateMachine, set_origin,
};
use crate::testing::effort::proptest_cases;
use crate::testing::reload::reload;

/// A state machine that applies each command as a new proposal.
struct LeaseTester {
    machine: StateMachine,
    term: u64,
}

impl LeaseTester {
    fn new() -> Self {
        Self { machine: StateMachine::new(genesis()), term: 1 }
    }

    fn apply(&mut self, command: &Command) -> CommandResponse {
        let index = self.machine.applied().0.next();
        let node = NodeId::new(1);
        let incarnation = Incarnation::new(11);
        let sequence = index.get();
        let origin =
            Origin { node, incarnation, boot: BootId::new(1), sequence, watermark: sequence };
        let mut data = command.encode();
        set_origin(&mut data, &origin);
        let term = Term::new(self.term);
        let entry = Entry { index, term, kind: EntryKind::Normal, data: data.freeze() };
        self.machine.apply(&entry).unwrap().response
    }

    fn restore(&mut self) {
        let snapshot = self.machine.snapshot();
        let restored = reload(&snapshot).unwrap();
        assert_eq!(restored.leases(), self.machine.leases(), "LSE-24: keys are attached again");
        assert_eq!(restored.fingerprint(), self.machine.fingerprint());
        self.machine = restored;
    }

    fn keys(&mut self) -> BTreeMap<Vec<u8>, u64> {
        self.machine.publish();
        let query = crate::mvcc::Query::new(KeyRange::all());
        let page = self.machine.reader().query(&query).unwrap();
        page.kvs.iter().map(|kv| (kv.key().to_vec(), kv.lease_or_zero().get())).collect()
    }
}

/// A reference model of leases, without indexes. It finds attached keys by scanning all keys.
#[derive(Default)]
struct LeaseModel {
    clock: u64,
    /// Whether there was a tick in this term.
    ticked: bool,
    leases: Vec<ModelLease>,
    keys: BTreeMap<Vec<u8>, u64>,
    revision: u64,
    /// The index of the next entry.
    index: Index,
    granted_at: BTreeMap<u64, Index>,
}

/// A lease of the [`LeaseModel`]. The fields mean the same as those of [`Lease`].
struct ModelLease {
    id: u64,
    ttl: u64,
    until: Option<u64>,
}

impl LeaseModel {
    fn until(&self, ttl: u64) -> Option<u64> {
        self.ticked.then_some(self.clock + ttl)
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.leases.iter().position(|lease| lease.id == id)
    }

    fn is_alive(&self, id: u64) -> bool {
        let clock = self.clock;
        self.position(id).is_some_and(|at| self.leases[at].until.is_none_or(|until| until >= clock))
    }

    fn end(&mut self, id: u64) -> bool {
        let Some(at) = self.position(id) else { return false };
        self.leases.remove(at);
        let before = self.keys.len();
        self.keys.retain(|_, lease| *lease != id);
        self.revision += u64::from(self.keys.len() < before);
        true
    }

    fn apply(&mut self, step: &LeaseTestStep) -> Option<CommandResponse> {
        let revision = |model: &Self| Revision::new(model.revision + 1);
        let not_found =
            |id: u64| CommandResponse::Rejected(Rejection::LeaseNotFound(LeaseId::new(id)));
        Some(match step {
            LeaseTestStep::Grant(id, _) if self.position(*id).is_some() => {
                CommandResponse::Rejected(Rejection::LeaseExists(LeaseId::new(*id)))
            }
            LeaseTestStep::Grant(id, ttl) => {
                self.leases.push(ModelLease { id: *id, ttl: *ttl, until: self.until(*ttl) });
                let lease = LeaseId::new(*id);
                let granted_at = self.index;
                self.granted_at.insert(*id, granted_at);
                CommandResponse::Granted { lease, ttl: *ttl, granted_at }
            }
            LeaseTestStep::Revoke(id) if self.end(*id) => {
                CommandResponse::Revoked { lease: LeaseId::new(*id), revision: revision(self) }
            }
            LeaseTestStep::Revoke(id) => not_found(*id),
            LeaseTestStep::Renew(ids) => CommandResponse::Renewed(
                ids.iter()
                    .map(|id| {
                        let at = self.position(*id).filter(|_| self.is_alive(*id))?;
                        let ttl = self.leases[at].ttl;
                        self.leases[at].until = self.until(ttl);
                        Some(terms(ttl, self.granted_at[id].get()))
                    })
                    .collect(),
            ),
            LeaseTestStep::Tick(advance) => {
                self.clock += advance;
                self.ticked = true;
                let clock = self.clock;
                for lease in &mut self.leases {
                    lease.until = lease.until.or(Some(clock + lease.ttl));
                }
                let mut due: Vec<_> =
                    self.leases.iter().filter_map(|lease| Some((lease.until?, lease.id))).collect();
                due.retain(|(until, _)| *until < clock);
                due.sort_unstable();
                for (_, id) in &due {
                    assert!(self.end(*id));
                }
                CommandResponse::Ticked {
                    expired: due.iter().map(|(_, id)| LeaseId::new(*id)).collect(),
                }
            }
            LeaseTestStep::Put(_, id, false) if *id != 0 && !self.is_alive(*id) => not_found(*id),
            LeaseTestStep::Put(key, _, true) if !self.keys.contains_key(&[*key][..]) => {
                CommandResponse::Rejected(Rejection::KeyNotFound)
            }
            LeaseTestStep::Put(key, id, keep) => {
                self.revision += 1;
                let lease = self.keys.entry(vec![*key]).or_default();
                *lease = if *keep { *lease } else { *id };
                CommandResponse::Put { revision: revision(self), prev: None }
            }
            LeaseTestStep::Delete(start, end) => {
                let before = self.keys.len();
                self.keys.retain(|key, _| !(start..end).contains(&&key[0]));
                let count = before - self.keys.len();
                self.revision += u64::from(count > 0);
                CommandResponse::Deleted {
                    revision: revision(self),
                    count: count as u64,
                    prev: vec![],
                }
            }
            LeaseTestStep::ChangeLeader => {
                self.ticked = false;
                return None;
            }
            LeaseTestStep::Restore => return None,
        })
    }
}

#[derive(Clone, Debug)]
enum LeaseTestStep {
    Grant(u64, u64),
    Revoke(u64),
    Renew(Vec<u64>),
    Tick(u64),
    /// Puts a key with the given lease, or with its current lease if the flag is set.
    Put(u8, u64, bool),
    Delete(u8, u8),
    ChangeLeader,
    Restore,
}

impl LeaseTestStep {
    fn command(&self) -> Option<Command> {
        let key = |key: &u8| Bytes::copy_from_slice(&[*key]);
        Some(match self {
            Self::Grant(id, ttl) => grant(*id, *ttl),
            Self::Revoke(id) => revoke(*id, Index::default()),
            Self::Renew(ids) => renew(ids.iter().copied()),
            Self::Tick(advance) => Command::Tick { advance: *advance },
            Self::Put(at, id, keep) => {
                let lease = LeaseId::new(if *keep { 0 } else { *id });
                let put = PutCommand::new(key(at), Bytes::new());
                Command::Put(PutCommand { lease, ignore_lease: *keep, ..put })
            }
            Self::Delete(start, end) => Command::Delete(DeleteCommand {
                range: KeyRange::from(key(start)..key(end)),
                prev: false,
            }),
            Self::ChangeLeader | Self::Restore => return None,
        })
    }
}

fn step() -> impl Strategy<Value = LeaseTestStep> {
    let id = || 1_u64..6;
    let key = || b'a'..b'i';
    prop_oneof![
        3 => (id(), 1_u64..20).prop_map(|(id, ttl)| LeaseTestStep::Grant(id, ttl)),
        1 => id().prop_map(LeaseTestStep::Revoke),
        2 => proptest::collection::vec(id(), 0..4).prop_map(LeaseTestStep::Renew),
        3 => (0_u64..9).prop_map(LeaseTestStep::Tick),
        8 => (key(), 0_u64..6, prop::bool::weighted(0.2))
            .prop_map(|(key, id, keep)| LeaseTestStep::Put(key, id, keep)),
        2 => (key(), 1_u8..3).prop_map(|(key, more)| LeaseTestStep::Delete(key, key + more)),
        1 => Just(LeaseTestStep::ChangeLeader),
        1 => Just(LeaseTestStep::Restore),
    ]
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// LSE-2: two grants never generate the same id, whatever their indexes.
    #[test]
    fn generated_ids_are_unique(
        one in 0..GENERATED_ID_BIT,
        other in 0..GENERATED_ID_BIT,
        step in 1_u64..1000,
    ) {
        prop_assert_eq!(generated_id(one) == generated_id(other), one == other);
        prop_assert_ne!(generated_id(one), generated_id((one + step) % GENERATED_ID_BIT));
    }

    /// LSE-1, LSE-5, LSE-6, LSE-7, LSE-12 to LSE-14, LSE-23, LSE-24.
    #[test]
    fn leases_match_the_reference_model(
        steps in proptest::collection::vec(step(), 1..80),
    ) {
        let mut tester = LeaseTester::new();
        let mut model = LeaseModel::default();
        for step in &steps {
            model.index = tester.machine.applied().0.next();
            let expected = model.apply(step);
            match (step, step.command()) {
                (_, Some(command)) => prop_assert_eq!(Some(tester.apply(&command)), expected),
                (LeaseTestStep::ChangeLeader, None) => tester.term += 1,
                (_, None) => tester.restore(),
            }
            let leases: BTreeMap<_, _> =
                model.leases.iter().map(|lease| (lease.id, (lease.ttl, lease.until))).collect();
            let actual = tester.machine.leases().iter();
            let actual: BTreeMap<_, _> =
                actual.map(|(id, lease)| (id.get(), (lease.ttl, lease.until))).collect();
            prop_assert_eq!(actual, leases);
            prop_assert_eq!(tester.machine.leases().clock().now, model.clock);
            prop_assert_eq!(tester.machine.mvcc().revision().get(), model.revision + 1);
            prop_assert_eq!(&tester.keys(), &model.keys);
            for (id, lease) in tester.machine.leases().iter() {
                let attached = model.keys.iter().filter(|(_, lease)| **lease == id.get());
                let attached: Vec<_> = attached.map(|(key, _)| &**key).collect();
                prop_assert_eq!(lease.keys().collect::<Vec<_>>(), attached);
            }
        }
    }
}

fn grant(id: u64, ttl: u64) -> Command {
    Command::Grant { lease: LeaseId::new(id), ttl, scope: Bytes::new(), process: None }
}

fn revoke(id: u64, granted_at: Index) -> Command {
    Command::Revoke { lease: LeaseId::new(id), granted_at, scope: Bytes::new() }
}

fn renew(ids: impl IntoIterator<Item = u64>) -> Command {
    let leases = ids.into_iter().map(|id| (LeaseId::new(id), Index::default())).collect();
    Command::Renew { leases, scope: Bytes::new() }
}

fn terms(ttl: u64, granted_at: u64) -> LeaseTerms {
    LeaseTerms { ttl, granted_at: Index::new(granted_at), scope: Bytes::new(), is_tied: false }
}

/// LSE-9, LSE-14: a put cannot name an expired lease, even if no tick has deleted it yet.
#[test]
fn a_tick_deletes_a_limited_number_of_leases() {
    let mut tester = LeaseTester::new();
    tester.apply(&Command::Tick { advance: 0 });
    let count = MAX_EXPIRED as u64 * 2 + 10;
    for id in 1..=count {
        tester.apply(&grant(id, 100));
    }
    tester.apply(&grant(count + 1, 200));
    let last = LeaseId::new(count);
    let put = PutCommand { lease: last, ..PutCommand::new("k".into(), Bytes::new()) };
    tester.apply(&Command::Put(put.clone()));
    let expired = |outcome| match outcome {
        CommandResponse::Ticked { expired } => expired.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(expired(tester.apply(&Command::Tick { advance: 101 })), MAX_EXPIRED);
    assert!(tester.machine.leases().next_expiry().unwrap() <= tester.machine.leases().clock().now);

    let renewed = tester.apply(&renew([count, count + 1]));
    assert_eq!(renewed, CommandResponse::Renewed(vec![None, Some(terms(200, count + 3))]));
    let gone = CommandResponse::Rejected(Rejection::LeaseNotFound(last));
    assert_eq!(tester.apply(&Command::Put(put)), gone);
    // A put cannot keep an expired lease either: the next tick would delete the new value.
    let keeps = PutCommand { ignore_lease: true, ..PutCommand::new("k".into(), Bytes::new()) };
    assert_eq!(tester.apply(&Command::Put(keeps)), gone);
    tester.restore();

    assert_eq!(expired(tester.apply(&Command::Tick { advance: 0 })), MAX_EXPIRED);
    assert_eq!(tester.keys().len(), 1);
    assert_eq!(expired(tester.apply(&Command::Tick { advance: 0 })), 10);
    assert_eq!(tester.keys().len(), 0);
    assert_eq!(
        tester.machine.leases().ids_by_expiry().collect::<Vec<_>>(),
        [LeaseId::new(count + 1)]
    );
}

/// LSE-20
#[test]
fn the_remaining_ttl_follows_the_lease_clock() {
    let mut tester = LeaseTester::new();
    tester.apply(&grant(1, 100));
    let left = |tester: &LeaseTester| {
        let leases = tester.machine.leases();
        leases.remaining(leases.get(LeaseId::new(1)).unwrap())
    };
    assert_eq!(left(&tester), 100, "a fresh lease has its whole TTL left");
    tester.apply(&Command::Tick { advance: 50 });
    assert_eq!(left(&tester), 100, "the TTL starts at the tick");
    tester.apply(&Command::Tick { advance: 30 });
    assert_eq!(left(&tester), 70);
}

/// LSE-21
#[test]
fn leases_are_listed_in_order_of_expiry() {
    let mut tester = LeaseTester::new();
    tester.apply(&Command::Tick { advance: 0 });
    for (id, ttl) in [(3, 300), (1, 200), (2, 300), (9, 100)] {
        tester.apply(&grant(id, ttl));
    }
    tester.term += 1;
    tester.apply(&grant(4, 1));
    let ids: Vec<_> = tester.machine.leases().ids_by_expiry().map(LeaseId::get).collect();
    assert_eq!(ids, [9, 1, 2, 3, 4], "the fresh lease is last");
}

/// LSE-9, LSE-17: the leases expire together, but several ticks delete them, so that each tick is
/// short.
#[test]
fn a_tick_deletes_a_limited_number_of_keys() {
    let mut tester = LeaseTester::new();
    tester.apply(&Command::Tick { advance: 0 });
    let keys = [10, MAX_CHANGES - 10, 1, MAX_CHANGES + 1, 1];
    for (place, count) in keys.into_iter().enumerate() {
        let lease = LeaseId::new(place as u64 + 1);
        tester.apply(&grant(lease.get(), 100));
        for key in 0..count {
            let put = PutCommand::new(format!("{lease}/{key}").into(), Bytes::new());
            tester.apply(&Command::Put(PutCommand { lease, ..put }));
        }
    }
    let tick = |tester: &mut LeaseTester, advance| match tester.apply(&Command::Tick { advance }) {
        CommandResponse::Ticked { expired } => {
            expired.into_iter().map(LeaseId::get).collect::<Vec<_>>()
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(tick(&mut tester, 101), [1, 2]);
    assert_eq!(tick(&mut tester, 0), [3]);
    assert_eq!(tick(&mut tester, 0), [0; 0], "a lease with too many keys needs several entries");
    assert_eq!(tick(&mut tester, 0), [0; 0], "the next lease waits");
    assert_eq!(tester.keys().len(), MAX_CHANGES + 2, "readers see no part of the deletion");
    let ended = tester.apply(&Command::Continue);
    assert!(matches!(ended, CommandResponse::Revoked { lease, .. } if lease.get() == 4));
    assert_eq!(tick(&mut tester, 0), [5]);
    assert!(tester.keys().is_empty());
}

/// LSE-2
#[test]
fn generated_ids_are_far_from_small_numbers() {
    let mut tester = LeaseTester::new();
    let choose = |tester: &mut LeaseTester| match tester.apply(&grant(0, 100)) {
        CommandResponse::Granted { lease, .. } => lease,
        other => panic!("{other:?}"),
    };
    // Use id 3, because the grant in `choose` has index 3. A plain index as its id would conflict.
    tester.apply(&grant(3, 100));
    let first = choose(&mut tester);
    assert!(first.get() >= 1 << 62 && first.get() < 1 << 63, "{first}");
    // The next grant in `choose` has index `next`. Before that, use the ids that are generated for
    // `next` and `next + 1`.
    let next = tester.machine.applied().0.get() + 3;
    for taken in [next, next + 1].map(generated_id) {
        tester.apply(&grant(taken, 100));
    }
    assert_eq!(choose(&mut tester), LeaseId::new(generated_id(next + 2)));
}

#[test]
fn a_repeated_grant_creates_another_lease() {
    let mut tester = LeaseTester::new();
    let granted_at = |tester: &LeaseTester| {
        tester.machine.leases().get(LeaseId::new(7)).map(|lease| lease.granted_at)
    };
    tester.apply(&grant(7, 100));
    let first = granted_at(&tester);
    tester.apply(&revoke(7, Index::default()));
    tester.apply(&grant(7, 100));
    assert!(granted_at(&tester).is_some() && granted_at(&tester) != first);
    tester.restore();
    assert_eq!(granted_at(&tester), Some(tester.machine.applied().0));
    // A revocation of the first grant does not delete the second one (`REC-3`).
    let lease = LeaseId::new(7);
    let late = tester.apply(&revoke(7, first.unwrap()));
    assert_eq!(late, CommandResponse::Rejected(Rejection::LeaseNotFound(lease)));
    let grant = granted_at(&tester).unwrap();
    assert!(matches!(tester.apply(&revoke(7, grant)), CommandResponse::Revoked { .. }));
}

#[test]
fn the_lease_clock_stops_at_its_maximum() {
    let mut tester = LeaseTester::new();
    for _ in 0..3 {
        tester.apply(&Command::Tick { advance: u64::MAX });
    }
    tester.apply(&grant(1, MAX_TTL_MS));
    assert_eq!(tester.machine.leases().clock().now, MAX_CLOCK_MS);
    assert_eq!(tester.machine.leases().next_expiry(), Some(MAX_CLOCK_MS + MAX_TTL_MS + 1));
    tester.restore();
}

#[test]
fn a_snapshot_with_leases_from_the_future_is_rejected() {
    let mut tester = LeaseTester::new();
    tester.apply(&Command::Tick { advance: 5 });
    let (index, term) = tester.machine.applied();
    let mut restored = |clock, ticked, grant| {
        let lease = Lease::new(100, grant, Some(clock), b"");
        tester.machine.state.leases = LeaseTable::restore(
            LeaseClock { now: clock, last_tick_term: ticked },
            [(LeaseId::new(7), lease)],
        );
        let snapshot = tester.machine.snapshot();
        reload(&snapshot).is_ok()
    };
    let later = Term::new(term.get() + 1);
    assert!(restored(MAX_CLOCK_MS, term, index));
    assert!(!restored(MAX_CLOCK_MS + 1, term, index));
    assert!(!restored(5, later, index));
    assert!(!restored(5, term, index.next()));
}

/// KV-43
#[test]
fn a_large_deletion_ends_its_implicit_leases_after_its_last_step() {
    let limits = MachineLimits::with_max_changes(MAX_EXPIRED);
    let mut tester = LeaseTester::new();
    tester.machine.set_limits(limits);
    for number in 0..MAX_EXPIRED + 7 {
        let put = PutCommand::new(number.to_string().into(), Bytes::new());
        let put = ExtendedPutCommand { ttl: 1000, scope: Bytes::new(), if_absent: false, put };
        tester.apply(&Command::ExtendedPut(Box::new(put)));
    }
    let delete = Command::Delete(DeleteCommand { range: KeyRange::all(), prev: false });
    for (command, leases) in [(delete, MAX_EXPIRED + 7), (Command::Continue, 7)] {
        tester.apply(&command);
        assert_eq!(tester.machine.leases().iter().len(), leases);
        tester.restore();
        tester.machine.set_limits(limits);
    }
    assert_eq!(tester.machine.tick_demand().next_due, Some(0), "a tick is due at once");
    tester.apply(&Command::Tick { advance: 0 });
    assert!(tester.machine.leases().is_empty());
}

/// KV-43
#[test]
fn implicit_leases_leave_room_for_the_sessions_of_their_owner() {
    let mut leases = LeaseTable::default();
    let scope = vec![0; 1 << 20];
    let grant = |leases: &mut LeaseTable| {
        leases.grant(LeaseId::new(0), Index::new(1), 1000, &scope, b"worker", Term::new(1)).unwrap()
    };
    while leases.check_implicit_room(b"worker").is_ok() {
        grant(&mut leases);
    }
    grant(&mut leases);
    leases.check_implicit_room(b"other").unwrap();
}

/// ALM-14
#[test]
fn an_owner_is_reported_before_its_puts_with_a_ttl_fail() {
    let mut table = LeaseTable::default();
    let scope = vec![b's'; 100_000];
    let mut last = 0;
    while table.large_owners().count() == 0 {
        last += 1;
        table.grant(LeaseId::new(last), Index::new(last), 9, &scope, b"app", Term::new(1)).unwrap();
    }
    assert_eq!(Vec::from_iter(table.large_owners()), [(Bytes::from("app"), 75)]);
    assert!(table.check_implicit_room(b"app").is_ok());
    table.remove_without_keys(LeaseId::new(last));
    assert_eq!(table.large_owners().count(), 0);
}

fn put_with_ttl(key: &str, ttl: u64) -> Command {
    let put = PutCommand::new(Bytes::copy_from_slice(key.as_bytes()), Bytes::new());
    let put = ExtendedPutCommand { ttl, scope: Bytes::new(), if_absent: false, put };
    Command::ExtendedPut(Box::new(put))
}

/// HSH-7
#[test]
fn each_field_of_a_lease_changes_the_fingerprint_and_a_restore_does_not() {
    const ID: LeaseId = LeaseId::new(7);
    let changes: [fn(&mut LeaseTable); 9] = [
        |_| {},
        |table| table.mark_implicit(ID),
        |table| table.spend_claim(ID, 1),
        |table| table.set_address(ID, b"host"),
        |table| _ = table.update(ID, |lease| lease.ttl += 1),
        |table| _ = table.update(ID, |lease| lease.until = Some(1)),
        |table| _ = table.update(ID, |lease| lease.granted_at = Index::new(1)),
        |table| _ = table.remove_without_keys(ID),
        |table| {
            let lease = table.remove(ID);
            table.insert(LeaseId::new(8), lease);
        },
    ];
    for format in [Format::FIRST, Format::SECOND] {
        let fingerprints = changes.map(|change| {
            let mut tester = LeaseTester::new();
            tester.machine.state.format = format;
            tester.apply(&grant(ID.get(), 100));
            change(&mut tester.machine.state.leases);
            let restored = reload(&tester.machine.snapshot()).unwrap();
            assert_eq!(restored.fingerprint(), tester.machine.fingerprint());
            restored.fingerprint()
        });
        assert_eq!(BTreeSet::from(fingerprints).len(), changes.len());
    }
}

/// HSH-7: release 0.1.0 hashes the encoding of the whole state.
#[test]
fn only_the_fingerprint_of_format_1_encodes_the_leases() {
    let mut tester = LeaseTester::new();
    for key in 0..100 {
        tester.apply(&put_with_ttl(&key.to_string(), 100));
    }
    let machine = &tester.machine;
    let mut head = BytesMut::new();
    Format::FIRST.encode_to(&mut head);
    machine.state.encode_to(&mut head);
    (machine.mvcc.revision(), machine.mvcc.compacted()).encode_to(&mut head);
    None::<Index>.encode_to(&mut head);
    let sum = crate::base::codec::checksum(0, &head);
    assert_eq!(machine.fingerprint(), machine.mvcc.live_hash().wrapping_add(sum.into()));

    tester.machine.state.format = Format::SECOND;
    let fingerprint = tester.machine.fingerprint();
    tester.machine.state.leases.by_id = SharedMap::default();
    assert_eq!(tester.machine.fingerprint(), fingerprint, "it visits no lease");
}

/// LSE-19
#[test]
fn a_snapshot_keeps_the_leases_that_change_after_it() {
    let mut tester = LeaseTester::new();
    tester.apply(&Command::Tick { advance: 0 });
    for key in 0..200 {
        tester.apply(&put_with_ttl(&key.to_string(), 100 + key));
    }
    let snapshot = tester.machine.snapshot();
    let hash = snapshot.hash();
    let ids = Vec::from_iter(tester.machine.leases().ids_by_expiry().map(LeaseId::get));
    tester.apply(&Command::Tick { advance: 150 });
    tester.apply(&renew(ids));
    tester.apply(&grant(7, 100));
    assert_eq!(snapshot.hash(), hash);
    assert_eq!(reload(&snapshot).unwrap().leases().iter().len(), 200);
}

#[test]
fn leases_share_their_origin_until_the_last_one_ends() {
    let mut table = LeaseTable::default();
    let ids = [1, 2].map(LeaseId::new);
    for id in ids {
        table.grant(id, Index::new(1), 9, b"scope/", b"app", Term::new(1)).unwrap();
        table.set_address(id, b"host");
    }
    assert!(Arc::ptr_eq(&table.listed(ids[0]).origin, &table.listed(ids[1]).origin));
    for id in ids {
        table.remove_without_keys(id);
    }
    assert_eq!(table, LeaseTable::default());
}

/// LSE-17
#[test]
fn sessions_end_before_a_backlog_of_keys_with_a_ttl_from_format_2_on() {
    for (format, expected) in [(Format::FIRST, 3), (Format::SECOND, 1)] {
        let mut tester = LeaseTester::new();
        tester.apply(&Command::Tick { advance: 0 });
        for key in 0..MAX_EXPIRED * 2 + 5 {
            tester.apply(&put_with_ttl(&key.to_string(), 100));
        }
        tester.apply(&grant(1, 101));
        let tied = Command::Grant {
            lease: LeaseId::new(2),
            ttl: 9000,
            scope: Bytes::new(),
            process: Some(0),
        };
        tester.apply(&tied);
        let process = crate::state_machine::LeaseProcess::of_member(NodeId::new(1), BootId::new(1));
        tester.apply(&Command::ProcessGone { process, link: 0, grace: 0 });
        // The leases are older than the format.
        tester.machine.state.format = format;
        tester.restore();

        for (tick, advance) in [(1, 200), (2, 0), (3, 0)] {
            let CommandResponse::Ticked { expired } = tester.apply(&Command::Tick { advance })
            else {
                panic!("the tick is rejected");
            };
            assert_eq!(expired.ends_with(&[1, 2].map(LeaseId::new)), tick == expected, "{tick}");
            tester.restore();
        }
        assert!(tester.machine.leases().is_empty());
    }
}
