//! Checks of locks and semaphores without faults.
//!
//! A released lock or permit must leave no key in the store, even while its session still exists.

use crate::check::lock::HOLDER_SCOPE;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::selftest::holder_checks::HolderChecks;
use crate::selftest::run::{RECOVERY_ELECTIONS, RunSettings, retry_until_none};
use crate::selftest::workload::{Endpoints, SHARED_TTL_ELECTIONS};

use quorate::{ErrorKind, Session, Store};

/// A store handle and a session, both in the same process.
pub(super) struct Participant {
    pub(super) store: Store,
    pub(super) session: Session,
}

/// Checks that a lock without a valid holder is granted in bounded time, although holders hang.
///
/// All clients have ended, so each remaining guard has lost its session or its outer fence. The
/// other queues keep their entries for the check of the expiry, and must be empty after it.
pub(super) fn check_locks_come_free(
    endpoints: &Endpoints,
    settings: &RunSettings,
    checks: &HolderChecks,
) -> Result<(), Failure> {
    let cluster = &endpoints.cluster;
    let Some(member) = endpoints.members().pop() else { return Ok(()) };
    let ttl = settings.election * SHARED_TTL_ELECTIONS;
    let bound = ttl + settings.election * RECOVERY_ELECTIONS;
    for name in checks.record(|records| Vec::from_iter(records.hanging.keys().cloned())) {
        let lock = member.store.lock(name.0.clone()).etcd_layout();
        if let Err(error) = cluster.block_on(lock.acquire().ttl(ttl).timeout(bound))? {
            cluster.fail(format!("REC-94: {name:?} has no valid holder, but is not free: {error}"));
        }
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Checks that wait queues are empty after all holders have released and all waiters timed out.
pub(super) fn check_cleanup(
    cluster: &Cluster,
    settings: &RunSettings,
    checks: &HolderChecks,
    one: &Participant,
    other: &Participant,
) -> Result<(), Failure> {
    let wait_timeout = settings.election * 2;
    let store = one.store.scoped(HOLDER_SCOPE);
    let other_store = other.store.scoped(HOLDER_SCOPE);
    let session = &one.session;

    let lock = cluster.block_on(store.lock("0").acquire().session(session))?;
    let wait = other_store.lock("0").acquire().session(&other.session).timeout(wait_timeout);
    expect_timeout(cluster, "the lock", &lock, cluster.block_on(wait)?);

    let write = cluster.block_on(store.rw_lock("0").write().session(session))?;
    let wait = other_store.rw_lock("0").read().session(&other.session).timeout(wait_timeout);
    expect_timeout(cluster, "the read-write lock", &write, cluster.block_on(wait)?);

    // A single permit follows the rule of a lock, and the random requests rarely exhaust several.
    let semaphore = store.semaphore("1", 2);
    let first_permit = cluster.block_on(semaphore.acquire().session(session))?;
    let second_permit = cluster.block_on(semaphore.acquire().session(session))?;
    let permits = first_permit.and_then(|first| Ok((first, second_permit?)));
    let wait =
        other_store.semaphore("1", 2).acquire().session(&other.session).timeout(wait_timeout);
    expect_timeout(cluster, "the semaphore", &permits, cluster.block_on(wait)?);

    // The write lock is released explicitly, and the other guards are dropped.
    drop((lock, permits));
    if let Ok(write) = write {
        match cluster.block_on(write.release())? {
            Ok(true) => {}
            released => cluster.fail(format!("REC-12: the release returned {released:?}")),
        }
    }

    let left = retry_until_none(cluster, settings, || checks.find_queue_entry())?;
    if let Some(key) = left {
        cluster.fail(format!("REC-10, REC-12: {key} exists without a holder or a waiter"));
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Checks that the call with the result `holds` acquired `name`, and that the call with the result
/// `waits` timed out.
fn expect_timeout<T: std::fmt::Debug, U: std::fmt::Debug>(
    cluster: &Cluster,
    name: &str,
    holds: &quorate::Result<T>,
    waits: quorate::Result<U>,
) {
    match (holds, waits) {
        (Ok(_), Err(error)) if error.kind() == ErrorKind::Timeout => {}
        (held, waited) => cluster.fail(format!(
            "REC-7: two sessions requested {name} without a fault: the first got {held:?}, the \
             second {waited:?}"
        )),
    }
}
