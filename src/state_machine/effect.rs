//! What an entry means for the callers that wait on a member, and for its log and metrics.
//!
//! Effects are local to a member. No command depends on them.

use bytes::Bytes;

use super::queue::JobAttempt;
use super::{EntryChange, ExpiredHolder, TransactAttempt};
use crate::base::ids::{LeaseId, Revision};

#[derive(Clone, Debug)]
pub enum Effect {
    /// An entry of a wait queue has changed.
    WaitQueue(EntryChange),
    /// An attempt of a call of `transact` was applied.
    Transact(TransactAttempt),
    /// Jobs have become claimable. They may have been handed over since.
    JobsReady { queue: Bytes, count: usize },
    /// A worker has received a job, or its slots have changed.
    WorkerChanged { queue: Bytes, lease: LeaseId },
    /// A claim of the lease has ended at this revision.
    ClaimEnded { lease: LeaseId, revision: Revision },
    /// Only a [reporting](super::StateMachine::set_reporting) member has this effect.
    JobAttemptEnded(JobAttempt),
    /// Only a reporting member has this effect too.
    HolderExpired(Box<ExpiredHolder>),
    /// A snapshot has replaced the state, so the effects of its entries are missing.
    StateReplaced,
}

/// The effects that a part of the state machine has caused in the current entry.
///
/// Outside of an entry, such as while a snapshot is restored, it discards all effects.
#[derive(Clone, Debug, Default)]
pub(super) struct EffectLog(Option<Vec<Effect>>);

impl EffectLog {
    pub(super) fn begin(&mut self) {
        self.0 = Some(Vec::new());
    }

    pub(super) fn push(&mut self, effect: impl FnOnce() -> Effect) {
        if let Some(effects) = &mut self.0 {
            effects.push(effect());
        }
    }

    /// Returns the latest effect, so that the next one can be merged with it.
    pub(super) fn last_mut(&mut self) -> Option<&mut Effect> {
        self.0.as_mut()?.last_mut()
    }

    /// Ends the entry, and moves its effects to `all`.
    #[inline]
    pub(super) fn end(&mut self, all: &mut Vec<Effect>) {
        match self.0.take() {
            Some(effects) if all.is_empty() => *all = effects,
            Some(mut effects) => all.append(&mut effects),
            None => {}
        }
    }
}
