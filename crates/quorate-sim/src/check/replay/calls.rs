//! Checks the responses to the calls of clients.

use super::Replay;
use crate::checker::CheckOutcome;
use crate::history::{
    CallError, CallResponse, CallStart, History, Operation, RecordedCall, StateVersion,
};
use quorate::{Index, NodeId, WriteOutcome};

/// A write that has taken effect.
#[derive(Debug)]
pub(super) struct AppliedWrite {
    /// The index of the entry at which the write took effect.
    pub(super) index: Index,
    /// The member or the client that received the call.
    pub(super) member: NodeId,
    pub(super) op: Operation,
    pub(super) response: CallResponse,
    /// Whether the write created a revision.
    pub(super) is_change: bool,
}

impl AppliedWrite {
    /// Returns whether the call may have led to this write.
    fn matches_call(&self, call: &RecordedCall) -> bool {
        self.member == call.member && self.index > call.start.applied && self.op == call.op
    }
}

impl Replay {
    /// Returns the state to record at the start of a call to `node`.
    pub fn begin_call(&self, node: NodeId) -> CallStart {
        let member = self.member(node);
        let revision = self.clients.get(node).map_or(member.revision, |client| client.seen);
        CallStart {
            applied: self.last_index().unwrap_or_default(),
            member: StateVersion { revision, compacted: member.compacted },
            acknowledged: self.acknowledged,
        }
    }

    /// Checks the response to a call that has just ended.
    pub fn check_response(&mut self, call: &RecordedCall) -> CheckOutcome {
        let Some(response) = call.response() else { return Ok(()) };
        self.clients.check_access(call)?;

        let mut shown = StateVersion::default();
        match response {
            CallResponse::Failed { outcome: WriteOutcome::NotApplied, error } => match error {
                CallError::Compacted(compacted) => shown.compacted = *compacted,
                CallError::FutureRevision(revision) => shown.revision = *revision,
                CallError::KeyNotFound => {}
                // All other errors reveal nothing about the store.
                _ => return Ok(()),
            },
            CallResponse::Failed { .. } => return Ok(()),
            response => shown.revision = response.revision().unwrap_or_default(),
        }

        let checked = if call.op.is_read() {
            self.check_read(call, response, shown)
        } else {
            self.confirm_write(call, response)
        };
        checked.map_err(|message| format!("{message}: {call}"))?;

        if let (Operation::Compact { revision }, Some(_)) = (&call.op, response.revision()) {
            shown.compacted = *revision;
        }
        self.clients.on_seen(call.member, shown.revision);
        self.acknowledged = self.acknowledged.max(shown);
        Ok(())
    }

    /// Finds the applied write that explains the response, and removes it from `unconfirmed`.
    fn confirm_write(&mut self, call: &RecordedCall, response: &CallResponse) -> CheckOutcome {
        // If several equal writes match, take the earliest. A call that began later may match only
        // the later writes, so leave those for it.
        let explains_response =
            |write: &AppliedWrite| write.matches_call(call) && write.response == *response;
        if let Some(at) = self.unconfirmed.iter().position(explains_response) {
            self.unconfirmed.remove(at);
            return Ok(());
        }
        Err(match self.unconfirmed.iter().find(|write| write.matches_call(call)) {
            Some(write) => {
                let expected = format!("{:?}", write.response);
                format!("INV-1: wrong response, expected {expected:.1000}")
            }
            None => "LIN-15: a response to a write that has not taken effect".to_owned(),
        })
    }

    /// Checks that a read matches the model at the revision in its header, and is not stale.
    fn check_read(
        &self,
        call: &RecordedCall,
        response: &CallResponse,
        shown: StateVersion,
    ) -> CheckOutcome {
        let start = &call.start;
        let is_serializable = call.op.is_serializable();
        let acknowledged =
            if is_serializable { StateVersion::default() } else { start.acknowledged };
        let minimum = start.member.max(acknowledged);
        let requested = call.op.requested(Some(response));

        let is_old = match response {
            CallResponse::Failed { error: CallError::Compacted(at), .. } => {
                let is_wrong = requested.iter().all(|requested| requested >= at);
                if is_wrong || Some(*at) > self.model.compacted() {
                    return Err("CMP-3: the requested revision is not compacted".to_owned());
                }
                *at < minimum.compacted
            }
            CallResponse::Failed { error: CallError::FutureRevision(at), .. } => {
                if requested.iter().all(|requested| requested <= at) {
                    return Err("KV-2: the requested revision exists".to_owned());
                }
                *at < minimum.revision
            }
            _ => {
                shown.revision < minimum.revision
                    || requested.iter().any(|requested| *requested < minimum.compacted)
            }
        };
        if is_old {
            let is_client = self.clients.get(call.member).is_some();
            let own = if is_client { "client invariant 2" } else { "LIN-4" };
            let rule = if shown.revision < start.member.revision { own } else { "INV-1" };
            return Err(format!(
                "{rule}: a read returns an old state, expected at least {minimum:?}"
            ));
        }
        if shown.revision > self.model.revision() {
            return Err("INV-3: a read returns a revision that does not exist".to_owned());
        }

        let expected = self.model.read(&call.op, shown.revision);
        if response.revision().is_none() || *response == expected {
            return Ok(());
        }
        let rule = match (requested.is_empty(), is_serializable) {
            (false, _) => "INV-4",
            (true, true) => "INV-3",
            (true, false) => "INV-1",
        };
        let expected = format!("{expected:?}");
        Err(format!("{rule}: wrong response, expected {expected:.1000}"))
    }

    /// Checks that each change in `unconfirmed` comes from a call whose outcome is unknown.
    ///
    /// All changes must come from recorded calls, and all of these calls must have ended.
    pub fn check_unconfirmed(&self, history: &History) -> CheckOutcome {
        let calls = history.calls();
        let mut unknown: Vec<&RecordedCall> =
            calls.iter().filter(|call| call.is_unknown_write()).collect();
        for write in self.unconfirmed.iter().filter(|write| write.is_change) {
            if let Some(at) = unknown.iter().position(|call| write.matches_call(call)) {
                unknown.remove(at);
                continue;
            }
            let index = write.index;
            let op = &write.op;
            return Err(match calls.iter().find(|call| write.matches_call(call)) {
                Some(call) => format!("SEL-12, INV-6: entry {index} applied this write: {call}"),
                None => format!("INV-1: no call explains entry {index}: {op:?}"),
            });
        }
        Ok(())
    }
}
