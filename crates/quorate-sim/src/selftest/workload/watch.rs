//! Random consumers of watchers.
//!
//! A consumer uses one [`WatchClient`] after the other: a single watcher, or a watch set that
//! starts with up to four watchers. The consumer passes all updates to the checkers, requests
//! progress, and cancels and adds watchers. Afterwards the consumer resumes at a random member from
//! the next revision. After a compaction, it first lists the range again.

mod client;
mod draw;

use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use self::client::{ActiveWatcher, StreamItem, WakeReason, WatchClient};
use self::draw::scoped_store;
pub use self::draw::watch;
use super::endpoints::{Endpoint, Endpoints};
use crate::check::watch::{EndReason, WatcherSpec};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::rng::{Seed, SimRng};
use crate::selftest::watch_checks::{WatchChecks, WatchPhase, end_reason};
use crate::world::WatchLimits;
use quorate::internals::ReadStep;
use quorate::watch::{ListAndWatch, Watch, WatchBatch, WatchCompacted, WatchEnd, WatchUpdate};
use quorate::{NodeId, Revision, Store, WatchId};

/// The timeout for listing a range.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The parameters of the consumers in one run.
///
/// They are drawn from the seed with a separate rng.
#[derive(Clone, Debug)]
pub(crate) struct WatchWorkload {
    rng: SimRng,
    count: u64,
    /// The maximum time for which a watcher is used.
    max_use: Duration,
    /// The maximum pause of a slow consumer between two batches.
    slow: Duration,
    /// The maximum pause of a consumer that freezes.
    max_freeze: Duration,
    pub(crate) max_pinned: u64,
    pub(crate) watch_limits: WatchLimits,
}

impl WatchWorkload {
    pub(crate) fn draw(seed: Seed, duration: Duration) -> Self {
        let mut rng = SimRng::for_component(seed, "watchers");
        let max_records = [1, 3, 20, 100, 4_096].get(rng.position(5)).copied().unwrap_or(20);
        let max_bytes = [1, 200, 1 << 20].get(rng.position(3)).copied().unwrap_or(200);
        let notify_budget = [1, 5, usize::MAX].get(rng.position(3)).copied().unwrap_or(5);
        let max_pinned = [0, 5, 50, 1_000_000, 1_000_000].get(rng.position(5)).copied();
        Self {
            count: rng.below(9),
            max_use: rng.duration(duration / 20, duration),
            slow: rng.duration(Duration::ZERO, Duration::from_millis(400)),
            max_freeze: duration / 3,
            max_pinned: max_pinned.unwrap_or(50),
            watch_limits: WatchLimits {
                step: Some(ReadStep { max_records, max_bytes }),
                notify_budget,
            },
            rng,
        }
    }

    /// Starts the consumers as tasks, which run until the last phase. Returns their number.
    pub(crate) fn start(
        &mut self,
        endpoints: &Endpoints,
        keys: u64,
        watch_checks: &WatchChecks,
    ) -> usize {
        let cluster = &endpoints.cluster;
        for _ in 0..self.count {
            let consumer = Consumer {
                cluster: cluster.clone(),
                endpoints: endpoints.clone(),
                rng: self.rng.fork(),
                watch_checks: watch_checks.clone(),
                watchers: self.clone(),
                keys,
                newest: Revision::new(1),
                last_member: None,
            };
            cluster.spawn(consumer.run());
        }
        usize::try_from(self.count).unwrap_or_default()
    }
}

/// A client that reads from watchers, usually resuming where its previous watcher ended.
struct Consumer {
    cluster: Cluster,
    endpoints: Endpoints,
    rng: SimRng,
    watch_checks: WatchChecks,
    watchers: WatchWorkload,
    keys: u64,
    /// The highest revision that the consumer has received.
    newest: Revision,
    /// The member on which the previous watcher ran.
    last_member: Option<NodeId>,
}

/// How long a watcher is used, and how its consumer behaves.
#[derive(Clone, Copy)]
struct ConsumerBehavior {
    until: Duration,
    /// The maximum pause between two batches.
    slow: Duration,
    /// The average number of batches between two long pauses; 0 disables long pauses.
    freezes: u64,
    /// Whether the consumer requests progress from time to time.
    requests_progress: bool,
}

/// The options with which to resume a watcher that was dropped or has ended, and the reason why it
/// ended.
struct ResumePoint {
    options: WatcherSpec,
    end: Option<WatchEnd>,
}

impl Consumer {
    async fn run(mut self) {
        let mut options: Option<WatcherSpec> = None;
        while self.watch_checks.phase() != WatchPhase::Done {
            let previous = options.take();
            let next_options = previous.clone().unwrap_or_else(|| self.draw());
            let Some((target, client)) = self.begin(&next_options).await else {
                options = previous;
                self.pause(Duration::from_millis(100)).await;
                continue;
            };
            let last_member = self.last_member.replace(target.process.node);
            let moved = last_member.is_some_and(|last| last != target.process.node);
            if previous.is_some() && moved {
                self.cluster.record_rare_path(RarePath::WatcherMoved);
            }
            options = self.watch(&target, client).await;
        }
    }

    // ---- beginning

    /// Starts a single watcher, a list-and-watch, or a watch set at a random endpoint.
    async fn begin(&mut self, options: &WatcherSpec) -> Option<(Endpoint, WatchClient)> {
        let target = self.endpoints.draw(&mut self.rng)?;
        let node = target.process.node;
        let client = if options.from.is_none() && self.rng.chance(250_000) {
            let list = self.watch_request(&target.store, options).list();
            self.list_and_watch(&target, list, options).await?
        } else if self.rng.chance(400_000) {
            self.start_set(&target, options)?
        } else {
            let watcher = self.watch_request(&target.store, options).start().ok()?;
            let created = watcher.created_revision();
            self.watch_checks.check_start(&self.cluster, node, created);
            let id = self.watch_checks.begin(&self.cluster, node, created, options);
            self.note(|| format!("watcher {} at {node}: {options:?}, made at {created}", id.0));
            WatchClient::one(watcher, id, options.clone())
        };
        Some((target, client))
    }

    /// Builds the watch request for `options`. If they ask for progress notifications, draws a
    /// random interval for them.
    fn watch_request(&mut self, store: &Store, options: &WatcherSpec) -> Watch {
        let watch = watch(store, options);
        if options.reports_progress {
            watch.progress_every(self.draw_progress_interval())
        } else {
            watch
        }
    }

    /// Draws an interval of progress notifications.
    fn draw_progress_interval(&mut self) -> Duration {
        self.rng.duration(Duration::from_millis(50), Duration::from_secs(1))
    }

    /// Creates a watch set that has a watcher with `options`, and up to three random watchers.
    fn start_set(&mut self, target: &Endpoint, options: &WatcherSpec) -> Option<WatchClient> {
        let mut client = WatchClient::set(target.store.watch_set(), &self.watch_checks);
        let others = self.rng.below(4);
        let at = self.rng.below(4);
        for number in 0..=others {
            let is_requested_one = number == at.min(others);
            let other = if is_requested_one { options.clone() } else { self.draw() };
            let added = self.add(&mut client, target, &other);
            if added.is_none() && is_requested_one {
                client.forget(&self.watch_checks);
                return None;
            }
        }
        Some(client)
    }

    /// Adds a watcher to a watch set. Returns `None` if this fails.
    fn add(
        &mut self,
        client: &mut WatchClient,
        target: &Endpoint,
        options: &WatcherSpec,
    ) -> Option<()> {
        let watch = self.watch_request(&target.store, options);
        let is_named = self.rng.chance(200_000);
        let watch = if is_named { watch.id(WatchId::new(self.rng.below(6))) } else { watch };
        let id = client.add(&self.cluster, &self.watch_checks, target, watch, options)?;
        self.note(|| {
            format!("watcher {} of {client} at {}: {options:?}", id.0, target.process.node)
        });
        Some(())
    }

    /// Lists a range, and starts a watcher directly after the revision of the list.
    async fn list_and_watch(
        &mut self,
        target: &Endpoint,
        list: ListAndWatch,
        options: &WatcherSpec,
    ) -> Option<WatchClient> {
        let list = if self.rng.chance(500_000) { list.serializable() } else { list };
        let listing = list.timeout(LIST_TIMEOUT).await.ok()?;
        let at = listing.header.revision;
        self.check_list_revision(options, at)?;
        self.watch_checks.check_list(&self.cluster, options, at, &listing.kvs);
        let options = WatcherSpec { from: None, ..options.clone() };
        let id = self.watch_checks.begin(&self.cluster, target.process.node, at, &options);
        self.note(|| {
            format!("watcher {} at {}: {options:?}, listed at {at}", id.0, target.process.node)
        });
        Some(WatchClient::one(listing.watcher, id, options))
    }

    /// Lists a range, and returns options for a watcher that starts at the next revision.
    async fn list(&mut self, target: &Endpoint, options: &WatcherSpec) -> Option<WatcherSpec> {
        let read = scoped_store(&target.store, options).range(options.range.clone()).serializable();
        let read = if options.includes_reserved { read.include_reserved() } else { read };
        let listed = read.timeout(LIST_TIMEOUT).await.ok()?;
        let at = listed.header.revision;
        self.check_list_revision(options, at)?;
        self.watch_checks.check_list(&self.cluster, options, at, &listed.kvs);
        Some(WatcherSpec { from: Some(at.next()), ..options.clone() })
    }

    /// Checks that the revision `at` of a listing is not older than the changes that the consumer
    /// has already received.
    fn check_list_revision(&mut self, options: &WatcherSpec, at: Revision) -> Option<()> {
        self.newest = self.newest.max(at);
        match options.from {
            Some(from) if at.next() < from => {
                self.cluster.fail(format!("WAT-11: {options:?} is listed at the older {at}"));
                None
            }
            _ => Some(()),
        }
    }

    // ---- watching

    /// Reads from `client`'s watchers at `target`. After a compaction, lists the range and starts
    /// watching again.
    ///
    /// Returns the options of the consumer's next watcher, or `None` to draw new options.
    async fn watch(&mut self, target: &Endpoint, mut client: WatchClient) -> Option<WatcherSpec> {
        loop {
            let resume = self.consume(target, &mut client).await;
            client.forget(&self.watch_checks);
            drop(client);
            let ResumePoint { options, end } = resume?;
            let Some(WatchEnd::Compacted(compacted)) = end else {
                if self.watch_checks.phase() == WatchPhase::Random {
                    return self.rng.chance(700_000).then_some(options);
                }
                // A watcher from the same revision can fail again, and the run would never end.
                let reason = end.map(|end| end_reason(&self.cluster, &end));
                let from = options.from.filter(|_| reason != Some(EndReason::Unreadable));
                return Some(WatcherSpec { from, ..options });
            };
            if self.rng.chance(500_000) {
                return self.list(target, &options).await;
            }
            client = self.relist(target, &compacted, &options).await?;
        }
    }

    async fn relist(
        &mut self,
        target: &Endpoint,
        compacted: &WatchCompacted,
        options: &WatcherSpec,
    ) -> Option<WatchClient> {
        let client = self.list_and_watch(target, compacted.relist(), options).await?;
        self.cluster.record_rare_path(RarePath::WatcherRelisted);
        Some(client)
    }

    /// Receives updates until a watcher ends or the consumer leaves.
    ///
    /// Returns the point from which the consumer can resume, if any.
    async fn consume(
        &mut self,
        target: &Endpoint,
        client: &mut WatchClient,
    ) -> Option<ResumePoint> {
        let mut behavior = self.draw_behavior();
        let mut phase = self.watch_checks.phase();
        if phase == WatchPhase::RequestProgress {
            client.request_progress(&self.cluster, &self.watch_checks);
        }
        loop {
            let until = (phase == WatchPhase::Random).then_some(behavior.until);
            match client.wait(&self.cluster, &self.watch_checks, phase, until).await {
                WakeReason::Update(update) => {
                    if let ControlFlow::Break(resume) = self.handle_update(client, update)
                        && !self.keeps_set(client, target, resume.as_ref()).await
                    {
                        return resume;
                    }
                    self.pause_between_batches(behavior).await;
                    if behavior.requests_progress && self.rng.chance(100_000) {
                        client.request_progress(&self.cluster, &self.watch_checks);
                    }
                }
                WakeReason::Time => {
                    let keeps_client = self.cancel_or_add(client, target);
                    if !keeps_client {
                        return self.pick_resume_point(client, None);
                    }
                    if client.is_watch_set() {
                        behavior.until = self.draw_deadline();
                    }
                }
                WakeReason::WatchPhase => {
                    phase = self.watch_checks.phase();
                    match phase {
                        WatchPhase::RequestProgress => {
                            client.request_progress(&self.cluster, &self.watch_checks);
                        }
                        WatchPhase::Done => return self.pick_resume_point(client, None),
                        WatchPhase::Random | WatchPhase::ReceiveOnly => {}
                    }
                }
            }
            if self.cluster.has_failed() {
                return None;
            }
        }
    }

    /// Passes an update to the checkers.
    ///
    /// Returns `Break` if a watcher has ended, with the point from which to resume, if any.
    fn handle_update(
        &mut self,
        client: &mut WatchClient,
        update: StreamItem,
    ) -> ControlFlow<Option<ResumePoint>> {
        self.note(|| format!("{client} {}", describe_update(&update)));
        match update {
            Some(Ok(WatchUpdate::Batch(name, batch))) => {
                self.newest = self.newest.max(batch.revision());
                if let Some(active) = client.watcher(&self.cluster, name) {
                    self.watch_checks.check_update(&self.cluster, active.id, &Ok(batch));
                }
            }
            Some(Ok(WatchUpdate::Ended(name, end))) => {
                if let Some(active) = client.watcher(&self.cluster, name).cloned() {
                    self.watch_checks.check_update(&self.cluster, active.id, &Err(end.clone()));
                    client.remove(name);
                    return ControlFlow::Break(self.resume_point(&active, Some(end)));
                }
            }
            Some(Ok(WatchUpdate::Progress(upto))) => {
                client.progress(&self.cluster, &self.watch_checks, upto);
            }
            Some(Err(end)) => {
                for active in &client.watchers {
                    self.watch_checks.check_update(&self.cluster, active.id, &Err(end.clone()));
                }
                let resume = self.pick_resume_point(client, Some(end));
                client.forget(&self.watch_checks);
                return ControlFlow::Break(resume);
            }
            Some(Ok(_)) => self.cluster.fail("a watcher returns an unknown update"),
            None => self.cluster.fail("a watcher ends without a reason"),
        }
        ControlFlow::Continue(())
    }

    /// Picks a random watcher of the client, and returns the point from which to resume it.
    fn pick_resume_point(
        &mut self,
        client: &mut WatchClient,
        end: Option<WatchEnd>,
    ) -> Option<ResumePoint> {
        let active = self.rng.pick(&client.watchers)?.clone();
        self.resume_point(&active, end)
    }

    fn resume_point(&self, active: &ActiveWatcher, end: Option<WatchEnd>) -> Option<ResumePoint> {
        let from = self.watch_checks.on_dropped(active.id)?;
        Some(ResumePoint {
            options: WatcherSpec { from: Some(from), ..active.options.clone() },
            end,
        })
    }

    /// Decides whether the consumer keeps a watch set after one of its watchers has ended.
    ///
    /// If a compaction has ended the watcher, the consumer usually adds a new watcher for the same
    /// range.
    async fn keeps_set(
        &mut self,
        client: &mut WatchClient,
        target: &Endpoint,
        resume: Option<&ResumePoint>,
    ) -> bool {
        let Some(resume) = resume else { return false };
        if !client.is_watch_set() || client.watchers.is_empty() {
            return false;
        }
        if self.rng.chance(500_000) {
            return false;
        }
        if matches!(resume.end, Some(WatchEnd::Compacted(_)))
            && self.rng.chance(700_000)
            && let Some(options) = self.list(target, &resume.options).await
        {
            self.add(client, target, &options);
        }
        true
    }

    /// Randomly cancels or adds a watcher when the consumer's deadline has passed.
    ///
    /// Returns false if the consumer should drop the client instead.
    fn cancel_or_add(&mut self, client: &mut WatchClient, target: &Endpoint) -> bool {
        let chance = self.rng.below(10);
        if chance < 3 {
            let active = self.rng.pick(&client.watchers).cloned();
            if let Some(active) = &active {
                client.cancel(&self.cluster, &self.watch_checks, active);
            }
            return active.is_some();
        }
        if chance < 6 && client.is_watch_set() {
            let other = self.draw();
            return self.add(client, target, &other).is_some();
        }
        false
    }

    /// Pauses between two batches if the consumer is slow or freezes.
    async fn pause_between_batches(&mut self, behavior: ConsumerBehavior) {
        if self.watch_checks.phase() != WatchPhase::Random {
            return;
        }
        if behavior.freezes > 0 && self.rng.below(behavior.freezes) == 0 {
            let long = self.rng.duration(Duration::ZERO, self.watchers.max_freeze);
            self.pause(long).await;
        } else if behavior.slow > Duration::ZERO {
            let short = self.rng.duration(Duration::ZERO, behavior.slow);
            self.pause(short).await;
        }
    }

    /// Waits for a duration, or until the next phase begins.
    async fn pause(&self, duration: Duration) {
        let phase = self.watch_checks.phase();
        let mut sleep = self.cluster.clock().sleep(duration);
        std::future::poll_fn(|context| {
            if self.watch_checks.poll_phase_change(phase, context.waker()) {
                return Poll::Ready(());
            }
            Pin::new(&mut sleep).poll(context)
        })
        .await;
    }

    fn note(&self, text: impl FnOnce() -> String) {
        self.cluster.note(text());
    }
}

fn describe_update(update: &StreamItem) -> String {
    match update {
        Some(Ok(WatchUpdate::Batch(name, batch))) => format!("{name} {}", describe_batch(batch)),
        Some(Ok(WatchUpdate::Ended(name, end))) => format!("{name} ends: {end}"),
        Some(Ok(WatchUpdate::Progress(upto))) => format!("reports progress up to {upto}"),
        Some(Ok(update)) => format!("{update:?}"),
        Some(Err(end)) => format!("ends: {end}"),
        None => "ends".to_owned(),
    }
}

fn describe_batch(batch: &WatchBatch) -> String {
    let revisions = batch.events().iter().map(|event| event.revision().get());
    let revisions: Vec<u64> = revisions.collect();
    let piece = if batch.is_fragment() { ", as a fragment" } else { "" };
    format!("receives {revisions:?} up to {}{piece}", batch.revision())
}
