//! Reading wait queues.
//!
//! A read is a round trip on a client, so everything that a decision needs is read together.

use std::time::Duration;

use bytes::Bytes;

use super::is_wait_queue_entry;
use crate::api::call::CallContext;
use crate::api::{KeyRange, KeyValue, Op, OpResponse, RangeResponse, ReservedKey, SortBy, Store};
use crate::base::ids::Revision;
use crate::error::{Error, ErrorKind, Result};

/// The factor by which the page size grows while a read finds no entry. The first page has
/// one key, which is enough if the directory contains only entries.
const PAGE_GROWTH: usize = 16;

/// The maximum number of keys in a queue's directory. The number is limited because each read
/// examines all of them.
const MAX_KEYS: usize = 65_536;

/// The directory of a wait queue, and the entries to read from it.
pub(in crate::coordination) type EntryQuery<'a> = (&'a Bytes, Selection);

/// Which entries of a wait queue to read. Entries are ordered by create revision, oldest first.
#[derive(Clone, Copy, Debug)]
pub(in crate::coordination) enum Selection {
    /// All entries, with their values.
    All,
    /// The oldest entry, with its value.
    First,
    /// All entries before a revision.
    Older(Revision),
    /// Like `Older`, but reads the queue as it was at the given revision. The read fails if that
    /// revision is compacted.
    OlderAt(Revision),
}

/// How recent a read is, and when it times out.
///
/// A serializable read is safe, because it sees all writes whose responses the handle has received.
#[derive(Clone, Copy)]
pub(in crate::coordination) enum ReadMode<'a> {
    Linearizable(&'a CallContext),
    /// Serializable and without a timeout, for a call that waits for other clients.
    Waiting,
}

/// The result of reading wait queues.
pub(in crate::coordination) struct WaitQueueView {
    /// To learn when the result may change, watch for events after this revision.
    pub(in crate::coordination) revision: Revision,
    /// The result of each query, without the keys that are not entries.
    pub(in crate::coordination) entries: Vec<Vec<KeyValue>>,
    /// The caller's own key, which is read after the queries. If its create revision is unchanged,
    /// the key also existed when the queries ran.
    pub(super) own: Option<KeyValue>,
}

impl WaitQueueView {
    /// Returns the result of the last query.
    pub(in crate::coordination) fn into_entries(mut self) -> Vec<KeyValue> {
        self.entries.pop().unwrap_or_default()
    }
}

pub(super) struct WaitQueueReader<'a> {
    pub(super) store: &'a Store,
    pub(super) own_key: Option<&'a Bytes>,
    pub(super) mode: ReadMode<'a>,
}

impl WaitQueueReader<'_> {
    pub(super) async fn read(&self, queries: &[EntryQuery<'_>]) -> Result<WaitQueueView> {
        let mut page_keys = 1;
        'read: loop {
            let ranges = queries
                .iter()
                .map(|(directory, selection)| selection.to_range(directory, page_keys));
            let own = self.own_key.map(|key| Op::range(key.clone()).keys_only());
            let (revision, mut pages) = self.read_ranges(ranges.chain(own).collect()).await?;
            let own_page = if self.own_key.is_some() { pages.pop() } else { None };
            let own = own_page.and_then(|mut page| page.kvs.pop());

            let mut entries = Vec::with_capacity(queries.len());
            for ((directory, selection), mut page) in queries.iter().zip(pages) {
                check_key_count(directory, page.count)?;
                page.kvs.retain(|kv| is_wait_queue_entry(directory, kv));
                if matches!(selection, Selection::First) {
                    if page.kvs.is_empty() && page.more {
                        page_keys *= PAGE_GROWTH;
                        continue 'read;
                    }
                    page.kvs.truncate(1);
                }
                entries.push(page.kvs);
            }
            return Ok(WaitQueueView { revision, entries, own });
        }
    }

    /// Runs the reads in order, in one transaction unless `max_txn_ops` is too small for that.
    ///
    /// Also returns the revision of the first read.
    async fn read_ranges(&self, mut ranges: Vec<Op>) -> Result<(Revision, Vec<RangeResponse>)> {
        // Fail if the node has halted. Its state is still readable, but no longer follows the
        // cluster.
        self.store.check_open()?;
        let max_ops = self.store.backend_limits().max_txn_ops;
        let mut revision = None;
        let mut pages = Vec::new();
        while !ranges.is_empty() {
            let rest = ranges.split_off(max_ops.clamp(1, ranges.len()));
            let txn = self.store.unfenced().txn().then(std::mem::replace(&mut ranges, rest));
            let done = match self.mode {
                ReadMode::Linearizable(context) => context.run(txn).await?,
                ReadMode::Waiting => txn.serializable().timeout(Duration::MAX).await?,
            };
            revision.get_or_insert(done.header.revision);
            pages.extend(done.responses.into_iter().filter_map(|response| match response {
                OpResponse::Range(page) => Some(page),
                _ => None,
            }));
        }
        Ok((revision.unwrap_or_default(), pages))
    }
}

impl Selection {
    /// Returns the range read for this selection. `First` reads `page_keys` keys.
    pub(super) fn to_range(self, directory: &Bytes, page_keys: usize) -> Op {
        let all = Op::range(KeyRange::prefix(directory.clone()));
        let all = all.sort_by(SortBy::CreateRevision).limit(MAX_KEYS);
        let older = |all: Op, position: Revision| {
            all.keys_only().max_create_revision(Revision::new(position.get().saturating_sub(1)))
        };
        match self {
            Self::All => all,
            Self::First => all.limit(page_keys),
            Self::Older(position) => older(all, position),
            Self::OlderAt(position) => older(all, position).at(position),
        }
    }
}

fn check_key_count(directory: &[u8], count: u64) -> Result<()> {
    if count <= MAX_KEYS as u64 {
        return Ok(());
    }
    let name = ReservedKey::parse(directory)
        .map_or_else(|| format!("\"{}\"", directory.escape_ascii()), |key| key.to_string());
    let text = format!(
        "too many keys below {name}: {count} (limit {MAX_KEYS}): let fewer callers wait, and \
         store no data there"
    );
    Err(Error::new(ErrorKind::TooLarge, text))
}
