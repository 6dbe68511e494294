//! Checks that members that have applied the same entries have the same state (`INV-11`).
//!
//! After each iteration of a member's event loop, the checker compares what is cheap to compare:
//! the term of the last applied entry, the revision of the store and its compacted revision. At
//! some indexes it compares the whole state: keys with their history, dedup windows, members and
//! configuration. This requires a hash, which reads all of the state. Whether the checker computes
//! the hash depends only on the index, so all members are hashed at the same indexes. A member that
//! restarts applies some entries again, and must have the same state as before.
//!
//! At the end, when all members have applied the same entries, all members are hashed.
//!
//! The checker also fails if a member raises a divergence alarm. The states of the members are
//! equal, so any such alarm is a false alarm.

use std::collections::BTreeMap;

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent};
use quorate::internals::{Core, LogPosition, StateMachine};
use quorate::{Index, NodeId, Revision};

/// The average distance between two indexes at which the whole state is compared.
const HASH_INTERVAL: u64 = 32;

/// The checker of the replicated state. See the module documentation.
#[derive(Debug, Default)]
pub struct StateChecker {
    /// For each log index, the state of the first member that ended an event-loop iteration with
    /// that applied index.
    samples: BTreeMap<Index, StateSample>,
    /// The applied index of each member after its last iteration.
    last: BTreeMap<NodeId, Index>,
}

/// The state of a member between two iterations of its event loop.
#[derive(Clone, Copy, Debug)]
struct StateSample {
    node: NodeId,
    at: StateSummary,
    hash: Option<u32>,
}

/// The part of the state that is cheap to compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StateSummary {
    applied: LogPosition,
    revision: Revision,
    compacted: Option<Revision>,
}

impl StateSummary {
    fn of(machine: &StateMachine) -> Self {
        let mvcc = machine.mvcc();
        let (index, term) = machine.applied();
        Self {
            applied: LogPosition { index, term },
            revision: mvcc.revision(),
            compacted: mvcc.compacted(),
        }
    }
}

fn is_hashed(index: Index) -> bool {
    // Mix the bits of the index. Otherwise, a member whose applied index always advances by two
    // could miss every index that is hashed.
    let mixed = index.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    mixed.is_multiple_of(HASH_INTERVAL)
}

impl StateChecker {
    /// Compares a member with the first member that was sampled at the same applied index.
    ///
    /// `hash` computes the hash of the whole state. It is called only if `is_hashed` selects the
    /// applied index.
    fn compare(
        &mut self,
        node: NodeId,
        at: StateSummary,
        hash: impl FnOnce() -> u32,
    ) -> CheckOutcome {
        let index = at.applied.index;
        if self.last.insert(node, index) == Some(index) {
            return Ok(());
        }
        let hash = is_hashed(index).then(hash);
        let first = self.samples.entry(index).or_insert(StateSample { node, at, hash });
        if first.at != at || first.hash != hash {
            let one = describe(first.at, first.hash);
            let other = describe(at, hash);
            return Err(format!(
                "members differ at applied index {index}: member {} had {one}, and member {node} \
                 has {other}",
                first.node
            ));
        }
        Ok(())
    }

    /// Compares all members after they have converged.
    fn compare_final(members: &[(NodeId, StateSample)]) -> CheckOutcome {
        let Some(((one, first), others)) = members.split_first() else { return Ok(()) };
        for (other, sample) in others {
            if (first.at, first.hash) != (sample.at, sample.hash) {
                return Err(format!(
                    "members differ at the end of the run: member {one} has applied index {} and \
                     has {}, and member {other} has applied index {} and has {}",
                    first.at.applied.index,
                    describe(first.at, first.hash),
                    sample.at.applied.index,
                    describe(sample.at, sample.hash)
                ));
            }
        }
        Ok(())
    }
}

fn describe(at: StateSummary, hash: Option<u32>) -> String {
    let compacted = at.compacted.map_or_else(String::new, |at| format!(" compacted at {at}"));
    let hash = hash.map_or_else(String::new, |hash| format!(" with hash {hash:08x}"));
    format!("term {}, revision {}{compacted}{hash}", at.applied.term, at.revision)
}

impl Checker for StateChecker {
    fn name(&self) -> &'static str {
        "state"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, _: Clocks<'_>) -> CheckOutcome {
        let (node, core) = match event {
            MemberEvent::Opened { node, core } | MemberEvent::Created { node, core } => {
                // A restarted member has loaded its state from disk, possibly at the same applied
                // index as before. Forget that index, so that `compare` does not skip the member.
                self.last.remove(node);
                (*node, core)
            }
            MemberEvent::Iterated { node, core } => (*node, core),
            _ => return Ok(()),
        };
        if core.inspector().has_divergence_alarm() {
            return Err(format!("HSH-7: member {node} has raised a false alarm of divergence"));
        }
        let machine = core.machine();
        // Skip nodes that have no state yet. They can differ, because only some of them know their
        // cluster id.
        if machine.members().is_empty() {
            return Ok(());
        }
        self.compare(node, StateSummary::of(machine), || machine.hash())
    }

    fn end(&mut self, members: &[(NodeId, &Core)]) -> CheckOutcome {
        let samples: Vec<(NodeId, StateSample)> = members
            .iter()
            .map(|(node, core)| {
                let machine = core.machine();
                let at = StateSummary::of(machine);
                (*node, StateSample { node: *node, at, hash: Some(machine.hash()) })
            })
            .collect();
        Self::compare_final(&samples)
    }
}
