//! What each kind of command may do, and how it must be treated on its way and in the log.

use super::Command;
use crate::base::format::Format;
use crate::state_machine::queue::{JobChange, JobCommand};
use crate::state_machine::txn::{ExtendedPutCommand, OpCommand};

/// The facts about a command that do not depend on the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandProperties {
    /// The oldest format that has the command with all its options.
    pub format: Format,
    pub sender: AllowedSender,
    pub purpose: CommandPurpose,
    /// Whether the command can enqueue a job, and so must not pass an earlier such command.
    pub may_enqueue: bool,
    /// Whether such a job has an ordering key, so that the order holds for any sizes.
    pub has_ordering_key: bool,
    /// Whether the command can begin, extend or end the hold of a lease, a lock or a job.
    pub changes_hold: bool,
    pub(in crate::state_machine) clock: ClockUse,
    /// Whether the command can change the keys or the history, and so must wait for an unfinished
    /// command. Attributes count too, because an unfinished transaction may have compared them.
    pub(in crate::state_machine) changes_store: bool,
    /// Whether the response can contain data that a dedup window does not keep.
    pub(in crate::state_machine) returns_data: bool,
    /// Whether the command must pass the client's dedup window, if a client sends it.
    pub(in crate::state_machine) uses_client_window: bool,
}

/// The processes that may send a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedSender {
    /// Members and clients.
    Any,
    Member,
    /// Only the Raft leader, which proposes the command directly to its own log.
    Leader,
}

/// What a command is for. This decides which limits and queues it may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandPurpose {
    /// A put, a deletion, an enqueue, or a transaction that writes. The library never sends one
    /// without a wait for its response, so a backend may discard it if its caller has gone.
    Update,
    /// Gives up a lease or a lock, or ends a claim.
    Release,
    /// Renews leases. A repetition is harmless.
    Renewal,
    /// Keeps the leases of a process that has connected again.
    Reconnection,
    /// Requests a change of the members.
    MemberChange,
    Other,
}

/// How a command depends on the lease clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::state_machine) enum ClockUse {
    None,
    /// The command starts a TTL. Before the first tick of a term, the TTL starts at that tick.
    StartsTtl,
    /// The command computes a deadline immediately, so it is postponed until that tick.
    SetsDeadline,
}

impl Command {
    /// Classifies the command.
    pub fn properties(&self) -> CommandProperties {
        let basic = |sender| CommandProperties {
            format: Format::FIRST,
            sender,
            purpose: CommandPurpose::Other,
            may_enqueue: false,
            has_ordering_key: false,
            changes_hold: false,
            clock: ClockUse::None,
            changes_store: false,
            returns_data: false,
            uses_client_window: true,
        };
        let change = CommandProperties { changes_store: true, ..basic(AllowedSender::Any) };
        let update = CommandProperties { purpose: CommandPurpose::Update, ..change };
        match self {
            Self::Put(put) => {
                CommandProperties { format: put.format(), returns_data: put.prev, ..update }
            }
            Self::ExtendedPut(extended) => {
                let ExtendedPutCommand { ttl, scope: _, if_absent: _, put } = &**extended;
                let clock = if *ttl > 0 { ClockUse::StartsTtl } else { ClockUse::None };
                CommandProperties { format: put.format(), clock, returns_data: put.prev, ..update }
            }
            Self::Delete(delete) => CommandProperties { returns_data: delete.prev, ..update },
            Self::Txn(txn) => {
                let ends_claim = |op: &_| matches!(op, OpCommand::Job(job) if job.ends_claim());
                let purpose =
                    if txn.released_lease().is_some() || txn.success.iter().any(ends_claim) {
                        CommandPurpose::Release
                    } else if txn.is_read_only() {
                        CommandPurpose::Other
                    } else {
                        CommandPurpose::Update
                    };
                // The entry of a wait queue begins with the put of a key with a lease.
                let first = txn.success.first();
                let enters = matches!(first, Some(OpCommand::Put(put)) if put.lease.get() != 0);
                let changes_jobs = txn.has_job(|_| true);
                CommandProperties {
                    format: txn.format(),
                    purpose,
                    may_enqueue: changes_jobs,
                    has_ordering_key: changes_jobs && txn.has_job(JobCommand::has_ordering_key),
                    changes_hold: enters || purpose == CommandPurpose::Release,
                    clock: if changes_jobs { ClockUse::SetsDeadline } else { ClockUse::None },
                    returns_data: !txn.success.iter().chain(&txn.failure).all(OpCommand::is_plain),
                    ..change
                }
            }
            Self::Job(job) => CommandProperties {
                format: job.format(),
                may_enqueue: job.new_job().is_some(),
                has_ordering_key: job.has_ordering_key(),
                changes_hold: job.ends_claim() || matches!(job.change, JobChange::Extend { .. }),
                purpose: match job.new_job() {
                    Some(_) => CommandPurpose::Update,
                    None if job.ends_claim() => CommandPurpose::Release,
                    None => CommandPurpose::Other,
                },
                clock: ClockUse::SetsDeadline,
                ..change
            },
            Self::Claim(claim) => CommandProperties {
                format: claim.format(),
                // Offers count too, because the commands of a worker must keep their order.
                purpose: match (&claim.acks[..], &claim.offer) {
                    ([], None) => CommandPurpose::Other,
                    _ => CommandPurpose::Release,
                },
                changes_hold: true,
                clock: ClockUse::SetsDeadline,
                returns_data: true,
                uses_client_window: !claim.is_standing,
                ..change
            },
            Self::Compact { .. } | Self::SetAttributes(_) => change,
            Self::Revoke { .. } => {
                CommandProperties { purpose: CommandPurpose::Release, changes_hold: true, ..change }
            }
            Self::Grant { .. } => CommandProperties {
                clock: ClockUse::StartsTtl,
                changes_hold: true,
                ..basic(AllowedSender::Any)
            },
            Self::Renew { .. } => CommandProperties {
                purpose: CommandPurpose::Renewal,
                clock: ClockUse::StartsTtl,
                // It must succeed even if the window is full or the origin was evicted.
                uses_client_window: false,
                ..basic(AllowedSender::Any)
            },
            Self::ChangeMembers(_) => CommandProperties {
                purpose: CommandPurpose::MemberChange,
                ..basic(AllowedSender::Member)
            },
            Self::ProcessGone { .. } => {
                CommandProperties { clock: ClockUse::SetsDeadline, ..basic(AllowedSender::Member) }
            }
            Self::ProcessConnected { .. } => CommandProperties {
                purpose: CommandPurpose::Reconnection,
                ..basic(AllowedSender::Member)
            },
            Self::Announce(_) | Self::RaiseFormat { .. } | Self::OpenOrigin { .. } => {
                basic(AllowedSender::Member)
            }
            Self::OpenChosenOrigin { .. } => {
                CommandProperties { format: Format::SECOND, ..basic(AllowedSender::Member) }
            }
            Self::WallTime { .. } => {
                CommandProperties { format: Format::SECOND, ..basic(AllowedSender::Leader) }
            }
            Self::Tick { .. }
            | Self::Continue
            | Self::CheckState
            | Self::Padding { .. }
            | Self::FinishChange { .. } => basic(AllowedSender::Leader),
        }
    }
}

impl CommandProperties {
    /// Returns whether the command can start a TTL, a delay or another timer on the lease clock.
    ///
    /// Before such a command, the leader advances the lease clock to the current time with a tick.
    pub fn reads_clock(self) -> bool {
        self.clock != ClockUse::None
    }

    /// Returns whether the command keeps leases from ending.
    pub fn keeps_leases(self) -> bool {
        matches!(self.purpose, CommandPurpose::Renewal | CommandPurpose::Reconnection)
    }
}
