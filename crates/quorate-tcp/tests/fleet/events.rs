//! What happens to a fleet, and how long it needs to recover.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::workload::{FleetWorkload, MEMBERS};
use super::{copies, deployments};

/// The event that can only be the first one of a cluster.
pub(crate) const LATE: &str = "late";

/// The other events, with their names.
pub(crate) const EVENTS: [(&str, FleetEvent); 19] = [
    ("empty-disk", |round| round.restart_one("empty disk", Loss::Disk)),
    ("new-address", |round| round.restart_one("new address", Loss::Address)),
    ("both", |round| round.restart_one("empty disk and new address", Loss::Both)),
    ("all-move", FleetRound::move_all),
    ("swap", FleetRound::swap_addresses),
    ("new-name", FleetRound::replace_with_new_name),
    ("flipped-bit", FleetRound::flip_bit),
    ("rolling-update", FleetRound::update_without_volumes),
    ("scale", deployments::scale),
    ("blue-green", deployments::blue_green),
    ("rollback", deployments::roll_back),
    ("surge", deployments::surge),
    ("all-close", deployments::close_all),
    ("no-volumes", deployments::lose_extra_replicas),
    ("grow", deployments::grow_from_one),
    ("dead-joiners", deployments::lose_joiners),
    ("zone", deployments::lose_zone),
    ("copy", copies::supersede_host),
    ("all-copied", copies::start_copies),
];

pub(crate) const TABLE_HEAD: &str =
    "event                             hits      healthy after  longest pause  terms  checked";

/// The number of writes that must be acknowledged before each event.
const WRITES_PER_EVENT: u64 = 100;
/// The offset of the first record in a log segment.
const FIRST_RECORD: usize = 4_096;

type FleetEvent = fn(&mut FleetRound);

/// The life of one cluster.
pub(crate) struct FleetRound {
    pub(crate) cluster: FleetWorkload,
    pub(crate) rng: Rng,
    /// The start of the current event.
    began_at: Instant,
    /// The Raft term before the current event.
    term_before: u64,
}

/// What a replica loses when it restarts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    Disk,
    Address,
    Both,
}

impl FleetRound {
    /// Bootstraps the cluster. If `is_one_late`, the third replica starts after the first writes.
    pub(crate) fn start(cluster: FleetWorkload, rng: Rng, is_one_late: bool) -> Self {
        let mut round = Self { cluster, rng, began_at: Instant::now(), term_before: 0 };
        if is_one_late {
            round.cluster.bootstrap_with(MEMBERS - 1);
            round.finish("first start of two", "-");
            round.begin();
            round.add_replica();
            round.finish("the third is late", "-");
        } else {
            round.cluster.bootstrap_with(MEMBERS);
            round.finish("first start", "-");
        }
        round
    }

    /// Checks all replicas for the last time, and returns a summary.
    pub(crate) fn end(mut self) -> String {
        self.cluster.finish_writes();
        for member in self.cluster.running() {
            self.cluster.check_everything_at(member);
        }
        self.cluster.check_hashes();
        self.cluster.check_leaders();
        self.cluster.summary()
    }

    fn restart_one(&mut self, event: &str, loss: Loss) {
        let ([victim], hits) = self.begin_with_victims();
        let [address] = self.choose_free_addresses();
        self.cluster.kill(&[victim]);
        if loss != Loss::Address {
            self.cluster.delete_disk(victim);
        }
        if loss != Loss::Disk {
            self.cluster.machines[victim].address = address;
        }
        self.cluster.restart(&[victim]);
        self.finish(event, hits);
    }

    fn move_all(&mut self) {
        let (victims, hits) = self.begin_with_victims::<MEMBERS>();
        let addresses = self.choose_free_addresses();
        self.restart_at(victims, addresses);
        self.finish("all move (no quorum)", hits);
    }

    fn swap_addresses(&mut self) {
        let ([one, other], hits) = self.begin_with_victims();
        let addresses = [other, one].map(|member| self.cluster.machines[member].address.clone());
        self.restart_at([one, other], addresses);
        self.finish("two swap addresses (no quorum)", hits);
    }

    fn replace_with_new_name(&mut self) {
        let ([victim], hits) = self.begin_with_victims();
        self.cluster.kill(&[victim]);
        self.add_replica();
        self.finish("another name", hits);
    }

    fn flip_bit(&mut self) {
        let ([victim], hits) = self.begin_with_victims();
        self.cluster.kill(&[victim]);
        let log_dir = self.cluster.data_dir(victim).join("wal");
        corrupt_log(&log_dir, &mut self.rng);
        self.cluster.machines[victim].needs_new_id = true;
        self.cluster.restart(&[victim]);
        self.finish("flipped bit in a log", hits);
        let mut files = fs::read_dir(log_dir).expect("cannot list a log").map(Result::unwrap);
        let is_kept = files.any(|file| file.file_name().to_string_lossy().contains(".wal.aside-"));
        assert!(is_kept, "the corrupt log was not set aside");
        self.replace_healed(victim);
    }

    /// Replaces one replica after the other. Each step waits only until the new one is ready.
    fn update_without_volumes(&mut self) {
        let (victims, hits) = self.begin_with_victims::<MEMBERS>();
        let mut steps = Vec::new();
        for victim in victims {
            let began = Instant::now();
            let [address] = self.choose_free_addresses();
            self.cluster.stop(&[victim]);
            self.cluster.delete_disk(victim);
            self.cluster.machines[victim].address = address;
            self.cluster.restart(&[victim]);
            self.cluster.run_command(victim, "ready");
            steps.push(format!("{:.1} s", began.elapsed().as_secs_f64()));
        }
        self.finish("rolling update without volumes", hits);
        println!("  its replicas were ready after {}", steps.join(", "));
    }

    /// Waits for some writes, and starts the measurement of an event.
    pub(crate) fn begin(&mut self) {
        self.cluster.run_until_acknowledged(WRITES_PER_EVENT);
        let term = self.cluster.find_term();
        // The checks after the last event have delayed writes too.
        self.cluster.run_until_all_write();
        self.cluster.longest_pause = Duration::ZERO;
        self.began_at = Instant::now();
        self.term_before = term;
    }

    /// Like `begin`, but also chooses replicas. Returns them, and their text in the column `hits`.
    pub(crate) fn begin_with_victims<const COUNT: usize>(
        &mut self,
    ) -> ([usize; COUNT], &'static str) {
        let leader = self.cluster.find_leader();
        let mut victims = self.cluster.running();
        victims.retain(|member| *member != leader);
        self.rng.shuffle(&mut victims);
        // The leader is a victim in half of the events.
        let position = if self.rng.bool() { self.rng.usize(..COUNT) } else { victims.len() };
        victims.insert(position, leader);
        self.begin();
        (
            std::array::from_fn(|index| victims[index]),
            if position < COUNT { "leader" } else { "follower" },
        )
    }

    /// Waits for full health, checks all writes on one replica, and prints a row of the table.
    pub(crate) fn finish(&mut self, event: &str, hits: &str) {
        self.cluster.wait_for_health();
        let seconds = self.began_at.elapsed().as_secs_f64();
        let pause_ms = self.cluster.longest_pause.as_millis();
        let terms = self.cluster.find_term() - self.term_before;
        let member = self.rng.choice(self.cluster.running()).expect("replicas are running");
        let checked = self.cluster.check_everything_at(member);
        println!(
            "{event:32}  {hits:8}  {seconds:11.1} s  {pause_ms:10} ms  {terms:5}  {checked:7}"
        );
    }

    /// Replaces a replica that has healed, because a second fault within an hour would halt it.
    pub(crate) fn replace_healed(&mut self, healed: usize) {
        self.add_replica();
        self.cluster.wait_for_health();
        self.cluster.stop(&[healed]);
    }

    fn add_replica(&mut self) {
        let [address] = self.choose_free_addresses();
        self.cluster.add(address);
    }

    fn restart_at<const COUNT: usize>(&mut self, members: [usize; COUNT], to: [String; COUNT]) {
        self.cluster.kill(&members);
        for (member, address) in members.into_iter().zip(to) {
            self.cluster.machines[member].address = address;
        }
        self.cluster.restart(&members);
    }

    pub(crate) fn choose_free_addresses<const COUNT: usize>(&mut self) -> [String; COUNT] {
        let mut free = self.cluster.free_addresses();
        self.rng.shuffle(&mut free);
        std::array::from_fn(|index| free[index].clone())
    }
}

/// Flips a bit in the first half of the records of the newest segment, which are synced.
fn corrupt_log(dir: &Path, rng: &mut Rng) {
    let files = fs::read_dir(dir).expect("cannot list a log").map(|file| file.unwrap().path());
    let segments = files.filter(|path| path.extension().is_some_and(|end| end == "wal"));
    let path = segments.max().expect("the log has no segment");
    let mut bytes = fs::read(&path).expect("cannot read a log");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("the segment has records");
    // The amount of data depends on the timing, and must not change later random numbers.
    let mut rng = rng.fork();
    bytes[rng.usize(FIRST_RECORD..=FIRST_RECORD.midpoint(end))] ^= 1 << rng.u8(..8);
    fs::write(&path, bytes).expect("cannot write a log");
}
