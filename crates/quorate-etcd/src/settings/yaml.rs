//! Turns etcd's YAML file into the names and the values of flags.

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Map, Value};
use serde_saphyr::NonFiniteFloatPolicy;

use super::table::find_flag;

/// A key of the file that contains no other keys.
pub(super) struct YamlEntry {
    /// The key's full path: the enclosing sections and the key, joined with dots.
    pub(super) path: String,
    /// The name that the key has as a flag.
    pub(super) name: String,
    /// Whether the key is in a mapping that etcd does not read.
    pub(super) is_misplaced: bool,
    pub(super) value: Value,
}

/// Returns the entries of a file. As in etcd, the last of two equal keys counts.
pub(super) fn entries(text: &str) -> Result<Vec<YamlEntry>> {
    let options = serde_saphyr::serde_yaml! {
        // `Value` would turn `12e3456` into null, which means the default of a setting.
        non_finite_float_policy: NonFiniteFloatPolicy::Reject,
        // The lines around an error can contain secrets.
        with_snippet: false,
    };
    let document: Option<Map<String, Value>> = serde_saphyr::from_str_with_options(text, options)?;
    let mut entries = Vec::new();
    add_entries(document.unwrap_or_default(), "", Some(""), &mut entries)?;
    Ok(entries)
}

/// Adds the entries of `mapping` to `entries`. Their flag names start with `prefix`.
///
/// `prefix` is `None` for a mapping that etcd does not read.
fn add_entries(
    mut mapping: Map<String, Value>,
    parent: &str,
    prefix: Option<&str>,
    entries: &mut Vec<YamlEntry>,
) -> Result<()> {
    let merged = match mapping.remove("<<") {
        Some(Value::Array(mappings)) => mappings,
        other => other.into_iter().collect(),
    };
    for value in merged.into_iter().rev() {
        let Value::Object(other) = value else { bail!("{parent}<< must refer to a mapping") };
        add_entries(other, parent, prefix, entries)?;
    }
    for (key, value) in mapping {
        let path = format!("{parent}{key}");
        // Go ignores the case of keys.
        let key = key.to_lowercase();
        let section = prefix.and_then(|_| section_prefix(parent, &key));
        let name = flag_name(prefix.unwrap_or_default(), &key);
        match value {
            Value::Object(inner) if find_flag(&name).is_none() => {
                add_entries(inner, &format!("{path}."), section, entries)?;
            }
            value if section.is_some() => ensure!(value.is_null(), "{path} must be a mapping"),
            value => entries.push(YamlEntry { path, name, is_misplaced: prefix.is_none(), value }),
        }
    }
    Ok(())
}

fn section_prefix(parent: &str, key: &str) -> Option<&'static str> {
    match (parent, key) {
        // etcd also accepts the Go field names `ClientTLSInfo` and `PeerTLSInfo` as sections.
        // Within those, only the key `CRLFile` matters.
        ("", "client-transport-security" | "clienttlsinfo") => Some(""),
        ("", "peer-transport-security" | "peertlsinfo") => Some("peer-"),
        ("", "socket-options") => Some("socket-"),
        ("", "discovery-config") | ("discovery-config.", "client") => Some("discovery-"),
        _ => None,
    }
}

fn flag_name(prefix: &str, key: &str) -> String {
    let side = if prefix.is_empty() { "client-" } else { prefix };
    match key.trim_start_matches(prefix) {
        key @ ("allowed-cn" | "allowed-hostname") => format!("{side}cert-{key}"),
        "crl-file" | "crlfile" => format!("{side}crl-file"),
        key => format!("{prefix}{key}"),
    }
}

/// Returns a value in the form that it has as a flag.
pub(super) fn text_of(value: &Value) -> Result<String> {
    Ok(match value {
        Value::Null => String::new(),
        Value::Bool(value) => value.to_string(),
        // Go accepts `8e9` as an integer, so format a float without an exponent or a trailing `.0`.
        Value::Number(value) if value.is_f64() => value.as_f64().context("no number")?.to_string(),
        Value::Number(value) => value.to_string(),
        Value::String(value) => value.clone(),
        Value::Array(items) => items.iter().map(text_of).collect::<Result<Vec<_>>>()?.join(","),
        Value::Object(_) => bail!("it must be a value or a list of values"),
    })
}
