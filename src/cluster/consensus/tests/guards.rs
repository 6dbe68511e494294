//! Tests of rejected calls, and of conditions under which no election starts.

use super::harness::*;
use super::*;

#[test]
fn a_lone_voter_waits_for_its_disk_before_it_campaigns() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1], &[2]), &[]);
    cluster.elect(1);
    cluster.propose(1, &["a"]).unwrap();
    assert_eq!(cluster.nodes[&1].disk.pending_writes.len(), 1);
    // A message of a later term makes member 1 a follower, before the end of its log is durable.
    let term = cluster.status(1).term.get() + 1;
    let message =
        eraftpb::Message { msg_type: MessageType::MsgHeartbeat, term, ..Default::default() };
    cluster.consensus(1).step(NodeId::new(2), Message(message)).unwrap();
    cluster.execute_effects(1);
    for _ in 0..50 {
        cluster.tick(1);
    }
    assert_eq!(cluster.status(1).role, ConsensusRole::Follower);
    cluster.elect_with_disk(1);
}

#[test]
fn an_overdue_disk_stops_elections_and_proposals() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[]), &[]);
    cluster.elect(1);
    cluster.consensus(1).set_disk_overdue(true);
    assert_eq!(cluster.propose(1, &["a"]), Err(ProposeError::Stalled));
    // Member 1 is still the leader and sends heartbeats.
    cluster.drop_network();
    cluster.tick(1);
    cluster.tick(1);
    assert!(!cluster.network.is_empty());
    cluster.consensus(1).set_disk_overdue(false);
    cluster.propose(1, &["a"]).unwrap();
    cluster.consensus(2).set_disk_overdue(true);
    for _ in 0..100 {
        cluster.tick(2);
    }
    assert_eq!(cluster.status(2).role, ConsensusRole::Follower);
    cluster.consensus(2).set_disk_overdue(false);
    for _ in 0..100 {
        cluster.tick(2);
    }
    assert_eq!(cluster.status(2).role, ConsensusRole::PreCandidate);
}

#[test]
fn too_many_uncommitted_bytes_are_refused_whole() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[]), &[]);
    cluster.elect(1);
    let big = "x".repeat(1 << 15);
    cluster.propose(1, &[&big]).unwrap();
    let last = cluster.status(1).last_index;
    assert_eq!(cluster.propose(1, &["small", &big]), Err(ProposeError::Full));
    assert_eq!(cluster.status(1).last_index, last);
    assert_eq!(cluster.propose(1, &[]), Ok(()));
    cluster.settle();
    cluster.propose(1, &["small", &big]).unwrap();
    cluster.settle();
    assert_eq!(cluster.nodes[&3].applied, last.get() + 2);
}

#[test]
fn leadership_is_transferred_only_to_a_caught_up_voter() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[4]), &[]);
    cluster.elect(1);
    cluster.run_heartbeat(1);
    let refused = |cluster: &mut ConsensusCluster, id: u64, to: u64| {
        cluster.consensus(id).transfer_leadership(NodeId::new(to)).unwrap_err().to_string()
    };
    assert!(refused(&mut cluster, 2, 1).contains("is not the Raft leader"));
    assert!(refused(&mut cluster, 1, 4).contains("not a voter"));
    assert!(refused(&mut cluster, 1, 8).contains("not a voter"));
    cluster.consensus(1).transfer_leadership(NodeId::new(1)).unwrap();
    assert_eq!(cluster.consensus(1).raw_node.raft.lead_transferee, None);
    cluster.propose(1, &["a"]).unwrap();
    cluster.consensus(1).transfer_leadership(NodeId::new(2)).unwrap();
    cluster.execute_effects(1);
    assert_eq!(cluster.consensus(1).raw_node.raft.lead_transferee, Some(2));
    assert_eq!(cluster.propose(1, &["b"]), Err(ProposeError::Transferring));
    cluster.settle();
    assert_eq!(cluster.leader(), Some(2));
    assert_eq!(cluster.nodes[&3].applied, 4);
}

#[test]
fn harmful_conf_changes_are_rejected() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2], &[3]), &[]);
    let [one, two, three] = [1, 2, 3].map(NodeId::new);
    let promote = [ConfStep::Voter(three)];
    assert_eq!(cluster.consensus(1).propose_conf_change(&promote), Err(ProposeError::NotLeader));
    cluster.elect(1);
    let leader = cluster.consensus(1);
    let remove_all = [ConfStep::Remove(one), ConfStep::Remove(two)];
    for invalid in [&[ConfStep::Remove(one)][..], &remove_all, &[]] {
        assert_eq!(leader.propose_conf_change(invalid), Err(ProposeError::InvalidChange));
    }
    leader.propose_conf_change(&promote).unwrap();
    cluster.execute_effects(1);
    cluster.settle();
    assert_eq!(cluster.nodes[&3].conf, conf_of(&[1, 2, 3], &[]));
}

#[test]
fn an_invalid_committed_conf_change_has_no_effect() {
    let mut cluster = ConsensusCluster::new(5, &conf_of(&[1, 2, 3], &[]), &[]);
    cluster.elect(1);
    // Remove every voter. The `raft` crate accepts the proposal, but cannot apply the change.
    let steps = [1, 2, 3].map(|id| ConfStep::Remove(NodeId::new(id)));
    propose_unchecked(&mut cluster, 1, &steps).unwrap();
    cluster.settle();
    assert!(
        cluster
            .nodes
            .values()
            .all(|node| node.applied == 3 && node.conf == conf_of(&[1, 2, 3], &[]))
    );
    cluster.consensus(1).propose_conf_change(&[ConfStep::Remove(NodeId::new(3))]).unwrap();
}

#[test]
fn a_conf_change_that_the_crate_has_encoded_is_decoded() {
    let steps = [
        ConfStep::Voter(NodeId::new(1)),
        ConfStep::Remove(NodeId::new(300)),
        ConfStep::Learner(NodeId::new(u64::MAX)),
    ];
    assert_eq!(conf::decode_change(encode_change(&steps)), Ok(conf::change_to_raft(&steps)));
    assert_eq!(conf::decode_change(Bytes::new()), Ok(eraftpb::ConfChangeV2::default()));
    for bad in [&[0x08, 1][..], &[0x12, 0], &[0x12, 2, 0x10, 0], &[0x22, 0], &[0x1a, 9], &[0x80]] {
        assert!(conf::decode_change(Bytes::copy_from_slice(bad)).is_err(), "{bad:?}");
    }
}
