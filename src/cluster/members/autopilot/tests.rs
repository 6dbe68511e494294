//! Tables of members and of the resulting change. The ids count from 1, and member 1 leads.

use super::*;
use crate::base::format::FormatRange;
use crate::base::ids::{Incarnation, Index};
use crate::state_machine::Genesis;

const SETTINGS: AutopilotSettings = AutopilotSettings {
    is_enabled: true,
    election: Duration::from_secs(1),
    promotion_delay: Duration::from_secs(10),
    remove_after: Duration::from_secs(300),
    invitation_ttl: Duration::from_secs(600),
};

/// Reads a member from words such as `joiner current=10`. Times are in seconds.
///
/// `V` is a voter, and `S` a standby that has just caught up.
fn parse_member(id: NodeId, words: &str) -> (Member, (NodeId, MemberObservation)) {
    let incarnation = Some(Incarnation::new(1));
    let formats = Some(FormatRange::SUPPORTED);
    let mut member = Member { id, incarnation, formats, learner: true, ..Member::default() };
    let silence = Some(Duration::ZERO);
    let mut observed = MemberObservation { silence, ..MemberObservation::default() };
    for word in words.split(' ') {
        let (name, number) = word.split_once('=').unwrap_or((word, "0"));
        let number = number.parse().unwrap();
        let span = Some(Duration::from_secs(number));
        match name {
            "V" => member.learner = false,
            "S" => {
                member.is_standby = true;
                observed.current_for = span;
            }
            "learner" | "chosen" => {}
            "joiner" => member.has_joined_itself = true,
            "manual" => member.stays_learner = true,
            "promoted" => member.promoted_at = Index::new(1),
            "unannounced" => member.formats = None,
            "never" => member.candidacy.never_votes = true,
            "closing" => member.candidacy.stop_stage = crate::state_machine::StopStage::Closing,
            "x" | "y" | "z" => member.candidacy.zone = Some(name.to_owned()),
            "invited" => {
                member.incarnation = None;
                observed.invited_for = span;
            }
            "replaces" => member.replaces = Some(NodeId::new(number)),
            "current" => observed.current_for = span,
            "lagging" => observed.current_for = None,
            "heard" => observed.silence = span,
            "full" => observed.is_disk_full = true,
            "unmeasured" => observed.is_unmeasured = true,
            "failures" => observed.failures = number.try_into().unwrap(),
            "priority" => member.candidacy.priority = number.try_into().unwrap(),
            "setbacks" => observed.setbacks = number.try_into().unwrap(),
            "fit" => {
                observed.stable_for = span;
                observed.tried_for = span;
                observed.current_for = span;
                observed.standing = Standing::AsGood;
            }
            "tried" => observed.tried_for = span,
            "good" => observed.standing = Standing::AsGood,
            "worse" => observed.standing = Standing::Worse,
            "failed" => observed.standing = Standing::Failed,
            "stopping" => member.candidacy.stop_stage = crate::state_machine::StopStage::Finishing,
            "silent" => {
                observed.silence = None;
                observed.current_for = None;
                observed.absence = span;
            }
            other => panic!("unknown word {other}"),
        }
    }
    (member, (id, observed))
}

/// A cluster, apart from its members.
#[derive(Clone, Copy)]
struct Table {
    voters: usize,
    is_open: bool,
    is_enabled: bool,
    awaits_other_cluster: bool,
}

const THREE: Table =
    Table { voters: 3, is_open: true, is_enabled: true, awaits_other_cluster: false };

impl Table {
    fn check_with(self, describe: fn(&Autopilot<'_>) -> String, rows: &[(&str, &str)]) {
        for (row, expected) in rows {
            let all = (1..).zip(row.split(", "));
            let (members, observations): (_, Vec<_>) =
                all.map(|(id, words)| parse_member(NodeId::new(id), words)).unzip();
            let target_voters = if self.is_open { 1 } else { self.voters };
            let genesis = Genesis { members, target_voters, ..Genesis::default() };
            let mut members = Membership::from_genesis(&genesis);
            members.set_target_voters(self.voters, Index::new(1));
            let autopilot = Autopilot {
                settings: AutopilotSettings { is_enabled: self.is_enabled, ..SETTINGS },
                members: &members,
                leader: NodeId::new(1),
                is_leader_chosen: row.contains("chosen"),
                observations: observations.into_iter().collect(),
                awaits_other_cluster: self.awaits_other_cluster,
            };
            assert_eq!(describe(&autopilot), *expected, "{row}");
        }
    }

    fn check(self, rows: &[(&str, &str)]) {
        self.check_with(describe_change, rows);
    }
}

fn describe_change(autopilot: &Autopilot<'_>) -> String {
    match autopilot.next_change() {
        Some(MemberChange::MoveVotes { promoted, demoted, .. }) => {
            let promoted = promoted.iter().map(|id| format!("+{id}"));
            Vec::from_iter(promoted.chain(demoted.iter().map(|id| format!("-{id}")))).join(" ")
        }
        Some(MemberChange::MarkStandby { id }) => format!("standby {id}"),
        Some(MemberChange::Remove { id }) => format!("remove {id}"),
        Some(MemberChange::Evict { id }) => format!("evict {id}"),
        Some(MemberChange::Expire { id, .. }) => format!("expire {id}"),
        Some(other) => panic!("{other:?}"),
        None => autopilot.due_transfer().map_or_default(|id| format!("lead {id}")),
    }
}

/// MEM-11, MEM-44.
#[test]
fn the_number_of_voters_grows_to_its_target_or_to_an_odd_number() {
    THREE.check(&[
        ("V, V, joiner", ""),
        ("V, V, joiner current=0", "+3"),
        ("V, V, joiner current=0 unannounced", ""),
        ("V, V, manual current=99", ""),
        ("V, V, S never, S closing, S full, S lagging", ""),
        ("V, S=99", ""),
        ("V, S, joiner current=0", "+2 +3"),
        ("V, S=1, S=2, S=3", "+3 +4"),
        ("V, V, V, S=99", ""),
    ]);
    Table { voters: 2, ..THREE }.check(&[("V, S", "+2")]);
    let rows = [("V, S, S, S", "+2 +3"), ("V, V, V, S", ""), ("V, V, V, S, S", "+4 +5")];
    Table { voters: 5, ..THREE }.check(&rows);
}

/// BST-20, MEM-43.
#[test]
fn a_new_cluster_and_one_without_the_autopilot_promote_each_learner() {
    let bootstrap = Table { is_open: false, ..THREE };
    bootstrap.check(&[("V, joiner current=0", "+2"), ("V, joiner current=1 never", "standby 2")]);
    Table { awaits_other_cluster: true, ..bootstrap }.check(&[("V, joiner current=99", "")]);
    Table { is_enabled: false, ..THREE }.check(&[
        ("V, learner current=0", "+2"),
        ("V, V, V, learner current=9", ""),
        ("V, V, V silent=99, learner current=10", "+4"),
        ("V, V, V, V", ""),
        ("V, V, joiner silent=999", ""),
        ("V, V, invited=600", "expire 3"),
    ]);
}

/// MEM-44.
#[test]
fn surplus_voters_become_standbys() {
    THREE.check(&[
        ("V, V, V, V, V", "-2 -3"),
        ("V, V, V, V silent=1", "-4"),
        ("V, V promoted, V, V", "-3"),
        ("V x, V y, V z, V x", "-4"),
    ]);
}

/// MEM-31.
#[test]
fn a_replacement_takes_the_vote_of_its_member_unless_a_standby_is_faster() {
    THREE.check(&[
        ("V, V, V silent=1, joiner replaces=3 current=0", "+4"),
        ("V, V, V, learner replaces=3 current=9", ""),
        ("V, V, V, learner replaces=3 current=10", "+4"),
        ("V, V, S, invited replaces=3, V", ""),
        ("V, V replaces=1", "remove 1"),
        ("V, V, V silent=2, joiner replaces=3, S", "+5 -3"),
        ("V, V, S silent=2, joiner replaces=3, V", "remove 3"),
    ]);
}

/// MEM-45, MEM-46.
#[test]
fn a_standby_takes_the_vote_of_a_silent_or_closing_voter() {
    THREE.check(&[
        ("V, V, V silent=1, S", ""),
        ("V, V, V silent=2, S", "+4 -3"),
        ("V, V, V silent=2, S never, S closing, manual current=9", ""),
        ("V, V, V closing, S=9 heard=1, S", "+5 -3"),
        ("V, V, V never, S", "+4 -3"),
        ("V, V closing, V silent=2, S", "+4 -3"),
        ("V closing, V closing, V closing, S closing, S", "+5 -2"),
        ("V closing, V closing, V, S", "+4 -1"),
        ("V closing, S", "+2 -1"),
        ("V closing, V closing, V closing, S, S, S", "+4 +5 +6 -1 -2 -3"),
        ("V closing, V closing, V closing, S, S lagging, S", "+4 +6 -2 -3"),
        ("V x, V closing, V silent=2, S=9 y, S=9 y, S z", "+4 +6 -2 -3"),
    ]);
}

/// MEM-46.
#[test]
fn each_failure_of_a_member_lengthens_its_probation() {
    THREE.check(&[
        ("V, V, V silent=2, S failures=1", "+4 -3"),
        ("V, V, V silent=2, S=99 failures=1, S", "+5 -3"),
        ("V, V, V silent=2, S=9 failures=2", ""),
        ("V, V, V silent=2, S=10 failures=2", "+4 -3"),
        ("V, V, V silent=2, S=39 failures=3", ""),
        ("V, V, V silent=2, S=160 failures=99", "+4 -3"),
        ("V, V, V silent=9, S failures=99", ""),
        ("V, V, V silent=10, S failures=99", "+4 -3"),
        ("V, V closing, V silent=2, S failures=99", "+4 -2"),
        ("V x, V x, V y, S=9 z failures=1", ""),
        ("V x, V x, V y, S=10 z failures=3", "+4 -2"),
        ("V x, V x, V y, S=39 z failures=4", ""),
        ("V x, V x, V y, S=40 z failures=4", "+4 -2"),
        ("V x, V x, V y, S=159 z failures=5", ""),
    ]);
}

/// MEM-47.
#[test]
fn the_voters_spread_over_the_zones() {
    THREE.check(&[
        ("V x, V x, V x, S=9 y", ""),
        ("V x, V x, V x, S=10 y", "+4 -2"),
        ("V x, V x, V y, S=99 y", ""),
        ("V x, V x, V y silent=1, S=99 z", ""),
        ("V x, V y, V z closing, S=99 x, S z", "+5 -3"),
        ("V x, V y, V z silent=2, S x", "+4 -3"),
        ("V x, S=9 x, S=9 y, S=9 y, S z", "+3 +5"),
    ]);
}

/// MEM-59.
#[test]
fn the_votes_go_to_the_highest_priorities_within_the_rule_for_zones() {
    THREE.check(&[
        ("V, V, V, S fit=99", ""),
        ("V, V, V, S priority=1 fit=10", "+4 -2"),
        ("V, V priority=1, V priority=1, S priority=1 fit=10", "+4 -1"),
        ("V, V, V, S priority=1 fit=99, S priority=2 fit=10", "+5 -2"),
        ("V, V, V silent=1, S priority=1 fit=99", ""),
        ("V, V, V, S priority=1 fit=99 never", ""),
        ("V x priority=1, V y, V z, S x priority=1 fit=99", ""),
        ("V x priority=1, V y, V z, S z priority=1 fit=99", "+4 -3"),
        ("V x priority=1, V y, V y, S x priority=1 fit=99", "+4 -2"),
        ("V x priority=2, V x priority=1, V x priority=2, S=10 y", "+4 -2"),
        ("V, V, V closing, S=99, S priority=1", "+5 -3"),
        ("V x, V y, V z closing, S x priority=1, S z", "+5 -3"),
        ("V, V priority=1, V, V priority=1", "-3"),
    ]);
}

/// MEM-64.
#[test]
fn a_vote_moves_from_a_worse_voter_to_a_standby_that_is_as_good_as_the_leader() {
    THREE.check(&[
        ("V, V, V worse, S good", "+4 -3"),
        ("V, V, V worse priority=9, S good", "+4 -3"),
        ("V, V, V worse, S", ""),
        ("V, V, V worse, S good failures=2", ""),
        ("V, V, V failed, S worse", ""),
        ("V, V, V failed, S", "+4 -3"),
        ("V, V worse priority=1, V, S priority=2 fit=10", "+4 -2"),
        ("V x, V y, V z worse, S x good", ""),
        ("V x, V y, V z failed, S x good", "+4 -3"),
        ("V x, V x, V y, S=99 z worse", "+4 -2"),
        ("V x, V x, V y, S=99 z failed", ""),
        ("V, V, V silent=2, S=9 worse priority=1, S", "+5 -3"),
        ("V, V, V silent=2, S failed", "+4 -3"),
    ]);
}

/// MEM-60.
#[test]
fn the_leadership_goes_to_the_highest_priority_after_the_votes_have_moved() {
    THREE.check(&[
        ("V, V priority=1 fit=10, V", "lead 2"),
        ("V, V priority=2 fit=10, V priority=1 fit=99", "lead 2"),
        ("V, V priority=2 fit=9, V priority=1 fit=99", "lead 3"),
        ("V priority=1, V priority=1 fit=99, V", ""),
        ("V, V priority=1 fit=99 tried=2, V", ""),
        ("V, V priority=1 fit=99 never, V", ""),
        ("V, V priority=1 fit=99, V, S priority=1 fit=10", "+4 -3"),
    ]);
    Table { is_enabled: false, ..THREE }.check(&[("V, V priority=1 fit=10, V", "lead 2")]);
}

/// MEM-61.
#[test]
fn a_priority_counts_only_after_a_probation() {
    THREE.check(&[
        ("V, V, V, S=99 priority=1", ""),
        ("V, V, V, S priority=1 fit=9 current=99", ""),
        ("V, V, V, S priority=1 fit=99 current=9", ""),
        ("V, V, V, S priority=1 fit=99 stopping", ""),
        ("V, V priority=1 fit=99 full, V", ""),
        ("V, V, V, S priority=1 fit=10 failures=1 setbacks=1", "+4 -2"),
        ("V, V, V, S priority=1 fit=39 failures=2", ""),
        ("V, V priority=1 fit=39 setbacks=2, V", ""),
        ("V, V priority=1 fit=40 setbacks=2, V", "lead 2"),
        ("V, V priority=1 fit=9999 setbacks=4294967295, V", ""),
        ("V, V, V closing, S=99, S=39 priority=1 setbacks=2", "+4 -3"),
        ("V, V, V closing, S=99, S=40 priority=1 setbacks=2", "+5 -3"),
    ]);
}

/// MEM-62.
#[test]
fn no_priority_displaces_a_chosen_leader() {
    THREE.check(&[
        ("V chosen, V priority=1 fit=99, V", ""),
        ("V chosen, V priority=1, V priority=1, S priority=1 fit=99", ""),
        ("V chosen, V priority=1, V, S priority=1 fit=99", "+4 -3"),
        ("V chosen, V priority=1, V priority=1, V priority=1", "-2"),
    ]);
}

/// MEM-36.
#[test]
fn a_join_ends_when_each_voter_has_responded_since_the_learner_caught_up() {
    THREE.check(&[
        ("V, V, V, joiner", ""),
        ("V, V, V, joiner current=1", "standby 4"),
        ("V, V, V heard=1, joiner current=1", ""),
        ("V, V, V silent=1, joiner current=9", ""),
        ("V, V, V silent=9, joiner current=0 never", "standby 4"),
        ("V, joiner current=0", "standby 2"),
    ]);
}

/// MEM-36.
#[test]
fn only_the_standby_that_would_get_a_vote_is_needed() {
    let rows = [
        ("V, V, V silent=1, S=2, S=1, S never", "[Stabilizing, NotNeeded, NeverVotes]"),
        (
            "V, V closing, V silent=1, S failures=9, S, S full",
            "[Stabilizing, Stabilizing, DiskFull]",
        ),
        ("V, S, S lagging, S lagging unmeasured", "[NotNeeded, CatchingUp, NotNeeded]"),
        ("V, V, V, S silent=1, S closing", "[Unreachable, Unreachable]"),
    ];
    THREE.check_with(
        |autopilot| format!("{:?}", Vec::from_iter(autopilot.promotion_delays().values())),
        &rows,
    );
}

/// MEM-40.
#[test]
fn a_silent_member_leaves_only_if_it_has_no_vote() {
    THREE.check(&[
        ("V, V, V silent=999", ""),
        ("V, V, V, S silent=299", ""),
        ("V, V, V, S silent=300", "evict 4"),
        ("V, V, joiner silent=300", "evict 3"),
        ("V, V, manual silent=999", ""),
        ("V, V, invited=599 silent=599", ""),
        ("V, V, invited=600 silent=600", "expire 3"),
    ]);
}
