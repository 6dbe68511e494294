//! The versions of the application, and the gate that waits for them.

use std::sync::mpsc;
use std::time::Duration;

use futures_executor::block_on;
use quorate::admin::ClientVersion;
use quorate::client::{LocalConnector, connect};
use quorate::inspect::InspectOptions;
use quorate::role::OnFailure;
use quorate::{Access, Config, ErrorKind, FormatRange, KeyRange, LocalCluster, Result, Store};

use super::administration::admin;
use super::cluster::{ClusterChecks, TIMEOUT};
use super::log_events;

fn open(members: usize, version: &'static str) -> LocalCluster {
    LocalCluster::open_with(members, move |config| config.application_version(version))
        .wait()
        .unwrap()
}

fn deploy(cluster: &LocalCluster, member: usize, version: &str) -> Result<()> {
    cluster.crash(member).wait()?;
    cluster.start_with(member, cluster.config(member).application_version(version)).wait()?;
    cluster.wait_ready(TIMEOUT).wait()
}

fn client(cluster: &LocalCluster, name: &str, access: Access, version: &str) -> Result<Store> {
    let connector = cluster.connector(&cluster.running(), name, access);
    connect(connector.application_version(version)).timeout(TIMEOUT).wait()
}

/// Waits until a closed gate names exactly the processes in `expected`.
#[track_caller]
fn assert_closed(cluster: &LocalCluster, store: &Store, version: &str, expected: &str) {
    let text =
        format!("the deadline passed before all members and clients had the version {expected}");
    cluster.wait_until(&text, || {
        let wait = store.wait_for_version(version).timeout(Duration::from_millis(200));
        let error = wait.wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        error.to_string() == text
    });
}

/// VER-2, VER-4
#[test]
fn the_gate_opens_when_the_last_member_is_updated_and_closes_after_a_rollback() -> Result<()> {
    let cluster = open(3, "1.9.0");
    deploy(&cluster, 0, "1.10")?;
    deploy(&cluster, 1, "v1.11.0")?;
    let store = cluster.store(0)?;
    let remote = cluster.client("tool", Access::none()).wait()?;
    for handle in [&store, &remote, &store.scoped("tenant/")] {
        handle.wait_for_version("1.9").timeout(TIMEOUT).wait()?;
        assert_closed(&cluster, handle, "1.10", r#"1.10.0: member "m2" has 1.9.0"#);
    }

    cluster.crash(2).wait()?;
    assert_closed(&cluster, &store, "1.10", r#"1.10.0: member "m2" has 1.9.0"#);
    std::thread::scope(|scope| {
        let waiting = [&store, &remote]
            .map(|handle| scope.spawn(|| handle.wait_for_version("1.10").timeout(TIMEOUT).wait()));
        deploy(&cluster, 2, "1.10.0+build")?;
        waiting.into_iter().try_for_each(|thread| thread.join().unwrap())
    })?;

    deploy(&cluster, 2, "1.10.0-rc.1")?;
    assert_closed(&cluster, &store, "1.10", r#"1.10.0: member "m2" has 1.10.0-rc.1"#);
    Ok(())
}

/// VER-2
#[test]
fn a_member_without_a_version_is_the_oldest() -> Result<()> {
    let cluster = LocalCluster::open(1).wait()?;
    deploy(&cluster, 0, "1")?;
    cluster.store(0)?.wait_for_version("1").timeout(TIMEOUT).wait()?;
    cluster.restart(0).wait()?;
    assert_closed(&cluster, &cluster.store(0)?, "0", r#"0.0.0: member "m0" has no version"#);

    deploy(&cluster, 0, "1")?;
    cluster.at(0).members().invite_learner("new", "new").wait()?;
    assert_closed(&cluster, &cluster.store(0)?, "1", r#"1.0.0: member "new" has not started"#);
    Ok(())
}

/// VER-3
#[test]
fn a_client_with_a_version_counts_until_it_disconnects_or_is_dropped() -> Result<()> {
    let cluster = open(1, "2");
    let store = cluster.store(0)?;
    let revision = store.header()?.revision;
    let _tool = cluster.client("operator", Access::all()).wait()?;
    let current = client(&cluster, "web", Access::none(), "2.1")?;
    let first = client(&cluster, "worker", Access::none(), "1")?;
    let second = client(&cluster, "worker", Access::none(), "1")?;
    assert_closed(&cluster, &store, "2", r#"2.0.0: client "worker" has 1.0.0"#);
    assert_closed(&cluster, &current, "2", "2.0.0: a client has 1.0.0");

    first.disconnect().wait()?;
    assert_closed(&cluster, &store, "2", r#"2.0.0: client "worker" has 1.0.0"#);
    drop(second);
    current.wait_for_version("2").timeout(TIMEOUT).wait()?;
    assert_eq!(store.header()?.revision, revision);
    Ok(())
}

/// Returns the clients in a summary, as `name version count`.
fn listed_clients(cluster: &LocalCluster) -> Vec<String> {
    let listed = admin(&cluster.at(0), Access::all()).summary().unwrap().client_versions;
    let describe =
        |it: &ClientVersion| format!("{} {} {}", it.name, it.application_version, it.count);
    listed.iter().map(describe).collect()
}

/// VER-7, VER-8: All clients have one name, as the replicas of one deployment do.
#[test]
fn a_client_without_a_version_is_the_oldest_while_it_has_a_session() -> Result<()> {
    let cluster = open(1, "2");
    let store = cluster.store(0)?;
    let current = client(&cluster, "worker", Access::all(), "2")?;
    let _held = current.lock("current").acquire().wait()?;
    let old = cluster.client("worker", Access::all()).wait()?;
    old.put("cached", "").ttl(TIMEOUT).wait()?;
    store.wait_for_version("2").timeout(TIMEOUT).wait()?;

    let sessions = [old.session(TIMEOUT).wait()?, old.session(TIMEOUT * 2).wait()?];
    let _guard = old.lock("old").acquire().session(&sessions[0]).wait()?;
    let idle = cluster.client("worker", Access::all()).wait()?;
    for handle in [&store, &current, &idle] {
        assert_closed(&cluster, handle, "0", r#"0.0.0: client "worker" has no version"#);
    }
    let tenant = cluster.client("tenant", Access::none()).wait()?;
    assert_closed(&cluster, &tenant, "2", "2.0.0: a client has no version");
    assert_eq!(listed_clients(&cluster), ["worker none 1", "worker 2.0.0 1"]);

    for session in sessions {
        session.close().wait()?;
    }
    store.wait_for_version("2").timeout(TIMEOUT).wait()?;
    assert_eq!(listed_clients(&cluster), ["worker 2.0.0 1"]);
    Ok(())
}

/// VER-8: A migration waits for the version while it holds its lock.
#[test]
fn the_sessions_of_the_caller_do_not_count() -> Result<()> {
    let cluster = open(1, "2");
    let [caller, other] = [(); 2].map(|()| cluster.connect(&[0], "tool", Access::all()));
    let guard = caller.lock("migration").acquire().wait()?;
    guard.store().wait_for_version("2").timeout(TIMEOUT).wait()?;
    let closed = r#"2.0.0: client "tool" has no version"#;
    assert_closed(&cluster, &other, "2", closed);

    let _session = other.session(TIMEOUT).wait()?;
    assert_closed(&cluster, &caller, "2", closed);
    assert_eq!(listed_clients(&cluster), ["tool none 2"]);
    Ok(())
}

/// VER-8
#[test]
fn a_lease_that_outlives_a_client_with_a_version_closes_no_gate() -> Result<()> {
    let cluster = open(1, "2");
    let batch = client(&cluster, "batch", Access::all(), "2")?;
    let lease = batch.grant(Duration::from_secs(3600)).wait()?.id;
    batch.put("result", "").lease(lease).wait()?;
    batch.disconnect().wait()?;
    assert_eq!(listed_clients(&cluster), [""; 0]);
    cluster.store(0)?.wait_for_version("2").timeout(TIMEOUT).wait()
}

/// VER-8: A lease of several days usually holds data, and outlives the client that has granted it.
#[test]
fn a_long_lease_counts_only_while_it_holds_a_lock() -> Result<()> {
    let cluster = open(1, "2");
    let store = cluster.store(0)?;
    let batch = cluster.client("batch", Access::all()).wait()?;
    let session = batch.session(Duration::from_secs(3601)).wait()?;
    batch.put("data", "").lease(session.lease()).wait()?;
    store.wait_for_version("2").timeout(TIMEOUT).wait()?;
    for number in 0..100 {
        batch.put(format!("data/{number}"), "").lease(session.lease()).wait()?;
    }
    for lock in [batch.lock("own"), batch.lock("etcd").etcd_layout()] {
        let guard = lock.acquire().session(&session).wait()?;
        assert_closed(&cluster, &store, "2", r#"2.0.0: client "batch" has no version"#);
        guard.release().wait()?;
        store.wait_for_version("2").timeout(TIMEOUT).wait()?;
    }
    Ok(())
}

/// VER-3
#[test]
fn a_client_states_its_version_again_after_its_lease_was_revoked() -> Result<()> {
    let cluster = open(1, "2");
    let store = cluster.store(0)?;
    let _worker = client(&cluster, "worker", Access::none(), "1")?;
    let leases = || store.leases().wait().unwrap().leases;
    store.revoke(leases()[0]).wait()?;
    cluster.wait_until("a new lease", || leases().len() == 1);
    assert_closed(&cluster, &store, "2", r#"2.0.0: client "worker" has 1.0.0"#);
    Ok(())
}

/// VER-3: The client drops its connector when its thread ends.
#[test]
fn the_version_does_not_keep_a_dropped_client_running() -> Result<()> {
    let cluster = open(1, "2");
    let server = cluster.at(0).client_server();
    let (sender, dropped) = mpsc::channel::<()>();
    let connector = LocalConnector::new(move || {
        let _sender = &sender;
        server.accept("worker", Access::none())
    });
    drop(connect(connector.application_version("1")).wait()?);
    assert_eq!(dropped.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
    assert_eq!(cluster.store(0)?.leases().wait()?.leases, []);
    Ok(())
}

/// VER-3: The client grants the leases by hand.
#[test]
fn many_versions_give_bounded_lists_and_a_long_lease_does_not_count() -> Result<()> {
    let cluster = open(1, "2");
    let store = cluster.store(0)?;
    let tenant = cluster.client("tenant", Access::none()).wait()?;
    let grant = |patch: usize, seconds| {
        let scope = [b"\xffquorate/version/", format!("1.0.{patch}").as_bytes()].concat();
        tenant.scoped(scope).grant(Duration::from_secs(seconds)).wait()
    };
    grant(0, 3601)?;
    store.wait_for_version("2").timeout(TIMEOUT).wait()?;

    (0..120).try_for_each(|patch| grant(patch, 3600).map(drop))?;
    let named = String::from_iter((0..8).map(|n| format!("client \"tenant\" has 1.0.{n}, ")));
    assert_closed(&cluster, &store, "2", &format!("2.0.0: {named}further clients are too old"));
    assert_eq!(admin(&cluster.at(0), Access::all()).summary()?.client_versions.len(), 100);
    Ok(())
}

/// VER-4
#[test]
fn in_format_1_only_a_member_can_open_the_gate() -> Result<()> {
    let configure = |config: Config| config.application_version("2").max_format(1);
    let cluster = LocalCluster::open_with(1, configure).wait()?;
    let store = cluster.store(0)?;
    let worker = client(&cluster, "worker", Access::all(), "1")?;
    store.wait_for_version("1").timeout(TIMEOUT).wait()?;
    assert_closed(&cluster, &store, "2", r#"2.0.0: client "worker" has 1.0.0"#);
    let cause = "1.0.0: a client cannot check it while the cluster has format 1";
    assert_closed(&cluster, &worker, "1", cause);

    cluster.stop(0).wait()?;
    cluster.start_with(0, cluster.config(0).max_format(u8::MAX)).wait()?;
    cluster.at(0).raise_format(FormatRange::SUPPORTED.newest()).wait()?;
    worker.wait_for_version("1").timeout(TIMEOUT).wait()
}

/// VER-4
#[test]
fn a_leader_that_waits_for_a_version_returns_when_it_must_stop() -> Result<()> {
    let cluster = open(1, "1");
    let (sender, led) = mpsc::channel();
    let lead = cluster.store(0)?.election("e").lead("me", async |leader| {
        leader.store().wait_for_version("1").await?;
        sender.send(()).unwrap();
        leader.store().wait_for_version("2").await
    });
    let lead = lead.grace(TIMEOUT).on_failure(OnFailure::End);
    let handle = lead.handle();
    let error = std::thread::scope(|scope| {
        scope.spawn(move || {
            led.recv_timeout(TIMEOUT).unwrap();
            handle.stop();
        });
        block_on(lead)
    });
    let error = error.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    assert!(error.to_string().contains("asked to stop"), "{error}");
    Ok(())
}

/// VER-1
#[test]
fn an_invalid_version_fails_before_any_wait() {
    let cluster = open(1, "1");
    let error = cluster.store_at(0).wait_for_version("newest").wait().unwrap_err();
    assert!(error.is_invalid() && error.to_string().contains("\"newest\""), "{error}");
    let error = client(&cluster, "worker", Access::all(), "1.x").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    assert!(error.to_string().starts_with("application_version is \"1.x\""), "{error}");
}

/// VER-7
#[test]
fn an_operator_sees_the_versions_of_members_and_clients() -> Result<()> {
    let cluster = open(1, "2.0+a1b2");
    let _clients = [("web", "1.10"), ("worker", "1.9"), ("worker", "1.9")]
        .map(|(name, version)| client(&cluster, name, Access::none(), version).unwrap());
    let node = cluster.at(0);
    let operator = admin(&node, Access::all());
    let local = node.monitor().overview().wait()?.node;
    for summary in [local, operator.summary()?, operator.overview()?.node] {
        assert_eq!(summary.members[0].application_version.as_deref(), Some("2.0.0+a1b2"));
        assert_eq!(summary.store.members[0].version, env!("CARGO_PKG_VERSION"));
        let clients = summary.client_versions.iter();
        let clients =
            clients.map(|client| (&*client.name, &*client.application_version, client.count));
        assert_eq!(Vec::from_iter(clients), [("worker", "1.9.0", 2), ("web", "1.10.0", 1)]);
    }
    let tenant = admin(&node, Access::none().read(KeyRange::prefix("own/")));
    assert_eq!(tenant.summary()?.client_versions, []);

    cluster.stop(0).wait()?;
    let stored = InspectOptions::new().open(cluster.dir(0))?.status()?.state.unwrap();
    assert_eq!(stored.members[0].application_version.as_deref(), Some("2.0.0+a1b2"));
    Ok(())
}

/// VER-2
#[test]
fn a_closed_gate_logs_what_it_waits_for() {
    log_events::record();
    let cluster = open(1, "1.0.0");
    let store = cluster.store_at(0);
    assert_closed(&cluster, &store, "7.1.9", r#"7.1.9: member "m0" has 1.0.0"#);
    let events = log_events::events_with(tracing::Level::INFO, "7.1.9");
    assert!(events.iter().any(|event| event.contains("has 1.0.0")), "{events:?}");
}
