//! Checks locks and the other primitives that use a wait queue against the reference model.
//!
//! ```text
//!   revision   wait queue                          fenced key
//!   8          entry 8 created: it is first
//!   9                                              written with token 8
//!   12         entry 12 created: it waits
//!   15         entry 8 deleted: 12 is first
//!   16                                             written with token 12
//!   17                                             written with token 8: violation, not held
//! ```
//!
//! Locks, reader-writer locks and semaphores differ only in which entries may hold the lock
//! together ([`HoldMode`]). The mode determines which older entries block an entry, which tokens
//! must increase, and which holders may rely on the lock at the same time.
//!
//! These checks do not depend on the clocks. Mutual exclusion in time does depend on them, so the
//! workload checks it when its clients use their locks (`selftest/workload/`).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::model::{Change, Model};
use crate::checker::CheckOutcome;
use quorate::Revision;

/// The scope of all locks, elections and barriers of the workloads.
pub const HOLDER_SCOPE: &str = "k/";

/// Returns the prefix of the reserved keys for one `kind` of primitive, such as "lock".
pub fn reserved_prefix(kind: &str) -> Bytes {
    [HOLDER_SCOPE.as_bytes(), b"\xffquorate/", kind.as_bytes(), b"/"].concat().into()
}

/// The full name of a wait queue. The keys of its entries begin with the name and "/".
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueName(pub Bytes);

impl QueueName {
    /// Returns the full name of the wait queue `name` in [`HOLDER_SCOPE`]. `name` must not contain
    /// "/".
    pub fn reserved(kind: &str, name: &str) -> Self {
        Self([&reserved_prefix(kind)[..], name.as_bytes()].concat().into())
    }

    /// Derives a name from `outer` and a revision. No real wait queue has such a name.
    pub fn of(outer: &[u8], separator: char, revision: Revision) -> Self {
        Self([outer, format!("{separator}{revision}").as_bytes()].concat().into())
    }

    pub fn directory(&self) -> Bytes {
        [&self.0[..], b"/"].concat().into()
    }

    /// Returns the key that the holders write through their fenced handles.
    pub fn fenced_key(&self) -> Bytes {
        format!("k/fenced/{}", self.0.escape_ascii()).into()
    }
}

/// Which entries of a wait queue may hold the lock at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldMode {
    /// A single entry, as with a lock.
    Exclusive,
    /// All readers, as with the read side of a reader-writer lock.
    Shared,
    /// Up to the given number of entries, as with the permits of a semaphore.
    Permit(usize),
}

impl HoldMode {
    /// Returns whether entries with these modes may all hold the lock at the same time.
    pub fn may_all_hold(modes: &[Self]) -> bool {
        let Some(first) = modes.first() else { return true };
        let limit = match first {
            Self::Exclusive => 1,
            Self::Shared => usize::MAX,
            Self::Permit(permits) => *permits,
        };
        modes.len() <= limit && modes.iter().all(|mode| mode == first)
    }

    /// Returns how many older conflicting entries may exist while an entry of this mode holds the
    /// lock.
    fn tolerated_conflicts(self) -> usize {
        match self {
            Self::Exclusive | Self::Shared => 0,
            Self::Permit(permits) => permits.saturating_sub(1),
        }
    }

    /// Returns whether the older entry `key` conflicts with an entry of this mode.
    fn conflicts_with(self, name: &QueueName, key: &[u8]) -> bool {
        let is_reader =
            key.get(name.directory().len()..).is_some_and(|rest| rest.starts_with(b"read/"));
        self != Self::Shared || !is_reader
    }
}

/// The responses that the holders of all wait queues received.
#[derive(Debug, Default)]
pub struct WaitQueues {
    /// For each wait queue, the fencing token and the mode of each acquisition.
    acquired: BTreeMap<QueueName, BTreeMap<Revision, HoldMode>>,
    /// The guarded writes by value. Each value is unique.
    writes: BTreeMap<Bytes, GuardedWrite>,
}

/// A write through a fenced handle.
#[derive(Clone, Debug)]
struct GuardedWrite {
    name: QueueName,
    mode: HoldMode,
    token: Revision,
    /// Whether the transaction also releases the lock.
    releases: bool,
    /// Whether the transaction was reported as committed. `None` if its outcome is unknown.
    written: Option<bool>,
}

impl WaitQueues {
    /// Checks an acquisition that was reported to a client.
    ///
    /// `is_excused` is set if the client's lease may have ended without the client's knowledge. The
    /// client may then receive its token after another client has received a higher one.
    pub fn check_acquired(
        &mut self,
        model: &Model,
        name: &QueueName,
        mode: HoldMode,
        key: &[u8],
        token: Revision,
        is_excused: bool,
    ) -> CheckOutcome {
        check_could_hold(model, name, mode, key, token)?;
        let acquired = self.acquired.entry(name.clone()).or_default();
        let mut later = acquired.range(token..);
        let wrong = later.find(|(other_token, other_mode)| {
            **other_token == token
                || (!is_excused && !HoldMode::may_all_hold(&[mode, **other_mode]))
        });
        if let Some((before, _)) = wrong {
            return Err(format!("REC-14: token {token} of {name:?} was returned after {before}"));
        }
        acquired.insert(token, mode);
        Ok(())
    }

    /// Records that a guard is about to write this value to the fenced key of its wait queue.
    pub fn begin_write(&mut self, name: &QueueName, mode: HoldMode, token: Revision, value: Bytes) {
        let name = name.clone();
        self.writes
            .insert(value, GuardedWrite { name, mode, token, releases: false, written: None });
    }

    /// Records that the write of `value` is part of the release of its lock.
    pub fn mark_release(&mut self, value: &Bytes) {
        self.writes.get_mut(value).expect("the write has begun").releases = true;
    }

    /// Records whether the write of `value` was reported as committed.
    pub fn end_write(&mut self, value: &Bytes, written: bool) {
        if let Some(write) = self.writes.get_mut(value) {
            write.written = Some(written);
        }
    }

    /// Checks all guarded writes at the end of the run.
    pub fn check_end(&self, model: &Model) -> CheckOutcome {
        let mut seen: BTreeMap<&[u8], Revision> = BTreeMap::new();
        let mut newest: BTreeMap<&QueueName, Vec<(Revision, HoldMode)>> = BTreeMap::new();
        for change in model.between(Revision::new(0)..=model.revision()) {
            let Some(kv) = &change.kv else { continue };
            let Some(write) = self.writes.get(&kv.value) else { continue };
            let at = change.at.0;
            let GuardedWrite { name, mode, token, releases, .. } = write;
            if seen.insert(&kv.value, at).is_some() {
                return Err(format!("INV-6: {:?} was written twice", kv.value));
            }

            let before = newest.entry(name).or_default();
            let is_wrong = |(earlier_token, earlier_mode): &&(Revision, HoldMode)| {
                earlier_token > token && !HoldMode::may_all_hold(&[*earlier_mode, *mode])
            };
            if let Some((before, _)) = before.iter().find(is_wrong) {
                return Err(format!(
                    "REC-14: the write to {name:?} at revision {at} has token {token}, but an \
                     earlier write had token {before}"
                ));
            }
            before.push((*token, *mode));
            if *releases && !is_released(model, name, *token, at) {
                return Err(format!(
                    "REC-14: the release of {name:?} with token {token} wrote at revision {at}, \
                     but did not delete its key at that revision"
                ));
            }
            if !releases && !is_held(model, name, *token, at) {
                return Err(format!(
                    "REC-14: the write to {name:?} at revision {at} has token {token}, which did \
                     not hold the lock"
                ));
            }
        }

        for (value, write) in &self.writes {
            let exists = seen.contains_key(&value[..]);
            if write.written.is_some_and(|written| written != exists) {
                return Err(format!(
                    "REC-14: the reported outcome of writing {value:?} is wrong: {write:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns all entries that a wait queue ever had, with the revisions of their deletions.
fn entries<'a>(
    model: &'a Model,
    name: &QueueName,
) -> impl Iterator<Item = (&'a Change, Option<Revision>)> {
    model.generations(name.directory())
}

/// Checks that the entry `key` could hold the lock at some revision.
///
/// At that revision, the entry must exist, and the number of older conflicting entries must be
/// within the limit of its mode.
fn check_could_hold(
    model: &Model,
    name: &QueueName,
    mode: HoldMode,
    key: &[u8],
    token: Revision,
) -> CheckOutcome {
    let mut own = None;
    let mut before = Vec::new();
    for (created, deleted_at) in entries(model, name) {
        if created.at.0 == token && created.key == key {
            own = Some(deleted_at);
        } else if created.at.0 < token && mode.conflicts_with(name, &created.key) {
            before.push((created.at.0, deleted_at));
        }
    }
    let Some(own) = own else {
        return Err(format!("REC-5: no key of {name:?} was created at {token}"));
    };

    // Count the older entries just before `key` is deleted. Their number only decreases, so it is
    // lowest at that point.
    before.retain(|(_, deleted_at)| {
        deleted_at.is_none_or(|deleted_at| own.is_some_and(|own| deleted_at >= own))
    });
    let Some((first, _)) = before.get(mode.tolerated_conflicts()) else { return Ok(()) };
    Err(match own {
        None => format!("REC-7: {token} is reported to hold {name:?}, but {first} still exists"),
        Some(_) => {
            format!("REC-7: {token} of {name:?} was deleted before {first}, which is older")
        }
    })
}

/// Returns whether the wait queue entry with `token` was deleted at revision `at`.
fn is_released(model: &Model, name: &QueueName, token: Revision, at: Revision) -> bool {
    entries(model, name)
        .any(|(created, deleted_at)| created.at.0 == token && deleted_at == Some(at))
}

/// Returns whether the wait queue entry with `token` existed when a value was written at revision
/// `at`.
fn is_held(model: &Model, name: &QueueName, token: Revision, at: Revision) -> bool {
    let mut own = entries(model, name).filter(|(created, _)| created.at.0 == token);
    own.any(|(_, deleted_at)| token < at && deleted_at.is_none_or(|deleted_at| deleted_at > at))
}
