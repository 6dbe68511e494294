//! Checks the guarantees of Raft: what members have in memory, and what is on their disks.
//!
//! - Two entries with the same index and term have the same content, and follow the same entry.
//! - Each term has one leader. A leader has every entry that was committed in earlier terms.
//! - A committed entry never changes. The commit index and the applied index of a member never
//!   decrease while it runs (`LIN-10`).
//! - A term never decreases, and the vote in a term never changes: this holds in memory while a
//!   member runs, and on its disk also across restarts.
//!
//! A crash never undoes anything that the cluster relies on (`DUR-9`):
//!
//! - When a member considers an entry committed, the entry is synced on the disks of a quorum of
//!   the voters. When a member has applied an entry, the entry is synced on that member's own disk,
//!   because the member may already have acknowledged it.
//! - The leader of a term has the votes of a quorum, and these votes are synced.
//! - A member that opens finds everything that was synced: entries, term, vote and the installed
//!   snapshot (`DUR-8`). A snapshot may have replaced the first entries. All or part of an
//!   unfinished write may also be on the disk. In that case, the entries that the write replaced
//!   are missing.
//! - No disk loses a committed entry, unless it has a snapshot that contains the entry.
//!
//! An entry counts as committed as soon as a member reports it as committed. The checker inspects a
//! member before any output leaves the member. So the member that commits an entry
//! is always the first to report it.
//!
//! # Corruption
//!
//! The simulation may corrupt a disk ([`Checker::on_disk_corrupt`]). The conditions above still
//! apply:
//!
//! *A corrupt disk counts toward a quorum.* The member cannot know of the corruption. It syncs and
//! acknowledges the entry, and the leader counts the acknowledgement. That is correct as long as
//! only a minority of the voters has corrupt disks. Each quorum that stores an entry then has at
//! least one intact disk. The members with intact disks cannot elect a leader without the vote of
//! that disk's member.
//!
//! *A member that opens has all its synced data.* A corrupt log is rejected, and never opened as a
//! shorter log (`DUR-12`). A corrupt snapshot is skipped only if the log reaches back to an older
//! snapshot (`DUR-18`). This condition does not apply to a member that fails to open, or that opens
//! without its data in order to heal.

mod quorum;

use std::collections::{BTreeMap, VecDeque};

use super::term_log::{EntryRegistry, TermLog};
use super::vote::TermAndVote;
use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent};
use quorate::internals::{
    ConfState, ConsensusRole, Core, EntryKind, Incarnation, LogPosition, LogWrite, ReplicaView,
};
use quorate::{Index, NodeId, Term};

/// Checks logs, terms, votes and disks. See the module documentation.
#[derive(Debug, Default)]
pub struct LogChecker {
    known: EntryRegistry,
    committed: CommittedLog,
    /// The member on each machine.
    members: BTreeMap<NodeId, MemberLog>,
    /// For each member id, the old disks that the simulation or a new member has replaced.
    replaced: BTreeMap<NodeId, Vec<SyncedDisk>>,
    /// The leader of each term.
    leaders: BTreeMap<Term, NodeId>,
}

/// Every entry that a member reported as committed.
#[derive(Debug, Default)]
struct CommittedLog {
    terms: TermLog,
    /// For each term, the highest index that was first reported as committed in that term.
    ///
    /// The member that committed that index is still in the term, or has only just left it.
    highest: BTreeMap<Term, Index>,
}

impl CommittedLog {
    /// Records that member `node`, which is in term `now`, reports `entry` as committed.
    fn record(&mut self, node: NodeId, now: Term, entry: LogPosition) -> CheckOutcome {
        let LogPosition { index, term } = entry;
        match self.terms.term(index) {
            Some(known) if known == term => Ok(()),
            Some(known) => Err(format!(
                "entry {index} was committed with term {known}, but member {node} committed an \
                 entry of term {term} there"
            )),
            None if index < self.terms.base().index => Ok(()),
            None => {
                let is_stored = self.terms.put(entry);
                if !is_stored {
                    return Err(format!(
                        "member {node} has a snapshot at entry {index}, but no entry after {} was \
                         ever committed",
                        self.terms.last().index
                    ));
                }
                self.highest.insert(now, index);
                Ok(())
            }
        }
    }

    /// Returns the last entry that was committed before `term`.
    fn before(&self, term: Term) -> Option<LogPosition> {
        let index = *self.highest.range(..term).map(|(_, index)| index).max()?;
        Some(LogPosition { index, term: self.terms.term(index)? })
    }
}

/// The last observed state of a member.
#[derive(Debug)]
struct MemberLog {
    id: NodeId,
    incarnation: Incarnation,
    /// The term on the member's disk when the member opened.
    opened: Term,
    role: ConsensusRole,
    vote_state: TermAndVote,
    commit: Index,
    applied: Index,
    conf: ConfState,
    /// The log in memory.
    log: TermLog,
    disk: SyncedDisk,
}

/// The synced contents of a disk.
#[derive(Clone, Debug)]
struct SyncedDisk {
    log: TermLog,
    /// The newest term and vote.
    stored_vote: TermAndVote,
    /// The index of the newest snapshot that was received. The log has no entries before it.
    installed: Index,
    /// The position of the first entry of each unfinished write that overwrites existing entries.
    ///
    /// The overwritten entries are on the disk or in another unfinished write. After a power
    /// failure, the disk may contain the old or the new entries.
    replacing: VecDeque<LogPosition>,
    corrupt: bool,
    /// Whether the contents are unknown, because the simulation or the node has replaced the files.
    removed: bool,
}

impl LogChecker {
    fn on_opened(&mut self, node: NodeId, core: &Core) -> CheckOutcome {
        let Some(view) = &core.inspect() else {
            // The node has opened without its data, so treat its disk as replaced. `lifecycle.rs`
            // checks that the node has a reason for this.
            self.on_disk_replaced(node);
            return Ok(());
        };

        let before = self.members.get(&node).filter(|member| !member.disk.removed);
        let corrupt = before.is_some_and(|member| member.disk.corrupt);
        let base = view.log.base;
        let mut installed = view.log.base.index;
        if let Some(MemberLog { incarnation, disk, .. }) = before {
            self.check_recovered(*incarnation, disk, view).map_err(|message| {
                let why = if corrupt { " (with a disk that was corrupted on purpose)" } else { "" };
                format!("member {node}{why} opens without what was synced: {message}")
            })?;
            let received =
                disk.log.term(base.index) != Some(base.term) && base.index > disk.log.base().index;
            installed = if received { base.index } else { disk.installed };
        }

        let mut term = base.term;
        for entry in view.log.entries.iter() {
            self.known.record_entry(node, Some(term), entry)?;
            term = entry.term;
        }

        let log = TermLog::of(view);
        let stored_vote = TermAndVote::written(&view.log.written_hard_state);
        let mut member = MemberLog::new(core.address().node, view, log, stored_vote);
        member.commit = view.log.commit;
        member.disk.installed = installed;
        member.disk.corrupt = corrupt;
        self.add_member(node, member);
        self.record_commits(node, view, base.index)
    }

    /// Starts to observe a new member, whose directory contains only its initial state.
    fn on_created(&mut self, node: NodeId, core: &Core) {
        let Some(view) = core.inspect() else { return };
        let stored_vote = TermAndVote { term: view.log.base.term, vote: NodeId::default() };
        let log = TermLog::new(view.log.base);
        self.add_member(node, MemberLog::new(core.address().node, &view, log, stored_vote));
    }

    fn add_member(&mut self, node: NodeId, member: MemberLog) {
        if self.members.is_empty() {
            // The snapshot of the first member is the initial state of the cluster.
            self.committed.terms = TermLog::new(member.log.base());
        }
        self.members.insert(node, member);
    }

    /// Checks a member after an event-loop iteration. Uses Raft's active configuration, which the
    /// state machine may not have applied yet.
    fn check_iteration(&mut self, node: NodeId, core: &Core) -> CheckOutcome {
        let Some(view) = core.inspect() else { return Ok(()) };
        let active = core.has_unapplied().then(|| core.inspector().active_conf());
        self.check_view(node, &ReplicaView { conf: active.as_ref().unwrap_or(view.conf), ..view })
    }

    /// Checks that a member that opens has recovered everything that was synced.
    fn check_recovered(
        &self,
        incarnation: Incarnation,
        disk: &SyncedDisk,
        view: &ReplicaView<'_>,
    ) -> CheckOutcome {
        if incarnation != view.incarnation {
            return Err(format!(
                "its directory was replaced: incarnation {incarnation} is now {}",
                view.incarnation
            ));
        }
        let stored_vote = TermAndVote::written(&view.log.written_hard_state);
        if let Some(violation) = stored_vote.violation_of(disk.stored_vote) {
            return Err(format!("{violation}, but its disk contained {}", disk.stored_vote));
        }

        let base = view.log.base;
        let begin = disk.log.base();
        // An opened or received snapshot is durable. The member may open an older snapshot only if
        // its disk is corrupt and the log reaches back to that snapshot (DUR-18).
        if base.index < disk.installed || (base.index < begin.index && !disk.corrupt) {
            let now = base.index;
            let was = disk.installed.max(begin.index);
            return Err(format!("its snapshot is at {now}, but there was a snapshot at {was}"));
        }
        if base.index > begin.index && disk.log.term(base.index) != Some(base.term) {
            // The log starts at a snapshot that the member received, although the installation was
            // not synced yet. The previous log was shorter than the snapshot or conflicted with it,
            // so only check that the snapshot is committed.
            if self.committed.terms.contains(base) {
                return Ok(());
            }
            let text = "its snapshot ends at an entry that was never committed";
            return Err(format!("{text}: {} of term {}", base.index, base.term));
        }
        check_synced_entries(disk, view, begin.index.max(base.index))
    }

    fn check_view(&mut self, node: NodeId, view: &ReplicaView<'_>) -> CheckOutcome {
        let Some(member) = self.members.get_mut(&node) else {
            return Err(format!("member {node} ran an iteration, but has never opened"));
        };
        let vote_state = TermAndVote::of(view);
        if let Some(violation) = vote_state.violation_of(member.vote_state) {
            return Err(format!("the state of member {node} went back: {violation}"));
        }

        let commit = view.log.commit;
        let applied = view.applied.index;
        member.check_indexes(node, view)?;
        let new = first_new_index(node, member, view)?;
        if new <= member.log.last().index
            && let Some(term) = view.term(new)
        {
            member.disk.replacing.push_back(LogPosition { index: new, term });
        }

        let since = std::mem::replace(&mut member.commit, commit);
        let role = std::mem::replace(&mut member.role, view.log.role);
        let elected = view.log.role == ConsensusRole::Leader
            && (role != ConsensusRole::Leader || vote_state.term != member.vote_state.term);
        let has_applied_more = std::mem::replace(&mut member.applied, applied) != applied;
        member.vote_state = vote_state;

        self.record_entries(node, view, new)?;
        if commit > self.committed.terms.last().index {
            self.check_commit_quorum(node, view)?;
            self.check_commit_of_change(node, view)?;
        }
        if commit > since {
            self.record_commits(node, view, since.next())?;
        }
        if has_applied_more {
            // All entries up to `commit` are recorded by now.
            self.committed.record(node, vote_state.term, view.applied)?;
        }
        if elected {
            self.check_new_leader(node, view)?;
        }

        // Update the recorded configuration last, because the checks above may need the previous
        // configuration.
        if let Some(member) = self.members.get_mut(&node).filter(|member| member.conf != *view.conf)
        {
            member.conf.clone_from(view.conf);
        }
        Ok(())
    }

    /// Records the member's log entries from index `new` on.
    fn record_entries(&mut self, node: NodeId, view: &ReplicaView<'_>, new: Index) -> CheckOutcome {
        let Some(member) = self.members.get_mut(&node) else { return Ok(()) };
        if member.log.base() != view.log.base {
            member.log.start_after(view.log.base);
        }
        for entry in view.log.entries.iter_from(new.get()) {
            let before = member.log.term(Index::new(entry.index.get().saturating_sub(1)));
            // Register an entry only if its term is synced. A sole voter becomes leader before its
            // new term is on disk. Until then it sends no entries to other members (R4), so after a
            // crash it may write different entries with the same index and term.
            if entry.term <= member.disk.stored_vote.term {
                self.known.record_entry(node, before, entry)?;
            }
            if !member.log.put(entry.position()) {
                return Err(format!("member {node} has a gap before entry {}", entry.index));
            }
        }
        Ok(())
    }

    /// Records the committed entries from `since` on, except those that only the snapshot contains.
    fn record_commits(
        &mut self,
        node: NodeId,
        view: &ReplicaView<'_>,
        since: Index,
    ) -> CheckOutcome {
        let mut index = since.max(view.log.base.index);
        while index <= view.log.commit {
            let Some(term) = view.term(index) else {
                return Err(format!(
                    "member {node} reports entry {index} as committed, but does not have it"
                ));
            };
            self.committed.record(node, view.log.term, LogPosition { index, term })?;
            index = index.next();
        }
        Ok(())
    }

    /// Checks that a leader is the first to commit a change of the configuration (`LIN-45`).
    fn check_commit_of_change(&self, node: NodeId, view: &ReplicaView<'_>) -> CheckOutcome {
        // A leader steps down when it commits its own removal.
        let has_led = view.log.role == ConsensusRole::Leader
            || view.term(view.log.commit).and_then(|term| self.leaders.get(&term)) == Some(&node);
        let later = view.log.entries.iter_from(self.committed.terms.last().index.next().get());
        let mut new = later.take_while(|entry| entry.index <= view.log.commit);
        match new.find(|entry| entry.kind == EntryKind::ConfChange) {
            Some(change) if !has_led => {
                Err(format!("member {node} commits change {} before the leader", change.index))
            }
            _ => Ok(()),
        }
    }

    fn check_new_leader(&mut self, node: NodeId, view: &ReplicaView<'_>) -> CheckOutcome {
        let term = view.log.term;
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            return Err(format!("term {term} has two leaders: member {first} and member {node}"));
        }
        let opened = self.members.get(&node).map_or_default(|member| member.opened);
        if opened >= term {
            return Err(format!(
                "member {node} leads term {term}, but its disk already had term {opened} when it \
                 opened: it was restarted, and was not elected since"
            ));
        }
        self.check_vote_quorum(node, view)?;

        let Some(LogPosition { index, term: entry_term }) = self.committed.before(term) else {
            return Ok(());
        };
        if index >= view.log.base.index && view.term(index) != Some(entry_term) {
            return Err(format!(
                "member {node} leads term {term} without entry {index} of term {entry_term}, which \
                 was committed in an earlier term: its log ends at {} of term {}",
                view.last().index,
                view.last().term
            ));
        }
        Ok(())
    }

    fn on_durable(&mut self, node: NodeId, batch: &[LogWrite]) -> CheckOutcome {
        let Some(MemberLog { disk, .. }) = self.members.get_mut(&node) else {
            return Err(format!("member {node} wrote to its disk, but has never opened"));
        };
        for write in batch {
            if let Some(metadata) = &write.install_snapshot {
                let base = metadata.position();
                if !self.committed.terms.contains(base) {
                    return Err(format!(
                        "member {node} installed a snapshot at entry {} of term {}, which was \
                         never committed",
                        metadata.index, metadata.term
                    ));
                }
                disk.log.start_after(base);
                disk.installed = metadata.index;
            }

            let first = write.entries.first();
            let terms = &self.committed.terms;
            // A write that overwrites entries must not remove the last committed entry that this
            // disk has.
            let replaces = first.is_some_and(|first| first.index <= disk.log.last().index);
            let last_common = if replaces {
                terms.last_common_index(&disk.log, Index::new(u64::MAX))
            } else {
                None
            };
            if let Some(first) = first {
                disk.mark_synced(first.position());
            }
            for entry in &write.entries {
                let before = disk.log.term(Index::new(entry.index.get().saturating_sub(1)));
                self.known.record_entry(node, before, entry)?;
                if !disk.log.put(entry.position()) {
                    return Err(format!("member {node} wrote entry {} after a gap", entry.index));
                }
            }
            if let Some(last_common) = last_common
                && let Some(term) = terms.term(last_common)
                && !disk.log.contains(LogPosition { index: last_common, term })
            {
                let LogPosition { index: last, term: last_term } = disk.log.last();
                return Err(format!(
                    "the disk of member {node} has lost the committed entry {last_common} of term \
                     {term}: its log now ends at {last} of term {last_term}"
                ));
            }

            if let Some(state) = &write.hard_state {
                let stored_vote = TermAndVote::written(state);
                if let Some(violation) = stored_vote.violation_of(disk.stored_vote) {
                    return Err(format!("the disk of member {node} went back: {violation}"));
                }
                disk.stored_vote = stored_vote;
            }
        }
        Ok(())
    }
}

impl MemberLog {
    /// Returns the state of a follower whose disk contains `log` and `stored_vote`.
    fn new(id: NodeId, view: &ReplicaView<'_>, log: TermLog, stored_vote: TermAndVote) -> Self {
        Self {
            id,
            incarnation: view.incarnation,
            opened: stored_vote.term,
            role: ConsensusRole::Follower,
            vote_state: stored_vote,
            commit: log.base().index,
            applied: view.applied.index,
            conf: view.conf.clone(),
            disk: SyncedDisk {
                log: log.clone(),
                stored_vote,
                installed: log.base().index,
                replacing: VecDeque::new(),
                corrupt: false,
                removed: false,
            },
            log,
        }
    }

    /// Checks that the member applies only what is committed and on its own disk, and that its
    /// commit index and applied index do not decrease.
    fn check_indexes(&self, node: NodeId, view: &ReplicaView<'_>) -> CheckOutcome {
        let commit = view.log.commit;
        let LogPosition { index: applied, term } = view.applied;
        if commit < self.commit || applied < self.applied {
            return Err(format!(
                "member {node} went back from commit {} and applied {} to commit {commit} and \
                 applied {applied}",
                self.commit, self.applied
            ));
        }
        // The applied index may exceed the commit index as long as it does not change. This happens
        // on a new member, which keeps its predecessor's state until it installs its first
        // snapshot.
        if applied > commit && applied != self.applied {
            return Err(format!(
                "member {node} has applied entry {applied}, but its commit index is only {commit}"
            ));
        }
        if applied != self.applied && !self.disk.log.contains(view.applied) {
            let LogPosition { index: last, term: last_term } = self.disk.log.last();
            return Err(format!(
                "member {node} has applied entry {applied} of term {term}, and its own disk ends \
                 at {last} of term {last_term}"
            ));
        }
        Ok(())
    }
}

impl SyncedDisk {
    /// Marks the write whose first entry is `first` as synced, together with all earlier writes.
    fn mark_synced(&mut self, first: LogPosition) {
        if let Some(at) = self.replacing.iter().position(|new| *new == first) {
            self.replacing.drain(..=at);
        }
    }
}

/// Returns the index of the first entry that is new since the last check. Fails if the log has
/// changed illegally.
fn first_new_index(
    node: NodeId,
    member: &MemberLog,
    view: &ReplicaView<'_>,
) -> Result<Index, String> {
    let base = view.log.base.index;
    let last = view.last().index;
    let new = member.log.first_new(view);
    let end = member.log.last().index;
    let replaced = new <= member.commit;
    // Installing a snapshot may shorten the log, if the old log had diverged.
    let installed = base > member.log.base().index && !member.log.contains(view.log.base);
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

/// Checks that the log in `view` contains all entries that were synced to `disk`, starting at
/// `index`.
fn check_synced_entries(
    disk: &SyncedDisk,
    view: &ReplicaView<'_>,
    mut index: Index,
) -> CheckOutcome {
    let end = disk.log.last().index;
    while index <= end {
        let Some(is) = view.term(index) else {
            let last = view.last().index;
            return Err(format!("its log ends at {last}, but was synced up to {end}"));
        };
        let was = disk.log.term(index).unwrap_or_default();
        if was != is {
            // An unfinished write may have replaced this entry, together with all later ones.
            let was_being_written = disk.replacing.contains(&LogPosition { index, term: is });
            let text = format!("entry {index} has term {is}, but was synced with term {was}");
            return if was_being_written { Ok(()) } else { Err(text) };
        }
        index = index.next();
    }
    Ok(())
}

impl Checker for LogChecker {
    fn name(&self) -> &'static str {
        "logs"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, _: Clocks<'_>) -> CheckOutcome {
        match event {
            MemberEvent::Opened { node, core } => self.on_opened(*node, core),
            MemberEvent::Creating { node, .. } => {
                self.on_disk_replaced(*node);
                Ok(())
            }
            MemberEvent::Created { node, core } => {
                self.on_created(*node, core);
                Ok(())
            }
            MemberEvent::Durable { node, batch } => self.on_durable(*node, batch),
            MemberEvent::Iterated { node, core } => self.check_iteration(*node, core),
            MemberEvent::Ended { .. } => Ok(()),
        }
    }

    /// Marks the member's disk as corrupt. See "Corruption" in the module documentation.
    fn on_disk_corrupt(&mut self, node: NodeId) {
        if let Some(member) = self.members.get_mut(&node) {
            member.disk.corrupt = true;
        }
    }

    /// Permits the member to open with a new directory. The old disk still counts toward quorums,
    /// like a corrupt disk.
    fn on_disk_replaced(&mut self, node: NodeId) {
        if let Some(member) = self.members.get_mut(&node) {
            self.replaced.entry(member.id).or_default().push(member.disk.clone());
            member.disk.removed = true;
        }
    }
}
