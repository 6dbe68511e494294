//! The call that begins a cluster.

use std::path::PathBuf;
use std::time::Duration;

use super::call::{Call, LazyCall, impl_call};
use crate::api::Store;
use crate::base::ids::Revision;
use crate::base::wall_clock::since_epoch;
use crate::error::{Error, Result};
use crate::mvcc::IntoBytes;
use crate::requests::{InitialData, control};

/// The limit of [`Bootstrap::above_revision`]. A cluster that begins there has 3 * 10^17 revisions
/// left until 2^61, the highest revision with which data can be converted to a backup.
const MAX_ABOVE_REVISION: u64 = 2_000_000_000_000_000_000;

/// Begins a new cluster. Created by [`Node::bootstrap`](crate::Node::bootstrap) and
/// [`Node::bootstrap_from`](crate::Node::bootstrap_from), which list the errors.
///
/// ```
/// use quorate::{Config, LocalNetwork, Node, Revision};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let node = Node::open(Config::new("a", dir.path()), LocalNetwork::new().endpoint()).wait()?;
/// let last_token_of_old_store = Revision::new(48_213);
/// node.bootstrap().above_revision(last_token_of_old_store).wait()?;
/// assert!(node.store().lock("orders").acquire().wait()?.token() > last_token_of_old_store);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "calls do nothing unless you `.await` them or call `wait`"]
pub struct Bootstrap {
    call: LazyCall<InitialData, ()>,
}

impl Bootstrap {
    pub(crate) fn new(store: &Store, backup: Result<Option<PathBuf>>) -> Self {
        let store = store.clone();
        let make = move |data| {
            let now = Some(since_epoch());
            bootstrap(&store, backup.map(|backup| InitialData { backup, now, ..data }))
        };
        Self { call: LazyCall::new(InitialData::default(), make) }
    }

    /// Makes all new revisions and fencing tokens of the cluster higher than `revision`.
    ///
    /// Use this if another system has stored fencing tokens of an earlier store, and rejects lower
    /// ones. If that store still runs, add a margin for its later writes.
    ///
    /// The skipped revisions count as compacted. The keys of a backup keep their revisions, and
    /// this option never lowers the revision at which a restore begins. If `revision` is at least
    /// the backup's revision, the restore also works with an implausible clock.
    ///
    /// The call fails as [`is_invalid`](Error::is_invalid) if `revision` exceeds 2 * 10^18. So
    /// all tokens fit into a signed 64-bit integer, with room for later restores.
    #[doc(alias = "bump-revision")]
    pub fn above_revision(mut self, revision: Revision) -> Self {
        self.call.change_options(|data| data.above_revision = revision);
        self
    }

    /// Sets an attribute in the first state of the cluster.
    ///
    /// This is unstable: it exists for `quorate-etcd`.
    #[doc(hidden)]
    pub fn attribute(mut self, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.call.change_options(|data| {
            data.attributes.insert(key.into_bytes(), Some(value.into_bytes()));
        });
        self
    }
}

impl_call!(Bootstrap -> ());

/// Creates the call. `data` is an error if the path of the backup is invalid.
pub(crate) fn bootstrap(store: &Store, data: Result<InitialData>) -> Call<()> {
    let call = Call::new(store, async move |context| {
        let data = data?;
        check_above_revision(data.above_revision)?;
        context.store.start(control::Bootstrap { data }, Duration::MAX)?.await
    });
    call.waits_until("the cluster was bootstrapped")
}

/// Fails if a cluster that begins above `revision` would have too few revisions left.
pub(crate) fn check_above_revision(revision: Revision) -> Result<()> {
    if revision.get() > MAX_ABOVE_REVISION {
        return Err(Error::invalid(format!(
            "the revision to begin above is too high: {revision} (limit {MAX_ABOVE_REVISION}): \
             reset the fencing tokens in the other system instead"
        )));
    }
    Ok(())
}
