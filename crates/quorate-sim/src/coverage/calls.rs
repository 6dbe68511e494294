//! Finds rare paths in the results that clients have received.

use super::RarePath;
use super::counts::CoverageCounts;
use crate::history::{CallError, CallResponse, History, Operation, RecordedCall};
use quorate::internals::{CompareCondition, CompareOperator, CompareTarget, TxnCommand};
use quorate::{NodeId, Revision, WriteOutcome};

/// A period in which a member still acted as leader while a higher term had another leader.
///
/// The times are simulated times in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StaleLeaderPeriod {
    pub(super) member: NodeId,
    pub(super) from: u64,
    pub(super) to: u64,
}

/// A successful compaction, with the sequence numbers of its start and its end in the history.
struct CompactionCall {
    invoked: u64,
    returned: u64,
    revision: Revision,
}

/// Counts the rare paths that the responses in a complete history reveal.
pub(super) fn count_results(
    history: &History,
    stale_leader_periods: &[StaleLeaderPeriod],
    counts: &mut CoverageCounts,
) {
    let compactions: Vec<CompactionCall> =
        history.calls().iter().filter_map(CompactionCall::of).collect();
    for call in history.calls() {
        if let Operation::Txn { txn, .. } = &call.op {
            count_transaction_paths(txn, call, counts);
        }
        if call.op.is_read() {
            count_read_paths(call, stale_leader_periods, &compactions, counts);
        } else if !matches!(call.op, Operation::Compact { .. }) {
            count_write_paths(call, counts);
        }
    }
}

fn count_transaction_paths(txn: &TxnCommand, call: &RecordedCall, counts: &mut CoverageCounts) {
    let is_guard = |compare: &CompareCondition| {
        matches!(compare.target, CompareTarget::ModRevision(_))
            && compare.operator == CompareOperator::Equal
    };
    match call.response() {
        Some(CallResponse::Txn { succeeded, responses, .. }) => {
            if !succeeded && !call.op.is_read() && txn.compares.iter().any(is_guard) {
                counts.hit(RarePath::CompareAndSetFailed);
            }
            let is_else = |response: &CallResponse| {
                matches!(response, CallResponse::Txn { succeeded: false, .. })
            };
            if responses.iter().any(is_else) {
                counts.hit(RarePath::NestedElse);
            }
        }
        Some(CallResponse::Failed {
            error: CallError::KeyNotFound | CallError::Compacted(_) | CallError::FutureRevision(_),
            ..
        }) => counts.hit(RarePath::TxnRefused),
        _ => {}
    }
}

fn count_write_paths(call: &RecordedCall, counts: &mut CoverageCounts) {
    match call.response() {
        None | Some(CallResponse::Failed { outcome: WriteOutcome::Unknown, .. }) => {
            counts.hit(RarePath::WriteUnknown);
        }
        Some(CallResponse::Failed { outcome: WriteOutcome::NotApplied, .. }) => {
            counts.hit(RarePath::WriteNotApplied);
        }
        Some(_) => {}
    }
}

fn count_read_paths(
    call: &RecordedCall,
    stale_leader_periods: &[StaleLeaderPeriod],
    compactions: &[CompactionCall],
    counts: &mut CoverageCounts,
) {
    let returned = call.end.as_ref().map_or(u64::MAX, |end| end.returned);
    let is_concurrent = |compaction: &&CompactionCall| {
        compaction.invoked < returned && compaction.returned > call.invoked
    };
    if let Some(oldest) = call.op.requested(call.response()).into_iter().min()
        && compactions.iter().filter(is_concurrent).any(|compaction| compaction.revision > oldest)
    {
        counts.hit(RarePath::ReadDuringCompaction);
    }

    let refused = match call.response() {
        Some(CallResponse::Failed {
            error: CallError::Compacted(_) | CallError::FutureRevision(_),
            ..
        }) => false,
        Some(CallResponse::Failed { .. }) => true,
        _ => false,
    };
    let began = call.invoked_at.nanos();
    let is_stale_leader = |period: &StaleLeaderPeriod| {
        period.member == call.member && (period.from..period.to).contains(&began)
    };
    if refused && !call.op.is_serializable() && stale_leader_periods.iter().any(is_stale_leader) {
        counts.hit(RarePath::StaleLeaderRead);
    }
}

impl CompactionCall {
    fn of(call: &RecordedCall) -> Option<Self> {
        let Operation::Compact { revision } = call.op else { return None };
        let end = call.end.as_ref()?;
        matches!(end.response, CallResponse::Compacted { .. }).then_some(Self {
            invoked: call.invoked,
            returned: end.returned,
            revision,
        })
    }
}
