//! Random use of job queues: by a producer, consumers with sessions, workers and an operator.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::request::MAX_WAIT;
use super::{Endpoint, HeldSession, Holder, SharedByHolders};
use crate::check::jobs::{EnqueueOutcome, JobName, OutcomeRead, UNDECODABLE};
use crate::coverage::RarePath;
use crate::selftest::workload::jobs::{
    ClaimSettings, DrawnEnqueue, HeldJob, JobHandler, MAX_SPAN, QUEUES, SimQueue, draw_enqueue,
    enqueue_outcome, into_job, with_settings,
};
use crate::selftest::workload::waker::with_timeout;
use quorate::queue::{EnqueueResponse, EnqueueStatus, Job, JobState};
use quorate::{Error, ErrorKind, KeyRange, Op, Result};

type ClaimCall = Pin<Box<dyn Future<Output = Result<Option<Job>>> + Send>>;

/// Marks a client as waiting at a queue or barrier. Dropping the value removes the mark.
pub(super) struct WaitingClient {
    shared: Arc<SharedByHolders>,
    /// The directory of the queue, or the key of the barrier.
    waits_at: Bytes,
}

impl WaitingClient {
    pub(super) fn new(shared: &Arc<SharedByHolders>, waits_at: &Bytes) -> Self {
        shared.waiting.lock().push(waits_at.clone());
        Self { shared: Arc::clone(shared), waits_at: waits_at.clone() }
    }
}

impl Drop for WaitingClient {
    fn drop(&mut self) {
        let mut waiting = self.shared.waiting.lock();
        if let Some(position) = waiting.iter().position(|name| *name == self.waits_at) {
            waiting.swap_remove(position);
        }
    }
}

impl Holder {
    // ---- producers

    /// Enqueues jobs from time to time.
    ///
    /// After the other clients have stopped starting new operations, this client unblocks the
    /// clients that still wait: it enqueues jobs for them and releases their barriers.
    pub(super) async fn produce(mut self) {
        let clock = self.cluster.clock();
        while clock.now() < self.workload.until + MAX_WAIT && !self.cluster.has_failed() {
            let name = if clock.now() < self.workload.until {
                self.pause(Duration::from_millis(400)).await;
                Some(self.draw_queue().directory())
            } else if self.shared.active_clients.load(Ordering::Relaxed) == 0 {
                return;
            } else {
                self.pause(Duration::from_millis(200)).await;
                let waiting = self.shared.waiting.lock().clone();
                self.rng.pick(&waiting).cloned()
            };
            let (Some(name), Some(member)) = (name, self.draw_endpoint()) else { continue };
            match QUEUES.into_iter().find(|queue| queue.directory() == name) {
                Some(queue) if clock.now() > self.workload.until && self.is_paused(queue) => {
                    self.resume_queue(&member, queue).await;
                }
                // Do not add a job while another job is ready. The new job would wake the waiting
                // consumer, and so hide a missed wake-up.
                Some(_) if clock.now() > self.workload.until && self.has_ready_job(&name) => {}
                Some(queue) if self.rng.chance(700_000) => self.enqueue(&member, queue).await,
                Some(queue) => self.enqueue_in_txn(&member, queue).await,
                None => self.release_barrier(&member, &name).await,
            }
        }
    }

    async fn enqueue(&mut self, member: &Endpoint, queue: SimQueue) {
        let value = self.job_value();
        let DrawnEnqueue { call, .. } = draw_enqueue(
            &self.checks,
            &mut self.rng,
            &queue.open(&member.store),
            &queue.directory(),
            &value,
        );
        let result = call.timeout(self.workload.timeout).await;
        let outcome = enqueue_outcome(&result, |response| {
            if matches!(response.status, EnqueueStatus::Duplicate(_)) {
                self.cluster.record_rare_path(RarePath::JobDuplicate);
                return EnqueueOutcome::NotAdded;
            }
            EnqueueOutcome::Added(response.header.revision, Some(response.id.clone()))
        });
        self.checks.record(|records| records.jobs.end_enqueue(&value, outcome));
        match result {
            Ok(response) if self.rng.chance(500_000) => self.read_outcome(member, queue, &response),
            Err(error) if error.to_string().contains("max_len") => {
                self.cluster.record_rare_path(RarePath::QueueFull);
            }
            Err(error) if error.to_string().contains("ordering key is unfinished") => {
                self.cluster.record_rare_path(RarePath::OrderingKeyBusy);
            }
            _ => {}
        }
    }

    /// Starts a task that reads or waits for the outcome of an enqueue, which may keep none.
    fn read_outcome(&mut self, member: &Endpoint, queue: SimQueue, job: &EnqueueResponse) {
        let cluster = self.cluster.clone();
        let checks = self.checks.clone();
        let job = job.clone();
        let name = JobName::new(&queue.directory(), job.id.as_bytes());
        let queue = queue.open(&member.store);
        let pause = self.rng.duration(Duration::ZERO, MAX_SPAN / 4);
        let waits = self.rng.chance(700_000);
        self.cluster.spawn(async move {
            cluster.clock().sleep(pause).await;
            let read = checks.check_jobs(|_, replay| {
                OutcomeRead::begin(&replay.jobs, &name, job.header.revision).map(Some)
            });
            let Some(read) = read else { return };
            let result = if waits {
                queue.outcome(&job).timeout(MAX_SPAN).await.map(Some)
            } else {
                queue.try_outcome(&job).timeout(MAX_SPAN).await
            };
            checks.check_jobs(|_, replay| read.check(&replay.jobs, &result));
            if matches!(result, Ok(Some(_))) {
                cluster.record_rare_path(RarePath::OutcomeReceived);
            }
        });
    }

    /// Enqueues up to four jobs and puts a key in one transaction, which can take several log
    /// entries.
    async fn enqueue_in_txn(&mut self, member: &Endpoint, first: SimQueue) {
        let mut ops = vec![Op::put("j/batch", self.value())];
        let mut jobs = Vec::new();
        for number in 0..=self.rng.below(4) {
            let queue = if number < 2 { first } else { self.draw_queue() };
            let value = self.job_value();
            let DrawnEnqueue { call, has_id } = draw_enqueue(
                &self.checks,
                &mut self.rng,
                &queue.open(&member.store),
                &queue.directory(),
                &value,
            );
            ops.insert(self.rng.position(ops.len() + 1), Op::from(call));
            jobs.push((value, has_id));
        }

        let result = member.store.txn().then(ops).timeout(self.workload.timeout).await;
        for (value, has_id) in jobs {
            // If the job has an explicit id, it may be a duplicate, so its outcome is unknown even
            // if the transaction succeeds.
            let outcome = enqueue_outcome(&result, |response| {
                let added = EnqueueOutcome::Added(response.header.revision, None);
                if has_id { EnqueueOutcome::Unknown } else { added }
            });
            self.checks.record(|records| records.jobs.end_enqueue(&value, outcome));
        }
    }

    fn has_ready_job(&self, queue: &[u8]) -> bool {
        self.checks.check_jobs(|_, replay| {
            Ok(replay.jobs.of_queue(queue).any(|(_, job)| job.state == JobState::Ready))
        })
    }

    fn is_paused(&self, queue: SimQueue) -> bool {
        self.checks.check_jobs(|_, replay| Ok(replay.jobs.is_paused(&queue.directory())))
    }

    fn job_value(&mut self) -> Bytes {
        let prefix = if self.rng.chance(80_000) { UNDECODABLE } else { "" };
        format!("{prefix}{}", self.value()).into()
    }

    fn draw_queue(&mut self) -> SimQueue {
        QUEUES[self.rng.position(QUEUES.len())]
    }

    // ---- consumers

    fn draw_handler(&mut self, member: &Endpoint) -> JobHandler {
        JobHandler {
            cluster: self.cluster.clone(),
            checks: self.checks.clone(),
            rng: Arc::new(Mutex::new(self.rng.fork())),
            process: member.process,
            queue: self.draw_queue(),
            settings: ClaimSettings::draw(&mut self.rng),
            timeout: self.workload.timeout,
        }
    }

    /// Claims a job with the session, and handles it.
    pub(super) async fn consume(&mut self, held: &mut HeldSession) {
        held.has_waited = true;
        let member = held.member.clone();
        let clock = self.cluster.clock();
        let handler = self.draw_handler(&member);
        let queue = handler.queue.open(&member.store);
        let settings = handler.settings;
        let call: ClaimCall = if self.rng.chance(700_000) {
            let claim = with_settings!(queue.claim().session(&held.session), settings);
            Box::pin(async move { claim.await.map(Some) })
        } else {
            Box::pin(
                with_settings!(queue.try_claim().session(&held.session), settings)
                    .timeout(handler.timeout),
            )
        };

        let limit = match self.rng.below(4) {
            // Enqueue a job and wait only briefly, so that the claim call is often dropped while
            // its write is pending.
            0 => {
                self.enqueue(&member, handler.queue).await;
                self.rng.duration(Duration::ZERO, Duration::from_millis(3))
            }
            1 => self.rng.duration(Duration::ZERO, self.workload.max_session_time),
            _ => MAX_WAIT,
        };

        // Mark this client as waiting, so that the producer (`produce`) eventually enqueues a job
        // for it.
        let waiting = WaitingClient::new(&self.shared, &handler.queue.directory());
        let result = with_timeout(&clock, limit, call).await;
        drop(waiting);
        match result {
            Some(Ok(Some(job))) => self.process_job(held, &handler, handler.receive(job)).await,
            Some(Err(error)) => self.check_error(held, &error),
            None if limit == MAX_WAIT => {
                self.cluster.fail(format!("job invariant 7: a claim of {queue:?} gets no job"));
            }
            Some(Ok(None)) | None => {}
        }
    }

    async fn process_job(
        &mut self,
        held: &mut HeldSession,
        handler: &JobHandler,
        job: Arc<HeldJob>,
    ) {
        let ttl = held.session.ttl();
        let mut was_lost = false;
        for _ in 0..=self.rng.below(3) {
            let is_session_lost = self.check_session(held);
            let lost = job.0.is_lost();
            if (is_session_lost || was_lost) && !lost {
                self.cluster.fail(format!("job invariant 4: {job:?} is valid after a loss"));
            }
            was_lost = lost;
            self.checks.check_conflicts();
            match self.rng.below(4) {
                0 => self.pause_process(held, ttl).await,
                1 => self.pause(ttl / 2).await,
                2 => handler.make_progress(&job.0, &mut self.rng).await,
                _ => {}
            }
        }

        if self.rng.chance(150_000) {
            // Leak the job. If its claim is still valid when this client ends, the job is dropped
            // and fails, so tell the checker now.
            handler.give_up(&job.0, "leaked");
            held.has_leaked_key = true;
            self.leaked.push(job);
            return;
        }
        // If `finish` returns an error, the job is dropped here, which makes it fail.
        let _ = handler.finish(&into_job(job), &mut self.rng).await;
    }

    /// Runs one worker after the other. Each one is stopped gracefully, or dropped.
    pub(super) async fn run_workers(mut self) {
        let clock = self.cluster.clock();
        while clock.now() < self.workload.until && !self.cluster.has_failed() {
            self.pause(Duration::from_millis(200)).await;
            let Some(member) = self.draw_endpoint() else { continue };
            let handler = self.draw_handler(&member);
            let queue = handler.queue.open(&member.store);
            let settings = handler.settings;
            let lifetime = self.rng.duration(Duration::ZERO, self.workload.max_session_time);
            let limit = if self.rng.chance(200_000) { lifetime / 2 } else { MAX_WAIT };
            let worker = with_settings!(queue.work(move |job| handler.clone().work(job)), settings)
                .concurrency(1 + self.rng.position(4))
                .ttl(self.ttl())
                .grace(self.rng.duration(Duration::ZERO, Duration::from_millis(500)));
            self.note(|| format!("works on {queue:?} at {} for {lifetime:?}", member.name));
            match with_timeout(&clock, limit, worker.until(clock.sleep(lifetime))).await {
                Some(Err(error))
                    if error.is_invalid() || error.kind() == ErrorKind::PermissionDenied =>
                {
                    self.cluster.fail(format!("job invariant 7: a worker ends with: {error}"));
                }
                None if limit == MAX_WAIT => self.cluster.fail("job invariant 6: a worker runs on"),
                _ => {}
            }
        }
    }

    // ---- the operator

    /// Cancels, retries and clears jobs, pauses queues, and tries plain writes of their keys.
    pub(super) async fn manage_jobs(mut self) {
        use JobState::{Blocked, Claimed, Dead, Delayed, Ready};
        let clock = self.cluster.clock();
        let timeout = self.workload.timeout;
        while clock.now() < self.workload.until && !self.cluster.has_failed() {
            self.pause(Duration::from_millis(600)).await;
            let Some(member) = self.draw_endpoint() else { continue };
            let drawn = self.draw_queue();
            let queue = drawn.open(&member.store);
            if self.is_paused(drawn) {
                self.resume_queue(&member, drawn).await;
            }
            let states = [Blocked, Delayed, Ready, Claimed, Dead, Dead];
            let list = queue.list(states[self.rng.position(states.len())]).timeout(timeout);
            let listed = list.await.unwrap_or_default();
            let id = self.rng.pick(&listed).map_or("id/0".to_owned(), |job| job.id.clone());
            if let Some(stale) = listed.iter().find(|job| job.is_superseded) {
                // The model checks that this changes nothing.
                let _ = queue.retry(&stale.id).timeout(timeout).await;
            }

            match self.rng.below(20) {
                0 => {
                    let _ = queue.clear().timeout(timeout).await;
                }
                1..6 => {
                    let _ = queue.cancel(id).timeout(timeout).await;
                }
                6..12 => {
                    let _ = queue.retry(id).timeout(timeout).await;
                }
                12..15 => self.write_job_key(&member, drawn, &id).await,
                15 | 16 => {
                    let _ = queue.pause().timeout(timeout).await;
                }
                _ => {
                    let ranges = [Bytes::from("j/"), "j/inner/".into(), drawn.directory()];
                    let range = KeyRange::prefix(ranges[self.rng.position(ranges.len())].clone());
                    let _ = member.store.delete(range).prev_values().timeout(timeout).await;
                }
            }
        }
    }

    async fn resume_queue(&self, member: &Endpoint, queue: SimQueue) {
        // After a failure, the caller finds the queue paused again.
        let _ = queue.open(&member.store).resume().timeout(self.workload.timeout).await;
    }

    /// Checks that the store refuses a plain put or deletion of a job's key.
    async fn write_job_key(&mut self, member: &Endpoint, queue: SimQueue, id: &str) {
        let key = Bytes::from([&queue.directory()[..], b"value/", id.as_bytes()].concat());
        let store = &member.store;
        let timeout = self.workload.timeout;
        let result = match self.rng.below(3) {
            0 => store.put(key, "forged").timeout(timeout).await.map(drop),
            1 => store.delete(KeyRange::key(key)).timeout(timeout).await.map(drop),
            _ => store.txn().then(Op::put(key, "forged")).timeout(timeout).await.map(drop),
        };
        if !result.as_ref().is_err_and(Error::is_invalid) && self.cluster.is_serving(member.process)
        {
            self.cluster
                .fail(format!("job invariant 1: a plain write of a job returns {result:?}"));
        }
    }
}
