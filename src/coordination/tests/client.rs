//! The calls that work differently on a client, which cannot read the state of its member.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use futures_core::FusedStream;
use futures_executor::block_on;
use futures_util::future::Either;

use crate::Store;
use crate::api::tests::fake::stepping::{
    all_keys, open_session, poll_once, reserved, responding_node,
};
use crate::api::tests::fake::{FakeNode, MEMBER};
use crate::base::role_records::RoleRecords;
use crate::base::sync::wake_signal::WakeSignal;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::watch::WatchSource;
use crate::mvcc::{KeyRange, LongRead};
use crate::requests::{
    Backend, BackendInfo, CallerState, ChangeWait, Limits, LocalData, Lookup, ReadRequest, Request,
    Response, Scheduler, Submission, SubmitMode, TypedRequest, WaitRequest, read,
};

/// A client of a fake node. Lookups that wait get their responses only from the test.
struct FakeClient {
    node: Arc<FakeNode>,
    state: Mutex<FakeClientState>,
}

#[derive(Default)]
struct FakeClientState {
    waiting: Vec<Submission>,
    is_overloaded: bool,
    /// Whether reads wait too.
    holds_reads: bool,
    /// The timeout of each read so far.
    reads: Vec<Duration>,
    max_txn_ops: Option<usize>,
}

/// Returns a client, its handle, and a handle of its member.
fn connect() -> (Arc<FakeClient>, Store, Store) {
    let (node, member) = responding_node();
    let client = Arc::new(FakeClient { node, state: Mutex::default() });
    let store = Store::new(Arc::clone(&client) as Arc<dyn Backend>);
    (client, store, member)
}

impl FakeClient {
    /// Returns the number of lookups that wait, and that their callers have not cancelled.
    fn waiting(&self) -> usize {
        self.state.lock().waiting.iter().filter(|lookup| !lookup.response.is_closed()).count()
    }

    /// Responds to the oldest lookup that waits.
    fn respond(&self, response: Result<Response>) {
        let mut state = self.state.lock();
        state.waiting.retain(|lookup| !lookup.response.is_closed());
        let oldest = state.waiting.remove(0);
        drop(state);
        oldest.response.send(response);
    }

    fn take_reads(&self) -> Vec<Duration> {
        std::mem::take(&mut self.state.lock().reads)
    }

    fn notify_and_poll<F: Future + Unpin>(&self, future: &mut F) -> Option<F::Output> {
        self.node.notify_watchers(Instant::default());
        poll_once(future)
    }
}

impl Backend for FakeClient {
    fn submit(&self, submission: Submission, mode: SubmitMode) -> Result<()> {
        let mut state = self.state.lock();
        let lookup = match &submission.request {
            Request::Read(ReadRequest::Lookup(lookup)) => Either::Left(&**lookup),
            Request::Wait(WaitRequest::Change(wait)) => Either::Right(&**wait),
            _ => {
                drop(state);
                return self.node.submit(submission, mode);
            }
        };
        let response = match lookup {
            Either::Left(Lookup::Keys(read::Keys { txn, .. })) if !state.holds_reads => {
                state.reads.push(submission.timeout);
                let read = LongRead::default().step(txn, self.node.reader()?, usize::MAX);
                read.map(|response| Response::Keys(response.unwrap()))
            }
            Either::Left(Lookup::CurrentTurn(_)) | Either::Right(ChangeWait::NextTurn(_))
                if !state.holds_reads =>
            {
                drop(state);
                return self.node.submit(submission, mode);
            }
            Either::Left(Lookup::MemberNames(request)) => {
                Ok(request.respond([(MEMBER, "a".to_owned())].into_iter().collect()))
            }
            Either::Left(Lookup::ClientNames(request)) => Ok(request.respond(Vec::new())),
            _ if state.is_overloaded => return Err(Error::new(ErrorKind::Overloaded, "injected")),
            _ => {
                state.waiting.push(submission);
                return Ok(());
            }
        };
        submission.response.send(response);
        Ok(())
    }

    fn local(&self) -> Option<&dyn LocalData> {
        None
    }

    fn watches(&self) -> &dyn WatchSource {
        self.node.watches()
    }

    fn caller_state(&self) -> &CallerState {
        self.node.caller_state()
    }

    fn roles(&self) -> &RoleRecords {
        self.node.roles()
    }

    fn info(&self) -> BackendInfo {
        // Give the client the same id as the member. Only the leading 0 in the names of its entries
        // then tells the two apart.
        BackendInfo { client: Some(MEMBER.get()), ..self.node.info() }
    }

    fn limits(&self) -> Limits {
        let limits = self.node.limits();
        Limits {
            max_txn_ops: self.state.lock().max_txn_ops.unwrap_or(limits.max_txn_ops),
            ..limits
        }
    }

    fn check_open(&self) -> Result<()> {
        Ok(())
    }
}

impl Scheduler for FakeClient {
    fn now(&self) -> Instant {
        self.node.now()
    }

    fn system_time(&self, at: Instant) -> std::time::Instant {
        self.node.system_time(at)
    }

    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool {
        self.node.park(is_woken, deadline)
    }

    fn defer(&self, task: Box<dyn FnOnce() + Send>) {
        task();
    }
}

#[test]
fn a_hand_over_needs_no_read() {
    let (client, store, _) = connect();
    let session = open_session(&store);
    let lock = store.rw_lock("l");
    let reader = lock.read().session(&session).wait().unwrap();
    let mut writer = lock.write().session(&session);
    assert!(poll_once(&mut writer).is_none());
    assert!(reader.release().wait().unwrap());
    let writer = client.notify_and_poll(&mut writer).unwrap().unwrap();
    assert_eq!(client.take_reads(), []);
    drop(writer);
    assert_eq!(client.waiting(), 0);
}

#[test]
fn a_turn_is_not_granted_to_an_entry_that_is_gone() {
    let (client, store, member) = connect();
    let session = open_session(&store);
    let lock = store.rw_lock("l");
    let _first = lock.write().session(&session).wait().unwrap();
    let mut second = lock.write().session(&session);
    assert!(poll_once(&mut second).is_none());
    // The member has not reported the loss yet.
    member.delete(KeyRange::prefix(reserved("#"))).wait().unwrap();
    assert_eq!(client.notify_and_poll(&mut second).unwrap().unwrap_err().kind(), ErrorKind::Lost);
}

#[test]
fn a_repeated_call_that_is_dropped_during_its_read_leaves_the_key_of_the_holder() {
    let (client, store, member) = connect();
    let session = open_session(&store);
    let lock = store.lock("l");
    lock.acquire_with_lease(session.lease()).wait().unwrap();
    let held = all_keys(&member);
    client.state.lock().holds_reads = true;
    let mut repeated = lock.acquire_with_lease(session.lease());
    assert!(poll_once(&mut repeated).is_none());
    assert_eq!(client.waiting(), 1);
    drop(repeated);
    client.node.clean_up();
    assert_eq!(all_keys(&member), held);
}

#[test]
fn the_response_of_the_member_wakes_all_tasks_that_wait_for_a_loss() {
    for response in [Ok(Response::Done), Err(Error::new(ErrorKind::Overloaded, "injected"))] {
        let (client, store, _) = connect();
        let session = open_session(&store);
        let leadership = store.election("e").campaign("").session(&session).wait().unwrap();
        let mut waits =
            [leadership.lost(), leadership.outranked()].map(|notice| (WakeSignal::new(), notice));
        assert!(waits.iter_mut().all(|(signal, notice)| signal.poll(notice).is_none()));
        assert!(!leadership.is_lost());
        client.respond(response);
        for (signal, notice) in &mut waits {
            assert!(signal.take_count() > 0 && signal.poll(notice).is_some());
        }
        assert!(leadership.is_lost());
    }
}

#[test]
fn a_key_whose_loss_cannot_be_detected_is_deleted() {
    let (client, store, member) = connect();
    let session = open_session(&store);
    store.queue("q").enqueue("a").wait().unwrap();
    let job_keys = all_keys(&member);
    client.state.lock().is_overloaded = true;
    assert_eq!(
        store.lock("l").acquire().session(&session).wait().unwrap_err().kind(),
        ErrorKind::Overloaded
    );
    assert_eq!(
        store.queue("q").try_claim().session(&session).wait().unwrap_err().kind(),
        ErrorKind::Overloaded
    );
    assert_eq!(all_keys(&member), job_keys, "the job is ready again, and has no error");
}

#[test]
fn contenders_on_a_client_have_no_member() {
    let (client, store, member) = connect();
    let sessions = [&member, &store].map(open_session);
    let _guard = member.lock("l").acquire().session(&sessions[0]).wait().unwrap();
    let mut waiter = store.lock("l").acquire().session(&sessions[1]);
    assert!(poll_once(&mut waiter).is_none());
    // The read of a read-write lock then needs two transactions.
    client.state.lock().max_txn_ops = Some(1);
    let _writer = store.rw_lock("l").write().session(&sessions[1]).wait().unwrap();
    assert_eq!(store.rw_lock("l").contenders().wait().unwrap().holders.len(), 1);
    let contenders = store.lock("l").contenders().wait().unwrap();
    assert_eq!(contenders, member.lock("l").contenders().wait().unwrap());
    assert_eq!(contenders.holders[0].member_name.as_deref(), Some("a"));
    assert_eq!(contenders.waiters[0].member, None);
}

/// KV-19
#[test]
fn a_client_cuts_large_pages_into_chunks() {
    let (client, store, member) = connect();
    for key in 0..3_000 {
        member.put(format!("{key:04}"), "v").wait().unwrap();
    }
    let mut pages = Vec::new();
    let mut serve = || {
        let submission = client.state.lock().waiting.remove(0);
        let Request::Read(ReadRequest::Lookup(lookup)) = &submission.request else { panic!() };
        let Lookup::Chunk(read::Chunk { query, freshness }) = &**lookup else { panic!() };
        let pin = &mut None;
        let steps = block_on(member.look_up_chunk(query, *freshness, Duration::MAX, pin));
        let page = steps.unwrap().wait(&member).unwrap();
        pages.push(page.kvs.len());
        submission.response.send(Ok(Response::Chunk(page)));
    };
    let mut read = store.chunks(..).chunk_keys(50).chunk_bytes(5_000);
    assert!(poll_once(&mut read).is_none());
    serve();
    let mut stream = poll_once(&mut read).unwrap().unwrap();
    let mut chunks = Vec::new();
    while !stream.is_terminated() {
        match poll_once(&mut stream.next()) {
            Some(chunk) => chunks.push(chunk.unwrap().unwrap()),
            None => serve(),
        }
    }
    assert_eq!(pages, [10, 80, 640, 1_000, 1_000, 270]);
    assert_eq!(chunks.concat(), member.range(..).wait().unwrap().kvs);
    assert!(chunks.windows(2).all(|pair| pair[1].len() <= 50.min(2 * pair[0].len())));
}
