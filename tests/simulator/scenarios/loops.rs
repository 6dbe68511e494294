//! Stopping and cleaning up when a member is overloaded or a client is cut off.

use std::future::pending;
use std::time::Duration;

use super::Scenario;
use super::dropped_calls::poll_once;
use quorate::{Access, Result};
use quorate_sim::{Builder, Seed};

const SECOND: Duration = Duration::from_secs(1);

/// REC-93
#[test]
fn a_loop_pauses_stops_and_releases_while_its_member_refuses_requests() {
    let builder = Builder::new(Seed::new(7)).config(|config| config.max_pending_requests(16));
    let scenario = Scenario::of(builder);
    let store = scenario.store(&scenario.others[0]);
    let hold = || store.lock("l").hold(async |_| pending::<Result<()>>().await).ttl(SECOND * 600);
    let first = hold().grace(SECOND);
    let first_handle = first.handle();
    let first = scenario.start(first);

    scenario.cluster.isolate(&scenario.others[0]).unwrap();
    let mut reads = Vec::from_iter((0..16).map(|_| store.get("k").timeout(SECOND * 60)));
    assert!(reads.iter_mut().all(|read| poll_once(read).is_pending()));
    // This request takes the reserve, which the release could use otherwise.
    let mut renewal = store.keep_alive(quorate::LeaseId::new(7)).timeout(SECOND * 60);
    assert!(poll_once(&mut renewal).is_pending());
    let second = hold();
    let second_handle = second.handle();
    let second = scenario.start(second);
    first_handle.stop();
    scenario.run(SECOND / 2);
    assert!(first_handle.status().is_held, "the grace period has not passed");
    assert!(second.lock().is_none());

    // The outage lasts longer than the first attempt of the revocation.
    scenario.run(SECOND * 30);
    first.lock().take().unwrap().unwrap();
    scenario.cluster.heal();
    scenario.run(SECOND * 10);
    assert!(second_handle.status().is_held);
}

/// REC-73
#[test]
fn a_client_does_not_repeat_a_cleanup_that_the_cluster_has_rejected() {
    let scenario = Scenario::new();
    let client = scenario.wait(scenario.cluster.connect("worker", Access::all())).unwrap();
    let queue = client.queue("q");
    let session = scenario.wait(client.session(Duration::ZERO)).unwrap();
    scenario.wait(queue.enqueue("")).unwrap();
    let job = scenario.wait(queue.claim().session(&session)).unwrap();

    scenario.cluster.pause_client("worker", SECOND * 17).unwrap();
    drop(job);
    scenario.run(SECOND * 30);
    scenario.wait(client.disconnect()).unwrap();
}
