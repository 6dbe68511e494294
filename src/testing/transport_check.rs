//! Tests a [`Transport`] against its contract.
//!
//! Two recording receivers take the place of nodes, so the check chooses each envelope, and can
//! make a receiver slow. Delivery is best effort, so every step repeats its envelope until it
//! arrives. The steps run on their own thread, and the caller's thread notices a call that blocks.

#[cfg(test)]
mod tests;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, unbounded};
use parking_lot::Mutex;

use crate::base::application_code::panic_text;
use crate::base::ids::{ClusterId, NodeId};
use crate::config::{Config, MIN_MESSAGE_BYTES};
use crate::error::{Error, Result};
use crate::node::BlockingCall;
use crate::transport::{EnvelopeReceiver, Inbox, Lane, Peer, SharedIds, Transport};

/// How long a message may take to arrive, and how often it is sent during that time.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPTS: u32 = 50;

/// The size of the largest message of [`Transport::send_to`].
const MAX_SEARCH_BYTES: usize = 64 << 10;
const SMALL_BYTES: usize = 64;

/// The number of bulk envelopes that an urgent one follows, and for how many of them it may wait.
const BACKLOG_ENVELOPES: usize = 256;
const TOLERATED_ENVELOPES: usize = 32;
/// How long a slow receiver takes for one envelope of the backlog.
const SLOW_DELIVERY: Duration = Duration::from_millis(2);

/// The size of a burst of large envelopes, and the largest size of one of them.
const BURST_BYTES: usize = 64 << 20;
const BURST_ENVELOPE_BYTES: usize = 1 << 20;
/// The number of envelopes of a burst that must arrive. A full queue may drop the others.
const MIN_BURST_ARRIVALS: usize = 8;

/// The number of envelopes for a peer that takes none: 256 MiB, which exceeds all socket buffers.
const FLOOD_ENVELOPES: usize = 4096;

/// Tests a transport against the contract of [`Transport`] (feature `test-util`).
///
/// `open` receives the name "a" or "b" and an address, and returns a transport that listens there.
/// The check calls it several times, because "b" restarts and moves. `addresses` are three free
/// addresses, and `max_message_bytes` is the [setting](Config::max_message_bytes) of your nodes.
///
/// `open` runs on a thread of the check. If it needs an async runtime, capture a handle of that
/// runtime, and enter it in `open`.
///
/// The check takes a few seconds, and covers:
///
/// - **Sizes.** Envelopes and the messages of `send_to` arrive unchanged and with their sender, up
///   to their largest sizes.
/// - **Bursts.** Of 64 MiB of large envelopes that are sent together, at least eight envelopes
///   arrive. A transport fails if it puts them all into a request that its receiver refuses.
/// - **Lanes.** An urgent envelope overtakes a backlog of bulk envelopes.
/// - **Blocking.** No send takes two seconds, even if the peer is down or reads nothing.
/// - **Joining.** Envelopes have the id that the node gets after the start of its transport.
/// - **Reconnection.** Envelopes reach a peer that has restarted, or has a new address.
/// - **Outdated lists.** Envelopes arrive from a sender that the receiver does not know yet, and
///   for an id that the receiver no longer has.
///
/// It cannot test that the transport [authenticates](crate::guides::your_own_transport) its peers.
///
/// ```
/// let network = quorate::LocalNetwork::new();
/// let open = move |_name: &str, _address: &str| Ok(network.endpoint());
/// quorate::check_transport(["one", "two", "three"], 1 << 20, open).wait()?;
/// # Ok::<(), quorate::Error>(())
/// ```
///
/// # Errors
///
/// - [`is_invalid`](Error::is_invalid) with the first rule that the transport breaks. After a call
///   that blocks, the thread of the check remains until that call returns.
/// - [`Config`](crate::ErrorKind::Config) if `max_message_bytes` is out of range.
/// - [`Io`](crate::ErrorKind::Io) if `open` fails, or if no thread can be started.
pub fn check_transport<T: Transport>(
    addresses: [impl Into<String>; 3],
    max_message_bytes: usize,
    open: impl FnMut(&str, &str) -> io::Result<T> + Send + 'static,
) -> BlockingCall<()> {
    let addresses = addresses.map(Into::into);
    BlockingCall::new(move || check(addresses, max_message_bytes, ARRIVAL_TIMEOUT, open))
}

/// What the thread of the steps reports to the caller's thread.
enum CheckProgress {
    /// The thread calls this method of a transport.
    Calling(&'static str),
    Returned,
    Ended(Result<()>),
}

#[expect(clippy::disallowed_methods, reason = "a call of the transport can block for ever")]
fn check<T: Transport>(
    addresses: [String; 3],
    max_message_bytes: usize,
    timeout: Duration,
    mut open: impl FnMut(&str, &str) -> io::Result<T> + Send + 'static,
) -> Result<()> {
    Config::new("a", "a").max_message_bytes(max_message_bytes).validate()?;
    let (progress, reports) = unbounded();
    let run = move || {
        let open = Box::new(move |name: &str, address: &str| {
            open(name, address).map(|transport| Box::new(transport) as Box<dyn Transport>)
        });
        let mut steps = CheckSteps { open, max_message_bytes, timeout, progress, messages: 0 };
        let result = catch_unwind(AssertUnwindSafe(|| steps.run(&addresses)));
        let result = result.unwrap_or_else(|panic| {
            Err(violation(format!("it has panicked: {}", panic_text(&*panic))))
        });
        // The caller has left if a call has blocked.
        let _ = steps.progress.send(CheckProgress::Ended(result));
    };
    let thread = thread::Builder::new().name("transport-check".to_owned());
    thread.spawn(run).map_err(|error| Error::io("cannot start the thread of the check", error))?;

    let mut calling = None;
    loop {
        let (limit, subject, remedy) = match calling {
            Some(method @ ("start" | "drop")) => (timeout, method, "do not wait for a peer"),
            Some(method) => (timeout / 5, method, "drop a message if its queue is full"),
            // The steps also drop their transports after an error.
            None => (timeout * 3, "open` or `drop", "do not wait for a peer"),
        };
        match reports.recv_timeout(limit) {
            Ok(CheckProgress::Calling(method)) => calling = Some(method),
            Ok(CheckProgress::Returned) => calling = None,
            Ok(CheckProgress::Ended(result)) => return result,
            Err(_) => {
                return Err(violation(format!("`{subject}` has blocked for {limit:?}: {remedy}")));
            }
        }
    }
}

fn violation(problem: impl std::fmt::Display) -> Error {
    Error::invalid(format!("the transport breaks its contract: {problem}"))
}

type OpenTransport = Box<dyn FnMut(&str, &str) -> io::Result<Box<dyn Transport>>>;

struct CheckSteps {
    open: OpenTransport,
    max_message_bytes: usize,
    timeout: Duration,
    progress: Sender<CheckProgress>,
    /// The number of messages so far, which makes each one unique.
    messages: u64,
}

/// A transport, with the receiver that takes the place of its node.
struct CheckedMember {
    peer: Peer,
    transport: Box<dyn Transport>,
    ids: Arc<SharedIds>,
    receiver: Arc<RecordingReceiver>,
    arrivals: Receiver<CheckArrival>,
}

impl CheckSteps {
    fn run(&mut self, [first, second, third]: &[String; 3]) -> Result<()> {
        let a = self.start(Peer::new(NodeId::new(1), "a", first))?;
        let b = self.start(Peer::new(NodeId::new(2), "b", second))?;
        self.check_search(&a, &b)?;
        self.check_search(&b, &a)?;

        self.set_peers(&a, &[&b.peer])?;
        self.set_peers(&b, &[&a.peer])?;
        self.check_sizes(&a, &b)?;
        self.check_sizes(&b, &a)?;
        self.check_burst(&a, &b)?;
        self.check_lanes(&a, &b)?;
        let release = b.receiver.hold_bulk(self.timeout);
        self.flood(&a, &b.peer)?;
        drop(release);

        let peer = b.peer.clone();
        self.stop(b)?;
        self.flood(&a, &peer)?;
        let b = self.start(peer)?;
        self.set_peers(&b, &[&a.peer])?;
        self.check_both_lanes(&a, &b, "after a restart of its receiver: connect again")?;

        let moved = Peer::new(b.peer.id, "b", third);
        self.stop(b)?;
        let b = self.start(moved)?;
        self.set_peers(&a, &[&b.peer])?;
        self.set_peers(&b, &[&a.peer])?;
        self.check_both_lanes(&a, &b, "after `members_changed` has named a new address: use it")?;

        self.set_peers(&b, &[])?;
        let case =
            "from a sender that is not in the list of peers: the receiver may have been down";
        self.check_envelope(&a, &b, b.peer.id, Lane::Urgent, SMALL_BYTES, case)?;
        let former = Peer::new(NodeId::new(3), "b", third);
        self.set_peers(&a, &[&former])?;
        self.set_peers(&b, &[&a.peer])?;
        let case = "for another id at the address of the receiver: the sender may have been down";
        self.check_envelope(&a, &b, former.id, Lane::Urgent, SMALL_BYTES, case)?;
        self.stop(a)?;
        self.stop(b)
    }

    /// Calls a method of a transport while the caller's thread watches the time.
    fn call(&self, method: &'static str, call: impl FnOnce()) -> Result<()> {
        let report = |progress| self.progress.send(progress).map_err(|_| Error::closed());
        report(CheckProgress::Calling(method))?;
        call();
        report(CheckProgress::Returned)
    }

    fn start(&mut self, peer: Peer) -> Result<CheckedMember> {
        let transport = self.open_patiently(&peer).map_err(|error| {
            let address = &peer.address;
            let text = format!("cannot open a transport at {address}, whose port `Drop` must free");
            Error::io(text, error)
        })?;
        let (arrived, arrivals) = unbounded();
        let receiver = Arc::new(RecordingReceiver {
            address: peer.address.clone(),
            arrived,
            hold: Mutex::default(),
            sending_thread: thread::current().id(),
        });
        let ids = Arc::new(SharedIds::default());
        // A node that looks for its cluster has a provisional id.
        ids.set(ClusterId::new(0), NodeId::new(peer.id.get() + 100));
        let inbox = Inbox {
            ids: Arc::clone(&ids),
            name: peer.name.as_str().into(),
            max_message_bytes: self.max_message_bytes,
            max_queue_bytes: usize::MAX,
            alarm_sources: Arc::default(),
            receiver: Arc::downgrade(&(Arc::clone(&receiver) as Arc<dyn EnvelopeReceiver>)),
        };
        self.call("start", || transport.start(inbox))?;
        Ok(CheckedMember { peer, transport, ids, receiver, arrivals })
    }

    /// Repeats a failed `open`, because a dropped transport may free its port in the background.
    #[expect(clippy::disallowed_methods, reason = "no event says that the port is free")]
    fn open_patiently(&mut self, peer: &Peer) -> io::Result<Box<dyn Transport>> {
        for _ in 1..ATTEMPTS {
            if let Ok(transport) = (self.open)(&peer.name, &peer.address) {
                return Ok(transport);
            }
            thread::sleep(self.timeout / ATTEMPTS);
        }
        (self.open)(&peer.name, &peer.address)
    }

    fn stop(&self, member: CheckedMember) -> Result<()> {
        self.call("drop", || drop(member))
    }

    fn set_peers(&self, member: &CheckedMember, peers: &[&Peer]) -> Result<()> {
        member.ids.set(ClusterId::new(1), member.peer.id);
        let peers = Vec::from_iter(peers.iter().copied().cloned());
        self.call("members_changed", || member.transport.members_changed(&peers))
    }

    fn check_search(&mut self, from: &CheckedMember, to: &CheckedMember) -> Result<()> {
        let Peer { name, address, .. } = from.peer.clone();
        let sender = CheckSender::Node { name, address };
        for bytes in [SMALL_BYTES, MAX_SEARCH_BYTES] {
            let message = self.new_message(bytes);
            let send = || from.transport.send_to(&to.peer.address, message.clone());
            if self.transfer("send_to", send, to, &message, &sender)?.is_none() {
                return Err(violation(format!(
                    "a message of {bytes} bytes from `send_to` is lost"
                )));
            }
        }
        Ok(())
    }

    fn check_sizes(&mut self, from: &CheckedMember, to: &CheckedMember) -> Result<()> {
        self.check_both_lanes(from, to, "between two peers")?;
        let case = "although `max_message_bytes` allows it: split it, or use a stream";
        for bytes in [MIN_MESSAGE_BYTES, self.max_message_bytes] {
            self.check_envelope(from, to, to.peer.id, Lane::Bulk, bytes, case)?;
        }
        Ok(())
    }

    fn check_burst(&mut self, from: &CheckedMember, to: &CheckedMember) -> Result<()> {
        let bytes = self.max_message_bytes.min(BURST_ENVELOPE_BYTES);
        let count = BURST_BYTES / bytes;
        let envelope = backlog_message(bytes);
        let send = || from.transport.send(to.peer.id, Lane::Bulk, envelope.clone());

        // The receiver holds up one envelope, so that the whole burst waits in the sender's queue.
        let release = to.receiver.hold_bulk(self.timeout);
        self.call("send", send)?;
        while to.arrivals.recv_timeout(self.timeout / ATTEMPTS).is_ok() {}
        for _ in 0..count {
            self.call("send", send)?;
        }
        drop(release);

        let case = "after a burst of large envelopes";
        let earlier = self.check_envelope(from, to, to.peer.id, Lane::Bulk, SMALL_BYTES, case)?;
        // That envelope may have overtaken the burst.
        let later = std::iter::from_fn(|| to.arrivals.recv_timeout(self.timeout / 5).ok());
        let later = later.filter(|arrival| matches!(arrival, CheckArrival::Backlog));
        let arrived = earlier + later.take(MIN_BURST_ARRIVALS.saturating_sub(earlier)).count();
        if arrived < MIN_BURST_ARRIVALS {
            return Err(violation(format!(
                "of a burst of {} envelopes of {bytes} bytes, only {arrived} arrive (minimum \
                 {MIN_BURST_ARRIVALS}): limit the size of a request to what its receiver accepts, \
                 and let the queue hold at least {MIN_BURST_ARRIVALS} such envelopes",
                count + 1
            )));
        }
        Ok(())
    }

    fn check_lanes(&mut self, from: &CheckedMember, to: &CheckedMember) -> Result<()> {
        // One success is enough, because a busy machine can delay the urgent lane too.
        for _ in 0..3 {
            let release = to.receiver.hold_bulk(SLOW_DELIVERY);
            self.send_backlog(from, &to.peer, Lane::Bulk, BACKLOG_ENVELOPES)?;
            // These envelopes have arrived before the urgent one is sent.
            to.arrivals.try_iter().for_each(drop);
            let case = "while the bulk lane is busy";
            let earlier =
                self.check_envelope(from, to, to.peer.id, Lane::Urgent, SMALL_BYTES, case)?;
            drop(release);
            let next = || to.arrivals.recv_timeout(self.timeout / ATTEMPTS).ok();
            let overtaken = std::iter::from_fn(next).count();
            if earlier <= TOLERATED_ENVELOPES || overtaken >= earlier / 4 {
                return Ok(());
            }
        }
        Err(violation("an urgent envelope waits for bulk envelopes: give each lane its own queue"))
    }

    /// Sends more to a peer than any queue holds.
    fn flood(&self, from: &CheckedMember, to: &Peer) -> Result<()> {
        self.send_backlog(from, to, Lane::Bulk, FLOOD_ENVELOPES)?;
        self.send_backlog(from, to, Lane::Urgent, FLOOD_ENVELOPES)?;
        let message = backlog_message(SMALL_BYTES);
        self.call("send_to", || from.transport.send_to(&to.address, message))
    }

    fn send_backlog(
        &self,
        from: &CheckedMember,
        to: &Peer,
        lane: Lane,
        count: usize,
    ) -> Result<()> {
        let envelope = backlog_message(match lane {
            Lane::Urgent => SMALL_BYTES,
            Lane::Bulk => MIN_MESSAGE_BYTES,
        });
        for _ in 0..count {
            self.call("send", || from.transport.send(to.id, lane, envelope.clone()))?;
        }
        Ok(())
    }

    fn check_both_lanes(
        &mut self,
        from: &CheckedMember,
        to: &CheckedMember,
        case: &str,
    ) -> Result<()> {
        for lane in [Lane::Urgent, Lane::Bulk] {
            self.check_envelope(from, to, to.peer.id, lane, SMALL_BYTES, case)?;
        }
        Ok(())
    }

    /// Sends an envelope for `id` until it reaches `to`. Returns how many others arrived before it.
    fn check_envelope(
        &mut self,
        from: &CheckedMember,
        to: &CheckedMember,
        id: NodeId,
        lane: Lane,
        bytes: usize,
        case: &str,
    ) -> Result<usize> {
        let envelope = self.new_message(bytes);
        let send = || from.transport.send(id, lane, envelope.clone());
        let earlier =
            self.transfer("send", send, to, &envelope, &CheckSender::Member(from.peer.id))?;
        earlier.ok_or_else(|| {
            violation(format!("an envelope of {bytes} bytes on the lane {lane:?} is lost {case}"))
        })
    }

    /// Repeats `send` until `message` reaches `to`. Returns how many other messages arrived before
    /// it, or `None` after the timeout.
    fn transfer(
        &self,
        method: &'static str,
        send: impl Fn(),
        to: &CheckedMember,
        message: &Bytes,
        sender: &CheckSender,
    ) -> Result<Option<usize>> {
        let mut earlier = 0;
        for _ in 0..ATTEMPTS {
            self.call(method, &send)?;
            while let Ok(arrival) = to.arrivals.recv_timeout(self.timeout / ATTEMPTS) {
                let CheckArrival::Message { bytes, from } = arrival else {
                    earlier += 1;
                    continue;
                };
                // A different number marks a copy of an earlier message.
                if bytes.get(..8) != message.get(..8) {
                    continue;
                }
                if bytes != message {
                    return Err(violation(format!(
                        "a message of {} bytes arrives changed, with {} bytes",
                        message.len(),
                        bytes.len()
                    )));
                }
                if from != *sender {
                    return Err(violation(format!(
                        "a message from {sender:?} arrives from {from:?}"
                    )));
                }
                return Ok(Some(earlier));
            }
        }
        Ok(None)
    }

    /// Returns a message that begins with a new number, and has all byte values if it is long.
    fn new_message(&mut self, bytes: usize) -> Bytes {
        self.messages += 1;
        let pattern = (0..=u8::MAX).chain([0]).cycle();
        self.messages.to_le_bytes().into_iter().chain(pattern).take(bytes).collect()
    }
}

/// Returns a message that only fills a queue. It has the number 0.
fn backlog_message(bytes: usize) -> Bytes {
    vec![0; bytes].into()
}

enum CheckArrival {
    Message { bytes: Bytes, from: CheckSender },
    Backlog,
}

#[derive(Debug, PartialEq, Eq)]
enum CheckSender {
    Member(NodeId),
    Node { name: String, address: String },
}

struct RecordingReceiver {
    address: String,
    arrived: Sender<CheckArrival>,
    /// How long the delivery of a bulk backlog waits, until the channel is closed.
    hold: Mutex<Option<(Duration, Receiver<()>)>>,
    /// A transport may deliver within `send`. The receiver does not wait on that thread.
    sending_thread: ThreadId,
}

impl RecordingReceiver {
    /// Delays each bulk envelope of a backlog by `delay`, until the result is dropped.
    fn hold_bulk(&self, delay: Duration) -> Sender<()> {
        let (release, released) = unbounded();
        *self.hold.lock() = Some((delay, released));
        release
    }

    fn record(&self, bytes: Bytes, from: CheckSender) {
        let is_backlog = bytes.starts_with(&[0; 8]);
        let hold = self.hold.lock().clone();
        if let Some((delay, released)) = hold
            && is_backlog
            && bytes.len() > SMALL_BYTES
            && thread::current().id() != self.sending_thread
        {
            // Both the timeout and the release end the wait with an error.
            let _ = released.recv_timeout(delay);
        }
        let arrival =
            if is_backlog { CheckArrival::Backlog } else { CheckArrival::Message { bytes, from } };
        // The member may be stopping.
        let _ = self.arrived.send(arrival);
    }
}

impl EnvelopeReceiver for RecordingReceiver {
    fn deliver(&self, from: NodeId, envelope: Bytes) -> Result<()> {
        self.record(envelope, CheckSender::Member(from));
        Ok(())
    }

    fn deliver_from(&self, name: &str, address: &str, message: Bytes) -> Result<()> {
        self.record(
            message,
            CheckSender::Node { name: name.to_owned(), address: address.to_owned() },
        );
        Ok(())
    }

    fn address(&self) -> String {
        self.address.clone()
    }

    // The contract requires no report.
    fn report_unreachable(&self, _: NodeId) {}

    fn report_gone(&self, _: NodeId, _: std::time::Instant) {}

    fn report_nodes(&self, _: &str, _: usize) {}

    fn report_rejection(&self, _: &str, _: &str) {}
}
