//! Schedules: stored records that enqueue a job for each due time.
//!
//! ```text
//!   definition.rs    what a program declares
//!   record.rs        the changes of the stored record, and their transaction
//!   deletion.rs      the marker that a deleted schedule leaves
//!   runner.rs        the loop that waits for the due times, which `base/schedule/` computes
//!   declarer.rs      which definition is stored while runners disagree
//!   steady_clock.rs  the clock of a runner, which does not trust a jump immediately
//! ```
//!
//! A schedule is one reserved key. No command of the state machine depends on schedules or the wall
//! clock. Runners elect no leader. They all try to write the record, on the condition that its
//! revision is unchanged, so only one runner succeeds.
//!
//! That condition already prevents duplicate runs, so an elected runner would add no safety. Its
//! session would cost log entries in an idle cluster, and its crash would delay all schedules for a
//! TTL. The drawback is that the runner whose clock is furthest ahead wins. So one wrong clock can
//! keep a schedule from running until the schedule is reset.
//!
//! The rules of the time zones are compiled into the program. The zone files of hosts differ, and
//! runners of one build must compute the same due times.
//!
//! # Invariants
//!
//! - Every write of a record has the condition that the record is unchanged since it was read.
//! - The transaction that enqueues the job of a due time moves the cursor to that time.
//! - Only a reset moves the cursor back.
//! - Unless a schedule allows overlap, all its jobs have one ordering key.

mod declarer;
mod definition;
mod deletion;
mod info;
mod record;
mod runner;
mod steady_clock;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;

use self::declarer::{delete_author, has_author};
pub use self::definition::Schedule;
use self::definition::check_change;
use self::deletion::{delete_record, was_deleted};
pub use self::info::{ScheduleInfo, ScheduleSummary};
use self::record::RunWrite;
pub use self::runner::ScheduleRunner;
#[cfg(any(test, feature = "internals"))]
pub(crate) use self::steady_clock::without_jumps;
use crate::api::call::{Call, CallContext};
use crate::api::watch::RangeContents;
use crate::api::{KeyRange, ReservedKey, ReservedKind, Store};
use crate::base::ids::Revision;
pub use crate::base::schedule::MissedRuns;
use crate::base::schedule::{ScheduleDefinition, ScheduleRecord, Timing};
use crate::base::wall_clock::WallClock;
use crate::coordination::queue::KeyCondition;
use crate::error::{Error, ErrorKind, Result};

/// The maximum length of a schedule's name. The name becomes part of each job id, and an id has at
/// most 256 bytes.
const MAX_NAME_BYTES: usize = 200;

/// The schedules of a scope. Each one enqueues a job for each of its due times.
///
/// Created by [`Store::schedules`]. The handle is cheap to clone. Schedules are stored, and enqueue
/// jobs while at least one process [runs](Self::run) them. The [guide](crate::guides::schedules)
/// explains what happens after outages and with wrong clocks.
///
/// ```no_run
/// # async fn example(
/// #     store: quorate::Store, shutdown: tokio::sync::oneshot::Receiver<()>,
/// # ) -> quorate::Result<()> {
/// use quorate::schedule::Schedule;
/// use std::time::Duration;
///
/// let jobs = store.queue("reports");
/// let sales = Schedule::every("sales", Duration::from_secs(3600), jobs.enqueue("sales"));
/// store.schedules().run([sales]).until(shutdown).await
/// # }
/// ```
///
/// # Errors
///
/// All calls fail with [`is_invalid`](Error::is_invalid) unless the name has 1 to 200 bytes, and
/// with the errors of [`Txn`](crate::txn::Txn). Calls that change an existing schedule fail with
/// [`KeyNotFound`](ErrorKind::KeyNotFound) if there is none, and with
/// [`Undecodable`](ErrorKind::Undecodable) if this build cannot read its record.
#[derive(Clone)]
pub struct Schedules {
    store: Store,
    clock: WallClock,
}

impl Schedules {
    pub(super) fn new(store: &Store) -> Self {
        Self { store: store.clone(), clock: WallClock::system() }
    }

    /// Replaces the system's wall clock, for example in a test or a simulation.
    ///
    /// A runner reads the clock at least once a second. It follows a step forward of more than a
    /// minute only after a minute, so start a new runner to skip ahead in a test.
    #[must_use]
    pub fn with_clock(self, now: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        Self { clock: WallClock::new(now), ..self }
    }

    /// Declares the given schedules, and then runs *all* schedules: see [`ScheduleRunner`].
    pub fn run(&self, schedules: impl IntoIterator<Item = Schedule>) -> ScheduleRunner {
        ScheduleRunner::new(self, self.check_all(schedules))
    }

    /// Creates or changes a schedule. Returns `false` if it was already stored like this.
    ///
    /// The first due time of a new schedule is the next one after now. A changed schedule stays
    /// paused if it was, and keeps its counts. It also keeps its overdue runs, from the first one
    /// that is due under both definitions. An earlier job prevents an overlap only if it is in the
    /// same queue, and was enqueued while overlap was not allowed. A record that is corrupt, or
    /// that this build cannot read, is replaced. The schedule is then new: it is not paused, and
    /// its counts start at 0.
    ///
    /// Unlike a runner, this call and [`resume`](Self::resume) trust the wall clock immediately. So
    /// even a brief jump of that clock can move the cursor into the future.
    ///
    /// A runner that was given another definition replaces this one only when it starts again, and
    /// raises an [alarm](crate::alarm::AlarmKind::ScheduleReplaced) until then.
    ///
    /// At the start of a service, pass the schedules to [`run`](Self::run), which survives outages.
    ///
    /// # Errors
    ///
    /// The errors of [`Schedule`] and of [`Schedules`].
    pub fn declare(&self, schedule: Schedule) -> Call<bool> {
        let checked = schedule.check(&self.store);
        let clock = self.clock.clone();
        Call::new(&self.store, async move |context| {
            let (name, definition) = checked?;
            loop {
                let (stored, revision) = read_stored(&context, &name).await?;
                check_change(&name, stored.timing(), &definition.timing)?;
                let is_same = stored.has_definition(&definition);
                if is_same && !has_author(&context, &name, &definition).await? {
                    return Ok(false);
                }
                // Without an author, the definition does not depend on the life of any runner.
                let record = stored.redefined(&definition, clock.now());
                let txn = record.txn(&context, &name, revision)?.then(delete_author(&name));
                if context.run(txn).await?.succeeded() {
                    return Ok(!is_same);
                }
            }
        })
    }

    /// Stops enqueuing jobs for the due times of a schedule. Its existing jobs remain.
    ///
    /// # Errors
    ///
    /// The errors of [`Schedules`].
    pub fn pause(&self, name: impl Into<String>) -> Call<()> {
        self.change(name.into(), |record, _| record.is_paused = true)
    }

    /// Continues a paused schedule with the next due time after now, and skips the earlier ones.
    ///
    /// # Errors
    ///
    /// The errors of [`Schedules`].
    pub fn resume(&self, name: impl Into<String>) -> Call<()> {
        self.change(name.into(), |record, now| {
            if record.is_paused {
                record.is_paused = false;
                record.skip_until(now);
            }
        })
    }

    /// Moves a cursor that is [in the future](ScheduleInfo::is_ahead) back to now.
    ///
    /// Correct the wrong clock first. The due times for which it has enqueued jobs too early run
    /// again, unless such a job still exists. The call has no effect on any other cursor, so a
    /// caller whose clock is a little behind cannot repeat a run.
    ///
    /// # Errors
    ///
    /// The errors of [`Schedules`].
    pub fn reset(&self, name: impl Into<String>) -> Call<()> {
        self.change(name.into(), |record, now| {
            if record.is_ahead(now) {
                record.cursor = now;
            }
        })
    }

    /// Enqueues an additional job now, also while the schedule is paused. Returns its id.
    ///
    /// The due times do not change. The call returns `None` and enqueues nothing if any job of the
    /// schedule is unfinished, unless the schedule [allows overlap](Schedule::allow_overlap). The
    /// next due time can replace the job while it waits, like any other run.
    ///
    /// # Errors
    ///
    /// The errors of [`Schedules`] and of [`Enqueue`](crate::queue::Enqueue).
    pub fn trigger(&self, name: impl Into<String>) -> Call<Option<String>> {
        let name = name.into();
        let clock = self.clock.clone();
        Call::new(&self.store, async move |context| {
            loop {
                let (record, revision) = read_existing(&context, &name).await?;
                let id = record::triggered_job_id(&name, clock.now(), revision);
                let condition = KeyCondition::Free;
                match record.write_run(&context, &name, revision, id.clone(), condition).await? {
                    RunWrite::Enqueued(_) => return Ok(Some(id)),
                    RunWrite::KeyBusy => return Ok(None),
                    RunWrite::RecordChanged => {}
                }
            }
        })
    }

    /// Deletes a schedule, but not its jobs. Returns whether there was one.
    ///
    /// A runner that was given the schedule creates it again only when that runner starts again.
    /// The call leaves a small marker, so that the runner then logs a warning.
    ///
    /// # Errors
    ///
    /// The errors of [`Delete`](crate::kv::Delete).
    pub fn delete(&self, name: impl Into<String>) -> Call<bool> {
        let name = name.into();
        Call::new(&self.store, async move |context| delete_record(&context, &name).await)
    }

    /// Returns the state of a schedule, or `None` if there is none. The read is linearizable.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub fn get(&self, name: impl Into<String>) -> Call<Option<ScheduleInfo>> {
        let key = record_key(&name.into());
        let clock = self.clock.clone();
        Call::new(&self.store, async move |context| {
            let found = context.run(context.store.get(key?)).await?.kv;
            Ok(found.map(|kv| ScheduleInfo::new(&kv, clock.now())))
        })
    }

    /// Returns the states of all schedules at one revision. The read is linearizable.
    ///
    /// # Errors
    ///
    /// The errors of [`ListAndWatch`](crate::watch::ListAndWatch). A corrupt record causes no
    /// error: its schedule is listed last, with the [cause](ScheduleInfo::error).
    pub fn list(&self) -> Call<Vec<ScheduleInfo>> {
        let clock = self.clock.clone();
        Call::new(&self.store, async move |context| {
            let contents =
                RangeContents::read(&context, context.store.watch(all_records())).await?;
            let now = clock.now();
            let readable = contents.kvs.iter().map(|kv| ScheduleInfo::new(kv, now));
            let corrupt =
                contents.unreadable.iter().map(|key| ScheduleInfo::unreadable(&key.kv, &key.error));
            Ok(readable.chain(corrupt).collect())
        })
    }

    fn check_all(
        &self,
        schedules: impl IntoIterator<Item = Schedule>,
    ) -> Result<BTreeMap<String, ScheduleDefinition>> {
        let mut checked = BTreeMap::new();
        for schedule in schedules {
            let (name, definition) = schedule.check(&self.store)?;
            if checked.contains_key(&name) {
                let text = format!("two schedules are named {name:?}: rename one of them");
                return Err(Error::invalid(text));
            }
            checked.insert(name, definition);
        }
        Ok(checked)
    }

    /// Returns a call that applies `change` to a record. Its second argument is the current time.
    fn change(&self, name: String, change: fn(&mut ScheduleRecord, u64)) -> Call<()> {
        let clock = self.clock.clone();
        Call::new(&self.store, async move |context| {
            loop {
                let (before, revision) = read_existing(&context, &name).await?;
                let mut record = before.clone();
                change(&mut record, clock.now());
                if record == before {
                    return Ok(());
                }
                let written_at = record.write(&context, &name, revision, None).await?;
                if written_at.is_some() {
                    return Ok(());
                }
            }
        })
    }
}

impl fmt::Debug for Schedules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schedules").field("store", &self.store).finish_non_exhaustive()
    }
}

/// What the store has under the name of a schedule.
enum StoredRecord {
    Missing,
    Deleted,
    Corrupt,
    Undecodable,
    Decoded(Box<ScheduleRecord>),
}

impl StoredRecord {
    fn has_definition(&self, definition: &ScheduleDefinition) -> bool {
        matches!(self, Self::Decoded(record) if record.definition == *definition)
    }

    fn timing(&self) -> Option<&Timing> {
        match self {
            Self::Decoded(record) => Some(&record.definition.timing),
            Self::Missing | Self::Deleted | Self::Corrupt | Self::Undecodable => None,
        }
    }

    /// Returns the record with which a declaration replaces this one.
    fn redefined(&self, definition: &ScheduleDefinition, now: u64) -> ScheduleRecord {
        match self {
            Self::Decoded(record) => record.clone().redefined(definition.clone(), now),
            Self::Missing | Self::Deleted | Self::Corrupt | Self::Undecodable => {
                ScheduleRecord::new(definition.clone(), now)
            }
        }
    }
}

impl fmt::Display for StoredRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => f.write_str("none"),
            Self::Deleted => f.write_str("none (deleted)"),
            Self::Corrupt | Self::Undecodable => f.write_str("unreadable"),
            Self::Decoded(record) => write!(f, "{}", record.definition),
        }
    }
}

/// Reads the record of a schedule, and the revision of its last write (0 if it is missing).
async fn read_stored(context: &CallContext, name: &str) -> Result<(StoredRecord, Revision)> {
    let key = record_key(name)?;
    let watch = context.store.watch(KeyRange::key(&key));
    let mut contents = RangeContents::read(context, watch).await?;
    if let Some(kv) = contents.kvs.pop() {
        let stored = ScheduleRecord::decode(&kv)
            .map(Box::new)
            .map_or(StoredRecord::Undecodable, StoredRecord::Decoded);
        return Ok((stored, kv.mod_revision()));
    }
    match contents.unreadable.pop() {
        Some(key) if key.error.is_corrupt() => Ok((StoredRecord::Corrupt, key.kv.mod_revision())),
        // The record may be intact, so it must not be replaced.
        Some(key) => Err(key.error),
        None => {
            let is_deleted = was_deleted(context, &key).await?;
            let stored = if is_deleted { StoredRecord::Deleted } else { StoredRecord::Missing };
            Ok((stored, Revision::default()))
        }
    }
}

async fn read_existing(context: &CallContext, name: &str) -> Result<(ScheduleRecord, Revision)> {
    let Some(kv) = context.run(context.store.get(record_key(name)?)).await?.kv else {
        return Err(Error::new(ErrorKind::KeyNotFound, format!("there is no schedule {name:?}")));
    };
    Ok((ScheduleRecord::decode(&kv)?, kv.mod_revision()))
}

fn record_key(name: &str) -> Result<Bytes> {
    if name.len() > MAX_NAME_BYTES {
        return Err(Error::invalid(format!(
            "the name of a schedule is too long: {} bytes (limit {MAX_NAME_BYTES})",
            name.len()
        )));
    }
    ReservedKind::Schedule.directory(name.as_bytes())
}

/// Returns the name of the schedule to which a key belongs.
fn name_of(key: &[u8]) -> String {
    let name = ReservedKey::parse(key).map(|key| key.name);
    String::from_utf8_lossy(name.as_deref().unwrap_or(key)).into_owned()
}

fn all_records() -> KeyRange {
    (ReservedKind::Schedule.prefix().to_vec()..end_of_records()).into()
}

/// Returns a key after all records. A name is text, so it does not start with the byte 255.
fn end_of_records() -> Vec<u8> {
    [&ReservedKind::Schedule.prefix()[..], b"\xff"].concat()
}
