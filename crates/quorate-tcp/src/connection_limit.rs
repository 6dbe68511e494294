//! Limits the number of incoming connections of one kind.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A limited number of connections.
///
/// A new connection is always admitted, because idle connections must not lock out the members. At
/// the limit, it displaces a connection from the IP address that has the most, so a busy machine
/// displaces only its own connections.
pub(crate) struct ConnectionLimit {
    /// The connections, the oldest first.
    open: Mutex<Vec<OpenConnection>>,
    max_count: usize,
}

struct OpenConnection {
    remote: SocketAddr,
    /// Dropping this sender ends the connection.
    ///
    /// Dropping the connection's task instead could deadlock. That drop waits for the task's
    /// current poll. The poll may itself be dropping the transport, which waits for the task that
    /// is calling `add`.
    end: oneshot::Sender<()>,
}

impl ConnectionLimit {
    pub(crate) fn new(max_count: usize) -> Self {
        Self { open: Mutex::default(), max_count }
    }

    /// Adds a connection, which counts until the receiver of `end` is dropped.
    ///
    /// If the limit is exceeded, this ends the oldest connection from the IP address that has the
    /// most connections, and returns its remote address.
    pub(crate) fn add(&self, remote: SocketAddr, end: oneshot::Sender<()>) -> Option<SocketAddr> {
        let mut open = self.open.lock();
        open.retain(|connection| !connection.end.is_closed());
        open.push(OpenConnection { remote, end });
        if open.len() <= self.max_count {
            return None;
        }
        let mut counts = BTreeMap::<_, usize>::new();
        for connection in open.iter() {
            *counts.entry(connection.remote.ip()).or_default() += 1;
        }
        let most = counts.values().max();
        let oldest =
            open.iter().position(|connection| counts.get(&connection.remote.ip()) == most)?;
        Some(open.remove(oldest).remote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_connection_replaces_the_oldest_one_of_the_busiest_machine() {
        let limit = ConnectionLimit::new(3);
        let mut ends = Vec::new();
        let mut add = |machine, port| {
            let (end, ended) = oneshot::channel();
            ends.push(ended);
            limit
                .add(SocketAddr::from(([10, 0, 0, machine], port)), end)
                .map(|remote| remote.port())
        };
        let replaced = [add(1, 10), add(2, 20), add(2, 21), add(2, 22), add(3, 30), add(4, 40)];
        assert_eq!(replaced, [None, None, None, Some(20), Some(21), Some(10)]);
    }
}
