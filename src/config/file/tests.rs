//! Unit tests of `file.rs`.

use super::*;
use crate::Config;

fn parse(text: &str) -> Result<Config, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

/// Parses a file with the required fields and one more.
fn parse_with_field(field: &str) -> Result<Config, String> {
    parse(&format!(r#"{{"name": "a", "data_dir": "d", {field}}}"#))
}

/// The file contains every field, also those of CMP-17.
#[test]
fn every_field_is_read() {
    let text = r#"{
        "name": "b", "data_dir": "d", "wal_dir": "w", "cluster_token": "t",
        "address": "x:1", "seeds": ["x:2", "x:1"], "voters": 5, "bootstrap_if_all_empty": true,
        "autopilot": false, "remove_after": "2m", "promotion_delay": "3s", "invitation_ttl": "4s",
        "heartbeat_interval": "50ms", "election_timeout": "2s", "request_timeout": "1 m",
        "snapshot_count": 7, "snapshot_log_bytes": "1GiB", "snapshot_catchup_entries": 8,
        "max_snapshots": 3, "segment_bytes": 65536, "max_request_bytes": "64KiB",
        "max_txn_ops": 9, "max_message_bytes": "2 MiB", "max_pending_requests": 99,
        "max_pending_bytes": "32MiB", "max_inflight_appends": 10,
        "state_check_interval": "9s", "max_format": 3,
        "retain_revisions": 11, "retain_time": "1h", "retain_bytes": "256MiB",
        "retain_all": true, "max_pinned_revisions": 12, "quota_bytes": "8GiB",
        "max_watch_history_bytes": "3MiB", "value_memory_bytes": "5MiB", "scrub_interval": "2h",
        "map_history_files": true, "memory_bytes": "40MiB"
    }"#;
    let expected = Config::new("b", "d")
        .wal_dir("w")
        .cluster_token("t")
        .address("x:1")
        .seeds(["x:2", "x:1"])
        .voters(5)
        .bootstrap_if_all_empty(true)
        .autopilot(false)
        .remove_after(Duration::from_secs(120))
        .promotion_delay(Duration::from_secs(3))
        .invitation_ttl(Duration::from_secs(4))
        .state_check_interval(Duration::from_secs(9))
        .max_format(3)
        .heartbeat_interval(Duration::from_millis(50))
        .election_timeout(Duration::from_secs(2))
        .request_timeout(Duration::from_secs(60))
        .snapshot_count(7)
        .snapshot_log_bytes(1 << 30)
        .snapshot_catchup_entries(8)
        .max_snapshots(3)
        .segment_bytes(65_536)
        .max_request_bytes(64 << 10)
        .max_txn_ops(9)
        .max_message_bytes(2 << 20)
        .max_pending_requests(99)
        .max_pending_bytes(32 << 20)
        .max_inflight_appends(10)
        .retain_revisions(11)
        .retain_time(Duration::from_secs(3_600))
        .retain_bytes(256 << 20)
        .retain_all(true)
        .max_pinned_revisions(12)
        .max_watch_history_bytes(3 << 20)
        .value_memory_bytes(5 << 20)
        .scrub_interval(Duration::from_secs(7_200))
        .map_history_files(true)
        .memory_bytes(40 << 20)
        .quota_bytes(8 << 30);
    assert_eq!(format!("{:?}", parse(text).unwrap()), format!("{expected:?}"));
    expected.retain_all(false).validate().unwrap();
}

#[test]
fn missing_fields_have_their_defaults() {
    let config = parse(r#"{"name": "a", "data_dir": "d"}"#).unwrap();
    assert_eq!(format!("{config:?}"), format!("{:?}", Config::new("a", "d")));
}

#[test]
fn invalid_fields_and_values_are_rejected() {
    for (field, expected) in [
        (r#""heartbeat": "1s""#, "unknown field `heartbeat`"),
        (r#""heartbeat_interval": "1d""#, r#"invalid duration "1d""#),
        (r#""retain_time": "-1h""#, r#"invalid duration "-1h""#),
        (r#""retain_time": 1"#, "invalid type: integer `1`"),
        (r#""retain_revisions": "1h""#, "invalid type: string"),
        (r#""retain_revisions": -1"#, "invalid value: integer `-1`"),
        (r#""heartbeat_interval": "1.5s""#, r#"invalid duration "1.5s""#),
        (r#""heartbeat_interval": "99999999999999999999s""#, "invalid duration"),
        (r#""heartbeat_interval": 100"#, "invalid type: integer `100`"),
        (r#""segment_bytes": "64MB""#, r#"invalid size "64MB""#),
        (r#""segment_bytes": "ü""#, r#"invalid size "ü""#),
        (r#""segment_bytes": "18446744073709551615KiB""#, "invalid size"),
        (r#""segment_bytes": -1"#, "expected a number of bytes"),
        (r#""seeds": "x:1""#, "expected a sequence"),
        (r#""voters": "3""#, "invalid type: string"),
        (r#""autopilot": "off""#, "expected a boolean"),
        (r#""remove_after": 300"#, "invalid type: integer `300`"),
    ] {
        let error = parse_with_field(field).unwrap_err();
        assert!(error.contains(expected), "{field}: {error}");
    }
    assert!(parse(r#"{"name": "a"}"#).unwrap_err().contains("missing field `data_dir`"));
}

#[test]
fn values_beyond_the_limits_are_kept_until_validation() {
    for (field, expected) in
        [(r#""seeds": ["x", ""]"#, "a seed is empty"), (r#""voters": 0"#, "voters is 0")]
    {
        let error = parse_with_field(field).unwrap().validate().unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}
