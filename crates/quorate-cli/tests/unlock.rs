//! Runs `quorate unlock` against a node of this process.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "a test may use files, processes and threads"
)]

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{fs, thread};

use quorate::lock::LockGuard;
use quorate::{Access, Config, KeyRange, LocalNetwork, Node, Store};
use quorate_tcp::{ClientListener, serve_clients_without_tls};
use serde_json::{Value, json};
use tempfile::TempDir;

const MINUTE: Duration = Duration::from_secs(60);

struct Member {
    store: Store,
    port: ClientListener,
    node: Node,
    root: TempDir,
}

impl Member {
    fn start() -> Self {
        let root = tempfile::tempdir().unwrap();
        let config = Config::new("a", root.path().join("a")).bootstrap_if_all_empty(true);
        let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
        let port = serve_clients_without_tls(&node, "127.0.0.1:0", Access::all()).unwrap();
        Self { store: node.store(), port, node, root }
    }

    #[track_caller]
    fn check(&self, line: &str, code: i32, expected: &str) -> String {
        check_at(self.port.local_addr(), line, code, expected)
    }

    /// Returns the token of the only waiter, as soon as there is one.
    fn waiter_token(&self) -> u64 {
        loop {
            let locks = self.check("locks --json", 0, "");
            if let Some(row) = locks.lines().find(|row| row.contains(r#""holds":false"#)) {
                return serde_json::from_str::<Value>(row).unwrap()["token"].as_u64().unwrap();
            }
        }
    }

    /// Runs `unlock NAME --yes`, and calls `change` between the naming and the deletion.
    ///
    /// A proxy calls `change` before it forwards the first bytes that follow the naming.
    fn unlock_after(&self, name: &str, change: impl Fn() + Send + Sync + 'static) -> (i32, String) {
        let notes = self.root.path().join("notes");
        let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut command = command(proxy.local_addr().unwrap(), &format!("unlock {name} --yes"));
        command.stderr(fs::File::create(&notes).unwrap());

        let once = Once::new();
        let path = notes.clone();
        let before_forwarding = Arc::new(move || {
            if fs::read_to_string(&path).unwrap().contains("is held by") {
                once.call_once(&change);
            }
        });
        let address = self.port.local_addr();
        thread::spawn(move || {
            for client in proxy.incoming().map(Result::unwrap) {
                let member = TcpStream::connect(address).unwrap();
                let to_client = client.try_clone().unwrap();
                let from_member = member.try_clone().unwrap();
                let before_forwarding = Arc::clone(&before_forwarding);
                thread::spawn(move || forward(&client, &member, &*before_forwarding));
                thread::spawn(move || forward(&from_member, &to_client, &|| ()));
            }
        });
        let code = command.output().unwrap().status.code().unwrap();
        (code, fs::read_to_string(notes).unwrap())
    }
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, before_each: &dyn Fn()) -> io::Result<()> {
    let mut buffer = [0; 4096];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        before_each();
        to.write_all(&buffer[..len])?;
    }
    to.shutdown(Shutdown::Write)
}

fn command(endpoint: SocketAddr, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(line.split(' ')).args(["--no-tls", "--timeout", "60"]).stdin(Stdio::null());
    command.env("QUORATE_ENDPOINTS", endpoint.to_string());
    command
}

/// Checks the exit code and the output of a command. Returns its standard output.
#[track_caller]
fn check_at(endpoint: SocketAddr, line: &str, code: i32, expected: &str) -> String {
    let out = command(endpoint, line).output().unwrap();
    let stdout = String::from_utf8(out.stdout).unwrap();
    let text = format!("{stdout}{}", String::from_utf8(out.stderr).unwrap());
    assert!(out.status.code() == Some(code) && text.contains(expected), "{line}: {text}");
    stdout
}

/// Returns whether the store accepts a write through the guard.
fn holds(guard: &LockGuard) -> bool {
    match guard.store().put("data", "").wait() {
        Ok(_) => true,
        Err(error) if error.kind() == quorate::ErrorKind::Lost => false,
        Err(error) => panic!("{error}"),
    }
}

/// MNT-11
#[test]
fn the_other_locks_of_the_process_survive() {
    let member = Member::start();
    let client = quorate_tcp::connect_without_tls([member.port.local_addr().to_string()]);
    for store in [member.store.clone(), client.wait().unwrap()] {
        let acquire = |name: String| store.lock(name).acquire().ttl(MINUTE * 9).wait().unwrap();
        let hanging = acquire("order".to_owned());
        let others = Vec::from_iter((0..20).map(|number| acquire(format!("order/{number}"))));
        let lease = store.lock("order").contenders().wait().unwrap().holders[0].lease;
        assert_eq!(store.lock("order/0").contenders().wait().unwrap().holders[0].lease, lease);

        member.check(&format!("revoke {lease}"), 2, "use `quorate unlock NAME`");
        member.check("unlock order", 2, &format!("(lease {lease}, token {})", hanging.token()));
        member.check("unlock order", 2, "pass --yes");
        assert!(holds(&hanging));

        let freed = member.check("unlock order --yes --json", 0, "may still be running");
        let mut freed: Value = serde_json::from_str(&freed).unwrap();
        let token = hanging.token().get();
        assert!(freed["revision"].take().as_u64().unwrap() > token);
        let lease = lease.to_string();
        let expected = json!({
            "name": "order", "kind": "lock", "token": token, "lease": lease, "revision": null
        });
        assert_eq!(freed, expected);
        hanging.lost().wait();
        assert!(!holds(&hanging) && others.iter().all(holds));
        member.check("unlock order --yes", 1, "has no holder");
    }
}

/// MNT-12
#[test]
fn a_waiter_stays_and_becomes_the_holder() {
    let member = Member::start();
    let first = member.store.lock("job").acquire().wait().unwrap();
    let store = member.store.clone();
    let waiter = thread::spawn(move || store.lock("job").acquire().wait().unwrap());
    let token = member.waiter_token();
    member.check(&format!("unlock job --token {token} --yes"), 1, "belongs to a waiter");

    let line = format!("unlock job --token {} --yes", first.token());
    member.check(&line, 0, "member \"a\"");
    let second = waiter.join().unwrap();
    assert_eq!(second.token().get(), token);
    member.check(&line, 1, "has no holder with the token");
    assert!(holds(&second));
}

/// MNT-11
#[test]
fn a_holder_that_follows_the_named_one_keeps_the_lock() {
    let member = Member::start();
    let lease = member.store.grant(MINUTE * 9).wait().unwrap().id;
    // Both holders have the same key and the same lease, as with a client of etcd.
    let first = member.store.lock("job").etcd_layout().acquire_with_lease(lease).wait().unwrap();
    let store = member.store.clone();
    let key = first.key.clone();
    let (code, notes) = member.unlock_after("job", move || {
        store.delete(key.clone()).wait().unwrap();
        store.lock("job").etcd_layout().acquire_with_lease(lease).wait().unwrap();
    });
    assert!(code == 1 && notes.contains("has already left"), "exit code {code}: {notes}");
    let second = member.store.get(first.key).wait().unwrap().kv.unwrap();
    assert!(second.create_revision() > first.create_revision);
}

/// MNT-11
#[test]
fn a_key_that_has_left_the_lease_of_the_named_holder_stays() {
    let member = Member::start();
    let lease = member.store.grant(MINUTE * 9).wait().unwrap().id;
    let held = member.store.lock("job").etcd_layout().acquire_with_lease(lease).wait().unwrap();
    let store = member.store.clone();
    let key = held.key.clone();
    let (code, notes) = member.unlock_after("job", move || {
        store.put(key.clone(), "data").wait().unwrap();
    });
    assert!(code == 1 && notes.contains("has already left"), "exit code {code}: {notes}");
    assert!(member.store.get(held.key).wait().unwrap().kv.is_some());
}

/// MNT-12
#[test]
fn several_holders_with_one_name_need_a_token() {
    let member = Member::start();
    let store = &member.store;
    let mut guards = vec![
        store.lock("eu/a").acquire().wait().unwrap(),
        store.lock("eu/a").etcd_layout().acquire().wait().unwrap(),
        store.scoped("eu/").lock("a").acquire().wait().unwrap(),
        store.scoped("eu/").rw_lock("a").write().wait().unwrap(),
    ];
    for _ in 0..2 {
        guards.push(store.rw_lock("eu/a").read().wait().unwrap());
        guards.push(store.semaphore("eu/a", 2).acquire().wait().unwrap());
    }
    let stdout = member.check("unlock eu/a --yes --json", 2, "8 holders: choose one with --token");
    assert_eq!(stdout, "");
    member.check("unlock a --yes", 1, "with its scope");
    while let Some(guard) = guards.pop() {
        assert!(holds(&guard));
        member.check(&format!("unlock eu/a --token {} --yes", guard.token()), 0, "");
        assert!(!holds(&guard) && guards.iter().all(holds));
    }
}

/// MNT-12
#[test]
fn a_double_barrier_keeps_its_participant() {
    let member = Member::start();
    let session = member.store.session(MINUTE * 9).wait().unwrap();
    let _participant =
        member.store.double_barrier("step", 1).enter().session(&session).wait().unwrap();
    member.check("unlock step --yes", 1, "is a double barrier");
}

/// MNT-11
#[test]
fn the_client_needs_the_right_to_write_the_lock() {
    let member = Member::start();
    let guard = member.store.lock(b"job\xff".to_vec()).acquire().wait().unwrap();
    let check = |access, code, expected| {
        let port = serve_clients_without_tls(&member.node, "127.0.0.1:0", access).unwrap();
        check_at(port.local_addr(), r"unlock job\xff --escaped --yes", code, expected);
    };
    check(Access::none(), 1, "that this client may see");
    check(Access::none().read(KeyRange::all()), 3, "may not write");
    assert!(holds(&guard));
    check(Access::none().lock(b"job\xff".to_vec()), 0, r"job\xff");
    assert!(!holds(&guard));
}
