//! Measures the latency of single calls of locks, one at a time, with the shared session.
//!
//! - `acquire` and `release`: the caller does both with a free lock, and only one of them counts.
//! - `next-invoice`: a typical request handler. It acquires a lock, gets a number, and puts the
//!   next number in the release.
//! - `campaign`: a new candidate wins a free election, and makes its first fenced write. This
//!   includes its session.
//! - `lock-pass`: the time from the start of a release to the end of a waiting acquire on the next
//!   member that `--via` selects, for example with `--via followers`.
//!
//! `--rest-ms` is a pause before the part that counts, so `acquire --rest-ms 10000` measures an
//! acquire after 10 idle seconds. The rates and `messages_per_op` include the other parts.

use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use quorate::election::Leadership;
use quorate::lock::LockGuard;
use quorate::{KeyValue, Op, Store};

use crate::BoxResult;
use crate::bench::Bench;
use crate::histogram::LatencyHistogram;
use crate::report::{MeasurementSummary, Meter, ResultRecord};

/// The name of the lock, and the key of the last invoice number.
const CUSTOMER: &str = "customer";
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(crate) enum SingleCall {
    Acquire,
    Release,
    NextInvoice,
    Campaign,
    LockPass,
}

impl SingleCall {
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name {
            "acquire" => Some(Self::Acquire),
            "release" => Some(Self::Release),
            "next-invoice" => Some(Self::NextInvoice),
            "campaign" => Some(Self::Campaign),
            "lock-pass" => Some(Self::LockPass),
            _ => None,
        }
    }
}

/// The response of a call, with the times at which its caller started and continued.
struct Timed<T> {
    response: T,
    begun: Instant,
    ended: Instant,
}

impl<T> Timed<T> {
    fn latency(&self) -> Duration {
        self.ended - self.begun
    }
}

/// A call that runs on a thread of the callers.
struct StartedCall<T>(Receiver<quorate::Result<Timed<T>>>);

impl<T> StartedCall<T> {
    fn wait(self) -> BoxResult<Timed<T>> {
        Ok(self.0.recv()??)
    }
}

impl Bench {
    pub(crate) fn single_calls(&self, name: &str, call: SingleCall) -> BoxResult<()> {
        self.with_chosen_stores(|stores| self.measure_call(name, call, stores))
    }

    /// Runs `measure` with the stores that `--via` selects, which can be a client of a follower.
    pub(crate) fn with_chosen_stores(
        &self,
        measure: impl FnOnce(&[Store]) -> BoxResult<()>,
    ) -> BoxResult<()> {
        #[cfg(feature = "tcp")]
        if self.options.via == crate::args::MemberChoice::FollowerClient {
            let (_listener, client) = self.cluster.connect_to_follower()?;
            return measure(&[client]);
        }
        measure(&self.cluster.stores()?)
    }

    fn measure_call(&self, name: &str, call: SingleCall, stores: &[Store]) -> BoxResult<()> {
        for _ in 0..self.options.repeat {
            self.repeat_call(call, stores, self.options.warm, Duration::ZERO)?;
            let meter = Meter::start(&self.cluster);
            let begun = Instant::now();
            let latencies = self.repeat_call(call, stores, self.options.span, self.options.rest)?;
            let summary = MeasurementSummary {
                workload: name,
                concurrency: 1,
                ops: latencies.total(),
                elapsed: begun.elapsed(),
                latencies: Some(&latencies),
            };
            meter.emit(&self.cluster, &self.options, &summary, ResultRecord::new());
        }
        Ok(())
    }

    /// Makes the call at least once, and repeats it until `span` has passed.
    fn repeat_call(
        &self,
        call: SingleCall,
        stores: &[Store],
        span: Duration,
        rest: Duration,
    ) -> BoxResult<LatencyHistogram> {
        let end = Instant::now() + span;
        let mut latencies = LatencyHistogram::new();
        while latencies.total() == 0 || Instant::now() < end {
            latencies.add(self.time_call(call, stores, rest)?);
        }
        Ok(latencies)
    }

    fn time_call(&self, call: SingleCall, stores: &[Store], rest: Duration) -> BoxResult<Duration> {
        let store = &stores[0];
        match call {
            SingleCall::Acquire => {
                thread::sleep(rest);
                let acquired = self.start_call(acquire(store.clone())).wait()?;
                let latency = acquired.latency();
                self.release(acquired.response)?;
                Ok(latency)
            }
            SingleCall::Release => {
                let guard = self.start_call(acquire(store.clone())).wait()?.response;
                thread::sleep(rest);
                Ok(self.release(guard)?.latency())
            }
            SingleCall::NextInvoice => {
                thread::sleep(rest);
                Ok(self.start_call(next_invoice(store.clone())).wait()?.latency())
            }
            SingleCall::Campaign => {
                thread::sleep(rest);
                let elected = self.start_call(campaign(store.clone())).wait()?;
                elected.response.session().clone().close().wait()?;
                Ok(elected.latency())
            }
            SingleCall::LockPass => {
                let next = stores.get(1).ok_or("lock-pass requires --via followers or all")?;
                let guard = self.start_call(acquire(store.clone())).wait()?.response;
                let waiter = self.start_call(acquire(next.clone()));
                let deadline = Instant::now() + ACQUIRE_TIMEOUT;
                while next.lock(CUSTOMER).contenders().wait()?.waiters.is_empty() {
                    if Instant::now() > deadline {
                        return Err("the second acquire has not entered the queue".into());
                    }
                }
                thread::sleep(rest);
                let released = self.release(guard)?;
                let acquired = waiter.wait()?;
                self.release(acquired.response)?;
                let latency = acquired.ended.checked_duration_since(released.begun);
                Ok(latency.ok_or("two callers have held the lock together")?)
            }
        }
    }

    fn release(&self, guard: LockGuard) -> BoxResult<Timed<bool>> {
        let released = self.start_call(async move { guard.release().await }).wait()?;
        if released.response { Ok(released) } else { Err("the lock was lost".into()) }
    }

    fn start_call<T: Send + 'static>(
        &self,
        call: impl Future<Output = quorate::Result<T>> + Send + 'static,
    ) -> StartedCall<T> {
        let (done, receiver) = channel();
        let task = async move {
            let begun = Instant::now();
            let result = call.await;
            let ended = Instant::now();
            // This fails only if the benchmark has already failed.
            let _ = done.send(result.map(|response| Timed { response, begun, ended }));
        };
        if self.callers.are_threads() {
            thread::spawn(|| futures_executor::block_on(task));
        } else {
            self.callers.spawn(task);
        }
        StartedCall(receiver)
    }
}

async fn acquire(store: Store) -> quorate::Result<LockGuard> {
    store.lock(CUSTOMER).acquire().timeout(ACQUIRE_TIMEOUT).await
}

async fn next_invoice(store: Store) -> quorate::Result<()> {
    let acquire = store.lock(CUSTOMER).acquire().timeout(ACQUIRE_TIMEOUT);
    let (guard, last) = acquire.then(store.get(CUSTOMER)).await?;
    let number = decode(last.kv.as_ref().map(KeyValue::value)) + 1;
    guard.release().then(Op::put(CUSTOMER, number.to_be_bytes().to_vec())).await?;
    Ok(())
}

fn decode(value: Option<&[u8]>) -> u64 {
    value.and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

async fn campaign(store: Store) -> quorate::Result<Leadership> {
    let leadership = store.election(CUSTOMER).campaign("candidate").await?;
    leadership.store().put("last-run", "candidate").await?;
    Ok(leadership)
}
