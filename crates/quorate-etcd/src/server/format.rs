//! Raises the format of the cluster on request, because etcd's API has no call for that.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use quorate::{Escaped, Format, Node};
use tokio::time::interval;

/// How long one attempt waits for the other members, and so how often a failure is logged.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);

/// Raises the format to `min-format` as soon as all members support that format.
pub(super) async fn raise_format(node: &Node, format: Format) -> Infallible {
    let mut attempts = interval(ATTEMPT_TIMEOUT);
    while node.status().format < format {
        attempts.tick().await;
        if let Err(error) = node.raise_format(format).timeout(ATTEMPT_TIMEOUT).await {
            tracing::info!(error = %Escaped(&error), "the cluster does not have min-format yet");
        }
    }
    pending().await
}
