//! Identifier types. They are distinct, so a revision cannot be passed as an index.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

/// The exclusive upper bound for a counter that is read from a file, such as an index or revision.
///
/// No cluster counts this far. A file with a higher counter is rejected as corrupt, so incrementing
/// an accepted counter never overflows.
pub(crate) const COUNTER_LIMIT: u64 = 1 << 62;

/// Defines an identifier type that wraps a `u64`, and is printed with the trait `$format`.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        id! {
            $(#[$doc])*
            #[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
            #[cfg_attr(feature = "serde", serde(transparent))]
            $name, Display
        }

        impl FromStr for $name {
            type Err = ParseIntError;

            fn from_str(text: &str) -> Result<Self, ParseIntError> {
                text.parse().map(Self)
            }
        }
    };
    ($(#[$doc:meta])* $name:ident in hexadecimal) => {
        id! {
            $(#[$doc])*
            ///
            /// It is printed and parsed in hexadecimal, as in keys and by `etcdctl`. It is
            /// serialized as this text too, because many programs round large JSON numbers.
            $name, LowerHex
        }

        impl FromStr for $name {
            type Err = ParseIntError;

            fn from_str(text: &str) -> Result<Self, ParseIntError> {
                u64::from_str_radix(text, 16).map(Self)
            }
        }

        #[cfg(feature = "serde")]
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        #[cfg(feature = "serde")]
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                <String as serde::Deserialize>::deserialize(input)?
                    .parse()
                    .map_err(serde::de::Error::custom)
            }
        }
    };
    ($(#[$doc:meta])* $name:ident, $format:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        impl $name {
            /// Creates an identifier from a plain number.
            pub const fn new(value: u64) -> Self {
                Self(value)
            }

            /// Returns the plain number.
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::$format::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }
    };
}

id! {
    /// The id of a cluster member, which is never 0.
    ///
    /// It is random, and no id is used twice. A replica that has lost its data gets a new one.
    NodeId in hexadecimal
}
id! {
    /// The id of a cluster. The id never changes.
    ///
    /// The bootstrap node chooses it at random. A node that has not discovered its cluster yet
    /// reports 0.
    ClusterId in hexadecimal
}
id! {
    /// A Raft term. It increases with every election and is 0 before the first one.
    Term
}
id! {
    /// A position in the replicated log.
    ///
    /// The initial state of a cluster has index 1, so its first log entry has index 2.
    Index
}
id! {
    /// A revision of the store. It starts at 1 and increases by one with every change.
    ///
    /// All changes of one transaction have the same revision.
    Revision
}
id! {
    /// The id of a lease. 0 means "no lease".
    LeaseId in hexadecimal
}
id! {
    /// The id of a watcher within a [`WatchSet`](crate::watch::WatchSet).
    WatchId
}
id! {
    /// A random number that identifies the data directory of a member.
    Incarnation
}

#[cfg(feature = "metrics")]
impl ClusterId {
    /// Returns false for the id that a node or a client has before it finds its cluster.
    pub(crate) fn is_known(self) -> bool {
        self != Self::default()
    }
}

/// Converts a revision, such as a fencing token, for a `bigint` of SQL.
///
/// The result is exact for every revision of a store, because those stay below 2<sup>62</sup>. Only
/// [`Revision::new`] can create a number above `i64::MAX`, which becomes `i64::MAX`.
///
/// ```
/// assert_eq!(i64::from(quorate::Revision::new(7)), 7);
/// assert_eq!(i64::from(quorate::Revision::new(u64::MAX)), i64::MAX);
/// ```
impl From<Revision> for i64 {
    fn from(revision: Revision) -> Self {
        Self::try_from(revision.0).unwrap_or(Self::MAX)
    }
}

/// Identifies one opening of a data directory.
///
/// If the directory is reset to an older copy, for example from a machine image, `count` repeats an
/// earlier value. `random` then differs, which reveals the reset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootId {
    /// How many times the directory has been opened.
    pub count: u32,
    pub random: u32,
}

impl BootId {
    /// Unpacks the number that [`get`](Self::get) returns. The low 32 bits are `count`.
    pub const fn new(packed: u64) -> Self {
        let [a, b, c, d, e, f, g, h] = packed.to_le_bytes();
        Self { count: u32::from_le_bytes([a, b, c, d]), random: u32::from_le_bytes([e, f, g, h]) }
    }

    pub fn get(self) -> u64 {
        u64::from(self.random) << 32 | u64::from(self.count)
    }

    /// Returns whether this id proves that the directory was reset to an older copy.
    ///
    /// `earlier` is an id that the same directory has reported before this one.
    pub fn contradicts(self, earlier: Self) -> bool {
        self.count <= earlier.count && self != earlier
    }
}

impl fmt::Display for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.count, f)
    }
}

impl Index {
    /// Returns the next position.
    ///
    /// # Panics
    ///
    /// Panics if the index is `u64::MAX`. No log reaches this index, and a node rejects messages
    /// and files that come near it.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("log indexes are far below u64::MAX"))
    }
}

impl Revision {
    /// Returns the next revision.
    ///
    /// Saturates at `u64::MAX`. No store reaches that value, so it works as a bound that lies after
    /// all revisions.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}
