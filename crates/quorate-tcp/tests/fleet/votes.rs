//! The votes move in time on slow disks, and when zones fail one after the other.
//!
//! These tests use the default timers, so they are long, and are ignored.

use std::fs;
use std::time::{Duration, Instant};

use quorate_tcp::internals::ProcessSignal;

use super::slow_disk::{SLOW_DISK_MARKER, build_library};
use super::workload::{FleetWorkload, MEMBERS, WorkloadOptions};

fn options() -> WorkloadOptions {
    WorkloadOptions { write_interval: super::WRITE_INTERVAL, ..WorkloadOptions::for_replica(&[]) }
}

/// MEM-45.
#[test]
#[ignore = "it is long"]
fn all_voters_close_together_on_slow_disks() {
    let dir = tempfile::tempdir().unwrap();
    let preload = Some(build_library(dir.path()));
    let mut cluster = FleetWorkload::new(WorkloadOptions { preload, ..options() });
    cluster.bootstrap_with(MEMBERS);
    cluster.wait_for_health();
    let voters = cluster.running();
    for address in cluster.free_addresses().into_iter().take(MEMBERS) {
        cluster.add(address);
    }
    cluster.wait_for_health();

    for member in cluster.running() {
        fs::write(cluster.data_dir(member).with_file_name(SLOW_DISK_MARKER), "").unwrap();
    }
    cluster.run_until_acknowledged(100);
    let began = Instant::now();
    // This fails if a call of `close` does.
    cluster.stop(&voters);
    let took = began.elapsed();
    println!("the voters have closed on slow disks after {took:.1?}");
    assert!(took > Duration::from_secs(1), "the disks are not slow");
    cluster.wait_for_health();
    cluster.check_everything_at(MEMBERS);
}

/// MEM-47.
#[test]
#[ignore = "it is long"]
fn four_replicas_survive_zones_that_fail_in_turn() {
    let mut cluster = FleetWorkload::new(options());
    for (zone, address) in [0, 1, 2, 1].into_iter().zip(cluster.free_addresses()) {
        let member = cluster.prepare(address);
        cluster.machines[member].settings.push(format!("zone={zone}"));
    }
    cluster.restart(&[0, 1, 2]);
    cluster.run_command(0, "bootstrap");
    cluster.wait_for_health();
    cluster.restart(&[3]);
    cluster.wait_for_health();

    cluster.signal(0, ProcessSignal::Suspend);
    cluster.run_for(Duration::from_secs(5));
    cluster.signal(0, ProcessSignal::Resume);
    assert!(
        cluster
            .list_members(2)
            .iter()
            .any(|member| { member.name == cluster.machines[0].name && !member.is_voter() })
    );
    cluster.run_for(Duration::from_secs(15));
    cluster.kill(&[1, 3]);
    cluster.run_until_all_write();
    cluster.check_everything_at(0);
}
