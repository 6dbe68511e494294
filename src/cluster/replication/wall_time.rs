//! Starts the jobs whose time has come, although the lease clock lags after an outage.
//!
//! A member that sees an overdue job sends its wall time to the leader. The leader states the
//! earlier of that time and its own in the log. Two clocks must agree, because one wrong clock
//! would otherwise start all future jobs. The only voter trusts its own clock.

use super::writes::WriteHandler;
use super::{RaftReplica, ServingState};
use crate::base::format::Format;
use crate::base::time::whole_millis;
use crate::cluster::envelope::EnvelopeBody;

/// Tells the leader if a job is overdue by the wall clock of this member.
pub(super) fn report_overdue_job(serving: &mut ServingState, replica: &mut RaftReplica) {
    let time = own_time(serving);
    let Some(leader) = serving.cx.role.leader.filter(|_| has_job_due_at(serving, time)) else {
        return;
    };
    if !serving.cx.is_leader() {
        serving.cx.send(leader, &EnvelopeBody::WallTime { time });
    } else if serving.is_only_voter() {
        confirm(serving, replica, time);
    }
}

/// Proposes a time that a member has `reported`, as far as the clock of this leader agrees.
pub(super) fn confirm(serving: &mut ServingState, replica: &mut RaftReplica, reported: u64) {
    let time = reported.min(own_time(serving));
    if serving.cx.is_leader() && has_job_due_at(serving, time) {
        WriteHandler::new(serving, replica).propose_wall_time(time);
    }
}

/// Returns the wall time of one heartbeat ago, in milliseconds since the Unix epoch.
///
/// Without an outage, the delay of a job ends within that margin, and the job needs no message.
fn own_time(serving: &ServingState) -> u64 {
    let now = serving.phase.wall_time(serving.cx.now);
    whole_millis(now.saturating_sub(serving.cx.settings.heartbeat))
}

fn has_job_due_at(serving: &ServingState, time: u64) -> bool {
    let machine = &serving.machine;
    machine.format() >= Format::SECOND
        && !machine.has_unfinished_command()
        && machine.jobs().first_start().is_some_and(|(start, _)| start <= time)
}
