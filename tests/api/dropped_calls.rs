//! Claims of jobs that are dropped, with real members.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use quorate::internals::repetitions;
use quorate::queue::JobState;
use quorate::{ErrorKind, Store};

use super::cluster::TIMEOUT;
use super::via::{Via, test_both};

test_both! {
    async:
    claims_that_are_dropped_in_select_lose_no_job_and_cost_no_attempt,
    an_undelivered_job_returns_to_its_position_for_other_members,
    a_node_that_closes_returns_its_undelivered_jobs,
}

const TTL: Duration = Duration::from_secs(600);

async fn fill(store: &Store, count: usize) -> Vec<String> {
    let values: Vec<String> = (0..count).map(|number| number.to_string()).collect();
    for some in values.chunks(100) {
        let jobs: Vec<_> = some.iter().map(|value| store.queue("q").enqueue(value)).collect();
        store.txn().then(jobs).await.unwrap();
    }
    values
}

/// Polls a future once, and returns its output if it is ready.
async fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    match poll_fn(|context| Poll::Ready(Pin::new(&mut *future).poll(context))).await {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// JOB-7
async fn claims_that_are_dropped_in_select_lose_no_job_and_cost_no_attempt(via: Via) {
    for members in [1, 3] {
        let (_cluster, stores) = via.open(members);
        let store = stores[members - 1].clone();
        let values = fill(&store, repetitions(200).max(40)).await;
        let session = store.session(TTL).await.unwrap();
        let mut received = Vec::new();
        let mut patience = 0;
        let receive = async {
            while received.len() < values.len() {
                // The time grows until a claim completes, so claims are dropped at every stage.
                let turns = async {
                    for _ in 0..patience {
                        tokio::task::yield_now().await;
                    }
                };
                patience = tokio::select! {
                    biased;
                    job = store.queue("q").claim().session(&session) => {
                        let job = job.unwrap();
                        assert_eq!(job.attempt(), 1);
                        received.push(job.value_str().unwrap().to_owned());
                        job.ack().await.unwrap();
                        0
                    }
                    () = turns => 4 * patience + 1,
                };
            }
        };
        let ended = tokio::time::timeout(TIMEOUT * 2, receive).await;
        assert!(ended.is_ok(), "{} of {} jobs have arrived", received.len(), values.len());
        // The order is not checked: a claim can overtake the release of the one before it.
        received.sort_by_key(|value| (value.len(), value.clone()));
        assert_eq!(received, values);
        assert!(store.queue("q").counts().await.unwrap().is_empty());
    }
}

/// JOB-7
async fn an_undelivered_job_returns_to_its_position_for_other_members(via: Via) {
    for _ in 0..50 {
        if check_dropped_claim(via).await {
            return;
        }
    }
    panic!("the test could not drop a claim during its write");
}

/// Drops a claim, and checks the order of the jobs. Returns `false` if it misses the write.
async fn check_dropped_claim(via: Via) -> bool {
    let (_cluster, stores) = via.open(3);
    let here = stores[0].clone();
    let there = stores[1].clone();
    let values = fill(&here, 3).await;
    let session = here.session(TTL).await.unwrap();
    let listing = there.watch(..).include_reserved().list().await.unwrap();
    let mut changes = listing.watcher;
    let mut dropped = here.queue("q").claim().session(&session);
    let mut job = poll_once(&mut dropped).await;
    if via == Via::Client && job.is_none() {
        // A client first waits for a job, which its member usually reports before this response.
        here.get("any").await.unwrap();
        job = poll_once(&mut dropped).await;
    }
    if job.is_some() {
        return false;
    }
    drop(dropped);
    // On a busy machine, the claim may not have begun its write, and then no job has to return.
    if here.delete("any").await.unwrap().header.revision == listing.header.revision {
        return false;
    }
    // The claim and the release each delete one record and put another one.
    let mut events = 0;
    while events < 4 {
        let batch = tokio::time::timeout(TIMEOUT, changes.next()).await.expect("no job returns");
        events += batch.unwrap().unwrap().events().len();
    }
    let session = there.session(TTL).await.unwrap();
    for value in values {
        let job = there.queue("q").claim().session(&session).await.unwrap();
        assert_eq!((job.value(), job.attempt()), (value.as_bytes(), 1));
        job.ack().await.unwrap();
    }
    true
}

/// JOB-7: A program that shuts down leaves its loop and closes the node, often with the future in
/// scope.
async fn a_node_that_closes_returns_its_undelivered_jobs(via: Via) {
    for is_dropped in [true, false] {
        let (cluster, store) = via.open_single();
        fill(&store, 2).await;
        let session = store.session(TTL).await.unwrap();
        let mut claim = store.queue("q").claim().session(&session);
        let mut job = poll_once(&mut claim).await;
        store.get("any").await.unwrap();
        if job.is_none() {
            job = poll_once(&mut claim).await;
        }
        let kept = (!is_dropped && job.is_none()).then_some(claim);
        // A job that has arrived already would stay with its holder through the close (REC-81).
        if let Some(job) = job {
            job.unwrap().release().await.unwrap();
        }
        via.stop(&cluster, &store);
        if let Some(kept) = kept {
            let error = kept.await.unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::Closed | ErrorKind::Lost), "{error}");
        }
        cluster.start(0).wait().unwrap();
        let ready = via.store(&cluster, 0).queue("q").list(JobState::Ready).await.unwrap();
        let failures: Vec<_> = ready.iter().map(|job| job.failures).collect();
        assert_eq!(failures, [0, 0], "dropped: {is_dropped}");
    }
}
