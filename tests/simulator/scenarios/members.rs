//! Scenarios in which members bootstrap a cluster, join, leave, move and lose their data.

mod autopilot;
mod bootstrap;
mod call_costs;
mod changes;
mod copies;
mod disks;
mod divergence;
mod format_rise;
mod healing;
mod history;
mod known_bugs;
mod loop_costs;
mod only_copies;
mod priorities;
mod round_trips;
mod search;
mod shortcuts;
mod snapshots;
mod stalls;
mod standbys;
mod strangers;
mod upgrades;
mod versions;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use quorate::internals::{ConsensusRole, Core, EntryKind};
use quorate::members::{MemberList, MemberRole, MemberState, Members};
use quorate::{Call, Config, NodeId};
use quorate_sim::selftest::watch_checks::WatchChecks;
use quorate_sim::world::stop::{InterruptedIo, PowerFailure};
use quorate_sim::{Builder, Cluster, MemoryDisk, Seed};

/// The default heartbeat interval and election timeout.
const HEARTBEAT: Duration = Duration::from_millis(100);
const ELECTION: Duration = Duration::from_secs(1);

/// A cluster with all checkers. Its methods panic if a step fails.
struct MemberScenario(Cluster);

impl Deref for MemberScenario {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl MemberScenario {
    /// Creates a cluster that `a` leads.
    fn new(members: usize) -> Self {
        Self::with(members, |config| config)
    }

    fn with(members: usize, change: fn(Config) -> Config) -> Self {
        let scenario = Self::build(Builder::new(Seed::new(7)).members(members), change);
        scenario.lead("a");
        scenario
    }

    /// Creates replicas with empty disks. The replicas have opened, but have not sent anything yet.
    fn unbootstrapped(replicas: usize, change: fn(Config) -> Config) -> Self {
        Self::build(Builder::new(Seed::new(7)).members(replicas).unbootstrapped(), change)
    }

    fn build(builder: Builder, change: fn(Config) -> Config) -> Self {
        let configure =
            move |config: Config| change(config.promotion_delay(HEARTBEAT).segment_bytes(64 << 10));
        let cluster = builder.config(configure).build().unwrap();
        WatchChecks::new(&cluster, u64::MAX);
        Self(cluster)
    }

    // ---- steps

    fn lead(&self, name: &str) {
        let leader = self.wait_for_leader().unwrap();
        self.advance(ELECTION);
        self.transfer_leader(&leader, name).unwrap().wait().unwrap();
        self.advance(HEARTBEAT);
    }

    fn advance(&self, duration: Duration) {
        self.run_for(duration).unwrap();
    }

    /// Runs the cluster until a condition holds, checking the condition after each event.
    #[track_caller]
    fn wait_until(&self, holds: impl Fn() -> bool) {
        assert!(self.run_until(ELECTION * 60, |_| holds()).unwrap(), "the condition never holds");
    }

    /// Returns the `Members` handle of a member, which lists and changes the members.
    fn at(&self, name: &str) -> Members {
        self.members(name).unwrap()
    }

    #[track_caller]
    fn finish<T: Send + 'static>(&self, call: Call<T>) -> quorate::Result<T> {
        self.block_on(call).unwrap()
    }

    /// Starts a call whose result does not matter.
    fn begin<T: Send + 'static>(&self, call: Call<T>) {
        self.spawn(async move {
            let _ = call.await;
        });
    }

    /// Starts a replica with an empty disk, and waits until it is a member, but not for its data.
    #[track_caller]
    fn start_empty(&self, name: &str) {
        self.join(name, name).unwrap();
        self.wait_until(|| self.satisfies(name, |core| core.inspector().is_member()));
    }

    /// Invites a member as an additional voter, and starts it.
    fn invite(&self, through: &str, name: &str) {
        self.finish(self.at(through).invite(name, name)).unwrap();
        let members = self.list(through).members.len();
        self.finish(self.at(through).set_voters(members)).unwrap();
        self.start_empty(name);
    }

    /// Adds a member that stays a learner, and waits until it is active.
    fn add_learner(&self, through: &str, name: &str) {
        self.finish(self.at(through).invite_learner(name, name)).unwrap();
        self.start_empty(name);
        self.await_state(name, MemberState::Active);
    }

    /// Adds a member, and waits until it is a voter.
    fn add(&self, through: &str, name: &str) {
        self.invite(through, name);
        self.await_voter(name);
    }

    /// Replaces a member, and starts the replacement.
    fn replace(&self, through: &str, old: &str, new: &str) {
        self.finish(self.at(through).replace(self.id_of(old), new, new)).unwrap();
        self.start_empty(new);
    }

    #[track_caller]
    fn await_voter(&self, name: &str) {
        let is_voter = |core: &Core| {
            let machine = core.machine();
            machine.conf().is_voter(core.address().node)
                && machine.members().pending().is_none()
                && core.status().state == MemberState::Active
        };
        self.wait_until(|| self.satisfies(name, is_voter));
    }

    /// Starts replicas with empty disks at the same time, and waits until they are ready.
    #[track_caller]
    fn start_replicas(&self, names: &str) {
        for name in names.split(' ') {
            self.join(name, name).unwrap();
        }
        self.await_ready(names);
    }

    #[track_caller]
    fn await_ready(&self, names: &str) {
        let is_ready = |name| self.satisfies(name, |core| core.status().is_ready);
        self.wait_until(|| names.split(' ').all(is_ready));
    }

    fn remove(&self, through: &str, name: &str) {
        self.finish(self.at(through).remove(self.id_of(name))).unwrap();
    }

    #[track_caller]
    fn await_state(&self, name: &str, state: MemberState) {
        self.wait_until(|| self.state(name).is_ok_and(|now| now == state));
    }

    /// Waits until a member has halted permanently.
    #[track_caller]
    fn await_halt(&self, name: &str, state: MemberState) {
        self.wait_until(|| !self.names().iter().any(|running| running == name));
        assert_eq!(self.state(name).unwrap(), state);
    }

    fn start_and_wait(&self, name: &str) {
        self.start(name).unwrap();
        self.wait_until(|| self.is_up(name).unwrap());
    }

    fn restart(&self, name: &str) {
        self.cut_power(name).unwrap();
        self.start_and_wait(name);
    }

    /// Kills a member, and flips a bit in its log. The member stays down.
    fn corrupt_disk(&self, name: &str) {
        self.crash(name).unwrap();
        let disk = self.disk(name);
        let log = disk
            .paths()
            .into_iter()
            .rfind(|path| path.extension().is_some_and(|extension| extension == "wal"));
        disk.edit(&log.unwrap(), |bytes| bytes[300] ^= 1).unwrap();
        let position = self.position(name).unwrap();
        self.shared.world.lock().notify_corrupt(position);
    }

    /// Stops a process while it creates a member, after up to `operations` disk operations.
    ///
    /// Returns whether the stop prevented any disk operation from completing.
    fn interrupt_creation(&self, name: &str, operations: u64, power: PowerFailure) -> bool {
        self.wait_until(|| self.with_machine(name, |node| node.running_plan().is_some()).unwrap());
        let position = self.position(name).unwrap();
        self.shared.world.lock().stopper().stop(position, InterruptedIo::Job(operations), power);
        self.disk(name).counters().failed_operations > 0
    }

    /// Cuts a link, and drops the envelopes in flight on that link.
    fn cut_and_drop(&self, from: &str, to: &str) {
        self.cut(from, to).unwrap();
        let from = self.position(from).unwrap();
        let to = self.position(to).unwrap();
        self.shared.world.lock().cx.queue.drop_envelopes(from, to);
    }

    #[track_caller]
    fn put(&self, through: &str, count: u64) {
        let store = self.store(through).unwrap();
        for number in 0..count {
            self.block_on(store.put("key", number.to_string())).unwrap().unwrap();
        }
    }

    /// Starts a client that writes continuously, and returns a slot with its longest write latency.
    fn write_load(&self, through: &str) -> Arc<Mutex<Duration>> {
        let longest = Arc::new(Mutex::new(Duration::ZERO));
        let cluster = self.0.clone();
        let measured = Arc::clone(&longest);
        let store = self.store(through).unwrap();
        let clock = self.clock();
        self.spawn(async move {
            loop {
                let began = clock.now();
                if let Err(error) = store.put("load", "1").await {
                    cluster.fail(format!("a write fails: {error}"));
                    return;
                }
                let took = clock.now().saturating_sub(began);
                let mut longest = measured.lock();
                *longest = took.max(*longest);
            }
        });
        longest
    }

    // ---- observations

    fn id_of(&self, name: &str) -> NodeId {
        self.id(name).unwrap()
    }

    fn disk(&self, name: &str) -> MemoryDisk {
        self.with_machine(name, |node| node.disk.clone()).unwrap()
    }

    /// Returns the paths and the contents of the files of a machine.
    fn files(&self, name: &str) -> BTreeMap<PathBuf, Vec<u8>> {
        let disk = self.disk(name);
        let read = |path: PathBuf| (path.clone(), disk.look(&path, <[u8]>::to_vec).unwrap());
        disk.paths().into_iter().map(read).collect()
    }

    /// Asserts that the status of a node names an obstacle that contains `text`.
    #[track_caller]
    fn assert_obstacle(&self, name: &str, text: &str) {
        let obstacle = self.inspect(name, |core| core.status().obstacle);
        assert!(obstacle.as_ref().is_some_and(|obstacle| obstacle.contains(text)), "{obstacle:?}");
    }

    /// Inspects a running member.
    fn inspect<T>(&self, name: &str, inspect: impl FnOnce(&Core) -> T) -> T {
        self.with_machine(name, |node| inspect(node.core().unwrap())).unwrap()
    }

    /// Returns whether a member runs and meets a condition.
    fn satisfies(&self, name: &str, condition: impl FnOnce(&Core) -> bool) -> bool {
        self.with_machine(name, |node| node.core().is_some_and(condition)).unwrap()
    }

    fn list(&self, name: &str) -> MemberList {
        self.inspect(name, Core::member_list)
    }

    /// Returns the names of the voters that a member lists. Asserts that the member's Raft
    /// configuration has the same voters.
    #[track_caller]
    fn voters(&self, name: &str) -> String {
        let list = self.list(name);
        let conf = self.inspect(name, |core| core.inspector().active_conf());
        let voters = list.members.iter().filter(|member| member.role == MemberRole::Voter);
        assert_eq!(voters.clone().map(|member| member.id).collect::<Vec<_>>(), conf.voters);
        assert_eq!(conf.voters_outgoing, []);
        let mut names: Vec<_> = voters.map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        names.join(" ")
    }

    /// Ends all faults, and checks that all voters have the same member list and accept a write.
    #[track_caller]
    fn settle_with_voters(&self, voters: &str) {
        self.settle().unwrap();
        for name in voters.split(' ') {
            self.put(name, 1);
        }
        self.settle().unwrap();
        for name in voters.split(' ') {
            assert_eq!(self.voters(name), voters, "at {name}");
        }
    }
}

/// Takes a snapshot after every few entries, and discards all entries that the snapshot covers.
fn with_snapshots(config: Config) -> Config {
    config.snapshot_count(5).snapshot_catchup_entries(0)
}

fn without_autopilot(config: Config) -> Config {
    config.autopilot(false)
}

fn leads(core: &Core) -> bool {
    core.role() == ConsensusRole::Leader
}

fn is_joint(core: &Core) -> bool {
    !core.machine().conf().voters_outgoing.is_empty()
}

fn has_uncommitted_change(core: &Core) -> bool {
    let Some(log) = core.inspect().map(|view| view.log) else { return false };
    log.entries.iter_from(log.commit.next().get()).any(|entry| entry.kind == EntryKind::ConfChange)
}
