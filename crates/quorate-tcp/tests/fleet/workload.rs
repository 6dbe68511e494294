//! Writes continuously to the processes of some replicas, and sends them commands.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quorate_tcp::Tls;
use quorate_tcp::internals::{
    ProcessCluster, ProcessOutput, ProcessSignal, TestAuthority, reserve_port,
};

use super::binary;
use super::ledger::WriteLog;
use super::operator::OperatorPorts;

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
/// The number of addresses. Nine replicas can run.
const ADDRESSES: usize = 9;

/// Lets only one cluster of a debug build run at a time.
///
/// Nodes open connections to search for an unreachable member, and an unoptimized TLS handshake
/// is slow. With the short timeouts of these tests, the searches of three clusters use up a core,
/// so that the members stay unreachable.
static DEBUG_CLUSTER: Mutex<()> = Mutex::new(());

/// The program of the replicas, and their load.
pub(crate) struct WorkloadOptions {
    /// The name of an example that responds to commands like `examples/replica.rs`.
    pub(crate) example: &'static str,
    /// Returns the value of the setting `seeds`, for all addresses.
    pub(crate) seeds: fn(&[String]) -> String,
    pub(crate) settings: &'static [&'static str],
    pub(crate) max_value_bytes: usize,
    /// The minimum time between two writes to one replica.
    pub(crate) write_interval: Duration,
    /// The directory that receives the logs of the replicas in the end.
    pub(crate) log_dir: Option<PathBuf>,
    /// A shared library that the replicas load before all others.
    pub(crate) preload: Option<PathBuf>,
}

impl WorkloadOptions {
    /// Returns the options for `examples/replica.rs` under full load.
    pub(crate) fn for_replica(settings: &'static [&'static str]) -> Self {
        Self {
            example: "replica",
            seeds: |addresses| addresses.join(","),
            settings,
            max_value_bytes: 100,
            write_interval: Duration::ZERO,
            log_dir: None,
            preload: None,
        }
    }
}

pub(crate) struct FleetWorkload {
    options: WorkloadOptions,
    processes: ProcessCluster,
    /// All addresses for replicas. As the seeds, they stand for a DNS name with many addresses.
    addresses: Vec<String>,
    /// All replicas that have ever existed. A `member` is a position in this list.
    pub(crate) machines: Vec<Machine>,
    kills: usize,
    ledger: WriteLog,
    pub(crate) is_writing: bool,
    /// The time of the last acknowledged write, through any replica.
    last_write_at: Option<Instant>,
    /// The longest time without an acknowledged write, through a running replica or through all.
    pub(crate) longest_pause: Duration,
    /// The errors of the writes through replicas that were not closing.
    pub(crate) errors: Vec<String>,
    /// The token with which a leader of the election has written, by revision.
    jobs: BTreeMap<u64, u64>,
    /// Whether a running replica has written as the election's leader since the last kill or stop.
    has_job_leader: bool,
    /// The indented lines in the output of the last `run_command`.
    items: Vec<String>,
    /// The responses to commands, by member and by the first two words of the command.
    responses: BTreeMap<(usize, String), String>,
    /// The certificates of the replicas.
    authority: TestAuthority,
    /// The certificate of the operator.
    operator_tls: Tls,
    /// Owns the directory from which `operator_tls` reads its files.
    _operator_authority: TestAuthority,
    /// The lock of [`DEBUG_CLUSTER`]. As the last field, it is released after the processes end.
    _turn: Option<MutexGuard<'static, ()>>,
}

/// A replica, which may be running.
pub(crate) struct Machine {
    pub(crate) name: String,
    /// The name of its member. It differs from `name` only for the copy of another machine.
    pub(crate) member_name: String,
    /// The settings in addition to those of all replicas.
    pub(crate) settings: Vec<String>,
    /// Whether the replica receives no writes, and the checks of health ignore it.
    pub(crate) is_stray: bool,
    /// The address for the next start.
    pub(crate) address: String,
    /// The id that the member had when the cluster was last healthy.
    pub(crate) id: Option<String>,
    /// Whether the member must get a new id, because its data was deleted or corrupt.
    pub(crate) needs_new_id: bool,
    running: Option<RunningReplica>,
}

struct RunningReplica {
    process_number: u64,
    is_open: bool,
    /// `None` if the example has no such ports, and reads an operator's requests from its input.
    ports: Option<OperatorPorts>,
    pending_writes: usize,
    next_write_at: Instant,
    last_write_at: Option<Instant>,
}

impl FleetWorkload {
    /// Creates a cluster without replicas.
    pub(crate) fn new(options: WorkloadOptions) -> Self {
        let turn = cfg!(debug_assertions).then(|| DEBUG_CLUSTER.lock());
        let authority = TestAuthority::new();
        let operators = TestAuthority::new();
        operators.issue("operator", 2090);
        fs::copy(operators.dir().join("ca.pem"), authority.dir().join("operators.pem")).unwrap();
        Self {
            processes: ProcessCluster::new(),
            addresses: (0..ADDRESSES).map(|_| format!("127.0.0.1:{}", reserve_port())).collect(),
            machines: Vec::new(),
            kills: 0,
            ledger: WriteLog::new(options.max_value_bytes),
            is_writing: true,
            last_write_at: None,
            longest_pause: Duration::ZERO,
            errors: Vec::new(),
            jobs: BTreeMap::new(),
            has_job_leader: false,
            items: Vec::new(),
            responses: BTreeMap::new(),
            operator_tls: operators.read("operator", &authority),
            _operator_authority: operators,
            _turn: turn,
            authority,
            options,
        }
    }

    /// Starts `count` replicas, and lets the first one bootstrap the cluster.
    pub(crate) fn bootstrap_with(&mut self, count: usize) {
        for address in self.free_addresses().into_iter().take(count) {
            self.add(address);
        }
        self.try_command(0, "bootstrap").expect("cannot bootstrap the cluster");
    }

    /// Starts a replica with a new name, and returns its position.
    pub(crate) fn add(&mut self, address: String) -> usize {
        let member = self.prepare(address);
        self.restart(&[member]);
        member
    }

    /// Like [`add`](Self::add), but does not start the replica.
    pub(crate) fn prepare(&mut self, address: String) -> usize {
        let member = self.machines.len();
        let name = format!("store-{member}");
        self.authority.issue(&name, 2090);
        self.machines.push(Machine {
            member_name: name.clone(),
            settings: Vec::new(),
            is_stray: false,
            name,
            address,
            id: None,
            needs_new_id: true,
            running: None,
        });
        member
    }

    /// Starts replicas without waiting until they are open.
    pub(crate) fn restart(&mut self, members: &[usize]) {
        for &member in members {
            let command = self.command(member);
            let Machine { name, running, .. } = &mut self.machines[member];
            self.processes.start(name, command);
            *running = Some(RunningReplica {
                process_number: self.processes.process_number(name).expect("it has started"),
                is_open: false,
                ports: None,
                pending_writes: 0,
                next_write_at: Instant::now(),
                last_write_at: None,
            });
        }
    }

    pub(crate) fn kill(&mut self, members: &[usize]) {
        for &member in members {
            if self.machines[member].running.take().is_some() {
                self.processes.kill(&self.machines[member].name);
                self.kills += 1;
                self.has_job_leader = false;
            }
        }
    }

    /// Lets replicas close their nodes together, and waits for the ends of their processes.
    pub(crate) fn stop(&mut self, members: &[usize]) {
        for &member in members {
            self.processes.process(&self.machines[member].name).close_input();
        }
        self.run_until("the end of replicas", |cluster| {
            members.iter().all(|member| cluster.machines[*member].running.is_none())
        });
        self.has_job_leader = false;
    }

    pub(crate) fn signal(&mut self, member: usize, signal: ProcessSignal) {
        self.processes.process(&self.machines[member].name).signal(signal);
    }

    /// Deletes the data directory of a replica that is not running.
    pub(crate) fn delete_disk(&mut self, member: usize) {
        self.processes.wipe(&self.machines[member].name);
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
            let machines = cluster.machines.iter().filter(|machine| !machine.is_stray);
            machines
                .filter_map(|machine| machine.running.as_ref())
                .all(|replica| replica.last_write_at > since)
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
        self.try_commands(&[(member, command)]).remove(0)
    }

    /// Runs commands once and at the same time, and returns their results.
    pub(crate) fn try_commands(
        &mut self,
        commands: &[(usize, &str)],
    ) -> Vec<Result<String, String>> {
        self.items.clear();
        let mut requests = BTreeMap::new();
        for &(member, command) in commands {
            self.run_until("the start of a replica", |cluster| {
                cluster.machines[member].running.as_ref().is_some_and(|replica| replica.is_open)
            });
            let Machine { name, running, .. } = &self.machines[member];
            let ports = running.as_ref().and_then(|replica| replica.ports);
            let dir = self.processes.dir(name);
            match ports.and_then(|ports| ports.start(command, &self.operator_tls, &dir)) {
                Some(request) => {
                    requests.insert((member, command.to_owned()), request);
                }
                None => self.processes.process(name).send_line(command),
            }
        }
        let wait = |&(member, command): &(usize, &str)| {
            if let Some(request) = requests.remove(&(member, command.to_owned())) {
                self.run_until(command, |_| request.is_finished());
                let result = request.join().expect("the request has panicked");
                return result
                    .map(|()| String::new())
                    .map_err(|error| format!("{command}, but got {error}"));
            }
            let key = (member, command.split(' ').take(2).collect::<Vec<_>>().join(" "));
            self.run_until(command, |cluster| cluster.responses.contains_key(&key));
            let name = &self.machines[member].name;
            match self.responses.remove(&key).expect("the response has arrived") {
                response if !is_error(&response) => Ok(response),
                error => Err(format!("{command} at {name}, but got {error}")),
            }
        };
        commands.iter().map(wait).collect()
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

    /// Returns the positions of the replicas that are running, and are not stray.
    pub(crate) fn running(&self) -> Vec<usize> {
        let is_running = |machine: &Machine| machine.running.is_some() && !machine.is_stray;
        (0..self.machines.len()).filter(|member| is_running(&self.machines[*member])).collect()
    }

    /// Returns the addresses at which no replica is running.
    pub(crate) fn free_addresses(&self) -> Vec<String> {
        let running = self.machines.iter().filter(|machine| machine.running.is_some());
        let used: Vec<_> = running.map(|machine| &machine.address).collect();
        self.addresses.iter().filter(|address| !used.contains(address)).cloned().collect()
    }

    pub(crate) fn process_number(&self, member: usize) -> u64 {
        self.machines[member].running.as_ref().expect("the replica is running").process_number
    }

    pub(crate) fn data_dir(&self, member: usize) -> PathBuf {
        self.processes.dir(&self.machines[member].name).join("data")
    }

    /// Returns what all processes of a replica have logged.
    pub(crate) fn log(&mut self, member: usize) -> String {
        self.processes.log(&self.machines[member].name)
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
        for Machine { name, running, .. } in
            self.machines.iter_mut().filter(|machine| !machine.is_stray)
        {
            let Some(replica) =
                running.as_mut().filter(|replica| self.is_writing && replica.is_open)
            else {
                continue;
            };
            let process = self.processes.process(name);
            while replica.pending_writes < PENDING_WRITES
                && replica.next_write_at <= now
                && !process.is_input_closed()
            {
                process.send_line(&self.ledger.add_write(replica.process_number));
                replica.pending_writes += 1;
                replica.next_write_at = now + self.options.write_interval;
            }
        }
        let left = until.saturating_duration_since(now);
        if let Some(output) = self.processes.next_output(left.min(POLL_INTERVAL)) {
            self.handle(&output);
        }
    }

    fn handle(&mut self, output: &ProcessOutput) {
        let member = self.machines.iter().position(|machine| machine.name == output.name).unwrap();
        if let Some(line) = &output.line {
            // Output of a killed process still counts, because a client could have received it.
            self.handle_line(member, output, line);
            return;
        }
        self.ledger.process_ended(output.process_number);
        let Machine { name, running, .. } = &mut self.machines[member];
        if running.as_ref().is_some_and(|replica| replica.process_number == output.process_number) {
            *running = None;
            assert!(self.processes.process(name).is_input_closed(), "{name} has ended");
            self.processes.stop(name);
        }
    }

    fn handle_line(&mut self, member: usize, output: &ProcessOutput, line: &str) {
        // The lines of a list are indented, and their values may contain anything.
        if line.starts_with("  ") {
            self.items.push(line.to_owned());
            return;
        }
        let Some((command, response)) = line.split_once(": ") else { return };
        let replica = self.machines[member].running.as_mut();
        let replica = replica.filter(|replica| replica.process_number == output.process_number);
        if let Some(write) = command.strip_prefix("put w/") {
            self.ledger.record_response(write.parse().expect("invalid write number"), response);
            if is_error(response)
                && replica.is_some()
                && !self.processes.process(&output.name).is_input_closed()
            {
                self.errors.push(format!("{}: {response}", output.name));
            }
            let mut times = vec![&mut self.last_write_at];
            if let Some(replica) = replica {
                replica.pending_writes -= 1;
                times.push(&mut replica.last_write_at);
            }
            if is_error(response) {
                return;
            }
            for last in times {
                let pause = last.map(|last| output.at.saturating_duration_since(last));
                self.longest_pause = self.longest_pause.max(pause.unwrap_or_default());
                *last = (*last).max(Some(output.at));
            }
        } else if command == "job" {
            let (token, revision) = response.split_once(' ').expect("invalid job");
            let [token, revision] =
                [token, revision].map(|text| text.parse().expect("invalid job"));
            self.jobs.insert(revision, token);
            self.has_job_leader |= replica.is_some();
        } else if command.ends_with(" is open") {
            if let Some(replica) = replica {
                replica.is_open = true;
                replica.ports = OperatorPorts::parse(response);
            }
        } else {
            self.responses.insert((member, command.to_owned()), response.to_owned());
        }
    }

    /// Returns the command of a replica.
    fn command(&self, member: usize) -> Command {
        let Machine { member_name, address, settings, .. } = &self.machines[member];
        let seeds = (self.options.seeds)(&self.addresses);
        let mut all = vec![format!("address={address}"), format!("seeds={seeds}")];
        all.extend(self.options.settings.iter().copied().map(str::to_owned));
        all.extend_from_slice(settings);
        let mut command =
            binary::command(self.options.example, member_name, &all, self.authority.dir());
        if let Some(library) = &self.options.preload {
            command.env("LD_PRELOAD", library);
        }
        command
    }

    /// Prints the status of all replicas and panics.
    fn fail_with_status(&mut self, what: &str) -> ! {
        for name in self.processes.running() {
            self.processes.process(&name).send_line("status");
        }
        let until = Instant::now() + Duration::from_secs(2);
        let left = || until.checked_duration_since(Instant::now());
        while let Some(output) = left().and_then(|left| self.processes.next_output(left)) {
            if let ProcessOutput { name, line: Some(line), .. } = output {
                println!("{name}: {}", line.get(..800).unwrap_or(&line));
            }
        }
        panic!("timeout after {TIMEOUT:?} while waiting for {what}; {}", self.summary());
    }
}

impl Drop for FleetWorkload {
    fn drop(&mut self) {
        let Some(dir) = &self.options.log_dir else { return };
        for Machine { name, .. } in &self.machines {
            self.processes.kill(name);
            let path = dir.join(format!("{name}.log"));
            if let Err(error) = fs::write(&path, self.processes.log(name)) {
                eprintln!("cannot write {}: {error}", path.display());
            }
        }
    }
}

/// Returns whether a response reports an error, so that the command must be repeated.
fn is_error(response: &str) -> bool {
    response.starts_with("failed: ") || response.starts_with("unknown: ")
}
