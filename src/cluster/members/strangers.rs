//! What a node outside the view of this member, a *stranger*, can achieve and learn.
//!
//! For an id in the peer list, the transport verifies that the sender has the name and address
//! listed for that id. It delivers envelopes from all other ids unverified, so a stranger can claim
//! anything. Only a stranger's hellos are handled, and their effect depends on what the stranger
//! proves:
//!
//! | proven fact | proof | permits |
//! |---|---|---|
//! | it has the name and address of a member | the transport accepts it with them | all hellos |
//! | it was a member at or after this view | the newest secret of this view | a newer view |
//! | none | | to learn that it is rejected |
//!
//! The first row applies after a member was replaced by a new id at the same name and address, when
//! one side knows only the old id and the other side uses the new id. The second row lets a member
//! return after all other members were replaced. Each removal creates a new secret that the removed
//! member never receives, so a former member cannot give this proof.
//!
//! Probes are separate from this (`cluster/lifecycle/joining.rs`). With the autopilot, they let any
//! node that the transport authenticates become a member.

use super::hello::{Hello, HelloReply, token_hash};
use crate::base::ids::NodeId;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::replication::context::Context;
use crate::state_machine::Membership;
use crate::transport::Peer;

/// Returns whether the sender of a hello is a member, or has the name and address of one.
///
/// If a stranger claims a member's name and address, this function adds the stranger to the peer
/// list, so that the transport verifies its later hellos. `knows_boot` is true if the hello names
/// this node's boot id, which only members receive.
pub(super) fn verify_sender(
    cx: &mut Context,
    members: &Membership,
    from: NodeId,
    hello: &Hello,
    knows_boot: bool,
) -> bool {
    let peers = &cx.peers;
    if peers.is_member(from) {
        return true;
    }
    if !peers.has_member_at(&hello.name, &hello.address) {
        return false;
    }
    if knows_boot || may_list(cx, members, from) {
        list_stranger(cx, from, hello);
    }
    let peers = &cx.peers;
    let listed = peers.by_id.get(&from);
    listed.is_some_and(|peer| peer.is_at(&hello.name, &hello.address)) && peers.is_verified(from)
}

/// Tells a stranger why it is rejected. Reveals nothing about the cluster or this node.
pub(super) fn reject_stranger(
    cx: &mut Context,
    members: &Membership,
    to: NodeId,
    hello: &Hello,
    reply: HelloReply,
) {
    if may_list(cx, members, to) {
        list_stranger(cx, to, hello);
    }
    let rejection = Hello {
        name: cx.settings.name.clone(),
        address: cx.recorded_address.clone(),
        token_hash: token_hash(&cx.settings.token),
        reply: Some(reply),
        ..Hello::default()
    };
    cx.send_anonymously(to, &EnvelopeBody::Hello(Box::new(rejection)));
}

/// Returns whether this node may add `id` to its peer list as a stranger.
///
/// It must not do so if `id` might belong to a member that joined while this node was down. The
/// list would map `id` to the stranger's name, and the transport would reject the real member as
/// long as that entry exists.
fn may_list(cx: &Context, members: &Membership, id: NodeId) -> bool {
    members.is_empty() || members.is_removed(id) || cx.has_contact()
}

fn list_stranger(cx: &mut Context, id: NodeId, hello: &Hello) {
    let forget_at = cx.now.after(cx.settings.give_up_timeout());
    cx.peers.add_stranger(Peer::new(id, &hello.name, &hello.address), forget_at);
    cx.publish_peers();
}
