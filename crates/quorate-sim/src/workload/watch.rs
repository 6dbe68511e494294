//! Random consumers of watchers.
//!
//! A consumer uses one [`WatchClient`] after the other: a single watcher, or a watch set that
//! starts with up to four. It passes all updates to the checkers, requests progress, and cancels
//! and adds watchers. Afterwards it continues at another member from the next revision, or from a
//! new list after a compaction.

mod client;
mod draw;

use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use self::client::{Member, Told, WatchClient, Woken};
use self::draw::handle;
pub(crate) use self::draw::watch;
use crate::check::watch::WatchOptions;
use crate::cluster::Cluster;
use crate::rare_paths::RarePath;
use crate::rng::{Seed, SimRng};
use crate::watched::{Notes, Phase};
use crate::world::Pace;
use quorate::internals::ReadStep;
use quorate::watch::{ListAndWatch, Watch, WatchBatch, WatchCompacted, WatchEnd, WatchUpdate};
use quorate::{NodeId, Revision, Store, WatchId};

/// The timeout for listing a range.
const LISTED_WITHIN: Duration = Duration::from_secs(5);

/// The parameters of the consumers in one run.
///
/// They are drawn from the seed with a separate rng.
#[derive(Clone, Debug)]
pub(crate) struct Watchers {
    rng: SimRng,
    count: u64,
    /// The maximum time for which a watcher is used.
    kept: Duration,
    /// The maximum pause of a slow consumer between two batches.
    slow: Duration,
    /// The maximum pause of a consumer that stalls.
    stalled: Duration,
    pub(crate) max_pinned: u64,
    pub(crate) pace: Pace,
}

impl Watchers {
    pub(crate) fn drawn(seed: Seed, span: Duration) -> Self {
        let mut rng = SimRng::of_part(seed, "watchers");
        let max_records = [1, 3, 20, 4_096].get(rng.place(4)).copied().unwrap_or(20);
        let max_bytes = [1, 200, 1 << 20].get(rng.place(3)).copied().unwrap_or(200);
        let rings = [1, 5, usize::MAX].get(rng.place(3)).copied().unwrap_or(5);
        let max_pinned = [0, 5, 50, 1_000_000, 1_000_000].get(rng.place(5)).copied();
        Self {
            count: rng.below(9),
            kept: rng.span(span / 20, span),
            slow: rng.span(Duration::ZERO, Duration::from_millis(400)),
            stalled: span / 3,
            max_pinned: max_pinned.unwrap_or(50),
            pace: Pace { step: Some(ReadStep { max_records, max_bytes }), rings },
            rng,
        }
    }

    /// Starts the consumers as tasks, which run until the last phase. Returns their number.
    pub(crate) fn start(&mut self, cluster: &Cluster, keys: u64, notes: &Notes) -> usize {
        for _ in 0..self.count {
            let consumer = Consumer {
                cluster: cluster.clone(),
                rng: self.rng.fork(),
                notes: notes.clone(),
                watchers: self.clone(),
                keys,
                newest: Revision::new(1),
                last: None,
            };
            cluster.spawn(consumer.run());
        }
        usize::try_from(self.count).unwrap_or_default()
    }
}

/// A consumer. It usually continues where its previous watcher has ended.
struct Consumer {
    cluster: Cluster,
    rng: SimRng,
    notes: Notes,
    watchers: Watchers,
    keys: u64,
    /// The highest revision that the consumer has received.
    newest: Revision,
    /// The member of the previous watcher.
    last: Option<NodeId>,
}

/// How long a watcher is used, and how its consumer behaves.
#[derive(Clone, Copy)]
struct Style {
    until: Duration,
    /// The maximum pause between two batches.
    slow: Duration,
    /// A long pause follows one of this many batches on average; 0 for no such pauses.
    stalls: u64,
    /// Whether the consumer requests progress from time to time.
    asks: bool,
}

/// The member of a watcher.
struct Place {
    node: NodeId,
    store: Store,
}

/// How to continue a watcher that was dropped or has ended, and the reason if it has ended.
struct Left {
    options: WatchOptions,
    end: Option<WatchEnd>,
}

impl Consumer {
    async fn run(mut self) {
        let mut options: Option<WatchOptions> = None;
        while self.notes.phase() != Phase::Over {
            let again = options.take();
            let wanted = again.clone().unwrap_or_else(|| self.draw());
            let Some((place, client)) = self.begin(&wanted).await else {
                options = again;
                self.pause(Duration::from_millis(100)).await;
                continue;
            };
            let moved = self.last.replace(place.node).is_some_and(|last| last != place.node);
            if again.is_some() && moved {
                self.cluster.reached(RarePath::WatcherMoved);
            }
            options = self.watch(&place, client).await;
        }
    }

    // ---- beginning

    /// Starts a single watcher, a watcher after a list, or a watch set, at a random running member.
    async fn begin(&mut self, options: &WatchOptions) -> Option<(Place, WatchClient)> {
        let mut names = self.cluster.names();
        names.retain(|name| self.cluster.is_up(name).unwrap_or_default());
        let name = self.rng.pick(&names)?;
        let (node, store) = (self.cluster.machine_id(name).ok()?, self.cluster.store(name).ok()?);
        let place = Place { node, store };
        let client = if options.from.is_none() && self.rng.chance(250_000) {
            let list = self.ask(&place.store, options).list();
            self.list_on(&place, list, options).await?
        } else if self.rng.chance(400_000) {
            self.gather(&place, options)?
        } else {
            let watcher = self.ask(&place.store, options).start().ok()?;
            let created = watcher.created_revision();
            let id = self.notes.begin(&self.cluster, node, created, options);
            self.note(|| format!("watcher {} at {node}: {options:?}, made at {created}", id.0));
            WatchClient::one(watcher, id, options.clone())
        };
        Some((place, client))
    }

    /// Returns the request for a watcher, with a random interval of progress notifications.
    fn ask(&mut self, store: &Store, options: &WatchOptions) -> Watch {
        let watch = watch(store, options);
        if options.progress { watch.progress_every(self.every()) } else { watch }
    }

    /// Draws an interval of progress notifications.
    fn every(&mut self) -> Duration {
        self.rng.span(Duration::from_millis(50), Duration::from_secs(1))
    }

    /// Creates a watch set with this watcher and up to three others.
    fn gather(&mut self, place: &Place, options: &WatchOptions) -> Option<WatchClient> {
        let mut client = WatchClient::set(place.store.watch_set(), &self.notes);
        let (others, at) = (self.rng.below(4), self.rng.below(4));
        for number in 0..=others {
            let is_it = number == at.min(others);
            let other = if is_it { options.clone() } else { self.draw() };
            if self.add(&mut client, place, &other).is_none() && is_it {
                client.forget(&self.notes);
                return None;
            }
        }
        Some(client)
    }

    /// Adds a watcher to a watch set. Returns `None` if this fails.
    fn add(
        &mut self,
        client: &mut WatchClient,
        place: &Place,
        options: &WatchOptions,
    ) -> Option<()> {
        let watch = self.ask(&place.store, options);
        let is_named = self.rng.chance(200_000);
        let watch = if is_named { watch.id(WatchId::new(self.rng.below(6))) } else { watch };
        let id = client.add(&self.cluster, &self.notes, place.node, watch, options)?;
        self.note(|| format!("watcher {} of {client} at {}: {options:?}", id.0, place.node));
        Some(())
    }

    /// Lists a range, and starts a watcher directly after the revision of the list.
    async fn list_on(
        &mut self,
        place: &Place,
        list: ListAndWatch,
        options: &WatchOptions,
    ) -> Option<WatchClient> {
        let list = if self.rng.chance(500_000) { list.serializable() } else { list };
        let listing = list.timeout(LISTED_WITHIN).await.ok()?;
        let at = listing.header.revision;
        self.heard_of(options, at)?;
        self.notes.listed(&self.cluster, options, at, &listing.kvs);
        let options = WatchOptions { from: None, ..options.clone() };
        let id = self.notes.begin(&self.cluster, place.node, at, &options);
        self.note(|| format!("watcher {} at {}: {options:?}, listed at {at}", id.0, place.node));
        Some(WatchClient::one(listing.watcher, id, options))
    }

    /// Lists a range. Returns the watcher that continues directly after the revision of the list.
    async fn list(&mut self, place: &Place, options: &WatchOptions) -> Option<WatchOptions> {
        let read = handle(&place.store, options).range(options.range.clone()).serializable();
        let listed = read.timeout(LISTED_WITHIN).await.ok()?;
        let at = listed.header.revision;
        self.heard_of(options, at)?;
        self.notes.listed(&self.cluster, options, at, &listed.kvs);
        Some(WatchOptions { from: Some(at.next()), ..options.clone() })
    }

    /// Checks that a list is not older than the changes that were received before it.
    fn heard_of(&mut self, options: &WatchOptions, at: Revision) -> Option<()> {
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

    /// Uses watchers at one member, and starts again from a list after a compaction.
    ///
    /// Returns the watcher to continue with at another member, if any.
    async fn watch(&mut self, place: &Place, mut client: WatchClient) -> Option<WatchOptions> {
        loop {
            let left = self.consume(place, &mut client).await;
            client.forget(&self.notes);
            drop(client);
            let Left { options, end } = left?;
            let Some(WatchEnd::Compacted(compacted)) = end else {
                let goes_on = self.notes.phase() != Phase::Free || self.rng.chance(700_000);
                return goes_on.then_some(options);
            };
            if self.rng.chance(500_000) {
                return self.list(place, &options).await;
            }
            client = self.relist(place, &compacted, &options).await?;
        }
    }

    async fn relist(
        &mut self,
        place: &Place,
        compacted: &WatchCompacted,
        options: &WatchOptions,
    ) -> Option<WatchClient> {
        let client = self.list_on(place, compacted.relist(), options).await?;
        self.cluster.reached(RarePath::WatcherRelisted);
        Some(client)
    }

    /// Receives updates until a watcher ends or the consumer leaves.
    ///
    /// Returns the watcher to continue with, if any.
    async fn consume(&mut self, place: &Place, client: &mut WatchClient) -> Option<Left> {
        let mut style = self.style();
        let mut phase = self.notes.phase();
        if phase == Phase::Ask {
            client.request_progress(&self.cluster, &self.notes);
        }
        loop {
            let until = (phase == Phase::Free).then_some(style.until);
            match client.wait(&self.cluster, &self.notes, phase, until).await {
                Woken::Told(told) => {
                    if let ControlFlow::Break(left) = self.heed(client, told)
                        && !self.stays(client, place, left.as_ref()).await
                    {
                        return left;
                    }
                    self.rest(style).await;
                    if style.asks && self.rng.chance(100_000) {
                        client.request_progress(&self.cluster, &self.notes);
                    }
                }
                Woken::Time if self.meddles(client, place) => {
                    if client.is_set() {
                        style.until = self.moment();
                    }
                }
                Woken::Time => return self.leave(client, None),
                Woken::Phase => {
                    phase = self.notes.phase();
                    match phase {
                        Phase::Ask => client.request_progress(&self.cluster, &self.notes),
                        Phase::Over => return self.leave(client, None),
                        Phase::Free | Phase::Quiet => {}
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
    /// Breaks if a watcher has ended. The value is the watcher to continue with, if any.
    fn heed(&mut self, client: &mut WatchClient, told: Told) -> ControlFlow<Option<Left>> {
        self.note(|| format!("{client} {}", shown(&told)));
        match told {
            Some(Ok(WatchUpdate::Batch(name, batch))) => {
                self.newest = self.newest.max(batch.revision());
                if let Some(member) = client.member(&self.cluster, name) {
                    self.notes.told(&self.cluster, member.id, &Ok(batch));
                }
            }
            Some(Ok(WatchUpdate::Ended(name, end))) => {
                if let Some(member) = client.member(&self.cluster, name).cloned() {
                    self.notes.told(&self.cluster, member.id, &Err(end.clone()));
                    client.remove(name);
                    return ControlFlow::Break(self.ended(&member, Some(end)));
                }
            }
            Some(Ok(WatchUpdate::Progress(upto))) => {
                client.progress(&self.cluster, &self.notes, upto);
            }
            Some(Err(end)) => {
                for member in &client.members {
                    self.notes.told(&self.cluster, member.id, &Err(end.clone()));
                }
                let left = self.leave(client, Some(end));
                client.forget(&self.notes);
                return ControlFlow::Break(left);
            }
            Some(Ok(_)) => self.cluster.fail("a watcher returns an unknown update"),
            None => self.cluster.fail("a watcher ends without a reason"),
        }
        ControlFlow::Continue(())
    }

    /// Chooses a watcher to continue with when the consumer leaves, if there is any.
    fn leave(&mut self, client: &mut WatchClient, end: Option<WatchEnd>) -> Option<Left> {
        let member = self.rng.pick(&client.members)?.clone();
        self.ended(&member, end)
    }

    fn ended(&self, member: &Member, end: Option<WatchEnd>) -> Option<Left> {
        let from = self.notes.dropped(member.id)?;
        Some(Left { options: WatchOptions { from: Some(from), ..member.options.clone() }, end })
    }

    /// Decides whether the consumer keeps a watch set after one of its watchers has ended.
    ///
    /// If a compaction has ended the watcher, the consumer usually adds a new one for the same
    /// range.
    async fn stays(
        &mut self,
        client: &mut WatchClient,
        place: &Place,
        left: Option<&Left>,
    ) -> bool {
        let Some(left) = left.filter(|_| client.is_set() && !client.members.is_empty()) else {
            return false;
        };
        if self.rng.chance(500_000) {
            return false;
        }
        if matches!(left.end, Some(WatchEnd::Compacted(_)))
            && self.rng.chance(700_000)
            && let Some(options) = self.list(place, &left.options).await
        {
            self.add(client, place, &options);
        }
        true
    }

    /// May cancel or add a watcher when the time is over. Returns false if the consumer should
    /// leave.
    fn meddles(&mut self, client: &mut WatchClient, place: &Place) -> bool {
        let chance = self.rng.below(10);
        if chance < 3 {
            let member = self.rng.pick(&client.members).cloned();
            if let Some(member) = &member {
                client.cancel(&self.cluster, &self.notes, member);
            }
            return member.is_some();
        }
        if chance < 6 && client.is_set() {
            let other = self.draw();
            return self.add(client, place, &other).is_some();
        }
        false
    }

    /// Pauses between two batches if the consumer is slow or stalls.
    async fn rest(&mut self, style: Style) {
        if self.notes.phase() != Phase::Free {
            return;
        }
        if style.stalls > 0 && self.rng.below(style.stalls) == 0 {
            let long = self.rng.span(Duration::ZERO, self.watchers.stalled);
            self.pause(long).await;
        } else if style.slow > Duration::ZERO {
            let short = self.rng.span(Duration::ZERO, style.slow);
            self.pause(short).await;
        }
    }

    /// Waits for a duration, or until the next phase begins.
    async fn pause(&self, span: Duration) {
        let (phase, mut sleep) = (self.notes.phase(), self.cluster.clock().sleep(span));
        std::future::poll_fn(|context| {
            if self.notes.has_left(phase, context.waker()) {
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

fn shown(told: &Told) -> String {
    match told {
        Some(Ok(WatchUpdate::Batch(name, batch))) => format!("{name} {}", shown_batch(batch)),
        Some(Ok(WatchUpdate::Ended(name, end))) => format!("{name} ends: {end}"),
        Some(Ok(WatchUpdate::Progress(upto))) => format!("reports progress up to {upto}"),
        Some(Ok(update)) => format!("{update:?}"),
        Some(Err(end)) => format!("ends: {end}"),
        None => "ends".to_owned(),
    }
}

fn shown_batch(batch: &WatchBatch) -> String {
    let revisions = batch.events().iter().map(|event| event.revision().get());
    let revisions: Vec<u64> = revisions.collect();
    let piece = if batch.is_fragment() { ", as a fragment" } else { "" };
    format!("receives {revisions:?} up to {}{piece}", batch.revision())
}
