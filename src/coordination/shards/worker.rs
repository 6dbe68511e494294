//! A worker claims and releases shards until it owns exactly the shards that are assigned to it.
//!
//! The worker learns what it owns only from its mirror of the keys, never from a response. So a
//! write with an unknown outcome needs no special handling. The worker has one watcher, one timer
//! and at most one write in flight, however many shards it owns. An event makes it look only at the
//! shards that the event concerns, unless the assignment changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::assignment::{assign, is_planned};
use super::slot::{ShardRun, ShardRunEnd, ShardSlot, SlotAction};
use super::{Shard, ShardKeys, Shards};
use crate::api::call::{Call, CallContext};
use crate::api::retry::{LoopMonitor, Retry, pause};
use crate::api::watch::Pull;
use crate::api::{
    Compare, EndCause, Fence, KeyValue, Op, SessionRef, StopCause, Store, Txn, map_missing_lease,
    max_holder_puts, run_fenced,
};
use crate::base::ids::{LeaseId, Revision};
use crate::base::log_limit::LogLimit;
use crate::base::time::Instant;
use crate::coordination::group::{newest_by_name, register};
use crate::coordination::guard::LockGuard;
use crate::coordination::mirror::{DirectoryChange, DirectoryMirror};
use crate::coordination::role::{RoleLog, Tenure};
use crate::coordination::wait_queue::EntryOptions;
use crate::error::{ErrorKind, Result};

/// An upper bound for the bytes that one shard adds to a transaction, apart from its keys and
/// value.
const SHARD_OVERHEAD_BYTES: usize = 96;

/// Runs a worker with one session. Returns `Ok` only after it was asked to stop.
pub(super) async fn serve<E: fmt::Display>(
    shards: Shards,
    name: String,
    tenure: Tenure,
    work: impl AsyncFnOnce(Shard) -> Result<(), E> + Clone,
) -> Result<()> {
    let mut worker = ShardWorker::start(&shards, name, &tenure).await?;
    tenure.begin(None);
    let _warning = tenure.stop_before_expiry();

    let tenure = &tenure;
    let mut stop = Box::pin(tenure.stop.raised().fuse());
    let mut runs = FuturesUnordered::new();
    let steps = poll_fn(move |context| {
        if stop.as_mut().poll(context).is_ready() {
            // Unregister first, so that the other workers take each shard as soon as it is
            // released.
            worker.registration = None;
            worker.plan = None;
            worker.is_outdated = true;
        }

        if let Err(error) = worker.poll_events(context) {
            tenure.fail(error)?;
        }
        let has_reconciled = std::mem::take(&mut worker.is_outdated);
        if has_reconciled {
            runs.extend(worker.reconcile(tenure)?.into_iter().map(|run| run.run(work.clone())));
        }
        while let Poll::Ready(Some(end)) = runs.poll_next_unpin(context) {
            if end.failure.is_some() {
                tenure.log.count_failure();
            }
            worker.finish(end);
        }

        if worker.registration.is_none() && runs.is_empty() {
            // Closing the session releases the remaining shards with one write.
            return Poll::Ready(Ok(()));
        }
        // `reconcile` may have created a write or a timer, which starts only when it is polled.
        if has_reconciled || worker.is_outdated {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    });
    run_fenced(&shards.store, steps).await
}

/// The current and the intended ownership of all shards, by index.
struct ShardPlan {
    owners: Vec<Option<Ownership>>,
    /// The lease of the worker that should own each shard. `None` if this worker takes no part in
    /// the assignment.
    assignees: Option<Vec<LeaseId>>,
}

/// The lease and the fencing token of a shard's owner, as read from the owner key.
#[derive(Clone, Copy)]
struct Ownership {
    lease: LeaseId,
    token: Revision,
}

impl Ownership {
    fn new(kv: &KeyValue) -> Self {
        Self { lease: kv.lease_or_zero(), token: kv.create_revision() }
    }
}

/// A transaction in flight that claims or releases shards.
struct ShardWrite {
    txn: Txn,
    /// The mirror's revision at the time when the transaction was built.
    derived_at: Revision,
}

/// The timer for the earliest time at which a slot or a retry is due.
struct WorkerTimer {
    due: Instant,
    call: Call<()>,
}

struct ShardWorker {
    store: Store,
    keys: ShardKeys,
    name: String,
    session_ref: SessionRef,
    /// Reports the gains and the ends of single shards.
    shard_log: RoleLog,
    /// Limits the warnings about dropped work, because many shards move together.
    drop_log: LogLimit,
    /// The worker's registration key. `None` after the worker was asked to stop.
    registration: Option<LockGuard>,
    mirror: DirectoryMirror,
    /// `None` after a change that can alter the assignment, until `reconcile` has made a new plan.
    plan: Option<ShardPlan>,
    slots: Vec<Option<ShardSlot>>,
    /// The shards that `reconcile` must look at.
    changed: BTreeSet<usize>,
    /// The time at which each slot is due, with its shard.
    agenda: BTreeSet<(Instant, usize)>,
    /// The shards that are assigned to this worker and have no owner.
    claims: BTreeSet<usize>,
    /// The tokens of the shards that this worker still owns, and whose work has stopped.
    releases: BTreeMap<usize, Revision>,
    /// Whether something has happened since the last call of `reconcile`.
    is_outdated: bool,
    write: Option<ShardWrite>,
    /// The next write waits until the mirror has reached this revision. A write that is derived
    /// from an older state would repeat the previous one.
    awaited_revision: Revision,
    /// After an error, the next write waits until this time.
    retry_at: Option<Instant>,
    write_retry: Retry,
    /// Reports that a newer worker has taken the name of this one.
    name_conflict: Retry,
    timer: Option<WorkerTimer>,
    monitor: Arc<LoopMonitor>,
}

impl ShardWorker {
    /// Registers the worker. Then stores the number of shards, or checks that it matches the number
    /// already stored.
    async fn start(shards: &Shards, name: String, tenure: &Tenure) -> Result<Self> {
        let store = shards.store.clone();
        let keys = shards.keys()?;
        // Register before checking the count, because `reset` cannot delete the count while a
        // worker is registered.
        let options =
            EntryOptions { suffix: format!("-{}", keys.count), ..EntryOptions::default() };
        let registration = register(&store, tenure, &keys.workers, &name, options)?.await?;

        let monitor = Arc::clone(tenure.monitor());
        let context = CallContext::new(store.clone()).for_retries();
        let mirror = DirectoryMirror::open(&context, keys.directory.clone(), &monitor).await?;

        let key = || keys.count_key.clone();
        keys.check_count(mirror.directory.get(&key()))?;
        if mirror.directory.get(&key()).is_none() {
            let txn = store.txn().when(Compare::absent(key()));
            let done =
                txn.then(Op::put(key(), keys.count.to_string())).or_else(Op::get(key())).await?;
            if !done.succeeded() {
                keys.check_count(done.get(0)?.kv.as_ref())?;
            }
        }

        Ok(Self {
            session_ref: tenure.session_ref.clone(),
            slots: (0..keys.count).map(|_| None).collect(),
            store,
            keys,
            name,
            shard_log: RoleLog::new(&shards.store, "shard", &shards.name),
            drop_log: LogLimit::default(),
            registration: Some(registration),
            mirror,
            plan: None,
            changed: BTreeSet::new(),
            agenda: BTreeSet::new(),
            claims: BTreeSet::new(),
            releases: BTreeMap::new(),
            is_outdated: true,
            write: None,
            awaited_revision: Revision::default(),
            retry_at: None,
            write_retry: monitor.retry(),
            name_conflict: monitor.retry(),
            timer: None,
            monitor,
        })
    }

    /// Polls the mirror, the write and the timer.
    fn poll_events(&mut self, context: &mut Context<'_>) -> Result<()> {
        if let Some(ShardWrite { txn, derived_at }) = &mut self.write
            && let Poll::Ready(result) = Pin::new(txn).poll(context)
        {
            let derived_at = *derived_at;
            self.write = None;
            self.is_outdated = true;
            match result.map_err(map_missing_lease) {
                Ok(done) => {
                    // Delay the next write until the mirror has caught up. After a success, the
                    // mirror must include this write. A failed condition means that the mirror
                    // missed a change after `derived_at`.
                    self.awaited_revision =
                        if done.succeeded() { done.header.revision } else { derived_at.next() };
                    self.write_retry.reset();
                }
                Err(error) if error.kind() == ErrorKind::Lost => return Err(error),
                Err(error) => {
                    let pause = self.write_retry.next_pause(Duration::ZERO);
                    self.retry_at = Some(self.store.now().after(pause));
                    self.write_retry.check(error)?;
                }
            }
        }

        while let Poll::Ready(change) = self.mirror.poll_item(context) {
            match change? {
                DirectoryChange::Keys(keys) => {
                    for key in keys {
                        self.note_change(&key);
                    }
                }
                DirectoryChange::Listed => self.plan = None,
            }
            self.is_outdated = true;
        }

        if let Some(timer) = &mut self.timer
            && let Poll::Ready(expired) = Pin::new(&mut timer.call).poll(context)
        {
            expired?;
            self.timer = None;
            self.is_outdated = true;
        }
        Ok(())
    }

    /// Updates the plan after the mirror has changed `key`, or discards the plan.
    fn note_change(&mut self, key: &[u8]) {
        let (Some(plan), Some(index)) = (&mut self.plan, self.keys.index_of(key)) else {
            self.plan = None;
            return;
        };
        let owner = self.mirror.directory.get(key).map(Ownership::new);
        let old = plan.owners[index].map(|old| old.lease);
        let new = owner.map(|new| new.lease);
        plan.owners[index] = owner;
        self.changed.insert(index);
        if let Some(assignees) = &plan.assignees
            && !is_planned(&assignees[index], old.as_ref(), new.as_ref())
        {
            self.plan = None;
        }
    }

    /// Stops, releases and claims shards. Returns the work to start.
    fn reconcile(&mut self, tenure: &Tenure) -> Result<Vec<ShardRun>> {
        let now = self.store.now();
        let plan = match self.plan.take() {
            Some(plan) => plan,
            None => {
                self.changed = (0..self.keys.count).collect();
                self.new_plan()?
            }
        };
        self.changed.extend(self.agenda.range(..=(now, usize::MAX)).map(|(_, index)| *index));
        let mut runs = Vec::new();
        for index in std::mem::take(&mut self.changed) {
            runs.extend(self.reconcile_shard(index, &plan, now, tenure)?);
        }
        self.plan = Some(plan);

        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
        }
        let revision = self.mirror.directory.revision;
        if self.write.is_none() && self.retry_at.is_none() && revision >= self.awaited_revision {
            let txn = self.release_txn().or_else(|| self.claim_txn());
            self.write = txn.map(|txn| ShardWrite { txn, derived_at: revision });
            if self.write.is_none() {
                self.write_retry.reset();
            }
        }
        self.set_timer(now);
        Ok(runs)
    }

    /// Advances the slot of one shard, and notes what it waits for. Returns the work to start.
    fn reconcile_shard(
        &mut self,
        index: usize,
        plan: &ShardPlan,
        now: Instant,
        tenure: &Tenure,
    ) -> Result<Option<ShardRun>> {
        let lease = self.session_ref.lease();
        let owner = plan.owners[index];
        let is_assigned = plan.assignees.as_ref().is_some_and(|leases| leases[index] == lease);
        self.claims.remove(&index);
        self.releases.remove(&index);

        let token = owner.filter(|owner| owner.lease == lease).map(|owner| owner.token);
        if self.slots[index].is_none()
            && let Some(token) = token
        {
            let session_ref = self.session_ref.clone();
            let key = self.keys.owner(index);
            let fence = Fence::watched_by_holder(&self.store, session_ref, key, token)?;
            let log = self.shard_log.clone();
            self.slots[index] = Some(ShardSlot::new(index, fence, now, self.monitor.retry(), log));
        }
        let Some(slot) = &mut self.slots[index] else {
            if is_assigned && owner.is_none() {
                self.claims.insert(index);
            }
            return Ok(None);
        };

        slot.remove_from(&mut self.agenda);
        let is_owned = token == Some(slot.token());
        let leave_cause = tenure.stop.cause().filter(|_| self.registration.is_none());
        if !is_owned {
            slot.mark_lost(EndCause::KeyGone);
        } else if let Some(cause) = leave_cause {
            // The loop has one grace period for all shards.
            slot.stop(cause, None);
        } else if !is_assigned {
            slot.stop(StopCause::Reassigned, Some(now.after(tenure.grace)));
        }
        let action = slot.advance(now, tenure);
        self.agenda.extend(slot.due.map(|due| (due, index)));

        match action {
            SlotAction::Wait => {}
            SlotAction::Dropped => {
                if self.drop_log.allows(now) {
                    tenure.log.dropped_work(tenure.grace);
                }
            }
            SlotAction::Start(run) => return Ok(Some(run)),
            SlotAction::Release if is_owned && slot.is_lingering() => {}
            SlotAction::Release if is_owned => {
                self.releases.insert(index, slot.token());
            }
            SlotAction::Release => {
                self.slots[index] = None;
                self.changed.insert(index);
                self.is_outdated = true;
            }
        }
        Ok(None)
    }

    fn new_plan(&mut self) -> Result<ShardPlan> {
        let keys = self.keys.read_owners(&self.mirror.directory);
        let owners: Vec<_> = keys.into_iter().map(|kv| kv.map(Ownership::new)).collect();
        Ok(ShardPlan { assignees: self.assignees(&owners)?, owners })
    }

    /// Returns the [assignees](ShardPlan::assignees). Fails if the worker's registration is lost.
    fn assignees(&mut self, owners: &[Option<Ownership>]) -> Result<Option<Vec<LeaseId>>> {
        let Some(registration) = &self.registration else { return Ok(None) };
        let entry = registration.entry();
        if !self.mirror.directory.get(&entry.key).is_some_and(|kv| entry.matches(kv)) {
            entry.mark_gone();
            return Err(entry.lost_error());
        }

        // Ignore the workers that use a different number of shards: they are about to fail and
        // unregister.
        let suffix = format!("-{}", self.keys.count);
        let has_count = |kv: &&KeyValue| kv.key().ends_with(suffix.as_bytes());
        let registered =
            newest_by_name(self.mirror.directory.below(&self.keys.workers).filter(has_count));
        let leases: Vec<LeaseId> = registered.values().map(|kv| kv.lease_or_zero()).collect();
        let workers: BTreeMap<LeaseId, usize> = leases.iter().copied().zip(0..).collect();
        if !workers.contains_key(&self.session_ref.lease()) {
            let name = &self.name;
            let text =
                format!("a newer worker has the name {name:?}: give each worker its own name");
            self.name_conflict.report(&text);
            return Ok(None);
        }
        self.name_conflict.reset();
        let owners: Vec<_> =
            owners.iter().map(|owner| workers.get(&owner.as_ref()?.lease).copied()).collect();
        Ok(assign(leases.len(), &owners).into_iter().map(|worker| Some(leases[worker?])).collect())
    }

    fn release_txn(&self) -> Option<Txn> {
        if self.releases.is_empty() {
            return None;
        }
        let mut txn = self.store.unfenced().txn();
        for (index, token) in self.releases.iter().take(self.batch_len()) {
            let key = self.keys.owner(*index);
            txn = txn
                .when(Compare::create_revision(key.clone()).equals(*token))
                .then(Op::delete(key));
        }
        Some(txn)
    }

    fn claim_txn(&self) -> Option<Txn> {
        if self.claims.is_empty() {
            return None;
        }
        let mut txn = self.store.txn();
        for key in self.claims.iter().take(self.batch_len()).map(|index| self.keys.owner(*index)) {
            txn = txn.when(Compare::absent(key.clone()));
            txn = txn.then(Op::put(key, self.name.clone()).lease(self.session_ref.lease()));
        }
        Some(txn)
    }

    /// Returns how many shards fit in a transaction. A full store must accept the transaction, and
    /// half of `max_request_bytes` is left for the handle's fences.
    fn batch_len(&self) -> usize {
        let limits = self.store.backend_limits();
        let key_bytes = self.store.scope().prefix_len() + self.keys.owner(self.keys.count).len();
        let shard_bytes = 2 * key_bytes + self.name.len() + SHARD_OVERHEAD_BYTES;
        let in_request = (limits.max_request_bytes / 2 / shard_bytes).min(limits.max_txn_ops);
        in_request.min(max_holder_puts(key_bytes + self.name.len())).max(1)
    }

    fn set_timer(&mut self, now: Instant) {
        let due = self.agenda.first().map(|(due, _)| *due).into_iter().chain(self.retry_at).min();
        if due != self.timer.as_ref().map(|timer| timer.due) {
            self.timer = due.map(|due| {
                let span = due.since(now);
                let store = self.store.clone();
                let wait = async move |_| pause(&store, span).await;
                WorkerTimer { due, call: Call::new(&self.store, wait) }
            });
        }
    }

    /// Records that the work of a shard has ended.
    fn finish(&mut self, end: ShardRunEnd) {
        let slot = self.slots[end.index].as_mut().expect("a slot outlives its work");
        slot.remove_from(&mut self.agenda);
        self.changed.insert(end.index);
        slot.finish(self.store.now(), end);
        self.is_outdated = true;
    }
}

impl Drop for ShardWorker {
    fn drop(&mut self) {
        let slots = || self.slots.iter().flatten();
        slots().for_each(ShardSlot::on_work_dropped);
        if self.session_ref.is_relied_on() {
            // The session stays open for some shards, so its close cannot release the others.
            slots().for_each(ShardSlot::leave_in_background);
        }
        // After an outage, the cluster can keep the lease of a lost session for another TTL. No
        // worker could claim its shards meanwhile, although their work has ended.
        self.session_ref.revoke_if_lost();
    }
}
