//! The Lock service. The client renews the lease of its lock.

use bytes::Bytes;
use quorate::lock::LeasedKey;
use quorate::{Call, ErrorKind, KeyRange, LeaseId, Store};
use tonic::{Request, Response};

use super::auth::{RpcCaller, UserRights};
use super::error::EtcdError;
use super::{RpcResult, Services, convert};
use crate::proto::v3lockpb::{self as pb, lock_server::Lock};

/// The TTL of the lease that is granted if a request names no lease. As in etcd, nothing renews
/// this lease.
const DEFAULT_TTL_SECONDS: i64 = 60;

#[tonic::async_trait]
impl Lock for Services {
    async fn lock(&self, request: Request<pb::LockRequest>) -> RpcResult<pb::LockResponse> {
        let caller = self.caller(&request);
        let request = request.into_inner();
        self.check_size(&request).map_err(EtcdError::without_code)?;
        let acquire = |store: &Store, lease| {
            store.lock(&request.name).etcd_layout().acquire_with_lease(lease)
        };
        let held = self.wait_in_queue(caller, &request.name, request.lease, acquire).await;
        let held = held.and_then(|held| held.ok_or(EtcdError::SessionExpired));
        let held = held.map_err(EtcdError::without_code)?.key;
        Ok(Response::new(pb::LockResponse { header: convert::header(held.header), key: held.key }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> RpcResult<pb::UnlockResponse> {
        let mut caller = self.caller(&request);
        let key = &request.get_ref().key;
        let unlock = caller.write(|rights| async move {
            let key = convert::key_range(key.clone(), Bytes::new())?;
            Ok(convert::header(rights.store.delete(key).await?.header))
        });
        let header = unlock.await.map_err(EtcdError::without_code)?;
        Ok(Response::new(pb::UnlockResponse { header }))
    }
}

impl Services {
    /// Adds a key to a lock's or an election's wait queue, and waits until that key is first in
    /// line.
    ///
    /// Returns `None` if the key is deleted meanwhile. If the client cancels its call or loses its
    /// permission, the wait is dropped, and the library deletes the key.
    pub(super) async fn wait_in_queue(
        &self,
        mut caller: RpcCaller,
        name: &[u8],
        lease: i64,
        enter: impl Fn(&Store, LeaseId) -> Call<LeasedKey>,
    ) -> Result<Option<QueueHead>, EtcdError> {
        let keys = KeyRange::prefix(directory(name));
        let check = |rights: &UserRights| rights.check_read_write(&keys);
        caller.require(check).await?;
        let lease = if lease == 0 {
            self.grant(&mut caller, LeaseId::default(), DEFAULT_TTL_SECONDS).await?.id
        } else {
            self.check_no_alarm().await?;
            convert::lease(lease)
        };

        let mut writer = caller.clone();
        let enter = &enter;
        let wait = writer.write(|rights| async move {
            match enter(&rights.store, lease).await {
                Ok(key) => Ok(Some(key)),
                Err(error) if error.kind() == ErrorKind::Lost => Ok(None),
                Err(error) => Err(self.raise_if_no_space(error).await),
            }
        });
        let Some(held) = caller.unless_refused(check, wait).await?? else { return Ok(None) };

        // The caller may have lost its permission just before the wait ended.
        if let Err(refusal) = caller.rights().await.and_then(|rights| check(&rights)) {
            // Ignore a failure: the key is deleted anyway when its lease expires.
            let _ = self.store.delete(&held.key).await;
            return Err(refusal);
        }
        Ok(Some(QueueHead { lease, key: held }))
    }
}

/// The first entry of a wait queue, which holds the lock or leads the election.
pub(super) struct QueueHead {
    pub(super) lease: LeaseId,
    pub(super) key: LeasedKey,
}

/// Returns the prefix of the keys of a lock or an election.
pub(super) fn directory(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}
