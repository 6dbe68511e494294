//! Limits the number of incoming connections of one kind.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A limited number of connections.
///
/// A new connection is always admitted, because idle ones must not lock out the members. It
/// replaces one of the machine that has the most, so a busy machine displaces only its own.
pub(crate) struct ConnectionLimit {
    /// The connections with their remote addresses, the oldest first.
    ///
    /// Dropping a sender ends the connection. Dropping its task instead could wait for a thread
    /// that drops the transport, and so waits for the current task.
    open: Mutex<Vec<(SocketAddr, oneshot::Sender<()>)>>,
    max_count: usize,
}

impl ConnectionLimit {
    pub(crate) fn new(max_count: usize) -> Self {
        Self { open: Mutex::default(), max_count }
    }

    /// Adds a connection, which counts until the receiver of `end` is dropped.
    ///
    /// If there are too many, this ends the oldest one of the IP address that has the most, and
    /// returns its address.
    pub(crate) fn add(&self, remote: SocketAddr, end: oneshot::Sender<()>) -> Option<SocketAddr> {
        let mut open = self.open.lock();
        open.retain(|(_, end)| !end.is_closed());
        open.push((remote, end));
        if open.len() <= self.max_count {
            return None;
        }
        let mut counts = BTreeMap::<_, usize>::new();
        for (remote, _) in open.iter() {
            *counts.entry(remote.ip()).or_default() += 1;
        }
        let most = counts.values().max();
        let oldest = open.iter().position(|(remote, _)| counts.get(&remote.ip()) == most)?;
        Some(open.remove(oldest).0)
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
            limit.add(SocketAddr::from(([10, 0, 0, machine], port)), end).map(|it| it.port())
        };
        let replaced = [add(1, 10), add(2, 20), add(2, 21), add(2, 22), add(3, 30), add(4, 40)];
        assert_eq!(replaced, [None, None, None, Some(20), Some(21), Some(10)]);
    }
}
