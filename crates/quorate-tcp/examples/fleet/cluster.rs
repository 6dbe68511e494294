//! A cluster of processes with continuous writes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use quorate_tcp::internals::TestAuthority;
use tempfile::TempDir;

use super::addresses::AddressPool;
use super::ledger::WriteLog;
use super::process::{Process, ProcessEvent, ProcessEventKind};

/// The usual number of replicas.
pub(crate) const MEMBERS: usize = 3;
/// The maximum number of pending writes for each replica.
const PENDING_WRITES: usize = 8;
/// The time limit for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before a command is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The longest time between two checks for writes that are due.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How many lines of each replica's log are printed after a failure.
const PRINTED_LOG_LINES: usize = 30;

/// The program of the replicas, and their load.
pub(crate) struct ProcessOptions {
    /// A program that behaves like `examples/replica.rs`.
    pub(crate) binary: PathBuf,
    /// Returns the arguments between the name and the settings, for an address and the seeds.
    pub(crate) arguments: fn(&str, &[String]) -> Vec<String>,
    pub(crate) settings: &'static [&'static str],
    pub(crate) max_value_bytes: usize,
    /// The minimum time between two writes to one replica.
    pub(crate) write_interval: Duration,
    /// The directory for the logs of the replicas. Without one, they are deleted in the end.
    pub(crate) log_dir: Option<PathBuf>,
}

impl ProcessOptions {
    /// Returns the options for `examples/replica.rs` under full load.
    pub(crate) fn for_replica(binary: PathBuf, settings: &'static [&'static str]) -> Self {
        Self {
            binary,
            arguments: |address, seeds| vec![address.to_owned(), seeds.join(",")],
            settings,
            max_value_bytes: 100,
            write_interval: Duration::ZERO,
            log_dir: None,
        }
    }
}

pub(crate) struct ProcessCluster {
    options: ProcessOptions,
    root: TempDir,
    pool: AddressPool,
    /// All replicas that have ever existed. A `member` is a position in this list.
    pub(crate) machines: Vec<Machine>,
    process_count: u64,
    kills: usize,
    events: Receiver<ProcessEvent>,
    sender: Sender<ProcessEvent>,
    ledger: WriteLog,
    pub(crate) is_writing: bool,
    /// The time of the last acknowledged write, through any replica.
    last_write_at: Option<Instant>,
    /// The longest time without an acknowledged write, through a running replica or through all.
    pub(crate) longest_pause: Duration,
    /// The token with which a leader of the election has written, by revision.
    jobs: BTreeMap<u64, u64>,
    /// Whether a running replica has written as the leader since the last one was stopped.
    has_job_leader: bool,
    /// The indented lines in the output of the last `run_command`.
    items: Vec<String>,
    response: Option<String>,
    /// The certificates of the replicas.
    authority: TestAuthority,
}

/// A replica, which may be running.
pub(crate) struct Machine {
    pub(crate) name: String,
    /// The address for the next start.
    pub(crate) address: String,
    /// The id that the member had when the cluster was last healthy.
    pub(crate) id: Option<String>,
    /// Whether the member must get a new id, because its data was deleted or damaged.
    pub(crate) needs_new_id: bool,
    running: Option<RunningReplica>,
}

struct RunningReplica {
    process: Process,
    is_open: bool,
    pending_writes: usize,
    next_write_at: Instant,
    last_write_at: Option<Instant>,
}

impl ProcessCluster {
    /// Creates a cluster without replicas.
    pub(crate) fn new(options: ProcessOptions) -> Self {
        let (sender, events) = channel();
        Self {
            root: tempfile::tempdir().expect("cannot create a temporary directory"),
            pool: AddressPool::reserve(),
            machines: Vec::new(),
            process_count: 0,
            kills: 0,
            events,
            sender,
            ledger: WriteLog::new(options.max_value_bytes),
            is_writing: true,
            last_write_at: None,
            longest_pause: Duration::ZERO,
            jobs: BTreeMap::new(),
            has_job_leader: false,
            items: Vec::new(),
            response: None,
            authority: TestAuthority::new(),
            options,
        }
    }

    /// Starts `count` replicas, and lets the first one found the cluster.
    pub(crate) fn found_with(&mut self, count: usize) {
        for address in self.free_addresses().into_iter().take(count) {
            self.add(address);
        }
        self.try_command(0, "found").expect("cannot found the cluster");
    }

    /// Starts a replica with a new name, and returns its position.
    pub(crate) fn add(&mut self, address: String) -> usize {
        let member = self.machines.len();
        let name = format!("store-{member}");
        self.authority.issue(&name, 2090);
        fs::create_dir(self.root.path().join(&name)).expect("cannot create a directory");
        self.machines.push(Machine { name, address, id: None, needs_new_id: true, running: None });
        self.restart(&[member]);
        member
    }

    /// Starts replicas without waiting until they are open.
    pub(crate) fn restart(&mut self, members: &[usize]) {
        for &member in members {
            self.process_count += 1;
            let id = (member, self.process_count);
            self.machines[member].running = Some(RunningReplica {
                process: Process::start(&mut self.command(member), id, self.sender.clone()),
                is_open: false,
                pending_writes: 0,
                next_write_at: Instant::now(),
                last_write_at: None,
            });
        }
    }

    pub(crate) fn kill(&mut self, members: &[usize]) {
        for &member in members {
            if let Some(running) = self.machines[member].running.take() {
                running.process.kill();
                self.kills += 1;
                self.has_job_leader = false;
            }
        }
    }

    /// Lets a replica close its node, and waits until its process has ended.
    pub(crate) fn stop(&mut self, member: usize) {
        self.process(member).close_input();
        self.run_until("the end of a replica", |it| it.machines[member].running.is_none());
        self.has_job_leader = false;
    }

    /// Deletes the data directory of a replica that is not running.
    pub(crate) fn delete_disk(&mut self, member: usize) {
        fs::remove_dir_all(self.data_dir(member)).expect("cannot delete a disk");
        self.machines[member].needs_new_id = true;
    }

    /// Continues the writes for the given time.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let until = Instant::now() + time;
        self.step(until);
        while Instant::now() < until {
            self.step(until);
        }
    }

    /// Continues the writes until `more` further writes are acknowledged.
    pub(crate) fn run_until_acknowledged(&mut self, more: u64) {
        let enough = self.ledger.acknowledged() + usize::try_from(more).unwrap();
        self.run_until("acknowledged writes", |cluster| cluster.ledger.acknowledged() >= enough);
    }

    /// Continues the writes until each running replica has acknowledged one after this call.
    pub(crate) fn run_until_all_write(&mut self) {
        let since = Some(Instant::now());
        self.run_until("a write through each replica", |cluster| {
            let mut running = cluster.machines.iter().filter_map(|it| it.running.as_ref());
            running.all(|it| it.last_write_at > since)
        });
    }

    /// Continues the writes until a running replica works as the leader of the election.
    pub(crate) fn run_until_job_leader(&mut self) {
        self.run_until("a leader of the election", |cluster| cluster.has_job_leader);
    }

    /// Stops writing, and waits for the responses to all pending writes.
    pub(crate) fn finish_writes(&mut self) {
        self.is_writing = false;
        self.run_until("the last responses", |cluster| cluster.ledger.pending() == 0);
    }

    /// Reads all keys through `member` and compares them with the results of the writes.
    ///
    /// Returns the number of acknowledged writes that had to exist.
    pub(crate) fn check_everything_at(&mut self, member: usize) -> usize {
        let certain = self.ledger.acknowledged();
        let keys = self.list(member, "range w/");
        self.ledger.check(certain, &keys);
        certain
    }

    /// Checks that all members have the same hash at the same log index (`INV-11`).
    pub(crate) fn check_hashes(&mut self) {
        let states = self.retry(|cluster| {
            let members = cluster.running();
            let state_of = |member| {
                // A linearizable read waits until this member has caught up.
                cluster.run_command(member, "get w/0");
                cluster.run_command(member, "hash")
            };
            let states: Vec<String> = members.into_iter().map(state_of).collect();
            let applied: Vec<_> = states.iter().map(|state| state.split(',').next()).collect();
            let is_same = applied.iter().all(|index| *index == applied[0]);
            if is_same { Ok(states) } else { Err(format!("the same log index: {states:?}")) }
        });
        assert!(states.iter().all(|state| *state == states[0]), "{states:#?}");
    }

    /// Checks that no leader of the election has written after its successor.
    pub(crate) fn check_leaders(&self) {
        let jobs = &self.jobs;
        assert!(jobs.values().is_sorted(), "leaders overlap; tokens by revision: {jobs:?}");
    }

    /// Runs a command whose response starts with a number of lines, and returns these lines.
    pub(crate) fn list(&mut self, member: usize, command: &str) -> Vec<String> {
        let response = self.run_command(member, command);
        let count = response.split_once(' ').and_then(|(count, _)| count.parse().ok());
        let count: usize = count.unwrap_or_else(|| panic!("invalid response {response:?}"));
        self.run_until("all lines", |cluster| cluster.items.len() == count);
        std::mem::take(&mut self.items)
    }

    /// Runs a command and returns its result. Retries after an error.
    pub(crate) fn run_command(&mut self, member: usize, command: &str) -> String {
        self.retry(|cluster| cluster.try_command(member, command))
    }

    /// Runs a command once, and returns its result.
    pub(crate) fn try_command(&mut self, member: usize, command: &str) -> Result<String, String> {
        self.run_until("the start of a replica", |cluster| {
            cluster.machines[member].running.as_ref().is_some_and(|it| it.is_open)
        });
        self.items.clear();
        self.process(member).send_line(command);
        self.run_until(command, |cluster| cluster.response.is_some());
        match self.response.take().expect("the response has arrived") {
            response if !is_error(&response) => Ok(response),
            error => Err(format!("{command} at {}, but got {error}", self.machines[member].name)),
        }
    }

    /// Repeats an attempt until it succeeds. Its error says what it waits for.
    pub(crate) fn retry<T>(&mut self, attempt: impl Fn(&mut Self) -> Result<T, String>) -> T {
        let until = Instant::now() + TIMEOUT;
        loop {
            match attempt(self) {
                Ok(result) => return result,
                Err(what) if Instant::now() > until => self.fail_with_status(&what),
                Err(_) => self.run_for(RETRY_PAUSE),
            }
        }
    }

    /// Returns the positions of the replicas that are running.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|it| self.machines[*it].running.is_some()).collect()
    }

    /// Returns the addresses at which no replica is running.
    pub(crate) fn free_addresses(&self) -> Vec<String> {
        let used: Vec<_> =
            self.running().into_iter().map(|it| &self.machines[it].address).collect();
        self.pool.addresses.iter().filter(|address| !used.contains(address)).cloned().collect()
    }

    pub(crate) fn data_dir(&self, member: usize) -> PathBuf {
        self.root.path().join(&self.machines[member].name).join("data")
    }

    /// Returns what all processes of a replica have logged.
    pub(crate) fn log(&self, member: usize) -> String {
        fs::read_to_string(self.log_path(member)).unwrap_or_default()
    }

    pub(crate) fn summary(&self) -> String {
        let mut tokens: Vec<_> = self.jobs.values().collect();
        tokens.dedup();
        format!("{} kills; {} leaders; {}", self.kills, tokens.len(), self.ledger.summary())
    }

    /// Handles events until `done` returns true. Fails after [`TIMEOUT`].
    fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let until = Instant::now() + TIMEOUT;
        while !done(self) {
            if Instant::now() > until {
                self.fail_with_status(what);
            }
            self.step(until);
        }
    }

    /// Sends the writes that are due, and handles an event if one arrives soon.
    fn step(&mut self, until: Instant) {
        let now = Instant::now();
        let running = self.machines.iter_mut().filter_map(|it| it.running.as_mut());
        for replica in running.filter(|it| self.is_writing && it.is_open) {
            while replica.pending_writes < PENDING_WRITES
                && replica.next_write_at <= now
                && !replica.process.is_stopping()
            {
                replica.process.send_line(&self.ledger.add_write(replica.process.process_number));
                replica.pending_writes += 1;
                replica.next_write_at = now + self.options.write_interval;
            }
        }
        let left = until.saturating_duration_since(now);
        if let Ok(event) = self.events.recv_timeout(left.min(POLL_INTERVAL)) {
            self.handle(&event);
        }
    }

    fn handle(&mut self, event: &ProcessEvent) {
        match &event.what {
            ProcessEventKind::Ended => {
                self.ledger.process_ended(event.process_number);
                let Machine { name, running, .. } = &mut self.machines[event.member];
                let ended = running.take_if(|it| it.process.process_number == event.process_number);
                if let Some(RunningReplica { process, .. }) = ended {
                    let (is_expected, status) = (process.is_stopping(), process.wait());
                    assert!(is_expected && status.success(), "{name} has ended: {status}");
                }
            }
            // Output of a killed process still counts, because a client could have received it.
            ProcessEventKind::Printed(line) => self.handle_line(event, line),
        }
    }

    fn handle_line(&mut self, event: &ProcessEvent, line: &str) {
        // The lines of a list are indented, and their values may contain anything.
        if line.starts_with("  ") {
            return self.items.push(line.to_owned());
        }
        let Some((command, response)) = line.split_once(": ") else { return };
        let replica = self.machines[event.member].running.as_mut();
        let replica = replica.filter(|it| it.process.process_number == event.process_number);
        if let Some(write) = command.strip_prefix("put w/") {
            self.ledger.record_response(write.parse().expect("invalid write number"), response);
            let own = replica.map(|replica| {
                replica.pending_writes -= 1;
                &mut replica.last_write_at
            });
            let times = own.into_iter().chain([&mut self.last_write_at]);
            for last in times.filter(|_| !is_error(response)) {
                let pause = last.map(|last| event.at.saturating_duration_since(last));
                self.longest_pause = self.longest_pause.max(pause.unwrap_or_default());
                *last = (*last).max(Some(event.at));
            }
        } else if command == "job" {
            let (token, revision) = response.split_once(' ').expect("invalid job");
            let [token, revision] = [token, revision].map(|it| it.parse().expect("invalid job"));
            self.jobs.insert(revision, token);
            self.has_job_leader |= replica.is_some();
        } else if command.ends_with(" is open") {
            replica.into_iter().for_each(|replica| replica.is_open = true);
        } else {
            self.response = Some(response.to_owned());
        }
    }

    fn process(&mut self, member: usize) -> &mut Process {
        &mut self.machines[member].running.as_mut().expect("the replica is not running").process
    }

    /// Returns the command of a replica. Each one has its own working directory.
    fn command(&self, member: usize) -> Command {
        let Machine { name, address, .. } = &self.machines[member];
        let log = File::options().create(true).append(true).open(self.log_path(member));
        let mut command = Command::new(&self.options.binary);
        command
            .arg(name)
            .args((self.options.arguments)(address, &self.pool.addresses))
            .args(self.options.settings)
            .current_dir(self.root.path().join(name))
            .env("TLS_DIR", self.authority.dir())
            .stderr(log.expect("cannot open the log of a replica"));
        command
    }

    fn log_path(&self, member: usize) -> PathBuf {
        let dir = self.options.log_dir.as_deref().unwrap_or(self.root.path());
        dir.join(format!("{}.log", self.machines[member].name))
    }

    /// Prints the status of all replicas and panics.
    fn fail_with_status(&mut self, what: &str) -> ! {
        self.running().into_iter().for_each(|member| self.process(member).send_line("status"));
        let until = Instant::now() + Duration::from_secs(2);
        let left = || until.checked_duration_since(Instant::now());
        while let Some(event) = left().and_then(|left| self.events.recv_timeout(left).ok()) {
            if let ProcessEventKind::Printed(line) = event.what {
                let name = &self.machines[event.member].name;
                println!("{name}: {}", line.get(..800).unwrap_or(&line));
            }
        }
        panic!("timeout after {TIMEOUT:?} while waiting for {what}; {}", self.summary());
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        self.kill(&self.running());
        for member in (0..self.machines.len()).filter(|_| std::thread::panicking()) {
            let (name, log) = (&self.machines[member].name, self.log(member));
            let skipped = log.lines().count().saturating_sub(PRINTED_LOG_LINES);
            log.lines().skip(skipped).for_each(|line| println!("{name}: {line}"));
        }
    }
}

/// Returns whether a response reports an error, so that the command must be repeated.
fn is_error(response: &str) -> bool {
    response.starts_with("failed: ") || response.starts_with("unknown: ")
}
