//! Resolves host names in a way that tolerates a slow or dead name server.
//!
//! This module never times out a lookup, because the system has its own limits: it asks the second
//! name server only after the first has been silent for five seconds. Callers do not wait that
//! long. They continue with the last known addresses, and a later call receives the lookup's
//! result.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures_util::FutureExt;
use parking_lot::Mutex;
use quorate::Escaped;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::dial::connect_socket;
use crate::logging::{LoggedReasons, log_event};
use crate::runtime::run_blocking;

/// How long a caller waits for a lookup.
const LOOKUP_WAIT: Duration = Duration::from_millis(500);

/// A function that resolves `HOST:PORT` to socket addresses. It may block. Tests substitute their
/// own.
pub(crate) type NameLookup = Arc<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;

pub(crate) fn system_lookup() -> NameLookup {
    Arc::new(|host| Ok(host.to_socket_addrs()?.collect()))
}

/// Finds and remembers the addresses of one host. At most one lookup runs at a time.
pub struct HostResolver {
    /// The name or the IP address, and the port.
    host: String,
    lookup: NameLookup,
    state: watch::Sender<LookupState>,
    logged: Mutex<LoggedReasons>,
}

#[derive(Clone, Default)]
struct LookupState {
    is_running: bool,
    /// Whether a caller has stopped waiting for the running lookup.
    is_slow: bool,
    /// Whether the last lookup finished before any caller gave up waiting for it.
    was_fast: bool,
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// The error of the last lookup that has ended.
    failure: Option<String>,
}

/// The addresses of a host.
pub(crate) struct ResolvedHost {
    pub(crate) addresses: Vec<SocketAddr>,
    /// Whether the current lookup failed or was too slow. `addresses` then comes from an earlier
    /// lookup, or is empty.
    pub(crate) is_stale: bool,
}

impl HostResolver {
    /// Creates a resolver for `HOST:PORT`.
    pub fn new(host: &str) -> Self {
        Self::with_lookup(host, system_lookup())
    }

    pub(crate) fn with_lookup(host: &str, lookup: NameLookup) -> Self {
        let state = watch::Sender::new(LookupState::default());
        Self { host: host.to_owned(), lookup, state, logged: Mutex::default() }
    }

    /// Returns `HOST:PORT`.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether a lookup is running.
    pub(crate) fn is_busy(&self) -> bool {
        self.state.borrow().is_running
    }

    /// Connects to the first address that accepts the connection.
    ///
    /// # Errors
    ///
    /// If the name has never been resolved, or if no address accepts the connection.
    pub async fn connect(&self) -> io::Result<TcpStream> {
        let mut result = Err(io::ErrorKind::NotFound.into());
        for address in self.wait_for_addresses().await? {
            result = connect_socket(address).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Resolves the name. If no address is known, this waits for the end of the lookup.
    async fn wait_for_addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let known = self.resolve().await.addresses;
        if !known.is_empty() {
            return Ok(known);
        }
        self.wait_for_lookup().await;
        let addresses = self.state.borrow().addresses.clone();
        if addresses.is_empty() {
            return Err(io::Error::other(self.describe_failure()));
        }
        Ok(addresses)
    }

    /// Returns the addresses that are known without a new lookup: the host itself if it is an IP
    /// address, or else the last successful lookup's result.
    pub(crate) fn known_addresses(&self) -> Vec<SocketAddr> {
        match self.host.parse() {
            Ok(address) => vec![address],
            Err(_) => self.state.borrow().addresses.clone(),
        }
    }

    /// Returns why no address is known.
    pub(crate) fn describe_failure(&self) -> String {
        let state = self.state.borrow();
        format!("resolving {}: {}", self.host, state.failure.as_deref().unwrap_or("no response"))
    }

    /// Resolves the name. If this fails or is slow, it logs why, and returns the last addresses.
    pub(crate) async fn resolve(&self) -> ResolvedHost {
        if let Ok(address) = self.host.parse() {
            return ResolvedHost { addresses: vec![address], is_stale: false };
        }
        self.start_lookup();
        let is_slow = timeout(LOOKUP_WAIT, self.wait_for_lookup()).await.is_err();
        // Update `is_slow` without notifying (the closure returns false). Other callers would take
        // a notification for the end of the lookup.
        self.state.send_if_modified(|state| {
            state.is_slow |= is_slow && state.is_running;
            false
        });

        let LookupState { addresses, failure, was_fast, .. } = self.state.borrow().clone();
        let slow = || format!("no response within {LOOKUP_WAIT:?}: the lookup continues");
        let Some(reason) = failure.or_else(|| is_slow.then(slow)) else {
            // Forget the logged failures only if the lookup was fast for all callers. This call saw
            // it finish, but an earlier caller may have timed out.
            if was_fast {
                self.logged.lock().clear();
            }
            return ResolvedHost { addresses, is_stale: false };
        };
        if self.logged.lock().insert(&reason) {
            let host = &*self.host;
            let last_known = &addresses;
            log_event(|| {
                tracing::warn!(
                    host, reason = %Escaped(&reason), ?last_known, "cannot resolve a name"
                );
            });
        }
        ResolvedHost { addresses, is_stale: true }
    }

    /// Starts a lookup, unless one is running already.
    fn start_lookup(&self) {
        let was_idle =
            self.state.send_if_modified(|state| !std::mem::replace(&mut state.is_running, true));
        if !was_idle {
            return;
        }
        let host = self.host.clone();
        let lookup = Arc::clone(&self.lookup);
        let state = self.state.clone();
        let task = run_blocking(move || {
            let result = lookup(&host);
            state.send_modify(|state| {
                state.is_running = false;
                state.failure = None;
                state.was_fast = !std::mem::take(&mut state.is_slow);
                match result {
                    Ok(found) if found.is_empty() => {
                        state.failure = Some("the name has no address".to_owned());
                    }
                    Ok(found) => state.addresses = found,
                    Err(error) => state.failure = Some(error.to_string()),
                }
            });
        });
        if let Some(Err(error)) = task.now_or_never() {
            self.state.send_modify(|state| {
                state.is_running = false;
                state.failure = Some(error.to_string());
            });
        }
    }

    /// Waits for the end of the current lookup. Another caller may start the next one at once.
    async fn wait_for_lookup(&self) {
        let mut state = self.state.subscribe();
        if state.borrow_and_update().is_running {
            // This fails only if `self.state` is dropped.
            let _ = state.changed().await;
        }
    }
}

impl fmt::Debug for HostResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HostResolver").field(&self.host).finish()
    }
}
