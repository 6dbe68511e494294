//! Links that work only in part, which heartbeats do not reveal.
//!
//! - If a link loses only large messages, a member answers heartbeats but acknowledges no entry. It
//!   is then *stalled*. A leader whose quorum is stalled gives way to the other voters.
//! - If a follower's write gets no response, the leader's own links may have lost it. The leader
//!   then tests them with a padded entry, which stalls its quorum if they are at fault.
//! - If the link between two followers is cut, one of them gets no reports from the other. They
//!   could not elect a new leader, so the current one must not stop.
//!
//! Each follower sends a [`LinkReport`] at least once per election timeout. Times are counted in
//! ticks and in *periods* of an election timeout, so a pause of this process does not look like a
//! fault of a link.
//!
//! The leader judges a stall, because a follower does not notice that a large write which it has
//! forwarded blocks its own acknowledgements.

use std::time::Duration;

use bytes::Bytes;

use crate::base::codec::impl_encode;
use crate::base::entry::ConfState;
use crate::base::ids::{Index, NodeId};
use crate::base::time::{Instant, timeouts};
use crate::base::vec_map::VecMap;
use crate::cluster::consensus::Consensus;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::replication::Context;
use crate::cluster::replication::disk::DiskState;
use crate::cluster::replication::snapshots::Snapshots;
use crate::requests::PendingWrites;
use crate::state_machine::Command;

/// The padding of a message that tests a link. It exceeds a jumbo frame.
pub(super) static PADDING: Bytes = Bytes::from_static(&[0; 10 << 10]);

/// What a follower tells the leader about its links. A voter also sends it to the other voters,
/// which only note that it has arrived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkReport {
    /// The members whose reports have recently arrived.
    pub heard: Vec<NodeId>,
    /// The voters that the leader hears, but whose reports have been missing for a while. Until
    /// then, a voter is in neither list.
    pub unheard: Vec<NodeId>,
    /// The last entry from the current leader that has arrived, or 0.
    pub received: Index,
    /// Whether the sender has a reason for missing acknowledgements, other than a broken link: a
    /// large message is still arriving, its disk is slow or full, it is storing a snapshot, or it
    /// ignores the offer of a snapshot because an earlier one has failed.
    pub is_busy: bool,
    /// Whether a write of the sender has been pending for a whole period.
    pub has_overdue_write: bool,
}

impl_encode!(struct LinkReport { heard, unheard, received, is_busy, has_overdue_write });

/// What this member has observed about the links.
#[derive(Debug, Default)]
pub struct Links {
    period_ends_at: Instant,
    next_report_at: Instant,
    /// Whether a member was added to `heard`, which causes an additional report.
    has_new_link: bool,
    /// See [`LinkReport::is_busy`]. It covers the time since the last report.
    is_busy: bool,
    /// On a follower: for how many further election timeouts each member counts as heard.
    heard: VecMap<NodeId, u32>,
    /// On a voter that follows: the election timeouts since the last report of each other voter.
    missed_reports: VecMap<NodeId, u32>,
    /// On a follower: the sequence number that its next write had at the start of this period.
    next_sequence: u64,
    /// On a follower: the same for the previous period. A pending write below it is overdue.
    overdue_sequence: u64,
    /// On the leader: the index of its last padded entry, and the earliest time for another one.
    padded_index: Index,
    next_padding_at: Instant,
    /// On the leader: the state of each follower.
    followers: VecMap<NodeId, FollowerLinks>,
}

#[derive(Debug, Default)]
struct FollowerLinks {
    /// The last entry that the follower has acknowledged.
    matched: Index,
    /// For how long the follower has lacked entries, and has made no progress.
    idle_time: Duration,
    report: LinkReport,
}

impl FollowerLinks {
    fn is_stalled(&self, cx: &Context) -> bool {
        self.idle_time >= timeouts::NO_PROGRESS.of(cx.settings.election)
    }
}

impl Links {
    pub(super) fn on_leader_changed(&mut self) {
        *self = Self::default();
    }

    pub fn on_report(&mut self, cx: &mut Context, from: NodeId, report: LinkReport) {
        if !cx.is_leader() {
            self.missed_reports.remove(&from);
            if self.heard.insert(from, timeouts::LINK_HEARD.count()).is_none() {
                // A rolling restart waits until the leader knows that this link works.
                self.has_new_link = true;
            }
            return;
        }
        let follower = self.followers.get_or_default(from);
        // Forwarded writes delay the acknowledgements, because both use the bulk lane.
        let is_forwarding = cx.peers.take_bulk_arrival(from) && report.received > follower.matched;
        if report.is_busy || is_forwarding {
            follower.idle_time = Duration::ZERO;
        }
        follower.report = report;
    }

    /// Runs once per tick on a follower, and sends its report if that is due.
    pub(super) fn report(
        &mut self,
        cx: &mut Context,
        conf: &ConfState,
        consensus: &Consensus,
        disk: &DiskState,
        snapshots: &Snapshots,
        writes: &PendingWrites,
    ) {
        let leader = cx.role.leader;
        let is_receiving = leader.is_some_and(|leader| cx.peers.take_bulk_arrival(leader));
        self.is_busy |= is_receiving || disk.is_overdue() || disk.is_full();
        self.is_busy |= snapshots.delays_transfer(cx);
        if cx.now >= self.period_ends_at {
            self.period_ends_at = cx.now.after(cx.settings.election);
            self.overdue_sequence = self.next_sequence;
            self.next_sequence = writes.next_sequence();
            self.count_period(cx, conf);
        }
        if cx.now >= self.next_report_at {
            self.next_report_at = cx.now.after(cx.settings.link_report_interval());
        } else if !self.has_new_link {
            return;
        }
        self.has_new_link = false;

        let unheard =
            self.missed_reports.iter().filter(|(_, count)| **count >= timeouts::LINK_CUT.count());
        let report = EnvelopeBody::Links(LinkReport {
            heard: self.heard.keys().copied().collect(),
            unheard: unheard.map(|(id, _)| *id).collect(),
            received: consensus.last_index_in_term(),
            is_busy: std::mem::take(&mut self.is_busy),
            has_overdue_write: writes.oldest_sequence() < self.overdue_sequence,
        });
        for id in cx.peers.others() {
            // This member may lag, and not know yet that a member that it hears has become a voter.
            let is_peer = conf.is_voter(id) || self.heard.contains_key(&id);
            if Some(id) == leader || (is_peer && conf.is_voter(cx.identity.node)) {
                cx.send(id, &report);
            }
        }
    }

    /// Counts an election timeout toward the silence of the other followers.
    fn count_period(&mut self, cx: &Context, conf: &ConfState) {
        self.heard.retain(|_, periods| {
            *periods -= 1;
            *periods > 0
        });
        // A voter that the leader does not hear either is down, which says nothing about the link.
        let is_expected = |id: &NodeId| {
            let both_vote = conf.is_voter(*id) && conf.is_voter(cx.identity.node);
            cx.is_heard_by_leader(*id) && both_vote && Some(*id) != cx.role.leader
        };
        let count =
            |id| (id, self.missed_reports.get(&id).map_or(1, |missed| missed.saturating_add(1)));
        self.missed_reports =
            cx.peers.others().into_iter().filter(is_expected).map(count).collect();
    }

    /// Runs once per tick on the leader, and measures for how long each follower makes no progress.
    pub(super) fn watch_followers(
        &mut self,
        cx: &Context,
        consensus: &Consensus,
        snapshots: &Snapshots,
    ) {
        let status = consensus.status();
        self.followers.retain(|id, _| cx.peers.is_member(*id));
        for peer in status.peers {
            let follower = self.followers.get_or_default(peer.id);
            let was_stalled = follower.is_stalled(cx);
            let has_advanced = peer.matched > follower.matched;
            follower.matched = peer.matched;
            if cx.has_stopped_answering(peer.id) {
                *follower = FollowerLinks::default();
            } else if has_advanced || peer.matched >= status.last_index {
                follower.idle_time = Duration::ZERO;
            } else if !peer.needs_snapshot || snapshots.awaits_receiver(peer.id) {
                // The time in which this leader writes or reads a snapshot does not count.
                follower.idle_time = follower.idle_time.saturating_add(cx.settings.tick);
            }
            if follower.is_stalled(cx) && !was_stalled {
                let peer = cx.peers.name(peer.id);
                cx.report(move |cluster, member| {
                    tracing::warn!(%cluster, member, peer, "only small messages reach a member");
                });
            }
        }
    }

    /// Runs once per tick on the leader, and proposes a padded entry after an overdue write.
    ///
    /// A link that loses a forwarded write can be at fault at either end. Only a large entry shows
    /// whether the links of this leader to the other voters work.
    pub fn test_own_links(&mut self, cx: &Context, consensus: &mut Consensus, disk: &DiskState) {
        let is_waiting = |follower: &FollowerLinks| {
            follower.report.has_overdue_write && !follower.report.is_busy
        };
        let is_due = self.followers.values().any(is_waiting)
            && cx.now >= self.next_padding_at
            && consensus.status().commit >= self.padded_index
            && disk.refusal(cx).is_none();
        if !is_due {
            return;
        }
        let command = Command::Padding { bytes: PADDING.clone() };
        // If the log rejects the entry, the next tick tries again.
        if consensus.propose(vec![cx.encode_once(&command)]).is_ok() {
            self.padded_index = consensus.last_index();
            self.next_padding_at = cx.now.after(timeouts::NO_PROGRESS.of(cx.settings.election));
        }
    }

    pub(super) fn is_stalled(&self, cx: &Context, id: NodeId) -> bool {
        self.followers.get(&id).is_some_and(|follower| follower.is_stalled(cx))
    }

    /// Returns whether this leader hears a quorum, but replicates to none.
    pub(super) fn is_quorum_stalled(&self, cx: &Context, conf: &ConfState) -> bool {
        let answers = |id| !cx.has_stopped_answering(id);
        conf.is_quorum(answers) && !conf.is_quorum(|id| answers(id) && !self.is_stalled(cx, id))
    }

    /// Returns whether this leader cannot commit, and the other voters could elect another one.
    pub fn must_give_way(&self, cx: &Context, conf: &ConfState) -> bool {
        // The link to a voter may be cut only for this leader.
        let is_reported =
            |id| self.followers.values().any(|follower| follower.report.heard.contains(&id));
        let can_vote =
            |id| id != cx.identity.node && (!cx.has_stopped_answering(id) || is_reported(id));
        self.is_quorum_stalled(cx, conf) && conf.is_quorum(can_vote)
    }

    /// Returns a voter that this leader hears, but the voter `id` does not.
    pub(super) fn unheard_by(&self, id: NodeId, conf: &ConfState) -> Option<NodeId> {
        let follower = self.followers.get(&id).filter(|_| conf.is_voter(id))?;
        follower.report.unheard.iter().copied().find(|other| conf.is_voter(*other))
    }

    /// Returns whether one of the followers `voters` has working links to `quorum` of them, itself
    /// included.
    pub(super) fn can_elect(&self, voters: &[NodeId], quorum: usize) -> bool {
        voters.iter().any(|candidate| {
            let is_linked = |voter: &&NodeId| self.is_linked(*candidate, **voter);
            voters.iter().filter(is_linked).count() + 1 >= quorum
        })
    }

    /// Returns whether the follower `id` or another one reports that a link between them is cut.
    pub(super) fn has_cut_link(&self, id: NodeId) -> bool {
        self.followers.iter().any(|(reporter, follower)| {
            follower.report.unheard.iter().any(|unheard| [*reporter, *unheard].contains(&id))
        })
    }

    /// Returns whether two followers have reported that they hear each other.
    fn is_linked(&self, one: NodeId, other: NodeId) -> bool {
        let hears = |one: NodeId, other: NodeId| {
            self.followers.get(&one).is_some_and(|follower| follower.report.heard.contains(&other))
        };
        hears(one, other) && hears(other, one)
    }
}
