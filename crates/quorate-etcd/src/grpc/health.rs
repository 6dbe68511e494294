//! The standard health service of gRPC. As in etcd, a member serves even without a leader.

use futures_util::stream::{self, BoxStream, StreamExt};
use tonic::{Request, Response, Status};

use super::{RpcResult, Services};
use crate::proto::health::health_check_response::ServingStatus;
use crate::proto::health::health_server::Health;
use crate::proto::health::{HealthCheckRequest, HealthCheckResponse};

#[tonic::async_trait]
impl Health for Services {
    async fn check(&self, request: Request<HealthCheckRequest>) -> RpcResult<HealthCheckResponse> {
        match self.serving_status(request.get_ref()) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> RpcResult<Self::WatchStream> {
        // The only item of an empty set is the end of its node.
        let end = self.store.watch_set().map(|_| ServingStatus::NotServing);
        let statuses = stream::iter([self.serving_status(request.get_ref())]).chain(end);
        let responses = statuses.map(|status| Ok(HealthCheckResponse { status: status.into() }));
        Ok(Response::new(responses.boxed()))
    }
}

impl Services {
    fn serving_status(&self, request: &HealthCheckRequest) -> ServingStatus {
        match self.store.header() {
            _ if !request.service.is_empty() => ServingStatus::ServiceUnknown,
            Ok(_) => ServingStatus::Serving,
            Err(_) => ServingStatus::NotServing,
        }
    }
}
