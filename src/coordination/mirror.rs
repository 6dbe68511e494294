//! A local copy of the keys in a directory, for one task.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use crate::api::call::CallContext;
use crate::api::retry::LoopMonitor;
use crate::api::watch::{
    Pull, PullResult, RangeContents, RangeUpdate, Reflector, WatchEnd, WatchEndState,
};
use crate::api::{Event, KeyRange, KeyValue, Store};
use crate::base::ids::Revision;
use crate::error::Result;

/// The keys of a directory at one revision.
#[derive(Debug)]
pub(super) struct Directory {
    /// All keys, including those in `unreadable`.
    kvs: BTreeMap<Vec<u8>, KeyValue>,
    /// The keys whose values cannot be read. In `kvs`, these keys have empty values.
    unreadable: BTreeSet<Vec<u8>>,
    /// The directory has all changes up to this revision.
    pub(super) revision: Revision,
}

impl Directory {
    pub(super) fn new(contents: &RangeContents) -> Self {
        let unreadable = contents.unreadable.iter().map(|key| &key.kv);
        let all = contents.kvs.iter().chain(unreadable.clone());
        Self {
            kvs: all.map(|kv| (kv.key().to_vec(), kv.detached())).collect(),
            unreadable: unreadable.map(|kv| kv.key().to_vec()).collect(),
            revision: contents.revision,
        }
    }

    fn apply(&mut self, event: &Event) {
        let kv = event.kv();
        let is_deletion = kv.version() == 0;
        if is_deletion {
            self.kvs.remove(kv.key());
        } else {
            self.kvs.insert(kv.key().to_vec(), kv.detached());
        }
        self.unreadable.remove(kv.key());
        self.revision = event.revision();
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.kvs.get(key)
    }

    /// Returns whether `kv`, a key of this directory, has its real value.
    pub(super) fn is_readable(&self, kv: &KeyValue) -> bool {
        !self.unreadable.contains(kv.key())
    }

    /// Returns the keys whose values cannot be read.
    pub(super) fn unreadable_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.unreadable.iter().map(Vec::as_slice)
    }

    /// Returns the keys with a prefix, in order.
    pub(super) fn below<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a KeyValue> {
        let later = self.kvs.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        later.take_while(move |(key, _)| key.starts_with(prefix)).map(|(_, kv)| kv)
    }
}

/// What has changed in a [`DirectoryMirror`] since its last item.
#[derive(Debug)]
pub(super) enum DirectoryChange {
    /// The directory was listed, so any key can differ.
    Listed,
    /// These keys were put or deleted. They are copies, because events would keep old values.
    Keys(Vec<Vec<u8>>),
}

/// Computes the state that a watcher shows of a [`Directory`].
pub(super) trait DirectoryView {
    type State: Clone + PartialEq;

    /// Computes the state from all keys.
    fn derive(&self, directory: &Directory) -> Result<Self::State>;

    /// Updates `state` after `keys` were put or deleted. Returns whether it has changed.
    fn patch<'a>(
        &self,
        directory: &Directory,
        state: &mut Self::State,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<bool>;
}

/// A [`Directory`] that follows the store.
///
/// As a [`Pull`], the mirror yields an item after it was opened, and again after changes.
#[derive(Debug)]
pub(super) struct DirectoryMirror {
    reflector: Reflector,
    pub(super) directory: Directory,
    /// The next item. `None` if nothing has changed since the last one.
    change: Option<DirectoryChange>,
    end_state: WatchEndState,
}

impl DirectoryMirror {
    /// Reads the keys with `prefix` linearizably. `monitor` receives the errors after that read.
    pub(super) async fn open(
        context: &CallContext,
        prefix: Bytes,
        monitor: &Arc<LoopMonitor>,
    ) -> Result<Self> {
        let watch = context.store.watch(KeyRange::prefix(prefix));
        let (reflector, contents) = Reflector::open(context, watch, monitor).await?;
        let directory = Directory::new(&contents);
        let change = Some(DirectoryChange::Listed);
        Ok(Self { reflector, directory, change, end_state: WatchEndState::default() })
    }

    /// Yields the state of `view` whenever it differs from `last`.
    pub(super) fn pull_state<V: DirectoryView>(
        &mut self,
        waker: Option<&Waker>,
        last: &mut Option<V::State>,
        view: &V,
    ) -> PullResult<V::State> {
        loop {
            match self.try_pull(waker) {
                PullResult::Item(change) => match self.update_state(&change, last, view) {
                    Ok(None) => {}
                    Ok(Some(state)) => return PullResult::Item(state),
                    Err(error) => return PullResult::End(WatchEnd::Failed(error)),
                },
                PullResult::Pending => return PullResult::Pending,
                PullResult::Yield => return PullResult::Yield,
                PullResult::End(end) => return PullResult::End(end),
            }
        }
    }

    /// Applies `change` to `last`. Returns the new state if it differs.
    fn update_state<V: DirectoryView>(
        &self,
        change: &DirectoryChange,
        last: &mut Option<V::State>,
        view: &V,
    ) -> Result<Option<V::State>> {
        if let DirectoryChange::Keys(keys) = change
            && let Some(state) = last
        {
            let has_changed = view.patch(&self.directory, state, keys.iter().map(Vec::as_slice))?;
            return Ok(has_changed.then(|| state.clone()));
        }
        let state = view.derive(&self.directory)?;
        if last.as_ref() == Some(&state) {
            return Ok(None);
        }
        Ok(Some(last.insert(state).clone()))
    }
}

impl Pull for DirectoryMirror {
    type Item = DirectoryChange;

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<DirectoryChange> {
        loop {
            match self.reflector.try_pull(waker) {
                PullResult::Item(RangeUpdate::Changed(batch)) => {
                    for event in batch.events() {
                        self.directory.apply(event);
                        let change = self.change.get_or_insert(DirectoryChange::Keys(Vec::new()));
                        if let DirectoryChange::Keys(keys) = change {
                            keys.push(event.kv().key().to_vec());
                        }
                    }
                }
                PullResult::Item(RangeUpdate::Listed(contents)) => {
                    self.directory = Directory::new(&contents);
                    self.change = Some(DirectoryChange::Listed);
                }
                PullResult::End(end) => return PullResult::End(end),
                PullResult::Pending => {
                    return self.change.take().map_or(PullResult::Pending, PullResult::Item);
                }
                PullResult::Yield => {
                    return self.change.take().map_or(PullResult::Yield, PullResult::Item);
                }
            }
        }
    }

    fn store(&self) -> &Store {
        self.reflector.store()
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        &mut self.end_state
    }
}
