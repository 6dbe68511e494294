//! The cluster format: one number that selects all encodings.
//!
//! | data | its format | module |
//! |---|---|---|
//! | the state, snapshots, backups | set by the last applied upgrade | `state_snapshot.rs` |
//! | identity, segments, history files | the format of the newest snapshot | `file_header.rs` |
//! | commands | the format of the proposer's state | `command/codec.rs` |
//! | envelopes | the newest format that the sender knows to be in use | `envelope.rs` |
//! | client frames | the cluster's format, or an older client's newest one | `frame.rs` |
//!
//! A release of this library runs a cluster in any format up to its own, so a directory of any age
//! opens without a conversion. Its cluster then raises the format one step at a time.
//!
//! Nodes tell each other their supported formats in *handshakes*, so the encoding of handshakes
//! never changes. The handshakes are hellos, probes and their answers, the command `Announce`, and
//! the first frame from each end of a link. The offset of the format number in the header of a
//! file, an envelope or a command never changes either.
//!
//! To add a format, raise `Format::NEWEST`, and store the new fixtures beside the old ones. A new
//! command or option names its format in `Command::properties`. The callers of `trial.rs` show how
//! to change an existing encoding.

mod rise;
#[cfg(any(test, feature = "internals"))]
pub mod trial;

use std::fmt;

use bytes::BufMut;

pub use self::rise::FormatRise;
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed};
use crate::error::{Error, ErrorKind, Result};

/// The version of everything that a cluster stores and sends. The first format is 1.
///
/// All members use the same format. It rises when all of them have served for an hour with a
/// release of a newer format, and never decreases.
/// [`Node::raise_format`](crate::Node::raise_format) raises it sooner, and
/// [`Config::max_format`](crate::Config::max_format) holds it back.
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

    /// Format 2, in which a job keeps its start time, and workers offer their slots.
    pub(crate) const SECOND: Self = Self(2);

    /// The format of this release. Format 3 changes limits of workers and clients, and lets the
    /// watchers of a client share a page.
    const NEWEST: Self = Self(3);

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
/// assert_eq!(supported.to_string(), "formats 1 to 3");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct FormatRange {
    oldest: Format,
    newest: Format,
}

impl FormatRange {
    /// The formats of this release: its own, and all earlier ones.
    pub const SUPPORTED: Self = Self::of_release(Format::NEWEST);

    /// The formats that this release can decode. Test builds include the extra format of
    /// `trial.rs`.
    pub(crate) const READABLE: Self = {
        let newest = Format::NEWEST;
        #[cfg(any(test, feature = "internals"))]
        let newest = trial::after(newest);
        Self::of_release(newest)
    };

    /// Returns the formats of a release. No release drops a format, because users store data in it.
    pub(crate) const fn of_release(newest: Format) -> Self {
        Self { oldest: Format::FIRST, newest }
    }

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
        let text = format!("{subject} has format {number}, but this release supports {self}");
        Error::new(ErrorKind::UnsupportedFormat, format!("{text}: use a newer release of quorate"))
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
        let text = range(1, 3).check(Format(4), "x").unwrap_err().to_string();
        assert!(text.starts_with("x has format 4, but this release supports formats 1 to 3"));
        assert!(text.contains("use a newer release"));
        assert!(Format::readable(0, "x").unwrap_err().is_corrupt());
        assert!(Format::readable(257, "x").unwrap_err().is_unsupported_format());
    }
}
