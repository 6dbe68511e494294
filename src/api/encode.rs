//! Checks and encodes the command of each write, for a handle or for the client of a member.

use super::Store;
use super::fence::check_fence_count;
use crate::error::{Error, Result};
use crate::requests::Limits;
use crate::requests::command::{Encoded, TypedCommand};
use crate::state_machine::{Attempt, Command, EncodedCommand, Restriction};

/// The maximum size of the stamp that a client adds to each command.
///
/// The stamp identifies the origin of the write, with a name and three numbers. It does not count
/// towards `max_request_bytes`.
const MAX_STAMP_BYTES: usize = 320;

/// Encodes a command together with the handle's `Restriction`, which the state machine checks.
///
/// Fails in these cases:
///
/// - The handle lacks the access, or has a lost fence.
/// - The command is invalid or too large.
/// - The data that the command adds exceeds the quota. For a client, the quota is checked when its
///   member encodes the command again.
pub(crate) fn encode_command<C: TypedCommand>(
    store: &Store,
    command: C,
) -> Result<Encoded<C::Response>> {
    command.encode_with(|command| encode_attempt(store, command, None))
}

/// Like [`encode_command`], for a command that can be an attempt of a call of `transact`.
pub(super) fn encode_attempt(
    store: &Store,
    command: &Command,
    attempt: Option<Attempt>,
) -> Result<EncodedCommand> {
    command.check()?;
    let scope = store.scope();
    scope.check_command(command)?;

    let mut restriction = Restriction { attempt, ..scope.restriction(command) };
    if let Some(access) = scope.access() {
        access.limit_attempt(command, &mut restriction)?;
    }
    if !restriction.fences.is_empty() {
        scope.check_fences()?;
    }
    let encoded = EncodedCommand::restricted(command, &restriction);

    check_request_size(encoded.payload.len(), &store.backend_limits())?;
    store.backend().check_quota(command)?;
    Ok(encoded)
}

/// Encodes a command that manages the cluster. The size limit and the quota apply only to data.
pub(super) fn encode_unchecked<C: TypedCommand>(command: C) -> Result<Encoded<C::Response>> {
    command.encode_with(|command| Ok(EncodedCommand::new(command)))
}

fn check_request_size(bytes: usize, limits: &Limits) -> Result<()> {
    let max = limits.max_request_bytes;
    if bytes <= max { Ok(()) } else { Err(Error::request_too_large(bytes, max)) }
}

/// Encodes a command that this member has received from a client, with the same checks as
/// [`encode_command`].
///
/// `store` is the restricted handle that serves the client. `sent` is the restriction that the
/// client has sent, with its stamp. `sent` can only narrow the access of `store`.
pub(crate) fn encode_relayed(
    store: &Store,
    command: &Command,
    mut sent: Restriction,
) -> Result<EncodedCommand> {
    let access = store.scope().access().expect("a client is restricted");
    let limits = store.backend_limits();
    access.check_command(command)?;
    if !sent.attributes.is_empty() {
        access.check_maintenance("read attributes")?;
    }
    check_fence_count(sent.fences.len())?;
    // The response reveals whether the key of a fence exists, so the client needs read access.
    for fence in &sent.fences {
        store.scope().check_read_key(&fence.key)?;
    }
    if let Command::Txn(txn) = command {
        txn.check(limits.max_txn_ops, 0)?;
    }
    store.backend().check_quota(command)?;

    access.limit_attempt(command, &mut sent)?;
    sent.attributes.extend(access.restriction(command).attributes);
    let encoded = EncodedCommand::restricted(command, &sent);
    check_request_size(encoded.payload.len().saturating_sub(MAX_STAMP_BYTES), &limits)?;
    Ok(encoded)
}
