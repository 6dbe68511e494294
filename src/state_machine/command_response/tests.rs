//! Unit tests of `command_response.rs`.

use super::*;

#[test]
fn a_rejection_reports_whether_the_write_may_still_happen() {
    let requested = Revision::new(4);
    let other = Revision::new(7);
    let compacted = Error::from(Rejection::Compacted { requested, compacted: other });
    assert_eq!(compacted.compacted_revision(), Some(other));
    assert!(!compacted.is_unknown());
    let future = Error::from(Rejection::FutureRevision { requested: other, current: requested });
    assert!(future.is_future_revision() && !future.is_unknown());
    assert!(Error::from(Rejection::KeyNotFound).is_key_not_found());
    assert!(Error::from(Rejection::LeaseNotFound(LeaseId::new(5))).is_lease_not_found());
    let node = NodeId::new(1);
    let bound = Incarnation::new(2);
    assert!(!Error::from(Rejection::IncarnationMismatch { node, bound }).is_unknown());
    assert!(Error::from(Rejection::WindowFull(node)).is_unknown());
    assert!(Error::from(Rejection::NotMember(node)).is_unknown());
    assert!(Error::from(Rejection::ClientWindowFull).is_unknown());
    assert!(Error::from(Rejection::OriginUnknown).is_unknown());
    let changed = Error::from(Rejection::AttributeChanged);
    assert!(changed.is_conflict() && !changed.is_unknown());
    let denied = Error::from(Rejection::LeaseDenied(LeaseId::new(5)));
    assert!(denied.kind() == ErrorKind::PermissionDenied && !denied.is_unknown());
}
