//! The shares that callers get of the writes of a member.

use super::jobs::batch;
use super::scans::compare_all;
use super::*;
use crate::error::{ErrorKind, WriteOutcome};
use crate::state_machine::txn::{CompareOperator, CompareTarget};
use crate::state_machine::{EncodedCommand, STEP_COST};

type Receiver = oneshot::Receiver<Result<Response>>;

impl SingleMember {
    pub(super) fn with_room(mut self) -> Self {
        self.mailbox = Mailbox::new(MailboxLimits {
            max_requests: roomy_limits().max_pending_requests,
            max_request_bytes: roomy_limits().max_pending_bytes,
            max_envelope_bytes: 0,
        });
        self
    }

    fn try_start_as(&self, client: &'static str, command: &Command) -> Result<Receiver> {
        let request = EncodedCommand::new(command);
        let (submission, receiver) = Submission::new(request, Duration::from_secs(60));
        let submission = Submission { share: Some(client.into()), ..submission };
        self.mailbox.push_request(submission, self.now.get()).map(|()| receiver)
    }

    fn start_as(&self, client: &'static str, command: &Command) -> Receiver {
        self.try_start_as(client, command).unwrap()
    }
}

fn put(bytes: usize) -> Command {
    Command::Put(PutCommand::new("k".into(), vec![7; bytes].into()))
}

fn renewal() -> Command {
    Command::Renew { leases: vec![(LEASE, Index::default())], scope: Bytes::new() }
}

fn revoke() -> Command {
    Command::Revoke { lease: LEASE, granted_at: Index::default(), scope: Bytes::new() }
}

fn completed(receivers: &[Receiver]) -> usize {
    receivers.iter().filter(|receiver| receiver.has_message()).count()
}

/// A waiting write of a few bytes would otherwise keep a whole page in memory.
#[test]
fn concurrent_writes_share_a_page_unless_they_wait() {
    let mut member = SingleMember::new().with_room();
    let _receivers = Vec::from_iter((0..50).map(|_| member.start_as("flood", &put(3_000))));
    let driver = &mut member.driver;
    member.mailbox.take_all(&mut driver.batch);
    let mut addresses = driver.batch.requests.iter().skip(1).map(payload_address);
    assert_eq!(addresses.next().unwrap().end, addresses.next().unwrap().start);
    let last = payload_address(driver.batch.requests.back().unwrap());
    let admitted = Vec::from_iter(std::iter::from_fn(|| driver.next_request(&member.mailbox)));
    let waiting = Vec::from_iter(driver.writes.take_all());
    assert!(admitted.len() > 1 && waiting.len() > 1);
    assert!(waiting.iter().all(|write| payload_address(write) != last));
}

fn payload_address(pending: &PendingRequest) -> std::ops::Range<*const u8> {
    pending.request.command().unwrap().payload.as_ptr_range()
}

/// SEL-18
#[test]
fn other_names_and_small_writes_overtake_a_flood() {
    let keep = PutCommand { ignore_value: true, ..PutCommand::new("k".into(), Bytes::new()) };
    for flood in [put(900_000), Command::Put(keep)] {
        let mut member = SingleMember::filled(0, b"").with_room();
        member.write(&put(900_000));
        let flood: Vec<_> = (0..50).map(|_| member.start_as("greedy", &flood)).collect();
        let others = [("other", put(900_000)), ("greedy", renewal()), ("greedy", put(900_001))];
        let others = others.map(|(client, command)| member.start_as(client, &command));
        member.iterations_until(|| completed(&others[..2]) == 2);
        assert!(completed(&flood) <= 2 * STEP_COST.div_ceil(900_000) && completed(&others) == 2);
        member.iterations_until(|| completed(&flood) == flood.len() && completed(&others) == 3);
    }
}

/// SEL-22
#[test]
fn large_commands_take_at_most_half_of_the_time() {
    let mut member = SingleMember::filled(2_000, b"").with_room();
    let large = compare_all(100, CompareTarget::CreateRevision(Revision::new(0)));
    let Command::Txn(mut large) = large else { unreachable!() };
    for compare in &mut large.compares {
        compare.operator = CompareOperator::Greater;
    }
    let large = [(); 4].map(|()| member.start_as("greedy", &Command::Txn(large.clone())));
    let mut busy = 0;
    let mut idle = 0;
    while completed(&large) < large.len() {
        member.advance_clock(ms(1));
        member.run_once(|_, _| ());
        match member.driver.core.machine().unfinished_since() {
            Some(_) => busy += 1,
            None => idle += 1,
        }
    }
    assert!(busy >= 8 && idle >= busy * 3 / 4 + 4, "busy for {busy} ms, idle for {idle} ms");
}

/// SEL-22
#[test]
fn a_large_write_of_one_entry_is_followed_by_a_pause() {
    let mut member = SingleMember::new().with_room();
    let writes = [(); 2].map(|()| member.start(&put(STEP_COST)));
    member.run_once(|_, _| ());
    for (millis, expected) in [(10, 1), (9, 1), (1, 2)] {
        member.advance_clock(ms(millis));
        member.run_until_idle();
        assert_eq!(completed(&writes), expected);
    }
}

/// SEL-21
#[test]
fn a_write_that_expires_in_the_queue_is_never_applied() {
    let mut member = SingleMember::filled(0, b"").with_room();
    let flood: Vec<_> = (0..6).map(|_| member.start_as("greedy", &put(1_000_000))).collect();
    member.run_once(|_, _| ());
    assert_eq!(member.driver.status().traffic.pending_writes, 6);
    member.advance_clock(Duration::from_secs(61));
    member.run_until_idle();
    assert!(member.driver.status().traffic.failed_writes >= 5);
    let error = flood.into_iter().next_back().unwrap().recv().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error:?}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
    assert_eq!(member.driver.core.machine().mvcc().view().get(b"k").unwrap().version(), 1);
}

/// SEL-11
#[test]
fn a_full_mailbox_has_room_for_renewals_and_releases() {
    for bytes in [0, 1 << 20, 5_000] {
        let member = SingleMember::new().with_room();
        let _flood: Vec<_> =
            std::iter::from_fn(|| member.try_start_as("greedy", &put(bytes)).ok()).collect();
        member.try_start_as("other", &renewal()).unwrap();
        member.try_start_as("other", &revoke()).unwrap();
    }
}

/// The entries are short, so all of them are committed at once.
#[test]
fn an_iteration_copies_a_limited_amount_of_values() {
    let mut member = SingleMember::filled(0, b"").with_room();
    let keep = PutCommand { ignore_value: true, ..PutCommand::new("k".into(), Bytes::new()) };
    // These writes open the window.
    for _ in 0..5 {
        member.write(&put(1_000_000));
    }
    member.write(&put(0));
    // The value is not known to be large when the other writes are admitted.
    let mut writes = vec![member.start(&put(900_000))];
    writes.extend((0..45).map(|_| member.start(&Command::Put(keep.clone()))));
    member.iterations_until(|| completed(&writes) > 0);
    assert!(completed(&writes) < 25, "{}", completed(&writes));
}

/// SEL-18
#[test]
fn the_releases_of_a_share_overtake_its_data() {
    let mut member = SingleMember::filled(0, b"").with_room();
    let flood: Vec<_> = (0..99).map(|_| member.start_as("greedy", &put(4_000))).collect();
    let release = member.start_as("greedy", &revoke());
    member.iterations_until(|| release.has_message());
    assert!(completed(&flood) < 60, "the release has waited");
}

/// SEL-21
#[test]
fn a_larger_write_in_flight_holds_up_no_small_one() {
    let mut member = SingleMember::new().with_room();
    let _writes = [put(900_000), put(0), revoke()].map(|write| member.start(&write));
    member.run_once(|_, _| ());
    assert_eq!(member.driver.writes.len(), 0);
}

/// SEL-18
#[test]
fn short_commands_cost_the_keys_that_they_touch() {
    let member = SingleMember::filled(MAX_CHANGES, b"").with_room();
    assert!(
        EncodedCommand::new(&revoke()).workload.cost(member.driver.core.machine()) >= STEP_COST
    );
}

/// SEL-21
#[test]
fn one_share_leaves_room_in_the_mailbox() {
    let mut member = SingleMember::filled(0, b"").with_room();
    let flood: Vec<_> = (0..99).map(|_| member.start_as("greedy", &put(132_000))).collect();
    member.run_once(|_, _| ());
    let _others = [(); 8].map(|()| member.start_as("other", &put(0)));
    member.iterations_until(|| completed(&flood) == flood.len());
    let mut refused = 0;
    for receiver in flood {
        if let Err(error) = receiver.recv().unwrap() {
            assert_eq!(error.kind(), ErrorKind::Overloaded, "{error}");
            refused += 1;
        }
    }
    assert!((9..=12).contains(&refused), "{refused}");
}

/// SEL-18
#[test]
fn a_renewal_waits_neither_for_an_unfinished_command_nor_for_the_writes_that_it_postpones() {
    let mut member = SingleMember::filled(20_000, b"").with_room();
    let large = member.start_as("greedy", &compare_all(100, CompareTarget::Version(1)));
    member.run_once(|_, _| ());
    let _postponed = [(); 5].map(|()| member.start_as("other", &put(1_000_000)));
    member.run_once(|_, _| ());
    let renewal = member.start_as("other", &renewal());
    member.iterations_until(|| renewal.has_message());
    assert!(!large.has_message(), "{:?}", large.recv());
}

/// Each put of `quorate-etcd` has such a condition.
#[test]
fn conditions_on_a_range_of_attributes_are_cheap() {
    let mut member = SingleMember::new().with_room();
    let write = compare_all(1, CompareTarget::Attribute(None));
    let _writes = [(); 50].map(|()| member.start(&write));
    member.run_once(|_, _| ());
    assert_eq!(member.driver.writes.len(), 0);
}

/// JOB-24: the commands have about the same size, so the shares would otherwise alternate.
#[test]
fn each_job_of_a_batch_counts_towards_the_share_of_its_caller() {
    let mut member = SingleMember::filled(0, b"").with_room();
    for _ in 0..100 {
        member.enqueue(b"q");
    }
    let _writes = [("greedy", 100), ("other", 1)].map(|(client, jobs)| {
        [(); 40].map(|()| member.start_as(client, &Command::Claim(batch(jobs))))
    });
    let driver = &mut member.driver;
    member.mailbox.take_all(&mut driver.batch);
    let mut in_flight = Vec::from_iter(std::iter::from_fn(|| driver.next_request(&member.mailbox)));
    let mut waited = Vec::new();
    while let Some(write) = in_flight.pop() {
        driver.writes.gate.on_response(&write, &Response::Done);
        while let Some(next) = driver.next_request(&member.mailbox) {
            waited.push(next.share.clone().unwrap());
            in_flight.push(next);
        }
    }
    let last_of_other = waited.iter().rposition(|share| share == "other");
    assert!(waited.len() > 60 && last_of_other < Some(42), "{waited:?}");
}
