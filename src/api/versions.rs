//! The gate that waits for a version of the application, and the session that states the version
//! of a client. `state_machine/versions.rs` describes where the cluster keeps the versions.

use std::time::Duration;

use super::call::{BackgroundTask, Call, CallContext};
use super::retry::{LoopMonitor, is_fatal, pause};
use super::{OpenSession, Store};
use crate::base::application_version::ApplicationVersion;
use crate::base::escaped::Escaped;
use crate::base::format::Format;
use crate::base::time::timeouts;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::read;
use crate::state_machine::version_scope;

/// For how long a client still counts after its last renewal, unless sessions need a longer TTL.
const VERSION_TTL: Duration = Duration::from_secs(10);

impl Store {
    /// Waits until all members and clients run at least this version of your application.
    ///
    /// Call it before you write data that older versions would misread: see the
    /// [guide](crate::guides::rollouts). These processes count:
    ///
    /// - Every member counts with the [version](crate::Config::application_version) of its last
    ///   start, also while it is down. A member without a version is older than any version.
    /// - A client that [states a version](crate::client::Connector::application_version) counts
    ///   until it disconnects, or until its session expires. The TTL is 10 seconds, or the minimum
    ///   for the sessions of a client if that is longer.
    /// - Any other client is older than any version while it has a session or a granted lease, for
    ///   example for a lock or a worker. A lease with a TTL above an hour counts only while it has
    ///   a lock, a job or another role. The caller's own leases do not count, and the CLI has none.
    ///
    /// After a client has reconnected, its own sessions can delay its call until their next
    /// renewal. So can a session that a member of an earlier release has granted, until it ends.
    ///
    /// The check is linearizable, and costs one read if no process is older. Otherwise the call
    /// repeats it twice per election timeout. It has no [timeout](Call::timeout) by default, and
    /// needs no rights. It does not keep an older version from starting afterwards.
    ///
    /// On a client, the call also waits until the cluster has [format](crate::Format) 2.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// let open = quorate::LocalCluster::open_with(1, |config| config.application_version("1.9"));
    /// let cluster = open.wait()?;
    /// let store = cluster.store(0)?;
    /// store.wait_for_version("1.9.0").wait()?;
    ///
    /// let newer = store.wait_for_version("1.10.0").timeout(Duration::from_secs(1));
    /// let error = newer.wait().unwrap_err();
    /// assert!(error.to_string().contains(r#"member "m0" has 1.9.0"#));
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`is_invalid`](Error::is_invalid) if `version` is not a valid
    ///   [version](crate::Config::application_version), or has a part after `+`.
    /// - [`Timeout`](ErrorKind::Timeout) after the timeout. The message names the processes that
    ///   are too old. It names clients only if the handle may read all keys.
    /// - [`Lost`](ErrorKind::Lost) on a fenced handle, as in `lead`, if the call must wait and the
    ///   fence is lost or its work is asked to stop.
    /// - [`Closed`](ErrorKind::Closed), [`Halted`](ErrorKind::Halted) and
    ///   [`Refused`](ErrorKind::Refused).
    #[doc(alias("version_gate", "ServersMeetMinimumVersion", "migration"))]
    pub fn wait_for_version(&self, version: &str) -> Call<()> {
        let parsed = ApplicationVersion::parse_minimum(version);
        let wait = Call::new(self, async move |context| {
            wait_for_version(&context.for_retries(), parsed.map_err(Error::invalid)?).await
        });
        wait.waits_until("all members and clients had the version")
    }
}

async fn wait_for_version(context: &CallContext, version: ApplicationVersion) -> Result<()> {
    let store = &context.store;
    let mut logged = String::new();
    loop {
        match find_outdated(context, &version).await {
            Ok(outdated) if outdated.is_empty() => return Ok(()),
            Ok(outdated) => {
                let outdated = outdated.join(", ");
                context.note_obstacle(format!("{version}: {outdated}"));
                if outdated != logged {
                    tracing::info!(
                        version = %Escaped(&version), outdated = %Escaped(&outdated),
                        "waiting for a version of the application"
                    );
                    logged = outdated;
                }
            }
            Err(error) if is_fatal(error.kind()) => return Err(error),
            // The error of a timeout reports a lack of contact itself.
            Err(_) => {}
        }
        store.scope().check_fences()?;
        if store.is_work_stopping() {
            let text = format!("the work was asked to stop while it waited for version {version}");
            return Err(Error::new(ErrorKind::Lost, text));
        }
        pause(store, timeouts::VERSION_POLL.of(store.backend_limits().election_timeout)).await?;
    }
}

/// Describes what keeps the gate closed. An empty result is linearizable.
async fn find_outdated(context: &CallContext, version: &ApplicationVersion) -> Result<Vec<String>> {
    let store = &context.store;
    // A member of the first release would end the link for a lookup that it does not know.
    if store.has_remote_reads() && store.info().format < Format::SECOND {
        // This fails if the client has ended.
        context.submit(read::Barrier).await?;
        return Ok(vec!["a client cannot check it while the cluster has format 1".to_owned()]);
    }
    let names_clients = store.scope().readable().is_all();
    context.submit(read::Outdated { version: version.clone(), names_clients, caller: None }).await
}

/// Makes the client of `store` count with `version`, until it ends or the task is dropped.
///
/// The client counts when this returns. The task keeps `store`.
pub(crate) async fn state_version(
    store: Store,
    version: &ApplicationVersion,
    timeout: Duration,
) -> Result<BackgroundTask> {
    let scoped = store.scoped(version_scope(version));
    let mut session = open_session(&scoped, timeout).await?;
    let mut retry = LoopMonitor::new(&store, "version of the client".to_owned()).retry();
    let keep = async move {
        loop {
            session.lost().await;
            let limits = scoped.backend_limits();
            // The old lease can outlast an outage, so keep it until the new one exists.
            match open_session(&scoped, limits.retry_timeout()).await {
                Ok(opened) => session = opened,
                Err(error) if matches!(error.kind(), ErrorKind::Closed | ErrorKind::Halted) => {
                    return;
                }
                // Unlike other loops, this one survives a refusal, as the client does.
                Err(error) => {
                    retry.report(&error);
                    // This fails only if the client has ended, which the next attempt reports.
                    let _ = pause(&scoped, timeouts::REJOIN.of(limits.election_timeout)).await;
                }
            }
        }
    };
    Ok(BackgroundTask::spawn(&store, keep))
}

fn open_session(store: &Store, timeout: Duration) -> OpenSession {
    store.session(VERSION_TTL).timeout(timeout)
}
