//! The Watch service: each stream is a [`WatchSet`].
//!
//! A stream has no task and no queue. The connection polls it when the client has room for more, so
//! a client that does not read costs only the cursors of its watchers, and one response.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::stream::{BoxStream, Stream, StreamExt};
use prost::Message;
use quorate::watch::{WatchEnd, WatchSet, WatchUpdate};
use quorate::{Event, EventKind, KeyRange, Revision, Store, WatchId};
use tonic::{Request, Status, Streaming};

use super::error::EtcdError;
use super::{ClientConnection, RpcResult, ServiceSettings, Services, convert};
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{self as pb, watch_server::Watch};
use crate::proto::mvccpb::{self, event::EventType};

/// The id in a response that concerns no single watcher.
const NO_WATCHER: i64 = -1;

/// The number of requests without a response after which a stream lets other tasks run.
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
        let responses = guard.wrap(WatchResponses {
            requests: Some(request.into_inner()),
            store: self.store.clone(),
            settings: self.settings,
            watchers: self.store.watch_set(),
            fragmenting: BTreeSet::new(),
            fragments: VecDeque::new(),
        });
        Ok(self.send_stream(connection, responses))
    }
}

/// The responses of one stream. The connection drops the stream after its first error.
struct WatchResponses {
    /// `None` after the client has sent its last request. The watchers continue.
    requests: Option<Streaming<pb::WatchRequest>>,
    store: Store,
    settings: ServiceSettings,
    watchers: WatchSet,
    /// The watchers that accept fragments.
    fragmenting: BTreeSet<WatchId>,
    /// The rest of a response that was split. Clients expect no other response in between.
    fragments: VecDeque<pb::WatchResponse>,
}

impl Stream for WatchResponses {
    type Item = Result<pb::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(fragment) = self.fragments.pop_front() {
            return Poll::Ready(Some(Ok(fragment)));
        }
        if let Some(response) = self.poll_requests(context)? {
            return Poll::Ready(Some(Ok(response)));
        }
        let Some(update) = ready!(self.watchers.poll_next_unpin(context)) else {
            return Poll::Ready(None);
        };
        let response = update.map_err(EtcdError::from).and_then(|update| self.convert(update));
        Poll::Ready(Some(response.map_err(Status::from)))
    }
}

impl WatchResponses {
    /// Executes the requests that have arrived, up to the first one with a response.
    fn poll_requests(
        &mut self,
        context: &mut Context<'_>,
    ) -> Result<Option<pb::WatchResponse>, Status> {
        for _ in 0..MAX_REQUESTS_PER_POLL {
            let Some(requests) = &mut self.requests else { return Ok(None) };
            let Poll::Ready(request) = requests.poll_next_unpin(context) else { return Ok(None) };
            match request.transpose()?.map(|request| request.request_union) {
                None => self.requests = None,
                Some(Some(RequestUnion::CreateRequest(create))) => {
                    return Ok(Some(self.create(create)?));
                }
                Some(Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }))) => {
                    let id = WatchId::new(watch_id.cast_unsigned());
                    self.fragmenting.remove(&id);
                    if self.watchers.cancel(id) {
                        let response = self.response(watch_id, None)?;
                        return Ok(Some(pb::WatchResponse { canceled: true, ..response }));
                    }
                }
                Some(Some(RequestUnion::ProgressRequest(_))) => self.watchers.request_progress(),
                // A request of a newer version of etcd.
                Some(None) => {}
            }
        }
        context.waker().wake_by_ref();
        Ok(None)
    }

    fn create(&mut self, request: pb::WatchCreateRequest) -> Result<pb::WatchResponse, EtcdError> {
        let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key };
        let range = KeyRange::from_etcd(key, request.range_end);
        let id = (request.watch_id != 0).then(|| WatchId::new(request.watch_id.cast_unsigned()));
        if request.start_revision < 0 {
            return self.refuse(&EtcdError::Compacted);
        }
        if range.end().is_some_and(|end| end <= range.start()) {
            return self.refuse(&EtcdError::EmptyWatchRange);
        }
        if id.is_some_and(|id| self.watchers.created_revision(id).is_some()) {
            return self.refuse(&EtcdError::DuplicateWatchId);
        }
        let mut watch =
            self.store.watch(range).from_revision(convert::revision(request.start_revision));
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
        if request.fragment {
            self.fragmenting.insert(id);
        }
        let response = self.response(id.get().cast_signed(), self.watchers.created_revision(id))?;
        Ok(pb::WatchResponse { created: true, ..response })
    }

    /// Returns the response for a watcher that cannot be created. The stream continues.
    fn refuse(&self, reason: &EtcdError) -> Result<pb::WatchResponse, EtcdError> {
        let (cancel_reason, response) = (reason.text().into(), self.response(NO_WATCHER, None)?);
        Ok(pb::WatchResponse { created: true, canceled: true, cancel_reason, ..response })
    }

    fn convert(&mut self, update: WatchUpdate) -> Result<pb::WatchResponse, EtcdError> {
        match update {
            WatchUpdate::Batch(id, batch) => {
                let mut response = self.response(id.get().cast_signed(), Some(batch.revision()))?;
                response.events = batch.events().iter().map(event).collect();
                Ok(if self.fragmenting.contains(&id) { self.split(response) } else { response })
            }
            WatchUpdate::Progress(revision) => self.response(NO_WATCHER, Some(revision)),
            WatchUpdate::Ended(id, WatchEnd::Compacted(compacted)) => {
                self.fragmenting.remove(&id);
                let compact_revision = convert::signed(compacted.revision().get());
                let response = self.response(id.get().cast_signed(), None)?;
                Ok(pb::WatchResponse { canceled: true, compact_revision, ..response })
            }
            WatchUpdate::Ended(_, end) => Err(end.into()),
            other => {
                let text = format!("unexpected update of a watcher: {other:?}");
                Err(EtcdError::Other(tonic::Code::Internal, text))
            }
        }
    }

    /// Splits a large response between events. Returns the first fragment, and keeps the others.
    fn split(&mut self, mut response: pb::WatchResponse) -> pb::WatchResponse {
        let (events, mut bytes) = (std::mem::take(&mut response.events), 0);
        for event in events {
            let event_bytes = event.encoded_len();
            bytes += event_bytes;
            if bytes > self.settings.max_request_bytes && !response.events.is_empty() {
                let events = std::mem::take(&mut response.events);
                let fragment = pb::WatchResponse { events, fragment: true, ..response.clone() };
                self.fragments.push_back(fragment);
                bytes = event_bytes;
            }
            response.events.push(event);
        }
        let Some(first) = self.fragments.pop_front() else { return response };
        self.fragments.push_back(response);
        first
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

fn event(event: &Event) -> mvccpb::Event {
    let kind = if event.kind() == EventKind::Delete { EventType::Delete } else { EventType::Put };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(convert::key_value(event.kv())),
        prev_kv: event.prev().map(convert::key_value),
    }
}
