//! Runs the members with a chosen release, and sends them requests.

use std::collections::BTreeMap;
use std::process::Command;

use quorate::Store;
use quorate_tcp::internals::{ProcessCluster, TestAuthority, reserve_address};

use super::member::{REPLY_MARK, Release, SETTINGS_VARIABLE};
use super::{TEST_NAME, TIMEOUT};

/// The members that bootstrap the cluster, and the member that joins after the upgrade.
pub(super) const INITIAL_MEMBERS: [&str; 3] = ["a", "b", "c"];
pub(super) const NEWCOMER: &str = "d";

pub(super) struct UpgradeScenario {
    pub(super) processes: ProcessCluster,
    addresses: BTreeMap<&'static str, MemberAddresses>,
    members: TestAuthority,
    clients: TestAuthority,
}

struct MemberAddresses {
    for_members: String,
    for_clients: String,
}

impl UpgradeScenario {
    /// Starts three members with the previous release, and waits until they vote.
    pub(super) fn bootstrap() -> Self {
        let members = TestAuthority::new();
        let clients = TestAuthority::new();
        let mut addresses = BTreeMap::new();
        for name in INITIAL_MEMBERS.into_iter().chain([NEWCOMER]) {
            members.issue(name, 2090);
            addresses.insert(
                name,
                MemberAddresses { for_members: reserve_address(), for_clients: reserve_address() },
            );
        }
        clients.issue("client", 2090);
        let mut scenario = Self { processes: ProcessCluster::new(), addresses, members, clients };
        for name in INITIAL_MEMBERS {
            assert_eq!(scenario.start(name, Release::Previous), "open");
        }
        scenario.ask_all("ready");
        scenario
    }

    /// Stops a member, and [resumes](Self::resume) it with another release.
    pub(super) fn install(&mut self, name: &str, release: Release) {
        self.processes.stop(name);
        self.resume(name, release);
    }

    /// Starts a member, and waits until it is ready and the log has its formats.
    pub(super) fn resume(&mut self, name: &str, release: Release) {
        assert_eq!(self.start(name, release), "open", "{name}: {release:?}");
        self.ask(name, "ready");
        self.ask(name, "announced");
    }

    /// Starts a member, and returns its first reply: `open` or `unsupported`.
    pub(super) fn start(&mut self, name: &str, release: Release) -> String {
        let settings = [
            name.to_owned(),
            format!("{release:?}"),
            self.addresses[name].for_members.clone(),
            self.addresses[name].for_clients.clone(),
            INITIAL_MEMBERS.map(|name| self.addresses[name].for_members.as_str()).join(","),
            self.members.dir().display().to_string(),
            self.clients.dir().display().to_string(),
        ];
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([TEST_NAME, "--exact", "--nocapture"]);
        command.env(SETTINGS_VARIABLE, settings.join("\n"));
        self.processes.start(name, command);
        self.reply()
    }

    pub(super) fn ask(&mut self, name: &str, request: &str) -> String {
        self.processes.process(name).send_line(request);
        self.reply()
    }

    pub(super) fn ask_all(&mut self, request: &str) -> Vec<String> {
        self.processes.running().iter().map(|name| self.ask(name, request)).collect()
    }

    /// Connects a client that uses these members.
    pub(super) fn connect(&self, names: &[&str]) -> Store {
        let seeds = names.iter().map(|name| &self.addresses[name].for_clients);
        let tls = self.clients.read("client", &self.members);
        quorate_tcp::connect(seeds, tls).timeout(TIMEOUT).wait().unwrap()
    }

    /// Waits for the reply to the only pending request.
    fn reply(&self) -> String {
        loop {
            let output = self.processes.next_output(2 * TIMEOUT).expect("a member does not reply");
            let Some(line) = output.line else {
                let running = self.processes.process_number(&output.name);
                assert_ne!(running, Some(output.process_number), "{} has ended", output.name);
                continue;
            };
            if let Some((_, reply)) = line.split_once(REPLY_MARK) {
                return reply.to_owned();
            }
        }
    }
}
