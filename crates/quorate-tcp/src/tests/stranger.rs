//! A node with a certificate of the members' authority that names no member.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::internals::{
    BootId, Envelope, EnvelopeAddress, EnvelopeBody, Hello, HelloReply, Incarnation, Verdict,
};
use quorate::members::MemberState;
use quorate::{ClusterId, Format, Inbox, Lane, Node, NodeId, Peer, Transport};

use super::seeds::wait_for_obstacle;
use super::{MAX_MESSAGE_BYTES, TIMEOUT, TestMember, bind, config, endpoint, tls};
use crate::TcpTransport;
use crate::endpoint::Endpoint;
use crate::test_kit::TestAuthority;

/// Records a hello, so that the stranger knows the boot of a member, as a removed member does.
struct RecordingTransport {
    inner: TcpTransport,
    inbox: Mutex<Option<Inbox>>,
    /// A healthy member sends no hellos. While this is set, all envelopes up to a hello are lost.
    is_recording: Arc<AtomicBool>,
    hellos: Sender<Hello>,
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
        if !self.is_recording.load(Ordering::SeqCst) {
            self.inner.send(to, lane, envelope);
            return;
        }
        let inbox = self.inbox.lock().clone().unwrap();
        if let Some(hello) = open_hello(&address(inbox.cluster(), to), inbox.id(), envelope) {
            self.is_recording.store(false, Ordering::SeqCst);
            self.hellos.send(hello).unwrap();
        }
    }

    fn send_to(&self, address: &str, message: Bytes) {
        self.inner.send_to(address, message);
    }
}

fn address(cluster: ClusterId, node: NodeId) -> EnvelopeAddress {
    let incarnation = Incarnation::new(1);
    EnvelopeAddress {
        format: Format::FIRST,
        cluster,
        node,
        incarnation,
        boot: BootId::new(1),
        max_message_bytes: MAX_MESSAGE_BYTES,
    }
}

fn open_hello(to: &EnvelopeAddress, from: NodeId, envelope: Bytes) -> Option<Hello> {
    match Envelope::open(to, from, envelope).unwrap().take_body().unwrap() {
        EnvelopeBody::Hello(hello) => Some(*hello),
        _ => None,
    }
}

/// Starts `m1` and `m2` without the autopilot. Returns their addresses and a hello of `m1` too.
fn start_members(authority: &TestAuthority, dir: &Path) -> ([Node; 2], [String; 2], Hello) {
    let transports =
        ["m1", "m2"].map(|name| (name, bind("127.0.0.1:0", Some(tls(authority, name)))));
    let addresses = transports.each_ref().map(|(_, transport)| transport.local_addr().to_string());
    let (hellos, recorded) = channel();
    let [(first, is_recording), (second, _)] = transports.map(|(name, inner)| {
        let config = config(name, dir, &inner).seeds(&addresses).voters(2).autopilot(false);
        let inbox = Mutex::default();
        let hellos = hellos.clone();
        let flag = Arc::default();
        let transport =
            RecordingTransport { inner, inbox, is_recording: Arc::clone(&flag), hellos };
        (Node::open(config.bootstrap_if_all_empty(true), transport).wait().unwrap(), flag)
    });
    second.wait_ready(TIMEOUT).wait().unwrap();
    is_recording.store(true, Ordering::SeqCst);
    let hello = recorded.recv_timeout(TIMEOUT).unwrap();
    first.wait_ready(TIMEOUT).wait().unwrap();
    ([first, second], addresses, hello)
}

/// MEM-43.
#[test]
fn without_the_autopilot_a_valid_certificate_does_not_make_a_stranger_a_member() {
    let authority = TestAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let (members, addresses, _) = start_members(&authority, dir.path());
    let transport = bind("127.0.0.1:0", Some(tls(&authority, "m9")));
    let config = config("m9", dir.path(), &transport).seeds(&addresses);
    let stranger = Node::open(config, transport).wait().unwrap();
    wait_for_obstacle(&stranger, "the autopilot is off: add this node as a member first");
    assert_eq!(members[0].members().list().wait().unwrap().members.len(), 2);
}

/// MEM-34.
#[test]
fn no_verdict_of_a_stranger_with_a_valid_certificate_halts_a_member() {
    let authority = TestAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let ([victim, other], addresses, known) = start_members(&authority, dir.path());
    // Only a removed member receives a reply.
    let id = victim.members().invite("m9", "127.0.0.1:9").wait().unwrap();
    victim.members().remove(id).wait().unwrap();
    let status = victim.status();
    let tls = Some(tls(&authority, "m9"));
    let name = "m9".to_owned();
    let stranger =
        TestMember::start_at("127.0.0.1:0", Endpoint { name: name.clone(), tls, ..endpoint(id) });
    *stranger.node.cluster.lock() = status.cluster;
    stranger.transport.members_changed(&[Peer::new(status.id, "m1", &addresses[0])]);
    let own = address(status.cluster, id);
    let send = |hello: Hello| {
        let envelope = EnvelopeBody::Hello(Box::new(hello)).seal(
            &own,
            status.id,
            Incarnation::default(),
            BootId::default(),
        );
        stranger.transport.send(status.id, Lane::Urgent, envelope);
    };
    let address = stranger.address().to_string();
    let hello = Hello { name, address, has_state: true, ..Hello::default() };
    let [may_return, removed] = [true, false].map(|may_return| Verdict::Removed { may_return });
    let verdicts = [Verdict::Outdated, may_return, removed];
    let start = Instant::now();
    for _ in 0..3 {
        let rejection = loop {
            assert!(start.elapsed() < TIMEOUT, "no rejection: {:?}", victim.status());
            for verdict in verdicts.clone() {
                let reply = Some(HelloReply { boot: known.boot, round: 0, verdict });
                send(Hello { reply, ..hello.clone() });
            }
            // The rejection of this hello shows that the member has handled the verdicts before it.
            send(Hello { wants_reply: true, view: known.view.clone(), ..hello.clone() });
            if let Ok((from, envelope)) = stranger.received.recv_timeout(Duration::from_millis(50))
            {
                break open_hello(&own, from, envelope).unwrap();
            }
        };
        assert_eq!((rejection.boot, rejection.view), Default::default());
    }
    other.store().put("key", "after").wait().unwrap();
    let after = victim.status();
    assert_eq!((after.id, after.state, after.halted), (status.id, MemberState::Active, None));
}
