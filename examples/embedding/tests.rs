//! Tests the transport, and the calls with which a service can replace the CLI.

use std::io;
use std::net::TcpListener;
use std::path::Path;

use quorate::{Backup, Compare, ErrorKind, LocalCluster, Node, Op, Revision};
use tokio::runtime::Builder;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, ClientTlsConfig, Identity, Server, ServerTlsConfig};

use crate::transport::GrpcTransport;

const SECRET: &str = "a secret that only this test knows";

#[test]
fn the_transport_keeps_its_contract() -> anyhow::Result<()> {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    let identity = Identity::from_pem(issued.cert.pem(), issued.signing_key.serialize_pem());
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(issued.cert.pem()));
    // The check blocks a thread in `deliver`, to imitate a slow receiver.
    let runtime = Builder::new_multi_thread().worker_threads(4).enable_all().build()?;
    let handle = runtime.handle().clone();
    let open = move |address: &str| -> anyhow::Result<GrpcTransport> {
        let _context = handle.enter();
        let port = TcpIncoming::bind(address.parse()?)?.with_nodelay(Some(true));
        let (transport, peers) = GrpcTransport::new(tls.clone(), SECRET)?;
        let server = Server::builder()
            .tls_config(ServerTlsConfig::new().identity(identity.clone()))?
            .add_routes(peers.into());
        // The check restarts a transport at its address, so the server must end with it.
        handle.spawn(server.serve_with_incoming_shutdown(port, transport.dropped()));
        Ok(transport)
    };
    let open = move |_name: &str, address: &str| open(address).map_err(io::Error::other);
    Ok(quorate::check_transport(free_addresses()?, 1 << 20, open).wait()?)
}

fn free_addresses() -> io::Result<[String; 3]> {
    let [a, b, c] = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
    Ok([a?.local_addr()?, b?.local_addr()?, c?.local_addr()?].map(|address| address.to_string()))
}

/// Describes this member. It needs no quorum.
fn describe(node: &Node) -> String {
    let status = node.status();
    format!("ready: {}, obstacle: {:?}, {:?}", status.is_ready, status.obstacle, node.alarms())
}

/// Writes a backup that has all writes that were acknowledged before the call.
async fn back_up(node: &Node, path: &Path) -> quorate::Result<Backup> {
    node.wait_ready(std::time::Duration::from_secs(5)).await?;
    node.backup(path).await
}

/// Frees a lock if its holder has this token. Returns whether it did.
async fn unlock(node: &Node, name: &str, token: Revision) -> quorate::Result<bool> {
    let store = node.store();
    let holders = store.lock(name).contenders().await?.holders;
    let Some(holder) = holders.iter().find(|holder| holder.token == token) else {
        return Ok(false);
    };
    let is_same = Compare::create_revision(holder.key.clone()).equals(token);
    Ok(store.txn().when(is_same).then(Op::delete(holder.key.clone())).await?.succeeded())
}

#[tokio::test]
async fn an_operator_needs_no_cli() -> anyhow::Result<()> {
    let cluster = LocalCluster::open(1).await?;
    let node = cluster.node(0)?;
    let written = node.store().put("color", "green").await?.header.revision;
    let folder = tempfile::tempdir()?;
    assert_eq!(back_up(&node, &folder.path().join("backup")).await?.revision, written);
    assert!(describe(&node).starts_with("ready: true, obstacle: None"));

    let lock = node.store().lock("customer/7");
    let hung = lock.acquire().await?;
    assert!(unlock(&node, "customer/7", hung.token()).await?);
    let next = lock.acquire().await?;
    assert!(!unlock(&node, "customer/7", hung.token()).await?);
    assert_eq!(hung.store().put("color", "red").await.unwrap_err().kind(), ErrorKind::Lost);
    next.store().put("color", "blue").await?;
    Ok(())
}
