//! Tables of members and of the resulting change. The minimum is three voters.

use super::*;
use crate::ids::Incarnation;
use crate::state_machine::Genesis;

const SETTINGS: AutopilotSettings = AutopilotSettings {
    evicts: true,
    promotion_delay: Duration::from_secs(10),
    remove_after: Duration::from_secs(300),
    invitation_ttl: Duration::from_secs(600),
};

/// Reads a member from words such as `joiner current=10`. Times are in seconds.
fn parse_member(id: NodeId, words: &str) -> (Member, (NodeId, MemberObservation)) {
    let incarnation = Some(Incarnation::new(1));
    let mut member = Member { id, incarnation, learner: true, ..Member::default() };
    let mut observed = MemberObservation { is_responding: true, ..MemberObservation::default() };
    for word in words.split(' ') {
        let (name, number) = word.split_once('=').unwrap_or((word, "0"));
        let number = number.parse().unwrap();
        let span = Some(Duration::from_secs(number));
        match name {
            "voter" => member.learner = false,
            "learner" => {}
            "joiner" => member.has_joined_itself = true,
            "manual" => member.stays_learner = true,
            "invited" => (member.incarnation, observed.invited_for) = (None, span),
            "replaces" => member.replaces = Some(NodeId::new(number)),
            "current" => observed.current_for = span,
            "silent" => (observed.is_responding, observed.absence) = (false, span),
            other => panic!("unknown word {other}"),
        }
    }
    (member, (id, observed))
}

/// Checks rows with the members from id 3 on, and the change. Members 1 and 2 are healthy voters.
fn check(configure: fn(&mut Autopilot<'_>), rows: &[(&str, &str)]) {
    for (others, expected) in rows {
        let all = (1..).zip(["voter"; 2].into_iter().chain(others.split(", ")));
        let (members, observations): (_, Vec<_>) =
            all.map(|(id, words)| parse_member(NodeId::new(id), words)).unzip();
        let genesis = Genesis { members, min_voters: 3, ..Genesis::default() };
        let mut autopilot = Autopilot {
            settings: SETTINGS,
            members: &Membership::from_genesis(&genesis),
            observations: observations.into_iter().collect(),
            awaits_other_cluster: false,
        };
        configure(&mut autopilot);
        let change = autopilot.next_change().map(|change| match change {
            MemberChange::Promote { id, evicts: None, .. } => format!("promote {id}"),
            MemberChange::Promote { id, evicts: Some(old), .. } => format!("swap {old} for {id}"),
            MemberChange::Remove { id } => format!("remove {id}"),
            MemberChange::Evict { id } => format!("evict {id}"),
            MemberChange::Expire { id, .. } => format!("expire {id}"),
            other => panic!("{other:?}"),
        });
        assert_eq!(change.unwrap_or_default(), *expected, "{others}");
    }
}

#[test]
fn a_current_learner_is_promoted_at_once_if_its_vote_is_needed() {
    let rows = [
        ("joiner", ""),
        ("joiner current=0", "promote 3"),
        ("joiner current=99 silent=1", ""),
        ("manual current=99", ""),
        ("voter, joiner current=9", ""),
        ("voter, joiner current=10", "promote 4"),
        ("voter silent=1, joiner replaces=3 current=0", "promote 4"),
        ("voter, learner replaces=3 current=0", ""),
        ("voter, voter replaces=3", "remove 3"),
    ];
    check(|_| (), &rows);
    check(|it| it.awaits_other_cluster = true, &[("joiner current=99", "")]);
}

#[test]
fn a_new_replica_displaces_the_voter_with_the_longest_silence() {
    let rows = [
        ("voter silent=9, joiner current=10", ""),
        ("voter silent=10, joiner current=10", "swap 3 for 4"),
        ("voter silent=20, voter silent=10, joiner current=10", "swap 3 for 5"),
        ("voter silent=10, learner current=10", "promote 4"),
        ("voter silent=10, joiner replaces=3, joiner current=10", "promote 5"),
    ];
    check(|_| (), &rows);
    check(|it| it.settings.evicts = false, &[("voter silent=10, joiner current=10", "promote 4")]);
}

#[test]
fn a_silent_member_leaves_only_if_the_cluster_can_spare_it() {
    let rows = [
        ("voter silent=999", ""),
        ("voter, voter silent=299", ""),
        ("voter, voter silent=300", "evict 4"),
        ("joiner silent=300", "evict 3"),
        ("manual silent=999", ""),
        ("invited=599 silent=599", ""),
        ("invited=600 silent=600", "expire 3"),
    ];
    check(|_| (), &rows);
    check(
        |it| it.settings.evicts = false,
        &[("joiner silent=999", ""), ("invited=600", "expire 3")],
    );
}
