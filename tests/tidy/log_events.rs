//! Checks that `docs/reference/metrics.md` lists every log event that an operator can see, and
//! that no event can contain a line break or a command for a terminal.

use std::collections::BTreeMap;

use proc_macro2::TokenTree;

use super::markdown::Page;
use super::source::{SourceFile, SourceTree, line_of, occurrences};
use super::syntax::{is_ident, is_punct, string_of, token_lists};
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

/// A call of a macro of `tracing` that creates an event or a span.
struct LogCall {
    name: String,
    /// The `path:line` of the call.
    place: String,
    /// The arguments, and the lists in them, split at the commas.
    arguments: Vec<Vec<TokenTree>>,
    /// The first argument that is a string, which for a span is its name.
    message: String,
}

/// Returns the calls outside of tests, also those in the arguments of other macros.
fn log_calls(file: &SourceFile) -> Vec<LogCall> {
    let mut calls = Vec::new();
    if !file.shipped().contains("tracing::") {
        return calls;
    }
    for tokens in token_lists(file.text.parse().unwrap()).iter().flat_map(|list| list.windows(6)) {
        if let [library, _, _, TokenTree::Ident(name), bang, TokenTree::Group(arguments)] = tokens
            && is_ident(library, "tracing")
            && is_punct(bang, '!')
            && names_a_macro(&name.to_string())
            && !file.is_test(name.span().byte_range().start)
        {
            let lists = token_lists(arguments.stream());
            let split = |list: &Vec<TokenTree>| {
                Vec::from_iter(list.split(|token| is_punct(token, ',')).map(<[_]>::to_vec))
            };
            let arguments = Vec::from_iter(lists.iter().flat_map(split));
            let mut single = arguments.iter().filter(|argument| argument.len() == 1);
            let message = single.find_map(|argument| string_of(&argument[0])).unwrap_or_default();
            let place = format!("{}:{}", file.path, name.span().start().line);
            calls.push(LogCall { name: name.to_string(), place, arguments, message });
        }
    }
    calls
}

/// Returns the start of the table row, and the `path:line`, for each log event in a file.
fn logged_events(file: &SourceFile) -> Vec<(String, String)> {
    let events = log_calls(file).into_iter().filter(|call| LEVELS.contains(&&*call.name));
    events.map(|call| (format!("| {} | {} |", call.name, call.message), call.place)).collect()
}

fn check_log_events(tree: &SourceTree) -> Vec<String> {
    let page = tree.get(PAGE).map_or("", |page| &page.text);
    let shipped = ["src/", "crates/quorate-tcp/src/"];
    let files =
        tree.rust().filter(|file| shipped.iter().any(|folder| file.path.starts_with(folder)));
    let logged: BTreeMap<String, String> = files.flat_map(logged_events).collect();
    let rows = Page::parse(page).rows.into_iter().filter(|cells| LEVELS.contains(&cells[0]));
    let rows = Vec::from_iter(rows.map(|cells| format!("| {} | {} |", cells[0], cells[1])));
    let missing = logged.iter().filter(|(event, _)| !rows.contains(event));
    let mut errors: Vec<String> =
        missing.map(|(event, place)| format!("{place}: {PAGE} has no row {event}")).collect();
    let outdated = rows.iter().filter(|row| !logged.contains_key(*row));
    errors.extend(outdated.map(|row| format!("{PAGE}: no code logs this event: {row}")));
    errors
}

/// Returns an error for each part of an event or a span that is formatted without `Escaped`.
///
/// A field without `%` or `?` is a number or a string, and subscribers escape strings.
fn unescaped_parts(file: &SourceFile) -> Vec<String> {
    let mut errors = Vec::new();
    for at in occurrences(file.shipped(), "use tracing::") {
        if file.shipped()[at..].split(';').next().is_some_and(names_a_macro) {
            let line = line_of(&file.text, at);
            errors.push(format!("{}:{line}: call a macro of `tracing` by its path", file.path));
        }
    }
    for LogCall { place, arguments, message, .. } in log_calls(file) {
        let mut escaped = 0;
        for argument in &arguments {
            let equals = argument.iter().position(|token| is_punct(token, '='));
            match &argument[equals.map_or(0, |at| at + 1)..] {
                [sigil, value @ ..] if is_punct(sigil, '%') || is_punct(sigil, '?') => {
                    let field = equals.map_or(value, |at| &argument[..at]);
                    let field = String::from_iter(field.iter().map(ToString::to_string));
                    let is_plain = PLAIN_FIELDS.split_whitespace().any(|plain| plain == field);
                    if !is_plain && !value.first().is_some_and(|first| is_ident(first, "Escaped")) {
                        errors.push(format!(
                            "{place}: write `{field} = %Escaped(..)`, or pass a string"
                        ));
                    }
                }
                value => {
                    escaped += usize::from(value.iter().any(|token| is_ident(token, "Escaped")));
                }
            }
        }
        let message =
            PLAIN_PLACEHOLDERS.iter().fold(message, |text, plain| text.replace(plain, ""));
        let unnamed = message.matches("{}").count();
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
        (r#"m! { a => tracing::warn!(%error, "failed") }"#, "write `error = %Escaped"),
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
    let check = |rows: &str| {
        let page = format!("| level | event | fields |\n|---|---|---|\n{rows}");
        check_log_events(&SourceTree::of(&[("src/a.rs", code), (PAGE, &page)]))
    };
    assert_no_errors(&check("| warn | the disk is slow | `a` |\n"));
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
