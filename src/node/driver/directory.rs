//! Creates the data directory of a new member, which either bootstraps a cluster or joins one.

use std::path::Path;

use super::disk_io::{snapshot_file, snapshot_head, snapshot_sections};
use super::recovery::StateRecovery;
use super::restore::restore_backup;
use crate::base::entry::{HardState, Section};
use crate::base::vfs::Vfs;
use crate::cluster::members::{CreatedMember, MemberPlan, OldFiles};
use crate::error::Result;
use crate::state_machine::{MachineLimits, StateMachine, StateSnapshot, decode_sections};
use crate::storage::{
    self, InitialContents, InitialSnapshot, LockedDirs, SnapshotFileId, SnapshotHeader, Wal,
};

/// Returns the first state of a bootstrap node, or `None` for a node that joins.
///
/// This reads the bootstrap node's backup, if there is one, and changes no file.
pub(super) fn first_state(vfs: &dyn Vfs, plan: &MemberPlan) -> Result<Option<StateMachine>> {
    let genesis = plan.genesis.clone();
    let data = &plan.data;
    let mut machine = match &data.backup {
        _ if genesis.members.is_empty() => return Ok(None),
        Some(path) => {
            read_backup(vfs, path)?.machine.into_cluster(data.now, genesis, data.above_revision)?
        }
        None => StateMachine::new(genesis),
    };
    machine.begin_above(data.above_revision)?;
    machine.begin_with_attributes(&data.attributes)?;
    Ok(Some(machine))
}

/// Replaces the files in `dirs` with a new member's files. The old log must be closed.
pub(super) fn create_member(
    dirs: &LockedDirs,
    name: &str,
    plan: &MemberPlan,
    state: Option<&StateMachine>,
    value_budget: u64,
) -> Result<(Wal, CreatedMember)> {
    match plan.old_files {
        OldFiles::None => {}
        OldFiles::Discard => dirs.discard()?,
        OldFiles::SetAside { cluster, is_fault } => {
            dirs.set_aside(cluster)?;
            // Write the "healed" mark only after the old files are set aside. In the other order, a
            // crash in between would leave the mark next to the faulty files. The same fault would
            // then look like a second fault, which the node refuses to heal.
            if is_fault {
                dirs.set_healed(true)?;
            }
        }
    }

    let state = state.map(StateMachine::snapshot);
    let state = state.as_ref();
    dirs.format().reset(state.map_or(plan.genesis.format, StateSnapshot::format));
    let metadata = state.map(StateSnapshot::metadata).cloned().unwrap_or_default();
    let initial_contents = InitialContents {
        cluster: plan.genesis.cluster,
        node: plan.identity.node,
        name: name.to_owned(),
        incarnation: plan.identity.incarnation,
        hard_state: HardState::after(&metadata),
        metadata,
        initial_snapshot: state.map(|state| InitialSnapshot {
            header: snapshot_head(state),
            // Build the sections lazily: `first_sections` writes history files, which must wait
            // until the old files are removed.
            sections: Box::new(
                std::iter::once_with(|| first_sections(dirs, plan, state)).flatten(),
            ),
        }),
    };

    let cluster = plan.genesis.cluster;
    let history = dirs.snapshots.history();
    let mut recovery =
        StateRecovery::new(cluster, MachineLimits::default(), 0, history, value_budget);
    let opened = dirs.create(initial_contents, &mut recovery)?;
    let snapshot = opened.snapshot.map(snapshot_file);
    Ok((opened.wal, CreatedMember { machine: recovery.machine, snapshot }))
}

/// Copies the backup's records, if any, to history files, and returns the first snapshot's
/// sections.
///
/// If the backup has changed since it was verified, restoring this snapshot detects the change.
fn first_sections(
    dirs: &LockedDirs,
    plan: &MemberPlan,
    state: &StateSnapshot,
) -> Vec<Result<Section>> {
    let history = dirs.snapshots.history();
    let revision = state.revision();
    let files = match &plan.data.backup {
        Some(path) => storage::read(dirs.snapshots.vfs(), path)
            .and_then(|(_, sections)| decode_sections(sections))
            .and_then(|(_, records)| history.import(records, revision)),
        None => history.import(std::iter::empty(), revision),
    };
    match files {
        Ok(files) => snapshot_sections(&files, state).collect(),
        Err(error) => vec![Err(error)],
    }
}

/// A backup that [`read_backup`] has read to its end.
pub struct VerifiedBackup {
    pub header: SnapshotHeader,
    pub file: SnapshotFileId,
    /// The backup's state. Values that can be evicted from memory are not loaded.
    pub machine: StateMachine,
}

/// Reads and verifies a backup.
pub fn read_backup(vfs: &dyn Vfs, path: &Path) -> Result<VerifiedBackup> {
    storage::check_is_backup(vfs, path)?;
    let (header, mut sections) = storage::read(vfs, path)?;
    let machine = restore_backup(&header, &mut sections)?;
    let digest = sections.verify()?;
    let file = SnapshotFileId {
        index: header.metadata.index,
        term: header.metadata.term,
        file_bytes: digest.file_bytes,
        hash: digest.hash,
    };
    Ok(VerifiedBackup { header, file, machine })
}
