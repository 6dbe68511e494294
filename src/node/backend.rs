//! The traits through which handles, such as a `Store`, use a running node.

use std::collections::BTreeMap;
use std::time::Duration;

use super::shared::NodeShared;
use crate::base::format::Format;
use crate::base::ids::{Index, LeaseId, NodeId, Term};
use crate::base::role_records::RoleRecords;
use crate::base::sync::atomic::Ordering;
use crate::base::sync::thread;
use crate::base::time::Instant;
use crate::cluster::lifecycle::Core;
use crate::error::{ErrorKind, Result};
use crate::mvcc::MvccReader;
use crate::mvcc::watch::WatchSource;
use crate::requests::{
    Backend, BackendInfo, CallerState, Limits, LocalData, MAX_NAMED_LEASES, Scheduler, Submission,
    SubmitMode,
};
use crate::state_machine::QueueSummary;

/// How long a caller's thread polls for its response before it blocks. This applies after the
/// thread has synced the log itself.
const POLL_AFTER_SYNC: Duration = Duration::from_micros(60);

impl Backend for NodeShared {
    fn submit(&self, submission: Submission, mode: SubmitMode) -> Result<()> {
        let received_at = self.clock.now();
        self.check_open()?;
        if let Err(error) = self.mailbox.push_request(submission, received_at) {
            return Err(if error.kind() == ErrorKind::Closed {
                self.shutdown_error()
            } else {
                error
            });
        }
        match mode {
            SubmitMode::Batched => {}
            SubmitMode::Deferred => self.node_thread.unpark(),
            SubmitMode::Async => self.run_event_loop(),
            SubmitMode::Blocking => self.run_event_loop_for_log_io(),
        }
        Ok(())
    }

    fn local(&self) -> Option<&dyn LocalData> {
        Some(self)
    }

    fn watches(&self) -> &dyn WatchSource {
        &self.watch_hub
    }

    fn caller_state(&self) -> &CallerState {
        &self.caller_state
    }

    fn roles(&self) -> &RoleRecords {
        &self.roles
    }

    fn info(&self) -> BackendInfo {
        let format = u8::try_from(self.format.load(Ordering::Acquire)).ok().and_then(Format::new);
        BackendInfo {
            format: format.expect("the number is that of a format"),
            cluster: self.ids.cluster(),
            member: self.ids.node(),
            term: Term::new(self.term.load(Ordering::Acquire)),
            revision: self.reader.revision(),
            client: None,
        }
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    fn default_timeout(&self) -> Duration {
        let is_suspended = self.timeout_suspensions.load(Ordering::Acquire) > 0;
        if is_suspended { Duration::MAX } else { self.limits.request_timeout }
    }

    fn check_open(&self) -> Result<()> {
        if self.has_ended() { Err(self.shutdown_error()) } else { Ok(()) }
    }
}

impl Scheduler for NodeShared {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn system_time(&self, at: Instant) -> std::time::Instant {
        self.clock.system_time(at)
    }

    fn defer(&self, task: Box<dyn FnOnce() + Send>) {
        self.deferred_tasks.push(task);
        self.node_thread.unpark();
    }

    fn is_busy(&self) -> bool {
        self.mailbox.is_busy()
    }

    fn process_submitted(&self) {
        // If the mailbox is empty, another thread has taken the input and is already processing it.
        if self.mailbox.has_input() {
            self.run_event_loop();
        }
    }

    fn run_log_io(&self, is_done: &mut dyn FnMut() -> bool) {
        let mut synced_at: Option<Instant> = None;
        while !is_done() {
            match self.log.write_batch(self) {
                Ok(true) => {
                    self.run_event_loop_for_log_io();
                    synced_at = Some(self.clock.now());
                }
                Ok(false) => {
                    // This thread has synced the local log, so its request now waits only for
                    // another member's sync. Both syncs began at about the same time, so polling
                    // briefly costs less than blocking and being woken.
                    if synced_at.is_none_or(|at| self.clock.now().since(at) >= POLL_AFTER_SYNC) {
                        break;
                    }
                    thread::yield_now();
                }
                Err(error) => {
                    self.halt(error);
                    return;
                }
            }
        }
        // Other threads may have queued writes after this thread's last batch. Wake the log thread
        // to write them.
        self.log.wake_log_thread();
    }

    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool {
        self.clock.park(is_woken, deadline)
    }
}

impl LocalData for NodeShared {
    fn reader(&self) -> Result<&MvccReader> {
        self.watch_hub.check_not_diverged()?;
        // If a disk failure halted the node, its state stays readable until the node closes. After
        // a halt for any other cause, such as a panic, the state may be inconsistent.
        let is_intact = self.halted.get().is_some_and(|cause| cause.kind() == ErrorKind::Io);
        if is_intact && !self.is_closing.load(Ordering::Acquire) {
            return Ok(&self.reader);
        }
        self.check_open()?;
        Ok(&self.reader)
    }

    fn response_reader(&self) -> Result<&MvccReader> {
        self.watch_hub.check_not_diverged()?;
        if self.halted.get().is_none() { Ok(&self.reader) } else { self.reader() }
    }

    fn leads_alone(&self) -> bool {
        self.leads_alone.load(Ordering::Acquire)
    }

    fn has_joined(&self) -> bool {
        self.has_joined.load(Ordering::Acquire)
    }

    fn is_current_within(&self, age: Duration) -> bool {
        // Load `current_as_of` before reading the clock: a delay in between makes the state seem
        // older, never newer.
        let as_of = self.current_as_of.load(Ordering::Acquire);
        as_of > 0 && self.clock.now().since(Instant::from_nanos(as_of)) <= age
    }

    fn outage(&self) -> Option<(Instant, String)> {
        // Check the flag first, so that a connected node does not take the driver lock.
        if self.is_connected.load(Ordering::Acquire) { None } else { self.with_core(Core::outage) }
    }

    fn is_in_full_minority(&self) -> bool {
        self.is_in_full_minority.load(Ordering::Acquire)
    }

    fn member_name(&self, member: NodeId) -> Option<String> {
        self.with_core(|core| Some(core.machine().members().get(member)?.name.clone()))
    }

    fn applied(&self) -> Index {
        self.with_core(|core| core.machine().applied().0)
    }

    fn queue_summary(&self, directory: &[u8], max_holders: usize) -> QueueSummary {
        self.with_core(|core| core.machine().queue_summary(directory, max_holders))
    }

    fn clients_of(&self, leases: &[LeaseId]) -> BTreeMap<LeaseId, String> {
        // `with_core` takes the driver lock, which blocks writes. So look up only a few leases each
        // time the lock is taken.
        let look_up = |leases| self.with_core(|core| core.machine().leases().clients_of(leases));
        leases.chunks(MAX_NAMED_LEASES).flat_map(look_up).collect()
    }

    fn stated_version(&self, name: &[u8], leases: &[LeaseId]) -> Option<String> {
        let look_up = |core: &Core, leases: &[LeaseId]| {
            let stored = core.machine().leases();
            leases.iter().find_map(|id| {
                stored.get(*id).filter(|lease| lease.owner == name)?.stated_version()
            })
        };
        let mut chunks = leases.chunks(MAX_NAMED_LEASES);
        let version = chunks.find_map(|leases| self.with_core(|core| look_up(core, leases)))?;
        Some(version.to_string())
    }
}
