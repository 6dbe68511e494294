//! The command `queues`.

use std::time::Duration;

use anyhow::Result;
use quorate::queue::{JobInfo, JobState, Queue};

use crate::arguments::{JobSelection, QueueName, QueueToChange, QueuesCommand};
use crate::cluster::Cluster;
use crate::commands::overview;
use crate::output::Field::{Flag, Number};
use crate::output::Output;
use crate::rows;
use crate::text::escape;
use crate::values::Decoder;

const PAGE_JOBS: usize = 1_000;

/// The states that the program lists, in that order.
pub(crate) const STATES: [JobState; 5] =
    [JobState::Dead, JobState::Claimed, JobState::Ready, JobState::Delayed, JobState::Blocked];

#[derive(Clone, Copy, PartialEq, Eq)]
enum JobChange {
    Retry,
    Cancel,
}

/// Runs the command. Returns false if a job could not be retried or cancelled.
pub(crate) fn run(
    cluster: &Cluster,
    command: Option<&QueuesCommand>,
    decoder: Decoder,
    out: &mut Output,
) -> Result<bool> {
    let timeout = cluster.timeout;
    let open_to_change = |queue: &QueueToChange, out: &mut Output| {
        open(cluster, &queue.name, decoder.with(queue.empty), out)
    };
    match command.unwrap_or(&QueuesCommand::Counts) {
        QueuesCommand::Counts => {
            let queues = overview(cluster, out)?.queues;
            out.rows(queues.iter().map(rows::queue));
        }
        QueuesCommand::Workers => {
            let queues = overview(cluster, out)?.queues;
            out.rows(queues.iter().flat_map(rows::workers));
        }
        QueuesCommand::List { queue, state } => {
            let queue = open(cluster, queue, decoder, out)?;
            for state in state.map_or(STATES.to_vec(), |state| vec![state]) {
                for_each_job(&queue, state, timeout, |job| out.row(rows::job(job)))?;
            }
        }
        QueuesCommand::Clear { queue, outcomes: true } => {
            clear_outcomes(&open_to_change(queue, out)?, timeout, out)?;
        }
        QueuesCommand::Clear { queue, .. } => clear(&open_to_change(queue, out)?, timeout, out)?,
        QueuesCommand::Pause(queue) => {
            set_paused(&open_to_change(queue, out)?, true, timeout, out)?;
        }
        QueuesCommand::Resume(queue) => {
            set_paused(&open_to_change(queue, out)?, false, timeout, out)?;
        }
        QueuesCommand::Retry(jobs) => {
            return change_jobs(cluster, JobChange::Retry, jobs, decoder, out);
        }
        QueuesCommand::Cancel(jobs) => {
            return change_jobs(cluster, JobChange::Cancel, jobs, decoder, out);
        }
    }
    Ok(true)
}

fn open(cluster: &Cluster, name: &QueueName, decoder: Decoder, out: &mut Output) -> Result<Queue> {
    let scope = decoder.optional("--scope", name.scope.as_deref())?;
    let name = decoder.bytes("QUEUE", &name.queue)?;
    let store = cluster.store(out)?;
    Ok(scope.map_or_else(|| store.clone(), |scope| store.scoped(scope)).queue(name))
}

fn clear(queue: &Queue, timeout: Duration, out: &mut Output) -> Result<()> {
    let counts = queue.counts().timeout(timeout).wait()?;
    let jobs = counts.len() + counts.dead;
    let name = escape(queue.name());
    out.confirm(format_args!("delete all {jobs} jobs and all outcomes of the queue {name}"))?;
    queue.clear().timeout(timeout).wait()?;
    out.record(vec![("jobs", Number(jobs))]);
    Ok(())
}

fn clear_outcomes(queue: &Queue, timeout: Duration, out: &mut Output) -> Result<()> {
    out.confirm(format_args!("delete the outcomes of the queue {}", escape(queue.name())))?;
    queue.clear_outcomes().timeout(timeout).wait()?;
    out.note("the outcomes are deleted");
    Ok(())
}

fn set_paused(queue: &Queue, is_paused: bool, timeout: Duration, out: &mut Output) -> Result<()> {
    let change = if is_paused { queue.pause() } else { queue.resume() };
    let has_changed = change.timeout(timeout).wait()?;
    out.record(vec![("paused", Flag(is_paused)), ("changed", Flag(has_changed))]);
    // A queue needs no setup, so a wrong name is no error.
    if queue.counts().timeout(timeout).wait()?.is_empty() {
        out.note("the queue is empty: if you expect jobs, check its name and `--scope`");
    }
    Ok(())
}

/// Retries or cancels jobs. Returns whether it has changed all of them.
fn change_jobs(
    cluster: &Cluster,
    change: JobChange,
    jobs: &JobSelection,
    decoder: Decoder,
    out: &mut Output,
) -> Result<bool> {
    let timeout = cluster.timeout;
    let is_retry = change == JobChange::Retry;
    let decoder = decoder.with(jobs.queue.empty);
    let queue = &open(cluster, &jobs.queue.name, decoder, out)?;
    let mut ids = jobs.ids.iter().map(|id| decoder.text("IDS", id)).collect::<Result<Vec<_>>>()?;
    let mut wanted = jobs.state;
    if jobs.all {
        let state = wanted.unwrap_or(JobState::Dead);
        wanted = Some(state);
        for_each_job(queue, state, timeout, |job| {
            if is_retry && job.is_superseded {
                out.note(format_args!("{} {}", escape(job.id.as_bytes()), retry_obstacle(job)));
            } else {
                ids.push(job.id.clone());
            }
            true
        })?;
    }
    if ids.is_empty() {
        return Ok(false);
    }
    if change == JobChange::Cancel {
        let count = ids.len();
        let state = wanted.map_or("waiting, running or dead", JobState::name);
        let name = escape(queue.name());
        out.confirm(format_args!(
            "delete {count} {state} jobs of the queue {name}, with their values"
        ))?;
    }

    // Hold back an error until the number of changed jobs is printed.
    let mut changed = 0;
    let result = ids.iter().try_for_each(|id| {
        let shown = escape(id.as_bytes());
        let Some(job) = queue.info(id).timeout(timeout).wait()? else {
            out.note(format_args!("{shown} is not a job of this queue"));
            return Ok(());
        };
        if let Some(wanted) = wanted.filter(|wanted| *wanted != job.state) {
            let state = job.state.name();
            out.note(format_args!("{shown} is {state}, and not {}", wanted.name()));
            return Ok(());
        }
        let change = if is_retry { queue.retry(id) } else { queue.cancel(id) };
        let has_changed = change.timeout(timeout).wait()?;
        if has_changed {
            changed += 1;
        } else {
            let cause = if is_retry { retry_obstacle(&job) } else { "has ended already" };
            out.note(format_args!("{shown} {cause}"));
        }
        anyhow::Ok(())
    });
    out.record(vec![("jobs", Number(changed))]);
    result?;
    Ok(changed == ids.len() as u64)
}

/// Explains why a retry has not changed a job. The text follows the id of the job.
fn retry_obstacle(job: &JobInfo) -> &'static str {
    match job.state {
        JobState::Ready => "is ready already: it needs a free worker, and a queue without a pause",
        JobState::Blocked => {
            "waits for the first job of its ordering key: retry or cancel that job"
        }
        JobState::Claimed => "is running: to restart it, end its session with `quorate revoke`",
        JobState::Done => "is done, and its value is gone: enqueue a new job",
        JobState::Dead if job.is_superseded => {
            "is superseded by a later job of its ordering key, so its value is stale: cancel it"
        }
        _ => "has changed its state meanwhile",
    }
}

/// Visits the jobs in a state, until `visit` returns false.
fn for_each_job(
    queue: &Queue,
    state: JobState,
    timeout: Duration,
    mut visit: impl FnMut(&JobInfo) -> bool,
) -> Result<()> {
    let mut page = queue.list(state).limit(PAGE_JOBS).timeout(timeout).wait()?;
    while let Some(last) = page.last() {
        for job in &page {
            if !visit(job) {
                return Ok(());
            }
        }
        page = queue.list(state).limit(PAGE_JOBS).after(&last.id).timeout(timeout).wait()?;
    }
    Ok(())
}
