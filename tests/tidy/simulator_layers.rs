//! Checks that the modules of the simulator are layers, so that there are no import cycles.

use super::paths::module_of;
use super::source::{SourceTree, line_of};
use super::{assert_error, assert_no_errors};

const SOURCES: &str = "crates/quorate-sim/src/";

/// The modules, lowest layer first. Except in unit tests, a module may use only lower layers.
///
/// A module that is not listed belongs to the folder that contains it. The public API ends with
/// `cluster`, so it cannot depend on the workloads of this repository.
const LAYERS: &[&str] = &[
    "rng",
    "faults",
    "tasks",
    "local_clock",
    "disk",
    "network",
    "failure",
    "trace",
    "backend",
    "node",
    "client",
    "history",
    "checker",
    "coverage",
    "check",
    "world",
    "simulation",
    "transport",
    "clock",
    "cluster",
    "control",
    "selftest/watch_checks",
    "selftest/holder_checks",
    "selftest/workload",
    "selftest/operator",
    "selftest/run",
    "selftest",
];

/// Returns the position in [`LAYERS`] of the module to which a path belongs.
fn layer_of(path: &[String]) -> Option<usize> {
    let path = format!("{}/", path.join("/"));
    LAYERS.iter().position(|name| path.starts_with(&format!("{name}/")))
}

fn check_layers(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for file in tree.rust().filter(|file| !file.is_all_test) {
        if file.path.strip_prefix(SOURCES).is_none_or(|path| path == "lib.rs") {
            continue;
        }
        let Some(own) = layer_of(&module_of(&file.path)) else {
            errors.push(format!("{}: add its module to tests/tidy/simulator_layers.rs", file.path));
            continue;
        };
        // Imports of re-exports from `lib.rs` are rejected, because they hide the item's layer.
        let used = file.syntax().paths.iter();
        for used in used.filter(|used| layer_of(&used.path).is_none_or(|other| other > own)) {
            let line = line_of(file.shipped(), used.position);
            let item = used.path.join("::");
            errors.push(format!("{}:{line}: {item} is not below {}", file.path, LAYERS[own]));
        }
    }
    errors
}

#[test]
fn modules_of_the_simulator_use_only_lower_layers() {
    assert_no_errors(&check_layers(SourceTree::load()));
}

#[test]
fn an_import_from_a_higher_layer_is_detected() {
    let check = |path: &str, text: &str| {
        check_layers(&SourceTree::of(&[(format!("{SOURCES}{path}").as_str(), text)]))
    };
    assert_no_errors(&check("world/open.rs", "use super::World;\nuse crate::node::SimNode;"));
    assert_error(&check("node.rs", "use crate::world::World;"), "world::World is not below node");
    assert_error(&check("selftest/workload.rs", "use super::run::Run;"), "selftest::run::Run");
    assert_error(&check("node.rs", "use crate::Cluster;"), "Cluster is not below node");
    assert_error(&check("elsewhere.rs", "fn f() {}"), "add its module");
}
