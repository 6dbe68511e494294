//! Mistakes of a caller, whose errors must name the mistake and blame nothing else.

use std::time::Duration;

use quorate::{Access, Error, ErrorKind, LocalCluster, WriteOutcome};

use super::cluster::{SOON, TIMEOUT};
use super::via::{Via, test_both};

test_both! {
    async:
    a_waiting_call_refuses_a_timeout_of_zero,
}

/// `REC-83`
async fn a_waiting_call_refuses_a_timeout_of_zero(via: Via) -> anyhow::Result<()> {
    const ZERO: Duration = Duration::ZERO;
    let (_cluster, stores) = via.open(3);
    let store = &stores[1];
    let lock = store.lock("l");
    let election = store.election("e");
    let jobs = store.queue("jobs");
    let job = jobs.enqueue("ready").id("1").await?;
    let lease = store.grant(TIMEOUT * 10).await?.id;
    let entered = store.double_barrier("entered", 1).enter().await?;
    let before = store.get("k").await?.header.revision;

    let mut wrong = Vec::new();
    let mut check = |error: Error, advice: &str| {
        let text = error.to_string();
        let is_right = error.kind() == ErrorKind::Timeout
            && error.outcome() == WriteOutcome::NotApplied
            && !error.is_contended()
            && text.starts_with("the timeout is zero")
            && text.contains(advice);
        if !is_right {
            wrong.push(text);
        }
    };
    macro_rules! check_both_ways {
        ($($call:expr => $advice:literal,)+) => {$(
            check($call.timeout(ZERO).await.unwrap_err(), $advice);
            check($call.timeout(ZERO).wait().unwrap_err(), $advice);
        )+};
    }
    check_both_ways! {
        lock.acquire() => "`try_acquire`",
        lock.try_acquire() => "remove the timeout",
        lock.acquire_with_lease(lease) => "longer timeout",
        store.rw_lock("rw").read() => "`try_read`",
        store.semaphore("s", 2).acquire() => "`try_acquire`",
        election.campaign("me") => "`leader`",
        election.campaign_with_lease(lease, "me") => "`leader`",
        jobs.claim() => "`try_claim`",
        jobs.try_claim() => "remove the timeout",
        jobs.outcome(&job) => "`try_outcome`",
        jobs.skip_delay("1") => "longer timeout",
        store.barrier("open").pass() => "longer timeout",
        store.double_barrier("d", 1).enter() => "longer timeout",
    }
    let after = store.put("k", "").await?.header.revision;
    check(entered.leave().timeout(ZERO).await.unwrap_err(), "longer timeout");
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(after, before.next(), "a refused call has written");
    Ok(())
}

/// `ERR-33`
#[test]
fn the_stores_of_a_dropped_local_cluster_name_the_cause() -> anyhow::Result<()> {
    let cluster = LocalCluster::open(3).wait()?;
    let store = cluster.store(0)?;
    let node = cluster.node(1)?;
    let stopped = cluster.store(2)?;
    let client = cluster.client("worker", Access::all()).wait()?;
    cluster.stop(2).wait()?;
    drop(cluster);

    let cause = "the `LocalCluster` was dropped";
    for error in [
        store.put("k", "v").wait().unwrap_err(),
        store.get("k").serializable().wait().unwrap_err(),
        store.lock("l").acquire().wait().unwrap_err(),
        store.watch("k").start().unwrap_err(),
        node.wait_ready(TIMEOUT).wait().unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Closed);
        assert!(error.to_string().contains(cause), "{error}");
    }
    assert_eq!(stopped.get("k").wait().unwrap_err().to_string(), "the node is closed");

    // A client reports the cause once it has tried to connect again.
    let started = std::time::Instant::now();
    loop {
        let error = client.get("k").timeout(SOON).wait().unwrap_err();
        if error.to_string().contains(cause) {
            return Ok(());
        }
        assert!(started.elapsed() < TIMEOUT, "{error}");
    }
}
