//! Checks that a leader repeats no burst of entries, whatever the transport does (LIN-41).
//! `tests/simulator/scenarios/recovery.rs` limits the total bytes of a whole catch-up.
//!
//! The checker divides the appends to each follower into periods of one tick. In each period, it
//! compares the bytes of the distinct entries with the bytes of their further copies. It ignores
//! the copies in an append that begins a repeat at a later entry than the previous repeat.

use std::collections::{BTreeMap, BTreeSet};

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent, SentEnvelope};
use crate::network::named_ends;
use quorate::internals::{EnvelopeBody, Instant, decode_if_entries};
use quorate::{NodeId, Term};

/// The appends that need no acknowledged bytes: one that begins a repeat, one that begins it again
/// after a heartbeat, and one that exceeds the window.
const FREE_APPENDS: u64 = 3;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct RepeatChecker {
    /// The current period of each pair of a sending machine and a receiving member.
    periods: BTreeMap<(NodeId, NodeId), SendPeriod>,
}

#[derive(Debug, Default)]
struct SendPeriod {
    ends_at: Instant,
    /// The term of the leader and the index of each sent entry.
    sent: BTreeSet<(Term, u64)>,
    /// The last index of the latest append.
    last_index: u64,
    /// The index at which the latest repeat began.
    repeat_began_at: u64,
    distinct_bytes: u64,
    repeated_bytes: u64,
    largest_append: u64,
}

impl Checker for RepeatChecker {
    fn name(&self) -> &'static str {
        "repeats"
    }

    fn on_event(&mut self, _: &MemberEvent<'_>, _: Clocks<'_>) -> CheckOutcome {
        Ok(())
    }

    fn on_sent(&mut self, sent: &SentEnvelope<'_>) -> CheckOutcome {
        let Some(body) = decode_if_entries(sent.envelope) else { return Ok(()) };
        let [_, to] = named_ends(sent.envelope);
        let period = self.periods.entry((sent.sender.id, to)).or_default();
        if period.ends_at <= sent.local_time {
            let ends_at = sent.local_time.after(sent.sender.settings.tick);
            *period = SendPeriod { ends_at, ..SendPeriod::default() };
        }
        let EnvelopeBody::Raft(append) = body else {
            // A piece does not show its entries, but their acknowledgement allows repeats too.
            period.distinct_bytes += sent.envelope.len() as u64;
            return Ok(());
        };

        let Some(first_index) = append.first_index() else { return Ok(()) };
        let mut has_advanced = false;
        if first_index <= period.last_index {
            has_advanced = first_index > period.repeat_began_at;
            period.repeat_began_at = first_index;
        }
        let mut append_bytes = 0;
        for (index, bytes) in append.entry_sizes() {
            append_bytes += bytes;
            period.last_index = index;
            if period.sent.insert((append.term(), index)) {
                period.distinct_bytes += bytes;
            } else if !has_advanced {
                period.repeated_bytes += bytes;
            }
        }
        period.largest_append = period.largest_append.max(append_bytes);
        let SendPeriod { distinct_bytes, repeated_bytes, largest_append, .. } = *period;
        let limit = 3 * distinct_bytes + FREE_APPENDS * largest_append;
        if repeated_bytes > limit {
            return Err(format!(
                "LIN-41: within one tick, member {to} is sent {distinct_bytes} bytes of entries, \
                 and {repeated_bytes} bytes again (limit {limit})"
            ));
        }
        Ok(())
    }
}
