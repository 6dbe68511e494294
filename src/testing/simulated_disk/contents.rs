//! The bytes of one file, and the effect of a power failure on them.
//!
//! `bytes` is the current content. Before a write changes a sector, a copy of the sector (an image)
//! is saved. A successful sync discards the images. After a power failure, a sector can therefore
//! have any of its contents since the last sync: one of the saved images, or the current content.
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

/// A sync shrinks the capacity of `SectorFile::images` to this number, to free memory.
const IMAGE_CAPACITY_AFTER_SYNC: usize = 2_000;

/// The content of a file, with the old sector contents (images) that a power failure may restore.
#[derive(Clone, Debug, Default)]
pub(super) struct SectorFile {
    /// The current content.
    bytes: Vec<u8>,
    /// The minimum length after a power failure. It is never more than the current length.
    synced_len: usize,
    /// The highest end offset of all writes since the last sync.
    written_end: usize,
    /// The old content of each overwritten sector, in the order of the writes.
    images: Vec<SectorImage>,
    /// How many of the first `images` are older than a failed sync. A later successful sync
    /// discards such an image only if its sector was written again.
    failed_sync_images: usize,
}

impl SectorFile {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns how many of `len` bytes fit at `offset` if the file may grow by `free_bytes` bytes.
    ///
    /// If not all bytes fit, the file grows only up to the end of a sector.
    pub(super) fn bytes_that_fit(&self, offset: usize, len: usize, free_bytes: usize) -> usize {
        let most = self.bytes.len().saturating_add(free_bytes);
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
            let content = old[..old.len().min(SECTOR)].into();
            self.images.push(SectorImage { sector, content });
        }

        if offset > self.bytes.len() {
            self.bytes.resize(offset, 0);
        }
        let (overwriting, appended) = data.split_at((self.bytes.len() - offset).min(data.len()));
        if let Some(target) = self.bytes.get_mut(offset..offset + overwriting.len()) {
            target.copy_from_slice(overwriting);
        }
        self.bytes.extend_from_slice(appended);
        self.written_end = self.written_end.max(end);
    }

    /// Makes everything that was written since the last sync durable.
    ///
    /// Sectors are written completely, so the durable length includes the whole last sector. If an
    /// earlier sync failed, its sectors become durable only if they were written again since.
    pub(super) fn sync(&mut self) {
        let written_end = self.written_end.next_multiple_of(SECTOR).min(self.bytes.len());
        self.synced_len = self.synced_len.max(written_end);
        self.written_end = 0;

        let rewritten: BTreeSet<_> = match self.failed_sync_images {
            0 => BTreeSet::new(),
            failed_sync_images => {
                self.images.drain(failed_sync_images..).map(|image| image.sector).collect()
            }
        };
        self.images.truncate(self.failed_sync_images);
        self.images.retain(|image| !rewritten.contains(&image.sector));
        self.images.shrink_to(IMAGE_CAPACITY_AFTER_SYNC);
        self.failed_sync_images = self.images.len();
    }

    /// Records a failed sync: a power failure may lose the data written since the last sync.
    ///
    /// No later sync makes this data durable, unless it is written again first.
    pub(super) fn sync_failed(&mut self) {
        self.written_end = 0;
        self.failed_sync_images = self.images.len();
    }

    /// Simulates a power failure that loses a random part of the data that is not durable.
    pub(super) fn lose_some(&mut self, rng: &mut SimRng) {
        let old = self.synced_len;
        let new = self.bytes.len();
        if old == new && self.images.is_empty() {
            return;
        }
        let kept = match rng.below(3) {
            0 => old,
            1 => new,
            _ => (old + rng.position(new - old + 1)).next_multiple_of(SECTOR).min(new),
        };

        self.bytes.resize(kept.next_multiple_of(SECTOR), 0);
        self.images.sort_by_key(|image| image.sector);
        for images in self.images.chunk_by(|a, b| a.sector == b.sector) {
            // Pick a random old image. The extra choice, `images.len()`, keeps the sector's current
            // content.
            let drawn = rng.position(images.len() + 1);
            if let Some(image) = images.get(drawn) {
                image.restore(&mut self.bytes);
            }
        }
        self.bytes.truncate(kept);
        self.mark_durable(kept);
    }

    /// Simulates a power failure that loses everything that is not durable.
    pub(super) fn lose_all(&mut self) {
        self.bytes.resize(self.synced_len.next_multiple_of(SECTOR), 0);
        for image in self.images.iter().rev() {
            image.restore(&mut self.bytes);
        }
        self.bytes.truncate(self.synced_len);
        self.mark_durable(self.synced_len);
    }

    /// Changes the bytes directly, without a write. The result is durable.
    pub(super) fn edit<T>(&mut self, edit: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let result = edit(&mut self.bytes);
        self.mark_durable(self.bytes.len());
        result
    }

    /// Flips a random durable bit, and returns its byte offset, or `None` without durable data.
    pub(super) fn corrupt(&mut self, rng: &mut SimRng) -> Option<usize> {
        let dirty: BTreeSet<_> = self.images.iter().map(|image| image.sector).collect();
        let sectors = 0..self.synced_len.div_ceil(SECTOR);
        let sectors: Vec<_> = sectors.filter(|sector| !dirty.contains(sector)).collect();
        let start = rng.pick(&sectors)? * SECTOR;
        let at = start + rng.position((self.synced_len - start).min(SECTOR));
        let bit = rng.below(8);
        *self.bytes.get_mut(at)? ^= 1 << bit;
        Some(at)
    }

    /// Returns the size of the saved images in bytes.
    #[cfg(test)]
    pub(super) fn saved_image_bytes(&self) -> usize {
        self.images.len() * SECTOR
    }

    fn mark_durable(&mut self, len: usize) {
        self.synced_len = len;
        self.written_end = 0;
        self.failed_sync_images = 0;
        self.images.clear();
    }
}

/// The content that a sector had before a write.
#[derive(Clone, Debug)]
struct SectorImage {
    /// The number of the sector in its file.
    sector: usize,
    /// The bytes up to the end of the file. The rest of the sector is blank.
    content: Box<[u8]>,
}

impl SectorImage {
    /// Copies the image into its sector, unless the sector is after the end of `bytes`.
    fn restore(&self, bytes: &mut [u8]) {
        if let Some(target) = bytes.get_mut(self.sector * SECTOR..(self.sector + 1) * SECTOR) {
            target.fill(0);
            target[..self.content.len()].copy_from_slice(&self.content);
        }
    }
}
