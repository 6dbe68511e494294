//! A web service of several replicas. `docs/guides/http-service.md` explains it.
//!
//! ```sh
//! QUORATE_DEV=true cargo run -p quorate-tcp --example http_service
//! ```
#![allow(clippy::disallowed_methods, reason = "a program, which uses its environment")]

use std::process::ExitCode;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use quorate::election::{Leadership, Observed};
use quorate::watch::Cache;
use quorate::{ErrorKind, KeyRange, Store, WriteOutcome};
use quorate_tcp::{Replica, Task};
use tokio::sync::watch;

const ELECTION: &str = "scheduler";
const TIMEOUT: Duration = Duration::from_secs(2);
/// Must be longer than it takes to stop one scheduler and to start the next.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> ExitCode {
    // The threads of the store log too, so the writer must drop lines instead of blocking.
    let (log, _flush_at_exit) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::fmt().with_writer(log).init();
    let Err(error) = serve().await else { return ExitCode::SUCCESS };
    // Rust would print a returned error directly, which can block.
    tracing::error!("the service has failed: {error:#}");
    ExitCode::FAILURE
}

async fn serve() -> anyhow::Result<()> {
    let address = std::env::var("HTTP_ADDRESS").unwrap_or_else(|_| "127.0.0.1:8080".to_owned());
    // Bind first: the replica can be ready before the server runs, and connections then wait.
    let listener = tokio::net::TcpListener::bind(&address).await?;
    let replica = Replica::from_env().await?;
    let service = Service::open(replica.store(), &address).await?;
    let app = Router::new()
        .route("/customers/{id}/invoices", post(next_invoice))
        .route("/greeting", get(greeting))
        .route("/scheduler", get(scheduler_status))
        .layer(middleware::from_fn(run_to_end))
        .with_state(service.clone());

    // With its own task, the server is not delayed by a scheduler that blocks its thread.
    let server = Task::spawn(axum::serve(listener, app).with_graceful_shutdown(replica.stopping()));
    // The value of the candidate is empty until its scheduler is ready for requests.
    let election = replica.store().election(ELECTION);
    let scheduler = election.lead("", async |leader| run_scheduler(leader, &service).await);
    replica.run((server, scheduler)).await
}

async fn run_scheduler(leader: Leadership, service: &Service) -> anyhow::Result<()> {
    let scheduler = Arc::new(Scheduler::load(leader).await?);
    service.publish(&scheduler).await?;
    let leader = &scheduler.leader;
    while !leader.is_stopping() {
        leader.store().put("last-run", leader.token().to_string()).await?;
        // Wait for the next run, but hand over immediately in a stop.
        let _ = tokio::time::timeout(Duration::from_secs(1), leader.stopping()).await;
    }
    Ok(())
}

#[derive(Clone)]
struct Service {
    store: Store,
    /// Needs no I/O, and keeps its last values without a quorum.
    settings: Cache,
    /// The address at which callers reach this replica.
    address: String,
    /// The state of the scheduler, while that runs here.
    scheduler: watch::Sender<Weak<Scheduler>>,
}

impl Service {
    async fn open(store: Store, address: &str) -> quorate::Result<Self> {
        let settings = store.cache(KeyRange::prefix("settings/")).await?;
        let scheduler = watch::Sender::default();
        Ok(Self { store, settings, address: address.to_owned(), scheduler })
    }
}

async fn greeting(State(service): State<Service>) -> Result<String, HttpError> {
    let Some(kv) = service.settings.get("settings/greeting")? else { return Ok("hello".into()) };
    Ok(kv.value_str()?.to_owned())
}

/// Returns the next number of a customer. The write commits only while the lock is held.
async fn next_invoice(
    State(Service { store, .. }): State<Service>,
    Path(id): Path<u64>,
) -> Result<String, HttpError> {
    let name = format!("customer/{id}");
    let counters = store.typed::<u64>();
    let acquire = store.lock(&name).acquire().timeout(TIMEOUT);
    let (guard, last) = acquire.then(counters.get(&name)).await?;
    let number = last.map_or(0, |last| last.value) + 1;
    guard.release().then(counters.put(&name, number)).await?;
    Ok(number.to_string())
}

#[derive(Debug)]
struct HttpError(StatusCode);

impl From<quorate::Error> for HttpError {
    fn from(error: quorate::Error) -> Self {
        // The text names members and locks, so it goes to the log and not to the caller.
        tracing::warn!(%error, "a request has failed");
        // These errors are final for this process, but another replica can serve the request.
        let has_ended =
            matches!(error.kind(), ErrorKind::Closed | ErrorKind::Halted | ErrorKind::Refused);
        Self(match error {
            _ if error.is_contended() => StatusCode::CONFLICT,
            _ if error.is_invalid() => StatusCode::BAD_REQUEST,
            _ if error.outcome() == WriteOutcome::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
            _ if error.is_transient() || has_ended => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        })
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

/// Runs each handler in a task of its own, which continues if the caller hangs up.
async fn run_to_end(request: Request, next: Next) -> Result<Response, StatusCode> {
    tokio::spawn(next.run(request)).await.map_err(|_panic| StatusCode::INTERNAL_SERVER_ERROR)
}

/// What the leader keeps in memory. A real scheduler can need seconds to load it.
struct Scheduler {
    leader: Leadership,
    tasks: usize,
}

impl Scheduler {
    async fn load(leader: Leadership) -> quorate::Result<Self> {
        let tasks = leader.store().range(KeyRange::prefix("tasks/")).await?.kvs.len();
        Ok(Self { leader, tasks })
    }
}

enum SchedulerLocation {
    Here(Arc<Scheduler>),
    At(String),
}

impl Service {
    /// Lets requests use `scheduler` until its leadership ends, and tells the other replicas.
    async fn publish(&self, scheduler: &Arc<Scheduler>) -> quorate::Result<()> {
        self.scheduler.send_replace(Arc::downgrade(scheduler));
        scheduler.leader.proclaim(&self.address).await.map(drop)
    }

    /// Waits until a scheduler is ready, here or on another replica.
    async fn find_scheduler(&self) -> Result<SchedulerLocation, HttpError> {
        let own = || {
            let scheduler = self.scheduler.borrow().upgrade();
            scheduler.filter(|own| !own.leader.is_lost()).map(SchedulerLocation::Here)
        };
        if let Some(here) = own() {
            return Ok(here);
        }
        let mut observer = self.store.election(ELECTION).observe().await?;
        while let Some(Ok(observed)) = observer.next().await {
            let Observed::Elected(leader) = observed else { continue };
            match (own(), leader.value_str()?) {
                (Some(here), _) => return Ok(here),
                // The leader is still loading, or is an earlier process of this replica.
                (None, address) if address.is_empty() || address == self.address => {}
                (None, address) => return Ok(SchedulerLocation::At(address.to_owned())),
            }
        }
        Err(HttpError(StatusCode::SERVICE_UNAVAILABLE))
    }
}

async fn scheduler_status(State(service): State<Service>, uri: Uri) -> Result<Response, HttpError> {
    let found = tokio::time::timeout(LEADER_TIMEOUT, service.find_scheduler()).await;
    Ok(match found.unwrap_or(Err(HttpError(StatusCode::SERVICE_UNAVAILABLE)))? {
        SchedulerLocation::Here(scheduler) => format!("{} tasks", scheduler.tasks).into_response(),
        SchedulerLocation::At(address) => {
            let path = uri.path_and_query().map_or("/", |path| path.as_str());
            Redirect::temporary(&format!("http://{address}{path}")).into_response()
        }
    })
}

#[tokio::test]
async fn invoices_have_distinct_numbers_and_errors_have_their_status() -> anyhow::Result<()> {
    let cluster = quorate::LocalCluster::open(3).await?;
    let one = Service::open(cluster.store(0)?, "one").await?;
    let other = Service::open(cluster.store(1)?, "other").await?;
    let next = async |service: &Service| {
        next_invoice(State(service.clone()), Path(7)).await.map_err(|error| error.0)
    };
    let mut numbers = <[_; 2]>::from(tokio::join!(next(&one), next(&other)));
    numbers.sort();
    assert_eq!(numbers, [Ok("1".into()), Ok("2".into())]);

    let guard = other.store.lock("customer/7").acquire().await?;
    assert_eq!(next(&one).await, Err(StatusCode::CONFLICT));
    guard.release().await?;

    cluster.crash(1).await?;
    cluster.crash(2).await?;
    assert_eq!(next(&one).await, Err(StatusCode::SERVICE_UNAVAILABLE));
    Ok(())
}

#[tokio::test]
async fn requests_for_the_leader_wait_until_its_scheduler_is_ready() -> anyhow::Result<()> {
    let cluster = quorate::LocalCluster::open(2).await?;
    let nodes = [cluster.node(0)?, cluster.node(1)?];
    let services = [
        Service::open(cluster.store(0)?, "zero").await?,
        Service::open(cluster.store(1)?, "one").await?,
    ];
    let watchers = || nodes.iter().map(|node| node.status().store.watchers).sum::<u64>();
    let idle_watchers = watchers();
    // A slow request can keep the scheduler of an earlier term.
    let mut kept = Vec::new();
    for leading in [0, 1, 1] {
        let service = &services[leading];
        let other = &services[1 - leading];
        let leader = service.store.election(ELECTION).campaign("").await?;
        let request = |service: &Service| {
            tokio::spawn(scheduler_status(State(service.clone()), Uri::from_static("/scheduler")))
        };
        let requests = [request(service), request(other)];
        // A request that waits observes the election.
        while watchers() < idle_watchers + 2 {
            assert!(
                !requests.iter().any(tokio::task::JoinHandle::is_finished),
                "no state is loaded"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        let scheduler = Arc::new(Scheduler::load(leader).await?);
        service.publish(&scheduler).await?;
        let [own, redirected] = requests;
        let own = own.await?.expect("the scheduler is ready");
        assert_eq!(own.status(), StatusCode::OK);
        let redirected = redirected.await?.expect("the address is published");
        let url = format!("http://{}/scheduler", service.address);
        assert_eq!(redirected.headers()["location"], url);
        scheduler.leader.resign().await?;
        kept.push(scheduler);
    }
    Ok(())
}

#[tokio::test]
async fn a_replica_that_stops_is_unavailable() -> anyhow::Result<()> {
    let cluster = quorate::LocalCluster::open(1).await?;
    let service = Service::open(cluster.store(0)?, "one").await?;
    let lock = service.store.lock("customer/7");
    let _guard = lock.acquire().await?;
    let stop = async {
        while lock.contenders().await?.waiters.is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        cluster.stop(0).await
    };
    let (waited, stopped) = tokio::join!(next_invoice(State(service.clone()), Path(7)), stop);
    stopped?;
    for result in [waited, greeting(State(service)).await] {
        assert_eq!(result.map_err(|error| error.0), Err(StatusCode::SERVICE_UNAVAILABLE));
    }
    Ok(())
}

#[tokio::test]
async fn a_lock_covers_a_statement_although_the_caller_hangs_up() -> anyhow::Result<()> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::{mpsc, oneshot};

    let cluster = quorate::LocalCluster::open(1).await?;
    let store = cluster.store(0)?;
    // This test acts as the database: it receives each statement, and decides when that ends.
    let (database, mut statements) = mpsc::unbounded_channel();
    let deposit = post(async move |State(store): State<Store>| {
        let _guard = store.lock("account").acquire().await.expect("the node runs");
        let (statement, result) = oneshot::channel::<()>();
        database.send(statement).expect("the test runs");
        result.await.expect("the statement ends");
    });
    let app = Router::new()
        .route("/safe", deposit.clone().layer(middleware::from_fn(run_to_end)))
        .route("/plain", deposit)
        .with_state(store.clone());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(axum::serve(listener, app).into_future());

    let lock = store.lock("account");
    for path in ["/plain", "/safe"] {
        let mut caller = tokio::net::TcpStream::connect(address).await?;
        caller.write_all(format!("POST {path} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes()).await?;
        let statement = statements.recv().await.expect("the server runs");
        caller.shutdown().await?;
        assert_eq!(caller.read(&mut [0]).await?, 0, "the server gives up the request");

        // The plain handler has released the lock while its statement still runs.
        if path == "/safe" {
            assert!(lock.try_acquire().await?.is_none(), "the lock is free during the statement");
            statement.send(()).expect("the handler waits for the statement");
        }
        lock.acquire().timeout(TIMEOUT * 30).await?.release().await?;
    }
    Ok(())
}
