//! Enters a wait queue in the commit that grants the session.
//!
//! The caller chooses the id of the lease, and submits the grant and the write of the entry
//! together. They are ordinary writes. If anything goes wrong with the entry, the caller receives
//! only the session, and enters the queue in the usual way, which also reports any error.

use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::pin;
use std::task::Poll;

use super::{Entered, EntryRequest};
use crate::api::call::CallContext;
use crate::api::{KeyAge, KeyDeletion, LeaseChoice, SessionRef};
use crate::error::Result;

impl EntryRequest {
    /// Runs `open`. If its first poll submits a grant with `choice`, also creates the entry.
    pub(in crate::coordination) async fn enter_with_grant<S>(
        &self,
        context: &CallContext,
        choice: &LeaseChoice,
        open: impl Future<Output = Result<S>>,
        session_of: fn(&S) -> &SessionRef,
    ) -> Result<(S, Option<Entered>)> {
        let mut open = pin!(open);
        if let Poll::Ready(opened) =
            poll_fn(|context| Poll::Ready(open.as_mut().poll(context))).await
        {
            return Ok((opened?, None));
        }
        let Some(lease) = choice.chosen() else { return Ok((open.await?, None)) };
        let store = &self.queue.store;
        let key = self.new_key(lease);
        let seen = store.info().revision;
        let write = async {
            self.check_not_own()?;
            self.options.write(store, &key, lease, self.is_new_contender, context).await
        };
        let Ok(Some(created)) = Box::pin(write).await else {
            return Ok((open.await?, None));
        };

        let age = KeyAge::CreatedAt(created.token);
        // Delete the key unless a guard takes it over.
        let deletion = KeyDeletion::new(store, key.clone(), lease, age);
        let unowned = DropGuard::new(deletion, KeyDeletion::run_in_background);
        let session = open.await?;
        let session_ref = session_of(&session);
        // The session has another lease if the chosen id was in use, or if the grant was too late.
        if session_ref.lease() != lease {
            return Ok((session, None));
        }
        DropGuard::dismiss(unowned);
        let waiter = session_ref.waiter_key(store, key.clone(), seen);
        let entered = self.adopt(session_ref, key, created, waiter).ok();
        Ok((session, entered))
    }
}
