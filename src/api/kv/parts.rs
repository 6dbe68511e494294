//! A deletion in parts: a loop of ordinary deletions, each of which fits into one log entry.

use bytes::Bytes;

use super::{Delete, DeleteMethod};
use crate::api::Call;
use crate::api::call::{CallContext, MethodCall};
use crate::api::response::DeleteResponse;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyRange;
use crate::state_machine::MAX_CHANGES;
use crate::state_machine::reserved::protected_prefix;
use crate::state_machine::txn::DeleteCommand;

/// The number of keys in a part. The rest of the entry is for keys that are put after the read.
const PART_KEYS: usize = MAX_CHANGES / 2;

impl Delete {
    /// Deletes the range in parts of up to 2,500 keys, so that other writes wait for only one.
    ///
    /// The call deletes the same keys as a plain delete, in their order, but it is **not atomic**.
    /// Each part has its own revision, and a key that is put meanwhile can remain. The response
    /// has the header of the last part, and the deleted keys of all parts.
    ///
    /// Each part takes a read and a write, and the [timeout](Self::timeout) of the deletion applies
    /// to each of them. A call that is dropped starts no further part.
    ///
    /// # Errors
    ///
    /// The errors of [`Delete`] and of [`RangeRead`](crate::kv::RangeRead): the handle needs the
    /// access to read the range. After the first deleted key, the [outcome](Error::outcome) of an
    /// error is unknown. Repeat the call to delete the rest.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// store.put("sessions/7", "expired").await?;
    /// let response = store.delete(quorate::KeyRange::prefix("sessions/")).in_parts().await?;
    /// assert_eq!(response.deleted, 1);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn in_parts(self) -> Call<DeleteResponse> {
        let delete = self.call.method().delete.clone();
        let timeout = self.call.timeout();
        Call::new(self.call.store(), async move |context| {
            delete_in_parts(&context.with_request_timeout(timeout), &delete, PART_KEYS).await
        })
    }
}

async fn delete_in_parts(
    context: &CallContext,
    delete: &DeleteCommand,
    mut part_keys: usize,
) -> Result<DeleteResponse> {
    let (mut total, mut rest) = delete_part(context, delete, &delete.range, &mut part_keys).await?;
    while let Some(range) = rest {
        let mark =
            |error: Error| if total.deleted > 0 { error.with_unknown_outcome() } else { error };
        let (part, next) =
            delete_part(context, delete, &range, &mut part_keys).await.map_err(mark)?;
        total.header = part.header;
        total.deleted += part.deleted;
        total.prev_kvs.extend(part.prev_kvs);
        rest = next;
    }
    Ok(total)
}

/// Deletes the first keys of `rest`, which is the end of the range of `delete`. Returns the
/// response, and the range that is then left.
async fn delete_part(
    context: &CallContext,
    delete: &DeleteCommand,
    rest: &KeyRange,
    part_keys: &mut usize,
) -> Result<(DeleteResponse, Option<KeyRange>)> {
    let end = find_part_end(context, &delete.range, rest, part_keys).await?;
    let range = end.as_ref().map_or_else(|| rest.clone(), |end| (rest.start()..&end[..]).into());
    let request = |range| {
        let method = DeleteMethod { delete: DeleteCommand { range, prev: delete.prev } };
        Delete { call: MethodCall::new(&context.store, method) }
    };
    let response = if end.is_some() && *rest == delete.range {
        // The branch that never runs needs the access to the whole range. So a caller without it
        // deletes nothing.
        let txn = context.store.txn().then(request(range)).or_else(request(rest.clone()));
        context.run(txn).await?.delete(0)?.clone()
    } else {
        context.run(request(range)).await?
    };
    let left = end.map(|start| match rest.end() {
        Some(end) => KeyRange::from(&start[..]..end),
        None => KeyRange::from(start..),
    });
    Ok((response, left))
}

/// Returns the start of the next part, or `None` if `rest` fits into one part.
async fn find_part_end(
    context: &CallContext,
    whole: &KeyRange,
    rest: &KeyRange,
    part_keys: &mut usize,
) -> Result<Option<Bytes>> {
    if rest.single().is_some() {
        return Ok(None);
    }
    let page = loop {
        match context.run(context.store.range(rest.clone()).keys_only().limit(*part_keys)).await {
            // A response to a client has a size limit, which a page of long keys can exceed.
            Err(error) if error.kind() == ErrorKind::TooLarge && *part_keys > 1 => *part_keys /= 2,
            page => break page?,
        }
    };
    let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(None) };

    // A deletion that starts among reserved keys deletes them. So no part may start among those
    // that the whole deletion skips.
    let scope = context.store.scope();
    let whole = scope.full_range(whole.clone())?;
    let last = scope.full_key(Bytes::copy_from_slice(last.key()))?;
    let next = match protected_prefix(whole.start(), &last) {
        Some(skipped) => KeyRange::prefix(skipped).end().map(Bytes::copy_from_slice),
        None => Some([&last[..], b"\0"].concat().into()),
    };
    let next = next.filter(|next| whole.contains(next));
    Ok(next.map(|next| next.slice(scope.prefix().len()..)))
}

#[cfg(test)]
mod tests {
    use futures_executor::block_on;

    use super::*;
    use crate::api::Store;
    use crate::api::tests::fake::{FakeMode, fake_node};
    use crate::error::WriteOutcome;

    /// Keys of the application, between the reserved keys of two scopes and of the whole store.
    const KEYS: [&[u8]; 12] = [
        b"a/1",
        b"a/2",
        b"a/\xffquorate/lock/l/1",
        b"a/\xffquorate/lock/l/2",
        b"a/\xffquorate/lock/l/3",
        b"b/1",
        b"b/1\0",
        b"b/\xffquorate/lock/l/1",
        b"b/\xffquorate/lock/l/2",
        b"c",
        b"\xffquorate/lock/l/1",
        b"\xffquorate/lock/l/2",
    ];

    fn fill(store: &Store) {
        for key in KEYS {
            store.put(key, "value").wait().unwrap();
        }
    }

    fn start(store: &Store, range: KeyRange, part_keys: usize) -> Call<DeleteResponse> {
        let delete = DeleteCommand { range, prev: true };
        Call::new(store, async move |context| delete_in_parts(&context, &delete, part_keys).await)
    }

    /// KV-57
    #[test]
    fn the_parts_delete_the_keys_that_one_deletion_would() {
        let starts = KEYS.map(|key| KeyRange::from(key..));
        let ends = KEYS.map(|key| KeyRange::from(KEYS[2]..key));
        let others = [KeyRange::all(), KeyRange::key("c"), KeyRange::prefix("none")];
        for range in starts.into_iter().chain(ends).chain(others) {
            for scope in [None, Some("a/"), Some("b")] {
                let deleted = |part_keys: Option<usize>| {
                    let (_node, store) = fake_node(FakeMode::RespondAtOnce);
                    fill(&store);
                    let store = scope.map_or_else(|| store.clone(), |scope| store.scoped(scope));
                    let response = match part_keys {
                        Some(keys) => start(&store, range.clone(), keys).wait(),
                        None => store.delete(range.clone()).prev_values().wait(),
                    };
                    response.map(|response| (response.deleted, response.prev_kvs)).unwrap()
                };
                for keys in 1..4 {
                    assert_eq!(deleted(Some(keys)), deleted(None), "{range:?} {scope:?} {keys}");
                }
            }
        }
    }

    /// KV-57
    #[test]
    fn each_part_has_a_revision_and_the_timeout() {
        let (node, store) = fake_node(FakeMode::RespondAtOnce);
        for key in 0..=PART_KEYS {
            store.put(key.to_string(), "").wait().unwrap();
        }
        node.take_log();
        let delete = store.delete(..).timeout(std::time::Duration::from_secs(7));
        let response = block_on(delete.in_parts()).unwrap();
        let keys = PART_KEYS as u64 + 1;
        assert_eq!((response.deleted, response.header.revision.get()), (keys, 1 + keys + 2));
        let requests = ["read", "write", "read", "write"];
        assert_eq!(node.take_log(), requests.map(|what| format!("{what}, 7s, Async")));
    }

    /// KV-57
    #[test]
    fn an_error_after_the_first_part_has_an_unknown_outcome() {
        for (responses, outcome) in [(1, WriteOutcome::NotApplied), (2, WriteOutcome::Unknown)] {
            let (node, store) = fake_node(FakeMode::RespondAtOnce);
            fill(&store);
            node.set_mode(FakeMode::Hold);
            let mut call = start(&store, KeyRange::all(), 1);
            for _ in 0..responses {
                assert!(futures_util::FutureExt::now_or_never(&mut call).is_none());
                node.respond();
            }
            node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
            let error = block_on(call).unwrap_err();
            assert_eq!((error.kind(), error.outcome()), (ErrorKind::Overloaded, outcome));
        }
    }
}
