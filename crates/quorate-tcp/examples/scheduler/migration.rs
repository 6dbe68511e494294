//! Gives a priority to the tasks that version 1 has created.

use futures_util::future::join_all;
use quorate::{ErrorKind, lock::LockGuard};

use crate::{Scheduler, Task};

const DONE_KEY: &str = "migrations/priorities";

/// Runs under a lock, while the replica serves. After an error or a crash, it runs again.
pub async fn add_priorities(guard: &LockGuard, app: &Scheduler) -> anyhow::Result<()> {
    if guard.store().get(DONE_KEY).await?.is_some() {
        return Ok(());
    }
    // While version 1 runs, it can create tasks that the scan below would miss.
    guard.store().wait_for_version("2.0.0").await?;

    let tasks = app.tasks.store().fenced_by(guard.store())?;
    let mut chunks = tasks.chunks(..).chunk_keys(100).await?;
    while let Some(chunk) = chunks.next().await {
        anyhow::ensure!(!guard.is_stopping(), "another replica continues the migration");
        // An earlier run has done the tasks that have a priority. The updates share their syncs.
        let updates = chunk?.into_iter().map(async |task| match task? {
            task if task.value.priority.is_some() => Ok(()),
            task => tasks.update(task.kv.key(), Task::set_defaults).await.map(drop),
        });
        for result in join_all(updates).await {
            match result {
                Err(error) if error.kind() == ErrorKind::Undecodable || error.is_invalid() => {
                    tracing::warn!(%error, "the migration skips a task");
                }
                result => result?,
            }
        }
    }
    guard.store().put(DONE_KEY, "done").await?;
    Ok(())
}
