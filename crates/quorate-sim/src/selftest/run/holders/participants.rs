//! Checks of barriers and elections with several participants, without faults.
//!
//! No call may return too early, and every call must eventually return.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::cleanup::Participant;
use crate::check::lock::{HOLDER_SCOPE, QueueName};
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::selftest::holder_checks::HolderChecks;
use crate::selftest::run::{RECOVERY_ELECTIONS, RunSettings, retry_until_none};
use crate::selftest::workload::election_names;

use quorate::barrier::BarrierGuard;
use quorate::election::{Election, Leadership};

/// The results of concurrent calls, in the order in which the calls returned.
pub(super) struct ConcurrentCalls<T> {
    cluster: Cluster,
    all: Arc<Mutex<Vec<T>>>,
    /// Whether a call has failed because its member installed a snapshot instead of applying the
    /// call's entry. The number of results is then not checked.
    ///
    /// This can happen without a fault, if the leader keeps few entries after its snapshot.
    is_void: Arc<Mutex<bool>>,
}

impl<T: Send + 'static> ConcurrentCalls<T> {
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self { cluster: cluster.clone(), all: Arc::default(), is_void: Arc::default() }
    }

    /// Makes a call in the background. The call must not fail.
    pub(super) fn start(&self, call: impl Future<Output = quorate::Result<T>> + Send + 'static) {
        let cluster = self.cluster.clone();
        let all = Arc::clone(&self.all);
        let is_void = Arc::clone(&self.is_void);
        self.cluster.spawn(async move {
            match call.await {
                Ok(returned) => all.lock().push(returned),
                Err(_) if *is_void.lock() => {}
                Err(error) if error.to_string().contains("installed a snapshot") => {
                    *is_void.lock() = true;
                }
                Err(error) => cluster.fail(format!("REC-37: call failed without a fault: {error}")),
            }
        });
    }

    /// Waits until `count` calls have returned, and checks that no further call returns.
    pub(super) fn expect_returned(
        &self,
        settings: &RunSettings,
        count: usize,
        message: &str,
    ) -> Result<(), Failure> {
        let returned = || self.all.lock().len();
        self.cluster.run_until(settings.election * RECOVERY_ELECTIONS, |_| {
            returned() >= count || self.is_void()
        })?;
        self.cluster.run_for(settings.election)?;
        if returned() != count && !self.is_void() {
            let returned = returned();
            self.cluster.fail(format!("{message}: {returned} calls returned (expected {count})"));
        }
        self.cluster.failure().map_or(Ok(()), Err)
    }

    fn is_void(&self) -> bool {
        *self.is_void.lock()
    }

    fn take(&self) -> Vec<T> {
        std::mem::take(&mut *self.all.lock())
    }
}

/// Checks that all callers wait for a held barrier, and continue when it is released (`REC-37`).
pub(super) fn check_barrier(
    cluster: &Cluster,
    settings: &RunSettings,
    participants: &[Participant],
) -> Result<(), Failure> {
    const NAME: &str = "probe";
    let Some(Participant { store, .. }) = participants.first() else { return Ok(()) };
    if !cluster.block_on(store.barrier(NAME).set())?.is_ok_and(|is_created| is_created) {
        cluster.fail("REC-37: a new barrier could not be held without a fault");
    }

    let passed = ConcurrentCalls::new(cluster);
    for Participant { store, .. } in participants {
        passed.start(store.barrier(NAME).pass());
    }
    passed.expect_returned(settings, 0, "REC-37: waiting for a held barrier")?;
    // If the release fails, the check below reports the waiting calls.
    let _ = cluster.block_on(store.barrier(NAME).release())?;
    passed.expect_returned(settings, participants.len(), "REC-37: waiting for a released barrier")
}

/// Checks that a double barrier opens only when all participants have entered (`REC-38`).
///
/// Likewise, `leave` must return only when all participants are leaving.
pub(super) fn check_double_barrier(
    cluster: &Cluster,
    settings: &RunSettings,
    participants: &[Participant],
) -> Result<(), Failure> {
    const NAME: &str = "probe";
    let Some((Participant { store: last, session }, others)) = participants.split_last() else {
        return Ok(());
    };
    let count = participants.len();
    let entered = ConcurrentCalls::new(cluster);
    for Participant { store, session } in others {
        entered.start(store.double_barrier(NAME, count).enter().session(session));
    }
    entered.expect_returned(
        settings,
        0,
        "REC-38: entering a double barrier without the last participant",
    )?;

    entered.start(last.double_barrier(NAME, count).enter().session(session));
    entered.expect_returned(
        settings,
        count,
        "REC-38: entering a double barrier with all participants",
    )?;
    if entered.is_void() {
        return Ok(());
    }

    let left = ConcurrentCalls::new(cluster);
    let mut all = entered.take();
    let last_guard = all.pop();
    for entered in all {
        left.start(entered.leave());
    }
    left.expect_returned(
        settings,
        0,
        "REC-38: leaving a double barrier without the last participant",
    )?;
    if let Some(last_guard) = last_guard {
        left.start(BarrierGuard::leave(last_guard));
    }
    left.expect_returned(settings, count, "REC-38: leaving a double barrier with all participants")
}

/// Checks that a higher-priority candidate is elected before an earlier candidate (`REC-17`).
pub(super) fn check_priority(
    cluster: &Cluster,
    settings: &RunSettings,
    one: &Participant,
    other: &Participant,
) -> Result<(), Failure> {
    const NAME: &str = "probe";
    let elected = ConcurrentCalls::new(cluster);
    elected.start(one.store.election(NAME).campaign("first").session(&one.session));
    elected.expect_returned(settings, 1, "REC-16: campaigning as the only candidate")?;
    elected.start(other.store.election(NAME).campaign("usual").session(&other.session));
    elected.expect_returned(settings, 1, "REC-16: campaigning while another candidate leads")?;
    elected.start(
        one.store
            .election(NAME)
            .priority(5)
            .preempt_delay(Duration::ZERO)
            .campaign("preferred")
            .session(&one.session),
    );
    elected.expect_returned(
        settings,
        1,
        "REC-16: campaigning with priority while another candidate leads",
    )?;

    for expected in ["first", "preferred", "usual"] {
        let Some(leadership) = elected.take().pop() else { break };
        let leader = cluster.block_on(other.store.election(NAME).leader())?.ok().flatten();
        if leader
            .as_ref()
            .is_none_or(|leader| leader.value != expected || leader.token != leadership.token())
        {
            cluster.fail(format!("REC-22: the leader is {leader:?} (expected {expected:?})"));
        }
        check_outranked(cluster, settings, &leadership, expected == "first")?;
        resign(cluster, leadership)?;
        let next = usize::from(expected != "usual");
        elected.expect_returned(
            settings,
            next,
            "REC-25: campaigning when the leader has resigned",
        )?;
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Checks that all observers of an election see a new leader and its resignation (`REC-23`).
pub(super) fn check_observers(
    cluster: &Cluster,
    settings: &RunSettings,
    checks: &HolderChecks,
    participant: &Participant,
) -> Result<(), Failure> {
    let Participant { store, session } = participant;
    for name in election_names() {
        let election = store.scoped(HOLDER_SCOPE).election(name.clone());
        match cluster.block_on(election.campaign("probe").session(session))? {
            Ok(leadership) => {
                check_observed(cluster, settings, checks, &name, &election)?;
                resign(cluster, leadership)?;
            }
            Err(error) => cluster.fail(format!("REC-16: campaign failed without a fault: {error}")),
        }
        check_observed(cluster, settings, checks, &name, &election)?;
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Checks that all observers of an election soon see its current state.
fn check_observed(
    cluster: &Cluster,
    settings: &RunSettings,
    checks: &HolderChecks,
    name: &str,
    election: &Election,
) -> Result<(), Failure> {
    let leadership = match cluster.block_on(election.leader())? {
        Ok(leader) => leader.map(|leader| (leader.token, leader.value)),
        Err(error) => {
            cluster.fail(format!("REC-22: reading the leader failed without a fault: {error}"));
            return Ok(());
        }
    };
    let directory = QueueName::reserved("election", name).directory();
    let unseen = retry_until_none(cluster, settings, || {
        checks.find_lagging_observer(&directory, &leadership)
    })?;
    if let Some(message) = unseen {
        cluster.fail(message);
    }
    Ok(())
}

/// Checks that a leader is notified if and only if a higher-priority candidate is waiting.
fn check_outranked(
    cluster: &Cluster,
    settings: &RunSettings,
    leadership: &Leadership,
    expected: bool,
) -> Result<(), Failure> {
    let returned = ConcurrentCalls::new(cluster);
    let outranked = leadership.outranked();
    returned.start(async move {
        outranked.await;
        Ok(())
    });
    returned.expect_returned(
        settings,
        usize::from(expected),
        "REC-16: waiting for a preferred candidate",
    )
}

fn resign(cluster: &Cluster, leadership: Leadership) -> Result<(), Failure> {
    match cluster.block_on(async move { leadership.resign().await })? {
        Ok(true) => Ok(()),
        resigned => {
            cluster.fail(format!("REC-21: the resignation returned {resigned:?}"));
            Ok(())
        }
    }
}
