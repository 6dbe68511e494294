//! Groups and shards on real nodes and clients. The simulator's scenarios test how shards move.

use std::time::Duration;

use quorate::group::{GroupValue, GroupWatcher};
use quorate::shards::{OwnerWatcher, Shard, ShardOwner};
use quorate::{Access, ErrorKind, KeyRange, Result, Store};
use tokio::sync::oneshot;

use super::cluster::{TIMEOUT, assert_says};
use super::via::{Via, test_both};

test_both! {
    async:
    a_member_registers_again_and_the_newest_of_a_name_counts,
    a_new_value_changes_only_its_own_member,
    two_workers_share_the_shards_and_hand_them_over,
    another_count_is_refused_until_a_reset,
}

test_both! {
    a_worker_runs_without_a_runtime,
}

const TTL: Duration = Duration::from_secs(600);

/// Waits until the members are `expected`, each as `name=value`.
async fn wait_for_members(watcher: &mut GroupWatcher, expected: &[&str]) -> anyhow::Result<()> {
    loop {
        let members = tokio::time::timeout(TIMEOUT, watcher.next()).await?.unwrap()?;
        let texts =
            members.iter().map(|member| format!("{}={}", member.name, member.value_str().unwrap()));
        if texts.eq(expected.iter().copied()) {
            return Ok(());
        }
    }
}

/// REC-64
async fn a_member_registers_again_and_the_newest_of_a_name_counts(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let group = store.scoped("t/").restricted(Access::none().group("g")).group("g");
    let mut watcher = group.watch().await?;
    assert!(watcher.next().await.unwrap()?.is_empty());
    let join = group.join("a/1", "old").ttl(TTL);
    let handle = join.handle();
    let old = tokio::spawn(join);
    wait_for_members(&mut watcher, &["a/1=old"]).await?;

    let first = group.members().await?[0].clone();
    let key = store.range(..).include_reserved().await?.kvs[0].key().to_vec();
    store.delete(key).await?;
    while handle.status().gains < 2 {
        let status = handle.status();
        if status.gains < 2 {
            tokio::time::timeout(TIMEOUT, handle.changed(status)).await?;
        }
    }
    assert!(group.members().await?[0].joined_at > first.joined_at);

    let others = [group.join("a/1", "new"), group.join("a", "x")].map(tokio::spawn);
    wait_for_members(&mut watcher, &["a=x", "a/1=new"]).await?;
    others.iter().for_each(tokio::task::JoinHandle::abort);
    wait_for_members(&mut watcher, &["a/1=old"]).await?;
    handle.stop();
    old.await??;
    assert!(group.members().await?.is_empty());
    assert!(group.join("", "").await.unwrap_err().is_invalid());
    Ok(())
}

/// REC-99, REC-100
async fn a_new_value_changes_only_its_own_member(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let group = store.scoped("t/").restricted(Access::none().group("g")).group("g");
    let value = GroupValue::new("ready");
    let join = tokio::spawn(group.join("a", value.clone()).ttl(TTL));
    tokio::spawn(group.join("b", "fixed").ttl(TTL));
    wait_for_members(&mut group.watch().await?, &["a=ready", "b=fixed"]).await?;

    let mut watcher = group.watch().await?;
    let first = watcher.next().await.unwrap()?;
    for text in ["draining", "ready", ""] {
        value.set(text);
        let members = tokio::time::timeout(TIMEOUT, watcher.next()).await?.unwrap()?;
        assert_eq!(members[0].value, text);
        assert_eq!(members[0].joined_at, first[0].joined_at);
        assert!(std::ptr::eq(&members[1], &first[1]), "the other member was copied");
        assert_eq!(members, group.members().await?);
    }
    assert_eq!(first[0].value, "ready");

    value.set(vec![0; 16 << 20]);
    assert_eq!(join.await?.unwrap_err().kind(), ErrorKind::TooLarge);
    assert_eq!(group.members().await?.len(), 1);
    Ok(())
}

/// Waits until the shards have the owners in `expected`, one letter for each.
async fn wait_for_owners(
    watcher: &mut OwnerWatcher,
    expected: &str,
) -> anyhow::Result<Vec<ShardOwner>> {
    loop {
        let owners = tokio::time::timeout(TIMEOUT, watcher.next()).await?.unwrap()?;
        let letters = owners.iter().map(|owner| owner.as_ref().map_or("-", |owner| &owner.worker));
        if letters.collect::<String>() == expected {
            return Ok(owners.into_iter().flatten().collect());
        }
    }
}

struct ShardedService {
    store: Store,
    name: &'static str,
}

impl ShardedService {
    async fn run(&self, stop: oneshot::Receiver<()>) -> Result<()> {
        let run = self.store.shards("s", 4).run(self.name, async |shard| self.serve(shard).await);
        run.ttl(TTL).grace(TTL).until(stop).await
    }

    async fn serve(&self, shard: Shard) -> anyhow::Result<()> {
        shard.stopping().await;
        shard.store().put(format!("saved/{}", shard.index()), self.name).await?;
        Ok(())
    }
}

/// REC-65, REC-67
async fn two_workers_share_the_shards_and_hand_them_over(via: Via) -> anyhow::Result<()> {
    let (_cluster, whole) = via.open_single();
    let access = Access::none().shards("s").write(KeyRange::prefix("saved/"));
    let store = whole.scoped("t/").restricted(access.clone());
    let shards = store.restricted(access.read_only()).shards("s", 4);
    let start = |name| {
        let service = ShardedService { store: store.clone(), name };
        let (stop, stopped) = oneshot::channel();
        (stop, tokio::spawn(async move { service.run(stopped).await }))
    };
    let mut watcher = shards.watch().await?;
    assert_eq!(shards.owner(3).await?, None);
    let (stop_a, a) = start("a");
    let before = wait_for_owners(&mut watcher, "aaaa").await?;
    let (stop_b, b) = start("b");
    let after = wait_for_owners(&mut watcher, "aabb").await?;
    assert_eq!(before[..2], after[..2]);
    assert_eq!(shards.owner(3).await?.as_ref(), Some(&after[3]));
    assert!(after[3].token > before[3].token);

    drop(stop_a);
    a.await??;
    wait_for_owners(&mut watcher, "bbbb").await?;
    drop(stop_b);
    b.await??;
    assert_eq!(shards.owner(0).await?, None);
    assert!(whole.leases().await?.leases.is_empty());
    Ok(())
}

/// REC-68
async fn another_count_is_refused_until_a_reset(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let work = async |shard: Shard| -> Result<()> {
        shard.stopping().await;
        Ok(())
    };
    let two = store.shards("s", 2);
    let three = store.shards("s", 3);
    let mut watcher = two.watch().await?;
    let run = two.run("a", work);
    let handle = run.handle();
    let running = tokio::spawn(run);
    let owners = wait_for_owners(&mut watcher, "aa").await?;
    assert_says(&three.run("a", work).await.unwrap_err(), "\"s\" has 2 shards, not 3");
    assert!(three.owner(0).await.unwrap_err().is_invalid());
    assert!(three.watch().await.unwrap_err().is_invalid());
    assert!(!three.reset().await?);
    assert_eq!(two.owner(1).await?.as_ref(), Some(&owners[1]));
    handle.stop();
    running.await??;
    assert!(three.run("b", work).await.unwrap_err().is_invalid());

    assert!(three.reset().await?);
    let running = tokio::spawn(three.run("b", work));
    wait_for_owners(&mut three.watch().await?, "bbb").await?;
    running.abort();
    assert!(watcher.next().await.unwrap().is_err());
    assert_says(&three.owner(3).await.unwrap_err(), "there is no shard 3");
    for count in [0, 16_385] {
        assert_says(&store.shards("t", count).run("a", work).await.unwrap_err(), "1 to 16384");
    }
    Ok(())
}

fn a_worker_runs_without_a_runtime(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let (sender, received) = std::sync::mpsc::channel();
    let run = store.shards("s", 1).run("a", async move |shard| sender.send(shard));
    let handle = run.handle();
    let running = std::thread::spawn(|| run.wait());
    let shard = received.recv_timeout(TIMEOUT).unwrap();
    shard.store().put("k", "").wait()?;
    handle.stop();
    running.join().unwrap()?;
    assert!(
        shard.is_lost() && shard.store().put("k", "").wait().unwrap_err().kind() == ErrorKind::Lost
    );
    Ok(())
}

/// REC-68: The hashes are test vectors of XXH3.
#[test]
fn the_shard_of_a_key_never_changes() {
    let (_cluster, store) = Via::Node.open_single();
    for (key, hash) in [("", 0x2d06_8005_38d3_94c2_u64), ("abc", 0x78af_5f94_892f_3950)] {
        for count in [1, 1000, 1024] {
            assert_eq!(store.shards("s", count).shard_of(key) as u64, hash % count as u64);
        }
    }
}
