//! A cluster of three processes with continuous writes.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use quorate_tcp::internals::TestAuthority;

use super::ledger::WriteLog;
use super::process::{Process, ProcessEvent, ProcessEventKind};

pub(crate) const MEMBERS: usize = 3;
pub(crate) const NAMES: [&str; MEMBERS] = ["a", "b", "c"];
/// The number of pending writes for each member.
const PENDING_WRITES: usize = 8;
/// The time limit for every wait. The request timeout of these members is less than 8 s.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of failed starts after which the test fails. A few are normal, because the system may
/// use the port of a dead member for an outgoing connection of another process.
const MAX_FAILED_STARTS: usize = 20;

/// The pause before a command is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// How many lines of each member's log are printed after a failure.
const PRINTED_LOG_LINES: usize = 30;

/// The program of the members, and their load.
pub(crate) struct ProcessOptions {
    /// A program that behaves like `examples/tcp_cluster.rs`.
    pub(crate) binary: PathBuf,
    /// The settings of all members.
    pub(crate) settings: &'static [&'static str],
    pub(crate) max_value_bytes: usize,
}

pub(crate) struct ProcessCluster {
    options: ProcessOptions,
    root: TempDir,
    /// The addresses of the founders.
    founders: [String; MEMBERS],
    /// The settings that each member has in addition to the common ones. The last one counts.
    pub(crate) settings: [Vec<String>; MEMBERS],
    members: [Option<Process>; MEMBERS],
    is_ready: [bool; MEMBERS],
    process_count: u64,
    failed_starts: usize,
    kills: usize,
    events: Receiver<ProcessEvent>,
    sender: Sender<ProcessEvent>,
    ledger: WriteLog,
    writing: bool,
    /// The indented lines in the output of the last `run_command`.
    items: Vec<String>,
    response: Option<String>,
    /// The certificates of the members.
    authority: TestAuthority,
}

impl ProcessCluster {
    /// Starts all members, and waits until they have founded the cluster.
    pub(crate) fn start(options: ProcessOptions) -> Self {
        let (sender, events) = channel();
        let mut cluster = Self {
            root: tempfile::tempdir().expect("cannot create a temporary directory"),
            founders: free_addresses(),
            settings: [const { Vec::new() }; MEMBERS],
            members: [const { None }; MEMBERS],
            is_ready: [false; MEMBERS],
            process_count: 0,
            failed_starts: 0,
            kills: 0,
            events,
            sender,
            ledger: WriteLog::new(options.max_value_bytes),
            writing: true,
            items: Vec::new(),
            response: None,
            authority: TestAuthority::new(),
            options,
        };
        NAMES.iter().for_each(|name| cluster.authority.issue(name, 2090));
        cluster.restart(&[0, 1, 2]);
        for member in 0..MEMBERS {
            cluster.run_command(member, "get w/0");
        }
        cluster
    }

    /// Starts members without waiting until they are ready.
    pub(crate) fn restart(&mut self, members: &[usize]) {
        for &member in members {
            self.process_count += 1;
            self.is_ready[member] = false;
            let mut command = self.command(member);
            let id = (member, self.process_count);
            self.members[member] = Some(Process::start(&mut command, id, self.sender.clone()));
        }
    }

    pub(crate) fn kill(&mut self, members: &[usize]) {
        for &member in members {
            if let Some(process) = self.members[member].take() {
                process.kill();
                self.kills += 1;
            }
        }
    }

    /// Deletes the data directory of a member that is not running.
    pub(crate) fn delete_disk(&self, member: usize) {
        fs::remove_dir_all(self.root.path().join(NAMES[member])).expect("cannot delete a disk");
    }

    /// Continues the writes for the given time.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let until = Instant::now() + time;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            match self.events.recv_timeout(left) {
                Ok(event) => self.handle(event),
                Err(RecvTimeoutError::Timeout) => return,
                Err(RecvTimeoutError::Disconnected) => unreachable!("`self.sender` is open"),
            }
            if left.is_zero() {
                return;
            }
        }
    }

    /// Continues the writes until `more` further writes are acknowledged.
    pub(crate) fn run_until_acknowledged(&mut self, more: u64) {
        let enough = self.ledger.acknowledged() + usize::try_from(more).unwrap();
        self.run_until("acknowledged writes", |cluster| cluster.ledger.acknowledged() >= enough);
    }

    /// Stops writing, and waits for the responses to all pending writes.
    pub(crate) fn finish_writes(&mut self) {
        self.writing = false;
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
        for _ in 0..100 {
            let states: Vec<String> = (0..MEMBERS)
                .map(|member| {
                    // A linearizable read waits until this member has caught up.
                    self.run_command(member, "get w/0");
                    self.run_command(member, "hash")
                })
                .collect();
            let applied: Vec<_> = states.iter().map(|state| state.split(',').next()).collect();
            if applied.iter().all(|index| *index == applied[0]) {
                assert!(states.iter().all(|state| *state == states[0]), "{states:#?}");
                return;
            }
        }
        panic!("the members did not reach the same log index");
    }

    pub(crate) fn summary(&self) -> String {
        format!("{} kills; {}", self.kills, self.ledger.summary())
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
        self.run_until("the start of a member", |cluster| cluster.is_ready[member]);
        self.items.clear();
        self.members[member].as_mut().expect("the member is not running").send_line(command);
        self.run_until(command, |cluster| cluster.response.is_some());
        match self.response.take() {
            Some(response) if !is_error(&response) => Ok(response),
            error => Err(format!("{command} at member {}, but got {error:?}", NAMES[member])),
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

    /// Handles events until `done` returns true. Fails after [`TIMEOUT`].
    fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let until = Instant::now() + TIMEOUT;
        while !done(self) {
            let left = until.saturating_duration_since(Instant::now());
            match self.events.recv_timeout(left) {
                // Failing writes cause events for ever.
                Ok(event) if !left.is_zero() => self.handle(event),
                _ => self.fail_with_status(what),
            }
        }
    }

    fn handle(&mut self, event: ProcessEvent) {
        let ProcessEvent { member, process_number, what } = event;
        let is_current =
            self.members[member].as_ref().is_some_and(|now| now.process_number == process_number);
        match what {
            ProcessEventKind::Ended => {
                self.ledger.process_ended(process_number);
                if is_current {
                    self.failed_starts += 1;
                    let name = NAMES[member];
                    assert!(!self.is_ready[member], "member {name} ended unexpectedly");
                    assert!(self.failed_starts < MAX_FAILED_STARTS, "member {name} does not start");
                    self.members[member] = None;
                    self.restart(&[member]);
                }
            }
            // Output of a killed process still counts, because a client could have received it.
            ProcessEventKind::Printed(line) => self.handle_line(member, process_number, line),
        }
    }

    fn handle_line(&mut self, member: usize, process_number: u64, line: String) {
        // The lines of a list are indented, and their values may contain anything.
        if line.starts_with("  ") {
            return self.items.push(line);
        }
        let Some((command, response)) = line.split_once(": ") else { return };
        if let Some(write) = command.strip_prefix("put w/") {
            self.ledger.record_response(write.parse().expect("invalid write number"), response);
            self.write(member, process_number, 1);
        } else if command.ends_with(" is open") {
            let current = self.members[member].as_ref().map(|process| process.process_number);
            if current == Some(process_number) {
                self.is_ready[member] = true;
                self.write(member, process_number, PENDING_WRITES);
            }
        } else {
            self.response = Some(response.to_owned());
        }
    }

    /// Sends `count` writes to a process, if it is still running.
    fn write(&mut self, member: usize, process_number: u64, count: usize) {
        let Some(process) =
            self.members[member].as_mut().filter(|now| now.process_number == process_number)
        else {
            return;
        };
        if self.writing {
            for _ in 0..count {
                process.send_line(&self.ledger.add_write(process_number));
            }
        }
    }

    fn command(&self, member: usize) -> Command {
        let name = NAMES[member];
        let peers = NAMES.iter().zip(&self.founders);
        let peers: Vec<_> = peers.map(|(name, address)| format!("{name:?}:{address:?}")).collect();
        let log = File::options().create(true).append(true).open(self.log_path(member));
        let mut command = Command::new(&self.options.binary);
        command
            .arg(name)
            .arg(format!("initial_cluster={{{}}}", peers.join(",")))
            .arg(format!("data_dir={}", self.root.path().join(name).display()))
            .args(self.options.settings)
            .args(&self.settings[member])
            .env("TLS_DIR", self.authority.dir())
            .stderr(log.expect("cannot open the log of a member"));
        command
    }

    fn log_path(&self, member: usize) -> PathBuf {
        self.root.path().join(format!("{}.log", NAMES[member]))
    }

    /// Prints the status of all members and panics.
    fn fail_with_status(&mut self, what: &str) -> ! {
        for member in 0..MEMBERS {
            if let Some(process) = self.members[member].as_mut() {
                process.send_line("status");
            }
        }
        while let Ok(event) = self.events.recv_timeout(Duration::from_secs(2)) {
            if let ProcessEventKind::Printed(line) = event.what {
                println!("{}: {}", NAMES[event.member], line.get(..300).unwrap_or(&line));
            }
        }
        panic!("timeout after {TIMEOUT:?} while waiting for {what}; {}", self.summary());
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        self.kill(&[0, 1, 2]);
        for member in (0..MEMBERS).filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.log_path(member)).unwrap_or_default();
            let skipped = log.lines().count().saturating_sub(PRINTED_LOG_LINES);
            log.lines().skip(skipped).for_each(|line| println!("{}: {line}", NAMES[member]));
        }
    }
}

/// Returns whether a response reports an error, so that the command must be repeated.
fn is_error(response: &str) -> bool {
    response.starts_with("failed: ") || response.starts_with("unknown: ")
}

/// Returns addresses with free ports. All are bound at the same time, so that they differ.
pub(crate) fn free_addresses<const COUNT: usize>() -> [String; COUNT] {
    let listeners = [(); COUNT].map(|()| TcpListener::bind("127.0.0.1:0").expect("no free port"));
    listeners.map(|listener| listener.local_addr().expect("no local address").to_string())
}
