//! Invalid requests: the error names the cause, and the data does not change.

use std::time::Duration;

use quorate::{Config, Error, ErrorKind, KeyRange, LocalNetwork, Node, Revision, WriteOutcome};

use super::cluster::ClusterChecks;
use super::via::{Via, test_both};

test_both! {
    a_wrong_request_changes_nothing,
    compacted_revisions_cannot_be_read,
}

#[track_caller]
fn assert_message(error: &Error, parts: &[&str]) {
    let text = error.to_string();
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text:?}");
    }
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{text}");
}

/// `SEL-4`, `SEL-10`, `KV-2`, `CMP-1`, `ERR-10`
fn a_wrong_request_changes_nothing(via: Via) {
    let (cluster, stores) = via.open_with(1, |_, config| config.max_request_bytes(2_048));
    let store = stores[0].clone();
    let now = store.put("k", "v").wait().unwrap().header.revision;
    let before = cluster.at(0).hash().wait().unwrap();

    for empty in [
        store.put("", "v").wait().map(drop),
        store.get("").wait().map(drop),
        store.delete("").wait().map(drop),
        store.range(KeyRange::key("")).wait().map(drop),
    ] {
        let error = empty.unwrap_err();
        assert!(error.is_invalid(), "{error}");
        assert_message(&error, &["empty"]);
    }
    let error = store.put("k", vec![0; 2_048]).wait().unwrap_err();
    assert!(error.is_invalid() && error.kind() == ErrorKind::TooLarge, "{error}");
    assert_message(&error, &["max_request_bytes", "2048"]);

    let future = Revision::new(now.get() + 1);
    for error in [
        store.get("k").at(future).wait().unwrap_err(),
        store.range(..).at(future).wait().unwrap_err(),
        store.compact(future).wait().unwrap_err(),
    ] {
        assert!(matches!(error.kind(), ErrorKind::FutureRevision(_)), "{error}");
        assert_message(&error, &[&future.to_string(), &now.to_string()]);
    }
    assert_eq!(cluster.at(0).status().store.revision, now);
    // The rejected requests changed no data.
    assert_eq!(store.get("k").wait().unwrap().kv.unwrap().value(), b"v");
    assert_eq!(cluster.at(0).hash().wait().unwrap().revision, before.revision);
}

/// `CMP-1`, `KV-2`, `ERR-9`
fn compacted_revisions_cannot_be_read(via: Via) {
    let (_cluster, store) = via.open_single();
    let first = store.put("k", "one").wait().unwrap().header.revision;
    let second = store.put("k", "two").wait().unwrap().header.revision;
    store.compact(second).wait().unwrap();
    for error in [
        store.get("k").at(first).wait().unwrap_err(),
        store.range(..).at(first).wait().unwrap_err(),
        store.compact(first).wait().unwrap_err(),
        store.compact(second).wait().unwrap_err(),
    ] {
        assert!(error.is_compacted(), "{error}");
        assert_eq!(error.kind(), ErrorKind::Compacted(second));
        assert_message(&error, &["compacted", &second.to_string()]);
    }
}

/// `CFG-9`, `CFG-39`: the unit tests of `Config` cover the other rules.
#[test]
fn a_wrong_setting_leaves_nothing_on_disk() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("a");
    let config = Config::new("a", &dir)
        .bootstrap_if_all_empty(true)
        .heartbeat_interval(Duration::from_millis(100))
        .election_timeout(Duration::from_millis(499));
    let error = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    assert_message(&error, &["election_timeout", "499ms", "500ms"]);
    assert!(!dir.exists());
}
