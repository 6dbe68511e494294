//! The recipes of `docs/operations.md`, and tests that run them.
//!
//! The page quotes the functions up to the first test. `tests/tidy/quotes.rs` compares the copies.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use quorate::members::Members;
use quorate::{Backup, Config, Node, Transport};

use super::cluster::{TIMEOUT, value};
use super::faults::FaultyDisk;
use super::routed::{Name, RoutedCluster, SOON, address, succeed, wait_for_halt, wait_for_list};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn start(config: Config, transport: impl Transport) -> Result<Node> {
    let node = Node::open(config, transport).wait()?;
    node.wait_ready(TIMEOUT).wait()?;
    Ok(node)
}

fn try_stop(node: &Node) -> Result<bool> {
    let may_stop = node.members().may_stop(node.id()).wait()?;
    if may_stop {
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
    if node.status().disk_full {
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
    node.found_from(file).wait()?;
    Ok(node.wait_ready(TIMEOUT).wait()?)
}

fn rescue(survivors: &[&Node], file: &Path) -> Result<Backup> {
    let newest = survivors.iter().max_by_key(|node| node.status().applied);
    Ok(newest.ok_or("no member is left")?.backup(file).wait()?)
}

/// Runs a step up to three times, because a busy machine can make the leader refuse a change.
#[track_caller]
fn repeat<T>(step: impl Fn() -> Result<T>) -> T {
    step().or_else(|_| step()).or_else(|_| step()).unwrap()
}

fn join(cluster: &mut RoutedCluster, name: Name, address: &str) {
    let config = cluster.replica_config(name).address(address);
    cluster.insert(name, start(config, cluster.network.endpoint(address)).unwrap());
}

/// Starts a new cluster from a file.
fn restored(file: &Path) -> RoutedCluster {
    let mut cluster = RoutedCluster::new(&["x", "y"]);
    ["x", "y"].into_iter().for_each(|name| cluster.start_replica(name));
    restore(cluster.node("x"), file).unwrap();
    cluster
}

/// `MEM-30`
#[test]
fn a_new_version_is_rolled_out() {
    let names = ["a", "b", "c"];
    let mut cluster = RoutedCluster::found(&names);
    for (name, next) in names.into_iter().zip(["b", "c", "a"]) {
        cluster.wait_until("the member may stop", || try_stop(cluster.node(name)).unwrap());
        cluster.stop(name);
        assert!(!try_stop(cluster.node(next)).unwrap(), "two members have stopped");
        cluster.store(next).put(name, "v").wait().unwrap();
        let node = start(cluster.config(name), cluster.network.endpoint(&address(name))).unwrap();
        assert!(node.store().get(name).serializable().wait().unwrap().kv.is_some());
        cluster.insert(name, node);
    }
    cluster.assert_equal_hashes();
}

/// `MEM-31`, `MEM-38`: the cluster outlives all of its machines.
#[test]
fn every_machine_is_replaced() {
    let mut cluster = RoutedCluster::found(&["a", "b", "c"]);
    let first = cluster.store("a").put("k", "old").wait().unwrap().header.revision;
    cluster.store("a").put("k", "new").wait().unwrap();
    for (name, address) in [("a", "a:1"), ("b", "b:2"), ("c", "c:2")] {
        let old = cluster.id(name);
        cluster.wipe(name);
        join(&mut cluster, name, address);
        let list = cluster.members(name).list().wait().unwrap();
        assert_eq!((list.get(old), list.members.len()), (None, 3));
    }
    let old = cluster.store("c").get("k").at(first).wait().unwrap();
    assert_eq!(old.kv.unwrap().value(), b"old");
    cluster.assert_equal_hashes();
}

/// `MEM-31`
#[test]
fn the_only_member_is_replaced_while_it_runs() {
    let mut cluster = RoutedCluster::found(&["a"]);
    cluster.store("a").put("k", "v").wait().unwrap();
    succeed(|| cluster.members("a").replace(cluster.id("a"), "a", "a:2"));
    let config = Config::new("a", cluster.path("new")).address("a:2").seeds(["a:1"]).voters(1);
    let new = start(config.request_timeout(TIMEOUT), cluster.network.endpoint("a:2")).unwrap();
    assert!(wait_for_halt(cluster.node("a")).is_removed());
    cluster.stop("a");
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
    let mut cluster = RoutedCluster::found(&["a"]);
    let (store, members, is_done) =
        (cluster.store("a"), cluster.members("a"), AtomicBool::default());
    let writes = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let running = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
            running.map(|_: u64| store.put("k", "v").wait().unwrap()).fold(0, |count, _| count + 1)
        });
        let stop = StopOnDrop(&is_done);
        for name in ["b", "c", "d", "e"] {
            join(&mut cluster, name, &address(name));
        }
        cluster.settle(5);
        for (name, voters) in [("b", 4), ("c", 3)] {
            shrink(cluster.node(name), voters).unwrap();
            cluster.wipe(name);
        }
        for name in ["d", "e"] {
            repeat(|| remove(&members, name));
            assert!(wait_for_halt(cluster.node(name)).is_removed());
            cluster.wipe(name);
        }
        drop(stop);
        writer.join().unwrap()
    });
    assert_eq!(cluster.settle(1).min_voters, 3);
    assert_eq!(store.get("k").wait().unwrap().kv.unwrap().version(), writes);
}

#[test]
fn every_member_is_moved() {
    let mut cluster = RoutedCluster::found(&["a", "b", "c"]);
    for name in ["a", "b", "c"] {
        let (id, new) = (cluster.id(name), format!("{name}:2"));
        cluster.wait_until("the member may stop", || try_stop(cluster.node(name)).unwrap());
        cluster.stop(name);
        join(&mut cluster, name, &new);
        wait_for_list(cluster.node("a"), |list| list.get(id).unwrap().address == new);
    }
    cluster.store("a").put("k", "v").wait().unwrap();
    cluster.assert_equal_hashes();
}

#[test]
fn a_full_disk_gets_room() {
    let mut cluster = RoutedCluster::found(&["a", "b", "c"]);
    let ([leader, _, name], (disk, faults)) = (cluster.roles(), FaultyDisk::new());
    cluster.stop(name);
    cluster.start(name, cluster.config(name).vfs(disk).segment_bytes(64 << 10));
    let (node, reserve) = (cluster.node(name), cluster.path("reserve"));
    fs::write(&reserve, "").unwrap();
    make_room(node, &reserve).unwrap();
    assert!(reserve.exists());

    faults.fill_while_exists(&reserve);
    let put = |key| cluster.store(leader).put(key, vec![1; 32 << 10]).wait().unwrap();
    cluster.wait_until("the disk is full", || {
        put("k");
        node.status().disk_full
    });
    put("last");
    make_room(node, &reserve).unwrap();
    assert!(node.store().get("last").serializable().wait().unwrap().kv.is_some());
}

/// `SNP-8`, `SNP-13`
#[test]
fn a_backup_is_restored() {
    let mut old = RoutedCluster::found(&["a"]);
    old.add_voter("b");
    old.store("a").put("k", "v").wait().unwrap();
    assert_eq!(back_up(old.node("b"), &old.path("backup")).unwrap().keys, 1);
    ["a", "b"].into_iter().for_each(|name| old.stop(name));

    let new = restored(&old.path("backup"));
    assert_eq!(value(&new.store("y"), "k").unwrap(), b"v");
    let list = new.settle(2);
    assert!(list.named("x").is_some() && list.named("y").is_some(), "{list:?}");
}

/// `BST-8`
#[test]
fn the_data_is_rescued_after_the_loss_of_the_quorum() {
    let mut old = RoutedCluster::found(&["a", "b", "c", "d"]);
    let leader = old.leader();
    let mut others = ["a", "b", "c", "d"].into_iter().filter(|name| *name != leader);
    let lagging = others.next().unwrap();
    old.network.block(&address(lagging));
    old.store(leader).put("k", "v").wait().unwrap();
    let lost: Vec<_> = others.collect();
    let id = old.id(lost[0]);
    lost.into_iter().for_each(|name| old.wipe(name));
    // No change of the members helps now.
    assert!(old.members(leader).remove(id).wait_timeout(SOON).unwrap_err().is_timeout());

    let file = old.path("rescued");
    assert_eq!(rescue(&[old.node(leader), old.node(lagging)], &file).unwrap().keys, 1);
    [leader, lagging].into_iter().for_each(|name| old.stop(name));
    let new = restored(&file);
    assert_eq!(value(&new.store("x"), "k").unwrap(), b"v");
    new.store("x").put("k", "w").wait().unwrap();
}
