//! Closing a node: all callers get a response, all threads end, and the directory is unlocked.

use std::sync::Arc;
use std::time::Duration;

use shuttle::future::block_on;

use super::lone::{Lone, write};
use super::{PATIENCE, end, start, told, while_time_passes};
use crate::node::node_api::SubmitMode;
use crate::{NodeId, Result, WriteOutcome};

/// A timeout that expires before any other.
const DEADLINE: Duration = Duration::from_millis(10);

/// Returns whether a call succeeded. If not, checks that it failed because the node is closed.
fn done<T>(answer: Result<T>) -> bool {
    told(answer).map_err(|error| assert!(error.is_closed(), "{error:?}")).is_ok()
}

/// Closes a node while all kinds of callers and a thread of the transport use it.
pub fn everybody_is_told() {
    let lone = Lone::lead();
    let (disk, store, inbox) = (lone.disk.clone(), lone.store(), lone.shared.inbox());
    let node = lone.run();
    let lent = start({
        let store = store.clone();
        move || done(store.put("a", "v").wait())
    });
    let awaited = start({
        let store = store.clone();
        move || done(block_on(store.put("b", "v")))
    });
    let reads = start({
        let store = store.clone();
        move || done(block_on(store.get("a")))
    });
    let delivers = start(move || {
        let error =
            inbox.deliver(NodeId::new(7), b"x".to_vec()).expect_err("the envelope is invalid");
        assert!(error.is_closed() || error.is_corrupt() || error.is_invalid(), "{error:?}");
        inbox.report_unreachable(NodeId::new(7));
    });
    node.close(PATIENCE).wait().expect("the node can be closed");
    assert!(disk.is_free(), "the directory is still locked");
    let acknowledged = [("a", end(lent)), ("b", end(awaited))];
    end(reads);
    end(delivers);
    let error = store.put("c", "v").wait().expect_err("the node is closed");
    assert!(error.is_closed() && error.outcome() == WriteOutcome::NotApplied, "{error:?}");
    disk.check();
    let again = Lone::lead_again(&disk);
    for (key, acknowledged) in acknowledged {
        let read = again.store().get(key).serializable().wait().expect("the node is open");
        assert!(read.kv.is_some() || !acknowledged, "{key} was acknowledged, but is missing");
    }
}

/// Closes a node while the disk blocks a write for longer than the timeout.
///
/// When the disk continues, the directory is unlocked, although handles of the node still exist.
pub fn a_held_write_gives_it_up_later() {
    let lone = Lone::lead();
    let (disk, store) = (lone.disk.clone(), lone.store());
    let node = lone.run();
    disk.hold_writes();
    let callers = [true, false].map(|lent| {
        let store = store.clone();
        start(move || {
            let put = store.put("a", "v");
            done(if lent { put.wait() } else { block_on(put) })
        })
    });
    disk.wait_for_one_held();
    let error =
        while_time_passes(move || node.close(DEADLINE).wait()).expect_err("the disk is blocked");
    assert!(error.is_timeout(), "{error:?}");
    assert!(!disk.is_free(), "a thread still uses the disk");
    disk.let_go();
    for caller in callers {
        end(caller);
    }
    disk.wait_until_free();
    disk.check();
    drop(store);
}

/// Closes a node while the disk blocks the preparation of the next segment, with the same result.
pub fn held_housekeeping_gives_it_up_later() {
    let lone = Lone::lead();
    let (disk, store) = (lone.disk.clone(), lone.store());
    let node = lone.run();
    disk.hold_housekeeping();
    // This write fills the segment. Its caller awaits the response, so the log thread does the
    // work.
    block_on(store.put("a", vec![0; 70 << 10])).expect("the node leads");
    disk.wait_for_one_held();
    let error =
        while_time_passes(move || node.close(DEADLINE).wait()).expect_err("the disk is blocked");
    assert!(error.is_timeout(), "{error:?}");
    disk.let_go();
    disk.wait_until_free();
    disk.check();
    drop(store);
}

/// Closes the log with a timeout that expires while another thread finishes its use of the log.
///
/// One of the two threads must close the log.
pub fn who_is_last_closes_the_log() {
    let lone = Lone::lead();
    let shared = &lone.shared;
    let first = write(shared, SubmitMode::Async, PATIENCE).expect("the node is open");
    let writes = start({
        let shared = Arc::clone(shared);
        move || shared.log.write_batch(&shared)
    });
    let closes = start({
        let shared = Arc::clone(shared);
        move || shared.log.close(Duration::ZERO)
    });
    end(writes).expect("the disk works");
    if let Err(error) = end(closes) {
        assert!(error.is_timeout(), "{error:?}");
    }
    let second = write(shared, SubmitMode::Async, PATIENCE).expect("the node is open");
    assert!(!shared.log.write_batch(shared).expect("the disk works"), "the log is still open");
    drop((first, second));
}

/// Closes a node that halts at the same time. Failed calls report one of the two reasons.
pub fn it_halts_meanwhile() {
    let lone = Lone::lead();
    let (disk, store) = (lone.disk.clone(), lone.store());
    let node = lone.run();
    let callers = [true, false].map(|lent| {
        let store = store.clone();
        start(move || {
            let put = store.put("a", "v");
            if let Err(error) = told(if lent { put.wait() } else { block_on(put) }) {
                assert!(error.is_closed() || error.is_halted(), "{error:?}");
            }
        })
    });
    let fails = start({
        let disk = disk.clone();
        move || disk.fail()
    });
    if let Err(error) = node.close(PATIENCE).wait() {
        assert!(error.is_halted(), "{error:?}");
    }
    assert!(disk.is_free(), "the directory is still locked");
    callers.into_iter().for_each(end);
    end(fails);
    disk.check();
}
