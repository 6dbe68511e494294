//! Tests of the event loop: the clock, timers, and the memory for history.

mod jobs;
mod scans;
mod shares;
mod turns;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::base::entry::{ConfState, HardState, SnapshotMetadata};
use crate::base::format::Format;
use crate::base::ids::{BootId, ClusterId, Incarnation, Index, LeaseId, NodeId, Revision, Term};
use crate::base::sync::oneshot;
use crate::cluster::consensus::Ticket;
use crate::cluster::io::{DiskInput, SnapshotInput};
use crate::cluster::lifecycle::{DirectoryState, RecoveredMember};
use crate::cluster::members::SecretSeed;
use crate::cluster::replication::{MemberIdentity, ReplicationSettings, StoredLog};
use crate::error::ErrorKind;
use crate::mvcc::KeyRange;
use crate::mvcc::watch::{CursorOutput, EventCursor, Notifier, WatchSpec};
use crate::node::driver::mailbox::MailboxLimits;
use crate::requests::{HolderId, Request, Submission, read, wait, write};
use crate::state_machine::queue::{ClaimRef, JobChange, JobCommand};
use crate::state_machine::txn::{DeleteCommand, OpCommand, PutCommand, TxnCommand};
use crate::state_machine::{
    Command, CommandResponse, EncodedCommand, Genesis, KEYS_PER_CHANGE, MAX_CHANGES, Member,
    StateMachine,
};

const ME: NodeId = NodeId::new(1);
const LEASE: LeaseId = LeaseId::new(7);

/// A member, usually the only one of its cluster, and its clock.
struct SingleMember {
    driver: Driver,
    mailbox: Mailbox,
    /// The log writes of the last iteration. They are durable at once.
    written: Vec<Ticket>,
    now: Cell<Instant>,
}

impl SingleMember {
    fn new() -> Self {
        Self::with_settings(|_| ())
    }

    fn with_settings(change: impl FnOnce(&mut ReplicationSettings)) -> Self {
        Self::open(vec![ME], Duration::ZERO, change)
    }

    /// Opens a member of a cluster with these `voters`. The recovery takes `duration`.
    fn open(
        voters: Vec<NodeId>,
        duration: Duration,
        change: impl FnOnce(&mut ReplicationSettings),
    ) -> Self {
        let conf = ConfState { voters, ..ConfState::default() };
        let metadata = SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf };
        let incarnation = Incarnation::new(9);
        let identity = MemberIdentity { node: ME, incarnation, boot: BootId::new(1) };
        let members =
            metadata.conf.members().map(|id| Member { id, ..Member::default() }).collect();
        let cluster = ClusterId::new(3);
        let genesis = Genesis {
            format: Format::FIRST,
            cluster,
            members,
            metadata: metadata.clone(),
            target_voters: 1,
            secret: 1,
        };
        let mut settings = ReplicationSettings {
            snapshot_count: 1_000_000,
            snapshot_log_bytes: 1 << 30,
            max_message_bytes: 1 << 20,
            quota_bytes: u64::MAX,
            max_changes: MAX_CHANGES,
            max_origins: crate::state_machine::MAX_ORIGINS,
            ..crate::cluster::replication::test_settings()
        };
        change(&mut settings);
        let hard_state =
            HardState { term: metadata.term, commit: metadata.index, ..HardState::default() };
        let recovered = RecoveredMember {
            identity,
            cluster,
            machine: StateMachine::new(genesis),
            log: Some(StoredLog { hard_state, metadata, ..StoredLog::default() }),
            directory: DirectoryState::default(),
            seed: SecretSeed(0),
        };
        let limits = MailboxLimits {
            max_requests: 10,
            max_request_bytes: 1 << 20,
            max_envelope_bytes: 1 << 20,
        };
        let core = Core::new(settings, recovered, Instant::default()).unwrap();
        let mut single = Self {
            driver: Driver::new(core, roomy_limits()),
            mailbox: Mailbox::new(limits),
            written: Vec::new(),
            now: Cell::new(Instant::default().after(duration)),
        };
        single.run_until_idle();
        single
    }

    /// Runs one iteration. `meanwhile` runs right after the iteration has read the clock.
    fn run_once(&mut self, meanwhile: impl FnOnce(&Mailbox, &Cell<Instant>)) {
        let Self { driver, mailbox, written, now } = self;
        let clock = || {
            let reading = now.get();
            meanwhile(mailbox, now);
            reading
        };
        let execute = |output| {
            if let Output::Persist(write) = output {
                written.push(write.ticket);
            }
            Ok(())
        };
        let wall_clock = || Duration::from_nanos(now.get().nanos());
        let responses = driver.run_once(clock, wall_clock, mailbox, execute).unwrap();
        responses.send(mailbox);
        for ticket in written.drain(..) {
            mailbox.push_report(Input::Disk(DiskInput::Persisted(ticket)));
        }
    }

    /// Runs iterations until no input is queued.
    fn run_until_idle(&mut self) {
        loop {
            self.run_once(|_, _| ());
            if !self.mailbox.has_input() && !self.driver.core.has_unapplied() {
                return;
            }
        }
    }

    fn advance_clock(&self, span: Duration) {
        self.now.set(self.now.get().after(span));
    }

    fn submit(&self, request: impl Into<Request>) -> oneshot::Receiver<Result<Response>> {
        submit(&self.mailbox, self.now.get(), request)
    }

    fn has_lease(&self) -> bool {
        self.driver.core.machine().leases().get(LEASE).is_some()
    }
}

fn submit(
    mailbox: &Mailbox,
    received_at: Instant,
    request: impl Into<Request>,
) -> oneshot::Receiver<Result<Response>> {
    let (submission, receiver) = Submission::new(request, Duration::from_secs(60));
    mailbox.push_request(submission, received_at).unwrap();
    receiver
}

fn roomy_limits() -> Limits {
    Limits {
        quota_bytes: u64::MAX,
        max_pending_requests: 100,
        max_pending_bytes: 64 << 20,
        election_timeout: crate::cluster::replication::test_settings().election,
        ..Limits::default()
    }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// LSE-11: An iteration must not use a time that is earlier than the arrival of its requests.
///
/// Here a request arrives after the iteration has read the clock.
#[test]
fn an_iteration_is_not_earlier_than_its_input() {
    let mut member = SingleMember::new();
    let encoded = EncodedCommand::new(&Command::Grant {
        lease: LEASE,
        ttl: 2000,
        scope: Bytes::new(),
        process: None,
    });
    let granted = member.submit(encoded);
    member.run_until_idle();
    assert!(member.has_lease());
    drop(granted);

    member.advance_clock(ms(500));
    let mut requested = None;
    member.run_once(|mailbox, now| {
        // The thread is suspended for a second after it has read the clock.
        now.set(now.get().after(ms(1000)));
        let keep_alive = write::KeepAlive { lease: LEASE };
        requested = Some((now.get(), submit(mailbox, now.get(), keep_alive)));
    });
    let (requested, renewed) = requested.unwrap();
    member.run_until_idle();
    drop(renewed);

    let deadline = crate::requests::deadline(requested, ms(2000));
    member.now.set(deadline);
    member.run_until_idle();
    assert!(member.has_lease(), "the lease holder relies on it until its deadline");
    member.advance_clock(ms(10));
    member.run_until_idle();
    assert!(!member.has_lease());
}

/// CFG-49: The harness never completes a snapshot.
#[test]
fn with_a_budget_writes_wait_for_a_snapshot_that_lags_but_cleanup_and_a_reserve_do_not() {
    let mut member = SingleMember::with_settings(|settings| {
        settings.snapshot_log_bytes = 1_000;
        settings.throttle_bytes = 2_000;
    });
    member.write(&Command::Grant { lease: LEASE, ttl: 60_000, scope: Bytes::new(), process: None });
    let put = Command::Put(PutCommand::new("k".into(), vec![0; 1_500].into()));
    member.write(&put);
    // An iteration for a tick starts the snapshot.
    member.advance_clock(crate::cluster::replication::test_settings().tick);
    member.run_until_idle();
    member.write(&put);

    let large = member.start(&Command::Put(PutCommand::new("l".into(), vec![0; 9_000].into())));
    let reserved = member.start(&put);
    let waiting = member.start(&put);
    let claim = ClaimRef { id: "1".into(), token: Revision::new(2), lease: LEASE };
    let change = JobChange::Ack { claim, result: vec![0; 9_000].into() };
    let queue = crate::state_machine::reserved::ReservedKind::Queue.directory(b"q").unwrap();
    let long_ack = member.start(&Command::Job(JobCommand { queue, change }));
    let renewed = member.submit(write::KeepAlive { lease: LEASE });
    let compacted = member.start(&Command::Compact { revision: Revision::new(1) });
    member.run_until_idle();
    assert!(renewed.has_message() && compacted.has_message() && reserved.has_message());
    assert!(!waiting.has_message() && !large.has_message() && !long_ack.has_message());

    let failed = SnapshotInput::Failed { received: None, reason: "a test".to_owned() };
    member.mailbox.push_report(failed.into());
    member.run_until_idle();
    assert!(
        waiting.has_message() && large.has_message(),
        "no snapshot runs for which they could wait"
    );
}

/// CFG-59: The reserve is 10,000 bytes, and a put takes 3,000 of them.
#[test]
fn an_import_leaves_a_part_of_the_reserve_to_the_holders_of_its_share() {
    let mut member = SingleMember::with_settings(|settings| {
        settings.snapshot_log_bytes = 1_000;
        settings.throttle_bytes = 40_000;
    });
    let put = |bytes| Command::Put(PutCommand::new("k".into(), vec![0; bytes].into()));
    member.write(&put(1_500));
    member.advance_clock(crate::cluster::replication::test_settings().tick);
    member.run_until_idle();
    member.write(&put(50_000));

    let import = [(); 3].map(|()| member.start(&put(3_000)));
    let (mut submission, fenced) = Submission::new(EncodedCommand::new(&put(3_000)), ms(60_000));
    submission.response.holder = Some(HolderId::Role(Revision::new(2)));
    member.mailbox.push_request(submission, member.now.get()).unwrap();
    member.run_until_idle();
    assert_eq!(import.map(|receiver| receiver.has_message()), [true, true, false]);
    assert!(fenced.has_message());
}

/// `WAT-33`: a watcher that requires a leader ends after three election timeouts without one. The
/// time of the recovery does not count.
#[test]
fn the_time_of_recovery_does_not_count_as_time_without_a_leader() {
    let mut member = SingleMember::open(vec![ME, NodeId::new(2)], Duration::from_secs(60), |_| ());
    let spec = WatchSpec { needs_leader: true, ..WatchSpec::new(KeyRange::all()) };
    let hub = Arc::clone(member.driver.core.watch_hub());
    let mut watcher = hub.open_cursor(&spec, Notifier::Own(Box::default()));
    assert!(matches!(watcher.poll(None), CursorOutput::Pending));
    member.advance_clock(Duration::from_secs(3));
    member.run_until_idle();
    assert!(matches!(watcher.poll(None), CursorOutput::NoLeader));
}

/// `SEL-14`: the changes of many commands that are committed together, or of a large command, are
/// spread over several iterations, so that messages and reads do not wait for all of them.
#[test]
fn an_iteration_makes_few_changes() {
    const KEYS: usize = MAX_CHANGES / 2 + 1;
    let mut member = SingleMember::new();
    let mut submit = |commands: Vec<Command>| {
        let receivers: Vec<_> = commands
            .iter()
            .map(|command| {
                let encoded = EncodedCommand::new(command);
                member.submit(encoded)
            })
            .collect();
        let mut iterations = 0;
        let versions = |member: &SingleMember| member.driver.core.machine().mvcc().stats().versions;
        while !receivers.iter().all(oneshot::Receiver::has_message) {
            let before = versions(&member);
            member.run_once(|_, _| ());
            assert!(versions(&member) - before < 2 * MAX_CHANGES);
            iterations += 1;
        }
        iterations
    };
    let put = |key: String| OpCommand::Put(PutCommand::new(key.into(), Bytes::new()));
    let txn = |part: usize| {
        let success = (0..KEYS).map(|key| put(format!("{part}{key}"))).collect();
        Command::Txn(TxnCommand { success, ..TxnCommand::default() })
    };
    assert!(submit((0..8).map(txn).collect()) >= 4, "two transactions in each iteration");
    let delete = DeleteCommand { range: KeyRange::all(), prev: false };
    assert!(submit(vec![Command::Delete(delete)]) >= 4);
}

#[test]
fn timers_do_not_block_requests() {
    let mut member = SingleMember::new();
    let mut receivers = Vec::new();
    for _ in 0..20 {
        let receiver = member.submit(wait::Timer);
        member.run_once(|_, _| ());
        receivers.push(receiver);
    }
    let rejected = |receiver: &mut oneshot::Receiver<Result<Response>>| {
        receiver
            .recv_timeout(Duration::ZERO)
            .is_some_and(|response| response.unwrap_err().kind() == ErrorKind::Overloaded)
    };
    let rejected = receivers.iter_mut().map(rejected).filter(|rejected| *rejected).count();
    assert_eq!(rejected, 10, "timers have the same limit as requests");
    assert!(!member.mailbox.is_busy(), "timers are not pending requests");
    let receiver = member.submit(read::Barrier);
    member.run_until_idle();
    assert!(receiver.has_message());
}

fn put_command(key: u8) -> Command {
    Command::Put(PutCommand::new(Bytes::copy_from_slice(&[key]), Bytes::from_static(&[7; 1000])))
}

/// CMP-8: If the node has no idle time, the event loop frees garbage after each iteration with
/// writes. The memory for history is therefore limited, even with fast writes and slow readers.
#[test]
fn garbage_collection_keeps_pace_with_writes() {
    const QUOTA: u64 = 1 << 20;
    const HISTORY: u64 = 1 << 16;
    let mut member = SingleMember::with_settings(|settings| {
        settings.retention.bytes = Some(HISTORY);
        settings.quota_bytes = QUOTA;
        settings.max_pinned_revisions = u64::MAX;
    });
    let write = |rounds: u64, member: &mut SingleMember| {
        let mut largest = 0;
        for round in 0..rounds {
            for key in 0..5 {
                let encoded = EncodedCommand::new(&put_command(key));
                // The test does not wait for the response.
                drop(member.submit(encoded));
            }
            member.run_until_idle();
            // In every fourth round, a tick passes. The leader then compacts the history.
            if round % 4 == 0 {
                member.advance_clock(ms(50));
            }
            largest = largest.max(member.driver.core.machine().mvcc().stats().bytes as u64);
        }
        largest
    };
    let largest = write(200, &mut member);
    assert!(largest < 3 * HISTORY, "{largest} bytes");

    let reader = member.driver.core.reader();
    let pin = reader.pin(None).unwrap();
    let chunk = || pin.chunk(&KeyRange::all(), None, 10);
    write(100, &mut member);
    assert_eq!(chunk().unwrap().len(), 5, "there is room for a slow reader");
    let largest = write(400, &mut member);
    assert!(largest < QUOTA + HISTORY, "{largest} bytes");
    assert!(chunk().unwrap_err().is_compacted(), "the reader is too far behind");
}
