//! The control plane of a scheduler: tasks and workers as records, an HTTP API, and a leader that
//! assigns the tasks. `docs/guides/records-and-controllers.md` explains the parts.
//!
//! ```sh
//! QUORATE_DEV=true cargo run -p quorate-tcp --example scheduler
//! curl localhost:8080/workers --json '{"name": "ada", "address": "10.0.0.7:9000"}'
//! curl localhost:8080/tasks --json '{"id": "7", "command": "backup"}'
//! curl localhost:8080/workers/ada/tasks
//! ```
//!
//! This is version 2, which gives each task a priority. The example `scheduler_v1` is version 1.
#![allow(clippy::disallowed_methods, reason = "a program, which uses its environment")]

mod api;
mod migration;
mod scheduler;
#[cfg(test)]
mod tests;

use quorate_tcp::{Replica, ReplicaSettings};

use self::migration::add_priorities;
use self::scheduler::{Scheduler, TaskState};

#[derive(serde::Serialize, serde::Deserialize)]
struct Task {
    id: String,
    command: String,
    #[serde(default)]
    state: TaskState,
    worker: Option<String>,
    /// `None` in a task that version 1 has created. That version keeps the field in other tasks.
    priority: Option<u8>,
}

impl Task {
    /// Fills in the priority. The users of version 1 have marked urgent tasks in the command.
    fn set_defaults(&mut self) {
        self.priority.get_or_insert(if self.command.starts_with("urgent") { 9 } else { 5 });
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().log_internal_errors(false).init();
    // A real service passes `env!("CARGO_PKG_VERSION")`.
    let replica = Replica::open(ReplicaSettings::from_env()?.application_version("2.0.0")).await?;
    let store = replica.store();
    // `/ready` fails until `run`, so no request arrives while the caches are loading.
    let app = Scheduler::open(&store).await?;
    let server = api::server(app.clone()).await?.with_graceful_shutdown(replica.stopping());

    let election = store.election("scheduler");
    let lead = election.lead(replica.name(), async |leader| app.assign(leader.store()).await);
    let migrate = store.lock("migration").hold(async |guard| add_priorities(&guard, &app).await);
    replica.run((quorate_tcp::Task::spawn(server), lead, migrate)).await
}
