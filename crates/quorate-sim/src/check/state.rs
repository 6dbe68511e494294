//! Checks that members that have applied the same entries have the same state (`INV-11`).
//!
//! After each iteration of a member's event loop, the checker compares what is cheap to compare:
//! the term of the last applied entry, the revision of the store and its compacted revision. At
//! some indexes it compares the whole state: keys with their history, sessions, members and
//! configuration. This requires a hash, which reads all of the state. A function of the index alone
//! selects these indexes, so all members that stop at one of them are hashed there. A member that
//! restarts applies some entries again, and must have the same state as before.
//!
//! At the end, when all members have applied the same entries, all members are hashed.

use std::collections::BTreeMap;

use crate::seen::{CheckResult, Checker, Clocks, MemberEvent};
use quorate::internals::{Replica, StateMachine};
use quorate::{Index, NodeId, Revision, Term};

/// The whole state is compared at one in this many indexes.
const ONE_IN: u64 = 32;

/// The checker of the replicated state. See the module documentation.
#[derive(Debug, Default)]
pub struct StateChecker {
    /// The state of the first member that stopped at each index.
    stops: BTreeMap<Index, Stop>,
    /// The index at which each member stopped last.
    last: BTreeMap<NodeId, Index>,
}

/// A member between two iterations of its event loop.
#[derive(Clone, Copy, Debug)]
struct Stop {
    node: NodeId,
    at: Cheap,
    hash: Option<u32>,
}

/// The part of the state that is cheap to compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cheap {
    applied: (Index, Term),
    revision: Revision,
    compacted: Option<Revision>,
}

impl Cheap {
    fn of(machine: &StateMachine) -> Self {
        let mvcc = machine.mvcc();
        let (revision, compacted) = (mvcc.revision(), mvcc.compacted());
        Self { applied: machine.applied(), revision, compacted }
    }
}

fn is_drawn(index: Index) -> bool {
    // Mix the bits, so that members that stop only at every second index are hashed too.
    let mixed = index.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    mixed.is_multiple_of(ONE_IN)
}

impl StateChecker {
    /// Compares a member with the first one that stopped at the same index.
    ///
    /// `hash` computes the hash of the whole state. It is called only at the selected indexes.
    fn stop(&mut self, node: NodeId, at: Cheap, hash: impl FnOnce() -> u32) -> CheckResult {
        let index = at.applied.0;
        if self.last.insert(node, index) == Some(index) {
            return Ok(());
        }
        let hash = is_drawn(index).then(hash);
        let first = self.stops.entry(index).or_insert(Stop { node, at, hash });
        if first.at != at || first.hash != hash {
            let (one, other) = (show(first.at, first.hash), show(at, hash));
            return Err(format!(
                "members differ at applied index {index}: member {} had {one}, and member {node} \
                 has {other}",
                first.node
            ));
        }
        Ok(())
    }

    /// Compares all members after they have converged.
    fn at_rest(members: &[(NodeId, Stop)]) -> CheckResult {
        let Some(((one, first), others)) = members.split_first() else { return Ok(()) };
        for (other, stop) in others {
            if (first.at, first.hash) != (stop.at, stop.hash) {
                return Err(format!(
                    "members differ at the end of the run: member {one} has applied index {} and \
                     has {}, and member {other} has applied index {} and has {}",
                    first.at.applied.0,
                    show(first.at, first.hash),
                    stop.at.applied.0,
                    show(stop.at, stop.hash)
                ));
            }
        }
        Ok(())
    }
}

fn show(at: Cheap, hash: Option<u32>) -> String {
    let compacted = at.compacted.map_or_else(String::new, |at| format!(" compacted at {at}"));
    let hash = hash.map_or_else(String::new, |hash| format!(" with hash {hash:08x}"));
    format!("term {}, revision {}{compacted}{hash}", at.applied.1, at.revision)
}

impl Checker for StateChecker {
    fn name(&self) -> &'static str {
        "state"
    }

    fn see(&mut self, event: &MemberEvent<'_>, _: Clocks<'_>) -> CheckResult {
        let (node, replica) = match event {
            MemberEvent::Opened { node, replica } => {
                // The member may restart at the same index, with the state from its disk. Compare
                // it again.
                self.last.remove(node);
                (*node, replica)
            }
            MemberEvent::Turned { node, replica } => (*node, replica),
            MemberEvent::Durable { .. } | MemberEvent::Ended { .. } => return Ok(()),
        };
        let machine = replica.machine();
        self.stop(node, Cheap::of(machine), || machine.hash())
    }

    fn end(&mut self, members: &[(NodeId, &Replica)]) -> CheckResult {
        let stops: Vec<(NodeId, Stop)> = members
            .iter()
            .map(|(node, replica)| {
                let machine = replica.machine();
                let at = Cheap::of(machine);
                (*node, Stop { node: *node, at, hash: Some(machine.hash()) })
            })
            .collect();
        Self::at_rest(&stops)
    }
}
