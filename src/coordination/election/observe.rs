//! Observing the leader of an election.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::task::{Context, Waker};

use bytes::Bytes;

use super::Leader;
use crate::api::call::StepsLeft;
use crate::api::retry::{contact_lost, pause};
use crate::api::watch::{
    Next, Pull, PullResult, RangeContents, RangeUpdate, Reflector, WatchEnd, WatchEndState,
    WatchIter, impl_stream,
};
use crate::api::{KeyValue, Store};
use crate::base::ids::Revision;
use crate::base::time::timeouts;
use crate::coordination::wait_queue::is_wait_queue_entry;

/// An item that an [`Observer`] returns.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum Observed {
    /// There is no leader.
    Vacant,
    /// This candidate is the leader. Also reported when the leader proclaims a new value.
    Elected(Leader),
    /// The leader is unknown until the next item, and the observer may miss changes meanwhile.
    ///
    /// The observer has lost contact with the cluster, which it reports within three election
    /// timeouts. Other causes are a compaction, an [error](crate::role#errors), and a corrupt value
    /// of the leader. The next item is the current state.
    Unknown,
}

/// A stream of all changes of the leader of an election.
///
/// Created by [`Election::observe`](crate::election::Election::observe). The first item is the
/// current state. Each further item is a change: a new leader, a new value of the leader, or the
/// absence of a leader. The items are in the order of revisions, one for each revision with a
/// change. No change is missing, unless the observer reports [`Observed::Unknown`]. So if two
/// consecutive items contain different leaders, there was no time without a leader between them.
///
/// The observer is a [`Stream`](futures_core::Stream). [`into_iter`](IntoIterator::into_iter)
/// returns a blocking iterator. The items are based on the state of this member, which can lag
/// behind other members. A leader may therefore already have been replaced when the observer
/// returns it.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::election::Observed;
///
/// let mut observer = store.election("cron").observe().await?;
/// assert_eq!(observer.next().await.unwrap()?, Observed::Vacant);
///
/// let _leadership = store.election("cron").campaign("node 3").await?;
/// let observed = observer.next().await.unwrap()?;
/// assert!(matches!(observed, Observed::Elected(leader) if leader.value == "node 3"));
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "an observer ends when it is dropped"]
pub struct Observer {
    directory: Bytes,
    reflector: Reflector,
    /// Completes when the backend loses contact. `None` from then until the next listing.
    contact_lost: Option<StepsLeft<()>>,
    /// The candidates by key.
    candidates: BTreeMap<Vec<u8>, KeyValue>,
    /// The create revisions and the keys of `candidates`. The first candidate leads.
    order: BTreeSet<(Revision, Vec<u8>)>,
    /// The keys whose values cannot be read. In `candidates`, these keys have empty values.
    unreadable: BTreeSet<Vec<u8>>,
    /// The last item that was added to `pending`.
    last_observed: Option<Observed>,
    /// The items to return next.
    pending: VecDeque<Observed>,
    end_state: WatchEndState,
}

impl Observer {
    /// Creates an observer from a listing of the candidates.
    pub(super) fn new(directory: Bytes, reflector: Reflector, contents: &RangeContents) -> Self {
        let mut observer = Self {
            directory,
            reflector,
            contact_lost: None,
            candidates: BTreeMap::new(),
            order: BTreeSet::new(),
            unreadable: BTreeSet::new(),
            last_observed: None,
            pending: VecDeque::new(),
            end_state: WatchEndState::default(),
        };
        observer.replace_candidates(contents);
        observer
    }

    /// Returns a future for the next item. The future yields `None` after the observer has ended.
    ///
    /// Await the future, or block with [`wait`](Next::wait). Dropping the future loses no item.
    #[expect(clippy::should_implement_trait, reason = "returns a future, as for streams")]
    pub fn next(&mut self) -> Next<'_, Self> {
        Next::new(self)
    }

    /// Replaces all candidates with those of a listing.
    fn replace_candidates(&mut self, contents: &RangeContents) {
        let store = self.store().clone();
        self.contact_lost = Some(StepsLeft::new(async move {
            // A quorum may just have confirmed the listing, although the backend still counts as
            // cut off. The pause keeps the observer from listing again and again meanwhile.
            pause(&store, timeouts::OBSERVER_PAUSE.of(store.backend_limits().election_timeout))
                .await?;
            contact_lost(&store).await;
            Ok(())
        }));
        self.candidates.clear();
        self.order.clear();
        let unreadable = contents.unreadable.iter().map(|key| &key.kv);
        for kv in contents.kvs.iter().chain(unreadable.clone()) {
            self.update(kv);
        }
        self.unreadable = unreadable.map(|kv| kv.key().to_vec()).collect();
        self.report_change();
    }

    /// Applies a put or a deletion. A deleted key has no lease, so it does not count as a
    /// candidate.
    fn update(&mut self, kv: &KeyValue) {
        self.unreadable.remove(kv.key());
        if let Some((key, previous)) = self.candidates.remove_entry(kv.key()) {
            self.order.remove(&(previous.create_revision(), key));
        }
        if is_wait_queue_entry(&self.directory, kv) {
            self.candidates.insert(kv.key().to_vec(), kv.detached());
            self.order.insert((kv.create_revision(), kv.key().to_vec()));
        }
    }

    /// Adds the current state to `pending` if it has changed.
    fn report_change(&mut self) {
        let first = self.order.first().map(|(_, key)| &self.candidates[key]);
        let current = match first {
            None => Observed::Vacant,
            Some(kv) if self.unreadable.contains(kv.key()) => Observed::Unknown,
            Some(kv) => Observed::Elected(Leader::from_key_value(kv)),
        };
        self.report(current);
    }

    fn report(&mut self, observed: Observed) {
        if self.last_observed.as_ref() != Some(&observed) {
            self.last_observed = Some(observed.clone());
            self.pending.push_back(observed);
        }
    }

    /// Returns whether the backend has lost contact since the last call.
    fn poll_contact_loss(&mut self, waker: Option<&Waker>) -> bool {
        let context = &mut Context::from_waker(waker.unwrap_or(Waker::noop()));
        self.contact_lost.take_if(|lost| lost.poll(context).is_ready()).is_some()
    }
}

impl Pull for Observer {
    type Item = Observed;

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<Observed> {
        loop {
            if let Some(observed) = self.pending.pop_front() {
                return PullResult::Item(observed);
            }
            match self.reflector.try_pull(waker) {
                PullResult::Item(RangeUpdate::Changed(batch)) => {
                    for events in batch.revisions() {
                        for event in events {
                            self.update(event.kv());
                        }
                        self.report_change();
                    }
                }
                PullResult::Item(RangeUpdate::Listed(contents)) => {
                    self.report(Observed::Unknown);
                    self.replace_candidates(&contents);
                }
                PullResult::Pending => {
                    if !self.poll_contact_loss(waker) {
                        return PullResult::Pending;
                    }
                    // A backend that has ended makes the listing end the observer instead.
                    if self.store().check_open().is_ok() {
                        self.report(Observed::Unknown);
                    }
                    self.reflector.resume_with_quorum();
                }
                PullResult::Yield => return PullResult::Yield,
                PullResult::End(end) => return PullResult::End(end),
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

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").field("last", &self.last_observed).finish_non_exhaustive()
    }
}

impl_stream!(Observer, Observed);
