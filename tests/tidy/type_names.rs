//! Checks the vocabulary of `docs/style.md`: plain words, standard terms, unique type names.

use std::collections::BTreeMap;

use super::source::{SourceFile, SourceTree, line_of, occurrences};
use super::{assert_error, assert_no_errors};

/// The page with the terms of the project. The last column of its table lists forbidden names.
const STYLE_PAGE: &str = "docs/style.md";

/// Words that hide the subject of a sentence, or that a standard term replaces.
const FORBIDDEN_WORDS: &[(&str, &str)] = &[
    ("nobody", "name the subject: \"no caller\", \"no member\""),
    ("somebody", "name the subject: \"another caller\""),
    ("whoever", "name the subject: \"the thread that\""),
    ("who", "name the subject, or use \"that\""),
    ("errand", "deferred task"),
    ("twin", "reference model"),
    ("planted", "injected"),
    ("litter", "pending deletions"),
];

/// Returns the pages, the examples and the library. The simulator is not checked yet.
fn checked(tree: &SourceTree) -> impl Iterator<Item = &SourceFile> {
    tree.0.iter().filter(|file| {
        let path = &file.path;
        path.starts_with("src/")
            || path.starts_with("examples/")
            || path.starts_with("crates/quorate-etcd/src/")
            || path.starts_with("crates/quorate-tcp/")
            || (path.ends_with(".md") && path != STYLE_PAGE)
    })
}

fn check_words(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for file in checked(tree) {
        let text = file.text.to_lowercase();
        for (word, instead) in FORBIDDEN_WORDS {
            errors.extend(occurrences(&text, word).map(|at| {
                format!("{}:{}: do not write {word:?}: {instead}", file.path, line_of(&text, at))
            }));
        }
    }
    errors
}

/// Returns the names in backticks in the last column of the table.
fn forbidden_names(page: &str) -> Vec<&str> {
    let rows = page.lines().filter(|line| line.starts_with('|') && line.ends_with('|'));
    let last = rows.filter_map(|row| row.trim_end_matches('|').rsplit('|').next());
    last.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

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
    let forbidden = forbidden_names(tree.get(STYLE_PAGE).map_or("", |page| &page.text));
    let mut defined: BTreeMap<&str, String> = BTreeMap::new();
    let mut errors = Vec::new();
    for file in checked(tree).filter(|file| file.path.starts_with("src/")) {
        for (number, line) in file.code.lines().enumerate() {
            let Some(name) = defined_type(line) else { continue };
            let place = format!("{}:{}", file.path, number + 1);
            if forbidden.contains(&name) {
                errors.push(format!("{place}: {STYLE_PAGE} has another name for {name}"));
            }
            if let Some(first) = defined.insert(name, place.clone()) {
                errors.push(format!("{place}: {name} is also defined in {first}"));
            }
        }
    }
    errors
}

#[test]
fn texts_use_plain_words() {
    assert_no_errors(&check_words(&SourceTree::load()));
}

#[test]
fn type_names_are_standard_and_unique() {
    let tree = SourceTree::load();
    assert!(forbidden_names(&tree.get(STYLE_PAGE).unwrap().text).len() > 20, "the table is gone");
    assert_no_errors(&check_type_names(&tree));
}

#[test]
fn a_forbidden_word_is_detected() {
    let bad = |path, text| check_words(&SourceTree::of(&[(path, text)]));
    assert_error(&bad("src/a.rs", "//! a\n/// Whoever asks."), "src/a.rs:2: do not write");
    assert_error(&bad("README.md", "for those who ask"), "name the subject");
    assert_no_errors(&bad("src/a.rs", "// whole, whoops"));
    assert_no_errors(&bad("crates/quorate-sim/src/a.rs", "// nobody"));
}

#[test]
fn a_bad_type_name_is_detected() {
    let page = (STYLE_PAGE, "| term | not |\n|---|---|\n| `NodeApi` | `Gate`, `Door` |\n");
    let bad = |a, b| check_type_names(&SourceTree::of(&[page, ("src/a.rs", a), ("src/b.rs", b)]));
    assert_error(&bad("pub(crate) struct Gate;", ""), "another name for Gate");
    assert_error(&bad("pub enum State {}", "trait State {}"), "also defined in src/a.rs:1");
    assert_no_errors(&bad("struct NodeApi;", "struct Doors; // struct Gate"));
}
