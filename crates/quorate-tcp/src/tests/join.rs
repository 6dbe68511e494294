//! New members that request their invitations.

use std::io::ErrorKind;
use std::time::Duration;

use quorate::{Config, Node};

use super::{TIMEOUT, TestAuthority, tls};
use crate::{TcpTransport, request_invitation};

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_known_by_its_url_joins() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), TestAuthority::new());
    let (by_address, by_name) = (tls(&authority, "127.0.0.1"), tls(&authority, "b"));
    let [(a, a_url), (b, b_url)] = [(); 2].map(|()| {
        let transport = TcpTransport::bind("127.0.0.1:0", by_address.clone()).unwrap();
        let url = format!("https://127.0.0.1:1,https://{}", transport.local_addr());
        (transport, url)
    });
    let config = Config::new("a", dir.path().join("a")).initial_cluster([("a", &a_url)]);
    let a = Node::open(config.promotion_delay(Duration::ZERO), a).await.unwrap();
    a.store().put("key", "value").await.unwrap();
    let peers = [("down", "127.0.0.1:1"), ("b", &b_url), ("a", &a_url)];
    let peers = peers.map(|(name, address)| (name.to_owned(), address.to_owned()));
    let request = async |name, tls| request_invitation((name, &b_url), &peers, tls).await;
    let refusal = async |name, tls| request(name, tls).await.unwrap_err().to_string();

    assert!(refusal("b", Some(&by_address)).await.contains("add the member first"));
    let id = a.members().invite("", &b_url).await.unwrap().id();
    // The member has no name yet, so the name in a certificate proves nothing.
    assert!(refusal("b", Some(&by_name)).await.contains("the certificate contains neither"));
    assert!(request("b", None).await.is_err());
    let taken = request("a", Some(&by_address)).await.unwrap_err();
    assert_eq!(taken.kind(), ErrorKind::InvalidInput, "{taken}");

    let invitation = request("b", Some(&by_address)).await.unwrap();
    let config = Config::new("b", dir.path().join("b")).invitation(invitation);
    let b = Node::open(config, b).await.unwrap();
    b.wait_ready(TIMEOUT).await.unwrap();
    assert_eq!(b.store().get("key").await.unwrap().kv.unwrap().value(), b"value");
    assert_eq!(request("b", Some(&by_name)).await.unwrap().id(), id);
    for node in [b, a] {
        node.close(TIMEOUT).await.unwrap();
    }
}
