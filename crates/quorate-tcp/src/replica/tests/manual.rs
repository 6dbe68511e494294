//! Compares the manual's table of settings with the settings that the code reads.

use std::collections::BTreeSet;
use std::fmt::Debug;

use quorate::Config;
use serde::de::DeserializeOwned;

use super::read;
use crate::ReplicaSettings;
use crate::replica::environment::variable_of;

const PAGE: &str = include_str!("../../../../../docs/reference/settings.md");

/// The cells of a row of the table.
struct SettingRow {
    /// `None` if only a variable has the setting.
    field: Option<&'static str>,
    variable: &'static str,
    /// `None` if the default is not a constant. The page then has words in place of a code span.
    default: Option<&'static str>,
}

fn rows() -> Vec<SettingRow> {
    let (_, section) = PAGE.split_once("## Variables").unwrap();
    let lines = section.lines().skip_while(|line| !line.starts_with("|---")).skip(1);
    let parse = |line: &'static str| {
        let mut cells = line.split('|').skip(1).map(code_span);
        let [field, variable, default] = std::array::from_fn(|_| cells.next().unwrap());
        SettingRow { field, variable: variable.unwrap(), default }
    };
    lines.take_while(|line| line.starts_with('|')).map(parse).collect()
}

fn code_span(cell: &str) -> Option<&str> {
    cell.trim().strip_prefix('`')?.strip_suffix('`')
}

/// Returns the fields of a struct, which `serde` lists in its error for an unknown field.
fn fields_of<T: DeserializeOwned + Debug>() -> Vec<String> {
    let error = serde_json::from_str::<T>(r#"{"?": 0}"#).unwrap_err().to_string();
    let (_, fields) = error.split_once("expected one of").unwrap();
    fields.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns each part of `text` that lies between `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: char) -> Vec<&'a str> {
    text.split(start).skip(1).map(|rest| rest.split_once(end).unwrap().0).collect()
}

/// Returns the variables that `text` has between two of these quotes.
fn quoted_variables(text: &str, quote: char) -> BTreeSet<String> {
    between(text, &format!("{quote}QUORATE_"), quote).into_iter().map(variable_of).collect()
}

fn client_variables() -> BTreeSet<String> {
    quoted_variables(include_str!("../../clients/connect.rs"), '"')
}

#[test]
fn the_page_lists_every_setting() {
    let fields = [fields_of::<ReplicaSettings>(), fields_of::<Config>()].concat();
    let fields = BTreeSet::from_iter(fields.into_iter().filter(|field| field != "node"));
    let named = between(include_str!("../environment.rs"), "variable_of(\"", '"');
    let mut variables = client_variables();
    variables.extend(fields.iter().map(|field| variable_of(field)));
    variables.extend(named.into_iter().map(variable_of));

    let mut listed = Vec::from_iter(rows().iter().map(|row| row.variable.to_owned()));
    listed.sort();
    assert_eq!(listed, Vec::from_iter(variables));
    for row in rows() {
        let field = fields.iter().find(|field| variable_of(field) == row.variable);
        assert_eq!(row.field, field.map(String::as_str), "{}", row.variable);
    }
}

#[test]
fn the_page_lists_the_variables_of_a_client() {
    let (_, rest) = PAGE.split_once("A client reads only").unwrap();
    let (sentence, _) = rest.split_once('.').unwrap();
    assert_eq!(quoted_variables(sentence, '`'), client_variables());
}

#[test]
fn a_default_on_the_page_changes_no_setting() {
    let unchanged = format!("{:?}", read("").unwrap());
    let mut compared = 0;
    for row in rows() {
        let Some(default) = row.default else { continue };
        let change = format!("{}={default}", row.variable.strip_prefix("QUORATE_").unwrap());
        assert_eq!(format!("{:?}", read(&change).unwrap()), unchanged, "{change}");
        compared += 1;
    }
    assert!(compared > 0, "the table has no default in a code span");
}
