//! The call `RangeStream`, which returns a range read in several messages.
//!
//! All pages are read at the same revision. The next page is read only when the client needs it, so
//! a slow client holds only one page in memory. A compaction of that revision ends the stream with
//! an error when it needs its next page.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use quorate::kv::RangeResponse;
use quorate::{KeyValue, Store};
use tonic::{Code, Status};

use super::error::EtcdError;
use super::sending::size_of_keys;
use super::{convert, counters, kv};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};

const PAGE_KEYS: i64 = 4_096;

/// The target size of a message. Keys are added until the message reaches or exceeds this size.
const MESSAGE_BYTES: usize = 1 << 20;

/// Reads the first page, and returns the stream of messages. Only the last message has a header,
/// `more` and `count`. The request must be in key order.
pub(super) async fn start(
    store: Store,
    request: pb::RangeRequest,
) -> Result<BoxStream<'static, Result<pb::RangeStreamResponse, Status>>, EtcdError> {
    let unread = if request.limit > 0 { request.limit } else { i64::MAX };
    let mut request = pb::RangeRequest { limit: unread.min(PAGE_KEYS), ..request };
    let first = kv::read_range(&store, &request).await?;
    metrics::counter!(counters::RANGES).increment(1);
    if request.revision <= 0 {
        request.revision = convert::signed(first.header.revision.get());
    }
    // This member has applied the revision, so the following pages need no quorum.
    request.serializable = true;

    let header = convert::range_header(&first);
    let count = convert::signed(first.count);
    let last = pb::RangeResponse { header, count, ..pb::RangeResponse::default() };
    let mut pages = RangePages { store, request, unread, page: Vec::new().into_iter(), last };
    pages.add(first);
    let messages = stream::try_unfold(Some(pages), async |pages| {
        let Some(mut pages) = pages else { return Ok(None) };
        let response = pages.next_message().await?;
        // Only the last message has a header.
        let pages = response.header.is_none().then_some(pages);
        Ok(Some((pb::RangeStreamResponse { range_response: Some(response) }, pages)))
    });
    Ok(messages.boxed())
}

/// Fails for the options that etcd 3.7.1 does not support in a stream.
pub(super) fn check_supported(request: &pb::RangeRequest) -> Result<(), EtcdError> {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let is_order_supported = match request.sort_order() {
        SortOrder::None => true,
        SortOrder::Ascend => request.sort_target() == SortTarget::Key,
        SortOrder::Descend => false,
    };
    if is_order_supported && filters == [0; 4] {
        return Ok(());
    }
    let text = "RangeStream supports no sort order and no filter by revision: use Range";
    Err(EtcdError::Other(Code::Unimplemented, text.to_owned()))
}

struct RangePages {
    store: Store,
    /// The request for the next page.
    request: pb::RangeRequest,
    /// How many more keys may be read before the client's `limit` is reached.
    unread: i64,
    /// The keys of the current page that have not been sent yet.
    page: std::vec::IntoIter<KeyValue>,
    /// The template for the stream's final message, without keys. Its field `more` is copied from
    /// the most recent page.
    last: pb::RangeResponse,
}

impl RangePages {
    fn add(&mut self, page: RangeResponse) {
        if let Some(kv) = page.kvs.last() {
            self.request.key = Bytes::from([kv.key(), &[0]].concat());
        }
        self.unread -= convert::signed(page.kvs.len() as u64);
        self.request.limit = self.unread.min(PAGE_KEYS);
        self.last.more = page.more;
        self.page = page.kvs.into_iter();
    }

    async fn next_message(&mut self) -> Result<pb::RangeResponse, EtcdError> {
        if self.page.len() == 0 && self.has_next_page() {
            let page = kv::read_range(&self.store, &self.request).await?;
            self.add(page);
        }
        let mut kvs = Vec::new();
        let mut bytes = 0;
        while bytes < MESSAGE_BYTES
            && let Some(kv) = self.page.next()
        {
            bytes += size_of_keys([&kv]);
            kvs.push(convert::key_value(&kv));
        }
        let is_last = self.page.len() == 0 && !self.has_next_page();
        let others = if is_last { self.last.clone() } else { pb::RangeResponse::default() };
        Ok(pb::RangeResponse { kvs, ..others })
    }

    fn has_next_page(&self) -> bool {
        self.last.more && self.unread > 0 && !self.request.count_only
    }
}
