//! Decides which write of a caller is proposed next, so that no caller can hold up the others.
//!
//! All members share one log, and a lease renewal waits for every entry before it. To keep that
//! wait short, a member has only a [`SendWindow`] of writes in flight. Further writes wait in a
//! [`FairQueue`](crate::requests::FairQueue), which divides the [cost](estimate_cost) equally among
//! the shares. A share is a named group of callers, such as the clients with one name. Renewals
//! never wait in this queue.
//!
//! Small writes have a window of their own, so a slow or lost larger write does not stop them. A
//! flood of larger ones also pauses for them (`flood_pause.rs`).
//!
//! A write that costs at least [`STEP_COST`] is *large*: it can delay all other changes while the
//! members apply it. A member has at most one large write in flight. After a large write, the next
//! one waits for as long as the previous one took. The same pause follows any command that was
//! applied in several steps, whichever member proposed it.
//!
//! With little memory or disk, writes are *held* while a snapshot lags. They take no room in a
//! window, so locks and other [cleanup](quota::is_cleanup) pass them. So do other small writes,
//! until they have used up a reserve that each snapshot renews.
//!
//! The alternatives are worse. A limit on the request size is not enough, because a transaction of
//! 300 bytes can copy 14 MB. The queue is at the member that received the call, because only that
//! member can still reorder a write. A queue at the leader would see all callers, but followers
//! would resend the writes that wait there, and a new leader would start with an empty queue. A
//! rate limit would have to be tuned to the machines, and would slow down a client even if it is
//! the only one.

use std::time::Duration;

use bytes::Bytes;

use super::flood_pause::{FloodPause, FloodState};
use super::mailbox::{Mailbox, PendingRequest};
use crate::base::entry::EntryPages;
use crate::base::send_window::SendWindow;
use crate::base::time::Instant;
use crate::base::vec_map::VecMap;
use crate::cluster::lifecycle::Core;
use crate::cluster::replication::LaggingSnapshot;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{
    Deadlines, FlowId, FlowKind, Limits, QueuedWrite, Response, ResponseSender, WaitStage,
    WriteBacklog, quota,
};
use crate::state_machine::queue::SMALL_CLAIM_BYTES;
use crate::state_machine::{EncodedCommand, SMALL_WRITE_BYTES, STEP_COST, StateMachine};

/// Renewals up to this size skip the queue. This size is enough to renew the maximum number of
/// leases.
const MAX_RENEWAL_BYTES: usize = 256 << 10;

/// The minimum size of each send window. It applies after an idle period, or with slow disks or
/// links.
const MIN_WINDOW_COST: usize = 64 << 10;

/// A send window is at most the storage quota divided by this number. Writes in flight can
/// overshoot the quota, and this limit keeps them from using up the space that is reserved above
/// the quota (`requests/quota.rs`).
const QUOTA_DIVISOR: u64 = 64;

/// The longest pause after a large command. The pause is as long as the command took, and that time
/// can include a long wait for a leader.
const MAX_PAUSE: Duration = Duration::from_secs(3);

type FairQueue = crate::requests::FairQueue<PendingRequest>;

/// The writes that wait, and the cost of those in flight. See the module documentation.
pub(super) struct WriteQueue {
    limits: Limits,
    small: WindowedQueue,
    medium: WindowedQueue,
    large: FairQueue,
    /// The writes that wait for `lagging`.
    held: FairQueue,
    lagging: Option<LaggingSnapshot>,
    /// How much of the reserve of `lagging` the small writes have used.
    used_reserve: UsedReserve,
    /// Holds back the writes of `medium`.
    flood_pause: FloodPause,
    /// Whether a large write is in flight: the core has received it, and has not responded yet.
    has_sent_large: bool,
    /// The writes that were refused or have expired, with their errors.
    pub(super) failed: Vec<(PendingRequest, Error)>,
    /// The number of writes that have ever expired here.
    pub(super) expired: u64,
    deadlines: Deadlines,
    /// When the current busy period began, or `None` outside such a period. A busy period lasts
    /// while a large write is in flight or the state machine has a partly applied command.
    busy_since: Option<Instant>,
    /// The earliest time at which the next large write may be passed to the core.
    large_at: Instant,
}

/// The [cost](estimate_cost) of a write, and the queue that it belongs to.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteCost {
    pub(super) bytes: usize,
    class: WriteClass,
}

#[derive(Clone, Copy, Debug, Default)]
enum WriteClass {
    #[default]
    Small,
    Medium,
    Large,
}

/// The cost of the small writes that have passed a lagging snapshot.
#[derive(Default)]
struct UsedReserve {
    bytes: u64,
    by_share: VecMap<Option<Bytes>, u64>,
}

impl UsedReserve {
    /// Returns whether the share of `request` may use more of the reserve. A share gets half of
    /// what the other shares have left, so one import of small values cannot use it all.
    fn leaves_room(&self, request: &PendingRequest, reserve_bytes: u64) -> bool {
        self.bytes + self.by_share.get(&request.share).unwrap_or(&0) < reserve_bytes
    }

    fn add(&mut self, request: &PendingRequest) {
        self.bytes += request.cost.bytes as u64;
        *self.by_share.get_or_default(request.share.clone()) += request.cost.bytes as u64;
    }
}

/// What a lagging snapshot means for a write.
enum SnapshotWait {
    Exempt,
    UsesReserve,
    Held,
}

/// Writes that wait for room in a window.
struct WindowedQueue {
    waiting: FairQueue,
    window: SendWindow,
    /// During a wait for disk space, the cost of the writes that were in flight when it began.
    ///
    /// These writes can fill the window while they wait in the core. So the window gets extra room
    /// above this cost, through which locks and releases still pass.
    parked_cost: Option<usize>,
}

impl WindowedQueue {
    fn new(quota_bytes: u64) -> Self {
        let max_cost = usize::try_from(quota_bytes / QUOTA_DIVISOR).unwrap_or(usize::MAX);
        let window = SendWindow::new(MIN_WINDOW_COST, max_cost.clamp(1, STEP_COST));
        Self { waiting: FairQueue::default(), window, parked_cost: None }
    }

    fn has_room(&self) -> bool {
        self.window.room() > 0
            || self.parked_cost.is_some_and(|cost| self.window.in_flight() < cost + MIN_WINDOW_COST)
    }

    /// Returns the arrival time of the next waiting write, or `None` if no write is waiting or the
    /// window has no room.
    fn due(&self) -> Option<Instant> {
        self.waiting.peek().filter(|_| self.has_room()).map(|request| request.received_at)
    }
}

impl WriteQueue {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            small: WindowedQueue::new(limits.quota_bytes),
            medium: WindowedQueue::new(limits.quota_bytes),
            large: FairQueue::default(),
            held: FairQueue::default(),
            lagging: None,
            used_reserve: UsedReserve::default(),
            flood_pause: FloodPause::default(),
            has_sent_large: false,
            failed: Vec::new(),
            expired: 0,
            deadlines: Deadlines::default(),
            busy_since: None,
            large_at: Instant::default(),
        }
    }

    /// Returns `request` if it may go to the core at once. Otherwise queues or refuses it.
    pub(super) fn admit(
        &mut self,
        mut request: PendingRequest,
        machine: &StateMachine,
        mailbox: &Mailbox,
    ) -> Option<PendingRequest> {
        let Some(command) = request.request.command().filter(|command| !skips_queue(command))
        else {
            return Some(request);
        };
        request.cost = estimate_cost(command, machine);
        if self.lagging.is_none()
            && let Some(queue) = self.windowed(request.cost)
            && queue.has_room()
            && queue.waiting.len() == 0
        {
            queue.window.on_sent(request.cost.bytes);
            return Some(request);
        }

        let flow = FlowId { share: request.share.clone(), kind: FlowKind::of(&request) };
        let mut own = self.waiting(request.cost).backlog_of(&flow);
        if matches!(self.snapshot_wait(&request, machine), SnapshotWait::Held) {
            let held = self.held.backlog_of(&flow);
            own = WriteBacklog { count: own.count + held.count, bytes: own.bytes + held.bytes };
        }
        let room = self.check_share(own).or_else(|overload| {
            request.response.use_reserve(&mailbox.holder_reserve, request.bytes, overload)
        });
        if let Err(error) = room {
            self.failed.push((request, error));
        } else {
            if let Some(command) = request.request.command_mut() {
                EntryPages::detach(&mut command.payload);
            }
            self.deadlines.add(request.deadline());
            self.waiting(request.cost).push(request, flow);
        }
        None
    }

    /// Returns the queue and the window for a write of this cost, or `None` for a large write.
    fn windowed(&mut self, cost: WriteCost) -> Option<&mut WindowedQueue> {
        match cost.class {
            WriteClass::Small => Some(&mut self.small),
            WriteClass::Large => None,
            WriteClass::Medium => Some(&mut self.medium),
        }
    }

    fn waiting(&mut self, cost: WriteCost) -> &mut FairQueue {
        match cost.class {
            WriteClass::Small => &mut self.small.waiting,
            WriteClass::Large => &mut self.large,
            WriteClass::Medium => &mut self.medium.waiting,
        }
    }

    fn all(&self) -> [&FairQueue; 4] {
        [&self.small.waiting, &self.medium.waiting, &self.large, &self.held]
    }

    fn remove_where(
        &mut self,
        is_selected: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        let queues =
            [&mut self.small.waiting, &mut self.medium.waiting, &mut self.large, &mut self.held];
        queues.into_iter().flat_map(|queue| queue.remove_where(&is_selected)).collect()
    }

    fn snapshot_wait(&self, request: &PendingRequest, machine: &StateMachine) -> SnapshotWait {
        let Some(lagging) = self.lagging else { return SnapshotWait::Exempt };
        let Some(command) = request.request.command() else { return SnapshotWait::Exempt };
        let is_cleanup = |(command, _)| quota::is_cleanup(&machine.reader(), &command);
        // The margin is for the key and the fence of a small value.
        let is_small = request.cost.bytes <= SMALL_WRITE_BYTES + SMALL_WRITE_BYTES / 2;
        if command.decode().ok().is_none_or(is_cleanup) {
            SnapshotWait::Exempt
        } else if is_small && self.used_reserve.leaves_room(request, lagging.reserve_bytes) {
            SnapshotWait::UsesReserve
        } else {
            SnapshotWait::Held
        }
    }

    /// Returns the held writes to their queues if their snapshot has ended.
    fn set_lagging_snapshot(&mut self, lagging: Option<LaggingSnapshot>) {
        if self.lagging == lagging {
            return;
        }
        self.lagging = lagging;
        self.used_reserve = UsedReserve::default();
        while let Some((request, flow)) = self.held.pop() {
            self.waiting(request.cost).push(request, flow);
        }
    }

    /// Fails if one flow takes too much of the queue. The argument describes the flow's waiting
    /// writes.
    ///
    /// A flow may use seven eighths of the capacity that the other flows leave free.
    fn check_share(&self, WriteBacklog { count, bytes }: WriteBacklog) -> Result<()> {
        let share = |max: usize, others| {
            let room = max.saturating_sub(others);
            room - room.div_ceil(8)
        };
        let all_bytes: usize = self.all().into_iter().map(FairQueue::bytes).sum();
        let max_count = share(self.limits.max_pending_requests, self.len() - count);
        let max_bytes = share(self.limits.max_pending_bytes, all_bytes - bytes);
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
    pub(super) fn pop(&mut self, now: Instant, machine: &StateMachine) -> Option<PendingRequest> {
        loop {
            let is_large = self.large_due().is_some_and(|at| at <= now);
            let queue = if is_large {
                &mut self.large
            } else if self.small.due().is_some() {
                &mut self.small.waiting
            } else if self.medium.due().is_some() && self.flood_pause.ends_at().is_none() {
                &mut self.medium.waiting
            } else {
                return None;
            };
            let discarded = queue.discard_abandoned();
            if !discarded.is_empty() {
                let failed = discarded.into_iter().map(|request| (request, Error::dropped_write()));
                self.failed.extend(failed);
                continue;
            }
            let (mut request, flow) = queue.pop()?;
            // The state may have changed while the write was queued.
            if let Some(command) = request.request.command() {
                request.cost = estimate_cost(command, machine);
            }
            if let Err(error) = self.check_quota(&request, machine) {
                self.failed.push((request, error));
                continue;
            }
            match self.snapshot_wait(&request, machine) {
                SnapshotWait::Exempt => {}
                SnapshotWait::UsesReserve => self.used_reserve.add(&request),
                SnapshotWait::Held => {
                    request.was_held = true;
                    self.held.push(request, flow);
                    continue;
                }
            }
            match self.windowed(request.cost) {
                Some(queue) if queue.has_room() => queue.window.on_sent(request.cost.bytes),
                None if is_large => self.has_sent_large = true,
                // The write's cost has changed, so it now belongs to another queue and must wait
                // there.
                _ => {
                    self.waiting(request.cost).push(request, flow);
                    continue;
                }
            }
            return Some(request);
        }
    }

    /// Checks a queued write against the quota again, since earlier writes may have used up the
    /// space.
    fn check_quota(&self, request: &PendingRequest, machine: &StateMachine) -> Result<()> {
        let Some(command) = request.request.command() else { return Ok(()) };
        let mvcc = machine.mvcc();
        // If the store is far below its quota, the write fits in any case, so skip decoding it.
        let free = self.limits.quota_bytes.saturating_sub(mvcc.live_bytes() + mvcc.history_bytes());
        if free > request.cost.bytes.saturating_add(STEP_COST) as u64 {
            return Ok(());
        }
        let Ok((command, _)) = command.decode() else { return Ok(()) };
        quota::check(&self.limits, &machine.reader(), &command)
    }

    /// Records that the core has responded to a request.
    pub(super) fn on_response(&mut self, request: &PendingRequest, response: &Response) {
        if request.was_oldest {
            self.waiting(request.cost).on_oldest_ended(request.share.clone(), &request.response);
        }
        let Some(queue) = self.windowed(request.cost) else {
            self.has_sent_large = false;
            return;
        };
        match response {
            // A write that was too late for its caller must not make later ones wait longer.
            Response::Applied(_) if !request.response.is_closed() => {
                queue.window.on_delivered(request.cost.bytes);
            }
            _ => queue.window.on_failed(request.cost.bytes),
        }
    }

    /// Measures how long large commands take, and delays the next large write by that time.
    ///
    /// Runs at the end of each iteration.
    pub(super) fn observe(&mut self, now: Instant, machine: &StateMachine) {
        let waiting = &self.medium.waiting;
        let flood = FloodState {
            // Entries that are small themselves must not pause for each other.
            is_flooded: waiting.bytes() >= STEP_COST.max(waiting.len() * 2 * SMALL_WRITE_BYTES),
            is_window_empty: self.medium.window.in_flight() == 0,
            small_writes: machine.small_writes(),
        };
        self.flood_pause.observe(now, flood);
        if self.has_sent_large || machine.unfinished_since().is_some() {
            self.busy_since.get_or_insert(now);
        } else if let Some(since) = self.busy_since.take() {
            self.large_at = self.large_at.max(now).after(now.since(since).min(MAX_PAUSE));
        }
    }

    /// Fails the writes whose deadline has passed. Runs before an iteration takes requests.
    pub(super) fn expire(&mut self, now: Instant, core: &Core) {
        for queue in [&mut self.small, &mut self.medium] {
            queue.window.advance(now, self.limits.election_timeout);
            queue.parked_cost = core
                .awaits_disk_room()
                .then(|| queue.parked_cost.unwrap_or(queue.window.in_flight()));
        }
        self.set_lagging_snapshot(core.lagging_snapshot());
        if !self.deadlines.start_expiry(now) || self.len() == 0 {
            return;
        }

        let outage = core.outage();
        for request in self.remove_where(|request| request.deadline() <= now) {
            self.expired += 1;
            if request.was_held
                && let Some(reason) = core.disk_refusal()
            {
                self.failed.push((request, Error::full_disk(reason)));
                continue;
            }
            let reason = match &outage {
                Some((_, reason)) => format!("in an outage: {reason}"),
                None if request.was_held => format!(
                    "while it waited for {}: write more slowly, or give it more memory or disk",
                    WaitStage::Snapshot
                ),
                None => "while it waited for other writes".to_owned(),
            };
            let text = format!("the write was not applied: its deadline passed {reason}");
            self.failed.push((request, Error::new(ErrorKind::Timeout, text)));
        }
        let requests = self.all().into_iter().flat_map(FairQueue::iter);
        if let Some(deadline) = requests.map(PendingRequest::deadline).min() {
            self.deadlines.add(deadline);
        }
    }

    /// Removes and returns all writes.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = PendingRequest> {
        let waiting = self.remove_where(|_| true);
        waiting.into_iter().chain(self.failed.drain(..).map(|(request, _)| request))
    }

    /// Returns the next time at which a write can be passed to the core or expires.
    ///
    /// A response from the core can make room for a write earlier.
    pub(super) fn wake_at(&self) -> Instant {
        let medium_due = self.flood_pause.ends_at().or(self.medium.due());
        let due = [self.small.due(), medium_due, self.large_due()];
        due.into_iter().flatten().fold(self.deadlines.earliest(), Instant::min)
    }

    pub(super) fn len(&self) -> usize {
        self.all().into_iter().map(FairQueue::len).sum()
    }

    /// Returns when the next large write may be passed to the core.
    ///
    /// Returns `None` if no large write is waiting, or if a large command is still running.
    fn large_due(&self) -> Option<Instant> {
        let is_busy = self.has_sent_large || self.busy_since.is_some();
        let next = self.large.peek().filter(|_| !is_busy)?;
        Some(self.large_at.max(next.received_at))
    }
}

impl QueuedWrite for PendingRequest {
    fn command(&self) -> Option<&EncodedCommand> {
        self.request.command()
    }

    fn response(&self) -> &ResponseSender {
        &self.response
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn cost(&self) -> usize {
        self.cost.bytes
    }

    fn set_was_oldest(&mut self, was_oldest: bool) {
        self.was_oldest = was_oldest;
    }
}

fn skips_queue(command: &EncodedCommand) -> bool {
    command.properties.keeps_leases() && command.payload.len() <= MAX_RENEWAL_BYTES
}

/// Returns the work that a write causes on every member, if `machine` applied it now.
fn estimate_cost(command: &EncodedCommand, machine: &StateMachine) -> WriteCost {
    let EncodedCommand { payload, workload, .. } = command;
    let bytes = workload.cost(machine).saturating_add(payload.len());
    let is_claim = workload.claimed_queue().is_some();
    let class = match bytes {
        ..=SMALL_WRITE_BYTES => WriteClass::Small,
        _ if is_claim && payload.len() <= SMALL_CLAIM_BYTES => WriteClass::Small,
        STEP_COST.. => WriteClass::Large,
        _ => WriteClass::Medium,
    };
    WriteCost { bytes, class }
}
