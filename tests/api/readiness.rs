//! When a member is ready.

use futures_executor::block_on;
use quorate::members::MemberRole;

use super::cluster::{ClusterChecks, SOON, TIMEOUT, hasty, succeed, value};
use super::replicas::bootstrap_with;

/// `MEM-11`, `MEM-36`
#[test]
fn a_rolling_update_without_volumes_keeps_the_quorum() {
    let cluster = bootstrap_with(3, |config| hasty(config).promotion_delay(TIMEOUT * 10));
    cluster.store_at(0).put("k", "v").wait().unwrap();
    for member in 0..3 {
        cluster.wipe(member).wait().unwrap();
        cluster.start(member).wait().unwrap();
        cluster.at(member).wait_ready(TIMEOUT).wait().unwrap();
        let list = cluster.at(member).members().list_local().wait().unwrap();
        assert!(list.members.iter().all(|member| member.role == MemberRole::Voter), "{list:#?}");
        assert_eq!(list.members.len(), 3);
    }
    assert_eq!(value(&cluster.store_at(2), "k").unwrap(), b"v");
}

/// `MEM-36`
#[test]
fn a_new_member_is_ready_when_it_votes_or_is_meant_to_stay_a_learner() {
    let cluster = bootstrap_with(1, |config| config.autopilot(false).promotion_delay(TIMEOUT * 10));
    let members = cluster.at(0).members();
    for member in [1, 2] {
        succeed(|| members.invite(format!("m{member}"), format!("m{member}:1")));
        cluster.start(member).wait().unwrap();
        let node = cluster.at(member);
        node.store().get("k").wait().unwrap();
        assert!(!node.status().is_ready);
        // On a busy machine, the call can time out at an earlier step.
        cluster.wait_until("the error names the promotion", || {
            let error = block_on(node.wait_ready(SOON)).unwrap_err();
            error.to_string().contains("before this member was ready")
        });

        std::thread::scope(|scope| {
            let ready = scope.spawn(|| node.wait_ready(TIMEOUT).wait());
            let id = node.id();
            succeed(|| if member == 1 { members.demote(id) } else { members.promote(id) });
            ready.join().unwrap().unwrap();
        });
        assert!(node.status().is_ready);
    }
    cluster.at(1).close(TIMEOUT).wait().unwrap();
    let status = cluster.at(1).status();
    assert!(!status.is_ready && status.obstacle.is_some());
}
