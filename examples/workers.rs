//! Several async workers that share the items of a queue. Each item is processed exactly once.
//!
//! ```sh
//! cargo run --release --features tokio --example workers
//! ```
//!
//! [`work`] is the part to copy. A worker claims an item, processes it, and stores the result in
//! the transaction that removes the item from the queue. If a worker crashes before that, its
//! session expires, and another worker receives the item again.
//!
//! The program uses tokio, but any other async runtime works too. All workers run in this process.
//! In a real cluster, each of three processes opens a [`Node`] with the same list of members, and
//! runs some of the workers.
#![allow(clippy::print_stdout, reason = "a program, which uses the terminal")]

use std::time::Duration;

use quorate::{Config, KeyRange, LocalNetwork, Node, Op, Store};

const WORKERS: usize = 4;
const NUMBERS: u64 = 20;

/// Squares the numbers in the queue until it is empty. Returns how many numbers this worker took.
async fn work(store: Store) -> quorate::Result<usize> {
    let session = store.session(Duration::from_secs(10)).await?;
    let mut count = 0;
    // `claim` instead of `try_claim` would wait for further items.
    while let Some(item) = store.queue("numbers").try_claim(&session).await? {
        let text = item.value_str()?.to_owned();
        let square = text.parse::<u64>().map_or(0, |number| number * number);
        item.ack().then(Op::put(format!("squares/{text}"), square.to_string())).await?;
        count += 1;
    }
    session.close().await?;
    Ok(count)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    // A cluster with one member. Its data is in this directory.
    let config = Config::new("solo", dir.path().join("solo")).found_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;

    let store = node.store();
    for number in 1..=NUMBERS {
        store.queue("numbers").enqueue(number.to_string()).await?;
    }
    let workers: Vec<_> = (0..WORKERS).map(|_| tokio::spawn(work(node.store()))).collect();
    for (id, worker) in workers.into_iter().enumerate() {
        println!("worker {id} has processed {} numbers", worker.await??);
    }

    let squares = store.range(KeyRange::prefix("squares/")).await?;
    for kv in &squares.kvs {
        println!("{} = {}", kv.key_str()?, kv.value_str()?);
    }
    assert_eq!(squares.count, NUMBERS);
    node.close(Duration::from_secs(5)).await?;
    Ok(())
}
