//! The field that marks a transaction as an attempt of a call of `transact`.
//!
//! The field changes neither the state nor the response. The state machine only reports the outcome
//! of each attempt, from which a member derives its queues (`requests/key_queues.rs`).

use std::time::Duration;

use bytes::Bytes;

use super::{CommandResponse, StateMachine};
use crate::base::codec::impl_encode;
use crate::base::format::Format;
use crate::base::ids::Revision;
use crate::state_machine::Effect;

/// Names the call that has made a transaction, and describes the turn that it needs if it loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// Identifies the call among those of all members, or of all clients with one name.
    pub call: u64,
    /// How long the function has taken, plus the latest commit of its process.
    pub duration: Duration,
    pub keys: QueuedKeys,
}

impl Attempt {
    /// Returns whether the entry takes a call out of its queues because its caller has dropped it.
    pub fn is_dropped(&self) -> bool {
        self.keys == QueuedKeys::None && self.duration.is_zero()
    }
}

/// Selects for which of the single keys in its conditions a call queues if the attempt loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueuedKeys {
    /// The call leaves its queues, whatever the outcome.
    None,
    Written,
    /// Also the keys that are only read. The sender must have the right to write them.
    All,
}

impl_encode!(struct Attempt { call, duration, keys });
impl_encode!(enum QueuedKeys { 1: None, 2: Written, 3: All });

/// An attempt that was applied.
#[derive(Clone, Debug)]
pub struct TransactAttempt {
    /// The data of its log entry.
    pub data: Bytes,
    pub outcome: AttemptOutcome,
    /// The format of the cluster at that entry.
    pub format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    Committed(Revision),
    Lost,
    /// The attempt was rejected, or takes several entries.
    Other,
}

impl StateMachine {
    pub(super) fn report_attempt(&mut self, data: &Bytes, response: &CommandResponse) {
        let outcome = match response {
            CommandResponse::Txn(txn) if txn.succeeded => AttemptOutcome::Committed(txn.revision),
            CommandResponse::Txn(_) => AttemptOutcome::Lost,
            _ => AttemptOutcome::Other,
        };
        let attempt = TransactAttempt { data: data.clone(), outcome, format: self.state.format };
        self.effects.push(|| Effect::Transact(attempt));
    }
}
