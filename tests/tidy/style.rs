//! Checks lengths, leftover markers, sleeps, module documentation and unused files.

use super::source::{SourceFile, SourceTree, children_of, line_of, occurrences};
use super::{assert_error, assert_no_errors};

const MAX_LINE_COLUMNS: usize = 100;
const MAX_FILE_LINES: usize = 600;

/// Markers of unfinished work. `concat!` hides them from the check of this file.
const LEFTOVER_MARKERS: &[&str] =
    &[concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("HA", "CK")];

/// The files that may sleep, with the reason. All other code must wait for an event.
const MAY_SLEEP: &[(&str, &str)] = &[
    ("crates/quorate-sim/src/scenarios/shards.rs", "workers sleep in simulated time"),
    ("crates/quorate-sim/src/selftest/workload/schedules.rs", "runners sleep in simulated time"),
    ("crates/quorate-sim/src/selftest/workload/shards.rs", "workers sleep in simulated time"),
    ("crates/quorate-sim/src/selftest/run/values.rs", "a slow backup takes simulated time"),
    ("tools/load/etcd-client/src/main.rs", "it renews leases, and pauses after a failure"),
    ("tools/load/src/stalls.rs", "it measures how much later than planned a thread wakes up"),
    ("tools/load/src/bench.rs", "it measures idle members, and puts before a compaction"),
    ("tools/load/src/callers.rs", "callers can pause between two operations"),
    ("tools/load/src/clients/generator.rs", "it measures idle clients"),
    ("tools/load/src/clients/servers.rs", "it waits for a leader before the measurement"),
    ("tools/load/src/cluster.rs", "it waits for a leader before the measurement"),
    ("tools/load/src/failover.rs", "it waits between two failovers"),
    ("tools/load/src/jobs.rs", "it measures an idle cluster"),
    ("tools/load/src/leases.rs", "it measures idle sessions"),
    ("tools/load/src/members.rs", "it measures puts for a fixed time around a change"),
    ("tools/load/src/pacer.rs", "it sends writes at a fixed rate"),
    ("tools/load/src/rest.rs", "it waits until the memory of an idle member stays the same"),
    (
        "tools/load/src/watching.rs",
        "it sends writes at a fixed rate, and waits for the last events",
    ),
    ("crates/quorate-tcp/src/incoming.rs", "it waits until there are free file descriptors"),
    ("crates/quorate-tcp/src/http/listener.rs", "it waits until there are free file descriptors"),
    ("crates/quorate-tcp/src/clients/port.rs", "it waits until there are free file descriptors"),
    ("crates/quorate-tcp/examples/scheduler/service.rs", "its work takes time"),
    ("crates/quorate-etcd/src/server/open.rs", "a sole founder listens for a fixed time"),
    ("crates/quorate-sim/src/clock.rs", "it implements simulated sleeps"),
    ("crates/quorate-sim/tests/cluster/scheduler.rs", "it sleeps in simulated time"),
    ("crates/quorate-sim/src/scenarios.rs", "clients sleep in simulated time"),
    ("crates/quorate-sim/src/scenarios/bystanders.rs", "clients sleep in simulated time"),
    ("tools/load/src/clients/noisy.rs", "a caller pauses after an error"),
    ("crates/quorate-sim/src/scenarios/failover.rs", "clients sleep in simulated time"),
    ("crates/quorate-sim/src/selftest/operator.rs", "the operator sleeps in simulated time"),
    ("crates/quorate-sim/src/selftest/operator/autopilot.rs", "it sleeps in simulated time"),
    ("crates/quorate-sim/src/scenarios/members/standbys.rs", "it sleeps in simulated time"),
    ("crates/quorate-sim/src/selftest/operator/deployments.rs", "it sleeps in simulated time"),
    ("crates/quorate-sim/src/selftest/run/founding.rs", "it sleeps in simulated time"),
    ("crates/quorate-sim/src/selftest/run/upgrades.rs", "it sleeps in simulated time"),
    ("crates/quorate-sim/src/selftest/workload.rs", "clients sleep in simulated time"),
    ("crates/quorate-sim/src/selftest/workload/hostile.rs", "clients sleep in simulated time"),
    ("crates/quorate-sim/src/selftest/workload/waker.rs", "clients sleep in simulated time"),
    ("crates/quorate-sim/src/selftest/workload/holder.rs", "clients sleep in simulated time"),
    (
        "crates/quorate-sim/src/selftest/workload/holder/election.rs",
        "clients sleep in simulated time",
    ),
    ("crates/quorate-sim/src/selftest/workload/holder/queue.rs", "workers run in simulated time"),
    ("crates/quorate-sim/src/selftest/workload/jobs.rs", "jobs take simulated time"),
    ("crates/quorate-sim/src/selftest/workload/watch.rs", "clients sleep in simulated time"),
    ("crates/quorate-sim/src/selftest/workload/watch/client.rs", "clients sleep in simulated time"),
    (
        "tools/instrumented/tests/threads/sync/mod.rs",
        "with shuttle, a sleep only lets another thread run",
    ),
];

fn check_lengths(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for file in tree.rust() {
        for (number, line) in file.text.lines().enumerate() {
            let columns = line.chars().count();
            if columns > MAX_LINE_COLUMNS {
                let number = number + 1;
                errors.push(format!(
                    "{}:{number}: line has {columns} columns (limit {MAX_LINE_COLUMNS})",
                    file.path
                ));
            }
        }
        let lines = file.text.lines().count();
        if lines > MAX_FILE_LINES {
            errors.push(format!("{}: file has {lines} lines (limit {MAX_FILE_LINES})", file.path));
        }
    }
    errors
}

fn check_leftovers(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for file in tree.0.iter().filter(|file| file.is_rust() || file.path.ends_with(".md")) {
        for word in LEFTOVER_MARKERS {
            errors.extend(occurrences(&file.text, word).map(|at| {
                let line = line_of(&file.text, at);
                format!("{}:{line}: {word}: resolve it, or open an issue instead", file.path)
            }));
        }
    }
    errors
}

fn check_sleeps(tree: &SourceTree, may_sleep: &[(&str, &str)]) -> Vec<String> {
    let mut errors = Vec::new();
    for file in tree.rust() {
        let listed = may_sleep.iter().any(|(path, _)| *path == file.path);
        let found = occurrences(&file.code, "sleep").next();
        match found {
            Some(at) if !listed => {
                let line = line_of(&file.code, at);
                errors.push(format!("{}:{line}: do not sleep, wait for the event", file.path));
            }
            None if listed => {
                errors.push(format!("{}: remove it from MAY_SLEEP: no sleep", file.path));
            }
            _ => {}
        }
    }
    let gone = may_sleep.iter().filter(|(path, _)| tree.get(path).is_none());
    errors.extend(gone.map(|(path, _)| format!("{path}: remove it from MAY_SLEEP: no file")));
    errors
}

fn check_module_docs(tree: &SourceTree) -> Vec<String> {
    let has_docs = |file: &SourceFile| file.text.starts_with("//!");
    let needs_docs = |file: &SourceFile| {
        let inside = file.path.starts_with("src/") || file.path.contains("/src/");
        file.path.ends_with("/mod.rs") || file.path.ends_with("/lib.rs") || !inside
    };
    let undocumented = tree.rust().filter(|file| needs_docs(file) && !has_docs(file));
    undocumented.map(|file| format!("{}: missing module documentation (//!)", file.path)).collect()
}

/// The internal modules. Their `pub` items are not part of the public API.
const INTERNAL: &[&str] = &[
    "src/agent/",
    "src/autopilot/",
    "src/lifecycle/",
    "src/application_code.rs",
    "src/backend/",
    "src/codec.rs",
    "src/managed_lease/",
    "src/mvcc/",
    "src/node/driver/",
    "src/entry.rs",
    "src/ids.rs",
    "src/internals.rs",
    "src/remote/client/",
    "src/remote/frame.rs",
    "src/remote/stream.rs",
    "src/send_window.rs",
    "src/vec_map.rs",
    "src/waker_set.rs",
    "src/replication/",
    "src/state_machine/",
    "src/storage/",
    "src/time.rs",
    "src/watch_hub/",
];

/// The exceptions from [`INTERNAL`]: files and folders that define public types.
const EXPORTED: &[&str] = &["src/mvcc/key_value.rs", "src/mvcc/keys.rs", "src/vfs/"];

/// Finds files that define public functions and contain no example.
fn check_examples(tree: &SourceTree) -> Vec<String> {
    let defines_api = |file: &&SourceFile| {
        let is_internal = INTERNAL.iter().any(|internal| file.path.starts_with(internal));
        (EXPORTED.iter().any(|exported| file.path.starts_with(exported))
            || (file.path.starts_with("src/") && !is_internal))
            && occurrences(&file.shipped, "\n    pub fn ").next().is_some()
    };
    let has_example = |file: &SourceFile| {
        let fences = file.text.lines().filter_map(|line| line.trim().strip_prefix("/// ```"));
        fences.step_by(2).any(|language| language != "text")
    };
    let without = tree.rust().filter(defines_api).filter(|file| !has_example(file));
    without.map(|file| format!("{}: public functions without an example", file.path)).collect()
}

fn check_declared(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for file in tree.rust() {
        let path = file.path.strip_suffix("/mod.rs").unwrap_or(&file.path);
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let name = name.trim_end_matches(".rs");
        let is_target = folder.ends_with("/tests") || folder.ends_with("/examples");
        let root = (is_target && !folder.contains("src/"))
            || matches!(folder, "tests" | "examples" | "fuzz/fuzz_targets")
            || folder.ends_with("/src/bin")
            || matches!(name, "lib" | "main" | "build");
        let declared = tree.rust().any(|parent| {
            children_of(&parent.path) == folder
                && occurrences(&parent.code, &format!("mod {name};")).next().is_some()
        });
        if !root && !declared {
            errors.push(format!("{}: no module declares this file", file.path));
        }
    }
    errors
}

#[test]
fn lines_and_files_are_short() {
    assert_no_errors(&check_lengths(SourceTree::load()));
}

#[test]
fn there_are_no_leftover_markers() {
    assert_no_errors(&check_leftovers(SourceTree::load()));
}

#[test]
fn nothing_sleeps() {
    assert_no_errors(&check_sleeps(SourceTree::load(), MAY_SLEEP));
}

#[test]
fn every_module_has_documentation() {
    assert_no_errors(&check_module_docs(SourceTree::load()));
}

#[test]
fn every_public_type_has_an_example() {
    assert_no_errors(&check_examples(SourceTree::load()));
}

#[test]
fn every_file_is_declared() {
    assert_no_errors(&check_declared(SourceTree::load()));
}

#[test]
fn wrong_lengths_are_detected() {
    let bad = |text: &str| check_lengths(&SourceTree::of(&[("src/a.rs", text)]));
    assert_no_errors(&bad(&"x".repeat(MAX_LINE_COLUMNS)));
    assert_error(&bad(&"x".repeat(MAX_LINE_COLUMNS + 1)), "a.rs:1: line has 101 columns");
    assert_no_errors(&bad(&"\n".repeat(MAX_FILE_LINES)));
    assert_error(&bad(&"\n".repeat(MAX_FILE_LINES + 1)), "601 lines");
}

#[test]
fn leftover_markers_are_detected() {
    for word in LEFTOVER_MARKERS {
        let line = format!("// {word}(a)\n");
        assert_error(&check_leftovers(&SourceTree::of(&[("tests/a.rs", &line)])), word);
        assert_error(&check_leftovers(&SourceTree::of(&[("docs/a.md", &line)])), word);
    }
}

#[test]
fn a_forbidden_sleep_is_detected() {
    let tree = SourceTree::of(&[("tests/a.rs", "// sleep\nfn f() { std::thread::sleep(x) }")]);
    assert_error(&check_sleeps(&tree, &[]), "a.rs:2");
    assert_no_errors(&check_sleeps(&tree, &[("tests/a.rs", "waits for a process")]));
    let awake = SourceTree::of(&[("tests/a.rs", "fn f() {}")]);
    assert_error(&check_sleeps(&awake, &[("tests/a.rs", "")]), "no sleep");
    assert_error(&check_sleeps(&awake, &[("tests/b.rs", "")]), "no file");
}

#[test]
fn missing_module_documentation_is_detected() {
    assert_error(
        &check_module_docs(&SourceTree::of(&[("src/a/mod.rs", "mod b;")])),
        "src/a/mod.rs",
    );
    assert_error(
        &check_module_docs(&SourceTree::of(&[("examples/a.rs", "fn main() {}")])),
        "examples/a.rs",
    );
    assert_no_errors(&check_module_docs(&SourceTree::of(&[
        ("src/a/mod.rs", "//! A."),
        ("src/a/b.rs", ""),
    ])));
}

#[test]
fn a_missing_example_is_detected() {
    let of = |text: &str| {
        check_examples(&SourceTree::of(&[("src/lib.rs", "mod a;"), ("src/a.rs", text)]))
    };
    let methods = "impl A {\n    pub fn new() -> Self {}\n}\n";
    assert_error(&of(methods), "src/a.rs: public functions without an example");
    assert_error(&of(&format!("/// ```text\n/// a\n/// ```\n{methods}")), "without an example");
    assert_no_errors(&of(&format!("/// ```\n/// A::new()\n/// ```\n{methods}")));
    assert_no_errors(&of("impl A {\n    pub(crate) fn new() -> Self {}\n}\n"));
}

#[test]
fn an_undeclared_file_is_detected() {
    let bad = |parent, path| check_declared(&SourceTree::of(&[parent, (path, "")]));
    assert_error(&bad(("src/lib.rs", "// mod a;\nmod ab;"), "src/a.rs"), "src/a.rs: no module");
    assert_error(&bad(("src/lib.rs", "mod b;"), "src/b/c.rs"), "src/b/c.rs");
    assert_no_errors(&bad(("src/lib.rs", "mod a;"), "src/a/mod.rs"));
    assert_no_errors(&bad(("tests/a/main.rs", "mod b;"), "tests/a/b.rs"));
}
