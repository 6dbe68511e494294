//! The loops that only read. Each one records the revisions of the keys that it shows.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::instance::{HostedLoop, LoopInstance};
use super::{CACHED_PREFIX, NAME, POLL_INTERVAL};
use crate::check::shards::SHARDS_NAME;
use quorate::election::Observed;
use quorate::watch::CacheChange;
use quorate::{KeyRange, Result, Revision};

impl HostedLoop {
    pub(super) async fn watch_shards(&self) -> Result<()> {
        let shards = self.store.shards(SHARDS_NAME, self.workload().plan.shards);
        let mut watcher = self.create(|| shards.watch()).await;
        while let Some(owners) = watcher.next().await {
            self.instance.show(owners?.iter().flatten().map(|owner| owner.token));
        }
        Ok(())
    }

    pub(super) async fn watch_group(&self) -> Result<()> {
        let mut watcher = self.create(|| self.store.group(NAME).watch()).await;
        while let Some(members) = watcher.next().await {
            self.instance.show(members?.iter().map(|member| member.joined_at));
        }
        Ok(())
    }

    pub(super) async fn observe(&self) -> Result<()> {
        let mut observer = self.create(|| self.store.election(NAME).observe()).await;
        while let Some(observed) = observer.next().await {
            match observed? {
                Observed::Elected(leader) => self.instance.show([leader.token]),
                Observed::Vacant => self.instance.show([]),
                _ => {}
            }
        }
        Ok(())
    }

    /// Follows a cache through a callback. Reading the cache would update it without its loop.
    pub(super) async fn run_cache(&self) -> Result<()> {
        let cache = self.create(|| self.store.cache(KeyRange::prefix(CACHED_PREFIX))).await;
        let instance = Arc::clone(&self.instance);
        let mut revisions = BTreeMap::new();
        instance.show([]);
        let _subscription = cache.on_change(move |_, change| {
            match change {
                CacheChange::Put { kv, .. } => {
                    revisions.insert(kv.key().to_vec(), kv.mod_revision())
                }
                CacheChange::Delete { prev, .. } => revisions.remove(prev.key()),
                other => unreachable!("the view cannot apply {other:?}"),
            };
            instance.show(revisions.values().copied());
        })?;
        cache.run().await.map(drop)
    }

    /// Repeats the call that creates a view. Unlike the view, that call is allowed to fail.
    async fn create<T, F: Future<Output = Result<T>>>(&self, call: impl Fn() -> F) -> T {
        loop {
            if let Ok(view) = call().await {
                return view;
            }
            self.workload().sleep(POLL_INTERVAL).await;
        }
    }
}

impl LoopInstance {
    fn show(&self, revisions: impl IntoIterator<Item = Revision>) {
        let mut revisions = Vec::from_iter(revisions);
        revisions.sort_unstable();
        self.record.lock().shown = Some(revisions);
    }
}
