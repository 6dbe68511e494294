mod cancelled;

use futures_executor::block_on;
use proptest::prelude::*;
use std::time::Duration;

use super::{PriorityQueue, Queue, QueueItem};
use crate::api::tests::fake::stepping::{all_keys, open_session, poll_once, responding_node};
use crate::api::tests::fake::{FakeMode, FakeResponse};
use crate::error::ErrorKind;
use crate::ids::Revision;
use crate::state_machine::queue::{ItemName, MAX_EXAMINED, claim_key, item_range};
use crate::test_effort::proptest_cases;
use crate::{Op, Session};

fn enqueue(queue: &Queue, value: &'static str) -> Revision {
    block_on(queue.enqueue(value)).unwrap().revision
}

fn try_next(queue: &Queue) -> Option<QueueItem> {
    block_on(queue.try_dequeue()).unwrap()
}

fn try_value(queue: &Queue) -> Option<String> {
    try_next(queue).map(|item| String::from_utf8(item.value.to_vec()).unwrap())
}

/// REC-40
#[test]
fn items_are_dequeued_in_order() {
    let (_, store) = responding_node();
    let queue = store.queue("q");
    let revisions = ["a", "b", "c"].map(|value| enqueue(&queue, value));
    assert!(revisions.is_sorted());
    assert_eq!(format!("{:020}", revisions[0]).len(), 20);
    for (revision, value) in revisions.into_iter().zip(["a", "b", "c"]) {
        let item = try_next(&queue).unwrap();
        assert_eq!(
            (item.revision, item.priority, &item.value[..]),
            (revision, 0, value.as_bytes())
        );
    }
    assert_eq!(try_next(&queue), None);
    assert!(all_keys(&store).is_empty());
}

/// REC-40
#[test]
fn an_empty_name_is_rejected() {
    let (_, store) = responding_node();
    let (queue, session) = (store.queue(""), open_session(&store));
    assert!(block_on(queue.enqueue("a")).unwrap_err().is_invalid());
    assert!(block_on(store.priority_queue("").enqueue(1, "a")).unwrap_err().is_invalid());
    assert!(block_on(queue.dequeue()).unwrap_err().is_invalid());
    assert!(block_on(queue.try_claim(&session)).unwrap_err().is_invalid());
}

/// REC-40: Another consumer claims the item between the read and the write of a dequeue.
#[test]
fn a_late_dequeue_skips_a_claimed_item() {
    let (node, store) = responding_node();
    let (session, queue) = (open_session(&store), store.queue("q"));
    enqueue(&queue, "a");
    node.take_log();
    node.set_mode(FakeMode::Hold);
    let mut late = queue.try_dequeue();
    assert!(poll_once(&mut late).is_none());
    for _ in 0..3 {
        if node.take_log().iter().any(|line| line.starts_with("write")) {
            break;
        }
        node.respond();
        assert!(poll_once(&mut late).is_none());
    }
    let taking = node.take_held();
    assert_eq!(taking.len(), 1, "its write is pending");
    node.set_mode(FakeMode::RespondAtOnce);
    let claimed = block_on(store.queue("q").claim(&session)).unwrap();
    node.hold(taking);
    node.respond();
    assert_eq!(poll_once(&mut late).unwrap().unwrap(), None);
    assert!(!claimed.is_lost());
    block_on(claimed.ack()).unwrap();
}

/// `REC-40`: in etcd, a queue named "q" also contains the items of "q2".
#[test]
fn names_that_begin_alike_are_different_queues() {
    let (_, store) = responding_node();
    for name in ["q2", "q/r", "q/p00000", "q/p00000-0000000000000001"] {
        enqueue(&store.queue(name), "other");
    }
    assert_eq!(try_next(&store.queue("q")), None);
    assert_eq!(try_value(&store.queue("q/r")).as_deref(), Some("other"));
    // Both kinds of handles use the same queue.
    block_on(store.priority_queue("q").enqueue(5, "urgent")).unwrap();
    enqueue(&store.queue("q"), "more urgent");
    assert_eq!(try_value(&store.queue("q")).as_deref(), Some("more urgent"));
    assert_eq!(try_next(&store.queue("q")).unwrap().priority, 5);
}

/// REC-40
#[test]
fn waiting_consumers_receive_new_items_in_order() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    let (mut first, mut second) = (queue.dequeue(), queue.clone().dequeue());
    assert!(poll_once(&mut first).is_none() && poll_once(&mut second).is_none());
    enqueue(&queue, "a");
    node.notify_watchers(crate::time::Instant::default());
    assert!(poll_once(&mut second).is_none(), "the first consumer is served first");
    assert_eq!(&poll_once(&mut first).unwrap().unwrap().value[..], b"a");
    assert!(poll_once(&mut second).is_none());
    enqueue(&queue, "b");
    node.notify_watchers(crate::time::Instant::default());
    assert_eq!(&poll_once(&mut second).unwrap().unwrap().value[..], b"b");
    assert!(poll_once(&mut second).unwrap().unwrap_err().is_invalid());
}

/// REC-40: If many consumers share a handle, only one of them sends a request for a new item.
#[test]
fn a_new_item_causes_one_write() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    let mut waiting: Vec<_> = (0..16).map(|_| queue.dequeue()).collect();
    assert!(waiting.iter_mut().all(|it| poll_once(it).is_none()));
    enqueue(&queue, "a");
    node.notify_watchers(crate::time::Instant::default());
    node.take_log();
    let got = waiting.iter_mut().filter_map(poll_once).count();
    let writes = node.take_log().iter().filter(|line| line.starts_with("write")).count();
    assert_eq!((got, writes), (1, 1));
}

/// REC-40: The item that was read is gone when the write is applied. The write then takes the next
/// one.
#[test]
fn a_late_dequeue_takes_the_next_item() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    for value in ["a", "b", "c"] {
        enqueue(&queue, value);
    }
    node.set_mode(FakeMode::Hold);
    let mut slow = queue.dequeue();
    assert!(poll_once(&mut slow).is_none());
    let asked = node.take_held();
    node.set_mode(FakeMode::RespondAtOnce);
    assert_eq!(try_value(&store.queue("q")).as_deref(), Some("a"));
    node.hold(asked);
    node.respond();
    assert_eq!(&poll_once(&mut slow).unwrap().unwrap().value[..], b"b");
}

/// REC-40: Consumers that share a handle take different items at the same time.
#[test]
fn the_first_remaining_items_are_taken() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    for value in ["a", "b", "c"] {
        enqueue(&queue, value);
    }
    node.set_mode(FakeMode::Hold);
    let (mut slow, mut slower) = (queue.dequeue(), queue.dequeue());
    assert!(poll_once(&mut slow).is_none() && poll_once(&mut slower).is_none());
    let asked = node.take_held();
    assert_eq!(asked.len(), 2, "there is an item for each consumer");
    node.set_mode(FakeMode::RespondAtOnce);
    assert_eq!(try_value(&store.queue("q")).as_deref(), Some("a"));
    node.take_log();
    node.hold(asked);
    node.respond();
    assert_eq!(&poll_once(&mut slow).unwrap().unwrap().value[..], b"b");
    assert_eq!(&poll_once(&mut slower).unwrap().unwrap().value[..], b"c");
    assert!(node.take_log().iter().all(|line| line == "event loop"));
}

/// REC-40
#[test]
fn a_dequeue_that_times_out_takes_nothing() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    let mut waiting = queue.dequeue().timeout(Duration::from_secs(1));
    assert!(poll_once(&mut waiting).is_none());
    node.advance_clock(Duration::from_secs(1));
    assert!(poll_once(&mut waiting).unwrap().unwrap_err().is_timeout());
    enqueue(&queue, "a");
    assert_eq!(try_value(&queue).as_deref(), Some("a"));
}

/// A consumer is dropped while it dequeues. The next consumer receives the item.
#[test]
fn a_dropped_dequeue_loses_no_item() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    for value in ["a", "b"] {
        enqueue(&queue, value);
    }
    drop(queue.dequeue());
    node.set_mode(FakeMode::Hold);
    let mut gone = queue.dequeue();
    assert!(poll_once(&mut gone).is_none());
    drop(gone);
    node.respond();
    node.set_mode(FakeMode::RespondAtOnce);
    assert_eq!(all_keys(&store).len(), 1, "one item was deleted");
    assert_eq!(&block_on(queue.dequeue()).unwrap().value[..], b"a");
    assert_eq!(&block_on(queue.dequeue()).unwrap().value[..], b"b");
    // A consumer that was woken but not polled before it is dropped does not block the others.
    let (mut first, mut second) = (queue.dequeue(), queue.dequeue());
    assert!(poll_once(&mut first).is_none() && poll_once(&mut second).is_none());
    enqueue(&queue, "c");
    node.notify_watchers(crate::time::Instant::default());
    drop(first);
    assert_eq!(&poll_once(&mut second).unwrap().unwrap().value[..], b"c");
}

#[test]
fn an_error_reports_whether_the_outcome_is_unknown() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    enqueue(&queue, "a");
    node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
    let error = block_on(queue.dequeue()).unwrap_err();
    assert!(error.is_timeout(), "{error}");
    node.set_response(FakeResponse::Dropped);
    assert!(block_on(queue.dequeue()).unwrap_err().is_unknown());
    assert!(block_on(queue.enqueue("b")).unwrap_err().is_unknown());
    node.set_response(FakeResponse::Normal);
    assert_eq!(try_value(&queue).as_deref(), Some("a"));
}

#[test]
fn an_empty_queue_is_confirmed_by_a_linearizable_read() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    assert_eq!(try_next(&queue), None);
    assert_eq!(node.take_log(), ["read, 5s, Async"]);
    enqueue(&queue, "a");
    node.take_log();
    assert!(try_next(&queue).is_some());
    assert_eq!(node.take_log(), ["write, 5s, Async"]);
}

/// REC-41
#[test]
fn the_smallest_priority_number_comes_first() {
    let (node, store) = responding_node();
    let queue = store.priority_queue("q");
    for (priority, value) in [(7, "c"), (0, "a"), (u16::MAX, "e"), (7, "d"), (1, "b")] {
        block_on(queue.enqueue(priority, value)).unwrap();
    }
    for (priority, value) in [(0, "a"), (1, "b"), (7, "c"), (7, "d"), (u16::MAX, "e")] {
        let item = block_on(queue.dequeue()).unwrap();
        assert_eq!((item.priority, &item.value[..]), (priority, value.as_bytes()));
    }
    // Unlike in etcd, a waiting consumer receives the most urgent item, not the first to arrive.
    let mut waiting = queue.dequeue();
    assert!(poll_once(&mut waiting).is_none());
    block_on(queue.enqueue(9, "late")).unwrap();
    block_on(queue.enqueue(3, "soon")).unwrap();
    node.notify_watchers(crate::time::Instant::default());
    assert_eq!(poll_once(&mut waiting).unwrap().unwrap().priority, 3);
}

/// REC-41
#[test]
fn a_more_urgent_item_is_taken_first() {
    let (node, store) = responding_node();
    let queue = store.priority_queue("q");
    block_on(queue.enqueue(5, "b")).unwrap();
    node.set_mode(FakeMode::Hold);
    let mut slow = queue.dequeue();
    assert!(poll_once(&mut slow).is_none());
    let asked = node.take_held();
    node.set_mode(FakeMode::RespondAtOnce);
    block_on(queue.enqueue(4, "a")).unwrap();
    node.hold(asked);
    node.respond();
    assert_eq!(poll_once(&mut slow).unwrap().unwrap().priority, 4);
}

/// REC-42
#[test]
fn items_are_deleted_with_their_lease() {
    let (_, store) = responding_node();
    let queue = store.queue("q");
    let session = open_session(&store);
    block_on(queue.enqueue("leased").session(&session)).unwrap();
    enqueue(&queue, "kept");
    block_on(session.close()).unwrap();
    assert_eq!(try_value(&queue).as_deref(), Some("kept"));
    let gone = block_on(queue.enqueue("x").lease(crate::LeaseId::new(99))).unwrap_err();
    assert!(gone.is_lease_not_found() && !gone.is_unknown(), "{gone}");
}

#[test]
fn a_claimed_item_is_exclusive_until_its_release() {
    let (_, store) = responding_node();
    let queue = store.queue("q");
    for value in ["a", "b"] {
        enqueue(&queue, value);
    }
    let (mine, other) = (open_session(&store), open_session(&store));
    let claimed = block_on(queue.claim(&mine)).unwrap();
    assert_eq!((&claimed.value()[..], claimed.is_lost()), (&b"a"[..], false));
    assert_eq!(claimed.token(), Revision::new(4));
    assert_eq!(try_value(&queue).as_deref(), Some("b"));
    assert!(block_on(queue.try_claim(&other)).unwrap().is_none());
    block_on(claimed.release()).unwrap();
    // The released item is delivered again, and the new claim has a greater token.
    let claimed = block_on(queue.try_claim(&other)).unwrap().unwrap();
    assert!(claimed.token() > Revision::new(4));
    drop(claimed);
    let claimed = block_on(queue.claim(&other)).unwrap();
    let done = block_on(claimed.ack().then(Op::put("done", "a"))).unwrap();
    assert_eq!(done.put(0).unwrap().header.revision, done.header.revision);
    assert_eq!(all_keys(&store), ["done"]);
}

#[test]
fn a_claim_ends_with_its_session_and_its_ack_fails() {
    let (_, store) = responding_node();
    let queue = store.queue("q");
    enqueue(&queue, "a");
    let (mine, other) = (open_session(&store), open_session(&store));
    let claimed = block_on(queue.claim(&mine)).unwrap();
    block_on(mine.close()).unwrap();
    assert!(claimed.is_lost());
    let again = block_on(queue.try_claim(&other)).unwrap().unwrap();
    assert_eq!(again.item(), claimed.item());
    let late = block_on(claimed.ack().then(Op::put("done", "twice"))).unwrap_err();
    assert!(late.is_lost() && !late.is_unknown(), "{late}");
    block_on(again.ack()).unwrap();
    assert!(all_keys(&store).is_empty());
    // A claim with a session that has ended fails, even while it waits for an item.
    let over = open_session(&store);
    let mut waiting = queue.claim(&over);
    assert!(poll_once(&mut waiting).is_none());
    block_on(over.close()).unwrap();
    assert!(poll_once(&mut waiting).unwrap().unwrap_err().is_lost());
}

/// HLP-1
#[test]
fn a_scoped_queue_is_within_its_prefix() {
    let (_, store) = responding_node();
    let (scoped, session) = (store.scoped("s/"), open_session(&store));
    enqueue(&scoped.queue("q"), "mine");
    assert_eq!(try_next(&store.queue("q")), None);
    assert!(all_keys(&store)[0].starts_with("s/q/"));
    let claimed = block_on(scoped.queue("q").claim(&session)).unwrap();
    assert!(all_keys(&store).iter().any(|key| key.starts_with("s/q/~")));
    drop(claimed);
    assert_eq!(try_value(&store.queue("s/q")).as_deref(), Some("mine"));
}

#[test]
fn only_items_have_a_priority() {
    let item_priority = |queue, key| ItemName::parse(queue, key).map(|name| name.priority);
    let second = ItemName::parse(b"q/", b"q/p00005-00000000000000a7-001f");
    assert_eq!(second, Some(ItemName { priority: 5, revision: Revision::new(0xa7), index: 0x1f }));
    let item = b"q/p00005-00000000000000a7";
    let claim = claim_key(b"q/", item);
    assert_eq!((item_priority(b"q/", item), claim), (Some(5), "q/~p00005-00000000000000a7".into()));
    assert!(item_range(b"q/").contains(item));
    let others: [&[u8]; 7] = [
        b"q/p00005-00000000000000a7-1",
        b"q/p00005-00000000000000a7-0001/p00000-0000000000000001",
        b"q/~p00005-00000000000000a7",
        b"q/p00005-00000000000000a",
        b"q/p00005-00000000000000aG",
        b"q/p99999-00000000000000a7",
        b"p/p00005-00000000000000a7",
    ];
    for other in others {
        assert_eq!(item_priority(b"q/", other), None, "{}", other.escape_ascii());
    }
}

/// REC-40: The state machine examines a limited number of claimed items. It then continues at the
/// item that the member of the consumer has found.
#[test]
fn items_after_many_claimed_ones_are_found() {
    let (node, store) = responding_node();
    let (session, queue) = (open_session(&store), store.queue("q"));
    for _ in 0..MAX_EXAMINED + 3 {
        enqueue(&queue, "a");
    }
    let mut claimed: Vec<_> =
        (0..=MAX_EXAMINED).map(|_| block_on(queue.claim(&session)).unwrap()).collect();
    assert!(claimed.is_sorted_by_key(|claimed| claimed.item().revision));
    let last = claimed.last().unwrap().item().revision;
    assert_eq!(try_next(&queue).unwrap().revision, last.next());
    // Another consumer takes the last item meanwhile. The first request then finds nothing.
    node.set_mode(FakeMode::Hold);
    let mut late = queue.try_dequeue();
    assert!(poll_once(&mut late).is_none());
    let held = node.take_held();
    node.set_mode(FakeMode::RespondAtOnce);
    assert!(try_next(&store.queue("q")).is_some());
    node.hold(held);
    node.respond();
    assert_eq!(poll_once(&mut late).unwrap().unwrap(), None);
    // An item whose claim ends is available again.
    let first = claimed.remove(0);
    let revision = first.item().revision;
    block_on(first.release()).unwrap();
    assert_eq!(try_next(&queue).unwrap().revision, revision);
}

#[test]
fn queues_are_send_and_static() {
    fn shared<T: Send + Sync + 'static>(_: &T) {}
    fn movable<T: Send + 'static>(_: &T) {}
    let (_, store) = responding_node();
    let (queue, session) = (store.queue("q"), open_session(&store));
    shared(&queue);
    movable(&queue.dequeue());
    movable(&queue.try_claim(&session));
    movable(&queue.enqueue("a"));
    enqueue(&queue, "a");
    let claimed = block_on(queue.claim(&session)).unwrap();
    shared(&claimed);
    movable(&claimed.ack());
    assert!(format!("{queue:?} {:?}", queue.dequeue()).contains("q/"));
}

/// One step of a randomized test.
#[derive(Clone, Debug)]
enum QueueTestStep {
    Enqueue { priority: u16, value: u8 },
    Dequeue,
    Claim,
    Release(usize),
    Ack(usize),
}

fn steps() -> impl Strategy<Value = Vec<QueueTestStep>> {
    let step = prop_oneof![
        6 => (0..3_u16, any::<u8>())
            .prop_map(|(priority, value)| QueueTestStep::Enqueue { priority, value }),
        3 => Just(QueueTestStep::Dequeue),
        2 => Just(QueueTestStep::Claim),
        1 => (0..4_usize).prop_map(QueueTestStep::Release),
        1 => (0..4_usize).prop_map(QueueTestStep::Ack),
    ];
    prop::collection::vec(step, 0..60)
}

/// A queue with or without priorities. Both kinds run the same steps in the randomized tests.
enum AnyQueue {
    Plain(Queue),
    Priority(PriorityQueue),
}

impl AnyQueue {
    fn enqueue(&self, priority: u16, value: u8) -> Revision {
        let enqueue = match self {
            Self::Plain(queue) => queue.enqueue(vec![value]),
            Self::Priority(queue) => queue.enqueue(priority, vec![value]),
        };
        block_on(enqueue).unwrap().revision
    }

    fn dequeue(&self) -> Option<QueueItem> {
        let dequeue = match self {
            Self::Plain(queue) => queue.try_dequeue(),
            Self::Priority(queue) => queue.try_dequeue(),
        };
        block_on(dequeue).unwrap()
    }

    fn claim(&self, session: &Session) -> Option<super::ClaimedItem> {
        let claim = match self {
            Self::Plain(queue) => queue.try_claim(session),
            Self::Priority(queue) => queue.try_claim(session),
        };
        block_on(claim).unwrap()
    }
}

/// Compares a queue with a reference model, which is a sorted list.
fn compare_with_model(has_priorities: bool, steps: Vec<QueueTestStep>) {
    let (_, store) = responding_node();
    let session = open_session(&store);
    let queue = if has_priorities {
        AnyQueue::Priority(store.priority_queue("q"))
    } else {
        AnyQueue::Plain(store.queue("q"))
    };
    let mut model: Vec<(u16, Revision, u8)> = Vec::new();
    let mut claimed: Vec<super::ClaimedItem> = Vec::new();
    let shown = |item: &QueueItem| (item.priority, item.revision, item.value[0]);
    for step in steps {
        model.sort_unstable();
        match step {
            QueueTestStep::Enqueue { priority, value } => {
                let priority = if has_priorities { priority } else { 0 };
                model.push((priority, queue.enqueue(priority, value), value));
            }
            QueueTestStep::Dequeue => {
                let expected = (!model.is_empty()).then(|| model.remove(0));
                assert_eq!(queue.dequeue().as_ref().map(shown), expected);
            }
            QueueTestStep::Claim => {
                let expected = (!model.is_empty()).then(|| model.remove(0));
                let got = queue.claim(&session);
                assert_eq!(got.as_ref().map(|it| shown(it.item())), expected);
                claimed.extend(got);
            }
            QueueTestStep::Release(at) if at < claimed.len() => {
                let claimed = claimed.remove(at);
                model.push(shown(claimed.item()));
                block_on(claimed.release()).unwrap();
            }
            QueueTestStep::Ack(at) if at < claimed.len() => {
                block_on(claimed.remove(at).ack()).unwrap();
            }
            QueueTestStep::Release(_) | QueueTestStep::Ack(_) => {}
        }
    }
    model.sort_unstable();
    model.extend(claimed.iter().map(|it| shown(it.item())));
    drop(claimed);
    model.sort_unstable();
    let rest: Vec<_> = std::iter::from_fn(|| queue.dequeue().as_ref().map(shown)).collect();
    assert_eq!(rest, model);
    assert!(all_keys(&store).is_empty());
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// REC-40
    #[test]
    fn a_queue_matches_the_reference_model(steps in steps()) {
        compare_with_model(false, steps);
    }

    /// REC-41
    #[test]
    fn a_priority_queue_matches_the_reference_model(steps in steps()) {
        compare_with_model(true, steps);
    }
}
