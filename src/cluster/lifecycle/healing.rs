//! What becomes of a node that cannot use its data.
//!
//! Such a node *heals*: it searches for its cluster like an empty node, and continues as a new
//! member. It halts instead if a fault recurs, or if its data may be the only copy of some writes.

use std::fmt;
use std::time::Duration;

use super::Stage;
use crate::base::entry::LogPosition;
use crate::base::ids::ClusterId;
use crate::base::members::MemberState;
use crate::base::time::Instant;
use crate::cluster::io::Output;
use crate::cluster::members::{OldFiles, ReplicaEnd};
use crate::cluster::replication::{Context, ServingState};
use crate::error::{Error, ErrorKind};

/// How long a node must run after healing from a fault before it may heal from another fault.
const HEALING_PAUSE: Duration = Duration::from_secs(3_600);

/// What a node has found in its data directory.
#[derive(Debug, Default)]
pub struct DirectoryState {
    /// Why the node must search. `None` if the node can use its data.
    pub cause: Option<SearchCause>,
    /// Whether the node has healed from a fault, and has not run for an hour since then.
    pub has_healed: bool,
    /// Whether the directory is a copy of a member that has run elsewhere at the same time.
    pub is_copy: bool,
    /// The number of corrupt snapshots.
    pub corruptions: u64,
}

/// The reason why a node needs a new id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchCause {
    Empty,
    /// The data directory is corrupt. Contains the text of the storage error.
    Corrupt(String),
    /// The directory of `setting` has no data, but the node's other directory has. `error` is the
    /// text of the storage error.
    MissingFiles {
        setting: &'static str,
        error: String,
    },
    Outdated,
    /// A copy of the data directory has taken over the member while this node was running.
    Superseded,
    /// The data directory was deleted or replaced while this node was running.
    DirectoryLost,
    Diverged,
    Removed,
    /// The node's cluster never opened, and the node leaves it, usually for another cluster.
    Unopened,
}

impl fmt::Display for SearchCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("its data directory is empty"),
            Self::Corrupt(error) => write!(f, "its data directory is corrupt ({error})"),
            Self::MissingFiles { setting, error } => {
                write!(f, "the files of its {setting} are missing ({error})")
            }
            Self::Outdated | Self::Superseded => f.write_str("its data directory is an old copy"),
            Self::DirectoryLost => f.write_str("its data directory was deleted or replaced"),
            Self::Diverged => f.write_str("its state differs from the state of a majority"),
            Self::Removed => f.write_str("its member was removed while it was away"),
            Self::Unopened => f.write_str("its own cluster has never opened"),
        }
    }
}

impl SearchCause {
    /// Returns what an operator should try before giving up the data, if it may be intact.
    pub fn first_advice(&self) -> Option<String> {
        let Self::MissingFiles { setting, .. } = self else { return None };
        Some(format!(
            "check {setting} first: if it has changed, or its disk is not mounted, stop this node, \
             and correct that or move the files there"
        ))
    }

    /// Returns `text`, after the [first advice](Self::first_advice) if there is one.
    pub(super) fn after_advice(&self, text: &str) -> String {
        self.first_advice()
            .map_or_else(|| text.to_owned(), |advice| format!("{advice}; otherwise {text}"))
    }

    /// Returns the error kind with which the node halts if it may not heal.
    ///
    /// Returns `None` if the cause is not a fault.
    fn fault(&self) -> Option<ErrorKind> {
        match self {
            Self::Corrupt(_) | Self::MissingFiles { .. } | Self::Diverged => {
                Some(ErrorKind::Corrupt)
            }
            Self::Outdated | Self::Superseded => Some(ErrorKind::DataLost),
            Self::Empty | Self::DirectoryLost | Self::Removed | Self::Unopened => None,
        }
    }
}

/// The data directory of a node that is not a member.
#[derive(Clone, Debug)]
pub(super) struct UnusedDirectory {
    pub cause: SearchCause,
    /// What happens to its files when the node becomes a member.
    pub old_files: OldFiles,
}

impl UnusedDirectory {
    /// Describes the directory when the node leaves `stage`. `cluster` is the cluster of its data.
    pub(super) fn new(cause: SearchCause, stage: &Stage, cluster: ClusterId) -> Self {
        let is_fault = cause.fault().is_some();
        let old_files = match stage {
            _ if is_fault || stage.has_state() => OldFiles::SetAside { cluster, is_fault },
            Stage::Member(_) => OldFiles::Discard,
            _ => OldFiles::None,
        };
        Self { cause, old_files }
    }
}

/// The healings of this node. See the module documentation.
#[derive(Debug, Default)]
pub(super) struct Healing {
    /// When the node last healed from a fault. If the node starts on a directory that is marked as
    /// recently healed, this is the start time.
    pub healed_at: Option<Instant>,
    /// How often the node has healed in this boot.
    pub count: u64,
    /// Whether the disk has yet to record that the directory is an old copy, or has diverged.
    pub is_marking: bool,
}

impl Healing {
    /// Converts the reason why the replica ended into a `SearchCause`, or an error that halts the
    /// node.
    ///
    /// If the directory is an old copy, or its log or its state has diverged, this also marks it on
    /// disk, so that a restart does not hide the problem.
    pub(super) fn on_replica_ended(
        &mut self,
        serving: &mut ServingState,
        end: ReplicaEnd,
    ) -> Result<SearchCause, Error> {
        let id = serving.cx.identity.node;
        let (cause, mark) = match end {
            ReplicaEnd::Unsupported(error) => return Err(error),
            ReplicaEnd::Corrupt(reason) => return Ok(SearchCause::Corrupt(reason)),
            ReplicaEnd::DirectoryLost => return Ok(SearchCause::DirectoryLost),
            ReplicaEnd::Forked(LogPosition { index, term }) => {
                self.is_marking = true;
                serving.cx.push(Output::MarkForked(id));
                return Err(forked_error(format_args!(
                    "entry {index} of term {term} contradicts the committed entries of this member"
                )));
            }
            ReplicaEnd::Diverged => (SearchCause::Diverged, Output::MarkDiverged(id)),
            ReplicaEnd::Outdated if serving.cx.is_announced => {
                (SearchCause::Superseded, Output::MarkOutdated(id))
            }
            ReplicaEnd::Outdated => (SearchCause::Outdated, Output::MarkOutdated(id)),
            // The local state lists this member as the only voter, but a cluster never removes its
            // only voter. So this directory must be an old copy, and the member may have accepted
            // writes into that copy.
            ReplicaEnd::Removed { may_return: true } if serving.is_only_voter() => {
                (SearchCause::Outdated, Output::MarkOutdated(id))
            }
            ReplicaEnd::Removed { may_return: true } if !serving.cx.is_closing => {
                return Ok(SearchCause::Removed);
            }
            ReplicaEnd::Removed { .. } => {
                let text =
                    format!("member {id} was removed from the cluster: delete its data directory");
                return Err(Error::new(ErrorKind::Removed, text));
            }
        };
        // Make the node use its configured address again. The address in the member list may belong
        // to a node that runs another copy of the directory.
        serving.cx.is_announced = false;
        self.is_marking = true;
        serving.cx.push(mark);
        Ok(cause)
    }

    /// Returns the next stage for a node that cannot use its directory.
    ///
    /// The node normally searches for its cluster. It halts if an operator must decide what to do.
    pub(super) fn next_stage(&self, serving: &ServingState, directory: UnusedDirectory) -> Stage {
        let cause = &directory.cause;
        if *cause == SearchCause::Diverged {
            serving.watch_hub.set_diverged(true);
        }
        let objection = match self.healed_at {
            _ if serving.is_only_voter() => Some(
                "as the only voter, it may have accepted writes that no other member has: move the \
                 directory away, and keep it",
            ),
            Some(_) => Some(
                "it has already healed within the last hour: find the cause, then move its files \
                 away",
            ),
            None => None,
        };
        if let Some((objection, kind)) = objection.zip(cause.fault()) {
            let text =
                cause.after_advice(&format!("this node does not heal: {cause}, and {objection}"));
            return Stage::Halted(MemberState::DataLost, Error::new(kind, text));
        }
        if *cause != SearchCause::Empty {
            let reason = cause.to_string();
            serving.cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, reason, "this node cannot use its data: healing");
            });
        }
        Stage::Searching(directory)
    }

    /// Forgets the last healing after `HEALING_PAUSE`, so that the node may heal again.
    pub(super) fn forget_if_old(&mut self, cx: &mut Context) {
        if self.healed_at.is_some_and(|at| cx.now.since(at) >= HEALING_PAUSE) {
            self.healed_at = None;
            cx.push(Output::ForgetHealing);
        }
    }
}

/// Returns the error of a member whose committed entries differ from those of its cluster.
pub fn forked_error(evidence: impl fmt::Display) -> Error {
    let text = format!(
        "the logs have diverged ({evidence}), because a copy of the cluster runs or directories \
         were restored from old copies: keep this directory, and follow \"Two histories\" in the \
         guide to recovery"
    );
    Error::new(ErrorKind::DataLost, text)
}
