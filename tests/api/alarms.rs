//! Raises and clears the alarms. The tests of corruption, slow calls and certificates raise the
//! others.

use std::collections::VecDeque;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use quorate::admin::Admin;
use quorate::alarm::AlarmKind;
use quorate::internals::corrupt_state;
use quorate::schedule::{MissedRuns, Schedule};
use quorate::{
    Access, Bytes, Inbox, KeyRange, Lane, LinkFaults, LocalCluster, Node, NodeId, Peer, Result,
    Revision, Store, Transport,
};

use super::clients::Started;
use super::cluster::{
    ClusterChecks, ELECTION_TIMEOUT, TIMEOUT, open, open_restored, open_with, prepare, succeed,
};
use super::faults::FaultyDisk;
use super::values_on_disk::{evict, on_disk};

const DAY: Duration = Duration::from_secs(86_400);

fn problems(cluster: &LocalCluster, member: usize, kind: AlarmKind) -> Vec<String> {
    let alarms = cluster.at(member).alarms().into_iter();
    alarms.filter(|alarm| alarm.kind == kind).map(|alarm| alarm.problem).collect()
}

#[track_caller]
pub(crate) fn wait_for_alarm(cluster: &LocalCluster, member: usize, kind: AlarmKind) {
    cluster.wait_until(kind.name(), || !problems(cluster, member, kind).is_empty());
}

#[track_caller]
pub(crate) fn wait_for_no_alarm(cluster: &LocalCluster, member: usize, kind: AlarmKind) {
    cluster.wait_until(&format!("the end of {kind}"), || {
        // A node that is not ready lacks some alarms only because it knows too little.
        let kinds = [AlarmKind::Halted, AlarmKind::NotReady, kind];
        cluster.at(member).alarms().iter().all(|alarm| !kinds.contains(&alarm.kind))
    });
}

#[test]
fn each_kind_has_a_rule_a_row_in_the_guide_and_one_name() {
    let rules = include_str!("../../deploy/prometheus/alerts.yaml");
    let guide = include_str!("../../docs/reference/alarms.md");
    assert_eq!(rules.matches("quorate_alarm{").count(), AlarmKind::ALL.len());
    for kind in AlarmKind::ALL {
        assert!(rules.contains(&format!("quorate_alarm{{kind=\"{kind}\"}}")), "{kind}");
        assert!(guide.contains(&format!("| `{kind}` |")), "{kind}");
        assert_eq!(serde_json::to_value(kind).unwrap(), kind.name());
    }
}

#[test]
fn missing_members_are_alarms_until_they_start() -> Result<()> {
    let cluster = prepare(3, |_, config| config.bootstrap_if_all_empty(false));
    cluster.start(0).wait()?;
    cluster.at(0).bootstrap().wait()?;
    for (member, kind) in [(1, AlarmKind::NotReady), (2, AlarmKind::TooFewMembers)] {
        wait_for_alarm(&cluster, 0, kind);
        cluster.start(member).wait()?;
        wait_for_no_alarm(&cluster, 0, kind);
    }
    Ok(())
}

/// ALM-11
#[test]
fn a_silent_voter_is_an_alarm_and_puts_the_other_zones_at_risk() -> Result<()> {
    for zones in [2, 3] {
        let cluster = open_with(3, move |member, config| config.zone((member % zones).to_string()));
        wait_for_no_alarm(&cluster, 0, AlarmKind::ZoneAtRisk);
        cluster.crash(2).wait()?;
        wait_for_alarm(&cluster, 0, AlarmKind::MemberUnavailable);
        let at_risk = if zones == 3 { 2 } else { 0 };
        cluster.wait_until("the zones", || {
            problems(&cluster, 0, AlarmKind::ZoneAtRisk).len() == at_risk
        });
        cluster.start(2).wait()?;
        wait_for_no_alarm(&cluster, 0, AlarmKind::MemberUnavailable);
        wait_for_no_alarm(&cluster, 0, AlarmKind::ZoneAtRisk);
    }
    Ok(())
}

/// ALM-11
#[test]
fn two_of_three_votes_in_a_zone_are_an_alarm_until_one_moves() -> Result<()> {
    let cluster = open_with(3, |member, config| {
        config.zone(["a", "a", "b", "c"][member]).may_vote(member < 3)
    });
    let standby = cluster.add().wait()?;
    cluster.wait_until("the alarm", || {
        problems(&cluster, 0, AlarmKind::ZoneAtRisk)
            == ["the loss of the zone \"a\" would stop the cluster"]
    });
    cluster.wait_ready(TIMEOUT).wait()?;
    cluster.stop(standby).wait()?;
    cluster.start_with(standby, cluster.config(standby).may_vote(true)).wait()?;
    wait_for_no_alarm(&cluster, 0, AlarmKind::ZoneAtRisk);
    Ok(())
}

#[test]
fn a_missing_confirmation_is_an_alarm_until_the_next_one() {
    let cluster = open_with(3, |_, config| config.slow_call_threshold(TIMEOUT));
    let [leader, follower, other] = cluster.roles();
    for to in [leader, other] {
        let faults = LinkFaults::default().cut();
        cluster.network().set_faults(cluster.id(follower), cluster.id(to), faults);
    }
    cluster.at(follower).monitor().overview().wait().unwrap();
    wait_for_alarm(&cluster, follower, AlarmKind::Unconfirmed);
    cluster.network().heal_all();
    cluster.catch_up(follower);
    wait_for_no_alarm(&cluster, follower, AlarmKind::Unconfirmed);
}

/// ALM-26
#[test]
fn a_dead_member_comes_before_a_slow_call() {
    let cluster = open_with(3, |_, config| config.slow_call_threshold(ELECTION_TIMEOUT / 4));
    let [leader, follower, _] = cluster.roles();
    // The followers do not learn of the crash, so the put waits for an election.
    cluster.network().isolate(cluster.id(leader));
    cluster.store_at(follower).put("k", "").wait().unwrap();
    cluster.wait_until("both alarms", || {
        let kinds = Vec::from_iter(cluster.at(follower).alarms().iter().map(|alarm| alarm.kind));
        kinds == [AlarmKind::MemberUnavailable, AlarmKind::SlowCall]
    });
}

/// MEM-53
#[test]
fn a_cut_link_between_the_followers_is_an_alarm_that_names_both() {
    let cluster = open(3);
    let [leader, one, other] = cluster.roles();
    let faults = LinkFaults::default().cut();
    for (from, to) in [(one, other), (other, one)] {
        cluster.network().set_faults(cluster.id(from), cluster.id(to), faults);
    }
    let names = [one, other].map(|member| format!("{:?}", cluster.at(member).status().name));
    for member in [leader, one, other] {
        cluster.wait_until("one alarm with both names", || {
            let problems = problems(&cluster, member, AlarmKind::LinkCut);
            problems.len() == 1 && names.iter().all(|name| problems[0].contains(name))
        });
    }
    cluster.network().heal_all();
    wait_for_no_alarm(&cluster, leader, AlarmKind::LinkCut);
}

/// A link on which the bulk envelopes for one member wait until the test passes them on.
#[derive(Default)]
struct Bottleneck {
    /// The other two members. `None` lets all envelopes pass.
    spared: Option<[NodeId; 2]>,
    waiting: VecDeque<Box<dyn FnOnce() + Send>>,
}

struct SlowTransport {
    inner: Arc<dyn Transport>,
    bottleneck: Arc<Mutex<Bottleneck>>,
}

impl Transport for SlowTransport {
    fn start(&self, inbox: Inbox) {
        self.inner.start(inbox);
    }

    fn members_changed(&self, peers: &[Peer]) {
        self.inner.members_changed(peers);
    }

    fn send(&self, to: NodeId, lane: Lane, envelope: Bytes) {
        let inner = Arc::clone(&self.inner);
        let send = move || inner.send(to, lane, envelope);
        let is_slow = lane == Lane::Bulk
            && self.bottleneck.lock().spared.is_some_and(|spared| !spared.contains(&to));
        if is_slow {
            self.bottleneck.lock().waiting.push_back(Box::new(send));
        } else {
            send();
        }
    }

    fn send_to(&self, address: &str, message: Bytes) {
        self.inner.send_to(address, message);
    }
}

fn open_with_bottleneck() -> Result<(LocalCluster, Arc<Mutex<Bottleneck>>)> {
    let cluster = prepare(3, |_, config| config.slow_call_threshold(ELECTION_TIMEOUT / 4));
    let bottleneck = Arc::<Mutex<Bottleneck>>::default();
    for member in 0..3 {
        let inner = Arc::new(cluster.network().endpoint());
        let transport = SlowTransport { inner, bottleneck: Arc::clone(&bottleneck) };
        cluster.insert(member, Node::open(cluster.config(member), transport).wait()?)?;
    }
    cluster.wait_ready(TIMEOUT).wait()?;
    Ok((cluster, bottleneck))
}

/// ALM-23
#[test]
fn a_summary_is_ready_only_if_wait_ready_succeeds() -> Result<()> {
    let (cluster, bottleneck) = open_with_bottleneck()?;
    let [leader, slow, other] = cluster.roles();
    let node = cluster.at(slow);
    let is_ready = || node.monitor().overview().wait().unwrap().node.is_ready;
    cluster.wait_until("a ready summary", is_ready);
    bottleneck.lock().spared = Some([cluster.id(leader), cluster.id(other)]);
    cluster.store_at(leader).put("k", "v").wait()?;
    assert!(!is_ready());
    node.wait_ready(ELECTION_TIMEOUT / 2).wait().unwrap_err();
    bottleneck.lock().spared = None;
    cluster.wait_until("a ready summary", is_ready);
    Ok(())
}

/// ALM-24
#[test]
fn a_replica_that_rejoins_slowly_is_not_reported_as_unreachable() -> Result<()> {
    let (cluster, bottleneck) = open_with_bottleneck()?;
    let [leader, slow, other] = cluster.roles();
    let old = cluster.id(slow);
    bottleneck.lock().spared = Some([cluster.id(leader), cluster.id(other)]);
    cluster.wipe(slow).wait()?;
    cluster.start(slow).wait()?;
    cluster.wait_until("the new id", || ![old, NodeId::default()].contains(&cluster.id(slow)));
    let reported = || problems(&cluster, leader, AlarmKind::MemberUnavailable).concat();
    let mut text = String::new();
    cluster.wait_until("the catch-up", || {
        text = reported();
        text.contains("is catching up")
    });
    assert!(!text.contains("does not respond"), "{text}");
    cluster.crash(slow).wait()?;
    cluster.wait_until("the crash", || reported().contains("does not respond"));
    Ok(())
}

/// ALM-20, ALM-21
#[test]
fn a_lagging_voter_is_an_alarm_on_all_members_and_does_not_blame_the_quorum() -> Result<()> {
    let (cluster, bottleneck) = open_with_bottleneck()?;
    let [leader, slow, other] = cluster.roles();
    cluster.catch_up(slow);
    bottleneck.lock().spared = Some([cluster.id(leader), cluster.id(other)]);

    let name = format!("{:?}", cluster.at(slow).status().name);
    let names_it = |member| {
        let problems = problems(&cluster, member, AlarmKind::VoterLagging);
        problems.len() == 1 && problems[0].contains(&name)
    };
    let cause = "for this member to catch up";
    cluster.wait_until("the alarms about the lag", || {
        // The member keeps making progress, but entries are committed faster than they reach it.
        for _ in 0..4 {
            cluster.store_at(leader).put("k", "v").timeout(TIMEOUT).wait().unwrap();
        }
        let next = bottleneck.lock().waiting.pop_front();
        if let Some(send) = next {
            send();
        }
        let result = cluster.store_at(slow).put("k", "v").timeout(ELECTION_TIMEOUT / 2).wait();
        result.is_err_and(|error| error.to_string().contains(cause))
            && problems(&cluster, slow, AlarmKind::SlowCall).concat().contains(cause)
            && (0..3).all(names_it)
    });

    bottleneck.lock().spared = None;
    for member in 0..3 {
        wait_for_no_alarm(&cluster, member, AlarmKind::VoterLagging);
    }
    Ok(())
}

/// ALM-20
#[test]
fn the_alarm_about_a_full_disk_does_not_hide_the_lag() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(
        3,
        move |member, config| if member == 2 { config.vfs(disk.clone()) } else { config },
    );
    faults.fill_while_exists(&cluster.dir(2));
    cluster.wait_until("both alarms", || {
        // A write can fail if the faulty member leads.
        let _ = cluster.store_at(0).put("k", vec![1; 16 << 10]).timeout(ELECTION_TIMEOUT).wait();
        let alarms = cluster.at(0).alarms();
        alarms.iter().any(|alarm| alarm.problem.contains("has no room"))
            && alarms.iter().any(|alarm| alarm.kind == AlarmKind::VoterLagging)
    });
}

#[test]
fn a_stalled_a_full_and_a_failed_disk_are_alarms() -> Result<()> {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(
        3,
        move |member, config| if member == 2 { config.vfs(disk.clone()) } else { config },
    );
    let write_until = |kind: AlarmKind| {
        cluster.wait_until(kind.name(), || {
            // A write can fail if the faulty member leads.
            let _ =
                cluster.store_at(0).put("k", vec![1; 16 << 10]).timeout(ELECTION_TIMEOUT).wait();
            !problems(&cluster, 2, kind).is_empty()
        });
    };
    faults.block_syncs();
    write_until(AlarmKind::DiskStalled);
    // MEM-65
    let error = cluster.store_at(2).put("k", "v").timeout(ELECTION_TIMEOUT).wait().unwrap_err();
    let named = &problems(&cluster, 2, AlarmKind::DiskStalled)[0];
    assert!(named.contains(&format!("{:?}", cluster.at(2).status().name)), "{named}");
    assert!(error.to_string().contains("the disks of the members"), "{error}");
    write_until(AlarmKind::VoterLagging);
    faults.unblock_syncs();
    wait_for_no_alarm(&cluster, 2, AlarmKind::DiskStalled);

    let filler = cluster.path("filler");
    fs::write(&filler, "").unwrap();
    faults.fill_while_exists(&filler);
    write_until(AlarmKind::DiskFull);
    fs::remove_file(&filler).unwrap();
    wait_for_no_alarm(&cluster, 2, AlarmKind::DiskFull);

    faults.fail_syncs("the disk has failed");
    write_until(AlarmKind::Halted);
    faults.stop_failing();
    cluster.crash(2).wait()?;
    cluster.start(2).wait()?;
    wait_for_no_alarm(&cluster, 2, AlarmKind::Halted);
    Ok(())
}

#[test]
fn a_lost_disk_is_an_alarm_until_a_restart() -> Result<()> {
    let cluster = open(3);
    cluster.crash(2).wait()?;
    fs::remove_dir_all(cluster.dir(2)).unwrap();
    cluster.start(2).wait()?;
    wait_for_alarm(&cluster, 2, AlarmKind::Healed);
    cluster.settle(3);
    cluster.restart(2).wait()?;
    wait_for_no_alarm(&cluster, 2, AlarmKind::Healed);
    Ok(())
}

#[test]
fn different_states_are_an_alarm_until_one_is_removed() -> Result<()> {
    let cluster = open_with(2, |_, config| config.state_check_interval(ELECTION_TIMEOUT));
    let store = cluster.store_at(0);
    store.put("k", "right").wait()?;
    corrupt_state(&cluster.at(0), b"k", b"wrong");
    store.put("other", "").wait()?;
    wait_for_alarm(&cluster, 0, AlarmKind::Diverged);
    succeed(|| cluster.at(0).members().remove(cluster.id(1)));
    wait_for_no_alarm(&cluster, 0, AlarmKind::Diverged);
    Ok(())
}

#[test]
fn three_quarters_of_the_quota_are_an_alarm() -> Result<()> {
    let cluster = open_with(1, |_, config| config.quota_bytes(2 << 20));
    for key in ["a", "b", "c"] {
        wait_for_no_alarm(&cluster, 0, AlarmKind::Quota);
        cluster.store_at(0).put(key, vec![0; 512 << 10]).wait()?;
    }
    wait_for_alarm(&cluster, 0, AlarmKind::Quota);
    cluster.store_at(0).delete("a").wait()?;
    wait_for_no_alarm(&cluster, 0, AlarmKind::Quota);
    Ok(())
}

/// ALM-9
#[test]
fn dead_jobs_are_an_alarm_until_the_last_one_is_gone() -> Result<()> {
    let cluster = open(1);
    let store = cluster.store_at(0);
    let session = store.session(TIMEOUT).wait()?;
    let queue = store.scoped("eu/").queue("mail");
    for id in ["1", "2"] {
        queue.enqueue("").id(id).wait()?;
        queue.claim().session(&session).wait()?.reject("failed").wait()?;
    }
    let found = problems(&cluster, 0, AlarmKind::DeadJobs);
    assert_eq!(found, ["the queue \"eu/mail\" has dead jobs: 2"]);
    for id in ["1", "2"] {
        wait_for_alarm(&cluster, 0, AlarmKind::DeadJobs);
        queue.cancel(id).wait()?;
    }
    wait_for_no_alarm(&cluster, 0, AlarmKind::DeadJobs);
    Ok(())
}

/// ALM-9
#[test]
fn the_last_alarm_of_a_kind_counts_the_queues_that_are_not_named() -> Result<()> {
    let cluster = open(1);
    let store = cluster.store_at(0);
    let session = store.session(TIMEOUT).wait()?;
    for count in 1..=9 {
        let queue = store.queue(format!("q{count}"));
        queue.enqueue("").wait()?;
        queue.claim().session(&session).wait()?.reject("failed").wait()?;
        assert_eq!(problems(&cluster, 0, AlarmKind::DeadJobs).len(), count.min(6));
    }
    let found = problems(&cluster, 0, AlarmKind::DeadJobs);
    assert_eq!(found[5], "4 more alarms of the kind dead_jobs");
    Ok(())
}

/// ALM-9
#[test]
fn each_tenant_sees_its_own_alarms_and_no_others() -> Result<()> {
    let cluster = open_with(1, |_, config| config.slow_call_threshold(TIMEOUT));
    let session = cluster.store_at(0).session(TIMEOUT).wait()?;
    let scopes = ["a/", "b/", "c/", "d/", "e/", "f/"];
    for store in scopes.map(|scope| cluster.store_at(0).scoped(scope)) {
        let queue = store.queue("q");
        queue.enqueue("").wait()?;
        queue.claim().session(&session).wait()?.reject("failed").wait()?;
        let schedules = store.schedules().with_clock(|| SystemTime::now() + DAY);
        schedules.declare(Schedule::every("s", DAY, queue.enqueue(""))).wait()?;
    }
    for (scope, count) in scopes.map(|scope| (scope, 2)).into_iter().chain([("healthy/", 0)]) {
        let access = Access::none().read(KeyRange::prefix(scope)).read(KeyRange::key("a"));
        let admin = Admin::new(cluster.connector(&[0], "client", access)).timeout(TIMEOUT);
        for alarms in [admin.summary()?.alarms, admin.overview()?.node.alarms] {
            assert_eq!(alarms.len(), count, "{alarms:?}");
            assert!(alarms.iter().all(|alarm| alarm.problem.contains(scope)), "{alarms:?}");
        }
    }
    Ok(())
}

/// SCH-6, ALM-9
#[test]
fn a_cursor_in_the_future_is_an_alarm_wherever_its_record_is() -> Result<()> {
    let cluster = open_with(1, |_, config| on_disk(config));
    let store = || cluster.store_at(0).scoped("eu/");
    let daily = |name| Schedule::every(name, DAY, store().queue("q").enqueue(vec![0; 1000]));
    let ahead_by = |lead| store().schedules().with_clock(move || SystemTime::now() + lead);
    ahead_by(Duration::from_secs(50)).declare(daily("nearly right")).wait()?;
    let names = ["a", "b", "c", "d", "e", "f"];
    for name in names {
        ahead_by(DAY).declare(daily(name)).wait()?;
    }
    let found = problems(&cluster, 0, AlarmKind::ScheduleAhead);
    assert_eq!(found[5..], ["1 more alarm of the kind schedule_ahead"]);
    for name in &names[1..] {
        store().schedules().delete(*name).wait()?;
    }

    evict(&cluster, &[0]);
    cluster.restart(0).wait()?;
    let added = cluster.add().wait()?;
    cluster.wait_ready(TIMEOUT).wait()?;
    cluster.at(0).backup(cluster.path("backup")).wait()?;
    let restored = open_restored(1, &cluster.path("backup"));
    for (cluster, member) in [(&cluster, 0), (&cluster, added), (&restored, 0)] {
        let found = problems(cluster, member, AlarmKind::ScheduleAhead);
        assert_eq!(found, ["the schedule \"eu/a\" has its cursor in the future"]);
    }
    store().schedules().reset("a").wait()?;
    wait_for_no_alarm(&cluster, added, AlarmKind::ScheduleAhead);
    Ok(())
}

/// Waits until the alarms of one kind, as a client sees them, have exactly these problems.
#[track_caller]
fn wait_for_problems(cluster: &LocalCluster, kind: &str, expected: &[&str]) {
    let admin = Admin::new(cluster.connector(&[0], "client", Access::all())).timeout(TIMEOUT);
    cluster.wait_until(&format!("{kind}: {expected:?}"), || {
        let alarms = admin.summary().unwrap().alarms;
        let found = Vec::from_iter(alarms.iter().filter(|alarm| alarm.kind.name() == kind));
        found.len() == expected.len()
            && found.iter().zip(expected).all(|(alarm, text)| alarm.problem.contains(text))
    });
}

/// Runs `schedule` with a clock that stands at `time`, until it has handled that due time.
fn run_until(store: &Store, schedule: Schedule, time: SystemTime) -> Result<()> {
    let schedules = store.schedules().with_clock(move || time);
    schedules.declare(schedule).wait()?;
    let mut changes = store.watch(KeyRange::prefix(&b"\xffquorate/schedule/"[..])).start()?;
    schedules.run([]).until(changes.next()).wait()
}

/// Returns the start of the day that was `days` days before the one that began two minutes ago.
fn midnight(days: u32) -> SystemTime {
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() - 120;
    SystemTime::UNIX_EPOCH + Duration::from_secs(since_epoch / 86_400 * 86_400) - DAY * days
}

/// SCH-17
#[test]
fn a_job_that_holds_up_its_schedule_is_an_alarm() -> Result<()> {
    let cluster = open(1);
    let store = cluster.store_at(0);
    let session = store.session(TIMEOUT * 4).wait()?;
    let daily = |name: &str| Schedule::every(name, DAY, store.queue(name).enqueue(""));
    let start = |schedule: &dyn Fn() -> Schedule| {
        let declared_at = midnight(2);
        store.schedules().with_clock(move || declared_at).declare(schedule()).wait()?;
        run_until(&store, schedule(), midnight(1))
    };

    start(&|| daily("skips"))?;
    let hanging = store.queue("skips").claim().session(&session).wait()?;
    run_until(&store, daily("skips"), midnight(0))?;
    assert_eq!(store.schedules().get("skips").wait()?.unwrap().skipped, 1);
    wait_for_problems(&cluster, "schedule_stalled", &["its last job is still running"]);
    hanging.ack().wait()?;
    wait_for_problems(&cluster, "schedule_stalled", &[]);

    start(&|| daily("waits").missed_runs(MissedRuns::UpTo(5)))?;
    wait_for_problems(&cluster, "schedule_stalled", &["its last job is still waiting"]);
    let _hanging = store.queue("waits").claim().session(&session).wait()?;
    wait_for_problems(&cluster, "schedule_stalled", &["its last job is still running"]);
    Ok(())
}

/// SCH-17
#[test]
fn a_job_of_a_deleted_schedule_that_holds_up_its_successor_is_an_alarm() -> Result<()> {
    let cluster = open(1);
    let store = cluster.store_at(0).scoped("eu/");
    let session = store.session(TIMEOUT * 4).wait()?;
    let daily = || Schedule::every("a/b", DAY, store.queue("q").enqueue(""));
    let yesterday = store.schedules().with_clock(|| midnight(1));
    yesterday.declare(daily()).wait()?;
    yesterday.trigger("a/b").wait()?;
    let hanging = store.queue("q").claim().session(&session).wait()?;
    yesterday.delete("a/b").wait()?;
    yesterday.declare(daily()).wait()?;

    run_until(&store, daily(), midnight(0))?;
    wait_for_problems(&cluster, "schedule_stalled", &["its last job is still running"]);
    hanging.ack().wait()?;
    wait_for_problems(&cluster, "schedule_stalled", &[]);
    Ok(())
}

/// SCH-17: A runner that cannot enqueue a run for a minute skips it, and so moves the cursor.
#[test]
fn a_failing_runner_that_skips_each_run_is_an_alarm() -> Result<()> {
    const LATE: Duration = Duration::from_secs(61);
    let cluster = open(1);
    let store = cluster.store_at(0);
    let daily = |name: &str| {
        Schedule::every(name, DAY, store.queue(name).enqueue("").max_len(1))
            .missed_runs(MissedRuns::Skip)
            .allow_overlap()
    };
    let at = |time| store.schedules().with_clock(move || time);
    let fail_and_skip = |name, due| {
        let runner = at(due).run([]);
        let handle = runner.handle();
        std::thread::scope(|scope| {
            let running = scope.spawn(|| runner.wait());
            cluster.wait_until("a failure", || handle.status().obstacle.is_some());
            handle.stop();
            running.join().unwrap()
        })?;
        run_until(&store, daily(name), due + LATE)
    };

    // The skips of a pause are no stall.
    at(midnight(3)).declare(daily("resumed")).wait()?;
    at(midnight(3)).pause("resumed").wait()?;
    at(midnight(0) + LATE).resume("resumed").wait()?;

    at(midnight(3)).declare(daily("full")).wait()?;
    run_until(&store, daily("full"), midnight(2))?;
    for days in [1, 0] {
        fail_and_skip("full", midnight(days))?;
    }
    store.queue("never").enqueue("").wait()?;
    at(midnight(2)).declare(daily("never")).wait()?;
    for days in [1, 0] {
        fail_and_skip("never", midnight(days))?;
    }
    let expected = [
        "\"full\" makes no jobs: its latest runs were skipped",
        "\"never\" makes no jobs: its latest runs were skipped",
    ];
    wait_for_problems(&cluster, "schedule_stalled", &expected);

    store.queue("full").claim().wait()?.ack().wait()?;
    store.schedules().trigger("full").wait()?;
    wait_for_problems(&cluster, "schedule_stalled", &expected[1..]);
    Ok(())
}

/// SCH-17, ALM-9
#[test]
fn a_schedule_that_no_runner_handles_is_an_alarm_unless_it_is_paused() -> Result<()> {
    let cluster = open_with(1, |_, config| on_disk(config));
    let store = || cluster.store_at(0).scoped("eu/");
    let job = || store().queue("q").enqueue(vec![0; 1000]);
    let long_ago = store().schedules().with_clock(|| midnight(2));
    long_ago.declare(Schedule::every("interval", DAY, job())).wait()?;
    long_ago.declare(Schedule::cron("pattern", "@daily", job())).wait()?;
    long_ago.declare(Schedule::every("paused", DAY, job())).wait()?;
    long_ago.pause("paused").wait()?;
    long_ago.declare(Schedule::every("not due", DAY * 100_000, job())).wait()?;
    store().put(&b"\xffquorate/schedule/garbage/"[..], "no record").wait()?;
    let expected = [
        "\"eu/garbage\" makes no jobs: its record is unreadable",
        "\"eu/interval\" makes no jobs: no runner",
        "\"eu/pattern\" makes no jobs: no runner",
    ];
    wait_for_problems(&cluster, "schedule_stalled", &expected);

    let access = Access::none().read(KeyRange::prefix("us/"));
    let stranger = Admin::new(cluster.connector(&[0], "other", access)).timeout(TIMEOUT);
    assert!(stranger.summary()?.alarms.iter().all(|alarm| !alarm.problem.contains("eu/")));

    evict(&cluster, &[0]);
    cluster.restart(0).wait()?;
    wait_for_problems(&cluster, "schedule_stalled", &expected);
    store().schedules().delete("garbage").wait()?;
    let runner = store().schedules().run([]);
    let handle = runner.handle();
    let runner = std::thread::spawn(|| runner.wait());
    wait_for_problems(&cluster, "schedule_stalled", &[]);
    handle.stop();
    runner.join().unwrap()
}

/// Overwrites one key `times` times, and returns the revision of its first version.
fn overwrite(store: &Store, key: &[u8], value_bytes: usize, times: usize) -> Result<Revision> {
    let put = || store.put(key, vec![7; value_bytes]).timeout(TIMEOUT).wait();
    let first = put()?.header.revision;
    for _ in 0..times {
        put()?;
    }
    Ok(first)
}

fn is_readable(store: &Store, revision: Revision) -> Result<bool> {
    match store.get("k").at(revision).wait() {
        Err(error) if error.is_compacted() => Ok(false),
        result => result.map(|_| true),
    }
}

/// Overwrites one key `times` times. Returns whether its first version is still readable.
fn keeps_overwrites(store: &Store, value_bytes: usize, times: usize) -> Result<bool> {
    is_readable(store, overwrite(store, b"k", value_bytes, times)?)
}

/// Overwrites one key, and waits for the compaction of its first version, which comes with a tick.
fn overwrite_until_compacted(
    cluster: &LocalCluster,
    key: &[u8],
    value_bytes: usize,
    times: usize,
) -> Result<()> {
    let store = cluster.store_at(0);
    let first = overwrite(&store, key, value_bytes, times)?;
    cluster.wait_until("a compaction", || !is_readable(&store, first).unwrap());
    Ok(())
}

/// CMP-15: Large values leave the memory, so they need no compaction even with a small budget.
#[test]
fn a_retention_wins_over_the_default_size_of_the_history() -> Result<()> {
    let by_time = open_with(1, |_, config| config.retain_time(DAY));
    assert!(keeps_overwrites(&by_time.store_at(0), 1 << 20, 80)?);
    let by_count = open_with(1, |_, config| config.retain_revisions(1000).memory_bytes(8 << 20));
    assert!(keeps_overwrites(&by_count.store_at(0), 100_000, 80)?);
    for cluster in [by_time, by_count] {
        wait_for_problems(&cluster, "short_history", &[]);
    }
    Ok(())
}

/// ALM-30
#[test]
fn a_history_that_is_shorter_than_its_retention_is_an_alarm() -> Result<()> {
    let cluster = open_with(1, |_, config| config.retain_time(DAY).memory_bytes(8 << 20));
    overwrite_until_compacted(&cluster, &b"k".repeat(60_000), 0, 200)?;
    wait_for_problems(&cluster, "short_history", &["memory"]);
    wait_for_no_alarm(&cluster, 0, AlarmKind::Memory);

    let cluster = open_with(1, |_, config| config.retain_revisions(50).quota_bytes(2 << 20));
    overwrite_until_compacted(&cluster, b"k", 100_000, 30)?;
    wait_for_problems(&cluster, "short_history", &["quota"]);
    overwrite(&cluster.store_at(0), b"k", 1, 60)?;
    wait_for_problems(&cluster, "short_history", &[]);
    Ok(())
}

/// ALM-14: Each lease stores its scope, so a few leases with a long scope reach the limit.
#[test]
fn the_leases_of_a_client_are_an_alarm_before_its_puts_with_a_ttl_fail() -> Result<()> {
    let cluster = open(1);
    let client = cluster.connect(&[0], "app", Access::all());
    let scoped = client.scoped(vec![b'x'; 900_000]);
    for _ in 0..24 {
        scoped.grant(DAY).wait()?;
    }
    assert_eq!(problems(&cluster, 0, AlarmKind::ClientLeases), [""; 0]);
    let last = scoped.grant(DAY).wait()?.id;
    wait_for_alarm(&cluster, 0, AlarmKind::ClientLeases);
    assert!(problems(&cluster, 0, AlarmKind::ClientLeases)[0].contains("\"app\""));
    client.put("k", "").ttl(DAY).wait()?;
    scoped.revoke(last).wait()?;
    wait_for_no_alarm(&cluster, 0, AlarmKind::ClientLeases);
    Ok(())
}

/// ALM-15
#[test]
fn a_cluster_that_has_outgrown_its_one_voter_is_an_alarm() {
    let cluster = open(3);
    succeed(|| cluster.at(0).members().set_voters(1));
    wait_for_alarm(&cluster, 0, AlarmKind::TooFewVoters);
    succeed(|| cluster.at(0).members().set_voters(3));
    wait_for_no_alarm(&cluster, 0, AlarmKind::TooFewVoters);
}

/// ALM-16
#[test]
fn keys_that_outgrow_the_budget_are_an_alarm_and_values_are_not() -> Result<()> {
    let cluster = open_with(1, |_, config| config.memory_bytes(8 << 20));
    let store = cluster.store_at(0);
    for number in 0..12 {
        store.put(format!("value/{number}"), vec![0; 900_000]).wait()?;
    }
    assert_eq!(problems(&cluster, 0, AlarmKind::Memory), [""; 0]);
    for number in 0..300 {
        store.put(format!("key/{number:030000}"), "").wait()?;
    }
    wait_for_alarm(&cluster, 0, AlarmKind::Memory);
    store.delete(KeyRange::prefix("key/")).wait()?;
    // No compaction removes the deletions of the newest revision.
    store.compact(store.put("later", "").wait()?.header.revision).wait()?;
    wait_for_no_alarm(&cluster, 0, AlarmKind::Memory);
    Ok(())
}

/// CFG-49, CFG-59
#[test]
fn an_import_waits_for_a_slow_snapshot_and_says_so_while_locks_pass() -> Result<()> {
    let patience = Duration::from_millis(500);
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| {
        config.memory_bytes(8 << 20).slow_call_threshold(patience).vfs(disk.clone())
    });
    let store = cluster.store_at(0);
    let import = |number| store.put(format!("import/{number}"), vec![0; 900_000]);
    import(0).wait()?;
    faults.block_snapshots();
    import(1).wait()?;
    faults.wait_for_a_sync();
    import(2).wait()?;

    let late = import(3).timeout(patience).wait();
    let alarms = problems(&cluster, 0, AlarmKind::SlowCall);
    let start =
        |client: &Store, bytes| Started::new(client.put("key", vec![0; bytes]).timeout(TIMEOUT));
    let waiting = start(&store, 500_000);
    let bulk = cluster.connect(&[0], "bulk", Access::all());
    let _room_of_all_clients = [start(&bulk, 500_000), start(&bulk, 500_000)];
    let importer = cluster.connect(&[0], "importer", Access::all());
    let small = |number| importer.put(format!("small/{number}"), vec![0; 3_000]).timeout(patience);
    let passed = (0..400).take_while(|number| small(*number).wait().is_ok()).count();
    let _assured_requests = [start(&importer, 100), start(&importer, 100)];
    let lock_of_importer = importer.lock("import").acquire().timeout(TIMEOUT).wait();
    let handle_request = |store: Store| {
        let guard = store.lock("customer").acquire().timeout(TIMEOUT).wait()?;
        guard.store().put("balance", vec![0; 4 << 10]).wait()?;
        guard.release().wait()
    };
    let client = cluster.connect(&[0], "client", Access::all());
    let handled = [store.clone(), client].map(handle_request);
    // A node cannot close while its snapshot is blocked, so the assertions follow.
    faults.unblock_syncs();

    assert!(matches!(handled, [Ok(true), Ok(true)]), "{handled:?}");
    assert!(
        (50..100).contains(&passed),
        "the reserve has taken {passed} small writes of one share"
    );
    drop(lock_of_importer?);
    let error = late.unwrap_err();
    assert!(error.to_string().contains("waited for a snapshot"), "{error}");
    assert!(alarms.concat().contains("mostly for a snapshot"), "{alarms:?}");
    waiting.finish().map(drop)
}
