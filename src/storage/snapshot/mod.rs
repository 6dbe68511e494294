//! Snapshot files: each has the state as of one log entry, and lists its history files.
//!
//! # Overview
//!
//! A snapshot is written to a temporary file, made durable, and then renamed. A file with its final
//! name was therefore complete once, but it can be corrupted later. The whole content of the newest
//! snapshot is checked when the directory is opened. Other snapshots are checked while they are
//! read.
//!
//! ```text
//!   write                                     receive
//!     create  …64-….1.tmp                       create  …64-….1.staged
//!     write all sections                        write the pieces as they arrive; after an
//!     sync                                      interruption, continue with the same file
//!     rename  → …64-….snapshot                  finish: check the whole file
//!     sync_dir                                  replace: list the own history files instead
//!                                               adopt: sync, rename → …64-….snapshot, sync_dir
//!     remove the oldest snapshots               only then: `Wal::install`
//! ```
//!
//! # Invariants
//!
//! - `<index>-<term>.snapshot` contains the state at that index and term, or it is corrupt. When
//!   the directory is opened, a corrupt file is renamed to `*.broken`, and the next older snapshot
//!   is used.
//! - If a crash happens between `adopt` and `Wal::install`, recovery needs an older snapshot. A
//!   received snapshot therefore does not count towards the maximum number of snapshots until a
//!   newer one is added.
//!
//! # Scope
//!
//! The history files and the state machine define the content of the sections. The replica decides
//! when to take a snapshot.

mod file;
mod incoming;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{HistoryStore, StateReceiver, corrupt_error, io_context, io_error, list, parse_hex};
use crate::base::entry::{LogPosition, Section, SnapshotMetadata};
use crate::base::escaped::Escaped;
use crate::base::format::Format;
use crate::base::ids::{ClusterId, Index, Term};
use crate::base::vec_map::{VecMap, VecSet};
use crate::base::vfs::{OpenMode, Vfs, parent_dir};
use crate::error::{Error, ErrorKind, Result};
use file::SnapshotDigest;
pub(super) use file::is_other_kind;
pub use file::{SnapshotHeader, SnapshotReader, encode as encode_snapshot};
pub use incoming::{IncomingSnapshot, SnapshotFileId};

/// The position, size and hash of a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    pub format: Format,
    pub metadata: SnapshotMetadata,
    pub file_bytes: u64,
    /// The hash of the whole content. Equal content has an equal hash.
    pub hash: u64,
}

/// The snapshots of one node. Clones share the same state.
#[derive(Clone)]
pub struct SnapshotStore {
    inner: Arc<SnapshotDir>,
    history: HistoryStore,
}

struct SnapshotDir {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    /// The number of snapshots to keep; at least one.
    max_snapshots: usize,
    state: Mutex<SnapshotDirState>,
}

impl SnapshotInfo {
    fn new(header: SnapshotHeader, digest: SnapshotDigest) -> Self {
        let SnapshotDigest { file_bytes, hash } = digest;
        Self { format: header.format, metadata: header.metadata, file_bytes, hash }
    }

    pub(super) fn key(&self) -> LogPosition {
        self.metadata.position()
    }
}

#[derive(Default)]
struct SnapshotDirState {
    cluster: ClusterId,
    infos: VecMap<LogPosition, SnapshotInfo>,
    /// The last received snapshot, if its installation may be incomplete. It does not count towards
    /// `max_snapshots`.
    adopted: Option<LogPosition>,
    /// The snapshots that this node has read for a transfer to another member since it last wrote a
    /// snapshot. They do not count towards `max_snapshots`, because a transfer can take longer than
    /// the time between two snapshots.
    sent: VecSet<LogPosition>,
    /// The previous value of `sent`, saved when the last snapshot was written. Transfers of these
    /// snapshots may still be running.
    sent_before: VecSet<LogPosition>,
    /// The file of an interrupted transfer, if no [`IncomingSnapshot`] has it open. A later
    /// transfer can continue it.
    partial: Option<incoming::PartialSnapshot>,
    /// The number of corrupt snapshots that were found when the directory was opened.
    broken: u64,
    /// A counter that makes the names of temporary files unique.
    temp_counter: u64,
}

/// Whether the log continues from a snapshot, so that recovery can use the two together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SnapshotMatch {
    Usable,
    /// There is a gap between the snapshot and the log. The snapshot is kept but not used.
    TooOld,
    /// The log does not contain the index and term of the snapshot. The snapshot was received, but
    /// a crash prevented its installation.
    NotInLog,
}

impl SnapshotStore {
    /// Creates the store without reading any file.
    pub(super) fn new(vfs: Arc<dyn Vfs>, dir: PathBuf, max_snapshots: usize) -> Self {
        let max_snapshots = max_snapshots.max(1);
        let state = Mutex::default();
        let history = HistoryStore::new(Arc::clone(&vfs), dir.clone());
        Self { inner: Arc::new(SnapshotDir { vfs, dir, max_snapshots, state }), history }
    }

    /// Forgets all snapshots, and from now on accepts only snapshots of `cluster`.
    pub(super) fn reset(&self, cluster: ClusterId) {
        *self.inner.state.lock() = SnapshotDirState { cluster, ..SnapshotDirState::default() };
    }

    /// Returns the positions of all snapshot files, oldest first. The files may be corrupt.
    pub(super) fn file_keys(&self) -> Result<Vec<LogPosition>> {
        let names = list(&*self.inner.vfs, &self.inner.dir)?;
        Ok(names.iter().filter_map(|name| parse_name(name)).collect())
    }

    pub(super) fn open_file(&self, key: LogPosition) -> Result<(SnapshotHeader, SnapshotReader)> {
        self.inner.open(key)
    }

    pub(super) fn path(&self, key: LogPosition) -> PathBuf {
        self.inner.path(key)
    }

    pub(super) fn newest_key(&self) -> Option<LogPosition> {
        self.inner.state.lock().infos.keys().next_back().copied()
    }

    /// Checks the whole newest snapshot file, reading it from the device instead of the page cache.
    pub(super) fn verify_newest(&self) -> Result<()> {
        let Some(key) = self.newest_key() else { return Ok(()) };
        let path = self.path(key);
        let file = self.inner.vfs.open_direct(&path).map_err(io_context("open", &path))?;
        let (header, sections) = file::open(file, &path)?;
        self.inner.check_header(&path, key, &header)?;
        sections.verify()?;
        Ok(())
    }

    /// Removes the oldest snapshots until `max` are left, not counting those being transferred.
    pub(super) fn prune_to(&self, max: usize) {
        let sent = self.inner.state.lock().sent.clone();
        self.inner.prune_to(max, &sent);
    }

    /// Removes all snapshots except the newest, and except those that may still be in transfer.
    pub fn prune_older(&self) {
        let state = self.inner.state.lock();
        let sent = state.sent.iter().chain(state.sent_before.iter()).copied().collect();
        drop(state);
        self.inner.prune_to(1, &sent);
    }

    /// Returns the history files that the snapshots share.
    pub fn history(&self) -> &HistoryStore {
        &self.history
    }

    /// Reads a snapshot completely, and passes its state to `receiver`.
    ///
    /// Without a snapshot, `receiver` restores the initial state.
    pub(crate) fn restore(
        &self,
        key: Option<LogPosition>,
        receiver: &mut dyn StateReceiver,
    ) -> Result<Option<SnapshotInfo>> {
        let Some(key) = key else {
            receiver.restore(None)?;
            return Ok(None);
        };
        let (header, mut sections) = self.inner.open(key)?;
        receiver.restore(Some((&header, &mut sections)))?;
        Ok(Some(SnapshotInfo::new(header, sections.verify()?)))
    }

    /// Checks the directory, and returns the newest intact snapshot from which the log continues.
    ///
    /// It calls `restore` for each candidate, the newest first, until one is intact.
    ///
    /// Renames corrupt snapshots to `*.broken`, and removes received ones that were never
    /// installed.
    ///
    /// If the log needs a snapshot and all usable ones are corrupt, this returns the error of the
    /// newest one and leaves the directory unchanged, so that it can be inspected.
    pub(super) fn load(
        &self,
        match_snapshot: impl Fn(LogPosition) -> SnapshotMatch,
        needs_snapshot: bool,
        mut restore: impl FnMut(LogPosition) -> Result<SnapshotInfo>,
    ) -> Result<Option<SnapshotInfo>> {
        let inner = &*self.inner;
        let mut chosen = None;
        let mut infos = VecMap::new();
        let mut not_installed = Vec::new();
        let mut corrupt_files = Vec::new();
        for key in self.file_keys()?.into_iter().rev() {
            let path = inner.path(key);
            if match_snapshot(key) == SnapshotMatch::NotInLog {
                not_installed.push(path);
                continue;
            }
            let wanted = chosen.is_none() && match_snapshot(key) == SnapshotMatch::Usable;
            let checked = if wanted { restore(key) } else { inner.check(key) };
            match checked {
                Ok(info) => {
                    if wanted {
                        chosen = Some(info.clone());
                    }
                    infos.insert(key, info);
                }
                Err(error) if error.is_corrupt() => corrupt_files.push((path, error)),
                Err(error) => return Err(error),
            }
        }

        let changed = !not_installed.is_empty() || !corrupt_files.is_empty();
        if chosen.is_none() && needs_snapshot {
            return match corrupt_files.into_iter().next() {
                Some((_, error)) => Err(error),
                None => Ok(None),
            };
        }

        for path in not_installed {
            tracing::warn!(
                path = %Escaped(path.display()), "a snapshot that the log lacks is removed"
            );
            inner.vfs.remove(&path).map_err(io_context("remove", &path))?;
        }
        inner.state.lock().broken = corrupt_files.len() as u64;
        for (path, error) in corrupt_files {
            tracing::warn!(error = %Escaped(&error), "a corrupt snapshot is renamed to *.broken");
            let broken_path = path.with_extension("broken");
            inner.vfs.rename(&path, &broken_path).map_err(io_context("rename", &path))?;
        }
        if changed {
            inner.vfs.sync_dir(&inner.dir).map_err(io_context("sync", &inner.dir))?;
        }
        inner.state.lock().infos = infos;
        inner.prune();
        Ok(chosen)
    }

    /// Writes a snapshot and makes it durable. Removes the oldest snapshots if there are too many.
    ///
    /// If the call fails, no part of the new snapshot remains and the others are unchanged.
    pub fn write(
        &self,
        header: &SnapshotHeader,
        sections: impl Iterator<Item = Result<Section>>,
    ) -> Result<SnapshotInfo> {
        let inner = &*self.inner;
        let key = header.metadata.position();
        let temp = inner.temp_path(key, "tmp");
        let path = inner.path(key);
        let written = write(&*inner.vfs, &temp, &path, header, sections);
        if written.is_err() && !inner.state.lock().infos.contains_key(&key) {
            // The write may have failed after the rename, leaving the file under its final name.
            // Remove the file here, because nothing else would.
            let _ = inner.vfs.remove(&path);
        }
        let info = written?;

        {
            let mut state = inner.state.lock();
            state.infos.insert(key, info.clone());
            // Clear `adopted` if it is at or before `key`. That installation is complete, because a
            // node writes its own snapshot only after it has installed all earlier received
            // snapshots.
            state.adopted = state.adopted.filter(|adopted| *adopted > key);
        }
        inner.prune();
        Ok(info)
    }

    /// Returns how many corrupt snapshots were renamed when the directory was opened.
    pub fn broken_count(&self) -> u64 {
        self.inner.state.lock().broken
    }

    /// Returns the file system of the snapshots.
    pub fn vfs(&self) -> &dyn Vfs {
        &*self.inner.vfs
    }

    /// Returns all snapshots, newest first.
    pub fn list(&self) -> Vec<SnapshotInfo> {
        self.inner.state.lock().infos.values().rev().cloned().collect()
    }

    /// Returns the index of the oldest snapshot. Log entries up to this index may be released.
    pub fn oldest_index(&self) -> Option<Index> {
        self.inner.state.lock().infos.keys().next().map(|key| key.index)
    }

    /// Opens the snapshot at `index`.
    ///
    /// The content is checked while it is read. It is intact if all sections are read without an
    /// error.
    #[cfg(any(test, feature = "internals"))]
    pub fn open(&self, index: Index) -> Result<(SnapshotHeader, SnapshotReader)> {
        self.inner.open(self.find(index)?)
    }

    /// Reads up to `len` bytes from the file of the snapshot at `index`, to send them.
    ///
    /// Returns fewer bytes only at the end of the file. The receiver checks the content.
    pub fn read_at(&self, index: Index, offset: u64, len: usize) -> Result<Bytes> {
        let inner = &*self.inner;
        let key = self.find(index)?;
        let size = {
            let mut state = inner.state.lock();
            state.sent.insert(key);
            state.infos.get(&key).map_or(0, |info| info.file_bytes)
        };
        let left = usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX);
        let path = inner.path(key);
        let file = inner.vfs.open(&path, OpenMode::Read).map_err(io_context("open", &path))?;
        let mut bytes = vec![0; len.min(left)];
        let read = file.read_at(offset, &mut bytes).map_err(io_context("read", &path))?;
        bytes.truncate(read);
        Ok(bytes.into())
    }

    /// Starts to receive a file, or continues an interrupted transfer of the same file.
    ///
    /// The next piece must start at [`IncomingSnapshot::received_bytes`].
    pub fn receive(&self, id: SnapshotFileId) -> Result<IncomingSnapshot> {
        IncomingSnapshot::begin(&self.inner, id)
    }

    /// Adds a received snapshot to the snapshots of this node, and makes it durable.
    ///
    /// Call [`IncomingSnapshot::finish`] before this, and `Wal::install` after it. If this fails,
    /// the call can be repeated.
    pub fn adopt(&self, incoming: &mut IncomingSnapshot) -> Result<SnapshotInfo> {
        let (key, info) = incoming.adopt()?;
        self.inner.prune();
        self.inner.state.lock().adopted = Some(key);
        self.inner.state.lock().infos.insert(key, info.clone());
        Ok(info)
    }

    fn find(&self, index: Index) -> Result<LogPosition> {
        let state = self.inner.state.lock();
        let found = state.infos.keys().rev().find(|key| key.index == index).copied();
        found.ok_or_else(|| {
            Error::new(ErrorKind::Unavailable, format!("no snapshot at index {index}"))
        })
    }
}

impl SnapshotDir {
    fn path(&self, key: LogPosition) -> PathBuf {
        // The suffix is not `.snap`, because `etcdctl backup` renames every `snap/*.snap` file that
        // it cannot read.
        self.dir.join(format!("{:016x}-{:016x}.snapshot", key.index.get(), key.term.get()))
    }

    /// Returns a name for a temporary file that no other writer uses.
    fn temp_path(&self, key: LogPosition, extension: &str) -> PathBuf {
        let mut state = self.state.lock();
        state.temp_counter += 1;
        self.path(key).with_extension(format!("{}.{extension}", state.temp_counter))
    }

    fn open(&self, key: LogPosition) -> Result<(SnapshotHeader, SnapshotReader)> {
        let path = self.path(key);
        let (header, sections) = read(&*self.vfs, &path)?;
        self.check_header(&path, key, &header)?;
        Ok((header, sections))
    }

    /// Checks that the header has the cluster of this node, and the index and term in `key`.
    fn check_header(&self, path: &Path, key: LogPosition, header: &SnapshotHeader) -> Result<()> {
        if header.cluster != self.state.lock().cluster {
            let text = format!("{} is a snapshot of another cluster", path.display());
            return Err(Error::new(ErrorKind::Foreign, text));
        }
        if header.metadata.position() != key {
            let LogPosition { index, term } = header.metadata.position();
            return Err(corrupt_error(
                path,
                0,
                format!("the file contains the snapshot of index {index}, term {term}"),
            ));
        }
        Ok(())
    }

    /// Checks the header of a snapshot. The rest is checked when the snapshot is read.
    fn check(&self, key: LogPosition) -> Result<SnapshotInfo> {
        let (header, _) = self.open(key)?;
        let path = self.path(key);
        let file = self.vfs.open(&path, OpenMode::Read).map_err(io_context("open", &path))?;
        Ok(SnapshotInfo::new(header, file::read_trailer(&*file, &path)?))
    }

    /// Removes the oldest snapshots if there are too many.
    ///
    /// A failure only costs space. The next call tries again.
    fn prune(&self) {
        let sent = std::mem::take(&mut self.state.lock().sent);
        self.state.lock().sent_before.clone_from(&sent);
        self.prune_to(self.max_snapshots, &sent);
    }

    fn prune_to(&self, max: usize, sent: &VecSet<LogPosition>) {
        loop {
            let (key, info) = {
                let mut state = self.state.lock();
                let counted =
                    |key: &&LogPosition| Some(**key) != state.adopted && !sent.contains(*key);
                let count = state.infos.keys().filter(counted).count();
                let oldest = state.infos.keys().find(counted).copied();
                let Some(oldest) = oldest.filter(|_| count > max) else { return };
                (oldest, state.infos.remove(&oldest).expect("the key is from this map"))
            };
            // Removing the file can race with a `read_at` of this snapshot, which may then return
            // fewer bytes. Later `read_at` calls fail.
            let path = self.path(key);
            match self.vfs.discard(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(
                        error = %Escaped(&error), path = %Escaped(path.display()),
                        "cannot remove a snapshot"
                    );
                    self.state.lock().infos.insert(key, info);
                    return;
                }
                _ => {}
            }
        }
    }
}

/// Writes a snapshot to a temporary file, makes it durable, and renames it to `path`.
fn write(
    vfs: &dyn Vfs,
    temp: &Path,
    path: &Path,
    header: &SnapshotHeader,
    sections: impl Iterator<Item = Result<Section>>,
) -> Result<SnapshotInfo> {
    let file = vfs.open(temp, OpenMode::Create).map_err(io_context("create", temp))?;
    let written = file::write(&*file, temp, header, sections);
    drop(file);
    let written = written.and_then(|digest| {
        vfs.rename(temp, path).map_err(io_context("rename", temp))?;
        Ok(digest)
    });
    if written.is_err() {
        // Ignore a failure: the next open or the next `save` removes the temporary file.
        let _ = vfs.remove(temp);
    }
    let SnapshotDigest { file_bytes, hash } = written?;
    let dir = parent_dir(path);
    vfs.sync_dir(dir).map_err(io_context("sync", dir))?;
    Ok(SnapshotInfo { format: header.format, metadata: header.metadata.clone(), file_bytes, hash })
}

/// Writes a snapshot to `path`, and replaces an existing file there.
///
/// `path` never contains an incomplete snapshot. No other caller may use `temp` at the same time.
pub fn save(
    vfs: &dyn Vfs,
    temp: &Path,
    path: &Path,
    header: &SnapshotHeader,
    sections: impl Iterator<Item = Result<Section>>,
) -> Result<SnapshotInfo> {
    // Remove the temporary file that a crash may have left.
    match vfs.remove(temp) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error("remove", temp, error))
        }
        _ => write(vfs, temp, path, header, sections),
    }
}

/// Opens a snapshot of any cluster. It is intact if all sections are read without an error.
pub fn read(vfs: &dyn Vfs, path: &Path) -> Result<(SnapshotHeader, SnapshotReader)> {
    file::open(vfs.open(path, OpenMode::Read).map_err(io_context("open", path))?, path)
}

/// Returns the index and term in the name of a snapshot, or `None` for any other name.
pub(super) fn parse_name(name: &str) -> Option<LogPosition> {
    let (index, term) = name.strip_suffix(".snapshot")?.split_once('-')?;
    Some(LogPosition { index: Index::new(parse_hex(index)?), term: Term::new(parse_hex(term)?) })
}

#[cfg(test)]
mod tests;
