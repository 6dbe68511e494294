//! The Lease service. Its times are whole seconds.

use std::time::Duration;

use futures_util::stream::{BoxStream, TryStreamExt};
use quorate::lease::GrantResponse;
use quorate::{LeaseId, Store};
use tonic::{Request, Response, Status, Streaming};

use super::error::{EtcdError, status};
use super::{ClientConnection, RpcResult, Services, convert};
use crate::proto::etcdserverpb::{self as pb, lease_server::Lease};

const MAX_TTL_SECONDS: i64 = 9_000_000_000;

/// The number of renewals of one stream that are in progress at a time. They share log entries.
const MAX_PENDING_RENEWALS: usize = 256;

#[tonic::async_trait]
impl Lease for Services {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> RpcResult<pb::LeaseGrantResponse> {
        let pb::LeaseGrantRequest { ttl, id } = request.into_inner();
        let granted = self.grant(convert::lease(id), ttl).await?;
        Ok(Response::new(pb::LeaseGrantResponse {
            header: convert::header(granted.header),
            id: granted.id.get().cast_signed(),
            ttl: seconds(granted.ttl),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> RpcResult<pb::LeaseRevokeResponse> {
        let revoked = self.store.revoke(convert::lease(request.get_ref().id)).await;
        let header = convert::header(revoked.map_err(status)?.header);
        Ok(Response::new(pb::LeaseRevokeResponse { header }))
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<pb::LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> RpcResult<Self::LeaseKeepAliveStream> {
        let (guard, store) = (self.leader_guard(&request)?, self.store.clone());
        let renewals = request.into_inner().map_ok(move |request| renew(store.clone(), request.id));
        Ok(Response::new(guard.wrap(renewals.try_buffered(MAX_PENDING_RENEWALS))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> RpcResult<pb::LeaseTimeToLiveResponse> {
        let pb::LeaseTimeToLiveRequest { id, keys } = *request.get_ref();
        let query = self.store.time_to_live(convert::lease(id));
        let lease = if keys { query.keys() } else { query }.await.map_err(status)?;
        let response = pb::LeaseTimeToLiveResponse {
            header: convert::header(lease.header),
            id,
            ttl: lease.remaining.map_or(-1, seconds),
            granted_ttl: lease.granted.map_or(0, seconds),
            keys: lease.keys,
        };
        Ok(self.send(&ClientConnection::of(&request), response).await)
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> RpcResult<pb::LeaseLeasesResponse> {
        let all = self.store.leases().await.map_err(status)?;
        let leases = all.leases.iter().map(|id| pb::LeaseStatus { id: id.get().cast_signed() });
        let (header, leases) = (convert::header(all.header), leases.collect());
        let response = pb::LeaseLeasesResponse { header, leases };
        Ok(self.send(&ClientConnection::of(&request), response).await)
    }
}

impl Services {
    /// Grants a lease for `ttl` seconds. With id 0, the store chooses the id.
    pub(super) async fn grant(&self, id: LeaseId, ttl: i64) -> Result<GrantResponse, EtcdError> {
        if ttl > MAX_TTL_SECONDS {
            return Err(EtcdError::LeaseTtlTooLarge);
        }
        self.check_no_alarm().await?;
        // The minimum of the library, rounded up: a lease must last as long as the response says.
        let min_ttl = (self.settings.election_timeout.as_millis() * 3).div_ceil(2000);
        let ttl = u64::try_from(ttl).unwrap_or(0).max(u64::try_from(min_ttl).unwrap_or(u64::MAX));
        match self.store.grant(Duration::from_secs(ttl)).id(id).await {
            Ok(granted) => Ok(granted),
            Err(error) => Err(self.raise_if_no_space(error).await),
        }
    }
}

/// Renews a lease. The response for an unknown lease has no TTL, and the stream continues.
async fn renew(store: Store, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
    let (header, ttl) = match store.keep_alive(convert::lease(id)).await {
        Ok(renewed) => (renewed.header, seconds(renewed.ttl)),
        Err(error) if error.is_lease_not_found() => (store.header().map_err(status)?, 0),
        Err(error) => return Err(status(error)),
    };
    Ok(pb::LeaseKeepAliveResponse { header: convert::header(header), id, ttl })
}

fn seconds(time: Duration) -> i64 {
    convert::signed(time.as_secs())
}
