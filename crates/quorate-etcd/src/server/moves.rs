//! Completes `etcdctl member update`: removes the former peer URLs of a member that has moved.
//!
//! An update keeps the former URLs in the address, so a wrong URL cannot cut a member off. Every
//! member tries the new URLs of the others. The first one that reaches a member there removes them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use quorate::members::MemberInfo;
use quorate::{Node, NodeId, Peer};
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
    // A check remembers the results of slow lookups, so it lasts as long as the address.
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
        // The only member has no other one that it could lose.
        if *id != node.id()
            && let Err(reason) = self.check.run(node.status().cluster, node.id()).await
        {
            if !self.is_logged.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    peer, urls, %reason,
                    "a member does not answer at its new peer URLs yet: its former ones stay in use"
                );
            }
            return;
        }
        match node.members().compare_and_set_address(*id, address, urls).await {
            Ok(true) => tracing::info!(peer, urls, "a member has moved to its new peer URLs"),
            // The member was updated again.
            Ok(false) => {}
            Err(error) => tracing::warn!(peer, %error, "cannot remove the former peer URLs"),
        }
    }
}
