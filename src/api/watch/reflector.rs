//! The loop that keeps a local copy of a range up to date: it lists, watches, and lists again.
//!
//! Caches, observers of elections, groups, shards and schedules all follow their keys with a
//! [`Reflector`]. The name is that of the same loop in the clients of Kubernetes.
//!
//! ```text
//!   list ─► watch ─┬─ a compaction, or a value is readable again ─► list
//!                  └─ an error ─► pause (`api/retry.rs`) ─────────► list
//! ```
//!
//! A value that cannot be read affects only its own key. The listing then reads the keys first, and
//! each value separately.

use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::pull::{Pull, PullResult, WatchEndState};
use super::watcher::end_after_error;
use super::{Listing, Watch, WatchBatch, WatchEnd, Watcher};
use crate::api::Store;
use crate::api::call::{CallContext, StepsLeft, faulty_response};
use crate::api::retry::{LoopMonitor, Retry, pause};
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyValue, ReservedKeys};

/// The number of values that a listing reads concurrently if it must read them separately.
const CONCURRENT_READS: usize = 32;

/// The keys of a range at one revision.
pub(crate) struct RangeContents {
    pub(crate) revision: Revision,
    /// The keys whose values were read, in ascending order.
    pub(crate) kvs: Vec<KeyValue>,
    /// The other keys, in ascending order.
    pub(crate) unreadable: Vec<UnreadableKey>,
}

/// A key whose value is corrupt, or too large for this client.
pub(crate) struct UnreadableKey {
    /// The key with an empty value.
    pub(crate) kv: KeyValue,
    pub(crate) error: Error,
}

/// An item of a [`Reflector`].
pub(crate) enum RangeUpdate {
    /// The changes since the previous item.
    Changed(WatchBatch),
    /// The whole range, which replaces all earlier items. Changes may have been missed.
    Listed(RangeContents),
}

/// Follows a range until an error [is fatal](crate::api::retry::is_fatal).
pub(crate) struct Reflector {
    /// The watcher of the last listing. Only the phase `Watching` reads from it.
    watcher: Watcher,
    phase: Phase,
    listed_at: Instant,
    /// Completes when one of the unreadable values of the last listing is readable.
    repaired: Option<StepsLeft<()>>,
    /// The error with which the watcher of the last listing has failed.
    failure: Option<Error>,
    /// Whether the next listing must be linearizable.
    needs_quorum: bool,
    monitor: Arc<LoopMonitor>,
    retry: Retry,
    end_state: WatchEndState,
}

enum Phase {
    Watching,
    Pausing(StepsLeft<()>),
    /// The next pull starts a listing.
    Outdated,
    Listing(StepsLeft<WatchedRange>),
}

/// A listing, and the watcher of all later changes.
struct WatchedRange {
    contents: RangeContents,
    watcher: Watcher,
}

impl Reflector {
    /// Lists the range of `watch` linearizably. This first listing is not retried.
    pub(crate) async fn open(
        context: &CallContext,
        watch: Watch,
        monitor: &Arc<LoopMonitor>,
    ) -> Result<(Self, RangeContents)> {
        let listed = context.run(watch.clone().list()).await;
        Self::continue_listing(context, watch, listed, monitor).await
    }

    /// Like [`open`](Self::open), but retries until an error is fatal. Also returns the first item.
    pub(crate) async fn open_with_retries(
        context: &CallContext,
        watch: Watch,
        monitor: &Arc<LoopMonitor>,
    ) -> Result<(Self, RangeUpdate)> {
        let mut retry = monitor.retry();
        loop {
            match Self::open(context, watch.clone(), monitor).await {
                Ok((reflector, contents)) => return Ok((reflector, RangeUpdate::Listed(contents))),
                Err(error) => retry.pause_after(error).await?,
            }
        }
    }

    /// Like [`open`](Self::open), for a caller that has already tried to list the range.
    pub(crate) async fn continue_listing(
        context: &CallContext,
        watch: Watch,
        listed: Result<Listing>,
        monitor: &Arc<LoopMonitor>,
    ) -> Result<(Self, RangeContents)> {
        let WatchedRange { contents, watcher } = complete_listing(context, watch, listed).await?;
        let mut reflector = Self {
            listed_at: watcher.store().now(),
            watcher,
            phase: Phase::Watching,
            repaired: None,
            failure: None,
            needs_quorum: false,
            monitor: Arc::clone(monitor),
            retry: monitor.retry(),
            end_state: WatchEndState::default(),
        };
        reflector.await_repair(&contents);
        Ok((reflector, contents))
    }

    /// Makes the watcher report its current revision, even if the range has not changed.
    pub(crate) fn request_progress(&mut self) {
        self.watcher.request_progress();
    }

    /// Stops watching. The next item is a listing that a quorum has confirmed.
    ///
    /// A member that has been cut off shows its old state until it has caught up.
    pub(crate) fn resume_with_quorum(&mut self) {
        self.needs_quorum = true;
        self.phase = Phase::Outdated;
    }

    /// Returns the first revision whose changes the items so far do not include.
    pub(crate) fn next_revision(&self) -> Revision {
        self.watcher.next_revision()
    }

    /// Returns whether changes are arriving. Otherwise the next item is a listing.
    pub(crate) fn is_watching(&self) -> bool {
        matches!(self.phase, Phase::Watching)
    }

    /// Returns the error with which the watcher has failed, until a new listing has succeeded.
    pub(crate) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// Like `try_pull`, but returns an error that ends loops as `Err`.
    fn advance(&mut self, waker: Option<&Waker>) -> Result<PullResult<RangeUpdate>> {
        let context = &mut Context::from_waker(waker.unwrap_or(Waker::noop()));
        if self.repaired.as_mut().is_some_and(|repaired| repaired.poll(context).is_ready()) {
            self.repaired = None;
            self.phase = Phase::Outdated;
        }

        loop {
            match &mut self.phase {
                Phase::Watching => match self.watcher.try_pull(waker) {
                    PullResult::Item(batch) => {
                        return Ok(PullResult::Item(RangeUpdate::Changed(batch)));
                    }
                    PullResult::Pending => return Ok(PullResult::Pending),
                    PullResult::Yield => return Ok(PullResult::Yield),
                    PullResult::End(WatchEnd::Compacted(_)) => self.phase = Phase::Outdated,
                    // The members may have accepted the client again since the watcher failed. If
                    // they have not, the listing fails at once with the same error.
                    PullResult::End(WatchEnd::Failed(error))
                        if error.kind() == ErrorKind::Refused =>
                    {
                        self.phase = Phase::Outdated;
                    }
                    PullResult::End(WatchEnd::Failed(error)) => {
                        self.failure = Some(error.clone());
                        let ran_for = self.store().now().since(self.listed_at);
                        self.start_pause(Error::clone(&error), ran_for)?;
                    }
                    PullResult::End(end) => return Ok(PullResult::End(end)),
                },
                Phase::Pausing(timer) => match timer.poll(context)? {
                    Poll::Ready(()) => self.phase = Phase::Outdated,
                    Poll::Pending => return Ok(PullResult::Pending),
                },
                Phase::Outdated => self.start_listing(),
                Phase::Listing(listing) => match listing.poll(context) {
                    Poll::Ready(Ok(listed)) => {
                        return Ok(PullResult::Item(RangeUpdate::Listed(self.resume(listed))));
                    }
                    Poll::Ready(Err(error)) => self.start_pause(error, Duration::ZERO)?,
                    Poll::Pending => return Ok(PullResult::Pending),
                },
            }
        }
    }

    fn start_pause(&mut self, error: Error, ran_for: Duration) -> Result<()> {
        self.retry.check(error)?;
        let span = self.retry.next_pause(ran_for);
        let store = self.store().clone();
        self.phase = Phase::Pausing(StepsLeft::new(async move { pause(&store, span).await }));
        Ok(())
    }

    /// Lists the range again. A serializable read is never older than the items so far, needs no
    /// leader, and does not run the event loop on the thread of a cache, which holds its lock.
    fn start_listing(&mut self) {
        let store = self.store().clone();
        let watch = self.watcher.to_watch();
        let needs_quorum = self.needs_quorum;
        self.phase = Phase::Listing(StepsLeft::new(async move {
            // On a node, complete in this poll if possible, so that a cache is never out of date.
            if !needs_quorum && let Some((mut watcher, page)) = store.list_now(&watch)? {
                let (revision, kvs) = watcher.continue_after(page);
                return Ok(WatchedRange::complete(revision, kvs, watcher));
            }
            let context = CallContext::without_timeout(store);
            let list = watch.clone().list();
            let listed = context.run(if needs_quorum { list } else { list.serializable() }).await;
            complete_listing(&context, watch, listed).await
        }));
    }

    fn resume(&mut self, WatchedRange { contents, watcher }: WatchedRange) -> RangeContents {
        self.watcher = watcher;
        self.phase = Phase::Watching;
        self.listed_at = self.store().now();
        self.failure = None;
        self.needs_quorum = false;
        self.retry.clear_obstacle();
        self.await_repair(&contents);
        contents
    }

    fn await_repair(&mut self, contents: &RangeContents) {
        self.repaired = contents.unreadable.first().map(|first| {
            let keys = contents.unreadable.iter().map(|key| key.kv.detached()).collect();
            let error = first.error.clone();
            let retry = self.monitor.retry();
            StepsLeft::new(wait_until_readable(self.store().clone(), keys, error, retry))
        });
    }
}

impl Pull for Reflector {
    type Item = RangeUpdate;

    /// Returns the next update. A caller that pulls again after the end starts a new listing.
    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<RangeUpdate> {
        self.advance(waker).unwrap_or_else(|error| {
            self.phase = Phase::Outdated;
            PullResult::End(end_after_error(self.store(), error))
        })
    }

    fn store(&self) -> &Store {
        self.watcher.store()
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        &mut self.end_state
    }
}

impl fmt::Debug for Reflector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reflector").field("watcher", &self.watcher).finish_non_exhaustive()
    }
}

impl RangeContents {
    /// Lists the range of `watch` once, linearizably.
    pub(crate) async fn read(context: &CallContext, watch: Watch) -> Result<Self> {
        let listed = context.run(watch.clone().list()).await;
        Ok(complete_listing(context, watch, listed).await?.contents)
    }
}

impl WatchedRange {
    fn complete(revision: Revision, kvs: Vec<KeyValue>, watcher: Watcher) -> Self {
        Self { contents: RangeContents { revision, kvs, unreadable: Vec::new() }, watcher }
    }
}

/// Returns whether a read has failed because of one of its values.
fn is_caused_by_value(error: &Error) -> bool {
    error.is_corrupt()
        || (error.kind() == ErrorKind::Io && !error.is_exhausted())
        || error.kind() == ErrorKind::TooLarge
}

/// Returns the result of a listing. If one of the values has made it fail, lists the others.
async fn complete_listing(
    context: &CallContext,
    watch: Watch,
    listed: Result<Listing>,
) -> Result<WatchedRange> {
    match listed {
        Ok(Listing { header, kvs, watcher }) => {
            Ok(WatchedRange::complete(header.revision, kvs, watcher))
        }
        Err(error) if is_caused_by_value(&error) => Box::pin(list_separately(context, watch)).await,
        Err(error) => Err(error),
    }
}

/// Lists the keys of a range, and then reads each value with a request of its own.
///
/// These reads are serializable, because the listing that has failed has already waited until the
/// state was recent enough.
async fn list_separately(context: &CallContext, watch: Watch) -> Result<WatchedRange> {
    let store = &watch.store;
    let full_range = &watch.spec.range;
    let mut watcher = watch.start()?;
    let read_keys = store.chunks(store.scope().strip_range(full_range)).keys_only().serializable();
    let read_keys = match watch.reserved_keys() {
        ReservedKeys::Included => read_keys.include_reserved(),
        ReservedKeys::Skipped => read_keys,
    };
    let mut chunks = context.run(read_keys).await?;
    let revision = chunks.revision();
    watcher.skip_past(revision);

    let context = &context.concurrent();
    let mut contents = RangeContents { revision, kvs: Vec::new(), unreadable: Vec::new() };
    while let Some(chunk) = chunks.next().await {
        let reads = stream::iter(chunk?).map(|kv| read_value(context, kv, revision));
        let mut values = reads.buffered(CONCURRENT_READS.min(context.store.max_concurrent_reads()));
        while let Some(value) = values.try_next().await? {
            match value {
                ListedKey::Readable(kv) => contents.kvs.push(kv),
                ListedKey::Unreadable(key) => contents.unreadable.push(key),
            }
        }
    }
    Ok(WatchedRange { contents, watcher })
}

enum ListedKey {
    Readable(KeyValue),
    Unreadable(UnreadableKey),
}

/// Reads the value that the key of `kv` had at `revision`.
async fn read_value(context: &CallContext, kv: KeyValue, revision: Revision) -> Result<ListedKey> {
    let read = context.store.get(kv.key().to_vec()).at(revision).at_least(revision);
    match context.run(read).await {
        Ok(response) => response
            .kv
            .map(ListedKey::Readable)
            .ok_or_else(|| faulty_response("no value for a listed key")),
        Err(error) if is_caused_by_value(&error) => {
            Ok(ListedKey::Unreadable(UnreadableKey { kv, error }))
        }
        Err(error) => Err(error),
    }
}

/// Waits until the value of one of `keys` is readable. Until then, `retry` reports the error.
///
/// Each failed read makes the member ask the other members for the value again.
async fn wait_until_readable(
    store: Store,
    mut keys: Vec<KeyValue>,
    mut last_error: Error,
    mut retry: Retry,
) -> Result<()> {
    while !keys.is_empty() {
        retry.report(&last_error);
        pause(&store, retry.next_pause(Duration::ZERO)).await?;
        for listed in std::mem::take(&mut keys) {
            let read = store.get(listed.key().to_vec()).serializable().await;
            match read.map(|response| response.kv) {
                Ok(Some(kv)) if kv.mod_revision() == listed.mod_revision() => return Ok(()),
                // The key was written again or deleted, which the watcher reports.
                Ok(_) => {}
                Err(error) => {
                    last_error = error;
                    keys.push(listed);
                }
            }
        }
    }
    drop(retry);
    pending().await
}

#[cfg(test)]
mod tests {
    use std::io;

    use bytes::BytesMut;

    use super::*;
    use crate::base::codec::{ByteReader, Encode, decode_all};

    /// REC-71. The codes are those of a failed device, and of a lack of file descriptors.
    #[test]
    fn a_client_blames_a_value_for_the_same_errors_as_its_member() {
        for code in [5, 23, 24] {
            let error = Error::io("cannot read", io::Error::from_raw_os_error(code));
            let mut sent = BytesMut::new();
            error.encode_to(&mut sent);
            let received = decode_all(ByteReader::new(sent.freeze()), "error").unwrap();
            assert_eq!(is_caused_by_value(&received), is_caused_by_value(&error), "{error}");
        }
    }
}
