//! The log queue: any thread that finds the log idle writes all queued writes.
//!
//! Only one thread at a time uses the log, and no write waits for a thread that was not woken.

use std::sync::Arc;

use shuttle::future::block_on;

use super::disk::Disk;
use super::lone::{Lone, write};
use super::{PATIENCE, all_answered, end, start, told};
use crate::ids::Index;
use crate::node::node_api::SubmitMode;

/// The size of a value that takes more than a third of a segment, in bytes.
const LARGE: usize = 30 << 10;

/// Writes with the callers' threads and the log thread at the same time.
///
/// All writes must be acknowledged, and the directory must contain them after the node is closed.
pub fn what_is_acknowledged_is_there() {
    let lone = Lone::lead();
    let (disk, store, shared) = (lone.disk.clone(), lone.store(), Arc::clone(&lone.shared));
    let node = lone.run();
    let lent = ["a", "b"].map(|key| {
        let store = store.clone();
        start(move || {
            for _ in 0..2 {
                store.put(key, "v").wait().expect("the node leads");
            }
        })
    });
    // The next two callers do not write the log. The log thread or another caller does it for them.
    let queued =
        start(move || write(&shared, SubmitMode::Async, PATIENCE).expect("the node is open"));
    let awaited = start({
        let store = store.clone();
        move || drop(block_on(store.put("c", "v")).expect("the node leads"))
    });
    end(queued).recv().expect("there is a response").expect("the node leads");
    lent.into_iter().for_each(end);
    end(awaited);
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
    disk.check();
    for (key, count) in [("a", 2), ("b", 2), ("c", 1), ("k", 1)] {
        assert_eq!(versions(&disk, key), count, "{key}");
    }
}

/// Opens the directory, and returns how often the key was written.
fn versions(disk: &Disk, key: &'static str) -> u64 {
    let again = Lone::lead_again(disk);
    let read = again.store().get(key).serializable().wait().expect("the node is open");
    read.kv.map_or(0, |kv| kv.version())
}

/// Releases segments while another thread uses the log. The log thread must still release them.
pub fn what_may_go_goes() {
    let lone = Lone::lead();
    let (disk, store, shared) = (lone.disk.clone(), lone.store(), Arc::clone(&lone.shared));
    for _ in 0..3 {
        let put = start({
            let store = store.clone();
            move || store.put("large", vec![0; LARGE]).wait()
        });
        end(put).expect("the node leads");
    }
    let node = lone.run();
    let lent = start(move || store.put("a", "v").wait());
    let told = start(move || shared.log.release(Index::new(u64::MAX)));
    end(told);
    disk.wait_for_a_spare();
    end(lent).expect("the node leads");
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
    disk.check();
}

/// Lets a sync fail while other writes are queued. Their callers must get an error.
///
/// Nothing may be written to the log after the failure.
pub fn nothing_is_written_behind_a_failure() {
    let lone = Lone::lead();
    let (disk, store, shared) = (lone.disk.clone(), lone.store(), Arc::clone(&lone.shared));
    let node = lone.run();
    let lent = ["a", "b"].map(|key| {
        let store = store.clone();
        start(move || store.put(key, "v").wait())
    });
    let awaited = start({
        let store = store.clone();
        move || block_on(store.put("c", "v"))
    });
    let fails = start({
        let disk = disk.clone();
        move || disk.fail()
    });
    end(fails);
    let answers = lent.into_iter().chain([awaited]).map(|caller| told(end(caller)));
    for error in answers.filter_map(crate::Result::err) {
        assert!(error.is_halted(), "{error:?}");
    }
    // All syncs fail from now on. This write causes a failure, or finds that the node has halted.
    let error = store.put("d", "v").wait().expect_err("the disk fails");
    assert!(error.is_halted(), "{error:?}");
    assert!(shared.halted.get().is_some());
    assert!(node.close(PATIENCE).wait().expect_err("the node has halted").is_halted());
    assert!(disk.is_free(), "the directory is still locked");
    disk.check();
}
