//! Runs the scripts in `tests/scripts/watch/`.
//!
//! ```text
//! put KEY=VALUE..                one transaction for each pair
//! delete KEY [END]               END "\0": everything from KEY on
//! txn { OP; OP; .. }             puts (`put KEY VALUE`) and deletes, in one transaction
//! publish=false                  on put, delete, txn: readable after the next published write
//! notify=false                   on put, delete, txn, time, install: sends no notifications
//! notify [BUDGET]                matches up to BUDGET published records and notifies up to BUDGET
//!                                idle watchers; prints their names, and whether work remains
//! watch NAME KEY [END] [from=R]  adds a watcher; with no=puts, no=deletes, no=all, prev=true,
//!                                progress=MS, fragment=BYTES, leader=true
//! next NAME..                    polls each watcher until it is idle or has ended
//! once NAME..                    polls each watcher once
//! ask NAME..                     requests a progress notification
//! cancel NAME..                  cancels watchers
//! drop NAME..                    drops watchers
//! time MS                        advances the clock
//! leader yes|no|lost             sets whether the member knows a leader; lost: none for too long
//! end                            shuts the node down
//! compact R [gc=false]           compacts, and collects garbage unless gc=false
//! gc [reach=N]                   collects garbage, without waiting for watchers that are more than
//!                                N revisions behind
//! oldest                         prints the revision from which on GC keeps everything
//! snapshot                       creates another member with the same content; `other:` before
//!                                put, delete, txn or compact applies the command to that member
//! install                        replaces the content with that of the other member
//! ```
//!
//! Each command prints the watchers that it has notified.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::Write as _;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use goldenscript::{ArgumentConsumer, Command, Context};

use super::cursor::WatchCursor;
use super::{CursorOutput, EventCursor, Notifier, NotifyBudget, WatchHub, WatchSpec};
use crate::base::ids::{LeaseId, Revision};
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::mvcc::tests::fixtures::repository_path;
use crate::mvcc::tests::script::{key_range, number};
use crate::mvcc::{EventFilter, GcLimits, Mvcc, Record, RecordPages};

type WatchScriptResult<T = String> = Result<T, Box<dyn StdError>>;

/// The names of the watchers that were notified but not printed yet.
type NotifiedNames = Arc<Mutex<Vec<String>>>;

struct WatchScriptRunner {
    mvcc: Mvcc,
    other: Option<Mvcc>,
    watch_hub: Arc<WatchHub>,
    cursors: BTreeMap<String, WatchCursor>,
    notified: NotifiedNames,
    now: Instant,
}

/// A waker that only records that the watcher was notified.
struct RecordingWaker {
    name: String,
    notified: NotifiedNames,
}

impl Wake for RecordingWaker {
    fn wake(self: Arc<Self>) {
        self.notified.lock().push(self.name.clone());
    }
}

impl WatchScriptRunner {
    fn new() -> Self {
        let mvcc = Mvcc::new();
        let watch_hub = Arc::new(WatchHub::new(mvcc.reader()));
        watch_hub.set_leader(true, false);
        Self {
            watch_hub,
            mvcc,
            other: None,
            cursors: BTreeMap::new(),
            notified: NotifiedNames::default(),
            now: Instant::default(),
        }
    }

    /// Returns the store of the member to which a command applies.
    fn store(&mut self, context: &Context) -> WatchScriptResult<&mut Mvcc> {
        match context.prefix.as_deref() {
            None => Ok(&mut self.mvcc),
            Some("other") => Ok(self.other.as_mut().ok_or("no other member: see `snapshot`")?),
            Some(other) => Err(format!("unknown member {other}").into()),
        }
    }

    fn write(&mut self, command: &Command, context: &Context) -> WatchScriptResult {
        let mut args = command.consume_args();
        let publish = args.take_key("publish") != Some("false");
        let notify = args.take_key("notify") != Some("false") && context.prefix.is_none();
        let mut writes: Vec<Vec<String>> = Vec::new();
        while let Some((key, value)) = args.next_key() {
            writes.push(vec![format!("put {key} {value}")]);
        }
        let words: Vec<_> = std::iter::from_fn(|| args.next_pos()).map(str::to_owned).collect();
        match command.name.as_str() {
            "txn" => writes.push(words),
            "delete" => writes.push(vec![format!("delete {}", words.join(" "))]),
            _ => {}
        }
        args.reject_next()?;
        for ops in writes {
            let mvcc = self.store(context)?;
            let mut write = mvcc.begin();
            for op in &ops {
                match op.split_whitespace().collect::<Vec<_>>().as_slice() {
                    ["put", key, value @ ..] => {
                        write.put(key.as_bytes(), value.concat().as_bytes(), LeaseId::new(0));
                    }
                    ["delete", words @ ..] => {
                        write.delete(&key_range(words)?);
                    }
                    _ => return Err(format!("unknown operation {op:?}").into()),
                }
            }
            write.finish();
            if publish {
                mvcc.publish();
            }
        }
        if notify { self.notify(usize::MAX) } else { Ok(String::new()) }
    }

    fn notify(&mut self, budget: usize) -> WatchScriptResult {
        let budget = NotifyBudget { records: budget, watchers: budget };
        let more = self.watch_hub.advance(self.now, budget, true);
        let mut out = self.take_notified()?;
        if more {
            writeln!(out, "more to do")?;
        }
        Ok(out)
    }

    fn take_notified(&self) -> WatchScriptResult {
        let mut out = String::new();
        for name in std::mem::take(&mut *self.notified.lock()) {
            writeln!(out, "{name} is notified")?;
        }
        Ok(out)
    }

    fn watch(&mut self, args: &mut ArgumentConsumer<'_>) -> WatchScriptResult {
        let left_out = args.take_key("no");
        let millis = number(args, "progress")?;
        let fragment_bytes = number(args, "fragment")?.map(usize::try_from).transpose()?;
        let fragment_bytes = fragment_bytes.and_then(NonZeroUsize::new);
        let from = number(args, "from")?.map(Revision::new);
        let include_prev = args.take_key("prev").is_some();
        let needs_leader = args.take_key("leader").is_some();
        let words: Vec<&str> = std::iter::from_fn(|| args.next_pos()).collect();
        let (name, words) = words.split_first().ok_or("missing argument: watcher name")?;
        let spec = WatchSpec {
            range: key_range(words)?,
            from,
            filter: EventFilter {
                no_puts: matches!(left_out, Some("puts" | "all")),
                no_deletes: matches!(left_out, Some("deletes" | "all")),
                no_reserved: false,
            },
            include_prev,
            progress_interval: millis.map(Duration::from_millis),
            fragment_bytes,
            needs_leader,
            sends_pages: false,
        };
        let cursor = self.watch_hub.open_cursor(&spec, Notifier::Own(Box::default()));
        let created = cursor.created_revision();
        let next = cursor.next_revision();
        self.cursors.insert((*name).to_owned(), cursor);
        Ok(format!("{name} is created at revision {created} and starts at {next}\n"))
    }

    /// Polls a watcher until it is idle or has ended, but at most `times` times.
    fn next(&mut self, name: &str, times: usize, out: &mut String) -> WatchScriptResult<()> {
        let recorder =
            RecordingWaker { name: name.to_owned(), notified: Arc::clone(&self.notified) };
        let waker = Waker::from(Arc::new(recorder));
        let cursor = self.cursor(name)?;
        for _ in 0..times {
            let output = cursor.poll(Some(&waker));
            write_output(name, &output, cursor, out)?;
            if !matches!(
                output,
                CursorOutput::Events { .. } | CursorOutput::Progress(_) | CursorOutput::Yield
            ) {
                break;
            }
        }
        Ok(())
    }

    fn cursor(&mut self, name: &str) -> WatchScriptResult<&mut WatchCursor> {
        Ok(self.cursors.get_mut(name).ok_or_else(|| format!("unknown watcher {name}"))?)
    }

    fn collect_garbage(&mut self, max_pinned_revisions: u64) -> String {
        let oldest_unread =
            self.watch_hub.oldest_unread(self.mvcc.min_protected_revision(max_pinned_revisions));
        let limits = GcLimits {
            work: usize::MAX,
            max_pinned_revisions,
            oldest_watched: oldest_unread,
            defragments: true,
        };
        while self.mvcc.collect_garbage(limits) {}
        let upto = self.mvcc.collected().map_or("none".to_owned(), |upto| upto.to_string());
        format!("last collected revision: {upto}\n")
    }

    /// Returns a store with the content of this one, as another member would receive it.
    fn copy_store(&self) -> WatchScriptResult<Mvcc> {
        let pin = self.mvcc.pin_history();
        let compacted = self.mvcc.compacted();
        let records: Vec<_> = pin.records().map(|record| record.as_bytes().to_vec()).collect();
        let mut pages = RecordPages::default();
        let records =
            records.iter().map(|bytes| Ok(Record::from_bytes(&mut pages, bytes).unwrap()));
        Ok(Mvcc::restore(compacted, pin.revision(), records)?)
    }

    /// Runs a command for each of the named watchers.
    fn run_for_each(&mut self, name: &str, names: &[&str]) -> WatchScriptResult {
        let mut out = String::new();
        for watcher in names {
            match name {
                "next" => self.next(watcher, usize::MAX, &mut out)?,
                "once" => self.next(watcher, 1, &mut out)?,
                "ask" => self.cursor(watcher)?.request_progress(),
                "cancel" => self.cursor(watcher)?.canceller().cancel(),
                _ => drop(self.cursors.remove(*watcher).ok_or("unknown watcher")?),
            }
        }
        Ok(out)
    }
}

impl goldenscript::Runner for WatchScriptRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> WatchScriptResult {
        let mut args = command.consume_args();
        match command.name.as_str() {
            "put" | "delete" | "txn" => self.write(command, context),
            "notify" => {
                let budget = args.next_pos().map_or(Ok(usize::MAX), str::parse)?;
                self.notify(budget)
            }
            "watch" => self.watch(&mut args),
            name @ ("next" | "once" | "ask" | "cancel" | "drop") => {
                let names: Vec<&str> = std::iter::from_fn(|| args.next_pos()).collect();
                let mut out = self.run_for_each(name, &names)?;
                out.push_str(&self.take_notified()?);
                Ok(out)
            }
            "time" => {
                let notify = args.take_key("notify") != Some("false");
                let millis = args.next_pos().ok_or("missing argument: milliseconds")?.parse()?;
                self.now = self.now.after(Duration::from_millis(millis));
                if notify { self.notify(usize::MAX) } else { Ok(String::new()) }
            }
            "leader" => {
                let known = args.next_pos();
                self.watch_hub.set_leader(known == Some("yes"), known == Some("lost"));
                self.notify(usize::MAX)
            }
            "end" => {
                self.watch_hub.shut_down();
                self.take_notified()
            }
            "compact" => {
                let at = args.next_pos().ok_or("missing argument: revision")?.parse()?;
                let store = self.store(context)?;
                store.compact(Revision::new(at))?;
                if context.prefix.is_some() {
                    while store.collect_garbage(GcLimits {
                        work: usize::MAX,
                        max_pinned_revisions: 0,
                        oldest_watched: None,
                        defragments: true,
                    }) {}
                    return Ok(String::new());
                }
                let gc = args.take_key("gc") != Some("false");
                Ok(if gc { self.collect_garbage(u64::MAX) } else { String::new() })
            }
            "gc" => {
                let reach = number(&mut args, "reach")?.unwrap_or(u64::MAX);
                Ok(self.collect_garbage(reach))
            }
            "oldest" => {
                let min_protected = self.mvcc.min_protected_revision(u64::MAX);
                match self.watch_hub.oldest_unread(min_protected) {
                    Some(oldest) => Ok(format!("revision {oldest}\n")),
                    None => Ok("no watchers\n".to_owned()),
                }
            }
            "snapshot" => {
                let other = self.copy_store()?;
                let revision = other.revision();
                self.other = Some(other);
                Ok(format!("snapshot of revision {revision}\n"))
            }
            "install" => {
                let other = self.other.take().ok_or("no other member: see `snapshot`")?;
                self.mvcc.replace(other);
                let notify = args.take_key("notify") != Some("false");
                if notify { self.notify(usize::MAX) } else { Ok(String::new()) }
            }
            name => Err(format!("unknown command {name}").into()),
        }
    }
}

fn write_output(
    name: &str,
    output: &CursorOutput,
    cursor: &WatchCursor,
    out: &mut String,
) -> WatchScriptResult<()> {
    match output {
        CursorOutput::Events { events, upto, fragment } => {
            let fragment = if *fragment { " and a fragment of the next revision" } else { "" };
            writeln!(out, "{name} received everything up to {upto}{fragment}")?;
            for event in events {
                let create = if event.is_create() { " (new)" } else { "" };
                writeln!(out, "  {event:?}{create}")?;
            }
        }
        CursorOutput::Progress(upto) => writeln!(out, "{name} received progress up to {upto}")?,
        CursorOutput::Pending => {
            writeln!(out, "{name} is idle, next revision {}", cursor.next_revision())?;
        }
        CursorOutput::Yield => {
            writeln!(out, "{name} yields, next revision {}", cursor.next_revision())?;
        }
        CursorOutput::Compacted(compacted) => {
            let next = cursor.next_revision();
            writeln!(out, "{name} ended: revision {next} is compacted (compacted: {compacted})")?;
        }
        CursorOutput::NoLeader => writeln!(out, "{name} ended: no leader")?,
        CursorOutput::Cancelled => writeln!(out, "{name} ended: cancelled")?,
        CursorOutput::Failed(error) => unreachable!("only the watcher of a client fails: {error}"),
        CursorOutput::ShutDown => writeln!(out, "{name} ended: node shut down")?,
    }
    Ok(())
}

#[test]
#[expect(clippy::disallowed_methods, reason = "reads the repository's own files")]
fn scripts() {
    let directory = repository_path("tests/scripts/watch");
    let mut count = 0;
    for file in std::fs::read_dir(&directory).unwrap() {
        goldenscript::run(&mut WatchScriptRunner::new(), file.unwrap().path()).unwrap();
        count += 1;
    }
    assert!(count >= 6, "only {count} scripts in {directory:?}");
}
