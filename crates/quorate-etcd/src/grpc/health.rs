//! The standard health service of gRPC, and the check that all readiness probes use.

use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use quorate::Node;
use tokio::time::{MissedTickBehavior, interval};
use tonic::{Request, Response, Status};

use super::{RpcResult, Services, visible_leader};
use crate::proto::health::health_check_response::ServingStatus;
use crate::proto::health::health_server::Health;
use crate::proto::health::{HealthCheckRequest, HealthCheckResponse};

/// How long a probe waits for a quorum.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between the checks for a client that watches the health.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Checks that a member counts for the quorum, or stays a learner, and is current.
///
/// # Errors
///
/// The reason why the member is not ready, in the words of etcd where it has them.
pub async fn check_ready(node: &Node) -> Result<(), String> {
    check_status(node)?;
    node.wait_ready(PROBE_TIMEOUT).await.map_err(|error| format!("RANGE ERROR:{error}"))
}

/// Fails without a wait if the status already shows that the member is not ready.
fn check_status(node: &Node) -> Result<(), String> {
    let status = node.status();
    match status.halted {
        Some(cause) => Err(cause),
        None if visible_leader(&status).is_none() => Err("RAFT NO LEADER".to_owned()),
        None if !status.is_ready => Err("the member does not count for the quorum".to_owned()),
        None => Ok(()),
    }
}

#[tonic::async_trait]
impl Health for Services {
    async fn check(&self, request: Request<HealthCheckRequest>) -> RpcResult<HealthCheckResponse> {
        if !request.get_ref().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(response(serving_status(&self.node).await)))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> RpcResult<Self::WatchStream> {
        let statuses = if request.get_ref().service.is_empty() {
            status_changes(self.node.clone())
        } else {
            // Keep the stream open until the node ends. An empty watch set yields an item only
            // then.
            let end = self.store.watch_set().map(|_| ServingStatus::NotServing);
            stream::iter([ServingStatus::ServiceUnknown]).chain(end).boxed()
        };
        Ok(Response::new(statuses.map(|status| Ok(response(status))).boxed()))
    }
}

/// Returns the current status and each change of it, until the node has ended.
fn status_changes(node: Node) -> BoxStream<'static, ServingStatus> {
    let mut ticks = interval(WATCH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let changes = stream::unfold((node, ticks, None), async |(node, mut ticks, last)| {
        // The stream ends when the node has ended and the client has received `NotServing`.
        while last != Some(ServingStatus::NotServing) || node.store().header().is_ok() {
            ticks.tick().await;
            let status = serving_status(&node).await;
            if last != Some(status) {
                return Some((status, (node, ticks, Some(status))));
            }
        }
        None
    });
    changes.boxed()
}

async fn serving_status(node: &Node) -> ServingStatus {
    let is_serving =
        check_status(node).is_ok() && node.check_readiness(PROBE_TIMEOUT).await.is_ok();
    if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}
