//! Locks, elections and data with the same name, and the access to each of them.

use std::time::Duration;

use quorate::{Access, ErrorKind, KeyRange, Result, Session, Store};

use super::cluster::TIMEOUT;
use super::via::{Via, test_both};

test_both! {
    a_lock_is_apart_from_the_data_below_its_name,
    each_kind_and_name_has_its_own_keys_and_its_own_grant,
    an_observer_cannot_campaign,
    only_the_layout_of_etcd_has_keys_among_the_data,
}

const TTL: Duration = Duration::from_secs(600);

/// REC-63
fn a_lock_is_apart_from_the_data_below_its_name(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(TTL).wait()?;
    let guard = store.lock("users/7").acquire().session(&session).wait()?;
    let numbers = guard.store().typed::<u32>();
    let data = || KeyRange::prefix("users/7/");
    numbers.put("users/7/age", 41).wait()?;
    assert_eq!(numbers.range(data()).wait()?.kvs.len(), 1);
    assert_eq!(guard.store().delete(data()).wait()?.deleted, 1);
    numbers.put("users/7/age", 42).wait()?;
    assert!(store.lock("users/7").try_acquire().session(&session).wait()?.is_none());

    store.delete(guard.key().clone()).wait()?;
    let error = numbers.put("users/7/age", 43).wait().unwrap_err().to_string();
    assert!(error.starts_with("\"users/7\" is no longer held") && !error.contains("quorate"));
    Ok(())
}

type GrantByName = fn(Access, &'static str) -> Access;

/// Acquires a name, and returns its guard.
type KeepByName = fn(&Store, &Session, &'static str) -> Result<Box<dyn Send>>;

fn keep<T: Send + 'static>(request: quorate::lock::Acquire<T>) -> Result<Box<dyn Send>> {
    Ok(Box::new(request.timeout(TIMEOUT).wait()?))
}

const KINDS: [(&str, GrantByName, KeepByName); 7] = [
    ("queue", Access::queue, |store, _, name| Ok(Box::new(store.queue(name).enqueue("").wait()?))),
    ("lock", Access::lock, |store, session, name| {
        keep(store.lock(name).acquire().session(session))
    }),
    ("rw-lock", Access::rw_lock, |store, session, name| {
        keep(store.rw_lock(name).write().session(session))
    }),
    ("semaphore", Access::semaphore, |store, session, name| {
        keep(store.semaphore(name, 1).acquire().session(session))
    }),
    ("election", Access::election, |store, session, name| {
        keep(store.election(name).campaign("").session(session))
    }),
    ("barrier", Access::barrier, |store, _, name| {
        assert!(store.barrier(name).set().wait()?, "the barrier was free");
        Ok(Box::new(()))
    }),
    ("double-barrier", Access::double_barrier, |store, session, name| {
        keep(store.double_barrier(name, 1).enter().session(session))
    }),
];

/// REC-63
fn each_kind_and_name_has_its_own_keys_and_its_own_grant(via: Via) -> Result<()> {
    const NAMES: [&str; 4] = ["a", "a/read", "a%2Fread", "a/waiters"];
    let (_cluster, store) = via.open_single();
    let store = store.scoped("t/");
    let mut held = Vec::new();
    for (kind, grant, acquire) in KINDS {
        for name in NAMES {
            let restricted = store.restricted(grant(Access::none(), name));
            let session = restricted.session(TTL).wait()?;
            let others = KINDS
                .iter()
                .flat_map(|&(kind, _, acquire)| NAMES.map(|name| (kind, name, acquire)));
            for (other, other_name, acquire) in others {
                if other == kind && other_name == name {
                    continue;
                }
                let error = acquire(&restricted, &session, other_name).err().expect("denied");
                let text = format!("the keys of the {other} \"{other_name}\" in the scope \"t/\"");
                assert!(
                    error.kind() == ErrorKind::PermissionDenied
                        && error.to_string().contains(&text),
                    "{error}"
                );
            }
            held.push((acquire(&restricted, &session, name)?, session));
        }
    }
    assert_eq!(store.range(KeyRange::prefix("a")).include_reserved().wait()?.count, 0);
    Ok(())
}

fn an_observer_cannot_campaign(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let election = store.restricted(Access::none().election("e").read_only()).election("e");
    assert_eq!(election.leader().wait()?, None);
    let refused = election.campaign("").session(&store.session(TTL).wait()?).wait();
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);
    Ok(())
}

/// REC-63
fn only_the_layout_of_etcd_has_keys_among_the_data(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let lease = store.grant(TTL).wait()?.id;
    let held = store.lock("l").etcd_layout().acquire_with_lease(lease).wait()?;
    assert_eq!(held.key, format!("l/{lease}"));
    assert_eq!(store.election("l").etcd_layout().leader().wait()?.unwrap().key, held.key);
    assert!(store.lock("l").contenders().wait()?.holders.is_empty());
    store.put("b", "").wait()?;
    assert!(!store.barrier("b").release().wait()?);
    assert!(store.barrier("b").etcd_layout().release().wait()?);
    Ok(())
}
