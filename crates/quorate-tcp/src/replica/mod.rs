//! A whole replica of a service: a node, its four ports, and an orderly stop.
//!
//! | file | content |
//! |---|---|
//! | `settings.rs` | the settings, their checks, and the default addresses |
//! | `environment.rs` | reads the settings from variables |
//! | `roles.rs` | the work that a replica runs and stops |

mod environment;
mod roles;
mod settings;
#[cfg(test)]
mod tests;

use std::time::Duration;
use std::{fmt, io};

use futures_util::FutureExt;
use quorate::{Error, ErrorKind, Node, Result, Store};
use tokio::sync::watch;

pub use self::roles::{Roles, Task};
pub use self::settings::ReplicaSettings;
use self::settings::name_directory;
use crate::clients::bind;
use crate::http::HttpListener;
use crate::logging::log_event;
use crate::runtime::ChosenRuntime;
use crate::scoped_task::ScopedTask;
use crate::{ClientListener, TcpTransport, serve_clients};

/// The time for [`Node::close`]. With the 19 s that a worker can need by default, a stop fits into
/// the 30 s that Kubernetes allows.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A member with TLS, a port for clients, the probes, the page, and an orderly stop on a signal.
///
/// ```no_run
/// #[tokio::main]
/// async fn main() -> anyhow::Result<()> {
///     let replica = quorate_tcp::Replica::from_env().await?;
///     let lead = replica.store().election("scheduler").lead(replica.name(), async |leader| {
///         leader.store().put("led-by", replica.name()).await?;
///         leader.stopping().await;
///         anyhow::Ok(())
///     });
///     replica.run(lead).await
/// }
/// ```
///
/// Empty replicas wait until an operator
/// [founds the cluster](quorate::guides::running_a_cluster#the-first-start). A host that needs
/// more control uses the parts: [`TcpTransport`], [`Node`], [`serve_clients`] and
/// [`http::serve`](crate::http::serve).
pub struct Replica {
    name: String,
    clients: ClientListener,
    http: HttpListener,
    node: Node,
    is_stopping: watch::Sender<bool>,
    /// Runs the probes and waits for signals, so that both work while a role blocks its thread.
    runtime: ChosenRuntime,
}

impl Replica {
    /// Opens a replica with the [settings in the environment](ReplicaSettings::from_env).
    ///
    /// # Errors
    ///
    /// The errors of [`ReplicaSettings::from_env`] and of [`open`](Self::open).
    pub async fn from_env() -> Result<Self> {
        Self::open(ReplicaSettings::from_env()?).await
    }

    /// Opens the node and its ports. The call does not wait for the cluster.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Config`] if a setting is missing or invalid, or if its file is wrong.
    /// - [`ErrorKind::Io`] if a port cannot be bound, or if the threads cannot be started.
    /// - The errors of [`Node::open`].
    pub async fn open(settings: ReplicaSettings) -> Result<Self> {
        let ports = settings.ports()?;
        let (tls, clients_tls) = settings.load_certificates()?;
        let ReplicaSettings { node: config, access, .. } = settings;
        let name = config.get_name().to_owned();
        let runtime = ChosenRuntime::new().map_err(|error| failed("start threads", &error))?;

        // A large node opens slowly, so first bind the three ports that do not need the node.
        let transport = ports.members.bind(|addresses| TcpTransport::bind(addresses, tls))?;
        let (probes, page) = {
            let _context = runtime.handle.enter();
            (ports.probes.bind(bind)?, ports.page.bind(bind)?)
        };
        let node = Node::open(config, transport).await.map_err(name_directory)?;
        let access = move |client: &str| access.get(client).cloned();
        let clients =
            ports.clients.bind(|addresses| serve_clients(&node, addresses, clients_tls, access))?;
        let http = HttpListener::new(&node, &runtime, probes, page)
            .map_err(|error| failed("serve the probes", &error))?;
        log_event(|| {
            tracing::info!(
                member = name, clients = %clients.local_addr(), probes = %http.probes_addr(),
                page = %http.page_addr(), "the replica is listening"
            );
        });
        Ok(Self { name, clients, http, node, is_stopping: watch::Sender::new(false), runtime })
    }

    /// Runs `roles` until the replica stops, and then closes the node.
    ///
    /// The replica stops on SIGTERM or Ctrl-C, when its node halts, or when **any** role ends:
    ///
    /// 1. All roles are asked to stop. Each can finish its work and write within its
    ///    [grace period](quorate::role::RoleLoop::grace), and then releases what it holds.
    /// 2. The node [closes](Node::close) within 10 seconds, and hands over its vote.
    ///
    /// A second signal does not shorten the stop, and work that blocks its thread delays it.
    ///
    /// From the first poll on, these signals no longer end the process, also after the call has
    /// returned. So make this call the end of `main`, whose result also determines the error type.
    /// Elsewhere, name the type: `replica.run::<anyhow::Error>(roles).await?`.
    ///
    /// # Errors
    ///
    /// The reason of a halt, or else the error of the first failed role in `roles`, or else the
    /// error of [`Node::close`]. [`ErrorKind::Io`] if the signals cannot be received.
    pub async fn run<E: From<Error>>(&self, roles: impl Roles<E>) -> Result<(), E> {
        let _trigger = self.stop_on_signal_or_halt()?;
        let worked = roles.run_in(self).await;
        let halt = self.node.halted().now_or_never();
        let closed = self.node.close(CLOSE_TIMEOUT).await;
        if let Some(halt) = halt.filter(|reason| reason.kind() != ErrorKind::Closed) {
            return Err(halt.into());
        }
        worked?;
        Ok(closed?)
    }

    fn stop_on_signal_or_halt(&self) -> Result<ScopedTask> {
        let _context = self.runtime.handle.enter();
        let signal = listen_for_signals().map_err(|error| failed("receive signals", &error))?;
        let halted = self.node.halted();
        let member = self.name.clone();
        let is_stopping = self.is_stopping.clone();
        Ok(ScopedTask::spawn(&self.runtime.handle, async move {
            tokio::select! {
                () = signal => log_event(|| tracing::info!(member, "stopping after a signal")),
                _ = halted => {}
            }
            is_stopping.send_replace(true);
        }))
    }

    /// Returns a future that completes when the replica begins to stop, or is dropped.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_stopping = self.is_stopping.subscribe();
        async move {
            // An error means that the replica is dropped, which is a stop too.
            let _ = is_stopping.wait_for(|is_stopping| *is_stopping).await;
        }
    }

    /// Returns the name of the member.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the store of the node.
    pub fn store(&self) -> Store {
        self.node.store()
    }

    /// Returns the node.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the port for clients.
    pub fn client_listener(&self) -> &ClientListener {
        &self.clients
    }

    /// Returns the ports of the probes and of the page.
    pub fn http_listener(&self) -> &HttpListener {
        &self.http
    }
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Installs the handlers at once, and returns a future that waits for the first signal.
fn listen_for_signals() -> io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let [interrupt, terminate] = {
        use tokio::signal::unix::{SignalKind, signal};
        [SignalKind::interrupt(), SignalKind::terminate()].map(signal)
    };
    #[cfg(windows)]
    let interrupt = tokio::signal::windows::ctrl_c();
    #[cfg(windows)]
    let terminate = tokio::signal::windows::ctrl_shutdown();
    let mut interrupt = interrupt?;
    let mut terminate = terminate?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

fn failed(action: &str, error: &io::Error) -> Error {
    Error::new(ErrorKind::Io, format!("the replica cannot {action}: {error}"))
}
