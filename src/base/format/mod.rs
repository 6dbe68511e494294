//! The cluster format: one number that selects all encodings.
//!
//! | data | its format | module |
//! |---|---|---|
//! | the state, snapshots, backups | set by the last applied upgrade | `state_snapshot.rs` |
//! | identity, segments, history files | the format of the newest snapshot | `file_header.rs` |
//! | commands | the format of the proposer's state | `command.rs` |
//! | envelopes | the newest format that the sender knows to be in use | `envelope.rs` |
//! | client frames | the cluster's format, or an older client's newest one | `frame.rs` |
//!
//! A release of this library can run a cluster in the release's own format or in the previous
//! format. It reads the files and the commands of all formats up to its own, so nothing has to be
//! converted before an upgrade.
//!
//! Nodes tell each other their supported formats in *handshakes*, so the encoding of handshakes
//! never changes. The handshakes are hellos, probes and their answers, the command `Announce`, and
//! the first frame from each end of a link. The offset of the format number in the header of a
//! file, an envelope or a command never changes either.
//!
//! To add a format, extend [`FormatRange::SUPPORTED`], choose each changed encoding by the format
//! (the callers of `trial.rs` show how), and store the new fixtures beside the old ones.

#[cfg(any(test, feature = "internals"))]
pub mod trial;

use std::fmt;

use bytes::BufMut;

use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed};
use crate::error::{Error, ErrorKind, Result};

/// The version of everything that a cluster stores and sends. The first format is 1.
///
/// All members use the same format. It rises by one when all of them support the next format, and
/// never decreases. [`Config::max_format`](crate::Config::max_format) holds it back.
///
/// ```no_run
/// # fn example(node: quorate::Node) {
/// let format = node.status().format;
/// if format < quorate::FormatRange::SUPPORTED.newest() {
///     println!("the cluster has format {format}, so the previous release can still start");
/// }
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Format(u8);

impl Format {
    /// Format 1.
    pub const FIRST: Self = Self(1);

    /// Returns the format with this number, or `None` for 0.
    pub const fn new(number: u8) -> Option<Self> {
        if number == 0 { None } else { Some(Self(number)) }
    }

    /// Returns the number of the format.
    pub const fn get(self) -> u8 {
        self.0
    }

    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Converts the format `number` from a header. Fails if this release cannot read that format.
    ///
    /// `subject` names the data in the error message.
    pub(crate) fn readable(number: u32, subject: impl fmt::Display) -> Result<Self> {
        match u8::try_from(number).map(Self::new) {
            Ok(Some(format)) if FormatRange::READABLE.contains(format) => Ok(format),
            Ok(None) => Err(Error::corrupt(format!("{subject} is corrupt: it has format 0"))),
            _ => Err(FormatRange::SUPPORTED.refusal(number, subject)),
        }
    }
}

impl Default for Format {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The consecutive [formats](Format) in which a program can take part in a cluster.
///
/// ```
/// use quorate::{Format, FormatRange};
///
/// let supported = FormatRange::SUPPORTED;
/// assert!(supported.contains(Format::FIRST));
/// assert_eq!(supported.to_string(), "format 1");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct FormatRange {
    oldest: Format,
    newest: Format,
}

impl FormatRange {
    /// The formats of this release: its own, and the one before if there is one.
    pub const SUPPORTED: Self = Self { oldest: Format::FIRST, newest: Format::FIRST };

    /// The formats that this release can decode. Test builds include the extra format of
    /// `trial.rs`.
    pub(crate) const READABLE: Self = {
        let newest = Self::SUPPORTED.newest;
        #[cfg(any(test, feature = "internals"))]
        let newest = trial::after(newest);
        Self { oldest: Format::FIRST, newest }
    };

    /// Returns the formats from `oldest` to `newest`, or `None` if `newest` is the older one.
    pub fn new(oldest: Format, newest: Format) -> Option<Self> {
        (oldest <= newest).then_some(Self { oldest, newest })
    }

    /// Returns the first format of the range.
    pub const fn oldest(self) -> Format {
        self.oldest
    }

    /// Returns the last format of the range.
    pub const fn newest(self) -> Format {
        self.newest
    }

    /// Returns whether the range has this format.
    pub fn contains(self, format: Format) -> bool {
        (self.oldest..=self.newest).contains(&format)
    }

    /// Returns the formats that are in both ranges, or `None` if the ranges have none in common.
    pub fn intersection(self, other: Self) -> Option<Self> {
        Self::new(self.oldest.max(other.oldest), self.newest.min(other.newest))
    }

    /// Returns the range without the formats after `max`. The oldest format always stays in the
    /// range.
    pub(crate) fn up_to(self, max: u8) -> Self {
        Self { newest: Format(max).clamp(self.oldest, self.newest), ..self }
    }

    /// Fails unless this range contains `format`. `subject` names the data in the error message.
    pub(crate) fn check(self, format: Format, subject: impl fmt::Display) -> Result<()> {
        if self.contains(format) { Ok(()) } else { Err(self.refusal(format.0.into(), subject)) }
    }

    /// Returns the error for a `subject` whose format is outside this range.
    fn refusal(self, number: u32, subject: impl fmt::Display) -> Error {
        let remedy = if number > self.newest.0.into() {
            "use a newer release of quorate"
        } else {
            "upgrade one release of quorate at a time, and let the format rise after each"
        };
        let text = format!("{subject} has format {number}, but this release supports {self}");
        Error::new(ErrorKind::UnsupportedFormat, format!("{text}: {remedy}"))
    }
}

impl fmt::Display for FormatRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest {
            write!(f, "format {oldest}")
        } else {
            write!(f, "formats {oldest} to {newest}")
        }
    }
}

impl Encode for Format {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        out.buffer().put_u8(self.0);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        Self::new(reader.u8(what)?).ok_or(Malformed { what })
    }
}

impl Encode for FormatRange {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        (self.oldest, self.newest).encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let (oldest, newest) = Encode::decode_from(reader, what)?;
        Self::new(oldest, newest).ok_or(Malformed { what })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(oldest: u8, newest: u8) -> FormatRange {
        FormatRange::new(Format(oldest), Format(newest)).unwrap()
    }

    #[test]
    fn a_limit_leaves_at_least_the_oldest_format() {
        let limited = [1, 2, 3, 4].map(|max| range(2, 3).up_to(max));
        assert_eq!(limited, [range(2, 2), range(2, 2), range(2, 3), range(2, 3)]);
    }

    #[test]
    fn a_refusal_names_the_format_the_range_and_the_remedy() {
        let text = |number| range(2, 3).check(Format(number), "x").unwrap_err().to_string();
        assert!(text(4).starts_with("x has format 4, but this release supports formats 2 to 3"));
        assert!(text(4).contains("use a newer release") && text(1).contains("one release"));
        assert!(Format::readable(0, "x").unwrap_err().is_corrupt());
        assert!(Format::readable(257, "x").unwrap_err().is_unsupported_format());
    }
}
