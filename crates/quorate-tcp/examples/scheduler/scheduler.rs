//! The records of the service, their indexes, and the loop that assigns the tasks.

use quorate::Store;
use quorate::controller::Object;
use quorate::typed::{CacheIndex, TypedCache};
use serde::{Deserialize, Serialize};

use crate::Task;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    #[default]
    Pending,
    Assigned,
    Done,
}

#[derive(Serialize, Deserialize)]
pub struct Worker {
    pub name: String,
    pub address: String,
}

/// Every replica has the caches, so a new leader loads nothing.
#[derive(Clone)]
pub struct Scheduler {
    pub tasks: TypedCache<Task>,
    pub workers: TypedCache<Worker>,
    pub by_worker: CacheIndex<String, Task>,
    pub by_state: CacheIndex<TaskState, Task>,
}

impl Scheduler {
    pub async fn open(store: &Store) -> quorate::Result<Self> {
        let tasks = store.scoped("tasks/").typed::<Task>().cache(..).await?;
        let workers = store.scoped("workers/").typed::<Worker>().cache(..).await?;
        // A task of a newer version must not stop all others. An alarm names it.
        let by_worker = tasks.index(|task| task.worker.clone()).await?.skip_undecodable();
        let by_state = tasks.index(|task| [task.state]).await?.skip_undecodable();
        Ok(Self { tasks, workers, by_worker, by_state })
    }

    /// Keeps each unfinished task on a worker, for as long as `leader` leads.
    pub async fn assign(&self, leader: &Store) -> anyhow::Result<()> {
        let Self { by_worker, by_state, .. } = self.clone();
        let controller = self.tasks.reconcile(leader, async |task| self.place(task).await);
        // A worker that leaves concerns its own tasks, and one that joins the pending ones.
        let controller = controller.watches(&self.workers, move |worker| {
            Ok([by_worker.keys(worker.key_str()?)?, by_state.keys(&TaskState::Pending)?].concat())
        });
        Ok(controller.await?)
    }

    async fn place(&self, object: Object<Task>) -> quorate::Result<()> {
        let Some(seen) = object.value().filter(|task| task.state != TaskState::Done) else {
            return Ok(());
        };
        let exists = |name: &String| matches!(self.workers.get(name), Ok(Some(_)));
        let worker = seen.worker.clone().filter(exists);
        let worker = if worker.is_some() { worker } else { self.least_busy_worker()? };
        let state = if worker.is_some() { TaskState::Assigned } else { TaskState::Pending };
        if seen.state == state && seen.worker == worker {
            return Ok(());
        }
        let update = object.store().update(object.key(), |task| {
            // The task can have ended since the cache has seen it.
            if task.state != TaskState::Done {
                task.state = state;
                task.worker = worker;
            }
        });
        update.await.map(drop)
    }

    fn least_busy_worker(&self) -> quorate::Result<Option<String>> {
        let names = self.workers.range(..)?.into_iter().flatten().map(|worker| worker.value.name);
        let loads = names.map(|name| Ok((self.by_worker.count(&name)?, name)));
        Ok(loads.collect::<quorate::Result<Vec<_>>>()?.into_iter().min().map(|(_, name)| name))
    }
}
