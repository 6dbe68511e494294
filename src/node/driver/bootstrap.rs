//! Decides which member a data directory belongs to, and what an empty one starts with.
//!
//! | directory | configuration | result |
//! |---|---|---|
//! | has data | any with the same name | the member in the directory |
//! | empty | an invitation | a member without a state, which waits for a snapshot |
//! | empty | a list, `InitialState::New` | a founder |
//! | empty | a list, `InitialState::Existing` | an error; with `rejoin`, a member without a state |

use std::path::Path;

use crate::config::{Config, InitialCluster, InitialState};
use crate::entry::{ConfState, SnapshotMetadata};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, Index, NodeId, Term};
use crate::membership::{ClusterView, Invitation};
use crate::state_machine::{
    Genesis, Member, Membership, RESTORE_BUMP, StateMachine, StateSnapshot,
};
use crate::storage::vfs::Vfs;
use crate::storage::{self, IdentityFile, SnapshotFileId, SnapshotHeader, StorageOptions};

/// The owner of a data directory, and its state before the first log entry.
pub(super) struct StartPlan {
    pub(super) node: NodeId,
    /// Names the member and its cluster in error messages.
    pub(super) description: String,
    /// Its `cluster` is the id that the directory is created with.
    pub(super) genesis: Genesis,
    /// The state of a new cluster that starts from a backup.
    pub(super) snapshot: Option<StateSnapshot>,
    /// The members that the configuration names.
    pub(super) view: ClusterView,
}

impl StartPlan {
    pub(super) fn new(config: &Config, vfs: &dyn Vfs, options: &StorageOptions) -> Result<Self> {
        let stored = storage::stored_identity(vfs, &options.data_dir)?;
        if let Some(invitation) = &config.invitation {
            return Self::invited(config, invitation, stored);
        }
        // A member that has joined later may have the list of the founders, which does not name it.
        let listed = match config.resolve_initial_cluster() {
            Err(_) if stored.is_some() || config.initial_cluster.is_empty() => None,
            listed => Some(listed?),
        };
        let dir = config.data_dir.display();
        match (stored, listed) {
            (Some(stored), listed) => Ok(Self::reopened(config, stored, listed.as_ref())),
            // The storage reports why it cannot use the data.
            (None, _) if storage::has_data(vfs, options)? => {
                Ok(Self::without_state(ClusterId::default(), NodeId::default(), String::new()))
            }
            (None, None) => Err(Error::config(format!(
                "no member data in {dir}: check data_dir, or set initial_cluster or invitation"
            ))),
            (None, Some(_)) if config.initial_state == InitialState::Existing && !config.rejoin => {
                Err(Error::config(format!(
                    "no member data in {dir}, but initial_state is Existing: check data_dir; if \
                     the data is lost, replace the member, or set rejoin"
                )))
            }
            (None, Some(listed)) => Self::created(config, vfs, &listed),
        }
    }

    fn without_state(cluster: ClusterId, node: NodeId, description: String) -> Self {
        let genesis =
            Genesis { cluster, members: Vec::new(), metadata: SnapshotMetadata::default() };
        Self { node, description, genesis, snapshot: None, view: ClusterView::default() }
    }

    fn founder(config: &Config, listed: &InitialCluster) -> Self {
        let genesis = genesis(listed.cluster, Some(listed));
        let view = Membership::new(genesis.members.clone()).view();
        Self {
            node: listed.node,
            description: config.describe_member(),
            genesis,
            snapshot: None,
            view,
        }
    }

    fn invited(
        config: &Config,
        invitation: &Invitation,
        stored: Option<IdentityFile>,
    ) -> Result<Self> {
        let (cluster, node) = (invitation.cluster(), invitation.id());
        let is_other = |it: &IdentityFile| (it.owner.cluster, it.owner.node) != (cluster, node);
        if let Some(other) = stored.filter(is_other) {
            let text = format!(
                "{} is not empty: it contains the data of {}, but the invitation is for member \
                 {node} of cluster {cluster}: a new member needs an empty directory",
                config.data_dir.display(),
                other.describe()
            );
            return Err(Error::new(ErrorKind::Foreign, text));
        }
        let description = format!("member {} of the cluster {cluster}", config.name);
        Ok(Self {
            view: invitation.view.clone(),
            ..Self::without_state(cluster, node, description)
        })
    }

    /// Returns the plan for a directory with data. The storage rejects it if its owner differs.
    fn reopened(config: &Config, stored: IdentityFile, listed: Option<&InitialCluster>) -> Self {
        let (cluster, node) = (stored.configured_cluster, stored.owner.node);
        let has_other_token = stored.token().is_some_and(|token| token != config.cluster_token);
        // The id reveals a founder whose description, and with it the token, is damaged.
        if let Some(listed) = listed.filter(|it| it.cluster == cluster || has_other_token)
            && (stored.token().is_some() || listed.node == node)
        {
            return Self::founder(config, listed);
        }
        let configured = format!("member {} of the cluster {cluster}", config.name);
        let is_other = stored.has_other_name(&configured);
        let description = stored.description.filter(|_| !is_other).unwrap_or(configured);
        Self { genesis: genesis(cluster, None), ..Self::without_state(cluster, node, description) }
    }

    fn created(config: &Config, vfs: &dyn Vfs, listed: &InitialCluster) -> Result<Self> {
        let mut plan = Self::founder(config, listed);
        if let Some(path) = &config.initial_backup {
            // All members that use the same file get the same state.
            let (_, file, machine) = read_backup(vfs, path)?;
            let cluster = listed.cluster_id_from_backup(file.hash, RESTORE_BUMP);
            let genesis = Genesis { cluster, ..plan.genesis.clone() };
            plan.snapshot = Some(machine.into_cluster(genesis)?.snapshot());
        }
        if config.initial_state == InitialState::New {
            return Ok(plan);
        }
        let cluster = plan.snapshot.map_or(listed.cluster, |snapshot| snapshot.cluster());
        Ok(Self { view: plan.view, ..Self::without_state(cluster, plan.node, plan.description) })
    }
}

/// Returns the initial state of a new cluster, which is the same on every founder.
///
/// It has index 1 and term 1, and already contains all voters. If the voters came from log entries
/// instead, a member that has replayed only the first of them could consider itself the only voter
/// and elect itself. Without `listed`, the first log entry supplies them.
fn genesis(cluster: ClusterId, listed: Option<&InitialCluster>) -> Genesis {
    let peers = listed.iter().flat_map(|listed| &listed.members);
    let members = peers.clone().map(|peer| Member {
        id: peer.id,
        name: peer.name.clone(),
        address: peer.address.clone(),
        ..Member::default()
    });
    let conf = ConfState { voters: peers.map(|peer| peer.id).collect(), ..ConfState::default() };
    let metadata = SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf };
    Genesis { cluster, members: members.collect(), metadata }
}

/// Reads and verifies a backup, which has the format of a snapshot.
pub fn read_backup(
    vfs: &dyn Vfs,
    path: &Path,
) -> Result<(SnapshotHeader, SnapshotFileId, StateMachine)> {
    let (head, mut sections) = storage::read(vfs, path)?;
    let machine = StateMachine::restore(sections.by_ref(), &head.metadata)?;
    let (digest, metadata) = (sections.verify()?, &head.metadata);
    let file = SnapshotFileId {
        index: metadata.index,
        term: metadata.term,
        file_bytes: digest.file_bytes,
        hash: digest.hash,
    };
    Ok((head, file, machine))
}
