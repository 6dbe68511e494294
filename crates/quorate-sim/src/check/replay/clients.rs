//! Checks the writes and the access of clients that are not members. An error names an invariant:
//!
//! 1. A stamp takes effect at most once, through all members and after the eviction of its origin.
//!    A stamp has no effect after its client has stopped waiting for the response.
//! 2. The revisions that a client sees never fall.
//! 3. The guarantees of leases and guards hold on the client's own clock (`lease/`, `lock.rs`).
//! 4. No request reads or changes anything outside of its access, or uses the origin of another
//!    name. A client that never reads takes bounded memory, and delays no other client.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::checker::CheckOutcome;
use crate::coverage::RarePath;
use crate::history::{CallError, CallResponse, Operation, RecordedCall};
use quorate::internals::{ClientStamp, Command, CommandResponse, OpCommand, Rejection, TxnCommand};
use quorate::{Access, Index, KeyRange, NodeId, Revision};

/// The prefix of the names of the clients that have [`guest_access`].
pub const GUEST: &str = "guest";

/// Keys that a guest must not read or write. If a workload uses a range that is not within
/// [`guest_access`], the range contains one of these keys.
const UNREADABLE: [&[u8]; 3] = [b"a", b"k0002", b"z"];
const UNWRITABLE: [&[u8]; 3] = [b"a", b"k0000", b"z"];

/// No workload requests more keys than this, so a higher limit must have been set by a member.
const MAX_REQUESTED_KEYS: usize = 1_000;

/// Returns the restricted access of a guest. Among the frequently used keys, one is read-only and
/// another is write-only.
pub fn guest_access() -> Access {
    let range = |start: &'static str, end: &'static str| {
        KeyRange::from(Bytes::from(start)..Bytes::from(end))
    };
    let readable = Access::none().read(range("k0000", "k0002")).read(range("k0003", "o"));
    readable.write(range("k0001", "o"))
}

/// What the log and the responses have shown of the clients.
#[derive(Debug, Default)]
pub struct ReplayedClients {
    processes: BTreeMap<NodeId, ReplayedClient>,
    /// All origins that were ever opened.
    origins: BTreeMap<Index, ReplayedOrigin>,
    /// The number of times that any origin was opened or used.
    uses: u64,
    /// The rare code paths that the clients' stamped writes have reached.
    pub paths: Vec<RarePath>,
}

#[derive(Debug)]
pub struct ReplayedClient {
    name: String,
    pub is_up: bool,
    /// The highest revision in the responses and batches that the client has returned.
    pub seen: Revision,
}

#[derive(Debug, Default)]
struct ReplayedOrigin {
    name: Bytes,
    watermark: u64,
    /// The value of [`ReplayedClients::uses`] when this origin was opened. Ids have no order.
    opened_at: u64,
    /// The value of [`ReplayedClients::uses`] when this origin was last opened or used.
    last_use: u64,
    /// Whether this model has evicted the origin. No response of the cluster changes this field.
    is_evicted: bool,
    /// The sequence numbers of this origin's writes that were applied or rejected.
    executed: BTreeSet<u64>,
}

impl ReplayedClients {
    /// Adds a client whose name no other client has.
    pub fn add(&mut self, id: NodeId, name: String) {
        self.processes.insert(id, ReplayedClient { name, is_up: true, seen: Revision::default() });
    }

    pub fn on_ended(&mut self, id: NodeId) {
        if let Some(client) = self.processes.get_mut(&id) {
            client.is_up = false;
        }
    }

    /// Records that process `id` has returned `revision`. Does nothing unless the process is a
    /// client.
    pub fn on_seen(&mut self, id: NodeId, revision: Revision) {
        if let Some(client) = self.processes.get_mut(&id) {
            client.seen = client.seen.max(revision);
        }
    }

    pub fn get(&self, id: NodeId) -> Option<&ReplayedClient> {
        self.processes.get(&id)
    }

    pub fn id_of(&self, name: &[u8]) -> Option<NodeId> {
        self.processes.iter().find(|(_, client)| client.name.as_bytes() == name).map(|(id, _)| *id)
    }

    /// Returns the newest origin of a client that is not a guest.
    pub fn foreign_origin(&self) -> Option<Index> {
        self.newest_origin(|origin| !is_guest(&origin.name))
    }

    /// Returns the newest origin with which the client `name` has written, or 0 if there is none.
    pub fn origin_in_use(&self, name: &str) -> Index {
        let is_in_use =
            |origin: &ReplayedOrigin| origin.name == name && !origin.executed.is_empty();
        self.newest_origin(is_in_use).unwrap_or_default()
    }

    fn newest_origin(&self, selects: impl Fn(&ReplayedOrigin) -> bool) -> Option<Index> {
        let selected = self.origins.iter().filter(|(_, origin)| selects(origin));
        selected.max_by_key(|(_, origin)| origin.opened_at).map(|(id, _)| *id)
    }

    /// Returns whether the origin `first` of the client `name`, or a later one, was evicted.
    pub fn has_evicted(&self, name: &str, first: Index) -> bool {
        let since = self.origins.get(&first).map_or(0, |origin| origin.opened_at);
        let mut later = self.origins.values().filter(|origin| origin.opened_at >= since);
        later.any(|origin| origin.name == name && origin.is_evicted)
    }

    /// Adds an origin. If the table is full, first evicts the least recently used origin.
    ///
    /// A name that has half of all origins evicts one of its own.
    fn open_origin(&mut self, id: Index, name: &Bytes, max_origins: usize) {
        let mut kept: Vec<_> =
            self.origins.values_mut().filter(|origin| !origin.is_evicted).collect();
        if kept.len() >= max_origins {
            if kept.iter().filter(|origin| origin.name == name).count() >= kept.len() / 2 {
                kept.retain(|origin| origin.name == name);
            }
            if let Some(oldest) = kept.into_iter().min_by_key(|origin| origin.last_use) {
                oldest.is_evicted = true;
            }
        }
        self.uses += 1;
        let origin = ReplayedOrigin {
            name: name.clone(),
            opened_at: self.uses,
            last_use: self.uses,
            ..ReplayedOrigin::default()
        };
        self.origins.insert(id, origin);
    }

    /// Checks a proposal that has passed the proposing member's dedup window.
    pub(super) fn check_proposal(
        &mut self,
        command: &Command,
        stamp: Option<&ClientStamp>,
        response: &CommandResponse,
        max_origins: usize,
    ) -> CheckOutcome {
        if let Command::OpenOrigin { name } | Command::OpenChosenOrigin { name, .. } = command
            && let CommandResponse::OriginOpened(id) = response
        {
            match self.origins.get(id) {
                None => self.open_origin(*id, name, max_origins),
                Some(origin) if origin.is_evicted || origin.name != name => {
                    return Err(format!("client invariant 1: origin {id} is opened again"));
                }
                Some(_) => {}
            }
        }
        let Some(stamp) = stamp else { return Ok(()) };
        if is_guest(&stamp.name) && is_forbidden_command(command) {
            return Err(format!("client invariant 4: a guest has proposed {command:?}"));
        }
        // A renewal is harmless to repeat, and needs no origin.
        if matches!(command, Command::Renew { .. }) {
            return Ok(());
        }
        // A standing claim has no origin either. The model of the jobs checks that it runs once.
        if matches!(command, Command::Claim(claim) if claim.is_standing) {
            return Ok(());
        }
        self.check_stamp(stamp, response)
    }

    fn check_stamp(&mut self, stamp: &ClientStamp, response: &CommandResponse) -> CheckOutcome {
        use Rejection::{BootRepeated, IncarnationMismatch, NotMember};
        if let CommandResponse::Rejected(
            NotMember(_) | IncarnationMismatch { .. } | BootRepeated(_),
        ) = response
        {
            // The rejection concerns the proposing member, not the write. So the client can still
            // send a write with the same stamp through another member.
            return Ok(());
        }

        let mut origin =
            self.origins.get_mut(&stamp.origin).filter(|origin| origin.name == stamp.name);
        if let Some(origin) = &mut origin
            && !matches!(response, CommandResponse::Postponed)
        {
            self.uses += 1;
            origin.last_use = self.uses;
        }
        let origin = match (response, origin) {
            (CommandResponse::Rejected(Rejection::OriginUnknown), Some(_)) => {
                self.paths.push(RarePath::OriginEvicted);
                return Ok(());
            }
            (CommandResponse::Superseded, Some(_)) => {
                self.paths.push(RarePath::StampSuperseded);
                return Ok(());
            }
            (CommandResponse::Postponed | CommandResponse::Superseded, _)
            | (CommandResponse::Rejected(_), None) => return Ok(()),
            (_, None) => return Err(format!("client invariant 4: {stamp:?} has a foreign origin")),
            (_, Some(origin)) => origin,
        };

        origin.watermark = origin.watermark.max(stamp.watermark);
        let is_first = origin.executed.insert(stamp.sequence);
        let wrong = match response {
            CommandResponse::Repeated(_) if is_first => "is skipped, but was never applied",
            CommandResponse::Repeated(_) => {
                self.paths.push(RarePath::StampRepeated);
                return Ok(());
            }
            CommandResponse::Rejected(_) => return Ok(()),
            _ if !is_first => "is applied again",
            _ if stamp.sequence < origin.watermark => "is applied after its client gave it up",
            _ => return Ok(()),
        };
        Err(format!("client invariant 1: {stamp:?} {wrong}"))
    }

    /// Checks that a guest learns nothing from a call that its access forbids.
    pub(super) fn check_access(&self, call: &RecordedCall) -> CheckOutcome {
        use CallError::{Compacted, FutureRevision, KeyNotFound};
        let reveals = match call.response() {
            Some(CallResponse::Failed { error, .. }) => {
                matches!(error, Compacted(_) | FutureRevision(_) | KeyNotFound)
            }
            response => response.is_some(),
        };
        let by_guest = self.get(call.member).is_some_and(|client| is_guest(client.name.as_bytes()));
        if by_guest && reveals && is_forbidden(&call.op) {
            return Err(format!("client invariant 4: a guest has left its access: {call}"));
        }
        Ok(())
    }
}

/// Removes the page limits that a member has added to the reads in a client's transaction.
pub(super) fn remove_page_limits(txn: &mut TxnCommand) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            OpCommand::Range(query) if query.limit > MAX_REQUESTED_KEYS => query.limit = 0,
            OpCommand::Txn(nested) => remove_page_limits(nested),
            _ => {}
        }
    }
}

fn is_guest(name: &[u8]) -> bool {
    name.starts_with(GUEST.as_bytes())
}

fn is_forbidden_command(command: &Command) -> bool {
    // Only the state machine knows who owns a lease, so these commands may reach the log.
    let is_about_lease = matches!(command, Command::Revoke { .. } | Command::Renew { .. });
    !is_about_lease && Operation::of_command(command.clone()).is_none_or(|op| is_forbidden(&op))
}

fn is_forbidden(op: &Operation) -> bool {
    match op {
        Operation::Put(put) => is_forbidden_write(&KeyRange::key(&put.key), put.prev),
        Operation::Delete(delete) => is_forbidden_write(&delete.range, delete.prev),
        Operation::Get { key, .. } => is_forbidden_read(&KeyRange::key(key)),
        Operation::Range { query, .. } => is_forbidden_read(&query.range),
        Operation::Txn { txn, .. } => is_forbidden_txn(txn),
        Operation::Compact { .. } => true,
    }
}

fn is_forbidden_txn(txn: &TxnCommand) -> bool {
    txn.compares.iter().any(|compare| is_forbidden_read(&compare.range))
        || txn.success.iter().chain(&txn.failure).any(|op| match op {
            OpCommand::Put(put) => is_forbidden_write(&KeyRange::key(&put.key), put.prev),
            OpCommand::Delete(delete) => is_forbidden_write(&delete.range, delete.prev),
            OpCommand::Range(query) => is_forbidden_read(&query.range),
            OpCommand::Txn(nested) => is_forbidden_txn(nested),
            OpCommand::Job(_) => true,
        })
}

fn is_forbidden_read(range: &KeyRange) -> bool {
    UNREADABLE.iter().any(|key| range.contains(key))
}

fn is_forbidden_write(range: &KeyRange, returns_prev: bool) -> bool {
    UNWRITABLE.iter().any(|key| range.contains(key)) || (returns_prev && is_forbidden_read(range))
}
