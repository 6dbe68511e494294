//! A service that applies changes of its settings while it runs.
//!
//! ```sh
//! cargo run --release --features serde --example config_watch
//! ```
//!
//! [`LiveSettings::load`] and [`LiveSettings::follow`] are the part to copy. They load the current
//! settings and then apply every change, in order and exactly once, also when the leader or another
//! member fails. `main` asserts everything that it prints.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "a program, which uses threads, files and the terminal"
)]

use std::collections::BTreeMap;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, PoisonError, RwLock};
use std::thread;
use std::time::Duration;

use quorate::typed::TypedStore;
use quorate::watch::{ListAndWatch, WatchEnd, Watcher};
use quorate::{Config, Event, EventKind, LocalNetwork, Node, Revision};
use serde::{Deserialize, Serialize};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Settings {
    workers: u32,
    timeout_ms: u64,
}

/// The current settings, shared with the threads that serve requests.
#[derive(Clone)]
struct LiveSettings {
    store: TypedStore<Settings>,
    current: Arc<RwLock<BTreeMap<Vec<u8>, Settings>>>,
}

impl LiveSettings {
    fn get(&self, key: &str) -> Option<Settings> {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        current.get(key.as_bytes()).cloned()
    }

    /// Loads the current settings, and returns a watcher of all later changes.
    fn load(&self, listing: ListAndWatch) -> quorate::Result<Watcher> {
        let listing = listing.wait()?;
        let mut settings = BTreeMap::new();
        for kv in listing.kvs {
            let key = kv.key().to_vec();
            settings.insert(key, self.store.decode(kv)?.value);
        }
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = settings;
        Ok(listing.watcher)
    }

    /// Applies changes until the watcher is cancelled, and reports the revision of each one.
    fn follow(&self, mut watcher: Watcher, applied: &Sender<Revision>) -> Result<(), BoxError> {
        loop {
            match watcher.next().wait() {
                Some(Ok(batch)) => {
                    for event in batch {
                        self.apply(&event);
                        applied.send(event.revision())?;
                    }
                }
                // The next changes have been compacted: read the current settings again.
                Some(Err(WatchEnd::Compacted(compacted))) => {
                    watcher = self.load(compacted.relist())?;
                }
                Some(Err(WatchEnd::Cancelled)) | None => return Ok(()),
                Some(Err(end)) => return Err(end.into()),
            }
        }
    }

    fn apply(&self, event: &Event) {
        let decoded = match event.kind() {
            EventKind::Put => self.store.decode(event.kv().clone()).map(|typed| Some(typed.value)),
            EventKind::Delete => Ok(None),
        };
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        match decoded {
            Ok(Some(settings)) => {
                current.insert(event.key().to_vec(), settings);
            }
            Ok(None) => {
                current.remove(event.key());
            }
            // An invalid value does not stop the service. It keeps the previous settings.
            Err(error) => println!("the service keeps its settings: {error}"),
        }
    }
}

fn main() -> Result<(), BoxError> {
    let dir = tempfile::tempdir()?;
    let config = Config::new("solo", dir.path().join("solo")).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait()?;
    // This handle can access only the settings of one service.
    let store: TypedStore<Settings> = node.store().scoped("config/billing/").typed();
    let settings = |workers| Settings { workers, timeout_ms: 500 };
    store.put("db", settings(4)).wait()?;

    let live = LiveSettings { store: store.clone(), current: Arc::default() };
    let watcher = live.load(store.store().watch(..).list())?;
    let canceller = watcher.canceller();
    assert_eq!(live.get("db"), Some(settings(4)));
    println!("the service starts with {:?}", live.get("db"));

    let (sender, applied) = channel();
    let service = thread::spawn({
        let live = live.clone();
        move || live.follow(watcher, &sender)
    });
    let changed = store.put("db", settings(8)).wait()?.header.revision;
    assert_eq!(applied.recv()?, changed);
    assert_eq!(live.get("db"), Some(settings(8)));
    println!("it changes to {:?} without a restart", live.get("db"));

    let invalid = store.store().put("db", "workers = 4").wait()?.header.revision;
    assert_eq!(applied.recv()?, invalid);
    assert_eq!(live.get("db"), Some(settings(8)));

    canceller.cancel();
    service.join().map_err(|_| "the service panicked")??;
    node.close(Duration::from_secs(10)).wait()?;
    Ok(())
}
