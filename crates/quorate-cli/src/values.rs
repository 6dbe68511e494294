//! Reads the keys, values, names and ids among the arguments.
//!
//! An argument means the bytes that were typed, unless `--escaped` is set. An unset variable of a
//! script becomes an empty argument, so a command that has `--allow-empty` refuses that by default.

use std::ffi::{OsStr, OsString};

use anyhow::{Context, Result, anyhow, ensure};
use clap::ArgMatches;
use quorate::KeyRange;

use crate::arguments::{AllowEmpty, KeySelection, RangeOptions};
use crate::text::{escape, unescape};

/// Converts arguments to bytes. A `label` is the name that an argument has in an error.
#[derive(Clone, Copy)]
pub(crate) struct Decoder {
    is_escaped: bool,
    allows_empty: bool,
}

impl Decoder {
    pub(crate) fn new(is_escaped: bool) -> Self {
        Self { is_escaped, allows_empty: true }
    }

    /// Returns the decoder for a command that has `--allow-empty`.
    pub(crate) fn with(self, flag: AllowEmpty) -> Self {
        Self { allows_empty: flag.allow_empty, ..self }
    }

    pub(crate) fn bytes(self, label: &'static str, typed: &OsStr) -> Result<Vec<u8>> {
        let typed = typed.as_encoded_bytes();
        self.check_empty(label, typed)?;
        if !self.is_escaped {
            return Ok(typed.to_vec());
        }
        unescape(typed).map_err(anyhow::Error::msg).context(label)
    }

    pub(crate) fn optional(
        self,
        label: &'static str,
        typed: Option<&OsStr>,
    ) -> Result<Option<Vec<u8>>> {
        typed.map(|typed| self.bytes(label, typed)).transpose()
    }

    /// Decodes an argument that must be UTF-8.
    pub(crate) fn text(self, label: &'static str, typed: &OsStr) -> Result<String> {
        let text = String::from_utf8(self.bytes(label, typed)?);
        text.map_err(|error| anyhow!("{label} is not UTF-8: {}", escape(error.as_bytes())))
    }

    pub(crate) fn range(self, range: &RangeOptions) -> Result<KeyRange> {
        let prefix = self.optional("--prefix", range.prefix.as_deref())?;
        let start = self.optional("--start", range.start.as_deref())?;
        let end = self.optional("--end", range.end.as_deref())?;
        Ok(match (prefix, start, end) {
            (Some(prefix), ..) => KeyRange::prefix(prefix),
            (None, Some(start), Some(end)) => (start..end).into(),
            (None, Some(start), None) => (start..).into(),
            (None, None, Some(end)) => (..end).into(),
            (None, None, None) => KeyRange::all(),
        })
    }

    pub(crate) fn selection(self, keys: &KeySelection) -> Result<KeyRange> {
        match &keys.key {
            Some(key) => Ok(KeyRange::key(self.bytes("KEY", key)?)),
            None => self.range(&keys.range),
        }
    }

    /// Fails for empty input if the command has `--allow-empty`, and that flag is not set.
    pub(crate) fn check_empty(self, label: &str, input: &[u8]) -> Result<()> {
        ensure!(
            self.allows_empty || !input.is_empty(),
            "{label} is empty, perhaps by mistake: if you mean that, pass --allow-empty"
        );
        Ok(())
    }
}

/// Returns whether a key or a name looks like a cell of a table, although `--escaped` is not set.
///
/// This function reads the untyped matches, so that it covers the arguments of every command.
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
