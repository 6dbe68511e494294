//! Protects a resource outside the store with a lock and fencing tokens.
//!
//! ```sh
//! cargo run --release --example lock
//! ```
//!
//! A process can be paused for longer than its session lasts, for example while its machine is
//! suspended. It then continues to write although another process holds the lock. No lock can
//! prevent this, but a *fencing token* can: [`Printer`] remembers the greatest token it has seen
//! and rejects smaller ones. Data in the store needs no such check, because the writes of
//! `LockGuard::store` commit only while the lock is held.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a program, which uses files and the terminal"
)]

use std::time::Duration;

use quorate::lock::LockGuard;
use quorate::{Config, ErrorKind, LocalNetwork, Node, Revision, Store};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A resource outside the store that only one process may use at a time.
#[derive(Default)]
struct Printer {
    newest_token: Revision,
    pages: Vec<String>,
}

impl Printer {
    /// Prints a page, or rejects it if a newer holder of the lock has already printed.
    fn print(&mut self, token: Revision, page: &str) -> Result<(), String> {
        if token < self.newest_token {
            return Err(format!("rejected: token {token} is older than {}", self.newest_token));
        }
        self.newest_token = token;
        self.pages.push(page.to_owned());
        Ok(())
    }
}

/// Uses the resource while the lock is held. This is the part to copy.
fn work(guard: &LockGuard, printer: &mut Printer, page: &'static str) -> Result<(), BoxError> {
    printer.print(guard.token(), page)?;
    guard.store().put("printed/last", page).wait()?;
    Ok(())
}

fn main() -> Result<(), BoxError> {
    let dir = tempfile::tempdir()?;
    let config = Config::new("solo", dir.path().join("solo")).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait()?;
    demonstrate(&node.store())?;
    node.close(Duration::from_secs(10)).wait()?;
    Ok(())
}

fn demonstrate(store: &Store) -> Result<(), BoxError> {
    let mut printer = Printer::default();
    let first = store.lock("printer").acquire().wait()?;
    work(&first, &mut printer, "page 1")?;
    println!("the first holder has token {} and prints page 1", first.token());

    // The first holder is paused until its lease expires. To save time, its key is deleted here.
    store.delete(first.key()).wait()?;
    let second = store.lock("printer").acquire().wait()?;
    work(&second, &mut printer, "page 2")?;
    println!("the second holder has token {} and prints page 2", second.token());

    // The first holder continues where it was paused.
    match printer.print(first.token(), "page 1 again") {
        Ok(()) => return Err("the printer accepted an old token".into()),
        Err(refused) => println!("the first holder prints again: {refused}"),
    }
    match first.store().put("printed/last", "page 1 again").wait() {
        Err(error) if error.kind() == ErrorKind::Lost => {
            println!("the first holder writes: {error}");
        }
        result => return Err(format!("a write of a lost guard committed: {result:?}").into()),
    }

    second.release().wait()?;
    let last = store.get("printed/last").wait()?.kv;
    assert_eq!(last.as_ref().map(quorate::KeyValue::value), Some(b"page 2".as_slice()));
    assert_eq!(printer.pages, ["page 1", "page 2"]);
    Ok(())
}
