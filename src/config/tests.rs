//! Tests that break each rule for the settings, one at a time.

use super::*;

const MEMBERS: [(&str, &str); 3] =
    [("n1", "http://n1:1"), ("n2", "http://n2:1"), ("n3", "http://n3:1")];

fn valid_config() -> Config {
    Config::new("n1", "data").initial_cluster(MEMBERS).cluster_token("tok")
}

/// Changes one setting, and expects the error `text`.
#[track_caller]
fn assert_invalid(change: impl FnOnce(Config) -> Config, text: &str) {
    let error = change(valid_config()).validate().unwrap_err();
    assert!(error.is_config());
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
    Config::new("a", "data").initial_cluster([("a", "here")]).validate().unwrap();
}

/// MEM-2, MEM-3: the ids are the ones that etcd computes.
#[test]
fn ids_equal_those_of_etcd() {
    let resolved = valid_config().resolve_initial_cluster().unwrap();
    let id = |name| resolved.members.iter().find(|member| member.name == name).unwrap().id.get();
    assert_eq!(id("n1"), 1_001_782_367_932_460_303);
    assert_eq!(id("n2"), 1_088_181_163_392_690_592);
    assert_eq!(id("n3"), 17_159_977_820_337_813_462);
    assert_eq!(resolved.cluster.get(), 11_524_436_730_432_810_691);
    assert_eq!(resolved.node.get(), id("n1"));
}

/// MEM-2, MEM-3, CFG-13: the ids depend on the addresses and the token, and on nothing else.
#[test]
fn ids_depend_only_on_addresses_and_token() {
    let resolved = valid_config().resolve_initial_cluster().unwrap();
    let reversed = valid_config()
        .initial_cluster(MEMBERS.into_iter().rev())
        .resolve_initial_cluster()
        .unwrap();
    assert_eq!(reversed, resolved);
    let renamed = MEMBERS.map(|(name, address)| (name.replace('n', "m"), address));
    let renamed = Config::new("m1", "x").cluster_token("tok").initial_cluster(renamed);
    assert_eq!(renamed.cluster_id().unwrap(), resolved.cluster);
    assert_eq!(renamed.node_id().unwrap(), resolved.node);
    let other = valid_config().cluster_token("other").resolve_initial_cluster().unwrap();
    assert_ne!(other.cluster, resolved.cluster);
    assert_ne!(other.node, resolved.node);
    let ids: Vec<_> = resolved.members.iter().map(|member| member.id).collect();
    assert!(ids.is_sorted(), "MEM-5");
}

/// BST-2, CFG-11.
#[test]
fn the_list_of_members_is_validated() {
    assert_invalid(
        |config| config.initial_cluster([("n1", "x"), ("n2", "y"), ("n1", "z")]),
        r#"initial_cluster contains the name "n1" twice: it must be unique"#,
    );
    assert_invalid(
        |config| config.initial_cluster([("n1", "x"), ("n2", "y"), ("n3", "x")]),
        r#"initial_cluster contains the address "x" twice: it must be unique"#,
    );
    assert_invalid(
        |config| config.initial_cluster([("n1", "x"), ("", "y")]),
        "a name in initial_cluster is empty: it must have 1 to 255 bytes",
    );
    assert_invalid(
        |config| config.initial_cluster([("n1", "x"), ("n2", "")]),
        r#"the address of "n2" in initial_cluster is empty: it must have 1 to 1024 bytes"#,
    );
    assert_invalid(
        |config| config.initial_cluster([("n1", "x".repeat(1_025))]),
        r#"the address of "n1" in initial_cluster is 1025 bytes: it must be at most 1024 bytes"#,
    );
    let many = |count| (1..=count).map(|n| (format!("n{n}"), format!("x{n}")));
    assert_valid(|config| config.initial_cluster(many(32)));
    assert_invalid(
        |config| config.initial_cluster(many(33)),
        "the number of members in initial_cluster is 33: it must be at most 32",
    );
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
        |config| config.wal_dir("data/snapshots"),
        "wal_dir is data/snapshots: it is reserved for snapshots",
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
    assert_valid(|config| config.snapshot_log_bytes(960 << 10));
    assert_invalid(
        |config| config.snapshot_log_bytes((960 << 10) - 1),
        "snapshot_log_bytes is 983039 bytes: it must be at least 983040 bytes \
         (max_request_bytes)",
    );
    assert_invalid(
        |config| config.snapshot_catchup_entries(1_000_001),
        "snapshot_catchup_entries is 1000001: it must be at most 1000000",
    );
    // CFG-16
    assert_valid(|config| config.max_txn_ops(10_000));
    assert_invalid(|config| config.max_txn_ops(0), "max_txn_ops is 0: it must be at least 1");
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
        |config| config.quota_bytes((960 << 10) - 1),
        "quota_bytes is 983039 bytes: it must be at least 983040 bytes (max_request_bytes)",
    );
}

#[test]
fn pending_limits_are_validated() {
    assert_valid(|config| config.max_pending_requests(1).max_inflight_appends(1));
    assert_invalid(
        |config| config.max_pending_requests(0),
        "max_pending_requests is 0: it must be at least 1",
    );
    assert_valid(|config| config.max_pending_requests(65_536));
    assert_invalid(
        |config| config.max_pending_requests(65_537),
        "max_pending_requests is 65537: it must be at most 65536",
    );
    assert_valid(|config| config.max_pending_bytes(960 << 10));
    assert_invalid(
        |config| config.max_pending_bytes((960 << 10) - 1),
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

#[test]
fn cmp_17_retention_settings_are_validated() {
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
    assert!(valid_config().max_append_bytes() <= valid_config().max_pending_bytes);
    assert_eq!(valid_config().effective_wal_dir(), PathBuf::from("data/wal"));
    assert_eq!(valid_config().wal_dir("log").effective_wal_dir(), PathBuf::from("log"));
}

/// CFG-41: a member with data needs no list of members, but its ids cannot be computed without one.
#[test]
fn the_list_of_members_is_optional() {
    let config = Config::new("n1", "data");
    config.validate().unwrap();
    let text = "initial_cluster is empty: it must contain at least this member";
    assert_eq!(config.node_id().unwrap_err().to_string(), text);
    let config = config.initial_cluster([("n2", "x"), ("n3", "y")]);
    config.validate().unwrap();
    let text =
        r#"initial_cluster contains "n2", "n3": it must contain "n1", the name of this member"#;
    assert_eq!(config.node_id().unwrap_err().to_string(), text);
}

/// CFG-39: settings are checked before the directory is created.
#[test]
fn validation_does_not_access_the_disk() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("data");
    let config = Config::new("a", &dir).initial_cluster([("a", "x")]).snapshot_count(0);
    assert!(config.validate().is_err());
    assert!(!dir.exists());
}
