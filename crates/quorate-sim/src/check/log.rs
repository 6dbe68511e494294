//! Checks the guarantees of Raft: what members have in memory, and what is on their disks.
//!
//! - Two entries with the same index and term have the same content, and follow the same entry.
//! - Each term has one leader. A leader has every entry that was committed in earlier terms.
//! - A committed entry never changes. The commit index and the applied index of a member never
//!   decrease while it runs (`LIN-10`).
//! - A term never decreases, and the vote in a term never changes: in memory while a member runs,
//!   and on its disk forever.
//!
//! A crash never undoes anything that the cluster relies on (`DUR-9`):
//!
//! - When a member considers an entry committed, the entry is synced on the disks of a quorum of
//!   the voters. When a member has applied an entry, and so may have acknowledged it, the entry is
//!   synced on its own disk.
//! - The leader of a term has the votes of a quorum, and these votes are synced.
//! - A member that opens finds everything that was synced: entries, term, vote and the installed
//!   snapshot (`DUR-8`). A snapshot may have replaced the first entries. Unfinished writes may be
//!   present completely or in part, and the entries that they replaced are then missing.
//! - No disk loses a committed entry, unless it has a snapshot that contains the entry.
//!
//! An entry counts as committed as soon as a member reports it as committed. The checker inspects a
//! member before any result of its decisions leaves the member. So the member that commits an entry
//! is always the first to report it.
//!
//! # Damage
//!
//! The simulation may damage a disk ([`Checker::damaged`]). The conditions above still apply:
//!
//! *A damaged disk counts toward a quorum.* The member cannot know of the damage. It syncs and
//! acknowledges the entry, and the leader counts the acknowledgement. That is correct as long as no
//! more disks are damaged than voters may fail: each quorum that stores an entry then has at least
//! one intact disk, and a candidate that the members with intact disks elect needs the vote of this
//! one.
//!
//! *A member that opens has everything.* A damaged log is rejected, and never opened as a shorter
//! log (`DUR-12`). A damaged snapshot is skipped only if the log reaches back to an older one
//! (`DUR-18`). A member that fails to open is not checked.

mod quorum;

use std::collections::{BTreeMap, VecDeque};

use super::ballot::Ballot;
use super::row::{Known, Line};
use crate::seen::{CheckResult, Checker, Clocks, MemberEvent};
use quorate::internals::{ConfState, LogWrite, RaftRole, Replica, ReplicaView};
use quorate::{Incarnation, Index, NodeId, Term};

/// Checks logs, terms, votes and disks. See the module documentation.
#[derive(Debug, Default)]
pub struct LogChecker {
    known: Known,
    committed: Committed,
    /// The member on each machine.
    members: BTreeMap<NodeId, Member>,
    /// The disks that the simulation has replaced, by the ids of their members.
    replaced: BTreeMap<NodeId, Disk>,
    /// The leader of each term.
    leaders: BTreeMap<Term, NodeId>,
    /// Whether a member has made any decision. Until then, the members that open show the initial
    /// state of the simulation.
    begun: bool,
}

/// Every entry that a member reported as committed.
#[derive(Debug, Default)]
struct Committed {
    line: Line,
    /// For each term, the highest entry that a member in this term was the first to report. The
    /// leader that committed the entry is in that term, or has just left it.
    highest: BTreeMap<Term, Index>,
}

impl Committed {
    /// Records that member `node`, which is in term `now`, reports `entry` as committed.
    fn hear(&mut self, node: NodeId, now: Term, entry: (Index, Term)) -> CheckResult {
        let (index, term) = entry;
        match self.line.term(index) {
            Some(known) if known == term => Ok(()),
            Some(known) => Err(format!(
                "entry {index} was committed with term {known}, but member {node} committed an \
                 entry of term {term} there"
            )),
            None if index < self.line.base().0 => Ok(()),
            None if self.line.put(entry) => {
                self.highest.insert(now, index);
                Ok(())
            }
            None => Err(format!(
                "member {node} has a snapshot at entry {index}, but no entry after {} was ever \
                 committed",
                self.line.last().0
            )),
        }
    }

    /// The last entry that was committed before `term`.
    fn before(&self, term: Term) -> Option<(Index, Term)> {
        let index = *self.highest.range(..term).map(|(_, index)| index).max()?;
        Some((index, self.line.term(index)?))
    }
}

/// The last observed state of a member.
#[derive(Debug)]
struct Member {
    id: NodeId,
    incarnation: Incarnation,
    /// The term on its disk when it opened.
    opened: Term,
    role: RaftRole,
    ballot: Ballot,
    commit: Index,
    applied: Index,
    conf: ConfState,
    /// The log in memory.
    log: Line,
    disk: Disk,
}

/// The synced contents of a disk.
#[derive(Clone, Debug)]
struct Disk {
    log: Line,
    /// The newest term and vote.
    kept: Ballot,
    /// The index of the newest snapshot that was received. The log has no entries before it.
    installed: Index,
    /// The first entry of each unfinished write that replaces entries on disk or in other
    /// unfinished writes. After a power failure, the disk may contain the old or the new entries.
    replacing: VecDeque<(Index, Term)>,
    damaged: bool,
    /// Whether the contents are unknown: the simulation has replaced the disk, or the member has
    /// rejoined and its first snapshot has not replaced the old data yet.
    removed: bool,
}

impl LogChecker {
    fn opened(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        let (id, mut look) = (replica.address().node, replica.inspect());
        if replica.is_founding() {
            // The only founder commits its first entry while it opens, and appends it next.
            look.log.commit = look.log.commit.min(look.last().0);
        }
        let look = &look;
        let before = self.members.get(&node).filter(|member| !member.disk.removed);
        let damaged = before.is_some_and(|member| member.disk.damaged);
        let (base, mut installed) = (look.log.base, look.log.base.0);
        if let Some(Member { incarnation, disk, .. }) = before {
            self.recalls(*incarnation, disk, look).map_err(|what| {
                let why = if damaged { " (with a disk that was damaged on purpose)" } else { "" };
                format!("member {node}{why} opens without what was synced: {what}")
            })?;
            let received = disk.log.term(base.0) != Some(base.1) && base.0 > disk.log.base().0;
            installed = if received { base.0 } else { disk.installed };
        }
        let mut term = base.1;
        for entry in look.log.entries.iter() {
            self.known.enter(node, Some(term), entry)?;
            term = entry.term;
        }
        let (log, kept) = (Line::of(look), Ballot::written(&look.log.written_hard_state));
        let replacing = VecDeque::new();
        let member = Member {
            id,
            incarnation: look.incarnation,
            opened: kept.term,
            role: RaftRole::Follower,
            ballot: kept,
            commit: look.log.commit,
            applied: look.applied.0,
            conf: look.conf.clone(),
            disk: Disk { log: log.clone(), kept, installed, replacing, damaged, removed: false },
            log,
        };
        self.members.insert(node, member);
        if self.committed.line.last().0 < self.founding_index() {
            // A founder that loses its disk before the cluster is founded loses nothing.
            self.replaced.remove(&id);
        }
        if !self.begun && base.0 > self.committed.line.last().0 {
            // The initial state of all members.
            self.committed = Committed { line: Line::new(base), ..Committed::default() };
        }
        self.hear_commits(node, look, base.0)
    }

    /// Returns the index of the first entry of every log, which lists the founders.
    fn founding_index(&self) -> Index {
        self.committed.line.base().0.next()
    }

    /// Checks an iteration with the configuration that consensus uses, which may be unapplied.
    fn check_iteration(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        let (id, look) = (replica.address().node, replica.inspect());
        if let Some(member) = self.members.get_mut(&node).filter(|member| member.id != id) {
            // The node has rejoined. It keeps its term and its state, but begins with an empty log.
            (member.id, member.commit, member.log) = (id, Index::default(), Line::default());
            (member.disk.log, member.disk.removed) = (Line::default(), true);
        }
        let active = replica.has_unapplied().then(|| replica.active_conf());
        self.turned(node, &ReplicaView { conf: active.as_ref().unwrap_or(look.conf), ..look })
    }

    /// Checks that a member that opens has recovered everything that was synced.
    fn recalls(
        &self,
        incarnation: Incarnation,
        disk: &Disk,
        look: &ReplicaView<'_>,
    ) -> CheckResult {
        if incarnation != look.incarnation {
            let (was, is) = (incarnation, look.incarnation);
            return Err(format!("its directory was replaced: incarnation {was} is now {is}"));
        }
        let kept = Ballot::written(&look.log.written_hard_state);
        if let Some(broken) = kept.breaks(disk.kept) {
            return Err(format!("{broken}, but its disk contained {}", disk.kept));
        }
        let (base, begin) = (look.log.base, disk.log.base());
        // An opened or received snapshot is durable. Only damage excuses an older one, and only if
        // the log reaches back to it (DUR-18).
        if base.0 < disk.installed || (base.0 < begin.0 && !disk.damaged) {
            let (now, was) = (base.0, disk.installed.max(begin.0));
            return Err(format!("its snapshot is at {now}, but there was a snapshot at {was}"));
        }
        if base.0 > begin.0 && disk.log.term(base.0) != Some(base.1) {
            // The log starts at a received snapshot whose installation was not synced yet. Before,
            // the log was shorter or had other entries from this position on.
            let known = self.committed.line.holds(base);
            let text = "its snapshot ends at an entry that was never committed";
            return if known {
                Ok(())
            } else {
                Err(format!("{text}: {} of term {}", base.0, base.1))
            };
        }
        same_entries(disk, look, begin.0.max(base.0))
    }

    fn turned(&mut self, node: NodeId, look: &ReplicaView<'_>) -> CheckResult {
        self.begun = true;
        let Some(member) = self.members.get_mut(&node) else {
            return Err(format!("member {node} made a decision, but has never opened"));
        };
        let ballot = Ballot::of(look);
        if let Some(broken) = ballot.breaks(member.ballot) {
            return Err(format!("the state of member {node} went back: {broken}"));
        }
        let (commit, applied) = (look.log.commit, look.applied.0);
        member.check_indexes(node, look)?;
        let new = new_entries(node, member, look)?;
        if new <= member.log.last().0
            && let Some(term) = look.term(new)
        {
            member.disk.replacing.push_back((new, term));
        }
        let since = std::mem::replace(&mut member.commit, commit);
        let role = std::mem::replace(&mut member.role, look.log.role);
        let elected = look.log.role == RaftRole::Leader
            && (role != RaftRole::Leader || ballot.term != member.ballot.term);
        let moved = std::mem::replace(&mut member.applied, applied) != applied;
        member.ballot = ballot;
        self.enter(node, look, new)?;
        if commit > self.committed.line.last().0 {
            self.is_on_quorum(node, look)?;
        }
        if commit > since {
            self.hear_commits(node, look, since.next())?;
        }
        if moved {
            // All entries up to `commit` are recorded by now.
            self.committed.hear(node, ballot.term, look.applied)?;
        }
        if elected {
            self.elected(node, look)?;
        }
        // Update this last: the checks above may need the configuration before a change.
        if let Some(member) = self.members.get_mut(&node).filter(|it| it.conf != *look.conf) {
            member.conf.clone_from(look.conf);
        }
        Ok(())
    }

    /// Records the entries from `new` on.
    fn enter(&mut self, node: NodeId, look: &ReplicaView<'_>, new: Index) -> CheckResult {
        let Some(member) = self.members.get_mut(&node) else { return Ok(()) };
        if member.log.base() != look.log.base {
            member.log.begin_behind(look.log.base);
        }
        for entry in look.log.entries.iter_from(new.get()) {
            let before = member.log.term(Index::new(entry.index.get().saturating_sub(1)));
            // A member that is the only voter leads before the new term is on its disk. It sends
            // the entries of this time to no other member (R4), and they may differ after a crash.
            if entry.term <= member.disk.kept.term {
                self.known.enter(node, before, entry)?;
            }
            if !member.log.put((entry.index, entry.term)) {
                return Err(format!("member {node} has a gap before entry {}", entry.index));
            }
        }
        Ok(())
    }

    /// Records the committed entries from `since` on, except those that only the snapshot contains.
    fn hear_commits(&mut self, node: NodeId, look: &ReplicaView<'_>, since: Index) -> CheckResult {
        let mut index = since.max(look.log.base.0);
        while index <= look.log.commit {
            let Some(term) = look.term(index) else {
                return Err(format!(
                    "member {node} reports entry {index} as committed, but does not have it"
                ));
            };
            self.committed.hear(node, look.log.term, (index, term))?;
            index = index.next();
        }
        Ok(())
    }

    fn elected(&mut self, node: NodeId, look: &ReplicaView<'_>) -> CheckResult {
        let term = look.log.term;
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            return Err(format!("term {term} has two leaders: member {first} and member {node}"));
        }
        let opened = self.members.get(&node).map(|member| member.opened).unwrap_or_default();
        if opened >= term {
            return Err(format!(
                "member {node} leads term {term}, but its disk already had term {opened} when it \
                 opened: it was restarted, and was not elected since"
            ));
        }
        self.has_votes(node, look)?;
        let Some((index, entry_term)) = self.committed.before(term) else { return Ok(()) };
        if index >= look.log.base.0 && look.term(index) != Some(entry_term) {
            return Err(format!(
                "member {node} leads term {term} without entry {index} of term {entry_term}, which \
                 was committed in an earlier term: its log ends at {} of term {}",
                look.last().0,
                look.last().1
            ));
        }
        Ok(())
    }

    fn durable(&mut self, node: NodeId, batch: &[LogWrite]) -> CheckResult {
        let Some(Member { disk, .. }) = self.members.get_mut(&node) else {
            return Err(format!("member {node} wrote to its disk, but has never opened"));
        };
        for persist in batch {
            if let Some(mark) = &persist.install_snapshot {
                let base = (mark.index, mark.term);
                if !self.committed.line.holds(base) {
                    return Err(format!(
                        "member {node} installed a snapshot at entry {} of term {}, which was \
                         never committed",
                        mark.index, mark.term
                    ));
                }
                disk.log.begin_behind(base);
                (disk.installed, disk.removed) = (mark.index, false);
            }
            let first = persist.entries.first();
            let replaces = first.is_some_and(|first| first.index <= disk.log.last().0);
            let line = &self.committed.line;
            let held = replaces.then(|| line.agrees_with(&disk.log, Index::new(u64::MAX)));
            if let Some(first) = first {
                disk.synced((first.index, first.term));
            }
            for entry in &persist.entries {
                let before = disk.log.term(Index::new(entry.index.get().saturating_sub(1)));
                self.known.enter(node, before, entry)?;
                if !disk.log.put((entry.index, entry.term)) {
                    return Err(format!("member {node} wrote entry {} after a gap", entry.index));
                }
            }
            if let Some(held) = held.flatten()
                && let Some(term) = line.term(held)
                && !disk.log.holds((held, term))
            {
                let (last, last_term) = disk.log.last();
                return Err(format!(
                    "the disk of member {node} has lost the committed entry {held} of term {term}: \
                     its log now ends at {last} of term {last_term}"
                ));
            }
            if let Some(state) = &persist.hard_state {
                let kept = Ballot::written(state);
                if let Some(broken) = kept.breaks(disk.kept) {
                    return Err(format!("the disk of member {node} went back: {broken}"));
                }
                disk.kept = kept;
            }
        }
        Ok(())
    }
}

impl Member {
    /// Checks that the member applies only what is committed and on its own disk, and that neither
    /// index decreases.
    fn check_indexes(&self, node: NodeId, look: &ReplicaView<'_>) -> CheckResult {
        let (commit, (applied, term)) = (look.log.commit, look.applied);
        if commit < self.commit || applied < self.applied {
            return Err(format!(
                "member {node} went back from commit {} and applied {} to commit {commit} and \
                 applied {applied}",
                self.commit, self.applied
            ));
        }
        if applied > commit && !self.disk.removed {
            return Err(format!(
                "member {node} has applied entry {applied}, but its commit index is only {commit}"
            ));
        }
        if applied != self.applied && !self.disk.log.holds(look.applied) {
            let (last, last_term) = self.disk.log.last();
            return Err(format!(
                "member {node} has applied entry {applied} of term {term}, and its own disk ends \
                 at {last} of term {last_term}"
            ));
        }
        Ok(())
    }
}

impl Disk {
    /// Records that the write with this first entry is synced, and so are all earlier writes.
    fn synced(&mut self, first: (Index, Term)) {
        if let Some(at) = self.replacing.iter().position(|new| *new == first) {
            self.replacing.drain(..=at);
        }
    }
}

/// Returns the index of the first new entry. Fails if the log changed in a way that is not allowed.
fn new_entries(node: NodeId, member: &Member, look: &ReplicaView<'_>) -> Result<Index, String> {
    let (base, last) = (look.log.base.0, look.last().0);
    let new = member.log.first_new(look);
    let end = member.log.last().0;
    let replaced = new <= member.commit;
    // If the old log had diverged, the new snapshot may end before it.
    let installed = base > member.log.base().0 && !member.log.holds(look.log.base);
    if replaced || (last < end && new > last && !installed) {
        return Err(format!(
            "the log of member {node} changed from entry {} on, but everything up to {} is \
             committed: it ended at {end}, and now ends at {last}",
            new.min(last.next()),
            member.commit
        ));
    }
    Ok(new)
}

/// Checks that the synced entries from `index` on are present.
fn same_entries(disk: &Disk, look: &ReplicaView<'_>, mut index: Index) -> CheckResult {
    let end = disk.log.last().0;
    while index <= end {
        let Some(is) = look.term(index) else {
            let last = look.last().0;
            return Err(format!("its log ends at {last}, but was synced up to {end}"));
        };
        let was = disk.log.term(index).unwrap_or_default();
        if was != is {
            // An unfinished write may have replaced this entry, together with all later ones.
            let handed = disk.replacing.contains(&(index, is));
            let text = format!("entry {index} has term {is}, but was synced with term {was}");
            return if handed { Ok(()) } else { Err(text) };
        }
        index = index.next();
    }
    Ok(())
}

impl Checker for LogChecker {
    fn name(&self) -> &'static str {
        "logs"
    }

    fn see(&mut self, event: &MemberEvent<'_>, _: Clocks<'_>) -> CheckResult {
        match event {
            MemberEvent::Opened { node, replica } => self.opened(*node, replica),
            MemberEvent::Durable { node, batch } => self.durable(*node, batch),
            MemberEvent::Turned { node, replica } => self.check_iteration(*node, replica),
            MemberEvent::Ended { .. } => Ok(()),
        }
    }

    /// Records the damage. See the module documentation.
    fn damaged(&mut self, node: NodeId) {
        if let Some(member) = self.members.get_mut(&node) {
            member.disk.damaged = true;
        }
    }

    /// Permits the member to open with new directories. What it reported before still counts, as
    /// with a damaged disk.
    fn replaced(&mut self, node: NodeId) {
        if let Some(member) = self.members.get_mut(&node) {
            self.replaced.entry(member.id).or_insert_with(|| member.disk.clone());
            member.disk.removed = true;
        }
    }
}
