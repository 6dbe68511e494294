//! Logs the connections that the last step of a rotation would lock out.
//!
//! A member sees only the certificate of the handshake, not the present file of the other side. So
//! a process reconnects when its certificate gets another authority. The connections that keep an
//! old certificate then belong to the processes that have missed a step.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate::Escaped;

use crate::logging::log_event;

/// How often the warning is repeated. It stops when no connection needs an old authority.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of connections that one warning names.
const MAX_NAMED: usize = 20;

/// The accepted connections of one port whose certificates need an old authority.
#[derive(Default)]
pub(super) struct OldConnections(Mutex<Vec<Arc<str>>>);

impl OldConnections {
    /// Lists the connection of `peer` in each warning, until the caller drops the result.
    pub(super) fn add(&self, peer: String) -> Arc<str> {
        let entry = Arc::from(peer);
        self.0.lock().push(Arc::clone(&entry));
        entry
    }

    /// Logs the connections that were open at any time since the last call. This includes the short
    /// connections of a script.
    pub(super) fn report(&self) {
        let mut entries = self.0.lock();
        let connections = entries.len();
        let peers = entries[..connections.min(MAX_NAMED)].join(", ");
        entries.retain(|entry| Arc::strong_count(entry) > 1);
        drop(entries);
        if connections > 0 {
            log_event(|| {
                tracing::warn!(
                    connections, peers = %Escaped(&peers),
                    "connections still need the old authority"
                );
            });
        }
    }
}
