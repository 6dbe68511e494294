//! Every setting of etcd 3.3 to 3.7, and what this program does with it.
//!
//! Only `bootstrap-with-majority`, `force-peer-urls` and the settings of the history files are not
//! settings of etcd. etcd accepts `client-cert-allowed-cn` only in the YAML file.
//!
//! The flags of `clap` are built from this table, and the `ETCD_*` variables and the YAML file are
//! read with it. A derived struct would be a second list, and `clap` lacks the rules of etcd: the
//! YAML file replaces all flags and variables, and an unknown variable is reported.

use quorate_etcd::v2;

/// A flag. For the server, it is also an environment variable and a key of the YAML file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    /// Whether the flag is complete without a value.
    pub(crate) is_boolean: bool,
    /// The value that applies if the setting is not given.
    pub(crate) default: &'static str,
    pub(crate) support: Support,
}

/// What the program does with a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Support {
    /// The setting works. The text describes it.
    Supported(&'static str),
    /// The setting has no meaning here, and causes one warning.
    Ignored,
    /// Any value but the default is an error, because ignoring it is dangerous. The text says why.
    Refused(&'static str),
}

/// The security settings, called protections. A member starts without them, but is then less
/// protected.
pub(super) const PROTECTIONS: [&str; 14] = [
    "trusted-ca-file",
    "client-cert-auth",
    "client-crl-file",
    "client-cert-allowed-cn",
    "client-cert-allowed-hostname",
    "peer-trusted-ca-file",
    "peer-client-cert-auth",
    "peer-crl-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "cipher-suites",
    "tls-min-version",
    "cors",
    "host-whitelist",
];

/// The supported settings for which a number in the YAML file means nanoseconds, as in Go.
pub(super) const DURATIONS: [&str; 5] = [
    "corrupt-check-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "scrub-interval",
    "watch-progress-notify-interval",
];

/// The settings that name or locate stored data. They keep their blanks and line ends, because a
/// trimmed value would lead to other data. A member refuses them later, where that is safe.
pub(super) const STORED: [&str; 5] =
    ["name", "data-dir", "wal-dir", "initial-cluster-token", "enable-v2v3"];

const DISCOVERY: &str = "this program has no discovery: list the members in initial-cluster";

/// The settings of a member.
pub(crate) const SERVER: &[Setting] = &[
    text("config-file", "", "YAML file, which replaces all flags and ETCD_* variables"),
    text("name", "default", "name of this member, which never changes"),
    text("data-dir", "", "data directory (default NAME.etcd)"),
    text("wal-dir", "", "separate directory for the log"),
    // Addresses
    text("listen-client-urls", "http://localhost:2379", "URLs to listen on for clients"),
    text("listen-client-http-urls", "", "URLs that take over all but gRPC from the client URLs"),
    text("listen-metrics-urls", "", "more URLs for /health, /version and /metrics"),
    text("listen-peer-urls", "http://localhost:2380", "URLs to listen on for other members"),
    text("advertise-client-urls", "http://localhost:2379", "client URLs in the member list"),
    text("initial-advertise-peer-urls", "http://localhost:2380", "peer URLs at the first start"),
    switch("socket-reuse-port", "lets other processes listen on the same ports (SO_REUSEPORT)"),
    switch("socket-reuse-address", "SO_REUSEADDR, which is always set, as in etcd"),
    // The HTTP APIs
    Setting {
        default: "true",
        ..switch("enable-grpc-gateway", "serves /v3/ as JSON (default true)")
    },
    text("cors", "", "origins whose web pages may send requests, or * for all"),
    text("host-whitelist", "*", "names by which HTTP clients without TLS may address the member"),
    switch("enable-v2", "serves the v2 API"),
    text(
        "enable-v2v3",
        v2::DEFAULT_PREFIX,
        "prefix of the keys of the v2 API, the same everywhere",
    ),
    text("v2-deprecation", "not-yet", "any later stage, such as write-only, excludes enable-v2"),
    // How a cluster begins
    text("initial-cluster", "", "all members, as NAME=URL,.. (default: only this member)"),
    text("initial-cluster-state", "new", "new bootstraps a cluster, and existing joins one"),
    text("initial-cluster-token", "etcd-cluster", "distinguishes clusters with the same URLs"),
    switch(
        "bootstrap-with-majority",
        "a new cluster needs only a majority; for the first start only",
    ),
    switch("force-peer-urls", "moves a member with data to initial-advertise-peer-urls"),
    refused("force-new-cluster", "false", "use `quorate-etcd restore` with a snapshot"),
    refused("force-new-cluster-bump-amount", "0", "use `quorate-etcd restore` with a snapshot"),
    refused("discovery", "", DISCOVERY),
    refused("discovery-srv", "", DISCOVERY),
    refused("discovery-token", "", DISCOVERY),
    refused("discovery-endpoints", "", DISCOVERY),
    refused("proxy", "off", "use `quorate-etcd gateway start`"),
    // Timers and limits
    text("heartbeat-interval", "100", "milliseconds between heartbeats"),
    text("election-timeout", "1000", "milliseconds without a Raft leader before an election"),
    text("snapshot-count", "100000", "log entries between snapshots"),
    text("max-format", "255", "keeps the format of the cluster from rising above this number"),
    text("min-format", "1", "raises the format to this number without the wait of an hour"),
    text("max-snapshots", "2", "snapshots to keep; 0 means the limit of 100"),
    text("quota-backend-bytes", "0", "limit of data and history; 0 is 2 GiB, negative is none"),
    text("auto-compaction-mode", "periodic", "periodic or revision"),
    text("auto-compaction-retention", "0", "hours, a duration or revisions to keep; 0 keeps all"),
    text("corrupt-check-time", "0s", "time between comparisons of the states; 0 is one minute"),
    text("max-request-bytes", "1572864", "size of the largest request"),
    text("max-txn-ops", "128", "operations in a transaction"),
    text("max-concurrent-streams", "4294967295", "calls at a time on one connection"),
    text("grpc-keepalive-interval", "2h", "time between pings to an idle client; 0 for none"),
    text("grpc-keepalive-timeout", "20s", "time in which a client must respond to a ping"),
    text("watch-progress-notify-interval", "10m", "time between progress notifications"),
    // The history files
    text("value-memory-bytes", "268435456", "memory for values; older ones are read from files"),
    text("scrub-interval", "1h", "time in which all history files are checked for corruption"),
    switch("map-history-files", "reads faster, but a failure of the disk kills the process"),
    // TLS
    text("cert-file", "", "certificate for https client URLs"),
    text("key-file", "", "key of cert-file"),
    text("trusted-ca-file", "", "authorities of the clients, which then need a certificate"),
    switch("client-cert-auth", "requires certificates of clients, whose common names are users"),
    text("client-crl-file", "", "revocation lists for the certificates of clients, PEM or DER"),
    text("client-cert-allowed-cn", "", "common names, of which a client needs one"),
    text("client-cert-allowed-hostname", "", "alternative names, of which a client needs one"),
    switch("auto-tls", "generates a certificate for clients if there is no cert-file"),
    text("peer-cert-file", "", "certificate for https peer URLs"),
    text("peer-key-file", "", "key of peer-cert-file"),
    text("peer-trusted-ca-file", "", "authorities of the members"),
    switch("peer-client-cert-auth", "requires a certificate of peer-trusted-ca-file"),
    text("peer-crl-file", "", "revocation lists for the certificates of members, PEM or DER"),
    text("peer-cert-allowed-cn", "", "common names, of which a member needs one"),
    text("peer-cert-allowed-hostname", "", "alternative names, of which a member needs one"),
    text("peer-client-cert-file", "", "certificate for connections to other members"),
    text("peer-client-key-file", "", "key of peer-client-cert-file"),
    switch("peer-skip-client-san-verification", "a member may connect with any trusted names"),
    switch("peer-auto-tls", "encrypts without authentication if there is no peer-cert-file"),
    text("tls-min-version", "TLS1.2", "TLS1.2 or TLS1.3"),
    text("tls-max-version", "TLS1.3", "TLS1.2 or TLS1.3"),
    text("cipher-suites", "", "allowed suites; TLS 1.3 keeps all unless one of its own is listed"),
    // Users
    text("auth-token", "simple", "simple, or jwt,sign-method=M,priv-key=F,pub-key=F,ttl=5m"),
    text("auth-token-ttl", "300", "seconds for which a simple token is valid after its last use"),
    text("bcrypt-cost", "10", "cost of the hashes of new passwords, from 4 to 31"),
    // Logging and metrics
    text("metrics", "basic", "basic, or extensive for the durations of gRPC calls too"),
    text("logger", "zap", "zap writes JSON, and capnslog writes text"),
    text("log-format", "json", "json or console"),
    text("log-outputs", "default", "stderr, stdout or files"),
    text("log-level", "info", "debug, info, warn, error, panic or fatal"),
    switch("debug", "the same as log-level debug"),
    ignored("log-package-levels"),
    ignored_switch("enable-log-rotation"),
    ignored("log-rotation-config-json"),
    ignored("warning-apply-duration"),
    ignored("warning-unary-request-duration"),
    // The storage of etcd
    ignored("max-wals"),
    ignored("backend-batch-interval"),
    ignored("backend-batch-limit"),
    ignored("backend-bbolt-freelist-type"),
    ignored("bootstrap-defrag-threshold-megabytes"),
    ignored("compaction-batch-limit"),
    ignored("compaction-sleep-interval"),
    ignored("snapshot-catchup-entries"),
    ignored_switch("memory-mlock"),
    ignored_switch("stop-grpc-service-on-defrag"),
    ignored_switch("txn-mode-write-with-shared-buffer"),
    ignored_switch("unsafe-no-fsync"),
    ignored_switch("initial-corrupt-check"),
    ignored_switch("compact-hash-check-enabled"),
    ignored("compact-hash-check-time"),
    ignored_switch("enable-lease-checkpoint"),
    ignored_switch("enable-lease-checkpoint-persist"),
    // The consensus and the network of etcd
    ignored_switch("pre-vote"),
    ignored_switch("initial-election-tick-advance"),
    ignored_switch("strict-reconfig-check"),
    ignored("max-learners"),
    ignored("downgrade-check-time"),
    ignored_switch("next-cluster-version-compatible"),
    ignored("feature-gates"),
    ignored("raft-read-timeout"),
    ignored("raft-write-timeout"),
    ignored("grpc-keepalive-min-time"),
    ignored_switch("set-member-localaddr"),
    ignored("self-signed-cert-validity"),
    // The parts of etcd that this program does not have
    ignored("client-cert-file"),
    ignored("client-key-file"),
    ignored_switch("enable-pprof"),
    ignored("grpc-additional-server-options"),
    ignored_switch("enable-distributed-tracing"),
    ignored("distributed-tracing-address"),
    ignored("distributed-tracing-instance-id"),
    ignored("distributed-tracing-sampling-rate"),
    ignored("distributed-tracing-service-name"),
    // These only adjust a setting that is refused.
    ignored("discovery-cacert"),
    ignored("discovery-cert"),
    ignored("discovery-dial-timeout"),
    ignored("discovery-fallback"),
    ignored_switch("discovery-insecure-skip-tls-verify"),
    ignored_switch("discovery-insecure-transport"),
    ignored("discovery-keepalive-time"),
    ignored("discovery-keepalive-timeout"),
    ignored("discovery-key"),
    ignored("discovery-password"),
    ignored("discovery-proxy"),
    ignored("discovery-request-timeout"),
    ignored("discovery-srv-name"),
    ignored("discovery-user"),
    ignored("proxy-dial-timeout"),
    ignored("proxy-failure-wait"),
    ignored("proxy-read-timeout"),
    ignored("proxy-refresh-interval"),
    ignored("proxy-write-timeout"),
    // etcd ignores these too.
    ignored_switch("cluster-active-size"),
    ignored_switch("cluster-remove-delay"),
    ignored_switch("cluster-sync-interval"),
    ignored_switch("config"),
    ignored_switch("force"),
    ignored_switch("max-result-buffer"),
    ignored_switch("max-retry-attempts"),
    ignored_switch("peer-election-timeout"),
    ignored_switch("peer-heartbeat-interval"),
    ignored_switch("retry-interval"),
    ignored_switch("snapshot"),
    ignored_switch("test.coverprofile"),
    ignored_switch("test.outputdir"),
    ignored_switch("v"),
    ignored_switch("vv"),
];

/// The flags of `gateway start`.
pub(crate) const GATEWAY: &[Setting] = &[
    text("endpoints", "127.0.0.1:2379", "client addresses of the members"),
    text("listen-addr", "127.0.0.1:23790", "address to listen on"),
    text("retry-delay", "1m", "time for which a failed endpoint is the last choice"),
    refused("discovery-srv", "", "this program has no discovery: list the members in endpoints"),
    ignored("discovery-srv-name"),
    ignored_switch("insecure-discovery"),
    ignored("trusted-ca-file"),
];

/// The flags of `restore`.
pub(crate) const RESTORE: &[Setting] = &[
    text("name", "default", "name of the member"),
    text("data-dir", "", "data directory to create"),
    text("wal-dir", "", "separate directory for the log"),
    text("initial-advertise-peer-urls", "http://localhost:2380", "peer URLs of the member"),
    text("initial-cluster", "", "all members, as NAME=URL,.. (default: only this member)"),
    ignored("initial-cluster-token"),
    text("bump-revision", "0", "revisions to skip at least; every restore skips by the clock"),
    ignored_switch("mark-compacted"),
    SKIP_HASH_CHECK,
    switch("discard-auth", "omits all users and roles, and turns authentication off"),
    ignored("initial-memory-map-size"),
];

/// The flags of `convert`.
pub(crate) const CONVERT: &[Setting] = &[SKIP_HASH_CHECK];

const SKIP_HASH_CHECK: Setting =
    switch("skip-hash-check", "accepts a file without a valid digest, such as member/snap/db");

/// Finds a flag of any command.
pub(super) fn find_flag(name: &str) -> Option<&'static Setting> {
    [SERVER, GATEWAY, RESTORE].into_iter().flatten().find(|setting| setting.name == name)
}

/// Returns the name that a setting has in the tables.
///
/// Versions of etcd use different names for some settings, and differ in which settings have the
/// prefix `experimental-`.
pub(super) fn current_name(name: &str) -> &str {
    match name.strip_prefix("experimental-").unwrap_or(name) {
        "log-output" => "log-outputs",
        "ca-file" => "trusted-ca-file",
        "peer-ca-file" => "peer-trusted-ca-file",
        "snapshot-catch-up-entries" => "snapshot-catchup-entries",
        name => name,
    }
}

const fn text(name: &'static str, default: &'static str, help: &'static str) -> Setting {
    Setting { name, is_boolean: false, default, support: Support::Supported(help) }
}

const fn switch(name: &'static str, help: &'static str) -> Setting {
    Setting { name, is_boolean: true, default: "false", support: Support::Supported(help) }
}

const fn ignored(name: &'static str) -> Setting {
    Setting { name, is_boolean: false, default: "", support: Support::Ignored }
}

const fn ignored_switch(name: &'static str) -> Setting {
    Setting { name, is_boolean: true, default: "false", support: Support::Ignored }
}

const fn refused(name: &'static str, default: &'static str, reason: &'static str) -> Setting {
    let is_boolean = matches!(default.as_bytes(), b"false");
    Setting { name, is_boolean, default, support: Support::Refused(reason) }
}
