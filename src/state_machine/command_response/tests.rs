//! Unit tests of `command_response.rs`.

use super::*;
use crate::error::{ErrorKind, WriteOutcome};

#[test]
fn a_rejection_reports_whether_the_write_may_still_happen() {
    let requested = Revision::new(4);
    let other = Revision::new(7);
    let compacted = Error::from(Rejection::Compacted { requested, compacted: other });
    assert_eq!(compacted.kind(), ErrorKind::Compacted(other));
    assert_ne!(compacted.outcome(), WriteOutcome::Unknown);
    let future = Error::from(Rejection::FutureRevision { requested: other, current: requested });
    assert!(
        matches!(future.kind(), ErrorKind::FutureRevision(_))
            && future.outcome() == WriteOutcome::NotApplied
    );
    assert_eq!(Error::from(Rejection::KeyNotFound).kind(), ErrorKind::KeyNotFound);
    assert_eq!(
        Error::from(Rejection::LeaseNotFound(LeaseId::new(5))).kind(),
        ErrorKind::LeaseNotFound
    );
    let node = NodeId::new(1);
    let bound = Incarnation::new(2);
    assert_ne!(
        Error::from(Rejection::IncarnationMismatch { node, bound }).outcome(),
        WriteOutcome::Unknown
    );
    assert_eq!(Error::from(Rejection::WindowFull(node)).outcome(), WriteOutcome::Unknown);
    assert_eq!(Error::from(Rejection::NotMember(node)).outcome(), WriteOutcome::Unknown);
    assert_eq!(Error::from(Rejection::ClientWindowFull).outcome(), WriteOutcome::Unknown);
    assert_eq!(Error::from(Rejection::OriginUnknown).outcome(), WriteOutcome::Unknown);
    let changed = Error::from(Rejection::AttributeChanged);
    assert!(changed.kind() == ErrorKind::Conflict && changed.outcome() == WriteOutcome::NotApplied);
    let denied = Error::from(Rejection::LeaseDenied(LeaseId::new(5)));
    assert_eq!(denied.kind(), ErrorKind::PermissionDenied);
    assert_eq!(denied.outcome(), WriteOutcome::NotApplied);
}
