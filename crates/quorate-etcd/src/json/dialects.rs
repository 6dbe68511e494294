//! Rewrites the JSON that any version of etcd accepts into the standard mapping of protobuf.
//!
//! Old and new versions of etcd use different JSON libraries, and each library accepts some forms
//! that the other rejects.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost_reflect::{Kind, MessageDescriptor};
use serde_json::{Map, Number, Value};

/// 2^53. A number with a fraction or an exponent is parsed as a float, which is exact below this.
const MAX_EXACT_FLOAT: f64 = 9_007_199_254_740_992.0;

/// Rewrites `value` as standard JSON for `message`: drops unknown fields, keeps only one spelling
/// of each field, and converts nonstandard values.
///
/// Invalid values may remain. The later conversion to protobuf rejects them.
pub(super) fn normalize(value: Value, message: &MessageDescriptor) -> Result<Value, String> {
    let mut members = match value {
        Value::Null => Map::new(),
        Value::Object(members) => members,
        other => return Ok(other),
    };
    let mut result = Map::new();
    for field in message.fields() {
        let member = members.remove_entry(field.json_name());
        let Some((name, value)) = member.or_else(|| members.remove_entry(field.name())) else {
            continue;
        };
        let kind = field.kind();
        let value = match value {
            Value::Null => continue,
            Value::Array(items) if field.is_list() => {
                items.into_iter().map(|item| normalize_value(item, &kind)).collect()
            }
            value => normalize_value(value, &kind),
        };
        let value = value.map_err(|error| format!("{name}: {error}"))?;
        result.insert(name, value);
    }
    Ok(result.into())
}

fn normalize_value(value: Value, kind: &Kind) -> Result<Value, String> {
    match (kind, value) {
        (Kind::Message(message), value) => normalize(value, message),
        (Kind::Int64 | Kind::Uint64, Value::Number(number)) => exact(number),
        (Kind::Int64 | Kind::Uint64, Value::String(text)) => {
            exact(serde_json::from_str(&text).map_err(|_| format!("{text:?} is not a number"))?)
        }
        (Kind::Bytes, Value::String(text)) if text.contains('\n') || text.contains('\r') => {
            Ok(text.replace(['\n', '\r'], "").into())
        }
        (Kind::Bytes, bytes @ Value::Array(_)) => {
            let bytes: Vec<u8> =
                serde_json::from_value(bytes).map_err(|error| error.to_string())?;
            Ok(BASE64_STANDARD.encode(bytes).into())
        }
        (_, value) => Ok(value),
    }
}

/// Fails if the parser may have rounded `number`. A rounded id could name the wrong lease or
/// member.
fn exact(number: Number) -> Result<Value, String> {
    if number.is_f64() && number.as_f64().is_some_and(|float| float.abs() >= MAX_EXACT_FLOAT) {
        return Err(format!("{number} is not an exact 64-bit integer"));
    }
    Ok(number.into())
}
