//! A client that does not follow the protocol: it forges frames, or never reads.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_executor::block_on;
use quorate::client::{ClientServer, Link, LocalConnector, connect};
use quorate::internals::{
    Announcement, Attempt, COMMAND_HEADER_BYTES, ClaimCommand, ClientFrame, ClientStamp, Command,
    CommandResponse, Encode, EntryRole, EventFilter, Freshness, KeyAge, KeyIdentity, LinkIdentity,
    LinkStream, MAX_WINDOW_BYTES, MemberChange, MemberFrame, MemberMessage, OpCommand, PutCommand,
    Query, QueuedKeys, Rejection, RelayedWrite, Request, Response, Restriction, SlotOffer, Turn,
    TurnQuery, TxnCommand, encode_lookup, read, wait, whole_frame,
};
use quorate::{
    Access, ClusterId, ErrorKind, FormatRange, Index, KeyRange, Lane, LeaseId, Revision,
};

use super::cluster::{ClusterChecks, TIMEOUT, open, value};
use super::jobs::take;

/// The test's end of a link to a member.
struct Forger {
    link: Link,
    stream: LinkStream,
    frames: VecDeque<Bytes>,
    sequence: u64,
}

impl Forger {
    /// Connects a client that may read and write the prefix `own/`.
    fn connect(server: &ClientServer, name: &str) -> Self {
        let access = Access::none().read_write(KeyRange::prefix("own/"));
        let link = server.accept(name, access);
        let mut forger =
            Self { link, stream: LinkStream::default(), frames: VecDeque::new(), sequence: 0 };
        let welcome = forger.request(&ClientFrame::Hello {
            token: "*".to_owned(),
            formats: FormatRange::SUPPORTED,
            cluster: ClusterId::default(),
            seen: Revision::default(),
            link: LinkIdentity::default(),
        });
        assert!(matches!(welcome, MemberMessage::Welcome { .. }), "{welcome:?}");
        forger
    }

    fn send(&mut self, frame: &ClientFrame) {
        self.link.receive(&whole_frame(Lane::Bulk, &frame.encode()));
    }

    /// Returns the next message, or `None` if the member has ended the link.
    fn next(&mut self) -> Option<MemberMessage> {
        while self.frames.is_empty() {
            let output = block_on(poll_fn(|context| self.link.poll_output(context)))?;
            self.frames.extend(self.stream.receive_frames(&output));
        }
        match MemberFrame::decode(self.frames.pop_front()?).unwrap().message {
            MemberMessage::Pong { .. } => self.next(),
            message => Some(message),
        }
    }

    fn request(&mut self, frame: &ClientFrame) -> MemberMessage {
        self.send(frame);
        self.next().expect("the link has ended")
    }

    fn open_origin(&mut self) -> Index {
        match self.request(&ClientFrame::OpenOrigin) {
            MemberMessage::Origin(Response::Applied(CommandResponse::OriginOpened(origin))) => {
                origin
            }
            other => panic!("{other:?}"),
        }
    }

    fn write(&mut self, origin: Index, command: &Command, trailer: &Restriction) -> MemberMessage {
        let mut payload = command.encode();
        trailer.append_to(&mut payload);
        self.sequence += 1;
        self.request(&ClientFrame::Write(RelayedWrite {
            origin,
            sequence: self.sequence,
            watermark: self.sequence,
            timeout: TIMEOUT,
            is_physical: false,
            command: payload.freeze().slice(COMMAND_HEADER_BYTES..),
        }))
    }
}

fn lookup(id: u64, request: impl Into<Request>) -> ClientFrame {
    ClientFrame::Lookup { id, timeout: TIMEOUT, lookup: encode_lookup(&request.into()) }
}

/// Returns the directory of the queue `q` in a scope.
fn queue_directory(scope: &str) -> Bytes {
    [scope.as_bytes(), b"\xffquorate/queue/q/"].concat().into()
}

fn put(key: &'static str) -> PutCommand {
    PutCommand::new(key.into(), "forged".into())
}

fn keys(op: OpCommand) -> read::Keys {
    let txn = TxnCommand { success: vec![op], ..TxnCommand::default() };
    read::Keys { txn, freshness: Freshness { serializable: true, ..Freshness::default() } }
}

fn response(message: MemberMessage) -> quorate::Result<Response> {
    match message {
        MemberMessage::Written { response, .. } | MemberMessage::Reply { response, .. } => {
            response.into_result()
        }
        other => panic!("{other:?}"),
    }
}

fn rejection(message: MemberMessage) -> Rejection {
    match response(message) {
        Ok(Response::Applied(CommandResponse::Rejected(rejection))) => rejection,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_client_cannot_act_as_a_member() {
    let cluster = open(1);
    let mut forger = Forger::connect(&cluster.at(0).client_server(), "worker");
    let origin = forger.open_origin();
    let before = cluster.at(0).status().raft.last_index;
    for command in [
        Command::Announce(Box::new(Announcement {
            formats: FormatRange::SUPPORTED,
            address: Some("elsewhere".to_owned()),
            version: "1".to_owned(),
            ..Announcement::default()
        })),
        Command::ChangeMembers(Box::new(MemberChange::Remove { id: cluster.id(0) })),
        Command::ChangeMembers(Box::new(MemberChange::SetVoters { count: 3 })),
        Command::FinishChange { requested_at: before, refusal: None, secret: 1 },
        Command::Tick { advance: 1 << 30 },
        Command::Continue,
        Command::CheckState,
        Command::Padding { bytes: Bytes::new() },
        Command::OpenOrigin { name: "admin".into() },
        Command::SetAttributes([("own/k".into(), None)].into()),
    ] {
        let error = response(forger.write(origin, &command, &Restriction::default())).unwrap_err();
        assert!(
            error.kind() == ErrorKind::PermissionDenied || error.is_invalid(),
            "{command:?}: {error}"
        );
    }
    assert_eq!(cluster.at(0).status().raft.last_index, before);
}

#[test]
fn a_client_cannot_use_the_origin_or_the_leases_of_another_name() {
    let cluster = open(1);
    let foreign = Forger::connect(&cluster.at(0).client_server(), "admin").open_origin();
    let lease = cluster.store_at(0).grant(Duration::from_secs(600)).wait().unwrap().id;
    let mut forger = Forger::connect(&cluster.at(0).client_server(), "worker");
    let own = forger.open_origin();
    let plain = Restriction::default();
    let written = forger.write(foreign, &Command::Put(put("own/k")), &plain);
    assert_eq!(rejection(written), Rejection::OriginUnknown);

    let name = "admin".into();
    let sequence = 1;
    let watermark = 1;
    let stamp = ClientStamp {
        name,
        owns_all_leases: true,
        origin: foreign,
        sequence,
        watermark,
        address: "host:1".into(),
    };
    let stamped = Restriction { client: Some(stamp), ..Restriction::default() };
    let revoke = Command::Revoke { lease, granted_at: Index::default(), scope: Bytes::new() };
    let refused = response(forger.write(own, &revoke, &stamped));
    assert!(!matches!(refused, Ok(Response::Applied(CommandResponse::Revoked { .. }))));
    assert_eq!(cluster.store_at(0).leases().wait().unwrap().leases, [lease]);

    let guess = Restriction { attributes: vec![("roles".into(), None)], ..Restriction::default() };
    let error = response(forger.write(own, &Command::Put(put("own/k")), &guess)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    assert_eq!(value(&cluster.store_at(0), "own/k"), None);
}

fn claim_of(scope: &str, lease: LeaseId, tag: u64) -> ClaimCommand {
    ClaimCommand {
        queue: queue_directory(scope),
        lease,
        tag,
        max_jobs: 1,
        ..ClaimCommand::default()
    }
}

/// JOB-25, JOB-33
#[test]
fn a_worker_has_only_the_rights_of_its_client() {
    let cluster = open(1);
    let [own, foreign] = ["worker", "other"].map(|name| {
        cluster.connect(&[0], name, Access::all()).grant(TIMEOUT * 9).wait().unwrap().id
    });
    let queue = cluster.store_at(0).scoped("own/").queue("q");
    queue.enqueue("").wait().unwrap();
    let mut forger = Forger::connect(&cluster.at(0).client_server(), "worker");
    let plain = Restriction::default();

    let wait = wait::Job { queue: queue_directory("other/"), lease: own };
    let elsewhere = forger.request(&lookup(1, wait));
    assert_eq!(response(elsewhere).unwrap_err().kind(), ErrorKind::PermissionDenied);
    let origin = forger.open_origin();
    let offer = SlotOffer { slots: 1, capacity: 1, accepts_hand_over: true, returns_after: None };
    let offer = |lease| {
        let claim = claim_of("own/", lease, 3);
        Command::Claim(ClaimCommand { offer: Some(offer.clone()), ..claim })
    };
    let stolen = forger.write(origin, &offer(foreign), &plain);
    assert_eq!(rejection(stolen), Rejection::LeaseNotFound(foreign));
    let queue_of_other = queue_directory("other/");
    let wait = wait::HandOver { queue: queue_of_other, lease: own, after: Revision::new(0) };
    let elsewhere = forger.request(&lookup(3, wait));
    assert_eq!(response(elsewhere).unwrap_err().kind(), ErrorKind::PermissionDenied);
    // This would spend all tags of the other worker.
    let unclaim = Command::Job(claim_of("own/", foreign, u64::MAX).unclaim());
    let origin = forger.open_origin();
    assert_eq!(
        rejection(forger.write(origin, &unclaim, &plain)),
        Rejection::LeaseNotFound(foreign)
    );
    let fence = KeyIdentity { key: "secret".into(), create_revision: Revision::new(2), lease: own };
    let fenced = Restriction { fences: vec![fence], ..Restriction::default() };
    let guess = forger.write(origin, &offer(own), &fenced);
    assert_eq!(response(guess).unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(queue.counts().wait().unwrap().ready, 1);
}

/// JOB-32
#[test]
fn abandoned_waits_cause_one_withdrawal_of_open_slots() {
    let cluster = open(1);
    let lease =
        cluster.connect(&[0], "worker", Access::all()).grant(TIMEOUT * 9).wait().unwrap().id;
    let server = cluster.at(0).client_server();
    let mut worker = Forger::connect(&server, "worker");
    let origin = worker.open_origin();
    let queue = queue_directory("own/");
    let offer = Some(SlotOffer { slots: 1, capacity: 1, ..SlotOffer::default() });
    let claim = ClaimCommand { queue: queue.clone(), lease, offer, ..ClaimCommand::default() };
    response(worker.write(origin, &Command::Claim(claim), &Restriction::default())).unwrap();

    let revision = || cluster.store_at(0).header().unwrap().revision;
    let before = (revision(), cluster.at(0).status().raft.last_index);
    let wait = wait::HandOver { queue, lease, after: Revision::new(1 << 40) };
    for _ in 0..30 {
        let mut forger = Forger::connect(&server, "worker");
        for _ in 0..3 {
            forger.send(&lookup(1, wait.clone()));
            forger.request(&lookup(2, read::Clock));
            forger.send(&ClientFrame::Cancel { id: 1 });
        }
    }
    cluster.wait_until("the withdrawal", || revision() > before.0);
    cluster.store_at(0).put("k", "").wait().unwrap();
    // The lease clock ticks too.
    let entries = cluster.at(0).status().raft.last_index.get() - before.1.get();
    assert!(entries < 15, "{entries}");
}

/// REC-50
#[test]
fn fences_are_limited_and_reveal_no_other_keys() {
    let cluster = open(1);
    let mut forger = Forger::connect(&cluster.at(0).client_server(), "worker");
    let origin = forger.open_origin();
    let mut write = |key: &'static str, count| {
        let create_revision = Revision::new(2);
        let lease = LeaseId::new(0);
        let fences = vec![KeyIdentity { key: key.into(), create_revision, lease }; count];
        let fenced = Restriction { fences, ..Restriction::default() };
        forger.write(origin, &Command::Put(put("own/k")), &fenced)
    };
    assert_eq!(response(write("secret", 1)).unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert!(response(write("own/l", 17)).unwrap_err().is_invalid());
    assert_eq!(rejection(write("own/l", 16)), Rejection::FenceLost(Revision::new(2)));
}

fn attempt(call: u64) -> Restriction {
    let attempt = Some(Attempt { call, duration: TIMEOUT, keys: QueuedKeys::All });
    Restriction { attempt, ..Restriction::default() }
}

/// TXN-29: Without an attempt, a client may send the release of any key.
#[test]
fn a_release_cannot_queue_for_the_key_of_others() {
    let cluster = open(1);
    let mut forger = Forger::connect(&cluster.at(0).client_server(), "worker");
    let origin = forger.open_origin();
    let age = KeyAge::WrittenAt(Revision::new(9));
    let release = Command::Txn(TxnCommand::release("other/7".into(), LeaseId::new(7), age));
    response(forger.write(origin, &release, &Restriction::default())).unwrap();
    let queued = forger.write(origin, &release, &attempt(1));
    assert_eq!(response(queued).unwrap_err().kind(), ErrorKind::PermissionDenied);
}

/// TXN-29
#[test]
fn a_client_cannot_wait_for_the_call_of_another() {
    let cluster = open(1);
    let mut owner = Forger::connect(&cluster.at(0).client_server(), "owner");
    let origin = owner.open_origin();
    let age = KeyAge::WrittenAt(Revision::new(9));
    let losing = Command::Txn(TxnCommand::release("own/7".into(), LeaseId::new(7), age));
    response(owner.write(origin, &losing, &attempt(1))).unwrap();

    let wait = lookup(1, wait::KeyTurn { client: "owner".into(), call: 1 });
    let turn = Forger::connect(&cluster.at(0).client_server(), "worker").request(&wait);
    assert!(matches!(response(turn), Ok(Response::Turn(Turn::Gone))));
}

#[test]
fn a_lookup_neither_writes_nor_reveals_other_keys() {
    let cluster = open(1);
    let create_revision = cluster.store_at(0).put("secret", "v").wait().unwrap().header.revision;
    let mut forger = Forger::connect(&cluster.at(0).client_server(), "worker");
    let writing = lookup(1, keys(OpCommand::Put(put("own/k"))));
    assert!(response(forger.request(&writing)).unwrap_err().is_invalid());
    let key = KeyIdentity { key: "secret".into(), create_revision, lease: LeaseId::new(0) };
    let range = KeyRange::all();
    let from = Revision::new(1);
    let filter = EventFilter::default();
    let turn = TurnQuery { key: "other/1".into(), token: Some(from), role: EntryRole::Waiter };
    for frame in [
        lookup(2, wait::KeyGone { key }),
        lookup(3, wait::Job { queue: queue_directory("other/"), lease: LeaseId::default() }),
        ClientFrame::Watch { id: 4, range, from, filter, include_prev: true },
        lookup(5, read::CurrentTurn { query: turn.clone() }),
        lookup(6, wait::NextTurn { query: turn }),
    ] {
        assert_eq!(
            response(forger.request(&frame)).unwrap_err().kind(),
            ErrorKind::PermissionDenied,
            "{frame:?}"
        );
    }
    assert_eq!(cluster.store_at(0).header().unwrap().revision, create_revision);
}

#[test]
fn invalid_bytes_end_only_their_link() {
    let cluster = open(1);
    let command = Command::Put(put("own/k")).encode().freeze().slice(COMMAND_HEADER_BYTES..);
    let origin = Index::default();
    let timeout = TIMEOUT;
    let is_physical = false;
    let write = RelayedWrite { origin, sequence: 1, watermark: 1, timeout, is_physical, command };
    // Only renewals may overtake.
    let [write, read] = [ClientFrame::Write(write), lookup(1, read::MemberNames)]
        .map(|frame| whole_frame(Lane::Urgent, &frame.encode()));
    for bytes in [&[0x3f; 8][..], &[1, 0, 0, 0, 0xee], &write, &read] {
        let mut forger = Forger::connect(&cluster.at(0).client_server(), "worker");
        forger.link.receive(bytes);
        assert!(matches!(forger.next(), Some(MemberMessage::Refused(error)) if error.is_invalid()));
        assert!(forger.next().is_none());
    }
    cluster.connect(&[0], "worker", Access::all()).put("k", "v").wait().unwrap();
}

#[test]
fn a_link_that_never_reads_takes_bounded_input_and_delays_no_other_client() {
    let cluster = open(1);
    let store = cluster.store_at(0);
    store.put("own/large", vec![7; 500_000]).wait().unwrap();
    let server = cluster.at(0).client_server();
    let mut non_reader = Forger::connect(&server, "a");
    let context = &mut Context::from_waker(Waker::noop());
    // It is the first consumer of the queue, and then only sends.
    non_reader
        .send(&lookup(0, wait::Job { queue: queue_directory("own/"), lease: LeaseId::default() }));
    let read = keys(OpCommand::Range(Query::new(KeyRange::key("own/large"))));
    for id in 1..=100 {
        non_reader.send(&lookup(id, read.clone()));
    }
    let Poll::Ready(Some(unread)) = non_reader.link.poll_output(context) else {
        panic!("no output")
    };
    assert!(unread.len() < 600_000, "{} bytes", unread.len());
    let mut frames = 100;
    while non_reader.link.wants_input() {
        frames += 1;
        assert!(frames < MAX_WINDOW_BYTES as u64 / 8, "the link reads without a limit");
        non_reader.send(&lookup(frames, read.clone()));
        assert!(non_reader.link.poll_closed(context).is_pending());
    }
    let other = LocalConnector::new(move || server.accept("b", Access::all()));
    let other = connect(other).timeout(TIMEOUT).wait().unwrap();
    std::thread::scope(|scope| {
        let job = scope.spawn(|| block_on(take(&other.scoped("own/").queue("q"))));
        store.scoped("own/").queue("q").enqueue("job").wait().unwrap();
        while !job.is_finished() {
            assert!(non_reader.link.poll_closed(context).is_pending());
            std::thread::park_timeout(std::time::Duration::from_millis(5));
        }
        assert_eq!(job.join().unwrap().unwrap(), b"job");
    });
}

/// Each copy of a write would get the whole response, so small frames could fill the memory.
#[test]
fn a_second_copy_of_a_pending_write_ends_the_link() {
    let cluster = open(1);
    let mut forger = Forger::connect(&cluster.at(0).client_server(), "a");
    let command = Command::Put(put("own/k")).encode().freeze().slice(COMMAND_HEADER_BYTES..);
    let origin = forger.open_origin();
    let timeout = TIMEOUT;
    let is_physical = false;
    let write = RelayedWrite { origin, sequence: 1, watermark: 1, timeout, is_physical, command };
    forger.send(&ClientFrame::Write(write.clone()));
    assert!(matches!(forger.request(&ClientFrame::Write(write)), MemberMessage::Refused(_)));
    assert!(forger.next().is_none());
}

#[test]
fn a_client_learns_only_the_clients_of_the_keys_that_it_may_read() {
    let cluster = open(1);
    let other = cluster.connect(&[0], "other", Access::all());
    for key in ["own/k", "other/k"] {
        other.put(key, "v").ttl(TIMEOUT * 9).wait().unwrap();
    }
    let mut forger = Forger::connect(&cluster.at(0).client_server(), "worker");
    let mut names = |key: &'static str| {
        response(forger.request(&lookup(1, read::ClientNames { keys: vec![key.into()] })))
    };
    assert!(matches!(names("own/k"), Ok(Response::ClientNames(listed)) if listed[0].1 == "other"));
    assert_eq!(names("other/k").unwrap_err().kind(), ErrorKind::PermissionDenied);
}

fn tagged(tag: u8, field: &impl Encode) -> Vec<u8> {
    let mut frame = BytesMut::from(&[tag][..]);
    field.encode_to(&mut frame);
    frame.into()
}

#[test]
fn hand_made_requests_of_an_administrator_need_the_right() {
    let cluster = open(1);
    let server = cluster.at(0).client_server();
    let id = cluster.at(0).id();
    // The tags of a backup, two bootstraps, and three changes of the members, with their fields.
    let requests = [
        vec![4],
        tagged(5, &(None::<u64>, 0_u64)),
        tagged(5, &(Some(4_u64), 0_u64)),
        tagged(6, &id),
        tagged(7, &3_usize),
        tagged(8, &id),
    ];
    let denied = requests.map(|request| (request, "without the right"));
    for (request, expected) in denied.into_iter().chain([(vec![99], "invalid frame")]) {
        let mut link = server.accept("worker", Access::all());
        let hello = ClientFrame::Administer { formats: FormatRange::SUPPORTED }.encode();
        // The upload does not wait for its invitation.
        for frame in [&hello[..], &request, b"\x04data"] {
            link.receive(&whole_frame(Lane::Bulk, frame));
        }
        let output = std::iter::from_fn(|| block_on(poll_fn(|context| link.poll_output(context))));
        let output = String::from_utf8_lossy(&Vec::from_iter(output.flatten())).into_owned();
        assert!(output.contains(expected), "{request:?}: {output:?}");
        assert!(!cluster.dir(0).join("upload").exists());
    }
}
