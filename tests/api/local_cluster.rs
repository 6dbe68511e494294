//! The methods of `LocalCluster`, with real syncs.

use std::sync::Arc;
use std::time::Duration;

use quorate::client::connect;
use quorate::internals::disk::MemoryDisk;
use quorate::{Access, ErrorKind, LinkFaults, LocalCluster, Node};

use super::closing::begin;
use super::cluster::{ClusterChecks, SOON, TIMEOUT, open_with, value};
use super::directories::contents;
use super::faults::FaultyDisk;

fn open_synced(members: usize) -> LocalCluster {
    LocalCluster::open_with(members, |config| config.request_timeout(TIMEOUT)).wait().unwrap()
}

#[test]
fn clusters_are_independent_and_end_when_they_are_dropped() -> anyhow::Result<()> {
    let [one, other] = [1, 1].map(open_synced);
    one.store(0)?.put("k", "v").wait()?;
    assert_eq!(value(&other.store(0)?, "k"), None);
    let node = one.node(0)?;
    let dir = one.dir(0);
    let _connector = one.connector(&[0], "w", Access::all());
    drop(one);
    assert!(node.store().get("k").wait().unwrap_err().kind() == ErrorKind::Closed && !dir.exists());
    Ok(())
}

#[tokio::test]
async fn a_stop_ends_the_sessions_of_a_member_and_a_crash_does_not() -> anyhow::Result<()> {
    let cluster = open_synced(1);
    let session = cluster.store(0)?.session(TIMEOUT * 10).await?;
    cluster.crash(0).await?;
    assert!(cluster.running().is_empty());
    assert_eq!(cluster.store(0)?.get("k").await.unwrap_err().kind(), ErrorKind::Closed);
    cluster.start(0).await?;
    let _ended = cluster.store(0)?.session(TIMEOUT * 10).await?;
    cluster.restart(0).await?;
    assert_eq!(cluster.store(0)?.leases().await?.leases, [session.lease()]);
    Ok(())
}

#[test]
fn a_crash_ends_a_member_that_is_still_closing() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| config.vfs(disk.clone()));
    faults.block_syncs();
    // The stop waits for this put.
    let put = begin(cluster.store_at(0).put("k", "v").timeout(TIMEOUT / 2));
    faults.wait_for_a_sync();
    let result = std::thread::scope(|scope| {
        scope.spawn(|| cluster.stop(0).wait());
        cluster.wait_until("the stop has begun", || cluster.running().is_empty());
        scope.spawn(|| cluster.crash(0).wait().unwrap());
        let result = futures_executor::block_on(put);
        faults.unblock_syncs();
        result
    });
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn a_grown_cluster_outlives_the_disk_of_its_bootstrap_node() -> anyhow::Result<()> {
    let cluster = open_synced(1);
    let client = cluster.client("worker", Access::all()).timeout(TIMEOUT).await?;
    let written = client.put("k", "v").await?.header;
    cluster.node(0)?.members().set_voters(3).await?;
    assert_eq!([cluster.add().await?, cluster.add().await?], [1, 2]);
    cluster.wipe(0).await?;
    assert_eq!((cluster.running(), contents(&cluster.dir(0)).len()), (vec![1, 2], 0));
    assert_eq!(value(&client, "k").unwrap(), b"v");

    cluster.start(0).await?;
    let read = cluster.store(0)?.get("k").await?;
    assert!(read.kv.is_some() && read.header.cluster == written.cluster);
    assert_ne!(read.header.member, written.member);
    Ok(())
}

#[test]
fn a_wipe_uses_the_disk_and_the_directories_of_the_settings() -> anyhow::Result<()> {
    let disk = MemoryDisk::new();
    let vfs = Arc::new(disk.clone());
    let cluster = LocalCluster::open_with(1, move |config| {
        config.vfs(vfs.clone()).wal_dir("/log").segment_bytes(64 << 10)
    });
    let cluster = cluster.wait()?;
    assert!(disk.used() > 0);
    cluster.wipe(0).wait()?;
    assert_eq!(disk.used(), 0);
    Ok(())
}

#[test]
fn an_isolated_member_does_not_count_as_the_leader() -> anyhow::Result<()> {
    let cluster = open_synced(3);
    let old = cluster.wait_leader(TIMEOUT).wait()?;
    cluster.network().isolate(cluster.node(old)?.id());
    let new = cluster.wait_leader(TIMEOUT).wait()?;
    assert_ne!(new, old);
    cluster.crash(new).wait()?;
    assert_eq!(cluster.wait_leader(SOON).wait().unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(cluster.wait_ready(SOON).wait().unwrap_err().kind(), ErrorKind::Timeout);
    Ok(())
}

#[test]
fn misuse_is_an_error() -> anyhow::Result<()> {
    for members in [0, 33, usize::MAX] {
        assert_eq!(LocalCluster::open(members).wait().unwrap_err().kind(), ErrorKind::Config);
    }
    let cluster = LocalCluster::new(1, |_, config| config)?;
    for member in [0, usize::MAX] {
        let calls =
            [LocalCluster::stop, LocalCluster::crash, LocalCluster::restart, LocalCluster::wipe];
        assert!(calls.iter().all(|call| call(&cluster, member).wait().unwrap_err().is_invalid()));
        assert!(cluster.store(member).unwrap_err().is_invalid());
    }
    assert_eq!(cluster.wait_leader(Duration::ZERO).wait().unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(
        cluster.client("w", Access::all()).wait().unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    assert_eq!(
        cluster.start_with(0, cluster.config(0).voters(0)).wait().unwrap_err().kind(),
        ErrorKind::Config
    );

    cluster.start(0).wait()?;
    assert!(cluster.start(0).wait().unwrap_err().is_invalid());
    let other = Node::open(cluster.config(1).seeds(["nowhere"]), cluster.network().endpoint());
    assert!(cluster.insert(0, other.wait()?).unwrap_err().is_invalid());
    for members in [&[][..], &[1]] {
        let refused = connect(cluster.connector(members, "w", Access::all())).wait();
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    for call in [cluster.stop(0), cluster.stop(0), cluster.crash(0)] {
        call.wait()?;
    }
    Ok(())
}

#[test]
fn a_leader_with_slow_links_is_found() -> anyhow::Result<()> {
    let slow = |config: quorate::Config| config.election_timeout(Duration::from_secs(1));
    let cluster = LocalCluster::open_with(2, slow).wait()?;
    let a = cluster.node(0)?.id();
    let b = cluster.node(1)?.id();
    let faults = LinkFaults::default().delay(Duration::from_millis(160));
    cluster.network().set_faults(a, b, faults);
    cluster.network().set_faults(b, a, faults);
    cluster.wait_leader(TIMEOUT).wait()?;
    Ok(())
}
