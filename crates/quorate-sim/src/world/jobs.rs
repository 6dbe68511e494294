//! Runs the snapshot worker's jobs, which handle snapshots and create new member directories.

use super::process::{InterruptedIo, SYNC_LATENCY};
use super::{SimEvent, World};
use crate::checker::MemberEvent;
use crate::coverage::RarePath;
use crate::node::SimNode;
use crate::trace::TraceEvent;
use quorate::internals::{Input, MemberInput, OldFiles};

impl World {
    pub(super) fn start_snapshot_job(&mut self, position: usize) {
        let latency = self.draw_latency(SYNC_LATENCY.0, SYNC_LATENCY.1 * 10);
        let Some(node) = self.nodes.get_mut(position) else { return };
        let generation = node.generation;
        let slow = node.slow;
        let Some(running) = node.running_mut() else { return };
        if running.is_job_running || running.queues.jobs.is_empty() {
            return;
        }
        running.is_job_running = true;
        self.schedule(
            latency.saturating_add(slow),
            SimEvent::JobDone { node: position, generation },
        );
    }

    pub(crate) fn on_job_done(&mut self, position: usize, generation: u64) {
        if !self.is_current_generation(position, generation) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(position) else { return };
        let retry_at = node.blocked_until();
        if now < retry_at {
            return self.schedule_at(retry_at, SimEvent::JobDone { node: position, generation });
        }
        // Sometimes crash while the job creates a member. Creation is so short that the regular
        // random crashes would hardly ever interrupt it.
        if node.running_plan().is_some()
            && let Some((within, power)) = self.draw_open_crash()
        {
            self.coverage.hit(RarePath::CrashWhileCreating);
            self.stop(position, InterruptedIo::Job(within), power);
            return self.open_later(position);
        }
        if self.crash_while_saving(position) {
            return;
        }
        self.run_snapshot_job(position);
    }

    /// Runs the oldest snapshot job.
    pub(crate) fn run_snapshot_job(&mut self, position: usize) {
        self.announce_job(position);
        let old_files = self.observe_job(position);
        let Some(running) = self.nodes.get_mut(position).and_then(SimNode::running_mut) else {
            return;
        };
        running.is_job_running = false;
        let Some(job) = running.queues.jobs.pop_front() else { return };
        match running.worker.run_job(job, || false) {
            Ok(Some(report)) => {
                let taken = match &report {
                    Input::SnapshotTaken { file, .. } => Some(file.metadata.index.get()),
                    _ => None,
                };
                if matches!(report, Input::SnapshotFailed { .. }) {
                    self.coverage.hit(RarePath::SnapshotFailed);
                }
                running.has_new_directory |= matches!(
                    &report, Input::Member(input) if matches!(**input, MemberInput::Created(Ok(_)))
                );
                running.api.mailbox.push_report(report);
                if let Some(index) = taken {
                    self.add(TraceEvent::Snapshot { node: position, index });
                    self.count_rewrite(position, &old_files);
                }
                self.schedule_iteration(position);
            }
            Ok(None) => {}
            Err(error) => return self.halt(position, error),
        }
        self.start_snapshot_job(position);
    }

    /// Notifies the checkers if the job that is about to run creates a member.
    pub(super) fn announce_job(&mut self, position: usize) {
        if let Some(node) = self.nodes.get_mut(position) {
            // The state of the former member stays in memory, but loses its files.
            let old_files = node.running_plan().map(|plan| &plan.old_files);
            let is_set_aside = matches!(old_files, Some(OldFiles::SetAside { .. }));
            node.may_fail_reads |= is_set_aside;
        }
        self.notify(position, |node, it| {
            Some(MemberEvent::Creating { node, plan: it.running_plan()? })
        });
    }

    /// Notifies the checkers that a node became a new member in its last event loop iteration.
    pub(super) fn on_created(&mut self, position: usize) {
        self.update_ids(position);
        let Some(node) = self.nodes.get_mut(position) else { return };
        node.is_damaged = false;
        let text = format!("{} continues as a new member", node.name);
        self.add(TraceEvent::Note { text });
        self.notify(position, |node, it| Some(MemberEvent::Created { node, core: it.core()? }));
    }
}
