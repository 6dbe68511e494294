//! Writes that are in flight when their fence is lost, so that only the cluster can reject them.

use std::pin::Pin;

use super::*;
use crate::api::Access;
use crate::error::{ErrorKind, Result, WriteOutcome};

type FencedWrite = fn(&Store, &Session) -> Pin<Box<dyn Future<Output = Result<()>>>>;

fn boxed<T>(
    call: impl Future<Output = Result<T>> + 'static,
) -> Pin<Box<dyn Future<Output = Result<()>>>> {
    Box::pin(async { call.await.map(drop) })
}

const WRITES: [FencedWrite; 13] = [
    |store, _| boxed(store.put("k", "2")),
    |store, _| boxed(store.delete("k")),
    |store, _| boxed(store.scoped("s/").restricted(Access::all()).with_share("a").put("k", "")),
    |store, _| boxed(store.txn().when(Compare::absent("k")).or_else(Op::delete("k"))),
    |store, _| boxed(store.txn().then(Op::get("k"))),
    |store, _| boxed(store.transact(async |tx| tx.put("k", "2"))),
    |store, _| boxed(store.queue("q").enqueue("job")),
    |store, _| boxed(store.queue("q").clear()),
    |store, session| boxed(store.queue("q").claim().session(session)),
    |store, session| boxed(store.lock("m").acquire().session(session)),
    |store, session| boxed(store.barrier("b").set_with(session)),
    |store, session| boxed(store.revoke(session.lease())),
    |store, _| boxed(store.compact(Revision::new(2))),
];

/// REC-14, REC-50
#[test]
fn the_cluster_checks_every_fence_of_every_write() {
    for (number, write) in WRITES.iter().enumerate() {
        for lost in 0..2 {
            let (node, store) = responding_node();
            let session = open_session(&store);
            store.txn().then((Op::put("k", "1"), store.queue("q").enqueue("job"))).wait().unwrap();
            let outer = store.lock("outer").acquire().session(&session).wait().unwrap();
            let guards = [acquired(outer.store(), &session), outer];

            node.set_mode(FakeMode::Hold);
            let mut late = write(guards[0].store(), &session);
            assert!(poll_once(&mut late).is_none(), "write {number}");
            let requests = node.take_held();
            node.set_mode(FakeMode::RespondAtOnce);
            let deleted = store.delete(guards[lost].key().clone()).wait().unwrap();
            node.hold(requests);
            node.respond();

            let error = notify_and_poll(&node, &mut late).unwrap().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Lost);
            assert_eq!(error.outcome(), WriteOutcome::NotApplied, "write {number}: {error}");
            assert_eq!(store.header().unwrap().revision, deleted.header.revision);
            assert_eq!(guards[1].is_lost(), lost == 1);
        }
    }
}
