//! The call that creates a cache: it lists the range, and then fills the cache.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use super::follow::follow;
use super::state::CacheState;
use super::{Cache, CacheShared};
use crate::api::Store;
use crate::api::call::{CallContext, MethodCall, Steps, StepsLeft};
use crate::api::read_query::Read;
use crate::api::retry::LoopMonitor;
use crate::api::watch::{ListQuery, Listing, Reflector};
use crate::base::sync::Mutex;
use crate::error::Result;
use crate::mvcc::KeyRange;

pub(in crate::api) struct CacheCall {
    /// The range that the caller specified, without the prefix of a scoped handle.
    range: KeyRange,
    list: MethodCall<Read<ListQuery>>,
    /// The steps after the listing, while they run.
    filling: Option<StepsLeft<Cache>>,
}

impl CacheCall {
    pub(in crate::api) fn new(store: &Store, range: KeyRange) -> Self {
        let list = MethodCall::new(store, Read::new(ListQuery::new(store.watch(range.clone()))));
        Self { range, list, filling: None }
    }

    pub(super) fn method_mut(&mut self) -> &mut Read<ListQuery> {
        self.list.method_mut()
    }

    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.list.set_timeout(timeout);
    }

    pub(super) fn wait(&mut self) -> Result<Cache> {
        let filling = self.filling.take().unwrap_or_else(|| {
            let listed = self.list.wait();
            self.fill(listed)
        });
        Steps::Left(filling).wait(self.list.store())
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Cache>> {
        if self.filling.is_none() {
            let listed = ready!(self.list.poll(context));
            self.filling = Some(self.fill(listed));
        }
        let result = ready!(self.filling.as_mut().expect("the listing has ended").poll(context));
        self.filling = None;
        Poll::Ready(result)
    }

    fn fill(&self, listed: Result<Listing>) -> StepsLeft<Cache> {
        let store = self.list.store().clone();
        let watch = self.list.method().query.watch.clone();
        let reserved = watch.reserved_keys();
        let range = self.range.clone();
        StepsLeft::new(async move {
            let monitor = LoopMonitor::of_reader(&store, format!("cache {range:?}"));
            let context = CallContext::new(store.clone());
            let (reflector, contents) =
                Reflector::continue_listing(&context, watch, listed, &monitor).await?;
            let state = Mutex::new(CacheState::new(reflector, contents, store.now()).await);
            let is_client = store.info().client.is_some();
            let shared =
                Arc::new(CacheShared { store, range, reserved, state, wakers: Arc::default() });
            let follower = is_client.then(|| Arc::new(follow(&shared)));
            Ok(Cache { shared, follower })
        })
    }
}

impl fmt::Debug for CacheCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.list.fmt(f)
    }
}
