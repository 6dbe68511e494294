//! Fuzz target: configurations from files and from code.
//!
//! This is checked:
//! - A file is rejected with an error message, or becomes a `Config` (feature `serde`).
//! - `validate` rejects a `Config` that violates a rule, with an error message. A valid `Config`
//!   results in settings within the limits that the core relies on. A node can open with that
//!   `Config` on an empty disk, and can then reopen (`CFG-39`).
//! - `node_id` and `cluster_id` return an id or an error, even for an invalid `Config`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::input::CaseReader;
use quorate::internals::{
    Instant, MAX_CHANGES, Settings, TICKS_PER_HEARTBEAT, initial_members, open, with_data_dir,
    with_name, without_initial_backup,
};
use quorate::{Config, Incarnation, InitialState, NodeId};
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
    let members = [("a", "host:1"), ("b", "host:2"), ("c", "host:3")];
    let mut config = Config::new("a", "data").initial_cluster(members);
    for _ in 0..25 {
        if input.is_empty() {
            break;
        }
        let setting = input.byte();
        config = change_setting(config, setting % 24, input);
    }
    config
}

fn change_setting(config: Config, setting: u8, input: &mut CaseReader<'_>) -> Config {
    match setting {
        0 => with_name(config, text(input)),
        1 => with_data_dir(config, PathBuf::from(text(input))),
        2 => config.wal_dir(text(input)),
        3 => {
            let count = input.below(36);
            config
                .initial_cluster((0..count).map(|_| (text(input), text(input))).collect::<Vec<_>>())
        }
        4 if input.flag() => config.initial_state(InitialState::Existing),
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
        _ => config.quota_bytes(input.number()),
    }
}

fn count(input: &mut CaseReader<'_>) -> usize {
    usize::try_from(input.number()).unwrap_or(usize::MAX)
}

/// Reads a string. One-letter strings cause duplicates, and long strings exceed the limits.
fn text(input: &mut CaseReader<'_>) -> String {
    match input.byte() {
        short @ 0..64 => char::from(b'a' + short % 4).to_string(),
        long @ 64..80 => "x".repeat(usize::from(long - 63) * 80),
        80 => "data/snapshots".to_owned(),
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
    let ids = (config.node_id(), config.cluster_id());
    if let Err(error) = config.validate() {
        assert!(error.is_config() && !error.to_string().is_empty(), "{error:?}");
        for error in [ids.0.err(), ids.1.err()].into_iter().flatten() {
            assert!(error.is_config() && !error.to_string().is_empty(), "{error:?}");
        }
        return;
    }
    check_limits(config);
    let Ok(founding) = initial_members(config) else {
        // Without a list that names the member, only a directory with data can be opened.
        let config = config.clone().vfs(Arc::new(MemoryDisk::new()));
        let opened = open(&config, Instant::default(), MAX_CHANGES, || Ok(Incarnation::new(7)));
        return assert!(opened.is_err_and(|error| error.is_config()));
    };
    let node = ids.0.unwrap();
    assert!(node != NodeId::new(0));
    assert!(founding.iter().any(|member| member.id == node));
    assert!(founding.windows(2).all(|pair| pair[0].id < pair[1].id), "MEM-5");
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
    let (append, message) = (config.max_append_bytes, config.max_message_bytes);
    assert!(append > 0 && append < message);
    assert!(config.max_request_bytes.max(append) <= config.max_received_bytes);
    assert_ne!(config.wal_dir, config.data_dir);
}

/// Checks that a member can open with the configuration, and can open again.
fn check_opens(config: &Config) {
    // The configuration may name a backup, which does not exist.
    let config = without_initial_backup(config).vfs(Arc::new(MemoryDisk::new()));
    let random = || Ok(Incarnation::new(7));
    let first = open(&config, Instant::default(), MAX_CHANGES, random);
    if Settings::new(&config).initial_state == InitialState::Existing {
        let error = first.err().unwrap();
        assert!(error.is_config(), "BST-3: {error:?}");
        let founding = config.clone().initial_state(InitialState::New);
        open(&founding, Instant::default(), MAX_CHANGES, random).map(drop).unwrap();
    } else {
        first.map(drop).unwrap();
    }
    open(&config, Instant::default(), MAX_CHANGES, random).map(drop).unwrap();
}
