//! The output of scripts.

use std::fmt::Write as _;
use std::path::PathBuf;

use super::machines::VOTE_KINDS;
use super::{ClusterScript, OpenSession, ScriptArgs, ScriptResult};
use quorate::internals::{
    ConsensusRole, Core, HardState, LeaseFilter, LogWrite, Output, Record, Ticket, byte_strings,
};
use quorate::members::MemberState;
use quorate::watch::{WatchBatch, WatchEnd};
use quorate::{Event, EventKind, KeyValue, NodeId, Revision};
use quorate_sim::GENESIS_INDEX;
use quorate_sim::network::HeldEnvelope;
use quorate_sim::node::{HISTORY, ProcessState, SimNode};
use quorate_sim::trace::TraceEvent;
use quorate_sim::world::World;

/// The most recently printed state of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PrintedState {
    /// The term in which the member leads.
    leads: Option<u64>,
    /// The index of the newest snapshot; `None` while the member is down.
    snapshot: Option<u64>,
    /// The batch that waits for the stalled disk.
    writing: Option<Ticket>,
}

impl PrintedState {
    /// Updates the printed state of a member, and adds a line to `lines` for each change.
    fn update(&mut self, world: &World, node: &SimNode, lines: &mut Vec<String>) {
        let Some(core) = node.core() else {
            *self = Self::default();
            return;
        };
        let status = core.status();
        let name = &node.name;
        let leads = (core.role() == ConsensusRole::Leader).then(|| status.raft.term.get());
        match (self.leads, leads) {
            (_, Some(term)) if self.leads != leads => {
                lines.push(format!("{name} leads term {term}"));
            }
            (Some(_), None) => lines.push(format!("{name} no longer leads")),
            _ => {}
        }

        let snapshot = status.disk.snapshot_index.get();
        if self.snapshot.is_some_and(|before| before < snapshot) {
            lines.push(format!("{name} has the snapshot at {snapshot}"));
        }

        let batch = node.running().and_then(|running| running.writing.as_deref());
        let batch = batch.filter(|_| node.stalled_until > world.cx.now);
        let writing = batch.and_then(|batch| batch.first()).map(|write| write.ticket);
        if let Some(batch) = batch.filter(|_| writing != self.writing) {
            lines.push(format!("{name} starts writing {}", log_writes(world, batch)));
        }
        *self = Self { leads, snapshot: Some(snapshot), writing };
    }
}

/// Returns whether an event is printed without `trace on`.
///
/// Held envelopes are printed, with two exceptions: heartbeats, and votes during `elect`.
fn is_notable(world: &World, event: &TraceEvent, is_electing: bool) -> bool {
    match event {
        TraceEvent::Sent { .. }
        | TraceEvent::Searched { .. }
        | TraceEvent::Arrived { .. }
        | TraceEvent::Iterated { .. }
        | TraceEvent::Synced { .. }
        | TraceEvent::Snapshot { .. } => false,
        TraceEvent::Held { to, envelope, .. } => {
            let text = world.cx.trace.envelope_text(*to, envelope);
            let is_heartbeat = text.starts_with("heartbeat");
            let is_vote = VOTE_KINDS.iter().any(|kind| text.starts_with(kind));
            !(is_heartbeat || is_electing && is_vote)
        }
        _ => true,
    }
}

impl ClusterScript {
    /// Prints a line, in which the ids of members are replaced by their names.
    pub(super) fn print(&mut self, text: impl Into<String>) {
        let mut text = text.into();
        if let Ok(world) = self.world() {
            let world = world.lock();
            for node in world.machines.iter() {
                text = text.replace(&node.member.to_string(), &node.name);
            }
            if self.prints_time {
                let ms = world.cx.now / 1_000_000;
                let rest = world.cx.now % 1_000_000;
                let rest = if rest == 0 { String::new() } else { format!(".{rest:06}") };
                text = format!("{ms}{rest}ms {text}");
            }
        }
        self.output.push_str(&text);
        self.output.push('\n');
    }

    /// Prints everything that has happened since the last call.
    pub(super) fn print_events(&mut self) -> ScriptResult {
        let mut lines = Vec::new();
        let mut printed = std::mem::take(&mut self.printed);
        let world = self.world()?.lock();
        for event in world.cx.trace.after(self.processed_events) {
            if self.prints_all || is_notable(&world, event, self.is_electing) {
                let text = world.cx.trace.text(event);
                lines.push(text.strip_suffix(" (held)").unwrap_or(&text).to_owned());
            }
        }
        for (printed, node) in printed.iter_mut().zip(world.machines.iter()) {
            printed.update(&world, node, &mut lines);
        }
        let seen = world.cx.trace.count();
        drop(world);
        self.processed_events = seen;
        self.printed = printed;
        lines.append(&mut self.results.lock());
        for line in lines {
            self.print(line);
        }
        Ok(())
    }

    /// Runs a command that prints one line for each member named in `args`, or for every member if
    /// `args` names none.
    pub(super) fn print_members(&mut self, name: &str, args: &mut ScriptArgs<'_>) -> ScriptResult {
        // `sizes a of=TEXT` prints only the sizes whose names contain `TEXT`.
        let size_name = if name == "sizes" { args.key::<String>("of")? } else { None };
        for member in self.members(&args.rest())? {
            let world = self.world()?.lock();
            let node = world.machines.get(member).ok_or("no such member")?;
            let text = match node.core() {
                Some(core) => match name {
                    "status" => format_status(&world, core),
                    "log" => log_terms(core),
                    "history" => format_history(core),
                    "removed" => format_gc_progress(core),
                    "files" => format_files(node, core),
                    "leases" => format_leases(core),
                    _ => format_sizes(core, &size_name.clone().unwrap_or_default()),
                },
                None if matches!(node.state, ProcessState::Refused) => " does not open".to_owned(),
                None if node.is_retired() => " has halted permanently".to_owned(),
                None => " is down".to_owned(),
            };
            let text = format!("{}{text}", node.name);
            drop(world);
            self.print(text);
        }
        Ok(())
    }

    pub(super) fn print_command(&mut self, name: &str, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let lines: Vec<String> = match name {
            "trace" => {
                self.prints_all = args.next::<String>()? == "on";
                Vec::new()
            }
            "held" => {
                let world = self.world()?.lock();
                let line = |HeldEnvelope { from, to, envelope }: &HeldEnvelope| {
                    let text = world.cx.trace.envelope_text(*to, envelope);
                    format!("{} → {} {text}", world.machines.name(*from), world.machines.name(*to))
                };
                world.network.held.iter().map(line).collect()
            }
            _ => {
                let sessions = self.sessions.lock();
                let line = |OpenSession { number, session }: &OpenSession| {
                    let lease = session.lease();
                    if session.is_lost() {
                        return format!("#{number} has lost lease {lease}");
                    }
                    let left = session.remaining().as_millis();
                    format!("#{number} holds lease {lease} for {left}ms")
                };
                sessions.iter().map(line).collect()
            }
        };
        for line in lines {
            self.print(line);
        }
        if name == "sessions" { self.run_until_idle() } else { Ok(()) }
    }
}

// ---- members

fn member_name(world: &World, id: NodeId) -> String {
    let found = world.machines.iter().find(|node| node.member == id);
    found.map_or_else(|| "-".to_owned(), |node| node.name.clone())
}

fn format_status(world: &World, core: &Core) -> String {
    let status = core.status();
    let follows = |id| format!("follows {}", member_name(world, id));
    let role = match core.role() {
        ConsensusRole::Leader => "leads".to_owned(),
        ConsensusRole::Follower => {
            status.raft.leader.map_or_else(|| "has no leader".to_owned(), follows)
        }
        ConsensusRole::PreCandidate => "is a pre-candidate".to_owned(),
        ConsensusRole::Candidate => "is a candidate".to_owned(),
    };
    let mut text = format!(" {role} in term {}: ", status.raft.term);
    let raft = &status.raft;
    let _ = write!(text, "log to {}, commit {}", raft.last_index, raft.commit);
    let _ = write!(text, ", applied {}", raft.applied);
    let _ = write!(text, ", revision {}", status.store.revision);
    if let Some(compacted) = status.store.compacted {
        let _ = write!(text, " from {compacted}");
    }
    if status.state != MemberState::Active {
        let _ = write!(text, ", {}", status.state);
    }
    if status.disk.is_full {
        text.push_str(", disk full");
    }
    text
}

/// Formats the progress of garbage collection.
fn format_gc_progress(core: &Core) -> String {
    let mvcc = core.machine().mvcc();
    let show = |at: Option<Revision>| at.map_or_else(|| "none".to_owned(), |at| at.to_string());
    let removed = show(mvcc.collected());
    let compacted = show(mvcc.compacted());
    let versions = mvcc.stats().versions;
    format!(" has collected garbage up to {removed}, compacted to {compacted}, {versions} versions")
}

/// Formats the ids of the history files, and the number of values that are only in files.
fn format_files(node: &SimNode, core: &Core) -> String {
    let id = |path: &PathBuf| Some(path.file_stem()?.to_str()?.trim_start_matches('0').to_owned());
    let ids: Vec<String> = node.files(HISTORY).iter().filter_map(id).collect();
    let history = core.machine().mvcc().pin_history();
    let stubs = history.all_records().filter(|record| record.is_stub()).count();
    format!(" has the history files [{}] and {stubs} stubs", ids.join(" "))
}

/// Formats all versions that are kept, including tombstones.
fn format_history(core: &Core) -> String {
    let snapshot = core.machine().snapshot();
    let from = snapshot.compacted().map_or_else(String::new, |at| format!(" from {at}"));
    let record = |record: &Record| {
        let at = record.main();
        let key = String::from_utf8_lossy(record.key());
        if record.is_tombstone() {
            return format!("{at}: {key} deleted");
        }
        if record.is_stub() {
            return format!("{at}: {key} on disk");
        }
        format!("{at}: {key}={}", short(record.value()))
    };
    let records: Vec<String> = snapshot.history().records().map(record).collect();
    let records = if records.is_empty() { "nothing".to_owned() } else { records.join(", ") };
    format!("{from}, at revision {}: {records}", snapshot.revision())
}

/// Formats the log as the terms of its entries. Entries after `|` are not known to be committed,
/// and entries in parentheses are not durable.
fn log_terms(core: &Core) -> String {
    let Some(log) = core.inspect().map(|view| view.log) else { return ": none".to_owned() };
    let persisted = core.inspector().persisted_index().get();
    let base = log.base.index;
    let term = log.base.term;
    let mut text = match base.get() {
        GENESIS_INDEX => {
            (0..GENESIS_INDEX).fold(":".to_owned(), |text, _| format!("{text} {term}"))
        }
        _ => format!(": ..{base}/{term}"),
    };
    for entry in log.entries.iter() {
        let index = entry.index.get();
        let term = entry.term;
        if index == log.commit.get() + 1 {
            text.push_str(" |");
        }
        let _ = if index > persisted { write!(text, " ({term})") } else { write!(text, " {term}") };
    }
    text
}

/// Formats the lease clock, and the remaining time of each lease in milliseconds.
fn format_leases(core: &Core) -> String {
    let leases = core.machine().leases();
    let mut text = format!(" lease clock {}", leases.clock().now);
    for id in leases.ids_by_expiry() {
        let Some(info) = core.lease_info(id, &LeaseFilter::default()) else { continue };
        let remaining = info.remaining_ttl.as_millis();
        let granted = info.granted_ttl.as_millis();
        let _ = write!(text, ", {id}: {remaining} of {granted} ms");
    }
    text
}

/// Formats the sizes of the collections whose name contains `name`.
fn format_sizes(core: &Core, name: &str) -> String {
    let mut sizes = Vec::new();
    core.sizes(&mut sizes);
    sizes.retain(|size| size.name.contains(name));
    let sizes: Vec<_> = sizes.iter().map(|size| format!("{} {}", size.value, size.name)).collect();
    format!(" has {}", sizes.join(", "))
}

// ---- data

/// Formats a key as `key=value@created/modified/version`.
pub(super) fn key_value(kv: &KeyValue) -> String {
    let create = kv.create_revision();
    let modified = kv.mod_revision();
    format!("{}={}@{create}/{modified}/{}", short(kv.key()), short(kv.value()), kv.version())
}

/// Formats a key or a value. If it is long, only its first byte and its length are printed.
pub(super) fn short(bytes: &[u8]) -> String {
    match bytes.len() {
        count @ 41.. => format!("{}×{count}", bytes.first().map_or('-', |byte| char::from(*byte))),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// Formats a batch of a watcher, or the reason why the watcher ended.
pub(super) fn watch_batch(batch: &Result<WatchBatch, WatchEnd>) -> String {
    let batch = match batch {
        Ok(batch) => batch,
        Err(end) => return format!("ends: {end}"),
    };
    if batch.is_progress() {
        return format!("reports progress up to {}", batch.revision());
    }
    let events: Vec<String> = batch.events().iter().map(format_event).collect();
    let rest = if batch.is_fragment() { ", fragment" } else { "" };
    format!("receives {}, up to {}{rest}", events.join(", "), batch.revision())
}

fn format_event(event: &Event) -> String {
    let text = match event.kind() {
        EventKind::Put => key_value(event.kv()),
        EventKind::Delete => format!("{} deleted@{}", short(event.key()), event.revision()),
    };
    let new = if event.is_create() { " new" } else { "" };
    let was = event.prev().map_or_else(String::new, |prev| format!(" was {}", key_value(prev)));
    format!("{text}{new}{was}")
}

/// Formats a batch of log writes.
pub(super) fn log_writes(world: &World, batch: &[LogWrite]) -> String {
    let mut parts = Vec::new();
    for write in batch {
        if let Some(metadata) = &write.install_snapshot {
            parts.push(format!("the snapshot at {}", metadata.index));
        }
        if let (Some(first), Some(last)) = (write.entries.first(), write.entries.last()) {
            parts.push(format!("{}..={} of term {}", first.index, last.index, last.term));
        }
        if let Some(HardState { term, vote, commit }) = write.hard_state {
            let vote = member_name(world, vote);
            parts.push(format!("(term {term}, vote {vote}, commit {commit})"));
        }
    }
    if parts.is_empty() { "nothing".to_owned() } else { parts.join(", ") }
}

/// Describes a job of the snapshot worker.
pub(super) fn snapshot_job(job: &Output) -> String {
    match job {
        Output::TakeSnapshot(snapshot) => {
            format!("write the snapshot at {}", snapshot.metadata().index)
        }
        Output::ReadChunk { offset, len, .. } => format!("read {len} bytes at {offset}"),
        Output::Stage(file) => {
            format!("prepare to receive the snapshot at {}", file.metadata.index)
        }
        Output::StageChunk { offset, bytes, .. } => {
            format!("store {} bytes at {offset}", bytes.len())
        }
        Output::StageFinish { .. } => "verify the received snapshot".to_owned(),
        Output::StageRecords { records, .. } => {
            format!("store {} records", byte_strings(records).count())
        }
        Output::ReadRecords(read) => format!("read {} records", read.positions.len()),
        Output::Scrub { .. } => "scrub".to_owned(),
        Output::RemoveUnused => "remove unused files".to_owned(),
        Output::Unstage { .. } => "discard the received snapshot".to_owned(),
        Output::CreateMember(_) => "create the directory of a new member".to_owned(),
        Output::DropState(_) => "free the old state".to_owned(),
        _ => "do another job".to_owned(),
    }
}
