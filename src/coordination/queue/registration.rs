//! The registration of a worker, by which operators see it even while it has no job.

use std::time::Duration;

use super::{Queue, change_jobs};
use crate::api::call::CallContext;
use crate::api::retry::{is_fatal, pause};
use crate::base::ids::LeaseId;
use crate::error::Result;
use crate::state_machine::queue::{JobChange, WorkerRecord};

const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Registers a worker until the end of `lease`. Retries unless the error ends loops.
pub(super) async fn register(queue: Queue, lease: LeaseId, concurrency: usize) -> Result<()> {
    let context = CallContext::new(queue.store.clone()).for_retries();
    let member = queue.store.info().member;
    let worker = WorkerRecord { member, concurrency: concurrency.try_into().unwrap_or(u16::MAX) };
    loop {
        match change_jobs(&context, queue.directory()?, JobChange::Register { lease, worker }).await
        {
            Ok(_) => return Ok(()),
            Err(error) if is_fatal(error.kind()) => return Err(error),
            Err(_) => pause(&queue.store, RETRY_PAUSE).await?,
        }
    }
}
