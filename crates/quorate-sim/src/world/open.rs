//! Starts the process of a member, and checks the reason if the member refuses to open.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use super::ProcessSettings;
use super::checkers::{CheckHandler, Checkers};
use super::clients::Clients;
use super::context::Context;
use super::fault_state::FaultState;
use super::machines::Machines;
use super::stop::{PlannedCrash, PowerFailure};
use crate::backend::{Runtime, SimBackend, Wakeups};
use crate::coverage::RarePath;
use crate::disk::Plan;
use crate::node::{OutputQueues, ProcessState, RunningProcess, SimNode};
use crate::trace::TraceEvent;
use quorate::internals::{NEXT_RELEASE, SecretSeed, Settings, open_with_limits};
use quorate::members::MemberState;
use quorate::{Error, Index, Status, Vfs};

/// The contents of the files on a disk, without the empty files.
type DiskContents = BTreeMap<PathBuf, Vec<u8>>;

/// Opens members from their disks.
pub(crate) struct OpenHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a mut Machines,
    pub(super) clients: &'a Clients,
    pub(super) checkers: &'a mut Checkers,
    pub(super) faults: &'a FaultState,
    pub(super) settings: &'a ProcessSettings,
    pub(super) runtime: &'a Weak<dyn Runtime>,
    pub(super) wakeups: &'a Arc<Wakeups>,
}

impl OpenHandler<'_> {
    /// Starts the process of a member that is down.
    pub(crate) fn open(&mut self, position: usize) {
        let seed = SecretSeed(self.cx.rng.number());
        let crash = PlannedCrash::draw(self.faults, &mut self.cx.rng);
        let node = &mut self.machines[position];
        if !node.is_down() {
            return;
        }
        node.next_generation();
        node.disk.set_cached_reads(self.settings.cached_reads);
        let now = node.clock.at(self.cx.now);
        let limits = self.settings.machine_limits;
        let broken_before = broken_snapshots(node);

        if let Some(crash) = crash {
            node.disk.plan(Plan::StopAt(crash.disk_ops));
            // Ignore the result, because the process crashes during this call or right after it.
            let _ = open_with_limits(&node.config, now, limits, seed);
            self.on_crash(position, crash.power);
            return;
        }
        let contents_before = contents_to_keep(node);
        let opened = match open_with_limits(&node.config, now, limits, seed) {
            Ok(opened) => opened,
            Err(error) => {
                self.on_error(position, &error, contents_before);
                return;
            }
        };

        let core = &opened.driver.core;
        let backend = Arc::new(SimBackend::new(
            Weak::clone(self.runtime),
            position,
            opened.limits,
            opened.mailbox,
            core,
            self.wakeups,
        ));
        backend.publish(core);
        if let Some(step) = self.settings.watch_limits.step {
            backend.watches.set_read_step(step);
        }

        // Detect a fallback to an older snapshot: during this open, the member has marked a
        // snapshot as broken that is newer than its current snapshot.
        let status = core.status();
        let has_fallen_back = broken_snapshots(node)
            .difference(&broken_before)
            .any(|index| *index > status.disk.snapshot_index);
        if has_fallen_back && !node.is_corrupt {
            self.cx.fail(format!("{} finds a corrupt snapshot on an intact disk", node.name));
            return;
        }
        if opened.was_truncated {
            self.cx.coverage.hit(RarePath::TornTail);
        }
        if has_fallen_back {
            self.cx.coverage.hit(RarePath::OlderSnapshot);
        }

        node.state = ProcessState::Up(Box::new(RunningProcess {
            backend,
            server: None,
            driver: opened.driver,
            log: opened.log,
            worker: opened.worker,
            slow_disk_timeout: opened.slow_disk_timeout,
            queues: OutputQueues::default(),
            writing: None,
            writing_since: 0,
            is_write_overdue: false,
            is_disk_full: false,
            is_closing: false,
            space_check_at: 0,
            is_job_running: false,
            may_bootstrap: false,
            has_new_directory: false,
            _lock: opened.lock,
        }));
        self.machines.update_ids(self.cx, position);
        self.report_opened(position, status);
        self.machines.schedule_iteration(self.cx, position);
    }

    fn report_opened(&mut self, position: usize, status: Status) {
        let applied = status.raft.applied.get();
        let last = status.raft.last_index.get();
        self.cx.record(TraceEvent::Opened { node: position, applied, last });
        if let Some(obstacle) = status.obstacle.filter(|_| status.state == MemberState::Healing) {
            self.cx.note(format!("{}: {obstacle}", self.machines.name(position)));
        }
        let Self { cx, machines, clients, checkers, .. } = self;
        CheckHandler { cx, machines, clients, checkers }.notify_opened(position);
    }

    /// Handles a process that has crashed while it opened its member.
    fn on_crash(&mut self, position: usize, power: PowerFailure) {
        let disk = &self.machines[position].disk;
        disk.plan(Plan::Nothing);
        let loses_power = power.loses_power();
        power.apply_to(disk);
        self.cx.coverage.hit(RarePath::CrashWhileOpening);
        self.cx.record(TraceEvent::Crashed { node: position, power: loses_power });
        self.machines.open_later(self.cx, position);
    }

    /// Handles a member that fails to open. This is a violation unless a fault explains it.
    ///
    /// `before` is the result of [`contents_to_keep`] before the attempt.
    fn on_error(&mut self, position: usize, error: &Error, before: Option<DiskContents>) {
        self.cx.record(TraceEvent::Refused { node: position, why: error.to_string() });
        let node = &mut self.machines[position];
        if error.is_corrupt() && node.is_corrupt {
            node.state = ProcessState::Refused;
            self.cx.coverage.hit(RarePath::CorruptionRefused);
        } else if error.is_unsupported_format() {
            self.on_format_refused(position, error, before);
        } else if error.is_data_lost() {
            node.state = ProcessState::Retired(MemberState::DataLost);
            self.checkers.check_retired(self.cx, node, error);
        } else if node.is_explained_by_fault(error) {
            self.machines.open_later(self.cx, position);
        } else {
            self.cx.fail(format!("{} refuses to open an intact disk: {error}", node.name));
        }
    }

    /// Handles a release that refuses to open its directory because of the format. Checks that the
    /// refusal is justified, and that no file has changed.
    fn on_format_refused(&mut self, position: usize, error: &Error, before: Option<DiskContents>) {
        let node = &mut self.machines[position];
        node.format_error = Some(format!("refuses: {error}"));
        self.checkers.check_unsupported_format(self.cx, node);
        self.cx.coverage.hit(RarePath::FormatRefused);

        // Allow changed files if only a log entry reveals the new format. The member may find that
        // entry only while it applies the log, and opening may have changed files by then.
        let is_only_in_log = error.to_string().starts_with("the cluster has format");
        if !is_only_in_log && let Some(before) = before {
            let after = contents(node);
            let mut paths = before.keys().chain(after.keys());
            if let Some(path) = paths.find(|path| before.get(*path) != after.get(*path)) {
                let text = format!("BST-12: the open changes {}, and fails", path.display());
                self.cx.fail(format!("{}: {text}: {error}", node.name));
            }
        }
        self.machines.open_later(self.cx, position);
    }
}

/// Returns the indexes of the snapshots that a member has marked as corrupt.
fn broken_snapshots(node: &SimNode) -> BTreeSet<Index> {
    let dir = Settings::new(&node.config).data_dir.join("snap");
    let names = node.disk.list(&dir).unwrap_or_default();
    let broken = names.iter().filter_map(|name| {
        let (index, _) = name.strip_suffix(".broken")?.split_once('-')?;
        u64::from_str_radix(index, 16).ok().map(Index::new)
    });
    broken.collect()
}

/// Returns the current files, so that the caller can check that an open that refuses their format
/// leaves them unchanged.
///
/// Returns `None` unless a test has installed the previous release, because no other release can
/// refuse. Also returns `None` for a faulty disk, on which the member may set a snapshot aside
/// before it finds the format.
fn contents_to_keep(node: &SimNode) -> Option<DiskContents> {
    let may_refuse = node.settings.max_format.is_some() && node.settings.formats != NEXT_RELEASE;
    (may_refuse && !node.may_fail_reads).then(|| contents(node))
}

fn contents(node: &SimNode) -> DiskContents {
    let read = |path: PathBuf| {
        let bytes = node.disk.look(&path, <[u8]>::to_vec).ok()?;
        (!bytes.is_empty()).then_some((path, bytes))
    };
    node.disk.paths().into_iter().filter_map(read).collect()
}
