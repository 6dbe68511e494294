//! In format 1 the members measure no links, and the leader only assumes how fit the others are.

use super::callers::{Callers, Workload};
use super::testbed::Testbed;
use super::{GRACE, Priority, Role, SECOND};
use quorate::internals::Core;
use quorate_sim::Failure;

fn in_first_format(role: Role) -> Result<Testbed, Failure> {
    let bed = Testbed::with_config(0, role, Priority::Equal, |config| config.max_format(1))?;
    let format = |core: &Core| core.machine().format().get();
    assert_eq!(bed.inspect(&bed.subject, format), Some(1));
    Ok(bed)
}

/// MEM-64
#[test]
fn a_leader_whose_disk_hangs_hands_over() -> Result<(), Failure> {
    let mut bed = in_first_format(Role::Leader)?;
    bed.stall_disk(&bed.subject, GRACE).unwrap();
    Callers::start(&bed, &bed.others(), Workload::default());
    let has_moved = |bed: &Testbed| bed.leader().is_some_and(|leader| leader != bed.subject);
    assert!(bed.time_until(SECOND * 2, has_moved)?.is_some());
    Ok(())
}

/// MEM-64, MEM-65: The first slow sync looks like a hanging disk.
#[test]
fn slow_disks_do_not_keep_moving_the_leadership() -> Result<(), Failure> {
    let mut bed = in_first_format(Role::Leader)?;
    Callers::start(&bed, &bed.names(), Workload::default());
    bed.set_all_syncs(SECOND * 3);
    bed.run(GRACE * 6)?;
    assert!(bed.moves.leader <= 2 && bed.leader().is_some(), "{} moves", bed.moves.leader);
    Ok(())
}

/// MEM-64: A standby would only seem to have better links than the voters.
#[test]
fn a_cut_link_between_followers_moves_no_vote() -> Result<(), Failure> {
    let mut bed = in_first_format(Role::Standby)?;
    let is_follower = |name: &String| bed.role_of(name) == Role::Follower;
    let followers = Vec::from_iter(bed.names().into_iter().filter(is_follower));
    bed.cut(&followers[0], &followers[1]).unwrap();
    bed.run(GRACE * 2)?;
    assert_eq!(bed.moves.voters, 0);
    Ok(())
}
