//! The thread of a client: it keeps the time, opens links, and runs deferred tasks.

use std::sync::Arc;

use crate::api::{Call, Store};
use crate::base::application_code::contain_panic;
use crate::base::clock::MonotonicClock;
use crate::base::deferred_tasks::DeferredTasks;
use crate::base::random::random_number;
use crate::base::sync::{Parker, Unparker, thread};
use crate::base::time::Instant;
use crate::base::wall_clock::since_epoch;
use crate::client::{Client, ClientHost, Connector};
use crate::error::Error;
use crate::requests::Scheduler;

/// The name of the connector in the message that is logged if the connector panics.
const CONNECTOR: &str = "the connector";

struct ClientThread {
    clock: MonotonicClock,
    unparker: Unparker,
    deferred_tasks: DeferredTasks,
}

/// Connects to a cluster as a [client](crate::client), and returns a handle to its data.
///
/// The call completes when a member with a quorum serves the client. From then on, the client
/// moves to other members automatically. It stays with that cluster, and has one thread, which ends
/// after [`Store::disconnect`] or with the last handle. The default [timeout](Call::timeout) is 10
/// seconds.
///
/// # Errors
///
/// - [`Timeout`](crate::ErrorKind::Timeout) if no member serves the client in time. The message
///   says why the last link has ended.
/// - [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if a member refuses the client.
/// - [`Config`](crate::ErrorKind::Config) if the [version](Connector::application_version) is
///   invalid.
/// - [`is_unsupported_format`](Error::is_unsupported_format) if the client does not support the
///   format of the cluster.
/// - [`Io`](crate::ErrorKind::Io) if the operating system refuses the thread.
#[doc(alias("Client", "clientv3"))]
pub fn connect(connector: impl Connector) -> Call<Store> {
    let parker = Parker::new();
    let id = random_number();
    let clock = MonotonicClock::start();
    let unparker = parker.unparker().clone();
    let host = Arc::new(ClientThread { clock, unparker, deferred_tasks: DeferredTasks::default() });
    // If no random id could be generated, use 0 as a placeholder. It is never sent, because `id?`
    // below fails the call before the thread starts.
    let token = connector.cluster_token();
    let (client, store) = Client::create(Arc::clone(&host) as _, *id.as_ref().unwrap_or(&0), token);
    let version = connector.application_version().map(str::to_owned);
    Arc::clone(&client).connect(&store, version, move || {
        id?;
        let builder = thread::Builder::new().name("quorate-client".to_owned());
        #[expect(clippy::disallowed_methods, reason = "the only place that starts this thread")]
        let spawned = builder.spawn(move || host.run(&client, connector, &parker));
        spawned.map_err(|error| Error::io("cannot start a thread", error))?;
        Ok(())
    })
}

impl ClientThread {
    fn run(&self, client: &Arc<Client>, connector: impl Connector, parker: &Parker) {
        #[cfg(feature = "metrics")]
        let mut metrics = super::metrics_publisher::ClientMetrics::default();
        loop {
            self.deferred_tasks.run();
            let tick = client.tick(since_epoch);
            if let Some(link) = tick.link {
                contain_panic(CONNECTOR, || connector.open(link));
            }
            let Some(wake_at) = tick.wake_at else { break };
            #[cfg(feature = "metrics")]
            metrics.publish_if_due(self.clock.now(), client);
            parker.park_timeout(wake_at.since(self.clock.now()));
        }
        self.deferred_tasks.close();
        contain_panic(CONNECTOR, || drop(connector));
    }
}

impl ClientHost for ClientThread {
    fn wake(&self) {
        self.unparker.unpark();
    }
}

impl Scheduler for ClientThread {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn system_time(&self, at: Instant) -> std::time::Instant {
        self.clock.system_time(at)
    }

    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool {
        self.clock.park(is_woken, deadline)
    }

    fn defer(&self, task: Box<dyn FnOnce() + Send>) {
        self.deferred_tasks.push(task);
        self.wake();
    }
}
