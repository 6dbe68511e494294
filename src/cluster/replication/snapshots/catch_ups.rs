//! Decides which entries a leader keeps for the members that catch up.
//!
//! A member needs all entries after the snapshot that it receives. Without a budget, the leader
//! keeps them until the transfer ends, and then queues them for sending. With a budget, it sends
//! only a window at a time, so it keeps them until the member has them. If they exceed their part
//! of the budget, the leader discards them, and the member receives another snapshot.
//!
//! That snapshot brings only the records that were written during the previous transfer. So the
//! rounds get shorter, until the entries of one round fit. Otherwise the member is *stuck*.

use super::OutgoingTransfer;
use crate::base::ids::{Index, NodeId};
use crate::base::vec_map::VecMap;
use crate::cluster::consensus::Consensus;
use crate::cluster::replication::context::Context;
use crate::cluster::replication::disk::{DiskRoom, peer_room};

/// The members that have received a snapshot from this leader, and have not caught up yet.
#[derive(Debug, Default)]
pub struct CatchUps(VecMap<NodeId, CatchUpRounds>);

#[derive(Debug, Default)]
struct CatchUpRounds {
    /// The index of the snapshot that the member has received, until another one is offered.
    received: Option<Index>,
    /// The number of entries between the last two snapshots for the member.
    gap: Option<u64>,
    /// Whether the last gap was hardly smaller than the gap before it.
    is_stuck: bool,
}

impl CatchUps {
    pub(super) fn on_sent(&mut self, to: NodeId, index: Index) {
        self.0.get_or_default(to).received = Some(index);
    }

    pub(super) fn on_offered(&mut self, to: NodeId, index: Index) {
        let Some(rounds) = self.0.get_mut(&to) else { return };
        let Some(received) = rounds.received.take_if(|received| *received < index) else { return };
        let gap = index.get() - received.get();
        rounds.is_stuck = rounds.gap.is_some_and(|previous| gap > previous / 4 * 3);
        rounds.gap = Some(gap);
    }

    /// Forgets the members that are unreachable, or have reached the newest snapshot, at `saved`.
    pub(super) fn forget_finished(&mut self, cx: &Context, consensus: &Consensus, saved: Index) {
        self.0.retain(|id, _| {
            let peers = consensus.status().peers;
            !cx.has_stopped_answering(*id)
                && peers.iter().any(|peer| peer.id == *id && peer.matched < saved)
        });
    }

    pub fn stuck_members(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(|(_, rounds)| rounds.is_stuck).map(|(id, _)| *id)
    }

    /// Returns the size of the entries that this leader may keep, or `None` without a budget.
    pub fn max_kept_bytes(&self, cx: &Context) -> Option<u64> {
        cx.settings.buffers.catch_up_bytes(self.stuck_members().next().is_some())
    }

    /// Returns the index after which the entries must stay, although a new snapshot covers them.
    pub(super) fn entries_needed_after(
        &self,
        cx: &Context,
        consensus: &Consensus,
        outgoing: &VecMap<NodeId, OutgoingTransfer>,
    ) -> Option<Index> {
        let Some(max_bytes) = self.max_kept_bytes(cx) else {
            let sent = outgoing.values().map(|outgoing| outgoing.file.metadata.index);
            return sent.chain(consensus.oldest_pending_snapshot()).min();
        };
        let takes_entries =
            |id: &NodeId| !cx.has_stopped_answering(*id) && peer_room(cx, *id) == DiskRoom::Data;
        let members = cx.peers.others().into_iter().filter(takes_entries);
        let needed = members.filter_map(|id| consensus.needs_entries_after(id));
        // Keep nothing for a member whose entries do not all fit: it needs a snapshot anyway.
        let oldest = consensus.last_before_newest(max_bytes);
        needed.filter(|needed| *needed >= oldest).min()
    }
}
