//! Counts what the metrics show.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) urgent: Arc<LaneCounters>,
    pub(crate) bulk: Arc<LaneCounters>,
    /// Incoming connections that were rejected.
    pub(crate) rejected_connections: AtomicU64,
}

/// The counters of one lane to all members.
#[derive(Debug, Default)]
pub(crate) struct LaneCounters {
    /// The number of open connections to other members.
    pub(crate) connections: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    /// Envelopes that were dropped because the queue was full or there was no connection.
    pub(crate) dropped_envelopes: AtomicU64,
}

impl LaneCounters {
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
