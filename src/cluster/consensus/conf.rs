//! Cluster configurations, changes to them, and the encoding of a change.
//!
//! The log entry of a change contains a `ConfChangeV2` in the encoding of the `raft` crate, because
//! the crate decodes each change that the leader proposes. This module decodes the changes that
//! come from the network or the disk. The parser of the crate therefore never reads data from
//! outside, and all members treat a malformed change alike.

use bytes::Bytes;
use raft::eraftpb::{self, ConfChangeSingle, ConfChangeType, ConfChangeV2};
use raft::{Changer, ProgressTracker};

use crate::base::codec::{ByteReader, Malformed};
use crate::base::entry::{ConfState, ConfStep};
use crate::base::ids::NodeId;

/// The maximum number of ids in each list of a configuration. It limits the memory that a message
/// can allocate.
pub(super) const MAX_CONF_MEMBERS: usize = 1_024;

// Field keys of the protobuf messages of the `raft` crate: field number << 3 | wire type.
const TRANSITION: u64 = 1 << 3;
const CHANGES: u64 = 2 << 3 | 2;
const CONTEXT: u64 = 3 << 3 | 2;
const CHANGE_TYPE: u64 = 1 << 3;
const NODE_ID: u64 = 2 << 3;

/// Decodes the data of an entry. Accepts only what the `raft` crate writes for a change.
///
/// A change with one step is applied directly. A change with several steps goes through a joint
/// configuration, which the leader leaves automatically. A change without steps ends a joint
/// configuration.
pub(super) fn decode_change(data: Bytes) -> Result<ConfChangeV2, Malformed> {
    let mut reader = ByteReader::new(data);
    let mut change = ConfChangeV2::default();
    while reader.remaining() > 0 {
        match read_varint(&mut reader)? {
            TRANSITION if read_varint(&mut reader)? == 0 => {}
            CHANGES if change.changes.len() < MAX_CONF_MEMBERS => {
                let step = decode_step(read_field(&mut reader)?)?;
                change.mut_changes().push(step);
            }
            CONTEXT => change.context = read_field(&mut reader)?,
            _ => return Err(MALFORMED),
        }
    }
    Ok(change)
}

const MALFORMED: Malformed = Malformed { what: "configuration change" };

fn decode_step(bytes: Bytes) -> Result<ConfChangeSingle, Malformed> {
    let mut reader = ByteReader::new(bytes);
    let mut kind = 0;
    let mut step = ConfChangeSingle::default();
    while reader.remaining() > 0 {
        match read_varint(&mut reader)? {
            CHANGE_TYPE => kind = read_varint(&mut reader)?,
            NODE_ID => step.node_id = read_varint(&mut reader)?,
            _ => return Err(MALFORMED),
        }
    }
    step.set_change_type(match kind {
        _ if step.node_id == 0 => return Err(MALFORMED),
        0 => ConfChangeType::AddNode,
        1 => ConfChangeType::RemoveNode,
        2 => ConfChangeType::AddLearnerNode,
        _ => return Err(MALFORMED),
    });
    Ok(step)
}

fn read_varint(reader: &mut ByteReader) -> Result<u64, Malformed> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = u64::from(reader.u8(MALFORMED.what)?);
        let bits = byte & 0x7f;
        if shift == 63 && bits > 1 {
            return Err(MALFORMED);
        }
        value |= bits << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(MALFORMED)
}

fn read_field(reader: &mut ByteReader) -> Result<Bytes, Malformed> {
    let len = usize::try_from(read_varint(reader)?).map_err(|_| MALFORMED)?;
    reader.take(len, MALFORMED.what)
}

/// Converts the steps of a configuration change to the `raft` crate's type.
pub(super) fn change_to_raft(steps: &[ConfStep]) -> ConfChangeV2 {
    let mut change = ConfChangeV2::default();
    for step in steps {
        let (kind, id) = match step {
            ConfStep::Voter(id) => (ConfChangeType::AddNode, id),
            ConfStep::Remove(id) => (ConfChangeType::RemoveNode, id),
            ConfStep::Learner(id) => (ConfChangeType::AddLearnerNode, id),
        };
        let mut single = ConfChangeSingle { node_id: id.get(), ..Default::default() };
        single.set_change_type(kind);
        change.mut_changes().push(single);
    }
    change
}

/// Checks that a configuration is consistent. The `raft` crate would panic on an inconsistent one
/// (R13).
///
/// This check is needed at boot and for every received snapshot.
pub fn validate(conf: &ConfState) -> Result<(), &'static str> {
    let lists = [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next];
    if lists.iter().any(|ids| ids.len() > MAX_CONF_MEMBERS) {
        return Err("too many members");
    }
    if conf.voters.is_empty() {
        return Err("no voters");
    }
    if lists.iter().any(|ids| ids.contains(&NodeId::new(0))) {
        return Err("member id 0");
    }
    if lists.iter().any(|ids| !ids.is_sorted_by(|a, b| a < b)) {
        return Err("the member ids are not sorted and unique");
    }
    if conf.learners.iter().any(|id| conf.is_voter(*id)) {
        return Err("a learner is also a voter");
    }
    let is_outgoing_only =
        |id: &NodeId| conf.voters_outgoing.contains(id) && !conf.voters.contains(id);
    if !conf.learners_next.iter().all(is_outgoing_only) {
        return Err("a next learner is not an outgoing voter, or remains a voter");
    }
    if conf.auto_leave && conf.voters_outgoing.is_empty() {
        return Err("auto leave is set, but the configuration is not joint");
    }
    Ok(())
}

pub(super) fn to_raft(conf: &ConfState) -> eraftpb::ConfState {
    let ids = |ids: &[NodeId]| ids.iter().map(|id| id.get()).collect::<Vec<_>>();
    eraftpb::ConfState {
        voters: ids(&conf.voters),
        learners: ids(&conf.learners),
        voters_outgoing: ids(&conf.voters_outgoing),
        learners_next: ids(&conf.learners_next),
        auto_leave: conf.auto_leave,
        ..Default::default()
    }
}

/// Converts a configuration, and sorts its lists, because the `raft` crate returns them unsorted.
pub(super) fn from_raft(conf: &eraftpb::ConfState) -> ConfState {
    let ids = |ids: &[u64]| {
        let mut ids: Vec<_> = ids.iter().copied().map(NodeId::new).collect();
        ids.sort_unstable();
        ids
    };
    ConfState {
        voters: ids(&conf.voters),
        learners: ids(&conf.learners),
        voters_outgoing: ids(&conf.voters_outgoing),
        learners_next: ids(&conf.learners_next),
        auto_leave: conf.auto_leave,
    }
}

/// Returns the configuration that a change would produce.
///
/// Call this before applying a change: the `raft` crate accepts some changes that it cannot apply.
pub(super) fn dry_run(
    members: &ProgressTracker,
    change: &ConfChangeV2,
) -> Result<ConfState, raft::Error> {
    let mut changer = Changer::new(members);
    let (conf, _) = match change.changes.len() {
        0 => changer.leave_joint()?,
        1 => changer.simple(&change.changes)?,
        _ => changer.enter_joint(true, &change.changes)?,
    };
    Ok(from_raft(&conf.to_conf_state()))
}
