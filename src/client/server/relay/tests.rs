use super::check_proposer;
use crate::base::ids::{Incarnation, LeaseId, NodeId};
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
        assert!(check(rejection).unwrap_err().is_closed());
    }
    assert!(check(Rejection::WindowFull(node)).unwrap_err().is_overloaded());
    assert!(check(Rejection::LeaseNotFound(LeaseId::new(1))).is_ok());
}
