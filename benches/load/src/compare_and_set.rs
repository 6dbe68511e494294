//! Compare and set: reads a key and replaces its value, unless the key has changed since the read.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use quorate::kv::{Get, GetResponse};
use quorate::txn::{Transact, TransactResponse, Txn, TxnResponse};
use quorate::{Compare, KeyValue, Op, Revision, Store};

use crate::callers::{LoadCall, LoadCaller, LoadWorkload};
use crate::workloads::key;

/// The key that all callers write in the contended workloads.
const CONTENDED_KEY: &[u8] = b"hot";

/// Reads and writes a key until a write succeeds.
///
/// The first read is omitted if the caller already knows the last revision of the key.
pub(crate) struct CompareAndSet {
    target: CompareAndSetTarget,
    step: CompareAndSetStep,
    tries: u64,
}

struct CompareAndSetTarget {
    store: Store,
    key: Vec<u8>,
    value: Bytes,
}

enum CompareAndSetStep {
    Read(Get),
    Write(Txn),
}

/// The result of a [`CompareAndSet`].
pub(crate) struct CompareAndSetResponse {
    revision: Revision,
    tries: u64,
}

impl CompareAndSetTarget {
    fn read(&self) -> CompareAndSetStep {
        CompareAndSetStep::Read(self.store.get(self.key.clone()))
    }

    fn write(&self, seen: Revision) -> CompareAndSetStep {
        let unchanged = Compare::mod_revision(self.key.clone()).equals(seen);
        let put = Op::put(self.key.clone(), self.value.clone());
        CompareAndSetStep::Write(self.store.txn().when(unchanged).then(put))
    }

    fn after_read(&self, read: &GetResponse) -> CompareAndSetStep {
        self.write(read.kv.as_ref().map_or_default(KeyValue::mod_revision))
    }
}

impl CompareAndSet {
    fn new(caller: &LoadCaller, key: Vec<u8>, seen: Option<Revision>) -> Self {
        let target =
            CompareAndSetTarget { store: caller.store.clone(), key, value: caller.value.clone() };
        let step = seen.map_or_else(|| target.read(), |seen| target.write(seen));
        Self { target, step, tries: 0 }
    }
}

impl CompareAndSetResponse {
    /// Returns `None` if the write failed because the key had changed.
    fn if_succeeded(written: &TxnResponse, tries: u64) -> Option<Self> {
        written.succeeded().then_some(Self { revision: written.header.revision, tries })
    }
}

impl Future for CompareAndSet {
    type Output = quorate::Result<CompareAndSetResponse>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            self.step = match &mut self.step {
                CompareAndSetStep::Read(get) => {
                    let read = ready!(Pin::new(get).poll(context))?;
                    self.target.after_read(&read)
                }
                CompareAndSetStep::Write(txn) => {
                    let written = ready!(Pin::new(txn).poll(context))?;
                    self.tries += 1;
                    if let Some(done) = CompareAndSetResponse::if_succeeded(&written, self.tries) {
                        return Poll::Ready(Ok(done));
                    }
                    self.target.read()
                }
            };
        }
    }
}

impl LoadCall for CompareAndSet {
    type Response = CompareAndSetResponse;

    fn block(self) -> quorate::Result<CompareAndSetResponse> {
        let Self { target, mut step, mut tries } = self;
        loop {
            step = match step {
                CompareAndSetStep::Read(get) => target.after_read(&get.wait()?),
                CompareAndSetStep::Write(txn) => {
                    let written = txn.wait()?;
                    tries += 1;
                    if let Some(done) = CompareAndSetResponse::if_succeeded(&written, tries) {
                        return Ok(done);
                    }
                    target.read()
                }
            };
        }
    }
}

/// A workload in which each caller writes its own key.
pub(crate) struct OwnKeys;

impl LoadWorkload for OwnKeys {
    type LoadCall = CompareAndSet;

    fn begin(&self, caller: &mut LoadCaller) -> Option<CompareAndSet> {
        // Clear the cached revision, so that the key is read again after an error.
        let seen = caller.last_revision.take();
        Some(CompareAndSet::new(caller, key(caller.number), seen))
    }

    fn is_correct(&self, caller: &mut LoadCaller, response: &CompareAndSetResponse) -> bool {
        caller.last_revision = Some(response.revision);
        response.tries == 1
    }
}

/// A workload in which all callers write the same key. Counts the attempts.
#[derive(Default)]
pub(crate) struct ContendedKey {
    tries: AtomicU64,
    done: AtomicU64,
}

impl ContendedKey {
    fn record(&self, tries: u64) {
        self.tries.fetch_add(tries, Ordering::Relaxed);
        self.done.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn tries_per_success(&self) -> f64 {
        let done = self.done.load(Ordering::Relaxed).max(1);
        self.tries.load(Ordering::Relaxed) as f64 / done as f64
    }
}

impl LoadWorkload for ContendedKey {
    type LoadCall = CompareAndSet;

    fn begin(&self, caller: &mut LoadCaller) -> Option<CompareAndSet> {
        Some(CompareAndSet::new(caller, CONTENDED_KEY.to_vec(), None))
    }

    fn is_correct(&self, _caller: &mut LoadCaller, response: &CompareAndSetResponse) -> bool {
        self.record(response.tries);
        response.tries > 0
    }
}

/// Like [`ContendedKey`], but with `Store::transact`, which uses serializable reads.
#[derive(Default)]
pub(crate) struct ContendedTransact(pub(crate) ContendedKey);

/// A [`Transact`], whose type has no name.
type BoxedTransact = Box<dyn TransactCall>;

pub(crate) trait TransactCall:
    Future<Output = quorate::Result<TransactResponse<()>>> + Send + Unpin
{
    fn wait_boxed(self: Box<Self>) -> quorate::Result<TransactResponse<()>>;
}

impl<F: Future<Output = quorate::Result<TransactResponse<()>>> + Send> TransactCall
    for Transact<F>
{
    fn wait_boxed(self: Box<Self>) -> quorate::Result<TransactResponse<()>> {
        self.wait()
    }
}

impl LoadCall for BoxedTransact {
    type Response = TransactResponse<()>;

    fn block(self) -> quorate::Result<TransactResponse<()>> {
        self.wait_boxed()
    }
}

impl LoadWorkload for ContendedTransact {
    type LoadCall = BoxedTransact;

    fn begin(&self, caller: &mut LoadCaller) -> Option<BoxedTransact> {
        let value = caller.value.clone();
        let call = caller.store.transact(async move |tx| {
            tx.get(CONTENDED_KEY).await?;
            tx.put(CONTENDED_KEY, value)
        });
        Some(Box::new(call.max_attempts(u32::MAX)))
    }

    fn is_correct(&self, _caller: &mut LoadCaller, response: &TransactResponse<()>) -> bool {
        self.0.record(response.attempts.into());
        response.attempts > 0
    }
}

/// Like [`OwnKeys`], but with `Store::transact`. The transactions have no conflicts.
pub(crate) struct OwnKeysTransact;

impl LoadWorkload for OwnKeysTransact {
    type LoadCall = BoxedTransact;

    fn begin(&self, caller: &mut LoadCaller) -> Option<BoxedTransact> {
        let key = Bytes::from(key(caller.number));
        let value = caller.value.clone();
        let call = caller.store.transact(async move |tx| {
            tx.get(key.clone()).await?;
            tx.put(key, value)
        });
        Some(Box::new(call))
    }

    fn is_correct(&self, _caller: &mut LoadCaller, response: &TransactResponse<()>) -> bool {
        response.attempts == 1
    }
}
