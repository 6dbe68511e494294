//! The HTTP API. Every replica serves all of it, and a caller can repeat each request on another.

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use axum::serve::Serve;
use axum::{Json, Router};
use quorate::kv::Cursor;
use quorate::typed::Typed;
use tokio::net::TcpListener;

use crate::Task;
use crate::scheduler::{Scheduler, TaskState, Worker};

type App = State<Scheduler>;
type Response<T = ()> = Result<T, StatusCode>;

pub async fn server(app: Scheduler) -> std::io::Result<Serve<TcpListener, Router, Router>> {
    let routes = Router::new()
        .route("/tasks", get(list_tasks).post(add_task))
        .route("/tasks/{id}/done", post(finish_task))
        .route("/states/{state}/tasks", get(tasks_in_state))
        .route("/workers", post(add_worker))
        .route("/workers/{name}", delete(remove_worker))
        .route("/workers/{name}/tasks", get(tasks_of_worker));
    let address = std::env::var("HTTP_ADDRESS").unwrap_or_else(|_| "127.0.0.1:8080".to_owned());
    Ok(axum::serve(TcpListener::bind(address).await?, routes.with_state(app)))
}

#[derive(serde::Deserialize)]
pub struct PageQuery {
    pub cursor: Option<Cursor>,
}

#[derive(serde::Serialize)]
pub struct Page {
    pub tasks: Vec<Task>,
    pub next: Option<Cursor>,
}

fn page(tasks: impl IntoIterator<Item = Typed<Task>>, next: Option<Cursor>) -> Json<Page> {
    Json(Page { tasks: tasks.into_iter().map(|task| task.value).collect(), next })
}

pub async fn list_tasks(app: App, Query(query): Query<PageQuery>) -> Response<Json<Page>> {
    let found = app.tasks.store().range(..).limit(500).after(query.cursor).await.map_err(status)?;
    Ok(page(found.kvs.into_iter().flatten(), found.next))
}

pub async fn tasks_in_state(app: App, Path(state): Path<TaskState>) -> Response<Json<Page>> {
    app.tasks.catch_up().await.map_err(status)?;
    Ok(page(app.by_state.get(&state).map_err(status)?, None))
}

pub async fn tasks_of_worker(app: App, Path(name): Path<String>) -> Response<Json<Page>> {
    app.tasks.catch_up().await.map_err(status)?;
    Ok(page(app.by_worker.get(&name).map_err(status)?, None))
}

pub async fn add_task(app: App, Json(mut task): Json<Task>) -> Response {
    task.set_defaults();
    app.tasks.store().put(&task.id, &task).if_absent().await.map(drop).map_err(status)
}

pub async fn finish_task(app: App, Path(id): Path<String>) -> Response {
    let finish = app.tasks.store().update(id, |task| {
        task.state = TaskState::Done;
        task.worker = None;
    });
    finish.await.map_err(status)?.value.map(drop).ok_or(StatusCode::NOT_FOUND)
}

pub async fn add_worker(app: App, Json(worker): Json<Worker>) -> Response {
    app.workers.store().put(&worker.name, &worker).await.map(drop).map_err(status)
}

pub async fn remove_worker(app: App, Path(name): Path<String>) -> Response {
    app.workers.store().delete(name).await.map(drop).map_err(status)
}

#[expect(clippy::needless_pass_by_value, reason = "`map_err` passes the error")]
fn status(error: quorate::Error) -> StatusCode {
    tracing::warn!(%error, "a request has failed");
    match error {
        _ if error.is_invalid() => StatusCode::BAD_REQUEST,
        _ if error.is_compacted() => StatusCode::GONE,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}
