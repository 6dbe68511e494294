//! Connects to another member, and sends it the envelopes of one lane.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate::{Escaped, Lane, Peer};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use crate::address::AddressPart;
use crate::codec::Hello;
use crate::dial::{DialedConnection, check_accepted, greet, is_refusal, is_rejection};
use crate::endpoint::{Endpoint, KnownPeer, OwnIds};
use crate::frames::{MAX_PENDING_PINGS, send_queue};
use crate::logging::log_event;
use crate::queue::QueueReceiver;
use crate::socket::SocketTarget;
use crate::tls::wait_for_distrust;

/// The pause before connecting again. It doubles with each attempt, up to `MAX_PAUSE`.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The maximum pause after a rejection. It is longer than `MAX_PAUSE`, because each rejection costs
/// both sides a handshake. Rejections are common when a new replica has taken over a former
/// replica's address.
const MAX_REJECTED_PAUSE: Duration = Duration::from_secs(8);

/// The pauses between the attempts to connect.
#[derive(Default)]
struct Backoff {
    last: Duration,
    /// Whether the current attempt was rejected.
    is_rejected: bool,
    /// Whether the last attempt was refused at every address, which means that the hosts are up but
    /// no process listens there.
    is_refused: bool,
    /// Whether the current attempt began without a pause.
    is_immediate: bool,
    /// How long the last connection to a node with a different id was allowed to stay open.
    misdirected_time: Duration,
}

impl Backoff {
    fn next_pause(&mut self) -> Duration {
        self.is_immediate = false;
        let is_rejected = std::mem::take(&mut self.is_rejected);
        let (factor, max) = if is_rejected { (4, MAX_REJECTED_PAUSE) } else { (2, MAX_PAUSE) };
        self.last = (self.last * factor).clamp(MIN_PAUSE, max);
        self.last
    }

    /// Returns how long to keep a connection that has reached a node with a different id.
    ///
    /// The time doubles, because each new attempt costs both sides a handshake. A dead member stays
    /// in the list for a long time, and every other member keeps trying its reused address.
    fn next_misdirected_time(&mut self) -> Duration {
        self.misdirected_time = (self.misdirected_time * 2).clamp(MAX_PAUSE, MAX_REJECTED_PAUSE);
        self.misdirected_time
    }

    /// Returns the pause after the loss of a connection that has lasted for `age`.
    ///
    /// The pause is usually zero, because only the next attempt shows whether the member has
    /// crashed. However, two running copies of one member keep ending each other's connections. To
    /// avoid a busy loop, every second loss in a series of short connections is followed by a
    /// pause.
    fn pause_after_loss(&mut self, age: Duration) -> Duration {
        if age >= MAX_PAUSE * 2 {
            *self = Self::default();
        }
        let was_immediate = std::mem::replace(&mut self.is_immediate, true);
        if was_immediate { self.next_pause() } else { Duration::ZERO }
    }
}

/// Sends the envelopes of one lane to one member.
pub(crate) struct Outgoing {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) own: OwnIds,
    pub(crate) known: Arc<KnownPeer>,
    pub(crate) lane: Lane,
    pub(crate) queue: QueueReceiver,
}

impl Outgoing {
    /// Connects and sends, and reconnects after each loss, until the queue is closed.
    pub(crate) async fn run(mut self) {
        let mut backoff = Backoff::default();
        let mut is_lost = false;
        let mut ended_at = None;
        let mut has_connected = self.known.has_connected.subscribe();
        let is_urgent = self.lane == Lane::Urgent;
        loop {
            has_connected.mark_unchanged();
            let mut pause = None;
            if let Some(connection) = self.connect(&mut backoff).await {
                is_lost = false;
                self.log_connection();
                let counted = self.queue.counters.count_connection();
                let began = Instant::now();
                let lost = self.send(connection).await;
                drop(counted);
                ended_at = Some(Instant::now().into_std());
                has_connected.mark_unchanged();
                match lost {
                    Ok(()) => return,
                    Err(error) if is_rejection(&error) => self.log_failure(&error),
                    // Do not log the loss yet: the other member may just have restarted, or the
                    // network failed briefly. If the next attempt fails too, it logs the failure.
                    Err(_) => pause = Some(backoff.pause_after_loss(began.elapsed())),
                }
            } else if let Some(at) = ended_at.filter(|_| backoff.is_refused && is_urgent)
                && !self.known.is_connected()
            {
                self.endpoint.inbox.report_gone(self.known.peer.id, at);
            }

            // Report only a lost bulk lane to the node, because that lane carries the log entries.
            if !is_lost && !is_urgent {
                self.endpoint.inbox.report_unreachable(self.known.peer.id);
            }
            is_lost = true;

            let pause = pause.unwrap_or_else(|| backoff.next_pause());
            tokio::select! {
                biased;
                // The member has just connected to this node, so it is running again. End the pause
                // early, or the reply to the member's first envelope would be discarded.
                _ = has_connected.changed() => {}
                // Discard envelopes during the pause, because they would be outdated by the next
                // attempt.
                is_open = self.queue.discard_for(pause) => {
                    if !is_open {
                        return;
                    }
                }
            }
        }
    }

    /// Resolves the member's address again, because it may have moved, and tries each result in
    /// turn.
    async fn connect(&mut self, backoff: &mut Backoff) -> Option<DialedConnection> {
        let known = Arc::clone(&self.known);
        let mut has_tried = false;
        let mut are_all_refused = true;
        for (part, host) in known.parts() {
            for target in known.targets(part, host).await {
                let mut other_receiver = None;
                let has_connected = known.has_connected.subscribe();
                match self.greet(part, &target, &mut other_receiver).await {
                    Ok(connection) => return Some(connection),
                    Err(error) => {
                        backoff.is_rejected = is_rejection(&error);
                        has_tried = true;
                        are_all_refused &= is_refusal(&error);
                        self.log_failure(&error);
                    }
                }
                if let Some(connection) = other_receiver {
                    self.send_misdirected(connection, backoff, has_connected).await;
                }
            }
        }
        backoff.is_refused = has_tried && are_all_refused;
        // Mark this lane as failed. `log_failure` usually does that, but it was not called if no
        // name could be resolved.
        known.outage.lock().lanes.insert(self.lane);
        None
    }

    /// Sends the envelopes for a while to a node that has another id than the member.
    ///
    /// That node may have replaced the member, and then needs this node's hellos. The connection
    /// ends early if the member connects to this node, because its address may be right again.
    async fn send_misdirected(
        &mut self,
        connection: DialedConnection,
        backoff: &mut Backoff,
        mut has_connected: watch::Receiver<Option<IpAddr>>,
    ) {
        let misdirected_time = backoff.next_misdirected_time();
        tokio::select! {
            _ = has_connected.changed() => *backoff = Backoff::default(),
            sent = timeout(misdirected_time, self.send(connection)) => {
                let has_lasted = sent.is_err();
                if has_lasted {
                    *backoff = Backoff { misdirected_time, ..Backoff::default() };
                }
            }
        }
    }

    /// Connects to `target`, which was resolved from `part`, and sends the hello that names this
    /// member and the lane.
    async fn greet(
        &self,
        part: AddressPart<'_>,
        target: &SocketTarget,
        other_receiver: &mut Option<DialedConnection>,
    ) -> io::Result<DialedConnection> {
        let own = self.own;
        let peer = &self.known.peer;
        let tls = part.select_tls(self.endpoint.tls.as_ref(), self.endpoint.allows_plain)?;
        let hello = Hello { cluster: own.cluster, from: own.node, to: peer.id, lane: self.lane };
        greet(target, tls, peer, hello, other_receiver).await
    }

    /// Sends the queued envelopes. Returns `Ok` when the queue is closed, and an error when the
    /// connection is lost.
    async fn send(&mut self, connection: DialedConnection) -> io::Result<()> {
        let DialedConnection { mut reader, writer, certificate } = connection;
        let (ping, pings) = mpsc::channel(MAX_PENDING_PINGS);
        let watch = async {
            loop {
                // Request a pong before reading, because the frame that ended the handshake was
                // already the first ping. If the channel is full, enough pongs are pending.
                let _ = ping.try_send(());
                check_accepted(&reader.next().await?)?;
            }
        };
        tokio::select! {
            lost = watch => lost,
            sent = send_queue(&mut self.queue, pings, writer) => sent,
            error = wait_for_distrust(certificate) => Err(error),
        }
    }

    /// Logs why the member cannot be reached, once for each reason until it is connected again.
    fn log_failure(&self, error: &io::Error) {
        let reason = error.to_string();
        let mut outage = self.known.outage.lock();
        outage.lanes.insert(self.lane);
        if !outage.logged.insert(&reason) {
            return;
        }
        drop(outage);
        let cluster = self.own.cluster;
        let member = &*self.endpoint.name;
        let Peer { name: peer, address, .. } = &self.known.peer;
        log_event(|| {
            if is_rejection(error) {
                tracing::warn!(
                    %cluster, member, peer, address, reason = %Escaped(&reason),
                    "the connection to a member was rejected"
                );
            } else {
                tracing::info!(
                    %cluster, member, peer, address, reason = %Escaped(&reason),
                    "cannot connect to a member"
                );
            }
        });
    }

    /// Logs the end of an outage, once the last failed lane has connected again.
    fn log_connection(&self) {
        let mut outage = self.known.outage.lock();
        let has_failed = outage.lanes.remove(&self.lane);
        if !outage.lanes.is_empty() || !has_failed {
            return;
        }
        outage.logged.clear();
        drop(outage);
        let cluster = self.own.cluster;
        let member = &*self.endpoint.name;
        let peer = &*self.known.peer.name;
        log_event(|| tracing::info!(%cluster, member, peer, "connected to a member"));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate::NodeId;
    use tokio::io::{AsyncReadExt, split};
    use tokio::net::TcpListener;
    use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
    use tokio::time;

    use super::*;
    use crate::frames::{Connection, FrameReader, PendingPings};
    use crate::queue::{QueueSender, queue};
    use crate::resolver::NameLookup;
    use crate::tests::{TIMEOUT, endpoint, peer};

    /// Starts to connect to a member that is unreachable. Returns the times of the attempts.
    fn connect_in_vain() -> (UnboundedReceiver<Instant>, Arc<KnownPeer>, QueueSender) {
        let (attempted, attempts) = unbounded_channel();
        let lookup: NameLookup = Arc::new(move |_: &str| {
            let _ = attempted.send(Instant::now());
            Err(io::ErrorKind::NotFound.into())
        });
        let known = Arc::new(KnownPeer::new(peer(2, "b.example:7000"), &lookup));
        let sender = start_lane(&known);
        (attempts, known, sender)
    }

    fn start_lane(known: &Arc<KnownPeer>) -> QueueSender {
        let (sender, queue) = queue(1_000, &Arc::default());
        let endpoint = Arc::new(endpoint(NodeId::new(1)));
        let own = endpoint.own_ids();
        let lane = Lane::Urgent;
        tokio::spawn(Outgoing { endpoint, own, known: Arc::clone(known), lane, queue }.run());
        sender
    }

    #[tokio::test]
    async fn the_next_address_is_tried_after_five_seconds_of_silence() {
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = listen().await;
        let next = listen().await;
        let [first, second] = [&silent, &next].map(|listener| listener.local_addr().unwrap());
        let peer = peer(2, &format!("{first},{second}"));
        let known = Arc::new(KnownPeer::new(peer, &crate::resolver::system_lookup()));
        let _sender = start_lane(&known);
        let (mut connection, _) = silent.accept().await.unwrap();
        // The time limit runs once the hello has begun.
        connection.read_u8().await.unwrap();
        time::pause();
        time::advance(Duration::from_secs(5)).await;
        time::resume();
        timeout(TIMEOUT, next.accept()).await.unwrap().unwrap();
        let reason = format!("hello to {first}: no response within 5s");
        assert!(!known.outage.lock().logged.insert(&reason), "the failure was not logged");
    }

    #[tokio::test(start_paused = true)]
    async fn the_pauses_between_attempts_grow_up_to_a_limit() {
        let (mut attempts, _, _sender) = connect_in_vain();
        let mut last = attempts.recv().await.unwrap();
        for pause in [10, 20, 40, 80, 160, 320, 500, 500] {
            let next = attempts.recv().await.unwrap();
            assert_eq!((next - last).as_millis(), pause);
            last = next;
        }
    }

    #[test]
    fn the_pauses_are_longer_while_the_attempts_are_rejected() {
        let mut backoff = Backoff::default();
        for pause in [10, 40, 160, 640, 2_560, 8_000, 8_000] {
            backoff.is_rejected = true;
            assert_eq!(backoff.next_pause().as_millis(), pause);
        }
        assert_eq!(backoff.next_pause(), MAX_PAUSE);
    }

    #[test]
    fn the_first_attempt_after_a_loss_is_immediate_however_long_the_member_was_missing() {
        for (failures, age) in
            (0..10).flat_map(|count| [(count, MIN_PAUSE), (count, MAX_PAUSE * 2)])
        {
            let mut backoff = Backoff::default();
            for _ in 0..failures {
                backoff.next_pause();
            }
            assert_eq!(backoff.pause_after_loss(age), Duration::ZERO, "{failures}, {age:?}");
        }
    }

    #[test]
    fn the_pauses_grow_until_a_connection_lasts() {
        let mut backoff = Backoff::default();
        for pause in [0, 10, 0, 20, 0, 40, 0] {
            assert_eq!(backoff.pause_after_loss(MIN_PAUSE).as_millis(), pause);
        }
        assert_eq!(backoff.pause_after_loss(MAX_PAUSE * 2), Duration::ZERO);
        assert_eq!(backoff.next_pause(), MIN_PAUSE);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_stays_open() {
        let [(input, writer), (other_input, mut other_output)] =
            <[_; 2]>::from(tokio::io::duplex(100))
                .map(|side| split(Box::new(side) as Box<dyn Connection>));
        let (_sender, queue) = queue(1_000, &Arc::default());
        let endpoint = Arc::new(endpoint(NodeId::new(1)));
        let own = endpoint.own_ids();
        let known = Arc::new(KnownPeer::new(peer(2, ""), &endpoint.lookup));
        let connection =
            DialedConnection { reader: FrameReader::new(input, 100), writer, certificate: None };
        let mut outgoing = Outgoing { endpoint, own, known, lane: Lane::Urgent, queue };
        let pings = PendingPings::default();
        let mut pongs = FrameReader::new(other_input, 100);
        let read_pongs = async {
            for _ in 0..100 {
                assert_eq!(pongs.next().await.unwrap(), Bytes::new());
            }
        };
        tokio::select! {
            ended = outgoing.send(connection) => panic!("{ended:?}"),
            error = pings.send(&mut other_output) => panic!("{error}"),
            () = read_pongs => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connections_to_a_reused_address_become_rare_until_the_member_connects() {
        let (_sender, queue) = queue(1_000, &Arc::default());
        let endpoint = Arc::new(endpoint(NodeId::new(1)));
        let own = endpoint.own_ids();
        let known = Arc::new(KnownPeer::new(peer(2, ""), &endpoint.lookup));
        let mut outgoing = Outgoing { endpoint, own, known, lane: Lane::Urgent, queue };
        let mut backoff = Backoff::default();
        for expected_ms in [500, 1_000, 2_000, 4_000, 8_000, 8_000, 0, 500] {
            let [(input, writer), (_other_input, mut other_output)] =
                <[_; 2]>::from(tokio::io::duplex(1_000))
                    .map(|side| split(Box::new(side) as Box<dyn Connection>));
            let reader = FrameReader::new(input, 100);
            let connection = DialedConnection { reader, writer, certificate: None };
            let has_connected = outgoing.known.has_connected.subscribe();
            if expected_ms == 0 {
                outgoing.known.has_connected.send_replace(None);
            }
            let began = Instant::now();
            let pings = PendingPings::default();
            tokio::select! {
                () = outgoing.send_misdirected(connection, &mut backoff, has_connected) => {}
                error = pings.send(&mut other_output) => panic!("{error}"),
            }
            assert_eq!(began.elapsed().as_millis(), expected_ms);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_from_the_member_ends_one_pause() {
        let (mut attempts, known, _sender) = connect_in_vain();
        let first = attempts.recv().await.unwrap();
        known.has_connected.send_replace(None);
        assert_eq!(attempts.recv().await.unwrap(), first);
        assert_eq!((attempts.recv().await.unwrap() - first).as_millis(), 20);
    }
}
