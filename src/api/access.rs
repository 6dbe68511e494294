//! Access rights: what a restricted handle or a client may read and write.
//!
//! This module has all access checks for keys. They run on the caller's thread. A member checks the
//! requests of its clients a second time. Leases and [conditions](Access::only_while) can change
//! until a write is applied, so the state machine checks them (`state_machine/restriction.rs`).

use bytes::{Bytes, BytesMut};

use crate::base::codec::Encode;
use crate::error::{Error, Result};
use crate::mvcc::{IntoBytes, KeyRange, RangeSet};
use crate::state_machine::lease::LeaseFilter;
use crate::state_machine::queue::{JobCommand, NewJob};
use crate::state_machine::reserved::{ReservedKey, ReservedKind};
use crate::state_machine::txn::{
    CompareTarget, DeleteCommand, ExtendedPutCommand, OpCommand, PutCommand, TxnCommand,
};
use crate::state_machine::{Command, QueuedKeys, Restriction};

/// The keys that a [restricted](crate::Store::restricted) handle or a [client](crate::client) may
/// read and write.
///
/// Any other request fails with [`PermissionDenied`](crate::ErrorKind::PermissionDenied), and has
/// no effect. The rules are the same as for etcd's roles:
///
/// | request | needs |
/// |---|---|
/// | a read, a watcher, a condition | to read its whole range; adjacent ranges count as one |
/// | a put, a delete | to write its whole range; also to read it, for previous values |
/// | a put with `if_absent` | to read and write its key |
/// | a transaction | what all conditions and all operations of both branches need |
/// | a lock, a queue and so on | its method, such as [`lock`](Self::lock), or its whole scope |
/// | an enqueue | [`queue`](Self::queue), or only to write its whole scope |
/// | a compaction, a hash | [`maintenance`](Self::maintenance) |
/// | a backup, a change of the members and so on | [`administration`](Self::administration) |
///
/// The keys of locks and similar types are
/// [reserved](crate::guides::locks#names-and-keys) keys of their scope. So the prefix
/// `tenant/` covers all locks of `store.scoped("tenant/")`, but not `store.lock("tenant/a")`.
///
/// # Leases
///
/// A party that attaches a key to a lease accepts that the key ends with that lease.
///
/// - A lease that a client has granted belongs to the client's name. Only clients with that name,
///   and those that may write all keys, see it. To revoke it, another name also needs
///   [`administration`](Self::administration).
/// - The owner may always revoke its lease, and release the locks and claims that the
///   lease holds, even after it has lost the access to these keys. Otherwise, it can read or
///   change a key of its lease only within its access.
/// - Only a client that may write all keys can choose the id of a lease. Otherwise it could own a
///   lease that another party takes for its own.
/// - A restricted handle has no name, and owns no lease. As in etcd, it may attach keys to a lease,
///   renew it and revoke it if it may write all keys of that lease.
///
/// ```
/// use quorate::{Access, KeyRange};
///
/// let worker = Access::none()
///     .read(KeyRange::prefix("config/"))
///     .read_write(KeyRange::prefix("jobs/"));
/// assert!(worker.can_read(&KeyRange::key("config/color")));
/// assert!(!worker.can_write(&KeyRange::key("config/color")));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Access {
    pub(super) readable: RangeSet,
    writable: RangeSet,
    has_maintenance: bool,
    has_administration: bool,
    /// Conditions for writes: attribute keys, each with the value that it must have when a write is
    /// applied. `None` means that the attribute must not exist.
    conditions: Vec<(Bytes, Option<Bytes>)>,
    /// The client's name, if a member uses this access to serve a client.
    client: Option<Bytes>,
}

impl Access {
    /// Returns an access to no keys.
    pub fn none() -> Self {
        Self {
            readable: RangeSet::default(),
            writable: RangeSet::default(),
            has_maintenance: false,
            has_administration: false,
            conditions: Vec::new(),
            client: None,
        }
    }

    /// Returns an access to all keys and all leases, with [`maintenance`](Self::maintenance).
    ///
    /// It does not include [`administration`](Self::administration).
    pub fn all() -> Self {
        Self::none().read_write(KeyRange::all()).maintenance()
    }

    /// Allows reading and watching the keys of a range.
    #[expect(clippy::needless_pass_by_value, reason = "allows `read(KeyRange::prefix(..))`")]
    pub fn read(mut self, range: KeyRange) -> Self {
        self.readable.insert(&range);
        self
    }

    /// Allows putting and deleting the keys of a range, but not reading them.
    #[expect(clippy::needless_pass_by_value, reason = "allows `write(KeyRange::prefix(..))`")]
    pub fn write(mut self, range: KeyRange) -> Self {
        self.writable.insert(&range);
        self
    }

    /// Allows reading and writing the keys of a range.
    pub fn read_write(self, range: KeyRange) -> Self {
        self.read(range.clone()).write(range)
    }

    /// Allows all calls of the [schedules](crate::Store::schedules).
    ///
    /// To run or trigger a schedule, a handle also needs access to the schedule's
    /// [queue](Self::queue). Anyone who may write schedules can make a runner enqueue jobs into any
    /// queue that the runner may write.
    pub fn schedules(self) -> Self {
        self.read_write(KeyRange::prefix(ReservedKind::Schedule.prefix()))
    }

    /// Allows all calls of a [lock](crate::Store::lock).
    pub fn lock(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::Lock, &name.into_bytes())
    }

    /// Allows all calls of a [read-write lock](crate::Store::rw_lock).
    pub fn rw_lock(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::RwLock, &name.into_bytes())
    }

    /// Allows all calls of a [semaphore](crate::Store::semaphore).
    pub fn semaphore(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::Semaphore, &name.into_bytes())
    }

    /// Allows all calls of an [election](crate::Store::election).
    pub fn election(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::Election, &name.into_bytes())
    }

    /// Allows all calls of a [barrier](crate::Store::barrier).
    pub fn barrier(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::Barrier, &name.into_bytes())
    }

    /// Allows all calls of a [double barrier](crate::Store::double_barrier).
    pub fn double_barrier(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::DoubleBarrier, &name.into_bytes())
    }

    /// Allows all calls of a [queue](crate::Store::queue).
    pub fn queue(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::Queue, &name.into_bytes())
    }

    /// Allows all calls of a [group](crate::Store::group).
    pub fn group(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::Group, &name.into_bytes())
    }

    /// Allows all calls of the [shards](crate::Store::shards) with this name.
    pub fn shards(self, name: impl IntoBytes) -> Self {
        self.reserved(ReservedKind::Shards, &name.into_bytes())
    }

    fn reserved(self, kind: ReservedKind, name: &[u8]) -> Self {
        match kind.directory(name) {
            Ok(directory) => self.read_write(KeyRange::prefix(directory)),
            // The name is invalid, so add no rights. Every call that uses this name fails anyway.
            Err(_) => self,
        }
    }

    /// Withdraws the writes that were allowed so far, for example to only observe an election.
    ///
    /// ```
    /// use quorate::{Access, KeyRange};
    ///
    /// let observer = Access::none().election("cron").read_only().write(KeyRange::prefix("log/"));
    /// ```
    pub fn read_only(self) -> Self {
        Self { writable: RangeSet::default(), ..self }
    }

    /// Allows [compactions](crate::Store::compact) and [hashes](crate::Store::hash).
    ///
    /// It also allows access to the data that `quorate-etcd` keeps outside the keys, such as users.
    pub fn maintenance(mut self) -> Self {
        self.has_maintenance = true;
        self
    }

    /// Allows a client to make backups, to bootstrap a cluster and to change the members.
    ///
    /// The CLI `quorate` makes these requests. A client that may write all keys can then also
    /// revoke the sessions of others.
    ///
    /// A backup has all data, whatever the client may read otherwise.
    ///
    /// ```
    /// let operator = quorate::Access::all().administration();
    /// ```
    pub fn administration(mut self) -> Self {
        self.has_administration = true;
        self
    }

    /// Applies writes only while an [attribute](crate::kv::Attributes) has `value`.
    ///
    /// `None` means that the attribute does not exist. The cluster checks the condition together
    /// with each write. If the condition is false, the write fails with
    /// [`Conflict`](crate::ErrorKind::Conflict). So if permissions are stored with a version, no
    /// write uses them after they have changed. Every log entry contains the key and the value.
    ///
    /// The condition does not apply to:
    /// - reads
    /// - a client that gives up its own lease, lock or claim
    /// - a node's background writes for a session or a guard
    ///
    /// On a handle that lacks [`maintenance`](Self::maintenance), an access with a condition allows
    /// no keys.
    ///
    /// When the attribute changes, end the links of the clients that have the old value.
    #[doc(hidden)]
    pub fn only_while(mut self, key: impl IntoBytes, value: Option<Bytes>) -> Self {
        self.conditions.push((key.into_bytes(), value));
        self
    }

    /// Returns whether all keys of the range may be read.
    pub fn can_read(&self, range: &KeyRange) -> bool {
        self.readable.covers(range)
    }

    /// Returns whether all keys of the range may be written.
    pub fn can_write(&self, range: &KeyRange) -> bool {
        self.writable.covers(range)
    }

    /// Marks this access as belonging to the client `name`. A member uses it to serve that client.
    pub(crate) fn of_client(self, name: Bytes) -> Self {
        Self { client: Some(name), ..self }
    }

    /// Returns the client's name, if a member uses this access to serve a client.
    pub(super) fn client(&self) -> Option<&Bytes> {
        self.client.as_ref()
    }

    /// Adds the prefix of a scope to all keys.
    pub(super) fn add_prefix(mut self, prefix: &Bytes) -> Self {
        if !prefix.is_empty() {
            self.readable = self.readable.add_prefix(prefix);
            self.writable = self.writable.add_prefix(prefix);
            for (key, _) in &mut self.conditions {
                *key = [&prefix[..], &key[..]].concat().into();
            }
        }
        self
    }

    /// Returns an access that allows only what both `self` and `inner` allow.
    ///
    /// The result of a write reveals whether the conditions on attributes hold. So if `self` may
    /// not read attributes, an `inner` access with conditions allows nothing.
    pub(super) fn narrowed(&self, inner: &Self) -> Self {
        let may_use_inner = self.has_maintenance || inner.conditions.is_empty();
        let inner = if may_use_inner { inner } else { &Self::none() };
        Self {
            readable: self.readable.intersection(&inner.readable),
            writable: self.writable.intersection(&inner.writable),
            has_maintenance: self.has_maintenance && inner.has_maintenance,
            has_administration: self.has_administration && inner.has_administration,
            conditions: [&self.conditions[..], &inner.conditions[..]].concat(),
            client: self.client.clone(),
        }
    }

    pub(super) fn check_read(&self, range: &KeyRange) -> Result<()> {
        if self.can_read(range) { Ok(()) } else { Err(self.denied_range("read", range)) }
    }

    fn check_write(&self, range: &KeyRange, also_reads: bool) -> Result<()> {
        if !self.can_write(range) {
            return Err(self.denied_range("write", range));
        }
        if also_reads { self.check_read(range) } else { Ok(()) }
    }

    pub(super) fn check_maintenance(&self, action: &str) -> Result<()> {
        if self.has_maintenance { Ok(()) } else { Err(self.denied(action)) }
    }

    pub(super) fn check_administration(&self, action: &str) -> Result<()> {
        if self.has_administration {
            return Ok(());
        }
        Err(self.denied(&format!("{action} without the right `administration`")))
    }

    pub(super) fn check_command(&self, command: &Command) -> Result<()> {
        match command {
            // A client may always release a lock or a job claim that is attached to its own lease.
            // The state machine checks that the client owns the lease.
            _ if self.client.is_some() && command.released_lease().is_some() => Ok(()),
            Command::Grant { lease, .. }
                if lease.get() != 0 && self.client.is_some() && !self.owns_all_leases() =>
            {
                Err(self.denied("choose the id of a lease"))
            }
            Command::ExtendedPut(extended) => {
                let ExtendedPutCommand { ttl: _, scope: _, if_absent, put } = &**extended;
                self.check_put(put, *if_absent)
            }
            Command::Put(put) => self.check_put(put, false),
            Command::Delete(DeleteCommand { range, prev }) => self.check_write(range, *prev),
            Command::Txn(txn) => self.check_txn(txn),
            Command::Job(job) => self.check_job(job),
            Command::Claim(claim) => self.check_write(&KeyRange::prefix(&claim.queue), true),
            Command::Grant { .. } | Command::Revoke { .. } | Command::Renew { .. } => Ok(()),
            Command::Compact { .. } => self.check_maintenance("compact the store"),
            Command::SetAttributes(_) => self.check_maintenance("write attributes"),
            Command::Announce(_)
            | Command::RaiseFormat { .. }
            | Command::ChangeMembers(_)
            | Command::FinishChange { .. }
            | Command::OpenOrigin { .. }
            | Command::OpenChosenOrigin { .. }
            | Command::ProcessGone { .. }
            | Command::ProcessConnected { .. }
            | Command::Tick { .. }
            | Command::WallTime { .. }
            | Command::CheckState
            | Command::Padding { .. }
            | Command::Continue => Err(self.denied("act as a member")),
        }
    }

    /// Checks the access for a job queue command. An enqueue only writes the keys of the queue,
    /// while all other commands also read them.
    fn check_job(&self, job: &JobCommand) -> Result<()> {
        self.check_write(&KeyRange::prefix(&job.queue), job.new_job().is_none())?;
        if job.new_job().is_some_and(NewJob::has_scheduled_name)
            && let Some(queue) = ReservedKey::parse(&job.queue)
        {
            let schedules = [queue.scope, &ReservedKind::Schedule.prefix()].concat();
            self.check_write(&KeyRange::prefix(schedules), false)?;
        }
        Ok(())
    }

    fn check_put(&self, put: &PutCommand, also_reads: bool) -> Result<()> {
        // List every field, because a new option can reveal something about the key.
        let PutCommand { key, value: _, lease: _, prev, ignore_value: _, ignore_lease: _ } = put;
        self.check_write(&KeyRange::key(key), *prev || also_reads)
    }

    pub(super) fn check_txn(&self, txn: &TxnCommand) -> Result<()> {
        for compare in &txn.compares {
            match compare.target {
                CompareTarget::Attribute(_) => self.check_maintenance("read attributes")?,
                _ => self.check_read(&compare.range)?,
            }
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| self.check_op(op))
    }

    /// Limits the keys for which an attempt makes other calls wait to those that it may write.
    pub(super) fn limit_attempt(&self, command: &Command, sent: &mut Restriction) -> Result<()> {
        let Some(attempt) = &mut sent.attempt else { return Ok(()) };
        let Command::Txn(txn) = command else { return Ok(()) };
        // `check_command` accepts the release of any key.
        self.check_txn(txn)?;
        let is_unwritable = |range: &KeyRange| range.single().is_some() && !self.can_write(range);
        if attempt.keys == QueuedKeys::All
            && txn.compares.iter().any(|compare| is_unwritable(&compare.range))
        {
            attempt.keys = QueuedKeys::Written;
        }
        Ok(())
    }

    /// Checks an operation of this access in a transaction that has the access `txn`.
    ///
    /// The state machine checks only the conditions and the leases of the transaction's access. An
    /// operation that would need other checks there is refused.
    pub(super) fn check_foreign_op(&self, op: &OpCommand, txn: Option<&Self>) -> Result<()> {
        if txn == Some(self) {
            return Ok(());
        }
        self.check_op(op)?;
        let is_checked = |condition| txn.is_some_and(|txn| txn.conditions.contains(condition));
        let needs_lease_check = op.names_lease() && !self.owns_all_leases();
        if !self.conditions.iter().all(is_checked) || needs_lease_check {
            return Err(Error::invalid(
                "an operation has a restriction that its transaction cannot check: create both \
                 through the same restricted handle",
            ));
        }
        Ok(())
    }

    fn check_op(&self, op: &OpCommand) -> Result<()> {
        match op {
            OpCommand::Range(query) => self.check_read(&query.range),
            OpCommand::Put(put) => self.check_put(put, false),
            OpCommand::Delete(DeleteCommand { range, prev }) => self.check_write(range, *prev),
            OpCommand::Txn(txn) => self.check_txn(txn),
            OpCommand::Job(job) => self.check_job(job),
        }
    }

    /// Returns what the state machine must check before it applies the command.
    pub(super) fn restriction(&self, command: &Command) -> Restriction {
        let checks_keys = self.client.is_none() && !self.writable.is_all() && command.uses_leases();
        let lease_keys = checks_keys.then(|| self.writable.clone());
        Restriction { attributes: self.conditions.clone(), lease_keys, ..Restriction::default() }
    }

    /// Returns whether a client with this access also sees the leases of other clients.
    pub(crate) fn owns_all_leases(&self) -> bool {
        self.writable.is_all()
    }

    /// Returns a filter for listing the leases in `scope`. It hides those that this access may not
    /// see.
    pub(super) fn lease_filter(&self, scope: Bytes) -> LeaseFilter {
        let owner = self.client.clone().filter(|_| !self.owns_all_leases());
        let checks_keys = self.client.is_none() && !self.readable.is_all();
        LeaseFilter { scope, owner, keys: checks_keys.then(|| self.readable.clone()) }
    }

    fn denied_range(&self, verb: &str, range: &KeyRange) -> Error {
        match ReservedKey::parse(range.start()) {
            Some(key) => self.denied(&format!("{verb} the keys of {key}")),
            None => self.denied(&format!("{verb} {range:?}")),
        }
    }

    /// Returns the error for a denied request. In its text, `action` follows the words "may not".
    pub(super) fn denied(&self, action: &str) -> Error {
        Error::denied(match &self.client {
            Some(name) => format!(
                "the client \"{}\" may not {action}: extend its access on the members",
                name.escape_ascii()
            ),
            None => format!("this restricted handle may not {action}"),
        })
    }
}

impl Access {
    /// Returns bytes that identify this access. They are never decoded.
    pub(super) fn encode(&self) -> Bytes {
        let Self { readable, writable, has_maintenance, has_administration, conditions, client } =
            self;
        let mut encoded = BytesMut::new();
        readable.encode_to(&mut encoded);
        writable.encode_to(&mut encoded);
        (*has_maintenance, *has_administration).encode_to(&mut encoded);
        conditions.encode_to(&mut encoded);
        client.encode_to(&mut encoded);
        encoded.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::queue::JobChange;

    /// SCH-15: A client can send commands that the library would not build.
    #[test]
    fn only_a_writer_of_the_schedules_may_enqueue_a_run() {
        let queue = ReservedKind::Queue.directory(b"q").unwrap();
        let job = NewJob { id: "schedule/a@1000".into(), ..NewJob::default() };
        let run = Command::Job(JobCommand { queue, change: JobChange::Enqueue(job) });
        assert!(Access::none().queue("q").check_command(&run).is_err());
        assert!(Access::none().queue("q").schedules().check_command(&run).is_ok());
    }
}
