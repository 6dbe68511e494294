//! The Maintenance service.

use std::sync::Arc;

use futures_util::stream::BoxStream;
use quorate::members::MemberRole;
use quorate::{ErrorKind, NodeId, Revision};
use tonic::{Request, Response, Status};

use super::alarm::{disarm_alarm, raise_alarm, with_full_disks};
use super::auth::{RpcCaller, UserRights};
use super::error::{EtcdError, status};
use super::{
    CLUSTER_VERSION, RpcResult, Services, VERSION, alarms, convert, snapshot, visible_leader,
};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{self as pb, AlarmType, maintenance_server::Maintenance};

#[tonic::async_trait]
impl Maintenance for Services {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> RpcResult<pb::AlarmResponse> {
        let mut caller = self.caller(&request);
        let request = request.into_inner();
        let action = AlarmAction::try_from(request.action)
            .map_err(|_| EtcdError::unknown_value("alarm action", request.action))?;
        let alarm = AlarmType::try_from(request.alarm)
            .map_err(|_| EtcdError::unknown_value("alarm type", request.alarm))?;
        let member = NodeId::new(request.member_id);
        let is_read = action == AlarmAction::Get;
        caller.require(|rights| if is_read { Ok(()) } else { rights.check_root() }).await?;

        let members = match (action, alarm) {
            (AlarmAction::Get, AlarmType::None | AlarmType::Nospace) => {
                // A member with a full disk may accept no log entries. Its linearizable reads would
                // time out, so it reads the alarms locally.
                let is_disk_full = self.node.status().disk.is_full;
                let list = async || {
                    if is_disk_full { alarms(&self.node).await } else { self.list_alarms().await }
                };
                let members = caller.read(|_| async { Ok(list().await?) }).await;
                let node_status = self.node.status();
                let all = self.node.members().list_local().await.map_err(status)?;
                with_full_disks(none_if_diverged(&node_status, members)?, &node_status, &all)
            }
            (_, AlarmType::Nospace) => {
                let change = caller.write(|rights| async move {
                    rights.check_root()?;
                    match action {
                        AlarmAction::Activate => {
                            raise_alarm(&rights.store, member).await?;
                            Ok(true)
                        }
                        _ => disarm_alarm(&rights.store, member).await,
                    }
                });
                let had_effect = change.await?;
                if had_effect { vec![member] } else { Vec::new() }
            }
            (AlarmAction::Activate, AlarmType::Corrupt) => {
                return Err(Status::unimplemented("only a state check raises the alarm CORRUPT"));
            }
            _ => Vec::new(),
        };

        let node_status = self.node.status();
        let alarm_of = |id: NodeId, alarm: AlarmType| pb::AlarmMember {
            member_id: id.get(),
            alarm: alarm.into(),
        };
        let mut alarms: Vec<_> =
            members.into_iter().map(|id| alarm_of(id, AlarmType::Nospace)).collect();
        if is_read && alarm != AlarmType::Nospace && node_status.checks.divergence_alarm {
            alarms.push(alarm_of(node_status.id, AlarmType::Corrupt));
        }
        Ok(Response::new(pb::AlarmResponse { header: self.current_header()?, alarms }))
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> RpcResult<pb::StatusResponse> {
        self.caller(&request).require(|_| Ok(())).await?;
        let members = self.node.members().list_local().await.map_err(status)?;
        let node_status = self.node.status();
        let alarms = none_if_diverged(&node_status, alarms(&self.node).await).map_err(status)?;
        let alarms = with_full_disks(alarms, &node_status, &members);
        let leader = visible_leader(&node_status);

        let mut errors = Vec::new();
        if leader.is_none() {
            errors.push(EtcdError::NoLeader.text().to_owned());
        }
        errors.extend(alarms.iter().map(|id| format!("memberID:{} alarm:NOSPACE ", id.get())));
        if node_status.checks.divergence_alarm {
            errors.push(format!("memberID:{} alarm:CORRUPT ", node_status.id.get()));
        }

        // The size is never 0 in etcd, and JSON omits a field with that value.
        let db_size = convert::signed(node_status.store.data_bytes.max(1));
        Ok(Response::new(pb::StatusResponse {
            header: self.current_header()?,
            version: VERSION.to_owned(),
            storage_version: CLUSTER_VERSION.to_owned(),
            downgrade_info: Some(pb::DowngradeInfo::default()),
            // Report the same value for both sizes, so that tools find nothing to defragment.
            db_size,
            db_size_in_use: db_size,
            db_size_quota: convert::signed(node_status.store.quota_bytes),
            leader: leader.map_or(0, NodeId::get),
            raft_index: node_status.raft.commit.get(),
            raft_term: node_status.raft.term.get(),
            raft_applied_index: node_status.raft.applied.get(),
            errors,
            is_learner: members.get(node_status.id).is_none_or(|own| own.role != MemberRole::Voter),
        }))
    }

    /// Does nothing: there is no database file, and a compaction frees memory automatically.
    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> RpcResult<pb::DefragmentResponse> {
        self.caller(&request).require(UserRights::check_root).await?;
        // As in etcd, the response has no header. One client library's tests rely on this.
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> RpcResult<pb::HashResponse> {
        let pb::HashKvResponse { header, hash, .. } =
            self.hash_keys(self.caller(&request), Revision::default()).await?;
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> RpcResult<pb::HashKvResponse> {
        let revision = convert::revision(request.get_ref().revision);
        Ok(Response::new(self.hash_keys(self.caller(&request), revision).await?))
    }

    type SnapshotStream = BoxStream<'static, Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> RpcResult<Self::SnapshotStream> {
        let mut caller = self.caller(&request);
        caller.require(UserRights::check_root).await?;
        let permit = Arc::clone(&self.downloads).try_acquire_owned();
        let permit = permit.or(Err(EtcdError::TooManyRequests))?;
        let header = self.current_header()?;
        // If the member list cannot be read, send the snapshot without it. A restore replaces the
        // member list anyway.
        let members = self.local_members().await.unwrap_or_default();
        let reader = self.node.backup_reader().await.map_err(status)?;
        let chunks = snapshot::download(reader, members, header, permit);
        Ok(Response::new(caller.restrict(UserRights::check_root, chunks)))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> RpcResult<pb::MoveLeaderResponse> {
        self.caller(&request).require(UserRights::check_root).await?;
        let target = NodeId::new(request.get_ref().target_id);
        self.node.transfer_leader(target).await.map_err(|error| match error.kind() {
            ErrorKind::Unavailable => EtcdError::NotLeader,
            ErrorKind::Invalid | ErrorKind::MemberNotFound => EtcdError::BadTransferee,
            ErrorKind::Timeout => EtcdError::TransferTimeout,
            _ => error.into(),
        })?;
        // As in etcd, the response has no header if the target is already the leader.
        let header = if target == self.node.id() { None } else { self.current_header()? };
        Ok(Response::new(pb::MoveLeaderResponse { header }))
    }
}

impl Services {
    /// Hashes the history up to `revision`. Only one hash runs at a time, so this may wait for
    /// others.
    async fn hash_keys(
        &self,
        mut caller: RpcCaller,
        revision: Revision,
    ) -> Result<pb::HashKvResponse, EtcdError> {
        caller.require(UserRights::check_root).await?;
        let result = self.hasher.hash(&self.node, revision).await;
        caller.require(UserRights::check_root).await?;
        let (hash, current) = result?;

        // Older clients learn only from the header which revision was hashed, so the header must
        // not include the writes that were applied during the hash.
        let mut header = self.store.header()?;
        header.revision = current;
        Ok(pb::HashKvResponse {
            header: convert::header(header),
            hash: hash.value,
            compact_revision: hash.compacted.map_or(-1, convert::signed),
            hash_revision: convert::signed(hash.revision),
        })
    }
}

/// Returns `alarms`, but replaces an error by an empty list if this member has diverged from the
/// others. A diverged member cannot read the attributes that store the alarms.
fn none_if_diverged<E>(
    node_status: &quorate::Status,
    alarms: Result<Vec<NodeId>, E>,
) -> Result<Vec<NodeId>, E> {
    match alarms {
        Err(_) if node_status.checks.divergence_alarm => Ok(Vec::new()),
        result => result,
    }
}
