//! The Auth service of a cluster without users.
//!
//! Clients use these two calls to find out that they need no token. All other calls of the service
//! fail with `Unimplemented`, because accepting them would only seem to protect the cluster.

use tonic::{Request, Response};

use super::error::EtcdError;
use super::{RpcResult, Services};
use crate::proto::etcdserverpb::{self as pb, auth_server::Auth};

#[tonic::async_trait]
impl Auth for Services {
    async fn auth_status(
        &self,
        _: Request<pb::AuthStatusRequest>,
    ) -> RpcResult<pb::AuthStatusResponse> {
        let header = self.current_header()?;
        Ok(Response::new(pb::AuthStatusResponse { header, enabled: false, auth_revision: 1 }))
    }

    async fn authenticate(
        &self,
        _: Request<pb::AuthenticateRequest>,
    ) -> RpcResult<pb::AuthenticateResponse> {
        Err(EtcdError::AuthNotEnabled.into())
    }
}
