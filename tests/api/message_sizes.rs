//! A member whose limit on the sizes of envelopes changes. `quorate-sim` tests more combinations.

use quorate::LocalCluster;

use super::cluster::{ClusterChecks, open};

fn lead(cluster: &LocalCluster, member: usize) {
    let leader = cluster.leader();
    cluster.at(leader).transfer_leader(cluster.id(member)).wait().unwrap();
}

/// Until the other members know the lower limit, they may send envelopes that are too large for the
/// reopened member.
#[test]
fn a_member_reopens_with_a_lower_limit() {
    let cluster = open(3);
    lead(&cluster, 0);
    cluster.store_at(0).put("large", vec![7; 900 << 10]).wait().unwrap();
    cluster.stop(1).wait().unwrap();
    cluster.start_with(1, cluster.config(1).max_message_bytes(64 << 10)).wait().unwrap();
    cluster.stop(2).wait().unwrap();
    cluster.store_at(0).put("large", vec![8; 900 << 10]).wait().unwrap();
    cluster.store_at(1).put("large", vec![9; 900 << 10]).wait().unwrap();
    cluster.start(2).wait().unwrap();
    cluster.assert_equal_hashes();
}
