//! A node without threads: a real state machine whose responses a test can change or delay.

pub(crate) mod stepping;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use crate::api::Store;
use crate::base::entry::{ConfState, Entry, EntryKind, SnapshotMetadata};
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{BootId, ClusterId, Incarnation, Index, LeaseId, NodeId, Revision, Term};
use crate::base::role_records::RoleRecords;
use crate::base::time::Instant;
use crate::config::BufferBudget;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::watch::{NotifyBudget, WatchHub, WatchSource};
use crate::mvcc::{GcLimits, MvccReader};
use crate::requests::{
    Backend, BackendInfo, CallerState, ChangeWait, Condition, ControlRequest, HashResult,
    LeaseInfo, LeaseOpening, LeaseState, Limits, LocalData, Lookup, ManagedLease, ManagedLeaseId,
    PendingDeletion, ReadRequest, Request, Response, ResponseSender, Scheduler, Submission,
    SubmitMode, TypedRequest, UnclaimedLease, WaitRequest, Waits, WriteRequest, deadline, read,
    wait, write,
};
use crate::state_machine::lease::{Lease, LeaseFilter};
use crate::state_machine::{
    Command, CommandResponse, Genesis, LeaseKeys, Member, Origin, QueueSummary, Rejection,
    StateMachine, Turn, set_origin,
};

pub const MEMBER: NodeId = NodeId::new(7);
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const MIN_TTL: Duration = Duration::from_millis(1500);
pub(crate) const MIN_SESSION_TTL: Duration = Duration::from_secs(4);
pub const MAX_REQUEST_BYTES: usize = 512;
pub const MAX_TXN_OPS: usize = 6;

/// When a request gets its response.
#[derive(Clone, Debug)]
pub(crate) enum FakeMode {
    /// `submit` fails with this error.
    Reject(ErrorKind),
    /// The request is accepted and held until [`FakeNode::respond`] is called.
    Hold,
    /// The response is sent as soon as the calling thread runs log I/O.
    RespondOnLogIo,
    /// The response is sent by `submit`, before the caller can wait for it.
    RespondAtOnce,
}

/// The response that a request gets.
#[derive(Clone, Debug)]
pub(crate) enum FakeResponse {
    /// The response of a real node: a write is applied, and a read succeeds.
    Normal,
    /// Writes receive this response and are not applied. Other requests succeed.
    Command(CommandResponse),
    Fail(ErrorKind),
    /// An error with an unknown outcome, although the request is executed.
    UnknownOutcome,
    /// No response, because the sender is dropped.
    Dropped,
}

pub(crate) struct FakeNode {
    reader: MvccReader,
    watch_hub: Arc<WatchHub>,
    caller_state: Arc<CallerState>,
    roles: RoleRecords,
    /// The time of the system's clock when the node's clock was at 0.
    pub(crate) clock_start: std::time::Instant,
    limits: Mutex<Limits>,
    /// The error with which reads of the local state fail.
    pub(crate) read_failure: Mutex<Option<ErrorKind>>,
    /// The error with which new waits for a hand-over fail.
    pub(crate) hand_over_failure: Mutex<Option<ErrorKind>>,
    state: Mutex<FakeNodeState>,
}

struct FakeNodeState {
    machine: StateMachine,
    mode: FakeMode,
    response: FakeResponse,
    held_requests: Vec<Submission>,
    leads_alone: bool,
    /// The maximum staleness of the node's state, if it is known.
    staleness: Option<Duration>,
    /// The time of the node's clock.
    now: Instant,
    /// The managed leases. They are never renewed.
    managed_leases: Vec<Arc<ManagedLease>>,
    /// The leases to revoke and the keys to delete, as reported by the owners of managed leases.
    caller_state: Arc<CallerState>,
    timers: Vec<(Instant, ResponseSender)>,
    /// The loops that wait for a loss of contact, which never happens.
    contact_watchers: Vec<ResponseSender>,
    /// The consumers that wait for a job. They are woken in turn, for as long as a job is ready.
    job_waiters: Vec<FakeWaiter>,
    waits: Waits,
    /// Responses to send after the lock is released, because receivers may submit new requests.
    responses: Vec<(ResponseSender, Result<Response>)>,
    /// The sequence number of the last write, which is its log index minus 1.
    last_sequence: u64,
    log: Vec<String>,
}

struct FakeWaiter {
    wait: wait::Job,
    response: ResponseSender,
}

/// Creates a node and a handle to it.
#[expect(clippy::disallowed_methods, reason = "only tests read this time")]
pub(crate) fn fake_node(mode: FakeMode) -> (Arc<FakeNode>, Store) {
    let metadata = SnapshotMetadata {
        index: Index::new(1),
        term: Term::new(1),
        conf: ConfState { voters: vec![MEMBER], ..ConfState::default() },
    };
    let member = Member {
        id: MEMBER,
        name: "a".to_owned(),
        address: "local".to_owned(),
        incarnation: Some(Incarnation::new(1)),
        ..Member::default()
    };
    let cluster = ClusterId::new(9);
    let members = vec![member];
    let format = Format::SECOND;
    let machine =
        StateMachine::new(Genesis { format, cluster, members, metadata, ..Genesis::default() });
    let reader = machine.reader();

    let state = FakeNodeState {
        machine,
        mode,
        response: FakeResponse::Normal,
        held_requests: Vec::new(),
        leads_alone: false,
        staleness: None,
        now: Instant::default(),
        managed_leases: Vec::new(),
        caller_state: Arc::default(),
        timers: Vec::new(),
        contact_watchers: Vec::new(),
        job_waiters: Vec::new(),
        waits: Waits::default(),
        responses: Vec::new(),
        last_sequence: 0,
        log: Vec::new(),
    };

    let watch_hub = Arc::new(WatchHub::new(reader.clone()));
    watch_hub.set_leader(true, false);
    let fake = Arc::new(FakeNode {
        reader,
        watch_hub,
        caller_state: Arc::clone(&state.caller_state),
        roles: RoleRecords::default(),
        clock_start: std::time::Instant::now(),
        read_failure: Mutex::default(),
        hand_over_failure: Mutex::default(),
        limits: Mutex::new(Limits {
            formats: FormatRange::SUPPORTED,
            max_request_bytes: MAX_REQUEST_BYTES,
            max_txn_ops: MAX_TXN_OPS,
            quota_bytes: u64::MAX,
            quota_includes_history: false,
            max_pending_requests: usize::MAX,
            max_pending_bytes: usize::MAX,
            buffers: BufferBudget::default(),
            request_timeout: DEFAULT_TIMEOUT,
            election_timeout: Duration::from_secs(1),
            min_ttl: MIN_TTL,
            min_session_ttl: MIN_SESSION_TTL,
            ends_sessions_with_boot: false,
            slow_call_threshold: Duration::ZERO,
        }),
        state: Mutex::new(state),
    });
    let store = Store::new(Arc::clone(&fake) as Arc<dyn Backend>);
    (fake, store)
}

/// Creates a node with the key `a` at revision 2 and `b` at revision 3.
pub fn filled_node() -> (Arc<FakeNode>, Store) {
    let (node, store) = fake_node(FakeMode::RespondOnLogIo);
    store.put("a", "1").wait().unwrap();
    store.put("b", "2").wait().unwrap();
    node.take_log();
    (node, store)
}

impl FakeNode {
    pub(crate) fn set_response(&self, response: FakeResponse) {
        self.state.lock().response = response;
    }

    pub(crate) fn set_mode(&self, mode: FakeMode) {
        self.state.lock().mode = mode;
    }

    pub(crate) fn watch_hub(&self) -> &Arc<WatchHub> {
        &self.watch_hub
    }

    pub fn set_quota(&self, bytes: u64) {
        self.limits.lock().quota_bytes = bytes;
    }

    pub(crate) fn set_max_pending_requests(&self, requests: usize) {
        self.limits.lock().max_pending_requests = requests;
    }

    pub fn include_history_in_quota(&self) {
        self.limits.lock().quota_includes_history = true;
    }

    pub fn live_bytes(&self) -> u64 {
        self.reader.live_bytes() as u64
    }

    pub fn set_leads_alone(&self, leads_alone: bool) {
        self.state.lock().leads_alone = leads_alone;
    }

    /// Advances the node's clock, which completes timers. Nothing else happens.
    pub(crate) fn advance_clock(&self, span: Duration) {
        let mut state = self.state.lock();
        state.now = state.now.after(span);
        let now = state.now;
        let due: Vec<_> = state.timers.extract_if(.., |(due, _)| *due <= now).collect();
        drop(state);
        for (_, response) in due {
            response.send(Ok(Response::Done));
        }
    }

    /// Returns the managed leases, in the order in which they were opened.
    pub(crate) fn managed_leases(&self) -> Vec<Arc<ManagedLease>> {
        self.state.lock().managed_leases.clone()
    }

    /// Takes the released leases that the node must revoke.
    pub(crate) fn take_leases_to_revoke(&self) -> Vec<LeaseId> {
        let revoked_lease = |deletion: PendingDeletion| match deletion.command {
            Command::Revoke { lease, .. } => Some(lease),
            _ => None,
        };
        self.take_keys_to_delete().into_iter().filter_map(revoked_lease).collect()
    }

    /// Takes the keys that the node has to delete.
    pub(crate) fn take_keys_to_delete(&self) -> Vec<PendingDeletion> {
        self.caller_state.holders.take_deletions()
    }

    /// Advances both the node's clock and the lease clock.
    pub(crate) fn tick(&self, span: Duration) {
        self.apply_write(&Command::Tick { advance: span.as_millis().try_into().unwrap() });
        self.advance_clock(span);
        self.send_responses();
    }

    /// Does the background work of a real node: deletes abandoned keys.
    pub(crate) fn clean_up(&self) {
        for deletion in self.take_keys_to_delete() {
            self.state.lock().apply(deletion.encode().payload);
        }
    }

    /// Applies a write of another client.
    pub(crate) fn apply_write(&self, command: &Command) -> CommandResponse {
        self.state.lock().apply(command.encode())
    }

    pub fn set_staleness(&self, staleness: Duration) {
        self.state.lock().staleness = Some(staleness);
    }

    /// Collects all garbage, except what pinned reads and watchers need of the last
    /// `max_pinned_revisions` revisions.
    pub(crate) fn collect_garbage(&self, max_pinned_revisions: u64) {
        let mut state = self.state.lock();
        let oldest_unread = self
            .watch_hub
            .oldest_unread(state.machine.mvcc().min_protected_revision(max_pinned_revisions));
        let limits = GcLimits {
            work: usize::MAX,
            max_pinned_revisions,
            oldest_watched: oldest_unread,
            defragments: true,
        };
        while state.machine.collect_garbage(limits) {}
    }

    /// Takes the held requests, so that a test can respond to later requests first.
    /// [`hold`](Self::hold) puts them back.
    pub(crate) fn take_held(&self) -> Vec<Submission> {
        std::mem::take(&mut self.state.lock().held_requests)
    }

    pub(crate) fn hold(&self, requests: Vec<Submission>) {
        self.state.lock().held_requests.extend(requests);
    }

    /// Returns the revision up to which all garbage is collected.
    pub fn collected(&self) -> Option<Revision> {
        self.state.lock().machine.mvcc().collected()
    }

    /// Responds to all held requests.
    pub(crate) fn respond(&self) {
        let mut state = self.state.lock();
        for request in std::mem::take(&mut state.held_requests) {
            state.respond(request);
        }
        drop(state);
        self.send_responses();
        self.notify_watchers(Instant::default());
    }

    fn send_responses(&self) {
        let responses = std::mem::take(&mut self.state.lock().responses);
        for (sender, response) in responses {
            sender.send(response);
        }
    }

    /// Notifies watchers of the applied changes. `now` must not decrease between calls.
    pub(crate) fn notify_watchers(&self, now: Instant) {
        self.send_responses();
        let no_limit = NotifyBudget { records: usize::MAX, watchers: usize::MAX };
        while self.watch_hub.advance(now, no_limit, true) {}
    }

    /// Takes the log of the calls so far, with one line for each call.
    pub(crate) fn take_log(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().log)
    }

    pub(crate) fn revision(&self) -> Revision {
        self.reader.revision()
    }
}

impl FakeNodeState {
    /// Executes a request and queues its response.
    fn respond(&mut self, submission: Submission) {
        let Submission { request, timeout, response, .. } = submission;
        let is_write =
            request.has_effect() && !matches!(request, Request::Write(WriteRequest::OpenLease(_)));
        match request {
            Request::Wait(WaitRequest::Change(wait)) => return self.add_waiter(*wait, response),
            Request::Wait(_) => return self.timers.push((self.now.after(timeout), response)),
            _ => {}
        }

        let result = match self.response.clone() {
            FakeResponse::Command(applied) if is_write => Ok(Response::Applied(applied)),
            FakeResponse::Normal | FakeResponse::Command(_) => Ok(self.execute(request)),
            FakeResponse::Fail(kind) => Err(Error::new(kind, "injected error")),
            FakeResponse::UnknownOutcome => {
                self.execute(request);
                Err(Error::new(ErrorKind::Unavailable, "injected error").with_unknown_outcome())
            }
            FakeResponse::Dropped => return,
        };
        self.responses.push((response, result));
    }

    fn add_waiter(&mut self, wait: ChangeWait, response: ResponseSender) {
        match wait {
            ChangeWait::NextTurn(wait) => {
                self.waits.add(Condition::NextTurn(wait.query), response, &self.machine);
            }
            ChangeWait::HandOver(wait) => {
                self.waits.add(Condition::HandOver(wait), response, &self.machine);
            }
            ChangeWait::Job(wait) => self.job_waiters.push(FakeWaiter { wait, response }),
            other => panic!("`submit` does not accept {other:?}"),
        }
        self.resolve_waits();
    }

    fn execute(&mut self, request: Request) -> Response {
        match request {
            Request::Write(write) => match write {
                WriteRequest::Command(command)
                | WriteRequest::Compact(write::Compact { command }) => {
                    Response::Applied(self.apply(command.payload))
                }
                WriteRequest::KeepAlive(request) => Response::Applied(self.renew(request.lease)),
                WriteRequest::OpenLease(open) => self.open_lease(*open.opening),
                WriteRequest::Leave(_) => panic!("a fake node has no members"),
            },
            Request::Read(ReadRequest::Lookup(lookup)) => self.look_up(*lookup),
            Request::Read(_) | Request::Wait(_) | Request::Control(_) => Response::Done,
        }
    }

    fn look_up(&self, lookup: Lookup) -> Response {
        let machine = &self.machine;
        let revision = self.machine.mvcc().revision();
        match lookup {
            Lookup::Lease(read::Lease { lease, filter, with_keys }) => {
                let info = self.lease_info(lease, &filter);
                let keys = if with_keys && info.is_some() {
                    machine.lease_keys(lease).unwrap()
                } else {
                    LeaseKeys::default()
                };
                Response::Lease(LeaseState { revision, info, keys })
            }
            Lookup::Leases(read::Leases { filter, after }) => {
                Response::Leases((revision, machine.leases().page(&filter, after)))
            }
            Lookup::CurrentTurn(request) => request.respond(machine.turn(&request.query)),
            Lookup::Clock(request) => request.respond(machine.leases().clock().now),
            Lookup::Hash(request) => {
                request.respond(HashResult::Pinned(Box::new(machine.mvcc().pin_history())))
            }
            Lookup::Attributes(request) => {
                request.respond(machine.attributes().list(&request.range))
            }
            other => panic!("`submit` does not accept {other:?}"),
        }
    }

    fn renew(&mut self, lease: LeaseId) -> CommandResponse {
        let renew = Command::Renew { leases: vec![(lease, Index::default())], scope: Bytes::new() };
        match self.apply(renew.encode()) {
            CommandResponse::Renewed(renewed) if renewed == [None] => {
                CommandResponse::Rejected(Rejection::LeaseNotFound(lease))
            }
            other => other,
        }
    }

    fn open_lease(&mut self, opening: LeaseOpening) -> Response {
        let lease = match (opening.adopted, self.apply(opening.command.payload)) {
            (None, CommandResponse::Granted { lease, .. }) => lease,
            (Some(lease), CommandResponse::Renewed(renewed)) if renewed[0].is_some() => lease,
            (Some(lease), CommandResponse::Renewed(_)) => {
                let rejection = Rejection::LeaseNotFound(lease);
                return Response::Applied(CommandResponse::Rejected(rejection));
            }
            (_, response) => return Response::Applied(response),
        };
        let stored @ Lease { granted_at, ttl, .. } = self.machine.leases().get(lease).unwrap();
        let scope = &stored.scope;
        let ttl = Duration::from_millis(*ttl);
        let managed_id = ManagedLeaseId {
            lease,
            grant_index: *granted_at,
            number: self.managed_leases.len() as u64,
        };
        let until = deadline(self.now, ttl);
        let managed = Arc::new(ManagedLease::new(
            managed_id,
            scope.clone(),
            ttl,
            until,
            &self.caller_state.holders,
        ));
        self.managed_leases.push(Arc::clone(&managed));
        Response::Opened(UnclaimedLease::new(managed, crate::requests::LeaseSource::Granted))
    }

    fn lease_info(&self, id: LeaseId, filter: &LeaseFilter) -> Option<LeaseInfo> {
        let leases = self.machine.leases();
        let lease = leases.find(id, filter)?;
        Some(LeaseInfo {
            granted_ttl: Duration::from_millis(lease.ttl),
            remaining_ttl: Duration::from_millis(leases.remaining(lease)),
        })
    }

    fn apply(&mut self, mut payload: BytesMut) -> CommandResponse {
        self.last_sequence += 1;
        let origin = Origin {
            node: MEMBER,
            incarnation: Incarnation::new(1),
            boot: BootId::new(1),
            sequence: self.last_sequence,
            watermark: self.last_sequence,
        };
        set_origin(&mut payload, &origin);
        let entry = Entry {
            index: Index::new(1 + self.last_sequence),
            term: Term::new(1),
            kind: EntryKind::Normal,
            data: payload.freeze(),
        };

        let applied = self.machine.apply(&entry).unwrap();
        self.machine.publish();
        for effect in &applied.effects {
            self.waits.on_effect(effect);
        }
        if applied.response == CommandResponse::Postponed {
            // A command for a job needs a current lease clock. Like a leader, apply a tick first,
            // and then the command again.
            self.apply(Command::Tick { advance: 0 }.encode());
            return self.apply(entry.data.into());
        }
        self.resolve_waits();
        applied.response
    }

    fn resolve_waits(&mut self) {
        let jobs = self.machine.jobs();
        let now = self.machine.leases().clock().now;
        let has_job = |FakeWaiter { wait: wait::Job { queue, lease }, .. }: &mut FakeWaiter| {
            if jobs.has_slots(queue, *lease) {
                self.machine.has_job_for(now, queue, *lease)
            } else {
                jobs.claimable_count(queue) > 0
            }
        };
        let woken = self.job_waiters.extract_if(.., has_job);
        self.responses.extend(woken.map(|waiter| (waiter.response, Ok(Response::Done))));
        self.waits.resolve(&self.machine, false);
        self.responses.extend(self.waits.ended.drain(..).map(to_result));
    }
}

fn to_result((sender, response): (ResponseSender, Response)) -> (ResponseSender, Result<Response>) {
    (sender, response.into_result())
}

/// Returns the name of a request in the log of the calls.
fn describe(request: &Request) -> String {
    match request {
        Request::Write(WriteRequest::Command(_)) => "write".to_owned(),
        Request::Write(WriteRequest::Compact(_)) => "physical compaction".to_owned(),
        Request::Write(WriteRequest::KeepAlive(request)) => format!("keep {} alive", request.lease),
        Request::Write(WriteRequest::OpenLease(open)) => {
            open.opening.adopted.map_or("open".to_owned(), |lease| format!("adopt {lease}"))
        }
        Request::Read(ReadRequest::Barrier(_) | ReadRequest::Probe(_) | ReadRequest::Joined(_)) => {
            "read".to_owned()
        }
        Request::Read(ReadRequest::Lookup(lookup)) => match &**lookup {
            Lookup::Lease(read::Lease { lease, with_keys: false, .. }) => {
                format!("lease info of {lease}")
            }
            Lookup::Lease(read::Lease { lease, .. }) => {
                format!("lease info of {lease} and its keys")
            }
            Lookup::Leases(_) => "list leases".to_owned(),
            Lookup::Attributes(_) => "attributes".to_owned(),
            Lookup::CurrentTurn(_) => "turn".to_owned(),
            Lookup::Hash(_) => "pin".to_owned(),
            other => format!("{other:?}"),
        },
        Request::Wait(WaitRequest::Change(wait)) => match &**wait {
            ChangeWait::NextTurn(_) => "wait for the turn".to_owned(),
            ChangeWait::HandOver(_) => "wait for a hand-over".to_owned(),
            other => format!("{other:?}"),
        },
        Request::Wait(WaitRequest::Timer(_) | WaitRequest::Pause(_)) => "sleep".to_owned(),
        Request::Control(ControlRequest::Transfer(request)) => {
            format!("transfer to {}", request.to)
        }
        Request::Control(ControlRequest::EndSessions(_)) => "end sessions".to_owned(),
        other => panic!("a fake node has no files and no members: {other:?}"),
    }
}

impl Backend for FakeNode {
    fn submit(&self, submission: Submission, mode: SubmitMode) -> Result<()> {
        let mut state = self.state.lock();
        if matches!(submission.request, Request::Wait(WaitRequest::ContactLoss(_))) {
            state.contact_watchers.push(submission.response);
            return Ok(());
        }
        if matches!(submission.request, Request::Wait(WaitRequest::ContactCheck(_))) {
            drop(state);
            submission.response.send(Ok(Response::Done));
            return Ok(());
        }
        if let Request::Wait(WaitRequest::Change(wait)) = &submission.request
            && matches!(**wait, ChangeWait::KeyTurn(_))
        {
            drop(state);
            submission.response.send(Ok(Response::Turn(Turn::Granted)));
            return Ok(());
        }
        if let Request::Wait(WaitRequest::Change(wait)) = &submission.request
            && matches!(**wait, ChangeWait::HandOver(_))
            && let Some(kind) = *self.hand_over_failure.lock()
        {
            return Err(Error::new(kind, "injected error"));
        }
        let Submission { request, timeout, .. } = &submission;
        state.log.push(format!("{}, {timeout:?}, {mode:?}", describe(request)));
        match state.mode.clone() {
            FakeMode::Reject(kind) => return Err(Error::new(kind, "injected error")),
            FakeMode::Hold | FakeMode::RespondOnLogIo
                if !matches!(
                    request,
                    Request::Wait(WaitRequest::Timer(_) | WaitRequest::Pause(_))
                ) =>
            {
                state.held_requests.push(submission);
            }
            _ => state.respond(submission),
        }
        drop(state);
        self.send_responses();
        Ok(())
    }

    fn local(&self) -> Option<&dyn LocalData> {
        Some(self)
    }

    fn watches(&self) -> &dyn WatchSource {
        &self.watch_hub
    }

    fn caller_state(&self) -> &CallerState {
        &self.caller_state
    }

    fn roles(&self) -> &RoleRecords {
        &self.roles
    }

    fn info(&self) -> BackendInfo {
        BackendInfo {
            format: Format::SECOND,
            cluster: ClusterId::new(9),
            member: MEMBER,
            term: Term::new(3),
            revision: self.revision(),
            client: None,
        }
    }

    fn limits(&self) -> Limits {
        *self.limits.lock()
    }

    fn check_open(&self) -> Result<()> {
        Ok(())
    }
}

impl Scheduler for FakeNode {
    fn is_busy(&self) -> bool {
        !self.state.lock().held_requests.is_empty()
    }

    fn process_submitted(&self) {
        self.state.lock().log.push("event loop".to_owned());
    }

    fn run_log_io(&self, is_done: &mut dyn FnMut() -> bool) {
        self.state.lock().log.push(format!("log I/O, done: {}", is_done()));
        if matches!(self.state.lock().mode, FakeMode::RespondOnLogIo) {
            self.respond();
            assert!(is_done(), "log I/O ends after the response, or after its sender is dropped");
        }
    }

    fn defer(&self, task: Box<dyn FnOnce() + Send>) {
        task();
    }

    fn now(&self) -> Instant {
        self.state.lock().now
    }

    fn system_time(&self, at: Instant) -> std::time::Instant {
        self.clock_start + Duration::from_nanos(at.nanos())
    }

    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool {
        while !is_woken() && deadline.is_none() {
            std::thread::park();
        }
        is_woken()
    }
}

impl LocalData for FakeNode {
    fn reader(&self) -> Result<&MvccReader> {
        match *self.read_failure.lock() {
            Some(kind) => Err(Error::new(kind, "injected error")),
            None => Ok(&self.reader),
        }
    }

    fn leads_alone(&self) -> bool {
        self.state.lock().leads_alone
    }

    fn has_joined(&self) -> bool {
        true
    }

    fn is_current_within(&self, age: Duration) -> bool {
        self.state.lock().staleness.is_some_and(|known| known <= age)
    }

    fn outage(&self) -> Option<(Instant, String)> {
        None
    }

    fn is_in_full_minority(&self) -> bool {
        false
    }

    fn member_name(&self, member: NodeId) -> Option<String> {
        Some(self.state.lock().machine.members().get(member)?.name.clone())
    }

    fn applied(&self) -> crate::base::ids::Index {
        self.state.lock().machine.applied().0
    }

    fn queue_summary(&self, directory: &[u8], max_holders: usize) -> QueueSummary {
        self.state.lock().machine.queue_summary(directory, max_holders)
    }

    fn clients_of(&self, leases: &[LeaseId]) -> BTreeMap<LeaseId, String> {
        self.state.lock().machine.leases().clients_of(leases)
    }
}
