//! Finding out why a lock is not granted.

use std::time::Duration;

use quorate::lock::{Contender, Contenders};
use quorate::{ErrorKind, KeyRange, LeaseId, LocalCluster, NodeId};

use super::cluster::{ClusterChecks, TIMEOUT};
use super::via::{Via, test_both};

test_both! {
    async:
    holders_and_waiters_are_listed_with_their_members,
    a_timeout_names_the_holder,
    an_id_has_the_same_text_in_keys_errors_and_debug_output,
}

const TTL: Duration = Duration::from_secs(60);

/// Checks the names of the members of the holders and of the waiters. A client has none: "-".
#[track_caller]
fn assert_names(via: Via, contenders: &Contenders, expected: [&str; 2]) {
    let name =
        |contender: &Contender| contender.member_name.clone().unwrap_or_else(|| "-".to_owned());
    let lists = [&contenders.holders, &contenders.waiters];
    let names = lists.map(|list| list.iter().map(name).collect::<Vec<_>>());
    let hide = |name| if via == Via::Client { "-" } else { name };
    assert_eq!(names, expected.map(|names| names.split(' ').map(hide).collect::<Vec<_>>()));
}

/// Runs a call in the background, and waits until its key exists.
pub(crate) async fn enter<T: Send + 'static>(
    cluster: &LocalCluster,
    call: impl Future<Output = T> + Send + 'static,
) {
    let mut keys = cluster.store_at(0).watch(..).include_reserved().list().await.unwrap().watcher;
    tokio::spawn(async move {
        let _guard = call.await;
        std::future::pending::<()>().await;
    });
    tokio::time::timeout(TIMEOUT, keys.next()).await.unwrap();
}

/// REC-49
async fn holders_and_waiters_are_listed_with_their_members(via: Via) -> anyhow::Result<()> {
    let (cluster, stores) = via.open(3);
    let [a, b, c] = [0, 1, 2].map(|member| stores[member].clone());
    let at_a = a.session(TTL).await?;
    let at_b = b.session(TTL).await?;
    let at_c = c.session(TTL).await?;
    assert_eq!(a.lock("l").contenders().await?, Contenders::default());

    let guard = b.lock("l").acquire().session(&at_b).await?;
    enter(&cluster, c.lock("l").acquire().session(&at_c)).await;
    enter(&cluster, a.lock("l").acquire_with_lease(a.grant(TTL).await?.id)).await;
    let contenders = a.lock("l").contenders().await?;
    assert_names(via, &contenders, ["m1", "m2 -"]);
    let Contender { member, lease, token, key, .. } = &contenders.holders[0];
    assert_eq!((*member, *lease), ((via == Via::Node).then(|| cluster.id(1)), at_b.lease()));
    assert_eq!((*token, key), (guard.token(), guard.key()));

    enter(&cluster, c.rw_lock("rw").read().session(&at_c)).await;
    enter(&cluster, a.rw_lock("rw").read().session(&at_a)).await;
    enter(&cluster, b.rw_lock("rw").write().session(&at_b)).await;
    enter(&cluster, c.rw_lock("rw").read().session(&at_c)).await;
    assert_names(via, &b.rw_lock("rw").contenders().await?, ["m2 m0", "m1 m2"]);

    for (store, session) in [(&b, &at_b), (&a, &at_a), (&c, &at_c)] {
        enter(&cluster, store.semaphore("s", 2).acquire().session(session)).await;
        enter(&cluster, store.election("e").campaign("value").session(session)).await;
    }
    assert_names(via, &c.semaphore("s", 2).contenders().await?, ["m1 m0", "m2"]);
    assert_names(via, &c.election("e").contenders().await?, ["m1", "m0 m2"]);
    Ok(())
}

/// REC-49
async fn a_timeout_names_the_holder(via: Via) -> anyhow::Result<()> {
    let (cluster, stores) = via.open(3);
    let a = stores[0].clone();
    let b = stores[1].clone();
    let at_a = a.session(TTL).await?;
    let at_b = b.session(TTL).await?;
    let _lock = b.lock("l").acquire().session(&at_b).await?;
    let _leader = b.election("l").campaign("").session(&at_b).await?;
    let _writer = b.rw_lock("rw").write().session(&at_b).await?;
    let _permit = b.semaphore("s", 1).acquire().session(&at_b).await?;
    cluster.catch_up(0);
    let short = Duration::from_millis(1);
    let errors = [
        a.lock("l").acquire().session(&at_a).timeout(short).await.unwrap_err(),
        a.lock("l").acquire_with_lease(at_a.lease()).timeout(short).await.unwrap_err(),
        a.election("l").campaign("").session(&at_a).timeout(short).await.unwrap_err(),
        a.rw_lock("rw").read().session(&at_a).timeout(short).await.unwrap_err(),
        a.semaphore("s", 1).acquire().session(&at_a).timeout(short).wait().unwrap_err(),
    ];
    for error in errors {
        let holder = match via {
            Via::Node => format!("is held by member \"m1\" (lease {}, token ", at_b.lease()),
            Via::Client => "call `contenders` to list the holders".to_owned(),
        };
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        assert!(error.to_string().contains(&holder), "{error}");
    }
    Ok(())
}

async fn an_id_has_the_same_text_in_keys_errors_and_debug_output(via: Via) -> anyhow::Result<()> {
    let (cluster, store) = via.open_single();
    let session = store.session(TTL).await?;
    let lease = session.lease();
    let member = cluster.id(0);
    let _guard = store.lock("l").acquire().session(&session).await?;
    // The id of a client begins with 0.
    let owner = if via == Via::Node { format!("{member}-") } else { "0".to_owned() };
    let keys = store
        .range(KeyRange::prefix(
            [&b"\xffquorate/lock/l/"[..], format!("{lease}-{owner}").as_bytes()].concat(),
        ))
        .await?;
    assert_eq!(keys.count, 1);
    // `etcdctl` pads the id of a lease to 16 digits, but not that of a member.
    assert_eq!(lease.to_string(), format!("{:016x}", lease.get()));
    assert_eq!(format!("{member:?}"), format!("NodeId({:x})", member.get()));
    assert_eq!(member.to_string().parse::<NodeId>()?, member);
    let error = store.revoke(LeaseId::new(0xabc)).await.unwrap_err();
    assert_eq!(error.to_string(), "lease abc does not exist");
    Ok(())
}
