//! The procedures of the guides to operations, recovery and backups, and their tests.
//!
//! `docs/guides/operations.md` quotes `try_stop`. `tests/tidy/quotes.rs` compares the copies.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use quorate::members::Members;
use quorate::{Backup, Config, ErrorKind, LocalCluster, Node, Outage, Transport};

use super::cluster::{ClusterChecks, SOON, TIMEOUT, hasty, quick, succeed, value, wait_for_list};
use super::faults::FaultyDisk;
use super::replicas::{
    add_voter, address, bare_config, bootstrap, bootstrap_with, name, unbootstrapped, wait_for_halt,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn start(config: Config, transport: impl Transport) -> Result<Node> {
    let node = Node::open(config, transport).wait()?;
    // If the transport receives through a server of yours, start that server here.
    node.wait_ready(TIMEOUT).wait()?;
    Ok(node)
}

fn try_stop(node: &Node) -> Result<bool> {
    let may_stop = node.members().may_stop(node.id()).wait()?;
    if may_stop {
        node.begin_stop();
        // Finish your requests here. Stop the server of the transport only after the close.
        node.close(TIMEOUT).wait()?;
    }
    Ok(may_stop)
}

fn shrink(node: &Node, voters: usize) -> Result<()> {
    node.members().set_voters(voters).wait()?;
    Ok(node.leave(TIMEOUT).wait()?)
}

fn remove(members: &Members, name: &str) -> Result<()> {
    if let Some(member) = members.list().wait()?.named(name) {
        members.remove(member.id).wait()?;
    }
    Ok(())
}

fn make_room(node: &Node, reserve: &Path) -> Result<()> {
    if node.status().disk.is_full {
        fs::remove_file(reserve)?;
        node.wait_ready(TIMEOUT).wait()?;
    }
    Ok(())
}

fn back_up(node: &Node, file: &Path) -> Result<Backup> {
    node.wait_ready(TIMEOUT).wait()?; // the backup then contains all acknowledged writes
    node.backup(file).wait()?;
    Ok(Backup::read(file).wait()?)
}

fn restore(node: &Node, file: &Path) -> Result<()> {
    node.bootstrap_from(file).wait()?;
    Ok(node.wait_ready(TIMEOUT).wait()?)
}

fn rescue(survivors: &[&Node], file: &Path) -> Result<Backup> {
    let newest = survivors.iter().max_by_key(|node| node.status().raft.applied);
    Ok(newest.ok_or("no member is left")?.backup(file).wait()?)
}

/// Runs a step up to three times, because a busy machine can make the leader refuse a change.
#[track_caller]
fn repeat<T>(step: impl Fn() -> Result<T>) -> T {
    step().or_else(|_| step()).or_else(|_| step()).unwrap()
}

fn join(cluster: &LocalCluster, member: usize, address: &str) {
    let config = cluster.config(member).address(address);
    cluster.insert(member, start(config, cluster.network().endpoint()).unwrap()).unwrap();
}

/// Starts a new cluster from a file.
fn restored(file: &Path) -> LocalCluster {
    let cluster = unbootstrapped(2);
    for (member, name) in ["x", "y"].into_iter().enumerate() {
        let config = quick(Config::new(name, cluster.dir(member))).seeds(["x", "y"]).voters(2);
        cluster.start_with(member, config).wait().unwrap();
    }
    restore(&cluster.at(0), file).unwrap();
    cluster
}

/// `MEM-30`
#[test]
fn a_new_version_is_rolled_out() {
    let cluster = bootstrap_with(3, hasty);
    for (member, next) in (0..3).zip([1, 2, 0]) {
        cluster.wait_until("the member may stop", || try_stop(&cluster.at(member)).unwrap());
        cluster.crash(member).wait().unwrap();
        assert!(!try_stop(&cluster.at(next)).unwrap(), "two members have stopped");
        cluster.store_at(next).put(name(member), "v").wait().unwrap();
        let node =
            start(hasty(bare_config(&cluster, member)), cluster.network().endpoint()).unwrap();
        assert!(node.store().get(name(member)).serializable().wait().unwrap().kv.is_some());
        cluster.insert(member, node).unwrap();
    }
    cluster.assert_equal_hashes();
}

/// `MEM-31`, `MEM-38`: the cluster outlives all of its machines.
#[test]
fn every_machine_is_replaced() {
    let cluster = bootstrap_with(3, hasty);
    let first = cluster.store_at(0).put("k", "old").wait().unwrap().header.revision;
    cluster.store_at(0).put("k", "new").wait().unwrap();
    for (member, address) in [(0, "m0:1"), (1, "m1:2"), (2, "m2:2")] {
        let old = cluster.id(member);
        cluster.wipe(member).wait().unwrap();
        join(&cluster, member, address);
        let list = cluster.at(member).members().list().wait().unwrap();
        assert_eq!((list.get(old), list.members.len()), (None, 3));
    }
    let old = cluster.store_at(2).get("k").at(first).wait().unwrap();
    assert_eq!(old.kv.unwrap().value(), b"old");
    cluster.assert_equal_hashes();
}

/// `MEM-31`
#[test]
fn the_only_member_is_replaced_while_it_runs() {
    let cluster = bootstrap(1);
    cluster.store_at(0).put("k", "v").wait().unwrap();
    succeed(|| cluster.at(0).members().replace(cluster.id(0), "m0", "m0:2"));
    let config =
        quick(Config::new("m0", cluster.path("new"))).address("m0:2").seeds(["m0:1"]).voters(1);
    let new = start(config, cluster.network().endpoint()).unwrap();
    assert!(wait_for_halt(&cluster.at(0)).is_removed());
    cluster.crash(0).wait().unwrap();
    new.store().put("l", "v").wait().unwrap();
    assert_eq!(value(&new.store(), "k").unwrap(), b"v");
}

/// `MEM-11`: each write that a caller makes meanwhile succeeds, and is applied once.
#[test]
fn a_cluster_grows_and_shrinks_under_load() {
    /// Ends the writer even if the test panics.
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let cluster = bootstrap(1);
    let store = cluster.store_at(0);
    let members = cluster.at(0).members();
    let is_done = AtomicBool::default();
    let writes = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let running = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
            running.map(|_: u64| store.put("k", "v").wait().unwrap()).fold(0, |count, _| count + 1)
        });
        let stop = StopOnDrop(&is_done);
        members.set_voters(5).wait().unwrap();
        for member in [1, 2, 3, 4] {
            join(&cluster, member, &address(member));
        }
        cluster.settle(5);
        for (member, voters) in [(1, 4), (2, 3)] {
            shrink(&cluster.at(member), voters).unwrap();
            cluster.wipe(member).wait().unwrap();
        }
        for member in [3, 4] {
            repeat(|| remove(&members, &name(member)));
            assert!(wait_for_halt(&cluster.at(member)).is_removed());
            cluster.wipe(member).wait().unwrap();
        }
        drop(stop);
        writer.join().unwrap()
    });
    assert_eq!(cluster.settle(1).target_voters, 3);
    assert_eq!(store.get("k").wait().unwrap().kv.unwrap().version(), writes);
}

#[test]
fn every_member_is_moved() {
    let cluster = bootstrap(3);
    for member in 0..3 {
        let id = cluster.id(member);
        let new = format!("m{member}:2");
        cluster.wait_until("the member may stop", || try_stop(&cluster.at(member)).unwrap());
        cluster.crash(member).wait().unwrap();
        join(&cluster, member, &new);
        wait_for_list(&cluster.at(0), |list| list.get(id).unwrap().address == new);
    }
    cluster.store_at(0).put("k", "v").wait().unwrap();
    cluster.assert_equal_hashes();
}

#[test]
fn a_full_disk_gets_room() {
    let cluster = bootstrap(3);
    let [leader, _, member] = cluster.roles();
    let (disk, faults) = FaultyDisk::new();
    cluster.crash(member).wait().unwrap();
    cluster
        .start_with(member, bare_config(&cluster, member).vfs(disk).segment_bytes(64 << 10))
        .wait()
        .unwrap();
    let node = cluster.at(member);
    let reserve = cluster.path("reserve");
    fs::write(&reserve, "").unwrap();
    make_room(&node, &reserve).unwrap();
    assert!(reserve.exists());

    faults.fill_while_exists(&reserve);
    let put = |key| cluster.store_at(leader).put(key, vec![1; 32 << 10]).wait().unwrap();
    cluster.wait_until("the disk is full", || {
        put("k");
        node.status().disk.is_full
    });
    put("last");
    make_room(&node, &reserve).unwrap();
    assert!(node.store().get("last").serializable().wait().unwrap().kv.is_some());
}

/// `SNP-8`, `SNP-13`
#[test]
fn a_backup_is_restored() {
    let old = bootstrap(1);
    add_voter(&old);
    old.store_at(0).put("k", "v").wait().unwrap();
    assert_eq!(back_up(&old.at(1), &old.path("backup")).unwrap().keys, 1);
    for member in 0..2 {
        old.crash(member).wait().unwrap();
    }

    let new = restored(&old.path("backup"));
    assert_eq!(value(&new.store_at(1), "k").unwrap(), b"v");
    let list = new.settle(2);
    assert!(list.named("x").is_some() && list.named("y").is_some(), "{list:?}");
}

/// `BST-8`
#[test]
fn the_data_is_rescued_after_the_loss_of_the_quorum() {
    let old = bootstrap(4);
    let leader = old.leader();
    let mut others = (0..4).filter(|member| *member != leader);
    let lagging = others.next().unwrap();
    old.network().set_outage(&address(lagging), Outage::Incoming);
    old.store_at(leader).put("k", "v").wait().unwrap();
    let lost: Vec<_> = others.collect();
    let id = old.id(lost[0]);
    for member in lost {
        old.wipe(member).wait().unwrap();
    }
    // No change of the members helps now.
    assert_eq!(
        old.at(leader).members().remove(id).timeout(SOON).wait().unwrap_err().kind(),
        ErrorKind::Timeout
    );

    let file = old.path("rescued");
    assert_eq!(rescue(&[&old.at(leader), &old.at(lagging)], &file).unwrap().keys, 1);
    for member in [leader, lagging] {
        old.crash(member).wait().unwrap();
    }
    let new = restored(&file);
    assert_eq!(value(&new.store_at(0), "k").unwrap(), b"v");
    new.store_at(0).put("k", "w").wait().unwrap();
}
