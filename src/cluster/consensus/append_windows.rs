//! Limits the bytes of the appends that a leader has in flight.
//!
//! The `raft` crate limits only their number. A low number would delay small writes on a long link,
//! and with a high one, a follower's whole backlog is copied into the queue of the transport. The
//! crate also exceeds its limit by one append after each heartbeat, and so after each read round.
//!
//! So the crate gets a window of a single append, which [`AppendWindows::fill`] empties whenever
//! the real window has room.

use std::collections::VecDeque;

use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState, Raft, RawNode, StateRole};

use super::log::LogView;
use crate::base::vec_map::VecMap;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;

/// The unacknowledged appends to each follower.
pub(super) struct AppendWindows {
    /// The limit for each follower.
    max_appends: usize,
    /// The limit for all followers together.
    max_bytes: u64,
    /// The window of each follower that is in the state `Replicate`, by its id.
    windows: VecMap<u64, AppendWindow>,
}

/// The unacknowledged appends to one follower, oldest first.
#[derive(Default)]
struct AppendWindow(VecDeque<SentAppend>);

struct SentAppend {
    last_index: u64,
    bytes: u64,
}

impl AppendWindows {
    pub(super) fn new(max_appends: usize, max_bytes: u64) -> Self {
        Self { max_appends, max_bytes, windows: VecMap::new() }
    }

    /// Sends the appends for which the windows have room. No `Ready` may be pending.
    pub(super) fn fill(&mut self, raft: &mut Raft<LogView>) {
        self.windows.retain(|id, _| replicating(raft, *id).is_some());
        for (id, _) in raft.prs().iter().filter(|(id, _)| replicating(raft, **id).is_some()) {
            self.windows.get_or_default(*id);
        }

        let max_bytes = self.max_bytes.div_ceil(raft.prs().iter().len().max(2) as u64 - 1);
        for (&id, window) in self.windows.iter_mut() {
            while let Some(peer) = replicating(raft, id) {
                window.update(peer, raft.store());
                let has_room = window.0.len() < self.max_appends && window.bytes() < max_bytes;
                let has_unsent =
                    (raft.store().first()..=raft.store().last()).contains(&peer.next_idx);
                set_paused(raft.mut_prs().get_mut(id).expect("it is a follower"), !has_room);
                if !has_room || !has_unsent {
                    break;
                }
                raft.send_append(id);
            }
        }
    }

    /// Appends the size of each window, without its last append.
    #[cfg(any(test, feature = "internals"))]
    pub(super) fn sizes(&self, raft: &Raft<LogView>, out: &mut Vec<BoundedSize>) {
        for (id, AppendWindow(appends)) in self.windows.iter() {
            let Some(peer) = replicating(raft, *id) else { continue };
            let sent = raft.store().bytes_in(peer.matched + 1..peer.next_idx);
            let value = sent.saturating_sub(appends.back().map_or(0, |append| append.bytes));
            let name = "bytes in flight to one member";
            out.push(BoundedSize { name, value, limit: self.max_bytes });
        }
    }
}

impl AppendWindow {
    /// Removes the appends that are acknowledged or will be repeated, and adds the newest one.
    fn update(&mut self, peer: &Progress, log: &LogView) {
        self.0.retain(|append| (peer.matched + 1..peer.next_idx).contains(&append.last_index));
        let first = self.0.back().map_or(peer.matched, |append| append.last_index) + 1;
        if first < peer.next_idx {
            let bytes = log.bytes_in(first..peer.next_idx);
            self.0.push_back(SentAppend { last_index: peer.next_idx - 1, bytes });
        }
    }

    fn bytes(&self) -> u64 {
        self.0.iter().map(|append| append.bytes).sum()
    }
}

/// Passes a message to the crate, and keeps a heartbeat response from opening a full window.
///
/// The follower still receives an empty append. Its response shows whether the others are lost.
pub(super) fn step(node: &mut RawNode<LogView>, message: Message) -> raft::Result<()> {
    let from = message.from;
    let is_heartbeat = message.msg_type == MessageType::MsgHeartbeatResponse;
    let paused = replicating(&node.raft, from).filter(|peer| is_heartbeat && peer.ins.full());
    let Some(next_index) = paused.map(|peer| peer.next_idx) else { return node.step(message) };

    let earlier_messages = node.raft.msgs.len();
    node.step(message)?;
    if replicating(&node.raft, from).is_some() {
        for append in &mut node.raft.msgs[earlier_messages..] {
            append.clear_entries();
        }
        let peer = node.raft.mut_prs().get_mut(from).expect("it is a follower");
        peer.next_idx = next_index;
        set_paused(peer, true);
    }
    Ok(())
}

/// Returns the progress of a follower to which this leader sends appends without waiting.
fn replicating(raft: &Raft<LogView>, id: u64) -> Option<&Progress> {
    let is_follower = raft.state == StateRole::Leader && id != raft.id;
    raft.prs().get(id).filter(|peer| is_follower && peer.state == ProgressState::Replicate)
}

/// Fills or empties the window of the crate. An acknowledgement of all appends empties it too.
fn set_paused(peer: &mut Progress, is_paused: bool) {
    peer.ins.free_to(u64::MAX);
    if is_paused {
        peer.ins.add(peer.next_idx - 1);
    }
}
