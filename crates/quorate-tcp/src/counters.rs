//! Counts what the metrics show.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate::Lane;

#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// By the name of the other member. The publisher removes the entries that are no longer used.
    pub(crate) lanes: Mutex<BTreeMap<(String, Lane), Arc<LaneCounters>>>,
    /// Incoming connections that were rejected.
    pub(crate) rejected_connections: AtomicU64,
}

impl Counters {
    /// Returns the counters of a lane to and from a member. `peer` is empty if it has no name here.
    pub(crate) fn lane(&self, peer: &str, lane: Lane) -> Arc<LaneCounters> {
        if !cfg!(feature = "metrics") {
            return Arc::default();
        }
        Arc::clone(self.lanes.lock().entry((peer.to_owned(), lane)).or_default())
    }
}

/// The counters of one lane to and from one member.
#[derive(Debug, Default)]
pub(crate) struct LaneCounters {
    /// The number of open connections to the member.
    pub(crate) connections: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    /// Envelopes that were dropped because the queue was full or there was no connection.
    pub(crate) dropped_envelopes: AtomicU64,
    /// The longest round trip since the last one was published.
    pub(crate) round_trip: Mutex<Option<Duration>>,
}

impl LaneCounters {
    /// Keeps the longer round trip, because several pongs arrive at once after a stall.
    pub(crate) fn add_round_trip(&self, time: Option<Duration>) {
        let mut longest = self.round_trip.lock();
        *longest = time.max(*longest);
    }

    /// Counts a connection until the result is dropped.
    pub(crate) fn count_connection(self: &Arc<Self>) -> CountedConnection {
        self.connections.fetch_add(1, Ordering::Relaxed);
        CountedConnection(Arc::clone(self))
    }
}

pub(crate) struct CountedConnection(Arc<LaneCounters>);

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
