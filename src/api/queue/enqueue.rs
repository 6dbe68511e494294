//! Adding items to a queue.

use bytes::Bytes;

use crate::api::call::{Method, MethodCall, Steps, SubmitContext, Submitted, impl_call};
use crate::api::kv::write_error;
use crate::api::{Header, Op, Session, Store, map_missing_lease, session_lease};
use crate::error::{Error, Result};
use crate::ids::{LeaseId, Revision};
use crate::state_machine::queue::EnqueueCommand;
use crate::state_machine::txn::OpCommand;
use crate::state_machine::{Command, CommandResponse};

/// A request that adds an item to a queue.
///
/// Created by [`Queue::enqueue`](crate::queue::Queue::enqueue) and
/// [`PriorityQueue::enqueue`](crate::queue::PriorityQueue::enqueue).
///
/// The request is a single write. When it completes, a majority of the members has the item on
/// disk.
///
/// The request can also be an operation of a transaction, so that the item is added together with
/// other changes, or only while a lock is held. The items of one transaction keep their order.
///
/// Dropping the request before it is polled has no effect. Dropping it later only ends the wait:
/// the item may still be enqueued, once.
///
/// # Errors
///
/// - [`is_lease_not_found`](crate::Error::is_lease_not_found) if the lease does not exist.
/// - [`is_lost`](crate::Error::is_lost) if the session has ended.
/// - [`is_invalid`](crate::Error::is_invalid) if the session belongs to another node.
/// - The errors of [`Put`](crate::kv::Put), for an empty name of the queue too.
///
/// After an error that [`is_unknown`](crate::Error::is_unknown), the item may have been enqueued,
/// at most once.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let item = store.queue("jobs").enqueue("sweep the yard").await?;
/// println!("enqueued at revision {}", item.revision);
/// # Ok(())
/// # }
/// ```
///
/// A scheduler adds a job and records that it has done so, but only while it leads:
///
/// ```no_run
/// # async fn example(leadership: quorate::election::Leadership) -> quorate::Result<()> {
/// use quorate::Op;
///
/// let jobs = leadership.store().queue("jobs");
/// leadership.store().txn().then(jobs.enqueue("backup")).then(Op::put("last-run", "03:00")).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Enqueue {
    pub(in crate::api) call: MethodCall<EnqueueMethod>,
}

impl_call!(Enqueue -> EnqueueResponse);

/// The response to an [`Enqueue`] request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EnqueueResponse {
    /// The member that has responded, and the revision of the item.
    pub header: Header,
    /// The [revision](crate::queue::QueueItem::revision) of the item.
    pub revision: Revision,
}

#[derive(Debug)]
pub(crate) struct EnqueueMethod {
    /// The directory of the queue, with the prefix of the store handle, or the error for its name.
    queue: Result<Bytes>,
    priority: u16,
    /// The value, or the error of the codec.
    value: Result<Bytes>,
    /// The lease of the item, or the reason why the session cannot be used.
    lease: Result<LeaseId>,
    /// Whether the lease belongs to a session.
    has_session: bool,
}

impl EnqueueMethod {
    pub(super) fn new(queue: Result<Bytes>, priority: u16, value: Result<Bytes>) -> Self {
        Self { queue, priority, value, lease: Ok(LeaseId::default()), has_session: false }
    }

    fn command(&self) -> Result<EnqueueCommand> {
        let lease = self.lease.as_ref().copied().map_err(Error::duplicate)?;
        let queue = self.queue.as_ref().map_err(Error::duplicate)?.clone();
        let value = self.value.as_ref().map_err(Error::duplicate)?.clone();
        Ok(EnqueueCommand { queue, priority: self.priority, value, lease })
    }
}

impl Enqueue {
    /// Attaches the item to a lease. The ID 0 means no lease.
    ///
    /// The item is deleted when the lease ends, even if a consumer has claimed it.
    pub fn lease(mut self, lease: LeaseId) -> Self {
        let method = self.call.method_mut();
        (method.lease, method.has_session) = (Ok(lease), false);
        self
    }

    /// Attaches the item to the lease of a session of this node.
    ///
    /// The item is deleted when the session ends.
    pub fn session(mut self, session: &Session) -> Self {
        let lease = session_lease(self.call.store(), session);
        let method = self.call.method_mut();
        (method.lease, method.has_session) = (lease, true);
        self
    }
}

impl Method for EnqueueMethod {
    type NodeResponse = CommandResponse;
    type Response = EnqueueResponse;

    const IS_WRITE: bool = true;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        context.write(&Command::Enqueue(self.command()?))
    }

    fn finish(
        &mut self,
        store: &Store,
        response: CommandResponse,
    ) -> Result<Steps<EnqueueResponse>> {
        let CommandResponse::Put { revision, .. } = response else {
            let error = write_error("enqueue", response);
            return Err(if self.has_session { map_missing_lease(error) } else { error });
        };
        Ok(Steps::Done(EnqueueResponse::new(store, revision)))
    }
}

impl From<Enqueue> for Op {
    fn from(enqueue: Enqueue) -> Self {
        Self::of_command(&enqueue.call, |method| method.command().map(OpCommand::Enqueue))
    }
}

impl EnqueueResponse {
    fn new(store: &Store, revision: Revision) -> Self {
        Self { header: Header::new(store, revision), revision }
    }
}
