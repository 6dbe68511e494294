//! What a node concludes from its stage, its members and the answers of other nodes.

use std::cmp::Reverse;

use super::Stage;
use super::healing::SearchCause;
use super::search::Search;
use crate::base::ids::ClusterId;
use crate::base::members::MemberState;
use crate::base::time::{nanos, timeouts};
use crate::base::vec_map::{VecMap, VecSet};
use crate::cluster::members::{Contact, NodeReport, OldData};
use crate::cluster::replication::Context;
use crate::state_machine::Membership;

/// The addresses to probe, each with the name of the member that is recorded there.
pub(super) type ProbeTargets = VecMap<String, Option<String>>;

/// A read-only view of the node's state, for deciding which cluster to join or bootstrap.
pub(super) struct LifecycleView<'a> {
    pub cx: &'a Context,
    pub members: &'a Membership,
    pub search: &'a Search,
    pub stage: &'a Stage,
}

impl LifecycleView<'_> {
    pub(super) fn member_state(&self) -> MemberState {
        match self.stage {
            Stage::Searching(_) if self.is_empty() => MemberState::Searching,
            Stage::Searching(_) => MemberState::Healing,
            Stage::Halted(state, _) => *state,
            Stage::Creating(_) => MemberState::Joining,
            Stage::Member(_) if !self.has_own_state() => MemberState::Joining,
            Stage::Member(_) if !self.cx.is_open => MemberState::Bootstrapping,
            Stage::Member(_) if !self.stage.is_admitted() => MemberState::Starting,
            Stage::Member(_) => MemberState::Active,
        }
    }

    /// Returns whether this node has no data, and no leader is about to send it any.
    ///
    /// A member that has never received a snapshot has acknowledged nothing, so it counts as empty.
    /// A node also counts as empty if it has left a cluster that had not opened yet.
    pub(super) fn is_empty(&self) -> bool {
        match self.stage {
            Stage::Searching(directory) => {
                matches!(directory.cause, SearchCause::Empty | SearchCause::Unopened)
            }
            Stage::Creating(_) | Stage::Halted(..) => false,
            Stage::Member(_) => !self.stage.has_state() && !self.cx.has_contact(),
        }
    }

    /// See [`JoinRequest::is_displaced`](crate::cluster::members::JoinRequest::is_displaced).
    pub(super) fn is_displaced(&self) -> bool {
        let Stage::Searching(directory) = self.stage else { return false };
        matches!(directory.cause, SearchCause::Removed | SearchCause::Superseded)
    }

    pub(super) fn old_data(&self) -> OldData {
        let Stage::Searching(directory) = self.stage else { return OldData::None };
        if self.is_empty() || directory.cause == SearchCause::Removed {
            OldData::None
        } else if self.search.is_copy {
            OldData::Copy
        } else {
            OldData::Unusable { silent_nanos: nanos(self.cx.now.since(self.search.silent_since)) }
        }
    }

    /// Returns whether the state in memory belongs to the current member, not to its predecessor.
    pub(super) fn has_own_state(&self) -> bool {
        self.stage.is_member() && self.members.get(self.cx.identity.node).is_some()
    }

    pub(super) fn may_search(&self) -> bool {
        matches!(self.stage, Stage::Searching(_) | Stage::Member(_)) && !self.cx.is_closing
    }

    pub(super) fn own_report(&self) -> NodeReport {
        let leader = self.cx.role.leader.filter(|_| self.stage.is_admitted());
        let address_of = |id| match self.cx.peers.by_id.get(&id) {
            _ if id == self.cx.identity.node => Some(self.cx.own_address().to_owned()),
            peer => peer.map(|peer| peer.route().to_owned()),
        };
        NodeReport {
            token: self.cx.settings.token.clone(),
            is_empty: self.is_empty(),
            is_healing: self.member_state() == MemberState::Healing,
            cluster: self.cx.peers.address.cluster,
            is_open: self.cx.is_open,
            leader: leader.filter(|_| self.cx.has_contact()).and_then(address_of),
            member: self.stage.is_member().then_some(self.cx.identity),
            never_votes: !self.cx.settings.may_vote,
        }
    }

    /// Returns the addresses to probe.
    ///
    /// A node probes all members and the seeds if it is not admitted, or if it does not hear from
    /// the leader of an open cluster. The leader probes the silent members.
    pub(super) fn search_targets(&self) -> ProbeTargets {
        let is_settled = self.cx.is_open && self.cx.has_contact() && self.stage.is_admitted();
        let needs_probe = |id| self.cx.is_leader() && !self.cx.is_heard_directly(id);
        let others =
            self.cx.peers.view.members.iter().filter(|member| member.id != self.cx.identity.node);
        let members = others.filter(|member| {
            !is_settled || (needs_probe(member.id) && !self.cx.peers.is_dormant(member.id))
        });
        let mut targets: ProbeTargets =
            members.map(|member| (member.address.clone(), Some(member.name.clone()))).collect();
        if !is_settled {
            // With the autopilot, also probe a member that has probed this node by name. Without
            // the autopilot, ignore it, because a stranger must not choose this node's cluster.
            let prober = self.search.prober.as_ref().filter(|_| self.cx.settings.autopilot);
            let prober = prober.map(|prober| &prober.contact.address);
            let seeds = self.cx.settings.seeds.iter().chain(prober);
            targets.extend(seeds.map(|address| (address.clone(), None)));
        }
        targets.remove(self.cx.own_address());
        targets
    }

    /// Returns whether `leader` has answered that it leads an open cluster, and a seed agrees.
    pub(super) fn is_confirmed_leader(&self, leader: &str) -> bool {
        let names_leader =
            |report: &NodeReport| report.is_open && report.leader.as_deref() == Some(leader);
        let mut answers = self.search.answers();
        answers.any(|(contact, report)| contact.address == leader && names_leader(report))
            && self.seed_answers().any(|(_, report)| names_leader(report))
    }

    /// Returns whether this node has joined and hears from its leader, but has no state yet.
    pub(super) fn awaits_first_snapshot(&self) -> bool {
        self.stage.is_member() && !self.stage.has_state() && self.cx.has_contact()
    }

    /// Returns whether this node has data but no leader, and an empty node may run at `target`.
    /// Frequent probes keep that node from bootstrapping a second cluster. A target that does not
    /// answer counts too, because an empty node can start there at any time.
    pub(super) fn may_have_empty_node(&self, target: &String) -> bool {
        let reports = self.search.reports.iter();
        let answers = reports.filter(|(source, _)| source.target.as_ref() == Some(target));
        let has_empty_node = answers.map(|(_, received)| received.report.is_empty).max();
        !self.is_empty() && !self.cx.has_contact() && has_empty_node.unwrap_or(true)
    }

    /// Returns the answers to the probes that went to a seed.
    pub(super) fn seed_answers(&self) -> impl Iterator<Item = (&Contact, &NodeReport)> {
        let is_seed = |target: &String| self.cx.settings.seeds.contains(target);
        let reports = self.search.reports.iter();
        let answers =
            reports.filter(move |(source, _)| source.target.as_ref().is_some_and(is_seed));
        answers.map(|(source, received)| (&source.contact, &received.report))
    }

    /// Returns an answer from another, open cluster, if this node's own cluster has not opened yet.
    pub(super) fn open_rival(&self) -> Option<(&Contact, &NodeReport)> {
        let own = self.cx.peers.address.cluster;
        let token = &self.cx.settings.token;
        let is_rival =
            |report: &NodeReport| report.is_open && report.cluster != own && report.accepts(token);
        let is_bootstrapping = self.has_own_state() && !self.cx.is_open;
        self.search.answers().find(|(_, report)| is_bootstrapping && is_rival(report))
    }

    /// Returns an answer from another, open cluster, if this node's new cluster must wait for it.
    ///
    /// The wait gives the open cluster time to elect a leader. Without it, two members that were
    /// restored from a backup could open a second cluster during that election. The wait is
    /// limited, because the open cluster may have lost its quorum, which is a common reason for a
    /// restore.
    pub(super) fn awaited_cluster(&self) -> Option<(&Contact, &NodeReport)> {
        let wait = timeouts::RIVAL_ELECTION.of(self.cx.settings.election);
        let is_recent = self.cx.now.since(self.search.rival_seen_at?) < wait;
        self.open_rival().filter(|(_, report)| is_recent || report.leader.is_some())
    }

    /// Returns the seeds from which an answer is missing.
    pub(super) fn silent_seeds(&self) -> Vec<&str> {
        let Search { reports, seed_sizes, .. } = &self.search;
        let lacks_answer = |seed: &&String| {
            let answers = reports.keys().filter(|source| source.target.as_ref() == Some(seed));
            *seed != self.cx.own_address() && answers.count() < *seed_sizes.get(*seed).unwrap_or(&1)
        };
        self.cx.settings.seeds.iter().filter(lacks_answer).map(String::as_str).collect()
    }

    /// Returns the cluster that this node asks to join, and the address of its leader.
    pub(super) fn cluster_to_join(&self) -> Option<(ClusterId, String)> {
        let own = self.cx.peers.address.cluster;
        let is_alone = || {
            let members = self.members;
            members.iter().filter(|member| member.incarnation.is_some()).count() == 1
                && members.pending().is_none()
        };
        let may_join = |report: &NodeReport| match self.stage {
            _ if !report.accepts(&self.cx.settings.token) => false,
            _ if self.is_empty() => true,
            Stage::Searching(_) if own.get() == 0 => report.is_open,
            Stage::Searching(_) => report.cluster == own,
            _ => !self.cx.is_open && (report.is_open || (report.cluster < own && is_alone())),
        };

        // Prefer the seeds' clusters. If any seed belongs to a cluster, ignore the clusters that
        // contain no seed. An example is the cluster of a member that has only probed this node.
        let has_cluster = |report: &&NodeReport| {
            report.knows_cluster() && report.accepts(&self.cx.settings.token)
        };
        let of_seeds = self.seed_answers().map(|(_, report)| report).filter(has_cluster);
        let of_seeds: Vec<_> = of_seeds.map(|report| report.cluster).collect();
        let is_eligible = |id| of_seeds.is_empty() || of_seeds.contains(&id);
        let reports = self.search.answers().map(|(_, report)| report);
        let best = reports
            .filter(|report| {
                report.leader.is_some() && may_join(report) && is_eligible(report.cluster)
            })
            .max_by_key(|report| (report.is_open, Reverse(report.cluster)))?;

        let is_joined = best.cluster == own && self.stage.is_member();
        let is_busy = self.search.bootstrap.is_some() || !self.may_search();
        if is_joined || is_busy {
            return None;
        }
        Some((best.cluster, best.leader.clone()?))
    }

    /// Returns the names of this node and of the possible voters that it has heard of.
    pub(super) fn known_replicas(&self) -> VecSet<&str> {
        let settings = &self.cx.settings;
        let others = self
            .search
            .all_reports()
            .filter(|(_, report)| report.accepts(&settings.token) && !report.never_votes);
        others.map(|(contact, _)| contact.name.as_str()).chain([settings.name.as_str()]).collect()
    }
}
