//! The part of a runner that declares its schedules, and restores them after another version ends.
//!
//! The runner that starts last wins, so that a deployment and a rollback both take effect
//! immediately. A runner that replaces a definition becomes its *author*, and writes two more keys
//! in the same transaction:
//!
//! ```text
//!   author-checksum-<name>  the checksum of the definition; it stays
//!   author-alive-<name>     attached to the session of the author
//! ```
//!
//! When only the first key is left, a runner with the same definition becomes the author. If none
//! does so in time, a runner with another definition stores its own, and becomes the author. No
//! running runner replaces the definition of a living author, so two versions do not take turns.
//! The runners of a schedule that has never changed need no session, and cost an idle cluster
//! nothing.
//!
//! A definition without a matching checksum has no author. It comes from `Schedules::declare`, or
//! from a release that writes no such keys. It stays, because its program may still run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::join_all;

use super::definition::check_change;
use super::{StoredRecord, end_of_records, read_stored};
use crate::api::call::CallContext;
use crate::api::retry::{LoopMonitor, pause};
use crate::api::watch::{Pull, RangeUpdate, Reflector};
use crate::api::{KeyRange, Op, Session, escape_name, unescape_name};
use crate::base::codec::{Encode, checksum};
use crate::base::escaped::Escaped;
use crate::base::ids::LeaseId;
use crate::base::schedule::{ScheduleDefinition, ScheduleRecord};
use crate::base::wall_clock::WallClock;
use crate::coordination::role::DEFAULT_TTL;
use crate::error::{Error, ErrorKind, Result};

const AUTHOR: &str = "author-";
const CHECKSUM: &str = "author-checksum-";
const ALIVE: &str = "author-alive-";

/// How long the runners with the stored definition have to succeed its author.
const TAKEOVER_TIME: Duration = Duration::from_secs(2);

pub(super) struct Declarer<'a> {
    context: &'a CallContext,
    clock: &'a WallClock,
    monitor: &'a Arc<LoopMonitor>,
    /// Opened when this runner first becomes an author.
    session: Option<Session>,
}

/// Why a runner declares a schedule.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeclarationCause {
    Start,
    /// The author of the stored definition may have ended.
    AuthorEnded,
    /// Like `AuthorEnded`, after the runners with the stored definition have had their time.
    NoTakeover,
}

/// What is left to do after a declaration.
#[derive(PartialEq, Eq)]
enum DeclarationOutcome {
    Done,
    /// Another definition has lost its author, but one of its runners may still take over.
    Deferred,
    /// The runner must become the author, but has no session yet.
    NeedsSession,
}

type Declaration<'a> = (&'a String, &'a ScheduleDefinition);
type Declarations<'a> = VecDeque<Declaration<'a>>;

impl<'a> Declarer<'a> {
    pub(super) fn new(
        context: &'a CallContext,
        clock: &'a WallClock,
        monitor: &'a Arc<LoopMonitor>,
    ) -> Self {
        Self { context, clock, monitor, session: None }
    }

    /// Declares the schedules, and then follows their authors. Fails with an error that ends loops.
    pub(super) async fn run(mut self, given: &BTreeMap<String, ScheduleDefinition>) -> Result<()> {
        if given.is_empty() {
            return Ok(());
        }
        self.declare_all(given.iter().collect(), DeclarationCause::Start).await?;

        let watch = self.context.store.watch(KeyRange::prefix(author_key(AUTHOR, "")));
        let (mut reflector, mut update) =
            Reflector::open_with_retries(self.context, watch, self.monitor).await?;
        loop {
            let names = names_without_author(&update);
            let affected = names.iter().filter_map(|name| given.get_key_value(name));
            let deferred =
                self.declare_all(affected.collect(), DeclarationCause::AuthorEnded).await?;
            if !deferred.is_empty() {
                pause(&self.context.store, TAKEOVER_TIME).await?;
                self.declare_all(deferred, DeclarationCause::NoTakeover).await?;
            }
            update = poll_fn(|context| reflector.poll_item(context)).await?;
        }
    }

    /// Declares each of the schedules once, and returns the deferred ones.
    ///
    /// The declarations of a batch run together. A declaration that fails goes after the others.
    async fn declare_all<'given>(
        &mut self,
        mut waiting: Declarations<'given>,
        cause: DeclarationCause,
    ) -> Result<Declarations<'given>> {
        let mut retry = self.monitor.retry();
        let mut deferred = Declarations::new();
        let sizes = waiting.iter().map(|(name, definition)| write_bytes(name, definition));
        let batch_len = self.context.store.batch_len(sizes.max().unwrap_or(0));
        while !waiting.is_empty() {
            let batch = Vec::from_iter(waiting.drain(..batch_len.min(waiting.len())));
            let results = self.declare_batch(&batch, cause).await;
            let mut has_failed = false;
            for (declaration, result) in batch.into_iter().zip(results) {
                match result {
                    Ok(DeclarationOutcome::Done) => {}
                    Ok(DeclarationOutcome::Deferred) => deferred.push_back(declaration),
                    Ok(DeclarationOutcome::NeedsSession) => waiting.push_back(declaration),
                    Err(error) => {
                        waiting.push_back(declaration);
                        retry.check(error)?;
                        has_failed = true;
                    }
                }
            }
            if has_failed {
                pause(&self.context.store, retry.next_pause(Duration::ZERO)).await?;
            }
        }
        Ok(deferred)
    }

    /// Runs the declarations together. Then opens one session for all that need one.
    async fn declare_batch(
        &mut self,
        batch: &[Declaration<'_>],
        cause: DeclarationCause,
    ) -> Vec<Result<DeclarationOutcome>> {
        let declarations = batch.iter().map(|(name, new)| self.declare(name, new, cause));
        let mut results = join_all(declarations).await;
        let is_lease_missing = |error: &Error| error.kind() == ErrorKind::LeaseNotFound;
        if results.iter().any(|result| result.as_ref().is_err_and(is_lease_missing)) {
            self.session = None;
        }
        let needs_session =
            |result: &&mut _| matches!(result, Ok(DeclarationOutcome::NeedsSession));
        if let Some(result) = results.iter_mut().find(needs_session) {
            let open = self.context.store.session(DEFAULT_TTL);
            match open.timeout(self.context.request_timeout()).await {
                Ok(session) => self.session = Some(session),
                Err(error) => *result = Err(error),
            }
        }
        results
    }

    async fn declare(
        &self,
        name: &str,
        new: &ScheduleDefinition,
        cause: DeclarationCause,
    ) -> Result<DeclarationOutcome> {
        let context = self.context;
        loop {
            let (old, revision) = read_stored(context, name).await?;
            let is_start = cause == DeclarationCause::Start;
            let is_same = old.has_definition(new);
            let writes = match &old {
                StoredRecord::Decoded(_) if is_start => !is_same,
                StoredRecord::Decoded(record) => self.is_abandoned(name, record).await?,
                // A process that runs an old release may restart during an upgrade. It must not
                // erase the progress that a newer release has written for the schedule.
                StoredRecord::Undecodable => false,
                StoredRecord::Missing | StoredRecord::Deleted | StoredRecord::Corrupt => is_start,
            };
            if !writes {
                return Ok(DeclarationOutcome::Done);
            }
            // Later declarations only restore a definition that was accepted at the start.
            if is_start {
                check_change(name, old.timing(), &new.timing)?;
            }
            if !is_same && cause == DeclarationCause::AuthorEnded {
                return Ok(DeclarationOutcome::Deferred);
            }

            let becomes_author = !matches!(old, StoredRecord::Missing);
            let mut author_puts = Vec::new();
            if becomes_author {
                let Some(lease) = self.lease() else { return Ok(DeclarationOutcome::NeedsSession) };
                author_puts.push(Op::put(author_key(CHECKSUM, name), checksum_of(new)));
                author_puts.push(Op::put(author_key(ALIVE, name), "").lease(lease));
            }
            let record = old.redefined(new, self.clock.now());
            let txn = record.txn(context, name, revision)?.then(author_puts);
            if context.run(txn).await?.succeeded() {
                if becomes_author && !is_same {
                    tracing::warn!(
                        schedule = %Escaped(&name), old = %Escaped(&old), new = %Escaped(&new),
                        "a runner has changed a schedule"
                    );
                }
                return Ok(DeclarationOutcome::Done);
            }
        }
    }

    /// Returns whether the definition in `record` has an author that has ended.
    ///
    /// Each change of the author also writes the record, so the result holds while the record is
    /// unchanged.
    async fn is_abandoned(&self, name: &str, record: &ScheduleRecord) -> Result<bool> {
        let context = self.context;
        Ok(has_author(context, name, &record.definition).await?
            && context.run(context.store.get(author_key(ALIVE, name))).await?.kv.is_none())
    }

    fn lease(&self) -> Option<LeaseId> {
        self.session.as_ref().filter(|session| !session.is_lost()).map(Session::lease)
    }
}

/// Returns about the size of the write that declares a schedule. It has the name in four keys.
fn write_bytes(name: &str, definition: &ScheduleDefinition) -> usize {
    encode(definition).len() + 4 * author_key(CHECKSUM, name).len()
}

/// Returns the schedules whose authors have ended, as far as `update` shows.
fn names_without_author(update: &RangeUpdate) -> BTreeSet<String> {
    match update {
        RangeUpdate::Changed(batch) => {
            let deletions = batch.into_iter().filter(|event| event.kv().version() == 0);
            deletions.filter_map(|event| name_in(ALIVE, event.key())).collect()
        }
        RangeUpdate::Listed(contents) => {
            let names = |kind| {
                BTreeSet::from_iter(contents.kvs.iter().filter_map(|kv| name_in(kind, kv.key())))
            };
            &names(CHECKSUM) - &names(ALIVE)
        }
    }
}

/// Returns whether `definition` has an author, which may have ended.
pub(super) async fn has_author(
    context: &CallContext,
    name: &str,
    definition: &ScheduleDefinition,
) -> Result<bool> {
    let stored = context.run(context.store.get(author_key(CHECKSUM, name))).await?.kv;
    Ok(stored.is_some_and(|kv| kv.value() == checksum_of(definition).as_bytes()))
}

/// Returns the operations that delete the keys of a schedule's author.
pub(super) fn delete_author(name: &str) -> Vec<Op> {
    [CHECKSUM, ALIVE].map(|kind| Op::delete(KeyRange::key(author_key(kind, name)))).into()
}

/// Returns a key after the records. It contains no further "/", so it does not look like a record.
fn author_key(kind: &str, name: &str) -> Vec<u8> {
    [&end_of_records()[..], kind.as_bytes(), &escape_name(name.as_bytes())].concat()
}

fn name_in(kind: &str, key: &[u8]) -> Option<String> {
    let escaped = key.strip_prefix(&author_key(kind, "")[..])?;
    String::from_utf8(unescape_name(escaped).to_vec()).ok()
}

/// Returns the checksum as text, which no member mistakes for the start of a record.
fn checksum_of(definition: &ScheduleDefinition) -> String {
    format!("{:08x}", checksum(0, &encode(definition)))
}

fn encode(definition: &ScheduleDefinition) -> BytesMut {
    let mut encoded = BytesMut::new();
    definition.encode_to(&mut encoded);
    encoded
}
