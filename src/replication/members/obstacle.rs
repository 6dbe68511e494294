//! Why this node takes no part in a cluster, for its status, its log and its timeout errors.

use super::super::Replica;
use super::admission::{AdmissionStage, SearchCause};
use super::probe::{Contact, NodeReport};
use crate::membership::MemberState;
use crate::time::Instant;
use crate::vec_map::VecSet;

/// For how many election timeouts an obstacle must last before it is logged.
const LOG_TIMEOUTS: u32 = 3;

const LOST_QUORUM_REMEDY: &str = "start the missing members with their data; if that is lost, back \
                                  up the member that has applied the most before you stop it, \
                                  empty all directories, and found a new cluster from the backup";

/// The current obstacle, so that a lasting one is logged once.
#[derive(Debug, Default)]
pub(super) struct ObstacleLog {
    current: Option<String>,
    /// When to log it. `None` if that is done.
    due_at: Option<Instant>,
}

impl Replica {
    pub(in crate::replication) fn member_state(&self) -> MemberState {
        match &self.admission.stage {
            AdmissionStage::Searching(SearchCause::Empty) => MemberState::Searching,
            AdmissionStage::Searching(_) => MemberState::Healing,
            AdmissionStage::Halted(state) => *state,
            AdmissionStage::Creating => MemberState::Joining,
            _ if !self.has_own_state() => MemberState::Joining,
            _ if !self.cx.is_open => MemberState::Founding,
            AdmissionStage::Checking(_) => MemberState::Starting,
            AdmissionStage::Admitted => MemberState::Active,
        }
    }

    /// Returns why this node takes no part in a cluster, and what to do, if that is so.
    pub(in crate::replication) fn obstacle(&self) -> Option<String> {
        match (&self.admission.stage, self.member_state()) {
            (AdmissionStage::Halted(_), _) => None,
            (AdmissionStage::Creating, _) => {
                let failure = self.search.creation.as_ref()?.failure.as_ref()?;
                Some(format!("this node has joined, but cannot create its files: {failure}"))
            }
            (AdmissionStage::Searching(SearchCause::Empty), _) => Some(self.search_obstacle()),
            (AdmissionStage::Searching(cause), _) => Some(format!(
                "this node needs a new id, because {cause}: {}",
                self.search_obstacle()
            )),
            _ if self.cluster_to_join().is_some() => Some(self.search_obstacle()),
            (_, MemberState::Founding) if !self.has_contact() => Some(
                "the new cluster has not opened, and has no leader: start its founder; if that has \
                 lost its data, empty this directory"
                    .to_owned(),
            ),
            (_, MemberState::Founding) => Some(self.founding_obstacle()),
            (AdmissionStage::Admitted, MemberState::Joining) if self.waits_for_state() => {
                self.lost_quorum().or_else(|| Some(self.joining_obstacle()))
            }
            _ if self.has_contact() => None,
            (_, state) => self.lost_quorum().or_else(|| self.seed_problem()).or_else(|| {
                let text = match state {
                    MemberState::Starting => "too few other members have responded since the start",
                    MemberState::Joining if !self.admission.is_admitted() => {
                        "no member has confirmed this one: if it was removed, empty its directory"
                    }
                    _ => return None,
                };
                Some(text.to_owned())
            }),
        }
    }

    /// Returns whether the first snapshot of this member has not begun to arrive, or has failed.
    fn waits_for_state(&self) -> bool {
        !self.has_state() && (self.snapshots.incoming.is_none() || self.snapshots.failure.is_some())
    }

    fn joining_obstacle(&self) -> String {
        if let Some(failure) = &self.snapshots.failure {
            return format!("this node has joined, but cannot store its snapshot: {failure}");
        }
        let others = self.cx.peers.view.members.iter().filter(|it| it.id != self.cx.identity.node);
        let addresses: VecSet<_> = others.map(|member| &member.address).collect();
        format!(
            "this node has joined, but receives no snapshot: check that it can reach \
             {addresses:?}, and read the log of the leader"
        )
    }

    /// Returns why a new cluster that has a leader has not opened.
    fn founding_obstacle(&self) -> String {
        if let Some((Contact { name, .. }, NodeReport { cluster, .. })) = self.awaited_cluster() {
            return format!(
                "{name:?} still runs cluster {cluster}: unless that cluster elects a leader, the \
                 new one opens without its data"
            );
        }
        let members = self.machine.members();
        let (voters, min_voters) = (members.voter_count(), members.min_voters());
        format!(
            "the new cluster has {voters} of {min_voters} voters, and opens with {}: {}",
            min_voters / 2 + 1,
            self.founding_advice()
        )
    }

    fn founding_advice(&self) -> String {
        let is_rival = |(_, it): &(&Contact, &NodeReport)| {
            let is_other = it.cluster != self.cx.peers.address.cluster;
            is_other && it.leader.is_some() && it.accepts(&self.cx.settings.token)
        };
        let advice = format!(
            "start the other replicas, and check that they can reach this node at {:?}",
            self.own_address()
        );
        match (self.search.answers().find(is_rival), &self.search.rejection) {
            (Some((Contact { name, .. }, NodeReport { cluster, .. })), _) => format!(
                "cluster {cluster} of {name:?} has not opened either: if all replicas run, empty \
                 the directories of one of the two clusters"
            ),
            (None, Some((_, rejection))) => format!("{advice}; {rejection}"),
            (None, None) => advice,
        }
    }

    /// Returns why a node that searches has not joined or founded a cluster.
    fn search_obstacle(&self) -> String {
        let settings = &self.cx.settings;
        if let Some((cluster, leader)) = self.cluster_to_join() {
            let refusal = self.search.refusal.as_ref().or(self.search.rejection.as_ref());
            let advice = || format!("check that this node can reach it at {leader:?}");
            let reason = refusal.map_or_else(advice, |(_, reason)| reason.clone());
            return format!("the leader of cluster {cluster} has not accepted this node: {reason}");
        }
        if let Some(problem) = self.seed_problem() {
            return problem;
        }
        let (silent, replicas) = (self.silent_seeds(), self.known_replicas().len());
        let silence = format!(
            "the seeds {silent:?} have not answered: check that they run, and that they can reach \
             this node at {:?}",
            self.own_address()
        );
        let has_data = |(contact, report): &(&Contact, &NodeReport)| {
            !report.is_empty && contact.name != settings.name
        };
        if let Some((contact, report)) = self.search.answers().find(has_data) {
            return match report.cluster {
                cluster if cluster.get() == 0 && !report.is_healing => {
                    format!("{:?} is creating its directory", contact.name)
                }
                cluster if cluster.get() == 0 => {
                    format!("{:?} cannot read its data: {LOST_QUORUM_REMEDY}", contact.name)
                }
                cluster if !silent.is_empty() => format!(
                    "{silence}; if they are down, cluster {cluster} has no leader: \
                     {LOST_QUORUM_REMEDY}"
                ),
                cluster => format!("cluster {cluster} has no leader: {LOST_QUORUM_REMEDY}"),
            };
        }
        if let Some((_, (Contact { name, address }, cluster))) = &self.search.prober
            && self.is_empty()
            && !settings.autopilot
            && !settings.seeds.contains(address)
        {
            let silence = if silent.is_empty() { String::new() } else { format!("{silence}; ") };
            return format!(
                "{silence}{name:?} at {address:?} lists this node as a member of cluster \
                 {cluster}: if that is the right cluster, add that address to the seeds"
            );
        }
        if self.is_empty() && settings.seeds.is_empty() && !settings.found_if_all_empty {
            return "this node has no data and no seeds: set seeds to join a cluster; if the \
                    cluster is new, call found"
                .into();
        }
        let has_heard_of_data = self.search.all_reports().any(|report| has_data(&report));
        match (settings.found_if_all_empty && self.is_empty(), silent.is_empty()) {
            (true, false) => format!("a new cluster needs all of its replicas once, and {silence}"),
            (true, true) if replicas < settings.voters => format!(
                "a new cluster needs {} replicas with different names, and has {replicas}",
                settings.voters
            ),
            (true, true) => "the replica with the lowest name has not founded the cluster".into(),
            (false, false) if replicas == 1 || !self.is_empty() || has_heard_of_data => {
                format!("no cluster was found, and {silence}")
            }
            (false, _) if !self.is_empty() => {
                format!("no other replica has data: {LOST_QUORUM_REMEDY}")
            }
            (false, _) => "no replica that has answered has data: if the cluster is new, call \
                           found on one of them"
                .into(),
        }
    }

    /// Returns the problem if the seeds are in another cluster, or reject this node.
    fn seed_problem(&self) -> Option<String> {
        let (own, token) = (self.cx.peers.address.cluster, &self.cx.settings.token);
        let foreign = self.seed_answers().find_map(|(Contact { name, address }, report)| {
            let is_known = own.get() != 0 && report.knows_cluster();
            let difference = match report.cluster {
                other if is_known && other != own => format!(
                    "is in cluster {other}, and the data of this node is of cluster {own}: correct \
                     seeds or data_dir; if that cluster has replaced this one, back this node up, \
                     and empty its directory"
                ),
                _ if !report.accepts(token) => format!(
                    "has the cluster_token {:?}, and this node has {token:?}: correct seeds, \
                     cluster_token or data_dir",
                    report.token
                ),
                _ => return None,
            };
            Some(format!("the seeds lead to another cluster: {name:?} at {address:?} {difference}"))
        });
        foreign.or_else(|| self.search.rejection.as_ref().map(|(_, reason)| reason.clone()))
    }

    /// Returns the remedy if half of the voters or more have answered that their data is lost.
    fn lost_quorum(&self) -> Option<String> {
        let lost = self.search.answers().filter(|(_, it)| it.is_empty || it.is_healing);
        let lost: VecSet<_> = lost.map(|(contact, _)| contact.name.as_str()).collect();
        let voters = self.cx.peers.view.members.iter().filter(|member| member.is_voter);
        let names: VecSet<_> = voters.map(|member| member.name.as_str()).collect();
        let lost: Vec<_> = names.iter().filter(|name| lost.contains(name)).collect();
        (!lost.is_empty() && lost.len() * 2 >= names.len()).then(|| {
            format!(
                "the voters {lost:?} have lost their data, so the cluster has no quorum: \
                 {LOST_QUORUM_REMEDY}"
            )
        })
    }

    /// Logs an obstacle once it has lasted for a while.
    pub(super) fn report_obstacle(&mut self) {
        let (obstacle, now) = (self.obstacle(), self.cx.now);
        let log = &mut self.search.obstacle_log;
        if log.current != obstacle {
            let due_at = now.after(self.cx.settings.election * LOG_TIMEOUTS);
            *log = ObstacleLog { current: obstacle, due_at: Some(due_at) };
        } else if let Some(reason) = obstacle.filter(|_| log.due_at.is_some_and(|at| at <= now)) {
            log.due_at = None;
            self.cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, reason, "this node cannot serve requests");
            });
        }
    }
}
