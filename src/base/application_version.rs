//! The version of the application that embeds the library.

use std::cmp::Ordering;
use std::fmt;

use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed};

/// The maximum length of a version, in bytes.
const MAX_VERSION_BYTES: usize = 64;

/// The number of digits of git's shortest usual hash.
const HASH_DIGITS: usize = 7;

/// A semantic version. Its order is its [`Precedence`], with the exact text as a tie-breaker.
///
/// No log entry depends on the order, so it may change. Which texts
/// [`from_stored`](Self::from_stored) accepts is frozen, because that decides a lease's grace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplicationVersion(semver::Version);

/// What decides whether a version is older than another one, the most significant field first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    /// False for a stored hash, which says nothing about the age, and so must open no gate.
    has_order: bool,
    numbers: [u64; 3],
    is_release: bool,
    pre_release: Vec<PreReleasePart>,
}

/// A run of digits or of letters. Unlike in a semantic version, `rc10` therefore follows `rc9`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum PreReleasePart {
    /// The digits have no leading zeros, and can exceed any integer.
    Number {
        len: usize,
        digits: Vec<u8>,
    },
    Word(Vec<u8>),
}

impl ApplicationVersion {
    /// Parses a version as people type it. The error begins with `subject`, and names the cause.
    ///
    /// Blanks around the version, a `v` before it and leading zeros are ignored. A missing minor or
    /// patch number is 0. A text is refused if its order would differ from what people mean by it.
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
        // Count the digits as they are typed, because a hash can begin with zeros.
        let major_digits = numbers.find('.').unwrap_or(numbers.len());
        let unpadded = |part: &str| part.parse().map_or(part.to_owned(), |n: u64| n.to_string());
        let mut numbers = Vec::from_iter(numbers.split('.').map(unpadded));
        numbers.resize(numbers.len().max(3), "0".to_owned());
        let complete = format!("{}{suffix}", numbers.join("."));
        let version = semver::Version::parse(&complete).map_err(|cause| {
            let cause = if text.is_empty() { "it is empty".to_owned() } else { cause.to_string() };
            format!("{subject} is {text:?}: {cause}: use a semantic version, such as 1.2.0")
        })?;
        check_length(complete.len())?;
        match find_wrong_order(&version, major_digits) {
            Some(problem) => Err(format!("{subject} is {text:?}: {problem}")),
            None => Ok(Self(version)),
        }
    }

    /// Parses the version for which a gate waits, like [`parse`](Self::parse).
    ///
    /// Build metadata is refused, because the gate would open for any other build.
    pub fn parse_minimum(typed: &str) -> Result<Self, String> {
        let Self(mut version) = Self::parse("the version", typed)?;
        if version.build.is_empty() {
            return Ok(Self(version));
        }
        version.build = semver::BuildMetadata::EMPTY;
        Err(format!(
            "the version is {:?}: the part after \"+\" has no order: wait for {version}, or give \
             the build a version of its own",
            typed.trim()
        ))
    }

    /// Parses what [`Display`](fmt::Display) has written, and nothing else.
    pub fn from_stored(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() <= MAX_VERSION_BYTES)?;
        semver::Version::parse(text).ok().map(Self)
    }

    /// Compares two versions without their build metadata.
    pub fn is_older_than(&self, other: &Self) -> bool {
        self.precedence() < other.precedence()
    }

    fn precedence(&self) -> Precedence {
        let semver::Version { major, minor, patch, pre, .. } = &self.0;
        let runs = pre.split(['.', '-']).flat_map(|identifier| {
            identifier.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit())
        });
        Precedence {
            has_order: major.to_string().len() < HASH_DIGITS,
            numbers: [*major, *minor, *patch],
            is_release: pre.is_empty(),
            pre_release: runs.map(PreReleasePart::new).collect(),
        }
    }
}

impl PreReleasePart {
    fn new(run: &[u8]) -> Self {
        if !run.iter().all(u8::is_ascii_digit) {
            return Self::Word(run.to_ascii_lowercase());
        }
        let digits = Vec::from_iter(run.iter().copied().skip_while(|digit| *digit == b'0'));
        Self::Number { len: digits.len(), digits }
    }
}

/// Returns why the order of `version` is not the one that its author expects, and what to write.
fn find_wrong_order(version: &semver::Version, major_digits: usize) -> Option<&'static str> {
    let words = Vec::from_iter(version.pre.split(['.', '-']));
    let is_number = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit());
    let is_hex = |word: &str| word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_described = |[commits, hash]: &[&str; 2]| {
        let digits = hash.strip_prefix('g');
        is_number(commits) && digits.is_some_and(|digits| digits.len() >= 4 && is_hex(digits))
    };
    // A long number can be a date, and a word without digits is no hash in practice.
    let is_hash = |word: &&str| {
        let digits = word.strip_prefix('g').unwrap_or(word);
        let has_digit = digits.bytes().any(|byte| byte.is_ascii_digit());
        digits.len() >= HASH_DIGITS && is_hex(digits) && has_digit && !is_number(word)
    };

    if major_digits >= HASH_DIGITS {
        Some(
            "such a long number can be a hash, which has no order: write a hash after a version, \
             as in 1.2.0+abc1234, and a date with dots, as in 2027.1.9",
        )
    } else if words.array_windows().any(is_described) || words.last() == Some(&"dirty") {
        Some(
            "the output of `git describe` would count as older than its tag: use the version of \
             your package, or write 5 commits after 1.2.0 as 1.2.1-dev.5+gabc1234",
        )
    } else if words.iter().any(is_hash) {
        Some("a hash has no order: write it after \"+\", as in 1.2.0+abc1234")
    } else if version.pre.starts_with(|first: char| first.is_ascii_digit()) {
        Some(
            "\"-\" begins a pre-release, which is older than the version before it: write a date \
             with dots, as in 2027.1.9, and a pre-release with a word, as in 1.2.0-rc.1",
        )
    } else {
        None
    }
}

impl Ord for ApplicationVersion {
    fn cmp(&self, other: &Self) -> Ordering {
        self.precedence().cmp(&other.precedence()).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for ApplicationVersion {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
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
            ("20270109", "2027.1.9"),
            ("2027.1.9-2", "begins a pre-release"),
            ("1.2.0-g4815162", "a hash has no order"),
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

    /// VER-1. The list includes the example of the specification of semantic versions.
    #[test]
    fn ordinary_versions_are_accepted_and_in_their_order() {
        let ascending = [
            "0.9",
            "1.0.0-alpha",
            "1.0.0-alpha.1",
            "1.0.0-alpha.beta",
            "1.0.0-b9",
            "1.0.0-beta",
            "1.0.0-beta.2",
            "1.0.0-beta-9",
            "1.0.0-beta.11",
            "1.0.0-nightly.2027-01-09",
            "1.0.0-nightly.20270110",
            "1.0.0-nightly.99999999999999999999999",
            "1.0.0-rc.1",
            "1.0.0-rc02",
            "1.0.0-RC9",
            "1.0.0-rc10",
            "1.0.0+f00ba47-dirty",
            "1.0.1-dev.9+gabc1234",
            "1.0.1-dev.10+g4815162",
            "1.20270109",
            "2027.01.09",
            "2027.1.10",
            "999999",
        ]
        .map(|typed| parse(typed).unwrap());
        for (a, one) in ascending.iter().enumerate() {
            for (b, other) in ascending.iter().enumerate() {
                assert_eq!((one.is_older_than(other), one.cmp(other)), (a < b, a.cmp(&b)), "{one}");
            }
        }
    }

    /// VER-1. A client of the previous release can also wait for such a version.
    #[test]
    fn stored_versions_that_are_refused_today_keep_an_order() {
        let stored = |text: &str| ApplicationVersion::from_stored(text.as_bytes()).unwrap();
        for (older, newer) in [
            ("4815162.0.0", "0.0.1"),
            ("20270109.0.0", "20270110.0.0"),
            ("2027.0.0-1-9", "2027.0.0-1-10"),
            ("1.2.0-9-gfff1234", "1.2.0-10-gabc1234"),
        ] {
            assert!(stored(older).is_older_than(&stored(newer)), "{older}");
            assert!(!stored(older).is_older_than(&stored(older)), "{older}");
        }
    }
}
