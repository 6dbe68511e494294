//! Commands for watchers.
//!
//! If the script follows a watcher, its events are printed as soon as they arrive. Otherwise, each
//! `next` command prints one batch.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_core::stream::Stream;
use parking_lot::Mutex;

use super::{ClusterScript, ScriptArgs, ScriptResult, output};
use quorate::watch::{WatchBatch, WatchEnd, Watcher};
use quorate::{KeyRange, Revision};
use quorate_sim::Cluster;
use quorate_sim::check::watch::WatcherSpec;
use quorate_sim::selftest::watch_checks::{WatchChecks, WatcherId};
use quorate_sim::selftest::workload;

/// The watchers of a script, numbered from 1.
#[derive(Default)]
pub(super) struct ScriptWatchers {
    watch_checks: Option<WatchChecks>,
    all: Vec<ScriptWatcher>,
}

/// A watcher, and its id in the records of the checkers.
#[derive(Clone)]
struct ScriptWatcher {
    id: WatcherId,
    shared: Arc<Mutex<SharedWatcher>>,
    is_followed: bool,
}

/// A watcher that the script shares with the task that follows it.
struct SharedWatcher {
    /// `None` after the script has dropped the watcher.
    watcher: Option<Watcher>,
    /// The waker of the task that follows the watcher.
    waker: Option<Waker>,
}

impl SharedWatcher {
    fn poll(&mut self, context: &Context<'_>) -> Poll<Option<Result<WatchBatch, WatchEnd>>> {
        self.waker = Some(context.waker().clone());
        match &mut self.watcher {
            Some(watcher) => Pin::new(watcher).poll_next(&mut Context::from_waker(context.waker())),
            None => Poll::Ready(None),
        }
    }

    fn live_watcher(&mut self) -> ScriptResult<&mut Watcher> {
        self.watcher.as_mut().ok_or_else(|| "the watcher was dropped".into())
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl ScriptWatchers {
    pub(super) fn new(cluster: &Cluster, max_pinned: u64) -> Self {
        Self { watch_checks: Some(WatchChecks::new(cluster, max_pinned)), all: Vec::new() }
    }

    /// Describes the first followed watcher that has not received everything yet, if any.
    pub(super) fn first_missing(&self) -> Option<String> {
        let follows = |id| self.all.iter().any(|watcher| watcher.is_followed && watcher.id == id);
        self.watch_checks.as_ref()?.first_missing(follows)
    }
}

impl ClusterScript {
    pub(super) fn watch_command(&mut self, name: &str, args: &mut ScriptArgs<'_>) -> ScriptResult {
        if name == "watch" {
            self.start_watcher(args)?;
            return self.run_until_idle();
        }
        let number: usize = args.next()?;
        let found = number.checked_sub(1).and_then(|position| self.watchers.all.get(position));
        let ScriptWatcher { id, shared, .. } = found.cloned().ok_or("no such watcher")?;
        let watch_checks = self.watchers.watch_checks.clone().ok_or("no cluster yet")?;
        match name {
            "next" => {
                let next = shared.lock().live_watcher()?.try_next();
                let text = match next.transpose() {
                    Some(batch) => {
                        watch_checks.check_update(self.cluster()?, id, &batch);
                        output::watch_batch(&batch)
                    }
                    None => "has no events".to_owned(),
                };
                self.print(format!("watcher {number} {text}"));
            }
            "follow" => self.follow(number)?,
            "progress" => {
                watch_checks.requested(self.cluster()?, id);
                let mut shared = shared.lock();
                shared.live_watcher()?.request_progress();
                shared.wake();
            }
            "cancel" => {
                watch_checks.on_cancelled(self.cluster()?, id);
                let canceller = shared.lock().live_watcher()?.canceller();
                canceller.cancel();
            }
            _ => {
                let next = watch_checks.on_dropped(id).unwrap_or_default();
                let mut shared = shared.lock();
                shared.watcher = None;
                shared.wake();
                drop(shared);
                self.print(format!("watcher {number} is dropped, next revision {next}"));
            }
        }
        self.run_until_idle()
    }

    fn start_watcher(&mut self, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let member: String = args.next()?;
        let key: String = args.next()?;
        let progress = args.key("progress")?.map(Duration::from_millis);
        let mut has_argument = |name: &str, value: &str| -> ScriptResult<bool> {
            Ok(args.key::<String>(name)?.is_some_and(|given| given == value))
        };
        let options = WatcherSpec {
            scope: Bytes::new(),
            no_puts: has_argument("puts", "no")?,
            no_deletes: has_argument("deletes", "no")?,
            includes_reserved: false,
            wants_prev_values: has_argument("prev", "yes")?,
            requires_leader: has_argument("leader", "yes")?,
            reports_progress: progress.is_some(),
            range: match args.key::<String>("to")? {
                Some(to) => (key..to).into(),
                None => KeyRange::key(key),
            },
            from: args.key("from")?.map(Revision::new),
            fragment_bytes: args.key("fragment")?,
        };
        let is_followed = args.key::<String>("by")?.is_none();

        let watch = workload::watch(&self.store(&member)?, &options);
        let watch = match progress {
            Some(interval) => watch.progress_every(interval),
            None => watch,
        };
        let watcher = match watch.start() {
            Ok(watcher) => watcher,
            Err(error) => {
                self.print(format!("no watcher: {error}"));
                return Ok(());
            }
        };

        let node = self.cluster()?.machine_id(&member)?;
        let created = watcher.created_revision();
        let watch_checks = self.watchers.watch_checks.as_ref().ok_or("no cluster yet")?;
        let id = watch_checks.begin(self.cluster()?, node, created, &options);
        let shared = Arc::new(Mutex::new(SharedWatcher { watcher: Some(watcher), waker: None }));
        self.watchers.all.push(ScriptWatcher { id, shared, is_followed: false });
        let number = self.watchers.all.len();
        self.print(format!("watcher {number} at {member}, created at revision {created}"));
        if is_followed { self.follow(number) } else { Ok(()) }
    }

    /// Prints the events of a watcher from now on, as soon as they arrive.
    fn follow(&mut self, number: usize) -> ScriptResult {
        let watch_checks = self.watchers.watch_checks.clone().ok_or("no cluster yet")?;
        let cluster = self.cluster()?.clone();
        let results = Arc::clone(&self.results);
        let found = number.checked_sub(1).and_then(|at| self.watchers.all.get_mut(at));
        let watcher = found.ok_or("no such watcher")?;
        watcher.is_followed = true;
        let id = watcher.id;
        let shared = Arc::clone(&watcher.shared);
        let task_cluster = cluster.clone();
        cluster.spawn(async move {
            let next = || std::future::poll_fn(|context| shared.lock().poll(context));
            while let Some(batch) = next().await {
                watch_checks.check_update(&task_cluster, id, &batch);
                let text = output::watch_batch(&batch);
                results.lock().push(format!("watcher {number} {text}"));
            }
        });
        Ok(())
    }
}
