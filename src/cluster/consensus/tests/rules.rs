//! Tests of the rules R1 to R12 (see `consensus/mod.rs`), with fixed orders of events.
//!
//! `invalid_messages.rs` tests R13, and `snapshots.rs` tests R9, R14 and R15.

use raft::eraftpb::MessageType::*;

use super::harness::*;
use super::*;
use crate::base::entry::EntryKind;
use crate::mvcc::tests::fixtures::decoded;

fn three_member_cluster() -> ConsensusCluster {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[]), &[]);
    cluster.elect(1);
    cluster.run_heartbeat(1);
    cluster
}

/// Delivers the packets of `kind` to `to`, and keeps all others. Returns their number.
fn deliver_all(cluster: &mut ConsensusCluster, kind: MessageType, to: u64) -> usize {
    let mut passed = 0;
    while let Some(at) =
        cluster.network.iter().position(|packet| packet.kind == kind && packet.to == to)
    {
        cluster.deliver(at, true);
        passed += 1;
    }
    passed
}

/// R1
#[test]
fn inputs_may_pile_up_before_one_drain() {
    let mut cluster = three_member_cluster();
    let consensus = cluster.consensus(1);
    let mut rounds = Vec::new();
    for i in 0..5 {
        consensus.propose(vec![Bytes::from(vec![i])]).unwrap();
        consensus.tick();
        rounds.push(consensus.start_read_round().unwrap());
    }
    // The harness must know the rounds. The minimum index 0 disables its check for stale reads.
    cluster.node(1).rounds.extend(rounds.into_iter().map(|round| (round, 0)));
    cluster.execute_effects(1);
    cluster.settle();
    assert_eq!(cluster.committed_index(), 2 + 5);
    assert_eq!(cluster.nodes[&1].reads.len(), 5);
}

/// R2
#[test]
fn response_in_an_empty_ready_waits_for_earlier_readies() {
    let mut cluster = three_member_cluster();
    cluster.propose(1, &["a"]).unwrap();
    let append = cluster.packets(MsgAppend, 2).remove(0);
    deliver_all(&mut cluster, MsgAppend, 2);
    deliver_all(&mut cluster, MsgAppend, 3);
    cluster.sync(1, 1);
    cluster.sync(3, 1);
    deliver_all(&mut cluster, MsgAppendResponse, 1);
    // Member 2 learns that entry 3 is committed while its own entry 3 is not durable.
    cluster.propose(1, &["b"]).unwrap();
    deliver_all(&mut cluster, MsgAppend, 2);
    assert_eq!(cluster.status(2).commit.get(), 3);
    assert_eq!(cluster.status(2).persisted.get(), 2);
    // Member 2 must not acknowledge a repeated append before its entry 3 is durable.
    cluster.receive(&append);
    assert_eq!(cluster.packets(MsgAppendResponse, 1).len(), 0);
    cluster.sync(2, 1);
    assert_eq!(cluster.packets(MsgAppendResponse, 1).len(), 1);
    assert_eq!(cluster.nodes[&2].applied, 3);
    cluster.sync(2, 1);
    assert_eq!(cluster.packets(MsgAppendResponse, 1).len(), 3);
}

/// R3
#[test]
fn the_crate_is_notified_before_messages_are_sent() {
    let mut cluster = three_member_cluster();
    cluster.propose(1, &["a"]).unwrap();
    deliver_all(&mut cluster, MsgAppend, 2);
    let ticket = cluster.nodes[&2].disk.pending_writes[0].ticket;
    let consensus = cluster.consensus(2);
    assert!(consensus.effects.is_empty());
    consensus.persisted(ticket);
    assert_eq!(consensus.raw_node.raft.raft_log.persisted, 3);
    assert!(matches!(consensus.effects.front(), Some(ConsensusEffect::Send { .. })));
    // A ticket that is reported twice or was never issued changes nothing.
    let held = consensus.effects.len();
    consensus.persisted(ticket);
    consensus.persisted(Ticket(0));
    assert_eq!(consensus.effects.len(), held);
}

/// R4
#[test]
fn a_sole_voter_sends_nothing_before_its_term_is_durable() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1], &[2]), &[]);
    while cluster.status(1).role != ConsensusRole::Leader {
        cluster.tick(1);
    }
    cluster.propose(1, &["lost"]).unwrap();
    for _ in 0..5 {
        cluster.tick(1);
    }
    assert!(cluster.network.is_empty(), "{:?}", cluster.network);
    // After the crash the same term may be reused, because no other member has seen it.
    let term = cluster.status(1).term;
    cluster.crash(1, 0);
    cluster.restart(1);
    while cluster.status(1).role != ConsensusRole::Leader {
        cluster.tick(1);
    }
    assert_eq!(cluster.status(1).term, term);
    cluster.propose(1, &["kept"]).unwrap();
    cluster.sync(1, 1);
    assert!(!cluster.packets(MsgAppend, 2).is_empty());
    cluster.settle();
    assert_eq!(cluster.nodes[&2].applied, 3);
    assert_eq!(cluster.committed_entries[&3].data, "kept");
}

/// R5
#[test]
fn lease_based_reads_are_disabled() {
    let config = raft_config(&init_from_disk(1, 1, &ConsensusDisk::default()));
    assert_eq!(config.read_only_option, raft::ReadOnlyOption::Safe);
    assert!(config.check_quorum && config.pre_vote && !config.batch_append);
    assert_eq!((config.min_election_tick, config.max_election_tick), (10, 20));
}

/// R6
#[test]
fn a_response_counts_only_for_a_round_that_has_begun_in_this_boot() {
    let mut cluster = three_member_cluster();
    let old_round = cluster.read(2).unwrap();
    cluster.deliver(0, true);
    let old_response = cluster.network.pop().unwrap();
    cluster.crash(2, 0);
    cluster.restart(2);
    cluster.run_heartbeat(1);

    let round = cluster.read(2).unwrap();
    assert!(round > old_round);
    cluster.receive(&old_response);
    let QuorumMessage::ReadResponse { durable, from_leader, .. } = decoded(old_response.bytes)
    else {
        panic!("the leader has not responded");
    };
    let early = QuorumMessage::ReadResponse { round: round + 1, durable, from_leader };
    cluster.consensus(2).step_quorum(NodeId::new(1), early);
    cluster.execute_effects(2);
    assert_eq!(cluster.nodes[&2].reads, []);
    cluster.settle();
    assert_eq!(cluster.nodes[&2].reads, [(round, 2)]);
}

/// R7
#[test]
fn a_leader_that_is_removed_steps_down_first() {
    for step in [ConfStep::Remove(NodeId::new(1)), ConfStep::Learner(NodeId::new(1))] {
        let mut cluster = three_member_cluster();
        assert_eq!(
            cluster.consensus(1).propose_conf_change(&[step]),
            Err(ProposeError::InvalidChange)
        );
        // Propose the removal without this check. The same happens if the member to be removed
        // becomes the leader after the proposal.
        propose_unchecked(&mut cluster, 1, &[step]).unwrap();
        cluster.settle();
        assert_eq!(cluster.status(1).role, ConsensusRole::Follower);
        assert!(!cluster.consensus(1).raw_node.raft.promotable());
        for _ in 0..60 {
            cluster.tick(1);
        }
        assert!(cluster.network.is_empty(), "{:?}", cluster.network);
        cluster.run(60);
        let leader = cluster.leader().unwrap();
        assert_ne!(leader, 1);
        cluster.propose(leader, &["on"]).unwrap();
        cluster.settle();
        assert_eq!(cluster.nodes[&leader].conf.voters, ids(&[2, 3]));
    }
}

/// R8
#[test]
fn a_joint_configuration_ends_by_itself() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[4]), &[]);
    cluster.elect(1);
    cluster.run_heartbeat(1);
    let change = [ConfStep::Remove(NodeId::new(3)), ConfStep::Voter(NodeId::new(4))];
    cluster.consensus(1).propose_conf_change(&change).unwrap();
    assert_eq!(cluster.consensus(1).propose_conf_change(&change), Err(ProposeError::ChangePending));
    cluster.execute_effects(1);
    // All other members finish their work before the leader's disk lets it apply the change.
    while !cluster.network.is_empty() {
        for id in 2..=4 {
            cluster.sync(id, usize::MAX);
        }
        cluster.deliver(0, true);
        for id in 2..=4 {
            cluster.sync(id, usize::MAX);
        }
    }
    assert_eq!((cluster.status(1).commit.get(), cluster.nodes[&1].applied), (3, 2));
    // No tick is needed: applying the change also sends the entry that ends the joint
    // configuration.
    cluster.settle();
    assert_eq!(cluster.joint_configurations(), 1);
    assert_eq!(cluster.nodes[&1].conf, conf_of(&[1, 2, 4], &[]));
    assert_eq!(cluster.nodes[&4].conf, conf_of(&[1, 2, 4], &[]));
}

/// R10
#[test]
fn undelivered_entries_are_not_compacted() {
    let mut cluster = three_member_cluster();
    cluster.propose(1, &["a"]).unwrap();
    cluster.settle();
    cluster.propose(1, &["b"]).unwrap();
    deliver_all(&mut cluster, MsgAppend, 2);
    deliver_all(&mut cluster, MsgAppend, 3);
    cluster.sync(2, 1);
    cluster.sync(3, 1);
    deliver_all(&mut cluster, MsgAppendResponse, 1);
    // Entry 4 is committed, but not durable on the leader, so it is not delivered.
    assert_eq!((cluster.status(1).commit.get(), cluster.nodes[&1].applied), (4, 3));
    cluster.consensus(1).compact(Index::new(u64::MAX));
    assert_eq!(cluster.status(1).first_index.get(), 4);
    cluster.settle();
    assert_eq!(cluster.nodes[&1].applied, 4);
    cluster.consensus(1).compact(Index::new(4));
    assert_eq!((cluster.status(1).first_index.get(), cluster.status(1).last_index.get()), (5, 4));
    // The term of the last removed entry is still known, so the next append matches.
    cluster.propose(1, &["c"]).unwrap();
    cluster.settle();
    assert!(cluster.nodes.values().all(|node| node.applied == 5));
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        index: Index::new(index),
        term: Term::new(term),
        kind: crate::base::entry::EntryKind::Normal,
        data: Bytes::from_static(b"x"),
    }
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState { term: Term::new(term), vote: NodeId::new(0), commit: Index::new(commit) }
}

/// R11
#[test]
fn the_commit_index_is_clamped_at_boot() {
    let disk = |commit| ConsensusDisk {
        hard_state: hard_state(3, commit),
        metadata: metadata_at(5, 2, conf_of(&[1, 2], &[])),
        entries: vec![entry(6, 2), entry(7, 3)],
        ..Default::default()
    };
    for (found, used) in [(0, 5), (5, 5), (6, 6), (7, 7), (9, 7), (u64::MAX, 7)] {
        let mut consensus = Consensus::new(init_from_disk(1, 1, &disk(found))).unwrap();
        assert_eq!(consensus.status().commit.get(), used);
        let mut out = VecDeque::new();
        consensus.drain(&mut out).unwrap();
        let handed: usize = out
            .iter()
            .map(|effect| {
                if let ConsensusEffect::Committed { entries } = effect { entries.len() } else { 0 }
            })
            .sum();
        assert_eq!(handed as u64, used - 5);
    }
}

/// R11: The log of a sole voter is a quorum, up to an entry that may add another voter.
#[test]
fn a_sole_voter_starts_with_its_whole_log() {
    let commit = |voters: &[u64], kind| {
        let disk = ConsensusDisk {
            hard_state: hard_state(3, 5),
            metadata: metadata_at(5, 2, conf_of(voters, &[])),
            entries: vec![entry(6, 2), Entry { kind, ..entry(7, 3) }, entry(8, 3)],
            ..Default::default()
        };
        Consensus::new(init_from_disk(1, 1, &disk)).unwrap().status().commit.get()
    };
    assert_eq!(commit(&[1], EntryKind::Normal), 8);
    assert_eq!(commit(&[1], EntryKind::ConfChange), 7);
    assert_eq!(commit(&[2], EntryKind::Normal), 5, "a learner");
    assert_eq!(commit(&[1, 2], EntryKind::Normal), 5);
}

/// R12
#[test]
fn an_invalid_start_state_is_rejected() {
    let good = ConsensusDisk {
        hard_state: hard_state(3, 5),
        metadata: metadata_at(5, 2, conf_of(&[1, 2], &[3])),
        entries: vec![entry(6, 2), entry(7, 3)],
        ..Default::default()
    };
    assert!(Consensus::new(init_from_disk(1, 1, &good)).is_ok());
    let assert_rejected = |why: &str, change: &dyn Fn(&mut ConsensusInit)| {
        let mut start = init_from_disk(1, 1, &good);
        change(&mut start);
        let error = Consensus::new(start).err().map_or_default(|error| error.to_string());
        assert!(error.contains(why), "{why}: {error}");
    };
    let empty_conf = ConfState::default;
    assert_rejected("must not be 0", &|start| start.id = NodeId::new(0));
    assert_rejected("timeout is too long", &|start| start.election_ticks = usize::MAX);
    assert_rejected("cannot start", &|start| start.heartbeat_ticks = 0);
    assert_rejected("cannot start", &|start| start.max_uncommitted_bytes = 1);
    assert_rejected("has no cluster configuration", &|start| start.metadata.conf = empty_conf());
    assert_rejected("index 1 and term 1", &|start| start.metadata.index = Index::new(0));
    assert_rejected("index 1 and term 1", &|start| start.metadata.term = Term::new(0));
    assert_rejected("configuration is invalid", &|start| {
        start.metadata.conf = conf_of(&[1, 2], &[2]);
    });
    assert_rejected("the state machine is at", &|start| start.applied = Index::new(6));
    assert_rejected("does not follow", &|start| start.entries[1].index = Index::new(8));
    assert_rejected("does not follow", &|start| start.entries[1].term = Term::new(1));
    assert_rejected("the recorded term", &|start| start.hard_state.term = Term::new(2));
}

/// R12
#[test]
fn a_new_member_never_campaigns_and_joins_by_snapshot() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[]), &[9]);
    for _ in 0..100 {
        cluster.tick(9);
    }
    assert!(cluster.network.is_empty());
    cluster.elect(1);
    let learner = [ConfStep::Learner(NodeId::new(9))];
    cluster.consensus(1).propose_conf_change(&learner).unwrap();
    cluster.execute_effects(1);
    cluster.settle();
    cluster.run_heartbeat(1);
    assert_eq!(cluster.nodes[&1].snapshot_requests, 1);
    cluster.snapshot(1, 10);
    cluster.run_heartbeat(1);
    cluster.run_heartbeat(1);
    assert_eq!(cluster.nodes[&9].installs, 1);
    cluster.run_heartbeat(1);
    let voter = [ConfStep::Voter(NodeId::new(9))];
    cluster.consensus(1).propose_conf_change(&voter).unwrap();
    cluster.execute_effects(1);
    cluster.settle();
    assert_eq!(cluster.nodes[&9].conf, conf_of(&[1, 2, 3, 9], &[]));
}

#[test]
fn responses_to_heartbeats_and_reads_do_not_wait_for_the_disk() {
    let mut cluster = three_member_cluster();
    cluster.propose(1, &["a"]).unwrap();
    deliver_all(&mut cluster, MsgAppend, 2);
    deliver_all(&mut cluster, MsgAppend, 3);
    cluster.tick(1);
    cluster.tick(1);
    deliver_all(&mut cluster, MsgHeartbeat, 2);
    assert_eq!(deliver_all(&mut cluster, MsgHeartbeatResponse, 1), 1);
    let round = cluster.read(1).unwrap();
    deliver_all(&mut cluster, QUORUM, 2);
    deliver_all(&mut cluster, QUORUM, 1);
    assert_eq!(cluster.nodes[&1].reads, [(round, 2)]);
    assert_eq!(cluster.nodes[&2].disk.pending_writes.len(), 1);
}

/// LIN-44: member 4 knows only the voters 1 and 2, which are no quorum of the current four.
#[test]
fn a_reader_with_an_old_list_asks_the_voters_that_the_leader_names() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2], &[3, 4, 5]), &[]);
    cluster.elect(1);
    cluster.isolate(4);
    for id in [3, 5] {
        cluster.consensus(1).propose_conf_change(&[ConfStep::Voter(NodeId::new(id))]).unwrap();
        cluster.execute_effects(1);
        cluster.settle();
    }
    cluster.cut_links.clear();
    let round = cluster.read(4).unwrap();
    cluster.settle();
    assert_eq!(cluster.nodes[&4].conf.voters, ids(&[1, 2]));
    assert_eq!(cluster.nodes[&4].reads, [(round, cluster.committed_index())]);
}

/// MEM-60: a distant voter of a busy cluster always has this many entries on their way.
#[test]
fn a_voter_that_keeps_up_takes_over_however_many_entries_are_in_flight() {
    let mut cluster = three_member_cluster();
    cluster.propose(1, &vec!["a"; 2_000]).unwrap();
    let error = cluster.consensus(1).transfer_leadership(NodeId::new(2)).unwrap_err();
    assert!(error.to_string().contains("2000 entries behind"), "{error}");
    cluster.consensus(1).transfer_to_current_voter(NodeId::new(2)).unwrap();
    cluster.execute_effects(1);
    cluster.settle();
    assert_eq!(cluster.leader(), Some(2));
}

/// R11: a torn write has kept the entries of a joint change, but not the commit index.
#[test]
fn a_restart_applies_all_but_the_last_change_in_its_log() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[4]), &[]);
    cluster.elect(1);
    let old_commit = cluster.status(2).commit;
    let swap = [ConfStep::Voter(NodeId::new(4)), ConfStep::Learner(NodeId::new(3))];
    cluster.consensus(1).propose_conf_change(&swap).unwrap();
    cluster.execute_effects(1);
    cluster.settle();
    cluster.crash(2, 0);
    cluster.node(2).disk.hard_state.commit = old_commit;
    cluster.restart(2);

    // With the old voters, a member 3 that has missed the change could elect member 2.
    assert_eq!(cluster.nodes[&2].conf.voters, ids(&[1, 2, 4]));
    assert_eq!(cluster.nodes[&2].conf.voters_outgoing, ids(&[1, 2, 3]));
}

/// LIN-44: a restart has forgotten the commit, and the crate has forgotten the synced entries.
#[test]
fn a_response_covers_an_acknowledged_write_while_a_snapshot_replaces_the_log() {
    let mut cluster = three_member_cluster();
    cluster.propose(1, &["a"]).unwrap();
    cluster.settle();
    let acknowledged = Index::new(cluster.nodes[&2].applied);
    cluster.crash(2, 0);
    cluster.restart(2);
    assert!(cluster.status(2).commit < acknowledged);

    let RoleInfo { term, .. } = cluster.consensus(2).role();
    let metadata = metadata_at(9, term.get(), conf_of(&[1, 2, 3], &[]));
    cluster.consensus(2).step(NodeId::new(1), Message::snapshot(term, &metadata)).unwrap();
    cluster.consensus(2).step_quorum(NodeId::new(3), QuorumMessage::ReadRequest { term, round: 1 });
    cluster.execute_effects(2);
    let response = decoded(cluster.packets(QUORUM, 3).remove(0).bytes);
    assert!(
        matches!(response, QuorumMessage::ReadResponse { durable, .. } if durable >= acknowledged),
        "{response:?}"
    );
}

/// Full appends fit into an envelope.
///
/// `Config::max_append_bytes` is half of the maximum message size, because the `raft` crate counts
/// fewer bytes per entry than the encoding uses. The smallest entry has 44 bytes, the header of a
/// command.
#[test]
fn appends_of_the_smallest_entries_fit_into_an_envelope() {
    let mut cluster = three_member_cluster();
    let message = 64 << 10;
    cluster.consensus(1).raw_node.raft.max_msg_size = message / 2;
    let batch = (0..4_000).map(|_| Bytes::from_static(&[7; 44])).collect();
    cluster.consensus(1).propose(batch).unwrap();
    cluster.execute_effects(1);
    let longest = cluster.network.iter().map(|packet| packet.bytes.len() as u64).max().unwrap();
    assert!(longest > message / 3, "the appends are too small for this test: {longest}");
    assert!(longest + 48 <= message, "an append does not fit into an envelope: {longest}");
}

#[test]
fn a_hundred_proposals_make_one_append_per_follower() {
    let mut cluster = three_member_cluster();
    cluster.consensus(1).raw_node.raft.max_msg_size = 1 << 20;
    let batch = (0..100).map(|i| Bytes::from(vec![i])).collect();
    cluster.consensus(1).propose(batch).unwrap();
    cluster.execute_effects(1);
    assert_eq!((cluster.nodes[&1].disk.pending_writes.len(), cluster.network.len()), (1, 2));
    for packet in &cluster.network {
        assert_eq!(Message::decode(packet.bytes.clone()).unwrap().0.entries.len(), 100);
    }
    cluster.settle();
    assert_eq!(cluster.committed_index(), 102);
}
