//! The history files in a directory: which exist, which are in use, and which are open.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};

use super::super::{DirFormat, corrupt_error, io_context, io_error, list, parse_hex};
use super::file::span_len;
use super::format::intact_frame;
use crate::base::vec_map::{VecMap, VecSet};
use crate::base::vfs::{OpenMode, Vfs, VfsFile};
use crate::error::{Error, Result};

/// The maximum number of files that stay open. At the full file size, this covers 8 GiB of history.
const MAX_OPEN_FILES: usize = 128;

/// The history files of one node.
pub(super) struct HistoryDir {
    pub(super) vfs: Arc<dyn Vfs>,
    pub(super) dir: PathBuf,
    pub(super) format: DirFormat,
    state: Mutex<HistoryDirState>,
}

#[derive(Default)]
struct HistoryDirState {
    /// The highest id that this process has used or seen.
    last_id: u64,
    claims: VecMap<u64, Weak<FileClaim>>,
    /// The files with an open handle, in the order in which they were opened.
    open: VecDeque<Weak<FileClaim>>,
}

/// Marks a history file as in use, so that it is not removed. It also caches the file's handle for
/// random reads.
pub(super) struct FileClaim {
    dir: Arc<HistoryDir>,
    pub(super) id: u64,
    pub(super) path: PathBuf,
    handle: RwLock<Option<Arc<dyn VfsFile>>>,
}

impl HistoryDir {
    pub(super) fn new(vfs: Arc<dyn Vfs>, dir: PathBuf) -> Self {
        Self { vfs, dir, format: DirFormat::default(), state: Mutex::default() }
    }

    /// Returns the shared claim on the file `id`, and creates the claim if needed. The file itself
    /// need not exist.
    pub(super) fn claim(self: &Arc<Self>, id: u64) -> Arc<FileClaim> {
        let mut state = self.state.lock();
        if let Some(claim) = state.claims.get(&id).and_then(Weak::upgrade) {
            return claim;
        }
        let claim = Arc::new(FileClaim {
            dir: Arc::clone(self),
            id,
            path: self.path(id),
            handle: RwLock::default(),
        });
        state.claims.insert(id, Arc::downgrade(&claim));
        state.last_id = state.last_id.max(id);
        claim
    }

    /// Creates a file with a new id.
    pub(super) fn create(self: &Arc<Self>) -> Result<(Arc<FileClaim>, Box<dyn VfsFile>)> {
        let newest =
            self.ids()?.iter().next_back().copied().unwrap_or(0).max(self.state.lock().last_id);
        let id = newest.checked_add(1).ok_or_else(|| {
            Error::corrupt(format!("{} has the last possible id", self.path(newest).display()))
        })?;
        let claim = self.claim(id);
        let file = self.vfs.open(&claim.path, OpenMode::Create);
        let file = file.map_err(io_context("create", &claim.path))?;
        Ok((claim, file))
    }

    /// Returns the ids of the files that exist and have no claim.
    pub(super) fn unclaimed(&self) -> Result<VecSet<u64>> {
        let mut ids = self.ids()?;
        let mut state = self.state.lock();
        state.claims.retain(|_, claim| claim.strong_count() > 0);
        ids.retain(|id| !state.claims.contains_key(id));
        Ok(ids)
    }

    /// Removes files that no snapshot lists. Tries all of them, and returns the first error.
    pub(super) fn remove(&self, ids: &VecSet<u64>) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        // Make the removal of old snapshots durable first. Otherwise a power failure could bring
        // back a snapshot whose history files are gone.
        self.sync()?;
        let mut result = Ok(());
        for id in ids.iter() {
            let path = self.path(*id);
            let removed = self.vfs.remove(&path).map_err(io_context("remove", &path));
            result = result.and(removed);
        }
        result
    }

    pub(super) fn free_bytes(&self) -> u64 {
        crate::base::vfs::free_bytes(&*self.vfs, &self.dir)
    }

    /// Makes the names of all files durable.
    pub(super) fn sync(&self) -> Result<()> {
        self.vfs.sync_dir(&self.dir).map_err(io_context("sync", &self.dir))
    }

    fn ids(&self) -> Result<VecSet<u64>> {
        Ok(list(&*self.vfs, &self.dir)?.iter().filter_map(|name| parse_name(name)).collect())
    }

    pub(super) fn path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id:016x}.history"))
    }

    /// Closes all handles. A later read opens its file again.
    pub(super) fn close_files(&self) {
        let open = std::mem::take(&mut self.state.lock().open);
        for claim in open.iter().filter_map(Weak::upgrade) {
            claim.close();
        }
    }
}

impl FileClaim {
    /// Opens the file for ordinary reads. A missing file is reported as corruption.
    pub(super) fn open(&self) -> Result<Arc<dyn VfsFile>> {
        self.opened(self.dir.vfs.open(&self.path, OpenMode::Read))
    }

    /// Opens the file for reads that bypass the page cache. A missing file is reported as
    /// corruption.
    pub(super) fn open_direct(&self) -> Result<Arc<dyn VfsFile>> {
        self.opened(self.dir.vfs.open_direct(&self.path))
    }

    /// Returns the handle for random reads, and opens it if necessary.
    pub(super) fn open_sealed(self: &Arc<Self>) -> Result<Arc<dyn VfsFile>> {
        if let Some(handle) = self.open_handle() {
            return Ok(handle);
        }
        let handle = self.opened(self.dir.vfs.open_sealed(&self.path))?;
        let replaced = self.handle.write().replace(Arc::clone(&handle));
        let mut state = self.dir.state.lock();
        state.open.retain(|claim| claim.strong_count() > 0);
        // Add the file to `state.open`. If another thread has opened the file meanwhile, that
        // thread adds it instead.
        if replaced.is_none() {
            state.open.push_back(Arc::downgrade(self));
        }
        let oldest = if state.open.len() > MAX_OPEN_FILES { state.open.pop_front() } else { None };
        drop(state);
        if let Some(claim) = oldest.as_ref().and_then(Weak::upgrade) {
            claim.close();
        }
        Ok(handle)
    }

    /// Returns the handle for random reads, if it is open.
    pub(super) fn open_handle(&self) -> Option<Arc<dyn VfsFile>> {
        self.handle.read().clone()
    }

    fn close(&self) {
        // Close the file after the lock is released.
        let handle = self.handle.write().take();
        drop(handle);
    }

    fn opened(&self, result: io::Result<Box<dyn VfsFile>>) -> Result<Arc<dyn VfsFile>> {
        result.map(Arc::from).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                Error::corrupt(format!("{} is missing", self.path.display()))
            }
            _ => io_error("open", &self.path, error),
        })
    }

    /// Reads exactly the bytes of `span`.
    pub(super) fn read(&self, file: &dyn VfsFile, span: &Range<u64>) -> Result<Vec<u8>> {
        let mut bytes = vec![0; span_len(span)];
        let read = file.read_at(span.start, &mut bytes).map_err(io_context("read", &self.path))?;
        if read < bytes.len() {
            return Err(corrupt_error(&self.path, span.start + read as u64, "truncated file"));
        }
        Ok(bytes)
    }

    /// Reads the frame with the stubs of a group, and checks it.
    pub(super) fn read_frame(
        &self,
        file: &dyn VfsFile,
        salt: u64,
        span: &Range<u64>,
    ) -> Result<Vec<u8>> {
        let bytes = self.read(file, span)?;
        if intact_frame(&bytes, salt, span.start).is_none_or(|frame| frame.len() < bytes.len()) {
            return Err(corrupt_error(&self.path, span.start, "checksum mismatch in the stubs"));
        }
        Ok(bytes)
    }

    /// Removes this file. It must not be listed in any snapshot.
    ///
    /// A failure is ignored, because `remove_unused` removes the file later.
    pub(super) fn remove_unlisted(&self) {
        let _ = self.dir.vfs.remove(&self.path);
    }
}

/// Returns the id in the name of a history file, or `None` for any other name.
pub(in crate::storage) fn parse_name(name: &str) -> Option<u64> {
    parse_hex(name.strip_suffix(".history")?)
}
