//! The NOSPACE alarm, which rejects writes that add data until an operator disarms it.
//!
//! The alarm of a member that has reached the quota is a replicated attribute. Each put runs in a
//! transaction that requires that no such attribute exists, so an alarm starts and ends at the same
//! log position on all members.

use bytes::Bytes;
use quorate::members::MemberList;
use quorate::txn::TxnResponse;
use quorate::{Compare, KeyRange, Node, NodeId, Op, Store};

use super::Services;
use super::error::EtcdError;

/// The prefix of the attributes. The id of the member follows.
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

/// Adds the members whose disks are full to a list of alarms. Those alarms end by themselves.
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
        // The local list can still contain an alarm that another member has disarmed, so a
        // linearizable read confirms the alarm.
        if alarms(&self.node).await?.is_empty() || self.list_alarms().await?.is_empty() {
            return Ok(());
        }
        Err(EtcdError::NoSpace)
    }

    /// Converts the error of a write, and raises the alarm of this member if it has no space.
    pub(super) async fn raise_if_no_space(&self, error: quorate::Error) -> EtcdError {
        let id = self.node.id();
        // A full disk gets no attribute, because its alarm must end without an operator.
        let is_disk = error.io_error().is_some();
        if error.is_no_space()
            && !is_disk
            && alarms(&self.node).await.is_ok_and(|alarmed| !alarmed.contains(&id))
        {
            // If this fails, the next rejected write tries again.
            if raise_alarm(&self.store, id).await.is_ok() {
                tracing::warn!(%error, "raised the alarm NOSPACE: free space, then disarm it");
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

/// Returns the members whose alarms are among these keys of attributes.
pub(super) fn members_of<'a>(keys: impl Iterator<Item = &'a Bytes>) -> Vec<NodeId> {
    let member = |key: &[u8]| str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.parse().ok();
    keys.filter_map(|key| member(key)).collect()
}
