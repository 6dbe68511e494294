//! Writes the log of a member, one batch at a time, and reports the results to the member's core.

use std::mem::take;
use std::ops::Range;
use std::time::Duration;

use super::checkers::{CheckHandler, Checkers};
use super::clients::Clients;
use super::context::Context;
use super::events::ProcessEvent;
use super::machines::Machines;
use quorate::Result;
use quorate::internals::{DiskInput, Input, LogRoom, nanos};

/// The duration of a sync on a healthy disk.
pub(super) const SYNC_LATENCY: Range<Duration> =
    Duration::from_micros(50)..Duration::from_micros(300);

/// The interval at which a full disk is checked for free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Does the work of a node's log thread. If a method fails, the caller must halt the member.
pub(crate) struct LogHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a mut Machines,
    pub(super) clients: &'a Clients,
    pub(super) checkers: &'a mut Checkers,
}

impl LogHandler<'_> {
    /// Passes the queued writes to the disk as one batch, unless the disk is still writing an
    /// earlier batch.
    ///
    /// The batch is empty if it only serves to release old segments, or to check for free space.
    pub(super) fn start_writing(&mut self, position: usize) {
        let latency = self.cx.draw_latency(SYNC_LATENCY);
        let now = self.cx.now;
        let node = &mut self.machines[position];
        let begins_at = now.max(node.stalled_until);
        let done_at = begins_at.saturating_add(nanos(latency.saturating_add(node.disk_delay)));

        let Some(running) = node.running_mut() else { return };
        let queues = &mut running.queues;
        let is_space_check_due = running.is_disk_full && running.space_check_at <= now;
        let is_idle = queues.writes.is_empty() && queues.release.is_none() && !is_space_check_due;
        if running.writing.is_some() || is_idle {
            return;
        }
        running.writing = Some(take(&mut queues.writes));
        running.writing_since = now;
        self.schedule_write_done(position, done_at);
    }

    /// Schedules the end of the current batch.
    ///
    /// If the batch will take too long, also schedules the report that the disk is overdue.
    fn schedule_write_done(&mut self, position: usize, done_at: u64) {
        if let Some(overdue_at) = self.machines[position].overdue_at()
            && overdue_at < done_at
        {
            let at = overdue_at.max(self.cx.now);
            self.machines.schedule_at(self.cx, position, at, ProcessEvent::WriteOverdue);
        }
        self.machines.schedule_at(self.cx, position, done_at, ProcessEvent::WriteDone);
    }

    /// Reports to the core that the disk takes too long for a batch.
    pub(super) fn on_write_overdue(&mut self, position: usize) {
        let node = &mut self.machines[position];
        // Check the deadline again. The batch for which this event was scheduled may have
        // completed, and the disk may be writing a newer batch.
        let is_late = node.overdue_at().is_some_and(|overdue_at| overdue_at <= self.cx.now);
        let Some(running) = node.running_mut() else { return };
        if is_late && !running.is_write_overdue {
            running.is_write_overdue = true;
            running.backend.mailbox.push_report(Input::Disk(DiskInput::Overdue(true)));
            self.cx.coverage.set_overdue(position, true);
            self.machines.schedule_iteration(self.cx, position);
        }
    }

    /// Writes the current batch at its scheduled end, or later if the process is paused or the disk
    /// is stalled.
    pub(super) fn on_write_done(&mut self, position: usize) -> Result<()> {
        let blocked_until = self.machines[position].blocked_until();
        if self.cx.now < blocked_until {
            self.schedule_write_done(position, blocked_until);
            return Ok(());
        }
        self.write(position)
    }

    /// Writes the current batch to the disk, and reports the result to the core.
    ///
    /// If the disk has no room for the batch, the batch is retried later.
    pub(crate) fn write(&mut self, position: usize) -> Result<()> {
        let Some(running) = self.machines.running_mut(position) else { return Ok(()) };
        let Some(batch) = running.writing.take() else { return Ok(()) };
        let room = running.log.write(&batch)?;
        if room == LogRoom::None {
            running.writing = Some(batch);
            self.update_disk_space(position, room);
            self.schedule_write_done(position, self.cx.after(SPACE_CHECK_INTERVAL));
            return Ok(());
        }
        self.update_disk_space(position, room);
        let Self { cx, machines, clients, checkers } = self;
        CheckHandler { cx, machines, clients, checkers }.notify_durable(position, &batch);

        let Some(running) = self.machines.running_mut(position) else { return Ok(()) };
        if let Some(last) = batch.last() {
            running.backend.mailbox.push_report(Input::Disk(DiskInput::Persisted(last.ticket)));
        }
        if running.is_write_overdue {
            running.is_write_overdue = false;
            running.backend.mailbox.push_report(Input::Disk(DiskInput::Overdue(false)));
            self.cx.coverage.set_overdue(position, false);
        }

        if running.queues.writes.is_empty() {
            let release = running.queues.release.take();
            let room = running.log.housekeep(release)?;
            self.update_disk_space(position, room);
        }
        if let Some(running) = self.machines.running(position) {
            self.cx.coverage.on_log_written(position, running.log.stats());
        }
        self.start_writing(position);
        self.machines.schedule_iteration(self.cx, position);
        Ok(())
    }

    /// Records whether the disk is full, and reports a change to the core.
    fn update_disk_space(&mut self, position: usize, room: LogRoom) {
        let Some(running) = self.machines.running_mut(position) else { return };
        running.space_check_at = self.cx.after(SPACE_CHECK_INTERVAL);
        while let Some(report) = running.log.take_report() {
            running.backend.mailbox.push_report(report);
        }

        let is_full = room != LogRoom::Enough;
        if running.is_disk_full != is_full {
            running.is_disk_full = is_full;
            running.backend.mailbox.push_report(Input::Disk(DiskInput::Full(is_full)));
            self.cx.coverage.set_disk_full(position, is_full);
            self.machines.schedule_iteration(self.cx, position);
        }
    }
}
