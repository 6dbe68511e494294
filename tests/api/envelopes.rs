//! Invalid and repeated envelopes: the node rejects or ignores them, and its data does not change.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::{ErrorKind, Inbox, Lane, LocalCluster, LocalEndpoint, Node, NodeId, Peer, Transport};

use super::cluster::{ClusterChecks, prepare, wait_for_bootstrap};

/// The second byte of an envelope with which a node introduces itself.
const HELLO_KIND: u8 = 10;

/// A transport that records its inbox and every envelope that it sends.
struct RecordingTransport {
    endpoint: LocalEndpoint,
    recording: Arc<Recording>,
}

#[derive(Default)]
struct Recording {
    inbox: OnceLock<Inbox>,
    sent: Mutex<Vec<SentEnvelope>>,
}

struct SentEnvelope {
    to: NodeId,
    envelope: Bytes,
}

impl Transport for RecordingTransport {
    fn start(&self, inbox: Inbox) {
        self.recording.inbox.set(inbox.clone()).unwrap();
        self.endpoint.start(inbox);
    }

    fn members_changed(&self, peers: &[Peer]) {
        self.endpoint.members_changed(peers);
    }

    fn send(&self, to: NodeId, lane: Lane, envelope: Bytes) {
        self.recording.sent.lock().push(SentEnvelope { to, envelope: envelope.clone() });
        self.endpoint.send(to, lane, envelope);
    }

    fn send_to(&self, address: &str, message: Bytes) {
        self.endpoint.send_to(address, message);
    }
}

/// Returns three members, their inboxes, and envelopes that the third one sent to the first one.
///
/// The envelopes include heartbeats, votes, entries, read rounds and forwarded writes.
fn record_envelopes() -> (LocalCluster, Vec<Inbox>, Vec<Bytes>) {
    let cluster = prepare(3, |_, config| config);
    let recordings = [0, 1, 2].map(|member| {
        let recording = Arc::new(Recording::default());
        let endpoint = cluster.network().endpoint();
        let transport = RecordingTransport { endpoint, recording: Arc::clone(&recording) };
        cluster
            .insert(member, Node::open(cluster.config(member), transport).wait().unwrap())
            .unwrap();
        recording
    });
    wait_for_bootstrap(&cluster);
    for leader in [0, 2] {
        let now = cluster.leader();
        cluster.at(now).transfer_leader(cluster.id(leader)).wait().unwrap();
        cluster.store_at(2).put("k", "v").wait().unwrap();
        cluster.store_at(2).get("k").wait().unwrap();
    }
    let to = cluster.id(0);
    let mut envelopes: Vec<_> = recordings[2]
        .sent
        .lock()
        .iter()
        .filter(|sent| sent.to == to)
        .map(|sent| sent.envelope.clone())
        .collect();
    // Keep one envelope of each size, because equal sizes usually mean equal kinds of messages.
    envelopes.sort_by_key(Bytes::len);
    envelopes.dedup_by_key(|envelope| envelope.len());
    assert!(envelopes.len() >= 3, "{envelopes:?}");
    let inboxes =
        recordings.iter().map(|recording| recording.inbox.get().unwrap().clone()).collect();
    (cluster, inboxes, envelopes)
}

#[test]
fn a_corrupt_envelope_is_rejected() {
    let (cluster, inboxes, envelopes) = record_envelopes();
    let node = cluster.at(0);
    let from = cluster.id(2);
    let before = (cluster.hashes(), node.status().traffic.dropped_envelopes);
    let mut refused = 0;
    let mut refuse = |bytes: Vec<u8>, what: String| {
        let error = inboxes[0].deliver(from, bytes).expect_err(&what);
        assert!(
            !error.to_string().is_empty() && error.kind() != ErrorKind::Halted,
            "{what}: {error:?}"
        );
        refused += 1;
    };
    for envelope in &envelopes {
        let size = envelope.len();
        for length in 0..size {
            refuse(envelope[..length].to_vec(), format!("{length} bytes of {size}"));
        }
        for bit in 0..size * 8 {
            let mut bytes = envelope.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            refuse(bytes, format!("bit {bit} of {size} bytes flipped"));
        }
        refuse([envelope, &b"more"[..]].concat(), format!("{size} bytes with 4 extra bytes"));
    }
    assert_eq!(node.status().traffic.dropped_envelopes, before.1 + refused);
    assert_eq!(cluster.hashes(), before.0);
    assert_eq!(node.status().halted, None);
}

#[test]
fn an_envelope_of_another_member_is_rejected() {
    let (cluster, inboxes, envelopes) = record_envelopes();
    let (_, _, foreign) = record_envelopes();
    let before = cluster.hashes();
    for envelope in &envelopes {
        let error = inboxes[0].deliver(cluster.id(1), envelope.clone()).unwrap_err();
        assert!(error.is_invalid(), "the envelope is from another member: {error:?}");
        // Only a hello may be for another member: its sender may know only a former id.
        let result = inboxes[1].deliver(cluster.id(2), envelope.clone());
        let expected = (envelope[1] != HELLO_KIND).then_some(true);
        assert_eq!(result.err().map(|error| error.is_invalid()), expected, "for another member");
    }
    for envelope in &foreign {
        let error = inboxes[0].deliver(cluster.id(2), envelope.clone()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Foreign, "{error:?}");
    }
    assert_eq!(cluster.hashes(), before);
}

/// A transport may repeat envelopes at any time. A closed node rejects them.
#[test]
fn an_old_envelope_changes_nothing() {
    let (cluster, inboxes, envelopes) = record_envelopes();
    let before = cluster.store_at(0).get("k").wait().unwrap();
    for envelope in envelopes.iter().chain(envelopes.iter().rev()) {
        inboxes[0].deliver(cluster.id(2), envelope.clone()).unwrap();
    }
    let after = cluster.store_at(0).get("k").wait().unwrap();
    assert_eq!((after.kv, after.header.revision), (before.kv, before.header.revision));
    cluster.assert_equal_hashes();
    cluster.stop(0).wait().unwrap();
    let error = inboxes[0].deliver(cluster.id(2), envelopes[0].clone()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error:?}");
}

/// A member that lost its disk does not know its earlier votes. It therefore rejects and counts the
/// envelopes for its former id.
#[test]
fn a_member_that_lost_its_disk_rejects_envelopes() {
    let (cluster, _, envelopes) = record_envelopes();
    for member in 0..3 {
        cluster.crash(member).wait().unwrap();
    }
    cluster.wipe(0).wait().unwrap();
    let recording = Arc::new(Recording::default());
    let endpoint = cluster.network().endpoint();
    let transport = RecordingTransport { endpoint, recording: Arc::clone(&recording) };
    cluster.insert(0, Node::open(cluster.config(0), transport).wait().unwrap()).unwrap();
    let before = cluster.at(0).status();
    for envelope in envelopes {
        let error = recording.inbox.get().unwrap().deliver(cluster.id(2), envelope).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Foreign, "{error:?}");
    }
    // The node responds to this call after it has handled the envelopes.
    cluster.at(0).members().list_local().wait().unwrap();
    let after = cluster.at(0).status();
    assert!(after.traffic.dropped_envelopes > 0);
    assert_eq!(
        (after.raft.leader, after.raft.term, after.raft.last_index),
        (None, before.raft.term, before.raft.last_index)
    );
}
