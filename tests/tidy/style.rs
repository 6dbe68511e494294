//! Checks the width of lines, leftover markers, module documentation and unused files.

use super::source::{SourceFile, SourceTree, children_of, line_of, occurrences};
use super::{assert_error, assert_no_errors};

const MAX_LINE_COLUMNS: usize = 100;

/// Markers of unfinished work. `concat!` hides them from the check of this file.
const LEFTOVER_MARKERS: &[&str] =
    &[concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("HA", "CK")];

fn check_line_widths(tree: &SourceTree) -> Vec<String> {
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
    "src/base/",
    "src/client/backend/",
    "src/client/frame.rs",
    "src/client/stream.rs",
    "src/cluster/",
    "src/mvcc/",
    "src/node/driver/",
    "src/requests/",
    "src/state_machine/",
    "src/storage/",
    "src/testing/internals.rs",
];

/// The exceptions from [`INTERNAL`]: files and folders that define public types.
const EXPORTED: &[&str] = &[
    "src/mvcc/key_value.rs",
    "src/mvcc/keys.rs",
    "src/base/format/mod.rs",
    "src/base/members/",
    "src/base/vfs/",
];

/// Finds files that define public functions and contain no example.
fn check_examples(tree: &SourceTree) -> Vec<String> {
    let defines_api = |file: &&SourceFile| {
        let is_internal = INTERNAL.iter().any(|internal| file.path.starts_with(internal));
        (EXPORTED.iter().any(|exported| file.path.starts_with(exported))
            || (file.path.starts_with("src/") && !is_internal))
            && occurrences(file.shipped(), "\n    pub fn ").next().is_some()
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
        let is_declared = || {
            tree.rust().any(|parent| {
                children_of(&parent.path) == folder
                    && parent.syntax().modules.iter().any(|module| module.name == name)
            })
        };
        if !root && !is_declared() {
            errors.push(format!("{}: no module declares this file", file.path));
        }
    }
    errors
}

#[test]
fn lines_fit_the_width() {
    assert_no_errors(&check_line_widths(SourceTree::load()));
}

#[test]
fn there_are_no_leftover_markers() {
    assert_no_errors(&check_leftovers(SourceTree::load()));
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
fn a_wide_line_is_detected() {
    let bad = |text: &str| check_line_widths(&SourceTree::of(&[("tests/a.rs", text)]));
    assert_no_errors(&bad(&"x".repeat(MAX_LINE_COLUMNS)));
    assert_error(&bad(&"x".repeat(MAX_LINE_COLUMNS + 1)), "a.rs:1: line has 101 columns");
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
