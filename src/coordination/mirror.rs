//! A local copy of the keys in a directory, for one task.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::task::{Poll, Waker};

use bytes::Bytes;

use crate::api::call::CallContext;
use crate::api::watch::{Pull, PullResult, WatchEnd, WatchEndState, Watcher, end_after_shutdown};
use crate::api::{KeyRange, KeyValue, Store};
use crate::base::ids::Revision;
use crate::error::Result;

/// The keys of a directory at one revision.
///
/// As a [`Pull`], the mirror yields an item after it was opened, and again after changes.
#[derive(Debug)]
pub(super) struct DirectoryMirror {
    watcher: Watcher,
    kvs: BTreeMap<Vec<u8>, KeyValue>,
    /// The mirror has all changes up to this revision.
    pub(super) revision: Revision,
    /// Whether the keys have changed since the mirror last yielded an item.
    is_changed: bool,
    end_state: WatchEndState,
}

impl DirectoryMirror {
    /// Reads the directory linearizably.
    pub(super) async fn open(context: &CallContext, directory: Bytes) -> Result<Self> {
        let listing = context.run(context.store.watch(KeyRange::prefix(directory)).list()).await?;
        let mut mirror = Self {
            watcher: listing.watcher,
            kvs: BTreeMap::new(),
            revision: Revision::default(),
            is_changed: true,
            end_state: WatchEndState::default(),
        };
        mirror.replace(listing.header.revision, &listing.kvs);
        Ok(mirror)
    }

    fn replace(&mut self, revision: Revision, kvs: &[KeyValue]) {
        self.kvs = kvs.iter().map(|kv| (kv.key().to_vec(), kv.detached())).collect();
        self.revision = revision;
        self.is_changed = true;
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.kvs.get(key)
    }

    /// Returns the keys with a prefix, in order.
    pub(super) fn below<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a KeyValue> {
        let later = self.kvs.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        later.take_while(move |(key, _)| key.starts_with(prefix)).map(|(_, kv)| kv)
    }

    /// Yields the result of `derive` whenever it differs from `last`.
    pub(super) fn pull_state<T: Clone + PartialEq>(
        &mut self,
        waker: Option<&Waker>,
        last: &mut Option<T>,
        derive: impl Fn(&Self) -> Result<T>,
    ) -> PullResult<T> {
        loop {
            match self.try_pull(waker) {
                PullResult::Item(()) => match derive(self) {
                    Ok(state) if last.as_ref() == Some(&state) => {}
                    Ok(state) => return PullResult::Item(last.insert(state).clone()),
                    Err(error) => return PullResult::End(WatchEnd::Failed(error.into())),
                },
                PullResult::Pending => return PullResult::Pending,
                PullResult::Yield => return PullResult::Yield,
                PullResult::End(end) => return PullResult::End(end),
            }
        }
    }
}

impl Pull for DirectoryMirror {
    type Item = ();

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<()> {
        loop {
            match self.watcher.try_pull(waker) {
                PullResult::Item(batch) => {
                    for event in batch.events() {
                        let kv = event.kv();
                        let is_deletion = kv.version() == 0;
                        if is_deletion {
                            self.kvs.remove(kv.key());
                        } else {
                            self.kvs.insert(kv.key().to_vec(), kv.detached());
                        }
                        self.revision = event.revision();
                        self.is_changed = true;
                    }
                }
                PullResult::End(WatchEnd::Compacted(_)) => {
                    match poll_relist(&mut self.watcher, waker) {
                        Poll::Ready(Ok((revision, kvs))) => self.replace(revision, &kvs),
                        Poll::Ready(Err(end)) => return PullResult::End(end),
                        Poll::Pending => return PullResult::Pending,
                    }
                }
                PullResult::End(end) => return PullResult::End(end),
                PullResult::Pending | PullResult::Yield if self.is_changed => {
                    self.is_changed = false;
                    return PullResult::Item(());
                }
                PullResult::Pending => return PullResult::Pending,
                PullResult::Yield => return PullResult::Yield,
            }
        }
    }

    fn store(&self) -> &Store {
        self.watcher.store()
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        &mut self.end_state
    }
}

/// Reads the watcher's range again. This is needed after a compaction has removed changes that the
/// watcher had not read yet.
pub(super) fn poll_relist(
    watcher: &mut Watcher,
    waker: Option<&Waker>,
) -> Poll<Result<(Revision, Vec<KeyValue>), WatchEnd>> {
    watcher.poll_relist(waker).map_err(|error| match watcher.store().check_open() {
        Ok(()) => WatchEnd::Failed(error.into()),
        Err(_) => end_after_shutdown(watcher.store()),
    })
}
