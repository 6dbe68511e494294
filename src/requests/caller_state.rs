//! The state that all handles of one node or client share.

use std::sync::Arc;
use std::time::Duration;

use super::backlog::Backlogs;
use super::lag::LagState;
use super::leaderships::Leaderships;
use super::leases::holders::HolderState;
use super::leases::shared::SharedSessions;
use crate::base::latch::Latch;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicU64, Ordering};

#[cfg(feature = "serde")]
type AnyChain = std::sync::Weak<dyn std::any::Any + Send + Sync>;

/// The state that the callers of a backend share with each other. The agent sees only `holders`.
#[derive(Debug, Default)]
pub struct CallerState {
    pub holders: Arc<HolderState>,
    pub sessions: SharedSessions,
    /// Set when the host has [begun to stop](crate::Node::begin_stop) the node.
    pub stopping: Latch,
    pub leaderships: Arc<Leaderships>,
    /// How long the latest commit of a call of `transact` has taken.
    pub commit_time: Mutex<Duration>,
    /// The chain of each key that has running calls of `update`. Its type belongs to `api`.
    #[cfg(feature = "serde")]
    pub update_chains: Mutex<std::collections::BTreeMap<bytes::Bytes, AnyChain>>,
    pub lag: Mutex<LagState>,
    pub backlogs: Mutex<Backlogs>,
    /// The last result of [`unique_number`](Self::unique_number).
    last_number: AtomicU64,
}

impl CallerState {
    /// Creates the state for the callers of the agent that has `holders`.
    pub fn new(holders: &Arc<HolderState>) -> Self {
        Self { holders: Arc::clone(holders), ..Self::default() }
    }

    /// Returns a number for building a unique name. It is at least `least`, and higher than all
    /// earlier results.
    pub fn unique_number(&self, least: u64) -> u64 {
        let next = |last: u64| last.saturating_add(1).max(least);
        let update = |last| Some(next(last));
        let last = self.last_number.try_update(Ordering::Relaxed, Ordering::Relaxed, update);
        // `update` never returns `None`, and both `Ok` and `Err` contain the previous number.
        next(last.unwrap_or_else(|last| last))
    }
}
