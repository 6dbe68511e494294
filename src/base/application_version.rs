//! The version of the application that embeds the library.

use std::fmt;

use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed};

/// The maximum length of a version, in bytes.
const MAX_VERSION_BYTES: usize = 64;

/// A semantic version. Its order is the precedence, with the build metadata as a tie-breaker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApplicationVersion(semver::Version);

impl ApplicationVersion {
    /// Parses a version as people type it. The error begins with `subject`, and names the cause.
    ///
    /// Blanks around the version, a `v` before it and leading zeros are ignored. A missing minor or
    /// patch number is 0.
    pub fn parse(subject: &str, typed: &str) -> Result<Self, String> {
        let check_length = |bytes: usize| match bytes {
            ..=MAX_VERSION_BYTES => Ok(()),
            _ => Err(format!(
                "{subject} is {bytes} bytes: it must be at most {MAX_VERSION_BYTES} bytes"
            )),
        };
        let text = typed.trim();
        check_length(text.len())?;

        let bare = text.strip_prefix(['v', 'V']).unwrap_or(text);
        let (numbers, suffix) = bare.split_at(bare.find(['-', '+']).unwrap_or(bare.len()));
        let unpadded = |part: &str| part.parse().map_or(part.to_owned(), |n: u64| n.to_string());
        let mut numbers = Vec::from_iter(numbers.split('.').map(unpadded));
        numbers.resize(numbers.len().max(3), "0".to_owned());
        let complete = format!("{}{suffix}", numbers.join("."));
        let version = semver::Version::parse(&complete).map_err(|cause| {
            let cause = if text.is_empty() { "it is empty".to_owned() } else { cause.to_string() };
            format!("{subject} is {text:?}: {cause}: use a semantic version, such as 1.2.0")
        })?;
        check_length(complete.len())?;
        Ok(Self(version))
    }

    /// Parses what [`Display`](fmt::Display) has written, and nothing else.
    pub fn from_stored(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() <= MAX_VERSION_BYTES)?;
        semver::Version::parse(text).ok().map(Self)
    }

    /// Compares two versions without their build metadata.
    pub fn is_older_than(&self, other: &Self) -> bool {
        self.0.cmp_precedence(&other.0).is_lt()
    }
}

impl fmt::Display for ApplicationVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Encode for ApplicationVersion {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.to_string().encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        Self::from_stored(&bytes::Bytes::decode_from(reader, what)?).ok_or(Malformed { what })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ApplicationVersion, String> {
        ApplicationVersion::parse("the version", text)
    }

    /// VER-1
    #[test]
    fn a_typed_version_equals_its_clean_form() {
        let cases = [
            (" v1.2\r\n", "1.2.0"),
            ("V2", "2.0.0"),
            ("2027.01.08", "2027.1.8"),
            ("1.2-rc.1+a1b2", "1.2.0-rc.1+a1b2"),
        ];
        for (typed, clean) in cases {
            let version = parse(typed).unwrap();
            assert_eq!(version.to_string(), clean);
            assert_eq!(ApplicationVersion::from_stored(clean.as_bytes()), Some(version));
        }
    }

    /// VER-1
    #[test]
    fn a_wrong_version_names_its_cause() {
        let cases = [
            (" ", "it is empty"),
            ("latest", "unexpected character 'l'"),
            ("1.2.3.4", "unexpected character '.'"),
            (">=1.2", "unexpected character '>'"),
            ("1\n2", "\"1\\n2\""),
            ("99999999999999999999", "exceeds u64::MAX"),
            (&format!("1.0.0-{}", "a".repeat(59)), "65 bytes: it must be at most 64"),
            (&format!("1-{}", "a".repeat(62)), "68 bytes: it must be at most 64"),
        ];
        for (typed, cause) in cases {
            let error = parse(typed).unwrap_err();
            assert!(error.contains(cause) && !error.contains('\n'), "{error}");
        }
    }

    /// VER-1
    #[test]
    fn versions_compare_by_number_and_without_their_build() {
        let is_older = |one, other| parse(one).unwrap().is_older_than(&parse(other).unwrap());
        assert!(is_older("1.9.0", "1.10.0") && is_older("2.0.0-rc.1", "2"));
        assert!(!is_older("1.0.0+a", "1.0.0+b") && !is_older("1.0.0", "1.0.0+b"));
    }
}
