//! Changes the members of a cluster through the prompt of `examples/tcp_cluster.rs`.

use crate::workload::{FleetWorkload, MEMBERS, WorkloadOptions};

#[test]
fn the_prompt_changes_the_members() {
    let settings = &[
        "data_dir=data",
        "bootstrap_if_all_empty=false",
        "heartbeat_interval=30ms",
        "election_timeout=250ms",
        "promotion_delay=100ms",
    ];
    let mut cluster = FleetWorkload::new(WorkloadOptions {
        example: "tcp_cluster",
        seeds: |addresses| format!("{addresses:?}"),
        ..WorkloadOptions::for_replica(settings)
    });
    cluster.bootstrap_with(MEMBERS + 1);
    cluster.wait_for_voters();

    cluster.kill(&[3]);
    cluster.run_command(2, "remove store-3");
    assert_eq!(cluster.list_members(2).len(), MEMBERS);
    cluster.wait_for_voters();
    cluster.retry(|cluster| match cluster.find_leader() {
        1 => Ok(()),
        leader => Err(format!("a transfer: {:?}", cluster.try_command(leader, "transfer store-1"))),
    });

    // The leader loses its disk, and returns at a host name.
    let address = cluster.free_addresses()[1].replace("127.0.0.1", "localhost");
    cluster.kill(&[1]);
    cluster.delete_disk(1);
    cluster.machines[1].address = address;
    cluster.restart(&[1]);
    cluster.wait_for_voters();

    cluster.run_until_acknowledged(100);
    cluster.finish_writes();
    cluster.check_everything_at(1);
    cluster.check_hashes();
}
