//! The waiting writes of one flow, and the rule for overload.
//!
//! Writes leave in the order of their arrival, and those whose callers have gone are discarded. If
//! callers drop most of the oldest writes, in the queue or in flight, the next ones are about to be
//! dropped too, and none would succeed. The newest writes then go first, and the oldest one after
//! each [`NEWEST_TURNS`] of them. Enqueues keep their order even then, because jobs inherit it.

use std::collections::VecDeque;

use crate::requests::{PendingRequest, RequestLoad};
use crate::state_machine::CommandPurpose;

/// How many turns go to newer callers after a turn that was of no use to the oldest one.
pub const NEWEST_TURNS: u32 = 16;

#[derive(Default)]
pub(super) struct WriteFlow {
    /// The virtual end time of the last write that has left: its start time plus its cost.
    pub(super) end: u64,
    writes: VecDeque<PendingRequest>,
    bytes: usize,
    /// The number of writes that [have an ordering key](has_ordering_key).
    pub(super) ordered: usize,
    /// How many of the next writes are the newest ones.
    newest_turns: u32,
    /// One bit for each of the latest oldest writes, which is set if its caller has dropped it.
    recent_drops: u8,
}

impl WriteFlow {
    pub(super) fn push(&mut self, write: PendingRequest) {
        if self.is_empty() {
            self.newest_turns = 0;
            self.recent_drops = 0;
        }
        self.bytes += write.bytes;
        self.ordered += usize::from(has_ordering_key(&write));
        self.writes.push_back(write);
    }

    /// If the next write is abandoned, removes and returns all abandoned writes.
    ///
    /// The writes of patient callers are then adjacent, and leave together.
    pub(super) fn discard_abandoned(&mut self) -> Vec<PendingRequest> {
        if !self.next_position().is_some_and(|position| is_abandoned(&self.writes[position])) {
            return Vec::new();
        }
        // These writes count once, because one caller can drop many without any overload.
        if self.newest_turns == 0 {
            self.record_oldest(true);
        }
        self.remove_where(is_abandoned)
    }

    pub(super) fn pop(&mut self) -> Option<PendingRequest> {
        let mut write = self.writes.remove(self.next_position()?)?;
        self.on_removed(&write);
        write.ticket.was_oldest = self.newest_turns == 0 && !write.response.is_closed();
        match self.newest_turns {
            0 => self.end_turn_of_oldest(),
            _ => self.newest_turns -= 1,
        }
        Some(write)
    }

    fn next_position(&self) -> Option<usize> {
        let may_enqueue = |write: &PendingRequest| {
            write.request.command().is_some_and(|command| command.properties.may_enqueue)
        };
        let newest = self.writes.back()?;
        if self.newest_turns == 0 {
            Some(0)
        } else if may_enqueue(newest) {
            self.writes.iter().position(may_enqueue)
        } else {
            Some(self.writes.len() - 1)
        }
    }

    /// Records whether the caller of an oldest write has dropped it.
    pub(super) fn record_oldest(&mut self, is_dropped: bool) {
        self.recent_drops = (self.recent_drops << 1) | u8::from(is_dropped);
        self.end_turn_of_oldest();
    }

    /// Lets the newest writes go next, if the latest and most other oldest writes were dropped.
    fn end_turn_of_oldest(&mut self) {
        if self.recent_drops & 1 == 1 && self.recent_drops.count_ones() > u8::BITS / 2 {
            self.newest_turns = NEWEST_TURNS;
        }
    }

    /// Removes and returns the selected writes. The others keep their order.
    pub(super) fn remove_where(
        &mut self,
        is_selected: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        if !self.iter().any(&is_selected) {
            return Vec::new();
        }
        let (removed, kept): (Vec<_>, Vec<_>) = self.writes.drain(..).partition(is_selected);
        self.writes = kept.into();
        for write in &removed {
            self.on_removed(write);
        }
        removed
    }

    fn on_removed(&mut self, write: &PendingRequest) {
        self.bytes -= write.bytes;
        self.ordered -= usize::from(has_ordering_key(write));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PendingRequest> {
        self.writes.iter()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(super) fn load(&self) -> RequestLoad {
        RequestLoad { count: self.writes.len(), bytes: self.bytes }
    }
}

/// Returns whether `write` can enqueue a job with an ordering key.
pub(super) fn has_ordering_key(write: &PendingRequest) -> bool {
    write.request.command().is_some_and(|command| command.properties.has_ordering_key)
}

/// Returns whether the caller of an [update](CommandPurpose::Update) has dropped it.
///
/// A relayed write may be the cleanup of a client whose link has ended.
fn is_abandoned(write: &PendingRequest) -> bool {
    let Some(command) = write.request.command() else { return false };
    command.properties.purpose == CommandPurpose::Update
        && !command.is_relayed
        && write.response.is_closed()
}
