//! Work that releases its own lock is not repeated.

use std::time::Duration;

use super::Scenario;
use super::roles::{HOSTS, Host, builder};
use quorate::role::OnFailure;
use quorate::{Error, ErrorKind, LeaseId, Result, Store};

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(80);

/// What has asked the work to stop before its release.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Request {
    /// The warning before an expiry, which a late renewal then prevents.
    Warning,
    SeenWarning,
    Resignation,
}

fn commits(scenario: &Scenario, store: &Store) -> u64 {
    scenario.wait(store.get("result")).unwrap().kv.map_or(0, |kv| kv.version())
}

/// REC-44: The work releases the lock in its grace period, and cleans up beyond that period.
#[test]
fn work_that_was_asked_to_stop_is_not_repeated_after_its_release() {
    for request in [Request::Warning, Request::SeenWarning, Request::Resignation] {
        for host in HOSTS {
            let scenario = Scenario::of(builder(7));
            let store = host.store(&scenario);
            let cluster = scenario.cluster.clone();
            let writer = store.clone();
            let hold = store.lock("l").hold(async move |guard| {
                cluster.clock().sleep(TTL + SECOND * 3).await;
                if request != Request::Warning {
                    guard.is_stopping();
                }
                guard.release().then(writer.put("result", "")).await?;
                cluster.clock().sleep(SECOND * 3).await;
                Ok::<_, Error>("done")
            });
            let handle = hold.handle();
            let result = scenario.start(hold.ttl(TTL));
            scenario.run(SECOND);
            if request == Request::Resignation {
                scenario.run(TTL - SECOND);
                handle.resign();
            } else {
                host.cut_off(&scenario);
                scenario.run(TTL - TTL / 8);
                scenario.cluster.heal();
            }
            scenario.run(TTL * 2);

            let case = format!("{request:?} on {host:?}");
            assert_eq!((handle.status().gains, commits(&scenario, &store)), (1, 1), "{case}");
            assert!(matches!(*result.lock(), Some(Ok(Some("done")))), "{case}");
        }
    }
}

/// REC-60: The grace period of the resignation has long passed.
#[test]
fn a_stop_gives_work_that_has_released_its_lock_a_grace_period() {
    let scenario = Scenario::of(builder(7));
    let hold = Host::Follower.store(&scenario).lock("l").hold(async |guard| {
        guard.stopping().await;
        guard.release().await?;
        std::future::pending::<Result<()>>().await
    });
    let handle = hold.handle();
    let result = scenario.start(hold);
    handle.resign();
    scenario.run(TTL);
    handle.stop();
    scenario.run(SECOND * 4);
    assert!(result.lock().is_none());
    scenario.run(SECOND * 2);
    assert!(matches!(*result.lock(), Some(Ok(None))));
    assert_eq!(handle.status().gains, 1);
}

/// REC-91
#[test]
fn failed_work_is_retried_only_if_its_release_has_committed_nothing() {
    for host in HOSTS {
        for is_rejected in [false, true] {
            let scenario = Scenario::of(builder(7));
            let store = host.store(&scenario);
            let writer = store.clone();
            let hold = store.lock("l").hold(async move |guard| {
                let put = writer.put("result", "");
                let put = if is_rejected { put.lease(LeaseId::new(404)) } else { put };
                guard.release().then(put).await?;
                Err::<(), _>(Error::new(ErrorKind::Conflict, "the cleanup fails"))
            });
            let handle = hold.handle();
            let result = scenario.start(hold.on_failure(OnFailure::Retry));
            scenario.run(SECOND * 5);

            if is_rejected {
                assert!(handle.status().gains > 2 && result.lock().is_none(), "{host:?}");
            } else {
                assert_eq!((handle.status().gains, commits(&scenario, &store)), (1, 1), "{host:?}");
                assert!(matches!(*result.lock(), Some(Ok(None))), "{host:?}");
            }
        }
    }
}

/// REC-44: A resignation commits nothing, and a candidate that left for it would be a surprise.
#[test]
fn a_leader_that_resigns_after_a_request_or_an_error_campaigns_again() {
    for has_failed in [false, true] {
        let scenario = Scenario::of(builder(7));
        let lead = Host::Follower.store(&scenario).election("e").lead("", async move |leader| {
            leader.stopping().await;
            leader.resign().await?;
            if has_failed { Err(Error::new(ErrorKind::Conflict, "the work fails")) } else { Ok(()) }
        });
        let handle = lead.handle();
        scenario.start(lead);
        handle.resign();
        scenario.run(SECOND);
        assert_eq!((handle.status().gains, handle.status().is_held), (2, true));
    }
}

/// REC-14
#[test]
fn the_error_of_a_fenced_handle_names_the_first_cause() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let session = scenario.wait(store.session(TTL)).unwrap();
        let acquire = |name| scenario.wait(store.lock(name).acquire().session(&session)).unwrap();
        let guards = ["released", "deleted", "kept"].map(acquire);
        let handles = guards.each_ref().map(|guard| guard.store().clone());
        let [released, deleted, _kept] = guards;
        scenario.wait(released.release()).unwrap();
        scenario.wait(store.delete(deleted.key().clone())).unwrap();
        scenario.wait(deleted.lost());
        scenario.wait(session.close()).unwrap();

        let causes = ["this process has given it up", "is gone", "its session has ended"];
        for (handle, cause) in handles.into_iter().zip(causes) {
            let error = scenario.wait(handle.put("k", "")).unwrap_err().to_string();
            assert!(error.contains(cause), "{host:?}: {error}");
        }
    }
}
