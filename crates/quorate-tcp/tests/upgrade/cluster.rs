//! Starts and stops the processes of the members.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};

use quorate::Store;
use quorate_tcp::internals::TestAuthority;
use tempfile::TempDir;

use crate::addresses::AddressPool;
use crate::member::{REPLY_MARK, Release, SETTINGS_VARIABLE};
use crate::{TEST_NAME, TIMEOUT};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// The members that found the cluster.
pub(crate) const FOUNDERS: Range<usize> = 0..3;

pub(crate) struct UpgradedCluster {
    /// Declared first, so that the processes end before their directories are deleted.
    running: BTreeMap<usize, MemberProcess>,
    /// The addresses of the members, and then those of their client ports.
    pool: AddressPool,
    members: TestAuthority,
    clients: TestAuthority,
    root: TempDir,
}

impl UpgradedCluster {
    /// Starts three members with the previous release, and waits until they vote.
    pub(crate) fn found() -> Self {
        let (members, clients) = (TestAuthority::new(), TestAuthority::new());
        for name in NAMES {
            members.issue(name, 2090);
        }
        clients.issue("client", 2090);
        let (pool, root) = (AddressPool::reserve(), tempfile::tempdir().unwrap());
        let mut cluster = Self { running: BTreeMap::new(), pool, members, clients, root };
        for member in FOUNDERS {
            cluster.start(member, Release::Previous);
        }
        cluster.ask_all("ready");
        cluster
    }

    pub(crate) fn restart(&mut self, member: usize, release: Release) {
        self.stop(member);
        self.resume(member, release);
    }

    /// Starts a member, and waits until it is ready and the log has its formats.
    pub(crate) fn resume(&mut self, member: usize, release: Release) {
        self.start(member, release);
        self.ask(member, "ready");
        self.ask(member, "announced");
    }

    pub(crate) fn start(&mut self, member: usize, release: Release) {
        let process = self.spawn(member, release);
        assert_eq!(process.reply(), "open", "{member}: {release:?}");
        self.running.insert(member, process);
    }

    pub(crate) fn stop(&mut self, member: usize) {
        self.running.remove(&member).unwrap().stop();
    }

    /// Checks that a release refuses the directory of a stopped member because of its format.
    pub(crate) fn assert_unsupported(&self, member: usize, release: Release) {
        let process = self.spawn(member, release);
        assert_eq!(process.reply(), "unsupported");
        process.stop();
    }

    pub(crate) fn ask(&mut self, member: usize, request: &str) -> String {
        self.running.get_mut(&member).unwrap().ask(request)
    }

    pub(crate) fn ask_all(&mut self, request: &str) -> Vec<String> {
        self.running.values_mut().map(|process| process.ask(request)).collect()
    }

    /// Connects a client that uses these members.
    pub(crate) fn connect(&self, members: Range<usize>) -> Store {
        let seeds = members.map(|member| self.client_address(member));
        let tls = self.clients.read("client", &self.members);
        quorate_tcp::connect(seeds, tls).timeout(TIMEOUT).wait().unwrap()
    }

    pub(crate) fn dir(&self, member: usize) -> PathBuf {
        self.root.path().join(NAMES[member])
    }

    fn client_address(&self, member: usize) -> String {
        self.pool.addresses[NAMES.len() + member].clone()
    }

    fn log_path(&self, member: usize) -> PathBuf {
        self.dir(member).with_extension("log")
    }

    fn spawn(&self, member: usize, release: Release) -> MemberProcess {
        let settings = [
            NAMES[member].to_owned(),
            format!("{release:?}"),
            self.pool.addresses[member].clone(),
            self.client_address(member),
            self.pool.addresses[FOUNDERS].join(","),
            self.members.dir().display().to_string(),
            self.clients.dir().display().to_string(),
        ];
        let log = File::options().create(true).append(true).open(self.log_path(member)).unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([TEST_NAME, "--exact", "--nocapture"]).current_dir(self.root.path());
        MemberProcess::start(command.env(SETTINGS_VARIABLE, settings.join("\n")).stderr(log))
    }
}

impl Drop for UpgradedCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (member, name) in NAMES.iter().enumerate() {
                let log = fs::read_to_string(self.log_path(member)).unwrap_or_default();
                eprintln!("the log of {name}:\n{log}");
            }
        }
    }
}

/// Dropping this kills the process. It also ends with the test program, which closes its input.
struct MemberProcess {
    child: Child,
    replies: Receiver<String>,
}

impl MemberProcess {
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, replies) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some((_, reply)) = line.split_once(REPLY_MARK) {
                    let _ = sender.send(reply.to_owned());
                }
            }
        });
        Self { child, replies }
    }

    fn ask(&mut self, request: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{request}").unwrap();
        self.reply()
    }

    fn reply(&self) -> String {
        self.replies.recv_timeout(2 * TIMEOUT).expect("a member does not reply")
    }

    /// Closes the input, and waits until the process has ended without an error.
    fn stop(mut self) {
        self.child.stdin = None;
        assert_eq!(self.replies.recv_timeout(2 * TIMEOUT), Err(RecvTimeoutError::Disconnected));
        assert!(self.child.wait().unwrap().success(), "a member has failed");
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
