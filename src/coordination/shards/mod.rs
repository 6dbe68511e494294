//! Shards: a fixed number of parts of some work, each owned by one worker.
//!
//! ```text
//!   count                     the number of shards, on which all workers must agree
//!   workers/<name>/<entry>    a registration (`group/`); its name ends with the number
//!   owners/<index>            on the lease of the owner; the create revision is the token
//! ```
//!
//! There is no leader and no stored assignment. Each worker computes the assignment from these keys
//! (`assignment.rs`), and releases and claims its own shards (`worker.rs`).
//!
//! # Invariants
//!
//! - The key of an owner is created only if it is absent, and deleted only by its owner or with its
//!   lease. So a wrong assignment can delay work, but never gives a shard two owners.
//! - A worker releases a shard only after it has dropped the shard's work future.

mod assignment;
mod slot;
mod worker;

use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::ops::Deref;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt;
use twox_hash::XxHash3_64;

use super::group::registered_name;
use super::guard::LockGuard;
use super::mirror::{Directory, DirectoryMirror, DirectoryView};
use super::name::ObjectName;
use super::role::{RoleLoop, TenureError, keep_role};
use crate::api::call::Call;
use crate::api::retry::LoopMonitor;
use crate::api::watch::{Next, Pull, PullResult, WatchEnd, WatchEndState, WatchIter, impl_stream};
use crate::api::{Compare, KeyRange, KeyValue, Op, ReservedKind, SHARD_COUNT_KEY, Store};
use crate::base::ids::Revision;
use crate::error::{Error, Result};

/// The maximum number of shards. Every worker examines all of them after each change.
const MAX_SHARDS: usize = 16_384;

/// A fixed number of shards, which are spread evenly over the running workers.
///
/// Created by [`Store::shards`](crate::Store::shards). `Shards` is cheap to clone, and is not
/// itself a worker. The [guide](crate::guides::groups_and_shards) describes how shards move.
///
/// ```no_run
/// # async fn example(store: quorate::Store, shutdown: impl Future) -> quorate::Result<()> {
/// let run = store.shards("users", 1024).run("worker-7", async |shard| {
///     shard.store().put(format!("served/{}", shard.index()), "worker-7").await?;
///     shard.stopping().await;
///     anyhow::Ok(())
/// });
/// run.until(shutdown).await
/// # }
/// ```
///
/// # Errors
///
/// Calls fail with [`is_invalid`](crate::Error::is_invalid) if the name is empty, or if the count
/// is not between 1 and 16,384. The first worker stores the count. Until a [`reset`](Self::reset),
/// calls with another count are invalid too.
#[derive(Clone, Debug)]
pub struct Shards {
    store: Store,
    name: ObjectName,
    count: usize,
}

/// A shard that this worker owns: the argument of the work of [`Shards::run`].
///
/// It has the methods of a [`LockGuard`], with the same guarantees and limits. Write the data of
/// the shard through [`store`](LockGuard::store), and finish when the shard is
/// [`stopping`](LockGuard::stopping). Each owner of a shard has a greater
/// [`token`](LockGuard::token) than the one before. Different shards can have the same token.
///
/// ```no_run
/// async fn serve(shard: quorate::shards::Shard) -> quorate::Result<()> {
///     while !shard.is_stopping() {
///         shard.store().put(format!("progress/{}", shard.index()), "more").await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct Shard {
    guard: LockGuard,
    index: usize,
}

impl Shard {
    /// Returns the number of the shard, from 0 to the count minus 1.
    pub fn index(&self) -> usize {
        self.index
    }
}

impl Deref for Shard {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}

/// A type parameter of the [`RoleLoop`] that [`Shards::run`] returns. It gives that loop the
/// options for shards.
///
/// `E` is the error type of the work. It is part of the type so that the compiler can infer it from
/// the function that runs the loop.
#[derive(Debug)]
pub struct ShardOptions<E>(PhantomData<fn() -> E>);

/// The options of a [worker of shards](Shards::run).
impl<F, E> RoleLoop<F, ShardOptions<E>> {
    /// Gives up all shards if the work of one reports no progress for `timeout`.
    ///
    /// While it runs, the work of each shard must call
    /// [`report_progress`](LockGuard::report_progress) at least once per `timeout`. Otherwise the
    /// session of the worker is no longer renewed, as after a
    /// [`stall_timeout`](Self::stall_timeout). The minimum is 100 ms.
    pub fn progress_timeout(self, timeout: Duration) -> Self {
        self.set_progress_timeout(timeout)
    }
}

/// The owner of a shard, returned by [`Shards::owner`] and by an [`OwnerWatcher`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ShardOwner {
    /// The name with which the worker runs.
    pub worker: String,
    /// The fencing token of the ownership.
    pub token: Revision,
}

impl ShardOwner {
    fn new(kv: &KeyValue) -> Self {
        let worker = String::from_utf8_lossy(kv.value()).into_owned();
        Self { worker, token: kv.create_revision() }
    }
}

impl Shards {
    pub(crate) fn new(store: &Store, name: Bytes, count: usize) -> Self {
        Self { store: store.clone(), name: ObjectName::new(ReservedKind::Shards, name), count }
    }

    /// Runs a worker. The worker takes its share of the shards, and runs a clone of `work` for each
    /// one.
    ///
    /// When a shard must move, its work sees [`stopping`](LockGuard::stopping), and is dropped
    /// after the [`grace`](RoleLoop::grace) period. Only then does the next owner start. If the
    /// session is lost, all work is dropped immediately, and the worker begins again.
    ///
    /// If the work of a shard fails or panics, the worker logs that and keeps the shard. It runs
    /// the work again after a pause that doubles from 100 ms to 5 s. Three failures within five
    /// minutes are an [alarm](crate::alarm::AlarmKind::RoleFailing). Work that returns `Ok` does
    /// not run again while the worker keeps the shard. Neither case affects other shards.
    ///
    /// The work of all shards runs in the task of the loop, so it must not block. The work can pass
    /// its [`Shard`] to another task or thread, and wait for that task or thread.
    ///
    /// Each worker needs its own name. A newer worker with the same name replaces the older one in
    /// the assignment. So the other workers keep their shards when a worker restarts.
    ///
    /// A worker that restarts after a crash regains its shards when its old session expires. An
    /// idle worker writes only the renewals of its session, but each worker watches the owners of
    /// all shards.
    ///
    /// The loop ends only after a [stop](RoleLoop::until) or with an error. It can fail with the
    /// errors of [`Shards`] and of a [`RoleLoop`], but never with an error of the work.
    pub fn run<F, E>(
        &self,
        worker: &str,
        work: F,
    ) -> RoleLoop<impl Future<Output = Result<()>> + use<F, E>, ShardOptions<E>>
    where
        F: AsyncFn(Shard) -> Result<(), E> + Clone,
        E: fmt::Display,
    {
        let shards = self.clone();
        let name = worker.to_owned();
        keep_role(&self.store, "shards", &self.name, ShardOptions(PhantomData), move |tenure| {
            worker::serve(shards.clone(), name.clone(), tenure, work.clone())
                .map_err(TenureError::Role)
        })
    }

    /// Returns the shard of a key.
    ///
    /// The shard is the key's 64-bit XXH3 hash with seed 0, modulo the number of shards. The result
    /// is the same on every platform and in every release. It is 0 if the number of shards is 0.
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> usize {
        let index = XxHash3_64::oneshot(key.as_ref()) % self.count.max(1) as u64;
        usize::try_from(index).expect("the index is less than the count")
    }

    /// Reads the owner of a shard, or returns `None` if there is none. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if `index` is not less than the count. Otherwise
    /// the errors of [`Shards`] and of [`Get`](crate::kv::Get).
    pub fn owner(&self, index: usize) -> Call<Option<ShardOwner>> {
        let keys = self.keys();
        Call::new(&self.store.unfenced(), async move |context| {
            let keys = keys?;
            if index >= keys.count {
                let text = format!("there is no shard {index}: the count is {}", keys.count);
                return Err(Error::invalid(text));
            }
            let reads = [Op::get(keys.count_key.clone()), Op::get(keys.owner(index))];
            let done = context.run(context.store.txn().then(reads)).await?;
            keys.check_count(done.get(0)?.kv.as_ref())?;
            Ok(done.get(1)?.kv.as_ref().map(ShardOwner::new))
        })
    }

    /// Watches the owners of all shards from now on.
    ///
    /// # Errors
    ///
    /// The errors of [`Shards`] and of [`ListAndWatch`](crate::watch::ListAndWatch).
    pub fn watch(&self) -> Call<OwnerWatcher> {
        let label = format!("watcher of the shards {}", self.name.escape_ascii());
        let monitor = LoopMonitor::of_reader(&self.store, label);
        let keys = self.keys();
        Call::new(&self.store, async move |context| {
            let keys = keys?;
            let mirror = DirectoryMirror::open(&context, keys.directory.clone(), &monitor).await?;
            keys.check_count(mirror.directory.get(&keys.count_key))?;
            Ok(OwnerWatcher { keys, mirror, last: None, end_state: WatchEndState::default() })
        })
    }

    /// Deletes the stored count, so that the next worker can choose another one.
    ///
    /// Returns `false` and changes nothing while a worker is registered or owns a shard.
    ///
    /// # Errors
    ///
    /// The errors of [`Txn`](crate::txn::Txn). The count need not be the stored one.
    pub fn reset(&self) -> Call<bool> {
        let keys = self.keys();
        Call::new(&self.store, async move |context| {
            let ShardKeys { count_key, workers, owners, .. } = keys?;
            let is_unused = [workers, owners]
                .map(|prefix| Compare::version(KeyRange::prefix(prefix)).equals(0));
            let txn = context.store.txn().when(is_unused).then(Op::delete(count_key));
            Ok(context.run(txn).await?.succeeded())
        })
    }

    fn keys(&self) -> Result<ShardKeys> {
        let Self { name, count, .. } = self;
        if !(1..=MAX_SHARDS).contains(count) {
            let text = format!("the number of shards is {count}: choose 1 to {MAX_SHARDS}");
            return Err(Error::invalid(text));
        }
        Ok(ShardKeys {
            name: name.clone(),
            count: *count,
            directory: name.directory()?,
            count_key: name.key(SHARD_COUNT_KEY)?,
            workers: name.key("workers/")?,
            owners: name.key("owners/")?,
        })
    }
}

/// The store keys that a set of shards uses. The name and the count have been validated.
#[derive(Debug)]
struct ShardKeys {
    name: ObjectName,
    count: usize,
    directory: Bytes,
    count_key: Bytes,
    workers: Bytes,
    owners: Bytes,
}

impl ShardKeys {
    fn owner(&self, index: usize) -> Bytes {
        [&self.owners[..], index.to_string().as_bytes()].concat().into()
    }

    /// Returns the shard whose owner key is `key`, or `None` for any other key.
    fn index_of(&self, key: &[u8]) -> Option<usize> {
        let name = str::from_utf8(key.strip_prefix(&self.owners[..])?).ok()?;
        name.parse().ok().filter(|index| *index < self.count)
    }

    /// Returns each shard's owner key, by shard index. `None` means that the shard has no owner.
    fn read_owners<'a>(&'a self, directory: &'a Directory) -> Vec<Option<&'a KeyValue>> {
        let mut owners = vec![None; self.count];
        for kv in directory.below(&self.owners) {
            if let Some(index) = self.index_of(kv.key()) {
                owners[index] = Some(kv);
            }
        }
        owners
    }

    /// Returns the owner that the owner key `kv` names.
    ///
    /// If the value is corrupt, the name comes from the registration with the same lease. Only a
    /// worker that is stopping has no registration, and its shard then counts as free.
    fn identify_owner(&self, directory: &Directory, kv: &KeyValue) -> Option<ShardOwner> {
        if directory.is_readable(kv) {
            return Some(ShardOwner::new(kv));
        }
        let registration =
            directory.below(&self.workers).find(|worker| worker.lease() == kv.lease())?;
        let worker = String::from_utf8_lossy(&registered_name(registration.key())).into_owned();
        Some(ShardOwner { worker, token: kv.create_revision() })
    }

    /// Fails if the stored number of shards differs from `self.count`.
    fn check_count(&self, stored: Option<&KeyValue>) -> Result<()> {
        match stored.filter(|kv| kv.value() != self.count.to_string().as_bytes()) {
            None => Ok(()),
            Some(kv) => Err(Error::invalid(format!(
                "\"{}\" has {} shards, not {}: use that count, or `reset` it without workers",
                self.name.escape_ascii(),
                kv.value().escape_ascii(),
                self.count
            ))),
        }
    }
}

impl DirectoryView for ShardKeys {
    type State = Vec<Option<ShardOwner>>;

    fn derive(&self, directory: &Directory) -> Result<Self::State> {
        let mut owners = vec![None; self.count];
        self.patch(directory, &mut owners, directory.below(&self.owners).map(KeyValue::key))?;
        Ok(owners)
    }

    fn patch<'a>(
        &self,
        directory: &Directory,
        owners: &mut Self::State,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<bool> {
        self.check_count(directory.get(&self.count_key))?;
        // An owner with a corrupt value also depends on the registrations.
        let corrupt = directory.unreadable_keys().filter_map(|key| self.index_of(key));
        let mut has_changed = false;
        for index in keys.filter_map(|key| self.index_of(key)).chain(corrupt) {
            let kv = directory.get(&self.owner(index));
            let owner = kv.and_then(|kv| self.identify_owner(directory, kv));
            has_changed |= owners[index] != owner;
            owners[index] = owner;
        }
        Ok(has_changed)
    }
}

/// A stream of the owners of all shards, returned by [`Shards::watch`].
///
/// Each item has the owner of every shard, by index. The first item is available immediately, and
/// another one follows after changes. A slow reader skips to the newest owners. The stream ends
/// only with an [error that ends loops](crate::role#errors), or if workers store another count.
///
/// ```no_run
/// # fn example(store: quorate::Store) -> quorate::Result<()> {
/// let users = store.shards("users", 1024);
/// for owners in users.watch().wait()? {
///     println!("alice is served by {:?}", owners?[users.shard_of("alice")]);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a watcher ends when it is dropped"]
pub struct OwnerWatcher {
    keys: ShardKeys,
    mirror: DirectoryMirror,
    last: Option<Vec<Option<ShardOwner>>>,
    end_state: WatchEndState,
}

impl OwnerWatcher {
    /// Returns a future for the next owners. The future yields `None` after the watcher has ended.
    ///
    /// Await the future, or block with [`wait`](Next::wait). Dropping the future loses no item.
    #[expect(clippy::should_implement_trait, reason = "returns a future, as for streams")]
    pub fn next(&mut self) -> Next<'_, Self> {
        Next::new(self)
    }
}

impl Pull for OwnerWatcher {
    type Item = Vec<Option<ShardOwner>>;

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<Self::Item> {
        self.mirror.pull_state(waker, &mut self.last, &self.keys)
    }

    fn store(&self) -> &Store {
        self.mirror.store()
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        &mut self.end_state
    }
}

impl_stream!(OwnerWatcher, Vec<Option<ShardOwner>>);
