//! Unit tests of `logger.rs`.

use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span;

use super::*;

/// A subscriber that collects the events at debug level and above.
#[derive(Clone, Default)]
struct EventCollector(Arc<Mutex<Vec<String>>>);

struct EventLine(String);

impl Visit for EventLine {
    fn record_debug(&mut self, _: &Field, value: &dyn fmt::Debug) {
        let _ = write!(self.0, "{value:?}");
    }
}

impl tracing::Subscriber for EventCollector {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() <= tracing::Level::DEBUG
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn event(&self, event: &tracing::Event<'_>) {
        let mut line = EventLine(format!("{} ", event.metadata().level()));
        event.record(&mut line);
        self.0.lock().push(line.0);
    }
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[test]
fn records_become_events_one_level_lower() {
    // While a process has one subscriber, `tracing` asks only the current thread's subscriber about
    // a new call site. Another test would then disable the call site for this test too.
    let _second = tracing::Dispatch::new(EventCollector::default());
    let collector = EventCollector::default();
    tracing::subscriber::with_default(collector.clone(), || {
        let logger = logger().new(slog::o!("raft_id" => 7));
        slog::warn!(logger, "cannot campaign at term {}", 3; "pending" => 1);
        slog::info!(logger, "became follower");
        slog::debug!(logger, "filtered out");
    });
    assert_eq!(
        *collector.0.lock(),
        [
            "WARN cannot campaign at term 3, pending: 1, raft_id: 7",
            "DEBUG became follower, raft_id: 7"
        ]
    );
}
