//! The founding members of a cluster, and the ids that are computed from them.

use std::collections::BTreeMap;

use sha1_smol::Sha1;

use super::Config;
use super::validation::{check_range, check_text};
use crate::error::{Error, Result};
use crate::ids::{ClusterId, NodeId};
use crate::membership::{MAX_ADDRESS_BYTES, MAX_MEMBERS, MAX_NAME_BYTES};
use crate::transport::Peer;

/// The ids and members of a new cluster.
///
/// All members compute the same values, from the list of members and the cluster token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InitialCluster {
    pub(crate) cluster: ClusterId,
    /// The id of this member.
    pub(crate) node: NodeId,
    /// All members, in the order of their ids.
    pub(crate) members: Vec<Peer>,
}

impl InitialCluster {
    /// Returns the id of a cluster that starts from a backup.
    ///
    /// `backup_hash` is the hash of the backup, and `revision_bump` the number of revisions that
    /// the new cluster skips. The id differs from the id of the old cluster. Members that start
    /// from another backup, or without one, compute another id. Members with different cluster ids
    /// ignore each other.
    pub(crate) fn cluster_id_from_backup(&self, backup_hash: u64, revision_bump: u64) -> ClusterId {
        let inputs = [self.cluster.get(), backup_hash, revision_bump].map(u64::to_be_bytes);
        ClusterId::new(id_from_hash(&inputs.concat()))
    }
}

impl Config {
    /// Checks the list of members, and computes the ids.
    pub(crate) fn resolve_initial_cluster(&self) -> Result<InitialCluster> {
        self.check_members()?;
        let mut members = BTreeMap::new();
        for (name, address) in &self.initial_cluster {
            let id = node_id(address, &self.cluster_token);
            let peer = Peer { id, name: name.clone(), address: address.clone() };
            let previous = members.insert(id, peer);
            // Equal ids are very unlikely, but two members with the same id would share one vote.
            if id.get() == 0 || previous.is_some() {
                return Err(Error::config(format!(
                    "initial_cluster gives {name:?} the id {id}, which is 0 or already used: \
                     use another address"
                )));
            }
        }
        let cluster = cluster_id(members.keys().copied());
        let own_id =
            members.values().find(|member| member.name == self.name).map(|member| member.id);
        let Some(node) = own_id else {
            return Err(Error::config(format!(
                "initial_cluster contains {}: it must contain {:?}, the name of this member",
                self.initial_cluster
                    .iter()
                    .map(|(name, _)| format!("{name:?}"))
                    .collect::<Vec<_>>()
                    .join(", "),
                self.name
            )));
        };
        Ok(InitialCluster { cluster, node, members: members.into_values().collect() })
    }

    /// Returns the text that names this member and its cluster in error messages.
    ///
    /// It contains everything from which the ids are computed.
    pub(crate) fn describe_member(&self) -> String {
        let members =
            self.initial_cluster.iter().map(|(name, address)| format!("{name}={address}"));
        let (name, token) = (&self.name, &self.cluster_token);
        let members = members.collect::<Vec<_>>().join(", ");
        format!("member {name} of the cluster {members} with the token {token}")
    }

    pub(super) fn check_members(&self) -> Result<()> {
        let members = &self.initial_cluster;
        check_text("cluster_token", &self.cluster_token, MAX_NAME_BYTES)?;
        if members.is_empty() {
            let text = "initial_cluster is empty: it must contain at least this member";
            return Err(Error::config(text));
        }
        let count = Some(members.len());
        check_range("the number of members in initial_cluster", count, 1, MAX_MEMBERS)?;
        for (index, (name, address)) in members.iter().enumerate() {
            check_text("a name in initial_cluster", name, MAX_NAME_BYTES)?;
            check_text(
                &format!("the address of {name:?} in initial_cluster"),
                address,
                MAX_ADDRESS_BYTES,
            )?;
            let mut earlier = members.iter().take(index);
            let duplicate_error = |what: &str, value: &str| {
                Err(Error::config(format!(
                    "initial_cluster contains the {what} {value:?} twice: it must be unique"
                )))
            };
            if earlier.clone().any(|(other, _)| other == name) {
                return duplicate_error("name", name);
            }
            if earlier.any(|(_, other)| other == address) {
                return duplicate_error("address", address);
            }
        }
        Ok(())
    }
}

/// Computes the id of a member as etcd does, with the address in place of the peer URLs.
fn node_id(address: &str, token: &str) -> NodeId {
    NodeId::new(id_from_hash(&[address.as_bytes(), token.as_bytes()].concat()))
}

/// Computes the id of a cluster as etcd does, from the ids of its members in ascending order.
fn cluster_id(members: impl Iterator<Item = NodeId>) -> ClusterId {
    let ids: Vec<u8> = members.flat_map(|id| id.get().to_be_bytes()).collect();
    ClusterId::new(id_from_hash(&ids))
}

/// Returns the first 8 bytes of the SHA-1 hash as a big-endian number.
fn id_from_hash(bytes: &[u8]) -> u64 {
    let hash = Sha1::from(bytes).digest().bytes();
    u64::from_be_bytes(*hash.first_chunk().expect("a SHA-1 hash has 20 bytes"))
}
