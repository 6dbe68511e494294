//! Tests of queues that scripts cannot express. The simulator has a reference model.

mod batches;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;

use proptest::prelude::*;

use super::record::{ClaimTerms, JobOptions, JobOrder, KeyOrdering, OutcomeTerms};
use super::*;
use crate::base::entry::{Entry, EntryKind};
use crate::base::ids::{BootId, Incarnation, NodeId};
use crate::mvcc::{KeyRange, KeyValue, Query};
use crate::state_machine::clock::MAX_CLOCK_MS;
use crate::state_machine::tests::genesis;
use crate::state_machine::txn::{DeleteCommand, OpCommand, PutCommand, TxnCommand};
use crate::state_machine::{
    Command, CommandResponse, Genesis, MachineLimits, Origin, StateMachine, decode_command,
    set_origin,
};
use crate::testing::effort::proptest_cases;
use crate::testing::reload::reload;

const LEASE: LeaseId = LeaseId::new(7);

fn directory(scope: &str, name: &str) -> Bytes {
    [scope.as_bytes(), &ReservedKind::Queue.directory(name.as_bytes()).unwrap()].concat().into()
}

fn job(change: JobChange) -> JobCommand {
    JobCommand { queue: directory("", "q"), change }
}

fn new_job(id: &str, delay: u64) -> JobChange {
    JobChange::Enqueue(NewJob {
        id: id.to_owned().into(),
        delay,
        id_window: 9,
        ..NewJob::default()
    })
}

/// Returns an enqueue whose options are the bits of a random number.
fn any_job(bits: u16) -> JobChange {
    let field = |first: u16| usize::from(bits >> first) % 4;
    let conditions = [KeyCondition::Unclaimed, KeyCondition::Free];
    let terms = KeyTerms {
        key: ["k", "k", "k", "l"][field(0)].repeat(100).into(),
        coalesces: field(2) > 1,
        condition: conditions.get(field(4) + field(6)).copied().unwrap_or_default(),
    };
    JobChange::Enqueue(NewJob {
        id: ["", "", "a", "b"][field(8)].into(),
        delay: [0, 0, 5, 5][field(10)],
        start_time: (field(10) == 2).then_some(field(12) as u64),
        id_window: [0, 0, 9, 9][field(12)],
        max_len: [None, Some(1), Some(2), Some(3)][field(14)],
        outcome_ttl: (field(2) == 0).then_some(7),
        ordering: (field(0) > 0).then(|| Box::new(terms)),
        ..NewJob::default()
    })
}

fn transaction(changes: impl IntoIterator<Item = JobChange>) -> Command {
    let success = changes.into_iter().map(|change| OpCommand::Job(job(change))).collect();
    Command::Txn(TxnCommand { success, ..TxnCommand::default() })
}

/// Returns random arguments for [`QueueTester::draw`].
fn steps(max: usize) -> impl Strategy<Value = Vec<(u8, u16)>> {
    proptest::collection::vec((0_u8..33, any::<u16>()), 1..max)
}

fn batch(tag: u64, max_jobs: usize) -> ClaimCommand {
    let policy =
        RetryPolicy { max_attempts: 3, first_backoff: 4, max_backoff: 6, dead_letter_ttl: 20 };
    let queue = directory("", "q");
    ClaimCommand { queue, lease: LEASE, tag, policy, max_jobs, ..ClaimCommand::default() }
}

fn offer(slots: u16) -> SlotOffer {
    SlotOffer { slots, capacity: slots, accepts_hand_over: true, returns_after: None }
}

fn claim_command(time_limit: u64) -> Command {
    Command::Claim(ClaimCommand { time_limit, ..batch(1, 1) })
}

fn grant() -> Command {
    Command::Grant { lease: LEASE, ttl: 30, scope: Bytes::new(), process: None }
}

/// A state machine whose clock is current, and that applies each command as a new proposal.
struct QueueTester(StateMachine);

impl QueueTester {
    fn new(max_changes: usize) -> Self {
        let mut tester = Self(StateMachine::new(Genesis { format: Format::SECOND, ..genesis() }));
        tester.0.set_limits(MachineLimits::with_max_changes(max_changes));
        tester.apply(&Command::Tick { advance: 1 });
        tester.apply(&grant());
        tester
    }

    fn encode(&self, command: &Command) -> Bytes {
        let node = NodeId::new(1);
        let incarnation = Incarnation::new(11);
        let boot = BootId::new(1);
        let sequence = self.0.applied().0.get();
        let mut data = command.encode();
        set_origin(&mut data, &Origin { node, incarnation, boot, sequence, watermark: sequence });
        data.freeze()
    }

    fn apply(&mut self, command: &Command) -> CommandResponse {
        let (index, term) = self.0.applied();
        let data = self.encode(command);
        let entry = Entry { index: index.next(), term, kind: EntryKind::Normal, data };
        self.0.apply(&entry).unwrap().response
    }

    fn complete(&mut self, command: &Command) -> CommandResponse {
        let mut response = self.apply(command);
        while self.0.unfinished_since().is_some() {
            response = self.apply(&Command::Continue);
        }
        response
    }

    fn restored(&self) -> Self {
        let snapshot = self.0.snapshot();
        let mut machine = reload(&snapshot).unwrap();
        machine.set_limits(self.0.limits);
        Self(machine)
    }

    fn keys(&self) -> Vec<KeyValue> {
        self.0.mvcc.view().query(&Query::new(KeyRange::all())).unwrap().kvs
    }

    fn first_claim(&self) -> ClaimRef {
        let claim = self
            .keys()
            .into_iter()
            .find(|kv| JobKey::parse(kv.key()).unwrap().1 == JobPart::State(JobState::Claimed));
        let id = claim.as_ref().map(|kv| JobKey::parse(kv.key()).unwrap().0.id.to_vec());
        let token = claim.as_ref().map_or_default(KeyValue::create_revision);
        ClaimRef { id: id.unwrap_or_default().into(), token, lease: LEASE }
    }

    /// Returns the command for a pair of random numbers.
    fn draw(&self, (kind, bits): (u8, u16)) -> Command {
        let number = bits % 8;
        let id = ["", "a", "b"][usize::from(number % 3)];
        let span = number.into();
        let claim = self.first_claim();
        Command::Job(job(match kind {
            0 | 1 => new_job(id, span / 4 * 4),
            2 | 3 => return claim_command(span),
            4 => JobChange::Ack { claim, result: id.into() },
            5 => JobChange::Fail { claim, reason: "no".into(), is_permanent: number < 3 },
            6 => JobChange::Release { claim, delay: span / 2 },
            7 => JobChange::Extend { claim, time_limit: span },
            8 => JobChange::Cancel { id: id.into() },
            9 => JobChange::Retry { id: id.into() },
            10 => JobChange::Unclaim { lease: LEASE, tag: 1 },
            11 => return grant(),
            12 => return transaction([new_job(id, span), any_job(bits), any_job(bits ^ 0xff00)]),
            13 | 14 => return Command::Continue,
            15..19 => any_job(bits),
            19 => return claim_command(0),
            20 => JobChange::SetPaused(number == 0),
            21 => JobChange::Register { lease: LEASE, worker: WorkerRecord::default() },
            22 if number < 4 => JobChange::Clear,
            23 => {
                let acks = vec![JobAck { id: claim.id, token: claim.token }; usize::from(bits % 3)];
                return Command::Claim(ClaimCommand { acks, ..batch(1, number.into()) });
            }
            24 => return Command::Claim(ClaimCommand { is_standing: true, ..batch(span, 2) }),
            25 => return Command::WallTime { time: span / 2 },
            26..30 => {
                let offer = SlotOffer {
                    returns_after: (kind == 26).then_some(Revision::new(span)),
                    ..offer(number / 2)
                };
                let max_jobs = usize::from(bits >> 3) % 3;
                return Command::Claim(ClaimCommand { offer: Some(offer), ..batch(1, max_jobs) });
            }
            30 => JobChange::ReserveNext,
            _ => return Command::Tick { advance: span },
        }))
    }

    fn records(&self) -> Vec<(Bytes, JobState, JobRecord)> {
        let parse = |kv: &KeyValue| match JobKey::parse(kv.key())? {
            (job, JobPart::State(state)) => {
                Some((job.id.to_vec().into(), state, JobRecord::of(kv)))
            }
            _ => None,
        };
        self.keys().iter().filter_map(parse).collect()
    }

    /// Asserts that each job has one record and its data, and that no other data exists.
    fn assert_one_state_for_each_job(&self) {
        let queue = &directory("", "q");
        let mut ids = BTreeSet::new();
        let mut expected = BTreeSet::new();
        for (id, state, record) in self.records() {
            assert!(ids.insert(id.clone()), "{id:?} has two states");
            let job = JobKey { queue, id: &id };
            if state != JobState::Done {
                expected.insert(job.of(JobPart::Value));
                expected.extend((record.attempts > 0).then(|| record.error_key(job)));
            }
            if let Some(terms) = record.options.outcome.filter(|_| state.is_unfinished()) {
                let receipt = receipt(&id, terms.enqueued_at);
                expected.insert(JobKey { queue, id: receipt.as_bytes() }.of(JobPart::Outcome));
            }
        }
        for kv in self.keys() {
            if let (job, JobPart::Start) = JobKey::parse(kv.key()).unwrap() {
                let waits = |(id, state, _): &(Bytes, _, _)| {
                    id == job.id && matches!(state, JobState::Blocked | JobState::Delayed)
                };
                assert!(self.records().iter().any(waits), "{job:?} has a needless start time");
            }
        }
        for kv in self.keys() {
            if let (job, JobPart::Failures) = JobKey::parse(kv.key()).unwrap() {
                let is_retried = |(id, state, record): &(Bytes, JobState, JobRecord)| {
                    *record.error_name(id) == *job.id && state.is_unfinished()
                };
                assert!(self.records().iter().any(is_retried), "{job:?} has needless failures");
            }
        }
        let needs_job = |kv: &KeyValue| match JobKey::parse(kv.key()).unwrap().1 {
            JobPart::Outcome => OutcomeRecord::of(kv).ending.is_none(),
            part => matches!(part, JobPart::Value | JobPart::Error),
        };
        let stored = self.keys().into_iter().filter(needs_job);
        assert_eq!(BTreeSet::from_iter(stored.map(|kv| kv.key().to_vec().into())), expected);
    }

    fn assert_each_key_blocks_all_but_its_oldest_job(&self) {
        let mut keys = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (_, state, record) in self.records() {
            if let Some(terms) = record.options.ordering.filter(|_| state.is_unfinished()) {
                keys.entry(terms.key).or_default().insert(terms.joined_at, state);
            }
        }
        for states in keys.values() {
            let mut blocked = states.values().map(|state| *state == JobState::Blocked);
            assert!(blocked.next() == Some(false) && blocked.all(identity), "{states:?}");
        }
    }
}

proptest! {
    #![proptest_config(proptest_cases(128))]

    /// JOB-1, JOB-13: also with a restore during a command of several steps, while the clock runs.
    #[test]
    fn the_index_equals_a_rebuild_and_a_restore_continues_alike(
        steps in steps(100),
        max_changes in prop_oneof![1_usize..4, Just(100)],
    ) {
        let mut tester = QueueTester::new(max_changes);
        for step in steps {
            let command = tester.draw(step);
            let mut restored = tester.restored();
            prop_assert_eq!(restored.0.jobs(), tester.0.jobs());
            tester.apply(&command);
            restored.apply(&command);
            prop_assert_eq!(restored.0.hash(), tester.0.hash());
            tester.assert_one_state_for_each_job();
            tester.assert_each_key_blocks_all_but_its_oldest_job();
        }
    }

    /// JOB-11: an operation of a transaction sees the earlier ones, for ids, keys and lengths.
    #[test]
    fn a_transaction_is_rejected_like_its_operations_in_turn(
        steps in steps(8),
        ops in proptest::collection::vec(proptest::option::weighted(0.7, any::<u16>()), 1..5),
        first: u16,
    ) {
        let mut tester = QueueTester::new(100);
        tester.apply(&Command::Job(job(any_job(first))));
        for step in steps {
            tester.apply(&tester.draw(step));
        }
        tester.apply(&claim_command(0));
        let ack = || JobChange::Ack { claim: tester.first_claim(), result: Bytes::new() };
        let changes = Vec::from_iter(ops.into_iter().map(|bits| bits.map_or_else(ack, any_job)));

        let is_rejection = |response: &_| matches!(response, CommandResponse::Rejected(_));
        let mut in_turn = tester.restored();
        let mut responses =
            changes.iter().map(|change| in_turn.apply(&Command::Job(job(change.clone()))));
        let expected = responses.find(is_rejection);
        prop_assert_eq!(Some(tester.apply(&transaction(changes))).filter(is_rejection), expected);
    }

    /// JOB-13: a converted backup can contain any keys.
    #[test]
    fn malformed_records_cause_no_panic(
        records in proptest::collection::vec((0..JobPart::ALL.len(), any::<Vec<u8>>()), 1..8),
        steps in steps(40),
    ) {
        let mut tester = QueueTester::new(100);
        let queue = directory("", "q");
        for (part, value) in records {
            let part = JobPart::ALL[part];
            let id: &[u8] = match part {
                JobPart::Pause | JobPart::Reservation => b"",
                JobPart::Worker | JobPart::Slots => b"7",
                _ => b"a",
            };
            tester.0.corrupt(&JobKey { queue: &queue, id }.of(part), &value);
        }
        let mut tester = tester.restored();
        for step in steps {
            tester.apply(&tester.draw(step));
            prop_assert!(tester.restored().0.jobs() == tester.0.jobs());
        }
        // A registration replaces the malformed one, and ends with its lease.
        let register = JobChange::Register { lease: LEASE, worker: WorkerRecord::default() };
        let expire = || Command::Tick { advance: 100 };
        let offer = Command::Claim(ClaimCommand { offer: Some(offer(1)), ..batch(1, 0) });
        let reserve = Command::Job(job(JobChange::ReserveNext));
        for command in [grant(), Command::Job(job(register)), offer, reserve, expire(), expire()] {
            tester.complete(&command);
        }
        for change in [JobChange::Clear, JobChange::SetPaused(false)] {
            tester.complete(&Command::Job(job(change)));
        }
        prop_assert!(tester.keys().is_empty() && *tester.0.jobs() == JobIndex::default());
    }
}

/// JOB-1
#[test]
fn the_largest_record_stays_in_memory() {
    let revision = Revision::new(u64::MAX >> 1);
    let policy = RetryPolicy {
        max_attempts: u16::MAX,
        first_backoff: u32::MAX,
        max_backoff: u32::MAX,
        dead_letter_ttl: u32::MAX,
    };
    let position = (revision, u32::MAX);
    let key = vec![0; MAX_ID_BYTES].into();
    let record = JobRecord {
        order: JobOrder { priority: -1, position },
        attempts: u16::MAX,
        id_window: u32::MAX,
        since: MAX_CLOCK_MS,
        until: MAX_CLOCK_MS + MAX_TTL_MS,
        claim: Some(ClaimTerms { tag: u64::MAX, policy, waited: MAX_CLOCK_MS }),
        options: JobOptions {
            metadata_bytes: u16::MAX,
            ordering: Some(KeyOrdering { key, joined_at: position, ..KeyOrdering::default() }),
            outcome: Some(OutcomeTerms { enqueued_at: revision, ttl: u32::MAX }),
        },
    };
    for part in JobPart::ALL {
        let mut tester = QueueTester::new(1);
        let queue = &directory("value/", "error");
        tester.0.corrupt(&JobKey { queue, id: b"value/a" }.of(part), &record.encode());
        let is_data = matches!(part, JobPart::Value | JobPart::Error | JobPart::Result);
        assert_eq!(tester.keys()[0].record().large_value_bytes() > 0, is_data, "{part:?}");
    }
}

/// JOB-4: the backoff of River overflowed after some 300 attempts (riverqueue/river#698).
#[test]
fn the_backoff_doubles_up_to_its_maximum_and_differs_between_jobs() {
    let backoff = |policy: RetryPolicy, revision, attempts| {
        let order = JobOrder { priority: 0, position: (Revision::new(revision), 0) };
        policy.backoff(&JobRecord { order, attempts, ..JobRecord::default() })
    };
    let default = RetryPolicy::default();
    for (attempts, full) in
        [(1, 1_000), (2, 2_000), (12, 2_048_000), (13, 3_600_000), (u16::MAX, 3_600_000)]
    {
        let all = (0..100).map(|revision| backoff(default, revision, attempts));
        let least = all.clone().min().unwrap();
        let most = all.max().unwrap();
        assert!(least >= full / 2 && most <= full && most - least > full / 3, "{least} to {most}");
    }
    let longest = RetryPolicy { first_backoff: u32::MAX, max_backoff: u32::MAX, ..default };
    assert!(backoff(longest, 1, u16::MAX) > u64::from(u32::MAX / 2));
}

/// JOB-6
#[test]
fn a_tick_does_bounded_work_and_leases_come_first() {
    let mut tester = QueueTester::new(10);
    for key in ["a", "b", "c", "d"] {
        tester.apply(&Command::Put(PutCommand {
            lease: LEASE,
            ..PutCommand::new(key.into(), Bytes::new())
        }));
    }
    for _ in 0..10 {
        tester.apply(&Command::Job(job(new_job("", 5))));
    }
    assert_eq!(tester.0.tick_demand().next_due, Some(7));
    for (advance, expired, ready) in
        [(100, vec![LEASE], 3), (0, Vec::new(), 8), (0, Vec::new(), 10)]
    {
        assert!(tester.0.tick_demand().is_running);
        assert_eq!(tester.apply(&Command::Tick { advance }), CommandResponse::Ticked { expired });
        assert_eq!(tester.0.jobs().claimable_count(&directory("", "q")), ready);
    }
    assert_eq!(tester.0.tick_demand().next_due, None, "ready jobs need only periodic ticks");
}

/// JOB-11
#[test]
fn a_transaction_that_exceeds_the_maximum_length_changes_nothing() {
    let mut tester = QueueTester::new(100);
    let limited = job(JobChange::Enqueue(NewJob { max_len: Some(2), ..NewJob::default() }));
    let txn = |count| {
        let success = vec![OpCommand::Job(limited.clone()); count];
        Command::Txn(TxnCommand { success, ..TxnCommand::default() })
    };
    assert!(matches!(tester.apply(&txn(3)), CommandResponse::Rejected(_)));
    assert!(tester.keys().is_empty());
    let CommandResponse::Txn(response) = tester.apply(&txn(2)) else { panic!("rejected") };
    let recorded =
        crate::state_machine::txn::TxnCommandResponse { responses: Vec::new(), ..response.clone() };
    let rebuilt = txn(2).rebuild_response(&[], CommandResponse::Txn(recorded));
    assert_eq!(rebuilt, Some(CommandResponse::Txn(response)), "a repeat has the generated ids");

    tester.apply(&Command::Job(job(new_job("a", 0))));
    let named = |id: &'static str| NewJob { id: id.into(), max_len: Some(4), ..NewJob::default() };
    let success = ["a", "b", "b"].map(|id| OpCommand::Job(job(JobChange::Enqueue(named(id)))));
    let duplicates = TxnCommand { success: success.into(), ..TxnCommand::default() };
    assert!(matches!(tester.apply(&Command::Txn(duplicates)), CommandResponse::Txn(_)));
}

/// JOB-12
#[test]
fn no_member_accepts_a_plain_write_of_a_job() {
    let tester = QueueTester::new(1);
    let queue = directory("tenant/", "q");
    let key = JobKey { queue: &queue, id: b"a" }.of(JobPart::Value);
    let put = PutCommand::new(key.clone(), Bytes::new());
    let delete = DeleteCommand { range: KeyRange::key(key), prev: false };
    let txn = |op| Command::Txn(TxnCommand { failure: vec![op], ..TxnCommand::default() });
    for command in [
        Command::Put(put.clone()),
        Command::Delete(delete.clone()),
        txn(OpCommand::Put(put)),
        txn(OpCommand::Delete(delete)),
        txn(OpCommand::Job(job(JobChange::Clear))),
        Command::Job(JobCommand { queue: "data/".into(), change: JobChange::Clear }),
        Command::Job(job(new_job("~0000000000000009", 0))),
        Command::Job(job(JobChange::Enqueue(NewJob {
            id: vec![0xff].into(),
            ..NewJob::default()
        }))),
    ] {
        decode_command(tester.encode(&command)).unwrap_err();
    }
}

/// JOB-12
#[test]
fn a_range_deletion_skips_reserved_keys_in_all_scopes() {
    let lock = |scope: &str| Bytes::from([scope.as_bytes(), b"\xffquorate/lock/l/1"].concat());
    let own = KeyRange::prefix(&b"b/\xffquorate/"[..]);
    // Each range, with the number of keys that it deletes.
    let cases =
        [(KeyRange::all(), 12), (KeyRange::prefix("b/"), 3), (("a/1".."c/1").into(), 6), (own, 1)];
    for ((range, count), max_changes) in
        cases.iter().flat_map(|case| [1, 2, 3, 100].map(|max| (case, max)))
    {
        let mut tester = QueueTester::new(max_changes);
        for scope in ["", "a/", "b/", "c/"] {
            let data =
                [&b"0"[..], b"1", b"\xff\xff"].map(|name| [scope.as_bytes(), name].concat().into());
            for key in data.into_iter().chain([lock(scope)]) {
                tester.apply(&Command::Put(PutCommand::new(key, Bytes::new())));
            }
            tester.apply(&Command::Job(JobCommand {
                queue: directory(scope, "q"),
                change: new_job("", 0),
            }));
        }
        let response =
            tester.complete(&Command::Delete(DeleteCommand { range: range.clone(), prev: true }));
        let CommandResponse::Deleted { prev, .. } = response else { panic!("{response:?}") };
        assert_eq!(prev.len(), *count, "{range:?} in steps of {max_changes}");
        assert_eq!(tester.keys().iter().filter(|kv| JobKey::parse(kv.key()).is_some()).count(), 8);
    }
}

/// JOB-22
#[test]
fn a_registration_needs_a_live_lease_and_is_subject_to_the_checks_of_leases() {
    let mut tester = QueueTester::new(100);
    let register =
        |lease| Command::Job(job(JobChange::Register { lease, worker: WorkerRecord::default() }));
    assert!(register(LeaseId::new(0)).check().is_err());
    assert!(register(LEASE).uses_leases() && !register(LEASE).adds_data());
    for (command, workers) in [
        (register(LeaseId::new(8)), 0),
        (register(LEASE), 1),
        (register(LEASE), 1),
        (Command::Tick { advance: 1 }, 1),
        (Command::Tick { advance: 100 }, 0),
    ] {
        tester.apply(&command);
        assert_eq!(tester.0.jobs().counts(&directory("", "q")).workers, workers);
    }
    assert_eq!(*tester.0.jobs(), JobIndex::default());
}

/// ALM-12
#[test]
fn replacements_do_not_hide_that_no_worker_takes_a_job() {
    let mut tester = QueueTester::new(100);
    let terms = KeyTerms { key: "k".into(), coalesces: true, ..KeyTerms::default() };
    let new = NewJob { ordering: Some(Box::new(terms)), ..NewJob::default() };
    for seconds in [0, 30, 60] {
        tester.apply(&Command::Job(job(JobChange::Enqueue(new.clone()))));
        tester.0.jobs_mut().find_unclaimed(seconds * 1_000);
    }
    let all = crate::mvcc::RangeSet::of(&KeyRange::all());
    assert_eq!(tester.0.jobs().unclaimed_queues(&all).count(), 1);
}

/// ALM-25
#[test]
fn a_queue_is_stuck_only_if_its_claim_is_unlimited_and_unusually_old() {
    const MINUTE: u64 = 60_000;
    let all = crate::mvcc::RangeSet::of(&KeyRange::all());
    for (time_limit, slowest, alarm_after) in
        [(0, 0, Some(5)), (0, 2 * MINUTE, Some(8)), (99 * MINUTE, 0, None)]
    {
        let mut tester = QueueTester::new(100);
        for id in ["a", "b"] {
            tester.apply(&Command::Job(job(new_job(id, 0))));
        }
        tester.apply(&claim_command(time_limit));
        let jobs = tester.0.jobs_mut();
        jobs.record_duration(&directory("", "q"), slowest);
        let has_alarm = |minutes: &u64| {
            jobs.find_unclaimed(minutes * MINUTE);
            jobs.unclaimed_queues(&all).count() == 1
        };
        assert_eq!((0..20).find(has_alarm), alarm_after);
        tester.apply(&Command::Job(job(JobChange::Cancel { id: "a".into() })));
        assert_eq!(tester.0.jobs().unclaimed_queues(&all).count(), 0);
    }
}

/// ALM-25
#[test]
fn the_ack_of_a_slow_job_delays_the_alarm_of_its_queue() {
    const MINUTE: u64 = 60_000;
    let all = crate::mvcc::RangeSet::of(&KeyRange::all());
    let lease = LeaseId::new(8);
    let mut tester = QueueTester::new(100);
    tester.apply(&Command::Grant { lease, ttl: 99 * MINUTE, scope: Bytes::new(), process: None });
    for id in ["a", "b", "c"] {
        tester.apply(&Command::Job(job(new_job(id, 0))));
    }
    tester.apply(&Command::Claim(ClaimCommand { lease, ..batch(1, 1) }));
    tester.complete(&Command::Tick { advance: 2 * MINUTE });
    let stored = tester.keys().into_iter().find(|kv| kv.lease_or_zero() == lease).unwrap();
    let claim = ClaimRef { id: "a".into(), token: stored.create_revision(), lease };
    tester.apply(&Command::Job(job(JobChange::Ack { claim, result: Bytes::new() })));
    tester.apply(&Command::Claim(ClaimCommand { lease, ..batch(2, 1) }));
    let jobs = tester.0.jobs_mut();
    let has_alarm = |minutes: &u64| {
        jobs.find_unclaimed(minutes * MINUTE);
        jobs.unclaimed_queues(&all).count() == 1
    };
    assert_eq!((0..20).find(has_alarm), Some(8));
}
