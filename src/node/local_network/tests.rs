use std::sync::mpsc::{Receiver, Sender, channel};

use super::*;
use crate::base::ids::ClusterId;
use crate::error::Result;
use crate::transport::{EnvelopeReceiver, SharedIds};

const A: NodeId = NodeId::new(1);
const B: NodeId = NodeId::new(2);
const C: NodeId = NodeId::new(3);

/// The maximum size of the envelopes of the test nodes.
const MAX_BYTES: usize = 1 << 20;

/// A node that calls a function with each envelope.
struct TestNode<F> {
    on_envelope: F,
    id: NodeId,
}

impl<F: Fn(NodeId, Bytes) + Send + Sync> EnvelopeReceiver for TestNode<F> {
    fn deliver(&self, from: NodeId, envelope: Bytes) -> Result<()> {
        (self.on_envelope)(from, envelope);
        Ok(())
    }

    fn report_unreachable(&self, _: NodeId) {}

    fn report_gone(&self, _: NodeId, _: std::time::Instant) {}

    fn deliver_from(&self, name: &str, address: &str, message: Bytes) -> Result<()> {
        let text = format!("{} from {name} at {address}", String::from_utf8_lossy(&message));
        self.deliver(NodeId::default(), text.into())
    }

    fn report_nodes(&self, address: &str, nodes: usize) {
        (self.on_envelope)(NodeId::default(), format!("{address} has {nodes} nodes").into());
    }

    fn report_rejection(&self, _: &str, _: &str) {}

    fn address(&self) -> String {
        format!("host:{}", self.id)
    }
}

/// Starts the endpoint of a node, which exists until the result is dropped.
fn start(
    endpoint: &LocalEndpoint,
    id: NodeId,
    deliver: impl Fn(NodeId, Bytes) + Send + Sync + 'static,
) -> Arc<dyn EnvelopeReceiver> {
    let node: Arc<dyn EnvelopeReceiver> = Arc::new(TestNode { on_envelope: deliver, id });
    let ids = Arc::new(SharedIds::default());
    ids.set(ClusterId::new(1), id);
    endpoint.start(Inbox {
        ids,
        name: "test".into(),
        max_message_bytes: MAX_BYTES,
        max_queue_bytes: usize::MAX,
        alarm_sources: Arc::default(),
        receiver: Arc::downgrade(&node),
    });
    let others = [A, B, C].into_iter().filter(|other| *other != id);
    let peers: Vec<_> = others.map(|id| Peer::new(id, "test", format!("host:{id}"))).collect();
    endpoint.members_changed(&peers);
    node
}

/// Three nodes, and the envelopes that they have received, as `receiver: text`.
struct TestNetwork {
    network: LocalNetwork,
    endpoints: [LocalEndpoint; 3],
    _nodes: Vec<Arc<dyn EnvelopeReceiver>>,
    received: Receiver<String>,
}

impl TestNetwork {
    fn new() -> Self {
        let network = LocalNetwork::new();
        let (sender, received) = channel();
        let mut nodes: Vec<Arc<dyn EnvelopeReceiver>> = Vec::new();
        let endpoints = [A, B, C].map(|id| {
            let sender: Sender<String> = sender.clone();
            let endpoint = network.endpoint();
            nodes.push(start(&endpoint, id, move |_, envelope| {
                let _ = sender.send(format!("{id}: {}", String::from_utf8_lossy(&envelope)));
            }));
            endpoint
        });
        Self { network, endpoints, _nodes: nodes, received }
    }

    fn send(&self, from: NodeId, to: NodeId, envelopes: &[&'static str]) {
        let endpoint = &self.endpoints[usize::try_from(from.get()).unwrap() - 1];
        for envelope in envelopes {
            endpoint.send(to, Lane::Bulk, Bytes::from_static(envelope.as_bytes()));
        }
    }

    /// Returns the envelopes that have arrived since the last call.
    fn received(&self) -> Vec<String> {
        self.received.try_iter().collect()
    }
}

/// Returns the faults that `change` sets on a link without faults.
fn faults(change: impl FnOnce(&mut LinkFaults)) -> LinkFaults {
    let mut faults = LinkFaults::default();
    change(&mut faults);
    faults
}

fn counts(sent: u64, dropped: u64) -> LinkCounts {
    LinkCounts { sent, dropped }
}

#[test]
fn an_envelope_arrives_before_send_returns() {
    let nodes = TestNetwork::new();
    nodes.send(A, B, &["x", "y"]);
    assert_eq!(nodes.received(), ["2: x", "2: y"]);
    assert_eq!(nodes.network.counts(A, B), counts(2, 0));
    assert_eq!(nodes.network.counts(B, A), counts(0, 0));
}

#[test]
fn a_message_reaches_the_node_at_its_address_unless_the_link_is_cut() {
    let nodes = TestNetwork::new();
    nodes.network.set_faults(A, B, faults(|link| link.drop_every = 1));
    nodes.network.set_faults(A, C, faults(|link| link.is_cut = true));
    for address in ["host:2", "host:3", "host:4"] {
        nodes.endpoints[0].send_to(address, Bytes::from_static(b"x"));
    }
    assert_eq!(nodes.received(), ["2: x from test at host:1"]);
    assert_eq!(nodes.network.counts(A, B), counts(0, 0));
}

#[test]
fn a_node_may_send_and_cut_within_deliver() {
    let nodes = TestNetwork::new();
    let network = nodes.network.clone();
    let endpoint = Arc::new(nodes.network.endpoint());
    let inside = Arc::clone(&endpoint);
    let _node = start(&endpoint, B, move |from, envelope| {
        inside.send(from, Lane::Urgent, envelope);
        network.set_faults(from, B, faults(|link| link.is_cut = true));
    });
    nodes.send(A, B, &["x", "lost"]);
    assert_eq!(nodes.received(), ["1: x"]);
    assert_eq!(nodes.network.counts(A, B), counts(1, 1));
}

#[test]
fn the_last_opened_node_receives_the_envelopes() {
    let nodes = TestNetwork::new();
    nodes.send(A, NodeId::new(4), &["lost"]);
    assert_eq!(nodes.network.counts(A, NodeId::new(4)), counts(0, 1));
    let (sender, received) = channel();
    let again = nodes.network.endpoint();
    let _node = start(&again, B, move |_, envelope| sender.send(envelope).unwrap());
    nodes.send(A, B, &["x"]);
    assert_eq!((received.try_iter().count(), nodes.received().len()), (1, 0));
    drop(again);
    nodes.send(A, B, &["lost"]);
    assert_eq!(nodes.network.counts(A, B), counts(1, 1));
}

#[test]
fn an_envelope_goes_to_the_address_of_its_receiver() {
    let nodes = TestNetwork::new();
    nodes.endpoints[0].members_changed(&[Peer::new(B, "test", "new")]);
    nodes.send(A, B, &["lost"]);
    nodes.send(A, C, &["lost"]);
    for (old, text) in [("host:2", "x"), ("host:3", "y"), ("nowhere", "lost")] {
        nodes.network.add_address(old, "new");
        nodes.send(A, B, &[text]);
    }
    assert_eq!(nodes.received(), ["2: x", "3: y"]);
}

#[test]
fn a_group_leads_to_all_its_addresses() {
    let nodes = TestNetwork::new();
    nodes.network.set_group("all", &["host:2", "gone", "host:3"]);
    nodes.endpoints[0].send_to("all", Bytes::from_static(b"x"));
    let expected = ["1: all has 3 nodes", "2: x from test at host:1", "3: x from test at host:1"];
    assert_eq!(nodes.received(), expected);
}

#[test]
fn each_outage_drops_more_than_the_one_before() {
    let nodes = TestNetwork::new();
    let send_all = || {
        nodes.send(A, B, &["envelope"]);
        nodes.endpoints[0].send_to("host:2", Bytes::from_static(b"message"));
        nodes.send(B, A, &["envelope"]);
        nodes.endpoints[1].send_to("host:1", Bytes::from_static(b"message"));
        nodes.received()
    };
    let all = send_all();
    assert_eq!(all.len(), 4);
    for (outage, dropped) in [(Outage::Envelopes, 1), (Outage::Incoming, 2), (Outage::Total, 4)] {
        nodes.network.set_outage("host:2", outage);
        assert_eq!(send_all(), all[dropped..], "{outage:?}");
    }
    nodes.network.end_outage("host:2");
    assert_eq!(send_all(), all);
    nodes.network.set_outage("host:2", Outage::Total);
    nodes.network.heal_all();
    assert_eq!(send_all(), all);
}

#[test]
fn large_envelopes_are_dropped() {
    let nodes = TestNetwork::new();
    let send = |bytes| nodes.endpoints[0].send(B, Lane::Bulk, vec![0; bytes].into());
    send(MAX_BYTES);
    send(MAX_BYTES + 1);
    assert_eq!(nodes.network.counts(A, B), counts(1, 1));
}

#[test]
fn a_cut_has_a_direction_and_isolation_has_both() {
    let nodes = TestNetwork::new();
    let send_all = || {
        for (from, to) in [(A, B), (B, A), (C, B), (B, C), (A, C), (C, A)] {
            nodes.send(from, to, &["x"]);
        }
        nodes.received()
    };
    nodes.network.set_faults(A, B, faults(|link| link.is_cut = true));
    assert_eq!(send_all(), ["1: x", "2: x", "3: x", "3: x", "1: x"]);
    nodes.network.heal_all();
    nodes.network.isolate(B);
    assert_eq!(send_all(), ["3: x", "1: x"]);
    nodes.network.heal_all();
    assert_eq!(send_all().len(), 6);
    assert_eq!(nodes.network.counts(A, B), counts(1, 2));
}

#[test]
fn drops_and_repeats_follow_their_counts() {
    let nodes = TestNetwork::new();
    let every = LinkFaults::default().drop_every(3).duplicate_every(2);
    nodes.network.set_faults(A, B, every);
    nodes.send(A, B, &["1", "2", "3", "4", "5", "6"]);
    // Envelopes 3 and 6 are dropped. Every second one of the others is duplicated.
    assert_eq!(nodes.received(), ["2: 1", "2: 2", "2: 2", "2: 4", "2: 5", "2: 5"]);
    assert_eq!(nodes.network.counts(A, B), counts(6, 2));
    nodes.send(A, B, &["7"]);
    nodes.network.set_faults(A, B, every);
    nodes.send(A, B, &["8", "9"]);
    assert_eq!(nodes.network.counts(A, B).dropped, 2, "the count starts again");
    nodes.network.heal_all();
    nodes.received();
    nodes.send(A, B, &["a", "b", "c"]);
    assert_eq!(nodes.received().len(), 3);
}

#[test]
fn delayed_envelopes_arrive_in_order_on_the_delay_thread() {
    let nodes = TestNetwork::new();
    let (sender, received) = channel();
    let endpoint = nodes.network.endpoint();
    let _node = start(&endpoint, B, move |_, envelope| {
        let thread = std::thread::current().name().unwrap_or_default().to_owned();
        sender.send((envelope, thread)).unwrap();
    });
    nodes.network.set_faults(A, B, faults(|link| link.delay = Duration::from_millis(2)));
    let envelopes = ["a", "b", "c", "d", "e"];
    nodes.send(A, B, &envelopes);
    for envelope in envelopes {
        let expected = (Bytes::from_static(envelope.as_bytes()), "local-delay".to_owned());
        assert_eq!(received.recv().unwrap(), expected);
    }
    assert_eq!(nodes.network.counts(A, B), counts(5, 0));
    assert_eq!(nodes.network.routes.lock().delayed_bytes, 0);
}

#[test]
fn a_delayed_envelope_on_a_cut_link_is_dropped() {
    let nodes = TestNetwork::new();
    let listener = nodes.network.routes.lock().index("host:2");
    let delayed = || DelayedEnvelope {
        delay: Duration::ZERO,
        from: A,
        to: B,
        listener,
        envelope: Bytes::from_static(b"x"),
        copies: 1,
    };
    nodes.network.isolate(A);
    delayed().deliver(nodes.network.routes.lock());
    assert_eq!(nodes.network.counts(A, B), counts(0, 1));
    nodes.network.heal_all();
    delayed().deliver(nodes.network.routes.lock());
    assert_eq!(nodes.received(), ["2: x"]);
}

#[test]
fn the_memory_for_delayed_envelopes_is_limited() {
    let nodes = TestNetwork::new();
    nodes.network.set_faults(A, B, faults(|link| link.delay = Duration::MAX));
    let envelope = Bytes::from(vec![0; MAX_BYTES]);
    for _ in 0..70 {
        nodes.endpoints[0].send(B, Lane::Bulk, envelope.clone());
    }
    // The queue entries count too, so one envelope less fits.
    assert_eq!(nodes.network.counts(A, B), counts(0, 7));
}

#[test]
fn the_delay_thread_ends_with_the_network() {
    let nodes = TestNetwork::new();
    nodes.network.set_faults(A, B, faults(|link| link.delay = Duration::MAX));
    nodes.send(A, B, &["never"]);
    let routes = Arc::downgrade(&nodes.network.routes);
    drop(nodes);
    for _ in 0..30_000 {
        if routes.strong_count() == 0 {
            break;
        }
        std::thread::park_timeout(Duration::from_millis(1));
    }
    assert_eq!(routes.strong_count(), 0, "the delay thread still runs after 30 seconds");
}

#[test]
fn a_message_to_an_unknown_address_leaves_nothing_behind() {
    let network = LocalNetwork::new();
    let endpoint = network.endpoint();
    let _node = start(&endpoint, A, |_, _| {});
    let addresses = || network.routes.lock().addresses.len();
    let before = addresses();
    endpoint.send_to("nowhere", Bytes::new());
    assert_eq!(addresses(), before);
}
