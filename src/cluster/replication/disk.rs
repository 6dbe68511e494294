//! Slow and full disks: members without room for new entries, and what their cluster does.
//!
//! Log space is freed only after a snapshot, and writing the snapshot takes space too. So a member
//! stops accepting data early, while its next snapshot and a margin still fit ([`DiskSpace`]). If
//! something else fills the disk, the log still has a reserve (`src/storage/wal/segment.rs`). Each
//! member reports its [`DiskRoom`] to the leader:
//!
//! | a majority has room for | what happens |
//! |---|---|
//! | data | it continues, also without the others |
//! | cleanup | only writes that add no data, or free more than they add, succeed |
//! | renewals | only renewals and the small internal writes of the leader's node use the reserves |
//!
//! A member with less room than a majority accepts log entries and compacts the history only while
//! its next snapshot fits. Once the snapshot no longer fits, the member transfers its leadership.
//! It also sends no writes of its own callers except renewals, because without new entries it would
//! never learn their results.
//!
//! A burst or a catch-up can fill a small disk until its next snapshot. So writes first wait for
//! room, and fail only if the [`DiskShortage`] lasts. New data waits in the driver's write queue.
//! A write that has passed that queue waits among the pending writes (`writes.rs`).
//!
//! That wait counts from the start of the shortage, and not for each write. So a disk that stays
//! full delays the callers only once.
//!
//! Reports are repeated with every tick, and expire after an election timeout. The cluster
//! therefore resumes automatically when there is room again.

use std::time::Duration;

use super::context::Context;
use super::sync_timer::SyncTimer;
use crate::base::ids::{Index, NodeId};
use crate::base::time::{Instant, timeouts};
use crate::cluster::consensus::Message;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::io::Output;
use crate::mvcc::Mvcc;
use crate::requests::quota::is_cleanup;
use crate::state_machine::{Command, StateMachine};

/// The size of the largest append that may use the log's reserve. The reserve is up to 1 MiB of
/// disk space, set aside for when the disk is full.
const MAX_RESERVE_APPEND_BYTES: usize = 16 << 10;

/// The kinds of writes for which a disk has room. Each variant includes the earlier variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskRoom {
    Renewals,
    /// Deletions, compactions, leases, locks and claims.
    Cleanup,
    Data,
}

impl DiskRoom {
    pub fn allows(self, command: &Command, machine: &StateMachine) -> bool {
        match self {
            Self::Renewals => {
                matches!(command, Command::Renew { .. } | Command::ProcessConnected { .. })
            }
            Self::Cleanup => is_cleanup(&machine.reader(), command),
            Self::Data => true,
        }
    }
}

/// The `DiskRoom` that was reported for one member or for a majority, and the time of the report.
#[derive(Clone, Copy, Debug)]
pub struct DiskReport {
    pub room: DiskRoom,
    pub reported_at: Instant,
}

/// The free space of this member, compared with what its next snapshot needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    #[default]
    Ample,
    /// The member takes its snapshots early, and limits the history to what fits.
    Tight,
    /// The next snapshot fits, but less than `disk_margin_bytes` would remain. The member refuses
    /// writes from its callers if they add data.
    Low,
    /// Less than an eighth of `disk_margin_bytes` would remain after the next snapshot, if the log
    /// grew once more.
    Exhausted,
}

/// A period in which this member or a majority has no room for one kind of writes.
#[derive(Clone, Copy, Debug)]
enum DiskShortage {
    /// These writes wait, because a compaction and a snapshot may free space.
    Recent { since: Instant },
    /// These writes fail.
    Lasting,
}

impl DiskShortage {
    fn is_recent(self) -> bool {
        matches!(self, Self::Recent { .. })
    }
}

/// The state of the disks, as far as this member knows it.
#[derive(Debug, Default)]
pub struct DiskState {
    /// Whether the data directory was deleted or replaced while this member ran.
    pub is_directory_lost: bool,
    /// `None` if the free space is unknown.
    pub free_bytes: Option<u64>,
    pub space: DiskSpace,
    pub syncs: SyncTimer,
    /// The part of the free space that further entries may take.
    spare_bytes: Option<u64>,
    /// The free space below which this member accepts no data.
    needed_bytes: u64,
    /// When an append last needed more than `spare_bytes`. Reset after an election timeout.
    exceeded_at: Option<Instant>,
    /// When this member last asked for a measurement of the free space.
    measured_at: Instant,
    /// Whether the disk has no room for the reserve of the log.
    is_log_full: bool,
    /// Whether too many values stay in memory because no snapshot has saved them yet.
    is_snapshot_overdue: bool,
    /// Whether a log sync is overdue.
    is_sync_overdue: bool,
    /// Whether committed entries have waited too long for values to be read from the disk.
    is_apply_overdue: bool,
    /// Since when `is_sync_overdue` or `is_apply_overdue` has been true.
    overdue_since: Option<Instant>,
    /// Since when this member has been rejecting log entries for lack of disk space.
    rejecting_since: Option<Instant>,
    /// The latest report that no majority has room for data. The leader computes it, and sends it
    /// to the followers.
    majority: Option<DiskReport>,
    data_shortage: Option<DiskShortage>,
    cleanup_shortage: Option<DiskShortage>,
}

impl DiskState {
    pub fn set_directory_lost(&mut self, cx: &Context) {
        self.is_directory_lost = true;
        cx.report(move |cluster, member| {
            tracing::error!(%cluster, member, "the data directory was deleted or replaced");
        });
    }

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
        self.update_overdue_since(cx);
    }

    /// Records whether the member lags in saving snapshots or in applying entries.
    ///
    /// Runs once per tick. To keep its memory bounded, a member that lags accepts no new
    /// entries, just as if its disk were full or slow.
    pub fn set_backlog(&mut self, cx: &Context, is_snapshot_overdue: bool, is_apply_overdue: bool) {
        let was_lagging = self.is_snapshot_overdue || self.is_apply_overdue;
        self.is_snapshot_overdue = is_snapshot_overdue;
        self.is_apply_overdue = is_apply_overdue;
        if (is_snapshot_overdue || is_apply_overdue) && !was_lagging {
            let waiting =
                if is_snapshot_overdue { "values for a snapshot" } else { "entries for values" };
            cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, waiting, "the history files hold up new entries");
            });
        }
        self.update_overdue_since(cx);
    }

    fn update_overdue_since(&mut self, cx: &Context) {
        let is_overdue = self.is_sync_overdue || self.is_apply_overdue;
        self.overdue_since = is_overdue.then_some(self.overdue_since.unwrap_or(cx.now));
    }

    /// Returns whether the member must take no entries for now, because its disk is slow.
    pub fn is_overdue(&self) -> bool {
        self.overdue_since.is_some()
    }

    /// Returns the start and the reason of the outage, if a full or slow disk blocks new entries.
    pub fn outage(&self) -> Option<(Instant, &'static str)> {
        let full = self.rejecting_since.map(|since| (since, "the disk of this member is full"));
        full.or(self.overdue_since.map(|since| (since, "the disk of this member is too slow")))
    }

    /// Returns whether this member rejects entries because it lacks disk space.
    pub fn is_rejecting(&self) -> bool {
        self.rejecting_since.is_some()
    }

    /// Returns whether the disk of this member has no room for data.
    pub fn is_full(&self) -> bool {
        self.own_room() < DiskRoom::Data
    }

    fn own_room(&self) -> DiskRoom {
        if self.is_log_full || self.is_snapshot_overdue {
            DiskRoom::Renewals
        } else if self.space >= DiskSpace::Low || self.exceeded_at.is_some() {
            DiskRoom::Cleanup
        } else {
            DiskRoom::Data
        }
    }

    /// Records that the log has no room for its reserve, or has room again.
    pub fn set_full(&mut self, cx: &Context, is_full: bool) {
        self.is_log_full = is_full;
        cx.report(move |cluster, member| {
            if is_full {
                tracing::warn!(%cluster, member, "the disk is full: this member takes no entries");
            } else {
                tracing::info!(%cluster, member, "the disk has room again");
            }
        });
    }

    /// Asks for a measurement of the free space, unless the last request is recent.
    ///
    /// `saved` is the index of the last snapshot.
    pub fn measure_if_due(&mut self, cx: &mut Context, saved: Index) {
        if cx.now.since(self.measured_at) >= timeouts::SPACE_CHECK.of(cx.settings.election) {
            self.measured_at = cx.now;
            // The log also measures the free space again after a release.
            cx.push(Output::ReleaseLog(saved));
        }
    }

    /// Compares the free space with the size of the next snapshot.
    pub fn set_needed(&mut self, cx: &mut Context, snapshot_bytes: u64) {
        let Some(free_bytes) = self.free_bytes else { return };
        let margin = cx.settings.disk_margin_bytes;
        let was_low = self.space >= DiskSpace::Low;
        // Require more free space to leave `Low` than to enter it, so that the state does not
        // alternate.
        let needed_bytes = snapshot_bytes + margin + if was_low { margin / 8 } else { 0 };
        self.needed_bytes = needed_bytes;
        // If the log took the room of the snapshot, the member could never free any space again.
        let reserved_bytes = snapshot_bytes + cx.settings.log_growth_bytes;
        self.spare_bytes = Some(free_bytes.saturating_sub(reserved_bytes));
        self.space = match free_bytes {
            free if free < reserved_bytes + margin / 8 => DiskSpace::Exhausted,
            free if free < needed_bytes => DiskSpace::Low,
            free if free < 4 * snapshot_bytes + 2 * margin => DiskSpace::Tight,
            _ => DiskSpace::Ample,
        };

        if self.space >= DiskSpace::Low && !was_low {
            cx.push(Output::RemoveUnused);
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, free_bytes, needed_bytes,
                    "the disk is nearly full: this member accepts no data"
                );
            });
        } else if self.space < DiskSpace::Low && was_low {
            cx.report(
                |cluster, member| tracing::info!(%cluster, member, "the disk has room again"),
            );
        }
    }

    /// Handles a `DiskFull` message.
    ///
    /// From a follower, the message means that the follower's disk is full. From the leader, it
    /// means that no majority has room for data.
    pub fn on_report(&mut self, cx: &mut Context, from: NodeId, allows_cleanup: bool) {
        let room = if allows_cleanup { DiskRoom::Cleanup } else { DiskRoom::Renewals };
        let report = DiskReport { room, reported_at: cx.now };
        if cx.is_leader() {
            if cx.peers.is_member(from)
                && let Some(peer) = cx.peers.by_id.get_mut(&from)
            {
                peer.disk_report = Some(report);
            }
        } else if cx.role.leader == Some(from) {
            self.majority = Some(report);
        }
    }

    /// Returns the time that this disk needs for a sync, or for which it has hung so far.
    pub fn sync_time(&self, cx: &Context) -> Duration {
        let hung_for = |since| cx.now.since(since) + timeouts::SLOW_DISK.of(cx.settings.election);
        self.syncs.sync_time().max(self.overdue_since.map_or_default(hung_for))
    }

    /// Returns the room that a majority of the voters has.
    pub fn majority_room(&self, cx: &Context) -> DiskRoom {
        reported_room(cx, self.majority)
    }

    /// Returns whether this member rejects entries. It does so when it is short of disk space and a
    /// majority with more room can commit them.
    fn rejects_entries(&self, cx: &Context) -> bool {
        (self.own_room() == DiskRoom::Renewals || self.space == DiskSpace::Exhausted)
            && self.majority_room(cx) > self.own_room()
    }

    /// Returns whether this member is short of disk space, but can still store a compaction's
    /// entry.
    pub fn needs_compaction(&self, cx: &Context) -> bool {
        self.space >= DiskSpace::Low
            && self.own_room() == DiskRoom::Cleanup
            && !self.rejects_entries(cx)
    }

    /// Returns how much history fits on a disk whose space is tight, or `None` for any other disk.
    ///
    /// A compaction frees space only with a later snapshot, so the limit leaves a second margin for
    /// the writes until then. The compacted records in the files count as free space. Otherwise
    /// each call before that snapshot would ask for another compaction.
    pub fn fitting_history_bytes(&self, cx: &Context, mvcc: &Mvcc) -> Option<u64> {
        let free_bytes = self.tight_free_bytes()?;
        let saved_bytes = mvcc.files().map_or(0, |files| files.record_bytes());
        // Leave another half of a margin, so that writes wait for a snapshot less often.
        let slack_bytes = cx.settings.disk_margin_bytes / 2 * 3;
        let taken_bytes = mvcc.live_bytes() + self.needed_bytes + slack_bytes;
        Some((free_bytes + saved_bytes).saturating_sub(taken_bytes))
    }

    /// Returns how many more margins fit on a disk whose space is tight. `None` for any other disk.
    pub fn spare_margins(&self, cx: &Context) -> Option<u64> {
        let spare_bytes = self.tight_free_bytes()?.saturating_sub(self.needed_bytes);
        spare_bytes.checked_div(cx.settings.disk_margin_bytes)
    }

    /// Returns the free space if it is tight, but this member still accepts data.
    fn tight_free_bytes(&self) -> Option<u64> {
        let is_tight = self.space == DiskSpace::Tight && !self.is_full() && !self.is_directory_lost;
        self.free_bytes.filter(|_| is_tight)
    }

    /// Returns why there is no room for writes that add data, or `None` if there is room.
    pub fn refusal(&self, cx: &Context) -> Option<&'static str> {
        Some(match self.own_room() {
            DiskRoom::Renewals if self.is_log_full => "the disk of this member is full",
            DiskRoom::Renewals => "this member cannot save its new values in a snapshot",
            DiskRoom::Cleanup => "the disk of this member is nearly full",
            DiskRoom::Data if self.majority_room(cx) == DiskRoom::Data => return None,
            DiskRoom::Data => "no majority of the voters has room on its disk",
        })
    }

    /// Decides whether the writes without room wait or fail. Returns whether a wait has ended.
    pub fn update_shortage(&mut self, cx: &Context) -> bool {
        let least_room = self.own_room().min(self.majority_room(cx));
        let room = if self.rejects_entries(cx) { DiskRoom::Renewals } else { least_room };
        // A full log or an overdue snapshot is not the result of a short burst.
        let may_wait = least_room > DiskRoom::Renewals;
        let max_wait = || timeouts::SHORTAGE.of(cx.settings.election);
        let mut has_wait_ended = false;
        for (needed, shortage) in [
            (DiskRoom::Data, &mut self.data_shortage),
            (DiskRoom::Cleanup, &mut self.cleanup_shortage),
        ] {
            let was_recent = shortage.is_some_and(DiskShortage::is_recent);
            *shortage = match shortage.unwrap_or(DiskShortage::Recent { since: cx.now }) {
                _ if room >= needed => None,
                DiskShortage::Recent { since } if may_wait && cx.now.since(since) < max_wait() => {
                    Some(DiskShortage::Recent { since })
                }
                _ => Some(DiskShortage::Lasting),
            };
            has_wait_ended |= was_recent && !shortage.is_some_and(DiskShortage::is_recent);
        }
        has_wait_ended
    }

    /// Returns which writes of callers do not wait for room.
    pub fn room_without_wait(&self) -> DiskRoom {
        self.room_left_by(DiskShortage::is_recent)
    }

    /// Returns which writes of callers do not fail for lack of room.
    pub fn room_without_failure(&self) -> DiskRoom {
        self.room_left_by(|shortage| !shortage.is_recent())
    }

    /// Returns the room that is left if only the selected shortages count.
    fn room_left_by(&self, is_selected: fn(DiskShortage) -> bool) -> DiskRoom {
        if self.cleanup_shortage.is_some_and(is_selected) {
            DiskRoom::Renewals
        } else if self.data_shortage.is_some_and(is_selected) {
            DiskRoom::Cleanup
        } else {
            DiskRoom::Data
        }
    }

    /// Returns since when the writes that add data wait for room. `None` if they pass or fail.
    pub fn data_writes_wait_since(&self) -> Option<Instant> {
        match self.data_shortage? {
            DiskShortage::Recent { since } => Some(since),
            DiskShortage::Lasting => None,
        }
    }

    /// Reserves disk space for the entries in `append`. Returns false if there is not enough.
    ///
    /// Only small appends, such as renewals, may use the reserve of the log. A large append could
    /// fill the reserve, and then the member could not even store its vote.
    ///
    /// A member that is catching up receives committed entries, which the other members had room
    /// for. It accepts them only while its next snapshot still fits, even if the other disks are
    /// now just as full.
    pub fn reserve(&mut self, cx: &Context, append: &Message) -> bool {
        let bytes = append.size_hint();
        // The entries are stored twice: once in the log, and later in a history file, where they
        // take a quarter more space. Together that is 9/4 of their size.
        let needed = bytes as u64 * 9 / 4;
        let is_affordable =
            self.spare_bytes.is_none_or(|spare| needed <= spare) || append.backlog_bytes() == 0;
        let fits = bytes <= MAX_RESERVE_APPEND_BYTES
            || (self.own_room() > DiskRoom::Renewals && is_affordable);
        let is_accepted = fits && !self.rejects_entries(cx);
        if is_accepted {
            self.spare_bytes = self.spare_bytes.map(|spare| spare.saturating_sub(needed));
        } else if !is_affordable {
            self.exceeded_at = Some(cx.now);
        }
        is_accepted
    }

    /// Reports full disks to the other members. Runs once per tick, and when the state of this
    /// member's disk changes.
    ///
    /// Returns whether this leader must transfer its leadership, because a majority has more room.
    pub fn report(&mut self, cx: &mut Context, voters: &[NodeId]) -> bool {
        self.exceeded_at.take_if(|at| cx.now.since(*at) >= cx.settings.election);
        let own = self.own_room();
        let is_rejecting = self.exceeded_at.is_some() || self.rejects_entries(cx);
        self.rejecting_since = is_rejecting.then_some(self.rejecting_since.unwrap_or(cx.now));

        let body = |room| EnvelopeBody::DiskFull { allows_cleanup: room == DiskRoom::Cleanup };
        if !cx.is_leader() {
            if self.is_full()
                && let Some(leader) = cx.role.leader
            {
                cx.send(leader, &body(own));
            }
            return false;
        }

        let has_report = cx.peers.by_id.values().any(|peer| peer.disk_report.is_some());
        let room =
            if self.is_full() || has_report { self.count_room(cx, voters) } else { Some(own) };
        // If too few voters respond to determine the majority's room, keep `self.majority` until it
        // expires.
        let Some(room) = room else { return false };
        self.majority = (room < DiskRoom::Data).then_some(DiskReport { room, reported_at: cx.now });
        if self.majority.is_some() {
            for id in cx.peers.others() {
                cx.send(id, &body(room));
            }
        }
        self.rejects_entries(cx)
    }

    /// Returns the room that a majority of the voters has. `None` if too few of them respond.
    ///
    /// A member counts as full only after its own report, and as missing only after an election
    /// timeout of silence. Otherwise a late heartbeat could make the cluster refuse writes.
    fn count_room(&self, cx: &Context, voters: &[NodeId]) -> Option<DiskRoom> {
        let others =
            voters.iter().filter(|id| **id != cx.identity.node && !cx.has_stopped_answering(**id));
        let rooms = others.map(|id| peer_room(cx, *id)).chain([self.own_room()]);
        let has_majority = |room: &DiskRoom| {
            rooms.clone().filter(|other| other >= room).count() > voters.len() / 2
        };
        [DiskRoom::Data, DiskRoom::Cleanup, DiskRoom::Renewals].into_iter().find(has_majority)
    }
}

/// Returns the room that a member has recently reported to this leader.
pub fn peer_room(cx: &Context, id: NodeId) -> DiskRoom {
    reported_room(cx, cx.peers.by_id.get(&id).and_then(|peer| peer.disk_report))
}

/// Returns the members that have recently reported to this leader that they have no room for data.
pub fn full_peers(cx: &Context) -> impl Iterator<Item = NodeId> {
    cx.peers.by_id.keys().copied().filter(|id| peer_room(cx, *id) < DiskRoom::Data)
}

fn reported_room(cx: &Context, report: Option<DiskReport>) -> DiskRoom {
    let recent = report.filter(|report| cx.now.since(report.reported_at) < cx.settings.election);
    recent.map_or(DiskRoom::Data, |report| report.room)
}
