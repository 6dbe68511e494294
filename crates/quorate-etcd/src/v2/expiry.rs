//! Deletes the files and directories whose TTL has run out.
//!
//! As in etcd, a deadline is a wall-clock time, which the leader compares with its own clock. The
//! leader might not have the v2 API enabled, so followers also delete entries, but only those that
//! are long overdue.

use std::sync::Weak;
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use quorate::Escaped;
use tokio::time::{MissedTickBehavior, interval};
use tonic::Status;

use super::calls::{GrpcCalls, KeySpan};
use super::layout::{DeletionNote, V2Action, V2Path, sortable};
use super::write::WritePlan;
use super::{V2Api, wall_clock_ns};
use crate::grpc::{ClientConnection, visible_leader};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::mvccpb::KeyValue;

/// How often the leader looks for expired files and directories.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A follower checks once in this many intervals.
const FOLLOWER_INTERVALS: u64 = 10;

/// A follower deletes only what has been overdue for this long.
const FOLLOWER_DELAY_NS: i64 = 5_000_000_000;

/// The number of deadlines in one read.
const PAGE_KEYS: i64 = 1_024;

/// The number of deletions that are in progress at a time.
const MAX_PENDING_DELETIONS: usize = 64;

/// Deletes expired files and directories until `api` is dropped.
pub(super) async fn run(api: Weak<V2Api>) {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for check in 0_u64.. {
        checks.tick().await;
        let Some(api) = api.upgrade() else { return };
        let status = api.node.status();
        let cutoff_ns = match visible_leader(&status) {
            Some(leader) if leader == status.id => wall_clock_ns(),
            Some(_) if check % FOLLOWER_INTERVALS == 0 => wall_clock_ns() - FOLLOWER_DELAY_NS,
            _ => continue,
        };
        if let Err(error) = api.expire_until(cutoff_ns.max(0)).await {
            tracing::debug!(
                error = %Escaped(&error), "cannot delete the expired keys of the v2 API"
            );
        }
    }
}

impl V2Api {
    async fn expire_until(&self, cutoff_ns: i64) -> Result<(), Status> {
        let calls = GrpcCalls::new(self.calls.clone(), ClientConnection::default());
        let earliest = pb::RangeRequest {
            limit: PAGE_KEYS,
            sort_target: SortTarget::Value.into(),
            sort_order: SortOrder::Ascend.into(),
            serializable: true,
            ..KeySpan::tree(self.layout.deadlines.key(&V2Path::default())).range()
        };
        let cutoff = sortable(cutoff_ns);
        loop {
            let mut page = calls.range(earliest.clone()).await?;
            let is_last = !page.more || page.kvs.last().is_none_or(|kv| kv.value > cutoff);
            page.kvs.retain(|kv| kv.value <= cutoff);
            let deletions = stream::iter(page.kvs).map(|deadline| self.expire(&calls, deadline));
            deletions.buffered(MAX_PENDING_DELETIONS).try_collect::<()>().await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Deletes the file or directory that `deadline` belongs to, unless a write has changed the
    /// deadline since it was read.
    async fn expire(&self, calls: &GrpcCalls, deadline: KeyValue) -> Result<(), Status> {
        let key = KeySpan::key(deadline.key.clone());
        let conditions = vec![key.clone().was_modified_at(deadline.mod_revision)];
        let Some(path) = self.layout.deadlines.path(&deadline.key) else {
            // This key names no v2 path, so a v3 client must have written it. Delete it, or every
            // later read of the earliest deadlines would return it again.
            calls.txn(conditions, vec![key.delete()]).await?;
            return Ok(());
        };
        let note = DeletionNote { action: V2Action::Expire, time_ns: wall_clock_ns(), path };
        self.delete_tree(calls, WritePlan { conditions, ops: Vec::new() }, &note).await?;
        Ok(())
    }
}
