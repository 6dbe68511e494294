//! A transport between threads, which can make each of the typical mistakes.
#![expect(clippy::disallowed_methods, reason = "each link of the transport has a thread")]

use std::collections::BTreeMap;
use std::sync::OnceLock;

use crossbeam_channel::bounded;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransportMistake {
    DropsLargeEnvelopes,
    TruncatesLargeEnvelopes,
    SendsItsWholeQueue,
    OmitsSearch,
    NamesTheReceiver,
    KeepsItsFirstId,
    SharesOneQueue,
    WaitsForRoom,
    KeepsItsPort,
    NeverReconnects,
    KeepsOldAddresses,
    RejectsUnknownSenders,
    RejectsOtherIds,
    Panics,
}

/// The largest payload of a UDP datagram.
const DATAGRAM_BYTES: usize = 65_507;

/// The largest body of a request that the web framework axum accepts by default.
const BODY_BYTES: usize = 2 << 20;

#[derive(Clone)]
struct TestPort {
    inbox: Inbox,
    peers: Arc<Mutex<Vec<Peer>>>,
}

type TestPorts = Arc<Mutex<BTreeMap<String, TestPort>>>;

struct ThreadTransport {
    mistake: Option<TransportMistake>,
    ports: TestPorts,
    address: String,
    inbox: OnceLock<(Inbox, NodeId)>,
    peers: Arc<Mutex<Vec<Peer>>>,
    queues: Mutex<BTreeMap<(NodeId, Lane), Sender<Bytes>>>,
}

impl ThreadTransport {
    fn makes(&self, mistake: TransportMistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn connect(&self, peer: Peer) -> Sender<Bytes> {
        let (queue, envelopes) = bounded(128);
        let mistake = self.mistake;
        let ports = Arc::clone(&self.ports);
        let (inbox, first_id) = self.inbox.get().unwrap();
        let from =
            if self.makes(TransportMistake::KeepsItsFirstId) { *first_id } else { inbox.id() };
        thread::spawn(move || {
            let mut first = None;
            let requests = envelopes.iter().map(|oldest: Bytes| {
                let mut request = vec![oldest];
                if mistake == Some(TransportMistake::SendsItsWholeQueue) {
                    request.extend(envelopes.try_iter());
                }
                request
            });
            let fits =
                |request: &Vec<Bytes>| request.iter().map(Bytes::len).sum::<usize>() <= BODY_BYTES;
            for envelope in requests.filter(fits).flatten() {
                let Some(port) = ports.lock().get(&peer.address).cloned() else { continue };
                let first = first.get_or_insert_with(|| port.inbox.clone());
                let is_known = port.peers.lock().iter().any(|known| known.id == from);
                let _ = match mistake {
                    Some(TransportMistake::RejectsUnknownSenders) if !is_known => continue,
                    Some(TransportMistake::RejectsOtherIds) if port.inbox.id() != peer.id => {
                        continue;
                    }
                    Some(TransportMistake::NeverReconnects) => first.deliver(from, envelope),
                    Some(TransportMistake::NamesTheReceiver) => {
                        port.inbox.deliver(peer.id, envelope)
                    }
                    _ => port.inbox.deliver(from, envelope),
                };
            }
        });
        queue
    }
}

impl Transport for ThreadTransport {
    fn start(&self, inbox: Inbox) {
        self.inbox.set((inbox.clone(), inbox.id())).unwrap();
        let port = TestPort { inbox, peers: Arc::clone(&self.peers) };
        self.ports.lock().insert(self.address.clone(), port);
    }

    fn members_changed(&self, peers: &[Peer]) {
        if self.makes(TransportMistake::Panics) {
            // Skip the panic hook, whose backtrace can take so long that it counts as blocking.
            std::panic::resume_unwind(Box::new("no list is expected"));
        }
        *self.peers.lock() = peers.to_vec();
        let mut queues = self.queues.lock();
        if !self.makes(TransportMistake::KeepsOldAddresses) {
            queues.clear();
        }
        for peer in peers {
            for lane in [Lane::Urgent, Lane::Bulk] {
                queues.entry((peer.id, lane)).or_insert_with(|| self.connect(peer.clone()));
            }
        }
    }

    fn send(&self, to: NodeId, lane: Lane, mut envelope: Bytes) {
        let lane = if self.makes(TransportMistake::SharesOneQueue) { Lane::Bulk } else { lane };
        let queue = self.queues.lock()[&(to, lane)].clone();
        match self.mistake {
            Some(TransportMistake::DropsLargeEnvelopes) if envelope.len() > DATAGRAM_BYTES => {
                return;
            }
            Some(TransportMistake::TruncatesLargeEnvelopes) => envelope.truncate(DATAGRAM_BYTES),
            Some(TransportMistake::WaitsForRoom) => return queue.send(envelope).unwrap(),
            _ => {}
        }
        let _ = queue.try_send(envelope);
    }

    fn send_to(&self, address: &str, message: Bytes) {
        let port = self.ports.lock().get(address).cloned();
        if let Some(port) = port.filter(|_| !self.makes(TransportMistake::OmitsSearch)) {
            let _ =
                port.inbox.deliver_from(self.inbox.get().unwrap().0.name(), &self.address, message);
        }
    }
}

impl Drop for ThreadTransport {
    fn drop(&mut self) {
        if !self.makes(TransportMistake::KeepsItsPort) {
            self.ports.lock().remove(&self.address);
        }
    }
}

fn check_with(mistake: Option<TransportMistake>) -> Result<()> {
    let ports = TestPorts::default();
    let open = move |_: &str, address: &str| {
        if ports.lock().contains_key(address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        Ok(ThreadTransport {
            mistake,
            ports: Arc::clone(&ports),
            address: address.to_owned(),
            inbox: OnceLock::new(),
            peers: Arc::default(),
            queues: Mutex::default(),
        })
    };
    check(["one", "two", "three"].map(str::to_owned), 1 << 20, ARRIVAL_TIMEOUT / 2, open)
}

#[test]
fn a_correct_transport_passes() {
    check_with(None).unwrap();
}

#[test]
fn each_typical_mistake_fails_with_its_reason() {
    let cases = [
        (TransportMistake::DropsLargeEnvelopes, "65536 bytes on the lane Bulk is lost although"),
        (TransportMistake::TruncatesLargeEnvelopes, "arrives changed, with 65507 bytes"),
        (TransportMistake::SendsItsWholeQueue, "limit the size of a request"),
        (TransportMistake::OmitsSearch, "from `send_to` is lost"),
        (TransportMistake::NamesTheReceiver, "arrives from Member"),
        (TransportMistake::KeepsItsFirstId, "arrives from Member"),
        (TransportMistake::SharesOneQueue, "give each lane its own queue"),
        (TransportMistake::WaitsForRoom, "`send` has blocked"),
        (TransportMistake::KeepsItsPort, "`Drop` must free"),
        (TransportMistake::NeverReconnects, "after a restart"),
        (TransportMistake::KeepsOldAddresses, "a new address"),
        (TransportMistake::RejectsUnknownSenders, "not in the list of peers"),
        (TransportMistake::RejectsOtherIds, "for another id"),
        (TransportMistake::Panics, "has panicked: no list is expected"),
    ];
    // Most cases wait for a timeout, so they run together.
    let runs = cases.map(|(mistake, _)| thread::spawn(move || check_with(Some(mistake))));
    for ((mistake, reason), run) in cases.into_iter().zip(runs) {
        let error = run.join().unwrap().unwrap_err().to_string();
        assert!(error.contains(reason), "{mistake:?}: {error}");
    }
}
