//! The shortcuts that save round trips, with waits, faults and drops at every moment of a call.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, select};

use super::round_trips::ONE_WAY;
use super::{ELECTION, HEARTBEAT, MemberScenario};
use quorate::queue::JobState;
use quorate::{Access, Error, ErrorKind, KeyRange, Op, Revision, Store};
use quorate_sim::{Builder, Faults, Seed};

/// The TTL of sessions by default.
const TTL: Duration = Duration::from_secs(10);

/// Returns a follower and its client.
fn callers(scenario: &MemberScenario) -> [Store; 2] {
    [scenario.store("b").unwrap(), scenario.client_on_each_member().remove("b").unwrap()]
}

/// Returns delays that fall between all messages of a call.
fn moments() -> impl Iterator<Item = Duration> {
    (0..14).map(|number| ONE_WAY / 2 * number + Duration::from_millis(1))
}

fn keys(scenario: &MemberScenario) -> u64 {
    let all = scenario.store("a").unwrap().range(KeyRange::all()).include_reserved();
    all.count_only().wait().unwrap().count
}

/// REC-105
#[test]
fn the_reads_of_a_waiter_see_the_release_of_the_last_holder() {
    let scenario = MemberScenario::in_zones(3, "");
    let other = scenario.store("c").unwrap();
    for store in callers(&scenario) {
        other.put("k", "old").wait().unwrap();
        let guard = other.lock("l").acquire().wait().unwrap();
        let clock = scenario.clock();
        let release = async move {
            clock.sleep(ELECTION / 2).await;
            guard.release().then(Op::put("k", "new")).await.unwrap();
        };
        let acquire = store.lock("l").acquire().then((store.get("k"), store.range("a".."z")));
        let (acquired, ()) = scenario.block_on(join(acquire, release)).unwrap();
        let (guard, (get, range)) = acquired.unwrap();
        assert_eq!(get.kv.unwrap().value(), b"new");
        assert_eq!(range.kvs[0].value(), b"new");
        assert!(other.lock("l").try_acquire().then(other.get("k")).wait().unwrap().is_none());
        guard.release().wait().unwrap();

        let scoped = store.scoped("scope/");
        scoped.put("k", "scoped").wait().unwrap();
        let outer = scoped.lock("outer").acquire().wait().unwrap();
        let inner = outer.store().lock("l").try_acquire().then(outer.store().get("k"));
        let (_guard, read) = inner.wait().unwrap().unwrap();
        let kv = read.kv.unwrap();
        assert_eq!((kv.key(), kv.value()), (&b"k"[..], &b"scoped"[..]));
    }
}

/// REC-105
#[test]
fn a_read_that_fails_at_the_grant_leaves_the_lock_free() {
    let scenario = MemberScenario::in_zones(3, "");
    let other = scenario.store("c").unwrap();
    for store in callers(&scenario) {
        let error = store.lock("l").acquire().then(store.get("")).wait().unwrap_err();
        assert!(error.is_invalid(), "{error}");
        let future = store.get("k").at(Revision::new(1 << 40));
        let error = store.lock("l").acquire().then(future).wait().unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::FutureRevision(_)), "{error}");

        // The revision of this read is compacted while the caller waits.
        let old = other.put("k", "old").wait().unwrap().header.revision;
        let guard = other.lock("l").try_acquire().wait().unwrap().unwrap();
        let clock = scenario.clock();
        let holder = other.clone();
        let release = async move {
            clock.sleep(ELECTION / 2).await;
            holder.compact(guard.token()).await.unwrap();
            guard.release().await.unwrap();
        };
        let acquire = store.lock("l").acquire().then(store.get("k").at(old));
        let (acquired, ()) = scenario.block_on(join(acquire, release)).unwrap();
        assert!(acquired.unwrap_err().is_compacted());
        assert_eq!(keys(&scenario), 1);
    }
}

/// REC-7, REC-8
#[test]
fn the_write_of_an_entry_grants_only_what_the_queue_allows() {
    let scenario = MemberScenario::in_zones(3, "");
    let other = scenario.store("c").unwrap();
    for (store, name) in callers(&scenario).into_iter().zip(["member", "client"]) {
        let _writer = other.rw_lock(name).write().wait().unwrap();
        let read = store.rw_lock(name).read().timeout(ELECTION);
        assert!(read.wait().unwrap_err().is_contended());

        let _first = other.semaphore(name, 2).acquire().wait().unwrap();
        let error = store.semaphore(name, 3).acquire().wait().unwrap_err();
        assert!(error.is_invalid(), "{error}");
        let _second = store.semaphore(name, 2).acquire().wait().unwrap();
        let third = store.semaphore(name, 2).acquire().timeout(ELECTION);
        assert!(third.wait().unwrap_err().is_contended());
    }
}

#[test]
fn a_client_that_tries_a_busy_lock_writes_nothing() {
    let scenario = MemberScenario::in_zones(3, "");
    let [member, client] = callers(&scenario);
    let _opens_the_session = client.lock("other").acquire().wait().unwrap();
    let guard = member.lock("l").acquire().wait().unwrap();
    assert!(client.lock("l").try_acquire().wait().unwrap().is_none());
    assert_eq!(member.get("k").wait().unwrap().header.revision, guard.token());
}

#[test]
fn a_try_that_is_sent_again_does_not_find_its_own_entry() {
    let scenario = MemberScenario::in_zones(3, "");
    let client = scenario.connect("client", Access::all()).wait().unwrap();
    client.lock("l").acquire().wait().unwrap().release().wait().unwrap();
    for moment in moments() {
        let cluster = scenario.0.clone();
        let reset = async move {
            cluster.clock().sleep(moment).await;
            cluster.reset_connection("client").unwrap();
        };
        let (guard, ()) = scenario.block_on(join(client.lock("l").try_acquire(), reset)).unwrap();
        guard.unwrap().expect("the lock is free").release().wait().unwrap();
    }
}

/// REC-106
#[test]
fn a_first_entry_whose_call_is_dropped_leaves_no_key() {
    let scenario = MemberScenario::in_zones(3, "");
    for store in callers(&scenario) {
        for (number, moment) in moments().enumerate() {
            let store = store.scoped(format!("{number}/"));
            let calls = join(store.election("e").campaign("me"), store.lock("l").acquire());
            let dropped = select(Box::pin(calls), scenario.clock().sleep(moment)).map(drop);
            scenario.block_on(dropped).unwrap();
            scenario.advance(ELECTION);
            assert_eq!(keys(&scenario), 0, "{moment:?}");
        }
    }
}

/// REC-106
#[test]
fn a_first_entry_whose_caller_hangs_expires() {
    let scenario = MemberScenario::in_zones(3, "");
    for store in callers(&scenario) {
        let mut campaign = store.election("e").campaign("me");
        for _ in 0..2 {
            assert!((&mut campaign).now_or_never().is_none());
        }
        scenario.advance(ELECTION);
        assert_eq!(keys(&scenario), 1);
        scenario.advance(TTL);
        assert_eq!(keys(&scenario), 0);

        // The caller continues with another session.
        let leadership = scenario.block_on(campaign).unwrap().unwrap();
        leadership.proclaim("again").wait().unwrap();
        leadership.resign().wait().unwrap();
    }
}

/// REC-106
#[test]
fn a_client_that_closes_during_its_first_entry_leaves_no_key() {
    let scenario = MemberScenario::in_zones(3, "");
    for (number, moment) in moments().enumerate() {
        let client = scenario.connect(&format!("client-{number}"), Access::all()).wait().unwrap();
        let mut campaign = client.election("e").campaign("me");
        assert!((&mut campaign).now_or_never().is_none());
        scenario.advance(moment);
        client.disconnect().wait().unwrap();
        assert_eq!(keys(&scenario), 0, "{moment:?}");
    }
}

#[test]
fn a_client_that_may_not_choose_the_id_of_a_lease_campaigns_without_a_failed_write() {
    let scenario = MemberScenario::in_zones(3, "");
    let client = scenario.connect("client", Access::none().election("e")).wait().unwrap();
    let began = scenario.clock().now();
    let _leadership = client.election("e").campaign("me").wait().unwrap();
    assert!(scenario.clock().now() - began < ONE_WAY * 9);
}

/// SEL-41
#[test]
fn the_first_write_of_a_client_is_applied_once_across_a_broken_connection() {
    let scenario = MemberScenario::in_zones(3, "");
    for (number, moment) in moments().enumerate() {
        let name = format!("client-{number}");
        let client = scenario.connect(&name, Access::all()).wait().unwrap();
        let put = client.put(name.clone(), "v");
        let cluster = scenario.0.clone();
        let reset = {
            let name = name.clone();
            async move {
                cluster.clock().sleep(moment).await;
                cluster.reset_connection(&name).unwrap();
            }
        };
        scenario.block_on(join(put, reset)).unwrap().0.unwrap();
        scenario.advance(HEARTBEAT * 3);
        assert_eq!(client.get(name).wait().unwrap().kv.unwrap().version(), 1, "{moment:?}");
    }
    scenario.settle().unwrap();
}

/// SEL-41
#[test]
fn an_evicted_first_origin_is_not_opened_again() {
    let scenario =
        MemberScenario::build(Builder::new(Seed::new(7)).max_origins(2), |config| config);
    scenario.lead("a");
    scenario.inject_faults(Faults::none().delay(ONE_WAY..ONE_WAY));
    let connect = |name: &str| scenario.connect(name, Access::all()).wait().unwrap();
    let idle = connect("idle");
    let first = connect("first");
    first.put("k", "1").wait().unwrap();
    for name in ["second", "third", "fourth"] {
        connect(name).put(name, "v").wait().unwrap();
    }
    // Both receive an origin from the cluster.
    first.put("k", "2").wait().unwrap();
    idle.put("k", "3").wait().unwrap();
    assert_eq!(first.get("k").wait().unwrap().kv.unwrap().version(), 3);
    scenario.settle().unwrap();
}

#[test]
fn the_reads_of_an_attempt_see_one_state_and_a_prefetch_alone_is_no_conflict() {
    let scenario = MemberScenario::in_zones(3, "");
    let other = scenario.store("c").unwrap();
    for store in callers(&scenario) {
        for prefetches in [false, true] {
            other.txn().then([Op::put("a", "old"), Op::put("b", "old")]).wait().unwrap();
            scenario.advance(HEARTBEAT);
            let other = other.clone();
            let clock = scenario.clock();
            let transact = store.transact(async move |tx| {
                if prefetches {
                    tx.prefetch(["a", "unused"]).await?;
                }
                let a = tx.get("a").await?.unwrap();
                if a == "old" && !prefetches {
                    other.txn().then([Op::put("a", "new"), Op::put("b", "new")]).await?;
                }
                other.put("unused", "changed").await?;
                clock.sleep(HEARTBEAT).await;
                assert_eq!(tx.get("b").await?.unwrap(), a);
                tx.put("sum", a)?;
                Ok::<_, Error>(())
            });
            let attempts = scenario.block_on(transact).unwrap().unwrap().attempts;
            assert_eq!(attempts, if prefetches { 1 } else { 2 });
        }
    }
}

#[test]
fn a_client_of_a_lagging_member_lists_the_current_jobs() {
    let scenario = MemberScenario::in_zones(3, "");
    let [_, client] = callers(&scenario);
    let queue = scenario.store("a").unwrap().queue("q");
    queue.enqueue("").id("old").wait().unwrap();
    scenario.advance(HEARTBEAT);
    scenario.stall_disk("b", HEARTBEAT * 5).unwrap();
    queue.enqueue("").id("new").wait().unwrap();
    queue.cancel("old").wait().unwrap();

    let queue = client.queue("q");
    let (jobs, old) =
        scenario.block_on(join(queue.list(JobState::Ready), queue.info("old"))).unwrap();
    assert_eq!(Vec::from_iter(jobs.unwrap().into_iter().map(|job| job.id)), ["new"]);
    assert_eq!(old.unwrap(), None);
}

/// REC-106
#[test]
fn a_loop_that_stops_during_its_first_entry_releases_the_role_before_it_ends() {
    let scenario = MemberScenario::in_zones(3, "");
    for store in callers(&scenario) {
        for moment in moments() {
            let lead = store.election("e").lead("me", async |leader| {
                leader.stopping().await;
                Ok::<_, Error>(())
            });
            scenario.block_on(lead.until(scenario.clock().sleep(moment))).unwrap().unwrap();
            assert_eq!(keys(&scenario), 0, "{moment:?}");
        }
    }
}

/// REC-105
#[test]
fn a_client_reads_nothing_for_a_lock_that_it_has_lost_since_the_grant() {
    let scenario = MemberScenario::in_zones(3, "");
    let [_, client] = callers(&scenario);
    let other = scenario.store("a").unwrap();
    let guard = other.lock("l").acquire().wait().unwrap();
    let mut acquire = client.lock("l").acquire().then(client.get("k"));
    for _ in 0..8 {
        assert!((&mut acquire).now_or_never().is_none());
        scenario.advance(HEARTBEAT);
    }
    guard.release().wait().unwrap();
    scenario.advance(HEARTBEAT);
    let all = other.range(KeyRange::all()).include_reserved().wait().unwrap();
    let delete = other.delete(all.kvs[0].key());
    scenario.spawn(async move { drop(delete.await.unwrap()) });
    // The member applies the deletion before the reads arrive, but the client does not know yet.
    scenario.advance(ONE_WAY * 3 / 4);
    assert_eq!(scenario.block_on(acquire).unwrap().unwrap_err().kind(), ErrorKind::Lost);
}

/// REC-105
#[test]
fn reads_that_are_too_large_for_a_client_fail_as_such_and_leave_the_lock_free() {
    let scenario = MemberScenario::in_zones(3, "");
    let [member, client] = callers(&scenario);
    for number in 0..5 {
        member.put(format!("large/{number}"), vec![7; 1 << 20]).wait().unwrap();
    }
    let large = || client.range(KeyRange::prefix("large/"));
    let error = client.lock("l").try_acquire().then(large()).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
    let error = client.lock("l").acquire().then(large()).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
    assert!(member.lock("l").try_acquire().wait().unwrap().is_some());
}

/// KV-57
#[test]
fn a_client_deletes_long_keys_in_parts_only_with_the_access_to_all_of_them() {
    let scenario = MemberScenario::in_zones(3, "");
    let member = scenario.store("a").unwrap();
    for batch in 0..30 {
        let puts = (0..100).map(|number| Op::put(format!("app/{batch}/{number:02000}"), ""));
        member.txn().then(puts).wait().unwrap();
    }
    let access = Access::none().read(KeyRange::all()).write(KeyRange::prefix("app/"));
    let client = scenario.connect("client", access).wait().unwrap();
    let error = client.delete("app/".."z").in_parts().wait().unwrap_err();
    assert_eq!((error.kind(), keys(&scenario)), (ErrorKind::PermissionDenied, 3000));

    let delete = client.delete(KeyRange::prefix("app/")).in_parts();
    assert_eq!(delete.wait().unwrap().deleted, 3000);
}

/// KV-57
#[test]
fn the_timeout_of_a_blocking_deletion_applies_to_each_part() {
    let scenario = MemberScenario::in_zones(3, "");
    let member = scenario.store("a").unwrap();
    for batch in 0..51 {
        let puts = (0..100).map(|number| Op::put(format!("{batch}/{number}"), ""));
        member.txn().then(puts).wait().unwrap();
    }
    let delete = member.delete(..).timeout(ONE_WAY * 4).in_parts();
    assert_eq!(delete.wait().unwrap().deleted, 5100);
}
