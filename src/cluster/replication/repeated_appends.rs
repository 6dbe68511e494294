//! Limits how often the leader sends the same entries to a member.
//!
//! While consensus probes a member, it repeats an append after each heartbeat, and each read round
//! sends a heartbeat. The copies would fill a slow link, and are useless to a full disk.

use super::context::Context;
use super::disk::{DiskRoom, peer_room};
use crate::base::ids::NodeId;
use crate::base::time::{Instant, timeouts};
use crate::cluster::consensus::Message;

/// The size from which an append is too costly to repeat after each heartbeat.
const LARGE_APPEND_BYTES: usize = 4 << 10;

/// The last append with entries that this leader has sent to a member.
#[derive(Clone, Copy, Debug, Default)]
pub struct LastAppend {
    first_index: u64,
    sent_at: Instant,
    /// Whether the append is large, and may still be crossing the link.
    occupies_link: bool,
}

/// Removes the entries from `message` if it is too early to send them again.
///
/// A large append is repeated only after a response. Until then, the member receives the append
/// without its entries. That empty append travels after the first copy, so its response shows that
/// this copy has arrived or is lost. A member with a full disk receives the same entries at most
/// once per [`timeouts::REPEAT_APPEND`].
pub fn omit_repeated_entries(cx: &mut Context, to: NodeId, message: &mut Message) {
    let Some(first_index) = message.first_index() else { return };
    let is_full = peer_room(cx, to) < DiskRoom::Data;
    let Some(peer) = cx.peers.by_id.get_mut(&to) else { return };

    let last = peer.last_append;
    let is_recent = cx.now.since(last.sent_at) < timeouts::REPEAT_APPEND.of(cx.settings.election);
    if first_index == last.first_index && (last.occupies_link || (is_full && is_recent)) {
        message.remove_entries();
    } else {
        let occupies_link = message.size_hint() >= LARGE_APPEND_BYTES;
        peer.last_append = LastAppend { first_index, sent_at: cx.now, occupies_link };
    }
}

/// Records that a member has responded to an append, so that a large one may be repeated.
pub fn note_append_response(cx: &mut Context, from: NodeId) {
    if let Some(peer) = cx.peers.by_id.get_mut(&from) {
        peer.last_append.occupies_link = false;
    }
}
