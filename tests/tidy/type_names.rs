//! Checks that no two types of the library have the same name.

use std::collections::BTreeMap;

use super::source::SourceTree;
use super::{assert_error, assert_no_errors};

/// This folder is a part of the simulator, whose types the library does not use.
const SIMULATED_DISK: &str = "src/simulated_disk/";

/// Returns the name of the type that begins on this line.
fn defined_type(line: &str) -> Option<&str> {
    let item = match line.strip_prefix("pub") {
        Some(rest) if rest.starts_with('(') => rest.split_once(") ")?.1,
        Some(rest) => rest.trim_start(),
        None => line,
    };
    let kinds = ["struct ", "enum ", "trait ", "type ", "union "];
    let rest = kinds.iter().find_map(|kind| item.strip_prefix(kind))?;
    rest.split(|c: char| !c.is_alphanumeric()).next()
}

fn check_type_names(tree: &SourceTree) -> Vec<String> {
    let mut defined: BTreeMap<&str, String> = BTreeMap::new();
    let mut errors = Vec::new();
    let library = tree.rust().filter(|file| file.path.starts_with("src/"));
    for file in library.filter(|file| !file.path.starts_with(SIMULATED_DISK)) {
        for (number, line) in file.code.lines().enumerate() {
            let Some(name) = defined_type(line) else { continue };
            let place = format!("{}:{}", file.path, number + 1);
            if let Some(first) = defined.insert(name, place.clone()) {
                errors.push(format!("{place}: {name} is also defined in {first}"));
            }
        }
    }
    errors
}

#[test]
fn type_names_are_unique() {
    assert_no_errors(&check_type_names(SourceTree::load()));
}

#[test]
fn a_duplicate_type_name_is_detected() {
    let bad = |a, b| check_type_names(&SourceTree::of(&[("src/a.rs", a), ("src/b.rs", b)]));
    assert_error(&bad("pub enum State {}", "trait State {}"), "also defined in src/a.rs:1");
    assert_no_errors(&bad("struct NodeApi;", "struct Doors; // struct NodeApi"));
}
