//! The commands that use a running cluster as an ordinary client.

use std::io::{Read, stdin};
use std::ops::ControlFlow;

use anyhow::Result;
use quorate::admin::OverviewList;
use quorate::inspect::{StateQuery, StateRow};
use quorate::kv::DeleteResponse;
use quorate::{Bytes, Error, ErrorKind, LeaseId, Op, Revision};

use crate::arguments::{Delete, KeySelection, Put, SchedulesCommand};
use crate::batch::{BATCH_CALLS, run_together};
use crate::cluster::Cluster;
use crate::conditions::Condition;
use crate::output::Field::Number;
use crate::output::Output;
use crate::rows;
use crate::text::escape;
use crate::values::Decoder;

/// The limit for a value from standard input. No member accepts a larger request.
const MAX_VALUE_BYTES: u64 = 64 << 20;

/// How many locks and how many keys the confirmation of `revoke` lists.
const NAMED_KEYS: usize = 5;

/// The marker in all reserved keys, which hold the data of locks, queues and similar types.
const RESERVED_MARKER: &[u8] = b"\xffquorate/";

fn is_reserved(key: &[u8]) -> bool {
    key.windows(RESERVED_MARKER.len()).any(|part| part == RESERVED_MARKER)
}

pub(crate) fn put(
    cluster: &Cluster,
    arguments: &Put,
    decoder: Decoder,
    out: &mut Output,
) -> Result<()> {
    let key = &decoder.bytes("KEY", &arguments.key)?;
    let mut value = decoder.optional("VALUE", arguments.value.as_deref())?.unwrap_or_default();
    if arguments.stdin {
        stdin().take(MAX_VALUE_BYTES + 1).read_to_end(&mut value)?;
        decoder.check_empty("the standard input", &value)?;
    }
    if is_reserved(key) {
        out.confirm(format_args!("overwrite {}, a key of a lock or a similar type", escape(key)))?;
    }
    let store = cluster.store(out)?;
    let put = store.put(key, value);
    let header = if let Some(revision) = arguments.if_revision {
        // The repair of a value must not make an expiring key permanent.
        let put = put.ignore_lease().into();
        Condition::ModRevision(revision).guard(cluster, &store, key, put, out)?.header
    } else if arguments.if_absent {
        Condition::Absent.guard(cluster, &store, key, put.into(), out)?.header
    } else {
        put.timeout(cluster.timeout).wait()?.header
    };
    out.record(vec![("revision", Number(header.revision.get()))]);
    Ok(())
}

/// Deletes the selected keys. Returns whether there was a key to delete.
pub(crate) fn delete(
    cluster: &Cluster,
    Delete { keys, in_parts, if_revision, .. }: &Delete,
    decoder: Decoder,
    out: &mut Output,
) -> Result<bool> {
    let range = decoder.selection(keys)?;
    let store = cluster.store(out)?;
    if let Some(revision) = *if_revision {
        let key = range.single().expect("clap refuses --if-revision for a range");
        out.confirm(format_args!("delete {} if its mod_revision is {revision}", escape(key)))?;
        let delete = Op::delete(range.clone());
        let done = Condition::ModRevision(revision).guard(cluster, &store, key, delete, out)?;
        return Ok(print_deletion(done.delete(0)?, out));
    }

    // Count the keys for the confirmation prompt. Continue without a count if permission is denied,
    // because a client may be allowed to delete keys but not to read them.
    let count = store.range(range.clone()).include_reserved().count_only().timeout(cluster.timeout);
    match count.wait().map(|found| found.count) {
        Ok(0) => {
            out.note("no such key exists");
            return Ok(false);
        }
        Ok(count) if range.single().is_none() => {
            let prefix = decoder.optional("--prefix", keys.range.prefix.as_deref())?;
            let prefix = prefix.filter(|prefix| !prefix.is_empty());
            let prefix = prefix.map(|prefix| format!("the prefix {}", escape(&prefix)));
            let place = prefix.unwrap_or_else(|| format!("the range {range:?}"));
            let kept = if is_reserved(range.start()) { "" } else { ", but no locks or jobs" };
            out.confirm(format_args!("delete up to {count} keys in {place}{kept}"))?;
        }
        Err(error) if error.kind() != ErrorKind::PermissionDenied => return Err(error.into()),
        _ => out.confirm(format_args!("delete {range:?}"))?,
    }
    let delete = store.delete(range).timeout(cluster.timeout);
    let done = if *in_parts { delete.in_parts().wait() } else { delete.wait() }?;
    Ok(print_deletion(&done, out))
}

/// Prints the result of a deletion. Returns whether it has deleted a key.
fn print_deletion(done: &DeleteResponse, out: &mut Output) -> bool {
    let revision = Number(done.header.revision.get());
    out.record(vec![("deleted", Number(done.deleted)), ("revision", revision)]);
    done.deleted > 0
}

/// Prints changes until the output is closed.
pub(crate) fn watch(
    cluster: &Cluster,
    keys: &KeySelection,
    from: Option<Revision>,
    decoder: Decoder,
    out: &mut Output,
) -> Result<()> {
    let mut watch = cluster.store(out)?.watch(decoder.selection(keys)?).include_reserved();
    if let Some(revision) = from {
        watch = watch.from_revision(revision);
    }
    for batch in watch.start()? {
        for event in batch.map_err(Error::from)?.events() {
            let is_open = out.line(rows::event(event));
            if !is_open {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn first_names(all: &[Bytes]) -> String {
    let mut names = Vec::from_iter(all.iter().take(NAMED_KEYS).map(|name| escape(name)));
    if all.len() > NAMED_KEYS {
        names.push(format!("and {} more", all.len() - NAMED_KEYS));
    }
    format!("[{}]", names.join(", "))
}

/// Revokes a lease. Returns whether the lease existed.
pub(crate) fn revoke(cluster: &Cluster, lease: LeaseId, out: &mut Output) -> Result<bool> {
    let store = cluster.store(out)?;
    let found = store.time_to_live(lease).keys().timeout(cluster.timeout).wait()?;
    if found.granted.is_none() {
        out.note("the lease does not exist, or this client may not see it");
        return Ok(false);
    }
    let mut locks = Vec::new();
    cluster.query(&StateQuery::Locks, out, |_, row| {
        if let StateRow::Lock(entry) = row
            && entry.contender.lease == lease
            && entry.is_holder
        {
            locks.push(entry.name);
        }
        ControlFlow::Continue(())
    })?;
    let keys = Vec::from_iter(found.keys.iter().filter(|key| !is_reserved(key)).cloned());
    if !locks.is_empty() {
        out.note(
            "warning: `revoke` ends all locks of the session, which a whole process can share: to \
             free one lock, use `quorate unlock NAME`",
        );
    }
    let locks = first_names(&locks);
    let keys = first_names(&keys);
    out.confirm(format_args!(
        "end the session {lease} with its claims and registrations, release the locks {locks}, \
         and delete the keys {keys}"
    ))?;
    store.revoke(lease).timeout(cluster.timeout).wait()?;
    Ok(true)
}

/// Runs the command `schedules`. Returns false if there is no cursor to reset.
pub(crate) fn schedules(
    cluster: &Cluster,
    command: Option<&SchedulesCommand>,
    decoder: Decoder,
    out: &mut Output,
) -> Result<bool> {
    let Some(SchedulesCommand::Reset { name, scope, empty, .. }) = command else {
        let overview = crate::commands::overview(cluster, OverviewList::Schedules, out)?;
        out.rows(overview.schedules.iter().map(rows::schedule));
        return Ok(true);
    };
    let decoder = decoder.with(*empty);
    let scope = decoder.optional("--scope", scope.as_deref())?;
    let name = name.as_ref().map(|name| decoder.text("NAME", name)).transpose()?;
    let store = cluster.store(out)?;
    let schedules = scope.map_or_else(|| store.clone(), |scope| store.scoped(scope)).schedules();
    let mut ahead = schedules.list().timeout(cluster.timeout).wait()?;
    ahead.retain(|schedule| {
        schedule.is_ahead && name.as_ref().is_none_or(|name| *name == schedule.name)
    });
    if ahead.is_empty() {
        out.note("no such schedule is ahead of the clock of this machine: check `--scope`");
        return Ok(false);
    }
    let names = Vec::from_iter(ahead.iter().map(|schedule| Bytes::from(schedule.name.clone())));
    let names = first_names(&names);
    out.confirm(format_args!("reset the schedules {names}, whose early runs will be repeated"))?;
    for batch in ahead.chunks(BATCH_CALLS) {
        let resets =
            batch.iter().map(|ahead| schedules.reset(&ahead.name).timeout(cluster.timeout));
        run_together(resets).into_iter().collect::<Result<(), _>>()?;
    }
    out.rows(ahead.iter().map(|schedule| rows::reset_schedule(&schedule.name)));
    Ok(true)
}
