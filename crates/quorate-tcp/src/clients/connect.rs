//! The side of a client: chooses an address, and connects.

use std::ffi::OsString;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate::admin::Admin;
use quorate::client::{Connector, Link};
use quorate::config_text::check_path;
use quorate::{Call, Error, ErrorKind, Store};
use tokio::runtime::{self, Handle};

use super::pump::{fail_link, run_link};
use crate::address::{AddressPart, parts};
use crate::dial::{connect_socket, run_step};
use crate::frames::Connection;
use crate::resolver::HostResolver;
use crate::runtime::ChosenRuntime;
use crate::scoped_task::ScopedTask;
use crate::socket::SocketTarget;
use crate::tls::{PeerCertificate, Tls, client_credentials, wait_for_distrust};

/// The `cluster_token` that matches every token.
const ANY_TOKEN: &str = "*";

/// Connects to a cluster as a client, and returns its [`Store`].
///
/// `seeds` are the addresses at which the members [serve clients](crate::serve_clients), each with
/// a port. One DNS name can stand for all members. The client uses one member at a time, starting
/// at a random one. If that fails, it continues at the next address. Each attempt resolves the
/// seeds again, but waits for the name server only if no address is known.
///
/// The authorities of `tls` are the authorities of the **members**, and its certificate belongs to
/// the client. The client accepts every certificate of these authorities, so no certificate has to
/// contain the name of a seed.
///
/// All clients of a process share two threads, unless [`with_runtime`](crate::with_runtime) passes
/// them a runtime. Give clients with the same files clones of one `Tls`, so that they also share
/// the reading of the files.
///
/// ```no_run
/// use quorate_tcp::Tls;
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let tls = Tls::from_credentials("credentials/worker.pem")?;
/// let store = quorate_tcp::connect(["store.internal:7001"], tls).await?;
/// store.put("jobs/state", "running").await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// - [`Config`](ErrorKind::Config) if there is no seed, if a seed has no port, or if the
///   authorities of `tls` have signed its own certificate. Such a certificate may belong to a
///   member. If it belongs to a client, other clients could pose as members.
/// - [`PermissionDenied`](ErrorKind::PermissionDenied) if a member gives this client no access.
/// - [`Timeout`](ErrorKind::Timeout) if no member accepts the connection in time. The message
///   contains the last reason, such as a rejected certificate, or a cluster that has no Raft leader
///   or is not bootstrapped yet.
/// - [`Io`](ErrorKind::Io) if the threads cannot be started, or if the process is a fork of one
///   that had clients.
#[doc(alias("Client", "clientv3"))]
pub fn connect(seeds: impl IntoIterator<Item: AsRef<str>>, tls: Tls) -> Connect {
    Connect::new(TcpConnector::new(seeds, Some(tls)))
}

/// Connects like [`connect`], with settings from the environment. The CLI also reads the first two.
///
/// - `QUORATE_ENDPOINTS` has the members' ports for clients, as `HOST:PORT,..`.
/// - `QUORATE_CREDENTIALS` has the path of this client's [file](Tls::from_credentials).
/// - `QUORATE_CLUSTER_TOKEN` is optional, and has the [token](Connect::cluster_token).
/// - `QUORATE_APPLICATION_VERSION` is optional, and has the
///   [version](Connect::application_version).
///
/// ```no_run
/// # async fn example() -> quorate::Result<()> {
/// let store = quorate_tcp::connect_from_env().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// The errors of [`connect`], and [`ErrorKind::Config`] if a variable is missing or invalid.
pub fn connect_from_env() -> Connect {
    Connect::new(TcpConnector::from_env())
}

/// Connects to a cluster that [serves clients without TLS](crate::serve_clients_without_tls).
///
/// Apart from this, it works like [`connect`], and has its errors.
///
/// ```no_run
/// # fn main() -> quorate::Result<()> {
/// let store = quorate_tcp::connect_without_tls(["127.0.0.1:7001"]).wait()?;
/// # Ok(())
/// # }
/// ```
pub fn connect_without_tls(seeds: impl IntoIterator<Item: AsRef<str>>) -> Connect {
    Connect::new(TcpConnector::new(seeds, None))
}

/// Returns an [`Admin`] for each address that the ports for clients in `endpoints` resolve to.
///
/// The call blocks while it resolves the names, and connects to nothing. It skips a name that has
/// no address, unless none has one. Without `tls`, the connections are neither private nor
/// authenticated.
///
/// ```no_run
/// # fn example(tls: quorate_tcp::Tls) -> quorate::Result<()> {
/// for (address, node) in quorate_tcp::administer(["store:7001"], Some(&tls))? {
///     println!("{address} is {}", node.summary()?.state);
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// - [`Config`](ErrorKind::Config) if an endpoint is invalid, or there is none.
/// - [`Unavailable`](ErrorKind::Unavailable) if no name has an address.
pub fn administer(
    endpoints: impl IntoIterator<Item: AsRef<str>>,
    tls: Option<&Tls>,
) -> quorate::Result<Vec<(SocketAddr, Admin)>> {
    let all = TcpConnector::new(endpoints, tls.cloned())?;
    let mut nodes = Vec::new();
    let mut failures = Vec::new();
    for endpoint in all.dialer.resolvers.iter().map(|resolver| resolver.host()) {
        let host = parts(endpoint).next().map_or("", AddressPart::host);
        match endpoint.to_socket_addrs() {
            Ok(found) => nodes.extend(found.map(|address| (address, host.to_owned()))),
            Err(error) => failures.push(format!("cannot resolve {endpoint}: {error}")),
        }
    }
    if nodes.is_empty() {
        return Err(Error::new(ErrorKind::Unavailable, failures.join("; ")));
    }
    nodes.sort_unstable();
    nodes.dedup_by_key(|(address, _)| *address);
    let admin = |(address, host)| {
        let fixed = Some(FixedTarget { address, host });
        let runtime = all.dialer.runtime.clone();
        let dialer = ClientDialer { resolvers: Vec::new(), fixed, tls: tls.cloned(), runtime };
        (
            address,
            Admin::new(TcpConnector {
                _certificates: None,
                dialer: Arc::new(dialer),
                token: ANY_TOKEN.to_owned(),
                application_version: None,
            }),
        )
    };
    Ok(nodes.into_iter().map(admin).collect())
}

/// A future that returns the [`Store`] of a client, created by [`connect`].
///
/// A program without an async runtime blocks instead:
///
/// ```no_run
/// # fn example(tls: quorate_tcp::Tls) -> quorate::Result<()> {
/// let limit = std::time::Duration::from_secs(60);
/// let store = quorate_tcp::connect(["store.internal:7001"], tls).timeout(limit).wait()?;
/// # Ok(())
/// # }
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Connect {
    /// `None` once the call has started.
    connector: Option<quorate::Result<TcpConnector>>,
    timeout: Option<Duration>,
    call: Option<Call<Store>>,
}

impl Connect {
    fn new(connector: quorate::Result<TcpConnector>) -> Self {
        Self { connector: Some(connector), timeout: None, call: None }
    }

    /// Sets the time limit for the first connection. The default is 10 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Makes the client use only members that have this [token](quorate::Config::cluster_token).
    ///
    /// This protects against an address that leads to another cluster with the same credentials,
    /// such as a copy for staging. The default is "*", which matches every token.
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        if let Some(Ok(connector)) = &mut self.connector {
            connector.token = token.into();
        }
        self
    }

    /// States the [version of your application](quorate::Config::application_version) in this
    /// client, usually `env!("CARGO_PKG_VERSION")`.
    ///
    /// The client keeps a session that states it for [`Store::wait_for_version`], so use the
    /// version numbers of the replicas. Without a version, a client with a session counts as the
    /// oldest. An invalid version fails the call with [`Config`](ErrorKind::Config).
    pub fn application_version(mut self, version: impl Into<String>) -> Self {
        if let Some(Ok(connector)) = &mut self.connector {
            connector.application_version = Some(version.into());
        }
        self
    }

    /// Blocks the thread until a member has accepted the client.
    ///
    /// # Errors
    ///
    /// The errors of [`connect`].
    pub fn wait(mut self) -> quorate::Result<Store> {
        self.take_call()?.wait()
    }

    /// Takes out the call, and creates it if it has not started.
    fn take_call(&mut self) -> quorate::Result<Call<Store>> {
        let Some(connector) = self.connector.take() else {
            let text = "future polled after completion";
            return self.call.take().ok_or_else(|| Error::new(ErrorKind::Invalid, text));
        };
        let call = quorate::client::connect(connector?);
        Ok(match self.timeout {
            Some(timeout) => call.timeout(timeout),
            None => call,
        })
    }
}

impl Future for Connect {
    type Output = quorate::Result<Store>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let call = self.take_call()?;
        Pin::new(self.call.insert(call)).poll(context)
    }
}

impl fmt::Debug for Connect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connect").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

struct TcpConnector {
    _certificates: Option<ScopedTask>,
    dialer: Arc<ClientDialer>,
    token: String,
    application_version: Option<String>,
}

impl TcpConnector {
    fn from_env() -> quorate::Result<Self> {
        let remedy = "the members' ports for clients, as HOST:PORT,..";
        let endpoints = read_variable("QUORATE_ENDPOINTS", remedy, |value| {
            let endpoints = value.to_string_lossy().into_owned();
            parts(&endpoints).try_for_each(check_endpoint)?;
            Ok(endpoints)
        })?;
        let remedy = "the file of this client, which `quorate credentials NAME` creates";
        let tls = read_variable("QUORATE_CREDENTIALS", remedy, |path| {
            check_path("the path", path.as_ref()).map_err(io::Error::other)?;
            client_credentials(path)
        })?;
        let optional = |name| {
            let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
            Some(value.to_string_lossy().into_owned())
        };
        let token = optional("QUORATE_CLUSTER_TOKEN").unwrap_or_else(|| ANY_TOKEN.into());
        let application_version = optional("QUORATE_APPLICATION_VERSION");
        Ok(Self { token, application_version, ..Self::new([endpoints], Some(tls))? })
    }

    fn new(seeds: impl IntoIterator<Item: AsRef<str>>, tls: Option<Tls>) -> quorate::Result<Self> {
        let invalid = |error: io::Error| Error::new(ErrorKind::Config, error.to_string());
        if let Some(tls) = &tls {
            tls.0.check_client().map_err(invalid)?;
        }
        let runtime = ChosenRuntime::shared().map_err(|error| {
            Error::new(ErrorKind::Io, format!("cannot start the threads of the client: {error}"))
        })?;
        let mut resolvers = Vec::new();
        for seed in seeds {
            for part in parts(seed.as_ref()) {
                part.select_tls(tls.as_ref(), false).map_err(invalid)?;
                check_endpoint(part).map_err(invalid)?;
                resolvers.push(shared_resolver(part.location, &runtime.handle));
            }
        }
        if resolvers.is_empty() {
            let text = "the client has no seeds: pass the address of at least one member";
            return Err(Error::new(ErrorKind::Config, text));
        }
        let monitor = tls.clone().map(|tls| async { match tls.0.monitor().await {} });
        Ok(Self {
            _certificates: monitor.map(|monitor| ScopedTask::spawn(&runtime.handle, monitor)),
            dialer: Arc::new(ClientDialer { resolvers, fixed: None, tls, runtime }),
            token: ANY_TOKEN.to_owned(),
            application_version: None,
        })
    }
}

impl Connector for TcpConnector {
    fn open(&self, link: Link) {
        // Detach the task, which ends with its link. It may outlive the connector, so that it can
        // write the link's last bytes.
        self.dialer.runtime.handle.spawn(Arc::clone(&self.dialer).run(link));
    }

    fn cluster_token(&self) -> &str {
        &self.token
    }

    fn application_version(&self) -> Option<&str> {
        self.application_version.as_deref()
    }
}

/// Parses a variable of the environment. `meaning` completes the sentence "set it to".
fn read_variable<T>(
    name: &str,
    meaning: &str,
    parse: impl FnOnce(OsString) -> io::Result<T>,
) -> quorate::Result<T> {
    let invalid = |text| Error::new(ErrorKind::Config, text);
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    let value = value.ok_or_else(|| invalid(format!("{name} is missing: set it to {meaning}")))?;
    parse(value).map_err(|error| invalid(format!("{name}: {error}")))
}

fn check_endpoint(seed: AddressPart<'_>) -> io::Result<()> {
    if seed.is_usable() {
        return Ok(());
    }
    let endpoint = seed.location;
    let text = format!("the endpoint {endpoint:?} is invalid: use HOST:PORT, and commas in a list");
    Err(io::Error::other(text))
}

/// Returns the resolver that all clients on a runtime use for `host`.
///
/// Sharing saves threads: each lookup blocks a thread, and all clients of a failed member resolve
/// names at the same time.
fn shared_resolver(host: &str, runtime: &Handle) -> Arc<HostResolver> {
    static RESOLVERS: Mutex<Vec<(runtime::Id, Weak<HostResolver>)>> = Mutex::new(Vec::new());
    let mut all = RESOLVERS.lock();
    all.retain(|(_, resolver)| resolver.strong_count() > 0);
    let own = all.iter().filter(|(id, _)| *id == runtime.id());
    let found =
        own.filter_map(|(_, resolver)| resolver.upgrade()).find(|resolver| resolver.host() == host);
    if let Some(resolver) = found {
        return resolver;
    }
    let resolver = Arc::new(HostResolver::new(host));
    all.push((runtime.id(), Arc::downgrade(&resolver)));
    resolver
}

/// What all links of a client share.
struct ClientDialer {
    /// The resolver of each seed.
    resolvers: Vec<Arc<HostResolver>>,
    /// For an [`Admin`], the single address to connect to instead of the seeds.
    fixed: Option<FixedTarget>,
    tls: Option<Tls>,
    runtime: ChosenRuntime,
}

struct FixedTarget {
    address: SocketAddr,
    /// The name that has resolved to `address`, for the TLS handshake.
    host: String,
}

/// An open connection to a member.
struct MemberConnection {
    address: SocketAddr,
    connection: Box<dyn Connection>,
    certificate: Option<PeerCertificate>,
}

impl ClientDialer {
    /// Connects to a member, and runs the link until it ends.
    async fn run(self: Arc<Self>, mut link: Link) {
        let dialed = tokio::select! {
            dialed = Box::pin(self.dial(link.position())) => dialed,
            () = poll_fn(|context| link.poll_closed(context)) => return,
        };
        let MemberConnection { address, mut connection, certificate } = match dialed {
            Ok(dialed) => dialed,
            Err(error) => {
                fail_link(link, error, |error| error.to_string());
                return;
            }
        };
        let describe = |error: io::Error| match &self.tls {
            Some(tls) => format!("connection to {address}: {}", tls.0.explain(error)),
            None => format!("connection to {address}: {error} (or the port requires TLS)"),
        };
        // The link of an administrator has one call, such as a backup, which cannot resume.
        let certificate = match self.fixed {
            Some(_) => certificate.map(PeerCertificate::without_reconnect),
            None => certificate,
        };
        run_link(link, &mut *connection, wait_for_distrust(certificate), describe).await;
    }

    async fn dial(&self, position: usize) -> io::Result<MemberConnection> {
        let (address, host) = self.choose_address(position).await?;
        let socket = connect_socket(address).await?;
        let Some(Tls(tls)) = &self.tls else {
            return Ok(MemberConnection {
                address,
                connection: Box::new(socket),
                certificate: None,
            });
        };
        let target = SocketTarget::Tcp(address);
        let handshake = tls.connect_to_any(host, socket);
        let (stream, certificate) = run_step("TLS handshake with", &target, handshake).await?;
        Ok(MemberConnection { address, connection: Box::new(stream), certificate })
    }

    /// Resolves the seeds, and picks the address at `position` (wrapping around) from the sorted
    /// results. Returns that address and its seed's host name.
    async fn choose_address(&self, position: usize) -> io::Result<(SocketAddr, &str)> {
        if let Some(FixedTarget { address, host }) = &self.fixed {
            return Ok((*address, host));
        }
        if self.resolvers.iter().all(|resolver| resolver.known_addresses().is_empty()) {
            join_all(self.resolvers.iter().map(|resolver| resolver.resolve())).await;
        } else {
            // Use the known addresses, and refresh them in the background. If the name server is
            // dead, the client would otherwise give up each attempt before its lookup has ended.
            for resolver in self.resolvers.iter().map(Arc::clone) {
                self.runtime.handle.spawn(async move { resolver.resolve().await });
            }
        }
        let mut all = Vec::new();
        for resolver in &self.resolvers {
            let host = parts(resolver.host()).next().map_or("", AddressPart::host);
            all.extend(resolver.known_addresses().into_iter().map(|address| (address, host)));
        }
        // Sort the addresses, so that `position` selects the same address even if the name server
        // reorders its answers.
        all.sort_unstable();
        all.dedup_by_key(|(address, _)| *address);
        if all.is_empty() {
            let reasons: Vec<_> =
                self.resolvers.iter().map(|resolver| resolver.describe_failure()).collect();
            return Err(io::Error::other(reasons.join("; ")));
        }
        Ok(all[position % all.len()])
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use futures_util::FutureExt;
    use tokio::task::yield_now;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_known_address_is_chosen_at_once_and_the_lookup_continues() {
        let (answer, answers) = channel();
        let answers = Mutex::new(answers);
        let slow = move |_: &str| answers.lock().recv().map_err(io::Error::other);
        let resolvers = vec![
            Arc::new(HostResolver::with_lookup("slow:1", Arc::new(slow))),
            Arc::new(HostResolver::with_lookup("unknown:1", Arc::new(|_| Ok(Vec::new())))),
        ];
        let runtime = ChosenRuntime::shared().unwrap();
        let dialer = ClientDialer { resolvers, fixed: None, tls: None, runtime };
        for address in [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 1))) {
            answer.send(vec![address]).unwrap();
            let learn = async {
                while dialer.choose_address(0).await.ok() != Some((address, "slow")) {
                    yield_now().await;
                }
            };
            timeout(Duration::from_secs(30), learn).await.unwrap();
            // The name server is silent now.
            assert_eq!(dialer.choose_address(0).now_or_never().unwrap().unwrap().0, address);
        }
    }
}
