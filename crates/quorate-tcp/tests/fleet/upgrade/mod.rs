//! Upgrades a cluster of real processes to the format that only tests have, while clients use it.
//!
//! The test program runs itself as each member (`member.rs`). The clients have the previous release
//! all the time, and check each result (`load.rs`).

mod load;
mod member;
mod scenario;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::FormatRange;
use quorate::internals::TRIAL_FORMAT;
use quorate_tcp::internals::wait_until;

use self::load::CheckedLoad;
use self::member::Release;
use self::scenario::{NEWCOMER, UpgradeScenario};

/// Longer than any step takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The test below, which each member process runs too.
const TEST_NAME: &str = "upgrade::clients_notice_no_upgrade_rollback_or_rise_of_the_format";

#[test]
fn clients_notice_no_upgrade_rollback_or_rise_of_the_format() {
    if let Ok(settings) = std::env::var(member::SETTINGS_VARIABLE) {
        member::run(&settings);
        return;
    }
    let old = FormatRange::SUPPORTED.newest().to_string();
    let new = TRIAL_FORMAT.to_string();
    let mut scenario = UpgradeScenario::bootstrap();
    let load = CheckedLoad::start(&scenario);

    let steps = [
        // One member holds the format back.
        ("a", Release::NextHeldBack),
        ("b", Release::Next),
        ("c", Release::Next),
        // The rollback.
        ("a", Release::Previous),
        ("b", Release::Previous),
        ("c", Release::Previous),
        ("a", Release::Next),
        ("b", Release::Next),
    ];
    for (member, release) in steps {
        scenario.install(member, release);
        load.wait_for_progress();
        assert_eq!(scenario.ask_all("format"), [old.as_str(); 3], "{member}: {release:?}");
    }
    assert_eq!(scenario.ask("a", "awaited"), "c", "the rollback has withdrawn the agreement");
    scenario.install("c", Release::Next);
    load.wait_for_progress();
    assert_eq!(scenario.ask_all("format"), [old.as_str(); 3], "the hour has not passed");
    scenario.ask("b", "raise");
    assert_eq!(scenario.ask_all("raised"), [new.as_str(); 3]);
    load.wait_for_progress();

    scenario.processes.stop("a");
    let before = read_files(&scenario.processes.dir("a"));
    assert_eq!(scenario.start("a", Release::Previous), "unsupported");
    scenario.processes.stop("a");
    assert!(
        read_files(&scenario.processes.dir("a")) == before,
        "the refused directory has changed"
    );
    scenario.resume("a", Release::Next);
    load.wait_for_progress();

    assert_eq!(scenario.start(NEWCOMER, Release::Next), "open");
    scenario.ask(NEWCOMER, "announced");
    assert_eq!(scenario.ask_all("format"), [new.as_str(); 4]);
    let client = scenario.connect(&[NEWCOMER]);
    client.put("through the new member", "").wait().unwrap();
    client.disconnect().wait().unwrap();
    load.wait_for_progress();

    load.finish();
    let hashes = scenario.ask_all("hash");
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
