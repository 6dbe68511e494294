//! The work of an iteration after its inputs are handled, and the work of a tick.

use super::Replica;
use super::log_cache::KEPT_QUEUE_ITEMS;
use crate::error::Result;

/// The components that an iteration asks for work. A tick asks all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DueWork {
    /// No input has arrived since the last iteration.
    None,
    /// Writes, reads, leases and consensus: requests have arrived, or the log is durable.
    Requests,
    /// Also members, snapshots, the log cache and watchers, for example after an applied entry.
    All,
}

impl Replica {
    /// Processes all inputs since the last call, and a limited number of committed entries.
    pub(super) fn settle(&mut self) -> Result<()> {
        self.admission.check_running()?;
        self.apply_queue.start_iteration();
        self.apply_committed()?;
        let ticks = self.timekeeper.take_due(self.cx.now);
        if self.admission.is_admitted() {
            (0..ticks).for_each(|_| self.consensus.tick());
        }
        if ticks > 0 {
            self.on_tick();
        }
        self.expire();
        if self.due == DueWork::All {
            self.log_cache_handler().discard_replicated();
        }
        loop {
            if self.due == DueWork::All {
                self.advance_cluster();
            }
            self.leases.maintain(&mut self.cx, &mut self.writes);
            self.continue_command();
            self.send_writes();
            self.reads.start_round(&mut self.cx, &mut self.consensus);
            self.consensus.drain(&mut self.effects)?;
            if self.effects.is_empty() && !self.snapshots.is_proposed() {
                break;
            }
            self.execute_effects()?;
            self.snapshots.finish_ignored(&mut self.cx);
        }
        self.apply_queue.publish(&mut self.machine);
        let is_leaderless = self.is_leaderless();
        self.leases.respond_if_sessions_ended(&mut self.cx, is_leaderless);
        self.reads.on_applied(&mut self.cx, self.machine.applied().0);
        if self.due == DueWork::All {
            if self.has_own_state() {
                self.snapshots.take_if_due(&mut self.cx, &self.machine);
            }
            self.update_watch_hub();
        }
        self.values.start(&mut self.cx);
        Ok(())
    }

    /// Continues the transfers of snapshots, the changes of the members, and the lease clock.
    fn advance_cluster(&mut self) {
        for (to, sent) in self.snapshots.results.drain(..) {
            self.consensus.report_snapshot(to, sent);
        }
        self.advance_admission();
        self.advance_change();
        self.start_lease_clock();
    }

    /// Updates the watch hub: some watchers end after three election timeouts without a leader.
    fn update_watch_hub(&mut self) {
        let is_leaderless = self.leader_history.update(&self.cx);
        self.watch_hub.set_leader(self.cx.role.leader.is_some() && self.cx.is_open, is_leaderless);
    }

    /// Retries lost messages and checks for stalled work. Runs once per tick.
    fn on_tick(&mut self) {
        self.due = DueWork::All;
        if self.cx.is_leader() {
            self.watch_members();
            // A leader with a hanging disk applies nothing, but its heartbeats prevent an election.
            if self.disk.is_stalled(&self.cx) {
                self.leadership_handler().hand_over();
            }
        } else {
            self.cx.peers.clear_reports();
            self.writes.expire_attempts(&self.cx);
            self.reads.retry_request(&mut self.cx);
        }
        self.keep_contact();
        self.tend_files();
        self.advance_state_check();
        self.report_disk();
        self.snapshots.tick(&mut self.cx);
        self.client_responses.expire(self.cx.now);
        if self.log_cache_handler().discard_old() {
            self.effects.shrink_to(KEPT_QUEUE_ITEMS);
            self.apply_queue.shrink();
            self.writes.shrink(KEPT_QUEUE_ITEMS);
            self.cx.shrink_outputs();
        }
        self.cx.peers.expire_pieces(self.cx.now, self.cx.settings.stall_timeout());
        let needs_room = self.disk.needs_compaction(&self.cx);
        self.retention.compact_if_due(
            &mut self.cx,
            self.machine.mvcc(),
            needs_room,
            &mut self.writes,
        );
        self.retention.report_quota(&self.cx, self.machine.mvcc());
    }

    /// Reports full disks, and transfers the leadership if only this leader has no room.
    pub(super) fn report_disk(&mut self) {
        if self.disk.report(&mut self.cx, &self.machine.conf().voters) {
            self.leadership_handler().hand_over();
        }
    }

    /// Fails the requests and writes whose deadline has passed.
    fn expire(&mut self) {
        if !self.cx.deadlines.start_expiry(self.cx.now) {
            return;
        }
        self.due = DueWork::All;
        self.cx.obstacle = self.obstacle();
        for (owner, response) in self.writes.expire(&mut self.cx) {
            self.complete_write(owner, response);
        }
        self.leases.expire(&mut self.cx);
        self.reads.expire(&mut self.cx);
        self.values.expire(&mut self.cx);
        self.leadership_handler().expire();
    }
}
