//! A sick member, which runs but is slow or loses messages, is never worse than a dead one.
//!
//! These scenarios check progress, with the default timers. Each test runs a list of cases, and
//! prints a table with a line for each. Two variables help to examine a case:
//!
//! - `QUORATE_TEST_CASE` selects all cases whose names contain its text, at any effort.
//! - `QUORATE_TEST_SHOW=log` prints the log events, and `trace` adds the simulator's events.

mod callers;
mod first_format;
mod healthy;
mod roles;
mod slow_disks;
mod sweep;
mod table;
mod testbed;

use std::fmt;
use std::time::Duration;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The time that a cluster has to adapt to a sickness.
const GRACE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Sickness {
    /// Each sync takes this long.
    SlowSyncs(Duration),
    /// All links of the member have this additional delay, in each direction.
    Delay(Duration),
    /// All links of the member lose envelopes at random, in each direction.
    Loss { percent: u32 },
    /// All links of the member lose the envelopes above a size.
    LargeLoss { max_bytes: usize },
    /// The link to one member with this role is cut.
    Cut(Role, Direction),
}

impl Sickness {
    /// Returns the size of the callers' largest values, with which they meet this sickness.
    fn value_bytes(self) -> usize {
        match self {
            Self::LargeLoss { max_bytes } => max_bytes + max_bytes / 4,
            _ => callers::SMALL_VALUE_BYTES,
        }
    }
}

impl fmt::Display for Sickness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SlowSyncs(time) => write!(f, "sync={}ms", time.as_millis()),
            Self::Delay(time) => write!(f, "delay={}ms", time.as_millis()),
            Self::Loss { percent } => write!(f, "loss={percent}%"),
            Self::LargeLoss { max_bytes } => write!(f, "mtu={max_bytes}"),
            Self::Cut(peer, Direction::Outgoing) => write!(f, "cut=to-{peer}"),
            Self::Cut(peer, Direction::Incoming) => write!(f, "cut=from-{peer}"),
            Self::Cut(peer, Direction::Both) => write!(f, "cut=with-{peer}"),
        }
    }
}

/// The direction of a cut, as the sick member sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Outgoing,
    Incoming,
    Both,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Leader,
    Follower,
    Standby,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Standby => "standby",
        })
    }
}

/// Whether a member has a higher `voter_priority` than the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Equal,
    Preferred,
}

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Equal => "equal",
            Self::Preferred => "preferred",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Busy,
    Idle,
}

impl fmt::Display for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Busy => "busy",
            Self::Idle => "idle",
        })
    }
}
