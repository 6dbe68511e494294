//! Cursors, with which a range is read page by page at one revision.
//!
//! A cursor only narrows the range of its read, so even a forged one reaches no other key. Its tag
//! detects mistakes: an altered text, or a cursor of another listing.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use twox_hash::XxHash3_64;

use crate::api::Store;
use crate::base::codec::{ByteReader, Encode, decode_all, impl_encode};
use crate::base::ids::{ClusterId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyRange, Order, Query, RangePage, ReservedKeys, SortBy, key_after};

/// A position between two keys of a range, at the revision of a listing.
///
/// A response with a limit has the cursor of its [next page](crate::kv::RangeResponse::next), which
/// [`RangeRead::after`](crate::kv::RangeRead::after) reads. A cursor works on every member and
/// client of its cluster, until its revision is compacted. It keeps no state on a member.
///
/// A cursor prints as text that is safe in a URL, and parses from that text. With the feature
/// `serde`, it is such a string. The text is neither encrypted nor signed: it reveals one key, and
/// a forged cursor can read the same range at any revision that is not compacted.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::kv::Cursor;
///
/// for key in ["a", "b", "c"] {
///     store.put(key, "").await?;
/// }
/// let text = store.range(..).limit(2).await?.next.unwrap().to_string();
///
/// // The second page shows the same revision as the first.
/// store.delete("c").await?;
/// let page = store.range(..).limit(2).after(text.parse::<Cursor>()?).await?;
/// assert_eq!(page.kvs[0].key(), b"c");
/// assert_eq!(page.next, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
#[doc(alias("continue", "page_token"))]
pub struct Cursor {
    pub(super) revision: Revision,
    /// The smallest key after the position, without the prefix of the scope.
    boundary: Bytes,
    /// A hash of the other fields, of the cluster, and of the scope and the range of the listing.
    tag: u64,
}

impl_encode!(struct Cursor { revision, boundary, tag });

impl Cursor {
    fn new(store: &Store, range: &KeyRange, revision: Revision, boundary: Bytes) -> Self {
        let mut bytes = BytesMut::new();
        (store.scope().lease_scope(), range.clone()).encode_to(&mut bytes);
        (revision, boundary.clone()).encode_to(&mut bytes);
        let tag = XxHash3_64::oneshot_with_seed(store.info().cluster.get(), &bytes);
        Self { revision, boundary, tag }
    }

    /// Narrows `query` to the keys after this cursor. `range` is its range without the scope.
    fn narrow(&self, store: &Store, range: &KeyRange, query: &mut Query) -> Result<()> {
        if store.info().cluster == ClusterId::default() {
            let text = "cannot check the cursor: this node has not joined a cluster yet";
            return Err(Error::new(ErrorKind::Unavailable, text));
        }
        let reserved = query.reserved_keys();
        let boundary = store.scope().add_prefix(self.boundary.clone());
        let is_own = *self == Self::new(store, range, self.revision, self.boundary.clone());
        if !is_own || !query.range.contains(&boundary) || reserved.skips(&boundary) {
            return Err(Error::invalid(
                "the cursor was altered, or belongs to another range or cluster: start again \
                 without a cursor",
            ));
        }
        if let Some(at) = query.at.filter(|at| *at != self.revision) {
            let own = self.revision;
            let text = format!("the cursor reads revision {own}, not {at}: remove the option at");
            return Err(Error::invalid(text));
        }
        query.at = Some(self.revision);
        // The start of the whole range decides this, and not that of a page.
        query.skips_reserved = reserved == ReservedKeys::Skipped;
        query.range = match query.order {
            Order::Ascending => query.range.starting_at(boundary),
            Order::Descending => query.range.before(boundary),
        };
        Ok(())
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = BytesMut::new();
        self.encode_to(&mut bytes);
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl fmt::Debug for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cursor({self})")
    }
}

/// Ignores blanks around the text. Fails with [`is_invalid`](Error::is_invalid) if the text is not
/// a cursor. The read detects all other alterations.
impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text.trim()).ok();
        let cursor =
            bytes.and_then(|bytes| decode_all(ByteReader::new(bytes.into()), "cursor").ok());
        cursor.ok_or_else(|| {
            Error::invalid(
                "the cursor is malformed: pass the whole text that the last page has returned",
            )
        })
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Cursor {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Cursor {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// A range read as its caller has described it. Its keys lack the prefix of the scope.
#[derive(Clone, Debug)]
pub(crate) struct PagedQuery {
    pub(super) query: Query,
    pub(super) page: Page,
}

/// Which part of its range a read returns.
#[derive(Clone, Debug)]
pub(super) enum Page {
    /// The caller has not asked for pages.
    Any,
    First,
    After(Cursor),
}

impl PagedQuery {
    pub(crate) fn new(range: KeyRange) -> Self {
        Self { query: Query::of_data(range), page: Page::Any }
    }

    /// Returns the query that a member runs.
    pub(super) fn to_query(&self, store: &Store) -> Result<Query> {
        let range = &self.query.range;
        let mut query = Query { range: store.scope().full_range(range.clone())?, ..self.query };
        match &self.page {
            Page::Any => {}
            // Refuse the first page too. It would have no cursor, and so look like the last one.
            _ if query.sort != SortBy::Key => {
                return Err(Error::invalid(
                    "only a read in the order of the keys has pages: remove sort_by",
                ));
            }
            Page::First => {}
            Page::After(cursor) => cursor.narrow(store, range, &mut query)?,
        }
        Ok(query)
    }

    /// Returns the cursor after `page`, whose keys still have the prefix of the scope.
    pub(super) fn next_cursor(&self, store: &Store, page: &RangePage) -> Option<Cursor> {
        let last = page.kvs.last().filter(|_| page.more && self.query.sort == SortBy::Key)?;
        let last = last.key().get(store.scope().prefix_len()..)?;
        let boundary = match self.query.order {
            Order::Ascending => key_after(last),
            Order::Descending => Bytes::copy_from_slice(last),
        };
        Some(Cursor::new(store, &self.query.range, page.revision, boundary))
    }

    /// Says what a compaction means for a read with a cursor.
    pub(super) fn explain(&self, mut error: Error) -> Error {
        if matches!(self.page, Page::After(_)) && error.is_compacted() {
            error.add_note("the cursor has expired: start again without a cursor");
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::fake::filled_node;

    /// KV-58. Replicas of two releases must understand each other's cursors.
    #[test]
    fn the_text_of_a_cursor_never_changes() {
        let (_, store) = filled_node();
        let cursor = store.range(..).limit(1).wait().unwrap().next.unwrap();
        assert_eq!(cursor.to_string(), "AwJhAPzMprPl3a-ucg");
    }

    /// KV-59
    #[test]
    fn a_forged_cursor_with_a_correct_tag_stays_in_the_range() {
        let (_, store) = filled_node();
        let forge = |range: &KeyRange, boundary: &'static [u8], order| {
            let cursor = Cursor::new(&store, range, Revision::new(3), boundary.into());
            store.range(range.clone()).order(order).after(cursor).wait()
        };
        let range = KeyRange::from("b".."c");
        assert_eq!(forge(&range, b"b", Order::Ascending).unwrap().kvs.len(), 1);
        assert_eq!(forge(&range, b"b", Order::Descending).unwrap().kvs.len(), 0);
        for order in [Order::Ascending, Order::Descending] {
            for boundary in [&b""[..], b"a", b"c", b"z", b"b\xffquorate/lock"] {
                assert!(forge(&range, boundary, order).unwrap_err().is_invalid(), "{boundary:?}");
            }
        }
    }
}
