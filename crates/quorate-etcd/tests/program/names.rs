//! Members whose names lead to the wrong address, or are resolved slowly or not at all.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use quorate::internals::repetitions;
use quorate_tcp::internals::{TestProcess, reserve_address, reserve_port};
use tempfile::TempDir;

use super::harness::{READY, TIMERS, add_member, connect, keys, put, start_with};
use super::scenarios::{join_scenarios, spawn, spawn_long};
use super::tls::{authority, create, leaf};

const NAMES: [&str; 3] = ["a", "b", "c"];

#[test]
fn members_survive_bad_name_servers() {
    join_scenarios([
        spawn(a_restarted_member_uses_slow_lookups_and_logs_them_once),
        spawn_long(members_recover_after_a_restart_at_the_addresses_of_each_other),
        spawn_long(members_with_a_wildcard_certificate_recover_at_the_addresses_of_each_other),
        spawn_long(a_member_restarts_while_all_name_servers_are_dead),
        spawn_long(the_gateway_and_a_new_member_use_slow_lookups),
    ]);
}

/// A directory for programs whose names are resolved by `name_server.c`.
struct NamedHosts {
    dir: TempDir,
    scheme: &'static str,
    /// The peer port of all members.
    port: u16,
    /// The flags of all members.
    flags: String,
}

impl NamedHosts {
    /// Prepares a cluster of the first `size` of the `NAMES`.
    fn new(size: usize, scheme: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/program/name_server.c");
        let arguments = ["-shared", "-fPIC", "-o", "name_server.so", source, "-ldl"];
        assert!(Command::new("cc").args(arguments).current_dir(&dir).status().unwrap().success());
        let port = reserve_port();
        let mut hosts = Self { dir, scheme, port, flags: String::new() };
        hosts.flags = hosts.initial_cluster(size);
        hosts
    }

    fn url(&self, name: &str) -> String {
        format!("{}://{name}.cluster.test:{}", self.scheme, self.port)
    }

    fn initial_cluster(&self, size: usize) -> String {
        let list = NAMES[..size].iter().map(|name| format!("{name}={}", self.url(name)));
        format!("--initial-cluster {}", list.collect::<Vec<_>>().join(","))
    }

    fn set_name(&self, name: &str, ip: &str, seconds: u32) {
        let new = self.dir.path().join("new");
        fs::write(&new, format!("{ip} {seconds}")).unwrap();
        fs::rename(new, self.dir.path().join(format!("{name}.cluster.test"))).unwrap();
    }

    fn remove_name(&self, name: &str) {
        fs::remove_file(self.dir.path().join(format!("{name}.cluster.test"))).unwrap();
    }

    fn run(&self, args: &str) -> TestProcess {
        start_with(self.dir.path(), args, &[("LD_PRELOAD", "./name_server.so")])
    }

    /// Starts a member at an IP address. Returns its address for clients too.
    fn start(&self, name: &str, ip: &str) -> (TestProcess, String) {
        let Self { scheme, port, flags, .. } = self;
        let url = self.url(name);
        let client = reserve_address();
        let program = self.run(&format!(
            "--name {name} --initial-advertise-peer-urls {url} {TIMERS} \
             --listen-peer-urls {scheme}://{ip}:{port} --listen-client-urls http://{client} \
             --advertise-client-urls http://{client} {flags}"
        ));
        (program, client)
    }

    /// Starts the first members of `NAMES` at these addresses, and waits until they are ready.
    fn bootstrap(&self, ips: &[String]) -> Vec<(TestProcess, String)> {
        for (name, ip) in NAMES.iter().zip(ips) {
            self.set_name(name, ip, 0);
        }
        let mut members: Vec<_> =
            NAMES.iter().zip(ips).map(|(name, ip)| self.start(name, ip)).collect();
        for (program, _) in &mut members {
            program.wait_for(READY);
        }
        members
    }
}

/// Returns the duration of a slow lookup. A dead first name server delays each by five seconds.
///
/// A test run with fewer repetitions shortens the duration, but not below the time for which a
/// member waits for a lookup.
fn slow_seconds() -> u32 {
    repetitions(6).max(2)
}

fn free_ip() -> String {
    reserve_address().parse::<SocketAddr>().unwrap().ip().to_string()
}

async fn assert_recovers_from_exchanged_addresses(hosts: &NamedHosts) {
    let mut ips = NAMES.map(|_| free_ip());
    drop(hosts.bootstrap(&ips));
    ips.rotate_left(1);
    let mut members: Vec<_> =
        NAMES.iter().zip(&ips).map(|(name, ip)| hosts.start(name, ip)).collect();
    // Each member reaches the next one under the name of the previous one.
    for ((program, _), next) in members.iter_mut().zip(["b", "c", "a"]) {
        program.wait_for(&format!("({next}): check the addresses"));
    }
    for (name, ip) in NAMES.iter().zip(&ips) {
        hosts.set_name(name, ip, 0);
    }
    for (program, client) in &mut members {
        program.wait_for(READY);
        put(&connect(client), "key", 0).await;
    }
}

async fn members_recover_after_a_restart_at_the_addresses_of_each_other() {
    assert_recovers_from_exchanged_addresses(&NamedHosts::new(3, "http")).await;
}

async fn members_with_a_wildcard_certificate_recover_at_the_addresses_of_each_other() {
    let mut hosts = NamedHosts::new(3, "https");
    create(hosts.dir.path(), "ca", "ca", authority(&[]));
    create(hosts.dir.path(), "all", "ca", leaf(&["*.cluster.test"]));
    hosts.flags +=
        " --peer-cert-file all.pem --peer-key-file all.key --peer-trusted-ca-file ca.pem";
    assert_recovers_from_exchanged_addresses(&hosts).await;
}

async fn a_restarted_member_uses_slow_lookups_and_logs_them_once() {
    let hosts = NamedHosts::new(2, "http");
    let ips = [free_ip(), free_ip()];
    let mut members = hosts.bootstrap(&ips);
    drop(members.pop());
    hosts.set_name("a", &ips[0], slow_seconds());
    let (mut restarted, client) = hosts.start("b", &ips[1]);
    restarted.wait_for(READY);
    put(&connect(&client), "key", 0).await;
    let line = restarted.wait_for("cannot resolve a name");
    assert!(line.contains("a.cluster.test") && line.contains("the lookup continues"), "{line}");
    assert_eq!(restarted.count_lines("cannot resolve a name"), 1);
}

async fn a_member_restarts_while_all_name_servers_are_dead() {
    // Connections between local addresses come from 127.0.0.1. So `b` sees where `a` is, and `a`
    // has only the last known address of `b`.
    let hosts = NamedHosts::new(2, "http");
    let ips = ["127.0.0.1".to_owned(), free_ip()];
    let mut members = hosts.bootstrap(&ips);
    hosts.remove_name("a");
    hosts.remove_name("b");
    drop(members.pop());
    let line = members[0].0.wait_for("Temporary failure in name resolution");
    assert!(line.contains("cannot resolve a name") && line.contains(&ips[1]), "{line}");
    let (mut restarted, client) = hosts.start("b", &ips[1]);
    restarted.wait_for(READY);
    put(&connect(&client), "key", 0).await;
    assert_eq!(restarted.count_lines("Temporary failure in name resolution"), 1);
}

async fn the_gateway_and_a_new_member_use_slow_lookups() {
    let mut hosts = NamedHosts::new(1, "http");
    let ips = [free_ip(), free_ip()];
    let (_first, client) = hosts.bootstrap(&ips[..1]).remove(0);
    put(&connect(&client), "key", 0).await;
    add_member(&connect(&client), hosts.url("b"), true).await;
    let (client_ip, client_port) = client.split_once(':').unwrap();
    hosts.set_name("client", client_ip, slow_seconds());
    hosts.set_name("a", &ips[0], slow_seconds());
    hosts.set_name("b", &ips[1], 0);

    let endpoints = format!("--endpoints client.cluster.test:{client_port}");
    let address = reserve_address();
    let mut gateway = hosts.run(&format!("gateway start {endpoints} --listen-addr {address}"));
    // A member that cannot join fails after a number of election timeouts.
    let flags = "--initial-cluster-state existing --election-timeout 1000";
    hosts.flags = format!("{} {flags}", hosts.initial_cluster(2));
    let (mut second, _) = hosts.start("b", &ips[1]);
    gateway.wait_for("ready to proxy");
    assert_eq!(keys(&connect(&address)).await, ["key"]);
    second.wait_for(READY);
}
