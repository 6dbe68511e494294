//! The changes that a cluster makes automatically: it opens, and replicas join, move and leave.

use super::*;
use crate::base::format::FormatRange;

impl TestLog {
    /// Lets a node join that proposes `id`, and has the incarnation `id`.
    fn join(&mut self, name: &str, id: u64, replaces: Option<NodeId>) -> ChangeResult {
        let proposed = (NodeId::new(id), Incarnation::new(id));
        self.change(joining(name, &format!("host:{id}"), replaces, proposed))
    }

    fn add_voter(&mut self, id: u64) -> NodeId {
        let id = self.join(&format!("n{id}"), id, None).unwrap();
        self.promote(id);
        id
    }

    fn set_voters(&mut self, count: usize) {
        self.change(MemberChange::SetVoters { count }).unwrap();
    }
}

/// BST-20.
#[test]
fn a_cluster_opens_with_a_majority_of_its_voters_and_never_closes() {
    for (target_voters, majority) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)] {
        let mut log = TestLog::with_voters(1, target_voters);
        for id in 2..=majority {
            let id = log.join(&format!("n{id}"), id, None).unwrap();
            assert!(!log.members().is_open(), "a learner does not count");
            assert!(!log.restored().members().is_open());
            log.promote(id);
        }
        assert!(log.members().is_open(), "{majority} of {target_voters}");
        for id in (2..=majority).map(NodeId::new) {
            log.change(MemberChange::Remove { id }).unwrap();
        }
        log.set_voters(32);
        assert!(log.members().is_open() && log.restored().members().is_open());
    }
}

#[test]
fn the_list_of_a_member_without_a_state_is_not_open() {
    let members = Membership::from_genesis(&Genesis::default());
    assert_eq!(members, Membership::default());
    assert!(!members.is_open());
}

/// MEM-42.
#[test]
fn a_new_number_of_voters_is_a_change_and_can_open_the_cluster() {
    let mut log = TestLog::with_voters(1, 3);
    let version = log.members().version();
    log.set_voters(3);
    assert_eq!(log.members().version(), version);
    log.set_voters(2);
    assert!(log.members().version() > version && !log.members().is_open());
    assert_eq!(log.restored().members().target_voters(), 2);
    log.set_voters(1);
    assert!(log.members().is_open());
}

/// MEM-40.
#[test]
fn an_eviction_removes_no_voter() {
    let mut log = TestLog::new();
    let four = log.add_voter(4);
    let learner = log.join("n5", 5, None).unwrap();
    for id in [four, THREE, learner] {
        assert_eq!(log.change(MemberChange::Evict { id }), Ok(id));
    }
    assert_eq!(
        log.members().iter().map(|member| member.id).collect::<Vec<_>>(),
        [ONE, TWO, THREE, four]
    );
}

/// MEM-45.
#[test]
fn a_move_of_votes_has_no_effect_after_the_list_has_changed() {
    let mut log = TestLog::new();
    let old = log.members().version();
    log.set_voters(2);
    for (version, is_moved) in [(old, false), (log.members().version(), true)] {
        let demoted = vec![THREE];
        log.change(MemberChange::MoveVotes { version, promoted: Vec::new(), demoted }).unwrap();
        assert_eq!(log.members().get(THREE).unwrap().is_standby, is_moved);
    }
}

/// MEM-45.
#[test]
fn only_a_new_boot_ends_the_close_of_a_member() {
    let mut members = TestLog::new().members().clone();
    for (count, is_closing, expected) in [(1, true, true), (1, false, true), (2, false, false)] {
        let incarnation = Incarnation::new(1);
        let boot = BootId { count, ..BootId::new(1) };
        let origin = Origin { node: ONE, incarnation, boot, sequence: 1, watermark: 1 };
        let stop_stage = if is_closing { StopStage::Closing } else { StopStage::Running };
        let candidacy = Candidacy { stop_stage, ..Candidacy::default() };
        let announcement = Announcement { candidacy, ..Announcement::default() };
        members.announce(&origin, announcement, Index::new(9));
        assert_eq!(members.is_willing(ONE), !expected);
    }
}

/// MEM-41.
#[test]
fn a_member_can_leave_below_the_number_of_voters_unless_it_is_the_last_voter() {
    let mut log = TestLog::new();
    for id in [THREE, TWO] {
        assert_eq!(log.change(MemberChange::Leave { id }), Ok(id));
    }
    assert_eq!((log.members().len(), log.members().target_voters()), (1, 3));
    let last = log.change(MemberChange::Leave { id: ONE });
    assert_eq!(last, Err(MemberRejection::LastVoter("n1".into())));
}

/// MEM-8, MEM-40, MEM-41.
#[test]
fn a_replica_may_return_unless_an_operator_has_removed_its_member() {
    let mut log = TestLog::new();
    let [left, removed] = [5, 6].map(|id| log.add_voter(id));
    let evicted = log.join("n4", 4, None).unwrap();
    log.change(MemberChange::Evict { id: evicted }).unwrap();
    log.change(MemberChange::Leave { id: left }).unwrap();
    log.change(MemberChange::Remove { id: removed }).unwrap();
    let may_return = |log: &TestLog| {
        [evicted, left, removed, ONE].map(|id| log.restored().members().may_return(id))
    };
    assert_eq!(may_return(&log), [true, true, false, false]);
    log.change(MemberChange::Remove { id: evicted }).unwrap();
    assert_eq!(may_return(&log), [false, true, false, false]);
}

/// MEM-38.
#[test]
fn a_replaced_replica_may_return_only_if_its_successor_has_joined_by_itself() {
    let mut log = TestLog::new();
    assert_eq!(
        log.join("n3", 4, None),
        Err(MemberRejection::NameInUse { id: THREE, name: "n3".into() })
    );
    let joined = log.join("n3", 4, Some(THREE)).unwrap();
    assert!(!log.members().get(THREE).unwrap().learner, "it votes until its successor does");
    log.promote(joined);
    let invited = log.invite("n2", "host:2", Some(TWO)).unwrap();
    log.promote(invited);
    assert!(log.members().is_removed(TWO) && log.members().is_removed(THREE));
    assert_eq!([TWO, THREE].map(|id| log.members().may_return(id)), [false, true]);
}

/// MEM-8, MEM-37.
#[test]
fn a_joining_node_keeps_its_id_unless_a_member_has_ever_had_it() {
    let mut log = TestLog::new();
    assert_eq!(log.add_voter(u64::MAX), NodeId::new(u64::MAX));
    log.change(MemberChange::Remove { id: THREE }).unwrap();
    for (proposed, expected) in [(2, 4), (3, 5), (u64::MAX, 6)] {
        let name = format!("m{expected}");
        let incarnation = Incarnation::new(expected);
        let request = joining(&name, &name, None, (NodeId::new(proposed), incarnation));
        let id = NodeId::new(expected);
        for _ in 0..2 {
            assert_eq!(log.change(request.clone()), Ok(id), "a repetition adds no member");
            assert_eq!(log.members().get(id).unwrap().incarnation, Some(incarnation));
            log.promote(id);
        }
    }
}

/// MEM-6, MEM-39.
#[test]
fn a_running_node_can_take_a_recorded_address_but_a_request_cannot() {
    let mut log = TestLog::new();
    let announce = Command::Announce(Box::new(Announcement {
        formats: FormatRange::SUPPORTED,
        address: Some("host:2".into()),
        version: "1".into(),
        ..Announcement::default()
    }));
    assert_eq!(log.propose(&announce).response, CommandResponse::Announced);
    log.change(joining("d", "host:2", None, (NodeId::new(4), Incarnation::new(4)))).unwrap();
    let addresses: Vec<_> = log.members().iter().map(|member| member.address.as_str()).collect();
    assert_eq!(addresses, ["host:2", "host:2", "host:3", "host:2"]);
    let moved = MemberChange::Move { id: THREE, address: "host:2".into() };
    for change in [invite("e", "host:2", None), moved] {
        assert!(matches!(log.change(change), Err(MemberRejection::AddressInUse { .. })));
    }
}
