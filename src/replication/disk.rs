//! Slow and full disks: members without room for new entries, and what their cluster does.
//!
//! The log of a member always has a reserve (`src/storage/wal/segment.rs`). When the disk has no
//! room for the whole reserve, the member takes no more entries, and reports this to its leader:
//!
//! | members with room | what happens |
//! |---|---|
//! | a majority | they continue alone, and a leader without room transfers its leadership |
//! | fewer | the leader reports this to all members, and writes of callers fail |
//!
//! A member without room always fails the writes of its own callers, because it would never learn
//! their results. If no majority has room, the leader accepts only lease renewals and small
//! internal writes of its own node, such as the deletion of abandoned keys. All members store these
//! entries, if necessary in the reserves of their logs.
//!
//! Reports are repeated with every tick, and expire after an election timeout. The cluster
//! therefore resumes automatically when there is room again.

use super::consensus::Message;
use super::context::Context;
use super::envelope::EnvelopeBody;
use crate::ids::NodeId;
use crate::time::Instant;

/// The largest append that may use the reserve of the log, which has up to 1 MiB.
const MAX_RESERVE_APPEND_BYTES: usize = 16 << 10;

/// The state of the disks, as far as this member knows it.
#[derive(Debug, Default)]
pub struct DiskState {
    /// Whether the disk of this member has no room for new entries.
    pub is_full: bool,
    /// Whether the log has no room, and whether too many values wait for a snapshot.
    is_log_full: bool,
    is_snapshot_overdue: bool,
    /// Whether a log sync is overdue, and whether committed entries wait too long for their values.
    is_sync_overdue: bool,
    is_apply_overdue: bool,
    /// Since when one of these two is true.
    overdue_since: Option<Instant>,
    /// When it was last known that no majority of the members has room. Followers learn this from
    /// the leader.
    no_majority_at: Option<Instant>,
}

impl DiskState {
    /// Records that the running log sync is overdue, or that it has completed.
    pub fn set_overdue(&mut self, cx: &Context, is_overdue: bool) {
        if is_overdue && !self.is_sync_overdue {
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, "the disk is too slow: a log write has not completed"
                );
            });
        } else if !is_overdue && self.is_sync_overdue {
            cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, "the disk has completed the slow log write");
            });
        }
        self.is_sync_overdue = is_overdue;
        self.update(cx);
    }

    /// Records whether the member lags with its snapshots or with its entries. Runs once per tick.
    ///
    /// It then takes no new entries, as with a full or a slow disk, so its memory stays bounded.
    pub fn set_backlog(&mut self, cx: &Context, is_snapshot_overdue: bool, is_apply_overdue: bool) {
        let was_lagging = self.is_snapshot_overdue || self.is_apply_overdue;
        (self.is_snapshot_overdue, self.is_apply_overdue) = (is_snapshot_overdue, is_apply_overdue);
        if (is_snapshot_overdue || is_apply_overdue) && !was_lagging {
            let waiting =
                if is_snapshot_overdue { "values for a snapshot" } else { "entries for values" };
            cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, waiting, "the history files hold up new entries");
            });
        }
        self.update(cx);
    }

    fn update(&mut self, cx: &Context) {
        self.is_full = self.is_log_full || self.is_snapshot_overdue;
        let is_overdue = self.is_sync_overdue || self.is_apply_overdue;
        self.overdue_since = self.overdue_since.or(Some(cx.now)).filter(|_| is_overdue);
    }

    /// Returns whether the member must take no entries for now, because its disk is slow.
    pub fn is_overdue(&self) -> bool {
        self.overdue_since.is_some()
    }

    /// Records that the disk is full, or has room again.
    pub fn set_full(&mut self, cx: &Context, is_full: bool) {
        self.is_log_full = is_full;
        self.update(cx);
        cx.report(move |cluster, member| {
            if is_full {
                tracing::warn!(%cluster, member, "the disk is full: this member takes no entries");
            } else {
                tracing::info!(%cluster, member, "the disk has room again");
            }
        });
    }

    /// Handles the report of another member that its disk is full, or of the leader that no
    /// majority has room.
    pub fn on_report(&mut self, cx: &mut Context, from: NodeId) {
        if cx.is_leader() {
            let is_member = cx.peers.is_member(from);
            if let Some(peer) = cx.peers.by_id.get_mut(&from).filter(|_| is_member) {
                peer.disk_full_at = Some(cx.now);
            }
        } else if cx.role.leader == Some(from) {
            self.no_majority_at = Some(cx.now);
        }
    }

    /// Returns whether the running log sync has been overdue for an election timeout.
    pub fn is_stalled(&self, cx: &Context) -> bool {
        self.overdue_since.is_some_and(|since| cx.now.since(since) >= cx.settings.election)
    }

    /// Returns whether writes of callers must fail because no majority has room on its disks.
    pub fn is_cluster_full(&self, cx: &Context) -> bool {
        is_recent(cx, self.no_majority_at)
    }

    /// Returns the reason if writes of callers on this member must fail because of full disks.
    ///
    /// A member that takes no entries never learns the results of its writes, so it fails them at
    /// once, even if the other members have room.
    pub fn refusal(&self, cx: &Context) -> Option<&'static str> {
        if self.is_log_full {
            return Some("the disk of this member is full");
        }
        if self.is_snapshot_overdue {
            return Some("this member cannot save its new values in a snapshot");
        }
        self.is_cluster_full(cx).then_some("no majority of the members has room on its disk")
    }

    /// Returns whether the disk can store the entries of an append now.
    ///
    /// On a full disk, this member takes none, because others have room for them. If no majority
    /// has room, it takes small appends, such as lease renewals. A large one could fill the
    /// reserve, and then the member could not even store its vote.
    pub fn accepts(&self, cx: &Context, append: &Message) -> bool {
        let is_small = || append.size_hint() <= MAX_RESERVE_APPEND_BYTES;
        self.overdue_since.is_none() && (!self.is_full || (self.is_cluster_full(cx) && is_small()))
    }

    /// Reports full disks to the other members. Runs once per tick, and when this disk changes.
    ///
    /// Returns whether this leader must transfer its leadership, because it has no room but others
    /// do.
    pub fn report(&mut self, cx: &mut Context, voters: &[NodeId]) -> bool {
        if !cx.is_leader() {
            if let Some(leader) = cx.role.leader.filter(|_| self.is_full) {
                cx.send(leader, &EnvelopeBody::DiskFull);
            }
            return false;
        }
        let has_report = cx.peers.by_id.values().any(|peer| peer.disk_full_at.is_some());
        let has_majority = if self.is_full || has_report {
            self.has_majority_room(cx, voters)
        } else {
            Some(true)
        };
        match has_majority {
            // Too few members are active to tell. The last report holds until it expires.
            None => false,
            Some(true) => {
                self.no_majority_at = None;
                self.is_full
            }
            Some(false) => {
                self.no_majority_at = Some(cx.now);
                for id in cx.peers.others() {
                    cx.send(id, &EnvelopeBody::DiskFull);
                }
                false
            }
        }
    }

    /// Returns whether a majority of the voters has room. `None` if too few of them respond.
    ///
    /// A member counts as full only after its own report, and as missing only after an election
    /// timeout of silence. Otherwise a late heartbeat could make the cluster refuse writes.
    fn has_majority_room(&self, cx: &Context, voters: &[NodeId]) -> Option<bool> {
        let others = voters.iter().filter(|id| **id != cx.identity.node && !cx.peers.is_lost(**id));
        let with_room = others.clone().filter(|id| !is_peer_full(cx, **id)).count()
            + usize::from(!self.is_full);
        let majority = voters.len() / 2 + 1;
        (others.count() + 1 >= majority).then_some(with_room >= majority)
    }
}

/// Returns whether a member has recently reported a full disk to this leader.
pub fn is_peer_full(cx: &Context, id: NodeId) -> bool {
    is_recent(cx, cx.peers.by_id.get(&id).and_then(|peer| peer.disk_full_at))
}

fn is_recent(cx: &Context, reported_at: Option<Instant>) -> bool {
    reported_at.is_some_and(|at| cx.now.since(at) < cx.settings.election)
}
