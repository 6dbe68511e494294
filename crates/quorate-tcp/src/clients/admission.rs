//! Counts, limits and closes the connections of the clients of one port.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::watch;

/// The default connection limit. It equals the maximum number of writing clients in a cluster.
const MAX_CONNECTIONS: usize = 4_096;
/// Keeps one client name from taking all connections. A name gets another connection only while it
/// has at most this many for each slot that stays free. It therefore leaves an eighth of the room
/// to other names (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
/// switches").
const CONNECTIONS_PER_FREE: usize = 7;
/// The maximum number of connections whose client is not accepted yet.
const MAX_HANDSHAKES: usize = 2_048;

/// Counts and limits a port's client connections, by client name.
#[derive(Debug)]
pub struct ClientAdmission {
    /// The number of files that the process may open.
    open_files: usize,
    table: Mutex<AdmissionTable>,
}

#[derive(Debug)]
struct AdmissionTable {
    max_connections: usize,
    count: usize,
    /// The names that have at least one connection.
    names: BTreeMap<String, NameConnections>,
}

/// The connections of the clients with one name.
#[derive(Clone, Debug, Default)]
struct NameConnections {
    count: usize,
    /// Sending on this channel closes all connections with this name.
    closing: watch::Sender<()>,
}

impl ClientAdmission {
    pub(super) fn new(open_files: usize) -> Self {
        let table = Mutex::new(AdmissionTable {
            max_connections: MAX_CONNECTIONS,
            count: 0,
            names: BTreeMap::new(),
        });
        Self { open_files, table }
    }

    /// Creates the table for a port that may have up to `count` connections.
    pub fn with_connections(count: usize) -> Self {
        let admission = Self::new(count.saturating_mul(2));
        admission.set_max_connections(usize::MAX);
        admission
    }

    pub(super) fn set_max_connections(&self, max_connections: usize) {
        self.table.lock().max_connections = max_connections;
    }

    /// Counts a connection until the result is dropped.
    ///
    /// # Errors
    ///
    /// Fails with the reason if there is no room.
    pub fn admit<'a>(&'a self, name: &'a str) -> Result<AdmittedClient<'a>, String> {
        let mut table = self.table.lock();
        // Clients get half of the open files, and handshakes a quarter. The rest is for the log,
        // the members and the application.
        let limit = table.max_connections.min(self.open_files / 2);
        let free = limit.saturating_sub(table.count);
        let own = table.names.get(name).map_or(0, |connections| connections.count);
        if free == 0 || own > (free - 1).saturating_mul(CONNECTIONS_PER_FREE) {
            let whose = if free == 0 { "clients".to_owned() } else { format!("{name:?}") };
            let remedy =
                if limit < table.max_connections { "`ulimit -n`" } else { "set_max_connections" };
            return Err(format!(
                "too many connections of {whose} (limit {limit} for all names): raise {remedy}"
            ));
        }
        table.count += 1;
        let NameConnections { count, closing } = table.names.entry(name.to_owned()).or_default();
        *count += 1;
        Ok(AdmittedClient { admission: self, name, closing: closing.subscribe() })
    }

    /// Closes the current connections of the selected names, by completing their
    /// [`AdmittedClient::closed`] futures.
    pub(super) fn close(&self, mut is_selected: impl FnMut(&str) -> bool) {
        // Copy the table, so that `is_selected`, which is application code, runs without the lock.
        let names = self.table.lock().names.clone();
        for (name, connections) in &names {
            if is_selected(name) {
                connections.closing.send_replace(());
            }
        }
    }

    pub(super) fn count(&self) -> usize {
        self.table.lock().count
    }

    pub(super) fn max_handshakes(&self) -> usize {
        MAX_HANDSHAKES.min(self.open_files / 4)
    }
}

/// A connection that counts towards the limits.
#[derive(Debug)]
pub struct AdmittedClient<'a> {
    admission: &'a ClientAdmission,
    name: &'a str,
    closing: watch::Receiver<()>,
}

impl AdmittedClient<'_> {
    /// Waits until the application closes the connections of this name.
    pub(super) async fn closed(&mut self) {
        // This cannot fail: the table keeps the sender as long as this `AdmittedClient` exists.
        let _ = self.closing.changed().await;
    }
}

impl Drop for AdmittedClient<'_> {
    fn drop(&mut self) {
        let mut table = self.admission.table.lock();
        table.count -= 1;
        match table.names.get_mut(self.name) {
            Some(connections) if connections.count > 1 => connections.count -= 1,
            _ => {
                table.names.remove(self.name);
            }
        }
    }
}

/// Returns the number of files that this process may open.
pub(super) fn open_file_limit() -> usize {
    #[cfg(unix)]
    if let Some(limit) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        return usize::try_from(limit).unwrap_or(usize::MAX);
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn each_name_leaves_room_for_the_next_one() {
        for (open_files, max_connections, remedy) in [(128, 999, "ulimit"), (999, 64, "set_max")] {
            let admission = ClientAdmission::new(open_files);
            admission.set_max_connections(max_connections);
            let fill = |name| std::iter::from_fn(|| admission.admit(name).ok()).collect::<Vec<_>>();
            let open = ["a", "b", "c", "d"].map(fill);
            assert_eq!(open.each_ref().map(Vec::len), [56, 7, 1, 0]);
            assert!(admission.admit("d").unwrap_err().contains(remedy));
            drop(open);
            assert!(admission.count() == 0 && admission.table.lock().names.is_empty());
        }
    }

    #[test]
    fn only_the_current_connections_of_the_selected_names_are_closed() {
        let admission = ClientAdmission::new(100);
        let [first, second, other] = ["a", "a", "b"].map(|name| admission.admit(name).unwrap());
        admission.close(|name| name == "a");
        let all = [first, second, other, admission.admit("a").unwrap()];
        let are_closed = all.map(|mut client| client.closed().now_or_never().is_some());
        assert_eq!(are_closed, [true, true, false, false]);
    }
}
