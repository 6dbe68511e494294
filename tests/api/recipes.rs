//! Leases, sessions, and every call of locks, elections, barriers and queues.

use std::time::{Duration, Instant};

use quorate::election::Observed;
use quorate::{ErrorKind, KeyRange, LeaseId, Op, Store};
use tokio::task::JoinHandle;

use super::cluster::{ClusterChecks, TIMEOUT, hasty, value};
use super::jobs::take;
use super::via::{Via, test_both};

test_both! {
    async:
    a_lease_is_granted_renewed_listed_and_revoked,
    a_session_is_orphaned_adopted_and_closed,
    a_session_outlives_its_ttl_and_ends_with_its_lease,
    a_guard_notices_that_its_key_is_deleted,
    readers_share_a_lock_and_permits_are_counted,
    a_leader_is_observed_outranked_and_resigns,
    barriers_block_until_they_are_released_or_full,
    jobs_are_claimed_released_and_acknowledged,
    a_waiting_consumer_receives_the_job_of_an_ended_session,
}

const TTL: Duration = Duration::from_secs(60);

/// Runs a call in the background, and waits until it has created its key.
async fn enter<T: Send + 'static>(
    store: &Store,
    call: impl Future<Output = quorate::Result<T>> + Send + 'static,
) -> JoinHandle<quorate::Result<T>> {
    let mut keys = store.watch(..).include_reserved().list().await.unwrap().watcher;
    let task = tokio::spawn(async { tokio::time::timeout(TIMEOUT, call).await.unwrap() });
    tokio::time::timeout(TIMEOUT, keys.next()).await.unwrap();
    task
}

async fn a_lease_is_granted_renewed_listed_and_revoked(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(1);
    let store = stores[0].clone();
    let id = LeaseId::new(7);
    assert_eq!(store.grant(TTL).id(id).await?.ttl, TTL);
    assert_eq!(store.grant(TTL).id(id).await.unwrap_err().kind(), ErrorKind::LeaseExists);
    store.put("k", "v").lease(id).await?;
    assert_eq!(store.keep_alive(id).await?.ttl, TTL);
    let state = store.time_to_live(id).keys().await?;
    assert_eq!((state.granted, state.keys), (Some(TTL), vec!["k".into()]));
    // The lease of a client's origin is hidden.
    assert_eq!(store.leases().await?.leases, [id]);
    let scoped = store.scoped("s/");
    assert!(scoped.leases().await?.leases.is_empty());
    assert_eq!(scoped.keep_alive(id).await.unwrap_err().kind(), ErrorKind::LeaseNotFound);
    store.revoke(id).await?;
    assert_eq!(value(&store, "k"), None);
    assert_eq!(store.put("k", "v").lease(id).await.unwrap_err().kind(), ErrorKind::LeaseNotFound);
    Ok(())
}

async fn a_session_is_orphaned_adopted_and_closed(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let here = stores[0].clone();
    let there = stores[1].clone();
    let begun = Instant::now();
    let session = here.session(TTL).await?;
    assert!(session.ttl() == TTL && session.remaining() <= TTL);
    assert!((begun + TTL / 2..Instant::now() + TTL).contains(&session.valid_until()));
    let lease = session.lease();
    here.put("k", "v").lease(lease).await?;
    session.orphan();
    let adopted = there.session(TTL).lease(lease).await?;
    assert!(value(&there, "k").is_some());
    adopted.close().await?;
    assert_eq!(value(&here, "k"), None);
    assert_eq!(here.session(TTL).lease(lease).await.unwrap_err().kind(), ErrorKind::LeaseNotFound);
    Ok(())
}

async fn a_session_outlives_its_ttl_and_ends_with_its_lease(via: Via) -> anyhow::Result<()> {
    let (cluster, stores) = via.open_with(1, |_, config| hasty(config));
    let store = &stores[0];
    let begun = Instant::now();
    // A busy machine can delay a renewal beyond the TTL, so each attempt has a longer one.
    let session = loop {
        assert!(begun.elapsed() < TIMEOUT, "no session outlives its TTL");
        let session = store.session(begun.elapsed()).await?;
        if tokio::time::timeout(session.ttl() * 2, session.lost()).await.is_err() {
            break session;
        }
    };
    let revoked = cluster.store_at(0).revoke(session.lease()).await;
    assert!(revoked.is_ok() || session.is_lost(), "{revoked:?}");
    tokio::time::timeout(TIMEOUT, session.lost()).await?;
    assert_eq!(
        store.lock("l").acquire().session(&session).await.unwrap_err().kind(),
        ErrorKind::Lost
    );
    Ok(())
}

async fn a_guard_notices_that_its_key_is_deleted(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let store = stores[0].clone();
    let session = store.session(TTL).await?;
    let guard = store.lock("l").try_acquire().session(&session).await?.unwrap();
    assert!(!guard.is_lost() && guard.valid_until() > Instant::now());
    stores[1].delete(guard.key().clone()).await?;
    tokio::time::timeout(TIMEOUT, guard.lost()).await?;
    assert!(guard.is_lost() && guard.valid_until() <= Instant::now() && !session.is_lost());
    assert!(!guard.release().await?);
    Ok(())
}

async fn readers_share_a_lock_and_permits_are_counted(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(TTL).await?;
    let lock = store.rw_lock("rw");
    let readers =
        [lock.read().session(&session).await?, lock.try_read().session(&session).await?.unwrap()];
    let writer = enter(&store, lock.write().session(&session)).await;
    assert!(lock.try_read().session(&session).await?.is_none() && !writer.is_finished());
    drop(readers);
    let writer = writer.await??;
    assert!(lock.try_write().session(&session).await?.is_none() && writer.release().await?);

    let semaphore = store.scoped("other/").semaphore("s", 2);
    let first = semaphore.acquire().session(&session).await?;
    let _second = semaphore.acquire().session(&session).await?;
    let third = enter(&store.scoped("other/"), semaphore.acquire().session(&session)).await;
    assert!(semaphore.try_acquire().session(&session).await?.is_none() && !third.is_finished());
    let token = first.token();
    assert!(first.release().await? && third.await??.token() > token);
    Ok(())
}

async fn a_leader_is_observed_outranked_and_resigns(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let [a, b, c] = [0, 1, 2].map(|member| stores[member].clone());
    let at_a = a.session(TTL).await?;
    let at_b = b.session(TTL).await?;
    let mut observer = c.election("e").observe().await?;
    let mut next_value = async || loop {
        let next = tokio::time::timeout(TIMEOUT, observer.next()).await;
        if let Observed::Elected(leader) = next.unwrap().unwrap().unwrap() {
            return leader.value;
        }
    };
    let first = a.election("e").campaign("a").session(&at_a).await?;
    assert_eq!(next_value().await, "a");
    first.proclaim("a2").await?;
    assert_eq!(next_value().await, "a2");
    let second = tokio::spawn(
        b.election("e").priority(1).preempt_delay(Duration::ZERO).campaign("b").session(&at_b),
    );
    tokio::time::timeout(TIMEOUT, first.outranked()).await?;
    assert!(first.resign().await?);
    let second = second.await??;
    assert_eq!(next_value().await, "b");
    assert_eq!(c.election("e").leader().await?.unwrap().token, second.token());
    let lead =
        a.election("other").lead("a", async |lead| lead.store().txn().wait().map(drop)).wait();
    lead.unwrap();
    Ok(())
}

async fn barriers_block_until_they_are_released_or_full(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let a = stores[0].clone();
    let b = stores[1].clone();
    let at_a = a.session(TTL).await?;
    let at_b = b.session(TTL).await?;
    assert!(a.barrier("b").set().await? && !b.barrier("b").set_with(&at_b).await?);
    let short = Duration::from_millis(20);
    assert_eq!(b.barrier("b").pass().timeout(short).await.unwrap_err().kind(), ErrorKind::Timeout);
    let passed = tokio::spawn(b.barrier("b").pass().timeout(TIMEOUT));
    assert!(a.barrier("b").release().await?);
    passed.await??;

    let first = enter(&a, a.double_barrier("d", 2).enter().session(&at_a)).await;
    assert!(!first.is_finished());
    let second = b.double_barrier("d", 2).enter().session(&at_b).timeout(TIMEOUT).await?;
    let first = first.await??;
    tokio::try_join!(first.leave().timeout(TIMEOUT), second.leave().timeout(TIMEOUT))?;
    assert_eq!(a.range(KeyRange::prefix(b"\xffquorate/double-barrier/".to_vec())).await?.count, 0);
    Ok(())
}

async fn jobs_are_claimed_released_and_acknowledged(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(1);
    let store = stores[0].scoped("s/");
    let session = store.session(TTL).await?;
    let queue = store.queue("q");
    queue.enqueue("later").priority(5).await?;
    queue.enqueue("urgent").priority(1).await?;
    let claimed = queue.claim().session(&session).await?;
    assert_eq!((claimed.value_str()?, claimed.priority()), ("urgent", 1));
    assert_eq!(take(&queue).await?, b"later");
    assert!(queue.try_claim().session(&session).await?.is_none());
    claimed.release().await?;
    let claimed = queue.try_claim().session(&session).await?.unwrap();
    claimed.ack().then(Op::put("done", "urgent")).await?;
    assert!(queue.counts().await?.is_empty() && value(&store, "done").is_some());
    Ok(())
}

async fn a_waiting_consumer_receives_the_job_of_an_ended_session(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let a = stores[0].clone();
    let b = stores[1].clone();
    let session = a.session(TTL).await?;
    let claim = tokio::spawn(a.queue("q").claim().session(&session).timeout(TIMEOUT));
    b.queue("q").enqueue("job").await?;
    let claimed = claim.await??;
    let other = b.session(TTL).await?;
    let short = Duration::from_millis(20);
    assert_eq!(
        b.queue("q").claim().session(&other).timeout(short).await.unwrap_err().kind(),
        ErrorKind::Timeout
    );
    let waiting = tokio::spawn(b.queue("q").claim().session(&other).timeout(TIMEOUT));
    b.revoke(session.lease()).await?;
    assert_eq!(waiting.await??.value(), b"job");
    assert_eq!(claimed.ack().await.unwrap_err().kind(), ErrorKind::Lost);
    Ok(())
}
