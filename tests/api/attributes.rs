//! Attributes, and what else a service needs to describe its member to remote clients.

use std::time::Duration;

use bytes::Bytes;
use quorate::watch::WatchUpdate;
use quorate::{Compare, ErrorKind, KeyRange, Op, WatchId, WriteOutcome};

use super::cluster::{ClusterChecks, TIMEOUT, assert_says, open, open_restored, value};
use super::via::{Via, test_both};

test_both! {
    attributes_are_replicated_apart_from_the_keys,
    attributes_have_limits,
    a_write_of_several_attributes_is_atomic,
    a_transaction_depends_on_attributes,
    the_status_shows_the_quota_and_attributes_work_there,
    a_watcher_of_a_set_has_the_revision_of_its_creation,
}

fn pairs(pairs: &[(&'static str, &'static str)]) -> Vec<(Bytes, Bytes)> {
    pairs.iter().map(|(key, value)| (Bytes::from(*key), Bytes::from(*value))).collect()
}

/// DM-19
fn attributes_are_replicated_apart_from_the_keys(via: Via) {
    let (cluster, stores) = via.open(3);
    let revision = stores[0].put("a/1", "key").wait().unwrap().header.revision;
    let attributes = stores[0].attributes();
    for (key, value) in [("b", "3"), ("a/2", "2"), ("a/1", "old"), ("a/1", "1")] {
        attributes.put(key, value).wait().unwrap();
    }
    let other = stores[1].attributes();
    assert_eq!(other.list("a/").wait().unwrap(), pairs(&[("a/1", "1"), ("a/2", "2")]));
    assert_eq!(other.get("b").wait().unwrap().unwrap(), "3");
    assert_eq!(other.get("a").wait().unwrap(), None);
    assert_eq!([(); 2].map(|()| other.delete("a/2").wait().unwrap()), [true, false]);

    let scoped = stores[2].scoped("a/").attributes();
    scoped.put("3", "").wait().unwrap();
    assert_eq!(scoped.list("").wait().unwrap(), pairs(&[("1", "1"), ("3", "")]));
    let keys = stores[2].range(..).wait().unwrap();
    assert_eq!((keys.header.revision, keys.count), (revision, 1));
    assert_eq!(value(&stores[2], "a/1").unwrap(), b"key");
    cluster.assert_equal_hashes();

    let all = pairs(&[("a/1", "1"), ("a/3", ""), ("b", "3")]);
    assert_eq!(other.list_local("a/1").wait().unwrap(), all[..1]);
    let backup = cluster.path("backup");
    cluster.at(2).backup(&backup).wait().unwrap();
    let restored = open_restored(1, &backup);
    assert_eq!(restored.store_at(0).attributes().list("").wait().unwrap(), all);

    // Without a quorum, and after a restart.
    for member in 0..3 {
        cluster.stop(member).wait().unwrap();
    }
    cluster.start(2).wait().unwrap();
    assert_eq!(cluster.at(2).store().attributes().list_local("").wait().unwrap(), all);
}

/// DM-20
fn attributes_have_limits(via: Via) {
    let (_cluster, store) = via.open_single();
    let attributes = store.attributes();
    let largest = vec![0; 64 << 10];
    let fails = |key: &str, value: &[u8], text| {
        let error = attributes.put(key, value).wait().unwrap_err();
        assert!(error.is_invalid() && error.outcome() == WriteOutcome::NotApplied, "{error}");
        assert_says(&error, text);
    };
    fails("", b"", "the key is empty");
    fails(&"k".repeat(1_025), b"", "1025 bytes (limit 1024)");
    fails("k", &vec![0; (64 << 10) + 1], "65537 bytes (limit 65536)");
    for number in 0..63 {
        attributes.put(number.to_string(), &largest[..]).wait().unwrap();
    }
    fails("63", &largest, "(limit 4194304)");
    assert_eq!(attributes.get("63").wait().unwrap(), None);
    // A replaced value does not count twice.
    attributes.put("0", &largest[..]).wait().unwrap();
    attributes.delete("0").wait().unwrap();
    attributes.put("63", &largest[..]).wait().unwrap();
}

/// DM-19
fn a_write_of_several_attributes_is_atomic(via: Via) {
    let (_cluster, store) = via.open_single();
    let attributes = store.scoped("s/").attributes();
    attributes.write([("a", Some("1")), ("b", Some("old")), ("b", Some("2"))]).wait().unwrap();
    attributes.write([("a", None), ("c", Some("3"))]).wait().unwrap();
    let large = |keys: std::ops::Range<u8>| keys.map(|key| (vec![key], Some(vec![0; 64 << 10])));
    for first in (0..63).step_by(9) {
        store.attributes().write(large(first..first + 9)).wait().unwrap();
    }
    let deletion = [(b"b".to_vec(), None)];
    let error = attributes.write(large(0..1).chain(deletion.clone())).wait().unwrap_err();
    assert_says(&error, "(limit 4194304)");
    let many = (0..=65_535_u16).map(|key| (key.to_be_bytes().to_vec(), None::<Vec<u8>>));
    assert_says(&attributes.write(many.chain(deletion)).wait().unwrap_err(), "65537 (limit 65536)");
    assert_eq!(attributes.list("").wait().unwrap(), pairs(&[("b", "2"), ("c", "3")]));
    // A deletion makes room for an earlier key of the same write.
    let exchange = [(vec![0, 0], Some(vec![0; 64 << 10])), (vec![62], None)];
    store.attributes().write(exchange).wait().unwrap();
}

/// DM-19
#[test]
fn the_version_increases_before_later_revisions_are_visible() {
    let cluster = open(3);
    let before = cluster.at(1).attributes_version();
    let early = cluster.at(1).attributes_changed(before).timeout(Duration::from_millis(1));
    assert_eq!(early.wait().unwrap_err().kind(), ErrorKind::Timeout);
    let mut watcher = cluster.store_at(1).watch("key").start().unwrap();
    let waiting = cluster.at(1).attributes_changed(before);
    let waiting = std::thread::spawn(move || waiting.timeout(TIMEOUT).wait());
    cluster.store_at(0).attributes().put("a", "").wait().unwrap();
    cluster.store_at(0).put("key", "").wait().unwrap();
    watcher.next_timeout(TIMEOUT).unwrap().unwrap();
    let after = cluster.at(1).attributes_version();
    assert!(after > before);
    waiting.join().unwrap().unwrap();
    let endless = cluster.at(1).attributes_changed(u64::MAX);
    let endless = std::thread::spawn(move || endless.wait());
    cluster.stop(1).wait().unwrap();
    assert_eq!(endless.join().unwrap().unwrap_err().kind(), ErrorKind::Closed);
}

/// TXN-21
fn a_transaction_depends_on_attributes(via: Via) {
    let (cluster, stores) = via.open(3);
    let store = stores[1].clone();
    stores[0].attributes().put("alarms/1", "full").wait().unwrap();
    store.put("key", "full").wait().unwrap();
    let holds = |condition| store.txn().when(condition).wait().unwrap().succeeded();
    assert!(holds(Compare::attribute("alarms/1", "full")));
    assert!(!holds(Compare::attribute("alarms/1", "other")));
    assert!(!holds(Compare::attribute("key", "full")));
    assert!(holds(Compare::no_attribute("alarms/")));
    assert!(holds(Compare::no_attribute(KeyRange::prefix("a/"))));
    let scoped = store.scoped("alarms/").txn().when(Compare::attribute("1", "full"));
    assert!(scoped.wait().unwrap().succeeded());

    let put = || {
        let no_alarm = Compare::no_attribute(KeyRange::prefix("alarms/"));
        store.txn().when(no_alarm).then(Op::put("key", "new")).wait().unwrap();
        value(&store, "key").unwrap()
    };
    assert_eq!(put(), b"full");
    stores[2].attributes().delete("alarms/1").wait().unwrap();
    assert_eq!(put(), b"new");
    cluster.assert_equal_hashes();
}

/// `MNT-1`, `DM-19`
fn the_status_shows_the_quota_and_attributes_work_there(via: Via) {
    let (cluster, stores) =
        via.open_with(1, |_, config| config.max_request_bytes(1 << 16).quota_bytes(1 << 16));
    let node = cluster.at(0);
    let store = &stores[0];
    assert_eq!(
        (node.status().store.quota_bytes, node.status().store.is_at_quota),
        (1 << 16, false)
    );
    store.put("large", vec![0; 65_000]).wait().unwrap();
    for key in 1..=u8::MAX {
        let was_at_quota = node.status().store.is_at_quota;
        assert_eq!(store.put(vec![key], "").wait().is_err(), was_at_quota);
        // This put only uses up the quota, and may fail.
        let _ = store.put(vec![key, key], "").wait();
    }
    assert!(node.status().store.is_at_quota);
    store.attributes().put("alarm", "full").wait().unwrap();
    store.delete("large").wait().unwrap();
    assert!(!node.status().store.is_at_quota);
}

/// WAT-40
fn a_watcher_of_a_set_has_the_revision_of_its_creation(via: Via) {
    let (cluster, store) = via.open_single();
    let before = store.put("key", "before").wait().unwrap().header;
    assert_eq!(store.header().unwrap(), before);
    let mut set = store.watch_set();
    let id = set.add(store.watch("key")).unwrap();
    let after = store.put("key", "after").wait().unwrap().header.revision;
    let Ok(Some(WatchUpdate::Batch(_, batch))) = set.next_timeout(TIMEOUT) else { panic!() };
    assert_eq!(batch.events()[0].kv().mod_revision(), after);
    assert_eq!(set.created_revision(id), Some(before.revision));
    assert_eq!(set.created_revision(WatchId::new(7)), None);
    via.stop(&cluster, &store);
    assert_eq!(store.header().unwrap_err().kind(), ErrorKind::Closed);
}
