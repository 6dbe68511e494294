use super::*;
use crate::base::ids::Index;
use crate::base::sync::wake_signal::WakeSignal;
use crate::base::waker_set::WakerSlot;
use crate::testing::values::at;

fn managed_lease() -> (ManagedLease, Arc<HolderState>) {
    let holders = Arc::default();
    let id = ManagedLeaseId { lease: LeaseId::new(1), grant_index: Index::new(4), number: 9 };
    (ManagedLease::new(id, Bytes::new(), Duration::from_secs(1), at(1000), &holders), holders)
}

/// LSE-11
#[test]
fn a_holder_stops_before_the_cluster_does() {
    let second = Duration::from_secs(1);
    assert_eq!(margin(second * 10), Duration::from_millis(11));
    assert_eq!(deadline(at(500), second), at(1498));
    assert_eq!(deadline(at(500), Duration::from_micros(10)), at(500), "never before the request");
}

#[test]
fn an_ended_lease_is_never_held_again() {
    let (lease, _) = managed_lease();
    assert!(!lease.has_ended(at(999)));
    assert!(lease.extend(at(999), at(1500)) && lease.extend(at(999), at(1400)));
    assert_eq!(lease.deadline(), at(1500), "the deadline never falls");
    assert!(lease.has_ended(at(1500)) && lease.has_ended(at(0)), "the first call decides for all");
    assert!(!lease.extend(at(0), at(9000)), "a renewal does not restore an ended lease");
    let (lease, _) = super::tests::managed_lease();
    assert!(!lease.extend(at(1000), at(9000)), "even if no call has seen its end before");
    assert!(lease.has_ended(at(1000)));
}

/// LSE-11
#[test]
fn a_lease_that_ends_early_has_no_future_deadline() {
    let (lease, _) = managed_lease();
    lease.end(at(300));
    assert!(lease.has_ended(at(0)) && !lease.extend(at(0), at(2000)));
    assert_eq!(lease.deadline(), at(300));
    lease.end(at(100));
    assert_eq!(lease.deadline(), at(300), "the moment of the end does not change");
}

/// REC-3
#[test]
fn the_node_learns_of_released_and_unclaimed_leases() {
    let (lease, holders) = managed_lease();
    let id = lease.id();
    lease.release(at(300));
    assert_eq!(holders.take_releases(), [id]);
    assert!(holders.take_releases().is_empty());
    let (lease, holders) = self::managed_lease();
    let taken = UnclaimedLease::new(Arc::new(lease), LeaseSource::Granted).claim();
    assert!(
        holders.take_releases().is_empty() && !taken.has_ended(at(300)),
        "the holder has claimed it"
    );
    drop(UnclaimedLease::new(Arc::clone(&taken), LeaseSource::Granted));
    assert!(taken.has_ended(at(300)));
    assert_eq!(holders.take_releases(), [id]);
    assert_eq!(holders.take_deletions()[0].command, id.revocation().into());
    let (lease, holders) = self::managed_lease();
    drop(UnclaimedLease::new(Arc::new(lease), LeaseSource::Adopted));
    assert_eq!(holders.take_releases(), [id]);
    assert!(holders.take_deletions().is_empty(), "an adopted lease is not revoked");
}

#[test]
fn all_registered_tasks_are_woken_once() {
    let (lease, _) = managed_lease();
    let signals = [(); 3].map(|()| WakeSignal::new());
    let [one, two, gone] = [0, 1, 2].map(|index| signals[index].waker());
    let mut slots = [(); 3].map(|()| WakerSlot::new(&lease.wakers));
    // The first task is polled twice.
    for (slot, waker) in [(0, &one), (0, &one), (1, &two), (2, &gone)] {
        slots[slot].set(waker);
    }
    let [_one, _two, gone] = slots;
    drop(gone);
    lease.end(at(0));
    lease.wakers.wake();
    lease.wakers.wake();
    assert_eq!(signals.map(|signal| signal.take_count()), [1, 1, 0]);
}
