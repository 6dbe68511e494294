//! Checks of queues, barriers and elections with several participants, without faults.
//!
//! No call may return too early, and every call must return in the end.

use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;

use super::recipes::Party;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::held::HolderChecks;
use crate::run::{LIVE_WITHIN, Setting, soon_none};
use crate::workload::election_names;

use quorate::barrier::BarrierGuard;
use quorate::election::{Election, Leadership};

/// The results of concurrent calls, in the order in which the calls returned.
struct Told<T> {
    cluster: Cluster,
    all: Arc<Mutex<Vec<T>>>,
}

impl<T: Send + 'static> Told<T> {
    fn new(cluster: &Cluster) -> Self {
        Self { cluster: cluster.clone(), all: Arc::default() }
    }

    /// Makes a call in the background. The call must not fail.
    fn wait(&self, call: impl Future<Output = quorate::Result<T>> + Send + 'static) {
        let (cluster, all) = (self.cluster.clone(), Arc::clone(&self.all));
        self.cluster.spawn(async move {
            match call.await {
                Ok(told) => all.lock().push(told),
                Err(error) => cluster.fail(format!("REC-37: call failed without a fault: {error}")),
            }
        });
    }

    /// Waits until `count` calls have returned, and checks that no more of them return.
    fn are(&self, setting: &Setting, count: usize, what: &str) -> Result<(), Failure> {
        let told = || self.all.lock().len();
        self.cluster.run_until(setting.election * LIVE_WITHIN, |_| told() >= count)?;
        self.cluster.run_for(setting.election)?;
        if told() != count {
            let told = told();
            self.cluster.fail(format!("{what}: {told} calls returned (expected {count})"));
        }
        self.cluster.failure().map_or(Ok(()), Err)
    }

    fn take(&self) -> Vec<T> {
        std::mem::take(&mut *self.all.lock())
    }
}

/// Checks that all callers wait for a held barrier, and continue when it is released (`REC-37`).
pub(super) fn pass(cluster: &Cluster, setting: &Setting, parties: &[Party]) -> Result<(), Failure> {
    const NAME: &str = "k/gates/peace";
    let Some(Party { store, .. }) = parties.first() else { return Ok(()) };
    if !cluster.block_on(store.barrier(NAME).hold())?.is_ok_and(|mine| mine) {
        cluster.fail("REC-37: a new barrier could not be held without a fault");
    }
    let passed = Told::new(cluster);
    for Party { store, .. } in parties {
        passed.wait(store.barrier(NAME).pass());
    }
    passed.are(setting, 0, "REC-37: waiting for a held barrier")?;
    drop(cluster.block_on(store.barrier(NAME).release())?);
    passed.are(setting, parties.len(), "REC-37: waiting for a released barrier")
}

/// Checks that each added item of a queue goes to one waiting consumer (`REC-40`).
pub(super) fn give(cluster: &Cluster, setting: &Setting, parties: &[Party]) -> Result<(), Failure> {
    const NAME: &str = "k/jobs/peace";
    let given = Told::new(cluster);
    for Party { store, .. } in parties {
        given.wait(store.queue(NAME).dequeue());
    }
    given.are(setting, 0, "REC-40: taking items from an empty queue")?;
    for (number, Party { store, .. }) in parties.iter().enumerate() {
        drop(cluster.block_on(store.queue(NAME).enqueue(number.to_string()))?);
        given.are(setting, number + 1, "REC-40: taking items that were added one by one")?;
    }
    Ok(())
}

/// Checks that a double barrier opens only when all participants have come (`REC-38`).
///
/// The same must apply when they leave.
pub(super) fn enter(
    cluster: &Cluster,
    setting: &Setting,
    parties: &[Party],
) -> Result<(), Failure> {
    const NAME: &str = "k/parties/peace";
    let Some((Party { store: last, session }, others)) = parties.split_last() else {
        return Ok(());
    };
    let count = parties.len();
    let entered = Told::new(cluster);
    for Party { store, session } in others {
        entered.wait(store.double_barrier(NAME, count).enter(session));
    }
    entered.are(setting, 0, "REC-38: entering a double barrier without the last participant")?;
    entered.wait(last.double_barrier(NAME, count).enter(session));
    entered.are(setting, count, "REC-38: entering a double barrier with all participants")?;
    let (left, mut all) = (Told::new(cluster), entered.take());
    let one = all.pop();
    for entered in all {
        left.wait(entered.leave());
    }
    left.are(setting, 0, "REC-38: leaving a double barrier without the last participant")?;
    one.map(BarrierGuard::leave).into_iter().for_each(|leave| left.wait(leave));
    left.are(setting, count, "REC-38: leaving a double barrier with all participants")
}

/// Checks that a candidate with a higher priority is elected before an earlier one (`REC-17`).
pub(super) fn prefer(
    cluster: &Cluster,
    setting: &Setting,
    one: &Party,
    other: &Party,
) -> Result<(), Failure> {
    const NAME: &str = "k/seats/peace";
    let elected = Told::new(cluster);
    elected.wait(one.store.election(NAME).campaign(&one.session, "first"));
    elected.are(setting, 1, "REC-16: campaigning as the only candidate")?;
    elected.wait(other.store.election(NAME).campaign(&other.session, "usual"));
    elected.are(setting, 1, "REC-16: campaigning while another candidate leads")?;
    elected.wait(one.store.election(NAME).priority(5).campaign(&one.session, "preferred"));
    elected.are(setting, 1, "REC-16: campaigning with priority while another candidate leads")?;
    for expected in ["first", "preferred", "usual"] {
        let Some(leads) = elected.take().pop() else { break };
        let leader = cluster.block_on(other.store.election(NAME).leader())?.ok().flatten();
        if leader.as_ref().is_none_or(|it| it.value != expected || it.token != leads.token()) {
            cluster.fail(format!("REC-22: the leader is {leader:?} (expected {expected:?})"));
        }
        outranked(cluster, setting, &leads, expected == "first")?;
        resign(cluster, leads)?;
        let next = usize::from(expected != "usual");
        elected.are(setting, next, "REC-25: campaigning when the leader has resigned")?;
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Checks that all observers of an election see a new leader and its resignation (`REC-23`).
pub(super) fn observe(
    cluster: &Cluster,
    setting: &Setting,
    checks: &HolderChecks,
    participant: &Party,
) -> Result<(), Failure> {
    let Party { store, session } = participant;
    for name in election_names() {
        let election = store.election(name.clone());
        match cluster.block_on(election.campaign(session, "peace"))? {
            Ok(leads) => {
                is_seen(cluster, setting, checks, &name, &election)?;
                resign(cluster, leads)?;
            }
            Err(error) => cluster.fail(format!("REC-16: campaign failed without a fault: {error}")),
        }
        is_seen(cluster, setting, checks, &name, &election)?;
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Checks that all observers of an election soon see its current state.
fn is_seen(
    cluster: &Cluster,
    setting: &Setting,
    checks: &HolderChecks,
    name: &str,
    election: &Election,
) -> Result<(), Failure> {
    let leads = match cluster.block_on(election.leader())? {
        Ok(leader) => leader.map(|it| (it.token, it.value)),
        Err(error) => {
            cluster.fail(format!("REC-22: reading the leader failed without a fault: {error}"));
            return Ok(());
        }
    };
    let directory = format!("{name}/");
    let unseen = soon_none(cluster, setting, || checks.unseen(directory.as_bytes(), &leads))?;
    unseen.into_iter().for_each(|what| cluster.fail(what));
    Ok(())
}

/// Checks that a leader is notified if a preferred candidate waits, and only then.
fn outranked(
    cluster: &Cluster,
    setting: &Setting,
    leads: &Leadership,
    is_so: bool,
) -> Result<(), Failure> {
    let (told, outranked) = (Told::new(cluster), leads.outranked());
    told.wait(async move {
        outranked.await;
        Ok(())
    });
    told.are(setting, usize::from(is_so), "REC-16: waiting for a preferred candidate")
}

fn resign(cluster: &Cluster, leads: Leadership) -> Result<(), Failure> {
    match cluster.block_on(async move { leads.resign().await })? {
        Ok(true) => Ok(()),
        resigned => {
            cluster.fail(format!("REC-21: the resignation returned {resigned:?}"));
            Ok(())
        }
    }
}
