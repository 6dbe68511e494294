//! Version 1 of the example `scheduler`, whose tasks have no priority.
//!
//! `.ci/check-rollout` replaces three replicas of this program with version 2.
#![allow(clippy::disallowed_methods, reason = "a program, which uses its environment")]

#[path = "scheduler/api.rs"]
mod api;
#[path = "scheduler/scheduler.rs"]
mod scheduler;

use quorate_tcp::{Replica, ReplicaSettings};

use self::scheduler::{Scheduler, TaskState};

#[derive(serde::Serialize, serde::Deserialize)]
struct Task {
    id: String,
    command: String,
    #[serde(default)]
    state: TaskState,
    worker: Option<String>,
}

impl Task {
    #[expect(clippy::unused_self, reason = "version 1 has nothing to fill in")]
    fn set_defaults(&mut self) {}
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().log_internal_errors(false).init();
    let replica = Replica::open(ReplicaSettings::from_env()?.application_version("1.0.0")).await?;
    let app = Scheduler::open(&replica.store()).await?;
    let server = api::server(app.clone()).await?.with_graceful_shutdown(replica.stopping());
    let election = replica.store().election("scheduler");
    let lead = election.lead(replica.name(), async |leader| app.assign(leader.store()).await);
    replica.run((quorate_tcp::Task::spawn(server), lead)).await
}
