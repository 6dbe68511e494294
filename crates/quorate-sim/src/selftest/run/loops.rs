//! Runs with loops: their phases, and the checks after the faults.
//!
//! The message of a failure begins with the violated property:
//!
//! | message | property |
//! |---|---|
//! | `loop ended` | A loop ends only with its process, or with `Ok` after it was stopped. |
//! | `work dropped` | Work with a valid guard gets the signal to stop, and the grace period. |
//! | `store unusable` | After the faults, the writes that end the troubles succeed. |
//! | `stalled at the quota` | In a full store, locks, elections, groups and shards get owners. |
//! | `loop stalled` | After the faults, every loop makes progress. |
//! | `no working leader` | Broken candidates delay a healthy one only for a bounded time. |
//! | `member missed` | A process that returns soon after an outage stays in all lists of a group. |
//! | `wrong members` | About a TTL after an outage, the lists have exactly the living processes. |
//! | `view stale` | Watchers, observers and caches show the final state. |
//! | `stop ignored` | A loop returns after a stop, and takes no work after an outer one. |
//! | `log not quiet` | Without loops, the log receives only the upkeep of the cluster. |
//! | `disconnect failed` | Every client can disconnect in the end. |
//!
//! The first two hold at all times. The others need a quorum, which corrupt disks can destroy.

use std::sync::Arc;
use std::time::Duration;

use super::values::is_any_value_lost;
use crate::check::model::Model;
use crate::checker::CheckOutcome;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::rng::SimRng;
use crate::selftest::workload::loops::{Duty, LoopInstance, LoopKind, LoopPlan, LoopWorkload};
use crate::selftest::workload::registry::Registry;
use crate::selftest::workload::{Endpoint, Endpoints};

/// The time limit of each check. It allows for the longest pause of a loop, the timeouts of
/// requests, the expiry of old sessions, and the turns of all rivals.
const BOUND: Duration = Duration::from_secs(60);

/// How long the log must be quiet. This exceeds the longest pause between two retries.
const QUIET_TIME: Duration = Duration::from_secs(6);

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The loops of a run, and their checks.
pub(super) struct LoopChecks {
    workload: Arc<LoopWorkload>,
    instances: Vec<Arc<LoopInstance>>,
}

impl LoopChecks {
    pub(super) fn start(endpoints: &Endpoints, plan: LoopPlan) -> Self {
        let workload = LoopWorkload::new(endpoints, plan);
        let instances = workload.start();
        Self { workload, instances }
    }

    /// Checks that every loop makes progress after the faults.
    pub(super) fn check_liveness(&self) -> Result<(), Failure> {
        self.cluster().run_until(BOUND, |cluster| cluster.shared.world.lock().is_unblocked())?;
        self.wait_for_end_of_troubles()?;
        // The keys of dead processes must expire first, or they would count as progress.
        self.cluster().run_for(self.workload.plan.ttl)?;
        if self.workload.is_filled() {
            self.check_progress("stalled at the quota", |instance| {
                !instance.kind.needs_space() && !instance.is_outranked()
            })?;
            self.workload.start_freeing();
            self.wait_for_end_of_troubles()?;
        }
        self.check_progress("loop stalled", |instance| !instance.is_outranked())?;
        self.stop(LoopInstance::is_preferred)?;
        self.check_progress("loop stalled", LoopInstance::is_outranked)
    }

    /// Stops the loops, tries a further election and a group, and checks that the writes end.
    pub(super) fn check_quiescence(&self, election_timeout: Duration) -> Result<(), Failure> {
        self.workload.stop_traffic();
        self.stop(|instance| !instance.kind.is_view())?;
        self.check_working_leader(election_timeout)?;
        let registry = Registry::new(self.cluster(), election_timeout);
        self.check_registry(&registry, election_timeout)?;
        registry.stop();
        self.wait_for_quiet_log()?;
        let is_view = |instance: &LoopInstance| instance.kind.is_view();
        self.wait_for_each("view stale", is_view, LoopInstance::check_view)?;
        self.stop(is_view)
    }

    /// Bounds the time without a working leader, while a healthy candidate and a quorum exist.
    fn check_working_leader(&self, election_timeout: Duration) -> Result<(), Failure> {
        let duty = Duty::start(&self.workload, election_timeout);
        // The healthy candidate first resigns after each write, and so waits for all broken ones.
        let bound = duty.longest_delay() + election_timeout * 2 + Duration::from_secs(1);
        self.bound_idle_time(&duty, bound, || duty.turns() >= 2)?;
        self.bound_idle_time(&duty, bound, || duty.settle())?;
        // It then keeps its role, however often the preferred candidate starts and crashes.
        let crashes = duty.crashes();
        self.bound_idle_time(&duty, duty.ttl / 2, || duty.crashes() >= crashes + 2)?;
        duty.stop();
        Ok(())
    }

    /// Runs the cluster until `is_done`, and fails if no leader works for longer than `bound`.
    fn bound_idle_time(
        &self,
        duty: &Duty,
        bound: Duration,
        is_done: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        self.wait_for("no working leader", || {
            let idle_time = duty.idle_time().filter(|_| self.cluster().has_quorum())?;
            if idle_time > bound {
                self.cluster()
                    .fail(format!("no working leader: for {idle_time:?} (limit {bound:?})"));
            }
            (!is_done()).then(|| "the healthy candidate gets no turn".to_owned())
        })
    }

    /// Takes a group of all processes through an outage, in which one further client dies.
    fn check_registry(
        &self,
        registry: &Arc<Registry>,
        election_timeout: Duration,
    ) -> Result<(), Failure> {
        let cluster = self.cluster();
        let mut endpoints = self.endpoints().members();
        endpoints.extend(self.endpoints().clients().into_iter().flatten());
        // Corruption from the time of the faults can still end a member.
        let is_intact = || {
            cluster.has_quorum()
                && endpoints.iter().all(|endpoint| cluster.is_serving(endpoint.process))
        };
        let (mortal, connect) = self.endpoints().start_extra_client();
        let Ok(store) = cluster.block_on(connect)? else { return Ok(()) };
        registry.add(&mortal, store);
        for endpoint in &endpoints {
            registry.add(&endpoint.name, endpoint.store.clone());
        }
        self.wait_for("wrong members", || registry.find_wrong_list().filter(|_| is_intact()))?;

        let mut rng = SimRng::for_component(cluster.seed(), "registry");
        cluster.run_for(rng.duration(Duration::ZERO, registry.ttl() / 3))?;
        cluster.crash_client(&mortal).expect("the client is running");
        registry.mark_dead(&mortal);
        let outage = rng.duration(Duration::ZERO, registry.ttl() * 3);
        let freezes = rng.chance(500_000);
        cluster.note(format!("an outage of {outage:?} begins for the registry"));
        for Endpoint { name, .. } in self.endpoints().members() {
            let begun = if freezes { cluster.pause(&name, outage) } else { cluster.isolate(&name) };
            begun.expect("the member exists");
        }
        registry.begin_outage();
        // A single voter keeps its quorum in a partition.
        cluster.run_until(outage, |_| registry.quorum_returned_at().is_some())?;
        cluster.heal();

        self.wait_for("store unusable", || {
            let is_waiting = registry.quorum_returned_at().is_none() && is_intact();
            is_waiting.then(|| "no write succeeds after the outage".to_owned())
        })?;
        cluster.run_for(registry.ttl() + election_timeout * 2)?;
        if !is_intact() {
            return Ok(());
        }
        // The rest of the grace is for the writes of the registration.
        if let Some(name) = registry.find_missed(election_timeout * 4) {
            cluster.fail(format!("member missed: {name}, after an outage of {outage:?}"));
        } else if let Some(problem) = registry.find_wrong_list() {
            cluster.fail(format!("wrong members: {problem}, after an outage of {outage:?}"));
        }
        cluster.failure().map_or(Ok(()), Err)
    }

    pub(super) fn check_disconnects(&self) -> Result<(), Failure> {
        let cluster = self.cluster();
        for Endpoint { name, store, .. } in self.endpoints().clients().into_iter().flatten() {
            if let Err(error) = cluster.block_on(store.disconnect())? {
                cluster.fail(format!("disconnect failed: {name}: {error}"));
            }
        }
        cluster.failure().map_or(Ok(()), Err)
    }

    fn wait_for_end_of_troubles(&self) -> Result<(), Failure> {
        self.wait_for("store unusable", || {
            self.workload.has_troubles().then(|| "a write of the workload keeps failing".to_owned())
        })
    }

    fn check_progress(
        &self,
        property: &str,
        is_selected: impl Fn(&LoopInstance) -> bool,
    ) -> Result<(), Failure> {
        let since = self.endpoints().replay.lock().model.revision();
        self.wait_for_each(property, is_selected, |instance, model| {
            instance.check_progress(model, since)
        })
    }

    fn stop(&self, is_selected: impl Fn(&LoopInstance) -> bool) -> Result<(), Failure> {
        let selected = || self.instances.iter().filter(|instance| is_selected(instance));
        for instance in selected() {
            instance.stop();
        }
        self.wait_for("stop ignored", || {
            let running = selected().find(|instance| !instance.has_stopped())?;
            Some(format!("{running} still runs"))
        })
    }

    fn wait_for_quiet_log(&self) -> Result<(), Failure> {
        let clock = self.cluster().clock();
        let mut last_index = None;
        let mut quiet_since = clock.now();
        self.wait_for("log not quiet", || {
            let request = self.endpoints().replay.lock().last_request.clone()?;
            if last_index != Some(request.index) {
                last_index = Some(request.index);
                quiet_since = clock.now();
            }
            (clock.now() < quiet_since + QUIET_TIME)
                .then(|| format!("entry {} is {:?}", request.index, request.command))
        })
    }

    /// Waits until each selected loop has passed `check` once.
    fn wait_for_each(
        &self,
        property: &str,
        is_selected: impl Fn(&LoopInstance) -> bool,
        check: impl Fn(&LoopInstance, &Model) -> CheckOutcome,
    ) -> Result<(), Failure> {
        let mut pending = self.instances.clone();
        pending.retain(|instance| is_selected(instance));
        let excuses_from = self.cluster().clock().now() + BOUND;
        self.wait_for(property, || {
            // A value that no member has can be a schedule, or a key that a view must show.
            if self.cluster().clock().now() >= excuses_from && is_any_value_lost(self.cluster()) {
                pending.retain(|instance| {
                    !instance.kind.is_view() && instance.kind != LoopKind::RunSchedules
                });
            }
            let model = &self.endpoints().replay.lock().model;
            pending.retain(|instance| check(instance, model).is_err());
            let first = pending.first()?;
            check(first, model).err().map(|problem| format!("{first}: {problem}"))
        })
    }

    /// Runs the cluster until `find_problem` returns `None`, or until no quorum is left.
    fn wait_for(
        &self,
        property: &str,
        mut find_problem: impl FnMut() -> Option<String>,
    ) -> Result<(), Failure> {
        let cluster = self.cluster();
        let deadline = cluster.clock().now() + BOUND;
        while let Some(problem) = find_problem() {
            let is_starting = cluster.shared.world.lock().machines.is_any_down();
            if !is_starting && !cluster.has_quorum() {
                break;
            }
            if cluster.clock().now() >= deadline {
                cluster.fail(format!("{property}: {problem} (after {BOUND:?})"));
            }
            cluster.run_for(CHECK_INTERVAL)?;
        }
        Ok(())
    }

    pub(super) fn endpoints(&self) -> &Endpoints {
        &self.workload.endpoints
    }

    fn cluster(&self) -> &Cluster {
        &self.endpoints().cluster
    }
}
