//! The bytes of one file, and the effect of a power failure on them.
//!
//! `bytes` is the current content. Before a write changes a sector, an image of the sector is
//! saved. A successful sync discards the images. After a power failure, a sector can therefore have
//! any of its contents since the last sync: one of the saved images, or the current content.
//!
//! ```text
//!   synced   write A   write B            saved      in the file
//!     old ───── A ─────── B               old, A     B
//! ```
//!
//! The cost of writes and syncs depends on the sectors that they concern, not on the length of the
//! file.

use std::collections::BTreeSet;

use super::super::rng::SimRng;

/// The number of bytes that a disk writes either completely or not at all.
pub(super) const SECTOR: usize = 512;

/// The maximum number of images for which memory is kept after a sync.
const KEPT_IMAGES: usize = 2_000;

/// The content of a file, with the images that a power failure may restore.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    /// The current content.
    bytes: Vec<u8>,
    /// The minimum length after a power failure. It is never more than the current length.
    synced_len: usize,
    /// The largest offset at which a write since the last sync ended.
    reach: usize,
    /// The sectors before each write, in the order of the writes.
    images: Vec<(usize, [u8; SECTOR])>,
    /// The number of images that are older than a failed sync.
    doubtful: usize,
}

impl Contents {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns how many of `len` bytes fit at `offset` if the file may grow by `room` bytes.
    ///
    /// If not all bytes fit, the file grows only up to the end of a sector.
    pub(super) fn fitting(&self, offset: usize, len: usize, room: usize) -> usize {
        let most = self.bytes.len().saturating_add(room);
        if offset.saturating_add(len) <= most {
            return len;
        }
        let whole = most - most % SECTOR;
        whole.max(self.bytes.len()).saturating_sub(offset).min(len)
    }

    /// Writes `data`, and extends the file if necessary. The data is not durable yet.
    pub(super) fn write(&mut self, offset: usize, data: &[u8]) {
        if data.is_empty() {
            return;
        }
        let end = offset.saturating_add(data.len());
        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            let old = self.bytes.get(sector * SECTOR..).unwrap_or_default();
            let image = old.first_chunk().copied().unwrap_or_else(|| {
                // The file ends here, so the rest of the sector is blank.
                std::array::from_fn(|at| old.get(at).copied().unwrap_or_default())
            });
            self.images.push((sector, image));
        }
        if offset > self.bytes.len() {
            self.bytes.resize(offset, 0);
        }
        let (over, beyond) = data.split_at((self.bytes.len() - offset).min(data.len()));
        if let Some(place) = self.bytes.get_mut(offset..offset + over.len()) {
            place.copy_from_slice(over);
        }
        self.bytes.extend_from_slice(beyond);
        self.reach = self.reach.max(end);
    }

    /// Makes everything that was written since the last sync durable.
    ///
    /// Sectors are written completely, so the durable length includes the whole last sector. Of the
    /// data of a failed sync, only the sectors that were written again become durable.
    pub(super) fn sync(&mut self) {
        let reach = self.reach.next_multiple_of(SECTOR).min(self.bytes.len());
        self.synced_len = self.synced_len.max(reach);
        self.reach = 0;
        let rewritten: BTreeSet<_> = match self.doubtful {
            0 => BTreeSet::new(),
            doubtful => self.images.drain(doubtful..).map(|(sector, _)| sector).collect(),
        };
        self.images.truncate(self.doubtful);
        self.images.retain(|(sector, _)| !rewritten.contains(sector));
        self.images.shrink_to(KEPT_IMAGES);
        self.doubtful = self.images.len();
    }

    /// Marks the data that was written since the last sync as doubtful, because a sync has failed.
    ///
    /// No later sync makes this data durable, unless it is written again first.
    pub(super) fn sync_failed(&mut self) {
        self.reach = 0;
        self.doubtful = self.images.len();
    }

    /// Simulates a power failure that loses a random part of the data that is not durable.
    pub(super) fn lose_some(&mut self, rng: &mut SimRng) {
        let (old, new) = (self.synced_len, self.bytes.len());
        if old == new && self.images.is_empty() {
            return;
        }
        let kept = match rng.below(3) {
            0 => old,
            1 => new,
            _ => (old + rng.place(new - old + 1)).next_multiple_of(SECTOR).min(new),
        };
        self.bytes.resize(kept.next_multiple_of(SECTOR), 0);
        self.images.sort_by_key(|(sector, _)| *sector);
        for images in self.images.chunk_by(|a, b| a.0 == b.0) {
            let drawn = rng.place(images.len() + 1);
            if let Some(image) = images.get(drawn) {
                put_back(image, &mut self.bytes);
            }
        }
        self.bytes.truncate(kept);
        self.settle_at(kept);
    }

    /// Simulates a power failure that loses everything that is not durable.
    pub(super) fn lose_all(&mut self) {
        self.bytes.resize(self.synced_len.next_multiple_of(SECTOR), 0);
        for image in self.images.iter().rev() {
            put_back(image, &mut self.bytes);
        }
        self.bytes.truncate(self.synced_len);
        self.settle_at(self.synced_len);
    }

    /// Changes the bytes directly, without a write. The result is durable.
    pub(super) fn edit<T>(&mut self, edit: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let result = edit(&mut self.bytes);
        self.settle_at(self.bytes.len());
        result
    }

    /// Flips a random durable bit, and returns the offset of its byte if there is one.
    pub(super) fn rot(&mut self, rng: &mut SimRng) -> Option<usize> {
        let dirty: BTreeSet<_> = self.images.iter().map(|(sector, _)| *sector).collect();
        let sectors = 0..self.synced_len.div_ceil(SECTOR);
        let sectors: Vec<_> = sectors.filter(|sector| !dirty.contains(sector)).collect();
        let start = rng.pick(&sectors)? * SECTOR;
        let at = start + rng.place((self.synced_len - start).min(SECTOR));
        let bit = rng.below(8);
        *self.bytes.get_mut(at)? ^= 1 << bit;
        Some(at)
    }

    /// Returns the size of the saved images in bytes.
    #[cfg(test)]
    pub(super) fn saved(&self) -> usize {
        self.images.len() * SECTOR
    }

    fn settle_at(&mut self, len: usize) {
        (self.synced_len, self.reach, self.doubtful) = (len, 0, 0);
        self.images.clear();
    }
}

/// Copies an image into a sector, unless the sector is after the end of `bytes`.
fn put_back((sector, image): &(usize, [u8; SECTOR]), bytes: &mut [u8]) {
    if let Some(place) = bytes.get_mut(sector * SECTOR..(sector + 1) * SECTOR) {
        place.copy_from_slice(image);
    }
}
