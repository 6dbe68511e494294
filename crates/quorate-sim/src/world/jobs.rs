//! Runs the snapshot worker's jobs, which handle snapshots and create new member directories.

use std::path::PathBuf;

use super::checkers::{CheckHandler, Checkers};
use super::clients::Clients;
use super::context::Context;
use super::events::ProcessEvent;
use super::fault_state::FaultState;
use super::log_writes::SYNC_LATENCY;
use super::machines::Machines;
use super::stop::PlannedCrash;
use crate::coverage::RarePath;
use crate::node::HISTORY;
use crate::trace::TraceEvent;
use quorate::Result;
use quorate::internals::{
    Input, MemberInput, Output, Record, ReplicaInput, SnapshotInput, byte_strings,
};

/// Does the work of a node's snapshot thread. If a method fails, the caller must halt the member.
pub(super) struct JobHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a mut Machines,
    pub(super) clients: &'a Clients,
    pub(super) checkers: &'a mut Checkers,
    pub(super) faults: &'a FaultState,
}

impl JobHandler<'_> {
    /// Schedules the completion of the oldest job, unless a job is already running. The job does
    /// all its work at the moment when it completes.
    pub(super) fn start_next(&mut self, position: usize) {
        let latency = self.cx.draw_latency(SYNC_LATENCY.start..SYNC_LATENCY.end * 10);
        let node = &mut self.machines[position];
        let latency = latency.saturating_add(node.disk_delay);
        let Some(running) = node.running_mut() else { return };
        if running.is_job_running || running.queues.jobs.is_empty() {
            return;
        }
        running.is_job_running = true;
        self.machines.schedule(self.cx, position, latency, ProcessEvent::JobDone);
    }

    /// Decides at random whether the process crashes during its oldest job.
    ///
    /// Only jobs that create a member or write history files can crash in this way.
    pub(super) fn draw_crash(&mut self, position: usize) -> Option<PlannedCrash> {
        if self.machines[position].running_plan().is_some() {
            let crash = PlannedCrash::draw(self.faults, &mut self.cx.rng)?;
            self.cx.coverage.hit(RarePath::CrashWhileCreating);
            return Some(crash);
        }

        let (rate, path) = match self.oldest(position)? {
            Output::TakeSnapshot(_) => (30_000, RarePath::CrashWhileSaving),
            Output::StageFinish { .. } | Output::StageRecords { .. } => {
                (200_000, RarePath::CrashInCatchUp)
            }
            _ => return None,
        };
        let crash = PlannedCrash::draw(self.faults, &mut self.cx.rng)?;
        if !self.cx.rng.chance(rate) {
            return None;
        }
        self.cx.coverage.hit(path);
        Some(PlannedCrash { disk_ops: crash.disk_ops / 2, ..crash })
    }

    /// Runs the oldest job, passes its report to the core, and starts the next job.
    pub(super) fn run_oldest(&mut self, position: usize) -> Result<()> {
        self.machines[position].prepare_for_job();
        self.checks().notify_creating(position);
        let old_files = self.examine_oldest(position);

        let Some(running) = self.machines.running_mut(position) else { return Ok(()) };
        running.is_job_running = false;
        let Some(job) = running.queues.jobs.pop_front() else { return Ok(()) };
        if let Some(report) = running.worker.run_job(job, || false)? {
            let mut taken = None;
            match &report {
                Input::Replica(ReplicaInput::Snapshot(SnapshotInput::Taken { file, .. })) => {
                    taken = Some(file.metadata.index.get());
                }
                Input::Replica(ReplicaInput::Snapshot(SnapshotInput::Failed { .. })) => {
                    self.cx.coverage.hit(RarePath::SnapshotFailed);
                }
                Input::Member(input) if matches!(**input, MemberInput::Created(Ok(_))) => {
                    running.has_new_directory = true;
                }
                _ => {}
            }
            running.backend.mailbox.push_report(report);
            if let Some(index) = taken {
                self.cx.record(TraceEvent::Snapshot { node: position, index });
                self.count_rewrite(position, &old_files);
            }
            self.machines.schedule_iteration(self.cx, position);
        }
        self.start_next(position);
        Ok(())
    }

    /// Records that a node became a new member in its last event loop iteration.
    pub(super) fn on_member_created(&mut self, position: usize) {
        self.machines.update_ids(self.cx, position);
        let node = &mut self.machines[position];
        node.is_corrupt = false;
        self.cx.note(format!("{} continues as a new member", node.name));
        self.checks().notify_created(position);
    }

    /// Examines the job that is about to run. If the job takes a snapshot, returns the paths of the
    /// current history files.
    fn examine_oldest(&mut self, position: usize) -> Vec<PathBuf> {
        match self.oldest(position) {
            Some(Output::TakeSnapshot(_)) => return self.machines[position].files(HISTORY),
            Some(Output::StageFinish { base: Some(_), .. }) => {
                self.cx.coverage.hit(RarePath::OwnRecordsKept);
            }
            // A received record lacks its value, because the sender has lost that value. So the
            // corruption spreads to the receiver's disk.
            Some(Output::StageRecords { records, .. })
                if byte_strings(records).any(Record::is_encoded_stub) =>
            {
                if !self.machines.may_fail_reads() && !self.checkers.is_byzantine {
                    let text = "a catch-up lacks a value, although all disks are intact";
                    self.cx.fail(text.to_owned());
                }
                self.checkers.on_disk_corrupt(&mut self.machines[position]);
            }
            _ => {}
        }
        Vec::new()
    }

    /// Counts `RarePath::FileRewritten` if a snapshot has written more than one history file. One
    /// file is for the new records, so any other is a rewritten file.
    fn count_rewrite(&mut self, position: usize, old_files: &[PathBuf]) {
        let files = self.machines[position].files(HISTORY);
        let new_files = files.iter().filter(|path| Some(*path) > old_files.last());
        if new_files.count() > 1 {
            self.cx.coverage.hit(RarePath::FileRewritten);
        }
    }

    fn oldest(&self, position: usize) -> Option<&Output> {
        self.machines.running(position)?.queues.jobs.front()
    }

    fn checks(&mut self) -> CheckHandler<'_> {
        let Self { cx, machines, clients, checkers, .. } = self;
        CheckHandler { cx, machines, clients, checkers }
    }
}
