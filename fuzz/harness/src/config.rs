//! Fuzz target: configurations from files and from code.
//!
//! The target checks that:
//! - A file is rejected with an error message, or becomes a `Config` (feature `serde`).
//! - `validate` rejects a `Config` that violates a rule, with an error message. A valid `Config`
//!   results in settings within the limits that the core relies on. A node can open with that
//!   `Config` on an empty disk, and can then reopen, unless its name or its token is mistyped
//!   (`CFG-39`).
//! - Opening bootstraps a cluster only for a single voter with `bootstrap_if_all_empty` and no
//!   other seed (`BST-21`). Every other node leaves the disk empty.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::input::CaseReader;
use quorate::internals::{
    Instant, MachineLimits, SecretSeed, Settings, TICKS_PER_HEARTBEAT, open_with_limits,
    with_data_dir, with_name,
};
use quorate::{Config, ErrorKind};
use quorate_sim::MemoryDisk;

/// A case that starts with this byte is parsed as a JSON file.
pub(super) const FILE: u8 = b'{';

/// Runs a case, which is a JSON file or a list of values for any of the settings.
pub fn config(data: &[u8]) {
    if data.first() == Some(&FILE) {
        from_file(data);
    } else {
        check(&from_values(&mut CaseReader::new(data)));
    }
}

fn from_file(data: &[u8]) {
    match serde_json::from_slice::<Config>(data) {
        Ok(config) => check(&config),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Returns a valid configuration with the changes that the case contains.
fn from_values(input: &mut CaseReader<'_>) -> Config {
    let mut config = Config::new("a", "data").bootstrap_if_all_empty(true);
    for _ in 0..25 {
        if input.is_empty() {
            break;
        }
        let setting = input.byte();
        config = change_setting(config, setting % 41, input);
    }
    config
}

fn change_setting(config: Config, setting: u8, input: &mut CaseReader<'_>) -> Config {
    match setting {
        0 => with_name(config, text(input)),
        1 => with_data_dir(config, PathBuf::from(text(input))),
        2 => config.wal_dir(text(input)),
        3 => config.seeds((0..input.below(36)).map(|_| text(input))),
        4 => config.bootstrap_if_all_empty(input.flag()),
        5 => config.cluster_token(text(input)),
        6 => config.heartbeat_interval(read_duration(input)),
        7 => config.election_timeout(read_duration(input)),
        8 => config.request_timeout(read_duration(input)),
        9 => config.snapshot_count(input.number()),
        10 => config.snapshot_log_bytes(input.number()),
        11 => config.snapshot_catchup_entries(input.number()),
        12 => config.max_snapshots(count(input)),
        13 => config.segment_bytes(input.number()),
        14 => config.max_request_bytes(count(input)),
        15 => config.max_message_bytes(count(input)),
        16 => config.max_pending_requests(count(input)),
        17 => config.max_pending_bytes(count(input)),
        18 => config.max_inflight_appends(count(input)),
        19 => config.retain_revisions(input.number()),
        20 => config.retain_time(read_duration(input)),
        21 => config.retain_bytes(input.number()),
        22 => config.max_pinned_revisions(input.number()),
        23 => config.quota_bytes(input.number()),
        24 => config.voters(count(input)),
        25 => config.autopilot(input.flag()),
        26 => config.remove_after(read_duration(input)),
        27 => config.address(text(input)),
        28 => config.zone(text(input)),
        29 => config.may_vote(input.flag()),
        30 => config.max_txn_ops(count(input)),
        31 => config.memory_bytes(input.number()),
        32 => config.value_memory_bytes(input.number()),
        33 => config.max_watch_history_bytes(input.number()),
        34 => config.retain_all(input.flag()),
        35 => config.max_format(input.byte()),
        36 => config.scrub_interval(read_duration(input)),
        37 => config.state_check_interval(read_duration(input)),
        38 => config.promotion_delay(read_duration(input)),
        39 => config.invitation_ttl(read_duration(input)),
        _ => config.slow_call_threshold(read_duration(input)),
    }
}

fn count(input: &mut CaseReader<'_>) -> usize {
    usize::try_from(input.number()).unwrap_or(usize::MAX)
}

/// Reads a string.
///
/// Some strings have one letter, to make duplicates likely. Others are long, to exceed the limits.
fn text(input: &mut CaseReader<'_>) -> String {
    match input.byte() {
        short @ 0..64 => char::from(b'a' + short % 4).to_string(),
        long @ 64..80 => "x".repeat(usize::from(long - 63) * 80),
        80 => "data/snap".to_owned(),
        _ => String::from_utf8_lossy(input.bytes()).into_owned(),
    }
}

fn read_duration(input: &mut CaseReader<'_>) -> Duration {
    match input.byte() % 3 {
        0 => Duration::from_millis(input.number()),
        1 => Duration::from_nanos(input.number()),
        _ => Duration::from_secs(input.number()),
    }
}

fn check(config: &Config) {
    if let Err(error) = config.validate() {
        return assert!(
            error.kind() == ErrorKind::Config && !error.to_string().is_empty(),
            "{error:?}"
        );
    }
    check_limits(config);
    check_opens(config);
}

/// Checks the limits on which the core relies.
fn check_limits(config: &Config) {
    let config = Settings::new(config);
    assert!(config.tick >= Duration::from_millis(1));
    let ticks = config.election_ticks;
    let least = 5 * TICKS_PER_HEARTBEAT as usize;
    assert!((least..=50_000).contains(&ticks), "an election timeout of {ticks} ticks");
    assert!(config.tick * u32::try_from(ticks).unwrap() >= config.election_timeout);
    assert!(config.request_timeout > Duration::ZERO);
    let append = config.max_append_bytes;
    let message = config.max_message_bytes;
    assert!(append > 0 && append < message);
    assert!(config.max_request_bytes.max(append) <= config.max_received_bytes);
    assert_ne!(config.wal_dir, config.data_dir);
    assert!((1..=32).contains(&config.voters) && config.seeds.len() <= 32);
    assert!(
        config
            .seeds
            .iter()
            .chain(&config.address)
            .all(|address| (1..=1_024).contains(&address.len()))
    );
}

/// Checks that a node can open with the configuration, and can open again.
fn check_opens(config: &Config) {
    let disk = MemoryDisk::new();
    let settings = Settings::new(config);
    // The files of a simulated disk cannot be mapped.
    let config = config.clone().map_history_files(false).vfs(Arc::new(disk.clone()));
    let open = |seed| {
        open_with_limits(&config, Instant::default(), MachineLimits::default(), SecretSeed(seed))
            .map(|opened| opened.address)
    };
    let first = match open(1) {
        Ok(address) => address,
        // Only a member without data checks these two, so `validate` cannot.
        Err(error) => {
            let text = error.to_string();
            assert!(text.starts_with("name is") || text.starts_with("cluster_token is"), "{text}");
            return assert_eq!((error.kind(), disk.used()), (ErrorKind::Config, 0));
        }
    };
    let second = open(2).unwrap();
    let own = settings.address.as_ref().unwrap_or(&settings.name);
    let is_alone = settings.voters == 1 && settings.seeds.iter().all(|seed| seed == own);
    if settings.bootstrap_if_all_empty && settings.may_vote && is_alone {
        assert!(first.cluster.get() != 0 && first.node.get() != 0);
        assert_eq!((first.cluster, first.node), (second.cluster, second.node));
    } else {
        assert_eq!((first.cluster.get(), second.cluster.get(), disk.used()), (0, 0, 0));
    }
}
