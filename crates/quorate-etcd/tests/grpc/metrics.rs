//! The metrics of calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;

use super::harness::{TestMember, put, watch};

/// The counters by their name, followed by the values of their labels.
#[derive(Default)]
struct Counters(Mutex<BTreeMap<String, Arc<AtomicU64>>>);

impl Counters {
    fn get(&self, key: &str) -> u64 {
        self.0.lock()[key].load(Ordering::Relaxed)
    }
}

impl Recorder for Counters {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let key = key
            .labels()
            .fold(key.name().to_owned(), |text, label| format!("{text} {}", label.value()));
        let counter = Arc::clone(self.0.lock().entry(key).or_default());
        Counter::from_arc(counter)
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test]
async fn calls_are_counted_by_method_and_code() {
    // The runtime of this test has one thread, which also serves the calls.
    let counters = Counters::default();
    let _installed = metrics::set_default_local_recorder(&counters);
    let member = TestMember::single().await;
    member.put("k", "value").await;
    member.kv().put(put("", "")).await.unwrap_err();
    // Each message has a prefix of 5 bytes.
    assert_eq!(counters.get("etcd_network_client_grpc_received_bytes_total"), 20);
    let mut stream = member.watch_stream().await;
    stream.create(watch("k", "")).await;

    for (key, count) in [
        ("grpc_server_started_total Put etcdserverpb.KV unary", 2),
        ("grpc_server_handled_total OK Put etcdserverpb.KV unary", 1),
        ("grpc_server_handled_total InvalidArgument Put etcdserverpb.KV unary", 1),
        ("grpc_server_started_total Watch etcdserverpb.Watch bidi_stream", 1),
        ("grpc_server_handled_total OK Watch etcdserverpb.Watch bidi_stream", 0),
        ("grpc_server_started_total Txn etcdserverpb.KV unary", 0),
        ("etcd_mvcc_put_total", 1),
    ] {
        assert_eq!(counters.get(key), count, "{key}");
    }
    assert!(counters.get("etcd_network_client_grpc_sent_bytes_total") > 0);
}
