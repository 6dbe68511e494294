//! The troubles that loops must survive, beside the faults of the profile.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::plan::{MAX_PENDING_REQUESTS, QuotaFiller};
use super::traffic::FILLING_JOB;
use super::{LoopWorkload, NAME, POLL_INTERVAL};
use crate::check::lock::HOLDER_SCOPE;
use crate::check::replay::clients::GUEST;
use quorate::{Access, ErrorKind, KeyRange, Result};

/// The number of bursts of puts in a flood.
const FLOOD_BURSTS: u32 = 4;

/// The longest time between a change of access and the end of the links with the old access.
const MAX_LINK_DELAY: Duration = Duration::from_millis(500);

/// The longest time by which an outage exceeds the TTL. Requests can time out within this time.
const MAX_OUTAGE_EXCESS: Duration = Duration::from_secs(8);

/// The sizes of the values that fill the quota. Each size is used until the store rejects it.
const FILLER_BYTES: [usize; 3] = [16 << 10, 2 << 10, 200];

const FILLER_PREFIX: &str = "filler/";

/// The delay of the jobs that fill the quota, so that they usually fail in a full store.
const FILLER_DELAY: Duration = Duration::from_secs(1);

impl LoopWorkload {
    pub(super) fn start_troubles(self: &Arc<Self>) {
        if self.plan.has_overload {
            self.start_trouble(Arc::clone(self).flood());
        }
        if self.plan.has_compactions {
            self.start_trouble(Arc::clone(self).compact());
        }
        if self.plan.has_access_changes {
            self.replace_links(0);
            self.start_trouble(Arc::clone(self).change_access());
        }
        if self.plan.has_outages {
            self.start_trouble(Arc::clone(self).cause_outage());
        }
        if let Some(filler) = self.plan.filler {
            self.start_trouble(Arc::clone(self).fill_quota(filler));
        }
    }

    fn start_trouble(self: &Arc<Self>, trouble: impl Future<Output = ()> + Send + 'static) {
        let workload = Arc::clone(self);
        self.troubles.fetch_add(1, Ordering::Relaxed);
        self.cluster().spawn(async move {
            trouble.await;
            workload.troubles.fetch_sub(1, Ordering::Relaxed);
        });
    }

    /// Waits for the next of about `count` events in a run. Returns false if the faults end first.
    async fn wait_for_next(&self, count: u32) -> bool {
        let pause = self.fork_rng().duration(Duration::ZERO, self.plan.until * 2 / count);
        self.sleep(pause.min(self.time_left())).await;
        !self.time_left().is_zero()
    }

    pub(super) fn time_left(&self) -> Duration {
        self.plan.until.saturating_sub(self.now())
    }

    /// Sends more puts through a member than it accepts.
    async fn flood(self: Arc<Self>) {
        while self.wait_for_next(3).await {
            let member = self.any_member().await;
            self.cluster().note(format!("puts flood {}", member.name));
            // Stalled disks keep the puts pending. A long overload would otherwise need thousands.
            let stall = self.fork_rng().duration(Duration::ZERO, POLL_INTERVAL * FLOOD_BURSTS * 2);
            for name in self.cluster().names() {
                let stalled = self.cluster().stall_disk(&name, stall.min(self.time_left()));
                stalled.expect("the member exists");
            }
            for _ in 0..FLOOD_BURSTS {
                for _ in 0..MAX_PENDING_REQUESTS {
                    self.send(member.store.put("flood", ""));
                }
                self.sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn compact(self: Arc<Self>) {
        while self.wait_for_next(20).await {
            let member = self.any_member().await;
            let newest = self.endpoints.replay.lock().model.revision();
            self.send(member.store.compact(newest));
        }
    }

    /// Changes the attribute on which the access of the clients depends, and then ends their links.
    async fn change_access(self: Arc<Self>) {
        let mut version = 0;
        while self.wait_for_next(4).await {
            loop {
                let attributes = self.any_member().await.store.attributes();
                match attributes.put(access_attribute(version), "outdated").await {
                    Ok(()) => break,
                    Err(_) => self.sleep(POLL_INTERVAL).await,
                }
            }
            self.sleep_up_to(MAX_LINK_DELAY).await;
            version += 1;
            self.replace_links(version);
        }
    }

    /// Ends the links of the clients. Their next links have this version of the same rights.
    fn replace_links(&self, version: u32) {
        self.cluster().note(format!("the clients get version {version} of their access"));
        let access = Access::all().administration().only_while(access_attribute(version), None);
        let mut world = self.cluster().shared.world.lock();
        for position in world.clients.running() {
            let client = world.clients.get_mut(position).expect("the client is running");
            if !client.name.starts_with(GUEST) {
                client.access = access.clone();
                world.connections.reset(position, [true; 2]);
            }
        }
    }

    /// Kills or pauses all members for longer than the TTL, or until the faults end.
    async fn cause_outage(self: Arc<Self>) {
        self.sleep_up_to(self.plan.until / 2).await;
        let mut rng = self.fork_rng();
        let duration = self.plan.ttl + rng.duration(Duration::ZERO, MAX_OUTAGE_EXCESS);
        let duration = duration.min(self.time_left());
        self.cluster().note(format!("an outage of {duration:?} begins"));
        let mut world = self.cluster().shared.world.lock();
        let kills = rng.chance(500_000) && !world.faults.suspends_crashes;
        for position in world.machines.positions_in_use() {
            if world.machines.running(position).is_none() {
                continue;
            }
            if kills {
                world.injector().restart(position, false, duration);
            } else {
                world.injector().pause(position, duration);
            }
        }
    }

    async fn fill_quota(self: Arc<Self>, filler: QuotaFiller) {
        // In some runs, the store is full before most loops have started.
        if self.fork_rng().chance(600_000) {
            self.sleep_up_to(self.plan.until / 2).await;
        }
        self.is_filled.store(true, Ordering::Relaxed);
        let mut number = 0;
        for bytes in FILLER_BYTES {
            loop {
                match self.add_filler(filler, number, bytes).await {
                    Ok(()) => number += 1,
                    Err(error) if error.kind() == ErrorKind::NoSpace && !self.has_full_disk() => {
                        break;
                    }
                    Err(_) => self.sleep(POLL_INTERVAL).await,
                }
            }
        }
        self.cluster().note("the quota is full");
        if !self.plan.stays_full {
            self.sleep_up_to(self.time_left()).await;
            self.start_freeing();
        }
    }

    fn has_full_disk(&self) -> bool {
        self.cluster().shared.world.lock().machines.has_full_disk()
    }

    /// Adds a key or a job. Repeating a number adds nothing, so retries do not exceed the quota.
    async fn add_filler(&self, filler: QuotaFiller, number: u32, bytes: usize) -> Result<()> {
        let store = self.any_member().await.store.scoped(HOLDER_SCOPE);
        // Read first, because a member that lags would accept a write beyond the quota.
        store.get(FILLER_PREFIX).await?;
        let value = [FILLING_JOB, &".".repeat(bytes)].concat();
        match filler {
            QuotaFiller::Keys => {
                store.put(format!("{FILLER_PREFIX}{number}"), value).await.map(drop)
            }
            QuotaFiller::Jobs => {
                let enqueue = store.queue(NAME).enqueue(value).id(format!("filler{number}"));
                enqueue.delay(FILLER_DELAY).await.map(drop)
            }
        }
    }

    /// Starts to delete what fills the quota. The workload has troubles until that is done.
    pub(crate) fn start_freeing(self: &Arc<Self>) {
        let workload = Arc::clone(self);
        self.start_trouble(async move {
            while workload.delete_fillers().await.is_err() {
                workload.sleep(POLL_INTERVAL).await;
            }
            workload.cluster().note("the quota has room again");
            workload.is_filled.store(false, Ordering::Relaxed);
        });
    }

    async fn delete_fillers(&self) -> Result<()> {
        let store = self.any_member().await.store.scoped(HOLDER_SCOPE);
        store.delete(KeyRange::prefix(FILLER_PREFIX)).await?;
        store.queue(NAME).clear().await
    }
}

/// Returns the attribute that is absent while this version of the access is valid.
///
/// Each version has its own attribute, so that a delayed write cannot undo a later change.
fn access_attribute(version: u32) -> String {
    format!("access/{version}")
}
