//! Random clients that read and write keys.

pub(crate) mod deposed;
mod draw;
mod endpoints;
mod holder;
pub mod hostile;
pub mod jobs;
pub(crate) mod loops;
mod perform;
pub mod registry;
mod schedules;
mod shards;
mod updates;
mod waker;
mod watch;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};

pub(crate) use self::endpoints::{Endpoint, Endpoints};
pub(crate) use self::holder::{HolderWorkload, SHARED_TTL_ELECTIONS, election_names};
pub(crate) use self::perform::CheckedCaller;
pub(crate) use self::schedules::ScheduleWorkload;
pub(crate) use self::shards::ShardWorkload;
pub(crate) use self::updates::UpdateWorkload;
pub use self::waker::with_timeout;
pub(crate) use self::watch::WatchWorkload;
pub use self::watch::watch;
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::history::{CallResponse, Operation};
use crate::rng::SimRng;
use quorate::internals::{
    CompareCondition, CompareOperator, CompareTarget, OpCommand, PutCommand, Query, TxnCommand,
};
use quorate::{KeyRange, NodeId, Revision, Store};

/// The parameters of the clients in one run. They are drawn from the seed.
#[derive(Clone, Debug)]
pub(crate) struct KvWorkload {
    pub(crate) clients: u32,
    /// The total number of calls that all clients make.
    pub(crate) calls: u64,
    /// The number of keys. Clients use the first few more often than the others.
    pub(crate) keys: u64,
    /// The probability, per million, that a call uses one of the few hot keys instead of any key.
    hot: u32,
    /// The maximum size of a value.
    value_bytes: usize,
    /// Whether most values are large enough to be evicted from memory, and many calls need to read
    /// them.
    needs_values: bool,
    /// The maximum pause of a client between two bursts.
    pause: Duration,
    /// The number of calls that a client makes between two pauses.
    burst: u64,
    mix: CallMix,
    /// The timeout of a call.
    timeout: Duration,
}

/// How often clients make each kind of call. All numbers are probabilities per million.
#[derive(Clone, Copy, Debug)]
struct CallMix {
    writes: u32,
    ranges: u32,
    serializable: u32,
    past: u32,
    deletes: u32,
    compactions: u32,
    /// Transactions: random ones, read-only ones and compare-and-set.
    txns: u32,
    /// The probability of each rarely used read option.
    ///
    /// A put sets `ignore_value` with a quarter of this probability.
    options: u32,
    /// The probability that a client transfers the leadership before a call.
    leader_transfers: u32,
}

/// The minimum size of a value that can be evicted from memory.
const LARGE_VALUE_BYTES: usize = 65;

/// The number of hot keys, which the clients use more often than the other keys.
const HOT_KEYS: u64 = 3;

/// The maximum number of levels of nested transactions in a transaction.
const MAX_NESTING: u32 = 2;

/// The maximum number of calls in one compare-and-set: a read and two transactions.
const MAX_CAS_CALLS: u32 = 3;

/// The maximum number of attempts of a call of `Store::transact`.
const MAX_TRANSACT_ATTEMPTS: u32 = 4;

/// A key that no client creates.
const ABSENT_KEY: &str = "absent";

impl KvWorkload {
    /// Draws the parameters for a run of `calls` calls, which takes about `duration`.
    pub(crate) fn draw(
        rng: &mut SimRng,
        calls: u64,
        duration: Duration,
        needs_values: bool,
    ) -> Self {
        let clients = 1 + u32::try_from(rng.below(24)).unwrap_or_default();
        let keys = [2, 10, 50, 500].get(rng.position(4)).copied().unwrap_or(10);
        let value_bytes = [16, 16, 64, 1_024, 16_384].get(rng.position(5)).copied().unwrap_or(16);
        let burst = [1, 1, 5, 50].get(rng.position(4)).copied().unwrap_or(1);
        let each = calls / u64::from(clients);
        let pauses = u32::try_from((each / burst).max(1)).unwrap_or(u32::MAX);

        let mut draw_rate = |max: u64| u32::try_from(rng.below(max)).unwrap_or_default() * 10_000;
        let mix = CallMix {
            writes: 200_000 + draw_rate(60),
            ranges: draw_rate(40),
            serializable: draw_rate(60),
            past: draw_rate(30),
            deletes: draw_rate(40),
            compactions: draw_rate(3),
            txns: draw_rate(50),
            options: draw_rate(30) + if needs_values { 100_000 } else { 0 },
            leader_transfers: draw_rate(2),
        };
        Self {
            clients,
            calls,
            keys,
            hot: draw_rate(100),
            value_bytes,
            needs_values,
            pause: (duration / pauses).saturating_mul(2),
            burst,
            mix,
            timeout: rng.duration(Duration::from_millis(300), Duration::from_secs(4)),
        }
    }

    /// Starts the clients as tasks.
    pub(crate) fn start(&self, endpoints: &Endpoints, rng: &mut SimRng, recorder: &CheckedCaller) {
        let cluster = &endpoints.cluster;
        for number in 0..self.clients {
            let client = KvClient {
                number,
                cluster: cluster.clone(),
                endpoints: endpoints.clone(),
                rng: rng.fork(),
                workload: self.clone(),
                recorder: recorder.clone(),
                writes: 0,
                newest: Revision::new(1),
            };
            cluster.spawn(client.run());
        }
    }
}

/// A client. It makes one call after the other, each through a random endpoint.
struct KvClient {
    number: u32,
    cluster: Cluster,
    endpoints: Endpoints,
    rng: SimRng,
    workload: KvWorkload,
    recorder: CheckedCaller,
    /// The number of values that this client has created. The count makes each value unique.
    writes: u64,
    /// The highest revision that this client has seen in a response.
    newest: Revision,
}

impl KvClient {
    async fn run(mut self) {
        let calls = self.workload.calls / u64::from(self.workload.clients);
        let clock = self.cluster.clock();
        for call in 0..calls {
            if call % self.workload.burst == 0 {
                let pause = self.rng.duration(Duration::ZERO, self.workload.pause);
                clock.sleep(pause).await;
            }

            let names = self.cluster.names();
            if self.rng.chance(self.workload.mix.leader_transfers) {
                self.transfer_leadership(&names).await;
            }

            let Some(name) = self.rng.pick(&names) else { return };
            let client = self.endpoints.draw_any_client(&mut self.rng);
            let (name, store) = match (&client, self.cluster.store(name)) {
                (Some(client), _) => (&client.name, client.store.clone()),
                (None, Ok(store)) => (name, store),
                // Skip members that are down.
                (None, Err(_)) => continue,
            };

            if self.rng.chance(self.workload.mix.txns) {
                if self.rng.chance(200_000) {
                    self.take_turns(name, &store).await;
                } else {
                    self.transact(name, &store).await;
                }
                continue;
            }
            let op = self.draw();
            self.call(name, &store, &op).await;
        }
    }

    /// Runs a compare-and-set, a read-only transaction or a random transaction.
    async fn transact(&mut self, name: &str, store: &Store) {
        match self.rng.below(4) {
            0 | 1 => self.compare_and_set(name, store).await,
            2 => {
                let op = self.draw_read_only_txn();
                self.call(name, store, &op).await;
            }
            _ => {
                let txn = self.draw_txn(MAX_NESTING);
                self.call(name, store, &Operation::Txn { txn, serializable: false }).await;
            }
        }
    }

    /// Makes calls of `Store::transact` together with a put, to which some of them lose.
    ///
    /// They delete a key that never exists. So they queue for it, but change nothing that the
    /// history would have to explain. Some write nothing, and some are dropped.
    async fn take_turns(&mut self, name: &str, store: &Store) {
        let timeout = self.workload.timeout;
        let oldest = self.recorder.replay.lock().begin_call(NodeId::default()).acknowledged;
        let put_key = self.key();
        let put = Operation::Put(self.draw_put(put_key.clone()));
        let calls = (0..=self.rng.below(4)).map(|_| {
            let key = if self.rng.chance(600_000) { put_key.clone() } else { self.key() };
            let writes = self.rng.chance(800_000);
            let work = self.rng.duration(Duration::ZERO, Duration::from_millis(10));
            let limit = if self.rng.chance(200_000) { work * 2 } else { timeout };
            let clock = self.cluster.clock();
            let read_key = key.clone();
            let call = store.transact(async move |tx| -> quorate::Result<Revision> {
                let read = tx.mod_revision(read_key).await?;
                clock.sleep(work).await;
                if writes {
                    tx.delete(ABSENT_KEY)?;
                }
                Ok(read)
            });
            let call = call.max_attempts(MAX_TRANSACT_ATTEMPTS).timeout(timeout);
            let cluster = self.cluster.clone();
            let store = store.clone();
            async move {
                let Some(Ok(done)) = with_timeout(&cluster.clock(), limit, call).await else {
                    return;
                };
                if writes && done.attempts > 1 {
                    cluster.record_rare_path(RarePath::TransactRepeated);
                }
                let revision = done.header.revision;
                let get = store.get(key).at(revision).serializable().timeout(timeout);
                let Ok(found) = get.await else { return };
                let actual = found.kv.map_or_default(|kv| kv.mod_revision());
                if actual != done.value || revision < oldest.revision {
                    cluster.fail(format!("REC-29: {done:?} is stale: {actual}, {oldest:?}"));
                }
            }
        });
        let calls = join_all(Vec::from_iter(calls));
        join(calls, self.call(name, store, &put)).await;
    }

    /// Reads a key, and writes it if it has not changed (`INV-5`). Otherwise, tries again.
    async fn compare_and_set(&mut self, name: &str, store: &Store) {
        let key = self.key();
        // A serializable read may return an old state. The write then fails more often, but must
        // not overwrite a newer value.
        let serializable = self.rng.chance(300_000);
        let mut read = Operation::Get { key: key.clone(), at: None, serializable };
        for _ in 0..MAX_CAS_CALLS {
            let seen = match self.call(name, store, &read).await {
                CallResponse::Get { kv, .. } => kv.map(|kv| kv.modified),
                CallResponse::Txn { succeeded: false, mut responses, .. } => {
                    match responses.pop() {
                        Some(CallResponse::Range { kvs, .. }) => kvs.first().map(|kv| kv.modified),
                        _ => return,
                    }
                }
                _ => return,
            };
            let put = PutCommand {
                prev: self.rng.chance(300_000),
                ..PutCommand::new(key.clone(), self.value())
            };
            read = Operation::Txn {
                txn: TxnCommand {
                    compares: vec![unchanged_condition(key.clone(), seen)],
                    success: vec![OpCommand::Put(put)],
                    failure: vec![OpCommand::Range(Query::new(KeyRange::key(key.clone())))],
                },
                serializable: false,
            };
        }
    }

    /// Makes a call and returns its response.
    async fn call(&mut self, name: &str, store: &Store, op: &Operation) -> CallResponse {
        let timeout = self.workload.timeout;
        let response = self.recorder.call(self.number, name, store, op, timeout).await;
        self.newest = response.revision().unwrap_or_default().max(self.newest);
        response
    }

    /// Transfers the leadership to a random member. The result does not matter.
    async fn transfer_leadership(&mut self, names: &[String]) {
        let leader = self.cluster.leader();
        let to = self.rng.pick(names);
        let (Some(leader), Some(to)) = (leader, to) else { return };
        if let Ok(transfer) = self.cluster.transfer_leader(&leader, to) {
            let _ = transfer.timeout(self.workload.timeout).await;
        }
    }
}

/// Returns the condition that a key has not changed since it was read.
fn unchanged_condition(key: Bytes, seen: Option<Revision>) -> CompareCondition {
    let target = CompareTarget::ModRevision(seen.unwrap_or_default());
    CompareCondition { range: KeyRange::key(key), operator: CompareOperator::Equal, target }
}
