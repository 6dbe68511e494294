//! Deployments, in which the votes move between old and new replicas.

use std::time::Duration;

use super::events::FleetRound;
use super::workload::{FleetWorkload, MEMBERS};

const ZONES: [&str; 3] = ["zone=x", "zone=y", "zone=z"];

pub(crate) fn scale(round: &mut FleetRound) {
    orderly(round, "3 to 9", |round| {
        start_group(round, &[None; 6]);
    });
    let mut victims = round.cluster.running();
    round.rng.shuffle(&mut victims);
    orderly(round, "9 to 3", |round| round.cluster.stop(&victims[MEMBERS..]));
}

pub(crate) fn blue_green(round: &mut FleetRound) {
    let old = round.cluster.running();
    start_group(round, &[None; MEMBERS]);
    orderly(round, "blue-green: the old ones close", |round| round.cluster.stop(&old));
}

pub(crate) fn roll_back(round: &mut FleetRound) {
    orderly(round, "rollback: the new ones close", |round| {
        let new = start_group(round, &[None; MEMBERS]);
        round.cluster.stop(&new);
    });
}

pub(crate) fn surge(round: &mut FleetRound) {
    orderly(round, "surge with new names", |round| {
        for old in round.cluster.running() {
            start_group(round, &[None]);
            round.cluster.stop(&[old]);
        }
    });
    let first = round.cluster.running()[0];
    restart(round, first);
}

pub(crate) fn close_all(round: &mut FleetRound) {
    let extra = start_group(round, &[None; 2]);
    let all = round.cluster.running();
    round.begin();
    round.cluster.stop(&all);
    round.cluster.restart(&all);
    round.finish("five close and start (no quorum)", "leader");
    round.cluster.stop(&extra);
}

pub(crate) fn lose_extra_replicas(round: &mut FleetRound) {
    let voters = round.cluster.running();
    for restarted in [&[][..], &voters] {
        let extra = start_group(round, &[Some("may_vote=false"); 3]);
        for &voter in restarted {
            restart(round, voter);
        }
        orderly(round, "three without volumes crash", |round| round.cluster.kill(&extra));
    }
}

pub(crate) fn grow_from_one(round: &mut FleetRound) {
    let old = round.cluster.running();
    round.cluster.run_command(old[0], "voters 1");
    wait_for_votes(&mut round.cluster, |voters| voters.len() == 1);
    round.cluster.stop(&old[1..]);
    round.cluster.run_command(old[0], "voters 3");
    orderly(round, "1 to 3, and a new disk is lost", |round| {
        let first = start_group(round, &[None]);
        round.cluster.kill(&first);
        round.cluster.run_until_acknowledged(20);
        start_group(round, &[None; 2]);
    });
}

pub(crate) fn lose_joiners(round: &mut FleetRound) {
    let via = round.cluster.running()[0];
    let is_joining = |role: &str| role == "learner";
    // A replica can complete its join before the kill.
    while round.cluster.list_members(via).iter().filter(|listed| is_joining(&listed.role)).count()
        < 2
    {
        let [address] = round.choose_free_addresses();
        let joiner = round.cluster.add(address);
        while !round.cluster.log(joiner).contains("joined a cluster") {
            round.cluster.run_for(Duration::from_millis(1));
        }
        round.cluster.kill(&[joiner]);
    }
    let ([victim], hits) = round.begin_with_victims();
    round.cluster.kill(&[victim]);
    start_group(round, &[None]);
    round.finish("two joiners and a voter die", hits);
}

/// Kills the first three replicas. They have no `zone` setting, so they count as one zone.
pub(crate) fn lose_zone(round: &mut FleetRound) {
    let old = round.cluster.running();
    start_group(round, &ZONES.map(Some));
    wait_for_votes(&mut round.cluster, |voters| {
        voters.len() == MEMBERS && voters.iter().filter(|voter| old.contains(voter)).count() == 1
    });
    let hits = if old.contains(&round.cluster.find_leader()) { "leader" } else { "follower" };
    round.begin();
    round.cluster.kill(&old);
    round.finish("a zone with three of six fails", hits);
}

/// Runs an event in which no write may fail, and no replica that stays may lose its session.
fn orderly(round: &mut FleetRound, name: &str, event: impl FnOnce(&mut FleetRound)) {
    round.begin();
    let before = sessions(&mut round.cluster);
    round.cluster.errors.clear();
    event(round);
    round.finish(name, "-");
    assert_eq!(round.cluster.errors, [""; 0], "writes have failed");
    for (process, session) in sessions(&mut round.cluster) {
        let old = before.iter().find(|(earlier, _)| *earlier == process);
        assert!(old.is_none_or(|(_, old)| *old == session), "{old:?} has lost its session");
    }
}

/// Returns the number of each running process, and its session in the election.
fn sessions(cluster: &mut FleetWorkload) -> Vec<(u64, String)> {
    cluster.retry(|cluster| {
        let lines = cluster.list(cluster.running()[0], "candidates");
        let session = |member: usize| {
            let start = format!("  {} ", cluster.machines[member].name);
            // The session of a killed process stays until its lease expires.
            match Vec::from_iter(lines.iter().filter(|line| line.starts_with(&start)))[..] {
                [only] => Ok((cluster.process_number(member), only.clone())),
                _ => Err(format!("one candidacy of{start}in {lines:?}")),
            }
        };
        cluster.running().into_iter().map(session).collect()
    })
}

/// Starts a replica for each setting, and waits until all of them are ready.
///
/// As in a real deployment, a replica receives writes only once it is ready. Replicas join two at a
/// time, so on a busy machine the last ones need longer than a write waits.
fn start_group(round: &mut FleetRound, settings: &[Option<&str>]) -> Vec<usize> {
    let start = |setting: &Option<&str>| {
        let [address] = round.choose_free_addresses();
        let member = round.cluster.prepare(address);
        round.cluster.machines[member].settings.extend(setting.map(str::to_owned));
        round.cluster.machines[member].is_stray = true;
        round.cluster.restart(&[member]);
        member
    };
    let group: Vec<_> = settings.iter().map(start).collect();
    for &member in &group {
        round.cluster.run_command(member, "ready");
        round.cluster.machines[member].is_stray = false;
    }
    group
}

/// Restarts a replica, and checks that the others accept writes meanwhile.
fn restart(round: &mut FleetRound, member: usize) {
    orderly(round, "one replica restarts", |round| {
        round.cluster.stop(&[member]);
        round.cluster.run_until_all_write();
        round.cluster.restart(&[member]);
    });
}

/// Waits until the positions of the voters meet a condition.
fn wait_for_votes(cluster: &mut FleetWorkload, holds: impl Fn(&[usize]) -> bool) {
    cluster.retry(|cluster| {
        let mut voters = cluster.running();
        let list = cluster.list_members(cluster.running()[0]);
        voters.retain(|member| {
            list.iter()
                .any(|listed| listed.is_voter() && listed.name == cluster.machines[*member].name)
        });
        if holds(&voters) { Ok(()) } else { Err(format!("other voters than in {list:#?}")) }
    });
}
