//! One cluster with its workers, and the events that disturb them.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use fastrand::Rng;
use quorate::queue::JobState;
use quorate::watch::Watcher;
use quorate::{KeyRange, Revision, Store};
use quorate_tcp::internals::{
    ProcessCluster, ProcessSignal, TestAuthority, TestProcess, reserve_address,
};

use crate::FATAL_EXIT_CODE;
use crate::ledger::{FinalData, ReportedOutcome, StoredWrite, WorkLedger, shard_of};
use crate::producer::{JobProducer, add_job};
use crate::service::{Chore, SHARDS, jobs, syncs};

/// The slots of the processes of the replicas, and of the workers.
const REPLICAS: Range<usize> = 0..3;
const WORKERS: Range<usize> = 3..9;
/// The number of jobs that must be done in each recovery.
const RECOVERY_JOBS: usize = 20;
/// The time limit for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Disturbs the processes, restores them, and returns the duration of the recovery.
type SchedulerEvent = fn(&mut SchedulerRound) -> Duration;

pub(crate) const EVENTS: [(&str, SchedulerEvent); 9] = [
    ("kill-leader", |round| round.kill(round.leader)),
    ("kill-follower", |round| round.kill(round.follower)),
    ("kill-worker", |round| round.kill(round.worker)),
    ("pause-leader", |round| round.pause(round.leader)),
    ("pause-follower", |round| round.pause(round.follower)),
    ("pause-worker", |round| round.pause(round.worker)),
    ("kill-replicas", SchedulerRound::kill_replicas),
    ("stop-worker", SchedulerRound::stop_worker),
    ("fatal-job", SchedulerRound::add_fatal_job),
];

pub(crate) struct SchedulerRound {
    pub(crate) ledger: WorkLedger,
    /// Each shard with each token under which it has a write.
    pub(crate) owners: BTreeSet<(String, u64)>,
    election_timeout: Duration,
    rng: Rng,
    processes: ProcessCluster,
    /// The slots for the next event, as of the last [`wait_for_replicas`](Self::wait_for_replicas).
    leader: usize,
    follower: usize,
    worker: usize,
    /// The state of each replica that has answered, by slot.
    states: BTreeMap<usize, ReportedState>,
    /// The slot of the last writer of each shard, for the writes since `event_at`.
    writers: BTreeMap<String, usize>,
    event_at: Instant,
    /// The client of this process, and its watcher of the results. Both are set in `start`.
    store: Option<Store>,
    watcher: Option<Watcher>,
    producer: Option<JobProducer>,
    /// The addresses of the members, and of their ports for clients.
    seeds: Vec<String>,
    client_addresses: Vec<String>,
    /// The authorities of the members and of the clients.
    authorities: [TestAuthority; 2],
}

#[derive(Debug)]
struct ReportedState {
    is_ready: bool,
    is_leader: bool,
}

impl SchedulerRound {
    /// Starts all processes, and waits until all workers work.
    pub(crate) fn start(election_timeout: Duration, rng: Rng) -> Self {
        let mut round = Self {
            ledger: WorkLedger::default(),
            owners: BTreeSet::new(),
            election_timeout,
            rng,
            processes: ProcessCluster::new(),
            leader: 0,
            follower: 0,
            worker: 0,
            states: BTreeMap::new(),
            writers: BTreeMap::new(),
            event_at: Instant::now(),
            store: None,
            watcher: None,
            producer: None,
            seeds: REPLICAS.map(|_| reserve_address()).collect(),
            client_addresses: REPLICAS.map(|_| reserve_address()).collect(),
            authorities: [TestAuthority::new(), TestAuthority::new()],
        };
        let [members, clients] = &round.authorities;
        REPLICAS.for_each(|slot| members.issue(&name_of(slot), 2090));
        ["worker", "producer"].iter().for_each(|name| clients.issue(name, 2090));
        let tls = clients.read("producer", members);
        REPLICAS.for_each(|slot| round.start_process(slot));
        round.wait_for_replicas();

        let connect = quorate_tcp::connect(&round.client_addresses, tls).timeout(TIMEOUT);
        let store = connect.wait().expect("cannot connect");
        let watch = store.watch(KeyRange::prefix("results/")).from_revision(Revision::new(1));
        round.producer = Some(JobProducer::start(store.clone()));
        round.watcher = Some(watch.start().expect("cannot watch"));
        round.store = Some(store);
        WORKERS.for_each(|slot| round.start_process(slot));
        round.recover(None);
        round
    }

    /// Lets the workers empty the queues, checks the data, and returns a summary.
    pub(crate) fn end(mut self) -> String {
        self.ledger.added.extend(self.producer.take().expect("the round has started").stop());
        let store = self.store();
        store.schedules().pause("tick").timeout(TIMEOUT).wait().expect("cannot pause the schedule");
        for queue in [jobs(&store).untyped(), syncs(&store).untyped()] {
            self.run_until("an empty queue", |_| {
                queue.counts().wait().is_ok_and(|counts| counts.is_empty())
            });
        }
        WORKERS.for_each(|slot| self.processes.kill(&name_of(slot)));
        // All reports precede the reads below, which therefore contain their writes.
        while self.step() {}
        let data = read_final_data(&store).expect("cannot read the data");
        self.run_until("the watcher", |round| round.ledger.watched.len() >= data.results.len());
        self.ledger.check(&data).unwrap_or_else(|error| panic!("{error}"));
        let bad = self.ledger.added.iter().filter(|(id, job)| {
            data.dead.contains_key(*id) && !matches!(job.chore, Some(Chore::Good | Chore::Flaky))
        });
        format!(
            "{} results and {} dead letters, of which {} are of jobs that could have succeeded\n\
             {} changes of objects, and {} finished syncs\n\
             {} writes to shards; {} writes were rejected, and {} were unknown",
            data.results.len(),
            data.dead.len(),
            data.dead.len() - bad.count(),
            data.changes.len(),
            data.syncs.iter().filter(|sync| sync.key.ends_with("/end")).count(),
            data.log.len(),
            self.ledger.count(ReportedOutcome::NotApplied),
            self.ledger.count(ReportedOutcome::Unknown)
        )
    }

    /// Waits until all replicas are ready, and chooses the leader, a follower and a worker.
    pub(crate) fn wait_for_replicas(&mut self) {
        let until = Instant::now() + TIMEOUT;
        loop {
            self.states.clear();
            REPLICAS.for_each(|slot| self.process(slot).send_line("state"));
            self.run_until("the states of the members", |round| {
                round.states.len() == REPLICAS.len()
            });
            let leaders: Vec<_> = REPLICAS.filter(|slot| self.states[slot].is_leader).collect();
            if let [leader] = leaders[..]
                && self.states.values().all(|state| state.is_ready)
            {
                self.leader = leader;
                self.follower = (leader + self.rng.usize(1..REPLICAS.len())) % REPLICAS.len();
                self.worker = self.rng.usize(WORKERS);
                return;
            }
            assert!(Instant::now() < until, "the members are not ready: {:?}", self.states);
        }
    }

    fn kill(&mut self, slot: usize) -> Duration {
        self.processes.kill(&name_of(slot));
        self.recover_and_restart(slot)
    }

    fn stop_worker(&mut self) -> Duration {
        let begun = Instant::now();
        self.processes.stop(&name_of(self.worker));
        begun.elapsed() + self.recover_and_restart(self.worker)
    }

    fn recover_and_restart(&mut self, slot: usize) -> Duration {
        let recovery = self.recover(Some(slot));
        self.start_process(slot);
        self.recover(None);
        recovery
    }

    /// Suspends a process. When a worker resumes, it tries to write to shards with new owners.
    fn pause(&mut self, slot: usize) -> Duration {
        self.process(slot).signal(ProcessSignal::Suspend);
        let recovery = self.recover(Some(slot));
        self.process(slot).signal(ProcessSignal::Resume);
        self.recover(None);
        recovery
    }

    fn kill_replicas(&mut self) -> Duration {
        REPLICAS.for_each(|slot| self.processes.kill(&name_of(slot)));
        REPLICAS.for_each(|slot| self.start_process(slot));
        self.recover(None)
    }

    fn add_fatal_job(&mut self) -> Duration {
        let store = self.store();
        let begun = Instant::now();
        let job = add_job(&store, "fatal", Some(Chore::Fatal), Duration::ZERO);
        self.ledger.added.insert("fatal".to_owned(), job);
        let state = || jobs(&store).info("fatal").wait().ok().flatten().map(|job| job.state);
        self.run_until("the dead letter", |_| state() == Some(JobState::Dead));
        self.recover(None);
        begun.elapsed()
    }

    /// Waits until all workers except `absent` write to all shards, and more jobs are done.
    fn recover(&mut self, absent: Option<usize>) -> Duration {
        let begun = Instant::now();
        let jobs = self.ledger.watched.len() + RECOVERY_JOBS;
        self.event_at = begun;
        self.writers = BTreeMap::new();
        let running: BTreeSet<_> = WORKERS.filter(|slot| Some(*slot) != absent).collect();
        self.run_until("all shards and workers", |round| {
            round.writers.len() == SHARDS
                && round.writers.values().copied().collect::<BTreeSet<_>>() == running
        });
        self.run_until("more jobs", |round| round.ledger.watched.len() >= jobs);
        begun.elapsed()
    }

    /// Handles events until `is_done` returns true. Fails after [`TIMEOUT`].
    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let until = Instant::now() + TIMEOUT;
        while !is_done(self) {
            assert!(Instant::now() < until, "timeout after {TIMEOUT:?} while waiting for {what}");
            // `is_done` can be slower than the workers print, so handle lines for a while.
            let next_check = Instant::now() + POLL_INTERVAL;
            while self.step() && Instant::now() < next_check {}
        }
    }

    /// Reads the watcher, and handles an event of a process. Returns false if none arrives soon.
    fn step(&mut self) -> bool {
        if let Some(watcher) = &mut self.watcher {
            while let Some(batch) = watcher.try_next().expect("the watcher has ended") {
                let results = batch.events().iter().map(|event| StoredWrite::parse(event.kv()));
                self.ledger.watched.extend(results.map(|result| (result, Instant::now())));
            }
        }
        let Some(output) = self.processes.next_output(POLL_INTERVAL) else { return false };
        let slot = REPLICAS.chain(WORKERS).find(|slot| name_of(*slot) == output.name).unwrap();
        let is_running = self.processes.process_number(&output.name) == Some(output.process_number);
        match &output.line {
            Some(line) => self.handle_line(slot, is_running && output.at > self.event_at, line),
            None if is_running => {
                let (code, log) = self.processes.take(&output.name).wait();
                assert_eq!(code, Some(FATAL_EXIT_CODE), "{} has ended: {log}", output.name);
                self.start_process(slot);
            }
            None => {}
        }
        true
    }

    fn handle_line(&mut self, slot: usize, is_recent: bool, line: &str) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["write", key, token, outcome] => {
                let token = token.parse().expect("invalid token");
                let outcome = ReportedOutcome::parse(outcome);
                let earlier = self.ledger.reports.insert((key.to_owned(), token), outcome);
                assert_eq!(earlier, None, "two workers have the same token: {line}");
                if let (Some(shard), ReportedOutcome::Committed { .. }) = (shard_of(key), outcome) {
                    self.owners.insert((shard.to_owned(), token));
                    if is_recent {
                        self.writers.insert(shard.to_owned(), slot);
                    }
                }
            }
            ["state", is_ready, is_leader] => {
                self.states.insert(
                    slot,
                    ReportedState { is_ready: is_ready == "true", is_leader: is_leader == "true" },
                );
            }
            _ => panic!("invalid line of {}: {line:?}", name_of(slot)),
        }
    }

    fn start_process(&mut self, slot: usize) {
        let mut command = Command::new(env::current_exe().expect("the program is unknown"));
        let dirs = self.authorities.each_ref().map(TestAuthority::dir);
        if REPLICAS.contains(&slot) {
            let seeds = &self.seeds;
            let election_ms = self.election_timeout.as_millis();
            command.args(["replica", &name_of(slot), &seeds[slot], &self.client_addresses[slot]]);
            command.arg(seeds.join(",")).args(dirs).arg(election_ms.to_string());
        } else {
            command.args(["worker", &name_of(slot), &self.client_addresses.join(",")]).args(dirs);
        }
        self.processes.start(&name_of(slot), command);
    }

    fn store(&self) -> Store {
        self.store.clone().expect("the round has started")
    }

    fn process(&mut self, slot: usize) -> &mut TestProcess {
        self.processes.process(&name_of(slot))
    }
}

fn name_of(slot: usize) -> String {
    format!("{}-{slot}", if REPLICAS.contains(&slot) { "replica" } else { "worker" })
}

fn read_final_data(store: &Store) -> quorate::Result<FinalData> {
    let read = |prefix| -> quorate::Result<Vec<StoredWrite>> {
        let chunks = store.chunks(KeyRange::prefix(prefix)).timeout(TIMEOUT).wait()?;
        let mut kvs = chunks.into_iter().collect::<quorate::Result<Vec<_>>>()?.concat();
        kvs.sort_by_key(quorate::KeyValue::mod_revision);
        Ok(kvs.iter().map(StoredWrite::parse).collect())
    };
    let queue = jobs(store);
    let mut dead = BTreeMap::new();
    let mut page = queue.list(JobState::Dead).wait()?;
    while let Some(last) = page.last() {
        dead.extend(page.iter().map(|job| (job.id.clone(), job.failures)));
        page = queue.list(JobState::Dead).after(&last.id).wait()?;
    }
    let last_tick = store.schedules().get("tick").wait()?.and_then(|schedule| schedule.last_job);
    let last_tick = last_tick.expect("the schedule has enqueued no job");
    Ok(FinalData {
        results: read("results/")?,
        log: read("log/")?,
        changes: read("changes/")?,
        syncs: read("syncs/")?,
        dead,
        last_tick,
    })
}
