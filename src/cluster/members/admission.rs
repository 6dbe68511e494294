//! Whether this node may take part in consensus.
//!
//! Raft assumes that a member never forgets a vote or an acknowledged entry. A node cannot tell by
//! itself whether its directory is an old copy, so it asks the other members. They know two facts
//! about the node:
//!
//! | fact | reveals |
//! |---|---|
//! | the newest boot that it has announced | a copy from before that boot |
//! | the last committed entry that it has acknowledged | a copy from within that boot |
//!
//! The node is admitted when the leader confirms it. It is also admitted when the node itself and
//! the members that have confirmed it make up at least half of the voters. An election needs that
//! many voters anyway, except while several of five or more votes move at once. A reply that
//! arrives after the admission can still end the replica.
//!
//! A running copy of the whole cluster has the same ids and secrets, and each group takes the other
//! for outdated. So a member that a quorum has recently confirmed only reports a rejection, and
//! both groups keep their data.
//!
//! An old copy also goes unnoticed if it lacks only a vote or uncommitted entries. A copy from a
//! time when its member was the only voter accepts writes until another member contacts it.
//!
//! If old copies form a quorum, they start a second history. A member that was down meanwhile keeps
//! its own writes only if it finds evidence of the split. It has none in these cases:
//!
//! - It does not know that the writes were committed, as for its last entries before a crash.
//! - It receives a snapshot, and the others have compacted the revisions of its writes, or its
//!   writes have changed no key.
//! - Both histories have changed the same keys equally often, and the others have overwritten those
//!   versions since.
//! - Both histories have the same terms. The member then applies the other history until the next
//!   state check.
//! - It was removed meanwhile, or is too corrupt to open.
//!
//! A boot id has a random part, because the count of boots repeats after a directory is restored.
//! The cluster would otherwise take new writes for repeats, and return the responses of old ones.

use std::time::Duration;

use super::hello::Verdict;
use crate::base::entry::{ConfState, LogPosition};
use crate::base::ids::{Index, NodeId, Term};
use crate::base::time::{Instant, timeouts};
use crate::base::vec_map::VecSet;
use crate::cluster::consensus::Consensus;
use crate::cluster::io::Response;
use crate::cluster::replication::context::Context;
use crate::error::Error;
use crate::requests::{PendingWrites, WriteOwner};
use crate::state_machine::{
    Announcement, Candidacy, Command, CommandResponse, EncodedCommand, Rejection, join_versions,
    with_served_minutes,
};

/// For how long a member reports a rejection that it has ignored.
const DISPUTE_MEMORY: Duration = Duration::from_secs(300);

/// The reason why a replica must end.
#[derive(Debug)]
pub enum ReplicaEnd {
    /// The data directory is an old copy.
    Outdated,
    /// The cluster has this entry, which contradicts the committed entries of this member.
    Forked(LogPosition),
    /// The state differs from the state of a majority, or contradicts a snapshot of the leader.
    Diverged,
    /// The member needs a corrupt value that no other member has.
    Corrupt(String),
    /// The data directory was deleted or replaced.
    DirectoryLost,
    Removed {
        /// Whether the node may join as a new member without an operator.
        may_return: bool,
    },
    /// The program does not support the format of the cluster.
    Unsupported(Error),
}

impl ReplicaEnd {
    /// Returns the reason to end for a member whose log does not [reach](Consensus::reaches) an
    /// entry that it has acknowledged.
    ///
    /// An old copy only lacks entries. A member that has committed another entry in that place has
    /// writes that the cluster lacks.
    pub fn for_missing_entry(consensus: &Consensus, index: Index, term: Term) -> Self {
        if index <= consensus.status().commit {
            Self::Forked(LogPosition { index, term })
        } else {
            Self::Outdated
        }
    }
}

/// The progress of this node's admission. See the module documentation.
#[derive(Debug)]
pub struct Admission {
    /// The members that have confirmed this node so far. `None` after the admission.
    confirmed: Option<VecSet<NodeId>>,
    pub(super) last_hello_at: Instant,
    /// Whether the write that announces this boot is pending.
    is_announcing: bool,
    /// Whether this member must announce its boot again, only to add an entry to the log.
    pub wants_entry: bool,
    /// When this announced member last had contact with the leader of at least two voters.
    quorum_seen_at: Option<Instant>,
    dispute: Option<Dispute>,
    /// Why the replica must end. The core drops the replica when it finds a reason here.
    pub end: Option<ReplicaEnd>,
}

/// The last rejection that this member has ignored.
#[derive(Debug)]
struct Dispute {
    /// The address of the node that has rejected this member.
    address: String,
    received_at: Instant,
}

impl Admission {
    pub fn new(now: Instant) -> Self {
        Self {
            confirmed: Some(VecSet::new()),
            last_hello_at: now,
            is_announcing: false,
            wants_entry: false,
            quorum_seen_at: None,
            dispute: None,
            end: None,
        }
    }

    pub fn is_admitted(&self) -> bool {
        self.confirmed.is_none() && !self.has_ended()
    }

    pub fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    /// Asks the node to drop this replica. If this method is called again, the first reason is
    /// kept.
    pub fn end(&mut self, reason: ReplicaEnd) {
        self.end.get_or_insert(reason);
    }

    /// Records whether a quorum of at least two confirms this member. Runs once per tick.
    pub fn tick(&mut self, cx: &Context, conf: &ConfState) {
        if !conf.contains(cx.identity.node) || conf.voters.len() < 2 {
            self.quorum_seen_at = None;
        } else if cx.is_announced && cx.has_contact() {
            self.quorum_seen_at = Some(cx.now);
        }
    }

    fn has_quorum(&self, cx: &Context) -> bool {
        let max_age = timeouts::CONFIRMED.of(cx.settings.election);
        self.quorum_seen_at.is_some_and(|at| cx.now.since(at) < max_age)
    }

    /// Handles the claim of the node at `address` that this member was removed or is an old copy.
    pub fn on_rejection(&mut self, cx: &Context, address: &str, reason: ReplicaEnd) {
        if self.has_quorum(cx) {
            self.record_dispute(cx, address);
        } else {
            self.end(reason);
        }
    }

    /// Records a rejection that does not end this member.
    pub fn record_dispute(&mut self, cx: &Context, address: &str) {
        let address = address.to_owned();
        if self.recent_dispute(cx).is_none() && self.has_quorum(cx) {
            let address = address.clone();
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, address,
                    "another node rejects this member, but a quorum confirms it"
                );
            });
        }
        self.dispute = Some(Dispute { address, received_at: cx.now });
    }

    fn recent_dispute(&self, cx: &Context) -> Option<&Dispute> {
        self.dispute.as_ref().filter(|dispute| cx.now.since(dispute.received_at) < DISPUTE_MEMORY)
    }

    /// Returns the address of a node that has recently rejected this member, although a quorum
    /// confirms it.
    pub fn disputed_by(&self, cx: &Context) -> Option<&str> {
        let dispute = self.recent_dispute(cx).filter(|_| self.has_quorum(cx) && cx.has_contact());
        dispute.map(|dispute| &*dispute.address)
    }

    /// Admits this node once at least half of the voters have confirmed it, counting the node
    /// itself.
    pub fn admit_if_confirmed(&mut self, cx: &mut Context, consensus: &mut Consensus) {
        let Some(confirmed) = &self.confirmed else { return };
        let is_present = |id| id == cx.identity.node || confirmed.contains(&id);
        let voters = cx.peers.view.members.iter().filter(|member| member.is_voter);
        let count = voters.clone().count();
        let present = voters.filter(|voter| is_present(voter.id)).count();
        // Require only half of the voters, not a majority. In a joint configuration with four
        // voters in total, two of them can be a quorum.
        if present > 0 && present * 2 >= count && (present == count || !confirmed.is_empty()) {
            self.admit(cx, consensus);
        }
    }

    pub fn admit(&mut self, cx: &mut Context, consensus: &mut Consensus) {
        cx.was_admitted = true;
        if self.confirmed.take().is_some() {
            consensus.campaign_if_sole_voter();
        }
    }

    /// Handles the verdict in another member's reply to this node's hello.
    pub(super) fn on_verdict(
        &mut self,
        cx: &mut Context,
        consensus: &mut Consensus,
        from: NodeId,
        address: &str,
        verdict: &Verdict,
    ) {
        match *verdict {
            Verdict::Unknown => {}
            Verdict::Removed { may_return } => {
                self.on_rejection(cx, address, ReplicaEnd::Removed { may_return });
            }
            Verdict::Outdated => self.on_rejection(cx, address, ReplicaEnd::Outdated),
            Verdict::Welcome { acknowledged: (index, term), .. }
                if !consensus.reaches(index, term) =>
            {
                let reason = ReplicaEnd::for_missing_entry(consensus, index, term);
                self.on_rejection(cx, address, reason);
            }
            Verdict::Welcome { is_from_leader: true, .. } => self.admit(cx, consensus),
            Verdict::Welcome { .. } => {
                if let Some(confirmed) = &mut self.confirmed {
                    confirmed.insert(from);
                }
                self.admit_if_confirmed(cx, consensus);
            }
        }
    }

    /// Proposes the entry that announces this boot, once this node is admitted and has a leader.
    pub fn announce(&mut self, cx: &mut Context, writes: &mut PendingWrites, served_minutes: u8) {
        if self.is_announcing || !self.is_admitted() || cx.role.leader.is_none() {
            return;
        }
        self.wants_entry = false;
        let settings = &cx.settings;
        let stop_stage = cx.stop_stage();
        let zone = settings.zone.clone();
        let never_votes = !settings.may_vote;
        let priority = settings.voter_priority;
        let application_version = settings.application_version.as_ref().map(ToString::to_string);
        let library = with_served_minutes(env!("CARGO_PKG_VERSION"), served_minutes);
        let command = Command::Announce(Box::new(Announcement {
            // A repetition must not undo a move of the running member.
            address: settings.address.clone().filter(|_| !cx.is_announced),
            version: join_versions(&library, application_version.as_deref()),
            formats: settings.agreed_formats,
            candidacy: Candidacy { zone, never_votes, stop_stage, priority },
        }));
        self.is_announcing =
            writes.push_internal(cx, WriteOwner::Announcement, EncodedCommand::new(&command));
    }

    pub fn on_announced(&mut self, cx: &mut Context, response: &Response) {
        self.is_announcing = false;
        match response {
            Response::Applied(CommandResponse::Announced) => cx.is_announced = true,
            Response::Applied(
                CommandResponse::Superseded | CommandResponse::Rejected(Rejection::BootRepeated(_)),
            ) => self.end(ReplicaEnd::Outdated),
            _ => {}
        }
    }
}
