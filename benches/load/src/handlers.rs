//! The request handlers that `counter.rs` and `overload.rs` run. The counter is a number in JSON.

use std::time::Duration;

use quorate::{Compare, Error, ErrorKind, Op, Store};
use serde::{Deserialize, Serialize};

/// The key of the counter, and the name of its lock.
const KEY: &str = "visits";
const PERMITS: usize = 2;

/// The way in which a request increments the counter.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Handler {
    Transact,
    /// A loop of a serializable `get` and a `txn`.
    TxnLoop,
    /// `TypedStore::update`. Its function is synchronous, so it has no work.
    Update,
    /// The handler of the guide to locks, which reads in the grant and writes in the release.
    Lock,
    /// The same handler, as a writer of a read-write lock.
    RwLock,
    /// The request holds one of two permits during its work, and does not use the counter.
    Semaphore,
}

impl Handler {
    /// Returns by how much a request that succeeds increases the counter.
    pub(crate) fn increment(self) -> u64 {
        (self != Self::Semaphore).into()
    }

    /// Serves a request, which waits for `work` between its read and its write.
    pub(crate) async fn call(self, store: &Store, work: Duration) -> quorate::Result<()> {
        let counters = store.typed::<u64>();
        match self {
            Self::Transact => {
                let count = store.transact(async move |tx| {
                    let counters = counters.within(tx);
                    let visits = counters.get(KEY).await?.ok_or_else(missing)?;
                    pause(work).await;
                    counters.put(KEY, visits + 1)
                });
                count.await?;
            }
            Self::TxnLoop => loop {
                let visits = counters.get(KEY).serializable().await?.ok_or_else(missing)?;
                pause(work).await;
                let is_unchanged = Compare::mod_revision(KEY).equals(visits.kv.mod_revision());
                let put = Op::put(KEY, (visits.value + 1).to_string());
                if store.txn().when(is_unchanged).then(put).await?.succeeded() {
                    break;
                }
            },
            Self::Update => {
                counters.update(KEY, |visits| *visits += 1).await?;
            }
            Self::Lock | Self::RwLock => {
                let acquire = if self == Self::Lock {
                    store.lock(KEY).acquire()
                } else {
                    store.rw_lock(KEY).write()
                };
                let (guard, visits) = acquire.then(counters.get(KEY)).await?;
                let mut visits = visits.ok_or_else(missing)?;
                pause(work).await;
                visits.value += 1;
                guard.release().then(counters.write_back(&visits)).await?;
            }
            Self::Semaphore => {
                let permit = store.semaphore(KEY, PERMITS).acquire().await?;
                pause(work).await;
                permit.release().await?;
            }
        }
        Ok(())
    }
}

pub(crate) fn create_counter(store: &Store) -> quorate::Result<()> {
    store.typed::<u64>().put(KEY, 0).wait().map(drop)
}

pub(crate) fn read_counter(store: &Store) -> quorate::Result<u64> {
    Ok(store.typed::<u64>().get(KEY).wait()?.ok_or_else(missing)?.value)
}

async fn pause(work: Duration) {
    // Even a sleep of zero would wait for the next step of the timer.
    if !work.is_zero() {
        tokio::time::sleep(work).await;
    }
}

fn missing() -> Error {
    Error::new(ErrorKind::KeyNotFound, "the counter does not exist")
}
