//! Configuration changes without the checks of the leader.

use protobuf::Message as _;

use super::harness::ConsensusCluster;
use super::*;

pub(super) fn encode_change(steps: &[ConfStep]) -> Bytes {
    conf::change_to_raft(steps).write_to_bytes().unwrap().into()
}

/// Proposes a change even if it is invalid, or removes the leader.
pub(super) fn propose_unchecked(
    cluster: &mut ConsensusCluster,
    id: u64,
    steps: &[ConfStep],
) -> Result<(), ProposeError> {
    let entry_type = eraftpb::EntryType::EntryConfChangeV2;
    let entry = eraftpb::Entry { entry_type, data: encode_change(steps), ..Default::default() };
    let proposed = cluster.consensus(id).propose_entries(vec![entry]);
    cluster.execute_effects(id);
    proposed
}
