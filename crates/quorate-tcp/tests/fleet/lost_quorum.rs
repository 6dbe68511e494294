//! Loses the quorum of a cluster of processes, and follows the remedy that the replicas name.

use crate::workload::{FleetWorkload, MEMBERS, WorkloadOptions};

const REMEDY: &str = "bootstrap a new cluster from the backup";

/// `BST-25`
#[test]
fn two_wiped_replicas_accept_no_write_until_an_operator_bootstraps_from_the_third() {
    let settings = &["heartbeat_interval=20ms", "election_timeout=200ms", "request_timeout=1000ms"];
    let options = WorkloadOptions::for_replica(settings);
    let mut cluster = FleetWorkload::new(options);
    cluster.bootstrap_with(MEMBERS);
    cluster.wait_for_health();
    cluster.run_until_acknowledged(200);
    cluster.finish_writes();
    // The third replica has applied all writes when it stops, so its backup must contain them.
    cluster.check_everything_at(2);
    cluster.stop(&[2]);

    cluster.kill(&[0, 1]);
    cluster.delete_disk(0);
    cluster.delete_disk(1);
    cluster.restart(&[0, 1]);
    assert_all_refuse_writes(&mut cluster);

    cluster.restart(&[2]);
    for member in cluster.running() {
        cluster.retry(|cluster| {
            let texts = [cluster.run_command(member, "status"), cluster.log(member)];
            let has_remedy = texts.iter().all(|text| text.contains(REMEDY));
            if has_remedy { Ok(()) } else { Err(format!("the remedy in {texts:#?}")) }
        });
    }
    assert_all_refuse_writes(&mut cluster);
    let log = cluster.log(2);
    assert!(log.contains("have lost their data"), "{log}");
    let error = cluster.try_command(0, "bootstrap").unwrap_err();
    assert!(error.contains("\"store-2\" at"), "{error}");

    // The path is relative to the working directories of the replicas.
    cluster.run_command(2, "backup ../backup");
    cluster.kill(&[0, 1, 2]);
    for member in 0..MEMBERS {
        cluster.delete_disk(member);
    }
    cluster.restart(&[0, 1, 2]);
    cluster.try_command(0, "bootstrap ../backup").unwrap();
    cluster.is_writing = true;
    cluster.wait_for_health();
    cluster.finish_writes();
    for member in cluster.running() {
        cluster.check_everything_at(member);
        assert_eq!(cluster.run_command(member, "get refused"), "none");
    }
    cluster.check_hashes();
    cluster.check_leaders();
}

fn assert_all_refuse_writes(cluster: &mut FleetWorkload) {
    let commands = cluster
        .running()
        .into_iter()
        .flat_map(|member| [(member, "put refused x"), (member, "ready")]);
    let results = cluster.try_commands(&commands.collect::<Vec<_>>());
    assert!(results.iter().all(Result::is_err), "{results:#?}");
}
