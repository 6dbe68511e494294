//! Monitors a node without data while it looks for its cluster. Depending on the settings, it logs
//! hints, bootstraps the cluster, or gives up.

use anyhow::{Result, bail};
use quorate::members::MemberState;
use quorate::{ErrorKind, Node};
use tokio::time::interval;

use crate::settings::ServerSettings;

/// After this many election timeouts without a cluster, the log says what an operator can do.
const HINT_TIMEOUTS: usize = 3;

/// After this many election timeouts, a member that cannot join its cluster fails.
const JOIN_TIMEOUTS: usize = 60;

/// Prefixes of the text in `Status::obstacle`. The first means that the node has found no cluster,
/// and the second that a leader refuses the node. `Status` reports these cases only as text, so
/// tests check that both prefixes still match.
const WAITING_OBSTACLE: &str = "a new cluster needs";
const REFUSED_OBSTACLE: &str = "the Raft leader of cluster";

/// Waits until the node has bootstrapped or joined a cluster. Fails if it cannot join a running
/// one.
pub(super) async fn wait_for_cluster(node: &Node, settings: &ServerSettings) -> Result<()> {
    let member = &settings.member;
    // With `bootstrap-with-majority`, the members take turns to bootstrap the cluster, ordered by
    // name. If several bootstrapped at once, all but one would have to discard their clusters.
    let turn = 1 + member.initial_cluster.keys().filter(|name| **name < member.name).count();
    let mut ticks = interval(settings.service.election_timeout);
    for timeouts in 0.. {
        ticks.tick().await;
        let status = node.status();
        if status.state != MemberState::Searching {
            break;
        }
        let reason = status.obstacle.unwrap_or_default();
        let is_for_joiner = settings.joins || reason.starts_with(REFUSED_OBSTACLE);
        let may_begin = reason.starts_with(WAITING_OBSTACLE) && member.initial_cluster.len() > 2;
        match (settings.joins, settings.bootstraps_with_majority) {
            (true, _) | (_, false) if timeouts == HINT_TIMEOUTS && is_for_joiner => tracing::warn!(
                reason,
                "cannot join the cluster yet: was this member added with `etcdctl member add`?"
            ),
            (true, _) if timeouts == JOIN_TIMEOUTS => bail!(
                "cannot join the cluster: {reason}: was {} added with `etcdctl member add`?",
                member.listed_address()?
            ),
            (false, true) if timeouts == turn => match node.bootstrap().await {
                Err(error) if error.kind() != ErrorKind::ClusterExists => return Err(error.into()),
                _ => {}
            },
            (false, false) if timeouts == HINT_TIMEOUTS && may_begin => {
                tracing::warn!(
                    reason,
                    "a new cluster waits for all members of initial-cluster: only if this cluster \
                     has never run, start one member with --bootstrap-with-majority to begin \
                     without the others"
                );
            }
            _ => {}
        }
    }
    Ok(())
}
