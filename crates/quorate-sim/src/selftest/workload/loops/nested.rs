//! The loops that a leader or a holder runs through its fenced handle. Only its stop ends them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::instance::HostedLoop;
use quorate::Result;
use quorate::lock::LockGuard;
use quorate::role::OnFailure;

const NAME: &str = "nested";

const MAX_JOB_DURATION: Duration = Duration::from_millis(300);

impl HostedLoop {
    /// Runs a worker until `outer` is asked to stop, and then makes a last write under a lock.
    ///
    /// The box keeps the future of the outer loop within the compiler's limit on its depth.
    pub(super) fn run_nested_loops<'a>(
        &'a self,
        outer: &'a LockGuard,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.work_and_write(outer))
    }

    async fn work_and_write(&self, outer: &LockGuard) -> Result<()> {
        let workload = self.workload();
        let ttl = workload.plan.ttl;
        let fail = |property: &str, problem: &str| {
            workload.cluster().fail(format!("{property}: a loop in {} {problem}", self.instance));
        };
        let is_asked_to_stop = || outer.is_stopping() && !outer.is_lost();

        let queue = outer.store().queue(NAME);
        // The jobs are never done, so an error only means that there are enough, or no room.
        let _ = queue.enqueue("").max_len(2).await;
        let worker = queue.work(async |job| {
            if is_asked_to_stop() {
                fail("stop ignored", "begins a job after the outer stop");
            }
            workload.sleep_up_to(MAX_JOB_DURATION).await;
            job.release().await
        });
        worker.ttl(ttl).await?;
        if !outer.is_stopping() {
            fail("loop ended", "returns without a stop");
        }

        let has_run = AtomicBool::new(false);
        let last_write = outer.store().lock(NAME).hold(async |guard| {
            if has_run.swap(true, Ordering::Relaxed) || !guard.is_stopping() {
                fail("stop ignored", "runs again, or does not see the outer stop");
            }
            guard.store().put(NAME, "").await.map(drop)
        });
        if last_write.on_failure(OnFailure::Retry).ttl(ttl).await?.is_none() {
            fail("loop ended", "returns without its last run");
        }
        Ok(())
    }
}
