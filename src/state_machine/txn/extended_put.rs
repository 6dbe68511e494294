//! Puts that grant a lease for their key, or that only create it.

use bytes::Bytes;

use super::PutCommand;
use crate::base::codec::impl_encode;
use crate::base::entry::Entry;
use crate::base::ids::LeaseId;
use crate::error::{Error, Result};
use crate::mvcc::Mvcc;
use crate::state_machine::lease::{LeaseTable, MAX_TTL_MS};
use crate::state_machine::{CommandResponse, ScheduleIndex};

/// A put with a TTL or `if_absent`. It is a separate command, so that these options do not enlarge
/// the log entry of every plain put.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtendedPutCommand {
    /// The TTL in milliseconds of a new lease for the key, up to [`MAX_TTL_MS`]. 0 means no lease.
    pub ttl: u64,
    /// The scope of the new lease. The key must begin with this prefix and be longer than it.
    pub scope: Bytes,
    /// Whether the command changes nothing if the key exists.
    pub if_absent: bool,
    /// The put itself. It must not set `ignore_value` or `ignore_lease`. If `ttl` is set, the put
    /// must not name a lease.
    pub put: PutCommand,
}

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

    /// Applies the command in `entry`.
    ///
    /// `owner` is the name of the client that sent the command, or empty if a member sent it.
    pub(in super::super) fn apply(
        self,
        mvcc: &mut Mvcc,
        leases: &mut LeaseTable,
        schedules: &mut ScheduleIndex,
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
            // Validate the put before the grant, so that a rejected put leaves no lease behind.
            let granted = put.validate(&mvcc.view(), &|_, _| Ok(())).and_then(|()| {
                leases.check_implicit_room(owner)?;
                leases.grant(LeaseId::new(0), entry.index, ttl, &scope, owner, entry.term)
            });
            match granted {
                Ok(lease) => put.lease = lease,
                Err(rejection) => return CommandResponse::Rejected(rejection),
            }
        }
        match put.apply(mvcc, leases, schedules) {
            CommandResponse::Put { revision, prev } => {
                let granted = (ttl > 0).then_some(put.lease);
                if let Some(lease) = granted {
                    leases.mark_implicit(lease);
                }
                CommandResponse::ExtendedPut { revision, prev, written: true, granted }
            }
            rejected => rejected,
        }
    }
}

impl PutCommand {
    /// Fails if `ignore_value` or `ignore_lease` is set. They conflict with a TTL and `if_absent`.
    pub fn check_keeps_nothing(&self) -> Result<()> {
        let Self { key: _, value: _, lease: _, prev: _, ignore_value, ignore_lease } = *self;
        if ignore_value || ignore_lease {
            return Err(Error::invalid(
                "a put with ttl or if_absent cannot keep the value or the lease: remove an option",
            ));
        }
        Ok(())
    }
}
