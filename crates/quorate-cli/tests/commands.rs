//! Runs the program on real directories and backups.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test may use files")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate::{Access, Config, LocalCluster, LocalNetwork, Node, Op};
use quorate_tcp::internals::wait_until;
use quorate_tcp::serve_clients_without_tls;

const MINUTE: Duration = Duration::from_secs(60);

fn files(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let dirs = ["a", "a/snap", "a/wal"].map(|dir| fs::read_dir(root.join(dir)).unwrap());
    let paths =
        dirs.into_iter().flatten().map(|entry| entry.unwrap().path()).chain([root.join("b")]);
    paths.map(|path| (path.clone(), fs::read(path).unwrap_or_default())).collect()
}

/// Checks the exit code and the output of a command, and that it changes no input.
#[track_caller]
fn check(root: &Path, line: &str, code: i32, expected: &str) {
    let before = files(root);
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let out = command.current_dir(root).args(line.split(' ')).output().unwrap();
    let text = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    assert!(out.status.code() == Some(code) && text.contains(expected), "{line}: {text}");
    assert!(files(root) == before, "{line} has changed its input");
}

#[test]
fn commands_read_find_corruption_and_rescue() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    let config = |name| Config::new(name, root.join(name));
    let open = |config| Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
    let first = open(config("first").bootstrap_if_all_empty(true));
    first.store().put("k/large", "VALUE".repeat(300)).wait().unwrap();
    first.backup(root.join("b")).wait().unwrap();
    let node = open(config("a").voters(1));
    node.bootstrap_from(root.join("b")).wait().unwrap();
    let store = node.store();
    store.put("k/\x1b", "new").wait().unwrap();
    let lease = store.grant(MINUTE * 9).wait().unwrap().id;
    store.lock("job").acquire_with_lease(lease).wait().unwrap();
    check(root, "status a", 2, "a node has");
    node.close(MINUTE).wait().unwrap();
    for input in ["a", "b"] {
        check(root, &format!("status {input}"), 0, "revision");
        check(root, &format!("verify {input}"), 0, "corrupt places: 0");
        check(root, &format!("get {input} k/large"), 0, "VALUEVALUE");
        check(root, &format!("history {input} k/large"), 0, "VALUEVALUE");
    }
    check(root, "keys a", 0, r"k/\x1b");
    check(root, "get a none", 1, "does not exist");
    check(root, "locks a --json", 0, r#""holds":true,"kind":"lock""#);
    check(root, "usage a --json", 0, r#""keys":2"#);
    check(root, "log a", 0, r#"put "k/\x1b" (3 bytes)"#);
    check(root, "diff b a", 1, "added");
    check(root, "backup a b", 2, "exists");
    check(root, "backup a a/snap/c", 2, "inside");
    check(root, "get a k/large --output a/snap/c", 2, "inside");
    check(root, "backup a c --json", 0, r#""ends_early":false"#);
    check(root, "diff a c", 0, "");
    check(root, "diff b a --limit 1", 1, "is cut at --limit 1");
    check(root, "log a --limit 1", 0, "is cut at --limit 1");

    for (path, intact) in files(root).into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        let name = path.file_name().unwrap().to_str().unwrap();
        let (at, offset) = match name.rsplit('.').next().unwrap() {
            "wal" => (4100, 4096),
            "history" => (500, 12),
            "identity" => (30, 0),
            _ => (30, 24),
        };
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();
        let line = if name == "b" { "verify b --json" } else { "verify a --json" };
        check(root, line, 1, &format!("{name}\",\"keys\""));
        check(root, line, 1, &format!("\"offset\":{offset}}}"));
        if offset == 12 {
            check(root, "get a --prefix k/", 1, r#"cannot read the value of "k/large""#);
            check(root, "get a --prefix k/ --json", 1, r#""value":"new""#);
            check(root, "backup a d", 1, "k/large");
            check(root, "backup a d --salvage --json", 0, r#""lost_keys":["k/large"]"#);
            check(root, "backup a f --salvage", 0, "has no history");
        } else if offset == 4096 {
            check(root, "keys a", 1, "salvage");
            check(root, "status a", 1, "revision");
            check(root, "backup a g --salvage --json", 0, r#""ends_early":true"#);
        }
        fs::write(&path, intact).unwrap();
    }
    for path in files(root).into_keys().filter(|path| path.is_file() && !path.ends_with("b")) {
        fs::rename(&path, format!("{}.aside-7", path.display())).unwrap();
    }
    check(root, "status a", 2, "set aside for cluster 7");
    check(root, "backup a e --aside 7", 0, "keys");
    check(root, "diff c e", 0, "");
}

#[test]
fn options_select_the_log_the_revision_and_the_keys() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    fs::create_dir_all(root.join("a/wal")).unwrap();
    let config = Config::new("a", root.join("a")).wal_dir(root.join("a/wal/log"));
    let node = Node::open(config.bootstrap_if_all_empty(true), LocalNetwork::new().endpoint());
    let node = node.wait().unwrap();
    let store = node.store();
    for (key, value) in [("k/1", &b"old"[..]), ("k/1", b"\xff"), ("k/2", b""), ("l", b"")] {
        store.put(key, value.to_vec()).wait().unwrap();
    }
    let lease = store.grant(MINUTE * 9).wait().unwrap().id;
    store.election("boss").campaign_with_lease(lease, "host").wait().unwrap();
    node.close(MINUTE).wait().unwrap();

    let check = |line: &str, code, expected| {
        check(root, &format!("{line} --wal-dir a/wal/log"), code, expected);
    };
    check("get a k/1 --revision 2 --raw", 0, "old");
    check("get a k/1 --json", 0, r#"{"base64":"/w=="}"#);
    check("get a --prefix k/ --revision 2", 0, "old");
    check("get --start k/1 a --json", 0, r#"{"base64":"/w=="}"#);
    check("get a k/2 --revision 3", 1, "does not exist");
    check("get a k/2 --revision 99", 2, "does not exist yet");
    check("usage a --depth 0 --prefix k/ --json", 0, r#""keys":2"#);
    check("usage a --depth 0 --start k/2 --end l --json", 0, r#""keys":1"#);
    check("locks a --json", 0, r#""kind":"election""#);
    check("status a --json", 0, r#""format":3"#);
    check("--json get a k/1 --raw", 2, "cannot be used with");
    check("backup a -", 2, "name a file");
    crate::check(root, "backup a b --salvage --wal-dir typo", 2, "cannot list");
}

#[test]
fn a_directory_is_read_up_to_its_last_entry() {
    // The Raft leader must not step down before it has appended the entry.
    let cluster = LocalCluster::open_with(2, |config| config.election_timeout(MINUTE / 3));
    let cluster = cluster.wait().unwrap();
    let leader = cluster.wait_leader(MINUTE).wait().unwrap();
    cluster.crash(1 - leader).wait().unwrap();
    let store = cluster.store(leader).unwrap();
    let writer = std::thread::spawn(move || store.put("late", [b'U'; 1000].to_vec()).wait());
    wait_until(|| {
        let segments = fs::read_dir(cluster.dir(leader).join("wal")).unwrap();
        let mut files = segments.filter_map(|entry| fs::read(entry.ok()?.path()).ok());
        files.any(|bytes| bytes.windows(100).any(|window| window == [b'U'; 100]))
    });
    cluster.crash(leader).wait().unwrap();
    writer.join().unwrap().unwrap_err();

    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    fs::rename(cluster.dir(leader), root.join("a")).unwrap();
    check(root, "get a late", 0, "UUUU");
    check(root, "backup a c --json", 0, r#""ends_early":false"#);
    check(root, "get c late", 0, "UUUU");
}

/// Returns a folder in which the member `a` has written and closed.
fn written(write: impl FnOnce(&quorate::Store)) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    let config = Config::new("a", root.path().join("a")).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
    write(&node.store());
    node.close(MINUTE).wait().unwrap();
    root
}

#[test]
fn a_wrong_path_gets_a_hint() {
    let root = written(|_| {});
    fs::write(root.path().join("b"), "a file of another program, which is long enough").unwrap();
    check(root.path(), "status .", 2, "try ");
    check(root.path(), "status a/wal", 2, "try ");
    check(root.path(), "status a --aside 7", 2, "has no files `*.aside-7`");
    check(root.path(), "verify b", 2, "not a backup of quorate");
    #[cfg(unix)]
    check(root.path(), "verify /dev/null", 2, "nor a regular file");
}

#[test]
fn the_log_names_the_keys_of_nested_transactions() {
    let root = written(|store| {
        let inner = Op::txn().then(Op::put("inner", "1"));
        store.txn().then(inner).wait().unwrap();
    });
    check(root.path(), "log a", 0, r#"then (transaction then put "inner" (1 bytes))"#);
}

#[test]
fn a_long_table_has_little_padding_and_may_be_closed_early() {
    let root = written(|store| {
        for batch in 0..50 {
            let puts: Vec<_> =
                (0..100).map(|number| Op::put(format!("{batch}/{number}"), "")).collect();
            store.txn().then(puts).wait().unwrap();
        }
        store.put("3".repeat(4000), "").wait().unwrap();
    });
    let mut keys = Command::new(env!("CARGO_BIN_EXE_quorate"));
    keys.current_dir(root.path()).args(["keys", "a"]);
    let bytes = keys.output().unwrap().stdout.len();
    assert!((100 << 10..1 << 20).contains(&bytes), "{bytes} bytes");

    let mut child = keys.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let closed = child.wait_with_output().unwrap();
    assert!(closed.status.success() && closed.stderr.is_empty(), "{closed:?}");
}

#[test]
fn the_table_of_locks_fits_a_terminal() {
    let long = "customer/".repeat(20);
    let root = written(|store| {
        let lease = store.grant(MINUTE * 9).wait().unwrap().id;
        store.election("scheduler").campaign_with_lease(lease, "v".repeat(200)).wait().unwrap();
        store.lock(&long).acquire_with_lease(lease).wait().unwrap();
    });
    let mut locks = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let table = locks.current_dir(root.path()).args(["locks", "a"]).output().unwrap().stdout;
    let table = String::from_utf8(table).unwrap();
    assert!(table.contains("scheduler") && table.lines().all(|line| line.len() <= 120), "{table}");
    check(root.path(), "locks a --json", 0, &long);
}

/// The values fill several batches, and their order in the files differs from that of the keys.
#[test]
fn a_range_is_the_same_in_a_cluster_a_directory_and_a_backup() {
    const KEYS: usize = 1_500;
    let key = |number: usize| format!("k/{number:04}");
    let value = |number: usize| format!("{number:04}").repeat(100);
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let config = Config::new("a", root.join("a")).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
    let shuffled = Vec::from_iter((0..KEYS).map(|number| number * 7 % KEYS));
    for batch in shuffled.chunks(100) {
        let puts = batch.iter().map(|number| Op::put(key(*number), value(*number)));
        node.store().txn().then(Vec::from_iter(puts)).wait().unwrap();
    }
    node.backup(root.join("b")).wait().unwrap();

    let get = |source: &str, limit: usize| {
        let mut get = Command::new(env!("CARGO_BIN_EXE_quorate"));
        let line = format!("get {source} --prefix k/ --json --limit {limit}");
        let out = get.current_dir(root).args(line.split(' ')).output().unwrap();
        assert!(out.status.success(), "{line}: {}", String::from_utf8_lossy(&out.stderr));
        let is_cut = String::from_utf8(out.stderr).unwrap().contains("is cut");
        assert_eq!(is_cut, limit < KEYS, "{line}");
        String::from_utf8(out.stdout).unwrap()
    };
    let port = serve_clients_without_tls(&node, "127.0.0.1:0", Access::all()).unwrap();
    let all = get(&format!("--no-tls --endpoints {}", port.local_addr()), KEYS);
    assert_eq!(all.lines().count(), KEYS);
    for (number, line) in all.lines().enumerate() {
        assert!(line.contains(&key(number)) && line.contains(&value(number)), "{line}");
    }
    node.close(MINUTE).wait().unwrap();
    for source in ["a", "b"] {
        assert!(get(source, KEYS) == all, "{source}");
        assert!(get(source, 10).lines().eq(all.lines().take(10)), "{source}");
    }
}
