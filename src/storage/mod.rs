//! Persistent storage of one member: its identity, write-ahead log, snapshots and history files.
//!
//! # Overview
//!
//! Storage keeps its files in one data directory. The log may be in another directory.
//!
//! ```text
//!   data/identity                       the cluster and member that own the directory
//!   data/snap/<index>-<term>.snapshot   the state as of one log entry
//!   data/snap/<id>.history              versions of keys, which the snapshots share
//!   data/wal/<sequence>.wal             the log: entries and hard states (term, vote, commit)
//!   data/lock                           locked while a node has the directory open
//! ```
//!
//! `healing.rs` describes the other files. [`LockedDirs::open`] returns the log as one sequence of
//! entries without gaps. It starts after the newest intact snapshot, or after *genesis*: the empty
//! state of a member that has not received a snapshot yet.
//!
//! ```text
//!   snapshot 40 ─── entries 41 … 57          hard state: term 3, commit 55
//! ```
//!
//! # Failures
//!
//! | event | what the next open finds |
//! |---|---|
//! | the process is killed | all records that were written, or a prefix of them |
//! | the machine loses power | everything that was synced, and a prefix of the last batch |
//! | a sector of the log changes | an error with the file and the offset; never a shorter log |
//! | a snapshot file changes | the next older snapshot, if the log still reaches back to it |
//! | a part of a history file changes | all keys; only the values in that part cannot be read |
//! | a file is removed | an error that names the file |
//! | a sync fails | everything that was synced, and a durable prefix of the failed batch |
//!
//! After a failed write or sync, every later call to the log fails until the storage is opened
//! again.
//!
//! # Invariants
//!
//! - The identity file of a new data directory contains boot count 0 until the first log file is
//!   complete. If a crash interrupts the creation, the next open therefore starts it again, and
//!   does not report missing files.
//! - Everything that `open` returns is durable, even if it was only in the page cache before.
//! - `open` changes no existing file before it has checked the owner of the directory and has
//!   read the whole log.
//!
//! # Scope
//!
//! This module starts no threads, and reads neither clocks nor random numbers. Only
//! `base/vfs/disk.rs` uses `std::fs`.

mod file_header;
mod file_kind;
mod healing;
mod history;
mod identity;
mod lock;
mod receiver;
mod sector;
mod snapshot;
pub(crate) mod stopped;
#[cfg(test)]
#[expect(clippy::cast_possible_truncation, reason = "the test values are small")]
#[expect(clippy::disallowed_methods, reason = "prepares and inspects files on the real disk")]
mod tests;
mod wal;

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::base::entry::{Entry, HardState, LogPosition, Section, SnapshotMetadata};
use crate::base::escaped::Escaped;
use crate::base::ids::{ClusterId, Incarnation, Index, NodeId};
use crate::base::vfs::Vfs;
use crate::base::vfs::disk::UnsyncedDir;
use crate::error::{Error, ErrorKind, Result};
pub use file_header::DirFormat;
pub use file_kind::check_is_backup;
pub use healing::UnmergedFlag;
pub use history::{
    CatchUp, HistoryLists, HistoryStore, ListedHistory, LoadError, RecordList, encode_records,
};
pub use identity::{Identity, IdentityFile};
pub use lock::DirLock;
#[cfg(any(test, feature = "internals"))]
pub use receiver::read_in_turn;
pub use receiver::{ReadAhead, ReadLog, StateReceiver};
use snapshot::SnapshotMatch;
pub use snapshot::{
    IncomingSnapshot, SnapshotFileId, SnapshotHeader, SnapshotInfo, SnapshotReader, SnapshotStore,
    encode_snapshot, read, save,
};
pub use wal::{LogRoom, Wal, WalStats, log_growth_bytes};
use wal::{LogStart, RecoveredLog, WalConfig};

const SNAPSHOT_DIR: &str = "snap";

/// The directories and limits of the storage.
#[derive(Clone, Debug)]
pub struct StorageOptions {
    pub data_dir: PathBuf,
    /// The directory of the log. It may be on another disk than `data_dir`.
    pub wal_dir: PathBuf,
    /// The size at which a log file (a *segment*) is full. A segment exceeds it by at most one
    /// batch.
    pub segment_bytes: u64,
    /// The number of snapshots to keep; at least one.
    pub max_snapshots: usize,
}

/// The initial contents of a new data directory.
pub struct InitialContents<'a> {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub name: String,
    /// A random id for the new directory.
    pub incarnation: Incarnation,
    pub metadata: SnapshotMetadata,
    pub hard_state: HardState,
    /// The snapshot at `metadata`; `None` if the log starts at genesis.
    pub initial_snapshot: Option<InitialSnapshot<'a>>,
}

/// The snapshot from which a new cluster starts.
pub struct InitialSnapshot<'a> {
    pub header: SnapshotHeader,
    pub sections: Box<dyn Iterator<Item = Result<Section>> + 'a>,
}

/// The recovered state, and the log and snapshots for further writes.
#[cfg_attr(
    not(any(test, feature = "internals")),
    expect(dead_code, reason = "only tests read `snapshots`, `metadata` and `lock`")
)]
pub struct OpenedStorage {
    pub identity: Identity,
    pub wal: Wal,
    pub snapshots: SnapshotStore,
    /// The position before the first entry, and the cluster configuration at that position.
    pub metadata: SnapshotMetadata,
    /// The snapshot at `metadata`; `None` if the log starts at the initial state (genesis).
    pub snapshot: Option<SnapshotInfo>,
    /// The Raft state. Its commit index is between `metadata.index` and the last entry.
    pub hard_state: HardState,
    /// The entries at the end of the log that are not applied yet. The [`StateReceiver`] has
    /// already received all earlier entries after `metadata`.
    pub entries: Vec<Entry>,
    /// Where recovery truncated the log, if a crash interrupted the last batch. That batch was
    /// never acknowledged.
    pub truncated: Option<TruncatedTail>,
    pub lock: Arc<DirLock>,
}

/// The place where recovery truncated the log, and the cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TruncatedTail {
    pub path: PathBuf,
    /// Everything from this offset on was discarded.
    pub offset: u64,
    pub cause: &'static str,
}

/// Returns the path of a log segment, snapshot or history file, if there is any.
///
/// If such a file exists without an identity file, the identity was lost.
fn first_data_file(vfs: &dyn Vfs, options: &StorageOptions) -> Result<Option<PathBuf>> {
    for dir in [&options.wal_dir, &options.data_dir.join(SNAPSHOT_DIR)] {
        if let Some(name) = list(vfs, dir)?.into_iter().find(|name| is_data_file(name)) {
            return Ok(Some(dir.join(name)));
        }
    }
    Ok(None)
}

fn is_data_file(name: &str) -> bool {
    wal::parse_name(name).is_some()
        || snapshot::parse_name(name).is_some()
        || history::parse_name(name).is_some()
}

/// Returns the names in a directory in ascending order; none if the directory is missing.
fn list(vfs: &dyn Vfs, dir: &Path) -> Result<Vec<String>> {
    match vfs.list(dir) {
        Ok(mut names) => {
            names.sort_unstable();
            Ok(names)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(io_error("list", dir, error)),
    }
}

/// Creates `dir` unless it exists. `setting` is the name of its `Config` setting, for errors.
fn create_dir(vfs: &dyn Vfs, setting: &str, dir: &Path) -> Result<()> {
    vfs.create_dir(dir).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            let text = format!("{setting} is {}: it is a file, not a directory", dir.display());
            Error::config(text)
        }
        _ => io_error("create", dir, error),
    })
}

/// Fails if the data directory contains only files that do not belong to a member.
///
/// A wrong path would otherwise mix the files of a new member with those of another program.
fn check_contents(vfs: &dyn Vfs, options: &StorageOptions) -> Result<()> {
    const MEMBER_FILES: [&str; 4] =
        [lock::LOCK_FILE, identity::IDENTITY_FILE, identity::IDENTITY_TMP, SNAPSHOT_DIR];
    /// File systems create these at the root of a volume.
    const SYSTEM_FILES: [&str; 3] = ["lost+found", "System Volume Information", "$RECYCLE.BIN"];
    let names = list(vfs, &options.data_dir)?;
    if names.iter().any(|name| MEMBER_FILES.contains(&&**name)) {
        return Ok(());
    }
    let wal_dir = options.wal_dir.strip_prefix(&options.data_dir).unwrap_or(Path::new(""));
    // Ignore system files, hidden files (which some file systems also create), and the log
    // directory. Any other name is foreign.
    let is_other = |name: &&String| {
        let is_system_file = name.starts_with('.') || SYSTEM_FILES.contains(&&***name);
        !is_system_file && !wal_dir.starts_with(name)
    };
    let Some(other) = names.iter().find(is_other) else { return Ok(()) };
    let dir = options.data_dir.display();
    let text = format!("data_dir is {dir}: it contains {other:?} and no member data");
    Err(Error::config(format!("{text}: use an empty directory")))
}

/// The result of one recovery attempt: the log, and the outcome of restoring the state.
struct RecoveredState {
    log: RecoveredLog,
    /// The snapshot from which the state was restored, or `None` for the initial state (genesis).
    /// An error here does not fail the open yet, because an older snapshot may still be usable.
    restored: Result<Option<SnapshotInfo>>,
}

/// Opens or creates the storage for a test. `entries` contains all entries after the snapshot.
#[cfg(any(test, feature = "internals"))]
pub fn open_with_entries(
    vfs: Arc<dyn Vfs>,
    options: StorageOptions,
    initial_contents: InitialContents<'_>,
) -> Result<OpenedStorage> {
    let mut collector = receiver::EntryCollector::default();
    let dirs = LockedDirs::lock(vfs, options)?;
    let mut opened = match dirs.open(&initial_contents.name, &mut collector, read_in_turn)? {
        Some(opened) => opened,
        None => dirs.create(initial_contents, &mut collector)?,
    };
    collector.0.append(&mut opened.entries);
    opened.entries = collector.0;
    Ok(opened)
}

/// The name of the file in the data directory that receives a backup uploaded by an administrator.
pub const UPLOAD_FILE: &str = "upload";

/// The data directory and the log directory, both locked.
pub struct LockedDirs {
    vfs: Arc<dyn Vfs>,
    options: StorageOptions,
    snapshot_dir: PathBuf,
    pub snapshots: SnapshotStore,
    pub unmerged: UnmergedFlag,
    pub lock: Arc<DirLock>,
}

impl LockedDirs {
    /// Creates the directories if they are missing, and locks them.
    ///
    /// # Errors
    ///
    /// - `Config`: a path names a file, or a directory that contains only other files.
    /// - `Locked`: another node has one of the directories open.
    /// - `Io`: a call to the file system failed.
    pub fn lock(vfs: Arc<dyn Vfs>, options: StorageOptions) -> Result<Self> {
        let snapshot_dir = options.data_dir.join(SNAPSHOT_DIR);
        let snapshots =
            SnapshotStore::new(Arc::clone(&vfs), snapshot_dir.clone(), options.max_snapshots);

        let unmerged = UnmergedFlag::default();
        let dirs = Self { vfs, options, snapshot_dir, snapshots, unmerged, lock: Arc::default() };
        dirs.create_and_lock()?;
        dirs.finish_setting_aside()?;
        let upload = dirs.options.data_dir.join(UPLOAD_FILE);
        if list(&*dirs.vfs, &dirs.options.data_dir)?.iter().any(|name| name == UPLOAD_FILE) {
            dirs.vfs.remove(&upload).map_err(io_context("remove", &upload))?;
        }
        Ok(dirs)
    }

    /// Creates the directories if they are missing, and locks the ones that the paths now name.
    pub fn create_and_lock(&self) -> Result<()> {
        let Self { vfs, options, .. } = self;
        create_dir(&**vfs, "data_dir", &options.data_dir)?;
        check_contents(&**vfs, options)?;
        create_dir(&**vfs, "wal_dir", &options.wal_dir)?;
        self.lock.acquire(&**vfs, &options.data_dir, &options.wal_dir)
    }

    /// Detaches `wal` if the data directory or the log directory was deleted or replaced.
    ///
    /// The operating system keeps the open files of a deleted directory, so writes and syncs still
    /// succeed. A failed call proves nothing, unless it reports a missing file.
    pub fn detach_if_lost(&self, wal: &mut Wal) {
        let is_other_member = match identity::read(&*self.vfs, &self.options.data_dir) {
            Ok(found) => found.is_none_or(|found| found.owner != wal.owner()),
            Err(_) => false,
        };
        if is_other_member || wal.is_replaced() {
            wal.detach();
        }
    }

    /// Returns whether the directory of the detached `wal` has returned.
    ///
    /// A restart must find all that the member has synced. The directory may be an
    /// older copy, or a deletion or a copy may still be running, so every needed file counts.
    pub fn has_returned(&self, wal: &Wal) -> bool {
        let found = identity::read(&*self.vfs, &self.options.data_dir).ok().flatten();
        found.is_some_and(|found| found.owner == wal.owner())
            && wal.is_complete()
            && self.snapshots.check_newest_files().is_ok()
    }

    /// Reads the identity file. Returns `None` if the directory has no data, or its creation was
    /// interrupted.
    pub fn identity(&self) -> Result<Option<IdentityFile>> {
        if let Some(found) = identity::read(&*self.vfs, &self.options.data_dir)? {
            return Ok(Some(found).filter(|found| found.owner.boot > 0));
        }
        let Some(file) = first_data_file(&*self.vfs, &self.options)? else { return Ok(None) };
        let missing = self.options.data_dir.join(identity::IDENTITY_FILE);
        let text = format!("{} is missing, but {} exists", missing.display(), file.display());
        Err(Error::corrupt(text))
    }

    /// Returns the setting whose directory has no data, although the other directory has some.
    ///
    /// A changed setting or a missing mount is a more likely cause of that than corruption.
    pub fn empty_directory(&self) -> Option<&'static str> {
        let StorageOptions { data_dir, wal_dir, .. } = &self.options;
        let has_identity = identity::read(&*self.vfs, data_dir).ok()?.is_some();
        let has_log = !wal::list(&*self.vfs, wal_dir).ok()?.is_empty();
        let has_snapshots =
            || list(&*self.vfs, &self.snapshot_dir).is_ok_and(|names| !names.is_empty());
        match (has_identity, has_log) {
            (true, false) => Some("wal_dir"),
            (false, true) if !wal_dir.starts_with(data_dir) && !has_snapshots() => Some("data_dir"),
            _ => None,
        }
    }

    /// Opens the data of the member `name`. Returns `None` if there is no data.
    ///
    /// `receiver` receives the newest snapshot, and the entries after it that are known to be
    /// committed.
    ///
    /// # Errors
    ///
    /// - `Foreign`: the data belongs to another member.
    /// - `is_unsupported_format`: the program does not support the format of the data.
    /// - `is_corrupt`: a file is corrupt or missing. The error names it.
    /// - `Io`: a call to the file system failed.
    pub fn open(
        &self,
        name: &str,
        receiver: &mut dyn StateReceiver,
        read_ahead: ReadAhead,
    ) -> Result<Option<OpenedStorage>> {
        let Some(found) = self.identity()? else { return Ok(None) };
        if let Some(other) = found.name.filter(|other| other != name) {
            let text = format!(
                "{} belongs to another member: it contains the data of {other:?} in cluster {}, \
                 but this node is {name:?}: correct name or data_dir",
                self.options.data_dir.display(),
                found.owner.cluster
            );
            return Err(Error::new(ErrorKind::Foreign, text));
        }
        self.format().reset(found.format);
        self.reopen(found.owner, name, receiver, read_ahead).map(Some)
    }

    /// Creates the files of a new member. Fails if the directories contain data.
    pub fn create(
        &self,
        initial_contents: InitialContents<'_>,
        receiver: &mut dyn StateReceiver,
    ) -> Result<OpenedStorage> {
        let vfs = &*self.vfs;
        let dir = &self.options.data_dir;
        if self.identity()?.is_some() {
            let text = format!("data has appeared in {}: open the node again", dir.display());
            return Err(Error::new(ErrorKind::Foreign, text));
        }
        vfs.create_dir(&self.snapshot_dir).map_err(io_context("create", &self.snapshot_dir))?;
        self.remove_leftovers(is_data_file)?;

        let InitialContents {
            cluster,
            node,
            name,
            incarnation,
            metadata,
            hard_state,
            initial_snapshot,
        } = initial_contents;
        let mut identity = Identity { cluster, node, incarnation, boot: 0 };
        let write = |owner| self.write_identity(owner, &name);
        write(identity)?;
        identity.boot = 1;
        let snapshots = self.snapshot_store(&identity);
        let snapshot = match initial_snapshot {
            Some(state) => Some(snapshots.write(&state.header, state.sections)?),
            None => None,
        };
        // The log records whether it starts after a snapshot. If that snapshot is lost later, the
        // next open fails instead of returning an empty store.
        let log_start = LogStart { metadata: metadata.clone(), is_genesis: snapshot.is_none() };
        let wal = Wal::create(self.wal_config(identity), log_start, hard_state)?;
        // Write the identity again, now with boot count 1. This marks the directory as complete.
        write(identity)?;

        snapshots.restore(snapshot.as_ref().map(SnapshotInfo::key), receiver)?;
        Ok(OpenedStorage {
            identity,
            wal,
            snapshots,
            hard_state: clamp_commit(hard_state, metadata.index, metadata.index),
            metadata,
            snapshot,
            entries: Vec::new(),
            truncated: None,
            lock: Arc::clone(&self.lock),
        })
    }

    /// Reads the existing data and increases the boot count.
    fn reopen(
        &self,
        mut owner: Identity,
        name: &str,
        receiver: &mut dyn StateReceiver,
        read_ahead: ReadAhead,
    ) -> Result<OpenedStorage> {
        let identity_path = self.options.data_dir.join(identity::IDENTITY_FILE);
        let vfs = &*self.vfs;
        let wal_dir = &self.options.wal_dir;
        if wal::list(vfs, wal_dir)?.is_empty() {
            let text = format!("{} contains no log segment", wal_dir.display());
            return Err(Error::corrupt(format!("{text}, but {} exists", identity_path.display())));
        }

        let snapshots = self.snapshot_store(&owner);
        // Try the newest snapshot first, because it is almost always intact and fits the log.
        let newest = snapshots.file_keys()?.pop();
        let RecoveredState { mut log, restored } =
            self.recover(&owner, &snapshots, newest, receiver, read_ahead)?;
        let restored = match restored {
            Err(error) if error.is_unsupported_format() => return Err(error),
            other => other,
        };

        vfs.create_dir(&self.snapshot_dir).map_err(io_context("create", &self.snapshot_dir))?;
        let spares = self.remove_leftovers(|_| false)?;
        log.make_durable(vfs)?;

        // Choose the snapshot to start from. For the newest snapshot, `restore` reuses the result
        // from above. For any other snapshot, it reads the log again, and the entries from that
        // read replace `log.entries`.
        let mut first = Some(restored);
        let mut entries = None;
        let mut restore = |key| {
            if let Some(restored) = first.take().filter(|_| key == newest) {
                return restored;
            }
            let again = self.recover(&owner, &snapshots, key, receiver, read_ahead)?;
            entries = Some(again.log.entries);
            again.restored
        };
        let restore_file = |key| Ok(restore(Some(key))?.expect("a snapshot file was restored"));
        let needs_snapshot = log.genesis().is_none();
        let snapshot =
            snapshots.load(|key| match_snapshot(&log, key), needs_snapshot, restore_file)?;
        let metadata = self.log_start(&log, snapshot.as_ref())?;
        if snapshot.is_none() {
            restore(None)?;
        }
        log.entries = entries.unwrap_or(log.entries);

        owner.boot = owner.next_boot(&identity_path)?;
        self.write_identity(owner, name)?;
        let wal = Wal::resume(self.wal_config(owner), &mut log, spares)?;
        Ok(OpenedStorage {
            identity: owner,
            wal,
            snapshots,
            hard_state: clamp_commit(log.hard_state, metadata.index, log.terms.last().index),
            metadata,
            snapshot,
            entries: log.entries,
            truncated: log.truncated,
            lock: Arc::clone(&self.lock),
        })
    }

    /// Reads the log. `receiver` first restores `snapshot`, and then applies the committed entries
    /// after it.
    fn recover(
        &self,
        owner: &Identity,
        snapshots: &SnapshotStore,
        snapshot: Option<LogPosition>,
        receiver: &mut dyn StateReceiver,
        read_ahead: ReadAhead,
    ) -> Result<RecoveredState> {
        let vfs = &*self.vfs;
        let dir = &*self.options.wal_dir;
        let covered = snapshot.map_or(Index::default(), |snapshot| snapshot.index);
        let mut log = None;
        let mut restored = None;
        read_ahead(
            &mut |pass_on| log = Some(wal::recover(vfs, dir, owner, covered, pass_on)),
            // The first call has no entries, and restores the snapshot. Later calls apply entries,
            // unless an earlier call has failed.
            &mut |entries| {
                restored = Some(match restored.take() {
                    None => snapshots.restore(snapshot, receiver),
                    Some(Ok(info)) => receiver.apply(entries).map(|()| info),
                    Some(Err(error)) => Err(error),
                });
            },
        );
        let missing = || Error::new(ErrorKind::Halted, "the log was not read");
        Ok(RecoveredState {
            log: log.ok_or_else(missing)??,
            restored: restored.ok_or_else(missing)?,
        })
    }

    /// Returns the metadata at which the log starts: that of `snapshot` if given, or else that of
    /// the initial state (genesis).
    fn log_start(
        &self,
        log: &RecoveredLog,
        snapshot: Option<&SnapshotInfo>,
    ) -> Result<SnapshotMetadata> {
        if let Some(snapshot) = snapshot {
            return Ok(snapshot.metadata.clone());
        }
        if let Some(genesis) = log.genesis() {
            return Ok(genesis.clone());
        }
        let dir = self.snapshot_dir.display();
        let text =
            format!("the log starts after entry {}, but {dir} contains", log.terms.floor().index);
        Err(Error::corrupt(format!("{text} no intact snapshot of that entry or a later one")))
    }

    /// Removes temporary files that a crash left, and all other files for which `is_leftover` is
    /// true. Makes the names in all directories durable.
    ///
    /// Returns the spare log files, which new segments reuse.
    fn remove_leftovers(&self, is_leftover: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
        let mut spares = Vec::new();
        for dir in [&self.options.data_dir, &self.options.wal_dir, &self.snapshot_dir] {
            for name in list(&*self.vfs, dir)? {
                let path = dir.join(&name);
                let is_spare = healing::is_spare(&name);
                let is_temporary = name.ends_with(".tmp") || name.ends_with(".staged");
                if is_spare && spares.len() < wal::MAX_SPARES {
                    spares.push(path);
                } else if is_spare || is_temporary || is_leftover(&name) {
                    self.vfs.remove(&path).map_err(io_context("remove", &path))?;
                }
            }
            self.vfs.sync_dir(dir).map_err(io_context("sync", dir))?;
        }
        Ok(spares)
    }

    /// Returns the format in which new files are written.
    pub fn format(&self) -> &DirFormat {
        self.snapshots.history().format()
    }

    fn write_identity(&self, owner: Identity, name: &str) -> Result<()> {
        let file = IdentityFile { format: self.format().get(), owner, name: Some(name.to_owned()) };
        identity::write(&*self.vfs, &self.options.data_dir, &file)
    }

    fn wal_config(&self, owner: Identity) -> WalConfig {
        WalConfig {
            format: self.format().clone(),
            vfs: Arc::clone(&self.vfs),
            dir: self.options.wal_dir.clone(),
            segment_bytes: self.options.segment_bytes,
            owner,
        }
    }

    /// Resets the snapshot store for the cluster of `owner`, and returns it.
    fn snapshot_store(&self, owner: &Identity) -> SnapshotStore {
        self.snapshots.reset(owner.cluster);
        self.snapshots.clone()
    }
}

/// Returns whether the snapshot with this index and term fits the log.
///
/// The snapshot is usable if the log contains the entry with this index and term, or starts
/// directly after that entry.
fn match_snapshot(log: &RecoveredLog, snapshot: LogPosition) -> SnapshotMatch {
    let LogPosition { index, term } = snapshot;
    if index < log.terms.floor().index {
        return SnapshotMatch::TooOld;
    }
    if log.terms.get(index) == Some(term) { SnapshotMatch::Usable } else { SnapshotMatch::NotInLog }
}

/// Limits the commit index to the entries that this member has.
///
/// The commit index on disk may be lower than the index of the snapshot. It may also be higher than
/// the last entry, if recovery truncated entries that other members have committed.
fn clamp_commit(state: HardState, log_start: Index, last: Index) -> HardState {
    HardState { commit: state.commit.min(last).max(log_start), ..state }
}

/// Returns an I/O error that names the failed action and the file.
pub(crate) fn io_error(action: &str, path: &Path, error: io::Error) -> Error {
    match error.downcast() {
        Ok(UnsyncedDir { dir, cause }) => io_error("sync the parent of", &dir, cause),
        Err(error) => Error::io(format!("cannot {action} {}", path.display()), error),
    }
}

/// Returns a closure for `map_err` that calls [`io_error`].
fn io_context<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
    move |error| io_error(action, path, error)
}

/// Returns `None` instead of an error if the disk is full or no file descriptor is free.
pub fn unless_exhausted<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_exhausted() => {
            tracing::debug!(
                error = %Escaped(&error), "an operation on the data directory is retried later"
            );
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Parses a number in the name of a file. It has exactly 16 lowercase hexadecimal digits.
fn parse_hex(digits: &str) -> Option<u64> {
    u64::from_str_radix(digits, 16).ok().filter(|number| format!("{number:016x}") == digits)
}

/// Returns the error for a corrupt file.
fn corrupt_error(path: &Path, offset: u64, cause: impl Display) -> Error {
    let place = stopped::CorruptBytes { path: path.to_owned(), offset, cause: cause.to_string() };
    Error::corrupt(format!("{} is corrupt at byte {offset}", path.display())).because(place)
}
