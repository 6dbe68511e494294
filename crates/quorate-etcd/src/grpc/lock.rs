//! The Lock service. The client renews the lease of its lock.

use bytes::Bytes;
use quorate::lock::LeasedKey;
use quorate::{Call, LeaseId};
use tonic::{Request, Response};

use super::error::EtcdError;
use super::{RpcResult, Services, convert};
use crate::proto::v3lockpb::{self as pb, lock_server::Lock};

/// The TTL of the lease for a request that has none. As in etcd, nothing renews this lease.
const DEFAULT_TTL_SECONDS: i64 = 60;

#[tonic::async_trait]
impl Lock for Services {
    async fn lock(&self, request: Request<pb::LockRequest>) -> RpcResult<pb::LockResponse> {
        let request = request.into_inner();
        self.check_size(&request).map_err(EtcdError::without_code)?;
        let acquire = |lease| self.store.lock(request.name).acquire_with_lease(lease);
        let held = self.wait_in_queue(request.lease, acquire, EtcdError::SessionExpired).await;
        let (_, held) = held.map_err(EtcdError::without_code)?;
        Ok(Response::new(pb::LockResponse { header: convert::header(held.header), key: held.key }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> RpcResult<pb::UnlockResponse> {
        let unlock = async {
            let key = convert::key_range(request.into_inner().key, Bytes::new())?;
            Ok(convert::header(self.store.delete(key).await?.header))
        };
        let header = unlock.await.map_err(EtcdError::without_code)?;
        Ok(Response::new(pb::UnlockResponse { header }))
    }
}

impl Services {
    /// Enters the wait queue of a lock or an election, and waits until the key is the first.
    ///
    /// Fails with `lost` if the key is deleted meanwhile. If the client cancels its call, the
    /// connection drops this future, and the library deletes the key.
    pub(super) async fn wait_in_queue(
        &self,
        lease: i64,
        enter: impl FnOnce(LeaseId) -> Call<LeasedKey>,
        lost: EtcdError,
    ) -> Result<(LeaseId, LeasedKey), EtcdError> {
        let lease = if lease == 0 {
            self.grant(LeaseId::default(), DEFAULT_TTL_SECONDS).await?.id
        } else {
            self.check_no_alarm().await?;
            convert::lease(lease)
        };
        match enter(lease).await {
            Ok(key) => Ok((lease, key)),
            Err(error) if error.is_lost() => Err(lost),
            Err(error) => Err(self.raise_if_no_space(error).await),
        }
    }
}
