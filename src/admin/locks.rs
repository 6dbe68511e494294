//! Finds the holders and the waiters through the index of the wait queues, and names their owners.
//!
//! A lock with etcd's layout can be anywhere among the ordinary keys, so no search of the keys
//! could find all locks at the cost of what it lists.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::stopped::{HoldTime, LockEntry};
use super::view::ROW_BYTES;
use crate::coordination::{Contender, is_entry_of_any_wait_queue, list_contenders};
use crate::error::Result;
use crate::mvcc::{KeyRange, KeyValue, RangeSet, RevisionPin};
use crate::state_machine::StateMachine;

/// A state machine, or the running node that has one.
pub(super) trait LockSource {
    /// Calls [`ContenderKeys::find`] with the state machine.
    fn find_contenders(&self, readable: &RangeSet, max_bytes: usize) -> Result<ContenderKeys>;

    /// Calls [`describe_owners`] with the state machine.
    fn describe_owners(&self, entries: &mut [LockEntry]);
}

impl LockSource for StateMachine {
    fn find_contenders(&self, readable: &RangeSet, max_bytes: usize) -> Result<ContenderKeys> {
        ContenderKeys::find(self, readable, max_bytes)
    }

    fn describe_owners(&self, entries: &mut [LockEntry]) {
        describe_owners(self, None, entries);
    }
}

/// The keys of all holders and waiters of some wait queues, at one revision.
pub(super) struct ContenderKeys {
    pin: RevisionPin,
    keys: Vec<Bytes>,
    /// The estimated size of their rows, without values.
    pub(super) bytes: usize,
    /// Whether a wait queue did not fit.
    pub(super) is_cut: bool,
}

impl ContenderKeys {
    /// Finds the readable wait queues that fit into `max_bytes`.
    ///
    /// Writes wait meanwhile, so this only copies references to the keys.
    pub(super) fn find(
        machine: &StateMachine,
        readable: &RangeSet,
        max_bytes: usize,
    ) -> Result<Self> {
        let pin = machine.reader().pin(None)?;
        let mut found = Self { pin, keys: Vec::new(), bytes: 0, is_cut: false };
        for queue in machine.leases().wait_queues().list(readable) {
            // Take a whole queue or nothing of it, or a waiter could appear as the holder.
            let bytes = queue.entry_count() * (queue.directory.len() + ROW_BYTES);
            if bytes <= max_bytes - found.bytes {
                found.bytes += bytes;
                found.keys.extend(queue.keys().cloned());
                continue;
            }
            found.is_cut = true;
            // A long queue can leave room for others.
            if queue.entry_count() == 1 {
                break;
            }
        }
        for kv in machine.leaving_entries(readable) {
            let bytes = kv.key().len() + ROW_BYTES;
            found.is_cut |= bytes > max_bytes - found.bytes;
            if found.is_cut {
                break;
            }
            found.bytes += bytes;
            found.keys.push(Bytes::copy_from_slice(kv.key()));
        }
        Ok(found)
    }

    /// Returns the record of each contender. A value can be on disk.
    pub(super) fn read(&self) -> Result<Vec<KeyValue>> {
        let mut entries = Vec::with_capacity(self.keys.len());
        // An unfinished command can have replaced a key, which is then found twice.
        for key in BTreeSet::from_iter(&self.keys) {
            entries.extend(self.pin.chunk(&KeyRange::key(key), None, 1)?);
        }
        // Such a command can also have attached a key to its lease only after the pinned revision.
        entries.retain(is_entry_of_any_wait_queue);
        Ok(entries)
    }
}

/// Converts the records of contenders to entries that describe their owners.
///
/// The caller must already have loaded or stripped the values of `entries`.
pub(super) fn list_locks(entries: Vec<KeyValue>, source: &dyn LockSource) -> Vec<LockEntry> {
    let mut listed = Vec::new();
    list_contenders(entries, &mut |name, kind, is_holder, contender| {
        let name = name.clone();
        listed.push(LockEntry { name, kind, is_holder, contender, address: None, held: None });
    });
    source.describe_owners(&mut listed);
    listed
}

/// Adds the names, addresses and hold times. `clock_ms` is the lease clock of a running node.
pub(super) fn describe_owners(
    machine: &StateMachine,
    clock_ms: Option<u64>,
    entries: &mut [LockEntry],
) {
    for LockEntry { is_holder, contender, address, held, .. } in entries {
        *address = describe_owner(machine, contender);
        let queues = machine.leases().wait_queues();
        let start = queues.start_of(&contender.key).filter(|_| *is_holder);
        *held = start.zip(clock_ms).map(|(start, now_ms)| HoldTime {
            duration: Duration::from_millis(now_ms.saturating_sub(start.clock_ms)),
            is_lower_bound: queues.has_clock_gap_since(start),
        });
    }
}

/// Adds the name of the member or the client to `contender`, and returns its address.
pub(super) fn describe_owner(machine: &StateMachine, contender: &mut Contender) -> Option<String> {
    let text =
        |bytes: &[u8]| (!bytes.is_empty()).then(|| String::from_utf8_lossy(bytes).into_owned());
    let lease = machine.leases().get(contender.lease);
    contender.client = lease.and_then(|lease| text(&lease.owner));
    // A client can put the id of any member into its key.
    let member = contender.member.filter(|_| contender.client.is_none());
    let member = member.and_then(|id| machine.members().get(id));
    contender.member_name = member.map(|member| member.name.clone());
    let client_address = lease.and_then(|lease| text(&lease.address));
    client_address.or_else(|| text(member?.address.as_bytes()))
}
