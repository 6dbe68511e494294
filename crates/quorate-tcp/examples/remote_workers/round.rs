//! One cluster with its workers, and the events that disturb them.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use fastrand::Rng;
use quorate::watch::Watcher;
use quorate::{KeyRange, Revision, Store};
use quorate_tcp::internals::{
    ProcessCluster, ProcessSignal, TestAuthority, TestProcess, reserve_address,
};

use crate::ledger::{ReportedOutcome, StoredWrite, WorkLedger};
use crate::producer::JobProducer;
use crate::worker::WORKERS;

/// The slots of the processes of the members, and of the workers.
const MEMBERS: Range<usize> = 0..3;
const WORKER_PROCESSES: Range<usize> = 3..9;
/// The number of jobs that must be done in each recovery.
const RECOVERY_JOBS: usize = 20;
/// The time limit for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time between two checks of the watcher.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Disturbs the processes, restores them, and returns the duration of the recovery.
type WorkerEvent = fn(&mut WorkerRound) -> Duration;

pub(crate) const EVENTS: [(&str, WorkerEvent); 7] = [
    ("kill-leader", |round| round.kill_member(round.leader)),
    ("kill-follower", |round| round.kill_member(round.follower)),
    ("pause-leader", |round| round.pause_member(round.leader)),
    ("pause-follower", |round| round.pause_member(round.follower)),
    ("kill-members", WorkerRound::kill_members),
    ("kill-holder", WorkerRound::kill_holder),
    ("pause-holder", WorkerRound::pause_holder),
];

pub(crate) struct WorkerRound {
    pub(crate) ledger: WorkLedger,
    pub(crate) lost_sessions: usize,
    election_timeout: Duration,
    rng: Rng,
    processes: ProcessCluster,
    /// The slots of two members, as of the last [`wait_for_members`](Self::wait_for_members).
    leader: usize,
    follower: usize,
    /// Whether each member that has answered is ready, and whether it is the leader.
    states: BTreeMap<usize, [bool; 2]>,
    /// The workers that have written under the lock since `event_at`: slot and number.
    holders: BTreeSet<(usize, u64)>,
    event_at: Instant,
    /// The slot and the token of the holder that waits before its second write.
    stalled: Option<(usize, u64)>,
    client: Option<(Store, Watcher)>,
    producer: Option<JobProducer>,
    /// The addresses of the members, and of their ports for clients.
    seeds: Vec<String>,
    client_addresses: Vec<String>,
    /// The authorities of the members and of the clients.
    authorities: [TestAuthority; 2],
}

impl WorkerRound {
    /// Starts all processes, and waits until all workers work.
    pub(crate) fn start(election_timeout: Duration, rng: Rng) -> Self {
        let mut round = Self {
            ledger: WorkLedger::default(),
            lost_sessions: 0,
            election_timeout,
            rng,
            processes: ProcessCluster::new(),
            leader: 0,
            follower: 0,
            states: BTreeMap::new(),
            holders: BTreeSet::new(),
            event_at: Instant::now(),
            stalled: None,
            client: None,
            producer: None,
            seeds: MEMBERS.map(|_| reserve_address()).collect(),
            client_addresses: MEMBERS.map(|_| reserve_address()).collect(),
            authorities: [TestAuthority::new(), TestAuthority::new()],
        };
        let [members, clients] = &round.authorities;
        MEMBERS.for_each(|slot| members.issue(&name_of(slot), 2090));
        ["worker", "producer"].iter().for_each(|name| clients.issue(name, 2090));
        let tls = clients.read("producer", members);
        MEMBERS.for_each(|slot| round.start_process(slot));
        round.wait_for_members();

        let connect = quorate_tcp::connect(&round.client_addresses, tls).timeout(TIMEOUT);
        let store = connect.wait().expect("cannot connect");
        let watch = store.watch(KeyRange::prefix("work/done/")).from_revision(Revision::new(1));
        round.producer = Some(JobProducer::start(&store));
        round.client = Some((store, watch.start().expect("cannot watch")));
        WORKER_PROCESSES.for_each(|slot| round.start_process(slot));
        round.recover();
        round
    }

    /// Lets the workers empty the queue, checks the data, and returns a summary.
    pub(crate) fn end(mut self) -> String {
        let jobs = self.producer.take().expect("the round has started").stop();
        let store = self.client.as_ref().expect("the round has started").0.clone();
        let queue = store.scoped("work/jobs").queue("q");
        self.run_until("an empty queue", |_| queue.counts().wait().is_ok_and(|it| it.is_empty()));
        WORKER_PROCESSES.for_each(|slot| self.kill(slot));
        // All reports precede the reads below, which therefore contain their writes.
        while self.step() {}
        let [done, writes] = ["work/done/", "work/writes/"].map(|prefix| {
            let found = store.range(KeyRange::prefix(prefix)).timeout(TIMEOUT).wait();
            let mut kvs = found.expect("cannot read the results").kvs;
            kvs.sort_by_key(quorate::KeyValue::mod_revision);
            kvs.iter().map(StoredWrite::parse).collect::<Vec<_>>()
        });
        self.run_until("the watcher", |round| round.ledger.acknowledged() >= done.len());
        self.ledger.check(&jobs, &done, &writes).unwrap_or_else(|error| panic!("{error}"));
        format!(
            "{} jobs and {} writes under the lock; {} more were rejected, and {} were unknown",
            done.len(),
            writes.len(),
            self.ledger.count(ReportedOutcome::NotApplied),
            self.ledger.count(ReportedOutcome::Unknown)
        )
    }

    /// Waits until all members are ready, and chooses the leader and a follower.
    pub(crate) fn wait_for_members(&mut self) {
        let until = Instant::now() + TIMEOUT;
        loop {
            self.states.clear();
            MEMBERS.for_each(|slot| self.process(slot).send_line("state"));
            self.run_until("the states of the members", |it| it.states.len() == MEMBERS.len());
            let leaders: Vec<_> = MEMBERS.filter(|slot| self.states[slot][1]).collect();
            if let [leader] = leaders[..]
                && self.states.values().all(|[is_ready, _]| *is_ready)
            {
                self.leader = leader;
                self.follower = (leader + self.rng.usize(1..MEMBERS.len())) % MEMBERS.len();
                return;
            }
            assert!(Instant::now() < until, "the members are not ready: {:?}", self.states);
        }
    }

    fn kill_member(&mut self, slot: usize) -> Duration {
        self.kill(slot);
        let recovery = self.recover();
        self.start_process(slot);
        recovery
    }

    fn pause_member(&mut self, slot: usize) -> Duration {
        self.process(slot).signal(ProcessSignal::Suspend);
        let recovery = self.recover();
        self.process(slot).signal(ProcessSignal::Resume);
        recovery
    }

    fn kill_members(&mut self) -> Duration {
        MEMBERS.for_each(|slot| self.kill(slot));
        MEMBERS.for_each(|slot| self.start_process(slot));
        self.recover()
    }

    fn kill_holder(&mut self) -> Duration {
        let (slot, _) = self.stall_holder();
        self.kill(slot);
        self.start_process(slot);
        self.recover()
    }

    fn pause_holder(&mut self) -> Duration {
        let ((slot, token), begun) = (self.stall_holder(), Instant::now());
        self.process(slot).signal(ProcessSignal::Suspend);
        self.run_until("the next holder of the lock", |round| {
            let mut later = round.ledger.writes.range((0, token + 1)..(1, 0));
            later.any(|(_, outcome)| matches!(outcome, ReportedOutcome::Committed { .. }))
        });
        self.process(slot).send_line("continue");
        self.process(slot).signal(ProcessSignal::Resume);
        self.run_until("the old holder", |round| round.ledger.writes.contains_key(&(1, token)));
        self.recover();
        begun.elapsed()
    }

    /// Waits until a worker of a random process holds the lock. Returns the slot and the token.
    fn stall_holder(&mut self) -> (usize, u64) {
        let slot = self.rng.usize(WORKER_PROCESSES);
        self.stalled = None;
        self.process(slot).send_line("stall");
        self.run_until("a holder of the lock", |it| it.stalled.is_some_and(|it| it.0 == slot));
        self.stalled.expect("a holder has stalled")
    }

    /// Waits until each worker has written under the lock, and more jobs are done.
    fn recover(&mut self) -> Duration {
        let (begun, jobs) = (Instant::now(), self.ledger.acknowledged() + RECOVERY_JOBS);
        (self.event_at, self.holders) = (begun, BTreeSet::new());
        self.run_until("all workers", |it| it.holders.len() == WORKER_PROCESSES.len() * WORKERS);
        self.run_until("more jobs", |round| round.ledger.acknowledged() >= jobs);
        begun.elapsed()
    }

    /// Handles events until `is_done` returns true. Fails after [`TIMEOUT`].
    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let until = Instant::now() + TIMEOUT;
        while !is_done(self) {
            assert!(Instant::now() < until, "timeout after {TIMEOUT:?} while waiting for {what}");
            self.step();
        }
    }

    /// Reads the watcher, and handles an event of a process. Returns false if none arrives soon.
    fn step(&mut self) -> bool {
        if let Some((_, watcher)) = &mut self.client {
            while let Some(batch) = watcher.try_next().expect("the watcher has ended") {
                let results = batch.events().iter().map(|event| StoredWrite::parse(event.kv()));
                self.ledger.watched.extend(results);
            }
        }
        let Some(output) = self.processes.next_output(POLL_INTERVAL) else { return false };
        let slot = MEMBERS.chain(WORKER_PROCESSES).find(|it| name_of(*it) == output.name).unwrap();
        let is_running = self.processes.process_number(&output.name) == Some(output.process_number);
        match &output.line {
            Some(line) => self.handle_line(slot, is_running && output.at > self.event_at, line),
            None => assert!(!is_running, "{} has ended", output.name),
        }
        true
    }

    fn handle_line(&mut self, slot: usize, is_recent: bool, line: &str) {
        let number = |text: &str| text.parse::<u64>().expect("invalid number");
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["ack", job, token, outcome] => {
                let key = (number(job), number(token));
                let earlier = self.ledger.acks.insert(key, ReportedOutcome::parse(outcome));
                assert_eq!(earlier, None, "two workers have the same claim: {line}");
            }
            ["write", worker, token, step, outcome] => {
                let (key, outcome) =
                    ((number(step), number(token)), ReportedOutcome::parse(outcome));
                let earlier = self.ledger.writes.insert(key, outcome);
                assert_eq!(earlier, None, "two workers have the same token: {line}");
                if is_recent && matches!(outcome, ReportedOutcome::Committed { .. }) {
                    self.holders.insert((slot, number(worker)));
                }
            }
            ["stalled", token] => self.stalled = Some((slot, number(token))),
            ["lost"] => self.lost_sessions += 1,
            ["state", is_ready, is_leader] => {
                self.states.insert(slot, [is_ready, is_leader].map(|text| text == "true"));
            }
            _ => panic!("invalid line of {}: {line:?}", name_of(slot)),
        }
    }

    fn start_process(&mut self, slot: usize) {
        let mut command = Command::new(env::current_exe().expect("the program is unknown"));
        let dirs = self.authorities.each_ref().map(TestAuthority::dir);
        if MEMBERS.contains(&slot) {
            let (seeds, election_ms) = (&self.seeds, self.election_timeout);
            command.args(["member", &name_of(slot), &seeds[slot], &self.client_addresses[slot]]);
            command.arg(seeds.join(",")).args(dirs).arg(election_ms.as_millis().to_string());
        } else {
            command.args(["workers", &self.client_addresses.join(",")]).args(dirs);
        }
        self.processes.start(&name_of(slot), command);
    }

    fn kill(&mut self, slot: usize) {
        self.processes.kill(&name_of(slot));
    }

    fn process(&mut self, slot: usize) -> &mut TestProcess {
        self.processes.process(&name_of(slot))
    }
}

fn name_of(slot: usize) -> String {
    format!("{}-{slot}", if MEMBERS.contains(&slot) { "member" } else { "workers" })
}
