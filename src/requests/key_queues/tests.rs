use super::*;
use crate::base::ids::{BootId, Incarnation, Index, NodeId};
use crate::base::sync::oneshot::Receiver;
use crate::error::Result;
use crate::mvcc::KeyRange;
use crate::requests::{Response, Submission, read};
use crate::state_machine::txn::CompareOperator;
use crate::state_machine::txn::{CompareCondition, PutCommand};
use crate::state_machine::{ClientStamp, Origin, set_origin};

const SECOND: Duration = Duration::from_secs(1);
const LOST: AttemptOutcome = AttemptOutcome::Lost;
const COMMITTED: AttemptOutcome = AttemptOutcome::Committed(Revision::new(9));

/// An attempt that has read its keys at revision 1.
#[derive(Clone, Copy)]
struct Sample<'a> {
    client: &'a str,
    number: u64,
    reads: &'a [&'a str],
    writes: &'a [&'a str],
    duration: Duration,
    keys: QueuedKeys,
}

fn writer<'a>(number: u64, writes: &'a [&'a str]) -> Sample<'a> {
    let duration = Duration::ZERO;
    Sample { client: "", number, reads: &[], writes, duration, keys: QueuedKeys::All }
}

fn reader<'a>(number: u64, reads: &'a [&'a str]) -> Sample<'a> {
    Sample { reads, ..writer(number, &[]) }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

impl Sample<'_> {
    fn encode(self) -> EncodedCommand {
        let compares = self.reads.iter().chain(self.writes).map(|key| CompareCondition {
            range: KeyRange::key(bytes(key)),
            operator: CompareOperator::Equal,
            target: CompareTarget::ModRevision(Revision::new(1)),
        });
        let put = |key: &&str| OpCommand::Put(PutCommand::new(bytes(key), Bytes::new()));
        let success = self.writes.iter().map(put).collect();
        let txn = TxnCommand { compares: compares.collect(), success, failure: Vec::new() };
        let client = (!self.client.is_empty()).then(|| ClientStamp {
            name: bytes(self.client),
            owns_all_leases: false,
            origin: Index::default(),
            sequence: 1,
            watermark: 1,
            address: Bytes::new(),
        });
        let attempt = Some(Attempt { call: self.number, duration: self.duration, keys: self.keys });
        let restriction = Restriction { client, attempt, ..Restriction::default() };
        EncodedCommand::restricted(&Command::Txn(txn), &restriction)
    }
}

/// The queues, and the callers that still wait.
struct Member {
    queues: KeyQueues,
    now: Instant,
    waiting: Vec<(u64, Receiver<Result<Response>>)>,
}

impl Member {
    fn new() -> Self {
        Self { queues: KeyQueues::new(SECOND), now: Instant::default(), waiting: Vec::new() }
    }

    /// Ends an iteration. Returns the numbers of the calls whose waits have ended.
    fn iterate(&mut self, ended: Option<Vec<TransactAttempt>>) -> Vec<u64> {
        match ended {
            Some(ended) => ended.into_iter().for_each(|one| self.queues.on_attempt(self.now, one)),
            None => self.queues.on_state_replaced(self.now),
        }
        for (waiter, turn) in self.queues.end_iteration(self.now) {
            waiter.send(Ok(Response::Turn(turn)));
        }
        let ended = self.waiting.extract_if(.., |(_, receiver)| receiver.has_message());
        ended.map(|(number, _)| number).collect()
    }

    fn apply(&mut self, sample: Sample<'_>, outcome: AttemptOutcome) -> Vec<u64> {
        let mut payload = sample.encode().payload;
        let origin = Origin {
            node: NodeId::new(1),
            incarnation: Incarnation::new(1),
            boot: BootId::new(1),
            sequence: 1,
            watermark: 1,
        };
        set_origin(&mut payload, &origin);
        self.iterate(Some(vec![TransactAttempt {
            data: payload.freeze(),
            outcome,
            format: Format::SECOND,
        }]))
    }

    fn wait(&mut self, sample: Sample<'_>) -> Vec<u64> {
        let (submission, receiver) = Submission::new(read::Barrier, SECOND);
        let name = (bytes(sample.client), sample.number);
        self.queues.add_waiter(self.now, &name, submission.response);
        self.waiting.push((sample.number, receiver));
        self.pass(Duration::ZERO)
    }

    fn lose(&mut self, sample: Sample<'_>) -> Vec<u64> {
        [self.apply(sample, LOST), self.wait(sample)].concat()
    }

    fn pass(&mut self, span: Duration) -> Vec<u64> {
        self.now = self.now.after(span);
        self.iterate(Some(Vec::new()))
    }

    fn holds_back(&mut self, sample: Sample<'_>) -> bool {
        let mut command = sample.encode();
        self.queues.on_write(self.now, 0, &mut command);
        command.payload != sample.encode().payload
    }

    /// Lets a write of this member take `span`.
    fn time_write(&mut self, span: Duration, is_applied: bool) {
        self.queues.pacing.on_proposal(self.now, 0);
        self.now = self.now.after(span);
        self.queues.pacing.on_response(self.now, 0, is_applied);
    }

    /// Lets a fast call of another member queue for `k` and commit.
    fn outpace(&mut self) {
        self.apply(writer(99, &["k"]), LOST);
        self.apply(writer(99, &["k"]), COMMITTED);
    }

    fn ask(&mut self, number: u64) -> Turn {
        self.queues.pacing.ask(self.now, &(Bytes::new(), number))
    }
}

/// TXN-25
#[test]
fn readers_share_a_turn_and_writers_do_not() {
    let mut member = Member::new();
    assert_eq!(member.lose(writer(1, &["k"])), [1]);
    for sample in [reader(2, &["k"]), reader(3, &["k"]), writer(4, &["k"]), reader(5, &["k"])] {
        assert!(member.lose(sample).is_empty());
    }
    assert_eq!(member.apply(writer(1, &["k"]), COMMITTED), [2, 3]);
    assert!(member.apply(reader(3, &["k"]), COMMITTED).is_empty());
    assert_eq!(member.apply(reader(2, &["k"]), AttemptOutcome::Other), [4]);
    assert_eq!(member.apply(writer(4, &[]), COMMITTED), [5]);
    assert!(member.holds_back(writer(6, &["k"])) && !member.holds_back(reader(6, &["k"])));
}

/// TXN-25
#[test]
fn only_a_new_call_that_can_wait_is_held_back() {
    let mut member = Member::new();
    member.lose(writer(1, &["k"]));
    member.lose(writer(2, &["k"]));
    assert!(member.holds_back(writer(3, &["a", "k"])));
    assert!(!member.holds_back(writer(3, &["a"])));
    assert!(!member.holds_back(writer(2, &["k"])));
    assert!(!member.holds_back(Sample { keys: QueuedKeys::None, ..writer(3, &["k"]) }));
}

/// TXN-30: Each of the newest calls is dropped too, which must not postpone the oldest one.
#[test]
fn the_oldest_call_follows_a_bounded_number_of_the_newest() {
    let dropped = |number| Sample { keys: QueuedKeys::None, ..writer(number, &[]) };
    let mut member = Member::new();
    for number in 1..=30 {
        member.lose(writer(number, &["k"]));
    }
    // A call that had no turn has cost the others nothing.
    assert_eq!(member.apply(dropped(2), COMMITTED), [2]);
    assert_eq!(member.apply(writer(1, &["k"]), COMMITTED), [3]);
    let mut holder = 3;
    for newest in (1..=30).rev().take(NEWEST_TURNS as usize) {
        assert_eq!(member.apply(dropped(holder), COMMITTED), [newest]);
        holder = newest;
    }
    assert_eq!(member.apply(dropped(holder), COMMITTED), [4]);
    assert_eq!(member.apply(writer(4, &["k"]), COMMITTED), [5]);
}

/// TXN-30: Call 2 is the oldest one of `a`, but waits for `b`.
#[test]
fn the_drop_of_a_blocked_call_changes_no_order() {
    let mut member = Member::new();
    member.lose(writer(1, &["b"]));
    for number in 2..=4 {
        member.lose(writer(number, &["a", "b"]));
    }
    let dropped = Sample { keys: QueuedKeys::None, ..writer(2, &[]) };
    assert_eq!(member.apply(dropped, COMMITTED), [2]);
    assert_eq!(member.apply(writer(1, &["b"]), COMMITTED), [3]);
}

/// TXN-31
#[test]
fn a_member_at_an_ordinary_distance_is_not_paced() {
    for (millis, is_paced) in [(80, false), (105, false), (200, false), (201, true)] {
        let mut member = Member::new();
        member.time_write(Duration::from_millis(millis), true);
        member.outpace();
        assert!(!member.holds_back(writer(1, &["k"])));
        assert_eq!(member.holds_back(writer(2, &["k"])), is_paced, "{millis} ms");
    }
}

/// TXN-31: Call 3 is dropped, and the process of call 4 crashes.
#[test]
fn deferred_calls_queue_in_the_order_of_their_arrival() {
    let mut member = Member::new();
    member.time_write(SECOND, true);
    member.outpace();
    for number in 1..=6 {
        assert_eq!(member.holds_back(writer(number, &["k"])), number > 1);
    }
    member.apply(Sample { keys: QueuedKeys::None, ..writer(3, &[]) }, COMMITTED);
    let mut waiting = vec![6, 5, 2];
    let mut turns = Vec::new();
    for second in 1..=48 {
        member.pass(SECOND);
        member.outpace();
        for number in waiting.clone() {
            if member.ask(number) != Turn::Waiting {
                assert!(!member.holds_back(writer(number, &["k"])));
                waiting.retain(|other| *other != number);
                turns.push((second, number));
            }
        }
    }
    assert_eq!(turns, [(16, 2), (32, 5), (48, 6)]);
}

/// TXN-31
#[test]
fn deferred_calls_continue_if_the_key_is_quiet_or_the_member_recovers() {
    for has_recovered in [false, true] {
        let mut member = Member::new();
        member.time_write(SECOND, true);
        member.outpace();
        assert!(!member.holds_back(writer(1, &["k"])) && member.holds_back(writer(2, &["k"])));
        assert_eq!(member.ask(2), Turn::Waiting);
        if has_recovered {
            member.queues.pacing.on_response(member.now, 0, true);
        } else {
            member.pass(SECOND * 7);
        }
        assert_eq!(member.ask(2), Turn::Granted);
    }
}

/// TXN-26
#[test]
fn a_write_in_an_outage_extends_a_turn_only_within_a_bound() {
    for (is_applied, extension) in [(false, Duration::ZERO), (true, SECOND * 3)] {
        let mut member = Member::new();
        member.time_write(SECOND * 60, is_applied);
        member.lose(writer(1, &["k"]));
        assert_eq!(member.queues.wake_at(), Some(member.now.after(SECOND / 4 + extension)));
    }
}

/// TXN-27
#[test]
fn a_call_that_loses_in_its_turn_stays_only_if_it_was_overtaken() {
    for is_overtaken in [false, true] {
        let mut member = Member::new();
        member.lose(writer(1, &["k"]));
        member.lose(writer(2, &["k"]));
        if is_overtaken {
            member.apply(writer(3, &["k"]), COMMITTED);
        }
        assert_eq!(member.apply(writer(1, &["k"]), LOST).is_empty(), is_overtaken);
    }
}

/// TXN-26
#[test]
fn each_turn_has_its_own_time_and_an_overdue_turn_ends_only_its_queue() {
    let mut member = Member::new();
    member.lose(Sample { duration: Duration::MAX, ..writer(1, &["slow"]) });
    member.lose(writer(2, &["k"]));
    member.lose(writer(3, &["k", "slow"]));
    member.lose(writer(4, &["k"]));
    member.pass(SECOND / 5);
    member.apply(writer(2, &[]), COMMITTED);
    assert!(member.pass(SECOND / 5).is_empty());
    assert_eq!(member.pass(SECOND / 20), [4]);
    assert_eq!(member.queues.wake_at(), Some(Instant::default().after(SECOND * 3)));
    assert_eq!(member.pass(SECOND * 3), [3]);
    assert_eq!((member.queues.bytes, member.queues.wake_at()), (0, None));
}

/// TXN-26
#[test]
fn a_snapshot_ends_all_queues() {
    let mut member = Member::new();
    member.lose(writer(1, &["k"]));
    member.lose(writer(2, &["k"]));
    assert_eq!(member.iterate(None), [2]);
    assert!(!member.holds_back(writer(3, &["k"])));
}

/// TXN-29
#[test]
fn a_client_cannot_name_the_call_of_another() {
    let mut member = Member::new();
    member.lose(Sample { client: "app", ..writer(1, &["k"]) });
    member.lose(writer(2, &["k"]));
    assert!(member.apply(Sample { client: "guest", ..writer(1, &[]) }, COMMITTED).is_empty());
    assert_eq!(member.wait(Sample { client: "guest", ..writer(2, &[]) }).len(), 1);
    assert_eq!(member.apply(Sample { client: "app", ..writer(1, &[]) }, COMMITTED), [2]);
}

/// TXN-29
#[test]
fn the_queues_are_bounded_and_a_client_leaves_room_for_others() {
    let mut member = Member::new();
    let key = "k".repeat(MAX_CLIENT_BYTES / 4);
    let keys = [key.as_str()];
    for (client, limit) in [("guest", MAX_CLIENT_BYTES), ("", MAX_QUEUED_BYTES)] {
        for number in 0..20 {
            member.apply(Sample { client, ..writer(number, &keys) }, LOST);
        }
        assert!((limit - 2 * key.len()..=limit).contains(&member.queues.bytes), "{client}");
        // An attempt that cannot enter the queue would lose forever.
        assert!(!member.holds_back(Sample { client, ..writer(20, &keys) }));
    }
    member.pass(SECOND);
    let KeyQueues { calls, tickets, queues, client_bytes, .. } = &member.queues;
    assert_eq!(calls.len() + tickets.len() + queues.len() + client_bytes.len(), 0);
}
