//! Records the calls of clients and their responses.
//!
//! A history contains only what clients can observe: each call, the member that received it, when
//! it began, when it ended, and its response. A history grows without limit, so clients must limit
//! the number of their calls. `check/replay.rs` checks the responses.

use std::fmt;

use bytes::Bytes;

use quorate::internals::{
    Command, CommandResponse, DeleteCommand, ErrorKind, Instant, OpCommand, OpCommandResponse,
    PutCommand, Query, RangePage, RangeScan, TxnCommand, TxnCommandResponse,
};
use quorate::kv::{CompactResponse, DeleteResponse, GetResponse, PutResponse, RangeResponse};
use quorate::txn::{OpResponse, TxnResponse};
use quorate::{Error, Index, KeyValue, LeaseId, NodeId, Result, Revision, WriteOutcome};

/// The maximum number of characters that a failure message prints for one call.
const MAX_CALL_CHARS: usize = 1_000;

/// The calls of all clients, in the order in which they began.
#[derive(Clone, Debug, Default)]
pub struct History {
    calls: Vec<RecordedCall>,
    /// The number of events recorded so far. The beginning and the end of a call are separate
    /// events.
    events: u64,
}

/// A call of a client.
///
/// A write without a response takes effect at most once. That can happen at any time after the call
/// began, even in the future (`INV-6`).
#[derive(Clone, Debug)]
pub struct RecordedCall {
    pub client: u32,
    /// The member or the client process that received the call.
    pub member: NodeId,
    pub op: Operation,
    /// The state of the cluster when the call began.
    pub start: CallStart,
    /// The sequence number of the call's start among all events of the history.
    pub invoked: u64,
    pub invoked_at: Instant,
    /// The end of the call, or `None` if there was no response.
    pub end: Option<CallEnd>,
}

/// The version of a store's state: its current revision and its compaction revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateVersion {
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
}

impl StateVersion {
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            revision: self.revision.max(other.revision),
            compacted: self.compacted.max(other.compacted),
        }
    }
}

/// The state of the cluster when a call began.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallStart {
    /// The highest log index that any member had applied.
    pub(crate) applied: Index,
    /// The state of the member that receives the call.
    pub(crate) member: StateVersion,
    /// The newest state that any client had seen in a response.
    pub(crate) acknowledged: StateVersion,
}

/// The end of a call, with its response.
#[derive(Clone, Debug)]
pub struct CallEnd {
    /// The sequence number of the call's end among all events of the history.
    pub returned: u64,
    pub returned_at: Instant,
    pub response: CallResponse,
}

/// The request of a call, expressed in the store's own command and query types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    Put(PutCommand),
    Delete(DeleteCommand),
    Get {
        key: Bytes,
        /// The revision to read. `None` and 0 mean the newest (`KV-2`).
        at: Option<Revision>,
        serializable: bool,
    },
    Range {
        query: Query,
        serializable: bool,
    },
    Txn {
        txn: TxnCommand,
        /// Only has an effect if the transaction contains only reads (`TXN-16`).
        serializable: bool,
    },
    Compact {
        revision: Revision,
    },
}

/// The response to a call. `revision` is the member's current revision, or that of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResponse {
    Put {
        revision: Revision,
        prev: Option<Kv>,
    },
    Deleted {
        revision: Revision,
        deleted: u64,
        prev: Vec<Kv>,
    },
    Get {
        revision: Revision,
        kv: Option<Kv>,
    },
    Range {
        revision: Revision,
        kvs: Vec<Kv>,
        more: bool,
        count: u64,
    },
    /// Contains one response for each operation of the executed branch. The response to a nested
    /// transaction has no revision, so `revision` is 0.
    Txn {
        revision: Revision,
        succeeded: bool,
        responses: Vec<Self>,
    },
    Compacted {
        revision: Revision,
    },
    Failed {
        outcome: WriteOutcome,
        error: CallError,
    },
}

/// The reason why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallError {
    /// The requested revision has been compacted. Contains the oldest readable revision.
    Compacted(Revision),
    /// The requested revision does not exist yet. Contains the newest revision.
    FutureRevision(Revision),
    /// A put asked to keep the value or the lease of a key that does not exist (`KV-34`, `KV-35`).
    KeyNotFound,
    Timeout,
    Unavailable,
    Overloaded,
    Closed,
    Halted,
    /// Any other error. It reveals nothing about the state of the store.
    Other,
}

/// A key-value pair in a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kv {
    pub key: Bytes,
    pub value: Bytes,
    pub create: Revision,
    /// The revision of the put that wrote this version.
    pub modified: Revision,
    pub version: u64,
    /// The lease of the key, or 0 if there is none.
    pub lease: LeaseId,
}

impl History {
    /// Records the beginning of a call, and returns its index.
    pub fn begin(
        &mut self,
        client: u32,
        member: NodeId,
        start: CallStart,
        now: Instant,
        op: Operation,
    ) -> usize {
        self.events += 1;
        self.calls.push(RecordedCall {
            client,
            member,
            op,
            start,
            invoked: self.events,
            invoked_at: now,
            end: None,
        });
        self.calls.len() - 1
    }

    /// Records the response to a call, and returns the call.
    pub fn end(
        &mut self,
        index: usize,
        now: Instant,
        response: CallResponse,
    ) -> Option<&RecordedCall> {
        self.events += 1;
        let call = self.calls.get_mut(index)?;
        call.end = Some(CallEnd { returned: self.events, returned_at: now, response });
        Some(call)
    }

    /// Returns all calls, in the order in which they began.
    pub fn calls(&self) -> &[RecordedCall] {
        &self.calls
    }
}

impl RecordedCall {
    pub fn response(&self) -> Option<&CallResponse> {
        self.end.as_ref().map(|end| &end.response)
    }

    /// Returns whether the call is a write with an unknown outcome.
    pub fn is_unknown_write(&self) -> bool {
        let is_known = |response: &CallResponse| {
            !matches!(response, CallResponse::Failed { outcome: WriteOutcome::Unknown, .. })
        };
        !self.op.is_read() && !self.response().is_some_and(is_known)
    }
}

impl fmt::Display for RecordedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self.response() {
            Some(response) => format!("{:?} -> {response:?}", self.op),
            None => format!("{:?} -> no response", self.op),
        };
        let Self { client, member, .. } = self;
        write!(f, "client {client} at member {member}: {text:.MAX_CALL_CHARS$}")
    }
}

/// Returns the revision that a read requests, or `None` for the newest (`at` is `None` or 0).
pub fn requested(at: Option<Revision>) -> Option<Revision> {
    at.filter(|at| at.get() > 0)
}

impl Operation {
    /// Returns whether the call only reads, and so creates no log entry.
    pub fn is_read(&self) -> bool {
        match self {
            Self::Get { .. } | Self::Range { .. } => true,
            Self::Txn { txn, .. } => txn.is_read_only(),
            Self::Put(_) | Self::Delete(_) | Self::Compact { .. } => false,
        }
    }

    /// Returns whether this is a read that may return an old state.
    pub fn is_serializable(&self) -> bool {
        match self {
            Self::Get { serializable, .. }
            | Self::Range { serializable, .. }
            | Self::Txn { serializable, .. } => *serializable && self.is_read(),
            Self::Put(_) | Self::Delete(_) | Self::Compact { .. } => false,
        }
    }

    /// Returns the revisions that a read requests explicitly.
    ///
    /// For a transaction, only the branch that ran counts. If `response` does not show which branch
    /// ran, both count.
    pub fn requested(&self, response: Option<&CallResponse>) -> Vec<Revision> {
        let in_txn = |op: &OpCommand| match op {
            OpCommand::Range(query) => requested(query.at),
            _ => None,
        };
        match self {
            Self::Get { at, .. } | Self::Range { query: Query { at, .. }, .. } => {
                requested(*at).into_iter().collect()
            }
            Self::Txn { txn, .. } => match response {
                Some(CallResponse::Txn { succeeded: true, .. }) => {
                    txn.success.iter().filter_map(in_txn).collect()
                }
                Some(CallResponse::Txn { .. }) => txn.failure.iter().filter_map(in_txn).collect(),
                _ => txn.success.iter().chain(&txn.failure).filter_map(in_txn).collect(),
            },
            Self::Put(_) | Self::Delete(_) | Self::Compact { .. } => Vec::new(),
        }
    }

    /// Returns the client call that proposes `command`, or `None` if histories do not record it.
    pub fn of_command(command: Command) -> Option<Self> {
        match command {
            Command::Put(put) => Some(Self::Put(put)),
            Command::Delete(delete) => Some(Self::Delete(delete)),
            Command::Txn(txn) => Some(Self::Txn { txn, serializable: false }),
            Command::Compact { revision } => Some(Self::Compact { revision }),
            _ => None,
        }
    }
}

impl CallResponse {
    /// Returns the revision in the header of the response, or `None` if the call failed.
    pub fn revision(&self) -> Option<Revision> {
        match self {
            Self::Put { revision, .. }
            | Self::Deleted { revision, .. }
            | Self::Get { revision, .. }
            | Self::Range { revision, .. }
            | Self::Txn { revision, .. }
            | Self::Compacted { revision } => Some(*revision),
            Self::Failed { .. } => None,
        }
    }

    /// Converts a response of the state machine to the response that a client receives. Returns
    /// `None` for commands that histories do not record.
    pub fn of_command(response: &CommandResponse) -> Option<Self> {
        Some(match response {
            CommandResponse::Put { revision, prev } => {
                Self::Put { revision: *revision, prev: prev.as_ref().map(Kv::from) }
            }
            CommandResponse::Deleted { revision, count, prev } => {
                Self::Deleted { revision: *revision, deleted: *count, prev: to_kvs(prev) }
            }
            CommandResponse::Txn(txn) => Self::of_txn(txn, txn.revision),
            CommandResponse::Compacted { revision } => Self::Compacted { revision: *revision },
            CommandResponse::Rejected(rejection) => (&Error::from(rejection.clone())).into(),
            _ => return None,
        })
    }

    /// Converts the response to a transaction. `revision` is 0 for a nested transaction.
    pub fn of_txn(txn: &TxnCommandResponse, revision: Revision) -> Self {
        let responses = txn.responses.iter().map(|response| match response {
            // Histories record no calls that change jobs. Map such a response to `Compacted`, which
            // the model never returns inside a transaction, so that the checkers reject it.
            OpCommandResponse::Job(outcome) => Self::Compacted { revision: outcome.revision },
            OpCommandResponse::Range { revision, page } => Self::of_page(page, *revision),
            OpCommandResponse::Deferred { revision, range } => {
                let mut scan = RangeScan::default();
                loop {
                    let mut budget = usize::MAX;
                    match range.step(&mut scan, &mut budget) {
                        Ok(Some(page)) => return Self::of_page(&page, *revision),
                        Ok(None) => {}
                        Err(error) => return (&error).into(),
                    }
                }
            }
            OpCommandResponse::Put { revision, prev } => {
                Self::Put { revision: *revision, prev: prev.as_ref().map(Kv::from) }
            }
            OpCommandResponse::Deleted { revision, count, prev } => {
                Self::Deleted { revision: *revision, deleted: *count, prev: to_kvs(prev) }
            }
            OpCommandResponse::Txn(nested) => Self::of_txn(nested, Revision::default()),
        });
        Self::Txn { revision, succeeded: txn.succeeded, responses: responses.collect() }
    }

    pub fn of_page(page: &RangePage, revision: Revision) -> Self {
        Self::Range { revision, kvs: to_kvs(&page.kvs), more: page.more, count: page.count }
    }

    fn of_txn_response(revision: Revision, txn: &TxnResponse) -> Self {
        let responses = txn.responses.iter().map(|response| match response {
            OpResponse::Put(put) => put.into(),
            OpResponse::Get(get) => get.into(),
            OpResponse::Range(range) => range.into(),
            OpResponse::Delete(delete) => delete.into(),
            OpResponse::Txn(nested) => Self::of_txn_response(Revision::default(), nested),
            // Map an unknown variant to `Compacted`. No operation in a transaction has that
            // response, so the checkers reject it.
            _ => Self::Compacted { revision: Revision::default() },
        });
        let responses = responses.collect();
        Self::Txn { revision, succeeded: txn.succeeded(), responses }
    }
}

fn to_kvs(kvs: &[KeyValue]) -> Vec<Kv> {
    kvs.iter().map(Kv::from).collect()
}

impl From<&KeyValue> for Kv {
    fn from(kv: &KeyValue) -> Self {
        Self {
            key: Bytes::copy_from_slice(kv.key()),
            value: kv.value_bytes(),
            create: kv.create_revision(),
            modified: kv.mod_revision(),
            version: kv.version(),
            lease: kv.lease().unwrap_or_default(),
        }
    }
}

impl From<&Error> for CallResponse {
    fn from(error: &Error) -> Self {
        let reason = match error.kind() {
            ErrorKind::Compacted(oldest) => CallError::Compacted(oldest),
            ErrorKind::FutureRevision(newest) => CallError::FutureRevision(newest),
            ErrorKind::KeyNotFound => CallError::KeyNotFound,
            ErrorKind::Timeout => CallError::Timeout,
            ErrorKind::Unavailable => CallError::Unavailable,
            ErrorKind::Overloaded => CallError::Overloaded,
            ErrorKind::Closed => CallError::Closed,
            ErrorKind::Halted => CallError::Halted,
            _ => CallError::Other,
        };
        Self::Failed { outcome: error.outcome(), error: reason }
    }
}

/// Implements `From` for each response type of the API, and for its `Result`.
macro_rules! impl_from_responses {
    ($($from:ty => |$response:ident| $into:expr;)+) => {$(
        impl From<&$from> for CallResponse {
            fn from($response: &$from) -> Self {
                $into
            }
        }

        impl From<&Result<$from>> for CallResponse {
            fn from(result: &Result<$from>) -> Self {
                match result {
                    Ok(response) => response.into(),
                    Err(error) => error.into(),
                }
            }
        }
    )+};
}

impl_from_responses! {
    PutResponse => |response| Self::Put {
        revision: response.header.revision,
        prev: response.prev_kv.as_ref().map(Kv::from),
    };
    DeleteResponse => |response| Self::Deleted {
        revision: response.header.revision,
        deleted: response.deleted,
        prev: to_kvs(&response.prev_kvs),
    };
    GetResponse => |response| Self::Get {
        revision: response.current_revision,
        kv: response.kv.as_ref().map(Kv::from),
    };
    RangeResponse => |response| Self::Range {
        revision: response.current_revision,
        kvs: to_kvs(&response.kvs),
        more: response.more,
        count: response.count,
    };
    TxnResponse => |response| Self::of_txn_response(response.header.revision, response);
    CompactResponse => |response| Self::Compacted { revision: response.header.revision };
}
