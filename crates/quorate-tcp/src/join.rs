//! A new member asks the running ones for its invitation. `codec.rs` describes the frames.

use std::io;
use std::net::SocketAddr;

use quorate::members::Invitation;
use quorate::{NodeId, Peer};
use tokio::io::AsyncWriteExt;

use crate::address::hosts_with_ports;
use crate::codec::{INVITATION_REQUEST, invalid_data};
use crate::dial::{DialedConnection, check_accepted, dial, run_step};
use crate::endpoint::Endpoint;
use crate::frames::{Reader, Writer, write_frame};
use crate::resolver::HostResolver;
use crate::tls::{PeerCertificate, Tls, names_of};

/// The maximum length of the address of a member.
const MAX_ADDRESS_BYTES: usize = 1_024;
/// More than the text of an invitation to the largest cluster.
const MAX_INVITATION_BYTES: usize = 256 << 10;

/// Asks the members of a running cluster for the invitation of the member at an address.
///
/// Use this if you cannot carry the text of an [`Invitation`] to the new machine. The member must
/// have been [invited](quorate::members::Members::invite) with exactly this address, with or
/// without a name. A member that has lost its data can ask too, and then
/// [rejoin](quorate::Config::rejoin). Ask only if the data directory is empty.
///
/// - `own` is the name and the address of this member.
/// - `peers` are the names and addresses of other members. They are asked in turn, each one once,
///   until one has the invitation. An entry with the own address is skipped.
/// - `tls` contains the certificate of this member. It must be valid for the address, or for the
///   name that the member has in the cluster. Pass `None` only if the members use no TLS.
///
/// The future needs a tokio runtime with I/O and time. It waits as long as the system needs to
/// resolve a name.
///
/// ```no_run
/// use quorate::{Config, Node};
/// use quorate_tcp::{TcpTransport, Tls, request_invitation};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let tls = Tls::from_pem_files("tls/ca.pem", "tls/d.pem", "tls/d.key")?;
/// let peers = [("a".to_owned(), "a.example:7000".to_owned())];
/// let invitation = request_invitation(("d", "d.example:7000"), &peers, Some(&tls)).await?;
///
/// let config = Config::new("d", "data/d").invitation(invitation);
/// let node = Node::open(config, TcpTransport::bind("0.0.0.0:7000", tls)?).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// - [`InvalidInput`](io::ErrorKind::InvalidInput) if the member has another name in the cluster,
///   if another member has the name, or if there is no peer to ask. Retrying does not help.
/// - [`Other`](io::ErrorKind::Other) if no peer has returned the invitation. The message contains
///   the reason for each one.
pub async fn request_invitation(
    own: (&str, &str),
    peers: &[(String, String)],
    tls: Option<&Tls>,
) -> io::Result<Invitation> {
    let (name, address) = own;
    let mut reasons = Vec::new();
    for (peer_name, peer_address) in peers.iter().filter(|(_, other)| other != address) {
        match ask(&Peer::new(NodeId::default(), peer_name, peer_address), address, tls).await {
            Ok(invitation) => {
                let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, error);
                return invitation.check_name(name).map(|()| invitation).map_err(invalid);
            }
            Err(error) => reasons.push(format!("{peer_address}: {error}")),
        }
    }
    if reasons.is_empty() {
        let text = "cannot request an invitation: the list contains no other member";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    let reasons = reasons.join("; ");
    Err(io::Error::other(format!(
        "no member has returned an invitation for {address:?}: {reasons}"
    )))
}

/// Asks one member, at all of its addresses, for the invitation of the member at `address`.
///
/// Fails with the reasons for all these addresses.
async fn ask(peer: &Peer, address: &str, tls: Option<&Tls>) -> Result<Invitation, String> {
    let mut reasons = Vec::new();
    for host in hosts_with_ports(&peer.address) {
        let found = HostResolver::new(host).wait_for_addresses().await;
        for remote in found.map_err(|error| reasons.push(error.to_string())).unwrap_or_default() {
            match ask_at(remote, peer, address, tls).await {
                Ok(invitation) => return Ok(invitation),
                Err(error) => reasons.push(error.to_string()),
            }
        }
    }
    Err(reasons.join(", "))
}

async fn ask_at(
    remote: SocketAddr,
    peer: &Peer,
    address: &str,
    tls: Option<&Tls>,
) -> io::Result<Invitation> {
    let DialedConnection { mut reader, mut writer, .. } = dial(remote, peer, tls).await?;
    let exchange = async {
        write_frame(&mut writer, INVITATION_REQUEST).await?;
        write_frame(&mut writer, address.as_bytes()).await?;
        writer.flush().await?;
        check_accepted(&reader.next().await?)?;
        reader.max_frame_bytes = MAX_INVITATION_BYTES;
        let text = reader.next().await?;
        String::from_utf8_lossy(&text).parse().map_err(|error| invalid_data(format!("{error}")))
    };
    run_step("request to", remote, exchange).await
}

/// Responds to a request for an invitation, after its first frame.
///
/// # Errors
///
/// The reason for a rejection, which the caller sends to the other side.
pub(crate) async fn send_invitation(
    endpoint: &Endpoint,
    reader: &mut Reader,
    writer: &mut Writer,
    certificate: Option<&PeerCertificate>,
) -> io::Result<()> {
    let denied = |reason: String| io::Error::new(io::ErrorKind::PermissionDenied, reason);
    reader.max_frame_bytes = MAX_ADDRESS_BYTES;
    let address = String::from_utf8_lossy(&reader.next().await?).into_owned();
    let Some(invitation) = endpoint.inbox.invitation(&address) else {
        return Err(denied(format!("no member has the address {address:?}: add the member first")));
    };
    let member = Peer::new(invitation.id(), invitation.name(), &address);
    if certificate.is_some_and(|certificate| !certificate.contains_any(names_of(&member))) {
        return Err(denied(format!(
            "the certificate contains neither the address {address:?} nor the name of the member \
             there"
        )));
    }
    write_frame(writer, &[]).await?;
    write_frame(writer, invitation.to_string().as_bytes()).await?;
    writer.shutdown().await
}
