//! Checks that no member overwrites a committed write that its cluster has lost (`BST-32`).
//!
//! A cluster loses writes if a quorum starts from old copies of its disks. The checker recognizes
//! that without comparing terms, which both histories can share: a Raft leader commits its first
//! entry at an index that another member had applied before the election.
//!
//! That member must keep the first lost write in its state, or set its files aside. These are the
//! cases in which it may lose the write:
//!
//! - After a crash, the member no longer knows that the write was committed.
//! - A compaction has passed the revision of the write.

use std::collections::BTreeMap;

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent};
use quorate::internals::{ConsensusRole, Core, OldFiles, Record};
use quorate::{Index, NodeId, Revision, Term};

/// The checker of the only copies. See the module documentation.
#[derive(Debug, Default)]
pub struct OnlyCopyChecker {
    directories: BTreeMap<NodeId, DirectoryWrites>,
}

/// The writes in the data directory of one machine.
#[derive(Debug, Default)]
struct DirectoryWrites {
    applied: Index,
    revision: Revision,
    /// The first new revision of each iteration, by the first index that the iteration has applied.
    /// The entry of that revision has this index or a later one.
    writes: BTreeMap<Index, Revision>,
    /// The last term that the member has led.
    led_term: Term,
    /// The writes of other machines that the cluster loses if this member commits in `led_term`.
    threatened: BTreeMap<NodeId, Revision>,
    /// The first write of this directory that the cluster has lost.
    lost: Option<Revision>,
    /// The digest of the first record at `lost`, once the member has run with it.
    lost_digest: Option<u64>,
}

impl OnlyCopyChecker {
    fn observe(&mut self, node: NodeId, core: &Core) -> CheckOutcome {
        // A new member shows the state of its predecessor until it has a snapshot.
        let has_own_state = core.machine().members().get(core.address().node).is_some();
        let Some(view) = core.inspect().filter(|_| has_own_state) else { return Ok(()) };
        let mut own = self.directories.remove(&node).unwrap_or_default();
        own.advance(core);

        let term = view.log.term;
        if view.log.role == ConsensusRole::Leader && own.led_term != term {
            own.led_term = term;
            let inherited = view.log.entries.iter().rev().find(|entry| entry.term < term);
            let first = inherited.map_or(view.log.base.index, |entry| entry.index).next();
            let first_missing = |(machine, other): (&NodeId, &DirectoryWrites)| {
                Some((*machine, *other.writes.range(first..).next()?.1))
            };
            own.threatened = self.directories.iter().filter_map(first_missing).collect();
        }
        if view.applied.term == own.led_term {
            for (machine, revision) in std::mem::take(&mut own.threatened) {
                if let Some(other) = self.directories.get_mut(&machine) {
                    other.lost.get_or_insert(revision);
                }
            }
        }

        let outcome = own.check_kept(core);
        self.directories.insert(node, own);
        outcome
    }
}

impl DirectoryWrites {
    fn advance(&mut self, core: &Core) {
        let revision = core.machine().mvcc().revision();
        if revision > self.revision && self.applied > Index::default() {
            self.writes.insert(self.applied.next(), self.revision.next());
        }
        self.applied = core.machine().applied().0;
        self.revision = revision;
    }

    /// Forgets the writes after `known`, which the member does not know to be committed any more.
    fn rewind(&mut self, known: Revision) {
        self.writes.retain(|_, revision| *revision <= known);
        if self.lost > Some(known) {
            self.lost = None;
            self.lost_digest = None;
        }
    }

    fn check_kept(&mut self, core: &Core) -> CheckOutcome {
        let mvcc = core.machine().mvcc();
        let Some(lost) = self.lost.filter(|lost| Some(*lost) > mvcc.compacted()) else {
            return Ok(());
        };
        let history = mvcc.pin_history();
        let digest = history.records_in((lost, 0)..(lost.next(), 0)).next().map(Record::digest);
        self.lost_digest = self.lost_digest.or(digest);
        if digest != self.lost_digest {
            return Err(format!(
                "BST-32: the member loses its write at revision {lost}, which the cluster lacks"
            ));
        }
        Ok(())
    }
}

impl Checker for OnlyCopyChecker {
    fn name(&self) -> &'static str {
        "only copies"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, _: Clocks<'_>) -> CheckOutcome {
        match *event {
            MemberEvent::Opened { node, core } => {
                self.directories.entry(node).or_default().rewind(core.machine().mvcc().revision());
                self.observe(node, core)
            }
            MemberEvent::Iterated { node, core } => self.observe(node, core),
            MemberEvent::Creating { node, plan } => {
                let lost = self.directories.remove(&node).and_then(|old| old.lost);
                if lost.is_some() && !matches!(plan.old_files, OldFiles::SetAside { .. }) {
                    return Err("BST-32: the node deletes writes that the cluster lacks".to_owned());
                }
                Ok(())
            }
            MemberEvent::Created { .. }
            | MemberEvent::Durable { .. }
            | MemberEvent::Ended { .. } => Ok(()),
        }
    }

    fn on_disk_replaced(&mut self, node: NodeId) {
        self.directories.remove(&node);
    }
}
