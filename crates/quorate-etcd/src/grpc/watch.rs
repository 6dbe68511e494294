//! The Watch service: each stream is a [`WatchSet`].
//!
//! A stream has no task and no queue. The connection polls it when the client has room for more, so
//! a client that does not read costs only the cursors of its watchers, and one response.
//!
//! The stream checks its caller's rights between receiving an update and sending it. So a watcher
//! never delivers an event that happened after the caller lost its permission.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use prost::Message;
use quorate::watch::{WatchEnd, WatchSet, WatchUpdate};
use quorate::{Event, EventKind, KeyRange, Revision, Store, WatchId};
use tonic::{Request, Status, Streaming};

use super::auth::{PolicyChanges, RpcCaller, UserRights};
use super::error::EtcdError;
use super::{ClientConnection, RpcResult, ServiceSettings, Services, convert};
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{self as pb, watch_server::Watch};
use crate::proto::mvccpb::{self, event::EventType};

/// The `watch_id` of a response that does not belong to a particular watcher.
const NO_WATCHER: i64 = -1;

/// The maximum number of requests that a stream handles in one poll. The stream then yields, so
/// that a flood of requests that need no response cannot starve other tasks.
const MAX_REQUESTS_PER_POLL: usize = 256;

#[tonic::async_trait]
impl Watch for Services {
    type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> RpcResult<Self::WatchStream> {
        let guard = self.leader_guard(&request)?;
        let connection = ClientConnection::of(&request);
        let caller = self.caller(&request);
        let responses = Box::new(WatchResponses {
            requests: Some(request.into_inner()),
            store: self.store.clone(),
            settings: self.settings,
            watchers: self.store.watch_set(),
            options: BTreeMap::new(),
            queued: VecDeque::new(),
            caller,
            checked: None,
        });
        let changes = responses.caller.changes();
        let responses =
            stream::try_unfold((responses, changes), |(mut responses, mut changes)| async {
                let response = responses.next(&mut changes).await?;
                Ok(response.map(|response| (response, (responses, changes))))
            });
        Ok(self.send_stream(connection, guard.wrap(responses)))
    }
}

/// The responses of one stream. The connection drops the stream after its first error.
struct WatchResponses {
    /// The client's requests, or `None` after its last request. The watchers keep running even
    /// then.
    requests: Option<Streaming<pb::WatchRequest>>,
    store: Store,
    settings: ServiceSettings,
    watchers: WatchSet,
    /// The options of each watcher. An entry is removed when the stream reports the watcher's end.
    options: BTreeMap<WatchId, WatcherOptions>,
    /// The responses to send next. All fragments of a split response are queued together, because
    /// clients expect no other response between them.
    queued: VecDeque<pb::WatchResponse>,
    caller: RpcCaller,
    /// The caller's rights when the watchers' permissions were last checked. The check is repeated
    /// only when the rights change.
    checked: Option<Arc<UserRights>>,
}

struct WatcherOptions {
    range: KeyRange,
    accepts_fragments: bool,
}

/// What a stream has to handle.
enum WatchInput {
    Create(Box<pb::WatchCreateRequest>),
    Cancel(WatchId),
    Update(WatchUpdate),
    PolicyChange,
    End,
}

impl WatchResponses {
    async fn next(
        &mut self,
        changes: &mut PolicyChanges,
    ) -> Result<Option<pb::WatchResponse>, Status> {
        while self.queued.is_empty() {
            self.queued.shrink_to(1);
            let input = tokio::select! {
                biased;
                input = poll_fn(|context| self.poll_input(context)) => input?,
                () = changes.next() => WatchInput::PolicyChange,
            };
            self.end_refused_watchers().await?;
            match input {
                // Box this future. Otherwise it would enlarge the future of every idle stream.
                WatchInput::Create(request) => Box::pin(self.create(*request)).await?,
                WatchInput::Cancel(id) => self.end(id, pb::WatchResponse::default())?,
                WatchInput::Update(update) => self.convert(update)?,
                WatchInput::PolicyChange => {}
                WatchInput::End => return Ok(None),
            }
        }
        Ok(self.queued.pop_front())
    }

    /// Returns the next request that needs a response, or else the next update.
    fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<Result<WatchInput, Status>> {
        if let Some(input) = self.poll_requests(context)? {
            return Poll::Ready(Ok(input));
        }
        self.watchers.poll_next_unpin(context).map(|update| {
            let update = update.transpose().map_err(EtcdError::from)?;
            Ok(update.map_or(WatchInput::End, WatchInput::Update))
        })
    }

    fn poll_requests(&mut self, context: &mut Context<'_>) -> Result<Option<WatchInput>, Status> {
        for _ in 0..MAX_REQUESTS_PER_POLL {
            let Some(requests) = &mut self.requests else { return Ok(None) };
            let Poll::Ready(request) = requests.poll_next_unpin(context) else { return Ok(None) };
            let Some(request) = request.transpose()? else {
                self.requests = None;
                continue;
            };
            match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => {
                    return Ok(Some(WatchInput::Create(Box::new(create))));
                }
                Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) => {
                    let id = WatchId::new(watch_id.cast_unsigned());
                    if self.options.contains_key(&id) {
                        return Ok(Some(WatchInput::Cancel(id)));
                    }
                }
                Some(RequestUnion::ProgressRequest(_)) => self.watchers.request_progress(),
                // Ignore an unknown request type, which a newer version of etcd may have added.
                None => {}
            }
        }
        context.waker().wake_by_ref();
        Ok(None)
    }

    /// Ends the watchers whose ranges the caller may no longer read.
    async fn end_refused_watchers(&mut self) -> Result<(), EtcdError> {
        let rights = match self.caller.rights().await {
            Ok(rights)
                if self.checked.as_ref().is_some_and(|checked| Arc::ptr_eq(checked, &rights)) =>
            {
                return Ok(());
            }
            Err(error) if !error.is_refusal() => return Err(error),
            rights => rights,
        };

        let mut refused = Vec::new();
        for (&id, options) in &self.options {
            match &rights {
                Ok(rights) => {
                    if let Err(error) = rights.check_read(&options.range) {
                        refused.push((id, reason(&error)));
                    }
                }
                Err(error) => refused.push((id, reason(error))),
            }
        }
        for (id, cancel_reason) in refused {
            self.end(id, pb::WatchResponse { cancel_reason, ..pb::WatchResponse::default() })?;
        }
        self.checked = rights.ok();
        Ok(())
    }

    /// Cancels a watcher and queues its final response, unless the watcher has already ended. The
    /// response takes its explanatory fields, such as `cancel_reason`, from `cause`.
    fn end(&mut self, id: WatchId, cause: pb::WatchResponse) -> Result<(), EtcdError> {
        self.watchers.cancel(id);
        if self.options.remove(&id).is_some() {
            let pb::WatchResponse { header, watch_id, .. } =
                self.response(id.get().cast_signed(), None)?;
            self.queued.push_back(pb::WatchResponse { header, watch_id, canceled: true, ..cause });
        }
        Ok(())
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<(), EtcdError> {
        let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key };
        let range = KeyRange::from_etcd(key, request.range_end);
        let id = (request.watch_id != 0).then(|| WatchId::new(request.watch_id.cast_unsigned()));
        if request.start_revision < 0 {
            return self.refuse(&EtcdError::Compacted);
        }
        if range.end().is_some_and(|end| end <= range.start()) {
            return self.refuse(&EtcdError::EmptyWatchRange);
        }
        if id.is_some_and(|id| self.options.contains_key(&id)) {
            return self.refuse(&EtcdError::DuplicateWatchId);
        }
        // There is no need to update `self.checked` here. If this check sees different rights, then
        // the policy has changed, and the next `end_refused_watchers` checks all watchers again.
        match self.caller.require(|rights| rights.check_read(&range)).await {
            Err(error) if error.is_refusal() => return self.refuse(&error),
            result => result?,
        }

        let mut watch = self
            .store
            .watch(range.clone())
            .include_reserved()
            .from_revision(convert::revision(request.start_revision));
        if let Some(id) = id {
            watch = watch.id(id);
        }
        if request.prev_kv {
            watch = watch.prev_values();
        }
        if request.filters.contains(&FilterType::Noput.into()) {
            watch = watch.no_puts();
        }
        if request.filters.contains(&FilterType::Nodelete.into()) {
            watch = watch.no_deletes();
        }
        if request.progress_notify {
            watch = watch.progress_every(self.settings.progress_interval);
        }

        let id = self.watchers.add(watch)?;
        self.options.insert(id, WatcherOptions { range, accepts_fragments: request.fragment });
        let response = self.response(id.get().cast_signed(), self.watchers.created_revision(id))?;
        self.queued.push_back(pb::WatchResponse { created: true, ..response });
        Ok(())
    }

    /// Queues the response that rejects a request to create a watcher. The stream continues.
    fn refuse(&mut self, error: &EtcdError) -> Result<(), EtcdError> {
        let cancel_reason = reason(error);
        let response = self.response(NO_WATCHER, None)?;
        let refusal =
            pb::WatchResponse { created: true, canceled: true, cancel_reason, ..response };
        self.queued.push_back(refusal);
        Ok(())
    }

    fn convert(&mut self, update: WatchUpdate) -> Result<(), EtcdError> {
        match update {
            WatchUpdate::Batch(id, batch) => {
                let Some(options) = self.options.get(&id) else { return Ok(()) };
                let mut response = self.response(id.get().cast_signed(), Some(batch.revision()))?;
                response.events = batch.events().iter().map(event).collect();
                let last = if options.accepts_fragments { self.split(response) } else { response };
                self.queued.push_back(last);
                Ok(())
            }
            WatchUpdate::Progress(revision) => {
                self.queued.push_back(self.response(NO_WATCHER, Some(revision))?);
                Ok(())
            }
            WatchUpdate::Ended(id, WatchEnd::Compacted(compacted)) => {
                let compact_revision = convert::signed(compacted.revision().get());
                self.end(id, pb::WatchResponse { compact_revision, ..pb::WatchResponse::default() })
            }
            WatchUpdate::Ended(_, end) => Err(end.into()),
            other => {
                let text = format!("unexpected update of a watcher: {other:?}");
                Err(EtcdError::Other(tonic::Code::Internal, text))
            }
        }
    }

    /// Splits a large response into fragments at event boundaries. Returns the last fragment, and
    /// queues the others.
    fn split(&mut self, mut response: pb::WatchResponse) -> pb::WatchResponse {
        let events = std::mem::take(&mut response.events);
        let mut bytes = 0;
        for event in events {
            let event_bytes = event.encoded_len();
            bytes += event_bytes;
            if bytes > self.settings.max_request_bytes && !response.events.is_empty() {
                let events = std::mem::take(&mut response.events);
                let fragment = pb::WatchResponse { events, fragment: true, ..response.clone() };
                self.queued.push_back(fragment);
                bytes = event_bytes;
            }
            response.events.push(event);
        }
        response
    }

    /// Returns a response without events, by default with the current revision.
    fn response(
        &self,
        watch_id: i64,
        revision: Option<Revision>,
    ) -> Result<pb::WatchResponse, EtcdError> {
        let mut header = self.store.header()?;
        header.revision = revision.unwrap_or(header.revision);
        let header = convert::header(header);
        Ok(pb::WatchResponse { header, watch_id, ..pb::WatchResponse::default() })
    }
}

/// Returns the `cancel_reason` for an error.
///
/// An authentication or permission error is formatted as Go's gRPC library would format it, because
/// clients compare the reason with that exact text.
fn reason(error: &EtcdError) -> String {
    if error.is_refusal() {
        return format!("rpc error: code = {:?} desc = {}", error.code(), error.text());
    }
    error.text().to_owned()
}

fn event(event: &Event) -> mvccpb::Event {
    let kind = if event.kind() == EventKind::Delete { EventType::Delete } else { EventType::Put };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(convert::key_value(event.kv())),
        prev_kv: event.prev().map(convert::key_value),
    }
}
