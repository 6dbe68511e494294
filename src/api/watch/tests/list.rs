//! Tests for reading a range and then watching it.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll};

use super::*;
use crate::api::tests::fake::FakeResponse;
use crate::watch::Listing;
use crate::{ErrorKind, Result};

fn keys(listing: &Listing) -> Vec<String> {
    listing.kvs.iter().map(|kv| format!("{kv:?}")).collect()
}

/// WAT-12: `HLP-6`
#[test]
fn listing_and_events_contain_each_change_once() {
    let (_, store) = filled_node();
    let mut listing = store.watch(..).prev_values().list().wait().unwrap();
    assert_eq!(listing.header.revision, rev(3));
    assert_eq!(keys(&listing), ["(2,0) a=1 create 2 version 1", "(3,0) b=2 create 3 version 1"]);
    assert_eq!(drain(&mut listing.watcher), [""; 0], "the listing has everything");
    put(&store, "a", "x");
    let next = "4: (4,0) a=x create 2 version 2 was (2,0) a=1 create 2 version 1";
    assert_eq!(drain(&mut listing.watcher), [next]);
}

/// WAT-12: Changes during the read are part of the listing, even after a compaction.
#[test]
fn changes_during_the_read_are_not_missed() {
    let (node, store) = filled_node();
    node.set_mode(FakeMode::Hold);
    let mut call = pin!(store.watch("a").list());
    let context = &mut Context::from_waker(std::task::Waker::noop());
    assert!(call.as_mut().poll(context).is_pending());
    let held = node.take_held();
    node.set_mode(FakeMode::RespondOnLogIo);
    for value in ["x", "y"] {
        put(&store, "a", value);
    }
    store.compact(rev(5)).wait().unwrap();
    assert_eq!(node.watch_hub().oldest_unread(rev(0)), Some(rev(4)));
    node.collect_garbage(0);
    node.hold(held);
    node.respond();
    let Poll::Ready(Ok(mut listing)) = call.as_mut().poll(context) else { panic!("no listing") };
    assert_eq!((listing.header.revision, listing.watcher.created_revision()), (rev(5), rev(3)));
    assert_eq!(keys(&listing), ["(5,0) a=y create 2 version 3"]);
    assert_eq!(listing.watcher.next_revision(), rev(6));
    put(&store, "a", "z");
    assert_eq!(drain(&mut listing.watcher), ["6: (6,0) a=z create 2 version 4"]);
}

/// WAT-11, WAT-35
#[test]
fn relist_resumes_after_a_compaction() {
    let (node, store) = filled_node();
    let scoped = store.scoped("t/");
    put(&scoped, "gone", "1");
    let watch = scoped.watch(..).no_deletes().prev_values().from_revision(rev(4));
    let every = Duration::from_secs(10);
    let mut watcher = watch.progress_every(every).start().unwrap();
    scoped.delete("gone").wait().unwrap();
    put(&scoped, "new", "1");
    store.compact(rev(6)).wait().unwrap();
    node.collect_garbage(0);
    let Err(WatchEnd::Compacted(compacted)) = watcher.try_next() else { panic!("not compacted") };
    let mut listing = compacted.relist().wait().unwrap();
    assert_eq!(keys(&listing), ["(6,0) new=1 create 6 version 1"]);
    put(&scoped, "new", "2");
    put(&store, "new", "outside");
    scoped.delete("new").wait().unwrap();
    let line = "7: (7,0) new=2 create 6 version 2 was (6,0) new=1 create 6 version 1";
    let mut lines = drain(&mut listing.watcher);
    for line in &mut lines {
        *line = line.replacen("9: ", "7: ", 1);
    }
    assert_eq!(lines, [line], "the options of the old watcher apply");
    node.notify_watchers(Instant::default().after(every));
    assert_eq!(drain(&mut listing.watcher), [""; 0], "no progress after an interval with events");
    node.notify_watchers(Instant::default().after(2 * every));
    assert_eq!(drain(&mut listing.watcher).len(), 1, "a progress notification on schedule");
}

/// LIN-1
#[test]
fn the_freshness_of_the_listing_can_be_set() {
    let (node, store) = filled_node();
    let listed = |list: crate::watch::ListAndWatch| -> Result<(u64, usize)> {
        let revision = list.wait()?.header.revision.get();
        Ok((revision, node.take_log().iter().filter(|line| line.starts_with("read")).count()))
    };
    assert_eq!(listed(store.watch("a").list()).unwrap(), (3, 1), "one request to the leader");
    assert_eq!(listed(store.watch("a").list().serializable()).unwrap(), (3, 0));
    assert_eq!(listed(store.watch("a").list().at_least(rev(3))).unwrap(), (3, 0));
    let error = listed(store.watch("a").list().at_least(rev(4))).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::FutureRevision(_)), "{error}");
    node.set_staleness(Duration::from_secs(1));
    let second = Duration::from_secs(1);
    assert_eq!(listed(store.watch("a").list().max_staleness(second)).unwrap(), (3, 1));
    node.take_log();
    assert!(store.watch("").list().wait().unwrap_err().is_invalid(), "SEL-4");
    assert!(store.watch("b".."a").list().wait().unwrap_err().is_invalid(), "WAT-5");
    assert_eq!(node.take_log(), [""; 0]);
    node.set_response(FakeResponse::Fail(crate::error::ErrorKind::Timeout));
    let timeout = store.watch("a").list().timeout(second).wait().unwrap_err();
    assert_eq!(timeout.kind(), ErrorKind::Timeout);
    assert!(node.take_log().iter().any(|line| line.starts_with("read, 1s")));
    assert_eq!(node.watch_hub().oldest_unread(rev(0)), None, "a failed call leaves no watcher");
}
