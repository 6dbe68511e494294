//! A whole replica of a service: a node, its four ports, and an orderly stop.
//!
//! | file | content |
//! |---|---|
//! | `settings.rs` | the settings, their checks, and the default addresses |
//! | `environment.rs` | reads the settings from variables |
//! | `dev.rs` | the dev mode: one replica without set-up |
//! | `memory.rs` | the default budget for the memory, in a container |
//! | `prometheus.rs` | the route `/metrics` |
//! | `readiness.rs` | the holds that keep `/ready` failing |
//! | `roles.rs` | the work that a replica runs and stops |
//! | `signals.rs` | SIGTERM and Ctrl-C |
//! | `supervisor.rs` | the first readiness, and the beginning of the stop |

mod dev;
mod environment;
mod memory;
#[cfg(feature = "prometheus")]
mod prometheus;
mod readiness;
mod roles;
mod settings;
mod signals;
mod supervisor;
#[cfg(test)]
mod tests;

use std::borrow::Borrow;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use axum::Router;
use futures_util::FutureExt;
use parking_lot::Mutex;
use quorate::{Config, Error, ErrorKind, Escaped, Node, Result, Store};

use self::memory::with_default_budget;
pub use self::readiness::ReadinessHold;
use self::readiness::ReadinessHolds;
pub use self::roles::{Roles, Task};
pub use self::settings::ReplicaSettings;
use self::settings::{ReplicaPorts, name_directory};
use self::signals::stop_on_signal;
use self::supervisor::{CLOSE_TIMEOUT, StopStage, Supervisor};
use crate::clients::bind;
use crate::dev_folder::DevFolder;
use crate::http::{HttpListener, probes_with};
use crate::logging::log_event;
use crate::runtime::{ChosenRuntime, close_node};
use crate::scoped_task::ScopedTask;
use crate::{ClientListener, ClientPortTls, TcpTransport, Tls, serve_clients};

/// A member with TLS, a port for clients, the probes, the dashboard, and an orderly stop on a
/// signal.
///
/// ```no_run
/// #[tokio::main]
/// async fn main() -> anyhow::Result<()> {
///     let replica = quorate_tcp::Replica::from_env().await?;
///     let lead = replica.store().election("scheduler").lead(replica.name(), async |leader| {
///         leader.store().put("led-by", replica.name()).await?;
///         leader.stopping().await;
///         Ok(())
///     });
///     replica.run(lead).await
/// }
/// ```
///
/// With `QUORATE_DEV=true`, this program runs as [one replica](ReplicaSettings::dev) without any
/// other setting. Otherwise empty replicas wait until an operator
/// [bootstraps the cluster](quorate::guides::running_a_cluster#the-first-start). A host that needs
/// more control uses the parts: [`TcpTransport`], [`Node`], [`serve_clients`] and
/// [`http::serve`](crate::http::serve).
#[doc(alias("server", "Manager"))]
pub struct Replica {
    name: String,
    /// A trait object keeps the types of the port and of TLS out of the debug information of each
    /// future of the host that refers to the replica.
    clients: Box<dyn Borrow<ClientListener> + Send + Sync>,
    http: HttpListener,
    node: Node,
    holds: ReadinessHolds,
    /// Keeps `/ready` failing until `run` takes it.
    hold_until_run: Mutex<Option<ReadinessHold>>,
    supervisor: Arc<Supervisor>,
    _supervisor_task: ScopedTask,
    _metrics_task: Option<ScopedTask>,
    /// Runs the probes and the supervisor, so that both work while a role blocks its thread.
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
    /// Until the node is first [ready](Node::wait_ready), the calls of its [store](Self::store)
    /// wait without a limit, unless they have their own timeout. So `main` can read its data before
    /// [`run`](Self::run), even if the other machines start minutes later. `/ready` fails until
    /// `run` is called, but the node joins its cluster, votes and serves clients meanwhile.
    ///
    /// From this call on, SIGTERM and Ctrl-C stop the replica instead of ending the process. Before
    /// `run`, and while the replica waits for its cluster, that closes the node after the
    /// [`stop_delay`](ReplicaSettings::stop_delay), and its calls fail with [`ErrorKind::Closed`].
    /// A second signal ends the process with the code 130 or 143, unless it follows within a
    /// second. That also holds if the log blocks, and after the replica is dropped. To leave the
    /// signals to the host, turn [`handle_signals`](ReplicaSettings::handle_signals) off.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Closed`] if a signal arrives while the node opens.
    /// - [`ErrorKind::Config`] if a setting is missing or invalid, or if its file is wrong. That
    ///   includes [`metrics`](ReplicaSettings::metrics) beside another recorder.
    /// - [`ErrorKind::Io`] if a port cannot be bound, or if the threads or the handlers of the
    ///   signals cannot be started.
    /// - The errors of [`Node::open`].
    pub fn open(settings: ReplicaSettings) -> impl Future<Output = Result<Self>> + Send {
        // The box keeps the code out of the host's crate, which would compile it at each edit.
        Self::start(settings).boxed()
    }

    async fn start(settings: ReplicaSettings) -> Result<Self> {
        let ports = settings.ports()?;
        let name = settings.node.get_name().to_owned();
        let runtime = ChosenRuntime::new().map_err(|error| failed("start threads", &error))?;
        // Linux discards the signals that the first process of a container does not handle, so
        // install the handlers before anything that can take long.
        let supervisor = Arc::<Supervisor>::default();
        if settings.handle_signals {
            stop_on_signal(&name, &supervisor)
                .map_err(|error| failed("receive signals", &error))?;
        }
        let (metrics, metrics_task) = serve_metrics(&settings, &runtime)?.unzip();
        let mode = match &settings.dev {
            Some(folder) => ReplicaMode::Dev(folder),
            None => settings
                .load_certificates()
                .map(|(tls, clients)| ReplicaMode::Cluster(tls, clients))?,
        };
        let config = with_default_budget(settings.node.clone(), Path::new("/"));

        // A large node opens slowly, so first bind the three ports that do not need the node.
        let (probes, dashboard) = {
            let _context = runtime.handle.enter();
            (ports.probes.bind(bind)?, ports.dashboard.bind(bind)?)
        };
        let (node, clients_tls) = tokio::select! {
            opened = open_node(mode, config, &settings, &ports) => opened?,
            () = supervisor.reached(StopStage::Requested) => {
                let text = "a signal has stopped the replica while its node was opening";
                return Err(Error::new(ErrorKind::Closed, text));
            }
        };
        let ReplicaSettings { access, dev, stop_delay, .. } = settings;
        let access = move |client: &str| access.get(client).cloned();
        let holds = ReadinessHolds::new(&node);
        let hold_until_run = Mutex::new(Some(holds.add(&"the application has not called `run`")));
        let shown = holds.clone();
        let routes = probes_with(&node, move || shown.describe());
        let routes = routes.merge(metrics.unwrap_or_default());
        // The dashboard comes first, so that the CLI gets its address as soon as it can connect.
        let http = HttpListener::new(&node, &runtime, probes, dashboard, routes)
            .map_err(|error| failed("serve the probes", &error))?;
        let clients =
            ports.clients.bind(|addresses| serve_clients(&node, addresses, clients_tls, access))?;
        if let Some(folder) = &dev {
            let published = folder.publish(&clients.local_addr().to_string(), http.dashboard_url());
            published.map_err(|error| dev::unusable(folder, &error))?;
        }
        // More people can read the log of a real cluster than may see its dashboard.
        let dashboard = if dev.is_some() { http.dashboard_url().to_owned() } else { http.hint() };
        log_event(|| {
            tracing::info!(
                member = name, clients = %clients.local_addr(), probes = %http.probes_addr(),
                dashboard = %Escaped(&dashboard), "the replica is listening"
            );
        });
        let task = supervise(&runtime, &node, &supervisor, stop_delay);
        Ok(Self {
            name,
            clients: Box::new(clients),
            http,
            node,
            holds,
            hold_until_run,
            supervisor,
            _supervisor_task: task,
            _metrics_task: metrics_task,
            runtime,
        })
    }

    /// Runs `roles` until the replica stops, and then closes the node.
    ///
    /// `/ready` can succeed from this call on, unless the application
    /// [holds it back](Self::hold_readiness).
    ///
    /// The replica shares its process with a voter, so it keeps running when work fails. The work
    /// of `lead` and of `hold` then runs again. Work that returns `Ok` ends only its own role.
    ///
    /// All roles share the task of this call, so work that blocks its thread holds up the other
    /// roles. That raises an [alarm](quorate::role::RoleLoop#work-that-blocks).
    ///
    /// The replica stops for these causes:
    ///
    /// - SIGTERM or Ctrl-C arrives, or the application calls [`stop`](Self::stop).
    /// - The node halts.
    /// - A [`Task`] ends.
    /// - A loop [ends with an error](quorate::role#errors), because its arguments are wrong or it
    ///   has the option [`OnFailure::End`](quorate::role::OnFailure::End).
    ///
    /// A stop has these steps:
    ///
    /// 1. `/ready` fails, and all roles are asked to stop. Each can finish its work and write
    ///    within its [grace period](quorate::role::RoleLoop::grace), and then releases what it
    ///    holds. Work that blocks its thread delays this step. Locks work as usual meanwhile.
    ///    Each [`Task`] first continues for the [`stop_delay`](ReplicaSettings::stop_delay).
    /// 2. The guards that are left, for example in a spawned server, see
    ///    [`stopping`](quorate::lock::LockGuard::stopping), and have 5 seconds together. Other
    ///    callers get no lock any more. A lock that is still held after that expires with its TTL.
    /// 3. The node [closes](Node::close) within 10 seconds, and hands over its vote. If the quorum
    ///    needs the node, it first [waits](Node::begin_stop) for other replicas that are stopping.
    ///
    /// A step in `spawn_blocking` can keep the process alive for longer, because tokio waits for
    /// it.
    ///
    /// Make this call the end of `main`. All closures of the roles then have the error type of
    /// `main`, and can end with a plain `Ok(())`. Elsewhere, one closure must name the type, or the
    /// call: `replica.run::<anyhow::Error>(roles).await?`.
    ///
    /// # Errors
    ///
    /// The reason of a halt, or else the error of the first failed role in `roles`, or else the
    /// error of [`Node::close`].
    ///
    /// # Panics
    ///
    /// A panic that ends a `Task` or a loop stops the replica, and continues after the stop.
    pub async fn run<E: From<Error>>(&self, roles: impl Roles<E>) -> Result<(), E> {
        self.supervisor.begin_run();
        drop(self.hold_until_run.lock().take());
        let worked = roles.run_in(self).await;
        self.stopping().await;
        let halt = self.node.halted().now_or_never();
        let closed = close_node(&self.node, CLOSE_TIMEOUT).await;
        if let Some(panic) = self.supervisor.take_panic() {
            resume_unwind(panic);
        }
        if let Some(halt) = halt.filter(|reason| reason.kind() != ErrorKind::Closed) {
            return Err(halt.into());
        }
        worked?;
        Ok(closed?)
    }

    /// Makes `/ready` fail until the result is dropped, so that a rollout and a load balancer wait.
    ///
    /// The node still votes and serves its clients, and [`Node::wait_ready`] does not change. Take
    /// the hold before [`run`](Self::run), so that the replica is never ready too early. Several
    /// holds can exist together. The routes of [`http::probes`](crate::http::probes) ignore them.
    ///
    /// The body of `/ready` shows the first 200 characters of `reason` as plain text, for up to 8
    /// holds. That port has no login, so the reason must contain no secret. The dashboard and
    /// `quorate status` show the reasons in an [alarm](quorate::alarm::AlarmKind::ReadinessHeld).
    ///
    /// Do not hold the readiness until [all replicas are updated](Store::wait_for_version): the
    /// rollout would never reach the second replica.
    ///
    /// ```no_run
    /// # async fn connect_to_database() -> anyhow::Result<()> { Ok(()) }
    /// # async fn example(replica: quorate_tcp::Replica) -> anyhow::Result<()> {
    /// let hold = replica.hold_readiness("connecting to the database");
    /// let service = quorate_tcp::Task::new(async {
    ///     connect_to_database().await?;
    ///     drop(hold);
    ///     replica.stopping().await;
    ///     anyhow::Ok(())
    /// });
    /// replica.run(service).await
    /// # }
    /// ```
    #[doc(alias("set_ready", "not_ready", "readiness_gate"))]
    pub fn hold_readiness(&self, reason: impl fmt::Display) -> ReadinessHold {
        self.holds.add(&reason)
    }

    /// Stops the replica, as SIGTERM does. The call returns immediately.
    ///
    /// ```no_run
    /// # async fn example(replica: quorate_tcp::Replica) -> anyhow::Result<()> {
    /// let migrate = replica.store().lock("migration").hold(async |guard| {
    ///     guard.store().put("schema", "7").await?;
    ///     replica.stop();
    ///     Ok(())
    /// });
    /// replica.run(migrate).await
    /// # }
    /// ```
    pub fn stop(&self) {
        self.supervisor.stop();
    }

    /// Returns a future that completes when the servers of the application must stop.
    ///
    /// That is the [`stop_delay`](ReplicaSettings::stop_delay) after the stop has begun, or when
    /// the replica is dropped. The work of a role has its own, earlier signal:
    /// [`stopping`](quorate::lock::LockGuard::stopping).
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.supervisor.reached(StopStage::Draining)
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
        (*self.clients).borrow()
    }

    /// Returns the ports of the probes and of the dashboard.
    pub fn http_listener(&self) -> &HttpListener {
        &self.http
    }
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("name", &self.name).finish_non_exhaustive()
    }
}

enum ReplicaMode<'a> {
    Dev(&'a DevFolder),
    /// The certificates of the port for members, and those of the port for clients.
    Cluster(Tls, ClientPortTls),
}

/// Opens the node with its transport. Also returns the certificates of the port for clients.
async fn open_node(
    mode: ReplicaMode<'_>,
    config: Config,
    settings: &ReplicaSettings,
    ports: &ReplicaPorts,
) -> Result<(Node, ClientPortTls)> {
    match mode {
        ReplicaMode::Dev(folder) => {
            let node = dev::open_node(folder, config).await?;
            let clients = settings.access.keys().map(String::as_str);
            Ok((node, dev::load_certificates(folder, clients)?))
        }
        ReplicaMode::Cluster(tls, clients_tls) => {
            let transport = ports.members.bind(|addresses| TcpTransport::bind(addresses, tls))?;
            Ok((Node::open(config, transport).await.map_err(name_directory)?, clients_tls))
        }
    }
}

/// Returns the route `/metrics` and its task, if the settings ask for them.
#[cfg_attr(not(feature = "prometheus"), expect(unused_variables, reason = "there is no task"))]
fn serve_metrics(
    settings: &ReplicaSettings,
    runtime: &ChosenRuntime,
) -> Result<Option<(Router, ScopedTask)>> {
    if !settings.metrics {
        return Ok(None);
    }
    #[cfg(feature = "prometheus")]
    return prometheus::serve(&runtime.handle).map(Some);
    #[cfg(not(feature = "prometheus"))]
    Err(settings::invalid("metrics", "enable the feature `prometheus` of quorate-tcp"))
}

fn supervise(
    runtime: &ChosenRuntime,
    node: &Node,
    supervisor: &Arc<Supervisor>,
    stop_delay: Duration,
) -> ScopedTask {
    let suspension = node.suspend_timeouts();
    let node = node.clone();
    let supervisor = Arc::clone(supervisor);
    ScopedTask::spawn(&runtime.handle, async move {
        supervisor.run(&node, suspension, stop_delay).await;
    })
}

fn failed(action: &str, error: &io::Error) -> Error {
    Error::new(ErrorKind::Io, format!("the replica cannot {action}: {error}"))
}
