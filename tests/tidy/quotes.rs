//! Checks the quotes of test scripts and of Rust code, and the names of items in Markdown pages.

use std::collections::BTreeSet;

use super::markdown::Page;
use super::source::{SourceTree, line_of};
use super::{assert_error, assert_no_errors};

/// A code block quotes a file if its info string is one of these prefixes, followed by a path.
///
/// A page whose other blocks are doctests needs `ignore`, so that rustdoc skips the quote.
const QUOTE_PREFIXES: [&str; 3] = ["script ", "rust ", "rust,ignore "];

/// Pages that may name items that are not in this repository, such as those of other crates.
const UNCHECKED_PAGES: &[&str] = &["CHANGELOG.md"];

/// Checks that each code block that quotes a file matches consecutive lines of that file.
fn check_quotes(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for page in tree.0.iter().filter(|file| file.path.ends_with(".md")) {
        for block in Page::parse(&page.text).code_blocks {
            let place = format!("{}:{}", page.path, block.line);
            if !block.is_closed {
                errors.push(format!("{place}: the code block is not closed"));
            }
            let path = QUOTE_PREFIXES.iter().find_map(|prefix| block.info.strip_prefix(prefix));
            let Some(path) = path.map(str::trim) else { continue };
            let Some(script) = tree.get(path) else {
                errors.push(format!("{place}: {path} does not exist"));
                continue;
            };
            if block.text.trim().is_empty() {
                errors.push(format!("{place}: the quote of {path} is empty"));
            } else if !format!("\n{}", script.text).contains(&format!("\n{}", block.text)) {
                errors.push(format!("{place}: {path} does not contain this text"));
            }
        }
    }
    errors
}

/// Checks that every `some_name` and `Some::path` in a page occurs in the code.
///
/// All files except Markdown pages count as code, and so do the file names of test scripts.
fn check_names(tree: &SourceTree) -> Vec<String> {
    let is_page = |path: &str| path.ends_with(".md");
    let word = |c: char| c.is_alphanumeric() || c == '_';
    let sources = tree.0.iter().filter(|file| !is_page(&file.path));
    let mut known: BTreeSet<&str> =
        sources.flat_map(|file| file.text.split(|c: char| !word(c))).collect();
    let scripts = tree.0.iter().filter(|file| file.path.starts_with("tests/scripts/"));
    known.extend(scripts.filter_map(|file| file.path.rsplit('/').next()));
    // The code derives the names of variables. A test of `quorate-tcp` checks this table of them.
    let settings = tree.get("docs/reference/settings.md").map(|page| Page::parse(&page.text).rows);
    let variables = settings.iter().flatten().map(|cells| cells[1].trim_matches('`'));
    known.extend(variables.filter(|name| name.starts_with("QUORATE_")));
    let mut errors = Vec::new();
    for page in tree.0.iter().filter(|file| is_page(&file.path)) {
        if UNCHECKED_PAGES.iter().any(|free| page.path.starts_with(free)) {
            continue;
        }
        for (at, span) in Page::parse(&page.text).code_spans {
            let name = span.trim_end_matches("()");
            let item = name.chars().all(|c| word(c) || c == ':')
                && (name.contains("::") || name.contains('_'))
                && !name.starts_with('_');
            let gone = name.split(':').find(|part| !part.is_empty() && !known.contains(part));
            if let Some(gone) = gone.filter(|_| item) {
                let place = format!("{}:{}", page.path, line_of(&page.text, at));
                errors.push(format!("{place}: {gone} does not exist in the code"));
            }
        }
    }
    errors
}

#[test]
fn quotes_match_their_scripts() {
    assert_no_errors(&check_quotes(SourceTree::load()));
}

#[test]
fn every_item_that_a_page_names_exists() {
    assert_no_errors(&check_names(SourceTree::load()));
}

#[test]
fn a_wrong_quote_is_detected() {
    let script = ("tests/scripts/a/b", "put a 1\n---\nn1 answers\n");
    let bad = |text| check_quotes(&SourceTree::of(&[script, ("docs/a.md", text)]));
    assert_no_errors(&bad("x\n```script tests/scripts/a/b\nput a 1\n---\n```\n```text\ny\n```\n"));
    assert_error(
        &bad("x\n```script tests/scripts/a/b\nput a 2\n```\n"),
        "a.md:2: tests/scripts/a/b",
    );
    assert_error(&bad("```script tests/scripts/a/b\nut a 1\n```\n"), "does not contain");
    assert_error(&bad("```script tests/scripts/a/b\nput a\n```\n"), "does not contain");
    assert_error(&bad("```script tests/scripts/a/b\n```\n"), "is empty");
    assert_error(&bad("```script tests/scripts/a/c\nput a 1\n```\n"), "does not exist");
    assert_error(&bad("```rust tests/scripts/a/b\nput a 2\n```\n"), "does not contain");
    assert_error(&bad("```text\ny\n"), "not closed");
    assert_error(&bad("```text\ny\n\n```text\nz\n```\n"), "a.md:1: the code block is not closed");
}

#[test]
fn an_unknown_name_is_detected() {
    let code = ("src/a.rs", "fn some_name() {} struct Some;");
    let script = ("tests/scripts/a/some_script", "put a 1\n");
    let bad = |path, text| check_names(&SourceTree::of(&[code, script, (path, text)]));
    assert_error(&bad("docs/a.md", "x\n`other_name`"), "a.md:2: other_name does not exist");
    assert_error(&bad("docs/a.md", "`some_name` and `Some::other()`"), "other does not exist");
    assert_no_errors(&bad("docs/a.md", "`some_name()`, `Some::some_name`, `word`, `_ms`, `a-b_c`"));
    assert_error(&bad("docs/a.md", "| a |\n|---|\n| `other_name` |"), "a.md:3: other_name");
    assert_no_errors(&bad("docs/a.md", "`some_script`"));
    assert_no_errors(&bad("docs/a.md", "```text\n`other_name`\n```\n"));
    assert_no_errors(&bad("CHANGELOG.md", "`other::name`"));
}
