//! Reads the keys, values, names and ids among the arguments.
//!
//! An argument means the bytes that were typed, unless `--escaped` is set. An unset variable of a
//! script becomes an empty argument, so a command that has `--allow-empty` refuses that by default.

use std::ffi::OsString;

use anyhow::{Context, Result, anyhow, ensure};
use clap::ArgMatches;

use crate::text::{escape, unescape};

/// Returns the bytes of an optional argument.
pub(crate) fn bytes(arguments: &ArgMatches, name: &str) -> Result<Option<Vec<u8>>> {
    arguments.get_one(name).map(|typed| decode(arguments, name, typed)).transpose()
}

/// Returns the bytes of an argument that clap requires.
pub(crate) fn required(arguments: &ArgMatches, name: &str) -> Result<Vec<u8>> {
    decode(arguments, name, arguments.get_one(name).expect("it is required"))
}

/// Returns all values of an argument that must be UTF-8.
pub(crate) fn texts(arguments: &ArgMatches, name: &str) -> Result<Vec<String>> {
    let text = |typed| {
        let text = String::from_utf8(decode(arguments, name, typed)?);
        text.map_err(|error| anyhow!("{} is not UTF-8: {}", label(name), escape(error.as_bytes())))
    };
    arguments.get_many(name).into_iter().flatten().map(text).collect()
}

/// Fails for empty input if the command has `--allow-empty`, and that flag is not set.
pub(crate) fn check_empty(arguments: &ArgMatches, label: &str, input: &[u8]) -> Result<()> {
    let refuses_empty = matches!(arguments.try_get_one("allow-empty"), Ok(Some(false)));
    ensure!(
        !(refuses_empty && input.is_empty()),
        "{label} is empty, perhaps by mistake: if you mean that, pass --allow-empty"
    );
    Ok(())
}

/// Returns whether a key or a name looks like a cell of a table, although `--escaped` is not set.
pub(crate) fn has_unread_escapes(arguments: &ArgMatches) -> bool {
    if let Some((_, arguments)) = arguments.subcommand() {
        return has_unread_escapes(arguments);
    }
    let of_id = |id: &clap::Id| arguments.try_get_many::<OsString>(id.as_str()).ok().flatten();
    // A value selects nothing, and JSON often has backslashes.
    let names = arguments.ids().filter(|id| *id != "value");
    let mut all = names.filter_map(of_id).flatten().map(|typed| typed.as_encoded_bytes());
    !arguments.get_flag("escaped")
        && all.any(|typed| unescape(typed).is_ok_and(|bytes| bytes != typed))
}

fn decode(arguments: &ArgMatches, name: &str, typed: &OsString) -> Result<Vec<u8>> {
    let typed = typed.as_encoded_bytes();
    check_empty(arguments, &label(name), typed)?;
    if !arguments.get_flag("escaped") {
        return Ok(typed.to_vec());
    }
    unescape(typed).map_err(anyhow::Error::msg).with_context(|| label(name))
}

/// Returns the name that an argument has in the help.
fn label(name: &str) -> String {
    match name {
        "prefix" | "start" | "end" | "scope" | "node" => format!("--{name}"),
        _ => name.to_uppercase(),
    }
}
