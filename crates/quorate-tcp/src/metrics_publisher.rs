//! Publishes the metrics of a transport through the crate `metrics`.
//!
//! `docs/reference/metrics.md` in the repository contains the same tables for users.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Key, Label, Level, Metadata, NoopRecorder, Recorder};
use quorate::{ClusterId, Lane, label_value};

use crate::clients::ClientPort;
use crate::counters::{Counters, LaneCounters};
use crate::endpoint::Endpoint;

const INTERVAL: Duration = Duration::from_secs(1);

const METADATA: Metadata<'static> =
    Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

/// Each lane, with its value for the metric label `lane`.
const LANES: [(Lane, &str); 2] = [(Lane::Urgent, "urgent"), (Lane::Bulk, "bulk")];

#[derive(Clone, Copy)]
struct Metric {
    name: &'static str,
    description: &'static str,
}

/// A metric that exists for each member and lane.
struct LaneCounter {
    metric: Metric,
    value: fn(&LaneCounters) -> &AtomicU64,
}

const CONNECTIONS: Metric = Metric {
    name: "quorate_tcp_connections",
    description: "open connections to other members: one for each member and lane",
};
const LANE_COUNTERS: [LaneCounter; 3] = [
    LaneCounter { metric: SENT, value: |lane| &lane.sent_bytes },
    LaneCounter { metric: RECEIVED, value: |lane| &lane.received_bytes },
    LaneCounter { metric: DROPPED, value: |lane| &lane.dropped_envelopes },
];
const SENT: Metric =
    Metric { name: "quorate_tcp_sent_bytes_total", description: "size of the sent envelopes" };
const RECEIVED: Metric = Metric {
    name: "quorate_tcp_received_bytes_total",
    description: "size of the received envelopes",
};
const DROPPED: Metric = Metric {
    name: "quorate_tcp_dropped_envelopes_total",
    description: "envelopes that were dropped because the queue was full or there was no \
                  connection",
};
const ROUND_TRIP: Metric = Metric {
    name: "quorate_tcp_round_trip_seconds",
    description: "longest round trip of the urgent lane in each second",
};
const REJECTED: Metric = Metric {
    name: "quorate_tcp_rejected_connections_total",
    description: "incoming connections that were rejected",
};
const CLIENTS: Metric =
    Metric { name: "quorate_tcp_client_connections", description: "connected clients" };
const REJECTED_CLIENTS: Metric = Metric {
    name: "quorate_tcp_rejected_clients_total",
    description: "connections of clients that were rejected",
};
const EXPIRY: Metric = Metric {
    name: "quorate_tcp_certificate_expiry_seconds",
    description: "time until the first certificate in a file expires; negative after that",
};

/// Publishes the seconds until a certificate in `file` expires. `not_after` and `now` are seconds
/// since 1970.
pub(crate) fn publish_expiry(file: &Path, not_after: u64, now: u64) {
    let seconds = |time| Duration::from_secs(time).as_secs_f64();
    let publish = || {
        metrics::describe_gauge!(EXPIRY.name, EXPIRY.description);
        let file = label_value(file.as_os_str().as_encoded_bytes());
        let gauge = metrics::gauge!(EXPIRY.name, "file" => file);
        gauge.set(seconds(not_after) - seconds(now));
    };
    // The recorder belongs to the application, and its panic must not end the calling task.
    let _ = catch_unwind(AssertUnwindSafe(publish));
}

fn is_known(cluster: ClusterId) -> bool {
    cluster != ClusterId::default()
}

/// Publishes the metrics of a transport. Dropping the publisher publishes them for the last time.
pub(crate) struct MetricsPublisher {
    endpoint: Arc<Endpoint>,
    /// The cluster id that the most recently published metrics had as their label.
    cluster: ClusterId,
}

impl MetricsPublisher {
    pub(crate) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self { cluster: endpoint.inbox.cluster(), endpoint }
    }

    /// Publishes the metrics once a second. If the recorder panics, this ends.
    pub(crate) async fn run(mut self) {
        let mut interval = tokio::time::interval(INTERVAL);
        while self.publish() {
            interval.tick().await;
        }
    }

    /// Publishes the metrics once. Returns false if the application's recorder has panicked.
    fn publish(&mut self) -> bool {
        let publish = || {
            metrics::with_recorder(|recorder| {
                self.follow_cluster(recorder);
                // A recorder never forgets a series, so none may name an unknown cluster.
                self.publish_to(if is_known(self.cluster) { recorder } else { &NoopRecorder });
            });
        };
        catch_unwind(AssertUnwindSafe(publish)).is_ok()
    }

    /// Updates the `cluster` label if the node has created or joined a cluster, and sets the gauges
    /// with the old label to 0.
    fn follow_cluster(&mut self, recorder: &dyn Recorder) {
        let current = self.endpoint.inbox.cluster();
        if current == self.cluster || !is_known(current) {
            return;
        }
        if is_known(self.cluster) {
            for (_, lane_name) in LANES {
                let labels = [self.labels(), vec![Label::new("lane", lane_name)]].concat();
                let key = Key::from_parts(CONNECTIONS.name, labels);
                recorder.register_gauge(&key, &METADATA).set(0);
            }
        }
        self.cluster = current;
    }

    fn labels(&self) -> Vec<Label> {
        let member = label_value(self.endpoint.name.as_bytes());
        vec![Label::new("cluster", self.cluster.to_string()), Label::new("member", member)]
    }

    /// Publishes all metrics. It registers them anew each time, so that they also reach a recorder
    /// that was installed late.
    fn publish_to(&self, recorder: &dyn Recorder) {
        let labels = self.labels();
        let count = |Metric { name, description }, labels, value: &AtomicU64| {
            recorder.describe_counter(name.into(), None, description.into());
            let counter = recorder.register_counter(&Key::from_parts(name, labels), &METADATA);
            counter.increment(value.swap(0, Ordering::Relaxed));
        };
        let Counters { lanes, rejected_connections } = &self.endpoint.counters;
        let mut current = Vec::new();
        lanes.lock().retain(|key, counters| {
            // Remove counters that no connection uses any more, but publish their final values
            // once.
            let is_used = Arc::strong_count(counters) > 1;
            current.push((key.clone(), Arc::clone(counters)));
            is_used
        });
        for (lane, lane_name) in LANES {
            let labels = [&*labels, &[Label::new("lane", lane_name)]].concat();
            let mut connections = 0;
            for ((peer, _), counters) in current.iter().filter(|((_, other), _)| *other == lane) {
                connections += counters.connections.load(Ordering::Relaxed);
                let labels =
                    [&*labels, &[Label::new("peer", label_value(peer.as_bytes()))]].concat();
                for LaneCounter { metric, value } in LANE_COUNTERS {
                    count(metric, labels.clone(), value(counters));
                }
                let Some(round_trip) = counters.round_trip.lock().take() else { continue };
                recorder.describe_histogram(
                    ROUND_TRIP.name.into(),
                    None,
                    ROUND_TRIP.description.into(),
                );
                let key = Key::from_parts(ROUND_TRIP.name, labels);
                recorder.register_histogram(&key, &METADATA).record(round_trip);
            }
            // Use one gauge for the connections to all members. With one gauge per member, the
            // gauges of former members would stay in the recorder.
            recorder.describe_gauge(CONNECTIONS.name.into(), None, CONNECTIONS.description.into());
            let gauge =
                recorder.register_gauge(&Key::from_parts(CONNECTIONS.name, labels), &METADATA);
            gauge.set(u32::try_from(connections).unwrap_or(u32::MAX));
        }
        count(REJECTED, labels, rejected_connections);
    }
}

impl Drop for MetricsPublisher {
    fn drop(&mut self) {
        self.publish();
    }
}

/// Publishes the metrics of a client port. Dropping the publisher publishes them one last time.
pub(crate) struct ClientMetricsPublisher {
    port: Arc<ClientPort>,
    /// The last known cluster of the node.
    cluster: ClusterId,
}

impl ClientMetricsPublisher {
    pub(crate) fn new(port: &Arc<ClientPort>) -> Self {
        Self { port: Arc::clone(port), cluster: port.cluster() }
    }

    /// Publishes the metrics once a second. If the recorder panics, this ends.
    pub(crate) async fn run(mut self) {
        let mut interval = tokio::time::interval(INTERVAL);
        while self.publish() {
            interval.tick().await;
        }
    }

    /// Publishes the metrics once. Returns false if the application's recorder has panicked.
    fn publish(&mut self) -> bool {
        let publish = || {
            metrics::describe_gauge!(CLIENTS.name, CLIENTS.description);
            metrics::describe_counter!(REJECTED_CLIENTS.name, REJECTED_CLIENTS.description);
            let current = self.port.cluster();
            if current != self.cluster && is_known(current) {
                if is_known(self.cluster) {
                    metrics::gauge!(CLIENTS.name, self.labels()).set(0);
                }
                self.cluster = current;
            }
            if !is_known(self.cluster) {
                return;
            }
            let connections = u32::try_from(self.port.connections()).unwrap_or(u32::MAX);
            metrics::gauge!(CLIENTS.name, self.labels()).set(connections);
            let rejected = self.port.rejected.swap(0, Ordering::Relaxed);
            metrics::counter!(REJECTED_CLIENTS.name, self.labels()).increment(rejected);
        };
        catch_unwind(AssertUnwindSafe(publish)).is_ok()
    }

    fn labels(&self) -> Vec<Label> {
        vec![
            Label::new("cluster", self.cluster.to_string()),
            Label::new("member", label_value(self.port.member.as_bytes())),
            Label::new("port", self.port.address.port().to_string()),
        ]
    }
}

impl Drop for ClientMetricsPublisher {
    fn drop(&mut self) {
        self.publish();
    }
}

#[cfg(test)]
#[path = "../../../examples/metrics/recorder.rs"]
pub(crate) mod recorder;

#[cfg(test)]
mod tests {
    use quorate::NodeId;

    use super::recorder::TextRecorder;
    use super::*;

    #[test]
    fn all_metrics_are_published() {
        let endpoint = Arc::new(crate::tests::endpoint(NodeId::new(1)));
        let recorder = TextRecorder::default();
        let mut publisher = MetricsPublisher::new(Arc::clone(&endpoint));
        let _installed = metrics::set_default_local_recorder(&recorder);
        let assert_published = |name: &str, value: &str| {
            let peer = if name == "connections" { "" } else { r#",peer="m2""# };
            let labels = format!(r#"cluster="7",member="m1",lane="bulk"{peer}"#);
            let text = recorder.render();
            assert!(text.contains(&format!("quorate_tcp_{name}{{{labels}}} {value}\n")), "{text}");
        };
        let lane = endpoint.counters.lane("m2", Lane::Bulk);
        let connection = lane.count_connection();
        lane.sent_bytes.fetch_add(9, Ordering::Relaxed);
        for time in [Some(1), Some(250), Some(2), None] {
            lane.add_round_trip(time.map(Duration::from_millis));
        }
        assert!(publisher.publish());
        assert_published("connections", "1");

        // The member leaves.
        lane.sent_bytes.fetch_add(1, Ordering::Relaxed);
        endpoint.counters.rejected_connections.fetch_add(3, Ordering::Relaxed);
        drop(connection);
        drop(lane);
        drop(publisher);
        assert_published("connections", "0");
        assert_published("sent_bytes_total", "10");
        assert_published("round_trip_seconds_sum", "0.25");
        let rejected = r#"_rejected_connections_total{cluster="7",member="m1"} 3"#;
        assert!(recorder.render().contains(rejected));
        assert!(endpoint.counters.lanes.lock().is_empty());
    }

    #[test]
    fn the_labels_follow_the_cluster_of_the_node() {
        let node = crate::tests::TestNode::new(NodeId::new(1));
        let endpoint = Arc::new(node.endpoint());
        let recorder = TextRecorder::default();
        let _installed = metrics::set_default_local_recorder(&recorder);
        *node.cluster.lock() = ClusterId::default();
        let mut publisher = MetricsPublisher::new(Arc::clone(&endpoint));
        let _connection = endpoint.counters.lane("m2", Lane::Bulk).count_connection();
        for cluster in [0, 7, 8, 0] {
            *node.cluster.lock() = ClusterId::new(cluster);
            assert!(publisher.publish());
        }
        let text = recorder.render();
        assert!(!text.contains(r#"cluster="0""#), "{text}");
        for (cluster, value) in [(7, 0), (8, 1)] {
            let labels = format!(r#"cluster="{cluster}",member="m1",lane="bulk""#);
            assert!(text.contains(&format!("_connections{{{labels}}} {value}\n")), "{text}");
        }
    }

    #[test]
    fn distinct_peers_and_files_have_distinct_series() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let _installed = metrics::set_default_local_recorder(&recorder);
        let endpoint = Arc::new(crate::tests::endpoint(NodeId::new(1)));
        for name in [r"a\b", r"a\\b"] {
            endpoint.counters.lane(name, Lane::Bulk);
            publish_expiry(Path::new(name), 0, 0);
        }
        drop(MetricsPublisher::new(endpoint));
        let page = recorder.handle().render();
        for metric in [SENT, EXPIRY] {
            let lines = page.lines().filter(|line| line.starts_with(metric.name));
            assert_eq!(lines.collect::<std::collections::BTreeSet<_>>().len(), 2, "{page}");
        }
    }

    #[test]
    fn the_page_lists_every_metric() {
        let page = include_str!("../../../docs/reference/metrics.md");
        let rows: Vec<&str> =
            page.lines().filter(|line| line.starts_with("| `quorate_tcp_")).collect();
        let counters = LANE_COUNTERS.map(|counter| (counter.metric, "counter"));
        let metrics = [(CONNECTIONS, "gauge")].into_iter().chain(counters).chain([
            (ROUND_TRIP, "histogram"),
            (REJECTED, "counter"),
            (CLIENTS, "gauge"),
            (REJECTED_CLIENTS, "counter"),
            (EXPIRY, "gauge"),
        ]);
        let expected: Vec<String> = metrics
            .map(|(Metric { name, description }, kind)| {
                format!("| `{name}` | {kind} | {description} |")
            })
            .collect();
        assert_eq!(rows, expected);
    }
}
