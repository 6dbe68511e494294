//! Publishes the metrics of a transport through the crate `metrics`.
//!
//! `docs/metrics.md` in the repository contains the same tables for users.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Key, Label, Level, Metadata, Recorder};

use crate::counters::{Counters, LaneCounters};
use crate::endpoint::Endpoint;

const INTERVAL: Duration = Duration::from_secs(1);

/// A metric of a lane: its name, its description and its value.
type LaneMetric = (&'static str, &'static str, fn(&LaneCounters) -> &AtomicU64);

const CONNECTIONS: LaneMetric = (
    "quorate_tcp_connections",
    "open connections to other members: one for each member and lane",
    |lane| &lane.connections,
);
const LANE_COUNTERS: [LaneMetric; 2] = [
    ("quorate_tcp_sent_bytes_total", "size of the sent envelopes", |lane| &lane.sent_bytes),
    (
        "quorate_tcp_dropped_envelopes_total",
        "envelopes that were dropped because the queue was full or there was no connection",
        |lane| &lane.dropped_envelopes,
    ),
];
const REJECTED: (&str, &str) =
    ("quorate_tcp_rejected_connections_total", "incoming connections that were rejected");

/// Publishes the metrics of a transport. Dropping the publisher publishes them for the last time.
pub(crate) struct MetricsPublisher(Arc<Endpoint>);

impl MetricsPublisher {
    pub(crate) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self(endpoint)
    }

    /// Publishes the metrics once a second. If the recorder panics, this ends.
    pub(crate) async fn run(self) {
        let mut interval = tokio::time::interval(INTERVAL);
        while self.publish() {
            interval.tick().await;
        }
    }

    /// Returns false if the recorder, which belongs to the application, has panicked.
    fn publish(&self) -> bool {
        let publish = || metrics::with_recorder(|recorder| self.publish_to(recorder));
        catch_unwind(AssertUnwindSafe(publish)).is_ok()
    }

    /// Registers each metric again, so that it reaches a recorder that was installed late.
    fn publish_to(&self, recorder: &dyn Recorder) {
        let metadata = Metadata::new(module_path!(), Level::INFO, Some(module_path!()));
        let labels = vec![
            Label::new("cluster", self.0.cluster.to_string()),
            Label::new("member", self.0.name.clone()),
        ];
        let count =
            |(name, description): (&'static str, &'static str), labels, value: &AtomicU64| {
                recorder.describe_counter(name.into(), None, description.into());
                let counter = recorder.register_counter(&Key::from_parts(name, labels), &metadata);
                counter.increment(value.swap(0, Ordering::Relaxed));
            };
        let Counters { urgent, bulk, rejected_connections } = &self.0.counters;
        for (lane, counters) in [("urgent", urgent), ("bulk", bulk)] {
            let labels: Vec<Label> =
                labels.iter().cloned().chain([Label::new("lane", lane)]).collect();
            for (name, description, value) in LANE_COUNTERS {
                count((name, description), labels.clone(), value(counters));
            }
            let (name, description, value) = CONNECTIONS;
            recorder.describe_gauge(name.into(), None, description.into());
            let gauge = recorder.register_gauge(&Key::from_parts(name, labels), &metadata);
            let connections = u32::try_from(value(counters).load(Ordering::Relaxed));
            gauge.set(connections.unwrap_or(u32::MAX));
        }
        count(REJECTED, labels, rejected_connections);
    }
}

impl Drop for MetricsPublisher {
    fn drop(&mut self) {
        self.publish();
    }
}

#[cfg(test)]
#[path = "../../../examples/metrics/recorder.rs"]
mod recorder;

#[cfg(test)]
mod tests {
    use quorate::NodeId;

    use super::recorder::TextRecorder;
    use super::*;

    #[test]
    fn all_metrics_are_published() {
        let endpoint = Arc::new(crate::tests::endpoint(NodeId::new(1)));
        let recorder = TextRecorder::default();
        let publisher = MetricsPublisher::new(Arc::clone(&endpoint));
        metrics::with_local_recorder(&recorder, || {
            let connection = endpoint.counters.bulk.count_connection();
            endpoint.counters.bulk.sent_bytes.fetch_add(9, Ordering::Relaxed);
            assert!(publisher.publish());
            endpoint.counters.bulk.sent_bytes.fetch_add(1, Ordering::Relaxed);
            endpoint.counters.rejected_connections.fetch_add(3, Ordering::Relaxed);
            let text = recorder.render();
            let member = "cluster=\"7\",member=\"m1\"";
            assert!(
                text.contains(&format!("_connections{{{member},lane=\"bulk\"}} 1\n")),
                "{text}"
            );
            assert!(
                text.contains(&format!("_connections{{{member},lane=\"urgent\"}} 0\n")),
                "{text}"
            );
            drop(connection);
            drop(publisher);
            let text = recorder.render();
            assert!(
                text.contains(&format!("_connections{{{member},lane=\"bulk\"}} 0\n")),
                "{text}"
            );
            assert!(
                text.contains(&format!("_sent_bytes_total{{{member},lane=\"bulk\"}} 10\n")),
                "{text}"
            );
            assert!(
                text.contains(&format!("_rejected_connections_total{{{member}}} 3\n")),
                "{text}"
            );
        });
    }

    #[test]
    fn the_page_lists_every_metric() {
        let page = include_str!("../../../docs/metrics.md");
        let rows: Vec<&str> =
            page.lines().filter(|line| line.starts_with("| `quorate_tcp_")).collect();
        let counters = LANE_COUNTERS.map(|(name, description, _)| (name, "counter", description));
        let metrics = [(CONNECTIONS.0, "gauge", CONNECTIONS.1)]
            .into_iter()
            .chain(counters)
            .chain([(REJECTED.0, "counter", REJECTED.1)]);
        let expected: Vec<String> =
            metrics.map(|(name, kind, text)| format!("| `{name}` | {kind} | {text} |")).collect();
        assert_eq!(rows, expected);
    }
}
