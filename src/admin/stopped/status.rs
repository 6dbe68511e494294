//! Describes a directory or a backup, and loads its state.

use std::sync::Arc;

use super::replay::replay;
use super::{Corruption, InspectedFiles, Inspector, StoredState};
use crate::admin::view::StateView;
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::format::Format;
use crate::base::ids::{ClusterId, Index, NodeId, Revision, Term};
use crate::error::{Error, Result};
use crate::node::driver::{VerifiedBackup, read_backup};
use crate::state_machine::{Member, StateMachine, join_versions, split_versions};
use crate::storage::stopped::{CorruptionSink, LogRun, StoppedDirs, file_bytes};

/// What a directory or a backup contains: see [`Inspector::status`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StoredStatus {
    /// The cluster, or 0 if it is unknown.
    pub cluster: ClusterId,
    /// The size of the backup, or of the log, the snapshots and the history files.
    pub file_bytes: u64,
    /// The member and its log. `None` for a backup.
    pub directory: Option<DirectoryStatus>,
    /// The state. `None` if corruption prevents loading it.
    pub state: Option<StateStatus>,
    /// The corruption that was found. The list can be incomplete, because only
    /// [`Inspector::verify`] reads all files.
    pub corruption: Vec<Corruption>,
}

/// The owner, the log and the marks of a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct DirectoryStatus {
    /// The id of the member, unless it is lost.
    pub member: Option<NodeId>,
    /// The name of the member, unless it is lost.
    pub name: Option<String>,
    /// The newest term in the log.
    pub term: Term,
    /// The index before the first entry of the log.
    pub log_start: Index,
    /// The last entry that is known to be committed, judging by this directory alone.
    pub committed: Index,
    /// The last readable entry of the log.
    pub last_index: Index,
    /// Whether the log is corrupt after `last_index`, so that later entries may be lost.
    pub is_log_cut: bool,
    /// The indexes of the snapshots, the newest first.
    pub snapshots: Vec<Index>,
    /// The size of the segments of the log.
    pub log_bytes: u64,
    /// The size of the history files.
    pub history_file_bytes: u64,
    /// Whether the state of the member differs from the state of a majority.
    pub is_diverged: bool,
    /// Whether the directory is known to be an old copy.
    pub is_outdated: bool,
    /// Whether the member has healed recently.
    pub has_healed: bool,
    /// The clusters with files that were [set aside](super::InspectOptions::aside).
    pub aside: Vec<ClusterId>,
}

/// A summary of a [`StoredState`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StateStatus {
    /// The format of the cluster.
    pub format: Format,
    /// The last log entry that the state contains.
    pub applied: Index,
    /// The revision of the store.
    pub revision: Revision,
    /// The oldest readable revision, if anything was compacted.
    pub compacted: Option<Revision>,
    /// The number of live keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The size of the live keys, as the quota counts it.
    pub live_bytes: u64,
    /// The size of the old versions that are not compacted yet.
    pub history_bytes: u64,
    /// The members, in the order of their ids.
    pub members: Vec<StoredMember>,
}

/// A member in a [`StateStatus`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StoredMember {
    /// The id.
    pub id: NodeId,
    /// The name. If the member was invited without a name, this is empty until the member starts.
    pub name: String,
    /// The address.
    pub address: String,
    /// Whether the member votes.
    pub is_voter: bool,
    /// The version of this library that the member has last started with, or empty.
    pub version: String,
    /// The [version of the application](crate::Config::application_version) that the member has
    /// last started with.
    pub application_version: Option<String>,
}

/// The result of reading a directory or a backup.
pub(super) struct LoadedState {
    /// The state, unless corruption prevents loading it.
    machine: Option<StateMachine>,
    /// The status. Its field `state` is not set yet.
    pub(super) status: StoredStatus,
    /// The corruption that may have kept log entries from being applied to the state, if any.
    gap: Option<Corruption>,
}

impl Inspector {
    /// Describes the files and their state, as far as they are readable.
    ///
    /// It needs the time and the memory of [`state`](Self::state), and always salvages.
    ///
    /// # Errors
    ///
    /// The errors of [`verify`](Self::verify). Corruption is a part of the result.
    pub fn status(&self) -> Result<StoredStatus> {
        self.begin_load()?;
        let LoadedState { machine, status, .. } = self.load()?;
        Ok(StoredStatus { state: machine.as_ref().map(StateStatus::new), ..status })
    }

    /// Loads the state of the backup, or the member's state after all entries of its log.
    ///
    /// A member records later that an entry is committed, so its last entries can be acknowledged
    /// writes although nothing proves it. The state includes them. It can therefore also have a
    /// write that the cluster has never committed.
    ///
    /// Like a node, it uses an older snapshot if the newest is corrupt. It holds the keys
    /// of all versions, and the values in the log after that snapshot.
    ///
    /// ```no_run
    /// # fn example(inspector: quorate::inspect::Inspector) -> quorate::Result<()> {
    /// println!("{:?}", inspector.state()?.locks()?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`is_corrupt`](Error::is_corrupt) if no snapshot is usable, or if the log is corrupt and the
    /// options do not [salvage](super::InspectOptions::salvage). Also the errors of `verify`.
    pub fn state(&self) -> Result<StoredState> {
        self.begin_load()?;
        let LoadedState { machine, status, gap } = self.load()?;
        let Some(machine) = machine else {
            let causes: Vec<_> =
                status.corruption.iter().take(8).map(Corruption::to_string).collect();
            return Err(Error::corrupt(causes.join("; ")));
        };
        if let Some(gap) = gap.filter(|_| !self.options.salvages) {
            return Err(Error::corrupt(format!(
                "{gap}: the option `salvage` uses what is readable"
            )));
        }

        let status = StoredStatus { state: Some(StateStatus::new(&machine)), ..status };
        let mut view = StateView::new(&machine)?;
        if let InspectedFiles::Backup(vfs, path) = &self.files {
            view.backup = Some((Arc::clone(vfs), path.clone()));
        }
        Ok(StoredState {
            machine,
            view,
            status,
            salvages: self.options.salvages,
            meter: Arc::clone(&self.meter),
            files: self.files.clone(),
        })
    }

    /// Starts to report the progress of a call that only loads the state.
    fn begin_load(&self) -> Result<()> {
        self.meter.begin(match &self.files {
            InspectedFiles::Directory(_) => None,
            InspectedFiles::Backup(vfs, path) => Some(file_bytes(&**vfs, path)?),
        });
        Ok(())
    }

    pub(super) fn load(&self) -> Result<LoadedState> {
        let (vfs, path) = match &self.files {
            InspectedFiles::Directory(dirs) => return Self::load_directory(dirs),
            InspectedFiles::Backup(vfs, path) => (&**vfs, path),
        };
        let mut status = StoredStatus { file_bytes: file_bytes(vfs, path)?, ..Default::default() };
        match read_backup(vfs, path) {
            Ok(VerifiedBackup { header, machine, .. }) => {
                status.cluster = header.cluster;
                Ok(LoadedState { machine: Some(machine), status, gap: None })
            }
            Err(error) => {
                let found = &mut |corruption| status.corruption.push(corruption);
                CorruptionSink { vfs, found }.report(path, error)?;
                Ok(LoadedState { machine: None, status, gap: None })
            }
        }
    }

    fn load_directory(dirs: &StoppedDirs) -> Result<LoadedState> {
        let vfs = &*dirs.vfs;
        let sizes = dirs.sizes()?;
        let mut corruption = Vec::new();
        let runs =
            dirs.log_runs(&mut CorruptionSink { vfs, found: &mut |place| corruption.push(place) })?;
        let mut gap = corruption.first().cloned();

        let last = runs.last();
        let marks = &dirs.marks;
        let hard_state = last.map_or_default(LogRun::hard_state);
        let last_index = last.map_or_default(LogRun::last);
        let mut directory = DirectoryStatus {
            member: dirs.owner.map(|owner| owner.node),
            name: dirs.name.clone(),
            term: hard_state.term,
            log_start: runs.first().map_or_default(LogRun::floor),
            committed: hard_state.commit.min(last_index),
            last_index,
            is_log_cut: last.is_none_or(|run| run.is_cut_by_corruption),
            snapshots: dirs.snapshot_files()?.iter().map(|(key, _)| key.index).collect(),
            log_bytes: sizes.log,
            history_file_bytes: sizes.history,
            is_diverged: marks.is_diverged,
            is_outdated: marks.is_outdated,
            has_healed: marks.has_healed,
            aside: dirs.aside_clusters.clone(),
        };

        let mut found = |place: Corruption| corruption.push(place);
        let sink = &mut CorruptionSink { vfs, found: &mut found };
        dirs.check_identity(sink)?;
        if let Some(run) = last.filter(|_| gap.is_none()) {
            dirs.check_log_end(run, sink)?;
        }
        let machine = match replay(dirs, &runs, sink) {
            Ok(replayed) => {
                directory.committed = directory.committed.max(replayed.committed);
                if let Some(error) = replayed.obstacle {
                    sink.report(&dirs.data_dir, error)?;
                    gap = corruption.last().cloned();
                }
                Some(replayed.machine)
            }
            Err(error) => {
                sink.report(&dirs.data_dir, error)?;
                None
            }
        };

        let status = StoredStatus {
            cluster: dirs.cluster,
            file_bytes: sizes.log + sizes.snapshots + sizes.history,
            directory: Some(directory),
            state: None,
            corruption,
        };
        Ok(LoadedState { machine, status, gap })
    }
}

impl_encode!(struct StateStatus {
    format, applied, revision, compacted, keys, leases, live_bytes, history_bytes, members
});

/// Both versions share one field, as in the state. The CLI of the second release reads them there.
impl Encode for StoredMember {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.id.encode_to(out);
        self.name.encode_to(out);
        self.address.encode_to(out);
        self.is_voter.encode_to(out);
        join_versions(&self.version, self.application_version.as_deref()).encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let (id, (name, address)) = Encode::decode_from(reader, what)?;
        let (is_voter, versions): (bool, String) = Encode::decode_from(reader, what)?;
        Ok(Self::new(id, name, address, is_voter, &versions))
    }
}

impl StoredMember {
    fn new(id: NodeId, name: String, address: String, is_voter: bool, versions: &str) -> Self {
        let (version, application_version) = split_versions(versions);
        let version = version.to_owned();
        let application_version = application_version.map(str::to_owned);
        Self { id, name, address, is_voter, version, application_version }
    }
}

impl StateStatus {
    pub(crate) fn new(machine: &StateMachine) -> Self {
        let member = |member: &Member| {
            let Member { id, name, address, learner, version, .. } = member;
            StoredMember::new(*id, name.clone(), address.clone(), !learner, version)
        };
        let mvcc = machine.mvcc();
        Self {
            format: machine.format(),
            applied: machine.applied().0,
            revision: mvcc.revision(),
            compacted: mvcc.compacted(),
            keys: mvcc.stats().keys as u64,
            leases: machine.leases().iter().len() as u64,
            live_bytes: mvcc.live_bytes(),
            history_bytes: mvcc.history_bytes(),
            members: machine.members().iter().map(member).collect(),
        }
    }
}
