//! Wakes one client of this member for each item of a queue.
//!
//! The clients that wait for a queue are the consumers of one shared handle (`api/queue/`). When
//! the turn of a client comes, the item counts as taken until the client's request to take it has
//! ended. If that request does not arrive, the reservation expires with the next ping of any
//! client, and the next one is woken.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::ServedClient;
use crate::api::queue::{CountedTake, SharedQueue};
use crate::error::Result;
use crate::sync::Mutex;
use crate::time::Instant;

/// A reservation lasts an election timeout divided by this.
const RESERVATIONS_PER_TIMEOUT: u32 = 5;

/// The queues for which clients wait, and the items that are reserved for them.
///
/// Dropping a reservation wakes a link, so it happens without a lock.
#[derive(Default)]
pub(super) struct Reservations {
    queues: Mutex<WaitedQueues>,
    /// By the number of the link and the id of the lookup.
    reserved: Mutex<BTreeMap<(u64, u64), Reservation>>,
}

#[derive(Default)]
struct WaitedQueues {
    by_directory: BTreeMap<Bytes, Weak<SharedQueue>>,
    /// When there are this many queues, those without consumers are removed.
    sweep_at: usize,
}

pub(super) struct Reservation {
    directory: Bytes,
    expires_at: Instant,
    _counted: CountedTake,
}

impl Reservations {
    /// Waits for the turn of a lookup, and returns the key of an available item.
    pub(super) async fn reserve(
        &self,
        client: &ServedClient,
        id: u64,
        name: Bytes,
    ) -> Result<Bytes> {
        let (store, directory) = (&client.server.store, Bytes::from([&name, &b"/"[..]].concat()));
        let queue = self.queues.lock().get(&directory, || SharedQueue::new(store, &name));
        let (hint, counted) = queue.reserve().await?;
        let span = store.limits().election_timeout / RESERVATIONS_PER_TIMEOUT;
        let reservation =
            Reservation { directory, expires_at: store.now().after(span), _counted: counted };
        let replaced = self.reserved.lock().insert((client.number, id), reservation);
        drop(replaced);
        Ok(hint)
    }

    /// Hands a reservation of a link over to its request to take an item.
    pub(super) fn take(&self, link: u64, directory: &Bytes) -> Option<Reservation> {
        let mut reserved = self.reserved.lock();
        let mut of_link = reserved.range((link, 0)..=(link, u64::MAX));
        let key = *of_link.find(|(_, reservation)| reservation.directory == directory)?.0;
        reserved.remove(&key)
    }

    /// Returns the size of the reservations of a link.
    pub(super) fn bytes(&self, link: u64, overhead: usize) -> usize {
        let reserved = self.reserved.lock();
        let of_link = reserved.range((link, 0)..=(link, u64::MAX));
        of_link.map(|(_, reservation)| overhead + reservation.directory.len()).sum()
    }

    pub(super) fn cancel(&self, link: u64, id: u64) {
        let cancelled = self.reserved.lock().remove(&(link, id));
        drop(cancelled);
    }

    pub(super) fn expire(&self, now: Instant) {
        self.end_where(|_, reservation| reservation.expires_at <= now);
    }

    pub(super) fn end_link(&self, link: u64) {
        self.end_where(|of, _| of == link);
    }

    fn end_where(&self, must_end: impl Fn(u64, &Reservation) -> bool) {
        let mut reserved = self.reserved.lock();
        let (ended, kept): (BTreeMap<_, _>, _) = std::mem::take(&mut *reserved)
            .into_iter()
            .partition(|((link, _), reservation)| must_end(*link, reservation));
        *reserved = kept;
        drop((reserved, ended));
    }
}

impl WaitedQueues {
    fn get(
        &mut self,
        directory: &Bytes,
        new: impl FnOnce() -> Arc<SharedQueue>,
    ) -> Arc<SharedQueue> {
        if let Some(queue) = self.by_directory.get(directory).and_then(Weak::upgrade) {
            return queue;
        }
        if self.by_directory.len() >= self.sweep_at {
            self.by_directory.retain(|_, queue| queue.strong_count() > 0);
            self.sweep_at = 2 * self.by_directory.len();
        }
        let queue = new();
        self.by_directory.insert(directory.clone(), Arc::downgrade(&queue));
        queue
    }
}
