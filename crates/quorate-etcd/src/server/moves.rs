//! Completes `etcdctl member update`: removes the former peer URLs of a member that has moved.
//!
//! An update keeps the former URLs in the address, so a wrong URL cannot cut a member off. Every
//! member tries the new URLs of the others. The first member that gets an answer at the new URLs
//! removes the former URLs.
//!
//! etcd's guides update a member's URLs first, and restart the member afterwards. So
//! `Members::set_address` does not fit, because it first tries the new address. etcd keeps working
//! between the two steps because it uses each open connection in both directions. A `quorate-tcp`
//! connection is one-way. If an update dropped the former URLs at once, a typo could stop a
//! two-member cluster, which would then lack the quorum to correct it. A member does not test its
//! own new URLs, because it would reach itself even at `localhost`.
//!
//! The scheme of a peer URL decides whether its connections use TLS. A member that listens with TLS
//! accepts plain text while its own address has an `http` or `unix` URL, including a former one.
//! The sender of plain text can claim to be any member, so the cluster is unprotected as long as
//! any member has such a URL.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use quorate::members::MemberInfo;
use quorate::{Escaped, Node, NodeId, Peer};
use quorate_etcd::grpc::advertised_peer_urls;
use quorate_tcp::Tls;
use quorate_tcp::internals::AddressCheck;
use tokio::time::{MissedTickBehavior, interval};

use crate::settings::ServerSettings;

/// A member whose address still contains former URLs.
struct PendingMove {
    member: MemberInfo,
    check: AddressCheck,
    is_logged: AtomicBool,
}

/// Tries the new URLs of all members once in each election timeout.
pub(super) async fn complete_moves(
    node: &Node,
    settings: &ServerSettings,
    tls: Option<&Tls>,
) -> Infallible {
    let mut ticks = interval(settings.service.election_timeout);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Reuse each member's `AddressCheck` until its address changes, because the check caches the
    // results of slow DNS lookups.
    let mut moves = BTreeMap::<(NodeId, String), PendingMove>::new();
    loop {
        ticks.tick().await;
        if !node.status().is_ready {
            continue;
        }
        let Ok(list) = node.members().list_local().await else { continue };
        let is_alone = list.members.len() == 1;
        let mut previous = std::mem::take(&mut moves);
        for member in list.members {
            let is_moving = advertised_peer_urls(&member.address) != member.address;
            if is_moving && (is_alone || member.id != node.id()) {
                let key = (member.id, member.address.clone());
                let pending =
                    previous.remove(&key).unwrap_or_else(|| PendingMove::new(member, tls));
                moves.insert(key, pending);
            }
        }
        join_all(moves.values().map(|pending| pending.try_to_complete(node))).await;
    }
}

impl PendingMove {
    fn new(member: MemberInfo, tls: Option<&Tls>) -> Self {
        let peer = Peer::new(member.id, &member.name, advertised_peer_urls(&member.address));
        let check = AddressCheck::new(peer, tls.cloned());
        Self { member, check, is_logged: AtomicBool::new(false) }
    }

    async fn try_to_complete(&self, node: &Node) {
        let MemberInfo { id, name: peer, address, .. } = &self.member;
        let urls = advertised_peer_urls(address);
        // A member completes its own move only if it is alone. It then needs no check, because no
        // other member has to reach it.
        if *id != node.id()
            && let Err(reason) = self.check.run(node.status().cluster, node.id()).await
        {
            let was_logged = self.is_logged.swap(true, Ordering::Relaxed);
            if !was_logged {
                tracing::warn!(
                    peer, urls, reason = %Escaped(&reason),
                    "a member does not answer at its new peer URLs yet: its former ones stay in use"
                );
            }
            return;
        }
        match node.members().compare_and_set_address(*id, address, urls).await {
            Ok(true) => tracing::info!(peer, urls, "a member has moved to its new peer URLs"),
            // Another update has changed the address meanwhile.
            Ok(false) => {}
            Err(error) => tracing::warn!(
                peer, error = %Escaped(&error), "cannot remove the former peer URLs"
            ),
        }
    }
}
