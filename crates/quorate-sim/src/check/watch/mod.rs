//! Checks that each watcher delivers every event of its range exactly once and in order.
//!
//! The checker compares every batch of every watcher with the [`Replay`] of the log, on all members
//! and under all faults:
//!
//! ```text
//!   events in the range       5   6 6   8       9 9 9    12
//!   batches of the watcher   [5   6 6]  [8  up to 8] [9 9.. fragment  up to 8] [9  up to 11]
//!                                  │          │
//!                                  │          └ bookmarkable: no event up to 8 is missing
//!                                  └ atomic: a revision is never split
//! ```
//!
//! Each error message starts with the name of the violated property. That is a property of `INV-7`,
//! or one of these:
//!
//! - *true*: the event happened as reported.
//! - *justified*: the watcher ended for a valid reason.
//! - *complete*: the watcher finally received everything.

use std::fmt;

use bytes::Bytes;

use super::model::{Change, Position};
use super::replay::Replay;
use crate::checker::CheckOutcome;
use crate::coverage::RarePath;
use crate::history::Kv;
use quorate::{Event, EventKind, KeyRange, KeyValue, NodeId, Revision};

/// The options of a watcher.
#[derive(Clone, Debug)]
pub struct WatcherSpec {
    /// The key prefix of the scoped handle that started the watcher.
    ///
    /// All watched keys start with this prefix, but the keys in the events omit it.
    pub scope: Bytes,
    /// The watched range, without the scope.
    pub range: KeyRange,
    /// The start revision. With `None`, the watcher delivers only changes made after its creation.
    pub from: Option<Revision>,
    pub no_puts: bool,
    pub no_deletes: bool,
    pub includes_reserved: bool,
    pub wants_prev_values: bool,
    /// The watcher reports progress without a request.
    pub reports_progress: bool,
    /// The size in bytes above which a revision is split into fragments.
    pub fragment_bytes: Option<usize>,
    /// The watcher ends if its member knows no leader.
    pub requires_leader: bool,
}

impl WatcherSpec {
    /// Returns whether the watcher selects a key, which is given with its scope.
    pub fn covers(&self, key: &[u8]) -> bool {
        let start = || [&self.scope[..], self.range.start()].concat();
        key.strip_prefix(self.scope.as_ref()).is_some_and(|inner| self.range.contains(inner))
            && (self.includes_reserved || !super::model::is_skipped(&start(), key))
    }

    fn selects_event(&self, key: &[u8], is_put: bool) -> bool {
        let is_excluded = if is_put { self.no_puts } else { self.no_deletes };
        self.covers(key) && !is_excluded
    }

    fn selects_change(&self, change: &Change) -> bool {
        self.selects_event(&change.key, change.kv.is_some())
    }
}

/// An event as a watcher delivered it, but with the scope in its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveredEvent {
    pub revision: Revision,
    pub is_put: bool,
    pub is_create: bool,
    pub kv: Kv,
    pub prev: Option<Kv>,
}

impl DeliveredEvent {
    fn key(&self) -> &Bytes {
        &self.kv.key
    }

    fn bytes(&self) -> usize {
        let bytes = |kv: &Kv| kv.key.len() + kv.value.len();
        bytes(&self.kv) + self.prev.as_ref().map_or(0, bytes)
    }

    /// Returns whether this event has the record of `change`.
    fn reports(&self, change: &Change) -> bool {
        match &change.kv {
            Some(kv) => self.is_put && *kv == self.kv,
            None => !self.is_put && is_tombstone(&self.kv) && self.kv.modified == self.revision,
        }
    }

    /// Converts an event from a handle with this scope, and adds the scope to its keys.
    pub fn within(scope: &[u8], event: &Event) -> Self {
        Self {
            revision: event.revision(),
            is_put: event.kind() == EventKind::Put,
            is_create: event.is_create(),
            kv: with_scope(scope, event.kv()),
            prev: event.prev().map(|prev| with_scope(scope, prev)),
        }
    }
}

/// Converts a record to a `Kv`, and prepends `scope` to its key, which a scoped handle omits.
pub fn with_scope(scope: &[u8], kv: &KeyValue) -> Kv {
    let kv = Kv::from(kv);
    Kv { key: Bytes::from([scope, kv.key.as_ref()].concat()), ..kv }
}

/// The reason why a watcher ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndReason {
    Cancelled,
    Compacted(Revision),
    NoLeader,
    /// The node was closed or has halted.
    NodeStopped,
    /// A value could not be read from a disk with an injected fault.
    Unreadable,
}

/// Identifies a set of watchers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetId(pub u64);

/// What the checker knows about one watcher: its options, and what it has delivered.
#[derive(Clone, Debug)]
pub struct WatcherCheck {
    options: WatcherSpec,
    /// The set that contains the watcher. The watchers of a set report their progress together.
    pub set: Option<SetId>,
    node: NodeId,
    boot: u32,
    created: Revision,
    /// The number of snapshots that the member had installed when the watcher started.
    installs: u64,
    /// Whether garbage collection must keep the events that the watcher needs. This holds if the
    /// watcher started at a readable revision, and never lagged by more than `max_pinned`.
    is_protected: bool,
    /// Garbage collection waits for the watcher if it lags by at most this many revisions.
    max_pinned: u64,
    /// The first revision that the watcher may deliver.
    first: Revision,
    /// The watcher has delivered all events before this revision.
    next: Revision,
    /// The position of the last delivered event.
    last: Option<Position>,
    /// The consumer has requested a progress notification.
    requested: bool,
    cancelled: bool,
    pub ended: Option<EndReason>,
}

impl WatcherCheck {
    /// Starts to check a new watcher. `created` is the revision at which it was created.
    pub fn begin(
        replay: &Replay,
        node: NodeId,
        created: Revision,
        options: WatcherSpec,
        max_pinned: u64,
    ) -> Result<Self, String> {
        let member = replay.member(node);
        let is_client = replay.clients.get(node).is_some();
        if member.revision < created {
            let revision = member.revision;
            return Err(format!(
                "WAT-1: the watcher starts at revision {created}, but its member is at {revision}"
            ));
        }
        let first = options.from.unwrap_or(created.next());
        Ok(Self {
            options,
            set: None,
            node,
            boot: member.boot,
            created,
            installs: member.installs,
            // A client's watcher is never protected, because no member delays a compaction while
            // the client switches members.
            is_protected: member.compacted <= first && !is_client,
            max_pinned,
            first,
            next: first,
            last: None,
            requested: false,
            cancelled: false,
            ended: None,
        })
    }

    /// Returns the revision from which another watcher can continue.
    pub fn next(&self) -> Revision {
        self.next
    }

    /// Records that the consumer requests a progress notification.
    pub fn request(&mut self) {
        self.requested = true;
    }

    /// Records that the consumer cancels the watcher.
    pub fn cancel(&mut self) {
        self.cancelled = true;
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    pub fn options(&self) -> &WatcherSpec {
        &self.options
    }

    /// Checks a requested progress notification of the set that contains the watcher (`WAT-25`).
    pub fn progress(&mut self, replay: &Replay, upto: Revision) -> CheckOutcome {
        self.request();
        self.check_batch(replay, &[], upto, false)
    }

    /// Checks a batch, after which the watcher must have delivered all events up to `upto`.
    pub fn check_batch(
        &mut self,
        replay: &Replay,
        delivered: &[DeliveredEvent],
        upto: Revision,
        is_fragment: bool,
    ) -> CheckOutcome {
        if let Some(ended) = self.ended {
            return Err(format!("justified (WAT-8): delivers a batch after its end: {ended:?}"));
        }
        let mut last = self.last;
        let mut positions = Vec::new();
        for event in delivered {
            last = Some(self.check_event(replay, event, last)?);
            positions.extend(last);
        }
        self.check_bookmark_and_size(replay, delivered, upto, is_fragment)?;
        let mut due = self.expected_events(replay, upto, is_fragment);
        // A fragment may be followed by a change that could also be left out.
        due.retain(|change| {
            positions.contains(&change.at)
                || (change.at.0 > upto && Some(change.at) > last)
                || !may_be_left_out(replay, change)
        });
        self.check_complete(delivered, &due, upto, is_fragment)?;

        if delivered.is_empty() {
            self.requested = false;
        }
        // Once the watcher has lagged too far, it stays unprotected: a garbage collection that has
        // begun continues even if the watcher catches up.
        self.is_protected &= self.lag(replay) <= self.max_pinned;
        self.next = self.next.max(upto.next());
        self.last = last;
        Ok(())
    }

    /// Returns how many revisions the watcher is behind its member.
    fn lag(&self, replay: &Replay) -> u64 {
        replay.member(self.node).revision.next().get().saturating_sub(self.next.get())
    }

    /// Checks one event against the history and the previous event. Returns its position.
    fn check_event(
        &self,
        replay: &Replay,
        event: &DeliveredEvent,
        before: Option<Position>,
    ) -> Result<Position, String> {
        let key = event.key();
        let revision = event.revision;
        let name = format!("\"{}\" at {revision}", key.escape_ascii());
        if !self.options.selects_event(key, event.is_put) {
            return Err(format!(
                "filtered (WAT-20, WAT-22): delivers {name}, which the watcher's options exclude"
            ));
        }
        // Without a change that is still to deliver, the checks below explain the mismatch.
        let changes = || replay.model.find(key, revision);
        let next = changes().find(|change| {
            Some(change.at) > before
                && self.options.selects_change(change)
                && (event.reports(change) || !may_be_left_out(replay, change))
        });
        let Some(change) = next.or_else(|| changes().last()) else {
            return Err(format!("true (INV-7): delivers {name}, which never happened"));
        };
        if !event.reports(change) {
            let kv = &event.kv;
            return Err(format!("true (WAT-13): delivers {name} as {kv:?}, expected {change:?}"));
        }

        let is_create = change.kv.as_ref().is_some_and(|kv| kv.version == 1);
        if event.is_create != is_create {
            let how = if is_create { "not as" } else { "as" };
            return Err(format!("true (WAT-14): delivers {name} {how} a creation"));
        }

        if revision < self.first {
            let first = self.first;
            return Err(format!("resumable (WAT-2): delivers {name}, but starts at {first}"));
        }
        if self.last.is_some_and(|last| change.at <= last) || before == Some(change.at) {
            return Err(format!("unique (WAT-15, WAT-31): delivers {name} again"));
        }
        if before.is_some_and(|before| change.at < before) {
            return Err(format!("ordered (WAT-15): delivers {name} after a later event"));
        }
        self.check_prev_value(replay, event, &name)?;
        Ok(change.at)
    }

    /// Checks the previous value in an event.
    fn check_prev_value(
        &self,
        replay: &Replay,
        event: &DeliveredEvent,
        name: &str,
    ) -> CheckOutcome {
        let before = Revision::new(event.revision.get().saturating_sub(1));
        let was = replay.model.last(event.key(), before).and_then(|change| change.kv.as_ref());
        match (&event.prev, was.filter(|_| self.options.wants_prev_values && !event.is_create)) {
            (None, None) => Ok(()),
            (None, Some(_)) if before < replay.model.compacted().unwrap_or_default() => Ok(()),
            (Some(prev), Some(was)) if prev == was => Ok(()),
            (prev, was) => {
                Err(format!("true (WAT-19): {name} has previous value {prev:?}, expected {was:?}"))
            }
        }
    }

    /// Checks a batch's size and its bookmark `upto`, and whether the batch may be empty or a
    /// fragment.
    fn check_bookmark_and_size(
        &self,
        replay: &Replay,
        delivered: &[DeliveredEvent],
        upto: Revision,
        is_fragment: bool,
    ) -> CheckOutcome {
        let next = self.next;
        let member_revision = replay.member(self.node).revision;
        if delivered.is_empty() {
            if !self.options.reports_progress && !self.requested {
                return Err(format!("filtered (WAT-20): unrequested empty batch up to {upto}"));
            }
            if self.options.from.is_some_and(|from| upto < from) {
                return Err(format!(
                    "bookmarkable (WAT-26): the batch ends at revision {upto}, before the start \
                     revision of the watcher"
                ));
            }
        }
        if upto.next() < next {
            return Err(format!(
                "bookmarkable (WAT-23): the bookmark goes back to revision {upto}, but the \
                 watcher's next revision was {next}"
            ));
        }
        if upto > member_revision {
            return Err(format!(
                "bookmarkable (WAT-23): the batch ends at revision {upto}, but the member is only \
                 at revision {member_revision}"
            ));
        }

        if is_fragment && (self.options.fragment_bytes.is_none() || delivered.is_empty()) {
            return Err(format!("atomic (WAT-21): empty or unrequested fragment after {upto}"));
        }
        let bytes: usize = delivered.iter().map(DeliveredEvent::bytes).sum();
        if let Some(limit) =
            self.options.fragment_bytes.filter(|limit| bytes > *limit && delivered.len() > 1)
        {
            return Err(format!(
                "atomic (WAT-21): too large a batch: {bytes} bytes (limit {limit})"
            ));
        }
        Ok(())
    }

    /// Returns the events that a batch must contain.
    ///
    /// For a fragment, the result also has all events of the revision after `upto`, although the
    /// fragment contains only a prefix of those events.
    fn expected_events<'a>(
        &self,
        replay: &'a Replay,
        upto: Revision,
        fragment: bool,
    ) -> Vec<&'a Change> {
        let end = if fragment { upto.next() } else { upto };
        let changes = replay.model.between(self.next.max(self.first)..=end);
        // Earlier fragments have delivered the changes up to `last`.
        let later = changes.iter().filter(|change| Some(change.at) > self.last);
        later.filter(|change| self.options.selects_change(change)).collect()
    }

    /// Checks that a batch contains all events that are `due`, and none of a later revision.
    fn check_complete(
        &self,
        delivered: &[DeliveredEvent],
        due: &[&Change],
        upto: Revision,
        is_fragment: bool,
    ) -> CheckOutcome {
        let end = if is_fragment { upto.next() } else { upto };
        if let Some(event) = delivered.iter().find(|event| event.revision > end) {
            let revision = event.revision;
            return Err(format!(
                "atomic (WAT-16): the batch ends at revision {upto}, but contains an event of \
                 revision {revision}"
            ));
        }

        let fits = |(event, change): &(&DeliveredEvent, &&Change)| {
            event.revision == change.at.0 && *event.key() == change.key
        };
        let matched = delivered.iter().zip(due).take_while(fits).count();
        let Some(missing) = due.get(matched) else {
            if is_fragment {
                return Err(format!(
                    "atomic (WAT-21): the batch completes the revision after {upto}, but is marked \
                     as a fragment"
                ));
            }
            return Ok(());
        };

        let key = missing.key.escape_ascii();
        let (revision, _) = missing.at;
        let begun = delivered.last().map(|event| event.revision);
        let begun = begun.or(self.last.map(|(revision, _)| revision));
        if matched < delivered.len() {
            Err(format!("reliable (WAT-15): skips \"{key}\" at {revision} before a later event"))
        } else if is_fragment && revision > upto {
            Ok(())
        } else if begun == Some(revision) {
            Err(format!(
                "atomic (WAT-16): delivers revision {revision} without its event of \"{key}\""
            ))
        } else {
            Err(format!(
                "bookmarkable (WAT-23): the batch ends at revision {upto}, but lacks the event of \
                 \"{key}\" at revision {revision}"
            ))
        }
    }

    /// Checks the reason why the watcher ends.
    pub fn end(&mut self, replay: &Replay, ended: EndReason) -> CheckOutcome {
        let member = replay.member(self.node);
        let first = self.first;
        let next = self.next;
        self.ended = Some(ended);
        let why = match ended {
            EndReason::Unreadable => return Ok(()),
            EndReason::Cancelled if self.cancelled => return Ok(()),
            EndReason::Cancelled => "it was not cancelled".to_owned(),
            EndReason::NoLeader if self.options.requires_leader => return Ok(()),
            EndReason::NoLeader => "it does not require a leader".to_owned(),
            EndReason::NodeStopped if !member.is_up || member.boot != self.boot => return Ok(()),
            EndReason::NodeStopped => "its node is running".to_owned(),
            EndReason::Compacted(at) if at > replay.model.compacted().unwrap_or_default() => {
                format!("there was no compaction at {at}")
            }
            EndReason::Compacted(at) if at <= next => {
                format!("its next revision is {next}, which a compaction at {at} retains")
            }
            EndReason::Compacted(at) => {
                let behind = self.lag(replay);
                let is_near = self.is_protected && behind <= self.max_pinned;
                if !is_near || member.installs != self.installs {
                    return Ok(());
                }
                let limit = self.max_pinned;
                format!(
                    "compaction at {at} must wait for it: it started at {first}, and its next \
                     revision {next} is {behind} behind (limit {limit})"
                )
            }
        };
        Err(format!("justified (WAT-8, WAT-11, WAT-30, WAT-33): ends with {ended:?}, but {why}"))
    }

    /// Returns an error message if the watcher still has something to deliver at the end of a run.
    ///
    /// The missing item is either an event, or the error that tells the watcher that its node has
    /// stopped.
    pub fn missing(&self, replay: &Replay) -> Option<String> {
        let member = replay.member(self.node);
        if self.ended.is_some() {
            return None;
        }
        if !member.is_up || member.boot != self.boot {
            return Some("complete (INV-8): did not report the end of its node".to_owned());
        }
        let newest = member.revision;
        let due = self.expected_events(replay, newest, false);
        let missing = due.into_iter().find(|change| !may_be_left_out(replay, change))?;
        let key = missing.key.escape_ascii();
        let (revision, _) = missing.at;
        Some(format!("complete (INV-8, WAT-34): never delivered \"{key}\" at {revision}"))
    }

    /// Returns the rare paths that a batch has reached. Must be called before
    /// [`Self::check_batch`].
    pub fn rare_paths(
        &self,
        replay: &Replay,
        delivered: &[DeliveredEvent],
        is_fragment: bool,
    ) -> Vec<RarePath> {
        let has_begun = self.next > self.first;
        let waited = self.options.from.is_some_and(|from| from > self.created.next());
        let installed = replay.member(self.node).installs != self.installs;
        let has_events = !delivered.is_empty();
        let paths = [
            (has_events && installed, RarePath::SnapshotUnderWatcher),
            (has_events && waited && !has_begun, RarePath::FutureRevisionDelivered),
            (is_fragment, RarePath::RevisionFragmented),
        ];
        paths.into_iter().filter_map(|(is_reached, path)| is_reached.then_some(path)).collect()
    }

    /// Returns whether the watcher is running and waits for a future revision.
    pub fn waits_for_future(&self, replay: &Replay) -> bool {
        let newest = replay.member(self.node).revision;
        self.ended.is_none() && self.options.from.is_some_and(|from| from > newest)
    }

    /// Returns whether the watcher is running, but has not reported the newest revision of its
    /// member.
    ///
    /// Watchers that wait for a future revision are excluded.
    pub fn is_behind(&self, replay: &Replay) -> bool {
        let newest = replay.member(self.node).revision;
        self.ended.is_none() && !self.waits_for_future(replay) && self.next <= newest
    }
}

/// Returns whether a change is compacted, and was replaced within its revision (`WAT-10`).
fn may_be_left_out(replay: &Replay, change: &Change) -> bool {
    let (revision, _) = change.at;
    Some(revision) <= replay.model.compacted()
        && replay.model.find(&change.key, revision).any(|later| later.at > change.at)
}

/// Returns whether a record has only a key and a mod revision, as for a deletion.
fn is_tombstone(kv: &Kv) -> bool {
    kv.value.is_empty() && kv.create.get() == 0 && kv.version == 0
}

impl fmt::Display for WatcherCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, options, first, next, .. } = self;
        write!(
            f,
            "the watcher of {options:?} at member {node}, first revision {first}, next {next}"
        )
    }
}
