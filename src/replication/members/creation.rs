//! A node continues as a new member, with a new data directory: as a founder, or after a leader has
//! accepted it.
//!
//! Nothing is written before. So a node that finds no cluster leaves its directory as it is, and
//! old files are set aside only after a committed entry has given the node a new id. The handles of
//! the application stay valid, and requests that were never sent continue.

use std::path::PathBuf;

use super::super::envelope::EnvelopeAddress;
use super::super::io::{Output, RequestId, Response, SnapshotFile};
use super::super::retention::Retention;
use super::super::snapshots::Snapshots;
use super::super::{NodeIdentity, Replica};
use super::admission::{AdmissionStage, SearchCause};
use crate::entry::SnapshotMetadata;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ClusterId;
use crate::membership::ClusterView;
use crate::state_machine::{Genesis, StateMachine};
use crate::sync::atomic::{Ordering, fence};
use crate::time::Instant;

/// The member for which the disk creates a directory.
#[derive(Clone, Debug)]
pub struct MemberPlan {
    pub identity: NodeIdentity,
    /// The first state. That of a member that joins has only the cluster.
    pub genesis: Genesis,
    /// The file with the keys, leases and attributes of the first state.
    pub backup: Option<PathBuf>,
    pub old_files: OldFiles,
}

/// What happens to the files in the directory first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldFiles {
    /// There are none.
    None,
    /// They are of a member that has never had a state, and are deleted.
    Discard,
    /// They are renamed. `is_fault` tells whether they are damaged, diverged or an old copy.
    SetAside { cluster: ClusterId, is_fault: bool },
}

/// The state in a new directory.
#[derive(Debug)]
pub struct CreatedMember {
    pub machine: StateMachine,
    pub snapshot: Option<SnapshotFile>,
}

/// A creation that waits for the log or for the disk.
#[derive(Debug)]
pub(super) struct PendingCreation {
    plan: MemberPlan,
    view: ClusterView,
    /// The call of `found`.
    request_id: Option<RequestId>,
    /// The stage to which the node returns if the backup cannot be read.
    previous: AdmissionStage,
    /// When to ask the disk. `None` while an attempt runs.
    due_at: Option<Instant>,
    /// Why the last attempt has failed.
    pub(super) failure: Option<String>,
}

impl Replica {
    /// Creates the member that a view of `cluster` has bound to the next directory, if any.
    pub(super) fn join_if_accepted(&mut self, cluster: ClusterId, view: ClusterView) {
        let next = self.search.next_identity();
        let own = view.members.iter().find(|it| it.incarnation == Some(next.incarnation));
        let Some(node) = own.map(|member| member.id) else { return };
        let plan = MemberPlan {
            identity: NodeIdentity { node, ..next },
            genesis: Genesis {
                format: self.cx.settings.formats.oldest(),
                cluster,
                ..Genesis::default()
            },
            backup: None,
            old_files: OldFiles::None,
        };
        self.start_creation(plan, view, None);
    }

    /// Leaves consensus. [`advance_creation`](Self::advance_creation) then asks the disk.
    pub(super) fn start_creation(
        &mut self,
        plan: MemberPlan,
        view: ClusterView,
        request_id: Option<RequestId>,
    ) {
        let previous = std::mem::replace(&mut self.admission.stage, AdmissionStage::Creating);
        let cluster = self.cx.peers.address.cluster;
        let old_files = match &previous {
            AdmissionStage::Searching(SearchCause::Empty) => OldFiles::None,
            AdmissionStage::Searching(
                SearchCause::Damaged(_) | SearchCause::Outdated | SearchCause::Diverged,
            ) => OldFiles::SetAside { cluster, is_fault: true },
            _ if self.has_state() => OldFiles::SetAside { cluster, is_fault: false },
            _ => OldFiles::Discard,
        };
        self.consensus.step_down();
        let plan = MemberPlan { old_files, ..plan };
        let (due_at, failure) = (Some(self.cx.now), None);
        self.search.creation =
            Some(PendingCreation { plan, view, request_id, previous, due_at, failure });
    }

    /// Lets the disk create the directory, once the old log has no pending write.
    pub(super) fn advance_creation(&mut self) {
        if let Some(creation) = self.search.creation.as_mut()
            && creation.due_at.is_some_and(|at| at <= self.cx.now)
            && self.effects.is_empty()
            && self.consensus.is_idle()
        {
            creation.due_at = None;
            self.cx.push(Output::CreateMember(Box::new(creation.plan.clone())));
        }
    }

    pub(super) fn on_no_room(&mut self, reason: String) {
        let creation = self.search.creation.as_mut().expect("a member was being created");
        creation.due_at = Some(self.cx.now.after(self.cx.settings.election));
        creation.failure = Some(reason);
    }

    pub(super) fn on_created(&mut self, result: Result<Box<CreatedMember>>) -> Result<()> {
        let PendingCreation { plan, view, request_id, previous, .. } =
            self.search.creation.take().expect("a member was being created");
        let created = match (result, request_id) {
            (Ok(created), _) => created,
            (Err(error), None) => return Err(error),
            (Err(error), Some(request_id)) => {
                self.admission.stage = previous;
                self.cx.respond(request_id, Response::Failed(error));
                return Ok(());
            }
        };
        let is_successor = view
            .members
            .iter()
            .any(|member| member.name == self.cx.settings.name && member.id != plan.identity.node);
        self.continue_as(&plan, view, *created)?;
        self.report_creation(&plan, &previous, is_successor);
        request_id.into_iter().for_each(|request_id| self.cx.respond(request_id, Response::Done));
        Ok(())
    }

    /// Replaces everything that belongs to the previous member.
    fn continue_as(
        &mut self,
        plan: &MemberPlan,
        view: ClusterView,
        CreatedMember { machine, snapshot }: CreatedMember,
    ) -> Result<()> {
        let (identity, cluster) = (plan.identity, plan.genesis.cluster);
        let metadata =
            snapshot.as_ref().map_or_else(SnapshotMetadata::default, |file| file.metadata.clone());
        self.consensus.restart_as(identity.node, identity.read_round_seed(), metadata)?;
        self.apply_queue.clear();
        self.values.cancel_entry();
        self.client_responses.clear();
        self.checks.restart();
        self.snapshots = Snapshots::new(identity.boot);
        snapshot.into_iter().for_each(|file| self.snapshots.set_saved(&mut self.consensus, file));
        // Until the snapshot arrives, readers keep the old state of the same cluster.
        if cluster != self.cx.peers.address.cluster {
            self.change_cluster(machine)?;
            self.cx.peers.address.format = plan.genesis.format;
            self.adopt_format();
        }
        self.machine.respond_only_to(identity.node, identity.boot);
        let NodeIdentity { node, incarnation, .. } = identity;
        let address = EnvelopeAddress { cluster, node, incarnation, ..self.cx.peers.address };
        self.cx.peers.restart(address, view);
        (self.cx.identity, self.cx.role) = (identity, self.consensus.role());
        (self.health, self.log_cache) = Default::default();
        self.continued = None;
        for (owner, response) in self.writes.restamp(&self.cx) {
            self.complete_write(owner, response);
        }
        self.search.generation += 1;
        self.search.restart();
        self.admit_new_member(plan.old_files);
        self.on_members_changed();
        Ok(())
    }

    /// Replaces the state with that of another cluster.
    fn change_cluster(&mut self, machine: StateMachine) -> Result<()> {
        let goes_back = machine.mvcc().revision() < self.machine.mvcc().revision();
        self.apply_handler().replace_state(machine);
        self.apply_queue.publish(&mut self.machine);
        self.retention = Retention::new(self.cx.settings.retention);
        // A watcher either is counted now, or starts from the new state.
        fence(Ordering::SeqCst);
        if goes_back && self.watch_hub.watcher_count() > 0 {
            let text = "the node has joined another cluster with a lower revision, where its \
                        watchers cannot continue: open it again";
            return Err(Error::new(ErrorKind::Halted, text));
        }
        Ok(())
    }

    /// Logs the new member, and counts it as a healing if it takes the place of its predecessor.
    fn report_creation(&mut self, plan: &MemberPlan, previous: &AdmissionStage, replaces: bool) {
        let (id, is_founder) = (plan.identity.node, !plan.genesis.members.is_empty());
        let reason = match (previous, plan.old_files) {
            (AdmissionStage::Searching(SearchCause::Empty), _) if !replaces => None,
            (AdmissionStage::Searching(cause), _) => Some(cause.to_string()),
            (_, OldFiles::SetAside { .. }) => Some("its own cluster has never opened".to_owned()),
            _ => None,
        };
        self.admission.healings += u64::from(reason.is_some());
        let set_aside = match plan.old_files {
            OldFiles::SetAside { cluster, .. } => format!("*.aside-{cluster}"),
            _ => "nothing".to_owned(),
        };
        self.cx.report(move |cluster, member| match reason {
            Some(reason) => tracing::warn!(
                %cluster, member, %id, reason, set_aside, "healed: continues as a new member"
            ),
            None if is_founder => tracing::info!(%cluster, member, %id, "founded a cluster"),
            None => tracing::info!(%cluster, member, %id, "joined a cluster"),
        });
    }
}
