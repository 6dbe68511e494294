//! Scenarios in which a call blocks, and the simulation cannot continue.

use std::time::Duration;

use quorate::{Access, ErrorKind, Store};
use quorate_sim::{Cluster, Seed};

const TIMEOUT: Duration = Duration::from_secs(5);

fn cluster_with_client() -> (Cluster, Store) {
    let cluster = Cluster::new(Seed::new(7)).unwrap();
    cluster.wait_for_leader().unwrap();
    let client = cluster.connect("client", Access::all()).wait().unwrap();
    (cluster, client)
}

#[test]
fn a_blocking_call_ends_with_the_failure_of_the_simulation() {
    let (cluster, client) = cluster_with_client();
    let checker = cluster.clone();
    cluster.spawn(async move { checker.fail("a violation") });
    for store in [cluster.store("a").unwrap(), client] {
        let watch = || store.watch("key").start().unwrap();
        let mut iterated = watch();
        let mut timed = watch();
        for error in [
            store.put("key", "").wait().unwrap_err(),
            store.get("key").wait().unwrap_err(),
            store.put("key", "").timeout(TIMEOUT).wait().unwrap_err(),
            store.session(TIMEOUT).wait().unwrap_err(),
            store.lock("lock").acquire().timeout(TIMEOUT).wait().unwrap_err(),
            store.schedules().run([]).wait().unwrap_err(),
            iterated.next().wait().unwrap().unwrap_err().into(),
            iterated.try_next().unwrap_err().into(),
            timed.next_timeout(TIMEOUT).unwrap_err().into(),
            timed.try_next().unwrap_err().into(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Halted, "{error}");
            assert!(error.to_string().contains("a violation"), "{error}");
        }
    }
}

#[test]
fn a_task_that_blocks_on_a_client_fails_the_simulation() {
    let (cluster, client) = cluster_with_client();
    cluster.spawn(async move { drop(client.put("key", "").wait()) });
    let failure = cluster.run_for(TIMEOUT).unwrap_err();
    assert!(failure.message.contains("cannot block"), "{failure}");
}

#[test]
fn a_blocking_call_of_a_client_fails_after_its_cluster_was_dropped() {
    let (cluster, client) = cluster_with_client();
    drop(cluster);
    assert_eq!(client.put("key", "").wait().unwrap_err().kind(), ErrorKind::Closed);
}
