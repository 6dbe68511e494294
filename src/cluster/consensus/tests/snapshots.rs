//! Tests of the rules R9, R14 and R15 (see `consensus/mod.rs`), and of snapshot transfers.

use raft::eraftpb::MessageType::*;
use raft::{GetEntriesContext, Storage, StorageError};

use super::harness::*;
use super::*;

/// Creates a cluster whose member 3 lacks entries that the leader has already compacted.
fn cluster_with_lagging_follower() -> ConsensusCluster {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[]), &[]);
    cluster.elect(1);
    cluster.isolate(3);
    for _ in 0..5 {
        cluster.propose(1, &["a"]).unwrap();
        cluster.settle();
    }
    cluster.snapshot(1, 0);
    cluster.cut_links.clear();
    cluster
}

/// Ticks the leader until it sends a snapshot. Returns the position of the packet in the network.
fn tick_until_snapshot_is_sent(cluster: &mut ConsensusCluster) -> usize {
    for _ in 0..20 {
        cluster.tick(1);
        for _ in 0..cluster.network.len() {
            match cluster.network.iter().position(|packet| packet.kind != MsgSnapshot) {
                Some(at) => cluster.deliver(at, true),
                None => break,
            }
        }
        cluster.sync(3, usize::MAX);
        if let Some(at) = cluster.network.iter().position(|packet| packet.kind == MsgSnapshot) {
            return at;
        }
    }
    panic!("the leader sends no snapshot");
}

/// R9
#[test]
fn no_election_starts_while_a_snapshot_is_installed() {
    let mut cluster = cluster_with_lagging_follower();
    let at = tick_until_snapshot_is_sent(&mut cluster);
    cluster.deliver(at, true);
    let write = cluster.nodes[&3].disk.pending_writes.back().unwrap().clone();
    assert_eq!(write.install_snapshot.map(|metadata| metadata.index.get()), Some(7));
    assert_eq!((cluster.nodes[&3].installs, cluster.nodes[&3].applied), (0, 2));
    // Neither ticks nor a campaign request start an election: the `raft` crate would panic.
    for _ in 0..100 {
        cluster.tick(3);
    }
    let term = cluster.status(3).term.get();
    let message = eraftpb::Message { msg_type: MsgTimeoutNow, term, ..Default::default() };
    let called = cluster.consensus(3).step(NodeId::new(1), Message(message.clone()));
    assert!(matches!(called, Err(StepError::Invalid(_))));
    assert_eq!(cluster.status(3).role, ConsensusRole::Follower);
    // Member 3 acknowledges the snapshot only after the sync and the install.
    assert!(cluster.packets(MsgAppendResponse, 1).iter().all(|packet| packet.from != 3));
    cluster.sync(3, usize::MAX);
    assert_eq!((cluster.nodes[&3].installs, cluster.nodes[&3].applied), (1, 7));
    assert!(cluster.packets(MsgAppendResponse, 1).iter().any(|packet| packet.from == 3));
    assert_eq!(cluster.consensus(3).step(NodeId::new(1), Message(message)), Ok(()));
    cluster.execute_effects(3);
    assert_eq!(cluster.status(3).role, ConsensusRole::Candidate);
}

/// R9
#[test]
fn a_second_snapshot_may_arrive_before_the_first_is_durable() {
    let mut cluster = cluster_with_lagging_follower();
    let at = tick_until_snapshot_is_sent(&mut cluster);
    cluster.deliver(at, true);
    cluster.propose(1, &["b"]).unwrap();
    cluster.sync(1, usize::MAX);
    while let Some(at) = cluster.network.iter().position(|packet| packet.to != 3) {
        cluster.sync(2, usize::MAX);
        cluster.deliver(at, true);
    }
    cluster.drop_network();
    cluster.sync(2, usize::MAX);
    cluster.settle_except(3);
    cluster.snapshot(1, 0);
    let metadata = cluster.nodes[&1].disk.metadata.clone();
    assert!(metadata.index.get() >= 8);
    let term = cluster.status(1).term.get();
    let mut message = eraftpb::Message { msg_type: MsgSnapshot, term, ..Default::default() };
    message.set_snapshot(log::snapshot_to_raft(&metadata));
    cluster.consensus(3).step(NodeId::new(1), Message(message)).unwrap();
    cluster.execute_effects(3);
    assert_eq!(cluster.nodes[&3].disk.pending_writes.len(), 2);
    cluster.sync(3, 1);
    for _ in 0..100 {
        cluster.tick(3);
    }
    assert_eq!(cluster.status(3).role, ConsensusRole::Follower);
    cluster.sync(3, 1);
    assert_eq!((cluster.nodes[&3].installs, cluster.nodes[&3].applied), (2, metadata.index.get()));
    cluster.run(5);
    assert_eq!(cluster.nodes[&3].applied, cluster.committed_index());
}

/// R14
#[test]
fn a_deposed_leader_sends_no_snapshot() {
    let mut cluster = cluster_with_lagging_follower();
    tick_until_snapshot_is_sent(&mut cluster);
    cluster.drop_network();
    // The first response makes the leader queue the snapshot again. The second one has a newer term
    // and arrives before the queued message is sent.
    let term = cluster.status(1).term.get();
    let answer = |term| eraftpb::Message {
        msg_type: MsgHeartbeatResponse,
        term,
        commit: 2,
        ..Default::default()
    };
    cluster.consensus(1).step(NodeId::new(3), Message(answer(term))).unwrap();
    let sent = |consensus: &Consensus| {
        consensus.raw_node.raft.msgs.iter().any(|message| message.msg_type == MsgSnapshot)
    };
    assert!(sent(cluster.consensus(1)));
    cluster.consensus(1).step(NodeId::new(3), Message(answer(term + 1))).unwrap();
    cluster.execute_effects(1);
    cluster.sync(1, usize::MAX);
    assert!(cluster.packets(MsgSnapshot, 3).is_empty());
}

/// R15
#[test]
fn only_the_documented_errors() {
    let entry = |index| Entry {
        index: Index::new(index),
        term: Term::new(index / 2),
        kind: crate::base::entry::EntryKind::Normal,
        data: Bytes::from(vec![0; 100]),
    };
    let conf = conf_of(&[1, 2], &[]);
    let metadata = metadata_at(5, 2, conf.clone());
    let mut log =
        LogView::new(metadata.clone(), HardState::default(), (6..=9).map(entry).collect());
    let get = |log: &LogView, low, high, max: Option<u64>| {
        let entries = log.entries(low, high, max, GetEntriesContext::empty(false));
        entries.map(|entries| entries.iter().map(|entry| entry.index).collect::<Vec<_>>())
    };
    assert_eq!(get(&log, 6, 10, None), Ok(vec![6, 7, 8, 9]));
    assert_eq!(get(&log, 6, 10, Some(300)), Ok(vec![6, 7]));
    assert_eq!(get(&log, 7, 10, Some(0)), Ok(vec![7]));
    assert_eq!(get(&log, 5, 7, None), Err(StorageError::Compacted.into()));
    assert_eq!(get(&log, 8, 11, None), Err(StorageError::Unavailable.into()));
    assert_eq!((log.term(5), log.term(9)), (Ok(2), Ok(4)));
    assert_eq!(log.term(4), Err(StorageError::Compacted.into()));
    assert_eq!(log.term(10), Err(StorageError::Unavailable.into()));
    // Entries of a later leader replace the end of the log. A gap is an error of this member.
    log.append(&[Entry { term: Term::new(7), ..entry(8) }]).unwrap();
    assert_eq!((log.last(), log.term(8)), (8, Ok(7)));
    assert!(log.append(&[entry(10)]).is_err());
    assert!(log.append(&[entry(5)]).is_err());
    log.compact(7);
    assert_eq!((log.first(), log.last(), log.term(7)), (8, 8, Ok(3)));
    log.compact(3);
    assert_eq!(log.first(), 8);
}

#[test]
fn a_newer_snapshot_is_requested_once() {
    let conf = conf_of(&[1, 2], &[]);
    let mut log = LogView::new(metadata_at(5, 2, conf.clone()), HardState::default(), Vec::new());
    let unavailable = || Err(StorageError::SnapshotTemporarilyUnavailable.into());
    for _ in 0..3 {
        assert_eq!(log.snapshot(0, 2), unavailable());
    }
    assert_eq!((log.take_snapshot_request(), log.take_snapshot_request()), (true, false));
    assert_eq!(log.snapshot(0, 2), unavailable());
    assert!(!log.take_snapshot_request());
    // A new request is made if the saved snapshot is too old, or if its configuration does not
    // include the follower.
    for (metadata, to) in
        [(metadata_at(4, 2, conf.clone()), 2), (metadata_at(5, 2, conf.clone()), 3)]
    {
        log.set_saved_snapshot(metadata);
        assert_eq!(log.snapshot(0, to), unavailable());
        assert_eq!((log.take_snapshot_request(), log.take_snapshot_request()), (true, false));
    }
    assert_eq!(log.snapshot(6, 2), unavailable());
    let snapshot = log.snapshot(5, 2).unwrap();
    assert_eq!(log::snapshot_from_raft(&snapshot), metadata_at(5, 2, conf));
    assert!(snapshot.data.is_empty());
}

#[test]
fn a_snapshot_beyond_the_delivered_entries_is_not_offered() {
    let mut cluster = cluster_with_lagging_follower();
    let metadata = cluster.nodes[&1].disk.metadata.clone();
    cluster
        .consensus(1)
        .snapshot_saved(SnapshotMetadata { index: Index::new(99), ..metadata.clone() });
    assert_eq!(
        cluster.consensus(1).raw_node.store().snapshot(0, 3),
        Ok(log::snapshot_to_raft(&metadata))
    );
}

/// Entries that a member lacks stay in memory, so that it needs no snapshot.
#[test]
fn a_leader_discards_the_entries_that_all_members_have() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[]), &[]);
    cluster.elect(1);
    let write = |cluster: &mut ConsensusCluster| {
        for _ in 0..150 {
            cluster.propose(1, &["entry"; 10]).unwrap();
            cluster.settle();
        }
    };
    let discard = |cluster: &mut ConsensusCluster, id| {
        let before = cluster.status(id).first_index.get();
        cluster.consensus(id).discard_replicated(Index::default(), 1 << 20);
        cluster.status(id).first_index.get() - before
    };
    write(&mut cluster);
    assert_eq!([1, 1, 2].map(|id| discard(&mut cluster, id)), [1_024, 0, 0]);
    cluster.isolate(3);
    write(&mut cluster);
    // The remaining entries that all members have do not fill a block, so they stay.
    assert_eq!(discard(&mut cluster, 1), 0);
    cluster.cut_links.clear();
    cluster.run(20);
    assert_eq!(cluster.nodes[&3].applied, cluster.committed_index());
    assert_eq!(cluster.nodes[&3].installs, 0, "member 3 caught up from the log");
    assert_eq!(discard(&mut cluster, 1), 1_024);
}

/// CFG-5
#[test]
fn leader_and_followers_discard_a_few_large_entries_too() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[]), &[]);
    cluster.elect(1);
    for _ in 0..10 {
        cluster.propose(1, &["entry"]).unwrap();
        cluster.settle();
    }
    let last = cluster.status(1).last_index.get();
    for (id, reported, kept) in [(1, 0, 1), (2, last, 1), (3, last - 5, 5)] {
        for _ in 0..10 {
            cluster.consensus(id).discard_replicated(Index::new(reported), 100);
        }
        let in_memory = last + 1 - cluster.status(id).first_index.get();
        assert_eq!(in_memory, kept, "member {id}");
    }
}
