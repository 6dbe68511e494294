//! Passes the writes of a member through its [`Gate`], with what only a member knows.
//!
//! The cost of a write is its estimated work on the current state. Medium and large writes can
//! pause (`flood_pause.rs`).
//!
//! With little memory or disk, writes that add data are *held* while a snapshot lags. They take no
//! room in the window, so locks and acks without data pass them, and no lock or job is lost. Small
//! writes pass them too, until they have used up a reserve that each snapshot renews. Otherwise an
//! import would stop the writes of leaders.

use super::flood_pause::FloodPause;
use super::mailbox::Mailbox;
use crate::base::entry::EntryPages;
use crate::base::time::Instant;
use crate::base::vec_map::VecMap;
use crate::cluster::lifecycle::Core;
use crate::cluster::replication::LaggingSnapshot;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{
    Gate, Limits, PendingRequest, RequestLoad, Share, WaitStage, WriteClass, WriteTicket, quota,
};
use crate::state_machine::{SMALL_WRITE_BYTES, STEP_COST, StateMachine};

/// The window is at most the storage quota divided by this number. Writes in flight can overshoot
/// the quota, and this limit keeps them from using up the space that is reserved above the quota
/// (`requests/quota.rs`).
const QUOTA_DIVISOR: u64 = 64;

/// The gate of a member. See the module documentation.
pub(super) struct MemberGate {
    pub(super) gate: Gate,
    limits: Limits,
    pause: FloodPause,
    lagging: Option<LaggingSnapshot>,
    /// How much of the reserve of `lagging` the small writes of each share have used.
    used_reserve: VecMap<Share, u64>,
    /// The number of writes that have ever expired here.
    pub(super) expired: u64,
}

impl MemberGate {
    pub(super) fn new(limits: Limits) -> Self {
        let max_cost = usize::try_from(limits.quota_bytes / QUOTA_DIVISOR).unwrap_or(usize::MAX);
        Self {
            gate: Gate::new(max_cost.clamp(1, STEP_COST)),
            limits,
            pause: FloodPause::default(),
            lagging: None,
            used_reserve: VecMap::default(),
            expired: 0,
        }
    }

    /// Returns `request` if it may go to the core immediately. Otherwise queues or refuses it.
    pub(super) fn admit(
        &mut self,
        mut request: PendingRequest,
        machine: &StateMachine,
        mailbox: &Mailbox,
    ) -> Option<PendingRequest> {
        if request.request.command().is_none() || Gate::is_bypassed_by(&request.request) {
            return Some(request);
        }
        self.classify(&mut request, machine);
        let class = request.ticket.class;
        if self.gate.is_free_for(class) && self.pause.is_open(class) {
            self.gate.start(request.ticket);
            return Some(request);
        }

        let room = self.check_share(&request).or_else(|overload| {
            request.response.use_reserve(&mailbox.holder_reserve, request.bytes, overload)
        });
        if let Err(error) = room {
            self.gate.failed.push((request, error));
        } else {
            if let Some(command) = request.request.command_mut() {
                EntryPages::detach(&mut command.payload);
            }
            self.gate.push(request);
        }
        None
    }

    /// Gives a write its ticket.
    fn classify(&mut self, write: &mut PendingRequest, machine: &StateMachine) {
        write.ticket = estimate(write, machine);
        let Some(LaggingSnapshot { reserve_bytes, .. }) = self.lagging else { return };
        let WriteTicket { cost, class, .. } = write.ticket;
        if write.request.command().is_some_and(|command| command.is_light) {
            // Without a reserve, the writes in flight wait for the disks too, and fill the window.
            if reserve_bytes == 0 && class != WriteClass::Large {
                write.ticket.class = WriteClass::Urgent;
            }
            return;
        }
        // The margin is for the key of a small value, and for a fence or an ack.
        let is_small = cost <= 2 * SMALL_WRITE_BYTES;
        // A share gets half of what the others have left, so an import cannot use it all.
        let share = Share::of(write);
        let own = self.used_reserve.get(&share).unwrap_or(&0);
        if is_small && self.used_reserve.values().sum::<u64>() + own < reserve_bytes {
            *self.used_reserve.get_or_default(share) += cost as u64;
        } else {
            write.ticket.class = WriteClass::Held;
            write.was_held = true;
        }
    }

    /// Fails if the flow of `write` has seven eighths of the capacity that the others leave free.
    ///
    /// Otherwise one flood would fill the mailbox, which would then refuse all other callers.
    fn check_share(&self, write: &PendingRequest) -> Result<()> {
        let share = |max: usize, others| {
            let room = max.saturating_sub(others);
            room - room.div_ceil(8)
        };
        let RequestLoad { count, bytes } = self.gate.waiting_with(write);
        let all = self.gate.load();
        let max_count = share(self.limits.max_pending_requests, all.count - count);
        let max_bytes = share(self.limits.max_pending_bytes, all.bytes - bytes);
        if count <= max_count && bytes <= max_bytes {
            return Ok(());
        }
        let text = format!(
            "too many waiting writes of this caller: {count} with {bytes} bytes (limit {max_count} \
             with {max_bytes} bytes): send fewer concurrently, or raise max_pending_requests and \
             max_pending_bytes"
        );
        let mut error = Error::new(ErrorKind::Overloaded, text);
        if self.lagging.is_some() {
            error.add_note(format_args!("they wait for {}", WaitStage::Snapshot));
        }
        Err(error)
    }

    /// Returns the next write for the core, if there is room for one.
    pub(super) fn pop(&mut self, machine: &StateMachine) -> Option<PendingRequest> {
        loop {
            let mut write = self.gate.pop(|class| self.pause.is_open(class))?;
            // The state may have changed while the write was queued.
            let current = estimate(&write, machine);
            let earlier_cost = std::mem::replace(&mut write.ticket.cost, current.cost);
            if current.cost >= STEP_COST && earlier_cost < STEP_COST {
                write.ticket = current;
                self.gate.push(write);
            } else if let Err(error) = quota::check_again(&self.limits, machine, &write) {
                self.gate.failed.push((write, error));
            } else {
                self.gate.start(write.ticket);
                return Some(write);
            }
        }
    }

    /// Follows the snapshots, and fails the writes whose deadline has passed.
    ///
    /// Runs before an iteration takes requests.
    pub(super) fn begin_iteration(&mut self, now: Instant, core: &Core) {
        self.gate.advance(now, self.limits.election_timeout);
        self.pause.expire(now);
        let lagging = core.lagging_snapshot();
        if self.lagging != lagging {
            self.lagging = lagging;
            self.used_reserve = VecMap::default();
            for mut write in self.gate.remove_where(|_| true) {
                self.classify(&mut write, core.machine());
                self.gate.push(write);
            }
        }
        for write in self.gate.expire(now) {
            self.expired += 1;
            let error = expiry_error(&write, core);
            self.gate.failed.push((write, error));
        }
    }

    pub(super) fn end_iteration(&mut self, now: Instant, machine: &StateMachine) {
        self.pause.observe(now, &self.gate, machine);
    }

    /// Removes and returns all writes.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = PendingRequest> {
        let waiting = self.gate.remove_where(|_| true);
        waiting.into_iter().chain(self.gate.failed.drain(..).map(|(request, _)| request))
    }

    /// Returns the next time at which a write can be passed to the core or expires.
    ///
    /// A response from the core can make room for a write earlier.
    pub(super) fn wake_at(&self) -> Instant {
        let due = [self.gate.due_since(|class| self.pause.is_open(class)), self.pause.ends_at()];
        due.into_iter().flatten().fold(self.gate.next_deadline(), Instant::min)
    }

    pub(super) fn len(&self) -> usize {
        self.gate.load().count
    }
}

/// Returns the ticket for the work that `write` would cause on every member if it were applied now.
fn estimate(write: &PendingRequest, machine: &StateMachine) -> WriteTicket {
    let work = write.request.command().map_or(0, |command| command.workload.cost(machine));
    WriteTicket::new(&write.request, work.saturating_add(write.bytes))
}

fn expiry_error(write: &PendingRequest, core: &Core) -> Error {
    if write.was_held
        && let Some(reason) = core.disk_refusal()
    {
        return Error::full_disk(reason);
    }
    let reason = match core.outage() {
        Some((_, reason)) => format!("in an outage: {reason}"),
        None if write.was_held => format!(
            "while it waited for {}: write more slowly, or give it more memory or disk",
            WaitStage::Snapshot
        ),
        None => "while it waited for other writes".to_owned(),
    };
    let text = format!("the write was not applied: its deadline passed {reason}");
    Error::new(ErrorKind::Timeout, text)
}
