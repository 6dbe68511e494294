//! The identity and the first state of a new member.

use super::probe::hash;
use crate::base::entry::{ConfState, SnapshotMetadata};
use crate::base::ids::{BootId, ClusterId, Incarnation, Index, NodeId, Term};
use crate::base::members::MAX_MEMBERS;
use crate::base::vec_map::VecSet;
use crate::cluster::io::{RequestId, SnapshotFile};
use crate::cluster::replication::{MemberIdentity, ReplicationSettings};
use crate::requests::InitialData;
use crate::state_machine::{Genesis, Member, StateMachine};

/// A random seed for one boot, from which the node derives all its other random numbers.
///
/// The seed never leaves the node.
#[derive(Clone, Copy, Debug)]
pub struct SecretSeed(pub u64);

/// What a random number is for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Boot,
    Incarnation,
    Member,
    Cluster,
    InvitedSeed,
    Nonce,
    Secret,
}

impl SecretSeed {
    /// Returns the `nth` random number for `purpose`. It is never 0, and does not reveal the seed.
    pub(super) fn number(self, purpose: Purpose, nth: u64) -> u64 {
        hash(&[self.0, purpose as u64, nth], "")
    }

    /// Returns the nonce for probes to the address `target` in the given round of the cluster
    /// search.
    pub fn nonce(self, round: u64, target: &str) -> u64 {
        hash(&[self.0, Purpose::Nonce as u64, round], target)
    }

    /// Returns the id of this boot, in a directory that has been opened `count` times.
    pub fn boot(self, count: u32) -> BootId {
        BootId { count, ..BootId::new(self.number(Purpose::Boot, 0)) }
    }

    /// Returns the identity of the `nth` directory that this boot creates.
    pub fn identity(self, nth: u64) -> MemberIdentity {
        MemberIdentity {
            node: NodeId::new(self.number(Purpose::Member, nth)),
            incarnation: Incarnation::new(self.number(Purpose::Incarnation, nth)),
            boot: self.boot(1),
        }
    }
}

/// A caller's request to bootstrap a new cluster.
#[derive(Debug)]
pub struct BootstrapRequest {
    pub request_id: RequestId,
    pub data: InitialData,
}

/// Describes a new member, so that the disk can create its data directory.
#[derive(Clone, Debug)]
pub struct MemberPlan {
    pub identity: MemberIdentity,
    /// The initial state. For a joining member, only the cluster id and the format are set.
    pub genesis: Genesis,
    /// The first data of a bootstrap node. A joining member ignores it.
    pub data: InitialData,
    pub old_files: OldFiles,
}

/// What happens to the existing files of a directory before the new member is created in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldFiles {
    /// The directory has no files.
    None,
    /// The files are deleted, because their member never received any replicated state.
    Discard,
    /// The files are renamed. `is_fault` says whether they are corrupt, diverged or an old copy.
    SetAside { cluster: ClusterId, is_fault: bool },
}

/// The state machine and the snapshot of a newly created data directory.
#[derive(Debug)]
pub struct CreatedMember {
    pub machine: StateMachine,
    pub snapshot: Option<SnapshotFile>,
}

impl MemberPlan {
    /// Returns the plan of a bootstrap node at `address`, for the `nth` directory of this boot.
    ///
    /// The initial state has index 1 and term 1, and already lists the bootstrap node as its voter
    /// (R12).
    pub fn bootstrap_node(
        settings: &ReplicationSettings,
        address: &str,
        seed: SecretSeed,
        nth: u64,
    ) -> Self {
        let identity = seed.identity(nth);
        let bootstrap_node = Member {
            id: identity.node,
            name: settings.name.clone(),
            address: address.to_owned(),
            incarnation: Some(identity.incarnation),
            ..Member::default()
        };

        // Without the autopilot, a replica can join only if it is invited. So invite all seeds
        // except this bootstrap node.
        let others: VecSet<_> = settings
            .seeds
            .iter()
            .filter(|other| !settings.autopilot && *other != address)
            .collect();
        let invited = (0..).zip(others).take(MAX_MEMBERS - 1).map(|(number, address)| Member {
            id: NodeId::new(seed.number(Purpose::InvitedSeed, number)),
            address: address.clone(),
            learner: true,
            ..Member::default()
        });
        let invited: Vec<_> = invited.collect();

        let mut learners: Vec<_> = invited.iter().map(|member| member.id).collect();
        learners.sort_unstable();
        let conf = ConfState { voters: vec![bootstrap_node.id], learners, ..ConfState::default() };
        let genesis = Genesis {
            format: settings.agreed_formats.newest(),
            cluster: ClusterId::new(seed.number(Purpose::Cluster, nth)),
            members: invited.into_iter().chain([bootstrap_node]).collect(),
            metadata: SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf },
            target_voters: settings.voters,
            secret: seed.number(Purpose::Secret, 0),
        };
        Self { identity, genesis, data: InitialData::default(), old_files: OldFiles::None }
    }
}
