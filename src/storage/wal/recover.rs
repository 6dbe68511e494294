//! Reads all segments of a directory into one log. Recovery changes no file.
//!
//! Recovery hands committed entries to a callback while it still reads later entries, so its memory
//! use does not depend on the length of the log. Entries that a snapshot covers are checked, but
//! not handed on.
//!
//! Recovery accepts the segments only if these rules hold:
//!
//! - Their sequence numbers have no gap. Each segment belongs to the owner of the directory and
//!   continues the previous segment.
//! - Every segment except the last ends with a seal record. There is one exception: if a crash
//!   happens after a segment is created and before the previous one is sealed, the last segment is
//!   empty, and the one before it has no seal.
//! - If the directory vanishes at that moment, the segment without a seal can get more records. The
//!   empty segment then continues an earlier record, and is ignored.
//! - Entries have no gap, and their terms never decrease. If an index occurs again, the new entry
//!   replaces the old one and all entries after it. Segments with replaced entries may have been
//!   released.
//! - A segment begins with a *preamble*: copies of the current log start and hard state.
//! - When a received snapshot replaces the log, a new log start record is written after the
//!   preamble. Its index must be higher than that of the current log start. It discards all entries
//!   that were read before it.

use std::collections::VecDeque;
use std::path::Path;

use super::super::{Identity, TruncatedTail, corrupt_error, io_context};
use super::record::{LogStart, WalRecord};
use super::scan::{ScannedSegment, SegmentScanner};
use super::segment::{self, ClosedSegment, SegmentHeader};
use super::tail::IntactTail;
use super::terms::EntryTerms;
use crate::base::entry::{Entry, HardState, LogPosition, SnapshotMetadata};
use crate::base::ids::{COUNTER_LIMIT, Index, NodeId, Term};
use crate::base::vfs::{OpenMode, Vfs};
use crate::error::{Error, Result};

/// The log as it was read from the disk.
#[derive(Debug)]
pub(in crate::storage) struct RecoveredLog {
    pub(super) log_start: LogStart,
    pub(in crate::storage) terms: EntryTerms,
    /// The remaining entries, without a gap. They exclude the committed entries that recovery has
    /// handed to its `pass_on` callback.
    pub(in crate::storage) entries: Vec<Entry>,
    pub(in crate::storage) hard_state: HardState,
    /// The segments before `last_segment`, oldest first. All of them end with a seal.
    pub(super) sealed: Vec<ClosedSegment>,
    /// The last non-empty segment. It may already be sealed if an empty segment follows it. A
    /// segment is empty if it has only its preamble (the log start and the hard state).
    pub(super) last_segment: Option<ScannedSegment>,
    /// The number of the next segment to create. If a file with this number exists, it contains no
    /// records after its preamble, and is replaced.
    pub(super) next_sequence: u64,
    /// The checksum from which the next segment continues: that of `last_segment`'s last record,
    /// not counting the seal.
    pub(super) previous_chain: u32,
    pub(in crate::storage) truncated: Option<TruncatedTail>,
}

impl RecoveredLog {
    /// Returns the log start if the log begins at genesis (the initial state). Such a log needs no
    /// snapshot.
    pub(in crate::storage) fn genesis(&self) -> Option<&SnapshotMetadata> {
        let metadata = &self.log_start.metadata;
        (self.log_start.is_genesis && self.terms.floor().index == metadata.index)
            .then_some(metadata)
    }

    /// Makes the recovered log durable. The caller must not rely on the log before this returns.
    ///
    /// Only `last_segment` can contain data that is not durable. Earlier segments were sealed
    /// durably before `last_segment` received new records. If an empty segment follows, it has only
    /// its preamble. That preamble was durable before the empty segment got its name.
    pub(in crate::storage) fn make_durable(&self, vfs: &dyn Vfs) -> Result<()> {
        match &self.last_segment {
            Some(last) => last.make_durable(vfs),
            None => Ok(()),
        }
    }
}

/// The part of a log that is not read yet.
#[derive(Clone)]
pub(in crate::storage) struct UnreadLog {
    pub(in crate::storage) segments: VecDeque<u64>,
    /// The place in the first segment at which reading begins, or `None` for its start.
    pub(in crate::storage) tail: Option<IntactTail>,
}

impl UnreadLog {
    pub(in crate::storage) fn whole(vfs: &dyn Vfs, dir: &Path) -> Result<Self> {
        Ok(Self { segments: list(vfs, dir)?.into(), tail: None })
    }
}

/// Returns the numbers of all segments in ascending order; none if the directory is missing.
pub(in crate::storage) fn list(vfs: &dyn Vfs, dir: &Path) -> Result<Vec<u64>> {
    let names = super::super::list(vfs, dir)?;
    Ok(names.iter().filter_map(|name| segment::parse_name(name)).collect())
}

/// Reads the whole log. The directory must contain at least one segment.
///
/// Calls `pass_on` with all committed entries after `covered`, in order. The first call has no
/// entries, and comes before anything is read.
pub(in crate::storage) fn recover(
    vfs: &dyn Vfs,
    dir: &Path,
    owner: &Identity,
    covered: Index,
    pass_on: &mut dyn FnMut(Vec<Entry>),
) -> Result<RecoveredLog> {
    pass_on(Vec::new());
    let mut log = LogBuilder { covered, passed: covered, ..LogBuilder::default() };
    let unread = &mut UnreadLog::whole(vfs, dir)?;
    let segments = read_segments(vfs, dir, owner, unread, &mut log, pass_on)?;
    pass_on(log.take_committed());
    log.finish(dir, segments)
}

/// Like [`recover`], but reads only `unread`, and keeps the records before the first error.
///
/// Returns the log that was read, or `None` if no log start record was found, together with the
/// first error, if any. The segments after the error stay in `unread`. After an error, nothing may
/// be appended to the log.
pub(in crate::storage) fn recover_prefix(
    vfs: &dyn Vfs,
    dir: &Path,
    owner: &Identity,
    unread: &mut UnreadLog,
    covered: Index,
    pass_on: &mut dyn FnMut(Vec<Entry>),
) -> (Option<RecoveredLog>, Option<Error>) {
    let mut prefix = LogBuilder { covered, passed: covered, ..LogBuilder::default() };
    let (segments, error) = match read_segments(vfs, dir, owner, unread, &mut prefix, pass_on) {
        Ok(segments) => (segments, None),
        Err(error) => (Vec::new(), Some(error)),
    };
    pass_on(prefix.take_committed());
    (prefix.finish(dir, segments).ok(), error)
}

/// Adds the records of the segments to `log`. Removes each opened segment from `unread`.
fn read_segments(
    vfs: &dyn Vfs,
    dir: &Path,
    owner: &Identity,
    unread: &mut UnreadLog,
    log: &mut LogBuilder,
    pass_on: &mut dyn FnMut(Vec<Entry>),
) -> Result<Vec<ScannedSegment>> {
    let mut segments: Vec<ScannedSegment> = Vec::new();
    // Take the tail now: it applies only to the first segment, and must not stay in `unread` if
    // that segment cannot be opened.
    let mut tail = unread.tail.take();
    while let Some(&sequence) = unread.segments.front() {
        let path = dir.join(segment::file_name(sequence));
        let previous = segments.last();
        if let Some(previous) = previous {
            check_sequence(dir, previous, sequence)?;
        }
        unread.segments.pop_front();
        let file = vfs.open(&path, OpenMode::Read).map_err(io_context("open", &path))?;
        let header = SegmentHeader::read_checked(&*file, &path, sequence, owner)?;
        let mut scan = SegmentScanner::new(&*file, &path, header);
        if let Some(previous) = previous
            && let Err(cause) = log.check_link(previous, &header)
        {
            if unread.segments.is_empty() && is_abandoned(vfs, previous, scan)? {
                break;
            }
            return Err(corrupt_error(&path, 0, cause));
        }

        let is_first = previous.is_none();
        let mut position = 0;
        if let Some(tail) = tail.take() {
            position = PREAMBLE_RECORDS;
            scan.skip_to(&tail, position)?;
            log.begin_without_preamble(tail.floor)
                .map_err(|cause| corrupt_error(&path, 0, cause))?;
        }
        while let Some((offset, record)) = scan.next()? {
            if position < PREAMBLE_RECORDS && log.lacks_preamble {
                log.adopt_preamble(&record);
            }
            let corrupt = |cause| corrupt_error(&path, offset, cause);
            log.check_preamble(&record, position, is_first).map_err(corrupt)?;
            log.add_record(record, header.last_before).map_err(corrupt)?;
            position += 1;
            if log.has_many_committed() {
                pass_on(log.take_committed());
            }
        }

        let scanned = scan.finish()?;
        if scanned.records < PREAMBLE_RECORDS {
            let cause = "the log start or the hard state is missing";
            return Err(corrupt_error(&path, scanned.segment.end, cause));
        }
        segments.push(scanned);
    }

    if let Some(last) = segments.last().filter(|last| last.is_sealed) {
        let missing = dir.join(segment::file_name(last.segment.header.sequence + 1));
        let text = format!("{} is missing, but the segment before it", missing.display());
        return Err(Error::corrupt(format!("{text} is sealed")));
    }
    let is_last_empty = segments.last().is_some_and(|last| last.records == PREAMBLE_RECORDS);
    let sealed = segments.len().saturating_sub(1 + usize::from(is_last_empty));
    if let Some(unsealed) = segments[..sealed].iter().find(|scanned| !scanned.is_sealed) {
        let cause = "the segment has no seal, but a later segment exists";
        return Err(corrupt_error(&unsealed.segment.path, unsealed.segment.end, cause));
    }
    Ok(segments)
}

/// Returns whether the log has created the segment `next`, but has then continued in `previous`.
///
/// `previous` must have the record that `next` continues. Otherwise it has lost synced records.
fn is_abandoned(
    vfs: &dyn Vfs,
    previous: &ScannedSegment,
    mut next: SegmentScanner<'_>,
) -> Result<bool> {
    while next.next()?.is_some() {}
    let next = next.finish()?;
    if previous.is_sealed || next.records != PREAMBLE_RECORDS {
        return Ok(false);
    }
    let ClosedSegment { path, header, .. } = &previous.segment;
    let file = vfs.open(path, OpenMode::Read).map_err(io_context("open", path))?;
    SegmentScanner::new(&*file, path, *header).continues_after(next.segment.header.previous_chain)
}

fn check_sequence(dir: &Path, previous: &ScannedSegment, sequence: u64) -> Result<()> {
    let expected = previous.segment.header.sequence + 1;
    if sequence == expected {
        return Ok(());
    }
    let missing = dir.join(segment::file_name(expected));
    let next = segment::file_name(sequence);
    Err(Error::corrupt(format!("{} is missing, but {next} exists", missing.display())))
}

/// The number of records in the preamble of a segment: the log start and the hard state.
const PREAMBLE_RECORDS: u64 = 2;

/// The approximate size in bytes of each batch of entries that `pass_on` receives.
const PASSED_BYTES: usize = 1 << 20;

/// The log that results from the records read so far.
#[derive(Default)]
struct LogBuilder {
    log_start: Option<LogStart>,
    /// The terms of the entries, and their floor: the position before the first entry. If old
    /// segments were released, the floor is after the log start. A snapshot then covers at least
    /// all entries of the released segments.
    terms: EntryTerms,
    /// The entries after `passed`.
    entries: Vec<Entry>,
    /// The size of `entries`.
    entry_bytes: usize,
    hard_state: HardState,
    /// A snapshot covers all entries up to this index, so they are not kept.
    covered: Index,
    /// The index of the last entry that was handed to `pass_on`; initially `covered`.
    passed: Index,
    /// Whether reading began in the middle of a corrupt segment, and so skipped its preamble. The
    /// log start and the hard state may then be outdated.
    lacks_preamble: bool,
}

impl LogBuilder {
    /// Begins the log after `floor`, with an unknown log start.
    fn begin_without_preamble(&mut self, floor: LogPosition) -> Result<(), String> {
        self.lacks_preamble = true;
        let unknown = LogStart { metadata: SnapshotMetadata::default(), is_genesis: false };
        self.add_record(WalRecord::LogStart(unknown), floor)
    }

    /// Adopts the log start or the hard state from a preamble `record`, without checking it.
    ///
    /// This is used when reading starts in the middle of a corrupt segment, for the first preamble
    /// that follows. The earlier records are lost, so there is nothing to compare the preamble
    /// with.
    fn adopt_preamble(&mut self, record: &WalRecord) {
        match record {
            WalRecord::LogStart(log_start) => self.log_start = Some(log_start.clone()),
            WalRecord::HardState(state) => {
                self.hard_state = *state;
                self.lacks_preamble = false;
            }
            WalRecord::Entry(_) | WalRecord::Seal => {}
        }
    }

    /// Returns whether the entries take at least `PASSED_BYTES` and at least half of them are
    /// committed.
    fn has_many_committed(&self) -> bool {
        let middle = self.entries.get(self.entries.len() / 2);
        self.entry_bytes >= PASSED_BYTES
            && middle.is_some_and(|middle| middle.index <= self.hard_state.commit)
    }

    /// Removes and returns the entries that are known to be committed.
    ///
    /// Committed entries are never replaced, so they can be taken before the whole log is read.
    fn take_committed(&mut self) -> Vec<Entry> {
        let commit = self.hard_state.commit;
        let count = self.entries.partition_point(|entry| entry.index <= commit);
        let committed: Vec<Entry> = self.entries.drain(..count).collect();
        self.entry_bytes = self.entries.iter().map(entry_bytes).sum();
        self.passed = committed.last().map_or(self.passed, |last| last.index);
        committed
    }

    /// Returns the recorded hard state, with at least the term of the last entry.
    ///
    /// In a batch, entries precede the hard state, so a torn batch may contain entries of a new
    /// term without that term's hard state. In that case, the vote is empty. This is safe: a vote
    /// in that term was never durable, so it was never sent.
    fn hard_state(&self) -> HardState {
        let term = self.terms.last().term;
        if self.hard_state.term >= term {
            return self.hard_state;
        }
        HardState { term, vote: NodeId::default(), ..self.hard_state }
    }

    /// Checks that the segment with `header` continues `previous`. All records of `previous` must
    /// already have been added.
    fn check_link(&self, previous: &ScannedSegment, header: &SegmentHeader) -> Result<(), String> {
        if header.previous_chain != previous.chain_before_seal {
            return Err("the segment does not continue the previous one".to_owned());
        }
        if header.last_before != self.terms.last() {
            let LogPosition { index, term } = self.terms.last();
            return Err(format!("header mismatch: the log ends at index {index}, term {term}"));
        }
        Ok(())
    }

    /// Checks that records 0 and 1 of a segment repeat the log start and the hard state.
    ///
    /// In the oldest segment (`first`), there are no earlier records to compare them with.
    fn check_preamble(&self, record: &WalRecord, position: u64, first: bool) -> Result<(), String> {
        let same = match (position, record) {
            (0, WalRecord::LogStart(log_start)) => {
                first || self.log_start.as_ref() == Some(log_start)
            }
            (1, WalRecord::HardState(state)) => first || self.hard_state() == *state,
            (0 | 1, _) => false,
            _ => true,
        };
        if same { Ok(()) } else { Err("wrong log start or hard state".to_owned()) }
    }

    /// Adds a record. `last_before` is the last entry before the segment that contains the record.
    ///
    /// Fails with a description of the violated rule.
    fn add_record(&mut self, record: WalRecord, last_before: LogPosition) -> Result<(), String> {
        match record {
            WalRecord::Entry(entry) => return self.add_entry(entry),
            WalRecord::HardState(state) => self.hard_state = state,
            WalRecord::LogStart(log_start) => {
                if self.log_start.as_ref() == Some(&log_start) {
                    return Ok(());
                }
                let current = self.log_start.as_ref().map(|current| current.metadata.index);
                if let Some(current) =
                    current.filter(|current| log_start.metadata.index <= *current)
                {
                    return Err(format!(
                        "log start {} is not after {current}",
                        log_start.metadata.index
                    ));
                }

                let start = log_start.metadata.position();
                let is_released = current.is_none() && last_before.index > start.index;
                let floor = if is_released { last_before } else { start };
                if floor.index.get() >= COUNTER_LIMIT {
                    return Err(format!("no log reaches index {}", floor.index));
                }
                self.restart(floor);
                self.log_start = Some(log_start);
            }
            WalRecord::Seal => {}
        }
        Ok(())
    }

    fn add_entry(&mut self, entry: Entry) -> Result<(), String> {
        self.lower_floor(entry.index);
        let last = self.terms.last().index;
        let start_index =
            self.log_start.as_ref().map_or(last, |log_start| log_start.metadata.index);
        if entry.index <= start_index || entry.index > last.next() {
            return Err(format!(
                "entry {} follows neither the log start {start_index} nor the last entry {last}",
                entry.index
            ));
        }
        if entry.index <= self.passed && self.passed > self.covered {
            return Err(format!("entry {} replaces a committed entry", entry.index));
        }

        self.truncate(entry.index);
        let term = self.terms.last().term;
        if entry.term < term {
            return Err(format!("entry {} lowers term {term} to {}", entry.index, entry.term));
        }
        self.terms.push(entry.position());
        if entry.index > self.covered {
            self.entry_bytes += entry_bytes(&entry);
            self.entries.push(entry);
        }
        Ok(())
    }

    /// Removes all entries from `index` on.
    fn truncate(&mut self, index: Index) {
        self.terms.truncate(index);
        self.entries.truncate(self.entries.partition_point(|entry| entry.index < index));
    }

    /// Removes all entries. The next entry to be added must follow `floor`.
    fn restart(&mut self, floor: LogPosition) {
        self.terms = EntryTerms::new(floor);
        self.entries.clear();
    }

    /// Lowers `floor` so that it is before `index`, unless it already is. `floor` is the position
    /// before the first entry.
    ///
    /// The floor must be lowered if the oldest remaining segment replaces entries of a released
    /// segment. The term of the new floor is unknown. That term is not needed, because segments are
    /// released only if a snapshot covers the old floor.
    fn lower_floor(&mut self, index: Index) {
        let Some(log_start) = &self.log_start else { return };
        let start = log_start.metadata.position();
        if start.index < index && index <= self.terms.floor().index {
            let before = Index::new(index.get() - 1);
            self.restart(if before == start.index {
                start
            } else {
                LogPosition { index: before, term: Term::default() }
            });
        }
    }

    fn finish(self, dir: &Path, mut segments: Vec<ScannedSegment>) -> Result<RecoveredLog> {
        let hard_state = self.hard_state();
        let log_start = self.log_start.ok_or_else(|| {
            Error::corrupt(format!("the log in {} has no log start record", dir.display()))
        })?;
        // Set the last segment aside if it is empty, that is, has only its preamble. The next
        // segment to be created replaces it.
        let empty = segments.pop_if(|last| last.records == PREAMBLE_RECORDS);
        let last = segments.pop();
        let next_sequence = match (&empty, &last) {
            (Some(empty), _) => empty.segment.header.sequence,
            (None, Some(last)) => last.segment.header.sequence + 1,
            (None, None) => 1,
        };
        // A partly written (torn) batch can be in `last`, or in the `empty` segment after it.
        let truncated =
            [&last, &empty].into_iter().flatten().find_map(|scanned| scanned.truncated.clone());
        Ok(RecoveredLog {
            log_start,
            terms: self.terms,
            entries: self.entries,
            hard_state,
            sealed: segments.into_iter().map(|scanned| scanned.segment).collect(),
            previous_chain: last.as_ref().map_or(0, |last| last.chain_before_seal),
            last_segment: last,
            next_sequence,
            truncated,
        })
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + size_of::<Entry>()
}

#[cfg(test)]
mod tests;
