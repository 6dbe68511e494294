//! The order of the versions of an application.

use std::time::Duration;

use quorate::{Access, Config, ErrorKind, LocalCluster, Result, Store};

use super::cluster::{ClusterChecks, TIMEOUT, assert_says};

fn open(version: &'static str) -> Result<LocalCluster> {
    LocalCluster::open_with(1, move |config| config.application_version(version)).wait()
}

/// Waits until the gate for `version` is closed, and has named the version `running` as too old.
#[track_caller]
fn assert_closed(cluster: &LocalCluster, store: &Store, version: &str, running: &str) {
    cluster.wait_until("the gate names the older version", || {
        let wait = store.wait_for_version(version).timeout(Duration::from_millis(100));
        let Err(error) = wait.wait() else { panic!("{running} opens the gate for {version}") };
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        error.to_string().contains(&format!("has {running}"))
    });
}

/// VER-1
#[test]
fn the_numbers_in_a_pre_release_compare_by_value() -> Result<()> {
    let cluster = open("2.0.0-rc9")?;
    let store = cluster.store_at(0);
    for newer in ["2.0.0-rc10", "2.0.0-rc.10", "2.0.0-RC10", "2.0.0"] {
        assert_closed(&cluster, &store, newer, "2.0.0-rc9");
    }
    for reached in ["2.0.0-rc9", "2.0.0-rc.9", "2.0.0-rc8", "2.0.0-beta10", "1.9"] {
        store.wait_for_version(reached).timeout(TIMEOUT).wait()?;
    }
    Ok(())
}

/// VER-1
#[test]
fn a_version_without_an_order_is_refused_with_what_to_write() -> Result<()> {
    let cluster = open("9999")?;
    let gate = |version| cluster.store_at(0).wait_for_version(version).timeout(TIMEOUT).wait();
    for (typed, advice) in [
        ("2027-1-10", "2027.1.9"),
        ("2027-01-10", "2027.1.9"),
        ("v1.2.0-10-g4815162", "1.2.1-dev.5+gabc1234"),
        ("v1.2.0-rc1-10-gabc1", "1.2.1-dev.5+gabc1234"),
        ("v1.2.0-dirty", "1.2.1-dev.5+gabc1234"),
        ("1.2.0-f00ba47", "1.2.0+abc1234"),
        ("4815162", "1.2.0+abc1234"),
        ("0481516", "1.2.0+abc1234"),
    ] {
        let error = Config::new("a", "a").application_version(typed).validate().unwrap_err();
        assert_says(&error, advice);
        let error = gate(typed).unwrap_err();
        assert!(error.is_invalid(), "{error}");
        assert_says(&error, advice);
    }
    // The gate could not tell this build from build 9.
    assert_says(&gate("1.2+10").unwrap_err(), "wait for 1.2.0");
    Ok(())
}

/// VER-1. The previous release has accepted these versions, and has stated them in this way.
#[test]
fn a_stored_version_without_an_order_opens_no_gate() -> Result<()> {
    let cluster = open("9999")?;
    let store = cluster.store_at(0);
    let connector = cluster.connector(&[0], "worker", Access::all());
    let client = quorate::client::connect(connector.application_version("9999")).wait()?;
    for (stored, newer) in [
        ("4815162.0.0", "2.0.0"),
        ("2027.0.0-1-9", "2027.1.10"),
        ("1.2.0-9-gabc1234", "1.2.1-dev.10"),
        ("2.0.0-rc9", "2.0.0-rc10"),
    ] {
        let scope = [b"\xffquorate/version/", stored.as_bytes()].concat();
        let session = client.scoped(scope).session(TIMEOUT).wait()?;
        assert_closed(&cluster, &store, newer, stored);
        drop(session);
        store.wait_for_version(newer).timeout(TIMEOUT).wait()?;
    }
    Ok(())
}
