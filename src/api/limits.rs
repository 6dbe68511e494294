//! The limits of a handle.

use std::time::Duration;

use super::Store;

/// The limits for the requests of a [`Store`], returned by [`Store::limits`].
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// use quorate::Op;
///
/// let keys = Vec::from_iter((0..300).map(|number| format!("old/{number}")));
/// for batch in keys.chunks(store.limits().max_txn_ops) {
///     store.txn().then(batch.iter().map(Op::delete)).wait()?;
/// }
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StoreLimits {
    /// The maximum size of an encoded write, with the prefix of its scope in each key: see
    /// [`Config::max_request_bytes`](crate::Config::max_request_bytes).
    pub max_request_bytes: usize,
    /// The maximum number of conditions of a transaction, and of operations in each branch: see
    /// [`Config::max_txn_ops`](crate::Config::max_txn_ops). The release of a lock or the ack of a
    /// job counts as one operation.
    pub max_txn_ops: usize,
    /// The shortest TTL of a [lease](Store::grant). A shorter one is raised to it.
    pub min_ttl: Duration,
    /// The shortest TTL of a [session](Store::session). A shorter one is raised to it.
    pub min_session_ttl: Duration,
}

impl Store {
    /// Returns the limits for the requests of this handle. It makes no request.
    ///
    /// The limits follow from the settings of a member. A [client](crate::client) has those of the
    /// member that it has connected to last, so they can change if the members differ.
    pub fn limits(&self) -> StoreLimits {
        let limits = self.backend_limits();
        StoreLimits {
            max_request_bytes: limits.max_request_bytes,
            max_txn_ops: limits.max_txn_ops,
            min_ttl: limits.min_ttl,
            min_session_ttl: limits.min_session_ttl,
        }
    }
}
