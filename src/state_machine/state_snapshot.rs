//! State snapshots: the whole replicated state as a stream of bytes.
//!
//! ```text
//!   | length | head | length | record | length | record | ..   | 0 |
//!              │               every stored version, in order    end
//!              └─ format, members, dedup windows, leases, attributes, client origins,
//!                 revisions, and an unfinished command
//! ```
//!
//! A backup contains all records that are not compacted. A member's own snapshot contains no
//! records, because they are in the member's history files. The stream is cut into sections of
//! [`MAX_SECTION_BYTES`], regardless of item boundaries. `docs/internals/on-disk.md` describes the
//! content.
//!
//! Taking a snapshot encodes the small parts of the head, and copies one reference per block of
//! history and per chunk of leases. The leases and the records are serialized when the sections are
//! read, on the thread that reads them, while the state machine applies further entries. Equal
//! states always produce equal backups.
//!
//! Storage detects corrupt bytes by their checksums. A restore nevertheless treats its input as
//! untrusted: it checks order, bounds and the consistency of the parts, and never allocates memory
//! for data that it has not read.
//!
//! # What a restore checks
//!
//! A state is corrupt if it violates one of these conditions, and unsupported if its format is
//! unknown. Nothing may follow the end of the stream.
//!
//! | part | condition |
//! |---|---|
//! | index, term, configuration | They equal those in the file's header. The index is below 2^62. |
//! | members | They have the roles of the configuration. A removal can be unfinished. |
//! | dedup window | Its member has the same incarnation. It has at most 65,536 slots. |
//! | lease clock | It is at most 2^62 ms. Its last tick is from no later term than the state. |
//! | lease | The id is not 0. The TTL is 1 to 9,000,000,000,000 ms. |
//! | | `until` is at most the clock plus the TTL. The grant is not after the state's index. |
//! | tied lease | The lease exists, and each listed process has such a lease. |
//! | attributes | A key has at most 1 KiB, a value 64 KiB, and all together 4 MiB. |
//! | client origins | There are at most 4,096, each with at most 256 slots. |
//! | | A name has 1 to 255 bytes. The last use is not after the state's index. |
//! | | The last use is not before the id either, unless the client has chosen the id. |
//! | revision | It is 1 to 2^62 - 1, and not below the compacted revision. |
//! | unfinished command | A step has 1 to 5,000 changes. The steps do not complete the command. |
//! | record | Its revision is at least 2, and at most the revision of the store. |
//! | put | Its create revision is at least 2, and at most its revision. |
//! | live key with a lease | The lease exists. The key begins with its scope, and is longer. |
//!
//! After the compacted revision, a put of a live key has the same create revision and the next
//! version. Any other put has version 1, and its own revision as the create revision. A tombstone
//! deletes a live key.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::client_origins::ClientOrigins;
use super::lease::LeaseSnapshot;
use super::queue::JobKey;
use super::schedules::ScheduleIndex;
use super::wait_queues::WaitQueues;
use super::{BackupHead, CommandProgress, DedupWindows, MachineState, Membership, StateMachine};
use crate::base::codec::{self, ByteReader, Encode, Malformed, decode_all};
use crate::base::entry::{Section, SnapshotMetadata};
use crate::base::format::Format;
use crate::base::ids::{COUNTER_LIMIT, ClusterId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{Mvcc, PinnedHistory, Record, RecordPages};

/// The maximum length of a section.
pub const MAX_SECTION_BYTES: usize = 256 * 1024;

/// The size of the length prefix before each item (the head or a record).
const LENGTH_BYTES: usize = 4;

/// The kind of all sections.
const SECTION_KIND: u8 = 1;

/// Everything in a state snapshot except the records.
pub struct SnapshotHead {
    state: MachineState,
    pub revision: Revision,
    pub compacted: Option<Revision>,
    unfinished: Option<CommandProgress>,
}

impl SnapshotHead {
    /// Reads and checks the [head sections](StateSnapshot::head_sections) of a snapshot that was
    /// taken at `metadata`.
    pub fn read(
        sections: impl Iterator<Item = Result<Section>>,
        metadata: &SnapshotMetadata,
    ) -> Result<Self> {
        let (head, mut records) = Self::read_with_records(sections, metadata)?;
        if records.next().transpose()?.is_some() {
            return Err(corrupt("it has records outside its history files"));
        }
        Ok(head)
    }

    /// Reads and checks the head of a backup that was taken at `metadata`. The records follow.
    pub fn read_with_records<I: Iterator<Item = Result<Section>>>(
        sections: I,
        metadata: &SnapshotMetadata,
    ) -> Result<(Self, impl Iterator<Item = Result<Record>> + use<I>)> {
        let (head, records) = RecordReader::open(sections)?;
        let found = &head.state.metadata;
        if found != metadata {
            return Err(Error::corrupt(format!(
                "the state snapshot does not match its metadata: it has index {} and term {} \
                 instead of index {} and term {}, or another configuration",
                found.index, found.term, metadata.index, metadata.term
            )));
        }
        check_consistency(&head.state)?;
        Ok((head, records))
    }

    /// Builds the state machine. `mvcc` must have been restored with the revisions of this head.
    pub fn restore(self, mvcc: Mvcc) -> Result<StateMachine> {
        let Self { state, revision, compacted, unfinished } = self;
        if (mvcc.revision(), mvcc.compacted()) != (revision, compacted) {
            return Err(corrupt("its head does not match its history"));
        }
        let mut machine = StateMachine::from_parts(state, mvcc);
        derive_indexes(&mut machine)?;
        if let Some(progress) = unfinished {
            machine.resume(progress)?;
        }
        machine.publish_allowance();
        Ok(machine)
    }

    pub fn format(&self) -> Format {
        self.state.format
    }

    pub fn cluster(&self) -> ClusterId {
        self.state.cluster
    }

    fn into_backup_head(self) -> BackupHead {
        BackupHead::of_state(&self.state, self.revision, self.compacted)
    }
}

/// The replicated state at one log position. Later changes do not affect it.
pub struct StateSnapshot {
    format: Format,
    cluster: ClusterId,
    metadata: SnapshotMetadata,
    /// The encoded fields of the head that precede the leases.
    before_leases: BytesMut,
    leases: LeaseSnapshot,
    after_leases: BytesMut,
    history: PinnedHistory,
    /// The number of live keys.
    keys: usize,
    /// Whether other members may be able to restore a value that cannot be read here.
    pub is_repairable: bool,
}

impl fmt::Debug for StateSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateSnapshot").field("metadata", &self.metadata).finish_non_exhaustive()
    }
}

impl StateSnapshot {
    pub(super) fn new(machine: &StateMachine) -> Self {
        let MachineState { members, windows, clients, .. } = &machine.state;
        let unfinished = machine.unfinished.as_ref().map(|command| &command.progress);
        Self::from_parts(machine, members, windows, clients, unfinished)
    }

    /// Takes a snapshot for a backup.
    ///
    /// The snapshot omits the secrets and incarnations that a node uses to prove that it was a
    /// member. It also omits the dedup windows of members and clients, and any unfinished command.
    pub fn for_backup(machine: &StateMachine) -> Self {
        let members = machine.state.members.without_secrets();
        Self::from_parts(
            machine,
            &members,
            &DedupWindows::default(),
            &ClientOrigins::default(),
            None,
        )
    }

    fn from_parts(
        machine: &StateMachine,
        members: &Membership,
        windows: &DedupWindows,
        clients: &ClientOrigins,
        unfinished: Option<&CommandProgress>,
    ) -> Self {
        let state = &machine.state;
        let history = machine.mvcc.pin_history();
        let mut head = BytesMut::new();
        // The fields of `MachineState`, in order.
        state.cluster.encode_to(&mut head);
        state.metadata.encode_to(&mut head);
        members.encode_to(&mut head);
        windows.encode_to(&mut head);
        let before_leases = head.split();
        state.attributes.encode_to(&mut head);
        clients.encode_to(&mut head);
        (history.revision(), history.compacted()).encode_to(&mut head);
        if let Some(progress) = unfinished {
            progress.encode_to(&mut head);
        }
        Self {
            format: state.format,
            cluster: state.cluster,
            metadata: state.metadata.clone(),
            before_leases,
            leases: state.leases.snapshot(),
            after_leases: head,
            history,
            keys: machine.mvcc.stats().keys,
            is_repairable: false,
        }
    }

    /// Encodes the head. This visits all leases, so the event loop must not call it.
    fn head(&self) -> Bytes {
        let mut head = self.before_leases.clone();
        self.leases.encode_to(&mut head);
        head.extend_from_slice(&self.after_leases);
        seal_head(self.format, &head)
    }

    /// Returns the log position and the configuration of the snapshot.
    pub fn metadata(&self) -> &SnapshotMetadata {
        &self.metadata
    }

    pub fn format(&self) -> Format {
        self.format
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn revision(&self) -> Revision {
        self.history.revision()
    }

    pub fn compacted(&self) -> Option<Revision> {
        self.history.compacted()
    }

    /// Returns the number of live keys.
    pub fn keys(&self) -> usize {
        self.keys
    }

    pub fn history(&self) -> &PinnedHistory {
        &self.history
    }

    pub fn into_history(self) -> PinnedHistory {
        self.history
    }

    /// Returns every stored version, in the order in which they were written.
    ///
    /// This blocks for the values that are not in memory, and fails if one cannot be read.
    pub fn records(&self) -> impl Iterator<Item = Result<Record>> {
        self.history.whole(self.history.records()).map(|record| {
            record.map_err(|error| {
                if !(self.is_repairable && error.is_corrupt()) {
                    return error;
                }
                let text = "a value is corrupt on this member: repeat the call after the repair, \
                            or use another member";
                Error::new(ErrorKind::Io, text).because(error)
            })
        })
    }

    /// Returns the sections of a backup. Each one is serialized when the iterator reaches it.
    pub fn sections(&self) -> impl Iterator<Item = Result<Section>> {
        encode_sections(&self.head(), self.records())
    }

    /// Returns the sections of a backup without history: it is marked as compacted at its current
    /// revision, and contains only `records`.
    pub fn compacted_sections<I: Iterator<Item = Result<Record>>>(
        &self,
        records: I,
    ) -> Result<impl Iterator<Item = Result<Section>> + use<I>> {
        let SnapshotHead { state, revision, .. } = decode_head(self.head())?;
        Ok(encode_sections(&encode_head(&state, revision, Some(revision)), records))
    }

    /// Returns the sections without any record.
    pub fn head_sections(&self) -> impl Iterator<Item = Result<Section>> + use<> {
        encode_sections(&self.head(), std::iter::empty())
    }

    /// Returns what a backup contains besides the versions.
    pub fn backup_head(&self) -> Result<BackupHead> {
        decode_head(self.head()).map(SnapshotHead::into_backup_head)
    }

    /// Builds a second state machine with this state. It shares the records and the history files
    /// with the first one, but needs its own index of the keys.
    pub fn to_machine(&self) -> Result<StateMachine> {
        let records = self.history.records().cloned().map(Ok);
        let mut mvcc = Mvcc::restore(self.compacted(), self.revision(), records)?;
        if let Some(files) = self.history.files() {
            mvcc.set_files(Arc::clone(files));
        }
        decode_head(self.head())?.restore(mvcc)
    }

    /// Returns a checksum of the whole state, including its log position.
    ///
    /// Members that applied the same entries get the same checksum. This visits all records, but
    /// reads no file.
    pub fn hash(&self) -> u32 {
        let add = |sum, record: &Record| codec::checksum(sum, &record.digest().to_le_bytes());
        self.history.records().fold(codec::checksum(0, &self.head()), add)
    }
}

/// Returns the encoded head of a state. The state must not have an unfinished command.
pub(super) fn encode_head(
    state: &MachineState,
    revision: Revision,
    compacted: Option<Revision>,
) -> Bytes {
    let mut head = BytesMut::new();
    state.encode_to(&mut head);
    (revision, compacted).encode_to(&mut head);
    seal_head(state.format, &head)
}

/// Builds an encoded head from the format byte followed by the encoded `fields`.
fn seal_head(format: Format, fields: &[u8]) -> Bytes {
    #[cfg(any(test, feature = "internals"))]
    let fields = &*crate::base::format::trial::convert_head(Bytes::copy_from_slice(fields), format);
    [&[format.get()], fields].concat().into()
}

/// Returns the sections that contain an encoded head and the records. The iterator stops after an
/// error.
pub fn encode_sections<I: Iterator<Item = Result<Record>>>(
    head: &[u8],
    records: I,
) -> impl Iterator<Item = Result<Section>> + use<I> {
    let mut records = Some(records);
    let mut buffer = BytesMut::new();
    codec::put_bytes(&mut buffer, head);
    std::iter::from_fn(move || {
        while buffer.len() < MAX_SECTION_BYTES
            && let Some(rest) = &mut records
        {
            match rest.next() {
                Some(Ok(record)) => codec::put_bytes(&mut buffer, record.as_bytes()),
                Some(Err(error)) => {
                    records = None;
                    buffer = BytesMut::new();
                    return Some(Err(error));
                }
                None => {
                    codec::put_bytes(&mut buffer, &[]);
                    records = None;
                }
            }
        }
        let bytes = buffer.split_to(buffer.len().min(MAX_SECTION_BYTES)).freeze();
        (!bytes.is_empty()).then_some(Ok(Section { kind: SECTION_KIND, bytes }))
    })
}

/// Decodes the head and the records, without checking that they are consistent with each other.
pub fn decode_sections(
    sections: impl Iterator<Item = Result<Section>>,
) -> Result<(BackupHead, impl Iterator<Item = Result<Record>>)> {
    let (head, records) = RecordReader::open(sections)?;
    Ok((head.into_backup_head(), records))
}

/// Attaches the keys to their leases, and builds the indexes of the jobs and the schedules.
fn derive_indexes(machine: &mut StateMachine) -> Result<()> {
    let StateMachine { mvcc, jobs, schedules, state: MachineState { leases, .. }, .. } = machine;
    let mut schedule_records = Vec::new();
    let mut entries = Vec::new();
    let mut is_consistent = true;
    let is_tracked = |key: &[u8]| JobKey::parse(key).is_some() || ScheduleIndex::tracks(key);
    let is_indexed = |record: &Record| record.lease().get() != 0 || is_tracked(record.key());
    mvcc.for_each_live(is_indexed, |kv| {
        if kv.lease().is_some() {
            is_consistent &= leases.attach(kv.key(), kv.lease_or_zero());
        }
        if WaitQueues::tracks(kv.key(), kv.lease_or_zero()) {
            entries.push(kv.clone());
        }
        schedule_records.extend(ScheduleIndex::tracks(kv.key()).then(|| kv.record().clone()));
        jobs.insert(&kv);
    });
    schedules.restore(mvcc, schedule_records);
    leases.wait_queues = WaitQueues::restore(leases.clock().now, entries);
    let cause = "a key names a lease that does not exist or has another scope";
    if is_consistent { Ok(()) } else { Err(corrupt(cause)) }
}

fn decode_head(bytes: Bytes) -> Result<SnapshotHead> {
    let malformed = |cause: Malformed| corrupt("cannot decode the head").because(cause);
    let mut reader = ByteReader::new(bytes);
    let number = reader.u8("format").map_err(malformed)?;
    let format = Format::readable(number.into(), "the state snapshot")?;
    let fields = reader.into_rest();
    #[cfg(any(test, feature = "internals"))]
    let fields = crate::base::format::trial::convert_head(fields, format);

    let mut reader = ByteReader::new(fields);
    let (state, (revision, compacted)) =
        Encode::decode_from(&mut reader, "head").map_err(malformed)?;
    let state = MachineState { format, ..state };
    let unfinished = if reader.remaining() > 0 {
        Some(decode_all(reader, "unfinished command").map_err(malformed)?)
    } else {
        None
    };
    Ok(SnapshotHead { state, revision, compacted, unfinished })
}

/// Checks that the members, dedup windows and leases match each other and the log position.
fn check_consistency(state: &MachineState) -> Result<()> {
    let MachineState { metadata, members, windows, leases, attributes, clients, .. } = state;
    if metadata.index.max(members.version()).get() >= COUNTER_LIMIT {
        return Err(corrupt("it has an index that no log reaches"));
    }
    if !attributes.is_valid() {
        return Err(corrupt("the attributes exceed their limits"));
    }
    if !members.matches(&metadata.conf) {
        return Err(corrupt("the members do not match the configuration"));
    }
    for (node, window) in windows.iter() {
        let member = members.get(node);
        if member.and_then(|member| member.incarnation) != Some(window.incarnation) {
            return Err(corrupt("a dedup window does not belong to a member"));
        }
        if !window.responses.is_valid() {
            return Err(corrupt("a dedup window is invalid"));
        }
    }
    if !clients.is_valid(metadata.index) {
        return Err(corrupt("the origin of a client is invalid"));
    }
    if leases.clock().last_tick_term > metadata.term
        || leases.iter().any(|(_, lease)| lease.granted_at > metadata.index)
    {
        return Err(corrupt("a lease or a tick is later than the snapshot"));
    }
    Ok(())
}

/// Reads the records after the head, and checks that the stream ends after them.
struct RecordReader<I> {
    items: ItemReader<I>,
    pages: RecordPages,
    /// Whether the iterator has reached the end of the stream or returned an error.
    is_done: bool,
}

impl<I: Iterator<Item = Result<Section>>> RecordReader<I> {
    fn open(sections: I) -> Result<(SnapshotHead, Self)> {
        let mut items = ItemReader { sections, buffer: Vec::new(), next: 0 };
        let head = decode_head(Bytes::copy_from_slice(items.next_item()?))?;
        Ok((head, Self { items, pages: RecordPages::default(), is_done: false }))
    }

    fn read(&mut self) -> Result<Option<Record>> {
        let item = self.items.next_item()?;
        if !item.is_empty() {
            return Record::from_bytes(&mut self.pages, item).map(Some).map_err(corrupt);
        }
        if self.items.is_at_end()? { Ok(None) } else { Err(corrupt("there is data after its end")) }
    }
}

impl<I: Iterator<Item = Result<Section>>> Iterator for RecordReader<I> {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Result<Record>> {
        if self.is_done {
            return None;
        }
        let record = self.read().transpose();
        self.is_done = !matches!(record, Some(Ok(_)));
        record
    }
}

/// Reads length-prefixed items (the head, then the records) from a stream of sections.
struct ItemReader<I> {
    sections: I,
    /// The section that was read last, preceded by any incomplete item from earlier sections.
    buffer: Vec<u8>,
    /// The position of the next item in `buffer`.
    next: usize,
}

impl<I: Iterator<Item = Result<Section>>> ItemReader<I> {
    fn next_item(&mut self) -> Result<&[u8]> {
        let item = loop {
            if let Some(item) = item_at(&self.buffer, self.next) {
                break item;
            }
            let section = self.sections.next().ok_or_else(|| corrupt("it is truncated"))??;
            if section.kind != SECTION_KIND {
                return Err(corrupt(
                    "a section has an unknown kind: a file from a data directory is no backup",
                ));
            }
            self.buffer.drain(..self.next);
            self.next = 0;
            self.buffer.extend_from_slice(&section.bytes);
        };
        self.next = item.end;
        Ok(&self.buffer[item])
    }

    fn is_at_end(&mut self) -> Result<bool> {
        Ok(self.next == self.buffer.len() && self.sections.next().transpose()?.is_none())
    }
}

/// Returns the byte range of the item whose length prefix is at `at`, if `buffer` has all of it.
fn item_at(buffer: &[u8], at: usize) -> Option<Range<usize>> {
    let len = u32::from_le_bytes(*buffer.get(at..)?.first_chunk()?);
    let start = at.checked_add(LENGTH_BYTES)?;
    let end = start.checked_add(usize::try_from(len).ok()?)?;
    (end <= buffer.len()).then_some(start..end)
}

fn corrupt(what: &str) -> Error {
    Error::corrupt(format!("the state snapshot is corrupt: {what}"))
}
