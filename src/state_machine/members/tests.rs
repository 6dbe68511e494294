//! Unit tests of the members and their changes, with a leader that carries out every request.

mod autopilot;

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::base::entry::{ConfStep, Entry, EntryKind};
use crate::base::format::FormatRange;
use crate::state_machine::tests::genesis;
use crate::state_machine::{
    AppliedEntry, Command, CommandResponse, Origin, StateMachine, set_origin,
};
use crate::testing::effort::proptest_cases;
use crate::testing::reload::reload;

type ChangeResult = Result<NodeId, MemberRejection>;

const ONE: NodeId = NodeId::new(1);
const TWO: NodeId = NodeId::new(2);
const THREE: NodeId = NodeId::new(3);

/// A cluster, by default of the voters 1, 2 and 3.
struct TestLog {
    machine: StateMachine,
    sequence: u64,
}

impl TestLog {
    fn new() -> Self {
        Self::with_voters(3, 3)
    }

    /// Returns a cluster of the first `count` of the three members.
    fn with_voters(count: usize, target_voters: usize) -> Self {
        let mut genesis = Genesis { target_voters, ..genesis() };
        genesis.members.truncate(count);
        genesis.metadata.conf.voters.truncate(count);
        for member in &mut genesis.members {
            member.incarnation = Some(Incarnation::new(member.id.get()));
        }
        Self { machine: StateMachine::new(genesis), sequence: 0 }
    }

    fn members(&self) -> &Membership {
        self.machine.members()
    }

    fn entry(&self, kind: EntryKind, data: Bytes) -> Entry {
        let (index, term) = self.machine.applied();
        Entry { index: index.next(), term, kind, data }
    }

    /// Applies a new proposal of the first voter.
    fn propose(&mut self, command: &Command) -> AppliedEntry {
        self.sequence += 1;
        let node = self.machine.conf().voters[0];
        let incarnation = self.members().get(node).unwrap().incarnation.unwrap_or_default();
        let boot = BootId::new(1);
        let sequence = self.sequence;
        self.apply(&Origin { node, incarnation, boot, sequence, watermark: 1 }, command)
    }

    fn apply(&mut self, origin: &Origin, command: &Command) -> AppliedEntry {
        let mut data = command.encode();
        set_origin(&mut data, origin);
        self.machine.apply(&self.entry(EntryKind::Normal, data.freeze())).unwrap()
    }

    fn request(&mut self, change: MemberChange) -> AppliedEntry {
        self.propose(&Command::ChangeMembers(Box::new(change)))
    }

    /// Applies the configuration that the pending change needs.
    fn configure(&mut self) {
        let pending = self.members().pending().unwrap();
        let mut conf = self.machine.conf().clone();
        conf.voters = pending.voters(&conf);
        for step in &pending.steps {
            let (ConfStep::Voter(id) | ConfStep::Learner(id) | ConfStep::Remove(id)) = *step;
            conf.learners.retain(|learner| *learner != id);
            if matches!(step, ConfStep::Learner(_)) {
                conf.learners.push(id);
            }
        }
        if !pending.steps.is_empty() {
            self.machine
                .apply_conf(&self.entry(EntryKind::ConfChange, Bytes::new()), conf)
                .unwrap();
        }
    }

    fn finish(&mut self, refusal: Option<MemberRejection>) -> AppliedEntry {
        let requested_at = self.members().pending().unwrap().requested_at;
        let refusal = refusal.map(Box::new);
        let secret = requested_at.get();
        self.propose(&Command::FinishChange { requested_at, refusal, secret })
    }

    fn change(&mut self, change: MemberChange) -> ChangeResult {
        let mut response = self.request(change).response;
        if response == CommandResponse::Unfinished {
            let pending = self.members().pending().unwrap();
            let is_absent = self
                .members()
                .get(pending.member)
                .is_some_and(|member| member.incarnation.is_none());
            let refusal = (is_absent && matches!(pending.change, MemberChange::Promote { .. }))
                .then_some(MemberRejection::TimedOut);
            if refusal.is_none() {
                self.configure();
            }
            response = self.finish(refusal).response;
        }
        match response {
            CommandResponse::MemberChanged(id) => Ok(id),
            CommandResponse::Rejected(Rejection::Members(rejection)) => Err(*rejection),
            other => panic!("{other:?}"),
        }
    }

    fn invite(&mut self, name: &str, address: &str, replaces: Option<NodeId>) -> ChangeResult {
        self.change(invite(name, address, replaces))
    }

    fn promote(&mut self, id: NodeId) {
        self.change(MemberChange::Bind {
            id,
            incarnation: Incarnation::new(id.get()),
            name: String::new(),
        })
        .unwrap();
        self.change(MemberChange::Promote { id }).unwrap();
    }

    fn restored(&self) -> StateMachine {
        let snapshot = self.machine.snapshot();
        reload(&snapshot).unwrap()
    }
}

fn invite(name: &str, address: &str, replaces: Option<NodeId>) -> MemberChange {
    let name = name.to_owned();
    let address = address.to_owned();
    MemberChange::Invite(InviteCommand { name, address, replaces, ..InviteCommand::default() })
}

/// Returns the request for a searching node, which proposes an id and an incarnation.
fn joining(
    name: &str,
    address: &str,
    replaces: Option<NodeId>,
    proposed: (NodeId, Incarnation),
) -> MemberChange {
    let name = name.to_owned();
    let address = address.to_owned();
    let joining = Some(proposed);
    MemberChange::Invite(InviteCommand { name, address, replaces, stays_learner: false, joining })
}

#[test]
fn an_incarnation_is_bound_once() {
    let mut members = Membership::new(genesis().members);
    let first = Incarnation::new(10);
    let other = Incarnation::new(11);
    assert_eq!(members.bind(ONE, first), Ok(()));
    assert_eq!(members.bind(ONE, first), Ok(()), "binding again changes nothing");
    let rejected = Rejection::IncarnationMismatch { node: ONE, bound: first };
    assert_eq!(members.bind(ONE, other), Err(rejected));
    assert_eq!(members.get(ONE).unwrap().incarnation, Some(first));
    let nine = NodeId::new(9);
    assert_eq!(members.bind(nine, first), Err(Rejection::NotMember(nine)));
}

/// MEM-1, MEM-5, MEM-8.
#[test]
fn a_removed_member_stays_listed_until_its_change_is_finished() {
    let mut log = TestLog::new();
    let origin = log.request(MemberChange::Remove { id: ONE }).origin.unwrap();
    log.configure();
    assert!(log.members().get(ONE).unwrap().learner && !log.members().is_removed(ONE));
    let finished = log.finish(None);
    assert_eq!(finished.origin, Some(origin));
    assert_eq!(finished.response, CommandResponse::MemberChanged(ONE));
    assert_eq!(log.members().iter().map(|member| member.id).collect::<Vec<_>>(), [TWO, THREE]);
    assert!(log.restored().members().is_removed(ONE));
    let late = log.apply(&origin, &Command::Compact { revision: crate::Revision::new(1) });
    assert_eq!(late.response, CommandResponse::Rejected(Rejection::NotMember(ONE)));
}

/// MEM-10.
#[test]
fn a_request_waits_for_the_pending_one_and_is_applied_once() {
    let mut log = TestLog::new();
    let demote = Command::ChangeMembers(Box::new(MemberChange::Demote { id: THREE }));
    let origin = log.propose(&demote).origin.unwrap();
    assert_eq!(log.apply(&origin, &demote).response, CommandResponse::Postponed);
    assert_eq!(log.request(MemberChange::Remove { id: TWO }).response, CommandResponse::Postponed);
    log.configure();
    log.finish(None);
    log.change(MemberChange::Promote { id: THREE }).unwrap();
    assert_eq!(log.apply(&origin, &demote).response, CommandResponse::MemberChanged(THREE));
    assert!(!log.members().get(THREE).unwrap().learner, "the copy has changed nothing");
}

/// MEM-35.
#[test]
fn each_removal_adds_a_secret_and_only_the_newest_are_kept() {
    let mut log = TestLog::new();
    let mut secrets = vec![genesis().secret];
    for _ in 0..crate::base::members::MAX_SECRETS {
        let id = log.invite("d", "d:1", None).unwrap();
        assert_eq!(log.members().view().secrets.last(), secrets.last());
        log.change(MemberChange::Remove { id }).unwrap();
        secrets.extend(log.members().view().secrets.last());
    }
    assert!(secrets.is_sorted_by(|a, b| a < b));
    assert_eq!(log.members().view().secrets, secrets[1..]);
}

#[test]
fn a_refused_change_leaves_no_trace() {
    let mut log = TestLog::new();
    let before = log.members().clone();
    let moved = MemberChange::Move { id: TWO, address: "new".into() };
    for change in [invite("d", "d:1", None), MemberChange::Remove { id: TWO }, moved] {
        log.request(change);
        let response = log.finish(Some(MemberRejection::TimedOut)).response;
        assert_eq!(response, MemberRejection::TimedOut.into());
        assert_eq!(*log.members(), before);
    }
}

#[test]
fn an_invitation_is_repeated_until_it_is_used_and_expires_only_if_it_is_the_newest() {
    let mut log = TestLog::new();
    let id = log.invite("d", "d:1", None).unwrap();
    let invited_at = log.members().get(id).unwrap().invited_at;
    assert_eq!(log.invite("d", "d:1", None), Ok(id));
    log.change(MemberChange::Expire { id, invited_at }).unwrap();
    let invited_at = log.members().get(id).unwrap().invited_at;
    for incarnation in [5, 6].map(Incarnation::new) {
        log.change(MemberChange::Bind { id, incarnation, name: String::new() }).unwrap();
    }
    log.change(MemberChange::Expire { id, invited_at }).unwrap();
    assert_eq!(log.members().get(id).unwrap().incarnation, Some(Incarnation::new(5)));
    assert_eq!(
        log.invite("d", "d:1", None),
        Err(MemberRejection::NameInUse { id, name: "d".into() })
    );
}

/// MEM-20.
#[test]
fn few_members_join_at_once_but_a_replacement_always_can() {
    let mut log = TestLog::new();
    let first = log.invite("d", "d:1", None).unwrap();
    log.invite("e", "e:1", None).unwrap();
    assert!(matches!(log.invite("f", "f:1", None), Err(MemberRejection::TooManyJoining(_))));
    log.invite("f", "f:1", Some(THREE)).unwrap();
    log.promote(first);
    for number in log.members().len()..crate::base::members::MAX_MEMBERS {
        let id = log.invite(&format!("m{number}"), &format!("m:{number}"), None).unwrap();
        log.promote(id);
    }
    assert_eq!(log.invite("g", "g:1", None), Err(MemberRejection::TooManyMembers(32)));
    log.invite("g", "g:1", Some(TWO)).unwrap();
}

#[test]
fn a_later_replacement_withdraws_the_earlier_one() {
    let mut log = TestLog::new();
    let first = log.invite("n3", "host:3", Some(THREE)).unwrap();
    let second = log.invite("n3", "other", Some(THREE)).unwrap();
    let third = log.invite("n3", "host:3", Some(second)).unwrap();
    assert!(log.members().is_removed(first) && log.members().is_removed(second));
    log.promote(third);
    assert!(log.members().is_removed(THREE));
    assert_eq!(
        log.members().get(third).map(|member| (member.learner, member.replaces)),
        Some((false, None))
    );
}

#[test]
fn a_repeated_replacement_returns_the_same_member_at_every_stage() {
    let mut log = TestLog::new();
    let learner = log.invite("d", "d:1", None).unwrap();
    for (old, name, address) in [(THREE, "n3", "host:3"), (learner, "d", "d:1")] {
        let id = log.invite(name, address, Some(old)).unwrap();
        assert_ne!(id, old);
        assert_eq!(log.invite(name, address, Some(old)), Ok(id));
        log.change(MemberChange::Bind {
            id,
            incarnation: Incarnation::new(id.get()),
            name: String::new(),
        })
        .unwrap();
        assert_eq!(log.invite(name, address, Some(old)), Ok(id), "after its start");
        log.promote(id);
        assert_eq!(log.invite(name, address, Some(old)), Ok(id), "after its promotion");
    }
}

#[test]
fn a_replacement_announces_its_address_while_the_replaced_learner_is_leaving() {
    let mut log = TestLog::new();
    let old = log.invite("d", "d:1", None).unwrap();
    log.request(invite("d", "d:1", Some(old)));
    log.configure();
    let node = log.members().pending().unwrap().member;
    let incarnation = Incarnation::new(8);
    let boot = BootId::new(1);
    let origin = Origin { node, incarnation, boot, sequence: 1, watermark: 1 };
    let announce = Command::Announce(Box::new(Announcement {
        formats: FormatRange::SUPPORTED,
        address: Some("d:1".into()),
        version: "1".into(),
        ..Announcement::default()
    }));
    assert_eq!(log.apply(&origin, &announce).response, CommandResponse::Announced);
}

#[test]
fn the_leader_does_not_promote_a_learner_that_was_demoted_meanwhile() {
    let mut log = TestLog::new();
    let id = THREE;
    let incarnation = Incarnation::new(3);
    let boot = BootId::new(1);
    let origin = Origin { node: id, incarnation, boot, sequence: 1, watermark: 1 };
    log.apply(&origin, &Command::Announce(Box::default()));
    log.change(MemberChange::Demote { id }).unwrap();
    let version = log.members().version();
    let demoted = Vec::new();
    log.change(MemberChange::MoveVotes { version, promoted: vec![id], demoted }).unwrap();
    assert!(log.members().get(id).unwrap().learner);
}

#[test]
fn a_plain_restart_is_no_change() {
    let mut log = TestLog::new();
    let announce = |address: &str| {
        Command::Announce(Box::new(Announcement {
            formats: FormatRange::SUPPORTED,
            address: Some(address.into()),
            version: "1".into(),
            ..Announcement::default()
        }))
    };
    log.propose(&announce("host:1"));
    let version = log.members().version();
    assert_eq!(log.propose(&announce("host:1")).response, CommandResponse::Announced);
    assert_eq!(log.members().version(), version);
}

/// Returns a request for one of the members, or for a removed one.
fn any_change(members: &Membership, (kind, pick, text): (u8, usize, u8)) -> MemberChange {
    let ids: Vec<_> = members
        .iter()
        .map(|member| member.id)
        .chain(members.removed.keys().last().copied())
        .collect();
    let id = ids[pick % ids.len()];
    let name = format!("n{}", text % 5);
    let address = format!("host:{}", text / 5);
    match kind {
        0 => invite(&name, &address, None),
        1 | 2 => invite(&name, &address, Some(id)),
        3 => {
            MemberChange::Bind { id, incarnation: Incarnation::new(id.get()), name: String::new() }
        }
        4 if text % 2 == 0 => MemberChange::MarkStandby { id },
        4 => MemberChange::MoveVotes {
            version: members.version(),
            promoted: Vec::new(),
            demoted: vec![id],
        },
        5 => MemberChange::Promote { id },
        6 => MemberChange::Demote { id },
        7 => MemberChange::Remove { id },
        8 => MemberChange::Move { id, address },
        9 => MemberChange::Evict { id },
        10 => MemberChange::Leave { id },
        11 => MemberChange::SetVoters { count: usize::from(text % 5) + 1 },
        14 => {
            let old = members.get(id).map_or_default(|member| member.address.clone());
            MemberChange::SwapAddress { id, old, new: address }
        }
        _ => {
            let namesake = members.iter().filter(|member| member.name == name).last();
            let replaces = namesake.map(|member| member.id);
            joining(&name, &address, replaces, (id, Incarnation::new(pick as u64 + 100)))
        }
    }
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// The invariants of the module. MEM-6, MEM-8, MEM-9, MEM-40.
    #[test]
    fn any_requests_keep_the_invariants(
        requests in prop::collection::vec((0..15_u8, 0..40_usize, 0..25_u8), 0..40),
    ) {
        let mut log = TestLog::new();
        let mut left = BTreeSet::new();
        for request in requests {
            let before = log.members().clone();
            let change = any_change(&before, request);
            let is_rejected = log.change(change.clone()).is_err();
            let after = log.members();
            prop_assert!(!is_rejected || *after == before, "{change:?}");
            prop_assert!(after.view() == before.view() || after.version() > before.version());
            prop_assert!(!log.machine.conf().voters.is_empty() && after.is_open());
            if matches!(change, MemberChange::Evict { .. }) {
                prop_assert_eq!(after.voter_count(), before.voter_count());
            }
            let earlier_ids = before.iter().map(|member| member.id);
            left.extend(earlier_ids.filter(|id| after.get(*id).is_none()));
            prop_assert!(left.iter().all(|id| after.is_removed(*id) && after.get(*id).is_none()));
            for (a, b) in after.iter().flat_map(|a| after.iter().map(move |b| (a, b))) {
                let is_pair = a.id == b.id || a.replaces == Some(b.id) || b.replaces == Some(a.id);
                let may_share = a.has_joined_itself || b.has_joined_itself;
                let is_distinct = a.name != b.name && (may_share || a.address != b.address);
                prop_assert!(is_pair || is_distinct, "{a:?} {b:?}");
            }
            let restored = log.restored();
            prop_assert_eq!(restored.members(), after);
        }
    }
}
