//! A snapshot that is received in pieces. An interrupted transfer can continue where it stopped.

use std::path::PathBuf;
use std::sync::Arc;

use super::super::{corrupt_error, io_context};
use super::{SnapshotDigest, SnapshotDir, SnapshotHeader, SnapshotInfo, SnapshotReader, file};
use crate::base::entry::{LogPosition, Section};
use crate::base::ids::{Index, Term};
use crate::base::vfs::{OpenMode, VfsFile};
use crate::error::{Error, ErrorKind, Result};

/// Identifies the file to receive, as the sender announced it. `finish` checks the received content
/// against these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotFileId {
    pub index: Index,
    pub term: Term,
    pub file_bytes: u64,
    pub hash: u64,
}

impl SnapshotFileId {
    fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term }
    }
}

/// A partly received file, which the next transfer of the same snapshot continues.
pub(super) struct PartialSnapshot {
    id: SnapshotFileId,
    path: PathBuf,
    received_bytes: u64,
}

/// A snapshot that is being received.
///
/// If this value is dropped before the transfer is complete, the next transfer of the same snapshot
/// continues with the same file.
pub struct IncomingSnapshot {
    inner: Arc<SnapshotDir>,
    id: SnapshotFileId,
    path: PathBuf,
    /// The number of bytes that were received, from the start of the file.
    received_bytes: u64,
    /// The header of the file, after `finish` has checked the content.
    verified_header: Option<SnapshotHeader>,
    /// The size and hash of the file that `replace` wrote in place of the received file, if any.
    replacement: Option<SnapshotDigest>,
    /// Whether the file was adopted or removed. A later transfer then cannot continue it.
    is_finished: bool,
}

impl IncomingSnapshot {
    pub(super) fn begin(inner: &Arc<SnapshotDir>, id: SnapshotFileId) -> Result<Self> {
        let partial = inner.state.lock().partial.take();
        let (path, received_bytes) = match partial {
            Some(partial) if partial.id == id => (partial.path, partial.received_bytes),
            other => {
                if let Some(other) = other {
                    inner.vfs.remove(&other.path).map_err(io_context("remove", &other.path))?;
                }
                let path = inner.temp_path(id.position(), "staged");
                inner.vfs.open(&path, OpenMode::Create).map_err(io_context("create", &path))?;
                (path, 0)
            }
        };
        Ok(Self {
            inner: Arc::clone(inner),
            id,
            path,
            received_bytes,
            verified_header: None,
            replacement: None,
            is_finished: false,
        })
    }

    /// Returns the id of the file.
    pub fn id(&self) -> &SnapshotFileId {
        &self.id
    }

    /// Returns the number of received bytes, which is the offset of the next piece.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Writes a piece of the file. Bytes that were already received are skipped.
    ///
    /// # Errors
    ///
    /// Fails with `is_invalid` if the piece leaves a gap or exceeds the announced size.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        let end = offset.saturating_add(bytes.len() as u64);
        if offset > self.received_bytes || end > self.id.file_bytes {
            return Err(Error::invalid(format!(
                "snapshot bytes {offset} to {end} out of range: received {} of {}",
                self.received_bytes, self.id.file_bytes
            )));
        }
        let skip = usize::try_from(self.received_bytes - offset).unwrap_or(usize::MAX);
        if let Some(fresh) = bytes.get(skip..).filter(|fresh| !fresh.is_empty()) {
            let file = self.open(OpenMode::Write)?;
            file.write_at(self.received_bytes, fresh).map_err(io_context("write", &self.path))?;
            self.received_bytes = end;
        }
        Ok(())
    }

    /// Checks that the file is complete and intact, and that it has the announced size and hash.
    /// Makes its content durable.
    ///
    /// Returns the header and a reader for the sections. If the content is wrong, this removes the
    /// file, and the next transfer starts from the beginning.
    pub fn finish(&mut self) -> Result<(SnapshotHeader, SnapshotReader)> {
        match self.verify().and_then(|header| Ok((header, self.open_sections()?.1))) {
            Ok((header, sections)) => {
                self.verified_header = Some(header.clone());
                Ok((header, sections))
            }
            Err(error) => {
                if error.is_corrupt() || error.kind() == ErrorKind::Foreign {
                    self.remove();
                }
                Err(error)
            }
        }
    }

    /// Replaces the received file with a new file that has the same header, but the given
    /// `sections`.
    ///
    /// This is needed because a received snapshot lists the sender's history files, while this
    /// member must list its own. Call `finish` first.
    pub fn replace(
        &mut self,
        sections: impl Iterator<Item = Result<Section>>,
    ) -> Result<SnapshotInfo> {
        let header = self.verified_header.clone().expect("the file was checked");
        let vfs = &*self.inner.vfs;
        let path = self.inner.temp_path(self.id.position(), "staged");
        let new = vfs.open(&path, OpenMode::Create).map_err(io_context("create", &path))?;
        let written = file::write(&*new, &path, &header, sections);
        drop(new);
        // Ignore failed removals here and below: the next open removes leftover files.
        if written.is_err() {
            let _ = vfs.remove(&path);
        }
        let digest = written?;
        let received_path = std::mem::replace(&mut self.path, path);
        let _ = vfs.remove(&received_path);
        self.replacement = Some(digest);
        Ok(SnapshotInfo::new(header, digest))
    }

    /// Opens the file for one operation. The file must not be open when `adopt` renames it.
    fn open(&self, mode: OpenMode) -> Result<Box<dyn VfsFile>> {
        self.inner.vfs.open(&self.path, mode).map_err(io_context("open", &self.path))
    }

    /// Returns the header and a reader for the sections.
    pub fn open_sections(&self) -> Result<(SnapshotHeader, SnapshotReader)> {
        file::open(self.open(OpenMode::Read)?, &self.path)
    }

    fn verify(&self) -> Result<SnapshotHeader> {
        let id = &self.id;
        if self.received_bytes != id.file_bytes {
            let text = format!(
                "incomplete snapshot: received {} of {} bytes",
                self.received_bytes, id.file_bytes
            );
            return Err(Error::invalid(text));
        }
        let (header, sections) = self.open_sections()?;
        self.inner.check_header(&self.path, id.position(), &header)?;
        let digest = sections.verify()?;
        if (digest.file_bytes, digest.hash) != (id.file_bytes, id.hash) {
            return Err(corrupt_error(&self.path, 0, "the hash or size is not the announced one"));
        }
        self.open(OpenMode::Write)?.sync().map_err(io_context("sync", &self.path))?;
        Ok(header)
    }

    /// Renames the checked file to its final name, and makes the name durable.
    ///
    /// If this fails, the call can be repeated.
    pub(super) fn adopt(&mut self) -> Result<(LogPosition, SnapshotInfo)> {
        let Some(header) = &self.verified_header else {
            return Err(Error::invalid("a snapshot must be checked with `finish` before `adopt`"));
        };
        let format = header.format;
        let metadata = header.metadata.clone();
        let key = metadata.position();
        if !self.is_finished {
            let path = self.inner.path(key);
            self.inner.vfs.rename(&self.path, &path).map_err(io_context("rename", &self.path))?;
            self.is_finished = true;
        }
        self.inner.vfs.sync_dir(&self.inner.dir).map_err(io_context("sync", &self.inner.dir))?;
        let received = SnapshotDigest { file_bytes: self.id.file_bytes, hash: self.id.hash };
        let SnapshotDigest { file_bytes, hash } = self.replacement.unwrap_or(received);
        Ok((key, SnapshotInfo { format, metadata, file_bytes, hash }))
    }

    /// Removes the file, so that the next transfer starts from the beginning.
    pub fn discard(mut self) {
        self.remove();
    }

    fn remove(&mut self) {
        self.is_finished = true;
        // Ignore a failure: the next open removes the file.
        let _ = self.inner.vfs.remove(&self.path);
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        if self.replacement.is_some() {
            // `replace` has swapped the received file for another, so no transfer can continue it.
            self.remove();
            return;
        }
        let path = std::mem::take(&mut self.path);
        let partial = PartialSnapshot { id: self.id, path, received_bytes: self.received_bytes };
        let replaced = self.inner.state.lock().partial.replace(partial);
        if let Some(replaced) = replaced {
            // A concurrent transfer has also left an incomplete file. Only one such file is
            // remembered, so remove the other transfer's file.
            let _ = self.inner.vfs.remove(&replaced.path);
        }
    }
}
