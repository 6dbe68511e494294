//! Every kind of error against every loop.

use std::cell::Cell;
use std::fmt::Display;
use std::future::{pending, poll_fn};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;

use super::{AnyCall, any};
use crate::api::tests::fake::stepping::{
    all_keys, notify_and_poll, open_session, poll_once, responding_node,
};
use crate::api::tests::fake::{FakeMode, FakeNode, FakeResponse};
use crate::base::alarm::{Alarm, AlarmKind};
use crate::base::codec::{ByteReader, Encode};
use crate::base::time::Instant;
use crate::coordination::{GroupValue, HolderOptions, Observed, OnFailure, RoleHandle, RoleLoop};
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{Backend, Scheduler, WriteRequest};
use crate::{KeyRange, Store};

/// The kinds that end a loop, by name.
const ENDING: &str = "Closed Halted Refused Invalid TooLarge Config DuplicateKey PermissionDenied";

/// The kinds after which a loop continues. A new kind must be added to one of these two lists.
const PASSING: &str = "Compacted FutureRevision LeaseNotFound LeaseExists KeyNotFound Conflict \
    Lost NoSpace Overloaded Timeout Unavailable MemberNotFound MemberExists ClusterExists NoQuorum \
    Removed DataLost Locked Foreign UnsupportedFormat Corrupt Undecodable Io";

/// Longer than the first few pauses of a loop, and much shorter than the TTL of its session.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns every kind that has an encoding, with whether it must end a loop.
fn all_kinds() -> impl Iterator<Item = (ErrorKind, bool)> {
    let decode = |tag| ErrorKind::decode_from(&mut ByteReader::new(Bytes::from(vec![tag, 1])), "");
    (1..0x80).filter_map(move |tag| decode(tag).ok()).map(|kind| {
        let text = format!("{kind:?}");
        let name = text.split('(').next().unwrap();
        let is_in = |list: &str| list.split(' ').any(|listed| listed == name);
        assert_ne!(is_in(ENDING), is_in(PASSING), "decide whether {name} ends loops");
        (kind, is_in(ENDING))
    })
}

struct RunningLoop {
    future: AnyCall,
    handle: RoleHandle,
}

fn role<F: Future<Output = Result<T>> + 'static, T: 'static, O: 'static>(
    role: RoleLoop<F, O>,
) -> RunningLoop {
    RunningLoop { handle: role.handle(), future: any(role) }
}

fn worker(store: &Store) -> RunningLoop {
    role(store.queue("q").work(async |_| Ok::<_, Error>(())))
}

fn shards(store: &Store) -> RunningLoop {
    role(store.shards("s", 2).run("one", async |_| pending::<Result<()>>().await))
}

type StartLoop = fn(&Store) -> RunningLoop;

const LOOPS: [(&str, StartLoop); 6] = [
    ("lead", |store| role(store.election("e").lead("", async |_| pending::<Result<()>>().await))),
    ("hold", |store| role(store.lock("l").hold(async |_| pending::<Result<()>>().await))),
    ("join", |store| role(store.group("g").join("one", ""))),
    ("work", worker),
    ("shards", shards),
    ("schedules", |store| {
        let runner = store.schedules().run([]);
        RunningLoop { handle: runner.handle(), future: any(runner) }
    }),
];

/// Polls a loop until it can only wait for time to pass. Returns its result, if it has ended.
fn settle<F: Future + Unpin>(node: &FakeNode, future: &mut F) -> Option<F::Output> {
    (0..10).find_map(|_| notify_and_poll(node, future))
}

/// Fails all requests with `kind`, and checks that the loop either ends, or reports and recovers.
fn check_loop(node: &FakeNode, name: &str, running: &mut RunningLoop, kind: ErrorKind, ends: bool) {
    let RunningLoop { future, handle } = running;
    node.set_response(FakeResponse::Fail(kind));
    // A runner without schedules only reads.
    *node.read_failure.lock() = (name == "schedules").then_some(kind);
    let end = settle(node, future).map(|result| result.unwrap_err().kind());
    assert_eq!(end, ends.then_some(kind), "{name}, {kind:?}");
    let status = handle.status();
    assert_eq!(status.has_ended, ends, "{name}, {kind:?}");
    node.set_response(FakeResponse::Normal);
    *node.read_failure.lock() = None;
    if ends {
        return;
    }
    assert!(status.errors == 1 && status.obstacle.is_some(), "{name}, {kind:?}: {status:?}");

    node.clean_up();
    node.advance_clock(PAUSE);
    assert!(settle(node, future).is_none(), "{name}, {kind:?}");
    let status = handle.status();
    assert_eq!(status.obstacle, None, "{name}, {kind:?}");
    assert_eq!(status.is_held, name != "schedules", "{name}, {kind:?}");
}

/// REC-70
#[test]
fn only_the_listed_kinds_end_a_loop_at_its_start() {
    for (name, start) in LOOPS {
        for (kind, ends) in all_kinds() {
            let (node, store) = responding_node();
            let mut running = start(&store);
            check_loop(&node, name, &mut running, kind, ends);
            if !ends {
                running.handle.stop();
                let stopped = settle(&node, &mut running.future).or_else(|| {
                    node.advance_clock(PAUSE * 5);
                    settle(&node, &mut running.future)
                });
                stopped.unwrap().unwrap();
            }
        }
    }
}

/// REC-70
#[test]
fn only_the_listed_kinds_end_a_worker_that_claims() {
    for (kind, ends) in all_kinds() {
        let (node, store) = responding_node();
        let mut running = worker(&store);
        assert!(settle(&node, &mut running.future).is_none());
        store.queue("q").enqueue("").wait().unwrap();
        check_loop(&node, "work", &mut running, kind, ends);
        assert_eq!(store.queue("q").counts().wait().unwrap().len(), u64::from(ends));

        let (node, store) = responding_node();
        let mut running = shards(&store);
        assert!(settle(&node, &mut running.future).is_none());
        store.delete(KeyRange::prefix(&b"\xffquorate/shards/s/owners/"[..])).wait().unwrap();
        check_loop(&node, "shards", &mut running, kind, ends);
        assert_eq!(store.shards("s", 2).owner(0).wait().unwrap().is_none(), ends);
    }
}

/// Starts a loop that reads. It completes when it has seen the writes of `write_for_readers`.
type StartReader = fn(Store) -> AnyCall;

const READERS: [(&str, StartReader); 4] = [
    ("cache", |store| {
        any(async move {
            let cache = store.cache("k").await?;
            cache.changed(cache.revision()?).await
        })
    }),
    ("observer", |store| {
        any(async move {
            let mut observer = store.election("e").observe().await?;
            while !matches!(observer.next().await.unwrap()?, Observed::Elected(_)) {}
            Ok(())
        })
    }),
    ("group", |store| {
        any(async move {
            let mut watcher = store.group("g").watch().await?;
            while watcher.next().await.unwrap()?.is_empty() {}
            Ok(())
        })
    }),
    ("owners", |store| {
        any(async move {
            let mut watcher = store.shards("s", 2).watch().await?;
            while watcher.next().await.unwrap()?[0].is_none() {}
            Ok(())
        })
    }),
];

fn write_for_readers(node: &FakeNode, store: &Store) -> Vec<RunningLoop> {
    store.put("k", "").wait().unwrap();
    let mut loops = Vec::from(LOOPS.map(|(_, start)| start(store)));
    for running in &mut loops {
        assert!(settle(node, &mut running.future).is_none());
    }
    loops
}

/// REC-70: The watcher fails because the member has diverged, and the next listing fails too.
#[test]
fn only_the_listed_kinds_end_a_loop_that_reads() {
    for (name, start) in READERS {
        for (kind, ends) in all_kinds() {
            let (node, store) = responding_node();
            let mut reader = start(store.clone());
            assert!(settle(&node, &mut reader).is_none());
            node.watch_hub().set_diverged(true);
            assert!(settle(&node, &mut reader).is_none(), "{name}");
            node.watch_hub().set_diverged(false);

            *node.read_failure.lock() = Some(kind);
            node.advance_clock(PAUSE);
            let end = settle(&node, &mut reader).map(|result| result.unwrap_err().kind());
            assert_eq!(end, ends.then_some(kind), "{name}, {kind:?}");
            if !ends {
                *node.read_failure.lock() = None;
                let _loops = write_for_readers(&node, &store);
                node.advance_clock(PAUSE);
                settle(&node, &mut reader).unwrap().unwrap();
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error(transparent)]
    Store(#[from] Error),
    #[error("broken")]
    Own,
}

/// Returns whether `lead` and `hold` end if their work returns the result of `fail`.
fn ends_roles<E: From<Error> + Display>(fail: impl Fn() -> E) -> bool {
    let (node, store) = responding_node();
    let lead = settle(
        &node,
        &mut store.election("e").lead("", async |_| Err(fail())).on_failure(OnFailure::End),
    );
    let hold = settle(&node, &mut store.lock("l").hold(async |_| Err::<(), _>(fail())));
    assert_eq!(lead.is_some(), hold.is_some());
    lead.is_some()
}

/// REC-92
#[test]
fn every_error_of_the_work_ends_a_loop_that_ends_on_failures() {
    for (kind, _) in all_kinds() {
        let error = || Error::new(kind, "an error of the store");
        let results = [
            ends_roles(error),
            ends_roles(|| ServiceError::Store(error())),
            ends_roles(|| anyhow::Error::from(error()).context("step")),
            ends_roles(|| Box::<dyn std::error::Error>::from(error())),
        ];
        assert_eq!(results, [true; 4], "{kind:?}");
    }
    assert!(ends_roles(|| ServiceError::Own));
}

/// REC-93
#[test]
fn a_loop_reports_the_causes_of_an_error() {
    let (node, store) = responding_node();
    let fail = || anyhow::anyhow!("the disk is full").context("cannot export");
    let mut lead = store.election("e").lead("", async |_| Err(fail()));
    assert!(settle(&node, &mut lead).is_none());
    assert_eq!(lead.handle().status().obstacle.unwrap(), "cannot export: the disk is full");
}

/// The ways in which work can fail.
fn failures() -> Vec<Box<dyn Fn() -> anyhow::Error>> {
    let of_store = all_kinds().map(|(kind, _)| {
        Box::new(move || Error::new(kind, "broken").into()) as Box<dyn Fn() -> anyhow::Error>
    });
    let mut failures = Vec::from_iter(of_store);
    failures.push(Box::new(|| anyhow::anyhow!("broken")));
    failures.push(Box::new(|| panic!("broken")));
    failures
}

/// Checks that a loop whose work always fails releases its role, reports, and tries again.
fn check_retries<F, T>(node: &FakeNode, store: &Store, mut role: RoleLoop<F, HolderOptions>)
where
    F: Future<Output = anyhow::Result<T>>,
{
    let handle = role.handle();
    for gains in 1..=3 {
        assert!(alarm_kinds(node).is_empty());
        assert!(settle(node, &mut role).is_none());
        let status = handle.status();
        assert!(status.obstacle.unwrap().contains("broken") && !status.is_held);
        assert_eq!((status.gains, all_keys(store).len()), (gains, 0));
        node.advance_clock(PAUSE);
    }
    assert_eq!(alarm_kinds(node), [AlarmKind::RoleFailing]);
    handle.stop();
    assert!(settle(node, &mut role).unwrap().is_ok());
}

/// REC-91, ALM-13
#[test]
fn no_failure_of_the_work_ends_a_leader_or_a_holder_that_retries() {
    for fail in failures() {
        let (node, store) = responding_node();
        check_retries(&node, &store, store.election("e").lead("", async |_| Err(fail())));
        let (node, store) = responding_node();
        let hold = store.lock("l").hold(async |_| Err::<(), _>(fail()));
        check_retries(&node, &store, hold.on_failure(OnFailure::Retry));
    }
}

/// REC-76, REC-92
#[test]
fn the_last_choice_of_the_caller_overrides_every_default() {
    use OnFailure::{End, Retry};

    let (node, store) = responding_node();
    let hold = || store.lock("l").hold(async |_| Err::<(), _>(Error::invalid("broken")));
    for (mut hold, ends) in [
        (hold().retry_by_default(), false),
        (hold().on_failure(End).retry_by_default(), true),
        (hold().retry_by_default().on_failure(End), true),
        (hold().on_failure(End).on_failure(Retry), false),
        (hold().on_failure(Retry).on_failure(End), true),
    ] {
        assert_eq!(settle(&node, &mut hold).is_some(), ends);
    }
}

struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        panic!("a bug in a destructor");
    }
}

/// REC-91
#[test]
fn a_panic_while_work_is_dropped_ends_no_loop() {
    async fn stuck<G>(_: G) -> Result<()> {
        let _resource = PanicOnDrop;
        pending().await
    }
    let loops: [StartLoop; 4] = [
        |store| role(store.election("e").lead("", stuck)),
        |store| role(store.lock("l").hold(stuck)),
        |store| role(store.queue("q").work(stuck)),
        |store| role(store.shards("s", 2).run("one", stuck)),
    ];
    for start in loops {
        let (node, store) = responding_node();
        store.queue("q").enqueue("").wait().unwrap();
        let mut running = start(&store);
        assert!(settle(&node, &mut running.future).is_none());
        running.handle.resign();
        for _ in 0..6 {
            assert!(settle(&node, &mut running.future).is_none());
            node.advance_clock(PAUSE);
        }
        assert!(settle(&node, &mut running.future).is_none());
        assert_eq!(running.handle.status().gains, 2);
    }
}

/// REC-69, ALM-13
#[test]
fn failing_shards_are_an_alarm() {
    let (node, store) = responding_node();
    let mut shards = store.shards("s", 3).run("one", async |_| Err("broken"));
    assert!(settle(&node, &mut shards).is_none());
    assert_eq!(alarm_kinds(&node), [AlarmKind::RoleFailing]);
}

/// How long a woken loop can wait for its poll.
const POLL_DELAY: Duration = Duration::from_secs(10);

/// A TTL with which no session expires during a test.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// Returns the loops that the alarms name as not polled.
fn unpolled_loops(node: &FakeNode) -> Vec<String> {
    let alarms = node.roles().alarms(node.now(), |_| true);
    let name = |alarm: &Alarm| {
        assert!(alarm.kind == AlarmKind::RoleStalled && alarm.remedy.contains("spawn_blocking"));
        alarm.problem.split_once(" is not polled").unwrap().0.to_owned()
    };
    alarms.iter().map(name).collect()
}

/// ALM-17: The second leader is granted its role while the work of the first blocks their task.
#[test]
fn of_two_leaders_in_one_task_the_alarm_names_the_one_that_cannot_run() {
    let (node, store) = responding_node();
    let previous = store.session(LONG_TTL).wait().unwrap();
    let previous =
        Cell::new(Some(store.election("b").campaign("").session(&previous).wait().unwrap()));
    let second = store.election("b").lead("", async |_| pending::<Result<()>>().await);
    let handle = second.handle();
    let seen = Cell::new(None);
    let first = store.election("a").lead("", async |_| {
        previous.take().unwrap().resign().wait()?;
        node.notify_watchers(Instant::default());
        // An event for a loop whose own work blocks is no alarm.
        poll_fn(|context| Poll::Ready(context.waker().clone())).await.wake();
        node.advance_clock(POLL_DELAY - PAUSE);
        let early = unpolled_loops(&node);
        node.advance_clock(PAUSE);
        seen.set(Some([early, unpolled_loops(&node)]));
        pending::<Result<()>>().await
    });
    let mut both = join(second.ttl(LONG_TTL), first.ttl(LONG_TTL));
    assert!(poll_once(&mut both).is_none());
    assert_eq!(seen.take().unwrap(), [vec![], vec!["the election \"b\""]]);
    assert_eq!(handle.status().gains, 0);
    // The wait of the first leader has only begun with the end of its poll.
    assert_eq!(unpolled_loops(&node), ["the election \"b\""]);
    assert_eq!(node.roles().alarms(node.now(), |directory| !directory.ends_with(b"/b/")), []);
    node.advance_clock(POLL_DELAY);
    assert_eq!(unpolled_loops(&node).len(), 2);

    assert!(settle(&node, &mut both).is_none());
    assert_eq!((handle.status().gains, unpolled_loops(&node).len()), (1, 0));
}

/// ALM-17
#[test]
fn every_loop_is_an_alarm_while_it_is_woken_and_not_polled() {
    let names = [
        "the election \"eu/e\"",
        "the lock \"eu/l\"",
        "the group \"eu/g\"",
        "the worker \"eu/q\"",
        "the shards \"eu/s\"",
        "the runner of schedules \"eu/\"",
    ];
    for ((_, start), name) in LOOPS.into_iter().zip(names) {
        let (node, store) = responding_node();
        let mut running = start(&store.scoped("eu/"));
        assert!(settle(&node, &mut running.future).is_none());
        running.handle.stop();
        node.advance_clock(POLL_DELAY);
        assert_eq!(unpolled_loops(&node), [name]);
        drop(running);
        assert_eq!(alarm_kinds(&node), [], "{name}");
    }
}

/// ALM-17
#[test]
fn a_loop_that_is_idle_or_waits_or_has_not_started_is_no_alarm() {
    let (node, store) = responding_node();
    let hold = || store.lock("l").hold(async |_| pending::<Result<()>>().await).ttl(LONG_TTL);
    let mut holder = hold();
    let mut waiter = hold();
    let _unstarted = hold();
    for _ in 0..2 {
        assert!(settle(&node, &mut holder).is_none() && settle(&node, &mut waiter).is_none());
    }
    node.advance_clock(POLL_DELAY * 6);
    assert_eq!(alarm_kinds(&node), []);
    assert!(holder.handle().status().is_held && !waiter.handle().status().is_held);
}

fn alarm_kinds(node: &FakeNode) -> Vec<AlarmKind> {
    node.roles().alarms(node.now(), |_| true).iter().map(|alarm| alarm.kind).collect()
}

/// REC-70
#[test]
fn a_loop_ends_with_the_fence_of_its_handle() {
    for (name, start) in LOOPS {
        let (node, store) = responding_node();
        let session = open_session(&store);
        let guard = store.lock("outer").acquire().session(&session).wait().unwrap();
        let mut running = start(guard.store());
        assert!(settle(&node, &mut running.future).is_none(), "{name}");
        drop(guard);
        assert_eq!(
            settle(&node, &mut running.future).unwrap().unwrap_err().kind(),
            ErrorKind::Lost,
            "{name}"
        );
    }
}

/// REC-72
#[test]
fn a_worker_that_must_end_gives_its_running_work_the_grace_period() {
    let signals = Cell::new(0);
    let (node, store) = responding_node();
    let queue = store.queue("q");
    queue.enqueue("").wait().unwrap();
    let worker = queue.work(async |job| {
        job.stopping().await;
        signals.set(signals.get() + u32::from(!job.is_lost()));
        pending::<Result<()>>().await
    });
    // A last attempt is not handed over, so the worker must send a request for it.
    let mut worker = worker.concurrency(2).max_attempts(1);
    let mut shards = store.shards("s", 2).run("one", async |shard| {
        shard.stopping().await;
        signals.set(signals.get() + u32::from(!shard.is_lost()));
        pending::<Result<()>>().await
    });
    assert!(settle(&node, &mut worker).is_none() && settle(&node, &mut shards).is_none());

    // The delay makes the claim run only when requests fail.
    queue.enqueue("").delay(Duration::from_millis(1)).wait().unwrap();
    store.delete(&b"\xffquorate/shards/s/owners/0"[..]).wait().unwrap();
    node.set_response(FakeResponse::Fail(ErrorKind::PermissionDenied));
    node.tick(Duration::from_millis(2));
    assert!(settle(&node, &mut worker).is_none() && settle(&node, &mut shards).is_none());
    assert_eq!(signals.get(), 2);
    node.set_response(FakeResponse::Normal);
    node.advance_clock(PAUSE * 5);
    assert_eq!(
        settle(&node, &mut worker).unwrap().unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    assert_eq!(
        settle(&node, &mut shards).unwrap().unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
}

/// REC-99
#[test]
fn a_delayed_write_does_not_replace_the_latest_value_of_a_member() {
    for (latest, commits_first) in [("new", false), ("new", true), ("old", false), ("old", true)] {
        let (node, store) = responding_node();
        let value = GroupValue::new("old");
        let mut join = any(store.group("g").join("one", value.clone()));
        assert!(settle(&node, &mut join).is_none());

        node.set_mode(FakeMode::Hold);
        value.set("delayed");
        assert!(settle(&node, &mut join).is_none());
        let held = node.take_held();
        let command = held[0].request.command().unwrap();
        let command = command.clone();
        let commit = || drop(store.start(WriteRequest::Command(command.clone()), PAUSE).unwrap());
        node.hold(held);
        node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
        node.respond();
        node.set_response(FakeResponse::Normal);
        node.set_mode(FakeMode::RespondAtOnce);
        assert!(settle(&node, &mut join).is_none());

        if commits_first {
            commit();
        }
        value.set(latest);
        node.advance_clock(PAUSE);
        assert!(settle(&node, &mut join).is_none());
        commit();
        assert_eq!(store.group("g").members().wait().unwrap()[0].value, latest);
    }
}

/// REC-98: The requests of the application can overload a node during an outage.
#[test]
fn a_member_keeps_its_old_key_until_it_has_a_new_one_or_ends() {
    for end in ["returns", "stops", "is dropped"] {
        let (node, store) = responding_node();
        let RunningLoop { mut future, handle } = role(store.group("g").join("one", ""));
        assert!(settle(&node, &mut future).is_none());
        let old_keys = all_keys(&store);

        node.set_response(FakeResponse::Fail(ErrorKind::Overloaded));
        for _ in 0..10 {
            node.advance_clock(PAUSE * 10);
            assert!(settle(&node, &mut future).is_none());
        }
        assert!(handle.status().errors <= 11, "the loop must pause between its attempts");
        node.set_response(FakeResponse::Normal);
        node.clean_up();
        assert_eq!(all_keys(&store), old_keys);
        assert!(!handle.status().is_held);

        match end {
            "returns" => {
                node.advance_clock(store.backend_limits().election_timeout / 2);
                assert!(settle(&node, &mut future).is_none());
            }
            "stops" => {
                handle.stop();
                settle(&node, &mut future).unwrap().unwrap();
            }
            _ => drop(future),
        }
        let keys = all_keys(&store);
        assert!(keys != old_keys && keys.len() == usize::from(end == "returns"), "{end}: {keys:?}");
    }
}

/// Returns the numbers of the ready and of the claimed jobs.
fn ready_and_claimed(store: &Store) -> [usize; 2] {
    ["/ready/", "/claimed/"]
        .map(|part| all_keys(store).iter().filter(|key| key.contains(part)).count())
}

/// ALM-7
#[test]
fn a_worker_runs_without_an_offer_while_the_store_has_no_space_for_it() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    let has_slots = || all_keys(&store).iter().any(|key| key.contains("~slots/"));
    queue.enqueue("").wait().unwrap();
    queue.enqueue("").delay(Duration::from_millis(1)).wait().unwrap();
    node.set_quota(1);
    let mut running = worker(&store);
    assert!(settle(&node, &mut running.future).is_none());
    node.tick(PAUSE);
    assert!(settle(&node, &mut running.future).is_none());
    assert_eq!(all_keys(&store), [""; 0]);

    node.set_quota(1 << 20);
    node.advance_clock(PAUSE);
    queue.enqueue("").wait().unwrap();
    assert!(settle(&node, &mut running.future).is_none());
    assert!(has_slots());
    assert_eq!(ready_and_claimed(&store), [0, 0]);
}

/// JOB-32
#[test]
fn a_worker_whose_wait_fails_keeps_only_the_jobs_that_it_runs() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    let starts = Cell::new(0);
    let worker = queue.work(async |job| {
        starts.set(starts.get() + job.attempt());
        pending::<Result<()>>().await
    });
    let mut worker = worker.concurrency(8);
    assert!(settle(&node, &mut worker).is_none());

    // The pending wait still receives the first job.
    *node.hand_over_failure.lock() = Some(ErrorKind::Overloaded);
    for expected in [[0, 1], [0, 2]] {
        queue.enqueue("").wait().unwrap();
        assert_eq!(ready_and_claimed(&store), expected);
    }
    assert!(settle(&node, &mut worker).is_none());
    queue.enqueue("").wait().unwrap();
    assert_eq!((starts.get(), ready_and_claimed(&store)), (1, [2, 1]));

    node.advance_clock(PAUSE);
    assert!(settle(&node, &mut worker).is_none());
    assert_eq!((starts.get(), ready_and_claimed(&store)), (3, [0, 3]));
}

/// JOB-32
#[test]
fn an_ack_does_not_undo_the_withdrawal_of_a_pausing_worker() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    let work_time = Duration::from_millis(1);
    let worker = queue.work(async |_| crate::api::retry::pause(&store, work_time).await);
    let mut worker = worker.concurrency(8);
    assert!(settle(&node, &mut worker).is_none());

    *node.hand_over_failure.lock() = Some(ErrorKind::Overloaded);
    queue.enqueue("").wait().unwrap();
    assert!(settle(&node, &mut worker).is_none());
    node.advance_clock(work_time);
    assert!(settle(&node, &mut worker).is_none());
    queue.enqueue("").wait().unwrap();
    assert_eq!(ready_and_claimed(&store), [1, 0]);
}

/// JOB-32
#[test]
fn a_stopping_worker_repeats_its_withdrawal() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    queue.enqueue("").wait().unwrap();
    let mut running = role(queue.work(async |_| pending::<Result<()>>().await).concurrency(8));
    assert!(settle(&node, &mut running.future).is_none());

    node.set_response(FakeResponse::Fail(ErrorKind::Overloaded));
    running.handle.stop();
    assert!(settle(&node, &mut running.future).is_none());
    node.set_response(FakeResponse::Normal);
    queue.enqueue("").wait().unwrap();
    node.clean_up();
    queue.enqueue("").wait().unwrap();
    assert_eq!(ready_and_claimed(&store), [2, 1]);
}
