//! Copies of disks start on other hosts, as after the restore of a virtual machine.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_tcp::internals::ProcessSignal;

use super::events::FleetRound;
use super::workload::FleetWorkload;

/// How long the test lets the refused copies retry, and then how long it counts their connections.
const REFUSAL_TIME: Duration = Duration::from_secs(5);

/// A host hangs, and its copy takes over. The host continues, and later the copy goes.
pub(crate) fn supersede_host(round: &mut FleetRound) {
    let ([host], hits) = round.begin_with_victims();
    let copy = suspend_and_copy(round, host);
    round.cluster.machines[host].is_stray = true;
    round.cluster.restart(&[copy]);
    round.finish("a copy replaces a hanging host", hits);

    round.cluster.signal(host, ProcessSignal::Resume);
    wait_for_refusal(&mut round.cluster, host);
    round.begin();
    round.cluster.kill(&[copy]);
    let machine = &mut round.cluster.machines[host];
    machine.is_stray = false;
    machine.needs_new_id = true;
    round.finish("the host returns, the copy goes", "-");
    round.replace_healed(host);
}

/// Copies of all disks start while the members run.
pub(crate) fn start_copies(round: &mut FleetRound) {
    let mut copies = Vec::new();
    for member in round.cluster.running() {
        copies.push(suspend_and_copy(round, member));
        round.cluster.signal(member, ProcessSignal::Resume);
    }
    round.cluster.run_for(Duration::from_secs(1));
    round.begin();
    for &copy in &copies {
        let [address] = round.choose_free_addresses();
        let machine = &mut round.cluster.machines[copy];
        machine.address = address;
        machine.is_stray = true;
        round.cluster.restart(&[copy]);
    }
    for &copy in &copies {
        wait_for_refusal(&mut round.cluster, copy);
    }
    round.finish("copies of all disks start", "-");
    round.cluster.run_for(REFUSAL_TIME);
    let before = accepted_connections();
    round.cluster.run_for(REFUSAL_TIME);
    if let Some((before, after)) = before.zip(accepted_connections()) {
        let rate = (after - before) / REFUSAL_TIME.as_secs();
        println!("  they are refused; this machine accepts {rate} connections a second");
    }
    round.cluster.kill(&copies);
}

/// Suspends a replica, and returns a stopped machine with a copy of its disk.
fn suspend_and_copy(round: &mut FleetRound, member: usize) -> usize {
    let [address] = round.choose_free_addresses();
    let cluster = &mut round.cluster;
    cluster.signal(member, ProcessSignal::Suspend);
    // The signal takes effect when a running write has ended.
    cluster.run_for(Duration::from_millis(50));
    let copy = cluster.prepare(address);
    copy_dir(&cluster.data_dir(member), &cluster.data_dir(copy)).expect("cannot copy a disk");
    let [original, new] = cluster.machines.get_disjoint_mut([member, copy]).unwrap();
    new.member_name = original.name.clone();
    new.id = original.id.clone();
    new.needs_new_id = false;
    copy
}

fn wait_for_refusal(cluster: &mut FleetWorkload, member: usize) {
    cluster.retry(|cluster| match cluster.run_command(member, "obstacle") {
        obstacle if obstacle.contains("still responds") => Ok(()),
        obstacle => Err(format!("a refusal, instead of {obstacle:?}")),
    });
}

fn copy_dir(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy_dir(&from, &to)?;
        } else {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Returns the number of TCP connections that Linux has accepted since its start.
fn accepted_connections() -> Option<u64> {
    let text = fs::read_to_string("/proc/net/snmp").ok()?;
    let mut lines =
        text.lines().filter(|line| line.starts_with("Tcp:")).map(|line| line.split(' '));
    let names = lines.next()?;
    let values = lines.next()?;
    let (_, count) = names.zip(values).find(|(name, _)| *name == "PassiveOpens")?;
    count.parse().ok()
}
