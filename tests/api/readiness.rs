//! When a member is ready.

use std::sync::Arc;

use futures_executor::block_on;
use quorate::internals::disk::MemoryDisk;
use quorate::members::MemberRole;
use quorate::{ErrorKind, LocalCluster};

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

/// `DUR-45`
#[test]
fn one_call_answers_a_readiness_probe() -> quorate::Result<()> {
    let cluster = LocalCluster::new(3, |_, config| config.segment_bytes(4 << 20))?;
    let disks = [(); 3].map(|()| MemoryDisk::new());
    for (member, disk) in disks.iter().enumerate() {
        cluster.start_with(member, cluster.config(member).vfs(Arc::new(disk.clone()))).wait()?;
    }
    let probe =
        |member| cluster.at(member).check_readiness(TIMEOUT).wait().map_err(|error| error.kind());
    assert_eq!([0, 1, 2].map(probe), [Ok(()); 3]);

    disks[2].set_capacity(Some(disks[2].used() + (12 << 20)));
    while cluster.store(2)?.put("k", vec![0; 64 << 10]).wait().is_ok() {}
    cluster.wait_until("the full member fails", || probe(2) == Err(ErrorKind::NoSpace));
    cluster.at(2).wait_ready(TIMEOUT).wait()?;
    assert_eq!(probe(0), Ok(()));

    disks[2].set_capacity(None);
    cluster.wait_until("the member passes again", || probe(2).is_ok());
    cluster.at(2).begin_stop();
    assert_eq!(probe(2), Err(ErrorKind::Closed));
    Ok(())
}
