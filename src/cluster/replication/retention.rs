//! Automatic compaction: how much history is retained, and when the rest is compacted and freed.
//!
//! Every member regularly records the current revision. Only the leader acts on these samples: it
//! proposes an ordinary compaction, as a write of its own. A new leader can continue at once,
//! because it has its own samples. If a compaction fails, the leader proposes another one.
//!
//! ```text
//!   revision   ..  80    90    100   110   120 (now)
//!   time       ..  8:00  8:10  8:20  8:30  8:40      time: 30 min   ─► compact at 90
//!                                                    revisions: 25  ─► compact at 95
//!                                                    both           ─► compact at 90 (lower)
//!   history    ..  4 MB  3 MB  2 MB  1 MB  0 MB      bytes: 2 MB    ─► compact at 105 in any case
//! ```
//!
//! # Limits that the user has not chosen
//!
//! Memory, the quota and the disk can each force a compaction of history that the time or the count
//! retains. The member then has an alarm until the settings would have discarded that history too.
//! Old values move to the disk, so only the keys and the index count as memory.
//!
//! # Room for live data
//!
//! The quota limits the live data. The history, including old versions that slow readers still
//! need, may use only the rest of the quota ([`history_room`]). So the history never causes a write
//! to be rejected. The exception is a policy without any limit, under which the history counts
//! toward the quota (`requests/quota.rs`).
//!
//! The history that is kept only for watchers has a lower limit, `max_watch_history_bytes`, because
//! a consumer that never reads is common. No compaction waits for a watcher
//! ([`GarbageCollector::physically_compacted`]).
//!
//! The node thread frees compacted versions in its idle time. If too many of them accumulate, the
//! threads that apply writes help ([`GarbageCollector::assist`]), so that memory does not
//! grow further.
//!
//! Garbage collection runs under the driver lock, so the store has one writer at a time, and the
//! simulator can replay it. A thread of its own would slow down writes, because both threads would
//! lock the history exclusively and change the same leaves.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use super::ServingState;
use super::context::Context;
use super::disk::DiskState;
use crate::base::application_code::log_event;
use crate::base::escaped::Escaped;
use crate::base::ids::Revision;
use crate::base::log_limit::LogLimit;
use crate::base::time::{Instant, nanos};
use crate::mvcc::watch::WatchHub;
use crate::mvcc::{GcLimits, Mvcc};
use crate::requests::{PendingWrites, WriteOwner};
use crate::state_machine::{Command, EncodedCommand, StateMachine};

/// How often to check whether a compaction is due. A short retention time shortens the interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often the current revision is sampled during one retention time.
pub const TIME_SAMPLES: u32 = 10;

/// The history may always use `quota_bytes / MIN_ROOM_DIVISOR` bytes, however large the live data
/// is. With less room, every write would need a compaction.
const MIN_ROOM_DIVISOR: u64 = 16;

/// The history is compacted if the keys take more than this part of the memory budget. The rest is
/// for values and buffers.
const KEY_MEMORY_DIVISOR: u64 = 2;

/// The history may always have the size of this part of the memory budget, even if the live keys
/// take all memory. That is also its default size under a budget.
const MIN_MEMORY_DIVISOR: u64 = 8;

/// Sets the amount of garbage at which writes start to help GC. This threshold is the maximum
/// history size divided by this number. One compaction discards about that much. Writes help at the
/// maximum rate at three times the threshold.
const GARBAGE_DIVISOR: u64 = 4;

/// When writes help GC, they examine up to this many old records for each record that they add. On
/// average, GC must examine two records to free one.
const ASSIST_FACTOR: usize = 4;

/// The maximum number of records to examine at a time when writes help to free garbage. This takes
/// a few milliseconds. Only an iteration that has written a thousand records reaches the maximum.
const MAX_ASSIST: usize = 4096;

/// How long GC waits after a compaction before it defragments the memory. Defragmenting copies most
/// of the remaining records, which is wasted work if the next compaction frees many of them.
const DEFRAGMENT_DELAY: Duration = Duration::from_secs(3);

/// GC defragments for a few seconds once per `DEFRAGMENT_PERIOD`, even if compactions never pause
/// for `DEFRAGMENT_DELAY`.
const DEFRAGMENT_PERIOD: Duration = Duration::from_secs(60);

/// How much history is retained. Without a limit, all of it is retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// The number of retained revisions before the current one.
    pub revisions: Option<u64>,
    /// How long a revision is retained after a newer one has replaced it.
    pub time: Option<Duration>,
    /// The maximum size of superseded versions in bytes. It overrides the other two limits.
    pub bytes: Option<u64>,
    /// The memory budget of the node, if it limits the history in place of `bytes`.
    pub memory_bytes: Option<u64>,
}

impl RetentionPolicy {
    /// Returns whether only explicit compactions discard history.
    pub fn retains_all(&self) -> bool {
        *self == Self::default()
    }
}

/// A resource that can force a shorter history than the policy asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryLimit {
    Memory,
    Quota,
    Disk,
}

impl fmt::Display for HistoryLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Memory => "the memory budget",
            Self::Quota => "the free part of the quota",
            Self::Disk => "the free space on the disk",
        })
    }
}

/// The state of the store's history at the time of a check.
#[derive(Clone, Copy, Debug)]
struct HistoryStats {
    now: Instant,
    revision: Revision,
    compacted: Revision,
    /// The revision to compact at if the history is too large, or `None` otherwise.
    oversized: Option<Revision>,
}

/// The samples and the state of automatic compaction. See the module documentation.
#[derive(Debug, Default)]
pub struct Retention {
    policy: RetentionPolicy,
    /// When to next check the history against `policy.revisions` and `policy.time`.
    next_check: Instant,
    /// The revision that was current at each sampled time, oldest first. Only the first sample can
    /// be older than the retention time.
    pub time_samples: VecDeque<TimeSample>,
    proposed: Option<ProposedCompaction>,
    /// When this member last tried to halve the history because its disk was short of space.
    halved_at: Instant,
    /// The last compaction that a resource has forced, while the policy retains its revision.
    forced: Option<ForcedCompaction>,
    /// Limits the warnings that a resource shortens the history.
    warnings: LogLimit,
    watcher_scan: Option<WatcherScan>,
    /// The compacted revision that GC has last seen.
    seen_compaction: Option<Revision>,
    /// When GC first saw the revision in `seen_compaction`.
    compaction_seen_at: Instant,
    /// Whether the last log message about the quota said that the store is nearly full.
    is_nearly_full: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct TimeSample {
    taken_at: Instant,
    revision: Revision,
}

/// An automatic compaction that this member has proposed, and that is not applied yet.
#[derive(Clone, Copy, Debug)]
struct ProposedCompaction {
    revision: Revision,
    deadline: Instant,
}

#[derive(Clone, Copy, Debug)]
struct ForcedCompaction {
    revision: Revision,
    limit: HistoryLimit,
}

/// The result and the time of the last search for the slowest watcher.
#[derive(Clone, Copy, Debug)]
struct WatcherScan {
    compacted: Revision,
    scanned_at: Instant,
    oldest_unread: Option<Revision>,
}

impl Retention {
    pub fn new(policy: RetentionPolicy) -> Self {
        Self { policy, ..Self::default() }
    }

    /// Records a sample. Returns the revision to compact at, if a compaction is due.
    fn next_compaction(&mut self, stats: HistoryStats, is_leader: bool) -> Option<Revision> {
        if let Some(proposed) = self.proposed
            && (stats.compacted >= proposed.revision
                || proposed.deadline <= stats.now
                || !is_leader)
        {
            self.proposed = None;
        }

        let is_due = stats.now >= self.next_check;
        if is_due {
            let interval = self.policy.time.map_or(CHECK_INTERVAL, |time| time / TIME_SAMPLES);
            self.next_check = stats.now.after(interval.min(CHECK_INTERVAL));
            self.add_time_sample(stats);
            self.forced = self.forced.filter(|forced| self.is_early(forced.revision, stats));
        }

        if !is_leader || self.proposed.is_some() {
            return None;
        }
        let by_count_and_time =
            if is_due { self.compactable_by_count_and_time(stats) } else { None };
        let at = by_count_and_time.max(stats.oversized)?;
        (at > stats.compacted).then_some(at)
    }

    fn add_time_sample(&mut self, stats: HistoryStats) {
        let Some(time) = self.policy.time else { return };
        let age = |sample: &TimeSample| stats.now.since(sample.taken_at);
        if self.time_samples.back().is_none_or(|last| age(last) >= time / TIME_SAMPLES) {
            self.time_samples
                .push_back(TimeSample { taken_at: stats.now, revision: stats.revision });
        }
        while self.time_samples.get(1).is_some_and(|second| age(second) >= time) {
            self.time_samples.pop_front();
        }
    }

    /// Returns the revision to compact at according to the count and time limits. If both limits
    /// are set, returns the lower revision.
    fn compactable_by_count_and_time(&self, stats: HistoryStats) -> Option<Revision> {
        let by_count = self.policy.revisions.map(|count| {
            let upto = stats.revision.get().saturating_sub(count);
            // Compact in steps of a tenth of the limit, not at every write.
            let step = (count / 10).max(1);
            if upto < stats.compacted.get().saturating_add(step) { 0 } else { upto }
        });
        let by_time = self.policy.time.map(|time| {
            let first =
                self.time_samples.front().filter(|sample| stats.now.since(sample.taken_at) >= time);
            first.map_or(0, |sample| sample.revision.get())
        });
        by_count.into_iter().chain(by_time).min().filter(|upto| *upto > 0).map(Revision::new)
    }

    /// Returns whether a compaction at `revision` discards what the count or the time retains.
    ///
    /// The age of the revisions before the first sample is unknown, so they do not count.
    fn is_early(&self, revision: Revision, stats: HistoryStats) -> bool {
        let later = stats.revision.get().saturating_sub(revision.get());
        self.policy.revisions.is_some_and(|count| later < count)
            || self.time_samples.front().is_some_and(|sample| sample.revision < revision)
    }

    /// Returns the resource because of which the history is shorter than the policy asks for.
    pub fn short_history(&self) -> Option<HistoryLimit> {
        self.forced.map(|forced| forced.limit)
    }

    /// Proposes a compaction if the history exceeds its limits. Runs at least once per tick.
    ///
    /// Normally only the leader proposes. A follower does so too if the history does not fit on its
    /// disk. A member without room halves the history, at most once per election timeout.
    pub fn compact_if_due(
        &mut self,
        cx: &mut Context,
        mvcc: &Mvcc,
        disk: &DiskState,
        writes: &mut PendingWrites,
    ) {
        if self.policy.retains_all() {
            return;
        }
        let mut fitting = disk.fitting_history_bytes(cx, mvcc);
        if disk.needs_compaction(cx) && cx.now.since(self.halved_at) >= cx.settings.election {
            // Lower the limit to 2/3 of the current size. A compaction keeps 3/4 of the limit, so
            // this halves the history.
            fitting = Some(mvcc.history_bytes() / 3 * 2);
            self.halved_at = cx.now;
        }
        let fitting = fitting.unwrap_or(u64::MAX).max(cx.settings.disk_margin_bytes / 16);
        let max_bytes = self.max_history_bytes(cx, mvcc).min(fitting);
        let may_propose = cx.is_leader() || mvcc.history_bytes() > fitting;

        let stats = HistoryStats {
            now: cx.now,
            revision: mvcc.revision(),
            compacted: mvcc.compacted().unwrap_or_default(),
            // Compact to three quarters of the limit, so that not every write needs a compaction.
            oversized: (mvcc.history_bytes() > max_bytes)
                .then(|| mvcc.oldest_within(max_bytes / 4 * 3)),
        };
        let Some(revision) = self.next_compaction(stats, may_propose) else { return };
        // If there are too many pending writes, the next check tries again.
        let is_queued = writes.push_internal(
            cx,
            WriteOwner::Internal,
            EncodedCommand::new(&Command::Compact { revision }),
        );
        if is_queued {
            log_event(move || tracing::debug!(%revision, "proposed an automatic compaction"));
            self.proposed = Some(ProposedCompaction {
                revision,
                deadline: cx.now.after(cx.settings.give_up_timeout()),
            });
            if stats.oversized == Some(revision) && self.policy.bytes != Some(max_bytes) {
                let limit = if max_bytes == fitting {
                    HistoryLimit::Disk
                } else if max_bytes == history_room(cx, mvcc) {
                    HistoryLimit::Quota
                } else {
                    HistoryLimit::Memory
                };
                let forced = ForcedCompaction { revision, limit };
                self.report_short_history(cx, disk, stats, forced, max_bytes);
            }
        }
    }

    /// Warns if this member compacts history that the settings would retain, and raises the alarm.
    fn report_short_history(
        &mut self,
        cx: &Context,
        disk: &DiskState,
        stats: HistoryStats,
        forced: ForcedCompaction,
        max_history_bytes: u64,
    ) {
        let ForcedCompaction { revision, limit } = forced;
        let is_early = self.is_early(revision, stats);
        if is_early {
            self.forced = Some(forced);
        }
        if !(is_early || limit == HistoryLimit::Disk) || !self.warnings.allows(cx.now) {
            return;
        }
        let free_bytes = disk.free_bytes;
        cx.report(move |cluster, member| match limit {
            HistoryLimit::Disk => tracing::warn!(
                %cluster, member, %revision, max_history_bytes, free_bytes,
                "the disk is short of space: compacting the history of all members early"
            ),
            HistoryLimit::Memory | HistoryLimit::Quota => tracing::warn!(
                %cluster, member, %revision, max_history_bytes, limit = %Escaped(&limit),
                "compacting history that the settings retain"
            ),
        });
    }

    /// Reports when the live data approaches the quota, so that the warning comes before writes
    /// fail.
    pub fn report_quota(&mut self, cx: &Context, mvcc: &Mvcc) {
        let quota_bytes = cx.settings.quota_bytes;
        let live_bytes = mvcc.live_bytes();
        // Warn at 12/16 of the quota, but clear the warning only below 11/16, so that the state
        // does not flap.
        let sixteenths = if self.is_nearly_full { 11 } else { 12 };
        let is_nearly_full = live_bytes >= quota_bytes / 16 * sixteenths;
        if self.is_nearly_full == is_nearly_full {
            return;
        }
        self.is_nearly_full = is_nearly_full;
        cx.report(move |cluster, member| {
            if is_nearly_full {
                tracing::warn!(
                    %cluster, member, live_bytes, quota_bytes, "the store is nearly full"
                );
            } else {
                tracing::info!(
                    %cluster, member, live_bytes, quota_bytes, "the store has space again"
                );
            }
        });
    }

    /// Returns the size of the history above which a compaction is due.
    fn max_history_bytes(&self, cx: &Context, mvcc: &Mvcc) -> u64 {
        let in_memory = self.policy.memory_bytes.map(|budget| history_within_budget(mvcc, budget));
        self.policy.bytes.into_iter().chain(in_memory).fold(history_room(cx, mvcc), u64::min)
    }

    /// Returns the limits of a GC step that inspects about `work` records.
    fn gc_limits(
        &mut self,
        cx: &Context,
        mvcc: &Mvcc,
        watch_hub: &WatchHub,
        work: usize,
    ) -> GcLimits {
        // Compute how many revisions a pinned read or a watcher may fall behind before GC frees the
        // history that it needs.
        let oldest = mvcc.oldest_within(history_room(cx, mvcc));
        let fitting = mvcc.revision().get().saturating_sub(oldest.get());
        let max_pinned_revisions = fitting.min(cx.settings.max_pinned_revisions);

        let mut oldest_watched = None;
        if let Some(compacted) = mvcc.compacted()
            && !mvcc.is_gc_complete()
        {
            let oldest = mvcc.oldest_within_garbage(cx.settings.max_watch_history_bytes);
            let min_protected = mvcc.min_protected_revision(max_pinned_revisions).max(oldest);
            let watched = self.oldest_watched(cx, compacted, min_protected, watch_hub);
            // GC also keeps the state just before `oldest_watched`, because watch events can
            // include previous values. So use at least `oldest.next()`, to avoid keeping the state
            // before `oldest`. That state exceeds the size limit. It may be huge, because one
            // revision can delete all keys.
            oldest_watched = watched.map(|watched| watched.max(oldest.next()));
        }

        if self.seen_compaction != mvcc.compacted() {
            self.seen_compaction = mvcc.compacted();
            self.compaction_seen_at = cx.now;
        }
        let defragments = may_defragment(cx.now, self.compaction_seen_at);
        GcLimits { work, max_pinned_revisions, oldest_watched, defragments }
    }

    /// Returns the revision up to which each compacted record is either freed or kept for a
    /// watcher.
    fn collected_or_watched(&self, mvcc: &Mvcc) -> Option<Revision> {
        let collected = mvcc.collected();
        let next = collected.map(Revision::next);
        let is_reached = |scan: &WatcherScan| {
            scan.oldest_unread.is_some_and(|oldest_unread| Some(oldest_unread) <= next)
        };
        collected.max(self.watcher_scan.filter(is_reached).map(|scan| scan.compacted))
    }

    /// Returns the oldest revision, from `min_protected` on, that a watcher has not read yet.
    ///
    /// The search visits all watchers, so its result is reused during one tick. This is safe: a new
    /// watcher cannot start at a compacted revision, and existing watchers only advance.
    fn oldest_watched(
        &mut self,
        cx: &Context,
        compacted: Revision,
        min_protected: Revision,
        watch_hub: &WatchHub,
    ) -> Option<Revision> {
        let scan = self.watcher_scan.filter(|scan| {
            scan.compacted == compacted
                && cx.now.since(scan.scanned_at) < cx.settings.tick
                && scan.oldest_unread.is_none_or(|oldest_unread| oldest_unread >= min_protected)
        });
        let scan = scan.unwrap_or_else(|| {
            let oldest_unread = watch_hub.oldest_unread(min_protected);
            WatcherScan { compacted, scanned_at: cx.now, oldest_unread }
        });
        self.watcher_scan = Some(scan);
        scan.oldest_unread
    }
}

/// Frees compacted versions, except those that readers and watchers still need, and evicts values.
pub struct GarbageCollector<'a> {
    cx: &'a Context,
    retention: &'a mut Retention,
    machine: &'a mut StateMachine,
    watch_hub: &'a WatchHub,
}

impl<'a> GarbageCollector<'a> {
    pub fn new(serving: &'a mut ServingState) -> Self {
        let ServingState { cx, retention, machine, watch_hub, .. } = serving;
        Self { cx, retention, machine, watch_hub }
    }

    /// Runs one GC step, which inspects about `work` records. Returns whether more are left.
    ///
    /// The event loop calls this between two rounds of `handle` and `poll`, when it has time.
    pub fn collect(&mut self, work: usize) -> bool {
        let limits = self.retention.gc_limits(self.cx, self.machine.mvcc(), self.watch_hub, work);
        // Collect garbage before evicting values, because evicting a value that is about to be
        // freed would be wasted work.
        if self.machine.collect_garbage(limits) {
            return true;
        }
        self.machine.evict(self.cx.settings.value_memory_bytes, work)
    }

    /// Frees garbage and evicts values if too much of either has accumulated. It works faster than
    /// writes add them.
    ///
    /// The event loop calls this before each iteration.
    pub fn assist(&mut self) {
        let written = self.machine.take_written_records();
        let work = if written > 0 { self.assist_work(written).min(MAX_ASSIST) } else { 0 };
        if work > 0 {
            let limits =
                self.retention.gc_limits(self.cx, self.machine.mvcc(), self.watch_hub, work);
            self.machine.collect_garbage(GcLimits { defragments: false, ..limits });
            self.machine.evict(self.max_value_bytes(), work);
        }
    }

    /// Returns how many records to inspect after `written` records were written.
    ///
    /// The result grows gradually with the amount of garbage, so that many writes are delayed
    /// briefly, instead of a few writes for a long time.
    fn assist_work(&self, written: usize) -> usize {
        let mvcc = self.machine.mvcc();
        let max = written * ASSIST_FACTOR;
        if mvcc.value_bytes() > self.max_value_bytes() {
            return max;
        }
        let step = (self.retention.max_history_bytes(self.cx, mvcc) / GARBAGE_DIVISOR).max(1);
        let excess = mvcc.garbage_bytes().saturating_sub(step).min(2 * step);
        let work = (max as u128 * u128::from(excess)).div_ceil(2 * u128::from(step));
        usize::try_from(work).unwrap_or(max)
    }

    fn max_value_bytes(&self) -> u64 {
        let settings = &self.cx.settings;
        settings.value_memory_bytes.saturating_add(settings.snapshot_log_bytes / 16)
    }

    /// Returns the revision up to which a physical compaction is complete on this member.
    pub fn physically_compacted(&self) -> Option<Revision> {
        self.retention.collected_or_watched(self.machine.mvcc())
    }
}

fn may_defragment(now: Instant, compacted_at: Instant) -> bool {
    let until_next_period = nanos(DEFRAGMENT_PERIOD) - now.nanos() % nanos(DEFRAGMENT_PERIOD);
    now.since(compacted_at) >= DEFRAGMENT_DELAY || until_next_period <= nanos(DEFRAGMENT_DELAY)
}

/// Returns the maximum size of the history: the part of the quota that live data does not use.
///
/// This also limits what a slow reader can keep in memory.
fn history_room(cx: &Context, mvcc: &Mvcc) -> u64 {
    let quota = cx.settings.quota_bytes;
    quota.saturating_sub(mvcc.live_bytes()).max(quota / MIN_ROOM_DIVISOR)
}

/// Estimates the size of the history at which the keys fill their part of the memory `budget`.
///
/// Compacted records count in both the size and the memory, so the estimate does not depend on how
/// far garbage collection has come.
fn history_within_budget(mvcc: &Mvcc, budget: u64) -> u64 {
    let old_bytes = u128::from(mvcc.history_bytes() + mvcc.garbage_bytes());
    let allowed = u128::from(budget / KEY_MEMORY_DIVISOR);
    let fitting = old_bytes * allowed / u128::from(mvcc.key_memory_bytes().max(1));
    u64::try_from(fitting).unwrap_or(u64::MAX).max(budget / MIN_MEMORY_DIVISOR)
}

#[cfg(test)]
mod tests;
