//! Schedules on a fake node, with a wall clock that the test sets.

#[cfg(feature = "cron")]
mod cron;

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::api::tests::fake::stepping::{
    notify_and_poll, poll_once, responding_node, run_in_rounds,
};
use crate::api::tests::fake::{FakeNode, FakeResponse};
use crate::base::schedule::{ScheduleOutline, Timing};
use crate::base::sync::Mutex;
use crate::base::wall_clock::{MAX_TIME, to_system_time};
use crate::coordination::Enqueue;
use crate::error::ErrorKind;
use crate::requests::Backend;
use crate::state_machine::queue::{JobKey, JobPart};

const HOUR: u64 = 3_600_000;
const YEAR: u64 = 365 * 24 * HOUR;

/// A node, and the wall clock of all its runners.
struct ScheduleBench {
    node: Arc<FakeNode>,
    store: Store,
    schedules: Schedules,
    time: Arc<Mutex<u64>>,
}

impl ScheduleBench {
    /// Starts shortly after hour 10.
    fn new() -> Self {
        let (node, store) = responding_node();
        let time = Arc::new(Mutex::new(10 * HOUR + 7));
        let clock = Arc::clone(&time);
        let schedules = store.schedules().with_clock(move || to_system_time(*clock.lock()));
        Self { node, store, schedules, time }
    }

    fn job(&self) -> Enqueue {
        self.store.queue("q").enqueue("v")
    }

    fn hourly(&self, name: &str) -> Schedule {
        Schedule::every(name, Duration::from_millis(HOUR), self.job())
    }

    fn start(&self, schedules: impl IntoIterator<Item = Schedule>) -> ScheduleRunner {
        let mut runner = self.schedules.run(schedules);
        assert!(poll_once(&mut runner).is_none());
        runner
    }

    /// Sets the wall clock. If it moves forward, the monotonic clock moves as far.
    fn set_time(&self, time: u64) {
        let before = std::mem::replace(&mut *self.time.lock(), time);
        self.node.advance_clock(Duration::from_millis(time.saturating_sub(before)));
    }

    /// Lets only the wall clock jump to `time`, and then both clocks run for some seconds.
    fn jump_to(&self, time: u64, seconds: u64, runner: &mut ScheduleRunner) {
        *self.time.lock() = time;
        for second in 1..=seconds {
            self.set_time(time + second * 1000);
            assert!(notify_and_poll(&self.node, runner).is_none());
        }
    }

    /// Sets the wall clock, and lets the runner work through its longest pause.
    fn run_at(&self, time: u64, runner: &mut ScheduleRunner) {
        self.set_time(time);
        for _ in 0..12 {
            self.node.advance_clock(Duration::from_millis(500));
            assert!(notify_and_poll(&self.node, runner).is_none());
        }
    }

    /// Returns the ids of all jobs, without their common prefix.
    fn jobs(&self) -> Vec<String> {
        let all = self.store.range(KeyRange::prefix(ReservedKind::Queue.prefix())).wait().unwrap();
        let keys = all.kvs.iter().filter_map(|kv| JobKey::parse(kv.key()));
        let ids = keys.filter(|(_, part)| *part == JobPart::Value).map(|(job, _)| job.id);
        ids.map(|id| id.escape_ascii().to_string().replace("schedule/", "")).collect()
    }

    fn info(&self, name: &str) -> ScheduleInfo {
        self.schedules.get(name).wait().unwrap().unwrap()
    }

    fn counts(&self, name: &str) -> (u64, u64) {
        (self.info(name).runs, self.info(name).skipped)
    }

    fn cancel_last_job(&self, name: &str) {
        assert!(self.store.queue("q").cancel(self.info(name).last_job.unwrap()).wait().unwrap());
    }

    fn take_writes(&self) -> usize {
        self.node.take_log().iter().filter(|line| line.starts_with("write")).count()
    }

    /// Stores a record as another build would.
    fn store_timing(&self, name: &str, timing: Timing) {
        let (_, definition) = self.hourly(name).check(&self.store).unwrap();
        let record = ScheduleRecord::new(ScheduleDefinition { timing, ..definition }, 10 * HOUR);
        let context = CallContext::new(self.store.clone());
        let mut write = Box::pin(record.write(&context, name, Revision::default(), None));
        poll_once(&mut write).unwrap().unwrap().unwrap();
    }
}

fn ids(name: &str, hours: impl IntoIterator<Item = u64>) -> Vec<String> {
    hours.into_iter().map(|hour| format!("{name}@{}", hour * HOUR)).collect()
}

/// SCH-1, SCH-2
#[test]
fn an_interval_is_aligned_to_the_epoch_and_one_write_enqueues() {
    let bench = ScheduleBench::new();
    let mut runner = bench.start([bench.hourly("a/b%").allow_overlap()]);
    bench.run_at(11 * HOUR - 1, &mut runner);
    assert_eq!(bench.jobs(), [""; 0]);
    let before = bench.node.revision();
    bench.run_at(11 * HOUR, &mut runner);
    assert_eq!((bench.jobs(), bench.node.revision()), (ids("a/b%", [11]), before.next()));
    let expected = ScheduleInfo {
        name: "a/b%".into(),
        timing: "every 3600s".into(),
        queue: "q".into(),
        cursor: Some(to_system_time(11 * HOUR)),
        next_due: Some(to_system_time(12 * HOUR)),
        last_job: Some("schedule/a/b%@39600000".into()),
        runs: 1,
        ..ScheduleInfo::default()
    };
    assert_eq!(bench.schedules.list().wait().unwrap(), [expected]);
}

/// SCH-11
#[test]
fn many_runners_write_once_for_a_due_time_and_never_in_between() {
    let bench = ScheduleBench::new();
    let mut runners: Vec<_> = (0..5).map(|_| bench.start([bench.hourly("a")])).collect();
    let run_all_at = |time, runners: &mut [ScheduleRunner]| {
        bench.set_time(time);
        for _ in 0..300 {
            bench.node.advance_clock(Duration::from_millis(10));
            // Notify the watchers before polling the runners, so that no runner learns of a write
            // in the step in which it happens.
            bench.node.notify_watchers(crate::base::time::Instant::default());
            for runner in &mut *runners {
                assert!(poll_once(runner).is_none());
            }
        }
        bench.take_writes()
    };
    assert_eq!(run_all_at(11 * HOUR - 1, &mut runners), 1);
    run_all_at(11 * HOUR, &mut runners);
    assert_eq!(run_all_at(12 * HOUR - 1, &mut runners), 0);
    assert_eq!(run_all_at(12 * HOUR, &mut runners), 1);
    assert_eq!(bench.store.leases().wait().unwrap().leases, []);
}

/// SCH-11
#[test]
fn only_the_runner_that_has_written_last_acts_at_once() {
    let bench = ScheduleBench::new();
    let mut first = bench.start([bench.hourly("a").allow_overlap()]);
    bench.run_at(11 * HOUR, &mut first);
    let mut second = bench.start([]);
    let step = |runner: &mut ScheduleRunner| {
        bench.node.advance_clock(Duration::from_secs(1));
        assert!(notify_and_poll(&bench.node, runner).is_none());
        bench.info("a").runs
    };
    bench.set_time(12 * HOUR);
    assert_eq!([step(&mut second), step(&mut first), step(&mut second)], [1, 2, 2]);
    drop(first);
    bench.set_time(13 * HOUR);
    assert_eq!([step(&mut second), step(&mut second)], [2, 3]);
}

/// SCH-1: a stale leader has doubled runs in Oban.
#[test]
fn a_runner_with_an_old_record_enqueues_nothing() {
    let bench = ScheduleBench::new();
    let mut runner = bench.start([bench.hourly("a")]);
    let context = CallContext::new(bench.store.clone());
    let (stale, read_at) = poll_once(&mut Box::pin(read_existing(&context, "a"))).unwrap().unwrap();
    bench.run_at(11 * HOUR, &mut runner);
    bench.cancel_last_job("a");
    let id = record::job_id("a", 11 * HOUR);
    let mut write = Box::pin(stale.write_run(&context, "a", read_at, id, KeyCondition::Free));
    assert_eq!(poll_once(&mut write).unwrap().unwrap(), RunWrite::RecordChanged);
    assert_eq!(bench.jobs(), [""; 0]);
}

/// SCH-3: declaring again drops the overdue run in `BullMQ`.
#[test]
fn a_declaration_keeps_an_overdue_run_unless_it_is_due_only_under_one_definition() {
    let bench = ScheduleBench::new();
    let declare = |schedule| bench.schedules.declare(schedule).wait().unwrap();
    assert!(["same", "job", "times"].iter().all(|name| declare(bench.hourly(name))));
    bench.set_time(12 * HOUR + 5);
    let before = bench.node.revision();
    assert!(!declare(bench.hourly("same")));
    assert_eq!(bench.node.revision(), before);
    let hour = Duration::from_millis(HOUR);
    assert!(declare(Schedule::every("job", hour, bench.store.queue("q").enqueue("new"))));
    assert!(declare(Schedule::every("times", hour * 3 / 4 + hour / 60, bench.job())));
    bench.run_at(12 * HOUR + 5, &mut bench.start([bench.hourly("same")]));
    assert_eq!(bench.jobs(), [ids("job", [12]), ids("same", [12])].concat());
    let value = bench.store.queue("q").value(bench.info("job").last_job.unwrap()).wait().unwrap();
    assert_eq!((&*value.unwrap(), bench.counts("times")), (&b"new"[..], (0, 2)));
}

/// SCH-3
#[test]
fn a_changed_interval_continues_at_the_first_due_time_of_both() {
    let bench = ScheduleBench::new();
    let every = |hours| {
        let schedule = Schedule::every("a", Duration::from_millis(hours * HOUR), bench.job());
        schedule.missed_runs(MissedRuns::UpTo(10)).allow_overlap()
    };
    bench.schedules.declare(every(7)).wait().unwrap();
    bench.set_time(24 * HOUR);
    bench.run_at(24 * HOUR, &mut bench.start([every(3)]));
    assert_eq!((bench.jobs(), bench.counts("a")), (ids("a", [21, 24]), (2, 1)));
}

/// SCH-4: a pause of the process ends the schedule in two Rust crates.
#[test]
fn missed_runs_follow_their_policy() {
    for (policy, late, hours) in [
        (MissedRuns::Latest, HOUR - 1, vec![15]),
        (MissedRuns::UpTo(3), HOUR - 1, vec![13, 14, 15]),
        (MissedRuns::UpTo(1000), 0, vec![11, 12, 13, 14, 15]),
        (MissedRuns::Skip, 60_000, vec![15]),
        (MissedRuns::Skip, 60_001, vec![]),
    ] {
        let bench = ScheduleBench::new();
        let mut runner = bench.start([bench.hourly("a").missed_runs(policy).allow_overlap()]);
        bench.run_at(15 * HOUR + late, &mut runner);
        let runs = hours.len() as u64;
        assert_eq!((bench.jobs(), bench.counts("a")), (ids("a", hours), (runs, 5 - runs)));
        bench.run_at(16 * HOUR, &mut runner);
        assert_eq!(bench.counts("a"), (runs + 1, 5 - runs));
    }
}

/// SCH-4: many missed runs end a schedule in Kubernetes.
#[test]
fn no_number_of_missed_runs_ends_a_schedule() {
    let bench = ScheduleBench::new();
    let runner = bench.start([Schedule::every("a", Duration::from_millis(1), bench.job())]);
    *bench.time.lock() = u64::MAX;
    drop(runner);
    bench.run_at(u64::MAX, &mut bench.start([]));
    assert_eq!(bench.jobs(), [format!("a@{MAX_TIME}")]);
    assert_eq!(bench.counts("a"), (1, MAX_TIME - 10 * HOUR - 8));
}

/// SCH-5: a long run ends the schedule in two Rust crates.
#[test]
fn an_overlapping_run_is_skipped_or_waits() {
    for (policy, last, counts) in
        [(MissedRuns::Latest, vec![], (1, 3)), (MissedRuns::UpTo(2), vec![13], (2, 1))]
    {
        let bench = ScheduleBench::new();
        let mut runner = bench.start([bench.hourly("a").missed_runs(policy)]);
        bench.run_at(11 * HOUR, &mut runner);
        let session = bench.store.session(Duration::from_millis(24 * HOUR)).wait().unwrap();
        let _running =
            bench.store.queue("q").try_claim().session(&session).wait().unwrap().unwrap();
        for hour in 12..=14 {
            bench.run_at(hour * HOUR, &mut runner);
        }
        assert_eq!(bench.jobs(), ids("a", [11]));
        bench.cancel_last_job("a");
        bench.run_at(14 * HOUR + 1, &mut runner);
        assert_eq!((bench.jobs(), bench.counts("a")), (ids("a", last), counts));
        bench.store.queue("q").clear().wait().unwrap();
        bench.run_at(15 * HOUR, &mut runner);
        assert_eq!(bench.info("a").runs, counts.0 + 1);
    }
}

/// SCH-5
#[test]
fn a_waiting_run_is_replaced_or_holds_back_the_cursor() {
    for (policy, hour, runs) in
        [(MissedRuns::Latest, 14, 4), (MissedRuns::Skip, 14, 4), (MissedRuns::UpTo(2), 11, 1)]
    {
        let bench = ScheduleBench::new();
        let mut runner = bench.start([bench.hourly("a").missed_runs(policy)]);
        for hour in 11..=14 {
            bench.run_at(hour * HOUR, &mut runner);
        }
        assert_eq!((bench.jobs(), bench.counts("a")), (ids("a", [hour]), (runs, 0)));
        bench.node.take_log();
        bench.run_at(14 * HOUR + 60_000, &mut runner);
        let log = bench.node.take_log();
        assert!(!log.iter().any(|call| call.starts_with("write")), "{policy:?}: {log:?}");
    }
}

/// SCH-6
#[test]
fn a_clock_that_steps_back_repeats_nothing_until_a_reset() {
    let bench = ScheduleBench::new();
    let mut runner = bench.start([bench.hourly("a")]);
    bench.run_at(20 * HOUR, &mut runner);
    bench.cancel_last_job("a");
    for (time, is_ahead) in [(12 * HOUR, true), (20 * HOUR - 60_000, false), (20 * HOUR, false)] {
        bench.run_at(time, &mut runner);
        assert_eq!((bench.info("a").runs, bench.info("a").is_ahead), (1, is_ahead));
    }
    bench.set_time(20 * HOUR - 1);
    let before = bench.node.revision();
    bench.schedules.reset("a").wait().unwrap();
    assert_eq!(bench.node.revision(), before, "a clock that is a little behind repeats no run");
    bench.set_time(12 * HOUR);
    bench.schedules.pause("a").wait().unwrap();
    bench.schedules.resume("a").wait().unwrap();
    assert!(bench.info("a").is_ahead);
    bench.schedules.reset("a").wait().unwrap();
    assert!(!bench.info("a").is_ahead);
    bench.set_time(13 * HOUR + 1);
    bench.schedules.reset("a").wait().unwrap();
    bench.run_at(13 * HOUR + 1, &mut runner);
    assert_eq!(bench.jobs(), ids("a", [13]));
}

/// SCH-13
#[test]
fn a_runner_keeps_its_time_during_a_short_jump_forward() {
    let bench = ScheduleBench::new();
    let mut runner = bench.start([bench.hourly("a").allow_overlap()]);
    for hour in [11, 12] {
        bench.run_at(hour * HOUR - 30_000, &mut runner);
        bench.jump_to(YEAR, 55, &mut runner);
        assert_eq!(bench.jobs(), ids("a", 11..=hour));
        bench.jump_to(hour * HOUR + 25_000, 3, &mut runner);
    }
}

/// SCH-13
#[test]
fn a_runner_trusts_each_jump_forward_after_a_minute() {
    let bench = ScheduleBench::new();
    let mut runner = bench.start([bench.hourly("a")]);
    bench.jump_to(15 * HOUR, 50, &mut runner);
    bench.jump_to(20 * HOUR, 60, &mut runner);
    assert_eq!(bench.jobs(), [""; 0]);
    bench.jump_to(20 * HOUR + 60_000, 3, &mut runner);
    assert_eq!(bench.jobs(), ids("a", [20]));
}

/// SCH-13
#[test]
fn the_end_of_a_short_jump_back_delays_no_run() {
    let bench = ScheduleBench::new();
    let mut runner = bench.start([bench.hourly("a")]);
    bench.run_at(11 * HOUR - 1000, &mut runner);
    bench.jump_to(0, 5, &mut runner);
    assert_eq!(bench.jobs(), [""; 0]);
    bench.jump_to(11 * HOUR + 4000, 3, &mut runner);
    assert_eq!(bench.jobs(), ids("a", [11]));
}

/// SCH-13
#[test]
fn a_declaration_of_a_runner_ignores_a_short_jump_forward() {
    let bench = ScheduleBench::new();
    bench.node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
    let mut runner = bench.start([bench.hourly("a")]);
    bench.node.set_response(FakeResponse::Normal);
    bench.jump_to(YEAR, 10, &mut runner);
    assert_eq!(bench.info("a").next_due, Some(to_system_time(11 * HOUR)));
}

/// SCH-7
#[test]
fn a_schedule_is_paused_triggered_resumed_and_deleted() {
    let bench = ScheduleBench::new();
    let schedules = &bench.schedules;
    let mut runner = bench.start([bench.hourly("a")]);
    schedules.pause("a").wait().unwrap();
    assert!(schedules.declare(bench.hourly("a").missed_runs(MissedRuns::Skip)).wait().unwrap());
    bench.run_at(12 * HOUR, &mut runner);
    assert!(bench.info("a").is_paused && bench.jobs().is_empty());

    let first = schedules.trigger("a").wait().unwrap().unwrap();
    assert_eq!(schedules.trigger("a").wait().unwrap(), None);
    bench.cancel_last_job("a");
    assert_ne!(schedules.trigger("a").wait().unwrap().unwrap(), first);
    bench.cancel_last_job("a");
    assert_eq!(bench.info("a").next_due, Some(to_system_time(11 * HOUR)));

    schedules.resume("a").wait().unwrap();
    bench.run_at(12 * HOUR, &mut runner);
    assert_eq!(bench.counts("a"), (2, 2));
    bench.set_time(13 * HOUR);
    schedules.resume("a").wait().unwrap();
    bench.run_at(13 * HOUR, &mut runner);
    assert!(schedules.delete("a").wait().unwrap() && !schedules.delete("a").wait().unwrap());
    bench.run_at(14 * HOUR, &mut runner);
    assert_eq!((bench.jobs(), schedules.get("a").wait().unwrap()), (ids("a", [13]), None));
    assert_eq!(schedules.pause("a").wait().unwrap_err().kind(), ErrorKind::KeyNotFound);
}

/// SCH-9
#[test]
fn an_invalid_schedule_is_refused() {
    let bench = ScheduleBench::new();
    let second = Duration::from_secs(1);
    let queue = bench.store.queue("q");
    let every = |interval| Schedule::every("a", interval, bench.job());
    let with_job = |job| Schedule::every("a", second, job);
    for (schedule, text) in [
        (every(Duration::ZERO), "is zero"),
        (every(Duration::from_micros(1500)), "not a whole number"),
        (every(Duration::from_millis(u64::MAX)), "never due"),
        (every(second).missed_runs(MissedRuns::UpTo(0)), "limit 1 to 1000"),
        (every(second).missed_runs(MissedRuns::UpTo(1001)), "limit 1 to 1000"),
        (bench.hourly(""), "empty"),
        (bench.hourly(&"n".repeat(201)), "limit 200"),
        (with_job(bench.job().id("mine")), "has an id"),
        (with_job(bench.job().id_window(second)), "id window"),
        (with_job(bench.job().ordering_key("k")), "remove ordering_key"),
        (with_job(bench.job().coalesce()), "and coalesce"),
        (with_job(bench.job().delay(second)), "remove delay"),
        (with_job(bench.job().at(to_system_time(0))), "replace at"),
        (with_job(bench.job().keep_outcome(second)), "remove keep_outcome"),
        (with_job(queue.enqueue(vec![0; 65_537])), "limit 65536"),
        (with_job(bench.store.scoped("s/").queue("q").enqueue("v")), "not in the scope"),
    ] {
        let error = poll_once(&mut bench.schedules.run([schedule])).unwrap().unwrap_err();
        assert!(error.is_invalid() && error.to_string().contains(text), "{error}");
    }
    let mut twice = bench.schedules.run([every(second), every(2 * second)]);
    assert!(poll_once(&mut twice).unwrap().unwrap_err().is_invalid());
    assert_eq!(bench.take_writes(), 0);
}

/// SEL-40
#[test]
fn a_runner_declares_its_schedules_together() {
    let bench = ScheduleBench::new();
    let start = |count: usize, hours: u64| {
        let interval = Duration::from_millis(hours * HOUR);
        let schedule = |number: usize| Schedule::every(number.to_string(), interval, bench.job());
        let mut runner = bench.schedules.run((0..count).map(schedule));
        let (result, rounds) = run_in_rounds(&bench.node, &mut runner);
        assert!(result.is_none());
        let stored = bench.schedules.list().wait().unwrap();
        assert_eq!(stored.len(), count);
        assert!(stored.iter().all(|info| info.timing == stored[0].timing));
        (runner, rounds)
    };
    // Each of two batches reads the records and the markers, and writes. The authors are read last.
    assert_eq!(start(200, 1).1, [129, 128, 128, 72, 72, 72, 1]);
    assert_eq!(start(201, 1).1, [129, 1, 1, 73, 1]);

    // All changed schedules share one session.
    let (_author, rounds) = start(201, 2);
    assert_eq!(rounds, [129, 1, 128, 128, 73, 73, 1]);
    assert_eq!(bench.store.leases().wait().unwrap().leases.len(), 1);

    bench.node.set_max_pending_requests(16);
    assert_eq!(start(201, 2).1[..3], [3, 2, 2]);
}

/// SCH-10: an election has lost runs in Dkron.
#[test]
fn a_runner_survives_outages_also_at_its_start() {
    let bench = ScheduleBench::new();
    bench.node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
    let mut runner = bench.start([bench.hourly("a").allow_overlap()]);
    bench.run_at(10 * HOUR, &mut runner);
    bench.node.set_response(FakeResponse::Normal);
    bench.run_at(10 * HOUR, &mut runner);
    for (hour, fault) in
        [(11, FakeResponse::Fail(ErrorKind::Timeout)), (12, FakeResponse::UnknownOutcome)]
    {
        bench.node.set_response(fault);
        bench.run_at(hour * HOUR, &mut runner);
        bench.node.set_response(FakeResponse::Normal);
        bench.run_at(hour * HOUR, &mut runner);
    }
    assert_eq!((bench.jobs(), bench.counts("a")), (ids("a", [11, 12]), (2, 0)));
}

/// SCH-10
#[test]
fn a_runner_waits_for_the_repair_of_a_corrupt_value() {
    let bench = ScheduleBench::new();
    bench.node.set_response(FakeResponse::Fail(ErrorKind::Corrupt));
    let mut runner = bench.start([bench.hourly("a")]);
    bench.run_at(10 * HOUR, &mut runner);
    bench.node.set_response(FakeResponse::Normal);
    bench.run_at(10 * HOUR, &mut runner);
    bench.run_at(11 * HOUR, &mut runner);
    assert_eq!(bench.jobs(), ids("a", [11]));
}

/// SCH-10
#[test]
fn a_full_queue_and_bad_records_hold_up_no_other_schedule() {
    let bench = ScheduleBench::new();
    bench.store.put(record_key("garbage").unwrap(), "\x02 of a newer release").wait().unwrap();
    bench.store_timing("zero", Timing::Every(0));
    bench.store_timing("mars", Timing::Cron { pattern: "* * * * *".into(), zone: "Mars".into() });
    let blocker = bench.job().wait().unwrap().id;
    let full = Schedule::every("full", Duration::from_millis(HOUR), bench.job().max_len(1));
    let mut runner = bench.start([full, bench.hourly("garbage"), bench.hourly("good")]);
    bench.run_at(11 * HOUR, &mut runner);
    assert_eq!((bench.counts("full"), bench.counts("good")), ((0, 0), (1, 0)));
    let all = bench.schedules.list().wait().unwrap();
    let bad: Vec<_> =
        all.iter().filter(|info| info.error.is_some()).map(|info| &info.name).collect();
    assert_eq!(bad, ["garbage", "mars", "zero"]);
    let reason = if cfg!(feature = "cron") { "is unknown" } else { "with the feature \"cron\"" };
    assert!(bench.info("mars").error.unwrap().contains(reason));
    bench.schedules.pause("mars").wait().unwrap();
    assert_eq!(bench.schedules.pause("garbage").wait().unwrap_err().kind(), ErrorKind::Undecodable);
    assert!(bench.schedules.declare(bench.hourly("garbage")).wait().unwrap());

    bench.cancel_last_job("good");
    bench.store.queue("q").cancel(blocker).wait().unwrap();
    bench.run_at(11 * HOUR, &mut runner);
    assert_eq!(bench.jobs(), ids("full", [11]));
}

/// SCH-17
#[test]
fn a_member_reads_the_records_of_a_runner() {
    for (policy, waits) in
        [(MissedRuns::Latest, false), (MissedRuns::UpTo(300), true), (MissedRuns::Skip, false)]
    {
        let bench = ScheduleBench::new();
        let job = bench.job().priority(-3).metadata("trace", "7").max_len(9);
        let schedule = Schedule::every("a", Duration::from_millis(HOUR), job).missed_runs(policy);
        bench.run_at(11 * HOUR, &mut bench.start([schedule]));
        bench.schedules.pause("a").wait().unwrap();
        let kv = bench.store.get(record_key("a").unwrap()).wait().unwrap().kv.unwrap();
        let outline = ScheduleOutline::parse(kv.value()).unwrap();
        assert_eq!((outline.cursor, &*outline.queue), (11 * HOUR, &b"q"[..]));
        assert_eq!((outline.is_paused, outline.waits_for_jobs()), (true, waits));
        assert_eq!(outline.last_job, bench.info("a").last_job);
        assert_eq!(outline.missing_runs().unhandled, Some(12 * HOUR));
    }
}

/// SCH-18
#[test]
fn a_runner_has_an_alarm_while_another_definition_stays_stored() {
    let bench = ScheduleBench::new();
    let alarms = || {
        let alarms = bench.node.roles().alarms(bench.store.now(), |_| true);
        Vec::from_iter(alarms.iter().map(|alarm| format!("{}: {}", alarm.kind, alarm.problem)))
    };
    let other = || Schedule::every("a", Duration::from_secs(1), bench.job());
    let mut runner = bench.start([bench.hourly("a")]);
    let replace_for_an_hour = |hour, runner: &mut ScheduleRunner| {
        bench.schedules.declare(other()).wait().unwrap();
        bench.run_at(hour * HOUR + 7, runner);
        assert_eq!(alarms(), [""; 0]);
        bench.run_at((hour + 1) * HOUR, runner);
        let expected = "schedule_replaced: the stored schedule \"a\" differs from the definition \
                        of a runner in this process";
        assert_eq!(alarms(), [expected]);
    };

    replace_for_an_hour(10, &mut runner);
    bench.schedules.declare(bench.hourly("a")).wait().unwrap();
    bench.run_at(11 * HOUR + 1, &mut runner);
    assert_eq!(alarms(), [""; 0]);
    replace_for_an_hour(11, &mut runner);
    drop(runner);
    assert_eq!(alarms(), [""; 0]);
}
