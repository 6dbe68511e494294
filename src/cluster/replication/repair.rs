//! Finds corruption in the history files, and fetches the lost values from other members.
//!
//! ```text
//!   a read or the scrub ─► corrupt positions ─► stubs among them ─► FetchRecords, to each peer
//!                                                                    in turn
//!   the next snapshot rewrites the file  ◄─  the values are in memory again  ◄─  Records
//! ```
//!
//! A stub is a record that holds its value's length and CRC in place of the value. A fetched value
//! is accepted only if it matches both. The values of a corrupt block are not evicted, because
//! memory has the only good copy on this member. If no peer has a value, the corrupt file stays as
//! it is, and the next read or scrub tries again.
//!
//! This module alone tells a value that *cannot be read now* from one that is *lost*. A value is
//! lost if this member has read wrong bytes for it, and every other member has answered that it
//! lacks the value too. An error of the operating system, a member that is unreachable, and a
//! member that cannot tell yet all leave the question open.
//!
//! Corruption that is reported during a repair waits for the next repair. Readers and the scrub
//! therefore cannot prolong a repair by reporting the same blocks again and again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::RaftReplica;
use super::ServingState;
use super::context::Context;
use super::loss_timer::LossTimer;
use super::snapshots::Snapshots;
use super::value_reads::{ReadFailure, ValueReads};
use crate::base::codec::byte_strings;
use crate::base::ids::{BootId, NodeId};
use crate::base::time::Instant;
use crate::cluster::envelope::{EnvelopeBody, FetchedRecords, MAX_FETCHED_RECORDS};
use crate::cluster::io::Output;
use crate::error::Error;
use crate::mvcc::{Mvcc, Position, Record};
use crate::state_machine::StateMachine;

/// A repair pauses after restoring this many bytes, until a snapshot has saved the restored values.
const MAX_UNSAVED_REPAIR_BYTES: usize = 64 << 20;

/// The bit that is set in the id of each request of a repair. Snapshot transfers use the same
/// message with other ids.
const REPAIR_REQUEST: u64 = 1 << 63;

/// The progress of the scrub and of repairs. See the module documentation.
#[derive(Debug)]
pub struct Repair {
    /// The corruption that the current repair has not handled yet.
    corrupt: CorruptRanges,
    /// The corruption that the next repair will handle.
    reported: CorruptRanges,
    /// Whether some of the reported corruption was unknown before.
    has_new_corruption: bool,
    is_running: bool,
    /// The number of repairs that have ended.
    ended: u64,
    fetch: Option<RepairFetch>,
    /// The id of the last `FetchRecords` request.
    last_request: u64,
    /// The timeout after which a fetch asks the next peer.
    timer: LossTimer,
    /// Whether to request a snapshot when the repair ends. The snapshot rewrites the corrupt files.
    needs_snapshot: bool,
    /// The size of the values that were restored since a repair has last requested a snapshot.
    unsaved_bytes: usize,
    /// Whether the repair is paused until a snapshot has saved the restored values.
    is_paused: bool,
    /// The number of values that the current repair has restored.
    restored: u64,
    /// The number of values that the current repair has added to `lost`.
    newly_lost: u64,
    /// The values that no other member supplies. Each of them has a stub in a corrupt file, so the
    /// size of the index bounds this map.
    lost: BTreeMap<Position, Loss>,
    /// The number of the latest step of the scrub, which is the slow check of all history files.
    scrub_step: u64,
    /// When the last step of the scrub ended. `None` while a step runs.
    scrubbed_at: Option<Instant>,
}

/// Why no other member supplies a value.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// All other members have answered that they lack it.
    Corrupt,
    /// The leader has freed the record, so the state of the cluster no longer needs it.
    Freed,
}

/// Ranges of corrupt record positions, as a map from each range's start to its end.
#[derive(Debug, Default)]
struct CorruptRanges(BTreeMap<Position, Position>);

impl CorruptRanges {
    fn add(&mut self, range: Range<Position>) {
        let end = self.0.entry(range.start).or_insert(range.end);
        *end = range.end.max(*end);
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Counts the corruption found and the values restored since the node was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    pub corruptions: u64,
    pub restored_values: u64,
}

/// A running fetch of the missing values in one range of positions. It asks one peer at a time.
#[derive(Debug)]
struct RepairFetch {
    /// The positions whose values are not restored. A restored value never returns to this set,
    /// even if it is evicted again.
    missing: BTreeSet<Position>,
    /// The members that may still supply the values. The current request went to the last member in
    /// this list.
    peers: Vec<NodeId>,
    /// The positions for which that member has not answered yet, in ascending order.
    asked: Vec<Position>,
    /// Whether each member so far has given a final answer.
    is_conclusive: bool,
    /// The positions whose records the leader has freed.
    freed: BTreeSet<Position>,
}

impl RepairFetch {
    fn next_peer(&mut self) {
        self.peers.pop();
        self.asked = self.missing.iter().copied().collect();
    }

    /// Returns why a missing value is lost, or `None` if a member may still have it.
    fn loss(&self, position: Position) -> Option<Loss> {
        if self.freed.contains(&position) {
            return Some(Loss::Freed);
        }
        self.is_conclusive.then_some(Loss::Corrupt)
    }
}

impl Repair {
    pub fn new(boot: BootId, now: Instant, election_timeout: Duration) -> Self {
        Self {
            corrupt: CorruptRanges::default(),
            reported: CorruptRanges::default(),
            has_new_corruption: false,
            is_running: false,
            ended: 0,
            fetch: None,
            last_request: REPAIR_REQUEST | u64::from(boot.count) << 31,
            timer: LossTimer::new(now, election_timeout),
            needs_snapshot: false,
            unsaved_bytes: 0,
            is_paused: false,
            restored: 0,
            newly_lost: 0,
            lost: BTreeMap::new(),
            // Start the scrub at a step that depends on the boot id. Otherwise a member that
            // restarts often would only ever check its first files.
            scrub_step: boot.get() % (1 << 31),
            scrubbed_at: Some(now),
        }
    }

    /// Returns the value that `ended` will have after the repairs have handled all corruption
    /// reported so far.
    fn awaited(&self) -> u64 {
        self.ended + u64::from(self.is_running) + u64::from(!self.reported.is_empty())
    }

    /// Returns whether a value is lost, after this member has failed to read it with `error`.
    fn is_lost(&self, position: Position, error: &Error) -> bool {
        match self.lost.get(&position) {
            Some(Loss::Corrupt) => error.is_corrupt(),
            // The member would otherwise wait for a bad sector forever, although it can heal
            // without any loss.
            Some(Loss::Freed) => !error.is_exhausted(),
            None => false,
        }
    }

    /// Starts the next step of the scrub if it is due. Runs once per tick.
    fn scrub_if_due(&mut self, cx: &mut Context, mvcc: &Mvcc) {
        let Some(files) = mvcc.files() else { return };
        let steps = u32::try_from(files.scrub_steps()).unwrap_or(u32::MAX).max(1);
        let interval = cx.settings.scrub_interval / steps;
        if self.scrubbed_at.is_some_and(|at| cx.now.since(at) >= interval) {
            self.scrubbed_at = None;
            self.scrub_step += 1;
            cx.push(Output::Scrub { files, step: self.scrub_step });
        }
    }

    pub fn on_scrubbed(&mut self, now: Instant) {
        self.scrubbed_at = Some(now);
    }

    /// Returns whether a request for records belongs to a repair, and not to a snapshot transfer.
    pub fn is_own_request(request: u64) -> bool {
        request & REPAIR_REQUEST != 0
    }

    /// Waits longer for the current request, because records from this member are still arriving.
    pub fn postpone_request(&mut self, now: Instant, from: NodeId) {
        if self.fetch.as_ref().is_some_and(|fetch| fetch.peers.last() == Some(&from)) {
            self.timer.postpone(now);
        }
    }

    /// Asks the current peer for the values for which it has not answered yet.
    ///
    /// Ends the fetch if no value is missing, or if no peer is left to ask.
    fn ask(&mut self, cx: &mut Context) {
        let Some(fetch) = &mut self.fetch else { return };
        let Some(&to) = fetch.peers.last().filter(|_| !fetch.asked.is_empty()) else {
            for &position in &fetch.missing {
                if let Some(loss) = fetch.loss(position) {
                    self.newly_lost += u64::from(self.lost.insert(position, loss).is_none());
                }
            }
            self.fetch = None;
            return;
        };
        self.last_request += 1;
        self.timer.start_step(cx.now);
        let positions = fetch.asked.iter().copied().collect();
        cx.send(to, &EnvelopeBody::FetchRecords { request: self.last_request, positions });
    }

    /// Starts to fetch the first records of the first corrupt range.
    fn start_fetch(&mut self, cx: &mut Context, mvcc: &Mvcc) {
        let Some((start, end)) = self.corrupt.0.pop_first() else { return };
        let records = mvcc.records_in(&(start..end), MAX_FETCHED_RECORDS);
        let Some(cut) = records.last().map(Record::next_position) else { return };
        if records.len() == MAX_FETCHED_RECORDS {
            self.corrupt.add(cut..end);
        }
        // The repair asks the peers in reverse list order: first the leader, then the members that
        // respond, and finally the members that count as lost.
        let mut peers = cx.peers.others();
        peers.sort_by_key(|id| (Some(*id) == cx.role.leader, !cx.has_stopped_answering(*id)));
        let stubs = records.iter().filter(|record| record.is_stub());
        let asked: Vec<_> = stubs.map(Record::position).collect();
        self.fetch = Some(RepairFetch {
            missing: asked.iter().copied().collect(),
            peers,
            asked,
            is_conclusive: true,
            freed: BTreeSet::new(),
        });
        self.ask(cx);
    }

    fn report_end(&mut self, cx: &mut Context) {
        let restored = std::mem::take(&mut self.restored);
        let lost = std::mem::take(&mut self.newly_lost);
        cx.counters.repairs.restored_values += restored;
        if restored > 0 {
            cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, restored, "restored values from other members");
            });
        }
        if lost > 0 {
            cx.report(move |cluster, member| {
                tracing::error!(
                    %cluster, member, lost, "no member has supplied the corrupt values"
                );
            });
        }
    }
}

/// Scrubs the history files, and restores their corrupt values.
pub struct RepairHandler<'a> {
    cx: &'a mut Context,
    machine: &'a mut StateMachine,
    values: &'a mut ValueReads,
    repair: &'a mut Repair,
    snapshots: &'a mut Snapshots,
}

impl<'a> RepairHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, values, .. } = serving;
        let RaftReplica { repair, snapshots, .. } = replica;
        Self { cx, machine, values, repair, snapshots }
    }

    /// Continues the repair and the scrub. Runs once per tick.
    pub fn tick(&mut self) {
        self.collect_corruption();
        self.advance_repair();
        self.values.resume(self.repair.ended);
        if self.snapshots.has_own_files(self.cx, self.machine) {
            self.repair.scrub_if_due(self.cx, self.machine.mvcc());
        }
    }

    /// Starts the repair of the corruption that a read has found. `missing` lists the values that
    /// the read still lacks.
    pub fn on_read_failed(&mut self, mut missing: Vec<Position>, error: &Error) -> ReadFailure {
        self.collect_corruption();
        missing.retain(|position| self.repair.is_lost(*position, error));
        if missing.is_empty() {
            ReadFailure::Passing { awaited_repairs: self.repair.awaited() }
        } else {
            ReadFailure::Lost(missing)
        }
    }

    /// Collects the corruption that other threads have found in the history files, and starts
    /// repairing it.
    pub fn collect_corruption(&mut self) {
        let Some(corruption) = self.machine.mvcc().files().map(|files| files.take_corruption())
        else {
            return;
        };
        // Skip the repair if the files belong to a previous member on this node. Such files are set
        // aside.
        if !self.snapshots.has_own_files(self.cx, self.machine) {
            return;
        }
        let repair = &mut self.repair;
        for range in corruption.ranges {
            repair.reported.add(range);
        }
        if let Some(reason) = corruption.new {
            repair.has_new_corruption = true;
            self.cx.counters.repairs.corruptions += 1;
            self.cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, reason, "a file is corrupt: repairing");
            });
        }
        self.advance_repair();
    }

    /// Continues the repair. Runs once per tick, and after each response.
    fn advance_repair(&mut self) {
        /// The number of ranges to examine in one call, if they need no fetch.
        const MAX_RANGES: usize = 16;
        let Self { cx, repair, machine, snapshots, .. } = self;
        if !repair.is_running {
            repair.is_running = true;
            repair.corrupt.0.append(&mut repair.reported.0);
            repair.needs_snapshot |= std::mem::take(&mut repair.has_new_corruption);
        }

        if let Some(fetch) = &mut repair.fetch
            && repair.timer.expire(cx)
        {
            fetch.is_conclusive = false;
            fetch.next_peer();
            repair.ask(cx);
        }

        if repair.unsaved_bytes >= MAX_UNSAVED_REPAIR_BYTES && !snapshots.is_saving_repair() {
            snapshots.is_repair_unsaved = true;
            repair.is_paused = true;
            repair.unsaved_bytes = 0;
        }
        repair.is_paused &= snapshots.is_saving_repair();
        let may_fetch = !repair.is_paused && repair.unsaved_bytes < MAX_UNSAVED_REPAIR_BYTES;
        for _ in 0..MAX_RANGES {
            if may_fetch && repair.fetch.is_none() {
                repair.start_fetch(cx, machine.mvcc());
            }
        }

        if repair.fetch.is_none() && repair.corrupt.is_empty() {
            repair.is_running = false;
            repair.ended += 1;
            repair.report_end(cx);
            if !machine.mvcc().files().is_some_and(|files| files.is_corrupt()) {
                repair.lost.clear();
            }
            snapshots.is_repair_unsaved |= std::mem::take(&mut repair.needs_snapshot);
            repair.unsaved_bytes = 0;
        }
    }

    /// Handles records that another member has sent for a repair.
    pub fn on_records(&mut self, from: NodeId, request: u64, records: &FetchedRecords) {
        let Self { cx, repair, machine, .. } = self;
        repair.postpone_request(cx.now, from);
        let Some(fetch) = &mut repair.fetch else { return };
        if fetch.peers.last() != Some(&from) || request != repair.last_request {
            return;
        }

        let mut answered = 0;
        let mut restored = 0;
        for (position, record) in fetch.asked.iter().zip(byte_strings(&records.items)) {
            answered += 1;
            if machine.reload(record) {
                restored += 1;
                repair.unsaved_bytes += record.len();
                repair.lost.remove(position);
                fetch.missing.remove(position);
            } else if record.is_empty() && records.is_final && Some(from) == cx.role.leader {
                fetch.freed.insert(*position);
            }
        }
        fetch.is_conclusive &= records.is_final && answered > 0;
        repair.restored += restored;
        if restored > 0 {
            repair.needs_snapshot = true;
            // A quick response without values says nothing about the link to the next peer.
            repair.timer.finish_step(cx);
        }

        // If the size limit has cut the response short, ask the same peer for the rest.
        fetch.asked.drain(..answered);
        if fetch.asked.is_empty() || answered == 0 {
            fetch.next_peer();
        }
        repair.ask(cx);
        self.advance_repair();
        // The other reads wait for the next tick. A read that keeps failing would otherwise be
        // repeated as fast as the peers answer.
        if restored > 0 {
            self.values.resume(self.repair.ended);
        }
    }
}
