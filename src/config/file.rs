//! Reads the values of settings from text, and from any format of `serde` (feature `serde`).
//!
//! Files, variables and the options of the programs share these parsers, so a value has the same
//! forms everywhere. Blanks and line ends around a value do not count. This module does not check
//! the limits: [`Config::validate`] does.
//!
//! [`Config::validate`]: super::Config::validate

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use serde::Deserialize;
use serde::de::{self, Deserializer, Error as _, Visitor};

use super::mistyped::check_name;

/// With more digits, a duration can reach the sum at which `humantime` panics.
const MAX_DURATION_DIGITS: usize = 17;

/// Parses a duration, such as `100ms`, `1.5s`, `1h30m` or `1d`.
///
/// # Errors
///
/// Fails without a unit, and for months and years, whose length varies. `M` can mean months.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let lower = text.trim().to_lowercase();
    let mut units = text.split(|character: char| !character.is_alphabetic());
    if units.any(|unit| unit == "M" || unit.starts_with(['y', 'Y'])) || lower.contains("month") {
        return Err(format!(
            "invalid duration {text:?}: months and years are not supported, and M can mean months: \
             for minutes, write a lower-case m; for days, write d"
        ));
    }
    // `humantime` overflows at 584 years of milliseconds, but the largest number means "never".
    if let Some(Ok(millis)) = lower.strip_suffix("ms").map(parse_number) {
        return Ok(Duration::from_millis(millis));
    }
    // `humantime` would read "1 30m" as 130 minutes.
    let mut words = lower.split_whitespace().zip(lower.split_whitespace().skip(1));
    let joins_numbers = words.any(|(word, next)| {
        !word.ends_with(char::is_alphabetic) && !next.starts_with(char::is_alphabetic)
    });
    let is_safe = !joins_numbers && lower.matches(char::is_numeric).count() <= MAX_DURATION_DIGITS;
    let duration = is_safe.then(|| humantime::parse_duration(&lower).ok()).flatten();
    // The examples also suit the CLI's `--timeout`, which is from 2 s to a day.
    let examples = r#""2500ms", "2.5s", "1h30m", "1d""#;
    duration.ok_or_else(|| format!("invalid duration {text:?} (examples: {examples})"))
}

/// Parses a number of bytes, such as `65536`, `64MB` (powers of 1,000) or `1.5GiB` (of 1,024).
///
/// # Errors
///
/// Fails for an unknown unit, for a fraction without a unit, and above `u64::MAX`.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let spaced = text.trim().replace(char::is_whitespace, " ");
    let bytes = if spaced.ends_with(char::is_alphabetic) {
        // `ByteSize` saturates.
        spaced.parse().ok().map(|ByteSize(bytes)| bytes).filter(|bytes| *bytes < u64::MAX)
    } else {
        spaced.parse().ok()
    };
    bytes.ok_or_else(|| format!(r#"invalid size {text:?} (examples: 65536, "64MB", "1GiB")"#))
}

/// Parses `true` or `false`, and their usual synonyms in any case.
///
/// # Errors
///
/// Fails for any other text.
pub fn parse_flag(text: &str) -> Result<bool, String> {
    match &*text.trim().to_lowercase() {
        "1" | "t" | "true" | "y" | "yes" | "on" => Ok(true),
        "0" | "f" | "false" | "n" | "no" | "off" => Ok(false),
        _ => Err(format!("{text:?} is invalid: use true or false")),
    }
}

/// Parses a number of an unsigned type.
///
/// # Errors
///
/// Fails unless the text is a whole number that fits the type.
pub fn parse_number<T: FromStr>(text: &str) -> Result<T, String> {
    let max = u64::MAX >> (u64::BITS as usize).saturating_sub(8 * size_of::<T>());
    let invalid = |_| format!("{text:?} is invalid: use a whole number from 0 to {max}");
    text.trim().parse().map_err(invalid)
}

/// Reads a field with [`parse_duration`].
///
/// # Errors
///
/// Fails if the value is not a duration.
pub fn deserialize_duration<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    deserialize_with(input, parse_duration)
}

/// Reads a field with [`parse_flag`].
///
/// # Errors
///
/// Fails if the value is not a flag.
pub fn deserialize_flag<'de, D: Deserializer<'de>>(input: D) -> Result<bool, D::Error> {
    deserialize_with(input, parse_flag)
}

/// A zone or an address in a file. Both may change with each start, so trimming them is safe.
pub(super) struct TrimmedText(pub(super) String);

impl<'de> Deserialize<'de> for TrimmedText {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let text = String::deserialize(input)?.trim().to_owned();
        check_name("the value", &text).map_err(D::Error::custom)?;
        Ok(Self(text))
    }
}

/// The value of a setting in a file. `IS_SIZE` is true if the setting is a number of bytes.
pub(super) struct FileValue<T, const IS_SIZE: bool>(pub(super) T);

macro_rules! impl_file_values {
    ($($value:ty: $parse:expr),+) => {$(
        impl<'de> Deserialize<'de> for FileValue<$value, false> {
            fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                deserialize_with(input, $parse).map(Self)
            }
        }
    )+};
}

impl_file_values!(u8: parse_number, u64: parse_number, usize: parse_number);
impl_file_values!(bool: parse_flag, Duration: parse_duration);

impl<'de, T: TryFrom<u64>> Deserialize<'de> for FileValue<T, true> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let bytes = deserialize_with(input, parse_size)?;
        let too_large = |_| D::Error::custom(format!("{bytes} bytes exceed the address space"));
        T::try_from(bytes).map(Self).map_err(too_large)
    }
}

fn deserialize_with<'de, D: Deserializer<'de>, T>(
    input: D,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, D::Error> {
    input.deserialize_any(ScalarVisitor(parse))
}

/// Passes a value to a parser as text, whether the format has read a text, a number or a flag.
struct ScalarVisitor<T>(fn(&str) -> Result<T, String>);

impl<T> Visitor<'_> for ScalarVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a single value")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        self.0(text).map_err(E::custom)
    }

    fn visit_bool<E: de::Error>(self, flag: bool) -> Result<T, E> {
        self.visit_str(&flag.to_string())
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }
}

#[cfg(test)]
mod tests;
