//! Entries that need values from the disk. The state machine itself never reads a file.
//!
//! Before it applies an entry, the caller asks for the [missing](StateMachine::missing_values)
//! values, and provides them until none is left. A failed read therefore never decides a condition.

use std::ops::ControlFlow;

use super::command::is_put_with_value;
use super::cost::Workload;
use super::txn::{OpCommandResponse, StubValues, TxnCommandResponse};
use super::unfinished::{KEYS_PER_CHANGE, LargeCommand};
use super::{Command, CommandResponse, StateMachine, decode_command, keyless_command};
use crate::base::entry::Entry;
use crate::error::{Error, Result};
use crate::mvcc::{GcLimits, KeyRange, KeyValue, KeyValues, Mvcc, STEP_KEYS, VALUE_BATCH_BYTES};

impl StateMachine {
    /// Returns the stubs whose values `entry` needs from disk. If there are none, `entry` can be
    /// applied.
    pub fn missing_values(&mut self, entry: &Entry) -> Vec<KeyValue> {
        if !self.mvcc.may_have_stubs() || is_put_with_value(&entry.data) {
            return Vec::new();
        }

        self.values.start_trial();
        // Ignore a decoding error here, because `apply` reports it.
        let Ok((_, command)) = decode_command(entry.data.clone()) else { return Vec::new() };
        let Self { mvcc, state, values, unfinished, .. } = self;
        let view = &mvcc.view();
        let max_keys = self.limits.max_changes * KEYS_PER_CHANGE;
        match (command, unfinished) {
            (Command::Put(put), None) => values.want_kept(&put, view),
            (command @ Command::Txn(_), None)
                if !Workload::of(&command).needed_values().is_empty() =>
            {
                let command =
                    LargeCommand::new(command, &entry.data, false).expect("it can take steps");
                command.try_step(view, &state.attributes, max_keys, values);
            }
            (Command::Continue, Some(unfinished)) => {
                unfinished.command.try_step(view, &state.attributes, max_keys, values);
            }
            (
                Command::Put(_)
                | Command::ExtendedPut(_)
                | Command::Txn(_)
                | Command::Delete(_)
                | Command::Job(_)
                | Command::Claim(_)
                | Command::Revoke { .. }
                | Command::Renew { .. },
                _,
            ) => {}
            (keyless_command!(), _) => {}
        }
        values.missing()
    }

    /// Accepts the records that [`missing_values`](Self::missing_values) returned, now with values.
    pub fn provide_values(&mut self, whole: Vec<KeyValue>) {
        provide(&mut self.values, &mut self.mvcc, whole);
        self.keeps_values = true;
    }

    /// Reads all values that the next entry needs, on this thread. The event loop must not.
    pub fn read_values(&mut self, entry: &Entry) -> Result<()> {
        loop {
            let stubs = self.missing_values(entry);
            if stubs.is_empty() {
                return Ok(());
            }
            self.provide_values(read_whole(&self.mvcc, stubs)?);
        }
    }

    /// Evicts values, like [`Mvcc::evict`], unless a command may still need them in memory.
    pub fn evict(&mut self, budget: u64, work: usize) -> bool {
        self.unfinished.is_none() && !self.keeps_values && self.mvcc.evict(budget, work)
    }

    /// Frees garbage and evicts values, if they take too much memory during startup.
    ///
    /// Up to `MAX_GARBAGE_BYTES` of garbage is left for the running node to free, because freeing a
    /// record takes longer than applying an entry.
    pub fn limit_memory(&mut self, value_budget: u64) {
        const MAX_GARBAGE_BYTES: u64 = 32 << 20;
        if self.mvcc.garbage_bytes() > MAX_GARBAGE_BYTES {
            self.publish();
            let limits = GcLimits {
                work: STEP_KEYS,
                max_pinned_revisions: 0,
                oldest_watched: None,
                defragments: true,
            };
            while self.mvcc.garbage_bytes() > MAX_GARBAGE_BYTES / 2 {
                let has_more = self.collect_garbage(limits);
                if !has_more {
                    break;
                }
            }
        }
        while self.evict(value_budget.saturating_add(MAX_GARBAGE_BYTES), STEP_KEYS) {}
    }

    /// Restores the value of a stub, like [`Mvcc::reload`].
    pub fn reload(&mut self, record: &[u8]) -> bool {
        self.mvcc.reload(record)
    }
}

/// Passes values read from disk to the waiting transaction. If a put keeps one of these values as
/// its key's value, the value is also loaded back into the store.
pub(super) fn provide(values: &mut StubValues, mvcc: &mut Mvcc, whole: Vec<KeyValue>) {
    for kept in values.provide(whole) {
        mvcc.reload(kept.record().as_bytes());
    }
}

/// Reads the values of stubs. Blocks.
pub(super) fn read_whole(mvcc: &Mvcc, mut stubs: Vec<KeyValue>) -> Result<Vec<KeyValue>> {
    let files = mvcc.files().ok_or_else(|| Error::corrupt("the store has no history files"))?;
    mvcc.reader().fill(&*files, &mut stubs)?;
    Ok(stubs)
}

/// An incremental search of some ranges for stubs: live keys whose values are only on disk.
#[derive(Debug)]
pub struct StubSearch {
    /// The ranges that remain to be searched. The search starts with the last element.
    ranges: Vec<KeyRange>,
    last_key: Option<Vec<u8>>,
}

impl StubSearch {
    pub fn new(ranges: Vec<KeyRange>) -> Self {
        Self { ranges, last_key: None }
    }

    pub fn is_complete(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Examines a few thousand keys, and returns the stubs among them. Returns at most one batch of
    /// stubs.
    pub fn step(&mut self, mvcc: &Mvcc) -> Vec<KeyValue> {
        let mut stubs = Vec::new();
        let mut keys = 0;
        let mut bytes = 0;
        while keys < STEP_KEYS
            && let Some(range) = self.ranges.last()
        {
            let after = self.last_key.take();
            let walk = mvcc.view().for_each_live(range, after.as_deref(), |record| {
                if record.is_stub() {
                    bytes += record.value_len();
                    stubs.push(KeyValue::new(record.clone()));
                }
                keys += 1;
                if keys < STEP_KEYS && bytes < VALUE_BATCH_BYTES {
                    return ControlFlow::Continue(());
                }
                self.last_key = Some(record.key().to_vec());
                ControlFlow::Break(())
            });
            walk.expect("only the writer replaces the tree");
            if self.last_key.is_some() {
                break;
            }
            self.ranges.pop();
            keys += 1;
        }
        stubs
    }
}

impl KeyValues for CommandResponse {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        match self {
            Self::Put { prev, .. } => prev.for_each_kv(visit),
            Self::Claimed(claimed) => claimed.jobs.iter_mut().for_each(|job| visit(&mut job.value)),
            Self::Deleted { prev, .. } => prev.for_each_kv(visit),
            Self::Txn(txn) => txn.for_each_kv(visit),
            Self::ExtendedPut { prev, .. } => prev.for_each_kv(visit),
            // The other responses contain no key-value pairs. That includes `Repeated`.
            _ => {}
        }
    }
}

impl KeyValues for TxnCommandResponse {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        for response in &mut self.responses {
            match response {
                OpCommandResponse::Range { page, .. } => page.for_each_kv(visit),
                OpCommandResponse::Put { prev, .. } => prev.for_each_kv(visit),
                OpCommandResponse::Deleted { prev, .. } => prev.for_each_kv(visit),
                OpCommandResponse::Txn(nested) => nested.for_each_kv(visit),
                OpCommandResponse::Deferred { .. } | OpCommandResponse::Job(_) => {}
            }
        }
    }
}
