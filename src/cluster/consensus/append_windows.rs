//! Decides which appends of a leader may carry entries.
//!
//! The `raft` crate limits only the number of appends in flight, and exceeds that limit after each
//! response to a heartbeat. After a loss, it repeats a whole append for each such response. A
//! transport that delivers many delayed heartbeats would multiply a backlog.
//!
//! So the crate gets a window of a single append, which [`AppendWindows::fill`] empties whenever
//! the real window has room. [`AppendWindows::filter`] removes the entries from all other appends.
//! An empty append is still sent if it announces a commit that no commit notice has covered, and
//! otherwise once in a heartbeat interval, because its response shows whether the logs match.
//!
//! A leader repeats entries only after the follower has accepted an append, and then as in the
//! slow start of TCP: it sends one append, and then keeps about as many bytes in flight as the
//! follower has acknowledged since the loss. Delayed rejections can report one loss many times, so
//! the next start waits until the follower has acknowledged more, or until the next heartbeat.
//! A follower with a full disk discards the entries, so it waits for several heartbeats.
//!
//! Each start follows the same envelopes: a heartbeat, and a probe that the follower accepts. A
//! link that loses every third envelope would therefore lose the entries each time. So a varying
//! number of *spacers*, which are empty appends, precede the entries.

use std::collections::VecDeque;

use raft::eraftpb::{Message, MessageType};
use raft::{Config, Progress, ProgressState, Raft, StateRole};
use smallvec::SmallVec;

use super::election_timeout::mix;
use super::log::LogView;
use crate::base::entry::Entry;
use crate::base::time::timeouts;
use crate::base::vec_map::VecMap;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;

/// A follower with this many unacknowledged appends learns of commits from its next entries.
/// Separate announcements would double the envelopes on a transport that is already slow.
const BUSY_APPENDS: usize = 16;

/// The most empty appends that precede the start of a repeat.
const MAX_SPACERS: u64 = 2;

/// The unacknowledged appends to each follower.
pub(super) struct AppendWindows {
    /// The limit for each follower.
    max_appends: usize,
    /// The limit for all followers together.
    max_bytes: u64,
    /// The term to which `windows` belongs.
    term: u64,
    /// The window of each follower, by its id.
    windows: VecMap<u64, AppendWindow>,
    /// The number of the crate's unsent messages that have passed the filter.
    filtered: usize,
    /// The ids of the followers whose disks are full.
    full_followers: Vec<u64>,
    /// The number of heartbeats from one start of a repeat to the next, for `full_followers`.
    full_disk_heartbeats: usize,
}

/// The appends to one follower.
#[derive(Default)]
struct AppendWindow {
    /// The unacknowledged appends, oldest first.
    appends: VecDeque<SentAppend>,
    /// The size of `appends`.
    bytes: u64,
    /// The highest index that was sent in this term.
    last_sent: u64,
    /// The highest commit index that the follower can learn from the appends and the commit notices
    /// of this term.
    commit_sent: u64,
    /// The position of the latest probe, which is an empty append without a new commit. `None`
    /// after a heartbeat.
    probed_at: Option<u64>,
    /// The size of the appends that were acknowledged since the last loss.
    acknowledged: u64,
    /// The index at which the latest repeat began. 0 after a heartbeat that allows another start.
    repeat_began_at: u64,
    /// The number of heartbeats since the latest repeat began.
    heartbeats_since_repeat: usize,
    /// The number of repeats that have begun. It determines the number of spacers.
    repeats: u64,
}

/// What becomes of an append that the crate has created.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AppendVerdict {
    Discard,
    Send,
    /// The append begins a repeat, and follows this number of spacers.
    SendAfterSpacers(u64),
}

struct SentAppend {
    last_index: u64,
    bytes: u64,
}

/// The limits of one window.
#[derive(Clone, Copy)]
struct WindowLimits {
    appends: usize,
    bytes: u64,
}

impl AppendWindows {
    pub(super) fn new(config: &Config, max_appends: usize, max_bytes: Option<u64>) -> Self {
        let full_disk_ticks = timeouts::REPEAT_APPEND.of_ticks(config.election_tick);
        Self {
            max_appends,
            max_bytes: max_bytes.unwrap_or(u64::MAX),
            term: 0,
            windows: VecMap::new(),
            filtered: 0,
            full_followers: Vec::new(),
            // The first heartbeat can follow a repeat immediately, so it does not count.
            full_disk_heartbeats: 1 + full_disk_ticks / config.heartbeat_tick,
        }
    }

    pub(super) fn set_full_followers(&mut self, ids: impl Iterator<Item = u64>) {
        self.full_followers = ids.collect();
    }

    /// Allows each follower another probe and repeat. Call this once in each heartbeat interval.
    pub(super) fn on_heartbeat(&mut self) {
        for (id, window) in self.windows.iter_mut() {
            window.probed_at = None;
            window.heartbeats_since_repeat = window.heartbeats_since_repeat.saturating_add(1);
            let pause =
                if self.full_followers.contains(id) { self.full_disk_heartbeats } else { 1 };
            if window.heartbeats_since_repeat >= pause {
                window.repeat_began_at = 0;
            }
        }
    }

    /// Handles what the crate ignores in the response to an append. Call this before its `step`.
    pub(super) fn before_step(&mut self, raft: &mut Raft<LogView>, message: &Message) {
        if message.msg_type != MessageType::MsgAppendResponse || message.term != raft.term {
            return;
        }
        let Some((window, _)) = self.window(raft, message.from) else { return };
        let peer = raft.mut_prs().get_mut(message.from).expect("a window has a follower");
        if message.reject {
            // The follower has also ignored the commit index of that append.
            window.commit_sent = 0;
            // The follower has received this append before the previous one. The acknowledgement
            // of the previous one has arrived first, so the crate takes this rejection for an old
            // one, and repeats nothing.
            if peer.state == ProgressState::Replicate && message.index == peer.matched {
                peer.next_idx = peer.matched + 1;
            }
        } else if peer.state == ProgressState::Probe
            && peer.matched == message.index
            && peer.next_idx == message.index + 1
        {
            // The follower has accepted an empty probe. The crate waits for new entries instead.
            peer.become_replicate();
        }
    }

    /// Records the new appends of the crate. Empties or drops those that may not be sent.
    ///
    /// Call this after each received message, so that the next one cannot continue an append that
    /// is not sent.
    pub(super) fn filter(&mut self, raft: &mut Raft<LogView>) {
        let mut messages = std::mem::take(&mut raft.msgs);
        let mut spacers = Vec::new();
        let mut position = 0;
        messages.retain_mut(|message| {
            position += 1;
            // An append of an earlier term belongs to no window any more.
            let is_new_append = position > self.filtered
                && message.msg_type == MessageType::MsgAppend
                && message.term == raft.term;
            if is_new_append && let Some((window, limits)) = self.window(raft, message.to) {
                let peer = raft.mut_prs().get_mut(message.to).expect("a window has a follower");
                let verdict = window.filter(message, peer, limits);
                if let AppendVerdict::SendAfterSpacers(count) = verdict {
                    spacers.extend((0..count).map(|_| spacer_for(message)));
                }
                return verdict != AppendVerdict::Discard;
            }
            true
        });
        for spacer in spacers {
            messages.insert(self.filtered, spacer);
        }
        self.filtered = messages.len();
        raft.msgs = messages;
    }

    /// Filters the messages that the next `Ready` takes. Call this immediately before it.
    pub(super) fn before_ready(&mut self, raft: &mut Raft<LogView>) {
        self.filter(raft);
        self.filtered = 0;
    }

    /// Sends the appends for which the windows have room. No `Ready` may be pending.
    pub(super) fn fill(&mut self, raft: &mut Raft<LogView>) {
        self.windows.retain(|id, _| follower(raft, *id).is_some());
        let ids: SmallVec<u64, 8> = raft.prs().iter().map(|(id, _)| *id).collect();
        for id in ids {
            while self.prepare_append(raft, id) {
                raft.send_append(id);
                self.filter(raft);
            }
        }
    }

    /// Returns the index for a commit notice up to `limit`, if it is news for the follower.
    pub(super) fn due_notice(&self, raft: &Raft<LogView>, id: u64, limit: u64) -> Option<u64> {
        let peer = follower(raft, id).filter(|peer| peer.state == ProgressState::Replicate)?;
        let window = self.windows.get(&id).filter(|_| self.term == raft.term)?;
        let index = limit.min(peer.next_idx - 1);
        window.must_announce(index, peer).then_some(index)
    }

    /// Records that the notice of [`due_notice`](Self::due_notice) is sent.
    pub(super) fn on_notice(&mut self, id: u64, index: u64) {
        self.windows.get_mut(&id).expect("a notice has a window").commit_sent = index;
    }

    /// Opens or closes the crate's window for a follower. Returns whether an append is due.
    fn prepare_append(&mut self, raft: &mut Raft<LogView>, id: u64) -> bool {
        let Some((window, limits)) = self.window(raft, id) else { return false };
        let in_memory = raft.store().first()..=raft.store().last();
        let commit = raft.raft_log.committed;
        let peer = raft.mut_prs().get_mut(id).expect("a window has a follower");
        window.update(peer, peer.next_idx);
        if peer.state != ProgressState::Replicate {
            return false;
        }
        let has_room = window.has_room(peer, peer.next_idx, limits);
        // The crate announces no commit while its window is closed, and does not catch up on that.
        let lacks_only_commit =
            peer.next_idx > *in_memory.end() && window.must_announce(commit, peer);
        set_paused(peer, !has_room && !lacks_only_commit);
        lacks_only_commit || (has_room && in_memory.contains(&peer.next_idx))
    }

    /// Returns the window of a follower, or `None` unless this member leads that follower.
    fn window(
        &mut self,
        raft: &Raft<LogView>,
        id: u64,
    ) -> Option<(&mut AppendWindow, WindowLimits)> {
        follower(raft, id)?;
        if std::mem::replace(&mut self.term, raft.term) != raft.term {
            self.windows.clear();
        }
        let followers = raft.prs().iter().len().max(2) as u64 - 1;
        let limits =
            WindowLimits { appends: self.max_appends, bytes: self.max_bytes.div_ceil(followers) };
        Some((self.windows.get_or_default(id), limits))
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn max_appends(&self) -> usize {
        self.max_appends
    }

    /// Appends the sizes of each window. The bytes do not include its last append.
    #[cfg(any(test, feature = "internals"))]
    pub(super) fn sizes(&self, raft: &Raft<LogView>, out: &mut Vec<BoundedSize>) {
        for (id, AppendWindow { appends, .. }) in self.windows.iter() {
            let Some(peer) = follower(raft, *id) else { continue };
            if peer.state != ProgressState::Replicate {
                continue;
            }
            let name = "appends in flight to one member";
            out.push(BoundedSize::new(name, appends.len(), self.max_appends));
            let sent = raft.store().bytes_in(peer.matched + 1..peer.next_idx);
            let value = sent.saturating_sub(appends.back().map_or(0, |append| append.bytes));
            let name = "bytes in flight to one member";
            out.push(BoundedSize { name, value, limit: self.max_bytes });
        }
    }
}

impl AppendWindow {
    /// Records an append, which can lose its entries. Returns whether and how to send it.
    fn filter(
        &mut self,
        append: &mut Message,
        peer: &mut Progress,
        limits: WindowLimits,
    ) -> AppendVerdict {
        self.update(peer, append.index + 1);
        let is_start = append.index < self.last_sent && self.appends.is_empty();
        if !append.entries.is_empty() {
            self.filter_entries(append, peer, limits);
        }
        let commit = append.commit.min(append.index + append.entries.len() as u64);
        let is_searching = peer.state == ProgressState::Probe;
        if append.entries.is_empty() && (is_searching || !self.must_announce(commit, peer)) {
            // While the leader searches for the end of the common log, each new position counts.
            if self.probed_at.is_some_and(|index| !is_searching || index == append.index) {
                return AppendVerdict::Discard;
            }
            self.probed_at = Some(append.index);
        }
        self.commit_sent = self.commit_sent.max(commit);
        if is_start && !append.entries.is_empty() {
            return AppendVerdict::SendAfterSpacers(self.begin_repeat(append.index + 1));
        }
        AppendVerdict::Send
    }

    /// Records the start of a repeat, and returns its number of spacers.
    fn begin_repeat(&mut self, first_index: u64) -> u64 {
        self.repeat_began_at = first_index;
        self.heartbeats_since_repeat = 0;
        self.repeats += 1;
        // A regular sequence, such as 0, 1, 2, would match another rhythm of losses.
        mix(self.repeats) % (MAX_SPACERS + 1)
    }

    /// Returns whether this commit index deserves a notice, or an append without entries.
    fn must_announce(&self, commit: u64, peer: &Progress) -> bool {
        let is_busy = || {
            let unacknowledged = |append: &&SentAppend| append.last_index > peer.matched;
            self.appends.iter().rev().take_while(unacknowledged).nth(BUSY_APPENDS - 1).is_some()
        };
        commit > self.commit_sent && !is_busy()
    }

    /// Records the entries of an append, or removes them if the window has no room.
    fn filter_entries(&mut self, append: &mut Message, peer: &mut Progress, limits: WindowLimits) {
        let first_index = append.index + 1;
        if !self.has_room(peer, first_index, limits) {
            append.clear_entries();
            if peer.state == ProgressState::Replicate {
                peer.next_idx = first_index.max(peer.matched + 1);
                set_paused(peer, true);
            }
            return;
        }

        let bytes = append.entries.iter().map(|entry| Entry::log_bytes_of(&entry.data)).sum();
        let last_index = append.index + append.entries.len() as u64;
        self.last_sent = self.last_sent.max(last_index);
        self.bytes += bytes;
        self.appends.push_back(SentAppend { last_index, bytes });
    }

    /// Removes the acknowledged appends, and the lost ones if sending continues at `next_index`.
    fn update(&mut self, peer: &Progress, next_index: u64) {
        while let Some(oldest) = self.appends.front().filter(|old| old.last_index <= peer.matched) {
            self.acknowledged = self.acknowledged.saturating_add(oldest.bytes);
            self.bytes -= oldest.bytes;
            self.appends.pop_front();
        }
        while let Some(newest) = self.appends.back().filter(|new| new.last_index >= next_index) {
            self.acknowledged = 0;
            self.bytes -= newest.bytes;
            self.appends.pop_back();
        }
    }

    /// Returns whether an append that begins at `first_index` may have entries.
    fn has_room(&self, peer: &Progress, first_index: u64, limits: WindowLimits) -> bool {
        let is_new = first_index > self.last_sent;
        let has_earned_repeat = if self.appends.is_empty() {
            peer.matched >= self.repeat_began_at
        } else {
            self.bytes <= self.acknowledged
        };
        let may_repeat = peer.state == ProgressState::Replicate && has_earned_repeat;
        (is_new || may_repeat) && self.appends.len() < limits.appends && self.bytes < limits.bytes
    }
}

/// Returns an empty append at the position of `append`.
fn spacer_for(append: &Message) -> Message {
    let Message { msg_type, to, from, term, log_term, index, commit, .. } = *append;
    Message { msg_type, to, from, term, log_term, index, commit, ..Message::default() }
}

/// Returns the progress of another member, if this member is the leader.
fn follower(raft: &Raft<LogView>, id: u64) -> Option<&Progress> {
    let is_follower = raft.state == StateRole::Leader && id != raft.id;
    is_follower.then(|| raft.prs().get(id)).flatten()
}

/// Fills or empties the window of the crate. An acknowledgement of all appends empties it too.
fn set_paused(peer: &mut Progress, is_paused: bool) {
    peer.ins.free_to(u64::MAX);
    if is_paused {
        peer.ins.add(peer.next_idx - 1);
    }
}
