//! Describes the error of a codec without the value, because the texts of errors reach logs.
//!
//! The text of a codec or of a `Deserialize` implementation can quote anything. So only the parts
//! of serde's own texts that come from the type are passed on.

use serde_json::error::Category;

use super::CodecError;

/// The starts of the texts of serde in which the value precedes ", expected".
const MISMATCHES: [&str; 5] =
    ["invalid type", "invalid value", "invalid length", "unknown variant", "unknown field"];

/// Returns what is wrong with a value that a codec could not decode.
pub(super) fn describe(error: &CodecError) -> String {
    match error.downcast_ref() {
        Some(error) => describe_json(error),
        None => "the codec refuses the value (see Error::codec_error)".to_owned(),
    }
}

pub(super) fn describe_json(error: &serde_json::Error) -> String {
    let text = error.to_string();
    if matches!(error.classify(), Category::Syntax | Category::Eof) {
        return text;
    }
    let position = match error.line() {
        0 => String::new(),
        line => format!(" at line {line} column {}", error.column()),
    };
    let message = text.strip_suffix(&position).unwrap_or(&text);
    if message.starts_with("missing field `") || message.starts_with("duplicate field `") {
        return text;
    }
    let Some(mismatch) = MISMATCHES.iter().find(|start| message.starts_with(*start)) else {
        return format!("the type refuses the value{position}");
    };
    // Without an expectation at the end, any ", expected" is a part of the value.
    let expects_nothing = message.ends_with(" no variants") || message.ends_with(" no fields");
    match message.rsplit_once(", expected ").filter(|_| !expects_nothing) {
        Some((_, expected)) => format!("{mismatch}, expected {expected}{position}"),
        None => format!("{mismatch}{position}"),
    }
}
