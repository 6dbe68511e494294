//! Upgrades a cluster of real processes to the format that only tests have, while clients use it.
//!
//! The test program runs itself as each member (`member.rs`). The clients have the previous release
//! all the time, and check each result (`load.rs`).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and uses processes, threads, files and clocks"
)]

#[path = "../../examples/fleet/addresses.rs"]
mod addresses;
mod cluster;
mod load;
mod member;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate::FormatRange;
use quorate::internals::TRIAL_FORMAT;

use self::cluster::UpgradedCluster;
use self::load::CheckedLoad;
use self::member::Release;

/// Longer than any step takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The test below, which each member process runs too.
const TEST_NAME: &str = "clients_notice_no_upgrade_rollback_or_rise_of_the_format";

#[test]
fn clients_notice_no_upgrade_rollback_or_rise_of_the_format() {
    if let Ok(settings) = std::env::var(member::SETTINGS_VARIABLE) {
        return member::run(&settings);
    }
    let (old, new) = (FormatRange::SUPPORTED.newest().to_string(), TRIAL_FORMAT.to_string());
    let mut cluster = UpgradedCluster::found();
    let load = CheckedLoad::start(&cluster);

    let steps = [
        // One member holds the format back.
        (0, Release::NextHeldBack),
        (1, Release::Next),
        (2, Release::Next),
        // The rollback.
        (0, Release::Previous),
        (1, Release::Previous),
        (2, Release::Previous),
        // The format rises too early here, unless the rollback has withdrawn the agreements.
        (0, Release::Next),
        (1, Release::Next),
    ];
    for (member, release) in steps {
        cluster.restart(member, release);
        load.wait_for_progress();
        assert_eq!(cluster.ask_all("format"), [old.as_str(); 3], "{member}: {release:?}");
    }
    cluster.restart(2, Release::Next);
    assert_eq!(cluster.ask_all("raised"), [new.as_str(); 3]);
    load.wait_for_progress();

    cluster.stop(0);
    let before = read_files(&cluster.dir(0));
    cluster.assert_unsupported(0, Release::Previous);
    assert!(read_files(&cluster.dir(0)) == before, "the refused directory has changed");
    cluster.resume(0, Release::Next);
    load.wait_for_progress();

    cluster.start(3, Release::Next);
    cluster.ask(3, "announced");
    assert_eq!(cluster.ask_all("format"), [new.as_str(); 4]);
    let client = cluster.connect(3..4);
    client.put("through the new member", "").wait().unwrap();
    client.disconnect().wait().unwrap();
    load.wait_for_progress();

    load.finish();
    let hashes = cluster.ask_all("hash");
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// Returns the content of all files in a directory and below it.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(read_files(&path));
        } else {
            let bytes = fs::read(&path).unwrap();
            files.insert(path, bytes);
        }
    }
    files
}

/// Waits for a state that no event announces.
#[track_caller]
fn wait_until(mut is_reached: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_reached() {
        assert!(start.elapsed() < TIMEOUT, "the state is not reached");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}
