//! The commands in log entries, and their encoding.
//!
//! ```text
//!   0         1      9             17     25         33          41
//!   | format  | node | incarnation | boot | sequence | watermark | command | restriction |
//!   '------------------ header, little-endian --------------------'
//! ```
//!
//! The header has a fixed length. So the caller's thread can encode the command, and the node fills
//! in the header later, when it proposes the command. The restriction is optional
//! (`restriction.rs`).
//!
//! The format number applies to the header, the command and the restriction. A member that skipped
//! an unknown field would silently diverge from the members that apply it, so every new field or
//! variant needs a new format, and decoding accepts only bytes that encoding writes.

use bytes::{BufMut, Bytes, BytesMut};

use super::attributes::{AttributeChanges, check_attribute_changes};
use super::command_response::CommandResponse;
use super::lease::MAX_TTL_MS;
use super::members::{Announcement, MemberChange, MemberRejection};
use super::processes::LeaseProcess;
use super::queue::{ClaimCommand, JobChange, JobCommand};
use super::restriction::{KeyIdentity, Restriction};
use super::txn::{
    DeleteCommand, ExtendedPutCommand, MAX_DEPTH, MAX_ITEMS, OpCommand, PutCommand, TxnCommand,
};
use crate::base::codec::{ByteReader, Encode, Malformed, impl_encode};
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{BootId, Incarnation, Index, LeaseId, NodeId, Revision};
use crate::error::{Error, Result};

/// The length of the header in front of the encoded command.
pub const COMMAND_HEADER_BYTES: usize = 41;

/// A change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Put(PutCommand),
    Delete(DeleteCommand),
    Txn(TxnCommand),
    Job(JobCommand),
    Claim(ClaimCommand),
    /// Discards the versions that were overwritten or deleted at or before a revision.
    Compact {
        revision: Revision,
    },
    Announce(Box<Announcement>),
    /// Raises the format of the cluster by one, if all members still agree to the new format.
    RaiseFormat {
        format: Format,
    },
    /// Requests a change of the members (`members/change.rs`).
    ChangeMembers(Box<MemberChange>),
    /// Ends the pending change of the members. Only the leader proposes it, directly to its own
    /// log.
    FinishChange {
        requested_at: Index,
        /// The reason why the leader refused the change, or `None` if the leader carried out the
        /// change.
        refusal: Option<Box<MemberRejection>>,
        /// The members' next shared secret. It is used only if the change removes a member.
        secret: u64,
    },
    /// Creates a lease.
    Grant {
        /// If this is 0, the state machine generates an id.
        lease: LeaseId,
        /// In milliseconds, from 1 to [`MAX_TTL_MS`].
        ttl: u64,
        /// The prefix that all keys of the lease must have. Empty for the whole store.
        scope: Bytes,
        /// If set, ties the lease to the sender's process (`processes.rs`). A client puts its id
        /// here. For a member the number is unused, because the command header identifies the
        /// member.
        process: Option<u64>,
    },
    /// Deletes a lease and its keys.
    Revoke {
        lease: LeaseId,
        /// Revokes the lease only if the entry at this index granted it. 0 matches any grant.
        /// The id alone is ambiguous, since it can be granted again after the lease has ended.
        granted_at: Index,
        /// Revokes the lease only if its scope begins with this prefix.
        scope: Bytes,
    },
    /// Restarts the TTL of up to [`MAX_RENEWALS`] leases.
    Renew {
        /// Each lease id with the index of the entry that granted the lease, as in
        /// [`Revoke`](Self::Revoke).
        leases: Vec<(LeaseId, Index)>,
        /// Renews only leases whose scope begins with this prefix.
        scope: Bytes,
    },
    /// Advances the lease clock by this many milliseconds. Only the leader proposes ticks, directly
    /// to its own log.
    Tick {
        advance: u64,
    },
    /// Carries out the next step of the unfinished command (`unfinished.rs`). Only the leader
    /// proposes it, directly to its own log.
    Continue,
    /// Writes and deletes attributes, all or none (`attributes.rs`).
    SetAttributes(AttributeChanges),
    /// Opens an origin for a client (`client_origins.rs`). A member proposes it as its own write.
    OpenOrigin {
        /// The name of the client, of 1 to 255 bytes.
        name: Bytes,
    },
    /// Changes nothing: the members compare their states at this entry. Only the leader proposes
    /// it, directly to its own log.
    CheckState,
    /// Changes nothing: its size tests the links of the leader (`members/links.rs`), and its sync
    /// the disks (`members/fitness.rs`). Only the leader proposes it, directly to its own log.
    Padding {
        bytes: Bytes,
    },
    /// A put with extra options: it can grant a new lease for the key, and it can require that the
    /// key does not exist.
    ExtendedPut(Box<ExtendedPutCommand>),
    /// Reports that `process` has disconnected from the link numbered `link`. The leases tied to
    /// the process end after `grace` milliseconds, unless it has connected on a newer link.
    ProcessGone {
        process: LeaseProcess,
        link: u64,
        grace: u64,
    },
    /// Reports that `process` has connected on `link`. Cancels `ProcessGone` for its older links.
    ProcessConnected {
        process: LeaseProcess,
        link: u64,
    },
    /// States that the wall clock has reached `time`, in milliseconds since the Unix epoch, so that
    /// jobs with an earlier start time can run. Only the leader proposes it, directly to its own
    /// log.
    WallTime {
        time: u64,
    },
}

/// The maximum number of leases that one command renews.
pub const MAX_RENEWALS: usize = 8192;

impl_encode!(enum Command {
    1: Put(put),
    2: Delete(delete),
    3: Txn(txn),
    4: Job(job),
    5: Claim(claim),
    7: Compact { revision },
    8: Announce(announcement),
    9: Grant { lease, ttl, scope, process },
    10: Revoke { lease, granted_at, scope },
    11: Renew { leases, scope },
    12: Tick { advance },
    13: Continue,
    14: RaiseFormat { format },
    15: ChangeMembers(change),
    16: FinishChange { requested_at, refusal, secret },
    17: SetAttributes(changes),
    18: OpenOrigin { name },
    19: CheckState,
    20: ExtendedPut(extended),
    21: ProcessGone { process, link, grace },
    22: ProcessConnected { process, link },
    23: Padding { bytes },
    24: WallTime { time },
});

const PUT_TAG: u8 = 1;
const DELETE_TAG: u8 = 2;
const TXN_TAG: u8 = 3;
const JOB_TAG: u8 = 4;
const CLAIM_TAG: u8 = 5;
const GRANT_TAG: u8 = 9;
const REVOKE_TAG: u8 = 10;
const RENEW_TAG: u8 = 11;
const RAISE_FORMAT_TAG: u8 = 14;
const CHANGE_MEMBERS_TAG: u8 = 15;
const CHECK_STATE_TAG: u8 = 19;
const EXTENDED_PUT_TAG: u8 = 20;
const PROCESS_GONE_TAG: u8 = 21;
const PROCESS_CONNECTED_TAG: u8 = 22;

/// The tag of `JobChange::Enqueue`.
const ENQUEUE_TAG: u8 = 1;

/// The node that made a proposal, and the number of the proposal on that node.
///
/// `(node, incarnation, boot, sequence)` is never reused. A proposal is applied at most once,
/// however often it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub node: NodeId,
    /// Identifies the data directory of the node.
    pub incarnation: Incarnation,
    /// Each boot restarts `sequence`.
    pub boot: BootId,
    pub sequence: u64,
    /// The lowest sequence that the node still waits for. It is at most `sequence`.
    pub watermark: u64,
}

impl_encode!(struct Origin { node, incarnation, boot, sequence, watermark });

impl Command {
    /// Rebuilds this command's response from `recorded`, the part that a dedup window keeps.
    ///
    /// Returns `None` if the response contains data that is not recorded: previous key-value pairs,
    /// read results, claimed jobs, and the number of keys that a transaction deleted. The release
    /// of a lock is an exception, because a condition or one of `fences` proves its key existed.
    pub fn rebuild_response(
        &self,
        fences: &[KeyIdentity],
        recorded: CommandResponse,
    ) -> Option<CommandResponse> {
        match (self, recorded) {
            (_, recorded @ (CommandResponse::Rejected(_) | CommandResponse::Superseded)) => {
                Some(recorded)
            }
            (Self::Claim(_), recorded @ CommandResponse::Claimed(_))
            | (Self::Delete(_), recorded @ CommandResponse::Deleted { count: 0, .. }) => {
                Some(recorded)
            }
            (Self::Txn(txn), CommandResponse::Txn(recorded)) => {
                txn.rebuild_response(fences, &recorded).map(CommandResponse::Txn)
            }
            (Self::Txn(_) | Self::Renew { .. }, _) => None,
            (_, recorded) => (!self.returns_data()).then_some(recorded),
        }
    }

    /// Returns whether the response can contain data that a dedup window does not keep.
    pub(super) fn returns_data(&self) -> bool {
        match self {
            Self::ExtendedPut(extended) => extended.put.prev,
            Self::Put(put) => put.prev,
            Self::Delete(delete) => delete.prev,
            Self::Txn(txn) => !txn.success.iter().chain(&txn.failure).all(OpCommand::is_plain),
            Self::Claim(_) => true,
            _ => false,
        }
    }

    /// Returns whether the command must pass the client's dedup window, if a client sends it.
    pub fn uses_client_window(&self) -> bool {
        match self {
            // Repeating a renewal is harmless, and it must succeed even if the window is full or
            // the origin was evicted.
            Self::Renew { .. } => false,
            Self::Claim(claim) => !claim.is_standing,
            _ => true,
        }
    }

    /// Encodes the command, and reserves space for the header, which [`set_header`] fills in. Until
    /// then, the header has only the [format](Self::format) that the command needs.
    pub fn encode(&self) -> BytesMut {
        self.encode_with(&Restriction::default())
    }

    /// Like [`encode`](Self::encode), and appends `restriction`.
    pub fn encode_with(&self, restriction: &Restriction) -> BytesMut {
        let value_bytes = match self {
            Self::Put(put) => put.key.len() + put.value.len(),
            // Enough for the entry of a lock, or for its release.
            Self::Txn(_) => 320,
            Self::Claim(claim) => claim.queue.len() + 32 * (claim.acks.len() + 1),
            Self::Job(command) => {
                command.queue.len() + command.new_job().map_or(0, |job| job.value.len())
            }
            _ => 0,
        };
        // The extra 64 bytes leave room for the header, the tag and the other fields.
        let stamp_bytes = restriction.client.as_ref().map_or(0, |stamp| stamp.name.len() + 32);
        let mut payload = BytesMut::with_capacity(value_bytes + 64 + stamp_bytes);
        payload.put_bytes(0, COMMAND_HEADER_BYTES);
        payload[0] = self.format().get();
        self.encode_to(&mut payload);
        restriction.append_to(&mut payload);
        payload
    }

    /// Checks the rules that decoding alone does not enforce. A member halts if a committed command
    /// violates them.
    pub fn check(&self) -> Result<()> {
        let is_valid = match self {
            Self::ExtendedPut(extended) => return extended.check(),
            Self::Put(put) => return put.check(),
            Self::Delete(delete) => return delete.check(),
            // The decoder has checked the depth and the number of operations.
            Self::Txn(txn) => return txn.check_size(usize::MAX, usize::MAX, MAX_DEPTH),
            Self::Job(job) => return job.check(),
            Self::Claim(claim) => return claim.check(),
            Self::Announce(announcement) => announcement.is_valid(),
            Self::ChangeMembers(change) => change.is_valid(),
            Self::SetAttributes(changes) => return check_attribute_changes(changes),
            Self::Grant { ttl, .. } => (1..=MAX_TTL_MS).contains(ttl),
            Self::Renew { leases, .. } => leases.len() <= MAX_RENEWALS,
            Self::Compact { .. }
            | Self::Revoke { .. }
            | Self::Tick { .. }
            | Self::WallTime { .. }
            | Self::CheckState
            | Self::Padding { .. }
            | Self::Continue
            | Self::ProcessGone { .. }
            | Self::ProcessConnected { .. }
            | Self::OpenOrigin { .. }
            | Self::RaiseFormat { .. }
            | Self::FinishChange { .. } => true,
        };
        if is_valid { Ok(()) } else { Err(Error::invalid("a field is out of range")) }
    }

    /// Returns the oldest format that has this command with all its options.
    pub fn format(&self) -> Format {
        match self {
            Self::Job(job) => job.format(),
            Self::Claim(claim) => claim.format(),
            Self::Txn(txn) => txn.format(),
            Self::WallTime { .. } => Format::SECOND,
            Self::Put(_)
            | Self::Delete(_)
            | Self::Compact { .. }
            | Self::Announce(_)
            | Self::RaiseFormat { .. }
            | Self::ChangeMembers(_)
            | Self::FinishChange { .. }
            | Self::Grant { .. }
            | Self::Revoke { .. }
            | Self::Renew { .. }
            | Self::Tick { .. }
            | Self::Continue
            | Self::SetAttributes(_)
            | Self::OpenOrigin { .. }
            | Self::CheckState
            | Self::Padding { .. }
            | Self::ExtendedPut(_)
            | Self::ProcessGone { .. }
            | Self::ProcessConnected { .. } => Format::FIRST,
        }
    }

    /// Returns whether the command can change the keys or the history of the store.
    ///
    /// Setting attributes also counts as a change, because an unfinished transaction may have
    /// compared attributes, and its conditions must hold until it ends.
    pub(super) fn changes_store(&self) -> bool {
        match self {
            Self::Put(_)
            | Self::Delete(_)
            | Self::Txn(_)
            | Self::Job(_)
            | Self::Claim(_)
            | Self::Compact { .. }
            | Self::Revoke { .. }
            | Self::ExtendedPut(_)
            | Self::SetAttributes(_) => true,
            Self::Announce(_)
            | Self::RaiseFormat { .. }
            | Self::ChangeMembers(_)
            | Self::FinishChange { .. }
            | Self::Grant { .. }
            | Self::Renew { .. }
            | Self::Tick { .. }
            | Self::WallTime { .. }
            | Self::ProcessGone { .. }
            | Self::ProcessConnected { .. }
            | Self::OpenOrigin { .. }
            | Self::CheckState
            | Self::Padding { .. }
            | Self::Continue => false,
        }
    }

    /// Returns whether only the leader may propose the command, directly to its own log.
    pub fn is_from_leader(&self) -> bool {
        matches!(
            self,
            Self::Tick { .. }
                | Self::WallTime { .. }
                | Self::Continue
                | Self::CheckState
                | Self::Padding { .. }
                | Self::FinishChange { .. }
        )
    }

    /// Returns whether only members may send the command, and no client.
    pub fn is_for_members(&self) -> bool {
        self.is_from_leader()
            || matches!(
                self,
                Self::Announce(_)
                    | Self::RaiseFormat { .. }
                    | Self::ChangeMembers(_)
                    | Self::ProcessGone { .. }
                    | Self::ProcessConnected { .. }
                    | Self::OpenOrigin { .. }
            )
    }

    /// Returns whether the command names an existing lease, in any branch and at any depth.
    pub fn uses_leases(&self) -> bool {
        let mut is_used = matches!(self, Self::Revoke { .. } | Self::Renew { .. });
        self.for_each_lease(&mut |_| is_used = true);
        is_used
    }

    /// Visits each lease that the command renews, revokes, or attaches keys to.
    pub(super) fn for_each_lease(&self, visit: &mut dyn FnMut(LeaseId)) {
        let visit = &mut |lease: LeaseId| {
            if lease != LeaseId::new(0) {
                visit(lease);
            }
        };
        match self {
            Self::Put(PutCommand { lease, .. })
            | Self::Claim(ClaimCommand { lease, .. })
            | Self::Job(JobCommand { change: JobChange::Register { lease, .. }, .. })
            | Self::Revoke { lease, .. } => visit(*lease),
            Self::Txn(txn) => txn.for_each_lease(visit),
            Self::Renew { leases, .. } => {
                for (lease, _) in leases {
                    visit(*lease);
                }
            }
            Self::ExtendedPut(extended) => visit(extended.put.lease),
            Self::Job(_)
            | Self::Delete(_)
            | Self::Compact { .. }
            | Self::Announce(_)
            | Self::RaiseFormat { .. }
            | Self::ChangeMembers(_)
            | Self::FinishChange { .. }
            | Self::Grant { .. }
            | Self::Tick { .. }
            | Self::WallTime { .. }
            | Self::CheckState
            | Self::Padding { .. }
            | Self::Continue
            | Self::SetAttributes(_)
            | Self::ProcessGone { .. }
            | Self::ProcessConnected { .. }
            | Self::OpenOrigin { .. } => {}
        }
    }

    /// Returns whether the command can change a job, in any branch and at any depth.
    fn changes_jobs(&self) -> bool {
        match self {
            Self::Job(_) | Self::Claim(_) => true,
            Self::Txn(txn) => txn.changes_jobs(),
            _ => false,
        }
    }

    /// Returns whether the command must be postponed until the first tick of the term.
    ///
    /// Such a command computes a deadline from the lease clock at once. A grant or a renewal of a
    /// lease need not wait, because the TTL can start at that tick.
    pub(super) fn needs_current_clock(&self) -> bool {
        self.changes_jobs() || matches!(self, Self::ProcessGone { .. })
    }

    /// Returns whether the command can start a TTL, a delay or another timer on the lease clock.
    ///
    /// Before such a command, the leader advances the lease clock to the current time with a tick.
    pub fn reads_clock(&self) -> bool {
        matches!(self, Self::Grant { .. } | Self::Renew { .. })
            || matches!(self, Self::ExtendedPut(extended) if extended.ttl > 0)
            || self.needs_current_clock()
    }

    /// Like [`reads_clock`](Self::reads_clock), for a payload with its header.
    pub fn encoded_reads_clock(payload: &Bytes) -> bool {
        match payload.get(COMMAND_HEADER_BYTES..) {
            Some(
                [GRANT_TAG | RENEW_TAG | JOB_TAG | CLAIM_TAG | PROCESS_GONE_TAG, ..]
                | [EXTENDED_PUT_TAG, 1..=u8::MAX, ..],
            ) => true,
            Some([TXN_TAG, ..]) => {
                decode_command(payload.clone()).is_ok_and(|(_, command)| command.reads_clock())
            }
            _ => false,
        }
    }

    /// Returns whether a payload from [`encode`](Self::encode) may [need](Self::needed_values)
    /// stored values. The check is faster than decoding, and can return a false positive.
    pub fn encoded_may_need_values(payload: &[u8]) -> bool {
        match payload.get(COMMAND_HEADER_BYTES..) {
            Some([TXN_TAG, ..]) => true,
            // A put that keeps the current value has an empty value, so the length after its key is
            // 0. A key length below 0x80 is encoded in one byte.
            Some([PUT_TAG, key_len @ ..0x80, rest @ ..]) => {
                rest.get(usize::from(*key_len)) == Some(&0)
            }
            Some([PUT_TAG, ..]) => true,
            _ => false,
        }
    }

    /// Returns whether a payload from [`encode`](Self::encode) is a transaction.
    pub fn encoded_is_txn(payload: &[u8]) -> bool {
        payload.get(COMMAND_HEADER_BYTES) == Some(&TXN_TAG)
    }

    /// Returns whether a payload is a deletion or a revocation, which can visit many keys.
    pub fn encoded_may_scan(payload: &[u8]) -> bool {
        matches!(payload.get(COMMAND_HEADER_BYTES), Some(&(DELETE_TAG | REVOKE_TAG)))
    }

    /// Returns the directory of the queue, if a payload only enqueues a job.
    pub fn encoded_enqueue_target(payload: &[u8]) -> Option<&[u8]> {
        let (queue, change) = split_queue(payload, JOB_TAG)?;
        (change.first() == Some(&ENQUEUE_TAG)).then_some(queue)
    }

    /// Returns the directory of the queue, if a payload is a claim.
    pub fn encoded_claim_source(payload: &[u8]) -> Option<&[u8]> {
        split_queue(payload, CLAIM_TAG).map(|(queue, _)| queue)
    }

    /// Returns the key of an encoded put, if the key is under 128 bytes. Does not validate the
    /// payload.
    pub fn encoded_put_key(payload: &[u8]) -> Option<&[u8]> {
        match payload.get(COMMAND_HEADER_BYTES..)? {
            [PUT_TAG, len @ ..0x80, rest @ ..] => rest.get(..usize::from(*len)),
            _ => None,
        }
    }

    /// Returns whether a payload from [`encode`](Self::encode) renews leases.
    pub fn encoded_is_renewal(payload: &[u8]) -> bool {
        payload.get(COMMAND_HEADER_BYTES..).is_some_and(Self::is_renewal_without_header)
    }

    /// Returns whether a payload from [`encode`](Self::encode) keeps leases from ending.
    pub fn encoded_keeps_leases(payload: &[u8]) -> bool {
        matches!(payload.get(COMMAND_HEADER_BYTES), Some(&(RENEW_TAG | PROCESS_CONNECTED_TAG)))
    }

    /// Like [`encoded_is_renewal`](Self::encoded_is_renewal), for the bytes after the header.
    pub fn is_renewal_without_header(command: &[u8]) -> bool {
        command.first() == Some(&RENEW_TAG)
    }

    /// Returns whether a payload from [`encode`](Self::encode) requests a change of the members.
    pub fn encoded_changes_members(payload: &[u8]) -> bool {
        payload.get(COMMAND_HEADER_BYTES) == Some(&CHANGE_MEMBERS_TAG)
    }

    /// Returns whether a payload from [`encode`](Self::encode) starts a state check.
    pub fn encoded_checks_state(payload: &[u8]) -> bool {
        payload.get(COMMAND_HEADER_BYTES) == Some(&CHECK_STATE_TAG)
    }
}

/// Returns the directory with which a command of the kind `tag` begins, and the bytes after it.
fn split_queue(payload: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    // The length of a directory has one or two groups of seven bits.
    match payload.get(COMMAND_HEADER_BYTES..)?.strip_prefix(&[tag])? {
        [len @ ..0x80, rest @ ..] => rest.split_at_checked(usize::from(*len)),
        [low, high, rest @ ..] => {
            rest.split_at_checked(usize::from(low & 0x7f) | usize::from(*high) << 7)
        }
        _ => None,
    }
}

/// Returns the sequence number that [`set_header`] has written, without decoding the payload.
pub fn encoded_sequence(payload: &[u8]) -> u64 {
    // The offset of the sequence in the header: see the module documentation.
    let bytes = payload.get(25..).and_then(|rest| rest.first_chunk());
    bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Returns whether `node` has made the proposal in a log entry, without decoding the entry.
pub fn encoded_is_from(payload: &[u8], node: NodeId) -> bool {
    payload.get(1..).is_some_and(|rest| rest.starts_with(&node.get().to_le_bytes()))
}

/// Returns the format of the command in a log entry, without validating the command.
pub fn encoded_format(payload: &[u8]) -> Option<Format> {
    Format::new(*payload.first()?)
}

/// Returns the new format if the payload is a `RaiseFormat` command.
pub fn encoded_raise(payload: &[u8]) -> Option<Format> {
    match payload.get(COMMAND_HEADER_BYTES..)? {
        [RAISE_FORMAT_TAG, number, ..] => Format::new(*number),
        _ => None,
    }
}

/// Like [`set_header`], with the oldest format that has the command.
#[cfg(any(test, feature = "internals"))]
pub fn set_origin(payload: &mut BytesMut, origin: &Origin) {
    set_header(payload, encoded_format(payload).unwrap_or_default(), origin);
}

/// Writes the header into the space that [`Command::encode`] reserved, overwriting any old header.
pub fn set_header(payload: &mut BytesMut, format: Format, origin: &Origin) {
    set_format(payload, format);
    let mut header = &mut payload[1..COMMAND_HEADER_BYTES];
    header.put_u64_le(origin.node.get());
    header.put_u64_le(origin.incarnation.get());
    header.put_u64_le(origin.boot.get());
    header.put_u64_le(origin.sequence);
    header.put_u64_le(origin.watermark);
}

fn set_format(payload: &mut BytesMut, format: Format) {
    #[cfg(any(test, feature = "internals"))]
    crate::base::format::trial::convert_command(payload, COMMAND_HEADER_BYTES, format);
    payload[0] = format.get();
}

/// Encodes a caller's proposal in the older `format`, without the options that this format lacks.
///
/// So the call works before the format has risen, and only lacks its improvement.
pub fn downgrade(payload: &[u8], format: Format) -> Bytes {
    let mut payload = BytesMut::from(payload);
    set_format(&mut payload, format);
    let body = payload.split_off(COMMAND_HEADER_BYTES).freeze();
    let (mut command, restriction) =
        decode_body(body, usize::MAX).expect("this process has checked and encoded the command");
    match &mut command {
        Command::Job(job) => job.downgrade(format),
        Command::Txn(txn) => txn.downgrade(format),
        Command::Claim(claim) if format < Format::SECOND => claim.offer = None,
        _ => {}
    }
    assert!(command.format() <= format, "a caller's command has a form in each format");
    command.encode_to(&mut payload);
    restriction.append_to(&mut payload);
    payload.freeze()
}

/// Like [`decode_proposal`], but drops the restriction.
pub fn decode_command(payload: Bytes) -> Result<(Origin, Command), Malformed> {
    decode_proposal(payload).map(|(origin, command, _)| (origin, command))
}

/// Decodes the data of a log entry. Keys and values are slices of `payload`, not copies.
pub fn decode_proposal(payload: Bytes) -> Result<(Origin, Command, Restriction), Malformed> {
    let mut reader = ByteReader::new(payload);
    let format = Format::decode_from(&mut reader, "command format")?;
    if !FormatRange::READABLE.contains(format) {
        return Err(Malformed { what: "command format" });
    }

    let origin = Origin {
        node: NodeId::new(reader.u64("origin: node")?),
        incarnation: Incarnation::new(reader.u64("origin: incarnation")?),
        boot: BootId::new(reader.u64("origin: boot")?),
        sequence: reader.u64("origin: sequence")?,
        watermark: reader.u64("origin: watermark")?,
    };
    if origin.node.get() == 0 || origin.watermark > origin.sequence {
        return Err(Malformed { what: "command origin" });
    }

    let body = reader.into_rest();
    #[cfg(any(test, feature = "internals"))]
    let body = crate::base::format::trial::command_body(body, format)?;
    // A member can append a restriction of any size, and all members must decode it.
    let (command, restriction) = decode_body(body, usize::MAX)?;
    if command.format() > format {
        return Err(Malformed { what: "command format" });
    }
    Ok((origin, command, restriction))
}

/// Decodes the write of a client: a payload without the header.
///
/// The restriction may have up to [`MAX_ITEMS`] items, which bounds the memory used for decoding.
pub fn decode_request(body: Bytes) -> Result<(Command, Restriction), Malformed> {
    decode_body(body, MAX_ITEMS)
}

/// Like [`decode_request`], but fails unless the command is a standing claim.
pub fn decode_standing_claim(body: Bytes) -> Result<(ClaimCommand, Restriction)> {
    match decode_request(body) {
        Ok((Command::Claim(claim), restriction)) if claim.is_standing => Ok((claim, restriction)),
        _ => Err(Error::invalid("the standing claim is malformed")),
    }
}

/// Decodes a payload that [`Command::encode`] has produced, and whose header is not set yet.
///
/// The result owns a copy of the bytes.
pub fn decode_unstamped(payload: &[u8]) -> Option<Command> {
    let body = Bytes::copy_from_slice(payload.get(COMMAND_HEADER_BYTES..)?);
    let (command, _) = decode_request(body).ok()?;
    Some(command)
}

/// Decodes a command, and a restriction with up to `max_items` items.
fn decode_body(body: Bytes, max_items: usize) -> Result<(Command, Restriction), Malformed> {
    // A transaction can contain `MAX_DEPTH` levels of nested transactions.
    let mut reader = ByteReader::with_limits(body, MAX_ITEMS, MAX_DEPTH + 1);
    let command = Command::decode_from(&mut reader, "command")?;
    command.check().map_err(|_| Malformed { what: "content of a command" })?;
    if reader.remaining() == 0 {
        return Ok((command, Restriction::default()));
    }
    let what = "restriction of a command";
    let mut reader = ByteReader::with_limits(reader.into_rest(), max_items, 0);
    let mut restriction = Restriction::decode_from(&mut reader, what)?;
    if reader.remaining() > 0 && matches!(command, Command::Txn(_)) {
        restriction.attempt = Some(Encode::decode_from(&mut reader, what)?);
    }
    reader.expect_end(what)?;
    if restriction.is_empty() || (restriction.client.is_some() && command.is_for_members()) {
        return Err(Malformed { what });
    }
    Ok((command, restriction))
}

#[cfg(test)]
mod tests;
