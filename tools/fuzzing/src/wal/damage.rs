//! Damages the files of a log, and determines how much data may be missing after that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::super::damage::damage;
use super::super::disk;
use super::super::input::CaseReader;
use super::history::{
    LogHistory, RECORDS, SECTOR, StateIndex, end_of, has_valid_checksum, sector_checksum, sequence,
    valid_sectors,
};

/// Damages the files of a closed log.
pub(super) struct LogDamage<'a> {
    log: &'a LogHistory,
    before: BTreeMap<PathBuf, Vec<u8>>,
    /// Whether a checksum was forged. Only the first guarantee in `wal/mod.rs` holds then.
    forged: bool,
}

impl<'a> LogDamage<'a> {
    pub(super) fn new(log: &'a LogHistory) -> Self {
        Self { log, before: files(log), forged: false }
    }

    /// Damages one file.
    pub(super) fn act(&mut self, input: &mut CaseReader<'_>) {
        let kind = input.byte() % 6;
        let mut paths: Vec<_> = disk::segments(&self.log.disk);
        paths.retain(|path| sequence(path).is_some());
        paths.push(PathBuf::from("data/identity"));
        let path = paths[input.below(paths.len())].clone();
        if kind == 4 {
            self.log.disk.delete(&path);
            return;
        }
        let mut bytes = disk::read(&self.log.disk, &path);
        let sector = input.below(bytes.len() / SECTOR) * SECTOR;
        match kind {
            // Some sectors are zeros.
            1 => {
                let count = 1 + input.below(4);
                bytes.iter_mut().skip(sector).take(count * SECTOR).for_each(|byte| *byte = 0);
            }
            // A sector has an earlier content.
            2 => {
                let old = self.log.old.get(&path).and_then(|old| old.get(sector..sector + SECTOR));
                copy(old.map(<[u8]>::to_vec), &mut bytes, sector);
            }
            // A sector has the content of another one.
            3 => {
                let from = input.below(bytes.len() / SECTOR) * SECTOR;
                copy(bytes.get(from..from + SECTOR).map(<[u8]>::to_vec), &mut bytes, sector);
            }
            // A changed sector has a valid checksum. A disk never does this.
            5 => {
                self.forged = true;
                let mut content = bytes.get(sector..).unwrap_or_default().to_vec();
                content.truncate(SECTOR - 4);
                damage(input, &mut content);
                content.resize(SECTOR - 4, 0);
                content.extend_from_slice(&sector_checksum(&bytes, sector, &content));
                copy(Some(content), &mut bytes, sector);
            }
            _ => damage(input, &mut bytes),
        }
        self.log.disk.put(&path, &bytes);
    }

    /// Returns whether any file has changed.
    pub(super) fn any(&self) -> bool {
        files(self.log) != self.before
    }

    /// Returns the oldest state that the log may have when it is opened again.
    ///
    /// Returns `None` if there is no such limit: a checksum was forged, or no segment is left.
    pub(super) fn floor(&self) -> Option<StateIndex> {
        if self.forged {
            return None;
        }
        let left = files(self.log);
        let mut segments = left.iter().filter_map(|(path, now)| Some((sequence(path)?, path, now)));
        let (last, path, now) = segments.next_back()?;
        let floor = self.of_segment(last, path, now);
        // If all records of a segment are lost, it looks like one that a crash left empty. In that
        // case, the seal of the previous segment may be missing too.
        let before = segments.next_back().filter(|_| floor == self.begin_of(last));
        let before = before.map(|(sequence, path, now)| self.of_segment(sequence, path, now));
        Some(before.map_or(floor, |before| before.min(floor)))
    }

    fn ends(&self) -> &BTreeMap<(u64, u64), StateIndex> {
        self.log.ends.as_ref().unwrap()
    }

    /// Returns the first state that was synced in this segment.
    fn begin_of(&self, sequence: u64) -> StateIndex {
        *self.ends().range((sequence, 0)..).next().unwrap().1
    }

    /// Returns the oldest state that recovery may find in this segment.
    fn of_segment(&self, sequence: u64, path: &Path, now: &[u8]) -> StateIndex {
        let was = &self.before[path];
        let end = end_of(was);
        let lost = (RECORDS..usize::try_from(end).unwrap()).step_by(SECTOR).any(|at| {
            let (was, left) = (was.get(at..at + SECTOR), now.get(at..at + SECTOR));
            let blank = |left: &[u8]| left.iter().all(|byte| *byte == 0);
            was != left && left.is_none_or(|left| has_valid_checksum(now, at) || blank(left))
        });
        let synced_end =
            valid_sectors(now).map(|(_, synced_end)| synced_end).max().unwrap_or_default();
        let known = self.ends().get(&(sequence, if lost { synced_end } else { end }));
        known.copied().unwrap_or_else(|| self.begin_of(sequence))
    }

    /// Returns whether a segment still has valid sectors after the end of its records.
    pub(super) fn has_sectors_after_end(&self) -> bool {
        files(self.log).iter().filter(|(path, _)| sequence(path).is_some()).any(|(_, now)| {
            let end = end_of(now).next_multiple_of(SECTOR as u64);
            valid_sectors(now).any(|(at, _)| at as u64 > end)
        })
    }
}

/// Returns the contents of the identity file and of all segments, except for empty files.
fn files(log: &LogHistory) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut paths = disk::segments(&log.disk);
    paths.retain(|path| sequence(path).is_some());
    paths.push(PathBuf::from("data/identity"));
    let files = paths.into_iter().map(|path| {
        let bytes = disk::read(&log.disk, &path);
        (path, bytes)
    });
    files.filter(|(_, bytes)| !bytes.is_empty()).collect()
}

fn copy(from: Option<Vec<u8>>, to: &mut [u8], at: usize) {
    let place = to.get_mut(at..at + SECTOR);
    if let (Some(from), Some(place)) = (from, place) {
        place.copy_from_slice(&from);
    }
}
