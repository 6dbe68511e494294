//! Checks that `docs/reference/metrics.md` lists every log event that an operator can see, and
//! that no event can contain a line break or a command for a terminal.

use std::collections::BTreeMap;

use super::source::{SourceFile, SourceTree, line_of, occurrences};
use super::{assert_error, assert_no_errors};

/// The page with the table of log events. Each row begins with the level and the message.
const PAGE: &str = "docs/reference/metrics.md";

const LEVELS: [&str; 3] = ["info", "warn", "error"];

/// The fields that may be formatted as they are: ids, numbers, times and socket addresses.
const PLAIN_FIELDS: &str = "ahead applied clients cluster duration format from grace id index \
                            last_known lease not_after probes remote revision term token ttl";

/// The values that a message may contain as they are: numbers, and the name of a setting.
const PLAIN_PLACEHOLDERS: [&str; 4] =
    ["{bcrypt_cost}", "{DEFAULT_COST}", "{name} is {number}", "{max}"];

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

/// Returns an error for each part of an event or a span that is formatted without `Escaped`.
///
/// A field without `%` or `?` is a number or a string, and subscribers escape strings.
fn unescaped_parts(file: &SourceFile) -> Vec<String> {
    let mut errors = Vec::new();
    for at in occurrences(&file.shipped, "tracing::") {
        let path = &file.shipped[at + "tracing::".len()..];
        let name = path.split(|c: char| !c.is_ascii_lowercase() && c != '_').next().unwrap_or("");
        let place = format!("{}:{}", file.path, line_of(&file.text, at));
        let is_import = file.shipped[..at].ends_with("use ");
        if is_import && path.split(';').next().is_some_and(names_a_macro) {
            errors.push(format!("{place}: call a macro of `tracing` by its path"));
        }
        if !names_a_macro(name) || !path[name.len()..].starts_with("!(") {
            continue;
        }

        let from = at + "tracing::".len() + name.len() + "!(".len();
        let end = closing_parenthesis(&file.shipped, from);
        let code = &file.shipped[from..end];
        for (position, _) in code.match_indices(['%', '?']) {
            let before = code[..position].trim_end();
            let value = code[position + 1..].split(',').next().unwrap_or("").trim();
            let field = match before.strip_suffix('=') {
                Some(before) => before.rsplit(',').next().unwrap_or("").trim(),
                None if before.is_empty() || before.ends_with(',') => value,
                None => continue,
            };
            let is_plain = PLAIN_FIELDS.split_whitespace().any(|plain| plain == field);
            if !is_plain && !value.starts_with("Escaped(") {
                errors.push(format!("{place}: write `{field} = %Escaped(..)`, or pass a string"));
            }
        }
        // The message is the last literal, so it is before the last quotation mark.
        let message = file.text[from..end].rsplit('"').nth(1).unwrap_or("").to_owned();
        let message =
            PLAIN_PLACEHOLDERS.iter().fold(message, |text, plain| text.replace(plain, ""));
        let unnamed = message.matches("{}").count();
        let escaped = code.matches("Escaped(").count() - code.matches("%Escaped(").count();
        if message.matches('{').count() > unnamed || unnamed > escaped {
            errors.push(format!("{place}: the message needs `{{}}` with `Escaped(..)`"));
        }
    }
    errors
}

/// Returns whether a word of `code` is the name of a macro that creates an event or a span.
fn names_a_macro(code: &str) -> bool {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| {
        let level = word.strip_suffix("_span").unwrap_or(word);
        LEVELS.contains(&level) || ["debug", "trace", "event", "span"].contains(&level)
    })
}

#[test]
fn every_text_in_a_log_event_is_escaped() {
    assert_no_errors(&Vec::from_iter(SourceTree::load().rust().flat_map(unescaped_parts)));
}

#[test]
fn an_unescaped_text_is_detected() {
    let check = |code: &str| unescaped_parts(&SourceTree::of(&[("src/a.rs", code)]).0[0]);
    for (code, error) in [
        (r#"tracing::warn!(%id, %error, "failed");"#, "src/a.rs:1: write `error = %Escaped"),
        (r#"tracing::debug!(cause = ?f(a)?, "failed");"#, "write `cause = %Escaped"),
        (r#"tracing::info_span!("job", %queue);"#, "write `queue = %Escaped"),
        (r#"tracing::warn!("failed: {error}");"#, "the message needs"),
        (r#"tracing::warn!(a = %Escaped(a), "failed: {}", error);"#, "the message needs"),
        ("use tracing::{Level, warn};", "by its path"),
    ] {
        assert_error(&check(code), error);
    }
    assert_no_errors(&check(
        r#"tracing::warn!(%id, a = %Escaped(a), b = f()?, "{}", Escaped(c));"#,
    ));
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
