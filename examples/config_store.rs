//! The settings of several services in one store: typed, versioned and updated atomically.
//!
//! ```sh
//! cargo run --release --features serde --example config_store
//! ```
//!
//! ```text
//!   config/                 a `Store` that is confined to this prefix
//!     billing/db            a `TypedStore` for each service; the values are `Settings`, as JSON
//!     search/db
//! ```
//!
//! `main` asserts everything that it prints. The cluster has one member. A larger cluster differs
//! only in how its members are opened (see the crate `quorate-tcp`).
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a program, which uses threads, files and the terminal"
)]

use std::thread;
use std::time::Duration;

use quorate::typed::{Codec, Json, Typed, TypedStore};
use quorate::{Compare, Config, LocalNetwork, Node, Op, Store};
use serde::{Deserialize, Serialize};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Settings {
    host: String,
    workers: u32,
}

/// Returns a handle that can access only the settings of one service.
fn service(root: &Store, name: &str) -> TypedStore<Settings> {
    root.scoped(format!("{name}/")).typed()
}

fn current(service: &TypedStore<Settings>) -> Result<Typed<Settings>, BoxError> {
    Ok(service.get("db").wait()?.ok_or("there are no settings")?)
}

/// The result of [`replace`].
#[derive(Debug, PartialEq)]
enum Replacement {
    /// The new settings are stored.
    Stored,
    /// Another writer changed the settings first. These are the current settings.
    Conflict(Settings),
}

/// Replaces the settings, unless they have changed since the caller read `seen`.
fn replace(
    service: &TypedStore<Settings>,
    seen: &Typed<Settings>,
    new: &Settings,
) -> Result<Replacement, BoxError> {
    let unchanged = Compare::mod_revision("db").equals(seen.kv.mod_revision());
    let put = Op::put("db", Json.encode(new)?);
    let txn = service.store().txn().when(unchanged).then(put).or_else(Op::get("db"));
    let done = txn.wait()?;
    if done.succeeded() {
        return Ok(Replacement::Stored);
    }
    let current = done.get(0)?.kv.clone().ok_or("the settings were deleted")?;
    Ok(Replacement::Conflict(service.decode(current)?.value))
}

/// Adds a worker. Concurrent updates are never lost, because a conflict causes a retry.
fn add_worker(service: &TypedStore<Settings>) -> Result<(), BoxError> {
    // The outer result has the errors of the store. The inner result is the value of the
    // transaction, and has the errors of this function.
    let update = service.store().transact(async |tx| -> quorate::Result<_> {
        let Some(stored) = tx.get("db").await? else {
            return Ok(Err("there are no settings".into()));
        };
        let changed = Json.decode(&stored).and_then(|mut settings: Settings| {
            settings.workers += 1;
            Json.encode(&settings)
        });
        // A codec error ends the transaction without a write and without a retry.
        match changed {
            Ok(bytes) => {
                tx.put("db", bytes)?;
                Ok(Ok(()))
            }
            Err(error) => Ok(Err(error)),
        }
    });
    update.wait()?.value
}

fn main() -> Result<(), BoxError> {
    let dir = tempfile::tempdir()?;
    let config = Config::new("solo", dir.path().join("solo")).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait()?;
    let root = node.store().scoped("config/");
    let billing = service(&root, "billing");
    let search = service(&root, "search");
    let first = Settings { host: "db-1".into(), workers: 4 };
    let created = billing.put("db", &first).wait()?.header.revision;
    search.put("db", &first).wait()?;

    // Two administrators have read the same settings. Only the first one can replace them.
    let seen = current(&billing)?;
    let more = Settings { workers: 8, ..first.clone() };
    let fewer = Settings { workers: 2, ..first.clone() };
    assert_eq!(replace(&billing, &seen, &more)?, Replacement::Stored);
    assert_eq!(replace(&billing, &seen, &fewer)?, Replacement::Conflict(more));
    println!("the settings that one administrator wrote were not overwritten");

    // All services move to another database in one transaction.
    let mut moves = Vec::new();
    for (name, service) in [("billing", &billing), ("search", &search)] {
        let moved = Settings { host: "db-2".into(), ..current(service)?.value };
        moves.push(Op::put(format!("{name}/db"), Json.encode(&moved)?));
    }
    let moved = root.txn().then(moves).wait()?.header.revision;
    assert_eq!(current(&billing)?.kv.mod_revision(), moved);
    assert_eq!(current(&search)?.kv.mod_revision(), moved);
    println!("all services moved to db-2 at revision {moved}");

    thread::scope(|scope| -> Result<(), BoxError> {
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(|| add_worker(&billing))).collect();
        for thread in threads {
            thread.join().map_err(|_| "a thread panicked")??;
        }
        Ok(())
    })?;
    assert_eq!(current(&billing)?.value.workers, 12);
    println!("four threads added one worker each");

    // Old versions stay readable, and can be restored as a new version.
    let old = billing.get("db").at(created).wait()?.ok_or("there is no version")?;
    assert_eq!(old.value, first);
    billing.put("db", &old.value).wait()?;
    println!("version {} equals version {}", current(&billing)?.kv.version(), old.kv.version());
    node.close(Duration::from_secs(5)).wait()?;
    Ok(())
}
