//! Follows a replica from its start to its stop, on a thread that the roles cannot block.

use std::any::Any;
use std::time::Duration;

use parking_lot::Mutex;
use quorate::role::RoleHandle;
use quorate::{ErrorKind, Node, TimeoutSuspension};
use tokio::sync::watch;

use super::roles::DEFAULT_GRACE;

use crate::runtime::close_node;

/// The time for [`Node::close`], of which the remaining guards get 5 s. After the default grace
/// period of the roles and their last writes, a stop fits into the 30 s that Kubernetes allows.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

// A role waits up to three default election timeouts for its release.
const _: () = assert!(DEFAULT_GRACE.as_secs() + 3 + CLOSE_TIMEOUT.as_secs() < 30);

/// The timeout of each attempt to wait for readiness, and the pause after any other error.
const READY_INTERVAL: Duration = Duration::from_secs(1);

/// How far the stop of a replica has come.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StopStage {
    #[default]
    Running,
    /// The replica is not ready, and its loops hand over. Its servers continue.
    Requested,
    /// The `stop_delay` has passed, so the servers must finish too.
    Draining,
}

/// What the tasks of a replica share.
#[derive(Default)]
pub(super) struct Supervisor {
    stage: watch::Sender<StopStage>,
    /// The loops that `Replica::run` has started. `None` before that call.
    loops: Mutex<Option<Vec<RoleHandle>>>,
    /// The first panic that has ended a role. It continues after the node has closed.
    panic: Mutex<Option<Box<dyn Any + Send>>>,
}

impl Supervisor {
    pub(super) fn stop(&self) {
        self.advance_to(StopStage::Requested);
    }

    fn advance_to(&self, stage: StopStage) {
        self.stage.send_modify(|current| *current = stage.max(*current));
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.stage.borrow() != StopStage::Running
    }

    /// Returns a future that completes when the stop reaches `stage`, or this value is dropped.
    pub(super) fn reached(&self, stage: StopStage) -> impl Future<Output = ()> + Send + use<> {
        let mut current = self.stage.subscribe();
        async move {
            // An error means that the replica is dropped, which is a stop too.
            let _ = current.wait_for(|current| *current >= stage).await;
        }
    }

    /// Records that `Replica::run` is responsible for closing the node from now on.
    pub(super) fn begin_run(&self) {
        self.loops.lock().get_or_insert_default();
    }

    /// Stops the loop of `handle` when the replica stops.
    pub(super) fn add_loop(&self, handle: &RoleHandle) {
        self.loops.lock().get_or_insert_default().push(handle.clone());
        // Check after the push. A concurrent stop then either finds the handle, or is seen here.
        if self.is_stopping() {
            handle.stop();
        }
    }

    pub(super) fn keep_panic(&self, panic: Box<dyn Any + Send>) {
        self.panic.lock().get_or_insert(panic);
    }

    pub(super) fn take_panic(&self) -> Option<Box<dyn Any + Send>> {
        self.panic.lock().take()
    }

    /// Ends `suspension` when the node is first ready, and later passes the stop on to the roles.
    pub(super) async fn run(&self, node: &Node, suspension: TimeoutSuspension, delay: Duration) {
        let mut stopped = std::pin::pin!(async {
            tokio::select! {
                () = self.reached(StopStage::Requested) => {}
                _ = node.halted() => self.stop(),
            }
        });
        let has_seen_ready = tokio::select! {
            () = &mut stopped => false,
            () = wait_ready(node) => true,
        };
        drop(suspension);
        if has_seen_ready {
            stopped.await;
        }
        // The application can see a ready node, and accept requests, before this task does.
        let was_ready = has_seen_ready || node.status().is_ready;

        node.begin_stop();
        let loops = self.loops.lock().clone();
        let holds_role = loops.iter().flatten().any(|handle| handle.status().is_held);
        for handle in loops.iter().flatten() {
            handle.stop();
        }
        if !delay.is_zero() {
            // A node that has halted can serve no request, so there is nothing to wait for.
            let _ = tokio::time::timeout(delay, node.halted()).await;
        }
        self.advance_to(StopStage::Draining);

        // Closing ends the calls of an application that has not started its roles, and those that
        // wait for a cluster. `Replica::run` reports any error of the node with its own close.
        let has_run = self.loops.lock().is_some();
        if !has_run || !(was_ready || holds_role) {
            let _ = close_node(node, CLOSE_TIMEOUT).await;
        }
    }
}

/// Waits until the cluster answers calls. This is not the probe: on a full disk, which fails the
/// probe, the calls of the application must get their timeouts too.
async fn wait_ready(node: &Node) {
    while let Err(error) = node.wait_ready(READY_INTERVAL).await {
        if error.kind() != ErrorKind::Timeout {
            tokio::time::sleep(READY_INTERVAL).await;
        }
    }
}
