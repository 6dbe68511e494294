//! The hour for which all members serve before the format rises.

use std::time::Duration;

use quorate::internals::{Core, NEXT_RELEASE, TRIAL_FORMAT};
use quorate::{Config, Format, FormatRange};
use quorate_sim::{Builder, Cluster, Seed};

const MINUTE: Duration = Duration::from_secs(60);
const THIS_RELEASE: FormatRange = FormatRange::SUPPORTED;
const ALL: [&str; 3] = ["a", "b", "c"];

/// A cluster whose slow timers make hours cheap.
struct SlowCluster(Cluster);

impl SlowCluster {
    fn new(members: usize, max_format: u8) -> Self {
        let configure = move |config: Config| {
            let config = config.max_format(max_format).request_timeout(MINUTE);
            config.heartbeat_interval(MINUTE / 30).election_timeout(MINUTE / 6)
        };
        let builder = Builder::new(Seed::new(1)).members(members).config(configure);
        let cluster = Self(builder.build().unwrap());
        cluster.run_minutes(1);
        cluster
    }

    /// Kills a member, and starts it with a release.
    fn install(&self, name: &str, release: FormatRange) {
        let position = self.0.position(name).unwrap();
        self.0.shared.world.lock().stopper().install(position, release, u8::MAX);
        self.0.start(name).unwrap();
        assert!(self.0.run_until(MINUTE, |cluster| cluster.is_up(name).unwrap()).unwrap());
    }

    fn roll_out(&self, release: FormatRange) {
        for name in self.0.names() {
            self.install(&name, release);
            self.0.run_for(MINUTE / 2).unwrap();
        }
    }

    fn run_minutes(&self, minutes: u32) {
        self.0.run_for(MINUTE * minutes).unwrap();
    }

    fn format(&self) -> Format {
        self.0.shared.world.lock().machines.newest().map(Core::format).unwrap()
    }

    /// Asserts that the format is unchanged for `minutes`, and is the newest a few minutes later.
    #[track_caller]
    fn assert_rise_after(&self, minutes: u32) {
        let before = self.format();
        self.run_minutes(minutes);
        assert!(before < TRIAL_FORMAT && self.format() == before, "the format has risen early");
        self.run_minutes(4);
        assert_eq!(self.format(), TRIAL_FORMAT);
    }
}

/// BST-26
#[test]
fn the_format_rises_an_hour_after_the_last_upgrade() {
    for max_format in 1..=THIS_RELEASE.newest().get() {
        let cluster = SlowCluster::new(3, max_format);
        cluster.install("a", NEXT_RELEASE);
        cluster.install("b", NEXT_RELEASE);
        cluster.run_minutes(10);
        cluster.install("c", NEXT_RELEASE);
        cluster.assert_rise_after(59);
    }
}

/// BST-26: All members crash together, so each restart also elects a Raft leader.
#[test]
fn restarts_do_not_begin_the_hour_anew() {
    for members in [1, 3] {
        let cluster = SlowCluster::new(members, u8::MAX);
        let restart_and_run = |times| {
            for _ in 0..times {
                for name in cluster.0.names() {
                    cluster.install(&name, NEXT_RELEASE);
                }
                cluster.run_minutes(5);
            }
        };
        restart_and_run(12);
        assert!(cluster.format() < TRIAL_FORMAT);
        // A restart loses the minute that has begun.
        restart_and_run(6);
        assert_eq!(cluster.format(), TRIAL_FORMAT, "{members} members");
    }
}

/// BST-26: There is no minute in which no member restarts.
#[test]
fn staggered_restarts_do_not_postpone_the_rise() {
    let cluster = SlowCluster::new(3, u8::MAX);
    for name in ALL.iter().cycle().take(140) {
        cluster.install(name, NEXT_RELEASE);
        cluster.0.run_for(MINUTE * 5 / 6).unwrap();
    }
    assert_eq!(cluster.format(), TRIAL_FORMAT);
}

/// BST-26: The replacement has not served with the newest release.
#[test]
fn a_further_upgrade_of_a_member_without_a_disk_begins_the_hour_anew() {
    let cluster = SlowCluster::new(3, Format::FIRST.get());
    for (name, release) in ALL.into_iter().zip([NEXT_RELEASE, NEXT_RELEASE, THIS_RELEASE]) {
        cluster.install(name, release);
    }
    cluster.run_minutes(50);
    cluster.0.wipe("c").unwrap();
    cluster.install("c", NEXT_RELEASE);
    cluster.assert_rise_after(58);
}

/// BST-26
#[test]
fn members_that_often_lose_their_disks_do_not_begin_the_hour_anew() {
    let cluster = SlowCluster::new(3, u8::MAX);
    cluster.roll_out(NEXT_RELEASE);
    for (step, name) in ALL.iter().cycle().take(8).enumerate() {
        assert!(step > 5 || cluster.format() < TRIAL_FORMAT);
        cluster.run_minutes(10);
        cluster.0.wipe(name).unwrap();
        cluster.0.start(name).unwrap();
    }
    assert_eq!(cluster.format(), TRIAL_FORMAT);
}

/// BST-26
#[test]
fn a_rollback_begins_the_hour_anew() {
    for (members, loses_disk) in [(1, false), (3, false), (3, true)] {
        let cluster = SlowCluster::new(members, u8::MAX);
        cluster.roll_out(NEXT_RELEASE);
        cluster.run_minutes(50);
        cluster.install("a", THIS_RELEASE);
        cluster.run_minutes(1);
        if loses_disk {
            cluster.0.wipe("a").unwrap();
        }
        cluster.install("a", NEXT_RELEASE);
        cluster.assert_rise_after(59);
    }
}

/// BST-26: A rollback to the release in between must stay possible too.
#[test]
fn a_further_upgrade_begins_the_hour_anew() {
    let cluster = SlowCluster::new(3, Format::FIRST.get());
    cluster.roll_out(THIS_RELEASE);
    cluster.run_minutes(50);
    cluster.roll_out(NEXT_RELEASE);
    cluster.assert_rise_after(58);
}

/// BST-26
#[test]
fn a_release_that_fails_after_each_start_can_be_rolled_back() {
    let cluster = SlowCluster::new(1, u8::MAX);
    for _ in 0..120 {
        cluster.install("a", NEXT_RELEASE);
        cluster.0.run_for(MINUTE * 3 / 4).unwrap();
    }
    cluster.install("a", THIS_RELEASE);
    cluster.0.store("a").unwrap().put("key", "").wait().unwrap();
    assert_eq!(cluster.format(), THIS_RELEASE.newest());
}

/// BST-26
#[test]
fn a_member_that_is_down_does_not_serve() {
    let cluster = SlowCluster::new(3, u8::MAX);
    cluster.roll_out(NEXT_RELEASE);
    cluster.0.crash("c").unwrap();
    cluster.run_minutes(20);
    cluster.0.start("c").unwrap();
    cluster.assert_rise_after(58);
}
