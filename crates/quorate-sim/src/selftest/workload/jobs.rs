//! The queues of the workloads, and what producers and consumers do with a job.

use std::future::pending;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::check::jobs::{
    ClaimEnding, DeliveredJob, EnqueueOutcome, JobCalls, JobLabels, JobName, PROGRESS_KEY,
    RESULT_KEY, UNDECODABLE,
};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::rng::SimRng;
use crate::selftest::holder_checks::{Guard, HolderChecks, ProcessId};
use quorate::internals::{KeyCondition, KeyTerms, starting_at, with_decoder, with_key_terms};
use quorate::queue::{Enqueue, Job, Queue};
use quorate::{Compare, Error, ErrorKind, Op, Result, Revision, Store, WriteOutcome};

/// The upper limit for a job's delay, backoff and time limit, and for the time that a queue
/// keeps an id, an outcome or a dead letter with a lifetime.
pub(crate) const MAX_SPAN: Duration = Duration::from_secs(2);

/// The number of distinct priorities and of distinct explicit job ids. Both are small, so that jobs
/// often share a priority or an id.
const PRIORITIES: u64 = 3;
const IDS: u64 = 4;

/// The ordering keys, each with the chance in a million that one of its jobs coalesces.
const ORDERING_KEYS: [(&str, u32); 2] = [("user", 900_000), ("user/1", 200_000)];

/// The queues of a run. Their scopes are nested.
pub const QUEUES: [SimQueue; 3] = [
    SimQueue { scope: "", name: "jobs" },
    SimQueue { scope: "j/", name: "mail/a" },
    SimQueue { scope: "j/inner/", name: "mail" },
];

#[derive(Clone, Copy, Debug)]
pub struct SimQueue {
    pub(crate) scope: &'static str,
    pub(crate) name: &'static str,
}

impl SimQueue {
    pub fn open(self, store: &Store) -> Queue {
        let store = if self.scope.is_empty() { store.clone() } else { store.scoped(self.scope) };
        with_decoder(&store.queue(self.name), |value| {
            if value.starts_with(UNDECODABLE.as_bytes()) {
                return Err(Error::new(ErrorKind::Invalid, "the value is garbage"));
            }
            Ok(value.into())
        })
    }

    pub(crate) fn directory(self) -> Bytes {
        let name = self.name.replace('/', "%2F");
        [self.scope.as_bytes(), b"\xffquorate/queue/", name.as_bytes(), b"/"].concat().into()
    }
}

/// An enqueue with random options.
pub(super) struct DrawnEnqueue {
    pub(super) call: Enqueue,
    /// Whether the producer has chosen an id, so that the job can be a duplicate.
    pub(super) has_id: bool,
}

/// Draws an enqueue, and records it for the checker.
pub(super) fn draw_enqueue(
    checks: &HolderChecks,
    rng: &mut SimRng,
    queue: &Queue,
    directory: &Bytes,
    value: &Bytes,
) -> DrawnEnqueue {
    let delay = if rng.chance(300_000) { draw_span(rng) } else { Duration::ZERO };
    let priority = i16::try_from(rng.below(PRIORITIES)).unwrap_or_default() - 1;
    let mut call = queue.enqueue(value.clone()).delay(delay).priority(priority);
    if delay.subsec_millis() % 3 == 1 {
        // The wall clocks of a run begin at 0, and reach some of these times during the delay.
        call = starting_at(call, UNIX_EPOCH + delay * 20, UNIX_EPOCH + delay * 19);
    }
    if rng.chance(200_000) {
        call = call.max_len(rng.below(6));
    }

    let mut labels = JobLabels::default();
    if rng.chance(300_000) {
        // The length varies, because a replacement has to adopt it.
        let text = "x".repeat(rng.position(20));
        labels.metadata.insert("trace".to_owned(), text.clone());
        call = call.metadata("trace", text);
    }
    let mut coalesces = false;
    if rng.chance(550_000) {
        let (key, coalescing_chance) = ORDERING_KEYS[rng.position(ORDERING_KEYS.len())];
        let condition = match rng.below(10) {
            0 => KeyCondition::Unclaimed,
            1 => KeyCondition::Free,
            _ => KeyCondition::Any,
        };
        coalesces = rng.chance(coalescing_chance);
        labels.ordering_key = Some(key.into());
        call = match condition {
            KeyCondition::Any if coalesces => call.ordering_key(key).coalesce(),
            KeyCondition::Any => call.ordering_key(key),
            _ => with_key_terms(call, KeyTerms { key: key.into(), coalesces, condition }),
        };
    }
    if !coalesces && rng.chance(400_000) {
        call = call.keep_outcome(draw_span(rng));
    }
    let has_id = !coalesces && rng.chance(500_000);
    if has_id {
        let window = if rng.chance(200_000) { Duration::ZERO } else { draw_span(rng) };
        call = call.id(format!("id/{}", rng.below(IDS))).id_window(window);
    }

    let not_before = checks.earliest_end(delay);
    checks
        .record(|records| records.jobs.begin_enqueue(directory, value.clone(), labels, not_before));
    DrawnEnqueue { call, has_id }
}

/// Draws a duration from a millisecond to [`MAX_SPAN`]. Short durations are more likely.
fn draw_span(rng: &mut SimRng) -> Duration {
    let max = if rng.chance(500_000) { MAX_SPAN / 20 } else { MAX_SPAN };
    rng.duration(Duration::from_millis(1), max)
}

/// The options with which a consumer claims jobs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClaimSettings {
    pub(crate) max_attempts: u16,
    pub(crate) first_backoff: Duration,
    pub(crate) max_backoff: Duration,
    pub(crate) time_limit: Option<Duration>,
    pub(crate) dead_letter_ttl: Option<Duration>,
}

impl ClaimSettings {
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        let first_backoff = if rng.chance(100_000) { Duration::ZERO } else { draw_span(rng) / 4 };
        Self {
            max_attempts: 1 + u16::try_from(rng.below(6)).unwrap_or_default(),
            first_backoff,
            max_backoff: rng.duration(first_backoff, MAX_SPAN),
            time_limit: rng.chance(400_000).then(|| draw_span(rng)),
            dead_letter_ttl: rng.chance(300_000).then(|| draw_span(rng)),
        }
    }
}

/// Sets the [`ClaimSettings`] of a claim or a worker.
macro_rules! with_settings {
    ($call:expr, $settings:expr) => {{
        let settings = $settings;
        let call = $call.max_attempts(settings.max_attempts.into());
        let call = call.backoff(settings.first_backoff, settings.max_backoff);
        let call = match settings.dead_letter_ttl {
            Some(ttl) => call.dead_letter_ttl(ttl),
            None => call,
        };
        match settings.time_limit {
            Some(limit) => call.time_limit(limit),
            None => call,
        }
    }};
}

pub(crate) use with_settings;

/// A claimed job. Its consumer relies on the claim in the same way as on a lock.
#[derive(Debug)]
pub(super) struct HeldJob(pub(super) Job);

impl Guard for HeldJob {
    fn token(&self) -> Revision {
        self.0.token()
    }

    fn is_lost(&self) -> bool {
        self.0.is_lost()
    }

    fn valid_until(&self) -> Instant {
        self.0.valid_until()
    }
}

/// Handles the jobs that one consumer receives, and reports its calls to the checkers.
#[derive(Clone)]
pub(crate) struct JobHandler {
    pub(crate) cluster: Cluster,
    pub(crate) checks: HolderChecks,
    pub(crate) rng: Arc<Mutex<SimRng>>,
    pub(crate) process: ProcessId,
    pub(crate) queue: SimQueue,
    pub(crate) settings: ClaimSettings,
    pub(crate) timeout: Duration,
}

impl JobHandler {
    /// Handles a job for a worker that acknowledges every job.
    pub(crate) async fn work_reliably(self, job: Job) -> Result<(), String> {
        let job = into_job(self.receive(job));
        let acked =
            self.end(&job, ClaimEnding::Acked, Duration::ZERO, ack(&job).timeout(self.timeout));
        acked.await.map(drop).map_err(|error| self.give_up(&job, &error))
    }

    /// Handles a job for an unreliable worker. The work may also hang, panic or fail.
    pub(super) async fn work(self, job: Job) -> Result<(), String> {
        let held = self.receive(job);
        let mut rng = self.rng.lock().fork();
        let grant = self.checks.grant_of(held.token());
        if let Some(grant) = &grant {
            self.checks.check_work(grant, held.valid_until());
        }
        self.make_progress(&held.0, &mut rng).await;
        let ending = rng.below(19);
        match ending {
            0 => pending().await,
            1 => held.0.stopping().await,
            _ => {}
        }

        if let Some(grant) = &grant {
            self.checks.end_work(grant);
        }
        match ending {
            // Unlike `panic!`, `resume_unwind` does not print a message.
            2 => resume_unwind(Box::new(self.give_up(&held.0, "on purpose"))),
            3..8 => {
                self.checks.record(|records| records.jobs.leave_ack_to_worker(held.token()));
                Ok(())
            }
            _ => self.finish(&into_job(held), &mut rng).await,
        }
    }

    /// Checks a job that has just arrived.
    pub(super) fn receive(&self, job: Job) -> Arc<HeldJob> {
        let delivered = DeliveredJob {
            name: JobName::new(&self.queue.directory(), job.id().as_bytes()),
            value: Bytes::copy_from_slice(job.value()),
            labels: JobLabels {
                ordering_key: job.ordering_key().map(Bytes::copy_from_slice),
                metadata: job.metadata().clone(),
            },
            priority: job.priority(),
            attempt: job.attempt(),
            token: job.token(),
        };
        self.cluster.note(format!("a consumer receives {delivered:?}"));
        let held = Arc::new(HeldJob(job));
        // Treat the job as a guard only if its claim has no time limit. A consumer cannot know
        // exactly when the cluster enforces that limit.
        let guard = self.settings.time_limit.is_none().then(|| Arc::clone(&held) as Arc<dyn Guard>);
        self.checks.check_delivered(&delivered, self.process, guard.as_ref());
        held
    }

    /// Pauses, extends the time limit, and writes through the fenced handle.
    pub(super) async fn make_progress(&self, job: &Job, rng: &mut SimRng) {
        for _ in 0..rng.below(4) {
            match rng.below(4) {
                0 => {
                    let put = job.store().put(PROGRESS_KEY, job.token().to_string());
                    let _ = put.timeout(self.timeout).await;
                }
                1 if self.settings.time_limit.is_some() => {
                    let _ = job.extend(draw_span(rng)).timeout(self.timeout).await;
                }
                _ => self.cluster.clock().sleep(draw_span(rng) / 4).await,
            }
            self.checks.check_conflicts();
        }
    }

    /// Ends the claim in a random way. After an error, the caller must let the job fail.
    pub(super) async fn finish(&self, job: &Job, rng: &mut SimRng) -> Result<(), String> {
        let timeout = self.timeout;
        let zero = Duration::ZERO;
        let backoff = self.min_backoff(job);
        let (ending, wait, call) = match rng.below(14) {
            0 | 1 => return Err(self.give_up(job, "on purpose")),
            2 | 3 => (ClaimEnding::Failed, backoff, job.fail("flaky")),
            4 => (ClaimEnding::Failed, zero, job.reject("hopeless")),
            5 => (ClaimEnding::Released, zero, job.release()),
            6 => {
                let delay = draw_span(rng);
                (ClaimEnding::Postponed, delay, job.postpone(delay))
            }
            _ => return self.ack(job, rng).await.map_err(|error| self.give_up(job, &error)),
        };
        let ended = self.end(job, ending, wait, call.timeout(timeout)).await;
        ended.map_err(|error| self.give_up(job, &error))
    }

    /// Acknowledges a job and writes its result. Sometimes enqueues a follow-up job in the same
    /// call.
    async fn ack(&self, job: &Job, rng: &mut SimRng) -> Result<()> {
        if rng.chance(100_000) {
            let refused = ack(job).when(Compare::exists("missing")).timeout(self.timeout).await;
            if refused.is_ok_and(|response| response.succeeded()) {
                self.cluster.fail(format!("job invariant 1: {job:?} ignores a condition"));
            }
        }

        let mut call = ack(job);
        let next = Bytes::from(format!("after {}", job.token()));
        let has_next = rng.chance(250_000);
        let mut has_id = false;
        if has_next {
            // Use an empty scope, because `job.store()` is already scoped to the queue's scope.
            let queue = SimQueue { scope: "", ..self.queue }.open(job.store());
            let drawn = draw_enqueue(&self.checks, rng, &queue, &self.queue.directory(), &next);
            has_id = drawn.has_id;
            call = call.then(drawn.call);
        }

        let acked = self.end(job, ClaimEnding::Acked, Duration::ZERO, call.timeout(self.timeout));
        let acked = acked.await;
        if has_next {
            let outcome = enqueue_outcome(&acked, |response| {
                let added = EnqueueOutcome::Added(response.header.revision, None);
                if has_id { EnqueueOutcome::Unknown } else { added }
            });
            self.checks.record(|records| records.jobs.end_enqueue(&next, outcome));
        }
        if acked.as_ref().is_err_and(|error| error.kind() == ErrorKind::Lost) {
            self.cluster.record_rare_path(RarePath::AckTooLate);
        }
        if acked.as_ref().is_err_and(|error| error.outcome() == WriteOutcome::NotApplied) {
            self.checks.record(|records| records.jobs.record_refused_ack(job.token()));
        }
        acked.map(drop)
    }

    /// Runs a call that ends the claim with `ending`. The job must then not be delivered again
    /// before `wait` has passed.
    async fn end<T>(
        &self,
        job: &Job,
        ending: ClaimEnding,
        wait: Duration,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let not_before = self.checks.earliest_end(wait);
        self.checks.record(|records| records.jobs.begin_end(job.token(), ending, not_before));
        let response = call.await?;
        self.checks
            .check_jobs(|_, replay| JobCalls::check_ended(&replay.jobs, job.token(), ending));
        Ok(response)
    }

    /// Tells the checker that the job may fail from now on. Returns `reason` as a string.
    pub(super) fn give_up(&self, job: &Job, reason: impl std::fmt::Display) -> String {
        let not_before = self.checks.earliest_end(self.min_backoff(job));
        self.checks
            .record(|records| records.jobs.begin_end(job.token(), ClaimEnding::Failed, not_before));
        reason.to_string()
    }

    /// Returns the shortest backoff that can follow if the job's current attempt fails. Jitter can
    /// halve the backoff.
    fn min_backoff(&self, job: &Job) -> Duration {
        let ClaimSettings { first_backoff, max_backoff, .. } = self.settings;
        first_backoff.saturating_mul(1 << (job.attempt() - 1).min(16)).min(max_backoff) / 2
    }
}

fn ack(job: &Job) -> quorate::queue::Ack {
    job.ack_with(job.token().to_string()).then(Op::put(RESULT_KEY, job.token().to_string()))
}

/// Unwraps the job. The checkers then no longer assume that its consumer relies on the claim.
///
/// Call this before any call that can end the claim.
pub(super) fn into_job(held: Arc<HeldJob>) -> Job {
    Arc::into_inner(held).expect("the checkers keep no guard alive").0
}

/// Returns whether a job was enqueued, judging by the `result` of the write that enqueues it.
pub(super) fn enqueue_outcome<T>(
    result: &Result<T>,
    of_response: impl FnOnce(&T) -> EnqueueOutcome,
) -> EnqueueOutcome {
    match result {
        Ok(response) => of_response(response),
        Err(error) if error.outcome() == WriteOutcome::Unknown => EnqueueOutcome::Unknown,
        Err(_) => EnqueueOutcome::NotAdded,
    }
}
