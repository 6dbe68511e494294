//! The signals that stop a replica, and the second signal that ends its process.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use crate::logging::log_event;

/// A signal within this time after the first one is a copy of it. A terminal sends Ctrl-C to a
/// whole process group, and a wrapper such as `npm` or `sudo` also forwards it to its child.
const REPEAT_WINDOW: Duration = Duration::from_secs(1);

/// The exit codes that a shell reports for SIGINT and SIGTERM.
const INTERRUPTED: i32 = 130;
const TERMINATED: i32 = 143;

/// The handlers of Ctrl-C and of the request to terminate.
pub(super) struct Signals {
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
    pub(super) fn install() -> io::Result<Self> {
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
    pub(super) async fn handle(mut self, member: String, stop: impl FnOnce()) {
        self.next().await;
        let first_at = Instant::now();
        stop();
        log_event(|| tracing::info!(member, "stopping after a signal"));
        loop {
            let exit_code = self.next().await;
            if first_at.elapsed() >= REPEAT_WINDOW {
                log_event(|| tracing::warn!(member, "exiting after a second signal"));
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
