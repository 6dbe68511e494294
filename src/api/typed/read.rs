//! Reads that decode their response, and their options.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::api::{
    CacheBuilder, ChunkedRead, Cursor, Get, ListAndWatch, LockRead, Op, RangeRead, TakeResponse,
};
use crate::base::ids::Revision;
use crate::error::Result;
use crate::mvcc::{Order, SortBy};

/// A read that decodes the values in its response. It has the options of the untyped read.
///
/// Created by [`TypedStore::get`](crate::typed::TypedStore::get),
/// [`range`](crate::typed::TypedStore::range), [`chunks`](crate::typed::TypedStore::chunks),
/// [`cache`](crate::typed::TypedStore::cache) and
/// [`TypedWatch::list`](crate::typed::TypedWatch::list).
///
/// A get or a range can also be an [`Op`] of a transaction. Its response is then the response of
/// the untyped read: pass its keys to [`TypedStore::decode`](crate::typed::TypedStore::decode).
///
/// # Errors
///
/// The errors of the untyped read, and [`Undecodable`](crate::ErrorKind::Undecodable) if the
/// value of a get cannot be decoded.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let sizes = store.typed::<Vec<u32>>();
/// sizes.put("hats", vec![58]).await?;
/// sizes.put("shoes", vec![41, 42]).await?;
///
/// assert_eq!(sizes.get("shoes").serializable().await?.unwrap().value, [41, 42]);
/// assert_eq!(sizes.range(..).limit(1).await?.kvs.len(), 1);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct TypedRead<R: Future, V> {
    read: R,
    decode: DecodeResponse<R::Output, V>,
}

type DecodeResponse<Response, V> = Box<dyn Fn(Response) -> Result<V> + Send + Sync>;

impl<R: Future, V> TypedRead<R, V> {
    pub(super) fn new<C: Send + Sync + 'static>(
        read: R,
        codec: &Arc<C>,
        decode: impl Fn(&Arc<C>, R::Output) -> Result<V> + Send + Sync + 'static,
    ) -> Self {
        let codec = Arc::clone(codec);
        Self { read, decode: Box::new(move |response| decode(&codec, response)) }
    }
}

/// Defines option methods that forward to the untyped read's methods of the same name.
macro_rules! forward_options {
    ($untyped:ident: $($name:ident($($argument:ident: $type:ty)?)),+ $(,)?) => {$(
        #[doc = concat!("Sets the option [`", stringify!($untyped), "::", stringify!($name), "`].")]
        pub fn $name(self $(, $argument: $type)?) -> Self {
            Self { read: self.read.$name($($argument)?), decode: self.decode }
        }
    )+};
}

/// Defines the methods that all typed reads have.
macro_rules! impl_typed_read {
    ($($untyped:ident),+) => {$(
        impl<V> TypedRead<$untyped, V> {
            forward_options!($untyped:
                timeout(timeout: Duration),
                serializable(),
                at_least(revision: Revision),
                max_staleness(age: Duration),
            );

            /// Blocks the thread until the read completes.
            ///
            /// Do not call this on a thread of an async runtime: await the read there.
            ///
            /// # Errors
            ///
            /// See [`TypedRead`].
            pub fn wait(self) -> Result<V> {
                (self.decode)(self.read.wait())
            }
        }
    )+};
}

impl_typed_read!(Get, RangeRead, ChunkedRead, CacheBuilder, ListAndWatch);

impl<V> TypedRead<Get, V> {
    forward_options!(Get: at(revision: Revision));
}

impl<V> TypedRead<RangeRead, V> {
    forward_options!(RangeRead:
        at(revision: Revision),
        limit(keys: usize),
        after(cursor: impl Into<Option<Cursor>>),
        sort_by(by: SortBy),
        order(order: Order),
        min_mod_revision(revision: Revision),
        max_mod_revision(revision: Revision),
        min_create_revision(revision: Revision),
        max_create_revision(revision: Revision),
        include_reserved(),
        count_only(),
    );
}

impl<V> TypedRead<ChunkedRead, V> {
    forward_options!(ChunkedRead:
        at(revision: Revision),
        include_reserved(),
        chunk_keys(keys: usize),
        chunk_bytes(bytes: usize),
    );
}

impl<V> TypedRead<CacheBuilder, V> {
    forward_options!(CacheBuilder: include_reserved());
}

impl<R: Future + Unpin, V> Future for TypedRead<R, V> {
    type Output = Result<V>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<V>> {
        let response = Pin::new(&mut self.read).poll(context);
        response.map(|response| (self.decode)(response))
    }
}

impl<R: Future + Into<Self>, V> From<TypedRead<R, V>> for Op {
    fn from(typed: TypedRead<R, V>) -> Self {
        typed.read.into()
    }
}

impl<R, V> LockRead for TypedRead<R, V>
where
    R: LockRead + Future<Output = Result<R::Response>>,
    V: Send + 'static,
{
    type Response = V;

    fn split(self, ops: &mut Vec<Op>) -> TakeResponse<V> {
        let Self { read, decode } = self;
        let take = read.split(ops);
        Box::new(move |responses| decode(take(responses)))
    }
}

impl<R: Future + fmt::Debug, V> fmt::Debug for TypedRead<R, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedRead").field(&self.read).finish()
    }
}
