//! Checks that a member answers at its new address, before its old address is removed.

use std::io;

use quorate::{ClusterId, Lane, NodeId, Peer};

use crate::codec::Hello;
use crate::dial::greet;
use crate::endpoint::KnownPeer;
use crate::resolver::system_lookup;
use crate::tls::Tls;

/// Connects to a member as a transport from [`mixed_transport`](crate::internals::mixed_transport)
/// does.
#[derive(Debug)]
pub struct AddressCheck {
    known: KnownPeer,
    tls: Option<Tls>,
}

impl AddressCheck {
    /// Prepares a check of the address in `peer`.
    pub fn new(peer: Peer, tls: Option<Tls>) -> Self {
        Self { known: KnownPeer::new(peer, &system_lookup()), tls }
    }

    /// Succeeds if the member is reachable at an entry of its address, and accepts a connection
    /// from the member `own`.
    ///
    /// A successful check displaces `own`'s existing bulk-lane connection to that member, so
    /// `own`'s transport has to reconnect.
    ///
    /// # Errors
    ///
    /// The error of the last attempt.
    pub async fn run(&self, cluster: ClusterId, own: NodeId) -> io::Result<()> {
        let peer = &self.known.peer;
        let hello = Hello { cluster, from: own, to: peer.id, lane: Lane::Bulk };
        let mut failure = io::Error::other("no name in the address can be resolved");
        for (part, host) in self.known.parts() {
            for target in self.known.targets(part, host).await {
                let attempt = async {
                    let tls = part.select_tls(self.tls.as_ref(), true)?;
                    greet(&target, tls, peer, hello, &mut None).await
                };
                match attempt.await {
                    Ok(_) => return Ok(()),
                    Err(error) => failure = error,
                }
            }
        }
        Err(failure)
    }
}
