//! Checks that `docs/reference/metrics.md` lists every log event that an operator can see.

use std::collections::BTreeMap;

use super::source::{SourceFile, SourceTree, line_of, occurrences};
use super::{assert_error, assert_no_errors};

/// The page with the table of log events. Each row begins with the level and the message.
const PAGE: &str = "docs/reference/metrics.md";

const LEVELS: [&str; 3] = ["info", "warn", "error"];

/// Returns the expected start of the table row, and the `path:line`, for each log event in a file.
fn logged_events(file: &SourceFile) -> Vec<(String, String)> {
    let mut events = Vec::new();
    for level in LEVELS {
        let call = format!("tracing::{level}!(");
        for at in occurrences(&file.shipped, &call) {
            let place = format!("{}:{}", file.path, line_of(&file.text, at));
            let end = closing_parenthesis(&file.shipped, at + call.len());
            let literals: Vec<&str> = file.text[at..end].split('"').collect();
            // The message is the last literal, so it is before the last quotation mark.
            let message = literals.len().checked_sub(2).map_or("", |last| literals[last]);
            events.push((format!("| {level} | {message} |"), place));
        }
    }
    events
}

/// Returns the position of the closing parenthesis that matches the `(` directly before `from`.
fn closing_parenthesis(code: &str, from: usize) -> usize {
    let mut depth = 1;
    for (at, byte) in code.bytes().enumerate().skip(from) {
        match byte {
            b'(' => depth += 1,
            b')' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return at;
        }
    }
    code.len()
}

fn check_log_events(tree: &SourceTree) -> Vec<String> {
    let page = tree.get(PAGE).map_or("", |page| &page.text);
    let shipped = ["src/", "crates/quorate-tcp/src/"];
    let files =
        tree.rust().filter(|file| shipped.iter().any(|folder| file.path.starts_with(folder)));
    let logged: BTreeMap<String, String> = files.flat_map(logged_events).collect();
    let rows = || page.lines().filter(|line| LEVELS.iter().any(|level| is_row_of(line, level)));
    let missing = logged.iter().filter(|(event, _)| !rows().any(|row| row.starts_with(&**event)));
    let mut errors: Vec<String> =
        missing.map(|(event, place)| format!("{place}: {PAGE} has no row {event}")).collect();
    let outdated = rows().filter(|row| !logged.keys().any(|event| row.starts_with(&**event)));
    errors.extend(outdated.map(|row| format!("{PAGE}: no code logs this event: {row}")));
    errors
}

fn is_row_of(line: &str, level: &str) -> bool {
    line.strip_prefix("| ").is_some_and(|rest| rest.starts_with(&format!("{level} |")))
}

#[test]
fn the_page_lists_every_log_event() {
    let tree = SourceTree::load();
    let count = tree.rust().map(|file| logged_events(file).len()).sum::<usize>();
    assert!(count >= 10, "found only {count} events");
    assert_no_errors(&check_log_events(tree));
}

#[test]
fn a_missing_or_outdated_row_is_detected() {
    let code = "fn f() {\n    tracing::warn!(%a, b = f(c), \"the disk is slow\");\n}\n";
    let check = |page| check_log_events(&SourceTree::of(&[("src/a.rs", code), (PAGE, page)]));
    assert_no_errors(&check("| level | event | fields |\n| warn | the disk is slow | `a` |\n"));
    assert_error(
        &check(""),
        "src/a.rs:2: docs/reference/metrics.md has no row | warn | the disk is slow |",
    );
    let outdated = "| warn | the disk is slow | |\n| info | the disk is fast | |\n";
    assert_error(&check(outdated), "no code logs this event: | info | the disk is fast |");
    assert_no_errors(&check_log_events(&SourceTree::of(&[(
        "src/a.rs",
        "fn f() { tracing::debug!(\"detail\"); }",
    )])));
}
