//! Elections: one candidate leads at a time, and all clients can observe the leader.
//!
//! An election is a wait queue (`wait_queue/`). Its entries are the candidates, and each entry
//! contains a value that its candidate has chosen. The first entry is the leader. So the state of
//! the store determines the leader at each revision, and all observers see the same leaders.
//!
//! The priority of a candidate is at the end of its key's name: `1f-a-7-p5`. A new candidate
//! always enters at the end of the queue, because fencing tokens must increase. If it has a higher
//! priority than a waiting candidate before it, the waiting candidate moves to the end of the
//! queue: one transaction deletes its key and creates a new one. The leader keeps its position. It
//! is [outranked](Leadership::outranked) when the first waiting candidate has a higher priority,
//! and may then resign. Later candidates do not count: a dead candidate ahead of them would become
//! the leader instead.
//!
//! During its [delay](Election::preempt_delay), a candidate has a key that ends in `-w5`, which
//! the others ignore. It then replaces the key itself. The others could not measure the delay,
//! because the key of a dead candidate lasts for a TTL.
//!
//! # Invariants
//!
//! - The fencing tokens of an election increase with every leadership, because they are create
//!   revisions.
//! - An observer returns every change of the leader and every value that the leader proclaims, in
//!   the order of revisions. If a compaction removes changes before the observer has read them, the
//!   observer reports the gap ([`Observed::Unknown`]).
//! - A candidate has one key. It changes or deletes this key only if the key is still its own.

mod leadership;
mod observe;
mod run;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub use self::leadership::Leadership;
pub use self::observe::{Observed, Observer};
use super::acquire::Acquire;
use super::call_session::{CallSession, SessionKind, SessionOptions};
use super::guard::LockGuard;
use super::wait_queue::{
    ContenderQuery, Contenders, Entered, EntryOptions, EntryRequest, LeasedKey, ReadMode, Sharing,
    WaitQueue, wait_with_lease,
};
use crate::api::call::{Call, CallContext};
use crate::api::retry::{LoopMonitor, pause};
use crate::api::watch::Reflector;
use crate::api::{
    EntryRole, IntoBytes, KeyValue, PRIORITY_MARKER, ReservedKind, Store, Turn, decode_text,
    is_leader, run_unless,
};
use crate::base::ids::{LeaseId, Revision};
use crate::coordination::name::ObjectName;
use crate::error::{ErrorKind, Result, WriteOutcome};

/// The default of [`Election::preempt_delay`], as a multiple of the TTL of the session.
const PREEMPT_DELAY_TTLS: u32 = 10;

/// Takes the place of [`PRIORITY_MARKER`] while a priority does not displace other candidates yet.
const DELAYED_MARKER: char = 'w';

/// An election, in which one candidate leads at a time.
///
/// Created by [`Store::election`](crate::Store::election). An `Election` is cheap to clone, and is
/// not itself a candidate.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let lead = store.election("cron").lead("node 3", async |leadership| {
///     leadership.store().put("last-job", "backup").await.map(drop)
/// });
/// lead.await?;
///
/// // The work is done, and the leader has resigned.
/// assert_eq!(store.get("last-job").await?.kv.unwrap().value(), b"backup");
/// assert_eq!(store.election("cron").leader().await?, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
#[doc(alias("LeaderElector", "leaderelection", "LeaseLock"))]
pub struct Election {
    store: Store,
    name: ObjectName,
    priority: u32,
    preempt_delay: Option<Duration>,
}

/// The leader of an election.
///
/// Returned by [`Election::leader`] and in [`Observed::Elected`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Leader {
    /// The fencing token of the leadership. Later leaders have greater tokens.
    pub token: Revision,
    /// The value with which the leader campaigned, or the last value that it proclaimed.
    ///
    /// Any client that can write to the store can change it.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub value: Bytes,
    /// The key of the leader, without the prefix of the store handle.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub key: Bytes,
}

impl Leader {
    /// Returns the value as text.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](ErrorKind::Undecodable) if the value is not valid UTF-8.
    pub fn value_str(&self) -> Result<&str> {
        decode_text(&self.value, format_args!("the value of the leader with token {}", self.token))
    }

    fn from_key_value(kv: &KeyValue) -> Self {
        Self {
            token: kv.create_revision(),
            value: Bytes::copy_from_slice(kv.value()),
            key: Bytes::copy_from_slice(kv.key()),
        }
    }
}

impl Election {
    pub(crate) fn new(store: &Store, name: Bytes) -> Self {
        Self {
            store: store.clone(),
            name: ObjectName::new(ReservedKind::Election, name),
            priority: 0,
            preempt_delay: None,
        }
    }

    /// Sets the priority of a campaign. Candidates with a higher priority lead first.
    ///
    /// The default is 0. A candidate displaces others only after it has waited for its
    /// [`preempt_delay`](Self::preempt_delay). It does not depose the leader: the leader
    /// [detects](Leadership::outranked) such a candidate, and [`lead`](Self::lead) then resigns.
    ///
    /// Waiting candidates let a higher priority pass. Dead candidates do not, and neither do those
    /// of etcd's clients and of [`campaign_with_lease`](Self::campaign_with_lease). While such a
    /// candidate is next, the leader stays.
    #[must_use]
    pub fn priority(mut self, priority: u32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets how long a campaign must have lasted before its priority displaces other candidates.
    ///
    /// The default is ten TTLs of the session, so 100 s with the default TTL. Until then, the
    /// candidate waits in the order of arrival, and leads if its turn comes.
    ///
    /// Without a delay, a preferred replica that keeps crashing would take over after each start,
    /// and each crash would leave the election without a working leader for one TTL. With the
    /// default, a leader works for nine tenths of the time, however often that replica crashes.
    /// keepalived has an option of the same name.
    #[must_use]
    pub fn preempt_delay(mut self, delay: Duration) -> Self {
        self.preempt_delay = Some(delay);
        self
    }

    /// Uses the keys of etcd's elections, to share the election with clients of etcd.
    ///
    /// See [`Lock::etcd_layout`](crate::lock::Lock::etcd_layout).
    #[must_use]
    pub fn etcd_layout(mut self) -> Self {
        self.name.has_etcd_layout = true;
        self
    }

    /// Campaigns, and waits until this caller leads.
    ///
    /// The campaign opens a private session, which ends with the leadership. If that session is
    /// lost while the candidate waits, the candidate campaigns again with a new one. If the call is
    /// dropped or times out, the candidate withdraws in the background. It is safe to campaign
    /// again after any error. Each campaign is a separate candidate, even with the same
    /// [session](Acquire::session).
    ///
    /// # Errors
    ///
    /// The errors of [`Acquire`].
    #[doc(alias = "elect")]
    pub fn campaign(&self, value: impl IntoBytes) -> Acquire<Leadership> {
        let election = self.clone();
        let value = value.into_bytes();
        Acquire::new(move |options| {
            let own_lease = options.own_lease();
            let contenders = election.contender_query();
            let campaign = async move |context| election.elect(value, options, context).await;
            let call = Call::new(contenders.store(), campaign);
            contenders.explain(wait_until_elected(call), own_lease)
        })
    }

    /// Campaigns for a lease that the caller renews itself, and waits until it is elected.
    ///
    /// This works like [`Lock::acquire_with_lease`](crate::lock::Lock::acquire_with_lease), and has
    /// the same errors. Another call with the same lease replaces the value of the candidate. The
    /// leader resigns by deleting its key. The [`priority`](Self::priority) does not apply: the
    /// candidate has the priority 0, and keeps its position in the queue.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let lease = store.grant(std::time::Duration::from_secs(60)).await?.id;
    /// let election = store.election("scheduler");
    /// let won = election.campaign_with_lease(lease, "host-1").await?;
    /// assert_eq!(election.leader().await?.unwrap().token, won.create_revision);
    ///
    /// store.delete(won.key).await?;
    /// assert_eq!(election.leader().await?, None);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn campaign_with_lease(&self, lease: LeaseId, value: impl IntoBytes) -> Call<LeasedKey> {
        let value = Some(value.into_bytes());
        wait_until_elected(wait_with_lease(&self.store, &self.name, lease, value))
    }

    /// Returns whether this node or client leads the election, without I/O.
    ///
    /// That is the case while it has a [`Leadership`] that is not [lost](LockGuard::is_lost), from
    /// [`lead`](Self::lead) or another call on any of its handles. A leader that is stopping still
    /// leads. A leader that is cut off from the cluster leads until the deadline of its session.
    /// The result is false if the name is empty, or if the handle may not read the election.
    ///
    /// Use it to route requests. It does not make a write safe, because the leadership can end just
    /// after the call: write through [`store`](LockGuard::store) instead.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let election = store.election("scheduler");
    /// assert!(!election.is_leader());
    ///
    /// let _leadership = election.campaign("host-1").wait()?;
    /// assert!(election.is_leader());
    /// # Ok::<(), quorate::Error>(())
    /// ```
    #[doc(alias("IsLeader", "hasLeadership", "is_leading"))]
    pub fn is_leader(&self) -> bool {
        self.name.directory().is_ok_and(|directory| is_leader(&self.store, directory))
    }

    /// Reads the current leader, or returns `None` if there is none.
    ///
    /// The read is linearizable, like [`Get`](crate::kv::Get). However, another candidate may lead
    /// by the time the caller uses the result.
    ///
    /// To find out whether this process leads, call [`is_leader`](Self::is_leader). Do not compare
    /// the value with your own: after a crash, it stays until the old process's session expires.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the name is empty. Otherwise the errors of
    /// [`Get`](crate::kv::Get).
    pub fn leader(&self) -> Call<Option<Leader>> {
        let queue = WaitQueue::new(&self.store, &self.name);
        Call::new(&self.store, async move |context| {
            let (_, first) = queue?.first(ReadMode::Linearizable(&context)).await?;
            Ok(first.as_ref().map(Leader::from_key_value))
        })
    }

    /// Observes the leader from now on.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the name is empty. Otherwise the errors of
    /// [`ListAndWatch`](crate::watch::ListAndWatch).
    pub fn observe(&self) -> Call<Observer> {
        let label = format!("observer {}", self.name.escape_ascii());
        let queue = WaitQueue::new(&self.store, &self.name);
        Call::new(&self.store, async move |context| {
            let queue = queue?;
            let monitor = LoopMonitor::of_reader(&queue.store, label);
            let watch = queue.store.watch(queue.range());
            let (reflector, contents) = Reflector::open(&context, watch, &monitor).await?;
            Ok(Observer::new(queue.directory, reflector, &contents))
        })
    }

    /// Returns the leader and the other candidates, with the names of their members.
    ///
    /// The read is linearizable. On a node, the timeout error of a call that waits names the
    /// holders too.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the name is empty. Otherwise the errors of
    /// [`Get`](crate::kv::Get).
    pub fn contenders(&self) -> Call<Contenders> {
        self.contender_query().call()
    }

    fn contender_query(&self) -> ContenderQuery {
        ContenderQuery::new(&self.store, &self.name, Sharing::Permits(1))
    }

    /// Runs the steps of [`campaign`](Self::campaign).
    async fn elect(
        &self,
        value: Bytes,
        options: SessionOptions,
        context: CallContext,
    ) -> Result<Leadership> {
        let first = self.first_entry(value)?;
        let session = CallSession::new(&self.store, SessionKind::Private, options)?;
        let context = &context.for_retries();
        let win = |entered| async move { self.win(entered, context).await?.for_caller().await };
        let guard = first.acquire(session, context, win).await?;
        Ok(Leadership::new(guard, first.queue, self.priority))
    }

    /// Describes the entry with which a candidate begins.
    fn first_entry(&self, value: Bytes) -> Result<EntryRequest> {
        let marker = if self.is_delayed() { DELAYED_MARKER } else { PRIORITY_MARKER };
        let suffix = priority_suffix(marker, self.priority);
        let mut request = EntryRequest::for_lock(&self.store, self.name.directory()?, Some(1));
        request.options = EntryOptions { value, suffix, ..EntryOptions::default() };
        Ok(request)
    }

    fn is_delayed(&self) -> bool {
        self.priority > 0 && self.preempt_delay != Some(Duration::ZERO)
    }

    /// Waits until this candidate leads, and moves its entry if the priorities require that.
    async fn win(&self, entered: Entered, context: &CallContext) -> Result<LockGuard> {
        let mut guard = entered.guard;
        if guard.entry().is_held() {
            return Ok(guard);
        }
        let Self { ref store, priority, .. } = *self;
        let session_ref = guard.entry().session_ref.clone();
        let session = || CallSession::outer(&session_ref, None);
        let default_delay = session_ref.ttl().saturating_mul(PREEMPT_DELAY_TTLS);
        let preempt_delay = self.preempt_delay.unwrap_or(default_delay);
        let mut preempts_at = self.is_delayed().then(|| store.now().after(preempt_delay));
        let mut request = self.first_entry(entered.value)?;
        request.is_new_contender = false;
        loop {
            let entry = guard.entry();
            let turn = entry.wait_turn(EntryRole::Candidate(priority));
            let turn = context.while_queued(entry.token(), turn);
            let turn = match preempts_at {
                None => turn.await?,
                Some(at) => match run_unless(turn, pause(store, at.since(store.now()))).await {
                    Err(turn) => turn?,
                    Ok(paused) => {
                        paused?;
                        entry.turn(&CallContext::without_timeout(store.clone())).await?
                    }
                },
            };
            if turn == Turn::Granted {
                return Ok(guard);
            }
            if preempts_at.take_if(|at| *at <= store.now()).is_some() {
                request.options.suffix = priority_suffix(PRIORITY_MARKER, priority);
            }

            // The delay has passed, or a newer candidate has a higher priority. So move to the end
            // of the queue. The transaction that creates the new entry also deletes the old one.
            request.options.replaces = Some(Arc::clone(entry));
            let moved = request.enter(session(), context).await;
            request.options.replaces = None;
            guard = match moved {
                Err(error)
                    if error.kind() == ErrorKind::Timeout
                        || error.outcome() == WriteOutcome::Unknown =>
                {
                    // The outcome is unknown, so either the old or the new entry exists. The node
                    // deletes the new entry in the background. Drop `guard` to delete the old
                    // entry, and enter the queue again.
                    drop(guard);
                    request.enter(session(), context).await?.guard
                }
                moved => moved?.guard,
            };
        }
    }
}

fn wait_until_elected<T: 'static>(campaign: Call<T>) -> Call<T> {
    let remedy = "set a longer timeout, or call `leader` to see whether there is a leader";
    campaign.waits_until("this caller was elected").refuse_zero_timeout(remedy)
}

fn priority_suffix(marker: char, priority: u32) -> String {
    if priority == 0 { String::new() } else { format!("-{marker}{priority}") }
}
