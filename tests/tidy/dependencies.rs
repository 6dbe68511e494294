//! Checks which modules each module uses, and where restricted items may be used.

use super::paths::module_of;
use super::source::{SourceTree, line_of, occurrences};
use super::syntax::{is_pub, source_of};
use super::{assert_error, assert_no_errors};

/// The modules, lowest layer first, each with the other modules that it may use.
///
/// A module that is not listed belongs to the folder that contains it. Unit tests may use all
/// modules.
const MODULES: &[(&str, &[&str])] = &[
    ("base", &[]),
    ("mvcc", &["base"]),
    // History files contain records.
    ("storage", &["base", "mvcc"]),
    ("state_machine", &["base", "mvcc"]),
    ("requests", &["base", "mvcc", "state_machine"]),
    ("cluster", &["base", "mvcc", "state_machine", "requests"]),
    // Only `lifecycle` builds and drops a replica, so the rest of `cluster` does not know it.
    ("cluster/lifecycle", &["base", "mvcc", "state_machine", "requests", "cluster"]),
    // The public API uses only the interface to a backend, so it works on nodes and clients.
    ("api", &["base", "mvcc", "state_machine", "requests"]),
    ("coordination", &["base", "api", "coordination/queue"]),
    // The queue is the only recipe with commands of its own.
    ("coordination/queue", &["base", "state_machine", "requests", "api", "coordination"]),
    // A member serves a client with ordinary calls of the API.
    ("client", &["base", "mvcc", "state_machine", "requests", "api"]),
    (
        "node/driver",
        &["base", "mvcc", "storage", "state_machine", "requests", "cluster", "cluster/lifecycle"],
    ),
    (
        "node",
        &[
            "base",
            "mvcc",
            "storage",
            "state_machine",
            "requests",
            "cluster",
            "cluster/lifecycle",
            "api",
            "client",
            "node/driver",
        ],
    ),
    (
        "admin",
        &[
            "base",
            "mvcc",
            "storage",
            "state_machine",
            "requests",
            "cluster",
            "api",
            "coordination",
            "client",
            "node/driver",
            "node",
        ],
    ),
    ("testing", &["base", "api", "client", "node"]),
];

/// The plain types at the top of `src/`. They count as a part of `base`.
const PLAIN_TYPES: &[&str] = &["config", "error", "guides", "transport"];

/// The programs that embed the library. As hosts, they may use files, sockets and a runtime.
const HOST_PROGRAMS: [&str; 2] = ["crates/quorate-cli/", "crates/quorate-etcd/"];

/// Items that only some files may use: the items, the files or folders, and the reason.
const RESTRICTED_ITEMS: &[(&[&str], &[&str], &str)] = &[
    (
        &["raft::", "raft_proto", "eraftpb"],
        &["src/cluster/consensus/"],
        "only the consensus module may depend on the raft crate, so that it can be replaced",
    ),
    (
        &["std::fs"],
        &[
            "src/base/vfs/disk.rs",
            "crates/quorate-tcp/src/dev_folder.rs",
            "crates/quorate-tcp/src/replica/memory.rs",
            "crates/quorate-tcp/src/tls/files.rs",
        ],
        "use Vfs for file access, so that tests can inject faults",
    ),
    (
        &["memmap2::", "unsafe"],
        &["src/base/vfs/mapped.rs"],
        "one small file has all unsafe code, with the argument for its safety",
    ),
    (
        &["hmac_sha256::"],
        &["src/cluster/members/probe.rs", "src/state_machine/client_origins.rs"],
        "only for numbers that a peer must not be able to forge; use CRCs as checksums",
    ),
    (
        &["twox_hash::"],
        &[
            "src/mvcc/record/stub.rs",
            "src/storage/snapshot/file.rs",
            "src/cluster/replication/peers.rs",
            "src/coordination/shards/mod.rs",
            "src/state_machine/queue/record.rs",
            "src/state_machine/queue/hand_over.rs",
            "src/state_machine/queue/workers.rs",
            "src/state_machine/lease.rs",
            "src/api/cursor.rs",
            "src/api/session_hold.rs",
            "src/api/transact/turn.rs",
            "src/api/typed/edit/elements.rs",
        ],
        "only to identify something, such as a key, a record or a job; use CRCs as checksums",
    ),
    (
        &["croner::", "jiff::"],
        &["src/base/schedule/cron.rs"],
        "only one file may depend on the calendar, which is an optional feature",
    ),
    (
        &["SystemTime"],
        &[
            "src/base/wall_clock.rs",
            "src/coordination/queue/enqueue.rs",
            "src/coordination/schedule/",
            // Certificates contain dates.
            "crates/quorate-tcp/src/tls/authorities.rs",
        ],
        "the wall clock can jump, so only schedules and `Enqueue::at` rely on it",
    ),
    (
        &["Instant::now"],
        // The simulator does not use the real time: it only converts simulated times.
        // The transport times connections and its log with tokio's clock, which tests can pause.
        &[
            "src/base/clock.rs",
            "crates/quorate-sim/src/local_clock.rs",
            "crates/quorate-tcp/src/frames.rs",
            "crates/quorate-tcp/src/http/mod.rs",
            "crates/quorate-tcp/src/logging.rs",
            "crates/quorate-tcp/src/outgoing.rs",
            "crates/quorate-tcp/src/replica/signals.rs",
        ],
        "pass the time as a parameter; the node reads the clock once for each batch",
    ),
    (
        &["std::thread", "sync::thread", "thread::spawn", "thread::Builder"],
        &[
            "src/node/",
            "src/client/thread.rs",
            "src/client/local_connector.rs",
            "src/testing/local_cluster.rs",
            "src/testing/transport_check.rs",
            "src/api/call.rs",
            "src/base/park.rs",
            "src/base/sync/mod.rs",
            "src/coordination/queue/blocking.rs",
            // A log that blocks must not delay a signal.
            "crates/quorate-tcp/src/replica/signals.rs",
        ],
        "only nodes, clients and blocking workers start threads, and only blocking calls park them",
    ),
    (
        &["parking_lot", "crossbeam_channel", "crossbeam_utils", "std::sync::atomic"],
        &[
            "src/base/sync/mod.rs",
            // In the following modules, no thread blocks while it holds a lock.
            "src/testing/transport_check.rs",
            "src/requests/",
            "src/mvcc/",
            "src/cluster/",
            "src/state_machine/",
            "src/storage/",
            "crates/quorate-sim/src/",
            "src/node/local_network.rs",
            "src/node/local_network/",
            "crates/quorate-tcp/src/",
        ],
        "use src/base/sync/mod.rs for synchronization, so that tests can control the schedule",
    ),
    (
        &["metrics::"],
        &[
            "src/base/role_metrics.rs",
            "src/node/metrics_publisher.rs",
            "src/node/metrics_publisher/queues.rs",
            "src/client/metrics_publisher.rs",
            "crates/quorate-tcp/src/metrics_publisher.rs",
            "crates/quorate-tcp/src/replica/prometheus.rs",
        ],
        "each component has one file with the names of its metrics",
    ),
    (
        &["std::net", "tokio"],
        &["crates/quorate-tcp/src/"],
        "the library opens no sockets and needs no runtime; the user chooses a Transport",
    ),
    (
        &["is_client()", "local()"],
        &[
            "src/api/direct_reads.rs",
            "src/requests/backend.rs",
            "src/client/server/relay.rs",
            "crates/quorate-sim/src/",
        ],
        "only direct reads distinguish a node from a client; use a Lookup or a method of Backend",
    ),
    (
        &["MonotonicClock", "random_number"],
        &[
            "src/base/clock.rs",
            "src/base/park.rs",
            "src/base/random.rs",
            "src/client/thread.rs",
            "src/node/",
            "src/admin/live/",
            "src/testing/local_cluster.rs",
        ],
        "pass the time or a seed as a parameter, so that the simulator can control it",
    ),
    (
        &["std::env"],
        &[
            "crates/quorate-tcp/src/clients/connect.rs",
            "crates/quorate-tcp/src/replica/settings.rs",
        ],
        "only the functions that are named `from_env` depend on the host process",
    ),
    (
        &["signal::"],
        &["crates/quorate-tcp/src/replica/signals.rs"],
        "signals belong to the host process, unless it runs a Replica",
    ),
    (&["install_default"], &[], "the default provider of rustls belongs to the host process"),
    (
        &["std::process"],
        &[
            // It compares process ids, because threads do not survive a fork.
            "crates/quorate-tcp/src/runtime.rs",
            // A handler replaces the default action of a signal, so it must offer a way to exit.
            "crates/quorate-tcp/src/replica/signals.rs",
        ],
        "the library must not depend on the host process",
    ),
    (&["fastrand::"], &[], "a simulation uses only the random numbers of its seed: use SimRng"),
    (&["rand::", "RandomState"], &["src/cluster/consensus/"], "a run must depend only on its seed"),
];

/// The modules that decide what to do, and perform no I/O.
const CORE: &[&str] = &["src/requests/", "src/mvcc/", "src/cluster/", "src/state_machine/"];

/// The interface to the threads of callers. It decides nothing, and names the system's time type.
const BACKEND_INTERFACE: &str = "src/requests/backend.rs";

/// Items that the core must not use, with the reason or the alternative.
const FORBIDDEN_IN_CORE: &[(&str, &str)] = &[
    ("HashMap", "its order is random; use a BTreeMap"),
    ("HashSet", "its order is random; use a BTreeSet"),
    ("std::io", "only the storage module does I/O"),
    ("std::time::Instant", "use crate::base::time::Instant, and pass the time as a parameter"),
    ("getrandom", "pass a seed as a parameter"),
    ("rand", "pass a seed as a parameter"),
    ("Condvar", "the core must not block"),
    ("crossbeam_channel", "the core has no threads, so it needs no channels"),
    ("f64", "use integers, so that all members compute the same result"),
    ("f32", "use integers, so that all members compute the same result"),
];

/// Returns the entry of [`MODULES`] to which a module or an item belongs.
fn module_group(path: &[String]) -> Option<&'static str> {
    let path = format!("{}/", path.join("/"));
    let contains = |name: &&str| path.starts_with(&format!("{name}/"));
    if PLAIN_TYPES.iter().any(contains) {
        return Some("base");
    }
    MODULES.iter().map(|(name, _)| *name).filter(contains).max_by_key(|name| name.len())
}

/// Returns what follows each `pub use` at the top level of `src/lib.rs`.
fn exports(tree: &SourceTree) -> Vec<&str> {
    let root = tree.get("src/lib.rs").unwrap();
    let export = |item: &syn::Item| match item {
        syn::Item::Use(item) if is_pub(&item.vis) => Some(source_of(&root.text, &item.tree)),
        _ => None,
    };
    root.items().iter().filter_map(export).collect()
}

/// Returns the module of an item that `src/lib.rs` exports, such as `Error` in `crate::Error`.
fn exported_module(exports: &[&str], path: &[String]) -> Option<&'static str> {
    let name = path.first()?;
    let from = exports.iter().find(|export| occurrences(export, name).next().is_some())?;
    module_group(&Vec::from_iter(from.split("::").take(2).map(String::from)))
}

fn check_dependencies(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    let exports = exports(tree);
    let shipped = tree.rust().filter(|file| !file.is_all_test);
    for file in shipped.filter(|file| file.path.starts_with("src/")) {
        let home = module_of(&file.path);
        let Some(group) = module_group(&home) else {
            if !home.is_empty() {
                errors.push(format!("{}: add its module to tests/tidy/dependencies.rs", file.path));
            }
            continue;
        };
        let allowed =
            MODULES.iter().find(|(name, _)| *name == group).map_or(&[][..], |(_, allowed)| allowed);
        for named in &file.syntax().paths {
            let other =
                module_group(&named.path).or_else(|| exported_module(&exports, &named.path));
            let Some(other) = other.filter(|other| *other != group && !allowed.contains(other))
            else {
                continue;
            };
            let path = named.path.join("::");
            let line = line_of(file.shipped(), named.position);
            errors.push(format!(
                "{}:{line}: {path} is in the module {other}, which {group} must not use",
                file.path
            ));
        }
    }
    errors
}

fn check_restricted_items(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for file in tree
        .rust()
        .filter(|file| !HOST_PROGRAMS.iter().any(|program| file.path.starts_with(program)))
    {
        for (words, homes, why) in RESTRICTED_ITEMS {
            if homes.iter().any(|home| file.path.starts_with(home)) {
                continue;
            }
            for word in *words {
                errors.extend(occurrences(file.shipped(), word).map(|at| {
                    let line = line_of(file.shipped(), at);
                    format!("{}:{line}: {word} is not allowed in this file: {why}", file.path)
                }));
            }
        }
        let is_core = CORE.iter().any(|core| file.path.starts_with(core));
        if !is_core || file.path == BACKEND_INTERFACE {
            continue;
        }
        for (word, instead) in FORBIDDEN_IN_CORE {
            errors.extend(occurrences(file.shipped(), word).map(|at| {
                let line = line_of(file.shipped(), at);
                format!("{}:{line}: {word} is not allowed in the core: {instead}", file.path)
            }));
        }
    }
    errors
}

#[test]
fn modules_use_only_allowed_modules() {
    assert_no_errors(&check_dependencies(SourceTree::load()));
}

#[test]
fn restricted_items_are_used_only_where_allowed() {
    assert_no_errors(&check_restricted_items(SourceTree::load()));
}

#[test]
fn a_forbidden_dependency_is_detected() {
    let bad = |path: &str, text: &str| {
        let root = ("src/lib.rs", "mod x;\npub use node::{Inbox, Node};\n");
        check_dependencies(&SourceTree::of(&[root, (path, text)]))
    };
    assert_error(&bad("src/mvcc/mod.rs", "use crate::state_machine::Machine;\n"), "mod.rs:1");
    assert_error(&bad("src/mvcc/a.rs", "\nfn f() { super::super::cluster::g() }"), "a.rs:2");
    assert_error(
        &bad("src/base/ids.rs", "use crate::{error::Error, storage::Wal};"),
        "storage::Wal",
    );
    assert_error(&bad("src/mvcc/a.rs", "m!(a, { crate::cluster::g() });"), "cluster::g");
    assert_error(&bad("src/api/kv.rs", "use crate::Node;"), "node, which api must not");
    assert_error(&bad("src/api/kv.rs", "use crate::coordination::Lock;"), "which api must not");
    for module in ["requests", "cluster", "mvcc", "state_machine"] {
        let text = format!("use crate::{module}::Item;");
        assert_error(&bad("src/coordination/mod.rs", &text), "which coordination must not");
    }
    assert_error(&bad("src/elsewhere.rs", "fn f() {}"), "add its module");
    assert_no_errors(&bad(
        "src/base/ids.rs",
        "// crate::storage\n#[cfg(test)]\nmod t { use crate::storage; }",
    ));
    assert_no_errors(&bad("src/node/mod.rs", "use crate::{cluster::RaftReplica, Inbox};"));
}

#[test]
fn a_restricted_item_is_detected() {
    let bad = |path: &str, text: &str| check_restricted_items(&SourceTree::of(&[(path, text)]));
    for (words, homes, _) in RESTRICTED_ITEMS {
        for word in *words {
            assert_error(&bad("src/base/ids.rs", &format!("m! {{ {word} }}")), word);
            for home in *homes {
                let home = if home.ends_with('/') { format!("{home}a.rs") } else { (*home).into() };
                let core = FORBIDDEN_IN_CORE.iter().any(|(banned, _)| word.contains(banned));
                if !core {
                    assert_no_errors(&bad(&home, &format!("m! {{ {word} }}")));
                }
            }
        }
    }
    for (word, _) in FORBIDDEN_IN_CORE {
        assert_error(&bad("src/mvcc/mod.rs", &format!("use x::{{{word}}};")), word);
    }
    assert_no_errors(&bad("src/base/ids.rs", "// std::net\nfn f() { aircraft::x(\"std::fs\") }"));
}

/// SCH-8: a patch release of `croner` has changed what stored patterns mean.
#[test]
fn no_lock_file_chooses_the_version_of_croner() {
    let manifest = &SourceTree::load().get("Cargo.toml").unwrap().text;
    assert!(manifest.contains("\ncroner = { version = \"="), "require an exact version of croner");
}
