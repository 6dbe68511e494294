use super::check_proposer;
use crate::base::ids::{Incarnation, LeaseId, NodeId};
use crate::error::ErrorKind;
use crate::state_machine::{CommandResponse, Rejection};

#[test]
fn a_rejection_of_the_member_is_no_response_to_the_write_of_its_client() {
    let check = |rejection| check_proposer(CommandResponse::Rejected(rejection));
    let node = NodeId::new(1);
    let bound = Incarnation::new(1);
    for rejection in [
        Rejection::NotMember(node),
        Rejection::IncarnationMismatch { node, bound },
        Rejection::BootRepeated(node),
    ] {
        assert_eq!(check(rejection).unwrap_err().kind(), ErrorKind::Closed);
    }
    assert_eq!(check(Rejection::WindowFull(node)).unwrap_err().kind(), ErrorKind::Overloaded);
    assert!(check(Rejection::LeaseNotFound(LeaseId::new(1))).is_ok());
}
