//! Asks the member for the turn of an entry in a wait queue (`requests/turns.rs`).

use std::time::Duration;

use bytes::Bytes;

use super::Store;
use super::call::{CallContext, FromResponse, unexpected_response};
use crate::base::ids::Revision;
use crate::error::{Error, Result};
use crate::mvcc::KeyRange;
use crate::requests::{Lookup, Request};
use crate::state_machine::{EntryRole, Turn, TurnQuery, queue_directory};

/// Returns the query for an entry of `store`. Fails unless the handle may read the entry's queue.
pub(crate) fn turn_query(
    store: &Store,
    key: Bytes,
    token: Option<Revision>,
    role: EntryRole,
) -> Result<TurnQuery> {
    let key = store.scope().full_key(key)?;
    let directory = queue_directory(&key);
    // The member would count such an entry toward the queue in whose directory the scope is.
    if directory.len() <= store.scope().prefix_len() {
        return Err(Error::invalid("the scope is among the reserved keys: use another prefix"));
    }
    store.scope().check_read(&KeyRange::prefix(directory))?;
    Ok(TurnQuery { key, token, role })
}

/// Returns the current turn of an entry.
pub(crate) async fn read_turn(context: &CallContext, query: TurnQuery) -> Result<Turn> {
    context.submit(Request::lookup(Lookup::Turn(query))).await
}

/// Waits until an entry need not wait any longer. Never returns [`Turn::Waiting`].
pub(crate) async fn wait_for_turn(store: &Store, query: TurnQuery) -> Result<Turn> {
    let role = query.role;
    let response = store.start(Request::lookup(Lookup::AwaitTurn(query)), Duration::MAX)?.await?;
    match (Turn::from_response(response)?, role) {
        (Turn::Waiting, _) | (Turn::Outranked, EntryRole::Waiter) => Err(unexpected_response()),
        (turn, _) => Ok(turn),
    }
}
