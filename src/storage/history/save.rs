//! Saves the history for a snapshot: appends the new records, and rewrites some older files.
//!
//! - A file whose records are all freed is dropped.
//! - A file that is at least half freed, or corrupt, is rewritten with the records that are left.
//! - On a disk with little space, a file is already rewritten when an eighth of it is freed,
//!   provided that its remaining records fit on the disk.
//! - If there are many small files, the smallest neighbors are merged.
//!
//! The constants below limit how much one snapshot rewrites, and say when files are too many.
//!
//! A rewrite that fails changes nothing, and does not fail the snapshot. A file with a value that
//! cannot be read stays until that value is repaired or freed.

use std::ops::Range;
use std::sync::Arc;

use super::HistoryFiles;
use super::directory::HistoryDir;
use super::file::HistoryFile;
use super::format::FILE_BYTES;
use super::writer::HistoryWriter;
use crate::base::escaped::Escaped;
use crate::error::{ErrorKind, Result};
use crate::mvcc::{HistoryPart, PinnedHistory, Position, PositionCursor, Record};

/// Limits how much old data a snapshot rewrites. The budget is this factor times the bytes that the
/// snapshot appends, and at least one full file. If the rewritten files are half freed, the
/// snapshot copies at most one old byte for each new byte.
const REWRITE_FACTOR: u64 = 2;

/// Small files are merged once the number of files exceeds this limit. The limit rises by one for
/// every `BYTES_PER_EXTRA_FILE` bytes of live records.
const MAX_SMALL_FILES: usize = 64;
const BYTES_PER_EXTRA_FILE: u64 = 16 << 20;

/// Rewrites leave this much of the disk free, or a quarter of the free space if that is less.
const MIN_FREE_BYTES: u64 = 8 << 20;

/// The number of adjacent files that one merge combines.
const MERGED_FILES: usize = 8;

/// A callback that runs after each group of blocks is written. If it fails, the save stops.
pub type Pause<'a> = &'a dyn Fn() -> Result<()>;

/// A history file that belongs to the previous snapshot and still has records that are not freed.
struct OldFile {
    file: Arc<HistoryFile>,
    positions: Range<Position>,
    /// The size of the file's records that are not freed.
    live_bytes: u64,
    /// Whether all remaining records are readable, as far as is known.
    is_readable: bool,
    /// Whether this snapshot rewrites the file.
    is_selected: bool,
}

/// Writes the records of `history` that are not in a file yet. Returns all files that the new
/// snapshot must list.
///
/// Pins only the records that it will write, so that GC and eviction can free the other records
/// meanwhile.
pub(super) fn save(
    dir: &Arc<HistoryDir>,
    history: PinnedHistory,
    pause: Pause<'_>,
) -> Result<HistoryFiles> {
    let mut old = old_files(&history);
    let unsaved = unsaved_positions(&history);
    let appended_bytes = history.size_in(&unsaved);
    // Subtract the space for the new records. They take about 25% more space in a file than
    // `appended_bytes`, because each record is also stored as a stub.
    let free = dir.free_bytes().saturating_sub(appended_bytes / 4 * 5);
    let room = free - MIN_FREE_BYTES.min(free / 4);
    select_rewrites(&mut old, FILE_BYTES.max(appended_bytes * REWRITE_FACTOR), room);

    // Group the files into runs. Adjacent selected files form one run, which is rewritten as a
    // whole. Each unselected file is a separate run.
    //
    // Pin only the new records and the records of the selected runs. Dropping `history` releases
    // the rest.
    let runs = old.chunk_by(|a, b| a.is_selected && b.is_selected).map(|run| {
        let positions = run[0].positions.start..run[run.len() - 1].positions.end;
        (run, run[0].is_selected.then(|| history.part(positions)))
    });
    let runs = Vec::from_iter(runs);
    let unsaved = history.part(unsaved);
    let revision = history.revision();
    drop(history);

    let appended = write(dir, unsaved, pause)?;
    let mut files = Vec::new();
    let mut is_rewrite_overdue = false;
    for (run, selected) in runs {
        if let Some(part) = selected {
            match write(dir, part, pause) {
                Ok(rewritten) => {
                    files.extend(rewritten);
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::Closed => return Err(error),
                Err(error) => {
                    tracing::debug!(error = %Escaped(&error), "a history file is rewritten later");
                    is_rewrite_overdue |= run.iter().any(|old| old.file.is_corrupt());
                }
            }
        }
        files.extend(run.iter().map(|old| Arc::clone(&old.file)));
    }
    files.extend(appended);
    Ok(HistoryFiles { is_rewrite_overdue, ..HistoryFiles::new(dir, files, revision) })
}

/// Writes the records that are newer than the files of `history`, if a snapshot has `listed` them.
///
/// The snapshot does not need the other records, and a nearly full disk may have no room for them.
pub(super) fn append_listed(
    dir: &Arc<HistoryDir>,
    history: &PinnedHistory,
    mut listed: PositionCursor,
) -> Result<Vec<Arc<HistoryFile>>> {
    let unsaved = history.part(unsaved_positions(history));
    let needed = unsaved.whole().filter(|result| match result {
        Ok(record) => listed.seek(record.position()),
        Err(_) => true,
    });
    write_records(dir, needed, &|| Ok(()))
}

fn unsaved_positions(history: &PinnedHistory) -> Range<Position> {
    let start = history.files().map_or(Position::default(), |files| (files.revision().next(), 0));
    start..(history.revision().next(), 0)
}

#[expect(clippy::needless_pass_by_value, reason = "the records are freed once they are written")]
fn write(
    dir: &Arc<HistoryDir>,
    part: HistoryPart,
    pause: Pause<'_>,
) -> Result<Vec<Arc<HistoryFile>>> {
    write_records(dir, part.whole(), pause)
}

pub(super) fn write_records(
    dir: &Arc<HistoryDir>,
    records: impl Iterator<Item = Result<Record>>,
    pause: Pause<'_>,
) -> Result<Vec<Arc<HistoryFile>>> {
    let mut writer = HistoryWriter::new(dir);
    for record in records {
        if writer.push(&record?)? {
            pause()?;
        }
    }
    writer.finish()
}

fn old_files(history: &PinnedHistory) -> Vec<OldFile> {
    let Some(files) = history.files() else { return Vec::new() };
    let old = HistoryFiles::of(&**files).ranges().map(|(file, positions)| {
        let live_bytes = history.size_in(&positions);
        // The file cannot be rewritten while a corrupt block holds a value that is not in memory
        // (its record is a stub). That block may be the value's only copy, so the file stays until
        // the record is freed.
        let mut corrupt = file.corrupt_positions().into_iter();
        let is_readable = corrupt.all(|range| !history.records_in(range).any(Record::is_stub));
        OldFile { file: Arc::clone(file), positions, live_bytes, is_readable, is_selected: false }
    });
    old.filter(|old| old.live_bytes > 0).collect()
}

/// Selects the files to rewrite: corrupt files, partly freed files, and small files to merge.
///
/// Partly freed files are selected until their remaining records add up to `budget` bytes. Such a
/// file is skipped if its remaining records do not fit into `room`, the free disk space.
fn select_rewrites(old: &mut [OldFile], mut budget: u64, mut room: u64) {
    let min_freed_divisor = if room < FILE_BYTES { 8 } else { 2 };
    for old in old.iter_mut().filter(|old| old.is_readable) {
        let freed = old.file.entry.record_bytes.saturating_sub(old.live_bytes);
        let is_worthwhile = freed * min_freed_divisor >= old.file.entry.record_bytes;
        old.is_selected =
            old.file.is_corrupt() || (is_worthwhile && budget > 0 && old.live_bytes <= room);
        let bytes = if old.is_selected { old.live_bytes } else { 0 };
        budget = budget.saturating_sub(bytes);
        room = room.saturating_sub(bytes);
    }

    let live_bytes = |files: &[OldFile]| files.iter().map(|old| old.live_bytes).sum::<u64>();
    if old.len() as u64 > MAX_SMALL_FILES as u64 + live_bytes(old) / BYTES_PER_EXTRA_FILE {
        let windows = old.windows(MERGED_FILES).zip(0..);
        let readable = windows.filter(|(files, _)| files.iter().all(|old| old.is_readable));
        if let Some((_, first)) = readable.min_by_key(|(files, _)| live_bytes(files)) {
            for old in &mut old[first..first + MERGED_FILES] {
                old.is_selected = true;
            }
        }
    }
}
