//! Turns the settings of etcd into those of quorate and of this program.
//!
//! The program accepts what etcd accepts, so that existing images and scripts start. Unknown names
//! cause a warning (`unknown.rs`), and a limit above what a node can do is lowered with a warning.
//! The exception is a security setting that would not be enforced, such as a required certificate,
//! a revocation list or an allowed name. Such a setting is an error here, although etcd starts with
//! it (`tls.rs`).

mod auth;
pub(crate) mod command_line;
mod member;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod tls;
mod unknown;
mod url;
mod values;
mod yaml;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate::config_text::{check_name, check_token};
use quorate::{Config, Format, FormatRange};
use quorate_etcd::grpc::{AuthSettings, ServiceSettings};
use quorate_etcd::v2::V2Settings;

pub(crate) use self::member::MemberSettings;
pub(crate) use self::tls::TlsSettings;
pub(crate) use self::url::Url;
use self::url::member_address;
pub(crate) use self::values::SettingValues;
use crate::server::access::BrowserAccess;

/// How much the node's limits exceed the configured ones. The gRPC services enforce the configured
/// limits, but then add to a request, for example the alarm check.
const EXTRA_REQUEST_BYTES: usize = 4 << 10;
const EXTRA_TXN_OPS: usize = 2;

/// The node accepts transactions of this size however low `max-txn-ops` is. That flag limits the
/// transactions of clients, not those that this program builds for locks and for the API v2.
const OWN_TXN_OPS: usize = 128;

const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// The smallest value that a node accepts for its quota or its request size limit.
const MIN_LIMIT_BYTES: usize = 1 << 10;
/// The largest allowed values of `max-request-bytes` and `max-txn-ops`: the node's own maximums,
/// minus what the gRPC services add to a request.
const MAX_REQUEST_BYTES: usize = (64 << 20) - EXTRA_REQUEST_BYTES;
const MAX_TXN_OPS: usize = 10_000 - EXTRA_TXN_OPS;

/// The most snapshots that a node can keep.
const MAX_SNAPSHOTS: usize = 100;

/// How long a newly added member may take to start. It is ten years, because etcd has no such
/// limit.
const INVITATION_TTL: Duration = Duration::from_secs(10 * 365 * 24 * 3_600);

/// The `cluster_token` that matches any token. A joining member uses it, because `etcdctl member
/// add` does not print the cluster's token.
const ANY_TOKEN: &str = "*";

/// The settings of a running member.
#[derive(Debug)]
pub(crate) struct ServerSettings {
    pub(crate) member: MemberSettings,
    /// The configuration of the node, without the settings that depend on its directory.
    config: Config,
    /// The cluster token that the member uses if it starts without data.
    pub(crate) token: String,
    /// Whether `initial-advertise-peer-urls` is set.
    is_address_set: bool,
    /// Whether `force-peer-urls` is set. A member with data then changes its address to
    /// `initial-advertise-peer-urls`, without needing a quorum.
    pub(crate) forces_address: bool,
    /// Whether a member without data joins a running cluster.
    pub(crate) joins: bool,
    /// Whether a new cluster begins without waiting for all of its members.
    pub(crate) bootstraps_with_majority: bool,
    /// Whether the user has set neither peer URLs nor `initial-cluster`.
    pub(crate) is_standalone: bool,
    /// The format to which the member raises the cluster as soon as all members support it.
    pub(crate) min_format: Format,
    pub(crate) service: ServiceSettings,
    pub(crate) auth: AuthSettings,
    /// `None` unless the member serves the v2 API.
    pub(crate) v2: Option<V2Settings>,
    pub(crate) connection: ConnectionSettings,
    pub(crate) has_json_gateway: bool,
    pub(crate) browser_access: BrowserAccess,
    pub(crate) client_urls: Vec<Url>,
    pub(crate) http_urls: Vec<Url>,
    pub(crate) metrics_urls: Vec<Url>,
    pub(crate) peer_urls: Vec<Url>,
    pub(crate) advertised_client_urls: Vec<Url>,
    pub(crate) reuses_port: bool,
    pub(crate) client_tls: TlsSettings,
    pub(crate) peer_tls: TlsSettings,
}

/// The settings of each connection of a client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionSettings {
    pub(crate) max_streams: u32,
    /// `None` if the member sends no pings.
    pub(crate) keep_alive: Option<KeepAlive>,
    /// Whether client certificates identify users (`client-cert-auth`). If so, a call that carries
    /// no auth token runs as the user whose name is the certificate's common name.
    pub(crate) has_certificate_users: bool,
}

/// The HTTP/2 pings with which a member detects a client that has vanished.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeepAlive {
    /// The time between pings.
    pub(crate) interval: Duration,
    /// The time in which the client must respond to a ping.
    pub(crate) timeout: Duration,
}

impl ServerSettings {
    pub(crate) fn new(values: &SettingValues) -> Result<Self> {
        let member = MemberSettings::new(values)?;
        let joins = values.choice("initial-cluster-state", &["new", "existing"])? == "existing";
        let progress_interval = values.duration("watch-progress-notify-interval")?;
        let service = ServiceSettings {
            max_request_bytes: values.number_up_to("max-request-bytes", MAX_REQUEST_BYTES)?,
            max_txn_ops: values.number_up_to("max-txn-ops", MAX_TXN_OPS)?,
            election_timeout: Duration::from_millis(values.number("election-timeout")?),
            records_durations: values.text("metrics") == "extensive",
            progress_interval: match progress_interval {
                Duration::ZERO => Duration::from_secs(600),
                interval => interval.max(Duration::from_millis(100)),
            },
        };
        let config = with_history(with_limits(member.config(), values, &service)?, values)?;
        config.validate()?;

        let interval = values.duration("grpc-keepalive-interval")?;
        let timeout = values.duration("grpc-keepalive-timeout")?;
        let peer_settings = ["listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"];
        ensure!(
            values.is_from_file
                || values.is_set("advertise-client-urls")
                || !values.is_set("listen-client-urls"),
            "listen-client-urls is set: advertise-client-urls must be set too"
        );
        ensure!(
            values.is_set("initial-advertise-peer-urls") || !values.is_true("force-peer-urls"),
            "force-peer-urls is true: initial-advertise-peer-urls must be set too"
        );

        let client_urls = values.urls("listen-client-urls")?;
        let advertised = values.urls("advertise-client-urls")?;
        let default = values.default_of("advertise-client-urls");
        let detected = url::detect_url(&advertised, default, &client_urls);
        Ok(Self {
            member,
            config,
            token: if joins { ANY_TOKEN } else { values.text("initial-cluster-token") }.to_owned(),
            is_address_set: values.is_set("initial-advertise-peer-urls"),
            forces_address: values.is_true("force-peer-urls"),
            joins,
            bootstraps_with_majority: values.is_true("bootstrap-with-majority"),
            is_standalone: !peer_settings.iter().any(|name| values.is_set(name)),
            min_format: min_format(values)?,
            service,
            auth: auth::auth_settings(values)?,
            v2: v2_settings(values, &service)?,
            connection: ConnectionSettings {
                max_streams: match values.number("max-concurrent-streams")? {
                    0 => u32::MAX,
                    streams => streams,
                },
                keep_alive: (!interval.is_zero() && !timeout.is_zero())
                    .then_some(KeepAlive { interval, timeout }),
                has_certificate_users: values.is_true("client-cert-auth"),
            },
            has_json_gateway: values.is_true("enable-grpc-gateway"),
            browser_access: BrowserAccess::new(values)?,
            client_urls,
            http_urls: values.urls("listen-client-http-urls")?,
            metrics_urls: values.urls("listen-metrics-urls")?,
            peer_urls: values.urls("listen-peer-urls")?,
            advertised_client_urls: detected.map_or(advertised, |url| vec![url]),
            reuses_port: values.is_true("socket-reuse-port"),
            client_tls: TlsSettings::of_clients(values)?,
            peer_tls: TlsSettings::of_peers(values)?,
        })
    }

    /// Returns the configuration for an empty directory, which needs a valid `initial-cluster`.
    pub(crate) fn config_without_data(&self) -> Result<Config> {
        let address = self.member.listed_address()?;
        check_token("initial-cluster-token", &self.token)?;
        // A joining member needs the prefix of its cluster, whatever that is.
        if let Some(v2) = self.v2.as_ref().filter(|_| !self.joins) {
            check_name("enable-v2v3", &v2.prefix)?;
        }
        ensure!(
            !self.joins || self.member.has_others(),
            "initial-cluster-state is existing, but {} has no data: check data-dir, or list the \
             running members in initial-cluster",
            self.member.data_dir.display()
        );
        ensure!(
            self.peer_urls.iter().any(|url| url.is_https)
                || !self.member.peer_urls.iter().any(|url| url.is_https),
            "initial-advertise-peer-urls is https: listen-peer-urls must be https too"
        );
        // A restriction on peer certificates has no effect unless some peer URL is https, so reject
        // it. A joining member is exempt, because its cluster may be switching to TLS.
        let mut urls = self.member.initial_cluster.values().flatten().chain(&self.peer_urls);
        if let Some(name) = &self.peer_tls.restriction {
            ensure!(
                self.joins || urls.any(|url| url.is_https),
                "{name} is set, but no peer URL is https: use https, or remove the setting"
            );
        }
        let config = self.config.clone().address(address).cluster_token(&self.token);
        Ok(config.bootstrap_if_all_empty(!self.joins && !self.listens_before_bootstrap()))
    }

    /// Returns whether a member without data must wait briefly before it bootstraps a cluster
    /// alone.
    ///
    /// Its `initial-cluster` lists no other member to ask, but its cluster may have grown since
    /// that list was written. The wait gives such a cluster time to contact the member.
    pub(crate) fn listens_before_bootstrap(&self) -> bool {
        !self.joins && !self.member.has_others() && !self.is_standalone
    }

    /// Returns the configuration for a directory with data. `token` is the cluster token saved at
    /// the member's first start.
    ///
    /// The member keeps the address that the cluster has recorded.
    pub(crate) fn config_with_data(&self, token: Option<&str>) -> Config {
        // A member that stopped before its first snapshot still counts as empty. So it must still
        // be allowed to bootstrap the cluster together with the other empty members.
        let may_bootstrap =
            !self.joins && self.member.has_others() && self.member.listed_address().is_ok();
        let config = self.config.clone().cluster_token(token.unwrap_or(ANY_TOKEN));
        config.seeds(self.seeds_with_data()).bootstrap_if_all_empty(may_bootstrap)
    }

    /// Returns the addresses of the other members in `initial-cluster`. That list may predate a
    /// switch to TLS, so plain-text URLs are omitted if this member listens only with TLS.
    pub(crate) fn seeds_with_data(&self) -> Vec<String> {
        self.member.seeds(self.peer_urls.iter().any(|url| !url.is_https)).collect()
    }

    /// Returns the address from `initial-advertise-peer-urls`, if that is set.
    pub(crate) fn initial_address(&self) -> Option<String> {
        let advertised = |_| member_address(&self.member.peer_urls);
        self.is_address_set.then(|| self.member.listed_address().unwrap_or_else(advertised))
    }
}

fn v2_settings(values: &SettingValues, api: &ServiceSettings) -> Result<Option<V2Settings>> {
    let stages = ["not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"];
    let stage = values.choice("v2-deprecation", &stages)?;
    if !values.is_true("enable-v2") {
        return Ok(None);
    }
    ensure!(stage == "not-yet", "enable-v2 is true, but v2-deprecation is {stage}: unset one");
    if values.text("auto-compaction-retention") == "0" {
        tracing::warn!(
            "the history of the v2 API grows until the quota, and its clients cannot compact it: \
             set auto-compaction-retention"
        );
    }
    let prefix = values.text("enable-v2v3").to_owned();
    Ok(Some(V2Settings { prefix, max_request_bytes: api.max_request_bytes }))
}

fn min_format(values: &SettingValues) -> Result<Format> {
    let number: u8 = values.number("min-format")?;
    let max = FormatRange::SUPPORTED.newest().get().min(values.number("max-format")?);
    Format::new(number).filter(|_| number <= max).with_context(|| {
        format!("min-format is {number}: this release and max-format allow 1 to {max}")
    })
}

fn with_limits(config: Config, values: &SettingValues, api: &ServiceSettings) -> Result<Config> {
    let quota_bytes = match values.number::<i64>("quota-backend-bytes")? {
        0 => DEFAULT_QUOTA_BYTES,
        bytes => u64::try_from(bytes).unwrap_or(u64::MAX),
    };
    ensure!(
        quota_bytes >= MIN_LIMIT_BYTES as u64,
        "quota-backend-bytes is {quota_bytes}: it must be at least {MIN_LIMIT_BYTES}"
    );
    ensure!(
        api.max_request_bytes >= MIN_LIMIT_BYTES,
        "max-request-bytes is {}: it must be at least {MIN_LIMIT_BYTES}",
        api.max_request_bytes
    );
    // A node requires that its largest request fits into the quota.
    let request_bytes = api.max_request_bytes + EXTRA_REQUEST_BYTES;
    let request_bytes = request_bytes.min(usize::try_from(quota_bytes).unwrap_or(usize::MAX));
    let config = config
        .heartbeat_interval(Duration::from_millis(values.number("heartbeat-interval")?))
        .election_timeout(api.election_timeout)
        // The tools for etcd expect a member to vote as soon as it has started.
        .promotion_delay(api.election_timeout)
        .invitation_ttl(INVITATION_TTL)
        .quota_bytes(quota_bytes)
        .max_request_bytes(request_bytes)
        .max_txn_ops(api.max_txn_ops.max(OWN_TXN_OPS) + EXTRA_TXN_OPS)
        .value_memory_bytes(values.number("value-memory-bytes")?)
        .scrub_interval(values.duration("scrub-interval")?)
        .max_format(values.number("max-format")?)
        .map_history_files(values.is_true("map-history-files"))
        .max_snapshots(match values.number_up_to("max-snapshots", MAX_SNAPSHOTS)? {
            0 => MAX_SNAPSHOTS,
            snapshots => snapshots,
        });
    // In etcd, 0 is the default and disables the checks, so many configurations contain it. Here, 0
    // keeps the library's default interval.
    let config = match values.duration("corrupt-check-time")? {
        Duration::ZERO => config,
        interval => config.state_check_interval(interval.max(api.election_timeout)),
    };
    Ok(match values.number("snapshot-count")? {
        0 => config,
        entries => config.snapshot_count(entries),
    })
}

/// Keeps all history, as etcd does, unless `auto-compaction-retention` limits it.
///
/// The unlimited `retain_bytes` turns off the library's limit on the memory of the history. etcd
/// has no such limit, and so no flag that raises it.
fn with_history(config: Config, values: &SettingValues) -> Result<Config> {
    const RETENTION: &str = "auto-compaction-retention";
    // Parse this number as decimal only. Other numeric settings also accept octal and hexadecimal.
    let number = values.text(RETENTION).parse::<u64>();
    if values.choice("auto-compaction-mode", &["periodic", "revision"])? == "revision" {
        // If the value is a duration, etcd uses its length in nanoseconds as the number of
        // revisions. Do the same.
        let nanoseconds = |time: Duration| time.as_nanos().try_into().unwrap_or(u64::MAX);
        return Ok(match number.or_else(|_| values.duration(RETENTION).map(nanoseconds))? {
            0 => config.retain_all(true),
            revisions => config.retain_revisions(revisions).retain_bytes(u64::MAX),
        });
    }
    let time = match number {
        Ok(hours) => Duration::from_secs(hours.saturating_mul(3_600)),
        Err(_) => values.duration(RETENTION)?,
    };
    Ok(match time {
        Duration::ZERO => config.retain_all(true),
        time => config.retain_time(time.max(Duration::from_secs(1))).retain_bytes(u64::MAX),
    })
}
