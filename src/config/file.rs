//! Reads a [`Config`] from a file in any format that `serde` supports (feature `serde`).
//!
//! Each field is named after the [`Config`] method that sets it. Durations are whole numbers with a
//! unit (`"100ms"`, `"5s"`, `"2m"`, `"1h"`). Sizes are numbers of bytes, with or without a unit
//! (`65536`, `"64KiB"`, `"1MiB"`, `"1GiB"`). An unknown field is an error. This module does not
//! check the values: [`Config::validate`] does.
//!
//! [`Config`]: super::Config
//! [`Config::validate`]: super::Config::validate

use std::time::Duration;

use serde::Deserialize;
use serde::de::{Deserializer, Error as _};

const DURATION_UNITS: &[(&str, u64)] = &[("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000)];
const SIZE_UNITS: &[(&str, u64)] = &[("", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];

/// The value of a setting in a file. `IS_SIZE` is true if the setting is a number of bytes.
///
/// A size can have a unit, and a duration must have a unit.
pub(super) struct FileValue<T, const IS_SIZE: bool>(pub(super) T);

macro_rules! impl_plain_values {
    ($($value:ty),+) => {$(
        impl<'de> Deserialize<'de> for FileValue<$value, false> {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                <$value>::deserialize(deserializer).map(Self)
            }
        }
    )+};
}

impl_plain_values!(u8, u64, usize, bool);

impl<'de> Deserialize<'de> for FileValue<Duration, false> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let Some(millis) = parse_with_unit(&text, DURATION_UNITS) else {
            let text = format!("invalid duration {text:?} (examples: \"100ms\", \"5s\", \"1h\")");
            return Err(D::Error::custom(text));
        };
        Ok(Self(Duration::from_millis(millis)))
    }
}

/// Reads a duration in the form of the settings. This is for `quorate-tcp`, and can change.
///
/// # Errors
///
/// Fails if the input is not a valid duration.
pub fn deserialize_duration<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    FileValue::<Duration, false>::deserialize(input).map(|FileValue(duration)| duration)
}

impl<'de, T: TryFrom<u64>> Deserialize<'de> for FileValue<T, true> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected a number of bytes, or a text such as \"64KiB\"")]
        enum SizeFormat {
            Bytes(u64),
            Text(String),
        }
        let (bytes, text) = match SizeFormat::deserialize(deserializer)? {
            SizeFormat::Bytes(bytes) => (Some(bytes), bytes.to_string()),
            SizeFormat::Text(text) => (parse_with_unit(&text, SIZE_UNITS), text),
        };
        let size = bytes.and_then(|bytes| T::try_from(bytes).ok());
        size.map(Self).ok_or_else(|| {
            let examples = "65536, \"64KiB\", \"1MiB\", \"1GiB\"";
            D::Error::custom(format!("invalid size {text:?} (examples: {examples})"))
        })
    }
}

/// Parses a whole number with one of the units. Returns `None` if it is invalid or too large.
fn parse_with_unit(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let digit_count = text.bytes().take_while(u8::is_ascii_digit).count();
    let (digits, unit) = text.split_at_checked(digit_count)?;
    let (_, factor) = units.iter().find(|(name, _)| *name == unit.trim_start())?;
    digits.parse::<u64>().ok()?.checked_mul(*factor)
}

#[cfg(test)]
mod tests;
