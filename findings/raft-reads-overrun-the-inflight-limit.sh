#!/usr/bin/env bash
# raft 0.7.0 (the Rust crate): each linearizable read lets a leader exceed `max_inflight_msgs`.
#
# A read sends heartbeats, and each response frees one place in a full window. The leader then sends
# the next append with its entries. If heartbeats overtake appends, as on a connection of their own,
# reads copy the whole backlog of a slow follower into the queue of the transport.
# Seen in January 2027. Needs Rust and bash; takes about a minute. Prints:
#
#   max_inflight_msgs: 4; unacknowledged appends: 4, and after 50 reads: 54
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir src
cat >Cargo.toml <<'EOF'
[package]
name = "check"
version = "0.0.0"
edition = "2021"

[dependencies]
raft = { version = "=0.7.0", default-features = false, features = ["protobuf-codec"] }
slog = "2"
EOF
cat >src/main.rs <<'EOF'
use raft::{eraftpb::Message, storage::MemStorage, Config, RawNode};

type Node = RawNode<MemStorage>;

fn node(id: u64) -> Node {
    let storage = MemStorage::new_with_conf_state((vec![1, 2], vec![]));
    let config = Config { id, max_inflight_msgs: 4, ..Config::default() };
    RawNode::new(&config, storage, &slog::Logger::root(slog::Discard, slog::o!())).unwrap()
}

/// Runs the nodes until they are idle. Returns the number of messages that are still on their way.
fn run(nodes: &mut [Node], is_slow: fn(&Message) -> bool) -> usize {
    let mut on_their_way = 0;
    while let Some(node) = nodes.iter_mut().find(|node| node.has_ready()) {
        let mut ready = node.ready();
        node.store().wl().append(ready.entries()).unwrap();
        let mut messages = ready.take_messages();
        messages.extend(ready.take_persisted_messages());
        messages.extend(node.advance(ready).take_messages());
        for message in messages {
            if is_slow(&message) {
                on_their_way += 1;
            } else {
                nodes[message.to as usize - 1].step(message).unwrap();
            }
        }
    }
    on_their_way
}

fn main() {
    let mut nodes = [node(1), node(2)];
    nodes[0].campaign().unwrap();
    run(&mut nodes, |_| false);

    let has_entries = |message: &Message| !message.entries.is_empty();
    for _ in 0..100 {
        nodes[0].propose(vec![], vec![7; 1000]).unwrap();
    }
    let before = run(&mut nodes, has_entries);
    let mut after = before;
    for read in 0..50 {
        nodes[0].read_index(vec![read]);
        after += run(&mut nodes, has_entries);
    }
    println!("max_inflight_msgs: 4; unacknowledged appends: {before}, and after 50 reads: {after}");
    assert_eq!((before, after), (4, 54), "raft has changed");
}
EOF
cargo run -q
