//! Named processes with their directories.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

use tempfile::TempDir;

use super::process::{ProcessSignal, TestProcess, print_during_panic};

/// The processes of named members, each with a working directory that outlives its restarts.
///
/// Dropping it kills the processes and deletes the directories. During a panic, that also prints
/// the end of each log.
#[derive(Debug)]
pub struct ProcessCluster {
    members: BTreeMap<String, ClusterEntry>,
    process_count: u64,
    sender: Sender<ProcessOutput>,
    outputs: Receiver<ProcessOutput>,
    root: TempDir,
}

#[derive(Debug)]
struct ClusterEntry {
    command: Command,
    process: Option<TestProcess>,
    /// The number of the latest process.
    process_number: u64,
    /// The logs of the processes that have ended.
    earlier_logs: String,
}

impl ClusterEntry {
    /// Kills the process if it is running, and keeps its log.
    fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            self.earlier_logs.push_str(&process.kill());
        }
    }
}

/// A line in the standard output of a member, or the end of that output.
#[derive(Debug)]
pub struct ProcessOutput {
    /// The name of the member.
    pub name: String,
    /// The number of the process. A restarted member has a new one.
    pub process_number: u64,
    /// The time at which the line was read.
    pub at: Instant,
    /// A complete line, or `None` if the process has ended.
    pub line: Option<String>,
}

impl ProcessCluster {
    /// Creates a cluster without members, in a temporary directory.
    pub fn new() -> Self {
        let (sender, outputs) = channel();
        let root = tempfile::tempdir().unwrap();
        Self { members: BTreeMap::new(), process_count: 0, sender, outputs, root }
    }

    /// Starts a new or stopped member with this command, and returns its process.
    ///
    /// The process runs in [`dir`](Self::dir), unless the command has a working directory.
    #[track_caller]
    pub fn start(&mut self, name: &str, mut command: Command) -> &mut TestProcess {
        assert_eq!(self.process_number(name), None, "{name} is running");
        if command.get_current_dir().is_none() {
            command.current_dir(self.dir(name));
        }
        let earlier_logs = self.members.remove(name).map_or_default(|entry| entry.earlier_logs);
        let entry = ClusterEntry { command, process: None, process_number: 0, earlier_logs };
        self.members.insert(name.to_owned(), entry);
        self.restart(name)
    }

    /// Starts a member with its last command. Kills the member first if it is running.
    #[track_caller]
    pub fn restart(&mut self, name: &str) -> &mut TestProcess {
        self.kill(name);
        fs::create_dir_all(self.dir(name)).unwrap();
        self.process_count += 1;
        let process_number = self.process_count;
        let sender = self.sender.clone();
        let entry = self.entry(name);
        let mut process = TestProcess::start(name, entry.command.stdout(Stdio::piped()));
        let output = process.take_output();
        let name = name.to_owned();
        // This thread ends with the process, which closes the pipe.
        thread::spawn(move || forward(output, &name, process_number, &sender));
        entry.process_number = process_number;
        entry.process.insert(process)
    }

    /// Closes the input of a running member, and waits for the exit code 0.
    #[track_caller]
    pub fn stop(&mut self, name: &str) {
        self.process(name).close_input();
        let log = self.take(name).succeeds();
        self.entry(name).earlier_logs.push_str(&log);
    }

    /// Sends a signal to a running member, and waits for the exit code 0.
    #[track_caller]
    pub fn stop_with(&mut self, name: &str, signal: ProcessSignal) {
        self.process(name).signal(signal);
        self.stop(name);
    }

    /// Kills a member if it is running, and waits for the end of its process.
    #[track_caller]
    pub fn kill(&mut self, name: &str) {
        self.entry(name).kill();
    }

    /// Empties the directory of a member that is not running.
    #[track_caller]
    pub fn wipe(&self, name: &str) {
        assert_eq!(self.process_number(name), None, "{name} is running");
        fs::remove_dir_all(self.dir(name)).and_then(|()| fs::create_dir(self.dir(name))).unwrap();
    }

    /// Hands the process of a running member to the caller. The member then counts as stopped.
    #[track_caller]
    pub fn take(&mut self, name: &str) -> TestProcess {
        self.entry(name).process.take().unwrap_or_else(|| panic!("{name} is not running"))
    }

    /// Returns the process of a running member.
    #[track_caller]
    pub fn process(&mut self, name: &str) -> &mut TestProcess {
        self.entry(name).process.as_mut().unwrap_or_else(|| panic!("{name} is not running"))
    }

    /// Returns the next output of any process, also of one that has ended, or `None` on a timeout.
    pub fn next_output(&self, timeout: Duration) -> Option<ProcessOutput> {
        self.outputs.recv_timeout(timeout).ok()
    }

    /// Returns what all processes of a member have logged so far.
    #[track_caller]
    pub fn log(&mut self, name: &str) -> String {
        let ClusterEntry { process, earlier_logs, .. } = self.entry(name);
        format!("{earlier_logs}{}", process.as_mut().map_or("", TestProcess::log))
    }

    /// Returns the number of the process of a member, or `None` if the member is not running.
    pub fn process_number(&self, name: &str) -> Option<u64> {
        self.members
            .get(name)
            .filter(|entry| entry.process.is_some())
            .map(|entry| entry.process_number)
    }

    /// Returns the names of the running members, in alphabetical order.
    pub fn running(&self) -> Vec<String> {
        let running = self.members.iter().filter(|(_, entry)| entry.process.is_some());
        running.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the directory that contains the directories of the members.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Returns the directory of a member. It exists from the first start of the member.
    pub fn dir(&self, name: &str) -> PathBuf {
        self.root().join(name)
    }

    #[track_caller]
    fn entry(&mut self, name: &str) -> &mut ClusterEntry {
        self.members.get_mut(name).unwrap_or_else(|| panic!("{name} has never been started"))
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        for (name, entry) in &mut self.members {
            entry.kill();
            print_during_panic(name, &entry.earlier_logs);
        }
    }
}

fn forward(output: ChildStdout, name: &str, process_number: u64, sender: &Sender<ProcessOutput>) {
    let send = |line| {
        let output = ProcessOutput { name: name.into(), process_number, at: Instant::now(), line };
        sender.send(output).is_ok()
    };
    let mut output = BufReader::new(output);
    let mut line = String::new();
    // Ignore an incomplete line: the process was killed while it printed.
    while output.read_line(&mut line).is_ok() && line.pop() == Some('\n') {
        if !send(Some(std::mem::take(&mut line))) {
            return;
        }
    }
    send(None);
}
