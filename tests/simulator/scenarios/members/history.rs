//! Members whose values are on disk: interrupted rewrites, slow reads and corrupt values.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate::internals::{Core, Output, Record};
use quorate::members::MemberState;
use quorate::{
    Access, Compare, Config, ErrorKind, Event, KeyRange, KeyValue, Op, Result, Revision,
    WriteOutcome,
};

use super::{ELECTION, HEARTBEAT, MemberScenario, with_snapshots};
use quorate_sim::node::{HISTORY, SimNode};
use quorate_sim::rng::SimRng;
use quorate_sim::selftest::RarePath;
use quorate_sim::world::stop::{InterruptedIo, PowerFailure};
use quorate_sim::{Builder, Seed};

/// A value of this size has its own block.
const VALUE_BYTES: usize = 2_000;

fn on_disk(config: Config) -> Config {
    with_snapshots(config).value_memory_bytes(0)
}

fn value(letter: u8) -> Vec<u8> {
    vec![letter; VALUE_BYTES]
}

impl MemberScenario {
    fn put_value(&self, key: &str, letter: u8) {
        self.block_on(self.store("a").unwrap().put(key, value(letter))).unwrap().unwrap();
    }

    fn get_value(&self, name: &str, key: &str) -> Result<Vec<u8>> {
        let got = self.block_on(self.store(name).unwrap().get(key)).unwrap()?;
        Ok(got.kv.unwrap().value().to_vec())
    }

    /// Writes small values until all running members have only stubs of the large ones.
    fn evict_all(&self) {
        let has_values = |core: &Core| core.machine().mvcc().value_bytes() > 0;
        self.advance(HEARTBEAT);
        while self.names().iter().any(|name| self.satisfies(name, has_values)) {
            self.put("a", 1);
            self.advance(HEARTBEAT / 10);
        }
    }

    fn compact_all(&self) {
        let revision = self.inspect("a", |core| core.machine().mvcc().revision());
        self.block_on(self.store("a").unwrap().compact(revision).physical()).unwrap().unwrap();
    }

    /// Returns the offset of a value in each history file of a member that has it.
    fn find_value(&self, name: &str, letter: u8) -> Vec<(std::path::PathBuf, usize)> {
        let find = |bytes: &[u8]| bytes.windows(100).position(|window| window == [letter; 100]);
        let disk = self.disk(name);
        let files = self.with_machine(name, |node| node.files(HISTORY));
        let found =
            |path: std::path::PathBuf| Some((path.clone(), disk.look(&path, find).unwrap()?));
        files.unwrap().into_iter().filter_map(found).collect()
    }

    fn corrupt_value(&self, name: &str, letter: u8) {
        let (path, at) = self.find_value(name, letter).pop().unwrap();
        self.disk(name).edit(&path, |bytes| bytes[at + 9] ^= 1).unwrap();
        let position = self.position(name).unwrap();
        self.shared.world.lock().notify_corrupt(position);
    }

    fn count(&self, path: RarePath) -> u64 {
        self.shared.world.lock().cx.coverage.counts.paths.get(&path).copied().unwrap_or(0)
    }
}

/// Returns a single member whose next job appends a history file and rewrites another one.
fn before_a_rewrite() -> MemberScenario {
    let scenario = MemberScenario::build(Builder::new(Seed::new(7)).members(1), |config| {
        on_disk(config).snapshot_count(12).max_snapshots(1)
    });
    scenario.wait_for_leader().unwrap();
    for key in ["kept", "deleted", "changed"] {
        scenario.put_value(key, b'x');
    }
    scenario.evict_all();
    let store = scenario.store("a").unwrap();
    scenario.block_on(store.delete("deleted")).unwrap().unwrap();
    scenario.put_value("changed", b'y');
    scenario.compact_all();
    scenario.spawn(async move { while store.put("key", "1").await.is_ok() {} });
    let is_saving = |node: &mut SimNode| {
        matches!(node.running().unwrap().queues.jobs.front(), Some(Output::TakeSnapshot(_)))
    };
    scenario.wait_until(|| scenario.with_machine("a", is_saving).unwrap());
    scenario.shared.tasks.clear();
    scenario
}

fn assert_intact_after_rewrite(scenario: &MemberScenario) {
    scenario.settle().unwrap();
    assert_eq!(scenario.get_value("a", "kept").unwrap(), value(b'x'));
    assert_eq!(scenario.get_value("a", "changed").unwrap(), value(b'y'));
    assert_eq!(scenario.store("a").unwrap().get("deleted").wait().unwrap().kv, None);
}

/// bitcask#82, nats-server#7627: no power failure in a rewrite loses a key or brings one back.
#[test]
fn a_rewrite_survives_a_power_failure_at_each_operation() {
    for operations in 0.. {
        let mut was_interrupted = false;
        for seed in 0..6 {
            let scenario = before_a_rewrite();
            let power = PowerFailure::LoseRandom(SimRng::new(Seed::new(seed)));
            scenario.shared.world.lock().stopper().stop(0, InterruptedIo::Job(operations), power);
            was_interrupted = scenario.disk("a").counters().failed_operations > 0;
            assert_intact_after_rewrite(&scenario);
        }
        if !was_interrupted {
            assert!(operations > 10, "the job has only {operations} operations");
            return;
        }
    }
}

#[test]
fn a_rewrite_survives_a_full_disk_at_each_size() {
    for free_bytes in (0..).step_by(1_000) {
        let scenario = before_a_rewrite();
        let disk = scenario.disk("a");
        disk.set_capacity(Some(disk.used() + free_bytes));
        scenario.shared.world.lock().run_snapshot_job(0);
        disk.set_capacity(None);
        let is_rewritten = scenario.count(RarePath::FileRewritten) > 0;
        assert_intact_after_rewrite(&scenario);
        scenario.restart("a");
        assert_intact_after_rewrite(&scenario);
        if is_rewritten {
            assert!(free_bytes > 8_000, "two files fit into {free_bytes} bytes");
            return;
        }
    }
}

/// The follower neither guesses the result of the comparison nor heals.
#[test]
fn a_comparison_waits_for_the_repair_of_its_value() {
    let scenario = MemberScenario::with(3, on_disk);
    scenario.put_value("k", b'x');
    scenario.evict_all();
    scenario.corrupt_value("c", b'x');
    let id = scenario.id_of("c");
    for (letter, holds) in [(b'y', false), (b'x', true)] {
        let txn =
            scenario.store("a").unwrap().txn().when(Compare::value("k").equals(value(letter)));
        let response = scenario.block_on(txn.then(Op::put("seen", "1"))).unwrap().unwrap();
        assert_eq!(response.succeeded(), holds);
    }
    scenario.evict_all();
    scenario.restart("c");
    scenario.settle_with_voters("a b c");
    assert_eq!(scenario.get_value("c", "k").unwrap(), value(b'x'));
    assert_eq!((scenario.id_of("c"), scenario.count(RarePath::ValueRestored)), (id, 1));
}

/// DUR-28. Each repetition of the read is so slow that a snapshot first saves the restored value in
/// a new file, which is then corrupt too.
#[test]
fn a_read_waits_for_further_repairs_if_its_restored_value_is_corrupt_again() {
    for corruptions in 2..6 {
        let scenario = MemberScenario::with(3, on_disk);
        scenario.put_value("k", b'x');
        scenario.evict_all();
        scenario.corrupt_value("c", b'x');
        let result = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&result);
        let get = scenario.store("c").unwrap().get("k").timeout(ELECTION * 30);
        scenario.spawn(async move {
            let got = get.await;
            *slot.lock() = Some(got);
        });

        for repairs in 1..corruptions {
            let has_read = |node: &mut SimNode| !node.queues_mut().value_reads.is_empty();
            scenario.wait_until(|| scenario.count(RarePath::ValueRestored) == repairs);
            scenario.wait_until(|| scenario.with_machine("c", has_read).unwrap());
            let read =
                scenario.with_machine("c", |node| node.queues_mut().value_reads.remove(0)).unwrap();
            scenario.evict_all();
            scenario.corrupt_value("c", b'x');
            scenario.with_machine("c", |node| node.queues_mut().execute(read)).unwrap().unwrap();
        }
        scenario.wait_until(|| result.lock().is_some());
        assert_eq!(*result.lock().take().unwrap().unwrap().kv.unwrap().value(), value(b'x'));
    }
}

/// Returns three members of which only `b` has an intact copy of the value of "k".
fn with_one_good_copy() -> MemberScenario {
    let scenario = MemberScenario::with(3, on_disk);
    scenario.lead("a");
    scenario.put_value("k", b'x');
    scenario.evict_all();
    for name in ["a", "c"] {
        scenario.corrupt_value(name, b'x');
    }
    scenario
}

/// DUR-38
#[test]
fn a_read_waits_for_the_member_with_the_good_copy() {
    let scenario = with_one_good_copy();
    let get = |timeout| scenario.store("c").unwrap().get("k").timeout(timeout);
    scenario.pause("b", ELECTION * 8).unwrap();
    let error = scenario.block_on(get(ELECTION * 4)).unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::Io, "{error}");
    assert!(error.to_string().contains("\"k\""), "{error}");
    let got = scenario.block_on(get(ELECTION * 20)).unwrap().unwrap();
    assert_eq!(*got.kv.unwrap().value(), value(b'x'));
}

/// DUR-31: The value takes three election timeouts to cross a link. The leader may lack it too, and
/// says so immediately.
#[test]
fn a_value_is_repaired_over_a_slow_link() {
    for corrupt in [&["c"][..], &["a", "c"]] {
        let scenario = MemberScenario::with(3, on_disk);
        let large = vec![b'x'; 600_000];
        scenario.block_on(scenario.store("a").unwrap().put("k", large.clone())).unwrap().unwrap();
        scenario.evict_all();
        for name in corrupt {
            scenario.limit_bandwidth(name, NonZeroU32::new(200_000).unwrap()).unwrap();
            scenario.corrupt_value(name, b'x');
        }
        let get = scenario.store("c").unwrap().get("k").timeout(ELECTION * 20);
        assert!(*scenario.block_on(get).unwrap().unwrap().kv.unwrap().value() == large);
    }
}

/// DUR-29, DUR-38: A member whose disk reports an error may still have the value.
#[test]
fn a_read_waits_for_a_member_that_cannot_read_its_copy_now() {
    let scenario = with_one_good_copy();
    let (path, at) = scenario.find_value("b", b'x').pop().unwrap();
    scenario.disk("b").fail_byte(&path, at as u64).unwrap();
    for name in ["b", "c"] {
        scenario.with_machine(name, |node| node.may_fail_reads = true).unwrap();
        assert!(!scenario.get_value(name, "k").unwrap_err().is_corrupt());
    }
    scenario.disk("b").clear_faults();
    assert_eq!(scenario.get_value("c", "k").unwrap(), value(b'x'));
}

/// JOB-10
#[test]
fn a_job_whose_value_cannot_be_read_now_spends_no_attempt() {
    for members in [1, 3] {
        let scenario = MemberScenario::with(members, on_disk);
        let queue = scenario.store("a").unwrap().queue("q");
        for letter in b'a'..b'f' {
            scenario.block_on(queue.enqueue(value(letter))).unwrap().unwrap();
        }
        scenario.evict_all();
        for name in scenario.names() {
            scenario.with_machine(&name, |node| node.may_fail_reads = true).unwrap();
            for (path, at) in (b'a'..b'f').flat_map(|letter| scenario.find_value(&name, letter)) {
                scenario.disk(&name).fail_byte(&path, at as u64).unwrap();
            }
        }
        let worker = queue.work(async |_| Ok::<_, String>(())).concurrency(2).max_attempts(1);
        scenario.spawn(async move { worker.time_limit(ELECTION * 3).await.unwrap() });
        scenario.advance(ELECTION * 12);
        let counts = || scenario.block_on(queue.counts()).unwrap().unwrap();
        assert!(!counts().is_empty() && counts().dead == 0, "{:?}", counts());

        for name in scenario.names() {
            scenario.disk(&name).clear_faults();
        }
        scenario.advance(ELECTION * 60);
        assert_eq!((counts().len(), counts().dead), (0, 0));
    }
}

/// The scrub reports all corrupt blocks at each tick, also those whose values are restored.
#[test]
fn a_repair_ends_although_its_corruption_is_reported_again_and_again() {
    const KEYS: u8 = 100;
    let scenario = MemberScenario::with(3, |config| {
        on_disk(config)
            .snapshot_count(10_000)
            .snapshot_log_bytes(1 << 20)
            .scrub_interval(Duration::from_millis(1))
    });
    let letters = || (0..KEYS).map(|number| 128 + number);
    let puts = letters().map(|letter| Op::put([letter], value(letter)));
    let store = scenario.store("a").unwrap();
    scenario.block_on(store.txn().then(Vec::from_iter(puts))).unwrap().unwrap();
    scenario.block_on(store.put("large", vec![0; 900 << 10])).unwrap().unwrap();
    scenario.evict_all();
    for letter in letters().step_by(2) {
        scenario.corrupt_value("c", letter);
    }
    let corrupt = scenario.find_value("c", 129).pop().unwrap().0;
    let read = scenario.store("c").unwrap().range(vec![128]..vec![255]).serializable();
    let kvs = scenario.block_on(read).unwrap().unwrap().kvs;
    assert!(kvs.iter().map(|kv| kv.value().to_vec()).eq(letters().map(value)));
    scenario.wait_until(|| scenario.find_value("c", 129).iter().any(|(path, _)| *path != corrupt));
}

/// A snapshot rewrites a corrupt file, and can do so before the next tick. The operator must still
/// learn that the disk has failed.
#[test]
fn corruption_is_reported_even_if_a_snapshot_rewrites_its_file_at_once() {
    for seed in 0..8 {
        let scenario = MemberScenario::build(Builder::new(Seed::new(seed)).members(1), |config| {
            config.snapshot_count(1).max_snapshots(1).scrub_interval(Duration::from_millis(1))
        });
        scenario.wait_for_leader().unwrap();
        scenario.put_value("k", b'x');
        scenario.advance(ELECTION);
        let (corrupt, _) = scenario.find_value("a", b'x').pop().unwrap();
        scenario.corrupt_value("a", b'x');

        let has_found_corruption =
            |core: &Core| core.machine().mvcc().files().unwrap().is_corrupt();
        scenario.wait_until(|| scenario.satisfies("a", has_found_corruption));
        scenario.put_value("other", b'y');
        scenario.wait_until(|| !scenario.disk("a").paths().contains(&corrupt));
        assert_eq!(scenario.inspect("a", Core::status).disk.corruptions, 1, "seed {seed}");
    }
}

/// A member that catches up can find corruption in its old files just before the leader's snapshot
/// replaces them. The operator must still learn that the disk has failed.
#[test]
fn corruption_is_reported_even_if_an_installed_snapshot_replaces_its_file_at_once() {
    for seed in 0..8 {
        let scenario = MemberScenario::build(Builder::new(Seed::new(seed)).members(3), on_disk);
        scenario.lead("a");
        scenario.put_value("k", b'x');
        scenario.evict_all();
        scenario.crash("c").unwrap();
        scenario.put_value("k", b'y');
        scenario.compact_all();
        scenario.put("a", 40);
        scenario.start_and_wait("c");
        let is_staging = |node: &mut SimNode| {
            let next_job = node.running().and_then(|running| running.queues.jobs.front());
            matches!(next_job, Some(Output::StageRecords { .. }))
        };
        scenario.wait_until(|| scenario.with_machine("c", is_staging).unwrap());

        // Find the corruption outside the core, as the scrub does.
        scenario.corrupt_value("c", b'x');
        scenario.inspect("c", |core| {
            let mvcc = core.machine().mvcc();
            let mut kv = mvcc.view().get(b"k").unwrap();
            mvcc.reader().fill(&*mvcc.files().unwrap(), &mut kv).unwrap_err();
        });
        let has_installed = |core: &Core| core.inspector().counters().installed_snapshots > 0;
        scenario.wait_until(|| scenario.satisfies("c", has_installed));
        scenario.advance(ELECTION);
        assert_eq!(scenario.inspect("c", Core::status).disk.corruptions, 1, "seed {seed}");
    }
}

/// While a value is not loaded, a trial run assumes that its comparison holds. The trial therefore
/// also evaluates conditions in the branch that is not taken.
#[test]
fn nested_comparisons_of_one_value_have_their_own_results() {
    let scenario = MemberScenario::with(3, on_disk);
    scenario.put_value("k", b'z');
    scenario.evict_all();
    let is = |letter| Op::txn().when(Compare::value("k").equals(value(letter)));
    let outer = || scenario.store("a").unwrap().txn().when(Compare::value("k").equals(value(b'x')));
    let read = scenario.block_on(outer().then(is(b'y')).or_else(is(b'z'))).unwrap().unwrap();
    assert!(!read.succeeded() && read.txn(0).unwrap().succeeded());
    let write = outer().then(is(b'y')).or_else(is(b'z').then(Op::put("seen", "1")));
    scenario.block_on(write).unwrap().unwrap();
    assert_eq!(scenario.get_value("b", "seen").unwrap(), b"1");
}

/// If such a write reached the log, no member could apply it.
#[test]
fn a_write_that_needs_a_value_that_all_members_have_lost_is_refused() {
    let scenario = MemberScenario::with(3, on_disk);
    scenario.put_value("lost", b'x');
    scenario.evict_all();
    for name in &scenario.names() {
        scenario.corrupt_value(name, b'x');
    }
    for name in scenario.names() {
        let put = scenario.store(&name).unwrap().put("lost", "").ignore_value();
        let error = scenario.block_on(put).unwrap().unwrap_err();
        assert!(error.is_corrupt() && error.outcome() == WriteOutcome::NotApplied, "{error}");
    }
    scenario.put_value("lost", b'y');
    scenario.settle_with_voters("a b c");
}

/// etcd#21432: only the caller's member runs the read, so its failure must not change the effect.
#[test]
fn a_transaction_has_the_same_effect_if_its_read_fails() {
    let scenario = MemberScenario::with(3, on_disk);
    scenario.put_value("lost", b'x');
    scenario.put_value("intact", b'y');
    scenario.evict_all();
    for name in &scenario.names() {
        scenario.corrupt_value(name, b'x');
    }
    let txn = scenario.store("b").unwrap().txn().then((Op::get("lost"), Op::put("new", "1")));
    let error = scenario.block_on(txn).unwrap().unwrap_err();
    assert_eq!(error.outcome(), WriteOutcome::Unknown, "{error}");
    assert!(error.to_string().contains("the write was applied"), "{error}");
    scenario.settle_with_voters("a b c");
    for name in scenario.names() {
        assert_eq!(scenario.get_value(&name, "new").unwrap(), b"1");
        assert_eq!(scenario.get_value(&name, "intact").unwrap(), value(b'y'));
        let error = scenario.get_value(&name, "lost").unwrap_err();
        assert!(error.is_corrupt() && error.to_string().contains("\"lost\""), "{error}");
    }
}

/// The only copy of a value may be readable again later, so a rewrite must not drop it.
#[test]
fn a_file_with_an_unreadable_value_is_kept() {
    let scenario = before_a_rewrite();
    let (path, at) = scenario.find_value("a", b'x').remove(0);
    scenario.disk("a").fail_byte(&path, at as u64).unwrap();
    scenario.shared.world.lock().notify_corrupt(0);
    for _ in 0..2 {
        scenario.advance(ELECTION);
        assert!(scenario.get_value("a", "kept").is_err());
        scenario.put_value("other", b'z');
        scenario.evict_all();
    }
    assert_intact_after_rewrite(&scenario);
    scenario.restart("a");
    assert_intact_after_rewrite(&scenario);
}

#[test]
fn a_call_does_not_wait_for_values_beyond_its_timeout() {
    let scenario = MemberScenario::with(3, on_disk);
    scenario.put_value("k", b'x');
    scenario.evict_all();
    let store = scenario.store("c").unwrap();
    let timeout = HEARTBEAT;
    scenario.with_machine("c", |node| node.disk_delay = ELECTION / 2).unwrap();
    let started = scenario.clock().now();
    let error = scenario.block_on(store.get("k").timeout(timeout)).unwrap().unwrap_err();
    assert!(
        error.kind() == ErrorKind::Timeout
            && scenario.clock().now() - started < timeout + timeout / 10,
        "{error}"
    );
    // The log of the member takes half an election timeout too.
    let put = store.put("k", "new").prev_value().timeout(ELECTION * 3 / 4);
    let error = scenario.block_on(put).unwrap().unwrap_err();
    assert!(error.to_string().starts_with("the write was applied: the deadline"), "{error}");
}

/// etcd#22450: each entry waits for the slow disk of `c`, which falls behind and catches up.
#[test]
fn a_backlog_of_entries_that_wait_for_the_disk_drains() {
    const WRITES: u64 = 100;
    let scenario =
        MemberScenario::with(3, |config| on_disk(config).snapshot_catchup_entries(1_000));
    scenario.put_value("k", b'x');
    scenario.evict_all();
    scenario.with_machine("c", |node| node.disk_delay = Duration::from_millis(50)).unwrap();
    let succeeded = Arc::new(Mutex::new(0));
    for number in 0..WRITES {
        let txn = scenario.store("a").unwrap().txn().when(Compare::value("k").equals(value(b'x')));
        let txn = txn.then(Op::put(format!("{number}"), "1"));
        let succeeded = succeeded.clone();
        scenario.spawn(async move {
            let response = txn.await.unwrap();
            *succeeded.lock() += u64::from(response.succeeded());
        });
    }
    scenario.advance(ELECTION);
    let revision = |name| scenario.inspect(name, |core| core.machine().mvcc().revision());
    assert_eq!(*succeeded.lock(), WRITES, "the majority does not wait for the slow member");
    assert!(revision("c").get() + WRITES / 2 < revision("a").get());
    scenario.wait_until(|| revision("c") == revision("a"));
    assert!(scenario.count(RarePath::EntryWaits) >= 3, "each member has waited");
    assert_eq!(scenario.count(RarePath::SnapshotInstalled), 0);
    scenario.settle_with_voters("a b c");
}

/// DUR-30: The member does not wait for `e`, which may have the value, but is down.
#[test]
fn a_member_heals_if_the_leader_has_freed_the_value_of_its_next_entry() {
    let scenario =
        MemberScenario::with(5, |config| on_disk(config).snapshot_catchup_entries(1_000));
    scenario.put_value("k", b'x');
    scenario.evict_all();
    for name in ["c", "e"] {
        scenario.crash(name).unwrap();
    }
    scenario.corrupt_value("c", b'x');
    let txn = scenario.store("a").unwrap().txn().when(Compare::value("k").equals(value(b'x')));
    assert!(scenario.block_on(txn.then(Op::delete("k"))).unwrap().unwrap().succeeded());
    scenario.put_value("l", b'y');
    scenario.compact_all();
    for _ in 0..2 {
        scenario.put_value("l", b'y');
        scenario.evict_all();
    }
    let id = scenario.id_of("c");
    scenario.start_and_wait("c");
    scenario.await_state("c", MemberState::Healing);
    scenario.assert_obstacle("c", "a committed entry cannot be applied");
    let has_key = |core: &Core| core.machine().snapshot().history().records().any(is_k);
    assert!(scenario.satisfies("c", has_key), "the entry was applied without its value");
    scenario.await_voter("c");
    scenario.start_and_wait("e");
    scenario.settle_with_voters("a b c d e");
    assert!(scenario.id_of("c") != id && !scenario.satisfies("c", has_key));
}

fn is_k(record: &Record) -> bool {
    record.key() == b"k"
}

/// WAT-19, WAT-44
#[test]
fn a_late_watcher_of_few_keys_receives_its_values_from_disk_in_one_batch() {
    let cluster = MemberScenario::with(3, on_disk);
    let member = cluster.store("a").unwrap();
    let write = |ops: Vec<Op>| cluster.block_on(member.txn().then(ops)).unwrap().unwrap();
    let own = || KeyRange::prefix("own/");
    write(vec![Op::put("own/1", value(b'a'))]);
    for _ in 0..45 {
        write((0..100).map(|number| Op::put(format!("other/{number}"), "")).collect());
    }
    write(vec![Op::put("own/2", value(b'b')), Op::put("own/1", value(b'c'))]);
    write(vec![Op::delete(own())]);
    cluster.evict_all();

    let client = cluster.block_on(cluster.connect("app", Access::all())).unwrap().unwrap();
    for store in [&member, &client] {
        let watch = store.watch(own()).from_revision(Revision::new(1)).prev_values();
        let mut watcher = watch.start().unwrap();
        let next = async move { watcher.next().await };
        let batch = cluster.block_on(next).unwrap().unwrap().unwrap();
        let letter = |kv: &KeyValue| kv.value().last().map_or('-', |byte| char::from(*byte));
        let describe = |event: &Event| {
            let prev = event.prev().map_or('-', letter);
            format!("{} {prev}{}", event.key().escape_ascii(), letter(event.kv()))
        };
        let events: Vec<_> = batch.events().iter().map(describe).collect();
        assert_eq!(events, ["own/1 -a", "own/2 -b", "own/1 ac", "own/1 c-", "own/2 b-"]);
    }
}
