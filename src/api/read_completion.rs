//! Adds the values that are not in memory to the result of a read on a node.
//!
//! A few values come from the page cache, on the caller's thread. The call requests all other
//! values from its node, so the caller's thread never blocks on the disk.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::call::{PendingResponse, Steps, StepsLeft};
use crate::api::Store;
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::{Error, Result};
use crate::mvcc::watch::ValueLoader;
use crate::mvcc::{KeyValue, KeyValues, MissingValues, NeedsValues};
use crate::requests::{Backend, Submission, SubmitMode, TypedRequest, check_response_size, read};

impl Store {
    /// Asks the node to load the `missing` values. The response has the same keys, in the same
    /// order.
    ///
    /// Without a `deadline`, the request has the `request_timeout` of the node.
    fn request_values(
        &self,
        missing: MissingValues,
        deadline: Option<Instant>,
    ) -> Result<PendingResponse<Vec<KeyValue>>> {
        let timeout =
            deadline.map_or(self.backend_limits().request_timeout, |at| at.since(self.now()));
        let request = read::Values { missing, is_limited: true };
        let (submission, receiver) = self.submission(request, timeout);
        self.backend().submit(submission, SubmitMode::Deferred)?;
        Ok(PendingResponse::new(receiver))
    }

    /// Fails if the handle serves a client and the response is too large for that client. `bytes`
    /// returns the size of the response.
    pub(crate) fn check_response_size(&self, bytes: impl FnOnce() -> usize) -> Result<()> {
        if self.scope().access().is_some_and(|access| access.client().is_some()) {
            check_response_size(bytes(), self.backend_limits().max_request_bytes)?;
        }
        Ok(())
    }

    /// Loads the `missing` values into `response`. Fails if the response is too large for a client.
    pub(crate) async fn load_values<T: KeyValues>(
        &self,
        mut response: T,
        missing: Option<MissingValues>,
        deadline: Option<Instant>,
    ) -> Result<T> {
        self.check_response_size(|| response.whole_bytes())?;
        self.fill_stubs(response, missing, deadline).await
    }

    /// Requests the `missing` values from the node, and replaces the stubs (records without their
    /// value) in `result`.
    async fn fill_stubs<T: KeyValues>(
        &self,
        mut result: T,
        missing: Option<MissingValues>,
        deadline: Option<Instant>,
    ) -> Result<T> {
        if let Some(missing) = missing {
            result.replace_stubs(self.request_values(missing, deadline)?.await?);
        }
        Ok(result)
    }

    /// Returns the steps that load the `missing` values into `result` and then convert `result`.
    pub(crate) fn finish_read<T: KeyValues + Send + 'static, R>(
        &self,
        mut result: T,
        missing: Option<MissingValues>,
        deadline: Option<Instant>,
        convert: impl FnOnce(&Self, T) -> R + Send + 'static,
    ) -> Steps<R> {
        if missing.is_none() {
            return Steps::Done(convert(self, result));
        }
        let store = self.clone();
        let bytes = result.whole_bytes();
        let mut steps = StepsLeft::new(async move {
            Ok(convert(&store, store.load_values(result, missing, deadline).await?))
        });
        steps.response_bytes = Some(bytes);
        Steps::Left(steps)
    }

    /// Loads the values that the next step of `read` needs, and passes them to `read`.
    ///
    /// `oldest` is the oldest revision that the read has pinned. If garbage collection has freed
    /// that revision nevertheless, this loads nothing, and the next step detects the loss.
    pub(crate) async fn provide_values(
        &self,
        read: &mut (impl NeedsValues + Send),
        oldest: Revision,
        deadline: Option<Instant>,
    ) -> Result<()> {
        let mut stubs = read.missing();
        if !stubs.is_empty()
            && let Ok(missing) = self.response_reader()?.fill_cached(oldest, &mut stubs)
        {
            read.provide(self.fill_stubs(stubs, missing, deadline).await?);
        }
        Ok(())
    }

    /// Returns the function that this node's watchers call to load values from disk.
    pub(crate) fn value_loader(&self) -> ValueLoader {
        let backend = Arc::downgrade(self.backend());
        Box::new(move |missing| {
            let pending = Weak::upgrade(&backend).ok_or_else(Error::closed).and_then(|backend| {
                // The limits on pending requests do not apply: a watcher has only one request at a
                // time, and must not end because the node is busy.
                let request = read::Values { missing, is_limited: false };
                submit_deferred(&*backend, request, backend.limits().request_timeout)
            });
            Box::pin(async move { pending?.await })
        })
    }
}

/// Submits a request without running the event loop, because the calling thread may hold locks.
pub(super) fn submit_deferred<R: TypedRequest>(
    backend: &dyn Backend,
    request: R,
    timeout: Duration,
) -> Result<PendingResponse<R::Response>> {
    let (submission, receiver) = Submission::new(request, timeout);
    backend.submit(submission, SubmitMode::Deferred)?;
    Ok(PendingResponse::new(receiver))
}
