//! The state that a node's threads and its callers' threads share, and the event loop.
//!
//! No thread owns the replica. A thread puts its input into the mailbox, and then *tries* to take
//! the event-loop lock. The thread that gets the lock processes the whole mailbox as one batch, and
//! the other threads return at once (*flat combining*). A dedicated thread for the replica would be
//! simpler, but waking it would add noticeably to the latency of a write on a fast disk. Letting it
//! spin would take a CPU core from the application. And if callers blocked on the lock,
//! their requests would not be batched.
//!
//! Under load, an iteration takes milliseconds, so callers let the node thread run the event loop.
//! That raises the throughput of puts, and does not delay the application's tasks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;

use crate::base::alarm::AlarmSources;
use crate::base::application_code::{
    contain_panic, contain_panics, log_event, panic_text, start_event_delay, stop_event_delay,
};
use crate::base::clock::MonotonicClock;
use crate::base::deferred_tasks::DeferredTasks;
use crate::base::escaped::Escaped;
use crate::base::ids::NodeId;
use crate::base::random::random_number;
use crate::base::role_records::RoleRecords;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::base::sync::channel::{self, Sender, TrySendError};
use crate::base::sync::{Mutex, MutexGuard, OnceLock, Parker, Unparker};
use crate::base::time::Instant;
use crate::base::vfs::absolute;
use crate::base::waker_set::WakerSet;
use crate::base::wall_clock::{WallClock, since_epoch};
use crate::client::ConnectedClients;
use crate::cluster::io::Output;
use crate::cluster::lifecycle::Core;
use crate::cluster::members::SecretSeed;
use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::MvccReader;
use crate::mvcc::watch::{NotifyBudget, WatchHub};
use crate::node::driver::{self, Driver, MAX_SNAPSHOT_JOBS, Mailbox, stuck_worker_error};
use crate::requests::{CallerState, Limits};
use crate::state_machine::{AttributesVersion, MachineLimits};
use crate::storage::{SnapshotStore, UnmergedFlag};
use crate::transport::{EnvelopeReceiver, Inbox, Lane, Peer, SharedIds, Transport};

use super::log_queue::LogQueue;
use super::threads::{ThreadParts, Threads, read_ahead};
use super::value_readers::ValueReadQueue;

/// The maximum number of event-loop iterations in one call. The node thread runs the rest.
const MAX_ITERATIONS: usize = 16;

/// With this many pending requests, other threads leave the event loop to the node thread.
///
/// At that load, an iteration takes far longer than waking the node thread. Running it on a
/// caller's thread would delay that thread's other tasks, and move the key index from one CPU's
/// cache to another's.
const MIN_DELEGATED_REQUESTS: u32 = 128;

/// How much work a thread spends on notifying watchers after it has run the event loop. This takes
/// some tens of microseconds. The node thread does the rest.
const NOTIFY_BUDGET: NotifyBudget = NotifyBudget { records: 1024, watchers: 64 };

/// The name of the transport in the message that is logged if the transport panics.
const TRANSPORT: &str = "the transport";

/// Which thread performs the log writes that the event loop queues.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LogWriter {
    LogThread,
    ThisThread,
}

/// The shared state of a node.
pub(super) struct NodeShared {
    /// The ids of the cluster and the member. They change when the node bootstraps or joins a
    /// cluster, and when it heals.
    pub(super) ids: Arc<SharedIds>,
    pub(super) max_message_bytes: usize,
    pub(super) cluster_token: String,
    pub(super) memory_budget: Option<u64>,
    pub(super) max_queue_bytes: usize,
    /// The name from the configuration.
    pub(super) name: String,
    pub(super) data_dir: PathBuf,
    pub(super) clock: MonotonicClock,
    /// Only the alarm about the cursors of schedules uses this clock.
    pub(super) wall_clock: WallClock,
    pub(super) limits: Limits,
    /// The duration after which an unfinished log sync counts as a slow disk.
    pub(super) slow_disk_timeout: Duration,
    pub(super) mailbox: Mailbox,
    /// Held by the thread that runs the event loop, also while it calls the transport. Only the
    /// node thread and the calls that open or close the node wait for this lock.
    event_loop: Mutex<Outbox>,
    /// The driver lock. It is held for at most one event-loop iteration, and never while
    /// application code runs.
    pub(super) driver: Mutex<Driver>,
    pub(super) log: LogQueue,
    /// The queue of the snapshot thread. `None` wakes the thread, so that it ends.
    pub(super) snapshot_jobs: Sender<Option<Output>>,
    pub(super) value_reads: ValueReadQueue,
    pub(super) snapshots: SnapshotStore,
    pub(super) unmerged: UnmergedFlag,
    /// Held while a backup is written or uploaded, because all backups use the same temporary file
    /// name.
    pub(super) backup_lock: Mutex<()>,
    pub(super) reader: MvccReader,
    pub(super) attributes_version: AttributesVersion,
    pub(super) watch_hub: Arc<WatchHub>,
    pub(super) caller_state: Arc<CallerState>,
    /// The reason why the node has halted. It is set at most once.
    pub(super) halted: OnceLock<Arc<Error>>,
    /// The text of the error for requests, if the host has dropped the node without closing it.
    pub(super) drop_reason: OnceLock<&'static str>,
    pub(super) is_closing: AtomicBool,
    /// The number of [`TimeoutSuspension`](super::TimeoutSuspension)s that exist.
    pub(super) timeout_suspensions: AtomicU64,
    /// Whether the node is closing or halted, and rejects all requests and reads.
    has_ended: AtomicBool,
    /// The wakers of the tasks that wait for `has_ended` to become true.
    pub(super) end_wakers: Arc<WakerSet>,
    pub(super) node_thread: Unparker,
    /// When the next iteration must run at the latest, in nanoseconds.
    pub(super) wake_at: AtomicU64,
    /// When the sleeping node thread will wake if it is not unparked, in nanoseconds. 0 while it is
    /// awake.
    pub(super) parked_until: AtomicU64,
    /// See [`LocalData::leads_alone`](crate::requests::LocalData::leads_alone).
    pub(super) leads_alone: AtomicBool,
    /// See [`LocalData::is_in_full_minority`](crate::requests::LocalData::is_in_full_minority).
    pub(super) is_in_full_minority: AtomicBool,
    /// See [`Core::has_joined`].
    pub(super) has_joined: AtomicBool,
    /// See [`Core::is_connected`].
    pub(super) is_connected: AtomicBool,
    /// A time in nanoseconds. Readers on this node see every write that was acknowledged before
    /// that time. 0 if no such time is known.
    pub(super) current_as_of: AtomicU64,
    pub(super) term: AtomicU64,
    /// The cluster's current format, as a number.
    pub(super) format: AtomicU64,
    /// The number of envelopes that were rejected because of an invalid header.
    pub(super) rejected_envelopes: AtomicU64,
    pub(super) deferred_tasks: DeferredTasks,
    /// The duration of the longest garbage collection step so far, in nanoseconds. A step holds the
    /// driver lock.
    pub(super) longest_gc_step: AtomicU64,
    pub(super) alarm_sources: Arc<AlarmSources>,
    pub(super) connected_clients: Arc<ConnectedClients>,
    pub(super) roles: RoleRecords,
    /// When the last summary gave up waiting for a quorum. `None` if a quorum confirmed it.
    pub(super) probe_failed_at: Mutex<Option<Instant>>,
    /// The URL of the node's dashboard, with its secret. The server of the dashboard owns it.
    pub(super) dashboard_url: Mutex<Weak<String>>,
    /// `None` once the node is closed.
    pub(super) threads: Mutex<Option<Threads>>,
}

/// A halt that [`NodeShared::begin_halt`] has begun, and [`NodeShared::finish_halt`] must complete.
#[derive(Clone, Copy)]
#[must_use]
pub(super) struct PendingHalt {
    /// Whether the node had not halted before. Only the first cause is logged.
    is_first_cause: bool,
}

/// The transport, and the calls to it that the current event-loop iteration has queued.
///
/// The transport is application code, so it is called after the iteration, without the driver lock.
/// `Node::status` therefore never waits for the transport, and a panic in the transport does not
/// harm the core.
struct Outbox {
    /// `None` once the node is closed.
    transport: Option<Box<dyn Transport>>,
    /// The new list of the other members, if it has changed.
    peers: Option<Vec<Peer>>,
    envelopes: Vec<(NodeId, Lane, Bytes)>,
    /// The messages that the node sends to find its cluster, each with its destination address.
    messages: Vec<(String, Bytes)>,
}

impl Outbox {
    /// Makes the queued calls to the transport. The caller must not hold the driver lock.
    ///
    /// If `send` panics, the envelope is lost. As with any message loss, the protocol resends it if
    /// necessary.
    fn call_transport(&mut self) {
        let Some(transport) = &self.transport else { return };
        if let Some(peers) = self.peers.take() {
            contain_panic(TRANSPORT, || transport.members_changed(&peers));
        }
        contain_panics(TRANSPORT, self.envelopes.drain(..), |(to, lane, envelope)| {
            transport.send(to, lane, envelope);
        });
        if !self.messages.is_empty() {
            contain_panics(TRANSPORT, self.messages.drain(..), |(address, message)| {
                transport.send_to(&address, message);
            });
        }
    }
}

impl NodeShared {
    /// Opens a member's directories, and starts its transport, but not its threads.
    pub(super) fn open(config: Config, transport: Box<dyn Transport>) -> Result<Arc<Self>> {
        config.validate()?;
        let config = Config {
            data_dir: absolute(&config.data_dir)?,
            wal_dir: config.wal_dir.as_deref().map(absolute).transpose()?,
            ..config
        };

        let clock = MonotonicClock::start();
        let open = || {
            driver::open(
                &config,
                clock.now(),
                MachineLimits::default(),
                read_ahead,
                SecretSeed(random_number()?),
            )
        };
        let opened = catch_unwind(AssertUnwindSafe(open))
            .unwrap_or_else(|panic| Err(panic_error("opening the member", &*panic)))?;

        let (snapshot_jobs, jobs) = channel::bounded(MAX_SNAPSHOT_JOBS);
        let parker = Parker::new();
        let node_thread = parker.unparker().clone();
        let parts = ThreadParts { parker, worker: opened.worker, jobs };
        let core = &opened.driver.core;
        let shared = Arc::new(Self {
            ids: Arc::default(),
            max_message_bytes: config.max_message_bytes,
            cluster_token: config.cluster_token.clone(),
            memory_budget: config.memory_bytes,
            max_queue_bytes: config.envelope_queue_bytes(),
            name: config.name,
            data_dir: config.data_dir,
            clock,
            wall_clock: WallClock::system(),
            limits: opened.limits,
            slow_disk_timeout: opened.slow_disk_timeout,
            mailbox: opened.mailbox,
            event_loop: Mutex::new(Outbox {
                transport: Some(transport),
                peers: None,
                envelopes: Vec::new(),
                messages: Vec::new(),
            }),
            reader: core.reader(),
            attributes_version: core.machine().attributes_version().clone(),
            watch_hub: Arc::clone(core.watch_hub()),
            caller_state: Arc::new(CallerState::new(core.holders())),
            has_joined: AtomicBool::new(core.has_joined()),
            term: AtomicU64::new(core.term().get()),
            format: AtomicU64::new(core.format().get().into()),
            driver: Mutex::new(opened.driver),
            // All stored snapshots cover the log up to `oldest_index`. The member may have been
            // closed before it released those log segments, so the log thread releases them now.
            log: LogQueue::new(opened.log, opened.snapshots.oldest_index()),
            snapshot_jobs,
            value_reads: ValueReadQueue::default(),
            snapshots: opened.snapshots,
            unmerged: opened.unmerged,
            backup_lock: Mutex::new(()),
            halted: OnceLock::new(),
            drop_reason: OnceLock::new(),
            is_closing: AtomicBool::new(false),
            timeout_suspensions: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
            end_wakers: Arc::default(),
            node_thread,
            wake_at: AtomicU64::new(0),
            parked_until: AtomicU64::new(0),
            leads_alone: AtomicBool::new(false),
            is_in_full_minority: AtomicBool::new(false),
            is_connected: AtomicBool::new(false),
            current_as_of: AtomicU64::new(0),
            rejected_envelopes: AtomicU64::new(0),
            deferred_tasks: DeferredTasks::default(),
            longest_gc_step: AtomicU64::new(0),
            alarm_sources: Arc::default(),
            connected_clients: Arc::default(),
            roles: RoleRecords::default(),
            probe_failed_at: Mutex::new(None),
            dashboard_url: Mutex::new(Weak::new()),
            threads: Mutex::new(Some(Threads::new(opened.lock, parts))),
        });
        shared.ids.set(opened.address.cluster, opened.address.node);
        shared.start_transport()?;
        Ok(shared)
    }

    /// Passes the inbox of this node to the transport.
    ///
    /// This holds the event-loop lock, so envelopes that arrive meanwhile stay in the mailbox, and
    /// `start` is the first call that the transport receives.
    fn start_transport(self: &Arc<Self>) -> Result<()> {
        let outbox = self.event_loop.lock();
        let start = || {
            if let Some(transport) = &outbox.transport {
                transport.start(self.inbox());
            }
        };
        catch_unwind(AssertUnwindSafe(start))
            .map_err(|panic| panic_error("the start of the transport", &*panic))
    }

    pub(super) fn inbox(self: &Arc<Self>) -> Inbox {
        Inbox {
            ids: Arc::clone(&self.ids),
            name: self.name.as_str().into(),
            max_message_bytes: self.max_message_bytes,
            max_queue_bytes: self.max_queue_bytes,
            alarm_sources: Arc::clone(&self.alarm_sources),
            receiver: Arc::downgrade(self) as Weak<dyn EnvelopeReceiver>,
        }
    }

    /// Drops the transport of a closed node, unless a call to it blocks for longer than `timeout`.
    pub(super) fn drop_transport(&self, timeout: Duration) -> Result<()> {
        let Some(mut outbox) = self.event_loop.try_lock_for(timeout) else {
            return Err(Error::new(ErrorKind::Timeout, "a call to the transport is still running"));
        };
        let transport = outbox.transport.take();
        drop(outbox);
        contain_panic(TRANSPORT, || drop(transport));
        Ok(())
    }

    /// Runs the event loop unless another thread runs it, and wakes the log thread if it has work.
    ///
    /// A thread calls this after it has added input to the mailbox. It does not block. With many
    /// pending requests, it only wakes the node thread.
    pub(super) fn run_event_loop(&self) {
        if self.mailbox.pending() >= MIN_DELEGATED_REQUESTS {
            self.node_thread.unpark();
            return;
        }
        self.process_mailbox_and_notify(|| self.event_loop.try_lock(), LogWriter::LogThread);
    }

    /// Runs the event loop like `run_event_loop`, but does not wake the log thread.
    ///
    /// The caller writes the log itself. This tries to run the event loop even if many requests are
    /// pending.
    pub(super) fn run_event_loop_for_log_io(&self) {
        self.process_mailbox_and_notify(|| self.event_loop.try_lock(), LogWriter::ThisThread);
    }

    /// Runs the event loop, but first waits until no other thread runs it. Only for the node
    /// thread.
    pub(super) fn run_event_loop_blocking(&self) {
        self.process_mailbox_and_notify(|| Some(self.event_loop.lock()), LogWriter::LogThread);
    }

    /// Runs the event loop and notifies watchers.
    fn process_mailbox_and_notify<'a>(
        &'a self,
        lock_event_loop: impl Fn() -> Option<MutexGuard<'a, Outbox>>,
        writer: LogWriter,
    ) {
        self.process_mailbox(lock_event_loop, writer);
        // Notify watchers after all iterations: responses to callers come first.
        if self.watch_hub.advance(self.clock.now(), NOTIFY_BUDGET, false) {
            self.node_thread.unpark();
        }
    }

    /// Runs iterations until the mailbox is empty, or another thread has the event-loop lock.
    fn process_mailbox<'a>(
        &'a self,
        lock_event_loop: impl Fn() -> Option<MutexGuard<'a, Outbox>>,
        writer: LogWriter,
    ) {
        for _ in 0..MAX_ITERATIONS {
            Mailbox::barrier();
            let Some(mut outbox) = lock_event_loop() else { return };
            let mut driver = self.driver.lock();
            if self.has_ended() {
                return;
            }

            start_event_delay();
            // A panic may leave the core inconsistent. `AssertUnwindSafe` is still justified,
            // because the node then halts and never uses the core again.
            let result = catch_unwind(AssertUnwindSafe(|| {
                let execute = |output| self.execute(output, &mut outbox);
                let responses =
                    driver.run_once(|| self.clock.now(), since_epoch, &self.mailbox, execute)?;
                self.publish(&driver.core);
                Ok(responses)
            }));
            let events = stop_event_delay();
            // On a failure, begin the halt while the driver is still locked, so that no other
            // thread can start another iteration.
            let result = match result {
                Ok(Ok(responses)) => Ok(responses),
                Ok(Err(error)) => Err(self.begin_halt(error)),
                Err(panic) => Err(self.begin_halt(panic_error("the event loop", &*panic))),
            };
            let wake_at = driver.wake_at().nanos();
            self.wake_at.store(wake_at, Ordering::SeqCst);
            // After a plain unlock, the next iteration would win against a waiting `with_core`.
            MutexGuard::unlock_fair(driver);

            if writer == LogWriter::LogThread {
                self.log.wake_log_thread();
            }
            outbox.call_transport();
            drop(outbox);
            // `events` holds the log events that were delayed during the iteration. Dropping it
            // passes them to the `tracing` subscribers, now that no lock is held.
            drop(events);

            match result {
                Ok(responses) => responses.send(&self.mailbox),
                Err(halt) => {
                    self.finish_halt(halt);
                    return;
                }
            }
            if wake_at < self.parked_until.load(Ordering::SeqCst) {
                self.node_thread.unpark();
            }
            if !self.mailbox.has_input() {
                return;
            }
        }
        // Other threads add input faster than this thread processes it. Leave the rest to the node
        // thread.
        self.node_thread.unpark();
    }

    /// Executes an output of the core: queues the work for other threads and the transport.
    fn execute(&self, output: Output, outbox: &mut Outbox) -> Result<()> {
        match output {
            Output::Send { to, lane, envelope } => outbox.envelopes.push((to, lane, envelope)),
            Output::SendTo { address, message } => outbox.messages.push((address, message)),
            Output::Persist(write) => self.log.push(write),
            Output::ReleaseLog(upto) => self.log.release(upto),
            Output::Members(peers) => outbox.peers = Some(peers),
            Output::ReadValues(read) => self.value_reads.push(read, &self.node_thread),
            job => return self.queue_snapshot_job(job),
        }
        Ok(())
    }

    /// Queues a job for the snapshot thread. If that thread has ended, the job is dropped.
    pub(super) fn queue_snapshot_job(&self, job: Output) -> Result<()> {
        match self.snapshot_jobs.try_send(Some(job)) {
            Err(TrySendError::Full(_)) => Err(stuck_worker_error()),
            Ok(()) | Err(TrySendError::Disconnected(_)) => Ok(()),
        }
    }

    /// Publishes the values that callers read without the driver lock.
    fn publish(&self, core: &Core) {
        self.leads_alone.store(core.leads_alone(), Ordering::Release);
        self.is_in_full_minority.store(core.is_in_full_minority(), Ordering::Release);
        self.is_connected.store(core.is_connected(), Ordering::Release);
        self.has_joined.store(core.has_joined(), Ordering::Release);
        self.current_as_of.store(core.current_as_of().nanos(), Ordering::Release);
        self.term.store(core.term().get(), Ordering::Release);
        self.format.store(core.format().get().into(), Ordering::Release);
        self.ids.set(core.address().cluster, core.address().node);
    }

    /// Calls `read` with the core, under the driver lock.
    ///
    /// This waits for at most one iteration or GC step, and never for application code.
    pub(super) fn with_core<T>(&self, read: impl FnOnce(&Core) -> T) -> T {
        read(&self.driver.lock().core)
    }

    /// Returns whether the node has shut down: it processes and writes nothing more.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }

    /// Returns the error for requests to a node that is closed, dropped or halted.
    pub(super) fn shutdown_error(&self) -> Error {
        match (self.halted.get(), self.drop_reason.get()) {
            (Some(cause), _) => Error::halted(cause),
            (None, Some(reason)) => Error::new(ErrorKind::Closed, *reason),
            (None, None) => Error::closed(),
        }
    }

    /// Records why the node is about to shut down, unless it has ended already.
    pub(super) fn record_drop(&self, reason: &'static str) {
        if !self.has_ended() {
            self.drop_reason.get_or_init(|| reason);
        }
    }

    /// Stops the node permanently after a failure, and responds to all waiting callers.
    pub(super) fn halt(&self, cause: Error) {
        let halt = self.begin_halt(cause);
        self.finish_halt(halt);
    }

    /// Begins to [`halt`](Self::halt) the node: stores the cause, and sets `has_ended`.
    ///
    /// The caller may hold the driver lock. The cause is stored first, because a thread that sees
    /// `has_ended` then reads the cause.
    pub(super) fn begin_halt(&self, cause: Error) -> PendingHalt {
        let is_first_cause = self.halted.set(Arc::new(cause)).is_ok();
        self.has_ended.store(true, Ordering::SeqCst);
        PendingHalt { is_first_cause }
    }

    /// Completes [`halt`](Self::halt). The caller must not hold the driver lock.
    pub(super) fn finish_halt(&self, halt: PendingHalt) {
        self.end_requests();
        self.node_thread.unpark();
        if halt.is_first_cause
            && let Some(cause) = self.halted.get()
        {
            let cluster = self.ids.cluster();
            let member = self.name.clone();
            let cause = Arc::clone(cause);
            log_event(move || {
                if cause.is_removed() {
                    tracing::warn!(
                        %cluster, member, cause = %Escaped(&cause), "the member was removed"
                    );
                } else {
                    tracing::error!(
                        %cluster, member, cause = %Escaped(&cause), "the node has halted"
                    );
                }
            });
        }
    }

    /// Rejects all requests and reads from now on, and fails those that are pending.
    pub(super) fn end_requests(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        self.leads_alone.store(false, Ordering::Release);
        self.mailbox.close();
        self.watch_hub.shut_down();
        self.deferred_tasks.close();

        // Fail the pending requests. None can be missed: the mailbox accepts no new ones, and any
        // later iteration sees `has_ended` and takes none.
        let mut driver = self.driver.lock();
        let unanswered = driver.take_unanswered(&self.mailbox, || self.shutdown_error());
        drop(driver);
        unanswered.send(&self.mailbox);
        WakerSet::wake(&self.end_wakers);
    }
}

/// Converts a panic to the error that halts the node. `operation` names the code that panicked.
pub(super) fn panic_error(operation: &str, panic: &(dyn std::any::Any + Send)) -> Error {
    Error::new(ErrorKind::Halted, format!("panic in {operation}: {}", panic_text(panic)))
}
