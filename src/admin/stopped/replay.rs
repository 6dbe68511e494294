//! Restores the state of a stopped member from a snapshot and the log.

use crate::base::entry::{ConfState, Entry, EntryKind, LogPosition, SnapshotMetadata};
use crate::base::ids::Index;
use crate::cluster::consensus::stopped::{check_log, conf_after, own_commit};
use crate::error::{Error, Result};
use crate::node::driver::StateRecovery;
use crate::state_machine::{MachineLimits, StateMachine};
use crate::storage::stopped::{CorruptionSink, LogRun, StoppedDirs, missing_snapshot_error};

/// A callback that receives an entry, the cluster configuration after that entry, and whether the
/// entry is known to be committed.
type EntryVisitor<'a> = dyn FnMut(&Entry, &ConfState, bool) + 'a;

/// The state after a replay of the log.
pub(super) struct ReplayedState {
    pub(super) machine: StateMachine,
    /// The last entry that is known to be committed.
    pub(super) committed: Index,
    /// The error that stopped the replay before the end of the log, if any.
    pub(super) obstacle: Option<Error>,
}

/// Calls `visit` with each entry of `run` after the index `covered`. `run` is an intact part of
/// the log.
///
/// `base` holds a committed position in `run` and the cluster configuration at that position. If no
/// such position is known, `base` is the default value. The configuration after each later entry is
/// derived from `base`.
pub(super) fn read_entries(
    dirs: &StoppedDirs,
    run: &LogRun,
    mut base: SnapshotMetadata,
    covered: Index,
    visit: &mut EntryVisitor<'_>,
) -> Result<()> {
    let id = dirs.owner.map_or_default(|owner| owner.node);
    let mut advance = |base: &mut SnapshotMetadata, entry: &Entry, is_committed| {
        if entry.index.get().checked_sub(1) == Some(base.index.get()) {
            if entry.kind == EntryKind::ConfChange {
                base.conf = conf_after(id, &base.conf, entry.data.clone());
            }
            base.index = entry.index;
            base.term = entry.term;
        }
        visit(entry, &base.conf, is_committed);
    };
    let rest = dirs.read_run(run, covered, &mut |entries| {
        for entry in &entries {
            advance(&mut base, entry, true);
        }
    })?;

    // `rest` holds the entries after the stored commit index. They count as committed only while
    // this member is the only voter.
    let after_base = rest.iter().filter(|entry| entry.index > base.index).cloned().collect();
    let commit = own_commit(id, base.clone(), after_base);
    for entry in &rest {
        advance(&mut base, entry, entry.index <= commit);
    }
    Ok(())
}

/// Restores the newest intact snapshot, and applies all entries that continue it, also those that
/// are not known to be committed.
pub(super) fn replay(
    dirs: &StoppedDirs,
    runs: &[LogRun],
    sink: &mut CorruptionSink<'_>,
) -> Result<ReplayedState> {
    let mut recovery = restore_newest_snapshot(dirs, runs, sink)?;
    // Keep all values of the log in memory. Only the values of the snapshot stay on disk.
    recovery.value_budget = u64::MAX;
    let mut committed = recovery.machine.applied().0;
    let mut lost_value = None;
    for (number, run) in runs.iter().enumerate() {
        let (index, term) = recovery.machine.applied();
        if !run.continues(LogPosition { index, term }) {
            continue;
        }

        let base = SnapshotMetadata { index, term, conf: recovery.machine.conf().clone() };
        let id = dirs.owner.expect("a run has an owner").node;
        if let Err(error) = check_log(id, &base, run.last_position(), run.hard_state()) {
            sink.report(&dirs.wal_dir, error)?;
        }
        let mut result = Ok(());
        read_entries(dirs, run, base, index, &mut |entry, conf, is_committed| {
            if is_committed {
                committed = committed.max(entry.index);
            }
            // A later part of a corrupt log can replace an entry that is not committed.
            let (index, term) = recovery.machine.applied();
            let is_replaced = !is_committed
                && runs[number + 1..].iter().any(|run| run.continues(LogPosition { index, term }));
            if result.is_err() || lost_value.is_some() || is_replaced {
                return;
            }
            match recovery.replay(vec![entry.clone()], |_| Some(conf.clone())) {
                Ok(None) => {}
                Ok(Some(read_error)) => {
                    let text = format!("log entry {} needs a value that is lost", entry.index);
                    lost_value = Some(Error::new(read_error.kind(), text).because(read_error));
                }
                Err(error) => result = Err(error),
            }
        })?;
        result?;
    }

    let mut machine = recovery.machine;
    machine.publish();
    let has_gap = matches!(runs, [run] if run.floor() > machine.applied().0);
    let obstacle = lost_value.or_else(|| has_gap.then(missing_snapshot_error));
    Ok(ReplayedState { machine, committed, obstacle })
}

/// Restores the newest intact snapshot. Without one, returns the empty state if the log starts at
/// the very beginning (genesis).
///
/// The snapshot need not fit the log, because it contains only committed entries.
fn restore_newest_snapshot(
    dirs: &StoppedDirs,
    runs: &[LogRun],
    sink: &mut CorruptionSink<'_>,
) -> Result<StateRecovery> {
    let cluster = dirs.cluster;
    let history = dirs.snapshots.history();
    let mut recovery = StateRecovery::new(cluster, MachineLimits::default(), 0, history, 0);
    for (key, path) in dirs.snapshot_files()? {
        match dirs.snapshots.restore(Some(key), &mut recovery) {
            Ok(_) => return Ok(recovery),
            Err(error) => sink.report(&path, error)?,
        }
    }
    runs.first().and_then(LogRun::genesis).ok_or_else(missing_snapshot_error)?;
    dirs.snapshots.restore(None, &mut recovery)?;
    Ok(recovery)
}
