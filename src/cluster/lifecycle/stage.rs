//! The stages of a node, and all transitions between them.

use super::Core;
use super::creation::{Creation, NewMember};
use super::healing::{Healing, SearchCause, UnusedDirectory};
use super::search::{Search, SearchOutcome};
use super::view::LifecycleView;
use crate::base::members::MemberState;
use crate::cluster::members::{CreatedMember, OldFiles, ReplicaEnd};
use crate::cluster::replication::{RaftReplica, ServingState};
use crate::error::{Error, ErrorKind, Result};
use crate::state_machine::Command;

/// The stage of a node. A transition consumes everything that the previous stage owns.
pub(super) enum Stage {
    /// The node looks for a cluster that accepts it as a new member.
    Searching(UnusedDirectory),
    /// The disk creates the directory of a new member.
    Creating(Box<Creation>),
    Member(Box<RaftReplica>),
    Halted(MemberState, Error),
}

impl Default for Stage {
    fn default() -> Self {
        Self::Searching(UnusedDirectory { cause: SearchCause::Empty, old_files: OldFiles::None })
    }
}

impl Stage {
    pub(super) fn replica(&self) -> Option<&RaftReplica> {
        if let Self::Member(replica) = self { Some(replica) } else { None }
    }

    pub(super) fn is_member(&self) -> bool {
        self.replica().is_some()
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.replica().is_some_and(|replica| replica.admission.is_admitted())
    }

    /// Returns whether the node is a member whose directory has a state of the cluster.
    pub(super) fn has_state(&self) -> bool {
        self.replica().is_some_and(|replica| replica.consensus.has_state())
    }
}

/// Moves a node from one stage to the next.
pub(super) struct StageHandler<'a> {
    serving: &'a mut ServingState,
    stage: &'a mut Stage,
    search: &'a mut Search,
    healing: &'a mut Healing,
}

impl<'a> StageHandler<'a> {
    pub(super) fn new(Core { serving, stage, search, healing, .. }: &'a mut Core) -> Self {
        Self { serving, stage, search, healing }
    }

    /// Drops the replica if it has asked to end. The node then searches for a cluster, or halts.
    pub(super) fn drop_ended_replica(&mut self) -> Result<()> {
        let Stage::Member(replica) = self.stage else { return Ok(()) };
        let Some(end) = replica.admission.end.take() else { return Ok(()) };
        self.drop_replica(end)
    }

    fn drop_replica(&mut self, end: ReplicaEnd) -> Result<()> {
        let cx = &self.serving.cx;
        if cx.was_admitted {
            self.search.silent_since = cx.now.after(cx.settings.election);
        }
        match self.healing.on_replica_ended(self.serving, end) {
            // A removed member that has no data of an open cluster searches like an empty node, and
            // so may join any cluster. Its old cluster may never answer again, because a cluster
            // that has not opened can dissolve in favor of another one.
            Ok(SearchCause::Removed) if !(self.stage.has_state() && self.serving.cx.is_open) => {
                self.search(self.cause_without_data())
            }
            Ok(cause) => self.search(cause),
            Err(error) if error.is_removed() => {
                self.enter(Stage::Halted(MemberState::Removed, error))
            }
            Err(error) if error.is_data_lost() => {
                self.enter(Stage::Halted(MemberState::DataLost, error))
            }
            Err(error) => self.halt(error),
        }
    }

    /// Halts the node, unless it has a new id already.
    ///
    /// Only a restart can continue the member: its replica may have ended, and its open files and
    /// its locks may belong to another copy of the directory.
    pub(super) fn on_directory_returned(&mut self) -> Result<()> {
        let is_waiting = matches!(self.stage, Stage::Searching(_) | Stage::Member(_));
        if !is_waiting || !self.serving.disk.is_directory_lost {
            return Ok(());
        }
        self.serving.disk.is_directory_lost = false;
        let text = "the data directory was missing, and has returned with all its data: start the \
                    node again";
        self.halt(Error::new(ErrorKind::Halted, text))
    }

    /// Halts the node, whose status keeps its current state.
    fn halt(&mut self, error: Error) -> Result<()> {
        let Self { serving, search, stage, .. } = self;
        let members = serving.machine.members();
        let state = LifecycleView { cx: &serving.cx, members, search, stage }.member_state();
        self.enter(Stage::Halted(state, error))
    }

    /// Starts to search for a cluster to join as a new member, or halts if the node may not heal.
    pub(super) fn search(&mut self, cause: SearchCause) -> Result<()> {
        self.search.restart();
        self.enter(self.healing.next_stage(self.serving, self.unused_directory(cause)))
    }

    pub(super) fn on_search_outcome(&mut self, outcome: SearchOutcome) -> Result<()> {
        match outcome {
            SearchOutcome::Create(member) => self.create(*member),
            SearchOutcome::Rejected { address, reason } => {
                let Stage::Member(replica) = self.stage else { unreachable!("it is a member") };
                // Any node can answer a probe, so a member believes its leader instead.
                if self.serving.cx.has_contact() {
                    replica.admission.record_dispute(&self.serving.cx, &address);
                } else {
                    replica.admission.on_rejection(&self.serving.cx, &address, reason);
                }
                self.drop_ended_replica()
            }
            SearchOutcome::Request(change) => {
                let Stage::Member(replica) = self.stage else { unreachable!("this node leads") };
                let command = Command::ChangeMembers(Box::new(change));
                replica.changes.request(&mut self.serving.cx, &mut self.serving.writes, &command);
                Ok(())
            }
        }
    }

    fn create(&mut self, member: NewMember) -> Result<()> {
        let directory = match &*self.stage {
            Stage::Searching(directory) => directory.clone(),
            _ => self.unused_directory(self.cause_without_data()),
        };
        self.enter(Stage::Creating(Box::new(Creation::new(member, directory))))
    }

    pub(super) fn on_no_room(&mut self, reason: String) {
        let Stage::Creating(creation) = self.stage else { unreachable!("a creation runs") };
        creation.on_no_room(&self.serving.cx, reason);
    }

    pub(super) fn on_created(&mut self, result: Result<Box<CreatedMember>>) -> Result<()> {
        let Stage::Creating(creation) = std::mem::take(self.stage) else {
            unreachable!("a creation runs")
        };
        *self.stage = match result {
            Ok(created) => {
                self.search.generation += 1;
                self.search.is_copy = false;
                self.search.restart();
                // A node that has joined knows its cluster, but a bootstrap node looks for a rival.
                if !self.search.must_announce {
                    self.search.schedule.skip_full_round(self.serving.cx.now);
                }
                creation.finish(self.serving, self.healing, self.search.seed, *created)?
            }
            Err(error) => creation.fail(&mut self.serving.cx, error)?,
        };
        Ok(())
    }

    /// Returns the `SearchCause` for a member without data. Such a member has no state, or only the
    /// state of an unopened cluster.
    fn cause_without_data(&self) -> SearchCause {
        if self.stage.has_state() { SearchCause::Unopened } else { SearchCause::Empty }
    }

    fn unused_directory(&self, cause: SearchCause) -> UnusedDirectory {
        UnusedDirectory::new(cause, self.stage, self.serving.cx.peers.address.cluster)
    }

    /// Moves to the next stage, and ends the replica if the previous stage has one.
    fn enter(&mut self, next: Stage) -> Result<()> {
        match std::mem::replace(self.stage, next) {
            Stage::Member(replica) => replica.end(self.serving),
            _ => Ok(()),
        }
    }
}
