//! A lease with real members, threads and clocks.

use std::time::{Duration, Instant};

use quorate::{ErrorKind, EventKind};

use super::cluster::{ClusterChecks, ELECTION_TIMEOUT};
use super::via::{Via, test_both};

test_both! {
    a_lease_ends_by_itself_and_not_early,
}

/// `LSE-4`, `LSE-8`, `LSE-11`: a lease that was granted by a follower expires, but not too early.
fn a_lease_ends_by_itself_and_not_early(via: Via) {
    let (cluster, stores) = via.open(3);
    let leader = cluster.leader();
    let granting = stores[(leader + 1) % 3].clone();
    let watching = stores[(leader + 2) % 3].clone();
    // A client needs an additional log entry before its first write.
    watching.delete("none").wait().unwrap();
    let (begun, lease, put) = loop {
        let begun = Instant::now();
        // This TTL is below the minimum, to which the members raise it.
        let lease = granting.grant(Duration::from_millis(1)).wait().unwrap();
        assert_eq!(lease.ttl, ELECTION_TIMEOUT * 3 / 2);
        match watching.put("k", "here").lease(lease.id).wait() {
            // A busy machine can delay the put beyond the TTL.
            Err(error) if error.kind() == ErrorKind::LeaseNotFound => {
                assert!(begun.elapsed() >= lease.ttl);
            }
            put => break (begun, lease, put.unwrap().header.revision),
        }
    };
    let mut watcher = watching.watch("k").from_revision(put.next()).start().unwrap();
    let keys = watching.time_to_live(lease.id).keys().wait().unwrap().keys;
    assert!(keys == ["k"] || begun.elapsed() >= lease.ttl, "{keys:?}");
    let batch = watcher.next().wait().unwrap().unwrap();
    assert_eq!(batch.events()[0].kind(), EventKind::Delete);
    assert!(begun.elapsed() >= lease.ttl, "{:?}", begun.elapsed());
    assert_eq!(granting.keep_alive(lease.id).wait().unwrap_err().kind(), ErrorKind::LeaseNotFound);
    assert_eq!(granting.time_to_live(lease.id).wait().unwrap().granted, None);
    cluster.assert_equal_hashes();
}
