//! The command `unlock`, which frees one holder and leaves its session open.
//!
//! The list of holders can be out of date, and the operator can take any time to confirm. That is
//! safe for two reasons. A holder never becomes a waiter again, and the deletion is conditional on
//! the identity of the holder's key.

use std::ops::ControlFlow;

use anyhow::{Result, bail};
use quorate::inspect::{ContenderKind, LockEntry, StateQuery, StateRow};
use quorate::lock::Contender;
use quorate::{Compare, Op, Revision, Store, WriteOutcome};

use crate::arguments::Unlock;
use crate::cluster::Cluster;
use crate::output::Output;
use crate::rows;
use crate::text::escape;
use crate::values::Decoder;

/// How many holders the command lists if it cannot choose one.
const NAMED_HOLDERS: usize = 10;

/// Runs the command. Returns false if there is no such holder, or if the holder has already left.
pub(crate) fn run(
    cluster: &Cluster,
    arguments: &Unlock,
    decoder: Decoder,
    out: &mut Output,
) -> Result<bool> {
    let name = &decoder.bytes("NAME", &arguments.name)?;
    let token = arguments.token.map(Revision::new);
    let store = cluster.store(out)?;
    let entries = list_entries(cluster, name, out)?;
    let Some(holder) = choose_holder(&entries, &shown(name), token, out)? else {
        return Ok(false);
    };

    out.note(describe(holder));
    out.note(
        "warning: the holder may still be running: the store rejects the writes through its \
         guard, but its other work can overlap with the next holder",
    );
    let token = holder.contender.token;
    out.confirm(format_args!("free the holder of {} with the token {token}", shown(name)))?;
    let Some(revision) = delete_key(cluster, &store, &holder.contender)? else {
        out.note(format_args!(
            "the holder with the token {token} has already left: nothing has changed"
        ));
        return Ok(false);
    };
    out.record(rows::freed_holder(holder, revision));
    Ok(true)
}

/// Returns the holders and the waiters of all kinds and scopes that have this name.
fn list_entries(cluster: &Cluster, name: &[u8], out: &mut Output) -> Result<Vec<LockEntry>> {
    let mut entries = Vec::new();
    cluster.query(&StateQuery::Locks, out, |_, row| {
        if let StateRow::Lock(entry) = row
            && entry.name == name
        {
            entries.push(entry);
        }
        ControlFlow::Continue(())
    })?;
    Ok(entries)
}

/// Returns the only holder, or the holder with `token`. Fails if several holders match.
///
/// If no holder matches, this function prints the reason.
fn choose_holder<'a>(
    entries: &'a [LockEntry],
    name: &str,
    token: Option<Revision>,
    out: &mut Output,
) -> Result<Option<&'a LockEntry>> {
    let has_token = |entry: &&LockEntry| token.is_none_or(|token| entry.contender.token == token);
    let matching = Vec::from_iter(entries.iter().filter(has_token));
    // The participants of a double barrier count as holders, but exclude no other caller.
    let holds = |entry: &&LockEntry| entry.is_holder && entry.kind != ContenderKind::Barrier;
    let holders = Vec::from_iter(matching.iter().copied().filter(holds));
    if let [holder] = holders[..] {
        return Ok(Some(holder));
    }
    if holders.is_empty() {
        out.note(match (matching.first(), token) {
            (Some(entry), _) if entry.kind == ContenderKind::Barrier => {
                format!("{name} is a double barrier, which has no holder to free")
            }
            (Some(entry), _) => {
                let token = entry.contender.token;
                format!("the token {token} belongs to a waiter of {name}, and not to a holder")
            }
            (None, Some(token)) => {
                format!("{name} has no holder with the token {token}: see `quorate locks`")
            }
            (None, None) => format!(
                "{name} has no holder that this client may see: pass the name as `quorate locks` \
                 prints it, with its scope"
            ),
        });
        return Ok(None);
    }

    for holder in holders.iter().take(NAMED_HOLDERS) {
        out.note(describe(holder));
    }
    let count = holders.len();
    if count > NAMED_HOLDERS {
        out.note(format_args!("and {} more: see `quorate locks`", count - NAMED_HOLDERS));
    }
    if let Some(token) = token {
        // One transaction of an application has created these keys.
        bail!("{name} has {count} holders with the token {token}: use `quorate delete KEY`");
    }
    bail!("{name} has {count} holders: choose one with --token N")
}

/// Returns a name for use in a sentence, where an empty one would leave a gap.
fn shown(name: &[u8]) -> String {
    if name.is_empty() { r#""""#.to_owned() } else { escape(name) }
}

fn describe(holder: &LockEntry) -> String {
    let LockEntry { name, kind, contender, address, held, .. } = holder;
    let mut text = format!("{} ({kind}) is held by {contender}", shown(name));
    if let Some(address) = address {
        text += &format!(" at {address}");
    }
    if let Some(held) = held {
        let bound = if held.is_lower_bound { "at least " } else { "" };
        text += &format!(", for {bound}{} s", held.duration.as_secs());
    }
    text
}

/// Deletes the key of `holder`. Returns the revision of the deletion, or `None` if the holder has
/// already left.
fn delete_key(cluster: &Cluster, store: &Store, holder: &Contender) -> Result<Option<Revision>> {
    let Contender { key, lease, token, .. } = holder;
    // With the lease as the first condition, the member would take this transaction for the
    // client's own release. It would then report a missing right as a missing lease.
    let txn = store
        .txn()
        .when(Compare::create_revision(key.clone()).equals(*token))
        .when(Compare::lease(key.clone()).equals(*lease))
        .then(Op::delete(key.clone()));
    match txn.timeout(cluster.timeout).wait() {
        Ok(done) => Ok(done.succeeded().then_some(done.header.revision)),
        Err(error) if error.outcome() == WriteOutcome::Unknown => Err(anyhow::Error::new(error)
            .context(format!("retry with --token {token}, which frees no later holder"))),
        Err(error) => Err(error.into()),
    }
}
