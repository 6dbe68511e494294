//! A node with a certificate of the members' authority that names no member.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::internals::{Envelope, EnvelopeAddress, EnvelopeBody, Hello, HelloReply, Verdict};
use quorate::{Config, Inbox, Incarnation, Lane, Node, NodeId, Peer, Transport};

use super::{MAX_MESSAGE_BYTES, TIMEOUT, TestMember, endpoint, tls};
use crate::TcpTransport;
use crate::endpoint::Endpoint;
use crate::test_authority::TestAuthority;

const STRANGER: NodeId = NodeId::new(9);

/// The hellos that a member has sent.
type SentHellos = Arc<Mutex<Vec<Hello>>>;

/// Records hellos, so that the stranger knows the boot of a member, as a removed member does.
struct RecordingTransport {
    inner: TcpTransport,
    inbox: Mutex<Option<Inbox>>,
    hellos: SentHellos,
}

impl Transport for RecordingTransport {
    fn start(&self, inbox: Inbox) {
        *self.inbox.lock() = Some(inbox.clone());
        self.inner.start(inbox);
    }

    fn members_changed(&self, peers: &[Peer]) {
        self.inner.members_changed(peers);
    }

    fn send(&self, to: NodeId, lane: Lane, envelope: Bytes) {
        let inbox = self.inbox.lock().clone().unwrap();
        let hello = open_hello(&address(&inbox, to), inbox.id(), envelope.clone());
        self.hellos.lock().extend(hello);
        self.inner.send(to, lane, envelope);
    }
}

fn address(inbox: &Inbox, node: NodeId) -> EnvelopeAddress {
    let (cluster, incarnation) = (inbox.cluster(), Incarnation::new(1));
    EnvelopeAddress { cluster, node, incarnation, max_message_bytes: MAX_MESSAGE_BYTES }
}

fn open_hello(to: &EnvelopeAddress, from: NodeId, envelope: Bytes) -> Option<Hello> {
    match Envelope::open(to, from, envelope).unwrap().take_body().unwrap() {
        EnvelopeBody::Hello(hello) => Some(*hello),
        _ => None,
    }
}

/// MEM-34.
#[test]
fn no_verdict_of_a_stranger_with_a_valid_certificate_halts_a_member() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), TestAuthority::new());
    let bind = |name| (name, TcpTransport::bind("127.0.0.1:0", tls(&authority, name)).unwrap());
    let transports = ["m1", "m2"].map(bind);
    let members = transports.each_ref().map(|(name, it)| (*name, it.local_addr().to_string()));
    let [(victim, hellos), (other, _)] = transports.map(|(name, inner)| {
        let config = Config::new(name, dir.path().join(name)).initial_cluster(members.clone());
        let hellos = SentHellos::default();
        let transport =
            RecordingTransport { inner, inbox: Mutex::default(), hellos: hellos.clone() };
        (Node::open(config, transport).wait().unwrap(), hellos)
    });
    victim.store().put("key", "before").wait().unwrap();
    let (status, known) = (victim.status(), hellos.lock().pop().unwrap());
    let (cluster, tls) = (status.cluster, Some(tls(&authority, "m9")));
    let stranger =
        TestMember::start_at("127.0.0.1:0", Endpoint { cluster, tls, ..endpoint(STRANGER) });
    stranger.transport.members_changed(&[Peer::new(status.id, "m1", &members[0].1)]);
    let incarnation = Incarnation::new(1);
    let own = EnvelopeAddress {
        cluster,
        node: STRANGER,
        incarnation,
        max_message_bytes: MAX_MESSAGE_BYTES,
    };
    let send = |hello: Hello| {
        let envelope =
            EnvelopeBody::Hello(Box::new(hello)).seal(&own, status.id, Incarnation::default());
        stranger.transport.send(status.id, Lane::Urgent, envelope);
    };
    let (name, address) = ("m9".to_owned(), stranger.address().to_string());
    let hello = Hello { name, address, has_state: true, ..Hello::default() };
    // The rejection of a foreign view shows that the member has handled the verdicts before it.
    let mut foreign = Hello { wants_reply: true, view: known.view.clone(), ..hello.clone() };
    foreign.view.founders = vec![incarnation];
    let start = Instant::now();
    for _ in 0..3 {
        let rejection = loop {
            assert!(start.elapsed() < TIMEOUT, "no rejection: {:?}", victim.status().halted);
            for verdict in [Verdict::Outdated, Verdict::Removed, Verdict::OtherDirectory] {
                let reply = Some(HelloReply { boot: known.boot, round: 0, verdict });
                send(Hello { reply, ..hello.clone() });
            }
            send(foreign.clone());
            if let Ok((from, envelope)) = stranger.received.recv_timeout(Duration::from_millis(50))
            {
                break open_hello(&own, from, envelope).unwrap();
            }
        };
        assert_eq!((rejection.boot, rejection.view), Default::default());
    }
    other.store().put("key", "after").wait().unwrap();
    assert!(victim.status().halted.is_none());
}
