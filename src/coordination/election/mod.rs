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
use super::guard::LockGuard;
use super::role::run_unless;
use super::wait_queue::{
    ContenderQuery, Contenders, EnterOptions, LeasedKey, ReadMode, Sharing, WaitQueue,
    WaitQueueEntry, entry_suffix, wait_with_lease,
};
use crate::api::call::{Call, CallContext};
use crate::api::retry::{LoopMonitor, pause};
use crate::api::watch::Reflector;
use crate::api::{
    EntryRole, IntoBytes, KeyValue, PRIORITY_MARKER, ReservedKind, Session, SessionHold,
    SessionRef, Store, Turn, decode_text, is_leader, wait_while_lagging,
};
use crate::base::ids::{LeaseId, Revision};
use crate::coordination::name::ObjectName;
use crate::error::{Error, ErrorKind, Result, WriteOutcome};

/// The default of [`Election::preempt_delay`], as a multiple of the TTL of the session.
const PREEMPT_DELAY_TTLS: u32 = 10;

/// Takes the place of [`PRIORITY_MARKER`] while a priority does not displace other candidates yet.
const DELAYED_MARKER: char = 'w';

/// An election, in which one candidate leads at a time.
///
/// Created by [`Store::election`](crate::Store::election). An `Election` is cheap to clone, and is
/// not itself a candidate.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let lead = store.election("cron").lead("node 3", async |leadership| {
///     leadership.store().put("last-job", "backup").await.map(drop)
/// });
/// lead.await?;
/// # Ok(())
/// # }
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
    /// [detects](Leadership::outranked) such a candidate, and [`lead`](Self::lead) and
    /// [`run`](Leadership::run) then resign.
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
    /// The default is ten TTLs of the session, or 100 s for [`lead`](Self::lead) with its default
    /// TTL. Until then, the candidate waits in the order of arrival, and leads if its turn comes.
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
    /// The candidate enters the wait queue when the call is first polled. That costs one write. If
    /// the call is dropped or times out, the candidate withdraws in the background. It is safe to
    /// campaign again after any error. Each campaign is a separate candidate, even with the same
    /// session. The call and the leadership keep the session open.
    ///
    /// # Errors
    ///
    /// The errors of [`Acquire`](crate::lock::Acquire) with a session of your own.
    #[doc(alias = "elect")]
    pub fn campaign(&self, session: &Session, value: impl IntoBytes) -> Call<Leadership> {
        let prepared = self.prepare(session);
        let value = value.into_bytes();
        let election = self.clone();
        let campaign = async move |context: CallContext| {
            let context = context.for_retries();
            let (queue, session) = prepared?;
            let elected = election.win(&queue, &session, value, &context);
            let guard = session.run(elected).await?.for_caller().await?;
            Ok(Leadership::new(guard, queue, election.priority))
        };
        let call = Call::new(&self.store, campaign).waits_until("this caller was elected");
        self.contender_query().explain(call, session.lease())
    }

    /// Campaigns for a lease that the caller renews itself, and waits until it is elected.
    ///
    /// This works like [`Lock::acquire_with_lease`](crate::lock::Lock::acquire_with_lease), and has
    /// the same errors. Another call with the same lease replaces the value of the candidate. The
    /// leader resigns by deleting its key. The [`priority`](Self::priority) does not apply: the
    /// candidate has the priority 0, and keeps its position in the queue.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store, lease: quorate::LeaseId) -> quorate::Result<()> {
    /// let leader = store.election("scheduler").campaign_with_lease(lease, "host-1").await?;
    /// println!("leading with the token {}", leader.create_revision);
    /// store.delete(leader.key).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn campaign_with_lease(&self, lease: LeaseId, value: impl IntoBytes) -> Call<LeasedKey> {
        wait_with_lease(&self.store, &self.name, lease, Some(value.into_bytes()))
            .waits_until("this caller was elected")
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
    /// ```no_run
    /// # fn example(store: quorate::Store) {
    /// let status = if store.election("scheduler").is_leader() { 200 } else { 503 };
    /// # }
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
            Ok(first(&queue?, &context).await?.as_ref().map(Leader::from_key_value))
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

    /// Continues a leadership after a restart.
    ///
    /// It is for a process that has stored the lease id, the key and the token of its leadership.
    /// Before the lease expires, the process must open a session that
    /// [adopts](crate::lease::OpenSession::lease) it. The candidate keeps the priority with which
    /// it campaigned. The call writes nothing, so dropping it leaves the key unchanged.
    ///
    /// **Use this only if the old process has certainly ended.** If it was only suspended or
    /// disconnected, there are two leaders with the same lease, key and token. Neither detects the
    /// other, and neither [`store`](LockGuard::store) nor the token distinguishes them. If the old
    /// process may still be running, campaign again instead. The old leadership then ends with its
    /// lease.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost) if the key no longer leads, or if it has another lease or
    /// create revision. The key is then left unchanged. Otherwise the errors of
    /// [`Get`](crate::kv::Get).
    ///
    /// ```no_run
    /// # async fn example(
    /// #     store: quorate::Store, lease: quorate::LeaseId,
    /// #     key: Vec<u8>, token: quorate::Revision,
    /// # ) -> quorate::Result<()> {
    /// use std::time::Duration;
    ///
    /// let session = store.session(Duration::ZERO).lease(lease).await?;
    /// let leadership = store.election("cron").resume(&session, key, token).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn resume(
        &self,
        session: &Session,
        key: impl IntoBytes,
        token: Revision,
    ) -> Call<Leadership> {
        let prepared = self.prepare(session);
        let key = key.into_bytes();
        Call::new(&self.store, async move |context| {
            let (queue, session) = prepared?;
            let lease = session.lease();
            let is_leader = first(&queue, &context).await?.is_some_and(|kv| {
                kv.key() == key && kv.create_revision() == token && kv.lease() == lease
            });
            if !is_leader {
                let text = "the key does not belong to the leader: it is gone, has another create \
                            revision or lease, or is not the first";
                return Err(Error::new(ErrorKind::Lost, text));
            }
            // Take the priority from the candidate's key, because this handle may have a different
            // priority.
            let priority = own_priority(&key);
            let entry = WaitQueueEntry::new(&queue.store, SessionRef::clone(&session), key, token)?;
            // Do not await anything once the guard exists: dropping the call would delete the key.
            Ok(Leadership::new(LockGuard::new(entry).for_caller_now()?, queue, priority))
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

    fn prepare(&self, session: &Session) -> Result<(WaitQueue, SessionHold)> {
        let queue = WaitQueue::new(&self.store, &self.name)?;
        Ok((queue, SessionHold::new(&self.store, session)?))
    }

    /// Enters `queue`, and waits until this candidate leads. The caller must wrap this in
    /// [`SessionRef::run`].
    async fn win(
        &self,
        queue: &WaitQueue,
        session_ref: &SessionRef,
        value: Bytes,
        context: &CallContext,
    ) -> Result<LockGuard> {
        let priority = self.priority;
        let default_delay = session_ref.ttl().saturating_mul(PREEMPT_DELAY_TTLS);
        let preempt_delay = self.preempt_delay.unwrap_or(default_delay);
        let store = &queue.store;
        let is_delayed = priority > 0 && !preempt_delay.is_zero();
        let mut preempts_at = is_delayed.then(|| store.now().after(preempt_delay));
        let suffix =
            priority_suffix(if is_delayed { DELAYED_MARKER } else { PRIORITY_MARKER }, priority);
        let mut options = EnterOptions { value, suffix, ..EnterOptions::default() };
        queue.check_not_own(&options)?;
        wait_while_lagging(context, &queue.directory, Some(1)).await?;
        let mut guard = queue.enter(session_ref, &options, context).await?;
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
                options.suffix = priority_suffix(PRIORITY_MARKER, priority);
            }

            // The delay has passed, or a newer candidate has a higher priority. So move to the end
            // of the queue. The transaction that creates the new entry also deletes the old one.
            options.replaces = Some(Arc::clone(entry));
            let moved = queue.enter(session_ref, &options, context).await;
            options.replaces = None;
            guard = match moved {
                Err(error)
                    if error.kind() == ErrorKind::Timeout
                        || error.outcome() == WriteOutcome::Unknown =>
                {
                    // The outcome is unknown, so either the old or the new entry exists. The node
                    // deletes the new entry in the background. Drop `guard` to delete the old
                    // entry, and enter the queue again.
                    drop(guard);
                    queue.enter(session_ref, &options, context).await?
                }
                moved => moved?,
            };
        }
    }
}

/// Returns the first candidate, with a linearizable read.
async fn first(queue: &WaitQueue, context: &CallContext) -> Result<Option<KeyValue>> {
    let (_, first) = queue.first(ReadMode::Linearizable(context)).await?;
    Ok(first)
}

fn priority_suffix(marker: char, priority: u32) -> String {
    if priority == 0 { String::new() } else { format!("-{marker}{priority}") }
}

/// Returns the priority in the key of a candidate, even if its delay has not passed.
fn own_priority(key: &[u8]) -> u32 {
    let number =
        entry_suffix(key).and_then(|text| text.strip_prefix([PRIORITY_MARKER, DELAYED_MARKER]));
    number.and_then(|number| number.parse().ok()).unwrap_or_default()
}
