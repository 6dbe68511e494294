//! The signals that stop a replica, and the second signal that ends its process.
//!
//! A log that is not read blocks every thread that writes an event. So the signals have a thread of
//! their own, which runs no other task and never calls the subscriber.

use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::time::Instant;

use super::supervisor::Supervisor;
use crate::logging::log_event;

/// How long the thread of the signals waits for the subscriber to write an event.
const LOG_TIMEOUT: Duration = Duration::from_millis(250);

/// A signal within this time after the first one is a copy of it. A terminal sends Ctrl-C to a
/// whole process group, and a wrapper such as `npm` or `sudo` also forwards it to its child.
const REPEAT_WINDOW: Duration = Duration::from_secs(1);

/// The exit codes that a shell reports for SIGINT and SIGTERM.
const INTERRUPTED: i32 = 130;
const TERMINATED: i32 = 143;

/// What the thread of the signals shares with the replicas. `None` until that thread runs.
static RECEIVERS: Mutex<Option<SignalReceivers>> = Mutex::new(None);

#[derive(Default)]
struct SignalReceivers {
    /// The replicas of the process, each with the name of its member.
    replicas: Vec<(String, Weak<Supervisor>)>,
    /// When the first signal has arrived, since the last replica was opened.
    first_at: Option<Instant>,
}

/// Lets the next signal stop a replica. The first call installs the handlers.
///
/// The handlers cannot be removed, so the thread stays too. Otherwise a process that hangs after it
/// has dropped its replica would ignore all signals.
pub(super) fn stop_on_signal(member: &str, supervisor: &Arc<Supervisor>) -> io::Result<()> {
    let mut receivers = RECEIVERS.lock();
    if receivers.is_none() {
        start_thread()?;
    }
    let receivers = receivers.get_or_insert_default();
    receivers.first_at = None;
    receivers.replicas.retain(|(_, supervisor)| supervisor.strong_count() > 0);
    receivers.replicas.push((member.to_owned(), Arc::downgrade(supervisor)));
    Ok(())
}

/// Starts the thread, and waits until it has installed the handlers.
fn start_thread() -> io::Result<()> {
    let (report, installed) = mpsc::channel();
    // The thread creates the runtime, because dropping one in an async caller would panic.
    spawn(move || {
        let run = || {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let mut signals = runtime.block_on(async { Signals::install() })?;
            let _ = report.send(Ok(()));
            loop {
                on_signal(runtime.block_on(signals.next()));
            }
        };
        let _ = report.send(run());
    })?;
    installed.recv().map_err(io::Error::other)?
}

/// Stops the replicas at the first signal, and ends the process at a later one.
fn on_signal(exit_code: i32) {
    let mut locked = RECEIVERS.lock();
    let receivers = locked.get_or_insert_default();
    let earlier = receivers.first_at;
    receivers.first_at.get_or_insert_with(Instant::now);
    let replicas = receivers.replicas.clone();
    drop(locked);

    let members = Vec::from_iter(replicas.iter().map(|(member, _)| &**member));
    let member = members.join(",");
    match earlier {
        None => {
            for supervisor in replicas.iter().filter_map(|(_, supervisor)| supervisor.upgrade()) {
                supervisor.stop();
            }
            log_with_timeout(move || tracing::info!(member, "stopping after a signal"));
        }
        Some(first_at) if first_at.elapsed() < REPEAT_WINDOW => {}
        Some(_) => {
            log_with_timeout(move || tracing::warn!(member, "exiting after a second signal"));
            #[expect(
                clippy::disallowed_methods,
                clippy::exit,
                reason = "the operator has asked twice, and work may block"
            )]
            std::process::exit(exit_code);
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a blocked thread cannot be joined")]
fn spawn(run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name("quorate-signals".to_owned()).spawn(run).map(drop)
}

/// Logs an event on another thread, and waits for that only briefly.
fn log_with_timeout(event: impl FnOnce() + Send + 'static) {
    let (done, logged) = mpsc::channel::<()>();
    // Without a thread, the event is lost, and the wait ends immediately.
    let _ = spawn(move || {
        log_event(event);
        drop(done);
    });
    let _ = logged.recv_timeout(LOG_TIMEOUT);
}

/// The handlers of Ctrl-C and of the request to terminate.
struct Signals {
    #[cfg(unix)]
    interrupt: tokio::signal::unix::Signal,
    #[cfg(unix)]
    terminate: tokio::signal::unix::Signal,
    #[cfg(windows)]
    interrupt: tokio::signal::windows::CtrlC,
    #[cfg(windows)]
    terminate: tokio::signal::windows::CtrlShutdown,
}

impl Signals {
    /// Installs the handlers. The caller must have entered a runtime.
    fn install() -> io::Result<Self> {
        #[cfg(unix)]
        let [interrupt, terminate] = {
            use tokio::signal::unix::{SignalKind, signal};
            [SignalKind::interrupt(), SignalKind::terminate()].map(signal)
        };
        #[cfg(windows)]
        let interrupt = tokio::signal::windows::ctrl_c();
        #[cfg(windows)]
        let terminate = tokio::signal::windows::ctrl_shutdown();
        Ok(Self { interrupt: interrupt?, terminate: terminate? })
    }

    /// Waits for a signal, and returns its exit code.
    async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.interrupt.recv() => INTERRUPTED,
            _ = self.terminate.recv() => TERMINATED,
        }
    }
}
