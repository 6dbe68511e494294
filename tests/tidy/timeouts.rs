//! Checks that all factors of the election timeout are in one table.
//!
//! The check reads names, not types. It follows an election timeout into a variable of the same
//! file, but not into a parameter with another name.

use super::source::{SourceTree, line_of, occurrences};
use super::{assert_error, assert_no_errors};

const TABLE: &str = "src/base/time/timeouts.rs";

const NAMES: &[&str] = &["election", "election_timeout", "election_ticks", "ELECTION_TIMEOUT"];

const OPERATORS: &[&str] =
    &["* ", "/ ", ".saturating_mul(", ".checked_mul(", ".checked_div(", ".mul_f64(", ".div_f64("];

/// The endings of the names of constants that count election timeouts.
const SUFFIXES: &[&str] = &["_TIMEOUTS:", "_ELECTIONS:", "_PER_TIMEOUT:", "_PER_ELECTION_TIMEOUT:"];

fn check_factors(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for file in tree.rust().filter(|file| file.path.starts_with("src/") && file.path != TABLE) {
        let code = file.shipped();
        let constants = SUFFIXES.iter().flat_map(|suffix| code.match_indices(suffix));
        let mut found = Vec::from_iter(constants.map(|(at, _)| at));
        for name in NAMES.iter().copied().chain(code.lines().filter_map(alias)) {
            let is_scaled = |at: &usize| {
                ends_with_factor(&code[..*at]) || starts_with_factor(&code[at + name.len()..])
            };
            found.extend(occurrences(code, name).filter(is_scaled));
        }
        found.sort_unstable();
        found.dedup();
        errors.extend(found.into_iter().map(|at| {
            let line = line_of(code, at);
            format!("{}:{line}: move this factor of the election timeout to {TABLE}", file.path)
        }));
    }
    errors
}

/// Returns the variable to which `line` binds the election timeout.
fn alias(line: &str) -> Option<&str> {
    let (name, value) = line.trim().strip_prefix("let ")?.split_once(" = ")?;
    let field = value.strip_suffix(';')?.trim_end_matches("()").rsplit('.').next()?;
    NAMES.contains(&field).then_some(name)
}

fn starts_with_factor(after: &str) -> bool {
    let after = after.trim_start_matches("()").trim_start();
    OPERATORS.iter().filter_map(|operator| after.strip_prefix(operator)).any(is_constant)
}

fn ends_with_factor(before: &str) -> bool {
    let mut words = before.rsplit(' ').skip(1);
    words.next() == Some("*")
        && words.next().and_then(|word| word.rsplit('(').next()).is_some_and(is_constant)
}

/// Returns whether `operand` starts with a number or with the name of a constant.
fn is_constant(operand: &str) -> bool {
    let operand = operand.trim_start_matches('(');
    operand.starts_with(|first: char| first.is_ascii_digit() || first.is_ascii_uppercase())
}

#[test]
fn all_factors_of_the_election_timeout_are_in_the_table() {
    assert_no_errors(&check_factors(SourceTree::load()));
}

#[test]
fn a_factor_outside_the_table_is_an_error() {
    let check = |code: &str| {
        let text = format!("fn f() {{\n{code}\n}}");
        check_factors(&SourceTree::of(&[("src/a.rs", &text)]))
    };
    for code in [
        "const WAIT_TIMEOUTS: u32 = 3;",
        "cx.settings.election * 3",
        "now.after(3 * cx.settings.election)",
        "election_ticks / (PARTS - 1)",
        "end.election_timeout().saturating_mul(WAIT)",
        "let timeout = limits.election_timeout;\ntimeout / 4",
    ] {
        assert_error(&check(code), "move this factor");
    }
    assert_no_errors(&check("timeouts::LAG.of(cx.settings.election) + timeout / 2"));
}
