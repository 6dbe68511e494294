//! The settings of a replica, their checks, and the default addresses of its ports.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use quorate::config_text::{check_path, deserialize_duration, deserialize_flag};
use quorate::{Access, Config, Error, ErrorKind, Result};
use serde::{Deserialize, Deserializer};

use super::dev;
use super::environment::{read_settings, variable_of};
use crate::address::{AddressPart, parts};
use crate::dev_folder::DevFolder;
use crate::tls::{ClientPortTls, OPERATOR, Tls};

/// The settings of a [`Replica`](crate::Replica), from the environment, from code or from a file.
///
/// The [reference](quorate::guides::settings#variables) lists the defaults.
///
/// ```
/// use quorate::{Access, Config};
/// use quorate_tcp::ReplicaSettings;
///
/// let node = Config::new("a", "data").address("a.example:7000").seeds(["all.example:7000"]);
/// let mut settings = ReplicaSettings::new(node).allow("worker", Access::none().queue("jobs"));
/// settings.credentials = Some("members.pem".into());
/// ```
///
/// A file has the public fields, in any format that `serde` supports. Unknown fields are errors.
///
/// ```
/// let settings: quorate_tcp::ReplicaSettings = serde_json::from_str(r#"{
///     "credentials": "members.pem",
///     "node": { "name": "a", "data_dir": "data", "address": "a:7000", "seeds": ["all:7000"] }
/// }"#)?;
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReplicaSettings {
    /// The settings of the node, which must include its address and the seeds.
    pub node: Config,
    /// The [members' file](Tls::from_credentials). Set either this, or the next four fields.
    pub credentials: Option<PathBuf>,
    /// The authorities of the members, for [certificates from elsewhere](Tls::from_pem_files).
    pub tls_ca: Option<PathBuf>,
    /// The certificate of this member.
    pub tls_cert: Option<PathBuf>,
    /// The key of that certificate.
    pub tls_key: Option<PathBuf>,
    /// The [authorities of the clients](Tls::for_clients).
    pub tls_clients_ca: Option<PathBuf>,
    /// The local address for the other members (`QUORATE_LISTEN_MEMBERS`).
    #[serde(default, deserialize_with = "deserialize_address")]
    pub listen_members: Option<SocketAddr>,
    /// The local address for clients, and for the CLI `quorate`.
    #[serde(default, deserialize_with = "deserialize_address")]
    pub listen_clients: Option<SocketAddr>,
    /// The local address of `/live` and `/ready`.
    #[serde(default, deserialize_with = "deserialize_address")]
    pub listen_probes: Option<SocketAddr>,
    /// The local address of the dashboard, whose URL contains a secret.
    #[serde(default, deserialize_with = "deserialize_address")]
    pub listen_dashboard: Option<SocketAddr>,
    /// Whether to serve `/metrics` for Prometheus on the port of the probes, which has no login.
    ///
    /// This needs the feature `prometheus`. The replica installs the global recorder of the crate
    /// `metrics`, so the application must not have one. The route also has the application's own
    /// [metrics](quorate::guides::metrics#serving-the-metrics). The default is false.
    #[serde(default, deserialize_with = "deserialize_flag")]
    pub metrics: bool,
    /// How long the servers continue after `/ready` has begun to fail (`QUORATE_STOP_DELAY=5s`).
    ///
    /// A load balancer sends requests until its health check notices a stop. So make the delay
    /// longer than that takes. The roles hand over meanwhile, and [`Replica::stopping`] completes
    /// after it. The default is zero, and a halt ends the delay.
    ///
    /// [`Replica::stopping`]: crate::Replica::stopping
    #[serde(default, deserialize_with = "deserialize_duration")]
    #[doc(alias("shutdown_delay", "drain", "lame_duck", "preStop"))]
    pub stop_delay: Duration,
    /// Whether SIGTERM and Ctrl-C stop the replica (`QUORATE_HANDLE_SIGNALS`). The default is true.
    ///
    /// Set it to false if the host has its own signal handling. The replica then installs no
    /// handler, starts no thread for signals, and never ends the process. The host calls
    /// [`Replica::stop`], and keeps polling [`Replica::run`] until it returns.
    ///
    /// ```no_run
    /// # async fn example(shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
    /// let mut settings = quorate_tcp::ReplicaSettings::from_env()?;
    /// settings.handle_signals = false;
    /// let replica = quorate_tcp::Replica::open(settings).await?;
    /// let stop = quorate_tcp::Task::new(async {
    ///     shutdown.await;
    ///     replica.stop();
    ///     anyhow::Ok(())
    /// });
    /// replica.run(stop.grace(std::time::Duration::ZERO)).await
    /// # }
    /// ```
    ///
    /// If the work of a role can block its thread, call `stop` from another task or thread.
    /// Signal handlers are process-wide, so turn the setting off for every replica of the process.
    ///
    /// [`Replica::stop`]: crate::Replica::stop
    /// [`Replica::run`]: crate::Replica::run
    #[serde(default = "handles_signals_by_default", deserialize_with = "deserialize_flag")]
    #[doc(alias("SIGTERM", "SIGINT", "ctrl_c", "disable_signals"))]
    pub handle_signals: bool,
    #[serde(skip, default = "only_operator")]
    pub(super) access: BTreeMap<String, Access>,
    /// Set in dev mode.
    #[serde(skip)]
    pub(super) dev: Option<DevFolder>,
}

impl ReplicaSettings {
    /// Creates settings with the default ports. The caller must still set the certificates.
    pub fn new(node: Config) -> Self {
        Self {
            node,
            credentials: None,
            tls_ca: None,
            tls_cert: None,
            tls_key: None,
            tls_clients_ca: None,
            listen_members: None,
            listen_clients: None,
            listen_probes: None,
            listen_dashboard: None,
            metrics: false,
            stop_delay: Duration::ZERO,
            handle_signals: handles_signals_by_default(),
            access: only_operator(),
            dev: None,
        }
    }

    /// Creates the settings of [one replica](quorate::guides::running_a_cluster#one-replica) for
    /// development, which keeps all its files in `folder`. `QUORATE_DEV=true` selects them too.
    ///
    /// The replica is a cluster of one, listens only on loopback, and needs no bootstrap and no
    /// certificates. **Its data has no second copy.**
    ///
    /// Git ignores the folder. On Unix, only its owner can read it. Its file `dashboard` has the
    /// address of the dashboard. The mode refuses a folder that it has not created.
    ///
    /// Each start revokes the sessions of the previous run, including orphaned ones, so a later
    /// run cannot adopt a session. Other leases stay.
    ///
    /// ```no_run
    /// # async fn example() -> quorate::Result<()> {
    /// use quorate_tcp::{Replica, ReplicaSettings};
    ///
    /// let replica = Replica::open(ReplicaSettings::dev(".quorate")).await?;
    /// replica.store().put("color", "green").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn dev(folder: impl Into<PathBuf>) -> Self {
        let folder = DevFolder::new(folder);
        let node = Config::new(dev::NAME, folder.data_dir());
        Self { dev: Some(folder), ..Self::new(node) }
    }

    /// Reads each field, and each setting of [`Config`], from a variable such as `QUORATE_SEEDS`.
    ///
    /// The values have the [same forms](quorate::guides::settings#values) as in a file.
    /// A list has commas, and an empty variable counts as missing. Any other variable that begins
    /// with `QUORATE_` is an error, except for those that Kubernetes adds for a service. With
    /// `QUORATE_DEV=true`, the defaults are those of [`dev`](Self::dev), and `QUORATE_DATA_DIR` is
    /// its folder, by default `.quorate`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Config`] if a variable is unknown or malformed, or if the name or the directory
    /// is missing. [`Replica::open`](crate::Replica::open) makes the other checks.
    pub fn from_env() -> Result<Self> {
        read_settings(std::env::vars_os())
    }

    /// Lets the clients with this name connect, and replaces their earlier access.
    ///
    /// By default only `operator` may connect, and has all rights. Give all replicas the same list.
    #[must_use]
    pub fn allow(mut self, client: impl Into<String>, access: Access) -> Self {
        self.access.insert(client.into(), access);
        self
    }

    /// Sets the [version of your application](Config::application_version) in the settings of the
    /// node. It replaces `QUORATE_APPLICATION_VERSION`.
    ///
    /// ```no_run
    /// # async fn example() -> quorate::Result<()> {
    /// use quorate_tcp::{Replica, ReplicaSettings};
    ///
    /// let settings = ReplicaSettings::from_env()?.application_version(env!("CARGO_PKG_VERSION"));
    /// let replica = Replica::open(settings).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn application_version(self, version: impl Into<String>) -> Self {
        Self { node: self.node.application_version(version), ..self }
    }

    /// Checks the settings of the node, and returns where the replica listens.
    pub(super) fn ports(&self) -> Result<ReplicaPorts> {
        let address = if self.dev.is_some() {
            dev::check(self)?;
            dev::ADDRESS
        } else {
            self.check_complete()?;
            check_addresses("seeds", self.node.get_seeds().iter().flat_map(|seed| parts(seed)))?;
            self.node.get_address().unwrap_or_default()
        };
        let own = check_addresses("address", parts(address))?;
        // The dev mode creates its folder before the node opens.
        self.node.validate()?;

        let ip = match own.host() {
            "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
            host => host.parse::<IpAddr>().ok(),
        };
        let loopback = ip.filter(IpAddr::is_loopback);
        let private = [loopback.unwrap_or(Ipv4Addr::LOCALHOST.into())];
        // Do not bind only the replica's IP address. That address can belong to a router, and
        // `kubectl port-forward` connects to the loopback address.
        let public = match ip {
            Some(ip) if ip.is_loopback() => vec![ip],
            Some(IpAddr::V6(_)) => vec![Ipv6Addr::UNSPECIFIED.into()],
            // On Linux, `[::]` also accepts IPv4. It cannot be bound on a machine without IPv6.
            None if cfg!(target_os = "linux") => {
                vec![Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()]
            }
            Some(IpAddr::V4(_)) | None => vec![Ipv4Addr::UNSPECIFIED.into()],
        };
        let choose = |setting, chosen: Option<SocketAddr>, hosts: &[IpAddr], offset| {
            let port = own.port().and_then(|port| port.checked_add(offset));
            let addresses = match (chosen, port) {
                (Some(chosen), _) => vec![chosen],
                (None, Some(port)) => hosts.iter().map(|ip| SocketAddr::new(*ip, port)).collect(),
                (None, None) => {
                    return Err(invalid(setting, "its default port is above 65535: set it"));
                }
            };
            Ok(ReplicaPort { setting, addresses, is_dev: self.dev.is_some() })
        };
        Ok(ReplicaPorts {
            members: choose("listen_members", self.listen_members, &public, 0)?,
            clients: choose("listen_clients", self.listen_clients, &public, 1)?,
            probes: choose("listen_probes", self.listen_probes, &public, 2)?,
            dashboard: choose("listen_dashboard", self.listen_dashboard, &private, 3)?,
        })
    }

    /// Fails without an address or seeds. The error also names missing credentials.
    fn check_complete(&self) -> Result<()> {
        let has_address = self.node.get_address().is_some();
        let has_seeds = !self.node.get_seeds().is_empty();
        if has_address && has_seeds {
            return Ok(());
        }
        let has_credentials = self.credentials.is_some() || self.tls_cert.is_some();
        let all =
            [("address", has_address), ("seeds", has_seeds), ("credentials", has_credentials)];
        let absent = all.iter().filter(|(_, is_set)| !is_set).map(|(setting, _)| *setting);
        Err(all_missing(&Vec::from_iter(absent)))
    }

    /// Returns the settings for certificates from elsewhere.
    pub(super) fn tls_files(&self) -> [(&'static str, &Option<PathBuf>); 4] {
        [
            ("tls_ca", &self.tls_ca),
            ("tls_cert", &self.tls_cert),
            ("tls_key", &self.tls_key),
            ("tls_clients_ca", &self.tls_clients_ca),
        ]
    }

    /// Returns the certificates of the port for members, and those of the port for clients.
    pub(super) fn load_certificates(&self) -> Result<(Tls, ClientPortTls)> {
        let files = self.tls_files();
        for (setting, file) in files.into_iter().chain([("credentials", &self.credentials)]) {
            if let Some(file) = file {
                check_path(&describe(setting), file)?;
            }
        }
        match (&self.credentials, files.iter().find(|(_, file)| file.is_some())) {
            (None, None) => Err(missing("credentials")),
            (Some(_), Some((other, _))) => {
                Err(invalid("credentials", format!("{} is set too: remove one", describe(other))))
            }
            (Some(file), None) => {
                let wrong = |error| invalid("credentials", error);
                let tls = Tls::from_credentials(file).map_err(wrong)?;
                let for_clients = tls.for_clients(file).map_err(wrong)?;
                Ok((tls, for_clients))
            }
            (None, Some(_)) => {
                let [ca, certificate, key, clients_ca] =
                    files.map(|(setting, file)| file.as_ref().ok_or_else(|| missing(setting)));
                let tls = Tls::from_pem_files(ca?, certificate?, key?).map_err(|error| {
                    let settings = ["tls_ca", "tls_cert", "tls_key"].map(describe).join(" or ");
                    Error::new(ErrorKind::Config, format!("{settings}: {error}"))
                })?;
                let for_clients = tls.for_clients(clients_ca?);
                Ok((tls, for_clients.map_err(|error| invalid("tls_clients_ca", error))?))
            }
        }
    }
}

fn deserialize_address<'de, D: Deserializer<'de>>(
    input: D,
) -> std::result::Result<Option<SocketAddr>, D::Error> {
    let Some(text) = Option::<String>::deserialize(input)? else { return Ok(None) };
    let invalid = |_| serde::de::Error::custom(format!("{text:?} is invalid: use IP:PORT"));
    text.trim().parse().map(Some).map_err(invalid)
}

fn handles_signals_by_default() -> bool {
    true
}

fn only_operator() -> BTreeMap<String, Access> {
    BTreeMap::from([(OPERATOR.to_owned(), Access::all().administration())])
}

/// Checks that other machines can connect to all `addresses`, and returns the first one.
fn check_addresses<'a>(
    setting: &str,
    addresses: impl Iterator<Item = AddressPart<'a>>,
) -> Result<AddressPart<'a>> {
    let mut first = None;
    for address in addresses {
        if address.port().is_none() || !is_reachable_host(address.host()) {
            let location = address.location;
            let text = format!("{location:?} is invalid: set it to {}", meaning_of(setting));
            return Err(invalid(setting, text));
        }
        first.get_or_insert(address);
    }
    first.ok_or_else(|| missing(setting))
}

/// Returns whether `host` is one name or one specific IP address, with or without an IPv6 zone.
fn is_reachable_host(host: &str) -> bool {
    let (host, _zone) = host.split_once('%').unwrap_or((host, ""));
    match host.parse::<IpAddr>() {
        Ok(ip) => !ip.is_unspecified(),
        Err(_) => {
            host.chars().all(|character| character.is_alphanumeric() || "-_.".contains(character))
        }
    }
}

pub(super) struct ReplicaPorts {
    pub(super) members: ReplicaPort,
    pub(super) clients: ReplicaPort,
    pub(super) probes: ReplicaPort,
    pub(super) dashboard: ReplicaPort,
}

pub(super) struct ReplicaPort {
    setting: &'static str,
    /// The first address that can be bound is used. There is at least one.
    pub(super) addresses: Vec<SocketAddr>,
    is_dev: bool,
}

impl ReplicaPort {
    /// Calls `bind` with the addresses, and adds the setting and the remedy to its error.
    pub(super) fn bind<'a, T>(
        &'a self,
        bind: impl FnOnce(&'a [SocketAddr]) -> io::Result<T>,
    ) -> Result<T> {
        bind(&self.addresses).map_err(|error| {
            let remedy = if self.is_dev {
                "for a second dev replica, set QUORATE_LISTEN_CLIENTS, QUORATE_LISTEN_PROBES and \
                 QUORATE_LISTEN_DASHBOARD to 127.0.0.1:0"
                    .to_owned()
            } else {
                format!(
                    "set {}, or choose an {} whose port and the next three ports are free",
                    describe(self.setting),
                    describe("address")
                )
            };
            let text = format!("cannot listen at {}: {error}: {remedy}", self.addresses[0]);
            Error::new(ErrorKind::Io, text)
        })
    }
}

/// Names a setting in both forms, because code can change settings that came from the environment.
fn describe(setting: &str) -> String {
    format!("{setting} ({})", variable_of(setting))
}

pub(super) fn invalid(setting: &str, problem: impl Display) -> Error {
    Error::new(ErrorKind::Config, format!("{}: {problem}", describe(setting)))
}

/// Names the directory settings in an error of `Node::open` that a wrong directory can cause.
pub(super) fn name_directory(mut error: Error) -> Error {
    if matches!(error.kind(), ErrorKind::Io | ErrorKind::Locked) {
        let [data_dir, wal_dir] = ["data_dir", "wal_dir"].map(describe);
        error.add_note(format_args!("check {data_dir}, and {wal_dir} if it is set"));
    }
    error
}

fn missing(setting: &str) -> Error {
    all_missing(&[setting])
}

/// Names each setting on its own line, so that one attempt shows all that is left to do.
pub(super) fn all_missing(settings: &[&str]) -> Error {
    let line = |setting: &&str| {
        format!("{} is missing: set it to {}\n", describe(setting), meaning_of(setting))
    };
    let lines: String = settings.iter().map(line).collect();
    let text = format!("{lines}or set only QUORATE_DEV=true, to run one replica for development");
    Error::new(ErrorKind::Config, text)
}

/// Completes the sentence "set it to" for a required setting.
fn meaning_of(setting: &str) -> &'static str {
    match setting {
        "name" => "a name that only this replica has, and that never changes",
        "data_dir" => "a directory for this replica that survives restarts",
        "address" => "the HOST:PORT at which the other replicas reach this one",
        "seeds" => "the addresses of the replicas, as HOST:PORT,..",
        "credentials" => "the path of members.pem, which `quorate credentials` creates",
        "tls_ca" => "the file with the authority of the members",
        "tls_cert" => "the file with the certificate of this member",
        "tls_key" => "the file with the key of this member",
        "tls_clients_ca" => "the file with the authority of the clients",
        _ => unreachable!("{setting} is not required"),
    }
}
