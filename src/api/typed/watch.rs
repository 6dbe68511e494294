//! Watchers whose events decode their values.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::{Codec, DecodeError, Json, Typed, TypedRead, decode_items, decode_kv};
use crate::api::watch::{Pull, PullResult, WatchEndState, impl_stream};
use crate::api::{
    Header, ListAndWatch, Listing, Next, Store, Watch, WatchBatch, WatchEnd, WatchIter, Watcher,
};
use crate::base::ids::{Revision, WatchId};
use crate::error::Result;
use crate::mvcc::{Event, EventKind, KeyValue};

type DecodeFn<T> = Arc<dyn Fn(&KeyValue) -> Result<T> + Send + Sync>;

/// A builder for a [`TypedWatcher`], created by [`TypedStore::watch`](super::TypedStore::watch).
///
/// It has the options of [`Watch`].
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let ports = store.scoped("ports/").typed::<u16>();
/// let mut watcher = ports.watch(..).start()?;
///
/// ports.put("web", 8080).await?;
/// assert_eq!(watcher.next().await.unwrap()?.events()[0].value()?, Some(8080));
///
/// ports.delete("web").await?;
/// assert_eq!(watcher.next().await.unwrap()?.events()[0].value()?, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "a watch does nothing unless it is started"]
pub struct TypedWatch<T, C = Json> {
    watch: Watch,
    codec: Arc<C>,
    values: PhantomData<fn() -> T>,
}

/// Defines option methods that forward to the [`Watch`] methods of the same name.
macro_rules! forward_watch_options {
    ($($name:ident($($argument:ident: $type:ty)?)),+ $(,)?) => {$(
        #[doc = concat!("Sets the option [`Watch::", stringify!($name), "`].")]
        pub fn $name(self $(, $argument: $type)?) -> Self {
            Self::new(self.watch.$name($($argument)?), self.codec)
        }
    )+};
}

impl<T, C: Codec<T>> TypedWatch<T, C> {
    pub(super) fn new(watch: Watch, codec: Arc<C>) -> Self {
        Self { watch, codec, values: PhantomData }
    }

    forward_watch_options!(
        from_revision(revision: Revision),
        id(id: WatchId),
        prev_values(),
        no_puts(),
        no_deletes(),
        include_reserved(),
        progress_every(every: Duration),
        fragment_bytes(bytes: usize),
        require_leader(),
    );

    /// Starts the watcher.
    ///
    /// # Errors
    ///
    /// The errors of [`Watch::start`].
    pub fn start(&self) -> Result<TypedWatcher<T>> {
        Ok(TypedWatcher::new(self.watch.start()?, &self.codec))
    }

    /// Reads the range, and then watches it for later changes, without a gap: see [`ListAndWatch`].
    pub fn list(self) -> TypedRead<ListAndWatch, TypedListing<T>> {
        TypedRead::new(self.watch.list(), &self.codec, |codec, listing| {
            let Listing { header, kvs, watcher } = listing?;
            let kvs = decode_items(&**codec, kvs);
            let watcher = TypedWatcher::new(watcher, codec);
            Ok(TypedListing { header, kvs, watcher })
        })
    }
}

/// The response to [`TypedWatch::list`].
#[derive(Debug)]
#[non_exhaustive]
pub struct TypedListing<T> {
    /// The member that has responded, and the revision of the listing.
    pub header: Header,
    /// The keys of the range with their decoded values, in ascending order.
    pub kvs: Vec<Result<Typed<T>, DecodeError>>,
    /// A watcher that delivers every event after the revision in `header`.
    pub watcher: TypedWatcher<T>,
}

/// A [`Watcher`] whose events have values of the type `T`. Created by [`TypedWatch::start`].
///
/// It has the methods of a `Watcher`. Each event decodes its own value, so an invalid value neither
/// ends the watcher nor hides other events. To continue after [`WatchEnd::Compacted`], call
/// [`TypedWatch::list`].
#[must_use = "a watcher ends when it is dropped"]
pub struct TypedWatcher<T> {
    watcher: Watcher,
    decode: DecodeFn<T>,
}

impl<T> TypedWatcher<T> {
    fn new(watcher: Watcher, codec: &Arc<impl Codec<T>>) -> Self {
        let codec = Arc::clone(codec);
        Self { watcher, decode: Arc::new(move |kv| decode_kv(&*codec, kv)) }
    }

    /// Returns the next batch, or `None` after the end, like [`Watcher::next`].
    #[expect(clippy::should_implement_trait, reason = "returns a future")]
    pub fn next(&mut self) -> Next<'_, Self> {
        Next::new(self)
    }

    /// Blocks until the next batch arrives. Returns `None` if the timeout expires before.
    ///
    /// # Errors
    ///
    /// Fails with the reason if the watcher has ended.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<TypedBatch<T>>, WatchEnd> {
        self.pull_timeout(timeout)
    }

    /// Returns the next batch if one is available now, like [`Watcher::try_next`].
    ///
    /// # Errors
    ///
    /// Fails with the reason if the watcher has ended.
    pub fn try_next(&mut self) -> Result<Option<TypedBatch<T>>, WatchEnd> {
        self.pull()
    }
}

impl<T> Pull for TypedWatcher<T> {
    type Item = TypedBatch<T>;

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<TypedBatch<T>> {
        match self.watcher.try_pull(waker) {
            PullResult::Item(batch) => {
                PullResult::Item(TypedBatch { batch, decode: Arc::clone(&self.decode) })
            }
            PullResult::Pending => PullResult::Pending,
            PullResult::Yield => PullResult::Yield,
            PullResult::End(end) => PullResult::End(end),
        }
    }

    fn store(&self) -> &Store {
        self.watcher.store()
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        self.watcher.end_state()
    }
}

impl_stream!(TypedWatcher<T>, TypedBatch<T>);

impl<T> DerefMut for TypedWatcher<T> {
    fn deref_mut(&mut self) -> &mut Watcher {
        &mut self.watcher
    }
}

/// A batch of a [`TypedWatcher`]. It has the methods of a [`WatchBatch`], and iterates its events.
pub struct TypedBatch<T> {
    batch: WatchBatch,
    decode: DecodeFn<T>,
}

impl<T> TypedBatch<T> {
    /// Returns the events in the order in which they happened.
    pub fn events(&self) -> Vec<TypedEvent<T>> {
        let typed =
            |event: &Event| TypedEvent { event: event.clone(), decode: Arc::clone(&self.decode) };
        self.batch.events().iter().map(typed).collect()
    }
}

impl<T> IntoIterator for TypedBatch<T> {
    type Item = TypedEvent<T>;
    type IntoIter = std::vec::IntoIter<TypedEvent<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.events().into_iter()
    }
}

/// A change of a key whose values have the type `T`. It has the methods of an [`Event`].
pub struct TypedEvent<T> {
    event: Event,
    decode: DecodeFn<T>,
}

impl<T> TypedEvent<T> {
    /// Decodes the new value of the key. Returns `None` if the key was deleted.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable) if the codec cannot decode the value.
    pub fn value(&self) -> Result<Option<T>> {
        match self.kind() {
            EventKind::Put => (self.decode)(self.kv()).map(Some),
            EventKind::Delete => Ok(None),
        }
    }

    /// Decodes the value before the change. Returns `None` if [`Event::prev`] does.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable) if the codec cannot decode the value.
    pub fn prev_value(&self) -> Result<Option<T>> {
        self.prev().map(&*self.decode).transpose()
    }
}

/// Implements `Deref` and `Debug` for typed wrappers by forwarding to the untyped field.
macro_rules! impl_untyped_view {
    ($($typed:ident.$field:ident: $untyped:ty),+) => {$(
        impl<T> Deref for $typed<T> {
            type Target = $untyped;

            fn deref(&self) -> &$untyped {
                &self.$field
            }
        }

        impl<T> fmt::Debug for $typed<T> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($typed)).field(&self.$field).finish()
            }
        }
    )+};
}

impl_untyped_view!(
    TypedWatcher.watcher: Watcher, TypedBatch.batch: WatchBatch, TypedEvent.event: Event
);

/// Returns the untyped watch, for example for a [`WatchSet`](crate::watch::WatchSet).
impl<T, C> From<TypedWatch<T, C>> for Watch {
    fn from(typed: TypedWatch<T, C>) -> Self {
        typed.watch
    }
}

impl<T, C> Clone for TypedWatch<T, C> {
    fn clone(&self) -> Self {
        Self { watch: self.watch.clone(), codec: Arc::clone(&self.codec), values: PhantomData }
    }
}

impl<T, C> fmt::Debug for TypedWatch<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedWatch").field(&self.watch).finish()
    }
}
