//! Puts that grant a lease for their key, or that only create it.

use bytes::Bytes;

use super::PutCommand;
use crate::base::codec::impl_encode;
use crate::base::entry::Entry;
use crate::base::ids::LeaseId;
use crate::error::{Error, Result};
use crate::mvcc::Mvcc;
use crate::state_machine::CommandResponse;
use crate::state_machine::lease::{LeaseTable, MAX_TTL_MS};

/// A put with options that would make the entry of every plain put larger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtendedPutCommand {
    /// The TTL of a new lease for the key in milliseconds, up to [`MAX_TTL_MS`]. 0 for no lease.
    pub ttl: u64,
    /// The scope of the new lease. The key begins with it, and is longer.
    pub scope: Bytes,
    /// Whether the command changes nothing if the key exists.
    pub if_absent: bool,
    /// Keeps neither the value nor the lease, and names no lease if there is a TTL.
    pub put: PutCommand,
}

// `Command::encoded_reads_clock` needs the TTL first.
impl_encode!(struct ExtendedPutCommand { ttl, scope, if_absent, put });

impl ExtendedPutCommand {
    /// Checks the key and the TTL, and that the options do not contradict each other.
    pub fn check(&self) -> Result<()> {
        let Self { ttl, scope, put, .. } = self;
        put.check()?;
        put.check_keeps_nothing()?;
        if *ttl > 0 && put.lease != LeaseId::new(0) {
            let text = format!("a put with a TTL names lease {}: remove the lease", put.lease);
            return Err(Error::invalid(text));
        }
        if *ttl > MAX_TTL_MS || !put.key.starts_with(scope) || put.key.len() == scope.len() {
            return Err(Error::invalid("the TTL or the scope of a put is out of range"));
        }
        Ok(())
    }

    /// Applies the command in `entry`. `owner` is the name of its client, or empty.
    pub(in super::super) fn apply(
        self,
        mvcc: &mut Mvcc,
        leases: &mut LeaseTable,
        entry: &Entry,
        owner: &[u8],
    ) -> CommandResponse {
        let Self { ttl, scope, if_absent, mut put } = self;
        if if_absent && let Some(existing) = mvcc.view().get(&put.key) {
            let revision = mvcc.revision();
            let prev = put.prev.then_some(existing);
            return CommandResponse::ExtendedPut { revision, prev, written: false, granted: None };
        }
        if ttl > 0 {
            // A put that is rejected must not leave a lease behind.
            let granted = put.validate(&mvcc.view(), &|_, _| Ok(())).and_then(|()| {
                leases.grant(LeaseId::new(0), entry.index, ttl, &scope, owner, entry.term)
            });
            match granted {
                Ok(lease) => put.lease = lease,
                Err(rejection) => return CommandResponse::Rejected(rejection),
            }
        }
        match put.apply(mvcc, leases) {
            CommandResponse::Put { revision, prev } => {
                let granted = (ttl > 0).then_some(put.lease);
                CommandResponse::ExtendedPut { revision, prev, written: true, granted }
            }
            rejected => rejected,
        }
    }
}

impl PutCommand {
    /// Checks that the options allow a TTL, and the condition that the key is absent.
    pub fn check_keeps_nothing(&self) -> Result<()> {
        if self.ignore_value || self.ignore_lease {
            return Err(Error::invalid(
                "a put with ttl or if_absent cannot keep the value or the lease: remove an option",
            ));
        }
        Ok(())
    }
}
