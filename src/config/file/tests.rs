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

/// CFG-67
#[test]
fn a_typed_form_has_the_value_of_its_clean_form() {
    use serde_json::json;

    let base = Config::new("a", "d");
    let time = |millis| base.clone().retain_time(Duration::from_millis(millis));
    let size = |bytes| base.clone().quota_bytes(bytes);
    for (setting, forms, clean) in [
        ("retain_time", json!(["24h", "1d", "1 day", "1D", " 1d\r\n"]), time(86_400_000)),
        ("retain_time", json!(["1500ms", "1.5s", "1s 500ms", "1500 MS"]), time(1_500)),
        ("retain_time", json!(["90m", "90 m", "1h30m", "1.5h", "90 Min"]), time(5_400_000)),
        ("retain_time", json!(["0s", "0", 0]), time(0)),
        ("retain_time", json!(["18446744073709551615ms"]), time(u64::MAX)),
        ("retain_time", json!(["18446744073709551s"]), time(u64::MAX - 615)),
        ("quota_bytes", json!([64_000_000, 64e6, "64MB", "64 mb", "64M\r"]), size(64_000_000)),
        ("quota_bytes", json!(["64MiB", "64\u{a0}MiB", "64Mi", "0.0625GiB"]), size(64 << 20)),
        ("quota_bytes", json!([u64::MAX, "18446744073709551615\r"]), size(u64::MAX)),
        ("retain_all", json!([true, "True", "TRUE\r", "yes", 1]), base.clone().retain_all(true)),
        ("autopilot", json!([false, "False", " off", "no", "0"]), base.clone().autopilot(false)),
        ("voters", json!([5, "5", " 5\r"]), base.clone().voters(5)),
        ("zone", json!(["eu 1", " eu 1\n"]), base.clone().zone("eu 1")),
        ("address", json!(["x:1", "x:1\r"]), base.clone().address("x:1")),
        ("seeds", json!([["x:1"], [" x:1\r"]]), base.clone().seeds(["x:1"])),
    ] {
        for form in forms.as_array().unwrap() {
            let found = parse_with_field(&format!("{setting:?}: {form}"));
            assert_eq!(format!("{:?}", found.unwrap()), format!("{clean:?}"), "{form}");
        }
    }
}

/// CFG-68
#[test]
fn a_mistyped_directory_is_refused_with_its_cause() {
    for (path, cause) in [
        ("/volume\r", r"'\r'"),
        ("/volume\r/data", r"'\r'"),
        ("\r", r"'\r'"),
        ("/volume ", "' '"),
        ("/volume /data", "' '"),
        (" /volume", "' '"),
        ("\u{feff}/volume", r"'\u{feff}'"),
        ("/volume\u{200b}", r"'\u{200b}'"),
        ("~/volume", "only a shell expands"),
        ("$HOME/volume", "only a shell expands"),
        ("%APPDATA%\\volume", "only a shell expands"),
        ("\"/volume\"", "quote"),
        ("/volume # the disk", "comment"),
        ("v/${POD}", "variable"),
        ("v/$(POD_NAME)/data", "variable"),
        ("v\"", "quote"),
        ("“v”", "quote"),
    ] {
        for config in [Config::new("a", path), Config::new("a", "d").wal_dir(path)] {
            let error = config.validate().unwrap_err().to_string();
            let parts = [&format!("_dir is {path:?}"), cause, "move"];
            assert!(parts.iter().all(|part| error.contains(part)), "{error}");
        }
    }
    for path in ["./~/volume", "/my volume/#1", "/Bob's/$x", "/cafe\u{301}", r"C:\PROGRA~1"] {
        Config::new("a", path).validate().unwrap();
    }
    Config::new("a", r"\\host\C$\James'\data (1)").validate().unwrap();
}

/// CFG-68
#[test]
fn a_mistyped_name_is_refused_with_its_cause() {
    for (name, cause) in [
        ("$(POD_NAME)", "variable"),
        ("a-${N}", "variable"),
        ("$HOSTNAME", "variable"),
        ("a # first", "comment"),
        ("a'", "quote"),
        ("‘a’", "quote"),
    ] {
        let error = check_name("name", name).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    for name in ["C$", "a$b", "a#1", "Bob's (1)"] {
        check_name("name", name).unwrap();
    }
}

#[test]
fn invalid_fields_and_values_are_rejected() {
    for (field, expected) in [
        (r#""heartbeat": "1s""#, "unknown field `heartbeat`"),
        (r#""retain_time": "-1h""#, r#"invalid duration "-1h""#),
        (r#""retain_time": "30M""#, "months and years"),
        (r#""retain_time": "1H30M""#, "for minutes, write a lower-case m"),
        (r#""retain_time": "1 Month""#, "months and years"),
        (r#""retain_time": "1d1y""#, "months and years"),
        (r#""retain_time": "1 30m""#, r#"invalid duration "1 30m""#),
        (r#""retain_time": "1h30""#, r#"invalid duration "1h30""#),
        (r#""retain_time": "1,5h""#, r#"invalid duration "1,5h""#),
        (r#""retain_time": "\"1h\"""#, r#"invalid duration "\"1h\"""#),
        (r#""retain_time": "18446744073709551615s 1000ms""#, "invalid duration"),
        (r#""retain_time": "30500568904943w7h15.5s0.5s""#, "invalid duration"),
        (r#""retain_revisions": "1h""#, r#""1h" is invalid: use a whole number"#),
        (r#""retain_revisions": -1"#, r#""-1" is invalid: use a whole number"#),
        (r#""heartbeat_interval": "99999999999999999999s""#, "invalid duration"),
        (r#""heartbeat_interval": 100"#, r#"invalid duration "100""#),
        (r#""segment_bytes": "ü""#, r#"invalid size "ü""#),
        (r#""segment_bytes": "18446744073709551615KiB""#, "invalid size"),
        (r#""segment_bytes": "18446744073709551616""#, "invalid size"),
        (r#""segment_bytes": "65.536""#, r#"invalid size "65.536""#),
        (r#""segment_bytes": "1,5MB""#, r#"invalid size "1,5MB""#),
        (r#""segment_bytes": -1"#, r#"invalid size "-1""#),
        (r#""seeds": "x:1""#, "expected a sequence"),
        (r#""voters": 2.5"#, "use a whole number"),
        (r#""autopilot": "maybe""#, "use true or false"),
        (r#""zone": "'a'""#, "quote"),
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
