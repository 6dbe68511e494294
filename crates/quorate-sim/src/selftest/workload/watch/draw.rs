//! Chooses at random what each consumer watches and how fast it reads.

use std::time::Duration;

use bytes::Bytes;

use super::{Consumer, ConsumerBehavior};
use crate::check::lock::HOLDER_SCOPE;
use crate::check::watch::WatcherSpec;
use crate::selftest::workload::draw;
use quorate::watch::Watch;
use quorate::{KeyRange, Revision, Store};

/// The key prefixes of scoped handles: all numbered keys, the first 100 of them, the keys of
/// nested transactions, and the reserved keys of the holders.
const SCOPES: [&str; 4] = ["k", "k00", "n1/", HOLDER_SCOPE];

impl Consumer {
    pub(super) fn draw_behavior(&mut self) -> ConsumerBehavior {
        let requests_progress = self.rng.chance(500_000);
        let (slow, freezes) = match self.rng.below(4) {
            0 => (self.watchers.slow, 0),
            1 => (Duration::ZERO, 1 + self.rng.below(20)),
            _ => (Duration::ZERO, 0),
        };
        ConsumerBehavior { until: self.draw_deadline(), slow, freezes, requests_progress }
    }

    /// Draws the time until which a watcher is used.
    pub(super) fn draw_deadline(&mut self) -> Duration {
        self.cluster.clock().now() + self.rng.duration(Duration::ZERO, self.watchers.max_use)
    }

    pub(super) fn draw(&mut self) -> WatcherSpec {
        let (scope, range) = self.draw_range();
        let newest = self.newest.get();
        let near = self.rng.below(50);
        let back = self.rng.below(200);
        let from = match self.rng.below(8) {
            0 | 1 => Some(newest.saturating_sub(back).max(1)),
            2 => Some(newest + 1 + near),
            3 => Some(1),
            _ => None,
        };
        WatcherSpec {
            scope,
            range,
            from: from.map(Revision::new),
            no_puts: self.rng.chance(100_000),
            no_deletes: self.rng.chance(100_000),
            includes_reserved: self.rng.chance(400_000),
            wants_prev_values: self.rng.chance(500_000),
            reports_progress: self.rng.chance(300_000),
            fragment_bytes: self.rng.chance(250_000).then(|| self.rng.position(400) + 1),
            requires_leader: self.rng.chance(150_000),
        }
    }

    /// Draws a scope, and a range within it.
    fn draw_range(&mut self) -> (Bytes, KeyRange) {
        let key = draw::key_name(self.rng.below(self.keys));
        if self.rng.chance(250_000) {
            let scope = self.rng.pick(&SCOPES).copied().unwrap_or_default();
            let inner = key.strip_prefix(scope.as_bytes()).unwrap_or(b"a");
            let inner = Bytes::copy_from_slice(inner);
            return (Bytes::from_static(scope.as_bytes()), self.range_around(inner, 1));
        }
        if self.rng.below(6) == 0 {
            return (Bytes::new(), KeyRange::prefix("n1/"));
        }
        (Bytes::new(), self.range_around(key, 4))
    }

    /// Draws a range that contains `key`. If the range is a prefix range, the prefix is the first
    /// `shared` bytes of `key`.
    fn range_around(&mut self, key: Bytes, shared: usize) -> KeyRange {
        match self.rng.below(5) {
            0 | 1 => KeyRange::key(key),
            2 => KeyRange::prefix(key.slice(..shared.min(key.len()))),
            3 => KeyRange::from(key..),
            _ => KeyRange::all(),
        }
    }
}

/// Applies a watcher's options, except for the start revision and progress notifications.
macro_rules! with_options {
    ($watch:expr, $options:expr) => {{
        let mut watch = $watch;
        let options = $options;
        if options.no_puts {
            watch = watch.no_puts();
        }
        if options.no_deletes {
            watch = watch.no_deletes();
        }
        if options.includes_reserved {
            watch = watch.include_reserved();
        }
        if options.wants_prev_values {
            watch = watch.prev_values();
        }
        if let Some(bytes) = options.fragment_bytes {
            watch = watch.fragment_bytes(bytes);
        }
        if options.requires_leader { watch.require_leader() } else { watch }
    }};
}

/// Returns a store handle that is restricted to the watcher's scope.
pub(super) fn scoped_store(store: &Store, options: &WatcherSpec) -> Store {
    if options.scope.is_empty() { store.clone() } else { store.scoped(options.scope.clone()) }
}

/// Builds the watch request for `options`, but does not set a progress notification interval.
pub fn watch(store: &Store, options: &WatcherSpec) -> Watch {
    let watch = scoped_store(store, options).watch(options.range.clone());
    with_options!(watch.from_revision(options.from.unwrap_or_default()), options)
}
