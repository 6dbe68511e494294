use futures_executor::block_on;

use crate::api::Op;
use crate::api::tests::fake::stepping::{open_session, reserved, responding_node};
use crate::error::{ErrorKind, WriteOutcome};
use crate::mvcc::KeyRange;

/// REC-36
#[test]
fn readers_and_writers_have_separate_directories() {
    let (_, store) = responding_node();
    let lock = store.scoped("s/").rw_lock("l");
    let session = open_session(&store);
    let reader = block_on(lock.read().session(&session)).unwrap();
    assert!(reader.key().starts_with(&reserved("#rw-lock/l/read/")) && !reader.is_lost());
    assert!(block_on(lock.try_read().session(&session)).unwrap().is_some());
    assert!(block_on(lock.try_write().session(&session)).unwrap().is_none());
    assert_eq!(
        block_on(store.range(KeyRange::prefix(reserved("s/#rw-lock/l/read/")))).unwrap().count,
        1,
        "HLP-1"
    );
    assert!(block_on(reader.release()).unwrap());
    let writer = block_on(lock.try_write().session(&session)).unwrap().unwrap();
    assert!(
        writer.key().starts_with(&reserved("#rw-lock/l/write/"))
            && format!("{writer:?}").contains("l/write/")
    );
    assert!(block_on(lock.try_read().session(&session)).unwrap().is_none());
    block_on(session.close()).unwrap();
    assert!(writer.is_lost());
    let lost = block_on(writer.store().txn().then(Op::put("k", "v"))).unwrap_err();
    assert!(lost.kind() == ErrorKind::Lost && lost.outcome() == WriteOutcome::NotApplied, "{lost}");
    let new_session = open_session(&store);
    assert!(block_on(store.rw_lock("").read().session(&new_session)).unwrap_err().is_invalid());
}
