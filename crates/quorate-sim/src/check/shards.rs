//! Checks the owners of shards, and their writes, against the reference model.
//!
//! Each shard has one owner at a time, and only that owner writes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::lock::QueueName;
use super::model::Model;
use crate::checker::CheckOutcome;
use quorate::{KeyRange, Revision};

/// The name of the shards of the workload, within the scope of the holders.
pub const SHARDS_NAME: &str = "s";

fn shard_key(rest: &str) -> Bytes {
    [&QueueName::reserved("shards", SHARDS_NAME).directory()[..], rest.as_bytes()].concat().into()
}

pub fn owner_key(index: usize) -> Bytes {
    shard_key(&format!("owners/{index}"))
}

/// Checks that the key of a shard was created for `worker` at the revision `token`.
pub fn check_owner(model: &Model, index: usize, worker: &str, token: Revision) -> CheckOutcome {
    let created = model.get(&owner_key(index), token);
    if created.is_some_and(|kv| kv.create == token && kv.value == worker) {
        return Ok(());
    }
    Err(format!(
        "REC-65: {worker} runs shard {index} with token {token}, but its key is {created:?}"
    ))
}

/// Checks that each value written to `key` is the token of the worker that owned shard `index` at
/// the time of the write.
///
/// This implies that no former owner has written after its successor.
pub fn check_writes(model: &Model, index: usize, key: &[u8]) -> CheckOutcome {
    let owner_key = owner_key(index);
    for change in model.changes_of(key) {
        let at = change.at.0;
        let writer = change.kv.as_ref().map(|kv| kv.value.clone());
        let owner = model.get(&owner_key, at).map(|kv| Bytes::from(kv.create.to_string()));
        if writer != owner {
            return Err(format!(
                "REC-65: token {writer:?} wrote to shard {index} at {at}, the owner was {owner:?}"
            ));
        }
    }
    Ok(())
}

/// Checks that `workers` workers own all shards in equal shares. Returns the tokens.
pub fn check_balance(model: &Model, count: usize, workers: usize) -> Result<Vec<Revision>, String> {
    let now = model.revision();
    let registrations = KeyRange::prefix(shard_key("workers/"));
    let mut counts: BTreeMap<_, usize> =
        model.live(&registrations, now).map(|kv| (kv.lease, 0)).collect();
    if counts.len() != workers {
        return Err(format!("REC-66: {} of {workers} workers are registered", counts.len()));
    }

    let mut tokens = Vec::new();
    for index in 0..count {
        let owner = model.get(&owner_key(index), now);
        let owner = owner.and_then(|kv| Some((kv.create, counts.get_mut(&kv.lease)?)));
        let (token, owned) =
            owner.ok_or_else(|| format!("REC-66: no worker owns shard {index}"))?;
        *owned += 1;
        tokens.push(token);
    }

    if counts.values().any(|owned| !(count / workers..=count.div_ceil(workers)).contains(owned)) {
        return Err(format!("REC-66: the shards are not balanced: {counts:?}"));
    }
    Ok(tokens)
}
