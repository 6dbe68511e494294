//! Clients that do not run the library's code: one forges requests, and one never reads.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::endpoints::Endpoints;
use super::jobs::{QUEUES, SimQueue};
use super::waker::with_timeout;
use crate::check::replay::clients::{GUEST, guest_access};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::rng::SimRng;
use quorate::client::Link;
use quorate::internals::{
    COMMAND_HEADER_BYTES, ClaimCommand, ClientFrame, Command, CommandResponse, EventFilter, JobAck,
    JobChange, JobCommand, LeaseFilter, LinkIdentity, LinkStream, MAX_WINDOW_BYTES, MemberFrame,
    MemberMessage, PutCommand, RelayedWrite, Request, Response, encode_lookup, read, wait,
    whole_frame,
};
use quorate::{Access, ClusterId, FormatRange, Index, KeyRange, Lane, LeaseId, Revision};

/// The number of bytes that a member may accept from a client that has stopped reading: a
/// window, the largest request of the default settings, and the overhead of the frames.
const MAX_UNPROCESSED_BYTES: usize = MAX_WINDOW_BYTES + (1_536 << 10) + (192 << 10);

/// The maximum pause between two hostile links, and also the maximum time for which a link is used.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The number of forged requests on one link.
const FORGERIES: u64 = 6;

/// Opens hostile links, one after the other, until the time `until`.
pub(crate) async fn run_hostile(endpoints: Endpoints, mut rng: SimRng, until: Duration) {
    let cluster = &endpoints.cluster;
    let clock = endpoints.cluster.clock();
    while clock.now() < until {
        clock.sleep(rng.duration(Duration::ZERO, MAX_PAUSE)).await;
        let Some(member) = endpoints.draw_member(&mut rng) else { continue };
        let limit = rng.duration(Duration::ZERO, MAX_PAUSE);
        if rng.chance(500_000) {
            with_timeout(&clock, limit, forge(&endpoints, &member.name, &mut rng)).await;
        } else {
            with_timeout(&clock, limit, stop_reading(cluster, &member.name, &QUEUES)).await;
        }
    }
}

/// Acts as a client that never reads. It starts a watch and waits for jobs, and then sends as many
/// requests as the member accepts.
pub async fn stop_reading(cluster: &Cluster, member: &str, queues: &[SimQueue]) -> Option<()> {
    let mut raw = RawLink::open(cluster, member, "stalled", Access::all()).await?;
    raw.send(&watch_all(1));
    for (id, queue) in (2..).zip(queues) {
        raw.send(&lookup(id, wait::Job { queue: queue.directory(), lease: LeaseId::default() }));
    }
    // Poll the link's output only once, like a client that then stops reading.
    let _ = raw.link.poll_output(&mut Context::from_waker(Waker::noop()));

    let flood =
        lookup(0, wait::Job { queue: vec![b'/'; 8 << 10].into(), lease: LeaseId::default() });
    let mut bytes = 0;
    while raw.link.wants_input() {
        bytes += raw.send(&flood);
        if bytes > MAX_UNPROCESSED_BYTES {
            cluster.fail(format!("client invariant 4: {member} buffers {bytes} bytes of a client"));
            return None;
        }
    }
    cluster.record_rare_path(RarePath::ClientNotReading);
    poll_fn(|context| raw.link.poll_closed(context).map(Some)).await
}

/// Sends requests that a guest may not make, and checks that each one is refused.
async fn forge(endpoints: &Endpoints, member: &str, rng: &mut SimRng) -> Option<()> {
    let cluster = &endpoints.cluster;
    let mut raw = RawLink::open(cluster, member, GUEST, guest_access()).await?;
    raw.send(&ClientFrame::OpenOrigin);
    let MemberMessage::Origin(Response::Applied(CommandResponse::OriginOpened(origin))) =
        raw.receive().await?
    else {
        return None;
    };

    for id in 1..=FORGERIES {
        let frame = draw_forgery(endpoints, rng, origin, id);
        raw.send(&frame);
        let message = raw.receive().await?;
        if is_refusal(&message) {
            cluster.record_rare_path(RarePath::IntruderRefused);
        } else {
            cluster.fail(format!("client invariant 4: a guest's {frame:?} returns {message:?}"));
        }
    }
    Some(())
}

fn draw_forgery(endpoints: &Endpoints, rng: &mut SimRng, own: Index, id: u64) -> ClientFrame {
    let replay = endpoints.replay.lock();
    let lease = rng.pick(&replay.model.leases()).map_or(LeaseId::new(1), |(lease, ..)| *lease);
    let allowed = PutCommand::new("n/forged".into(), "1".into());
    let queue = QUEUES[1].directory();
    let scope = Bytes::new();
    let any_grant = Index::default();
    let claim = ClaimCommand {
        queue: queue.clone(),
        lease,
        tag: u64::MAX,
        max_jobs: 9,
        ..ClaimCommand::default()
    };
    let standing = ClaimCommand { is_standing: true, ..claim.clone() };
    let write = |origin, sequence, command: Command| {
        let command = command.encode().freeze().slice(COMMAND_HEADER_BYTES..);
        ClientFrame::Write(RelayedWrite {
            origin,
            sequence,
            watermark: sequence,
            timeout: MAX_PAUSE,
            is_physical: false,
            command,
        })
    };

    let command = match rng.below(14) {
        0 => return watch_all(id),
        1 => return lookup(id, wait::Job { queue, lease: LeaseId::default() }),
        2 => {
            let filter = LeaseFilter::default();
            return lookup(id, read::Lease { lease, filter, with_keys: true });
        }
        3 => {
            let foreign = replay.clients.foreign_origin().unwrap_or_default();
            return write(foreign, u64::from(u32::MAX), Command::Put(allowed));
        }
        4 => Command::Put(PutCommand { lease, ..allowed }),
        5 => Command::Put(PutCommand { key: "a".into(), ..allowed }),
        6 => Command::Revoke { lease, granted_at: any_grant, scope },
        7 => Command::Renew { leases: vec![(lease, any_grant)], scope },
        8 => Command::Claim(claim),
        9 => Command::Job(JobCommand { queue, change: JobChange::Clear }),
        10 => {
            let mut jobs = replay.jobs.of_queue(&queue);
            let held = jobs.find_map(|(name, job)| Some((name.id.clone(), job.claim?)));
            let lease = held.as_ref().map_or(lease, |(_, held)| held.lease);
            let acks = Vec::from_iter(held.map(|(id, held)| JobAck { id, token: held.token }));
            Command::Claim(ClaimCommand { lease, acks, max_jobs: 0, ..claim })
        }
        11 => Command::Claim(standing),
        12 => return lookup(id, wait::HandOver { queue, lease, after: Revision::default() }),
        _ => Command::Tick { advance: 1_000_000 },
    };
    write(own, id, command)
}

fn is_refusal(message: &MemberMessage) -> bool {
    let (MemberMessage::Written { response, .. } | MemberMessage::Reply { response, .. }) = message
    else {
        return false;
    };
    match response {
        Response::Failed(_)
        | Response::Applied(CommandResponse::Rejected(_) | CommandResponse::Superseded) => true,
        Response::Applied(CommandResponse::Renewed(terms)) => terms.iter().all(Option::is_none),
        Response::Lease(state) => state.info.is_none(),
        _ => false,
    }
}

fn watch_all(id: u64) -> ClientFrame {
    ClientFrame::Watch {
        id,
        range: KeyRange::all(),
        from: Revision::new(1),
        filter: EventFilter::default(),
        include_prev: true,
    }
}

fn lookup(id: u64, request: impl Into<Request>) -> ClientFrame {
    ClientFrame::Lookup { id, timeout: MAX_PAUSE, lookup: encode_lookup(&request.into()) }
}

/// The member's end of a link, which the hostile client drives directly instead of through a
/// simulated connection.
struct RawLink {
    link: Link,
    stream: LinkStream,
    received: VecDeque<Bytes>,
}

impl RawLink {
    /// Opens a link to `member`, and waits for the member's welcome message.
    async fn open(cluster: &Cluster, member: &str, name: &str, access: Access) -> Option<Self> {
        let position = cluster.position(member).ok()?;
        let server = cluster.shared.world.lock().machines.client_server(position)?;
        let mut raw = Self {
            link: server.accept(name, access),
            stream: LinkStream::default(),
            received: VecDeque::new(),
        };
        raw.send(&ClientFrame::Hello {
            token: "*".to_owned(),
            formats: FormatRange::SUPPORTED,
            cluster: ClusterId::default(),
            seen: Revision::default(),
            link: LinkIdentity::default(),
        });
        matches!(raw.receive().await?, MemberMessage::Welcome { .. }).then_some(raw)
    }

    /// Sends a frame, and returns its size.
    fn send(&mut self, frame: &ClientFrame) -> usize {
        let bytes = whole_frame(Lane::Bulk, &frame.encode());
        self.link.receive(&bytes);
        bytes.len()
    }

    async fn receive(&mut self) -> Option<MemberMessage> {
        while self.received.is_empty() {
            let output = poll_fn(|context| self.link.poll_output(context)).await?;
            self.received.extend(self.stream.receive_frames(&output));
        }
        let frame = MemberFrame::decode(self.received.pop_front()?);
        Some(frame.expect("a member sends valid frames").message)
    }
}
