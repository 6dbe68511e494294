//! The command `queues`.

use std::time::Duration;

use anyhow::Result;
use futures_executor::block_on;
use quorate::admin::OverviewList;
use quorate::queue::{JobInfo, JobState, Queue};

use crate::arguments::{JobSelection, QueueName, QueueToChange, QueuesCommand};
use crate::batch::{BATCH_CALLS, run_together};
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
            let queues = overview(cluster, OverviewList::Queues, out)?.queues;
            out.rows(queues.iter().map(rows::queue));
        }
        QueuesCommand::Workers => {
            let queues = overview(cluster, OverviewList::Queues, out)?.queues;
            out.rows(queues.iter().flat_map(rows::workers));
        }
        QueuesCommand::List { queue, state } => {
            let queue = open(cluster, queue, decoder, out)?;
            for state in state.map_or(STATES.to_vec(), |state| vec![state]) {
                if out.is_cut() {
                    break;
                }
                let page_jobs = out.wanted_rows().min(PAGE_JOBS);
                for_each_job(&queue, state, page_jobs, timeout, |job| out.row(rows::job(job)))?;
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
    // With `wait`, the timeout would limit the whole deletion instead of each request.
    block_on(queue.clear().timeout(timeout))?;
    out.record(vec![("jobs", Number(jobs))]);
    Ok(())
}

fn clear_outcomes(queue: &Queue, timeout: Duration, out: &mut Output) -> Result<()> {
    out.confirm(format_args!("delete the outcomes of the queue {}", escape(queue.name())))?;
    block_on(queue.clear_outcomes().timeout(timeout))?;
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
        for_each_job(queue, state, PAGE_JOBS, timeout, |job| {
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
    let result = ids.chunks(BATCH_CALLS).try_for_each(|batch| {
        let jobs = find_jobs(queue, batch, wanted, timeout, out)?;
        let sequences = sequences_of(&jobs, change);
        let runs = sequences.iter().map(|jobs| change_in_order(queue, change, jobs, timeout));
        let mut result = anyhow::Ok(());
        for (job, outcome) in run_together(runs).into_iter().flatten() {
            match outcome {
                Ok(true) => changed += 1,
                Ok(false) => {
                    let cause = if is_retry { retry_obstacle(job) } else { "has ended already" };
                    out.note(format_args!("{} {cause}", escape(job.id.as_bytes())));
                }
                Err(error) => result = result.and(Err(error.into())),
            }
        }
        result
    });
    out.record(vec![("jobs", Number(changed))]);
    result?;
    Ok(changed == ids.len() as u64)
}

/// Returns the jobs with these ids that are in the `wanted` state, and notes the other ids.
fn find_jobs(
    queue: &Queue,
    ids: &[String],
    wanted: Option<JobState>,
    timeout: Duration,
    out: &mut Output,
) -> Result<Vec<JobInfo>> {
    let infos = run_together(ids.iter().map(|id| queue.info(id).timeout(timeout)));
    let mut jobs = Vec::new();
    for (id, info) in ids.iter().zip(infos) {
        let shown = escape(id.as_bytes());
        match (info?, wanted) {
            (None, _) => out.note(format_args!("{shown} is not a job of this queue")),
            (Some(job), Some(wanted)) if job.state != wanted => {
                out.note(format_args!(
                    "{shown} is {}, and not {}",
                    job.state.name(),
                    wanted.name()
                ));
            }
            (Some(job), _) => jobs.push(job),
        }
    }
    Ok(jobs)
}

/// Divides the jobs into sequences that can change concurrently.
///
/// Concurrent writes can commit in any order. So the retries of one ordering key share a sequence.
fn sequences_of(jobs: &[JobInfo], change: JobChange) -> Vec<Vec<&JobInfo>> {
    let mut sequences = Vec::<Vec<&JobInfo>>::new();
    for job in jobs {
        let needs_order = change == JobChange::Retry && job.ordering_key.is_some();
        match sequences
            .iter_mut()
            .find(|jobs| needs_order && jobs[0].ordering_key == job.ordering_key)
        {
            Some(sequence) => sequence.push(job),
            None => sequences.push(vec![job]),
        }
    }
    sequences
}

/// Changes one job after the other, up to the first error. Returns whether each one has changed.
async fn change_in_order<'a>(
    queue: &Queue,
    change: JobChange,
    jobs: &[&'a JobInfo],
    timeout: Duration,
) -> Vec<(&'a JobInfo, quorate::Result<bool>)> {
    let mut outcomes = Vec::new();
    for job in jobs {
        let call = match change {
            JobChange::Retry => queue.retry(&job.id),
            JobChange::Cancel => queue.cancel(&job.id),
        };
        let outcome = call.timeout(timeout).await;
        let has_failed = outcome.is_err();
        outcomes.push((*job, outcome));
        if has_failed {
            break;
        }
    }
    outcomes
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
    page_jobs: usize,
    timeout: Duration,
    mut visit: impl FnMut(&JobInfo) -> bool,
) -> Result<()> {
    let mut page = queue.list(state).limit(page_jobs).timeout(timeout).wait()?;
    while page.iter().all(&mut visit) && page.len() == page_jobs {
        let last = &page[page_jobs - 1];
        page = queue.list(state).limit(page_jobs).after(&last.id).timeout(timeout).wait()?;
    }
    Ok(())
}
