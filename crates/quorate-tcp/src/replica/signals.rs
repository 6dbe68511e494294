//! The signals that stop a replica, and the second signal that ends its process.
//!
//! A log that is not read blocks every thread that writes an event. So the signals have a thread of
//! their own, which runs no other task and never calls the subscriber.

use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::logging::log_event;

/// How long the thread of the signals waits for the subscriber to write an event.
const LOG_TIMEOUT: Duration = Duration::from_millis(250);

/// A signal within this time after the first one is a copy of it. A terminal sends Ctrl-C to a
/// whole process group, and a wrapper such as `npm` or `sudo` also forwards it to its child.
const REPEAT_WINDOW: Duration = Duration::from_secs(1);

/// The exit codes that a shell reports for SIGINT and SIGTERM.
const INTERRUPTED: i32 = 130;
const TERMINATED: i32 = 143;

/// The thread that waits for signals. Dropping this value ends it, unless a signal has arrived.
///
/// After a signal it stays, because the process can still hang after it has dropped its replica.
pub(super) struct SignalThread {
    _alive: oneshot::Sender<()>,
}

impl SignalThread {
    /// Installs the handlers. The thread calls `stop`, which must not block, at the first signal.
    pub(super) fn start(member: String, stop: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (alive, dropped) = oneshot::channel();
        let (report, installed) = mpsc::channel();
        // The runtime belongs to the thread, because dropping it in an async caller would panic.
        spawn(move || {
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(report.send(Err(error))),
            };
            runtime.block_on(async {
                let signals = match Signals::install() {
                    Ok(signals) => signals,
                    Err(error) => return drop(report.send(Err(error))),
                };
                drop(report.send(Ok(())));
                signals.handle(dropped, member, stop).await;
            });
        })?;
        installed.recv().map_err(io::Error::other)??;
        Ok(Self { _alive: alive })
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

    /// Calls `stop` after the first signal, and ends the process after a later one.
    async fn handle(mut self, dropped: oneshot::Receiver<()>, member: String, stop: impl FnOnce()) {
        tokio::select! {
            biased;
            _ = self.next() => {}
            _ = dropped => return,
        }
        let first_at = Instant::now();
        stop();
        log_with_timeout({
            let member = member.clone();
            move || tracing::info!(member, "stopping after a signal")
        });
        loop {
            let exit_code = self.next().await;
            if first_at.elapsed() >= REPEAT_WINDOW {
                log_with_timeout(move || tracing::warn!(member, "exiting after a second signal"));
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the operator has asked twice, and work may block"
                )]
                std::process::exit(exit_code);
            }
        }
    }

    /// Waits for a signal, and returns its exit code.
    async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.interrupt.recv() => INTERRUPTED,
            _ = self.terminate.recv() => TERMINATED,
        }
    }
}
