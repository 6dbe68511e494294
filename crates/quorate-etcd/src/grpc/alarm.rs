//! The NOSPACE alarm, which rejects writes that add data until an operator disarms it.
//!
//! A member that reaches the quota stores its alarm as a replicated attribute. Each put runs in a
//! transaction that fails if any such attribute exists. So an alarm starts and ends at the same log
//! position on all members.

use bytes::Bytes;
use quorate::members::MemberList;
use quorate::txn::TxnResponse;
use quorate::{Compare, ErrorKind, Escaped, KeyRange, Node, NodeId, Op, Store};

use super::Services;
use super::error::EtcdError;

/// The key prefix of the attributes that store alarms. The member's id follows the prefix.
const PREFIX: &str = "nospace/";

/// Returns the members that have a NOSPACE alarm, from local data and without a quorum.
///
/// # Errors
///
/// Fails if the node has shut down or is overloaded.
pub async fn alarms(node: &Node) -> quorate::Result<Vec<NodeId>> {
    let attributes = node.store().attributes().list_local(PREFIX).await?;
    Ok(members_of(attributes.iter().map(|(key, _)| key)))
}

/// Adds each member with a full disk to `alarms`. An operator need not disarm such an alarm: it
/// ends when the disk has space again.
pub(super) fn with_full_disks(
    mut alarms: Vec<NodeId>,
    status: &quorate::Status,
    list: &MemberList,
) -> Vec<NodeId> {
    for member in &list.members {
        let is_full =
            if member.id == status.id { status.disk.is_full } else { member.is_disk_full };
        if is_full && !alarms.contains(&member.id) {
            alarms.push(member.id);
        }
    }
    alarms
}

/// Returns the key and the value of the attribute that is the alarm of a member.
pub fn alarm_attribute(member: NodeId) -> (Bytes, Bytes) {
    (format!("{PREFIX}{member}").into(), Bytes::new())
}

impl Services {
    /// Runs an operation that adds data, unless there is an alarm.
    pub(super) async fn write_unless_alarm(
        &self,
        store: &Store,
        op: Op,
    ) -> Result<TxnResponse, EtcdError> {
        let no_alarm = Compare::no_attribute(KeyRange::prefix(Bytes::from(PREFIX)));
        match store.txn().when(no_alarm).then(op).await {
            Ok(response) if response.succeeded() => Ok(response),
            Ok(_) => Err(EtcdError::NoSpace),
            Err(error) => Err(self.raise_if_no_space(error).await),
        }
    }

    /// Fails if there is an alarm. This is for writes that cannot be part of a transaction.
    pub(super) async fn check_no_alarm(&self) -> Result<(), EtcdError> {
        // Check the local list first. It may still contain an alarm that was disarmed through
        // another member, so confirm any alarm with a linearizable read.
        if alarms(&self.node).await?.is_empty() || self.list_alarms().await?.is_empty() {
            return Ok(());
        }
        Err(EtcdError::NoSpace)
    }

    /// Converts a write's error. If the error reports an exceeded quota, also raises this member's
    /// alarm.
    pub(super) async fn raise_if_no_space(&self, error: quorate::Error) -> EtcdError {
        let id = self.node.id();
        // Store no alarm for a full disk. A stored alarm lasts until an operator disarms it, but a
        // disk alarm must end automatically.
        let is_disk = error.io_error().is_some();
        if error.kind() == ErrorKind::NoSpace
            && !is_disk
            && alarms(&self.node).await.is_ok_and(|alarmed| !alarmed.contains(&id))
        {
            // If this fails, the next rejected write tries again.
            if raise_alarm(&self.store, id).await.is_ok() {
                tracing::warn!(
                    error = %Escaped(&error),
                    "raised the alarm NOSPACE: free space, then disarm it"
                );
            }
        }
        error.into()
    }

    /// Returns the members that have an alarm, with a linearizable read.
    pub(super) async fn list_alarms(&self) -> quorate::Result<Vec<NodeId>> {
        let attributes = self.store.attributes().list(PREFIX).await?;
        Ok(members_of(attributes.iter().map(|(key, _)| key)))
    }
}

pub(super) async fn raise_alarm(store: &Store, member: NodeId) -> Result<(), EtcdError> {
    let (key, value) = alarm_attribute(member);
    Ok(store.attributes().put(key, value).await?)
}

/// Disarms the alarm of a member. Returns whether there was one.
pub(super) async fn disarm_alarm(store: &Store, member: NodeId) -> Result<bool, EtcdError> {
    let (key, _) = alarm_attribute(member);
    Ok(store.attributes().delete(key).await?)
}

/// Extracts the member ids from those attribute keys that denote an alarm.
pub(super) fn members_of<'a>(keys: impl Iterator<Item = &'a Bytes>) -> Vec<NodeId> {
    let member = |key: &[u8]| str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.parse().ok();
    keys.filter_map(|key| member(key)).collect()
}
