//! Gives each cluster its own checker.
//!
//! Several replicas can each bootstrap a cluster, and the indexes and terms of different clusters
//! are unrelated. A machine can move from one cluster to another.

use std::collections::BTreeMap;

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent};
use quorate::internals::Core;
use quorate::{ClusterId, Error, NodeId};

/// Passes the events of each machine to the checker of its current cluster.
#[derive(Debug, Default)]
pub struct PerCluster<C> {
    checkers: BTreeMap<ClusterId, C>,
    /// The last known cluster of each machine.
    machines: BTreeMap<NodeId, ClusterId>,
}

impl<C> PerCluster<C> {
    fn checker_of(&mut self, node: NodeId) -> Option<&mut C> {
        self.checkers.get_mut(self.machines.get(&node)?)
    }
}

impl<C: Checker + Default> Checker for PerCluster<C> {
    fn name(&self) -> &'static str {
        C::default().name()
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, clocks: Clocks<'_>) -> CheckOutcome {
        let checker = match *event {
            MemberEvent::Opened { core, .. } | MemberEvent::Iterated { core, .. }
                if core.address().cluster == ClusterId::default() =>
            {
                None
            }
            MemberEvent::Opened { node, core } | MemberEvent::Created { node, core } => {
                self.machines.insert(node, core.address().cluster);
                Some(self.checkers.entry(core.address().cluster).or_default())
            }
            MemberEvent::Iterated { node, .. }
            | MemberEvent::Creating { node, .. }
            | MemberEvent::Durable { node, .. }
            | MemberEvent::Ended { node } => self.checker_of(node),
        };
        checker.map_or(Ok(()), |checker| checker.on_event(event, clocks))
    }

    fn on_disk_corrupt(&mut self, node: NodeId) {
        for checker in self.checkers.values_mut() {
            checker.on_disk_corrupt(node);
        }
    }

    fn on_disk_replaced(&mut self, node: NodeId) {
        for checker in self.checkers.values_mut() {
            checker.on_disk_replaced(node);
        }
    }

    fn on_retired(&mut self, node: NodeId, error: &Error) -> CheckOutcome {
        self.checker_of(node).map_or(Ok(()), |checker| checker.on_retired(node, error))
    }

    fn end(&mut self, members: &[(NodeId, &Core)]) -> CheckOutcome {
        for (cluster, checker) in &mut self.checkers {
            let mut own = members.to_vec();
            own.retain(|(_, core)| core.address().cluster == *cluster);
            if !own.is_empty() {
                checker.end(&own)?;
            }
        }
        Ok(())
    }
}
