//! What a node outside the view of this member, a *stranger*, can achieve and learn.
//!
//! The transport verifies that a listed id speaks with the name and address of that id. It delivers
//! the envelopes of all other ids unverified, so a stranger can claim anything. Only its hellos are
//! handled, and only as far as it proves one of two facts:
//!
//! | proven fact | proof | permits |
//! |---|---|---|
//! | it has the name and address of a member | the transport accepts it with them | all hellos |
//! | it was a member at or after this view | the newest secret of this view | a newer view |
//! | none | | to learn that it is rejected |
//!
//! The first case is a member that was replaced in place, seen by a node that knows only its former
//! id, or the reverse. The second lets a member return after all others were replaced. Each removal
//! creates a secret that the removed member never receives, so a former member proves nothing.
//!
//! Probes are separate from this (`cluster/lifecycle/joining.rs`). With the autopilot, they let any
//! node that the transport authenticates become a member.

use super::hello::{Hello, HelloReply};
use crate::base::ids::NodeId;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::replication::context::Context;
use crate::state_machine::Membership;
use crate::transport::Peer;

/// Returns whether the sender of a hello is a member, or has the name and address of one.
///
/// If a stranger claims the name and address of a member, this function lists the stranger, so that
/// the transport verifies its later hellos.
/// `knows_boot` is true if the hello names this node's boot id, which only members receive.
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

/// Tells a stranger why it is rejected, and nothing about the cluster or this node.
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
        reply: Some(reply),
        ..Hello::default()
    };
    cx.send_anonymously(to, &EnvelopeBody::Hello(Box::new(rejection)));
}

/// Returns whether this node may list `id` as a stranger.
///
/// It may not if the id can belong to a member that has joined while this node was down. The
/// transport would reject that member while the id is listed with the name of a stranger.
fn may_list(cx: &Context, members: &Membership, id: NodeId) -> bool {
    members.is_empty() || members.is_removed(id) || cx.has_contact()
}

fn list_stranger(cx: &mut Context, id: NodeId, hello: &Hello) {
    let forget_at = cx.now.after(cx.settings.stall_timeout());
    cx.peers.add_stranger(Peer::new(id, &hello.name, &hello.address), forget_at);
    cx.publish_peers();
}
