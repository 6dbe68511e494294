//! Whether this node may take part in consensus.
//!
//! Raft assumes that a member never forgets a vote or an acknowledged entry. A node cannot tell by
//! itself whether its directory is complete, so it asks the others. They know three facts:
//!
//! | fact | reveals |
//! |---|---|
//! | the incarnation that the member is bound to | an empty or another directory |
//! | the newest boot that it has announced | a copy from before that boot |
//! | the last committed entry that it has acknowledged | a copy from within that boot |
//!
//! The node is admitted when the leader has confirmed it, or half of the voters. It needs that many
//! for an election anyway, so the check costs no availability. Later replies still count.

use std::collections::BTreeSet;

use super::super::Replica;
use super::super::io::{Output, Response};
use super::super::writes::WriteOwner;
use super::founding::FoundingRound;
use super::hello::{Hello, HelloReply, Verdict};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Incarnation, NodeId};
use crate::membership::MemberState;
use crate::state_machine::{Command, CommandResponse, Rejection};
use crate::time::Instant;

const OUTDATED: &str = "its data directory is an old copy, which lacks entries or votes that the \
                        member has confirmed";

const FOUNDED_AGAIN: &str = "it has founded its cluster again, but members of the first one still \
                             have data";

const DELETE_FIRST: &str = "delete the data directory, then replace the member or open it with \
                            the setting rejoin";

/// For this many election timeouts, a new cluster gives way to an older one with the same settings.
///
/// Members of the older one greet the founders within a few timeouts. A forgotten member that
/// starts much later must not halt a cluster that is in use.
const PROBATION_TIMEOUTS: u32 = 60;

/// The progress of this node's admission. See the module documentation.
#[derive(Debug)]
pub struct Admission {
    pub(super) stage: AdmissionStage,
    /// The last known address of this member.
    pub(super) address: String,
    /// See [`Hello::round`].
    pub(super) round: u64,
    pub(super) last_hello_at: Instant,
    announcement: Announcement,
    /// Whether the disk has yet to record that the directory is an old copy.
    pub is_marking: bool,
    /// When this node founded its cluster, if it did so in this boot.
    founded_at: Option<Instant>,
    has_reported_foreign: bool,
    /// The reason why the node must halt.
    halt: Option<Error>,
}

#[derive(Debug)]
pub(super) enum AdmissionStage {
    Founding(FoundingRound),
    /// The node waits for more confirmations than those of these members.
    Checking(BTreeSet<NodeId>),
    Admitted,
    /// The node halts, or waits for its new id, which it holds here until it can switch to it.
    DataLost(Option<NodeId>),
    Removed,
}

/// The state of the write that announces this boot.
#[derive(Debug, PartialEq, Eq)]
enum Announcement {
    Due,
    Pending,
    Applied,
}

impl Admission {
    pub fn new(now: Instant) -> Self {
        Self {
            stage: AdmissionStage::Checking(BTreeSet::new()),
            address: String::new(),
            round: 0,
            last_hello_at: now,
            announcement: Announcement::Due,
            is_marking: false,
            founded_at: None,
            has_reported_foreign: false,
            halt: None,
        }
    }

    pub fn is_admitted(&self) -> bool {
        matches!(self.stage, AdmissionStage::Admitted)
    }

    /// Fails if the node must halt.
    pub fn check_running(&self) -> Result<()> {
        self.halt.as_ref().filter(|_| !self.is_marking).map_or(Ok(()), |it| Err(it.duplicate()))
    }

    pub(super) fn is_announced(&self) -> bool {
        self.announcement == Announcement::Applied
    }

    pub fn has_lost_data(&self) -> bool {
        matches!(self.stage, AdmissionStage::DataLost(_))
    }

    pub(super) fn wants_rejoin(&self) -> bool {
        self.has_lost_data() && self.halt.is_none() && !self.is_marking
    }
}

impl Replica {
    /// Begins the admission of a node that has just opened.
    pub(in crate::replication) fn start_admission(&mut self, is_outdated: bool) -> Result<()> {
        self.on_members_changed();
        if is_outdated {
            self.lose_data(OUTDATED);
            return self.admission.check_running();
        }
        if self.is_founding() {
            self.admission.stage = AdmissionStage::Founding(FoundingRound::new(self.cx.now));
        }
        self.greet_all();
        self.advance_admission()
    }

    /// Moves to the next stage if its conditions hold, and announces the boot of an admitted node.
    pub(in crate::replication) fn advance_admission(&mut self) -> Result<()> {
        match &self.admission.stage {
            AdmissionStage::Admitted => self.announce(),
            AdmissionStage::Founding(_) if self.machine.members().is_founded() => {
                self.admission.founded_at = Some(self.cx.now);
                self.admit();
            }
            AdmissionStage::Founding(_) => self.found_alone(),
            AdmissionStage::Checking(_) => self.admit_if_confirmed(),
            AdmissionStage::DataLost(Some(id)) => return self.rejoin_as(*id),
            AdmissionStage::DataLost(None) | AdmissionStage::Removed => {}
        }
        Ok(())
    }

    /// Admits this node if it and the members that have confirmed it are half of the voters.
    fn admit_if_confirmed(&mut self) {
        let AdmissionStage::Checking(confirmed) = &self.admission.stage else { return };
        let is_present = |id| id == self.cx.identity.node || confirmed.contains(&id);
        let voters = self.cx.peers.view.members.iter().filter(|member| member.is_voter);
        let (count, present) =
            (voters.clone().count(), voters.filter(|it| is_present(it.id)).count());
        // Half and not a majority: two of the four voters of a joint configuration can be a quorum.
        if present > 0 && present * 2 >= count && (present == count || !confirmed.is_empty()) {
            self.admit();
        }
    }

    fn admit(&mut self) {
        self.admission.stage = AdmissionStage::Admitted;
        self.consensus.campaign_if_sole_voter();
    }

    /// Handles the reply of another member to a hello of this boot.
    pub(super) fn on_reply(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        hello: &Hello,
        reply: HelloReply,
    ) {
        self.changes.on_reply(from, reply.round);
        let is_invited = self.machine.conf().voters.is_empty();
        match (&mut self.admission.stage, &reply.verdict) {
            (_, Verdict::Removed) => self.on_removed(),
            (_, Verdict::OtherCluster) => self.on_other_cluster(true, false),
            (AdmissionStage::DataLost(new_id), Verdict::Rejoin(id)) => *new_id = Some(*id),
            (_, Verdict::OtherDirectory) if is_invited => self.lose_data(
                "its data directory is empty, and another directory has used its id or invitation",
            ),
            (_, Verdict::OtherDirectory) => {
                self.lose_data("the cluster knows it with another data directory");
            }
            (AdmissionStage::Checking(_), Verdict::NameInUse) if is_invited => {
                let text = format!(
                    "name is {:?}, but another member has this name: delete the data directory, \
                     and start with another name",
                    self.cx.settings.name
                );
                self.admission.halt = Some(Error::config(text));
            }
            (_, Verdict::Outdated) => self.on_outdated(),
            (_, Verdict::Welcome { acknowledged: (index, term), .. })
                if !self.consensus.reaches(*index, *term) =>
            {
                self.on_outdated();
            }
            (AdmissionStage::Checking(_), Verdict::Welcome { is_from_leader: true, .. }) => {
                self.admit();
            }
            (AdmissionStage::Checking(confirmed), Verdict::Welcome { .. }) => {
                confirmed.insert(from);
                self.admit_if_confirmed();
            }
            (AdmissionStage::Founding(_), _) => {
                self.on_founder_reply(from, incarnation, hello, reply);
            }
            _ => {}
        }
    }

    /// Handles the hello of another cluster that was founded with the same settings.
    ///
    /// `is_verified` tells whether the sender is a member, and `has_state` whether it has data.
    pub(super) fn on_other_cluster(&mut self, is_verified: bool, has_state: bool) {
        let period = self.cx.settings.election * PROBATION_TIMEOUTS;
        let is_new = self.admission.founded_at.is_some_and(|at| self.cx.now.since(at) < period);
        // One lost disk lets a sole founder found its cluster again, and only strangers can tell.
        let view = &self.cx.peers.view;
        let was_always_alone = view.members.len() == 1 && view.secrets.is_empty();
        if is_verified && self.machine.conf().voters.is_empty() {
            let text = "the invitation is from another cluster, which had the same addresses: \
                        delete the data directory, and get a new invitation";
            self.admission.halt = Some(Error::new(ErrorKind::Foreign, text));
        } else if is_new && has_state && (is_verified || was_always_alone) {
            // All founders have lost their disks, but members that joined later have the data.
            self.mark_outdated();
            self.leave_consensus(FOUNDED_AGAIN, Some(DELETE_FIRST));
        } else if !std::mem::replace(&mut self.admission.has_reported_foreign, true) {
            self.cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, "another cluster was founded with the same settings"
                );
            });
        }
    }

    /// Handles the evidence that the data directory is an old copy.
    pub(in crate::replication) fn on_outdated(&mut self) {
        self.mark_outdated();
        self.lose_data(OUTDATED);
    }

    /// Records on disk that the data must not be used. Otherwise the node could pass the check of
    /// its boot count after some restarts.
    fn mark_outdated(&mut self) {
        if !self.admission.has_lost_data() {
            self.admission.is_marking = true;
            self.cx.push(Output::MarkOutdated(self.cx.identity.node));
        }
    }

    /// Halts the node, unless it may rejoin.
    fn lose_data(&mut self, reason: &'static str) {
        // An only voter may have accepted writes that no other member has. A person must decide.
        let is_only_voter = self.machine.conf().voters == [self.cx.identity.node]
            && self.machine.members().is_founded();
        let advice = match self.cx.settings.rejoin {
            _ if is_only_voter => Some(DELETE_FIRST),
            false => Some("replace the member and empty this directory, or set rejoin"),
            true => None,
        };
        self.leave_consensus(reason, advice);
    }

    /// Halts the node with this advice, or lets it rejoin if there is none.
    fn leave_consensus(&mut self, reason: &'static str, advice: Option<&str>) {
        if self.admission.has_lost_data() {
            return;
        }
        self.admission.stage = AdmissionStage::DataLost(None);
        self.consensus.step_down();
        if let Some(advice) = advice {
            let id = self.cx.identity.node;
            let text = format!("member {id} has lost its data: {reason}: {advice}");
            self.admission.halt = Some(Error::new(ErrorKind::DataLost, text));
        } else {
            self.cx.report(move |cluster, member| {
                tracing::error!(
                    %cluster, member, reason, "this member has lost its data: rejoining"
                );
            });
        }
        self.greet_all();
    }

    fn on_removed(&mut self) {
        let id = self.cx.identity.node;
        let text = if self.machine.conf().voters.is_empty() {
            format!(
                "the invitation of member {id} has expired or was withdrawn: delete the data \
                 directory, and get a new invitation"
            )
        } else {
            format!("member {id} was removed from the cluster: delete its data directory")
        };
        self.admission.stage = AdmissionStage::Removed;
        self.admission.halt = Some(Error::new(ErrorKind::Removed, text));
    }

    /// Continues as the new member `id`, with an empty log, once no disk work is in progress.
    ///
    /// Nothing is written yet. The snapshot from the leader then replaces the old data, and from
    /// then on the state binds this directory to `id`. After a crash before that, the node starts
    /// with its old id, and rejoins again.
    fn rejoin_as(&mut self, id: NodeId) -> Result<()> {
        let is_idle = self.effects.is_empty() && self.snapshots.incoming.is_none();
        if !is_idle || !self.consensus.restart_as(id, self.cx.identity.read_round_seed())? {
            return Ok(());
        }
        self.apply_queue.clear();
        for (owner, response) in self.writes.fail_all() {
            self.complete_write(owner, response);
        }
        (self.cx.identity.node, self.cx.peers.address.node) = (id, id);
        self.machine.respond_only_to(id, self.cx.identity.boot);
        (self.admission.stage, self.admission.announcement) =
            (AdmissionStage::Admitted, Announcement::Due);
        self.on_members_changed();
        self.cx.report(move |cluster, member| {
            tracing::info!(%cluster, member, %id, "rejoins the cluster as a new member");
        });
        Ok(())
    }

    /// Writes this boot into the log, once there is a leader.
    fn announce(&mut self) {
        if self.admission.announcement != Announcement::Due || self.cx.role.leader.is_none() {
            return;
        }
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let payload = Command::Announce { address: self.cx.settings.address.clone(), version };
        if self.writes.push_internal(&mut self.cx, WriteOwner::Announcement, payload.encode()) {
            self.admission.announcement = Announcement::Pending;
        }
    }

    pub(in crate::replication) fn on_announced(&mut self, response: Response) {
        self.admission.announcement = Announcement::Applied;
        match response {
            Response::Applied(CommandResponse::Announced) => {}
            Response::Applied(
                CommandResponse::Superseded | CommandResponse::Rejected(Rejection::BootRepeated(_)),
            ) => self.on_outdated(),
            Response::Applied(CommandResponse::Rejected(Rejection::Members(rejection))) => {
                let text = format!("the configured address cannot be used: {rejection}");
                self.admission.halt = Some(Error::config(text));
            }
            _ => self.admission.announcement = Announcement::Due,
        }
    }

    pub(in crate::replication) fn member_state(&self) -> MemberState {
        let has_own_state = self.machine.members().get(self.cx.identity.node).is_some();
        match &self.admission.stage {
            AdmissionStage::Founding(round) => {
                MemberState::Founding { waiting_for: self.missing_founders(round) }
            }
            AdmissionStage::DataLost(_) => MemberState::DataLost,
            AdmissionStage::Removed => MemberState::Removed,
            _ if !has_own_state => MemberState::Joining,
            AdmissionStage::Checking(_) => MemberState::Starting,
            AdmissionStage::Admitted => MemberState::Active,
        }
    }

    /// Returns why this node takes no part in the cluster, if that is so.
    pub(in crate::replication) fn obstacle(&self) -> Option<String> {
        Some(match self.member_state() {
            MemberState::Founding { waiting_for } if !waiting_for.is_empty() => format!(
                "a new cluster needs all of its members once, and waits for {}: start them with \
                 the same initial_cluster, cluster_token and initial_backup",
                waiting_for.join(", ")
            ),
            MemberState::Starting => "too few other members have responded since the start".into(),
            MemberState::Joining if !self.admission.is_admitted() => format!(
                "no member of cluster {} has accepted this one: check that it is reachable at \
                 {:?}, and that the invitation is from the cluster that runs now",
                self.cx.peers.address.cluster, self.admission.address
            ),
            MemberState::DataLost => format!(
                "this member has lost its data, and waits for a leader to replace the member with \
                 its name and the address {:?}; without a quorum, restore a backup",
                self.admission.address
            ),
            _ => return None,
        })
    }
}
