//! A node continues as a new member, with a new data directory: as a bootstrap node, or after a
//! leader has accepted it.
//!
//! The node writes nothing until it bootstraps a cluster or is accepted. So a node that finds no
//! cluster leaves its directory as it is, and old files are set aside only after a committed entry
//! has given the node a new id. The application's handles stay valid, and requests that were never
//! sent continue.
//!
//! No result of the former member's I/O reaches the new member. The creation starts only after the
//! last log write is durable, and the snapshot thread reports the results of all earlier jobs
//! before it reports the creation.

use super::Stage;
use super::healing::{Healing, SearchCause, UnusedDirectory};
use super::search::Search;
use crate::base::entry::HardState;
use crate::base::ids::ClusterId;
use crate::base::members::ClusterView;
use crate::base::time::Instant;
use crate::cluster::envelope::EnvelopeAddress;
use crate::cluster::io::{Output, RequestId, Response};
use crate::cluster::members::{BootstrapRequest, CreatedMember, MemberPlan, OldFiles, SecretSeed};
use crate::cluster::replication::{Context, MemberIdentity, Peers, ServingState};
use crate::cluster::replication::{RaftReplica, StoredLog};
use crate::error::{Error, Result};
use crate::requests::InitialData;
use crate::state_machine::Genesis;

/// The member that a node becomes.
#[derive(Debug)]
pub(super) struct NewMember {
    plan: MemberPlan,
    view: ClusterView,
    /// The call of `bootstrap` that waits for this member, if any.
    request_id: Option<RequestId>,
}

impl NewMember {
    pub(super) fn bootstrap_node(
        cx: &Context,
        search: &Search,
        request: Option<BootstrapRequest>,
    ) -> Self {
        let plan = MemberPlan::bootstrap_node(
            &cx.settings,
            cx.own_address(),
            search.seed,
            search.generation,
        );
        let request_id = request.as_ref().map(|request| request.request_id);
        let data = request.map_or_default(|request| request.data);
        Self { plan: MemberPlan { data, ..plan }, view: ClusterView::default(), request_id }
    }

    /// Returns the new member if `view` lists the incarnation of this node's next directory.
    pub(super) fn joiner(search: &Search, cluster: ClusterId, view: ClusterView) -> Option<Self> {
        let next = search.next_identity();
        let own =
            view.members.iter().find(|member| member.incarnation == Some(next.incarnation))?;
        let plan = MemberPlan {
            identity: MemberIdentity { node: own.id, ..next },
            genesis: Genesis { cluster, ..Genesis::default() },
            data: InitialData::default(),
            old_files: OldFiles::None,
        };
        Some(Self { plan, view, request_id: None })
    }
}

/// The pending creation of a new member's data directory. It waits for the last write to the old
/// log, and then for the disk to create the files.
#[derive(Debug)]
pub(super) struct Creation {
    member: NewMember,
    directory: UnusedDirectory,
    /// When the next attempt to create the directory starts. `None` while an attempt runs.
    due_at: Option<Instant>,
    /// Why the last attempt has failed.
    pub failure: Option<String>,
}

impl Creation {
    pub(super) fn new(member: NewMember, directory: UnusedDirectory) -> Self {
        Self { member, directory, due_at: Some(Instant::default()), failure: None }
    }

    /// Lets the disk create the directory, once the old log has no pending write.
    pub(super) fn advance(&mut self, serving: &mut ServingState) {
        if serving.unsynced.is_none() && self.due_at.is_some_and(|at| at <= serving.cx.now) {
            self.due_at = None;
            let old_files = self.directory.old_files;
            let plan = MemberPlan { old_files, ..self.member.plan.clone() };
            serving.cx.push(Output::CreateMember(Box::new(plan)));
        }
    }

    pub(super) fn on_no_room(&mut self, cx: &Context, reason: String) {
        self.due_at = Some(cx.now.after(cx.settings.election));
        self.failure = Some(reason);
    }

    /// Handles a failed creation: fails the waiting call of `bootstrap`, and returns to the search.
    ///
    /// If no such call waits, returns `error`, which halts the node.
    pub(super) fn fail(self, cx: &mut Context, error: Error) -> Result<Stage> {
        let Some(request_id) = self.member.request_id else { return Err(error) };
        cx.respond(request_id, Response::Failed(error));
        Ok(Stage::Searching(self.directory))
    }

    /// Gives the node its new identity, and builds the replica.
    pub(super) fn finish(
        self,
        serving: &mut ServingState,
        healing: &mut Healing,
        seed: SecretSeed,
        CreatedMember { machine, snapshot }: CreatedMember,
    ) -> Result<Stage> {
        let MemberPlan { identity, ref genesis, .. } = self.member.plan;
        let MemberIdentity { node, incarnation, boot } = identity;
        let mut address = serving.cx.peers.address;
        // Replace the state only if the cluster has changed. Within the same cluster, readers keep
        // using the old state until the leader's snapshot arrives.
        if genesis.cluster != address.cluster {
            serving.change_cluster(machine)?;
            address.cluster = genesis.cluster;
            address.format = genesis.format;
        }
        let address = EnvelopeAddress { node, incarnation, boot, ..address };
        let peers = Peers::of_new_member(address, self.member.view.clone());
        serving.cx = serving.cx.for_new_member(identity, peers);
        serving.disk.is_directory_lost = false;

        let metadata = snapshot.as_ref().map_or_default(|file| file.metadata.clone());
        let hard_state = HardState::after(&metadata);
        let log = StoredLog { hard_state, metadata, snapshot, ..StoredLog::default() };
        let mut replica = RaftReplica::new(serving, log, seed)?;
        for (owner, response) in serving.writes.restamp(&serving.cx) {
            serving.complete_write(owner, response, serving.cx.now);
        }

        // Admit the member without asking the others. This process has just created the directory,
        // so it cannot be an old copy.
        replica.admission.admit(&mut serving.cx, &mut replica.consensus);
        self.report(&serving.cx, healing);
        if let Some(request_id) = self.member.request_id {
            serving.cx.respond(request_id, Response::Done);
        }
        Ok(Stage::Member(replica))
    }

    /// Logs the new member. Counts a healing if this node was a different member before.
    fn report(&self, cx: &Context, healing: &mut Healing) {
        let NewMember { plan, view, .. } = &self.member;
        let UnusedDirectory { cause, old_files } = &self.directory;
        let id = plan.identity.node;
        let is_bootstrap_node = !plan.genesis.members.is_empty();
        let replaces = view.get(id).is_some_and(|own| own.has_predecessor);
        let reason = (replaces || *cause != SearchCause::Empty).then(|| cause.to_string());
        healing.count += u64::from(reason.is_some());
        if matches!(old_files, OldFiles::SetAside { is_fault: true, .. }) {
            healing.healed_at = Some(cx.now);
        }
        let set_aside = match old_files {
            OldFiles::SetAside { cluster, .. } => format!("*.aside-{cluster}"),
            _ => "nothing".to_owned(),
        };
        cx.report(move |cluster, member| match reason {
            Some(reason) => tracing::warn!(
                %cluster, member, %id, reason, set_aside, "healed: continues as a new member"
            ),
            None if is_bootstrap_node => {
                tracing::info!(%cluster, member, %id, "bootstrapped a cluster");
            }
            None => tracing::info!(%cluster, member, %id, "joined a cluster"),
        });
    }
}
