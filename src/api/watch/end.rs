//! The reasons why a watcher ends.

use std::fmt;

use super::{ListAndWatch, Watch};
use crate::base::ids::Revision;
use crate::error::{Error, ErrorKind};

/// The reason why a watcher has ended. The watcher returns it as its last item.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// use quorate::watch::WatchEnd;
///
/// let old = store.put("color", "green").wait()?.header.revision;
/// let new = store.put("color", "blue").wait()?.header.revision;
/// store.compact(new).wait()?;
///
/// let mut watcher = store.watch("color").from_revision(old).start()?;
/// let Some(Err(WatchEnd::Compacted(compacted))) = watcher.next().wait() else {
///     panic!("the first revision of the watcher is compacted");
/// };
///
/// // The listing has the current state, and a watcher for the later changes.
/// let mut listing = compacted.relist().wait()?;
/// assert_eq!(listing.kvs[0].value(), b"blue");
/// store.put("color", "red").wait()?;
/// assert_eq!(listing.watcher.next().wait().unwrap()?.events()[0].kv().value(), b"red");
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum WatchEnd {
    /// The watcher was cancelled with its [`WatchCanceller`](crate::watch::WatchCanceller).
    Cancelled,
    /// The next revision that the watcher needs is compacted, because the watcher was too slow.
    ///
    /// A watcher that starts at a compacted revision ends in the same way. Some events can no
    /// longer be delivered. [`WatchCompacted::relist`] reads the current state and continues from
    /// there.
    Compacted(WatchCompacted),
    /// The member has had no Raft leader for three election timeouts.
    ///
    /// Only a watcher that [requires a Raft leader](crate::watch::Watch::require_leader) ends for
    /// this reason.
    NoLeader,
    /// The node was closed.
    Closed,
    /// The node has halted because of this error.
    Halted(Error),
    /// The watcher has failed with this error:
    ///
    /// - The member has refused the watcher of a client, for example because it lacks the access.
    /// - The members [refuse](ErrorKind::Refused) the client itself.
    /// - The value of an event is corrupt on the disk, and no other member has supplied it.
    /// - The state of the node has [diverged](crate::CheckStatus::divergence_alarm), so the last
    ///   events may have been wrong.
    Failed(Error),
}

/// Describes the compaction that ended a watcher, and offers a way to continue.
#[derive(Clone, Debug)]
pub struct WatchCompacted {
    /// The next revision that the watcher would have delivered.
    pub(super) needed: Revision,
    pub(super) revision: Revision,
    /// The range and the options of the watcher, for `relist`.
    pub(super) watch: Box<Watch>,
}

impl WatchCompacted {
    /// Returns the compacted revision, which is the oldest one that is still available.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Reads the current state of the range, and starts a new watcher for all later changes.
    ///
    /// No change after that state is missed or delivered twice, however long the call takes. The
    /// new watcher has the options of the old one, but not its ID.
    ///
    /// By default this read needs a Raft leader. A
    /// [`serializable`](crate::kv::Get::serializable) read does not, and its result is never
    /// older than what the watcher has delivered.
    pub fn relist(&self) -> ListAndWatch {
        Watch::clone(&self.watch).list()
    }
}

impl fmt::Display for WatchEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cancelled => f.write_str("the watcher was cancelled"),
            Self::Compacted(compacted) => {
                let WatchCompacted { needed, revision, .. } = compacted;
                write!(f, "revision {needed} is compacted (oldest available revision: {revision})")
            }
            Self::NoLeader => f.write_str("the member has had no Raft leader for too long"),
            Self::Closed => f.write_str("the node was closed or dropped"),
            Self::Halted(error) | Self::Failed(error) => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for WatchEnd {}

impl From<WatchEnd> for Error {
    fn from(end: WatchEnd) -> Self {
        let text = end.to_string();
        match end {
            WatchEnd::Cancelled => Self::new(ErrorKind::Closed, text),
            WatchEnd::Compacted(compacted) => {
                Self::new(ErrorKind::Compacted(compacted.revision), text)
            }
            WatchEnd::NoLeader => Self::new(ErrorKind::Unavailable, text),
            WatchEnd::Closed => Self::new(ErrorKind::Closed, text),
            WatchEnd::Halted(error) | WatchEnd::Failed(error) => error,
        }
    }
}
