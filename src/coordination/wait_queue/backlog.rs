//! Which callers of a lock use its backlog (`requests/backlog.rs`), and how an entry shows it.

use bytes::Bytes;

use super::{EntryRequest, WaitQueue};
use crate::api::call::CallContext;
use crate::api::{
    BacklogTicket, EntryRole, NextTurn, ReservedKey, ReservedKind, guards_stopping, run_unless,
};
use crate::base::ids::Revision;
use crate::base::sync::{Mutex, oneshot};
use crate::base::time::Instant;
use crate::coordination::call_session::CallSession;
use crate::coordination::guard::LockGuard;
use crate::error::Result;

/// A direct caller of a lock, a read-write lock or a semaphore.
pub(in crate::coordination) struct LockCaller {
    /// `None` if the caller neither waits in the backlog nor reports to it.
    requested_at: Option<Instant>,
    /// `None` if the caller has neither passed the backlog nor had to wait.
    ticket: Mutex<Option<Box<BacklogTicket>>>,
}

impl LockCaller {
    /// Waits until the caller may enter the queue. `is_strict` asks for the order of arrival.
    pub(in crate::coordination) async fn arrive(
        request: &mut EntryRequest,
        is_strict: bool,
        session: &CallSession,
        context: &CallContext,
    ) -> Result<Self> {
        let store = &request.queue.store;
        // A holder must not wait for callers that may be waiting for it. Readers share their turn,
        // so only the writers make a queue long.
        let is_exempt = is_strict || request.options.is_try || store.scope().fence().is_some();
        let Some(permits) = request.permits.filter(|_| !is_exempt) else {
            return Ok(Self { requested_at: None, ticket: Mutex::new(None) });
        };
        let now = store.now();
        let Some((ticket, admission)) =
            BacklogTicket::join(store, &request.queue.directory, permits, now)
        else {
            return Ok(Self { requested_at: Some(now), ticket: Mutex::new(None) });
        };
        let leave = leave_backlog(&request.queue, &ticket, admission, context);
        // After a stop has begun, the attempt to enter reports it.
        let leave = async { run_unless(guards_stopping(store).wait(), leave).await.or(Ok(())) };
        if let Err(error) = Box::pin(session.run(leave)).await {
            ticket.on_failure();
            return Err(error);
        }
        if let backlog @ 1.. = ticket.backlog_len() {
            request.options.value = Bytes::from(backlog.to_string());
        }
        Ok(Self { requested_at: Some(now), ticket: Mutex::new(Some(ticket)) })
    }

    /// Like [`EntryRequest::take_turn`], and reports the turn to the backlog.
    pub(in crate::coordination) async fn take_turn(
        &self,
        request: &EntryRequest,
        guard: LockGuard,
        context: &CallContext,
    ) -> Result<LockGuard> {
        let mut ticket = self.ticket.lock().take();
        if let Some(requested_at) = self.requested_at.filter(|_| !guard.entry().is_held()) {
            let queue = &request.queue;
            let direct = || BacklogTicket::direct(&queue.store, &queue.directory, requested_at);
            let query = guard.entry().query(EntryRole::Waiter)?;
            ticket.get_or_insert_with(direct).on_queued(NextTurn { query });
            // On a client, the reads at the grant take a further round trip.
            context.note_contention(guard.token());
        }
        let result = request.take_turn(guard, context).await;
        match ticket {
            Some(ticket) if result.is_err() => ticket.on_failure(),
            Some(mut ticket) => {
                ticket.begin_turn().await;
                *self.ticket.lock() = Some(ticket);
            }
            None => {}
        }
        result
    }

    /// Passes the ticket on to the guard, if the request has succeeded.
    pub(in crate::coordination) fn finish<T>(
        &self,
        result: Result<(LockGuard, T)>,
    ) -> Result<(LockGuard, T)> {
        let Some(mut ticket) = self.ticket.lock().take() else { return result };
        match result {
            Ok((guard, reads)) => {
                ticket.on_guard();
                Ok((guard.with_ticket(ticket), reads))
            }
            Err(error) => {
                ticket.on_failure();
                Err(error)
            }
        }
    }
}

/// Waits until the backlog has chosen the caller, and the queue is short enough.
async fn leave_backlog(
    queue: &WaitQueue,
    ticket: &BacklogTicket,
    mut admission: oneshot::Receiver<()>,
    context: &CallContext,
) {
    loop {
        if ticket.is_in_backlog() {
            // The caller has no token yet.
            context.note_contention(Revision::default());
            context.note_obstacle("under overload".to_owned());
        }
        if admission.await.is_err() {
            return;
        }
        let count = queue.store.range(queue.range()).include_reserved().count_only().serializable();
        // The attempt to enter reports any error, or waits through an outage.
        let Ok(counted) = context.run(count).await else { return };
        let entries = usize::try_from(counted.count).unwrap_or(usize::MAX);
        let Some(next) = ticket.defer(entries) else { return };
        admission = next;
    }
}

/// Returns the length of the backlog that an entry names.
pub(super) fn decode_backlog(key: &[u8], value: &[u8]) -> usize {
    use ReservedKind::{Lock, RwLock, Semaphore};

    if !ReservedKey::parse(key).is_some_and(|key| matches!(key.kind, Lock | RwLock | Semaphore)) {
        return 0;
    }
    // Any client can write the value, so a sum of such numbers must not overflow.
    str::from_utf8(value).ok().and_then(|text| text.parse::<u32>().ok()).unwrap_or(0) as usize
}
