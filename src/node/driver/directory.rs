//! Creates the data directory of a new member: of a founder, or of a node that joins.

use std::path::Path;

use super::disk_io::{snapshot_file, snapshot_head};
use super::recovery::StateRecovery;
use crate::entry::HardState;
use crate::error::Result;
use crate::replication::members::{CreatedMember, MemberPlan, OldFiles};
use crate::state_machine::{MachineLimits, StateMachine, StateSnapshot};
use crate::storage::vfs::Vfs;
use crate::storage::{
    self, Bootstrap, InitialSnapshot, LockedDirs, SnapshotFileId, SnapshotHeader, Wal,
};

/// Returns the first snapshot of a founder. This reads its backup, and changes no file.
pub(super) fn first_state(vfs: &dyn Vfs, plan: &MemberPlan) -> Result<Option<StateSnapshot>> {
    let genesis = plan.genesis.clone();
    let machine = match &plan.backup {
        _ if genesis.members.is_empty() => return Ok(None),
        Some(path) => read_backup(vfs, path)?.2.into_cluster(genesis)?,
        None => StateMachine::new(genesis),
    };
    Ok(Some(machine.snapshot()))
}

/// Replaces the files in the directories with those of a new member. The old log must be closed.
pub(super) fn create_member(
    dirs: &LockedDirs,
    name: &str,
    plan: &MemberPlan,
    state: Option<&StateSnapshot>,
) -> Result<(Wal, CreatedMember)> {
    match plan.old_files {
        OldFiles::None => {}
        OldFiles::Discard => dirs.discard()?,
        OldFiles::SetAside { cluster, is_fault } => {
            dirs.set_aside(cluster)?;
            // After the old files are gone, so that a crash before does not look like a recurrence.
            if is_fault {
                dirs.set_healed(true)?;
            }
        }
    }
    let metadata = state.map(StateSnapshot::metadata).cloned().unwrap_or_default();
    let bootstrap = Bootstrap {
        cluster: plan.genesis.cluster,
        node: plan.identity.node,
        name: name.to_owned(),
        incarnation: plan.identity.incarnation,
        hard_state: HardState::after(&metadata),
        metadata,
        initial_snapshot: state.map(|state| InitialSnapshot {
            header: snapshot_head(state),
            sections: Box::new(state.sections().map(Ok)),
        }),
    };
    let mut recovery = StateRecovery::new(plan.genesis.cluster, MachineLimits::default(), 0);
    let opened = dirs.create(bootstrap, &mut recovery)?;
    let snapshot = opened.snapshot.map(snapshot_file);
    Ok((opened.wal, CreatedMember { machine: recovery.machine, snapshot }))
}

/// Reads and verifies a backup, which has the format of a snapshot.
pub fn read_backup(
    vfs: &dyn Vfs,
    path: &Path,
) -> Result<(SnapshotHeader, SnapshotFileId, StateMachine)> {
    let (head, mut sections) = storage::read(vfs, path)?;
    let machine = StateMachine::restore(sections.by_ref(), &head.metadata)?;
    let (digest, metadata) = (sections.verify()?, &head.metadata);
    let file = SnapshotFileId {
        index: metadata.index,
        term: metadata.term,
        file_bytes: digest.file_bytes,
        hash: digest.hash,
    };
    Ok((head, file, machine))
}
