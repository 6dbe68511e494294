//! Tests of the sources of settings, of their table, and of the resulting configuration.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};

use super::table::{GATEWAY, PROTECTIONS, RESTORE, SERVER};
use super::*;

thread_local! {
    static DEFAULT_ROUTE_ADDRESS: Cell<Option<IpAddr>> = const { Cell::new(None) };
}

/// Replaces the lookup of the default route, so that no test depends on the machine's network.
pub(super) fn default_route_address() -> Option<IpAddr> {
    DEFAULT_ROUTE_ADDRESS.get()
}

fn read(flags: &str, environment: &[(&str, &str)]) -> Result<SettingValues> {
    let args = ["quorate-etcd"].into_iter().chain(flags.split_whitespace());
    let flags = command_line::parse(args.map(Into::into))?;
    let environment: Vec<_> =
        environment.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    SettingValues::of_server(&flags, &environment)
}

fn read_yaml(text: &str, flags: &str) -> Result<SettingValues> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let path = file.path().to_str().unwrap();
    read(flags, &[("ETCD_CONFIG_FILE", path), ("ETCD_WAL_DIR", "ignored")])
}

fn settings(flags: &str) -> Result<ServerSettings> {
    ServerSettings::new(&read(flags, &[])?)
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, expected: &str) {
    let text = crate::describe(&result.unwrap_err());
    assert!(text.contains(expected), "{text}");
}

#[track_caller]
fn assert_config(flags: &str, expected: &[&str]) {
    let text = format!("{:?}", settings(flags).unwrap().config);
    for field in expected {
        assert!(text.contains(field), "no {field} in {text}");
    }
}

/// The YAML file gives a unit only to the numbers of settings that are durations.
#[test]
fn a_setting_that_is_a_number_is_the_same_number_in_the_yaml_file() {
    let numbers = SERVER.iter().filter(|setting| {
        matches!(setting.support, table::Support::Supported(_))
            && setting.default.parse::<u64>().is_ok_and(|number| number > 0)
    });
    for setting in numbers {
        let values = read_yaml(&format!("{}: {}", setting.name, setting.default), "").unwrap();
        assert_eq!(values.text(setting.name), setting.default, "{}", setting.name);
    }
}

#[test]
fn an_origin_that_no_browser_sends_is_refused() {
    for origin in [
        "app.example",
        "app.example:8080",
        "https://app.example/page",
        "https://*.example",
        "https://user@app.example",
        "https://app.example:port",
    ] {
        let flags = format!("--cors http://good,{origin}");
        assert_fails(settings(&flags), &format!("cors has {origin:?}"));
        assert_fails(settings(&flags), "write SCHEME://HOST");
    }
    settings("--cors *,null,HTTPS://App:443/,http://[::1]:3000,chrome-extension://id").unwrap();
}

#[test]
fn only_a_comma_separates_urls() {
    for name in [
        "advertise-client-urls",
        "initial-advertise-peer-urls",
        "listen-client-urls",
        "listen-client-http-urls",
        "listen-metrics-urls",
        "listen-peer-urls",
    ] {
        let urls = |text: &str| read_yaml(&format!("{name}: {text:?}"), "")?.urls(name);
        for separator in [" ", ";", "; ", "\n", "\t", "|"] {
            for pair in [
                ["http://a:1", "http://b:2"],
                ["http://a:1/", "https://b:2/"],
                ["http://a:1", "b:2"],
                ["http://[::1]:1", "[::2]:2"],
                ["http://a", "b:2"],
                ["unix://a:1", "unix://b:2"],
            ] {
                assert_fails(urls(&pair.join(separator)), "separate URLs with commas");
            }
        }
        let valid = "http://a_b-c.example.:1/, https://[fe80::1%25eth0]:2,http://:3,unix:///a b;c";
        assert_eq!(urls(valid).unwrap().len(), 4);
    }
    assert_fails(Url::of_endpoint("a:1 b:2"), "separate URLs with commas");
    for separator in [" ", ";"] {
        let list = format!("initial-cluster: default=http://a:1{separator}b=http://b:2");
        let member = MemberSettings::new(&read_yaml(&list, "").unwrap()).unwrap();
        assert_fails(member.listed_address(), "separate URLs with commas");
    }
}

#[test]
fn no_command_has_a_setting_twice() {
    for table in [SERVER, GATEWAY, RESTORE] {
        assert_eq!(
            table.iter().map(|setting| setting.name).collect::<BTreeSet<_>>().len(),
            table.len()
        );
    }
}

#[test]
fn the_flags_of_the_gateway_may_precede_its_command() {
    for line in [
        "etcd gateway start --endpoints=a:1,b:1",
        "etcd gateway --endpoints=a:1,b:1 start",
        "etcd gateway --endpoints a:1 --insecure-discovery start --endpoints b:1",
        "etcd gateway --trusted-ca-file start --endpoints a:1,b:1 start",
    ] {
        let flags = command_line::parse(line.split(' ').map(Into::into)).unwrap();
        let gateway = flags.subcommand_matches("gateway").unwrap();
        let start = gateway.subcommand_matches("start").unwrap();
        let values = SettingValues::of_command(GATEWAY, start).unwrap();
        assert_eq!(values.text("endpoints"), "a:1,b:1", "{line}");
    }
}

#[test]
fn flags_have_the_forms_of_go() {
    let flags = "--name=a -data-dir d --auto-tls -debug=0 --quota-backend-bytes -1 --name b";
    let values = read(flags, &[]).unwrap();
    let names = ["name", "data-dir", "auto-tls", "debug", "quota-backend-bytes"];
    assert_eq!(names.map(|name| values.text(name)), ["b", "d", "true", "false", "-1"]);
    assert_eq!(read("-name -debug", &[]).unwrap().text("name"), "-debug");
    assert_fails(read("--name", &[]), "a value is required for '--name");
    assert_fails(read("--auto-tls false", &[]), "write --auto-tls=false");
    assert_fails(read("--auto-tls=maybe", &[]), "true or false");
}

#[test]
fn a_variable_is_a_flag_and_yields_to_one() {
    let environment = [("ETCD_DATA_DIR", "d"), ("ETCD_NAME", ""), ("ETCDCTL_API", "3")];
    let values = read("--name a", &environment).unwrap();
    assert_eq!((values.text("name"), values.text("data-dir")), ("a", "d"));
    assert!(values.warnings.is_empty());
    assert!(read("--data-dir d", &environment).unwrap().warnings.is_empty());
    let values = read("--data-dir e", &environment).unwrap();
    assert_eq!((values.text("data-dir"), values.warnings.len()), ("e", 1));
    let values = read("", &[("ETCD_LOG_OUTPUT", "old"), ("ETCD_LOG_OUTPUTS", "new")]).unwrap();
    assert_eq!(values.text("log-outputs"), "new");
    read("--client-cert-auth", &[("ETCD_CLIENT_CERT_AUTH", "1")]).unwrap();
    let conflict = read("--client-cert-auth=false", &[("ETCD_CLIENT_CERT_AUTH", "true")]);
    assert_fails(conflict, "ETCD_CLIENT_CERT_AUTH: another flag or variable");
}

#[test]
fn an_unknown_flag_is_an_error_that_suggests_only_for_a_typo() {
    assert_fails(read("--listen-client-url x", &[]), "exists: '--listen-client-urls'");
    let error = read("--listen-proxy-urls x", &[]).unwrap_err().to_string();
    assert_eq!(error.matches("--listen").count(), 1, "{error}");
}

/// Source: Bitnami's image and chart, Kubernetes' services, Calico, and the scripts of guides.
#[test]
fn unknown_variables_cause_one_warning_without_their_values() {
    let names = "ON_K8S ROOT_PASSWORD CONF_FILE CONF_DIR BASE_DIR BIN_DIR TMP_DIR VOLUME_DIR \
        SNAPSHOTS_DIR SNAPSHOT_HISTORY_LIMIT INIT_SNAPSHOTS_DIR INIT_SNAPSHOT_FILENAME \
        START_FROM_SNAPSHOT DISASTER_RECOVERY CLUSTER_DOMAIN DAEMON_USER NEW_MEMBERS_ENV_FILE \
        DISABLE_PRESTOP PORT SERVICE_HOST CLIENT_PORT_2379_TCP ENDPOINTS IMAGE VERSION VER OPTS \
        HOST HOSTS CORES CERT CERTS KEY CA CA_CERT_FILE CERT_PATH CERT_DIR AUTH CLIENT_CERT \
        CLIENT_CA_FILE CLIENT_CRT_FILE PEER_CERT PEER_CRT_FILE PEER_CSR_FILE PEER_CERT_CN TLS";
    let names: Vec<_> = names.split_whitespace().map(|name| format!("ETCD_{name}")).collect();
    let environment: Vec<_> = names.iter().map(|name| (&**name, "secret")).collect();
    let expected = format!("ignored unknown variables: {}", names.join(", "));
    assert_eq!(read("", &environment).unwrap().warnings, [expected]);
    let expected = "ignored unknown variables: ETCD_LOGO_LEVEL (did you mean ETCD_LOG_LEVEL?)";
    assert_eq!(read("", &[("ETCD_LOGO_LEVEL", "info")]).unwrap().warnings, [expected]);
}

#[test]
fn a_near_miss_of_a_protection_is_an_error() {
    for (name, meant) in [
        ("ETCD_CLIENT_CERT_AUTHENTICATION", "ETCD_CLIENT_CERT_AUTH"),
        ("ETCD_CLEINT_CERT_AUTH", "ETCD_CLIENT_CERT_AUTH"),
        ("ETCD_PEER_CERT_AUTH", "ETCD_PEER_CLIENT_CERT_AUTH"),
        ("ETCD_CLIENT_TRUSTED_CA_FILE", "ETCD_TRUSTED_CA_FILE"),
        ("ETCD_PEER_TRUSTED_CAFILE", "ETCD_PEER_TRUSTED_CA_FILE"),
        ("ETCD_CRL_FILE", "ETCD_CLIENT_CRL_FILE"),
        ("ETCD_PEER_CERT_ALLOWED_CNS", "ETCD_PEER_CERT_ALLOWED_CN"),
        ("ETCD_TLS_CIPHER_SUITES", "ETCD_CIPHER_SUITES"),
        ("ETCD_PEER_ALLOWED_CN", "ETCD_PEER_CERT_ALLOWED_CN"),
        ("ETCD_CLIENT_AUTH", "ETCD_CLIENT_CERT_AUTH"),
        ("ETCD_MIN_TLS_VERSION", "ETCD_TLS_MIN_VERSION"),
        ("ETCD_CIPHER_SUITE", "ETCD_CIPHER_SUITES"),
        ("ETCD_HOST_WHITE_LIST", "ETCD_HOST_WHITELIST"),
    ] {
        assert_fails(read("", &[(name, "true")]), &format!("protect nothing: set {meant}, or"));
        read("", &[(name, "false")]).unwrap();
    }
    read("--trusted-ca-file a", &[("ETCD_CLIENT_TRUSTED_CA_FILE", "a")]).unwrap();
    assert!(PROTECTIONS.iter().all(|name| SERVER.iter().any(|setting| setting.name == *name)));
}

/// Source: etcd ignores unknown keys without a warning.
#[test]
fn unknown_keys_follow_the_rules_of_variables() {
    let values = read_yaml("datadir: a\nextra: {name: b}\nother: [{a: b}]", "").unwrap();
    let expected = "ignored unknown keys: datadir (did you mean data-dir?), extra.name, other";
    assert_eq!((values.text("name"), &*values.warnings[1]), ("default", expected));
    for yaml in [
        "peer-transport-security: {trusted-ca: a}",
        "client-transport-securty: {client-cert-auth: true}",
        "cipher-suite: [a]",
    ] {
        assert_fails(read_yaml(yaml, ""), "would protect nothing");
    }
    assert_fails(read_yaml("cipher-suites: {a, b}", ""), "it must be a value or a list");
    assert_fails(read_yaml("peer-transport-security: a", ""), "must be a mapping");
}

#[test]
fn a_file_may_have_a_byte_order_mark_and_the_line_ends_of_windows() {
    let values = read_yaml("\u{feff}name: a\r\ndata-dir: d\r\n", "").unwrap();
    assert_eq!([values.text("name"), values.text("data-dir")], ["a", "d"]);
}

#[test]
fn an_error_in_a_file_names_its_line_and_quotes_no_other() {
    for value in ["'a", "12e3456"] {
        let yaml = format!("auth-token: secret\nname: {value}");
        let error = format!("{:#}", read_yaml(&yaml, "").map(drop).unwrap_err());
        assert!(error.contains("line 2") && !error.contains("secret"), "{error}");
    }
}

#[test]
fn a_file_has_the_forms_that_go_reads() {
    let yaml = "
name: first
name: last
Data-Dir: d
listen-client-urls: http://a:1
client-transport-security: &tls {trusted-ca-file: a, allowed-cn: [b, c], client-cert-auth: y}
peer-transport-security: {<<: *tls, trusted-ca-file: p, skip-client-san-verification: true}
PeerTLSInfo: {CRLFile: r}
discovery-config: {token: '', client: {endpoints: [], dial-timeout: 1}}
";
    let values = read_yaml(yaml, "").unwrap();
    ServerSettings::new(&values).unwrap();
    let names = ["name", "data-dir", "client-cert-allowed-cn", "peer-cert-allowed-cn"];
    assert_eq!(names.map(|name| values.text(name)), ["last", "d", "b,c", "b,c"]);
    let names = ["peer-trusted-ca-file", "peer-crl-file", "peer-skip-client-san-verification"];
    assert_eq!(names.map(|name| values.text(name)), ["p", "r", "true"]);
    assert_fails(read_yaml("discovery-config: {token: a}", ""), "discovery-token is not supported");
}

#[test]
fn numbers_and_durations_have_the_forms_of_go() {
    for text in ["16", "+16", "1_6", "0x10", "0X10", "020", "0o20", "0b10000"] {
        assert_config(&format!("--snapshot-count {text}"), &["snapshot_count: 16,"]);
    }
    for text in ["-1", "0x", "08", "1.5"] {
        assert_fails(settings(&format!("--snapshot-count {text}")), "it must be a number");
    }
    let forms = [("1.5h", 5_400_000), ("+1m.5s", 60_500), ("5.s", 5_000), ("2000µs", 2)];
    for (text, milliseconds) in forms.into_iter().chain([("0", 0), ("-1s", 0)]) {
        let values = read(&format!("--grpc-keepalive-timeout {text}"), &[]).unwrap();
        assert_eq!(values.duration("grpc-keepalive-timeout").unwrap().as_millis(), milliseconds);
    }
    let flags = "--auto-compaction-mode revision --auto-compaction-retention 1s";
    assert_config(flags, &["retain_revisions: Some(1000000000)"]);
}

/// Source: Go's `time.ParseDuration` has no unit above the hour.
#[test]
fn typed_months_and_years_are_refused() {
    for text in ["30M", "1month", "1y"] {
        for name in table::DURATIONS.into_iter().chain(["auto-compaction-retention"]) {
            assert_fails(settings(&format!("--{name}={text}")), "months and years");
        }
        let flags = format!("--auto-compaction-mode revision --auto-compaction-retention {text}");
        assert_fails(settings(&flags), "months and years");
        assert_fails(settings(&format!("--auth-token jwt,ttl={text}")), "months and years");
    }
}

#[test]
fn typed_variables_have_the_values_of_their_clean_forms() {
    let settings_with = |name, value| {
        let values = read("--cert-file a.pem", &[(name, value), ("ETCD_KEY_FILE", "a.key")]);
        format!("{:?}", ServerSettings::new(&values.unwrap()).unwrap())
    };
    for (name, typed, clean) in [
        ("ETCD_AUTO_COMPACTION_RETENTION", "1d", "24h"),
        ("ETCD_AUTO_COMPACTION_RETENTION", "2\r", "2h"),
        ("ETCD_QUOTA_BACKEND_BYTES", "64MB", "64000000"),
        ("ETCD_VALUE_MEMORY_BYTES", "1 MiB\r", "1048576"),
        ("ETCD_SNAPSHOT_COUNT", " 7\r", "7"),
        ("ETCD_ENABLE_V2", "True\r", "true"),
        ("ETCD_METRICS", "extensive\r", "extensive"),
        ("ETCD_TRUSTED_CA_FILE", "ca.pem\r", "ca.pem"),
        ("ETCD_TRUSTED_CA_FILE", "\r", ""),
    ] {
        assert_eq!(settings_with(name, typed), settings_with(name, clean));
    }
}

#[test]
fn typed_text_that_locates_data_is_never_corrected() {
    let with = |name, value| ServerSettings::new(&read("--enable-v2", &[(name, value)])?);
    for name in ["ETCD_DATA_DIR", "ETCD_WAL_DIR", "ETCD_NAME"] {
        assert_fails(with(name, "volume\r"), r"'\r'");
        assert_fails(with(name, "~/volume"), "only a shell expands");
    }
    assert_fails(with("ETCD_DATA_DIR", "volume "), "' '");
    // A member with data keeps the token and the prefix with which it has run.
    for name in ["ETCD_INITIAL_CLUSTER_TOKEN", "ETCD_ENABLE_V2V3"] {
        let settings = with(name, "x\r").unwrap();
        assert!(format!("{settings:?}").contains(r#""x\r""#));
        assert_fails(settings.config_without_data(), r"'\r'");
    }
}

#[test]
fn a_limit_above_that_of_a_node_is_lowered() {
    let flags = "--max-request-bytes 104857600 --max-txn-ops 32768 --max-snapshots 101";
    assert_config(
        flags,
        &["request_bytes: Some(67108864)", "txn_ops: 10000", "max_snapshots: 100"],
    );
}

/// Source: `etcd.conf.yml.sample` of etcd 3.3.27, and the help text of 3.6.0.
#[test]
fn the_names_of_other_versions_of_etcd_are_known() {
    let yaml = "client-transport-security: {ca-file: a}\npeer-transport-security: {ca-file: b}";
    let values = read_yaml(yaml, "").unwrap();
    assert_eq!(
        ["trusted-ca-file", "peer-trusted-ca-file"].map(|name| values.text(name)),
        ["a", "b"]
    );
    read("--experimental-snapshot-catch-up-entries 1", &[]).unwrap();
    read("-v -vv --snapshot --peer-election-timeout=500", &[]).unwrap();
}

#[test]
fn a_meaningless_setting_causes_one_warning() {
    let values = read("--max-wals 1 --max-wals 2 --experimental-initial-corrupt-check", &[]);
    let expected = ["max-wals", "initial-corrupt-check"];
    let expected = expected.map(|name| format!("ignored {name}: it has no meaning here"));
    assert_eq!(values.unwrap().warnings, expected);
}

#[test]
fn a_protection_that_is_not_enforced_is_refused() {
    for flag in ["discovery=a", "force-new-cluster", "proxy=on"] {
        assert_fails(read(&format!("--{flag}"), &[]), "is not supported");
    }
    for name in ["crl-file", "cert-allowed-cn", "cert-allowed-hostname"] {
        assert_fails(settings(&format!("--client-{name} a")), ": trusted-ca-file must be set");
        assert_fails(settings(&format!("--peer-{name} a")), "peer-trusted-ca-file must be set");
    }
    let both = "--peer-trusted-ca-file a --peer-cert-allowed-cn a --peer-cert-allowed-hostname a";
    assert_fails(settings(both), "unset one");
    assert_fails(settings("--tls-min-version TLS1.3 --tls-max-version TLS1.2"), "must be at most");
    assert_fails(settings("--cipher-suites TLS_RSA_WITH_RC4_128_SHA"), "must contain one of TLS_");
    let unusable = "--cipher-suites TLS_AES_128_GCM_SHA256 --tls-max-version TLS1.2";
    assert_fails(settings(unusable), "must contain one of TLS_ECDHE");
    read("--force-new-cluster=false --proxy off --discovery=", &[]).unwrap();
    let advertised = "--initial-advertise-peer-urls https://a:1";
    assert_fails(
        settings(advertised).unwrap().config_without_data(),
        "listen-peer-urls must be https too",
    );
    assert_fails(settings("--client-cert-auth"), "trusted-ca-file must be set");
    assert_fails(settings("--peer-client-cert-auth --peer-auto-tls"), "peer-trusted-ca-file must");
}

#[test]
fn a_file_replaces_flags_and_variables() {
    let yaml = "
name: 'a'
wal-dir:
discovery:
election-timeout: 2000
force-new-cluster: false
log-outputs: [stderr, stdout]
client-transport-security:
  cert-file: a.pem
  key-file: a.key
  client-cert-auth: false
peer-transport-security:
  trusted-ca-file: ca.pem
  auto-tls: true
  allowed-cn:
";
    let values = read_yaml(yaml, "--data-dir ignored").unwrap();
    let warnings = [
        "ignored --data-dir: config-file replaces all flags",
        "ignored ETCD_WAL_DIR: config-file replaces all variables",
    ];
    assert_eq!(values.warnings, warnings);
    assert_eq!(values.text("log-outputs"), "stderr,stdout");
    let ServerSettings { member, client_tls, peer_tls, service, .. } =
        ServerSettings::new(&values).unwrap();
    assert_eq!((member.data_dir, member.wal_dir), ("a.etcd".into(), None));
    assert_eq!(service.election_timeout, Duration::from_secs(2));
    assert_eq!(client_tls.options.identity, Some(("a.pem".into(), "a.key".into())));
    assert_eq!(
        (client_tls.options.authorities, peer_tls.options.authorities),
        (None, Some("ca.pem".into()))
    );
    assert!(peer_tls.is_automatic && !client_tls.is_automatic);
}

/// Source: etcd 3.4.23 starts with these numbers, and rejects a text such as `2h` in the file.
#[test]
fn numbers_in_a_file_have_the_meaning_that_go_gives_them() {
    let is_duration =
        |text: &str| text.parse::<u64>().is_err() && humantime::parse_duration(text).is_ok();
    for setting in SERVER.iter().filter(|setting| is_duration(setting.default)) {
        let values = read_yaml(&format!("{}: 5000000000", setting.name), "").unwrap();
        assert_eq!(values.duration(setting.name).unwrap(), Duration::from_secs(5));
    }
    let values = read_yaml("quota-backend-bytes: 8e9", "").unwrap();
    assert_eq!(values.number::<u64>("quota-backend-bytes").unwrap(), 8_000_000_000);
}

#[test]
fn history_and_quota_follow_etcd() {
    assert_config("", &["retain_all: true", "quota_bytes: 2147483648"]);
    let unlimited = format!("retain_bytes: Some({})", u64::MAX);
    assert_config("--auto-compaction-retention 2", &["retain_time: Some(7200s)", &unlimited]);
    assert_config("--auto-compaction-retention 1h30m", &["retain_time: Some(5400s)"]);
    let flags = "--auto-compaction-mode revision --auto-compaction-retention 9";
    assert_config(flags, &["retain_revisions: Some(9)", "retain_all: false", &unlimited]);
    assert_config("--quota-backend-bytes -1", &[&format!("quota_bytes: {}", u64::MAX)]);
    assert_config("--quota-backend-bytes 100000", &["quota_bytes: 100000"]);
    assert_fails(settings("--quota-backend-bytes 10"), "quota-backend-bytes is 10: it must be at");
    assert_fails(settings("--max-request-bytes 0"), "max-request-bytes is 0: it must be at least");
    settings(&format!("--max-request-bytes {MAX_REQUEST_BYTES}")).unwrap();
    assert_fails(settings("--auto-compaction-retention long"), "must be a duration");
    assert_fails(settings("--auto-compaction-retention 2000000h"), "below 136 years");
}

#[test]
fn snapshots_and_timers_reach_the_node() {
    let flags =
        "--snapshot-count 7 --max-snapshots 3 --heartbeat-interval 20 --election-timeout 300";
    let timers = ["heartbeat_interval: 20ms", "election_timeout: 300ms"];
    assert_config(flags, &["snapshot_count: 7", "max_snapshots: 3", timers[0], timers[1]]);
    assert_config("--max-snapshots 0", &["max_snapshots: 100"]);
}

#[test]
fn the_settings_of_history_files_reach_the_node() {
    assert_config("", &["value_memory_bytes: Some(268435456)"]);
    let defaults = ["scrub_interval: 3600s", "map_history_files: false"];
    assert_config("", &defaults);
    let library = format!("{:?}", Config::new("a", "d"));
    assert!(defaults.iter().all(|field| library.contains(field)), "{library}");
    assert_config(
        "--value-memory-bytes 0 --scrub-interval 90s --map-history-files",
        &["value_memory_bytes: Some(0)", "scrub_interval: 90s", "map_history_files: true"],
    );
    let values = read_yaml("scrub-interval: 2000000000", "").unwrap();
    assert_eq!(values.duration("scrub-interval").unwrap(), Duration::from_secs(2));
    assert_fails(settings("--value-memory-bytes -1"), "must be a number");
    assert_config("--max-format 1", &["max_format: Some(1)"]);
    assert_fails(settings("--max-format 0"), "must be at least 1");
    for flags in ["--min-format 0", "--min-format 99", "--min-format 2 --max-format 1"] {
        assert_fails(settings(flags), "this release and max-format allow 1 to");
    }
    assert_fails(settings("--scrub-interval 0"), "must be at least 1ms");
}

const PAIR: &str = "--initial-cluster default=http://localhost:2380,b=http://b:1";

/// Returns whether the configurations for an empty and a used directory have `field`.
fn configs_with(flags: &str, field: &str) -> [bool; 2] {
    let settings = settings(flags).unwrap();
    let empty = settings.config_without_data().unwrap();
    let configs = [empty, settings.config_with_data(None)];
    configs.map(|config| format!("{config:?}").contains(field))
}

#[test]
fn the_advertised_peer_urls_act_only_without_data() {
    let flags = "--initial-advertise-peer-urls http://b:1,http://a:1/";
    assert_eq!(configs_with(flags, "address: Some(\"http://a:1,http://b:1\")"), [true, false]);
    assert_eq!(configs_with(flags, "address: None"), [false, true]);
    // The other members expect the spelling of the list.
    let flags = format!("{PAIR} --initial-advertise-peer-urls http://127.0.0.1:2380");
    assert_eq!(configs_with(&flags, "address: Some(\"http://localhost:2380\")"), [true, false]);
}

#[test]
fn a_member_with_data_and_only_https_ignores_the_http_urls_of_an_old_list() {
    assert_eq!(configs_with(PAIR, "http://b:1"), [true; 2]);
    let flags = format!("{PAIR} --listen-peer-urls https://localhost:2380");
    assert_eq!(configs_with(&flags, "http://b:1"), [true, false]);
}

/// Source: etcd 3.5.1 and 3.5.30.
#[test]
fn a_wildcard_replaces_default_urls_by_the_address_of_the_default_route() {
    let address = |flags: &str| {
        let flags = format!("--listen-peer-urls http://0.0.0.0:7 {flags}");
        settings(&flags).unwrap().member.listed_address().unwrap()
    };
    assert_eq!(address(""), "http://localhost:2380", "there is no default route");
    DEFAULT_ROUTE_ADDRESS.set(Some("2001:db8::7".parse().unwrap()));
    assert_eq!(address(""), "http://[2001:db8::7]:7");

    DEFAULT_ROUTE_ADDRESS.set(Some([192, 0, 2, 7].into()));
    let detected = "http://192.0.2.7:7";
    assert_eq!(address(""), detected);
    assert_eq!(address(&format!("--initial-cluster default={detected},b=http://b:1")), detected);
    assert_eq!(address("--initial-advertise-peer-urls http://a:1"), "http://a:1");
    assert_eq!(address(PAIR), "http://localhost:2380");

    let file = read_yaml("listen-client-urls: http://0.0.0.0:7", "").unwrap();
    assert_eq!(ServerSettings::new(&file).unwrap().advertised_client_urls[0].to_string(), detected);
    assert_fails(settings("--listen-client-urls http://0.0.0.0:7"), "must be set too");
}

#[test]
fn the_source_address_is_the_local_end_of_the_route() {
    let remote = UdpSocket::bind("127.0.0.1:0").unwrap();
    let remote = remote.local_addr().unwrap();
    assert_eq!(url::source_address(&remote.to_string()), Some(remote.ip()));
}

#[test]
fn the_socket_options_are_a_section_of_the_file() {
    let file = read_yaml("socket-options: {reuse-port: true, reuse-address: true}", "").unwrap();
    assert!(file.warnings.iter().all(|warning| !warning.contains("socket")));
    assert!(ServerSettings::new(&file).unwrap().reuses_port && !settings("").unwrap().reuses_port);
}

#[test]
fn only_the_state_new_bootstraps_a_cluster() {
    let bootstraps = "bootstrap_if_all_empty: true";
    let existing = "--initial-cluster-state existing";
    assert_config(PAIR, &["autopilot: false", "seeds: [\"http://b:1\"]", "voters: Some(2)"]);
    assert_eq!(configs_with("", bootstraps), [true, false]);
    assert_eq!(configs_with("--listen-peer-urls http://a:1", bootstraps), [false; 2]);
    assert_eq!(configs_with(PAIR, bootstraps), [true; 2]);
    assert_eq!(configs_with(&format!("{PAIR} {existing}"), bootstraps), [false; 2]);
    assert_fails(settings(existing).unwrap().config_without_data(), "has no data");
}

#[test]
fn an_added_member_accepts_every_token_and_a_member_with_data_ignores_the_flag() {
    let any = "cluster_token: \"*\"";
    let token = format!("{PAIR} --initial-cluster-token t");
    assert_eq!(configs_with(&token, any), [false, true]);
    assert_eq!(configs_with(&format!("{token} --initial-cluster-state existing"), any), [true; 2]);
}

#[test]
fn the_list_of_members_must_contain_the_peer_urls() {
    let address = |flags: &str| settings(flags)?.member.listed_address();
    let flags = "--name a --initial-cluster a=http://127.0.0.1:2380,b=http://127.0.0.1:1";
    assert_eq!(address(flags).unwrap(), "http://127.0.0.1:2380");
    assert_fails(address(&format!("{flags} --name b")), "it must be http://127.0.0.1:1");
    assert_fails(address(&format!("{flags} --name c")), "has no member \"c\"");
    address(&format!("{flags},c=https://c:1,d=unix://d:1")).unwrap();
    assert_fails(address(&format!("{flags},c=http://127.0.0.1:1")), "http://127.0.0.1:1 twice");
    assert_fails(address("--initial-cluster a=b:1"), "must be http://HOST:PORT");
}

#[test]
fn an_invalid_list_of_members_and_plain_peers_with_a_restriction_fail_only_without_data() {
    let restricted = "--peer-client-cert-auth --peer-trusted-ca-file a";
    for (flags, text) in [
        ("--initial-cluster default=http://localhost:2380,b=", "initial-cluster: \"\" must be"),
        (restricted, "peer-client-cert-auth is set, but no peer URL is https"),
    ] {
        let settings = settings(flags).unwrap();
        settings.config_with_data(None).validate().unwrap();
        assert_fails(settings.config_without_data(), text);
    }
}

#[test]
fn a_repeated_url_counts_once_and_an_allowed_name_is_never_split() {
    let repeated = settings("--listen-peer-urls http://b:1,http://a:1,http://b:1/").unwrap();
    assert_eq!(repeated.peer_urls.len(), 2);
    for names in ["['a, b']", "'a,b'"] {
        let yaml = format!("peer-transport-security: {{allowed-cn: {names}}}");
        assert_fails(read_yaml(&yaml, ""), "a name must not contain a comma");
    }
}

#[test]
fn each_kind_of_key_signs_tokens() {
    // `tests/fixtures/make.sh` has written the keys. Cargo runs a test in the root of its package.
    let jwt = |options: &str| {
        let options = options.replace("key=", "key=tests/fixtures/jwt/");
        settings(&format!("--auth-token jwt,sign-method={options}"))
    };
    for options in [
        "RS256,priv-key=rsa,pub-key=rsa.pub,ttl=10m",
        "RS512,priv-key=pkcs1,pub-key=rsa.crt",
        "PS256,priv-key=rsa",
        "RS256,pub-key=rsa.pub",
        "ES256,priv-key=sec1,pub-key=sec1.pub",
        "ES256,priv-key=pkcs8",
        "ES384,priv-key=p384",
        "EdDSA,priv-key=ed",
        "HS256,priv-key=ed",
    ] {
        assert!(jwt(options).expect(options).auth.jwt.is_some());
    }
    for (options, text) in [
        ("ES256,priv-key=sec1,pub-key=other.pub", "pub-key does not belong to priv-key"),
        ("ES384,priv-key=sec1", "priv-key is not a key for ES384"),
        ("RS256,pub-key=sec1.pub", "pub-key is not a key for RS256"),
        ("HS256,pub-key=rsa.pub", "set priv-key"),
        ("HS256,priv-key=empty", "the file is empty"),
        ("HS256,priv-key=missing", "cannot read priv-key"),
        ("none", "it must be HS256"),
        ("HS256,tll=1m", "one of sign-method"),
        ("HS256,ttl=1", "it must be a duration"),
    ] {
        assert_fails(jwt(options), text);
    }
    assert_fails(settings("--auth-token other"), "simple or jwt");
    let auth = settings("--auth-token-ttl 7 --bcrypt-cost 3").unwrap().auth;
    assert_eq!((auth.token_ttl.as_secs(), auth.bcrypt_cost), (7, 10));
}
