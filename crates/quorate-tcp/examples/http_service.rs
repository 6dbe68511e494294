//! A web service of several replicas. `docs/guides/http-service.md` explains it from top to bottom.
//!
//! ```sh
//! QUORATE_DEV=true cargo run -p quorate-tcp --example http_service
//! ```
#![allow(clippy::disallowed_methods, reason = "a program, which uses its environment")]

use std::process::ExitCode;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use quorate::election::Leadership;
use quorate::watch::Cache;
use quorate::{KeyRange, Store, WriteOutcome};
use quorate_tcp::{Replica, Task};

const ELECTION: &str = "scheduler";
const TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> ExitCode {
    let (log, _flush_at_exit) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::fmt().with_writer(log).init();
    let Err(error) = serve().await else { return ExitCode::SUCCESS };
    // Rust would print a returned error directly, which can block.
    tracing::error!("the service has failed: {error:#}");
    ExitCode::FAILURE
}

async fn serve() -> anyhow::Result<()> {
    let address = std::env::var("HTTP_ADDRESS").unwrap_or_else(|_| "127.0.0.1:8080".to_owned());
    let listener = tokio::net::TcpListener::bind(&address).await?;
    let replica = Replica::from_env().await?;
    let service = Service::open(replica.store(), &address).await?;
    let app = Router::new()
        .route("/customers/{id}/invoices", post(next_invoice))
        .route("/greeting", get(greeting))
        .route("/scheduler", get(scheduler_status))
        .with_state(service);

    let server = Task::spawn(axum::serve(listener, app).with_graceful_shutdown(replica.stopping()));
    let scheduler = replica.store().election(ELECTION).lead(address, run_scheduler);
    replica.run((server, scheduler)).await
}

async fn run_scheduler(leader: Leadership) -> anyhow::Result<()> {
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
    settings: Cache,
    /// The address at which callers reach this replica.
    address: String,
}

impl Service {
    async fn open(store: Store, address: &str) -> quorate::Result<Self> {
        let settings = store.cache(KeyRange::prefix("settings/")).await?;
        Ok(Self { store, settings, address: address.to_owned() })
    }
}

async fn greeting(State(service): State<Service>) -> Result<String, HttpError> {
    let Some(kv) = service.settings.get("settings/greeting")? else { return Ok("hello".into()) };
    Ok(kv.value_str()?.to_owned())
}

async fn next_invoice(
    State(Service { store, .. }): State<Service>,
    Path(id): Path<u64>,
) -> Result<String, HttpError> {
    let name = format!("customer/{id}");
    let counters = store.typed::<u64>();
    let guard = store.lock(&name).acquire().timeout(TIMEOUT).await?;
    let number = counters.get(&name).await?.map_or(0, |last| last.value) + 1;
    guard.release().then(counters.put(&name, number)).await?;
    Ok(number.to_string())
}

#[derive(Debug)]
struct HttpError(StatusCode);

impl From<quorate::Error> for HttpError {
    fn from(error: quorate::Error) -> Self {
        // The text names members and locks, so it goes to the log and not to the caller.
        tracing::warn!(%error, "a request has failed");
        Self(match error {
            _ if error.is_contended() => StatusCode::CONFLICT,
            _ if error.is_invalid() => StatusCode::BAD_REQUEST,
            _ if error.outcome() == WriteOutcome::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
            _ if error.is_transient() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        })
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

async fn scheduler_status(State(service): State<Service>, uri: Uri) -> Result<Response, HttpError> {
    let election = service.store.election(ELECTION);
    if election.is_leader() {
        return Ok(format!("the scheduler runs at {}", service.address).into_response());
    }
    match election.leader().timeout(TIMEOUT).await? {
        Some(leader) if leader.value != service.address => {
            let path = uri.path_and_query().map_or("/", |path| path.as_str());
            let url = format!("http://{}{path}", leader.value_str()?);
            Ok(Redirect::temporary(&url).into_response())
        }
        // There is no leader, or this replica's own leadership has ended or not begun yet.
        _ => Err(HttpError(StatusCode::SERVICE_UNAVAILABLE)),
    }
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
