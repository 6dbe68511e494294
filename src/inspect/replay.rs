//! Restores the state of a stopped member from a snapshot and the log.

use crate::entry::{ConfState, Entry, EntryKind, LogPosition, SnapshotMetadata};
use crate::error::{Error, Result};
use crate::ids::{BootId, Index, NodeId};
use crate::replication::consensus::stopped::{conf_after, own_commit};
use crate::state_machine::{Genesis, StateMachine};
use crate::storage::stopped::{DamageSink, LogRun, StoppedDirs, missing_snapshot_error};

/// Receives an entry, the configuration after it, and whether it is known to be committed.
type EntryVisitor<'a> = dyn FnMut(&Entry, &ConfState, bool) + 'a;

/// The state after a replay of the log.
pub(super) struct ReplayedState {
    pub(super) machine: StateMachine,
    /// The last entry that is known to be committed.
    pub(super) committed: Index,
    /// Why the replay has ended early, although the log continues.
    pub(super) obstacle: Option<Error>,
}

/// Visits the entries of a run after `covered`. `base` is a committed position in the run, if any.
pub(super) fn read_entries(
    dirs: &StoppedDirs,
    run: &LogRun,
    mut base: SnapshotMetadata,
    covered: Index,
    visit: &mut EntryVisitor<'_>,
) -> Result<()> {
    let id = dirs.owner.map(|owner| owner.node).unwrap_or_default();
    let mut advance = |base: &mut SnapshotMetadata, entry: &Entry, is_committed| {
        if entry.index.get().checked_sub(1) == Some(base.index.get()) {
            if entry.kind == EntryKind::ConfChange {
                base.conf = conf_after(id, &base.conf, entry.data.clone());
            }
            (base.index, base.term) = (entry.index, entry.term);
        }
        visit(entry, &base.conf, is_committed);
    };
    let rest = dirs.read_run(run, covered, &mut |entries| {
        entries.iter().for_each(|entry| advance(&mut base, entry, true));
    })?;
    let after_base = rest.iter().filter(|entry| entry.index > base.index).cloned().collect();
    let commit = own_commit(id, base.clone(), after_base);
    rest.iter().for_each(|entry| advance(&mut base, entry, entry.index <= commit));
    Ok(())
}

/// Restores the newest intact snapshot, and applies the entries that continue it.
pub(super) fn replay(
    dirs: &StoppedDirs,
    runs: &[LogRun],
    applies_uncommitted: bool,
    sink: &mut DamageSink<'_>,
) -> Result<ReplayedState> {
    let mut machine = restore_newest_snapshot(dirs, runs, sink)?;
    // No caller waits for the responses.
    machine.respond_only_to(NodeId::default(), BootId::default());
    let (mut committed, mut lost_value) = (machine.applied().0, None);
    for run in runs {
        let (index, term) = machine.applied();
        if !run.continues(LogPosition { index, term }) {
            continue;
        }

        let base = SnapshotMetadata { index, term, conf: machine.conf().clone() };
        let mut result = Ok(());
        read_entries(dirs, run, base, index, &mut |entry, conf, is_committed| {
            if is_committed {
                committed = committed.max(entry.index);
            }
            if result.is_err() || lost_value.is_some() || !(is_committed || applies_uncommitted) {
                return;
            }
            if entry.kind == EntryKind::ConfChange {
                return result = machine.apply_conf(entry, conf.clone());
            }
            result = machine.replay(entry, u64::MAX).map(|flow| {
                lost_value = flow.break_value().map(|error| {
                    let text = format!("log entry {} needs a value that is lost", entry.index);
                    Error::new(error.kind(), text).because(error)
                });
            });
        })?;
        result?;
    }
    machine.publish();
    let has_gap = matches!(runs, [run] if run.floor() > machine.applied().0);
    let obstacle = lost_value.or_else(|| has_gap.then(missing_snapshot_error));
    Ok(ReplayedState { machine, committed, obstacle })
}

/// Returns the state of the newest intact snapshot, or an empty one if the log is complete.
///
/// The snapshot need not fit the log, because it contains only committed entries.
fn restore_newest_snapshot(
    dirs: &StoppedDirs,
    runs: &[LogRun],
    sink: &mut DamageSink<'_>,
) -> Result<StateMachine> {
    let restore = |key| -> Result<StateMachine> {
        let (header, mut sections) = dirs.open_snapshot(key)?;
        let mvcc = dirs.snapshots.history().load(&header, &mut sections, 0)?;
        let machine = StateMachine::restore_with(mvcc, &mut sections, &header.metadata)?;
        sections.verify().map(|_| machine)
    };
    for (key, path) in dirs.snapshot_files()? {
        match restore(key) {
            Ok(machine) => return Ok(machine),
            Err(error) => sink.report(&path, error)?,
        }
    }
    let metadata = runs.first().and_then(LogRun::genesis).ok_or_else(missing_snapshot_error)?;
    let (cluster, metadata) = (dirs.cluster, metadata.clone());
    Ok(StateMachine::new(Genesis { cluster, metadata, ..Genesis::default() }))
}
