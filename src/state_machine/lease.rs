//! Leases: a lease deletes its keys when its time to live (TTL) passes without a renewal.
//!
//! Leases expire by the lease clock (`clock.rs`):
//!
//! ```text
//!   entry                     clock   lease 7 (ttl 5000)     keys
//!   tick +40                   1040
//!   grant 7, ttl 5000          1040   until 6040
//!   put a lease 7              1040   until 6040             a
//!   tick +3000                 4040   until 6040             a
//!   renew 7                    4040   until 9040             a
//!   tick +5000                 9040   until 9040             a
//!   tick +1                    9041   expired                a deleted, in its own revision
//! ```
//!
//! A lease never expires early. If it is granted or renewed before the first tick of a term, it is
//! *fresh*: its TTL starts at that tick. This can only make the lease last longer.
//!
//! # Limits of a tick
//!
//! One tick deletes at most [`MAX_EXPIRED`] leases with [`MAX_CHANGES`](super::MAX_CHANGES) keys in
//! total, in order of expiry, so that it does not delay other entries for long. The leader
//! immediately proposes the next tick to delete the remaining expired leases. Until then, they can
//! neither be renewed nor be used in a put. A lease with more than `MAX_CHANGES` keys is deleted
//! alone, in several steps (`unfinished.rs`). No other lease is deleted before the last step.
//!
//! From format 2 on, the implicit leases (see below) get only the part of a tick that the others
//! leave. Otherwise the lock of a dead holder would wait for any number of keys with a TTL.
//!
//! # Generated ids
//!
//! A grant without an id gets a generated one, from 2^62 to 2^63 - 1. These ids are far from the
//! small numbers that applications choose, and positive as signed integers. The id is a one-to-one
//! function of the log index of the grant, so two grants never generate the same id. If an
//! application already uses the id, the id for the next index is tried.
//!
//! # Keys
//!
//! A put attaches its key to the lease that it names, and detaches it from its previous lease. A
//! state snapshot does not contain the attachments: each record names the lease of its key, so a
//! restore can derive them.
//!
//! A lease that a put with a TTL has granted is *implicit*, until a command renews it or names it.
//! An implicit lease ends when it loses its key. Otherwise each overwrite would leave an unused
//! lease.
//!
//! # Scopes
//!
//! A scope is a key prefix. A lease belongs to the scope of the store handle that granted it, and
//! all its keys begin with that prefix. Requests in a scope can use the leases of this scope and of
//! the scopes inside it, but no others. So a request that revokes a lease deletes only keys in its
//! own scope:
//!
//! ```text
//!   lease   scope   possible keys   visible in
//!     7     ""      every key       ""
//!     8     "a/"    "a/k"           "" and "a/"
//!     9     "a/b/"  "a/b/k"         "", "a/" and "a/b/"
//! ```
//!
//! # Owners
//!
//! A lease that a client grants has the name of that client as its *owner*. A client sees only its
//! own leases, unless it is allowed to use all leases. The leases of other owners and of members
//! appear not to exist (`restriction.rs`).
//!
//! # Memory
//!
//! Each key with a TTL has a lease, so there can be as many leases as keys. Leases with the same
//! scope and owner therefore share these fields. A state snapshot shares the leases with the table
//! ([`LeaseSnapshot`]), and the table keeps their hash up to date. So neither a snapshot nor a
//! state check visits each lease in the event loop, except for a state check in format 1.

mod attached_keys;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::Excluded;
use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use triomphe::Arc;
use twox_hash::XxHash3_64;

use self::attached_keys::AttachedKeys;
use super::client_sessions::{ClientSessions, GrantingClient, split_address};
use super::clock::{LeaseClock, MAX_CLOCK_MS};
use super::command_response::Rejection;
use super::processes::ProcessTable;
use super::versions::ClientVersions;
use super::wait_queues::WaitQueues;
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, encode_len, impl_encode};
use crate::base::format::Format;
use crate::base::ids::{Index, LeaseId, Revision, Term};
use crate::base::shared_map::SharedMap;
use crate::mvcc::{KeyValue, RangeSet, STEP_KEYS};

/// The maximum TTL of a lease, in milliseconds: 9,000,000,000 seconds.
pub const MAX_TTL_MS: u64 = 9_000_000_000_000;

/// The maximum number of leases that one tick deletes.
pub const MAX_EXPIRED: usize = 1000;

/// The maximum size of the leases of one owner. The quota does not count leases.
pub const MAX_OWNER_BYTES: usize = 32 << 20;

/// An owner whose leases have this size gets no further implicit lease. The rest of
/// [`MAX_OWNER_BYTES`] is reserved for its sessions.
pub const MAX_IMPLICIT_OWNER_BYTES: usize = MAX_OWNER_BYTES / 8 * 7;

/// The bytes that count toward the size of a lease in addition to its scope and its owner.
const LEASE_OVERHEAD_BYTES: usize = 256;

/// The sort key in [`LeaseTable::by_expiry`] for a *fresh* lease, whose TTL has not started yet.
/// Fresh leases sort after all others.
const FRESH: u64 = u64::MAX;

/// All leases, and the lease clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseTable {
    clock: LeaseClock,
    by_id: SharedMap<LeaseId, Lease>,
    by_expiry: ExpiryIndex,
    /// The wrapping sum of the [hashes](Lease::hash) of all leases.
    hash: u64,
    /// The origins that leases share, each with the number of its leases.
    origins: BTreeMap<Arc<LeaseOrigin>, usize>,
    owner_bytes: OwnerSizes,
    client_versions: ClientVersions,
    client_sessions: ClientSessions,
    /// The implicit leases that have no key. `remove_abandoned` removes them after each entry.
    abandoned: BTreeSet<LeaseId>,
    pub(super) processes: ProcessTable,
    pub(super) wait_queues: WaitQueues,
    /// True while a command is unfinished (`unfinished.rs`). Ticks then delete no leases.
    is_expiry_paused: bool,
}

/// All leases in order of `until`. For a fresh lease, the number is [`FRESH`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ExpiryIndex {
    explicit: SharedMap<(u64, LeaseId), ()>,
    implicit: SharedMap<(u64, LeaseId), ()>,
}

impl ExpiryIndex {
    fn insert(&mut self, id: LeaseId, lease: &Lease) {
        self.part_of(lease).insert((lease.expiry_key(), id), ());
    }

    fn remove(&mut self, id: LeaseId, lease: &Lease) {
        let listed = self.part_of(lease).remove(&(lease.expiry_key(), id));
        listed.expect("every lease is listed by its expiry");
    }

    fn part_of(&mut self, lease: &Lease) -> &mut SharedMap<(u64, LeaseId), ()> {
        if lease.is_implicit { &mut self.implicit } else { &mut self.explicit }
    }

    /// Returns both kinds of leases, in one order.
    fn iter(&self) -> impl Iterator<Item = &(u64, LeaseId)> {
        let mut explicit = self.explicit.keys().peekable();
        let mut implicit = self.implicit.keys().peekable();
        std::iter::from_fn(move || {
            let other = implicit.peek();
            let first = explicit.next_if(|own| other.is_none_or(|other| own < other));
            first.or_else(|| implicit.next())
        })
    }

    fn last(&self) -> Option<&(u64, LeaseId)> {
        self.explicit.keys().next_back().max(self.implicit.keys().next_back())
    }
}

/// The total size of each owner's leases, by client name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct OwnerSizes {
    /// An owner without leases has no entry.
    bytes: BTreeMap<Bytes, usize>,
    /// The owners that have reached three quarters of [`MAX_IMPLICIT_OWNER_BYTES`].
    large: BTreeSet<Bytes>,
}

impl OwnerSizes {
    fn get(&self, owner: &[u8]) -> usize {
        self.bytes.get(owner).copied().unwrap_or(0)
    }

    fn set(&mut self, owner: &Bytes, bytes: usize) {
        if bytes == 0 {
            self.bytes.remove(owner);
        } else {
            self.bytes.insert(owner.clone(), bytes);
        }
        if bytes >= MAX_IMPLICIT_OWNER_BYTES / 4 * 3 {
            self.large.insert(owner.clone());
        } else {
            self.large.remove(owner);
        }
    }
}

/// A part of the list of leases.
#[derive(Debug, Default)]
pub struct LeasePage {
    /// The expiry and the id of each lease. The expiry serves only to sort the leases.
    pub leases: Vec<(u64, LeaseId)>,
    /// The id after which the next page begins, or `None` if this is the last page.
    pub last: Option<LeaseId>,
    /// The number of leases and keys that were examined, including those that the filter hides.
    pub examined: usize,
}

impl_encode!(struct LeasePage { leases, last, examined });

/// Selects the leases that a caller can see. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseFilter {
    /// The scope of a lease must begin with this prefix.
    pub scope: Bytes,
    /// If set, a client with this name must have granted the lease.
    pub owner: Option<Bytes>,
    /// If set, all keys of the lease must be in this set.
    pub keys: Option<RangeSet>,
}

impl_encode!(struct LeaseFilter { scope, owner, keys });

impl LeaseFilter {
    /// Returns whether the filter selects `lease`. Adds the number of key lookups to `lookups`.
    fn matches(&self, lease: &Lease, lookups: &mut usize) -> bool {
        lease.scope.starts_with(&self.scope)
            && self.owner.as_ref().is_none_or(|owner| lease.is_owned_by(owner))
            && lease.has_only_keys_in(self.keys.as_ref(), lookups)
    }
}

/// The fields of a [`Lease`] that its holder needs. They never change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseTerms {
    /// In milliseconds.
    pub ttl: u64,
    pub granted_at: Index,
    pub scope: Bytes,
    /// Whether the lease ends with its process (`processes.rs`).
    pub is_tied: bool,
}

impl_encode!(struct LeaseTerms { ttl, granted_at, scope, is_tied });

/// A lease and its attached keys. It dereferences to the fields that it shares with other leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// In milliseconds, at most [`MAX_TTL_MS`], never 0.
    pub ttl: u64,
    /// The index of the entry that granted the lease. If the same lease id is granted again later,
    /// the new lease has a different index.
    pub granted_at: Index,
    /// The last millisecond of the lease clock in which the lease exists. `None` until its TTL
    /// starts.
    pub until: Option<u64>,
    origin: Arc<LeaseOrigin>,
    /// Whether the lease ends when it loses its key: see the module documentation.
    is_implicit: bool,
    /// The highest tag with which no standing claim may run any more (`queue/claim.rs`).
    spent_claim: u64,
    /// The keys whose live version names this lease.
    keys: AttachedKeys,
}

/// The scope and the client of a grant, which many leases have in common.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseOrigin {
    /// The hash of the other fields.
    hash: u64,
    /// Every key of the lease begins with this prefix and is longer.
    pub scope: Bytes,
    /// The name of the client that granted the lease, or empty if a member did.
    pub owner: Bytes,
    /// The address from which that client requested the lease, or empty if it is unknown.
    pub address: Bytes,
    /// What the member that relayed the grant has added about that client.
    pub(super) client: Option<GrantingClient>,
    /// The two previous fields, as the grant has them. Only this field is stored and hashed.
    pub(super) stored_address: Bytes,
}

impl LeaseOrigin {
    fn new(scope: &[u8], owner: &[u8], address: &[u8]) -> Arc<Self> {
        let fields = [scope, owner, address];
        let hash = fields.into_iter().fold(0, XxHash3_64::oneshot_with_seed);
        // A slice would keep the whole log entry or snapshot in memory.
        let [scope, owner, stored_address] = fields.map(Bytes::copy_from_slice);
        let (address, client) = split_address(&stored_address);
        Arc::new(Self { hash, scope, owner, address, client, stored_address })
    }
}

/// The part of a [`LeaseTable`] that a state snapshot stores. It shares the leases with the table.
pub(super) struct LeaseSnapshot {
    clock: LeaseClock,
    by_id: SharedMap<LeaseId, Lease>,
    processes: BytesMut,
}

impl LeaseSnapshot {
    /// Writes the encoding of the table. The keys are not encoded, because each record names the
    /// lease of its key.
    pub(super) fn encode_to(&self, out: &mut impl ByteWriter) {
        self.clock.encode_to(out);
        encode_len(self.by_id.len(), out);
        self.by_id.iter().for_each(|entry| entry.encode_to(out));
        out.buffer().extend_from_slice(&self.processes);
    }
}

impl LeaseTable {
    /// Restores the leases from a state snapshot, without their keys.
    pub fn restore(clock: LeaseClock, leases: impl IntoIterator<Item = (LeaseId, Lease)>) -> Self {
        let mut table = Self { clock, ..Self::default() };
        for (id, lease) in leases {
            if lease.is_implicit {
                // `attach` takes out the leases that have a key.
                table.abandoned.insert(id);
            }
            table.insert(id, lease);
        }
        table
    }

    /// Adds a lease with a free id to the table and to its indexes.
    fn insert(&mut self, id: LeaseId, mut lease: Lease) {
        if !lease.owner.is_empty() {
            self.owner_bytes.set(&lease.owner, self.owner_bytes.get(&lease.owner) + lease.bytes());
        }
        self.client_versions.insert(&lease);
        self.client_sessions.insert(&lease);
        let origin = self.origins.entry(lease.origin);
        lease.origin = Arc::clone(origin.key());
        *origin.or_default() += 1;
        self.by_expiry.insert(id, &lease);
        self.hash = self.hash.wrapping_add(lease.hash(id));
        let is_new = self.by_id.insert(id, lease);
        assert!(is_new, "the id of a new lease is free");
    }

    /// Reverts [`insert`](Self::insert), and returns the lease.
    fn remove(&mut self, id: LeaseId) -> Lease {
        let lease = self.by_id.remove(&id).expect("the caller has found the lease");
        if !lease.owner.is_empty() {
            self.owner_bytes.set(&lease.owner, self.owner_bytes.get(&lease.owner) - lease.bytes());
        }
        self.client_versions.remove(&lease);
        self.client_sessions.remove(&lease);
        self.client_sessions.forget_keys(id);
        let count = self.origins.get_mut(&lease.origin).expect("every origin is counted");
        *count -= 1;
        if *count == 0 {
            self.origins.remove(&lease.origin);
        }
        self.by_expiry.remove(id, &lease);
        self.hash = self.hash.wrapping_sub(lease.hash(id));
        lease
    }

    /// Changes a lease, and updates its expiry and its hash. `change` must keep the origin, and
    /// only [`set_implicit`](Self::set_implicit) may change that flag.
    fn update(&mut self, id: LeaseId, change: impl FnOnce(&mut Lease)) -> &Lease {
        let lease = self.by_id.get_mut(&id).expect("the caller has found the lease");
        self.by_expiry.remove(id, lease);
        self.hash = self.hash.wrapping_sub(lease.hash(id));
        change(lease);
        self.by_expiry.insert(id, lease);
        self.hash = self.hash.wrapping_add(lease.hash(id));
        lease
    }

    fn set_implicit(&mut self, id: LeaseId, is_implicit: bool) {
        let listed = "the caller has found the lease";
        self.client_sessions.remove(self.by_id.get(&id).expect(listed));
        self.update(id, |lease| lease.is_implicit = is_implicit);
        self.client_sessions.insert(self.by_id.get(&id).expect(listed));
    }

    /// Returns the leases as they are now. This copies one reference for dozens of leases.
    pub(super) fn snapshot(&self) -> LeaseSnapshot {
        let mut processes = BytesMut::new();
        self.processes.encode_to(&mut processes);
        LeaseSnapshot { clock: self.clock, by_id: self.by_id.clone(), processes }
    }

    /// Writes the encoding of the table, but with the hash of the leases in their place.
    pub(super) fn encode_summary(&self, out: &mut impl ByteWriter) {
        self.clock.encode_to(out);
        self.hash.encode_to(out);
        self.processes.encode_to(out);
    }

    pub fn clock(&self) -> LeaseClock {
        self.clock
    }

    pub fn processes(&self) -> &ProcessTable {
        &self.processes
    }

    pub fn client_versions(&self) -> &ClientVersions {
        &self.client_versions
    }

    pub(super) fn client_sessions(&self) -> &ClientSessions {
        &self.client_sessions
    }

    pub fn wait_queues(&self) -> &WaitQueues {
        &self.wait_queues
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.len() == 0
    }

    /// Maps each of `leases` to the name of the client that granted it. Omits leases without a
    /// client.
    pub fn clients_of(&self, leases: &[LeaseId]) -> BTreeMap<LeaseId, String> {
        let named = |id: &LeaseId| {
            let owner = Some(&self.get(*id)?.owner).filter(|name| !name.is_empty())?;
            Some((*id, String::from_utf8_lossy(owner).into_owned()))
        };
        leases.iter().filter_map(named).collect()
    }

    /// Returns the owners that are near [`MAX_IMPLICIT_OWNER_BYTES`], with the percentage in use.
    pub fn large_owners(&self) -> impl Iterator<Item = (Bytes, usize)> {
        let percent =
            |owner: &Bytes| self.owner_bytes.get(owner) / (MAX_IMPLICIT_OWNER_BYTES / 100);
        self.owner_bytes.large.iter().map(move |owner| (owner.clone(), percent(owner)))
    }

    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    /// Returns the leases in order of their ids.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (LeaseId, &Lease)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns the ids in order of expiry. Leases whose TTL has not started yet are last.
    pub fn ids_by_expiry(&self) -> impl Iterator<Item = LeaseId> {
        self.by_expiry.iter().map(|(_, id)| *id)
    }

    /// Returns the next leases after `after` that a filter selects.
    ///
    /// The page ends as soon as [`STEP_KEYS`] leases and keys have been examined in total.
    pub fn page(&self, filter: &LeaseFilter, after: LeaseId) -> LeasePage {
        let mut page = LeasePage::default();
        for (id, lease) in self.by_id.iter_from(Excluded(&after)) {
            page.examined += 1;
            if filter.matches(lease, &mut page.examined) {
                page.leases.push((lease.expiry_key(), *id));
            }
            if page.examined >= STEP_KEYS {
                return LeasePage { last: Some(*id), ..page };
            }
        }
        page
    }

    /// Returns a lease if the filter selects it.
    pub fn find(&self, id: LeaseId, filter: &LeaseFilter) -> Option<&Lease> {
        self.get(id).filter(|lease| filter.matches(lease, &mut 0))
    }

    /// Returns the lease `id` if it is visible in `scope` and the entry at `granted_at` granted it.
    ///
    /// If `granted_at` is 0, it matches any grant.
    pub(super) fn find_grant(
        &self,
        id: LeaseId,
        granted_at: Index,
        scope: &[u8],
    ) -> Option<&Lease> {
        let lease = self.get(id).filter(|lease| lease.scope.starts_with(scope))?;
        (granted_at == Index::default() || granted_at == lease.granted_at).then_some(lease)
    }

    /// Returns the value of the lease clock at which the next lease expires.
    ///
    /// Returns `None` if no TTL has started, or while the deletion of expired leases is paused.
    pub fn next_expiry(&self) -> Option<u64> {
        if self.is_expiry_paused {
            return None;
        }
        if !self.abandoned.is_empty() {
            return Some(self.clock.now);
        }
        let first = self.by_expiry.iter().next().filter(|(until, _)| *until != FRESH);
        let expiry = first.map(|(until, _)| until + 1);
        expiry.into_iter().chain(self.processes.next_end()).min()
    }

    /// Returns the milliseconds that the lease had left at the last tick.
    pub fn remaining(&self, lease: &Lease) -> u64 {
        lease.until.map_or(lease.ttl, |until| until.saturating_sub(self.clock.now))
    }

    /// Advances the lease clock. Returns the leases to delete, in order of expiry.
    ///
    /// These leases have at most `max_keys` keys in total, unless the first lease alone has more.
    pub(super) fn tick(
        &mut self,
        term: Term,
        advance: u64,
        format: Format,
        max_keys: usize,
    ) -> Vec<LeaseId> {
        if !self.clock.is_current(term) {
            // A new leader cannot count the time in which it was down.
            self.wait_queues.note_clock_gap();
        }
        self.clock.advance(term, advance);
        self.wait_queues.set_clock(self.clock.now);
        while let Some((FRESH, id)) = self.by_expiry.last().copied() {
            self.start_ttl(id, term);
        }

        let expired = |(until, id): &(u64, LeaseId)| (*until < self.clock.now).then_some(*id);
        let ended = self.processes.ended_leases(self.clock.now);
        // Skip the leases that have also expired, because `expired` already selects them.
        let ended = ended.filter(|id| self.is_alive(self.listed(*id)));
        if format < Format::SECOND {
            return self
                .take_for_tick(self.by_expiry.iter().map_while(expired).chain(ended), max_keys);
        }

        let explicit = self.by_expiry.explicit.keys().map_while(expired);
        let implicit = self.by_expiry.implicit.keys().map_while(expired);
        let mut to_delete = self.take_for_tick(explicit.chain(ended).chain(implicit), max_keys);
        // Restore the order of expiry, so that the priority shows only if a tick is full.
        to_delete.sort_by_cached_key(|id| {
            let lease = self.listed(*id);
            if self.is_alive(lease) { (FRESH, None) } else { (lease.expiry_key(), Some(*id)) }
        });
        to_delete
    }

    /// Returns as many of the first leases of `due` as one tick may delete.
    fn take_for_tick(&self, due: impl Iterator<Item = LeaseId>, max_keys: usize) -> Vec<LeaseId> {
        let mut to_delete = Vec::new();
        let mut keys = 0;
        let max_leases = if self.is_expiry_paused { 0 } else { MAX_EXPIRED };
        for id in due.take(max_leases) {
            keys += self.listed(id).keys.len();
            if keys > max_keys && !to_delete.is_empty() {
                break;
            }
            to_delete.push(id);
        }
        to_delete
    }

    /// Returns a lease that an index of the table names.
    fn listed(&self, id: LeaseId) -> &Lease {
        self.get(id).expect("an index names only existing leases")
    }

    /// Adds a lease, granted by the entry at `index`. Generates an id if `id` is 0.
    pub(super) fn grant(
        &mut self,
        id: LeaseId,
        index: Index,
        ttl: u64,
        scope: &[u8],
        owner: &[u8],
        term: Term,
    ) -> Result<LeaseId, Rejection> {
        let id = if id == LeaseId::new(0) { self.generate_id(index) } else { id };
        if self.get(id).is_some() {
            return Err(Rejection::LeaseExists(id));
        }
        let until = self.clock.is_current(term).then(|| self.clock.now + ttl);
        let lease = Lease::with_origin(ttl, index, until, LeaseOrigin::new(scope, owner, b""));
        if !lease.owner.is_empty() {
            let bytes = self.owner_bytes.get(&lease.owner) + lease.bytes();
            if bytes > MAX_OWNER_BYTES {
                return Err(Rejection::OwnerFull(bytes));
            }
        }
        self.insert(id, lease);
        Ok(id)
    }

    /// Records the address of the client that has just granted a lease.
    pub(super) fn set_address(&mut self, id: LeaseId, address: &[u8]) {
        let lease = self.remove(id);
        let origin = LeaseOrigin::new(&lease.scope, &lease.owner, address);
        self.insert(id, Lease { origin, ..lease });
    }

    /// Fails if another implicit lease of `owner` would take the space for its sessions.
    pub(super) fn check_implicit_room(&self, owner: &[u8]) -> Result<(), Rejection> {
        match self.owner_bytes.get(owner) {
            bytes if bytes >= MAX_IMPLICIT_OWNER_BYTES => Err(Rejection::OwnerFull(bytes)),
            _ => Ok(()),
        }
    }

    /// Makes a lease end with its only key, which a put has just attached.
    pub(super) fn mark_implicit(&mut self, id: LeaseId) {
        self.set_implicit(id, true);
    }

    /// Returns whether a standing claim with this lease and tag has run or was given up.
    pub fn is_claim_spent(&self, id: LeaseId, tag: u64) -> bool {
        self.get(id).is_some_and(|lease| tag <= lease.spent_claim)
    }

    pub(super) fn spend_claim(&mut self, id: LeaseId, tag: u64) {
        if self.get(id).is_some_and(|lease| lease.spent_claim < tag) {
            self.update(id, |lease| lease.spent_claim = tag);
        }
    }

    /// Records that a command has named a lease, which from now on outlives its keys.
    pub(super) fn mark_named(&mut self, id: LeaseId) {
        if self.get(id).is_some_and(Lease::is_implicit) {
            self.set_implicit(id, false);
            self.abandoned.remove(&id);
        }
    }

    /// Removes up to [`MAX_EXPIRED`] implicit leases that have lost their keys.
    ///
    /// Nothing is removed while a command is unfinished, because a snapshot still has the keys that
    /// this command has deleted so far.
    pub(super) fn remove_abandoned(&mut self) {
        if self.is_expiry_paused {
            return;
        }
        for _ in 0..MAX_EXPIRED {
            let Some(id) = self.abandoned.pop_first() else { return };
            self.remove_without_keys(id);
        }
    }

    /// Generates a free id for the grant at `index`.
    fn generate_id(&self, index: Index) -> LeaseId {
        let last = self.by_id.len() as u64;
        let mut ids = (0..=last).map(|more| LeaseId::new(generated_id(index.get() + more)));
        ids.find(|id| self.get(*id).is_none()).expect("there are more ids than leases")
    }

    /// Restarts the TTL of a lease. Returns `None` if the lease does not exist or has expired.
    pub(super) fn renew(&mut self, id: LeaseId, term: Term) -> Option<LeaseTerms> {
        if !self.is_alive(self.get(id)?) {
            return None;
        }
        let is_tied = self.processes.is_tied(id);
        let Lease { ttl, granted_at, origin, .. } = self.start_ttl(id, term);
        Some(LeaseTerms {
            ttl: *ttl,
            granted_at: *granted_at,
            scope: origin.scope.clone(),
            is_tied,
        })
    }

    /// Returns whether the lease has not expired.
    ///
    /// An expired lease stays in the table until a tick deletes it.
    pub fn is_alive(&self, lease: &Lease) -> bool {
        lease.until.is_none_or(|until| until >= self.clock.now)
    }

    /// Starts a lease's TTL now. If `term` has had no tick yet, the TTL starts at its first tick.
    fn start_ttl(&mut self, id: LeaseId, term: Term) -> &Lease {
        let clock = self.clock;
        self.update(id, |lease| lease.until = clock.is_current(term).then(|| clock.now + lease.ttl))
    }

    /// Detaches the first key of a lease and returns it. The caller must delete the key from the
    /// store.
    pub(super) fn pop_key(&mut self, id: LeaseId) -> Option<Arc<[u8]>> {
        let lease = self.by_id.get_mut(&id)?;
        let key = lease.keys.pop_first()?;
        self.client_sessions.on_key(id, lease, &key, false);
        self.wait_queues.remove(&key);
        Some(key)
    }

    /// Removes a lease, unless it still has keys. Returns whether the lease is gone.
    pub(super) fn remove_without_keys(&mut self, id: LeaseId) -> bool {
        let Some(lease) = self.get(id) else { return true };
        if lease.keys.len() > 0 {
            return false;
        }
        self.remove(id);
        self.processes.untie(id);
        self.abandoned.remove(&id);
        true
    }

    /// Pauses or resumes the deletion of expired leases.
    pub(super) fn pause_expiry(&mut self, is_paused: bool) {
        self.is_expiry_paused = is_paused;
    }

    /// Checks that a put can attach the key to the lease. Id 0 stands for no lease.
    pub(super) fn check_attachable(&self, key: &[u8], id: LeaseId) -> Result<(), Rejection> {
        self.check(id, |lease| lease.covers(key) && self.is_alive(lease))
    }

    /// Like [`check_attachable`](Self::check_attachable), but accepts an expired lease.
    pub(super) fn check_scope(&self, key: &[u8], id: LeaseId) -> Result<(), Rejection> {
        self.check(id, |lease| lease.covers(key))
    }

    fn check(&self, id: LeaseId, accepts: impl FnOnce(&Lease) -> bool) -> Result<(), Rejection> {
        if id == LeaseId::new(0) || self.get(id).is_some_and(accepts) {
            return Ok(());
        }
        Err(Rejection::LeaseNotFound(id))
    }

    /// Attaches a restored key. Returns false if there is no such lease, or the key is not in its
    /// scope.
    pub(super) fn attach(&mut self, key: &[u8], id: LeaseId) -> bool {
        self.abandoned.remove(&id);
        let Some(lease) = self.by_id.get_mut(&id).filter(|lease| lease.covers(key)) else {
            return false;
        };
        self.client_sessions.on_key(id, lease, key, true);
        lease.keys.insert(key)
    }

    /// Attaches `key` to `lease` after a put at `revision`. `before` is the key's previous version.
    pub(super) fn update_attachment(
        &mut self,
        key: &[u8],
        lease: LeaseId,
        revision: Revision,
        before: Option<&KeyValue>,
    ) {
        if before.is_some_and(|before| before.lease_or_zero() == lease) {
            return;
        }
        self.detach(before);
        if lease != LeaseId::new(0) {
            self.wait_queues.add(key, lease, before.map_or(revision, KeyValue::create_revision));
            let attached = self.by_id.get_mut(&lease).expect("the put was validated");
            attached.keys.insert(key);
            self.client_sessions.on_key(lease, attached, key, true);
        }
    }

    /// Detaches a key from its lease after the key was deleted or put with another lease. `before`
    /// is the key's previous version.
    pub(super) fn detach(&mut self, before: Option<&KeyValue>) {
        let Some(before) = before.filter(|before| before.lease().is_some()) else {
            return;
        };
        let lease =
            self.by_id.get_mut(&before.lease_or_zero()).expect("the lease of a live key exists");
        lease.keys.remove(before.key());
        self.client_sessions.on_key(before.lease_or_zero(), lease, before.key(), false);
        self.wait_queues.remove(before.key());
        if lease.is_implicit && lease.keys.len() == 0 {
            self.abandoned.insert(before.lease_or_zero());
        }
    }
}

impl Encode for LeaseTable {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.snapshot().encode_to(out);
    }

    /// Decodes the leases, and checks everything that does not depend on other data.
    ///
    /// `until` can be in the past, since one tick does not always delete all expired leases.
    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let clock = LeaseClock::decode_from(reader, "lease clock")?;
        let by_id: BTreeMap<LeaseId, Lease> = Encode::decode_from(reader, what)?;
        let is_valid = |(id, lease): (&LeaseId, &Lease)| {
            let last = clock.now.saturating_add(lease.ttl);
            *id != LeaseId::new(0)
                && (1..=MAX_TTL_MS).contains(&lease.ttl)
                && lease.until.is_none_or(|until| until <= last)
        };
        let processes = ProcessTable::decode_from(reader, "processes of leases")?;
        let has_leases = processes.leases().all(|id| by_id.contains_key(&id));
        if clock.now > MAX_CLOCK_MS || !by_id.iter().all(is_valid) || !has_leases {
            return Err(Malformed { what });
        }
        Ok(Self { processes, ..Self::restore(clock, by_id) })
    }
}

impl_encode!(struct Lease { ttl, granted_at, until, origin, is_implicit, spent_claim; skip keys });

impl Encode for Arc<LeaseOrigin> {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.scope.encode_to(out);
        self.owner.encode_to(out);
        self.stored_address.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, _what: &'static str) -> Result<Self, Malformed> {
        let scope = Bytes::decode_from(reader, "Lease.scope")?;
        let owner = Bytes::decode_from(reader, "Lease.owner")?;
        let address = Bytes::decode_from(reader, "Lease.address")?;
        Ok(LeaseOrigin::new(&scope, &owner, &address))
    }
}

impl Deref for Lease {
    type Target = LeaseOrigin;

    fn deref(&self) -> &LeaseOrigin {
        &self.origin
    }
}

/// Converts a number to a lease id. The mapping is one-to-one for numbers below
/// [`GENERATED_ID_BIT`].
fn generated_id(number: u64) -> u64 {
    // Both steps are invertible on 62 bits: multiplying by an odd number, and xoring a number with
    // a shifted copy of itself.
    let mixed = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15) & (GENERATED_ID_BIT - 1);
    let first = mixed(number);
    GENERATED_ID_BIT | mixed(first ^ (first >> 31))
}

/// Every generated id has this bit as its highest set bit. So no generated id is lower than this
/// number.
const GENERATED_ID_BIT: u64 = 1 << 62;

impl Lease {
    /// Creates a lease without keys and without an owner.
    pub fn new(ttl: u64, granted_at: Index, until: Option<u64>, scope: &[u8]) -> Self {
        Self::with_origin(ttl, granted_at, until, LeaseOrigin::new(scope, b"", b""))
    }

    fn with_origin(
        ttl: u64,
        granted_at: Index,
        until: Option<u64>,
        origin: Arc<LeaseOrigin>,
    ) -> Self {
        let keys = AttachedKeys::default();
        Self { ttl, granted_at, until, origin, is_implicit: false, spent_claim: 0, keys }
    }

    /// Returns a hash of the id and of all fields that a state snapshot stores.
    ///
    /// From format 2 on, the members compare the sum of these hashes. So only a new format may
    /// change this function.
    fn hash(&self, id: LeaseId) -> u64 {
        // List every field, so that a new one fails to compile here.
        let Self { ttl, granted_at, until: _, ref origin, is_implicit, spent_claim, keys: _ } =
            *self;
        let until = self.expiry_key();
        let fields =
            [id.get(), ttl, granted_at.get(), until, origin.hash, is_implicit.into(), spent_claim];
        XxHash3_64::oneshot(fields.map(u64::to_le_bytes).as_flattened())
    }

    /// Returns whether the lease ends when it loses its key.
    pub fn is_implicit(&self) -> bool {
        self.is_implicit
    }

    /// Returns whether a client with this name has granted the lease.
    pub(super) fn is_owned_by(&self, name: &[u8]) -> bool {
        !name.is_empty() && self.owner == name
    }

    /// Returns whether `set` is `None` or contains all keys of this lease. Adds the number of key
    /// lookups to `lookups`.
    pub(super) fn has_only_keys_in(&self, set: Option<&RangeSet>, lookups: &mut usize) -> bool {
        set.is_none_or(|set| set.contains_all(|start| self.keys.first_from(start), lookups))
    }

    /// Returns whether the key begins with the scope of the lease and is longer.
    fn covers(&self, key: &[u8]) -> bool {
        key.len() > self.scope.len() && key.starts_with(&self.scope)
    }

    fn bytes(&self) -> usize {
        LEASE_OVERHEAD_BYTES + self.scope.len() + self.owner.len()
    }

    fn expiry_key(&self) -> u64 {
        self.until.unwrap_or(FRESH)
    }

    /// Returns the attached keys in order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &[u8]> + DoubleEndedIterator {
        self.keys.iter()
    }
}

#[cfg(test)]
mod tests;
