//! The public API: [`Store`], and a builder for each request.
//!
//! A [`Store`] creates a *builder* for each request. The caller sets its options, and then awaits
//! it or calls `wait`. The builder itself is the future. Puts, deletions and reads are also
//! operations of transactions, with the same options (`txn/ops.rs`). Calls that consist of
//! several requests are in `call.rs`.
//!
//! On a node, a read runs on the caller's thread and uses the state of this member. If that state
//! may be too old, the read first sends one request to the node, which completes when the state is
//! recent enough. Watchers and caches read the state of this member too. A client sends each read
//! to its member instead.
//!
//! # Invariants
//!
//! - A builder does nothing before it is polled or `wait` is called. It submits at most one
//!   request, or one for each of its steps.
//! - Every request completes: with a response, with an error after its timeout, or with `Closed`
//!   after the node has shut down. The node runs the timers.
//! - A failed write has the outcome [`NotApplied`](crate::WriteOutcome::NotApplied) only if that is
//!   certain: the request was rejected before it was submitted, or the node reported that it was
//!   not applied. If the node shuts down without a response, the outcome is unknown.
//! - Dropping a future leaves the outcome of its write open. A put, a deletion, an enqueue or a
//!   transaction that still waits at the gate is discarded. Any other write may still be applied,
//!   at most once.
//! - No builder reads, changes or returns a key that its scope has not translated (`scope.rs`).
//! - This module has no threads or timers of its own. It works with every
//!   [`Backend`](crate::requests::Backend). Only `direct_reads.rs` asks whether the backend is a
//!   node or a client.

mod access;
mod attributes;
mod backlog;
mod bootstrap;
mod cache;
pub(crate) mod call;
mod chunks;
mod cleanup;
mod cluster;
mod cursor;
mod direct_reads;
pub(crate) mod encode;
mod fence;
pub(crate) mod kv;
mod lag;
mod leaderships;
pub(crate) mod lease;
mod limits;
mod maintenance;
mod members;
mod read;
mod read_completion;
mod read_query;
pub(crate) mod response;
pub(crate) mod retry;
pub(crate) mod scope;
mod session;
mod session_hold;
mod stop;
mod store;
mod store_backend;
#[cfg(test)]
pub(crate) mod tests;
mod transact;
mod turns;
pub(crate) mod txn;
#[cfg(feature = "serde")]
pub(crate) mod typed;
mod versions;
pub(crate) mod watch;

pub use access::Access;
// Re-exported because `coordination/` does not import from `mvcc` directly.
pub(crate) use crate::mvcc::{Event, IntoBytes, KeyRange, KeyValue, SortBy, decode_text};
pub use attributes::Attributes;
pub(crate) use attributes::attributes_changed;
pub(crate) use backlog::BacklogTicket;
pub use bootstrap::Bootstrap;
pub(crate) use bootstrap::{bootstrap, check_above_revision};
use cache::CacheCall;
pub use cache::{Cache, CacheBuilder, CacheChange, CacheSubscription};
#[cfg(feature = "serde")]
pub(crate) use cache::{ChangeFeed, KeptVersions};
pub(crate) use call::block_on;
pub use call::{Call, Notice};
use chunks::ChunksQuery;
pub use chunks::{ChunkIter, ChunkedRead, NextChunk, RangeChunks};
pub(crate) use cleanup::{KeyDeletion, ReleaseTxn, TrackedWrite, run_tracked};
pub(crate) use cluster::{begin_stop, check_readiness, raise_format, transfer_leader, wait_ready};
pub use cursor::Cursor;
pub(crate) use direct_reads::{client_names, member_names};
pub(crate) use fence::{EndCause, Fence, KeyDeparture, run_fenced};
use kv::DeleteMethod;
pub use kv::{Delete, ExpiringPut, Put};
pub(crate) use lag::check_not_lagging;
pub(crate) use leaderships::{is_leader, register_leadership};
pub use lease::{Grant, TimeToLive};
use lease::{GrantMethod, TimeToLiveMethod};
pub(crate) use lease::{keep_alive, leases, revoke};
pub use limits::StoreLimits;
pub use maintenance::{Compact, HashRead};
use maintenance::{CompactMethod, HashMethod};
pub use members::{MemberWatcher, Members};
use read::GetQuery;
pub use read::{Get, RangeRead};
pub use response::{
    CompactResponse, DeleteResponse, EnqueueResponse, EnqueueStatus, GetResponse, GrantResponse,
    HashResponse, Header, KeepAliveResponse, LeasesResponse, PutResponse, RangeResponse,
    RevokeResponse, TimeToLiveResponse,
};
pub(crate) use scope::Scope;
use session::OpenMethod;
pub use session::{OpenSession, Session};
pub(crate) use session::{SessionRef, map_missing_lease, session_lease};
pub(crate) use session_hold::{
    LeaseChoice, SessionHold, SessionTerms, check_guards_allowed, finish_guards, guards_stopping,
};
pub(crate) use stop::{StopCause, StopSignal, StopSource, run_unless};
pub use store::Store;
pub use transact::{Isolation, Transact, TransactResponse, Transaction, TransactionRange};
pub(crate) use turns::{
    CreatedEntry, EntryOptions, check_not_own_lock, member_checks_tries, read_turn, turn_query,
    wait_for_own_releases, wait_for_turn,
};
pub use txn::LockRead;
pub use txn::{Compare, IntoOperand, IntoOps, Op, OpResponse, Operand, Txn, TxnOp, TxnResponse};
pub(crate) use txn::{GrantReads, TakeResponse};
#[cfg(all(feature = "serde", feature = "test-util"))]
pub use typed::check_type_change;
#[cfg(feature = "serde")]
pub use typed::{
    CacheIndex, Codec, CodecError, DecodeError, Json, Typed, TypedBatch, TypedCache, TypedEvent,
    TypedListing, TypedRangeResponse, TypedRead, TypedStore, TypedTransaction, TypedWatch,
    TypedWatcher,
};
pub(crate) use versions::state_version;
pub use watch::{
    ListAndWatch, Listing, Next, Watch, WatchBatch, WatchCanceller, WatchCompacted, WatchEnd,
    WatchIter, WatchSet, WatchUpdate, Watcher,
};

pub(crate) use crate::requests::quota::max_holder_puts;
pub(crate) use crate::requests::wait::NextTurn;
pub(crate) use crate::requests::{RegisteredLeadership, WaiterKey};
pub(crate) use crate::state_machine::reserved::{
    ReservedKey, ReservedKind, escape_name, unescape_name,
};
pub(crate) use crate::state_machine::txn::TxnCommandResponse;
pub(crate) use crate::state_machine::{
    EntryRole, KeyAge, PRIORITY_MARKER, QueueBusy, QueueSummary, SHARD_COUNT_KEY, Sharing, Turn,
    TurnQuery, entry_member, entry_suffix, is_entry_name, is_reader,
};
