//! Tests that break each rule for the settings, one at a time.

use super::*;
use crate::error::ErrorKind;

fn valid_config() -> Config {
    Config::new("n1", "data").seeds(["http://n1:1", "http://n2:1"]).cluster_token("tok")
}

/// Changes one setting, and expects the error `text`.
#[track_caller]
fn assert_invalid(change: impl FnOnce(Config) -> Config, text: &str) {
    let error = change(valid_config()).validate().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config);
    assert_eq!(error.to_string(), text);
}

#[track_caller]
fn assert_valid(change: impl FnOnce(Config) -> Config) {
    change(valid_config()).validate().unwrap();
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn the_defaults_are_valid_for_one_member_and_for_three() {
    assert_valid(|config| config);
    Config::new("a", "data").validate().unwrap();
}

/// MEM-37.
#[test]
fn seeds_and_the_address_are_validated() {
    assert_valid(|config| config.seeds(["x".repeat(1_024)]).address("y".repeat(1_024)));
    assert_valid(|config| config.seeds(["x", "x"]));
    assert_invalid(
        |config| config.seeds(["x", ""]),
        "a seed is empty: it must have 1 to 1024 bytes",
    );
    assert_invalid(
        |config| config.seeds(["x".repeat(1_025)]),
        "a seed is 1025 bytes: it must be at most 1024 bytes",
    );
    assert_invalid(|config| config.address(""), "address is empty: it must have 1 to 1024 bytes");
    assert_invalid(
        |config| config.address("x".repeat(1_025)),
        "address is 1025 bytes: it must be at most 1024 bytes",
    );
    let many = |count| (1..=count).map(|n| format!("x{n}"));
    assert_valid(|config| config.seeds(many(32)));
    assert_invalid(
        |config| config.seeds(many(33)),
        "the number of seeds is 33: it must be at most 32",
    );
    assert_valid(|config| config.seeds(many(33)).seeds(many(1)));
}

/// MEM-40, MEM-42.
#[test]
fn the_settings_of_the_autopilot_are_validated() {
    assert_valid(|config| config.voters(1).remove_after(ms(1)));
    assert_valid(|config| config.voters(32).remove_after(Duration::MAX));
    assert_invalid(|config| config.voters(0), "voters is 0: it must be at least 1");
    assert_invalid(|config| config.voters(33), "voters is 33: it must be at most 32");
    assert_invalid(
        |config| config.remove_after(Duration::ZERO),
        "remove_after is 0ns: it must be at least 1ms",
    );
}

/// BST-21, MEM-40, MEM-43.
#[test]
fn by_default_a_node_has_the_autopilot_and_bootstraps_no_cluster() {
    let config = Config::new("a", "data");
    assert!(config.autopilot && !config.bootstrap_if_all_empty && config.seeds.is_empty());
    assert_eq!(config.remove_after, Duration::from_secs(300));
}

/// CFG-1, CFG-2, CFG-3, CFG-13.
#[test]
fn names_and_paths_are_validated() {
    assert_invalid(
        |config| Config { name: String::new(), ..config },
        "name is empty: it must have 1 to 255 bytes",
    );
    assert_invalid(
        |config| Config { name: "n".repeat(256), ..config },
        "name is 256 bytes: it must be at most 255 bytes",
    );
    assert_invalid(
        |config| config.cluster_token(""),
        "cluster_token is empty: it must have 1 to 255 bytes",
    );
    assert_invalid(
        |config| config.cluster_token("t".repeat(256)),
        "cluster_token is 256 bytes: it must be at most 255 bytes",
    );
    assert_invalid(
        |config| Config { data_dir: PathBuf::new(), ..config },
        "data_dir is empty: it must name a directory",
    );
    assert_invalid(|config| config.wal_dir(""), "wal_dir is empty: it must name a directory");
    assert_invalid(
        |config| config.wal_dir("data/"),
        "wal_dir is data/: it must not be the data_dir",
    );
    assert_invalid(
        |config| config.wal_dir("./data"),
        "wal_dir is ./data: it must not be the data_dir",
    );
    assert_invalid(
        |config| config.wal_dir("data/snap"),
        "wal_dir is data/snap: it is reserved for snapshots",
    );
    assert_valid(|config| config.wal_dir("data/log"));
}

/// CFG-8, CFG-9.
#[test]
fn durations_are_validated() {
    assert_valid(|config| config.heartbeat_interval(ms(2)).election_timeout(ms(10)));
    assert_invalid(
        |config| config.heartbeat_interval(ms(1)),
        "heartbeat_interval is 1ms: it must be at least 2ms",
    );
    assert_valid(|config| config.election_timeout(ms(500)));
    assert_invalid(
        |config| config.election_timeout(ms(499)),
        "election_timeout is 499ms: it must be at least 500ms (5 times heartbeat_interval)",
    );
    assert_invalid(
        |config| config.heartbeat_interval(Duration::MAX),
        &format!(
            "election_timeout is 1s: it must be at least {:?} (5 times heartbeat_interval)",
            Duration::MAX
        ),
    );
    assert_valid(|config| config.state_check_interval(Duration::ZERO).max_format(1));
    assert_invalid(
        |config| config.state_check_interval(ms(999)),
        "state_check_interval is 999ms: it must be at least 1s (election_timeout), or zero",
    );
    assert_valid(|config| config.election_timeout(ms(50_000)));
    assert_invalid(
        |config| config.election_timeout(ms(50_001)),
        "election_timeout is 50.001s: it must be at most 50s",
    );
    assert_invalid(
        |config| config.request_timeout(Duration::ZERO),
        "request_timeout is 0ns: it must be at least 1ms",
    );
}

/// CFG-4, CFG-5, CFG-7.
#[test]
fn snapshot_and_segment_settings_are_validated() {
    assert_valid(|config| config.snapshot_count(1).snapshot_catchup_entries(0).max_snapshots(1));
    assert_invalid(|config| config.snapshot_count(0), "snapshot_count is 0: it must be at least 1");
    assert_valid(|config| config.snapshot_log_bytes(1024));
    assert_invalid(
        |config| config.snapshot_log_bytes(1023),
        "snapshot_log_bytes is 1023 bytes: it must be at least 1024 bytes",
    );
    assert_invalid(
        |config| config.snapshot_catchup_entries(1_000_001),
        "snapshot_catchup_entries is 1000001: it must be at most 1000000",
    );
    // CFG-16
    assert_valid(|config| config.max_txn_ops(10_000));
    assert_invalid(|config| config.max_txn_ops(7), "max_txn_ops is 7: it must be at least 8");
    assert_invalid(|config| config.max_snapshots(0), "max_snapshots is 0: it must be at least 1");
    assert_invalid(
        |config| config.max_snapshots(101),
        "max_snapshots is 101: it must be at most 100",
    );
    assert_valid(|config| config.segment_bytes(64 << 10));
    assert_invalid(
        |config| config.segment_bytes((64 << 10) - 1),
        "segment_bytes is 65535 bytes: it must be at least 65536 bytes",
    );
    assert_valid(|config| config.segment_bytes(1 << 30));
    assert_invalid(
        |config| config.segment_bytes((1 << 30) + 1),
        "segment_bytes is 1073741825 bytes: it must be at most 1073741824 bytes",
    );
}

/// CFG-44.
#[test]
fn the_settings_of_history_files_are_validated() {
    assert_valid(|config| config.value_memory_bytes(0).scrub_interval(ms(1)));
    assert_valid(|config| config.value_memory_bytes(u64::MAX).scrub_interval(Duration::MAX));
    assert_invalid(
        |config| config.scrub_interval(Duration::ZERO),
        "scrub_interval is 0ns: it must be at least 1ms",
    );
    assert!(!valid_config().map_history_files);
    assert_valid(|config| config.map_history_files(true));
    assert_invalid(
        |config| config.map_history_files(true).vfs(Arc::new(crate::Disk::new())),
        "map_history_files is true: vfs must not be set",
    );
}

/// CFG-17, CFG-42, SEL-10.
#[test]
fn sizes_are_validated() {
    assert_invalid(
        |config| config.max_message_bytes((64 << 10) - 1),
        "max_message_bytes is 65535 bytes: it must be at least 65536 bytes",
    );
    assert_valid(|config| config.max_message_bytes(64 << 10));
    assert_valid(|config| config.max_message_bytes(64 << 20));
    assert_invalid(
        |config| config.max_message_bytes((64 << 20) + 1),
        "max_message_bytes is 67108865 bytes: it must be at most 67108864 bytes",
    );
    assert_valid(|config| config.max_request_bytes(1 << 10));
    assert_invalid(
        |config| config.max_request_bytes((1 << 10) - 1),
        "max_request_bytes is 1023 bytes: it must be at least 1024 bytes",
    );
    assert_valid(|config| config.max_request_bytes(64 << 20));
    assert_invalid(
        |config| config.max_request_bytes((64 << 20) + 1),
        "max_request_bytes is 67108865 bytes: it must be at most 67108864 bytes",
    );
    // CFG-15, ALM-1
    assert_valid(|config| config.quota_bytes(960 << 10));
    assert_invalid(
        |config| config.max_request_bytes(960 << 10).quota_bytes((960 << 10) - 1),
        "quota_bytes is 983039 bytes: it must be at least 983040 bytes (max_request_bytes)",
    );
    assert_invalid(
        |config| config.quota_bytes(1023),
        "quota_bytes is 1023 bytes: it must be at least 1024 bytes (max_request_bytes)",
    );
}

/// SEL-10
#[test]
fn the_default_limit_of_a_write_yields_to_the_other_limits() {
    let limit_in_kib = |config: Config| {
        config.validate().unwrap();
        config.effective_max_request_bytes() >> 10
    };
    assert_eq!(limit_in_kib(valid_config()), 1_536);
    assert_eq!(limit_in_kib(valid_config().memory_bytes(8 << 20)), 1_536);
    assert_eq!(limit_in_kib(valid_config().quota_bytes(1 << 20)), 1_024);
    assert_eq!(limit_in_kib(valid_config().max_pending_bytes(960 << 10)), 960);
}

#[test]
fn pending_limits_are_validated() {
    assert_valid(|config| config.max_pending_requests(16).max_inflight_appends(1));
    assert_invalid(
        |config| config.max_pending_requests(15),
        "max_pending_requests is 15: it must be at least 16",
    );
    assert_valid(|config| config.max_pending_requests(65_536));
    assert_invalid(
        |config| config.max_pending_requests(65_537),
        "max_pending_requests is 65537: it must be at most 65536",
    );
    assert_valid(|config| config.max_pending_bytes(960 << 10));
    assert_invalid(
        |config| config.max_request_bytes(960 << 10).max_pending_bytes((960 << 10) - 1),
        "max_pending_bytes is 983039 bytes: it must be at least 983040 bytes (max_request_bytes)",
    );
    assert_invalid(
        |config| config.max_pending_bytes((1 << 31) + 1),
        "max_pending_bytes is 2147483649 bytes: it must be at most 2147483648 bytes",
    );
    assert_invalid(
        |config| config.max_inflight_appends(0),
        "max_inflight_appends is 0: it must be at least 1",
    );
    assert_invalid(
        |config| config.max_inflight_appends(4_097),
        "max_inflight_appends is 4097: it must be at most 4096",
    );
}

/// CMP-17
#[test]
fn retention_settings_are_validated() {
    assert_valid(|config| config.retain_revisions(1).retain_bytes(64 << 10));
    assert_invalid(
        |config| config.retain_revisions(0),
        "retain_revisions is 0: it must be at least 1",
    );
    assert_valid(|config| config.retain_time(ms(1_000)));
    assert_invalid(
        |config| config.retain_time(ms(999)),
        "retain_time is 999ms: it must be at least 1s",
    );
    assert_invalid(
        |config| config.retain_bytes((64 << 10) - 1),
        "retain_bytes is 65535 bytes: it must be at least 65536 bytes",
    );
    assert_valid(|config| config.retain_all(true));
    assert_invalid(
        |config| config.retain_all(true).retain_time(ms(1_000)),
        "retain_all is true: retain_time must not be set",
    );
    assert_valid(|config| config.max_pinned_revisions(0)); // CFG-42
}

/// CFG-38.
#[test]
fn derived_values_depend_on_the_settings() {
    let config = valid_config();
    assert_eq!(config.tick(), ms(50));
    assert_eq!(config.election_ticks(), 20);
    assert_eq!(config.effective_request_timeout(), ms(7_000));
    assert_eq!(valid_config().request_timeout(ms(9)).effective_request_timeout(), ms(9));
    let uneven = valid_config().heartbeat_interval(ms(7)).election_timeout(ms(36));
    assert_eq!(uneven.election_ticks(), 11, "rounded up from 10.3");
    assert!(valid_config().max_append_bytes() <= valid_config().effective_max_pending_bytes());
    assert_eq!(valid_config().effective_wal_dir(), PathBuf::from("data/wal"));
    assert_eq!(valid_config().wal_dir("log").effective_wal_dir(), PathBuf::from("log"));
}

/// MEM-42.
#[test]
fn the_default_number_of_voters_depends_on_the_seeds() {
    let alone = Config::new("n1", "data");
    let with_seeds = valid_config();
    assert_eq!((alone.effective_voters(), with_seeds.effective_voters()), (1, 3));
    assert_eq!(alone.voters(5).effective_voters(), 5);
    assert_eq!(with_seeds.voters(1).effective_voters(), 1);
}

/// CFG-39: settings are checked before the directory is created.
#[test]
fn validation_does_not_access_the_disk() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("data");
    let config = Config::new("a", &dir).bootstrap_if_all_empty(true).snapshot_count(0);
    assert!(config.validate().is_err());
    assert!(!dir.exists());
}

/// CMP-15
#[test]
fn the_memory_of_a_retained_history_has_a_limit_without_a_budget() {
    let config = valid_config().retain_time(Duration::from_secs(86_400));
    assert_eq!(config.history_memory_bytes(), Some(2 << 30));
    assert_eq!(config.clone().memory_bytes(8 << 30).history_memory_bytes(), Some(8 << 30));
    assert_eq!(config.retain_bytes(u64::MAX).history_memory_bytes(), None);
}

/// CFG-45
#[test]
fn a_budget_lowers_only_the_defaults() {
    let limits_in_kib = |config: &Config| {
        config.validate().unwrap();
        let limits = [
            config.effective_value_memory_bytes(),
            config.max_history_bytes().unwrap(),
            config.effective_max_watch_history_bytes(),
            config.effective_snapshot_log_bytes(),
            config.effective_max_pending_bytes() as u64,
        ];
        limits.map(|bytes| bytes >> 10)
    };
    let defaults = [256 << 10, 64 << 10, 64 << 10, 32 << 10, 64 << 10];
    assert_eq!(limits_in_kib(&valid_config()), defaults);
    assert_eq!(limits_in_kib(&valid_config().memory_bytes(u64::MAX)), defaults);

    let small = valid_config().memory_bytes(8 << 20);
    assert_eq!(limits_in_kib(&small), [2_048, 1_024, 1_024, 1_024, 3_072]);
    assert_eq!(limits_in_kib(&small.clone().max_request_bytes(64 << 20))[4], 64 << 10);
    assert_eq!(small.clone().retain_all(true).max_history_bytes(), None);
    let explicit = small.value_memory_bytes(1 << 30).retain_bytes(1 << 30);
    let explicit = explicit.max_watch_history_bytes(1 << 30).snapshot_log_bytes(1 << 30);
    assert_eq!(limits_in_kib(&explicit.max_pending_bytes(1 << 30)), [1 << 20; 5]);
}
