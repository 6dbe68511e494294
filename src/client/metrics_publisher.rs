//! Publishes the metric of the clients in this process through the crate `metrics`.

use std::time::Duration;

use metrics::Gauge;

use crate::base::application_code::contain_panic;
use crate::base::time::Instant;
use crate::requests::ConnectionState;

const INTERVAL: Duration = Duration::from_secs(1);

/// The name of the metrics recorder in the message that is logged if the recorder panics.
const RECORDER: &str = "the metrics recorder";

pub(crate) const CLIENTS: &str = "quorate_clients";
pub(crate) const CLIENTS_DESCRIPTION: &str =
    "clients in this process: connected, reconnecting or refused";

/// Counts one client in the gauge for its current connection state, until this value is dropped.
#[derive(Default)]
pub(crate) struct ClientGauge {
    counted_in: Option<Gauge>,
    next_at: Instant,
}

impl ClientGauge {
    /// Moves the client to the gauge of its current state, at most once a second.
    pub(crate) fn publish_if_due(&mut self, now: Instant, state: impl FnOnce() -> ConnectionState) {
        if now < self.next_at {
            return;
        }
        self.next_at = now.after(INTERVAL);
        let state = match state() {
            ConnectionState::Connected => "connected",
            ConnectionState::Reconnecting { .. } => "reconnecting",
            ConnectionState::Refused { .. } => "refused",
        };
        contain_panic(RECORDER, || {
            metrics::describe_gauge!(CLIENTS, CLIENTS_DESCRIPTION);
            let gauge = metrics::gauge!(CLIENTS, "state" => state);
            gauge.increment(1);
            if let Some(previous) = self.counted_in.replace(gauge) {
                previous.decrement(1);
            }
        });
    }
}

impl Drop for ClientGauge {
    fn drop(&mut self) {
        if let Some(gauge) = &self.counted_in {
            contain_panic(RECORDER, || gauge.decrement(1));
        }
    }
}
