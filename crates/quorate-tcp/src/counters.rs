//! Counts what the metrics show.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate::Lane;

#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// The counters for each member name and lane. The metrics publisher removes entries that are
    /// no longer used.
    pub(crate) lanes: Mutex<BTreeMap<(String, Lane), Arc<LaneCounters>>>,
    /// Incoming connections that were rejected.
    pub(crate) rejected_connections: AtomicU64,
}

impl Counters {
    /// Returns the counters for one lane to and from the member named `peer`. The name is empty for
    /// a node that is not in the member list.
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
    /// The longest round-trip time since the metrics were last published.
    pub(crate) round_trip: Mutex<Option<Duration>>,
}

impl LaneCounters {
    /// Records a round-trip time, and keeps only the maximum. After a freeze, several pongs arrive
    /// at once, and the last of them would hide the delay.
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
