//! How an entry learns that its turn has come, or that it is lost.

use super::WaitQueueEntry;
use crate::api::call::CallContext;
use crate::api::{EntryRole, Turn, TurnQuery, read_turn, run_fenced, turn_query, wait_for_turn};
use crate::error::Result;

impl WaitQueueEntry {
    /// Returns the current turn of this entry. Fails if the entry is lost.
    pub(in crate::coordination) async fn turn(&self, context: &CallContext) -> Result<Turn> {
        let turn = read_turn(context, self.query(EntryRole::Waiter)?).await?;
        self.check_held(turn)
    }

    /// Waits until the event of `role` has happened. Fails if the entry is lost.
    ///
    /// The caller must wrap this in `SessionRef::run`, which cancels it when the session ends.
    pub(in crate::coordination) async fn wait_turn(&self, role: EntryRole) -> Result<Turn> {
        let turn = run_fenced(&self.store, wait_for_turn(&self.store, self.query(role)?)).await?;
        self.check_held(turn)
    }

    pub(super) fn query(&self, role: EntryRole) -> Result<TurnQuery> {
        turn_query(&self.store, self.key.clone(), Some(self.token()), role)
    }

    fn check_held(&self, turn: Turn) -> Result<Turn> {
        if turn == Turn::Gone {
            self.mark_gone();
        }
        if turn == Turn::Granted {
            self.mark_holder();
        }
        if self.is_lost() { Err(self.lost_error()) } else { Ok(turn) }
    }
}
