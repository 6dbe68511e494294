use std::cell::RefCell;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::api::Session;
use crate::api::tests::fake::{FakeMode, MAX_REQUEST_BYTES, fake_node};
use crate::api::{Cache, Compare, Store, Transaction, Watcher};
use crate::base::ids::{LeaseId, Revision};
use crate::coordination::{Leadership, LockGuard};
use crate::error::{ErrorKind, WriteOutcome};
use crate::mvcc::{Order, SortBy};
use crate::state_machine::COMMAND_HEADER_BYTES;
use crate::testing::effort::proptest_cases;

fn store() -> Store {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    node.set_leads_alone(true);
    store
}

/// HLP-1
#[test]
fn the_prefix_is_added_to_requests_and_removed_from_responses() {
    let store = store();
    let inside = store.scoped("a/").scoped("b/");
    inside.put("k", "v").wait().unwrap();
    assert_eq!(store.get("a/b/k").wait().unwrap().kv.unwrap().value(), b"v");
    assert_eq!(inside.get("k").wait().unwrap().kv.unwrap().key(), b"k");
    assert_eq!(inside.range(..).wait().unwrap().kvs.first().unwrap().key(), b"k");
    let again = inside.put("k", "v").prev_value().wait().unwrap();
    assert_eq!(again.prev_kv.unwrap().key(), b"k");
    let gone = inside.delete(..).prev_values().wait().unwrap();
    assert_eq!(gone.prev_kvs.first().unwrap().key(), b"k");
}

/// SEL-4
#[test]
fn the_empty_key_is_an_error_in_a_scope_too() {
    let store = store();
    store.put("a/", "the prefix alone").wait().unwrap();
    let inside = store.scoped("a/");
    for error in [
        inside.get("").wait().unwrap_err(),
        inside.put("", "v").wait().unwrap_err(),
        inside.range("").wait().unwrap_err(),
        inside.range("".."b").wait().unwrap_err(),
        inside.delete("").wait().unwrap_err(),
        inside.chunks("").wait().unwrap_err(),
    ] {
        assert_eq!(error.to_string(), "the key is empty: a key has at least one byte");
        assert!(error.is_invalid());
    }
    assert_eq!(inside.range(..).wait().unwrap().count, 0);
    assert_eq!(inside.delete(..).wait().unwrap().deleted, 0);
}

#[test]
fn operations_on_the_whole_store_fail_on_a_scoped_handle() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    store.put("a/k", "v").wait().unwrap();
    node.take_log();
    let error = store.scoped("a/").compact(Revision::new(2)).wait().unwrap_err();
    assert!(error.is_invalid() && error.outcome() == WriteOutcome::NotApplied);
    let text = "a compaction covers the whole store: not available on a scoped handle";
    assert_eq!(error.to_string(), text);
    assert_eq!(node.take_log(), [""; 0]);
    store.scoped("").compact(Revision::new(2)).wait().unwrap();
}

/// SEL-10: the limit applies to the replicated bytes.
#[test]
fn a_prefix_counts_for_the_size_of_a_request() {
    let store = store();
    let value = vec![0; MAX_REQUEST_BYTES - COMMAND_HEADER_BYTES - 24];
    store.put("k", value.clone()).wait().unwrap();
    assert_eq!(
        store.scoped([b'p'; 24].to_vec()).put("k", value).wait().unwrap_err().kind(),
        ErrorKind::TooLarge
    );
}

#[test]
fn the_debug_output_of_a_handle_shows_its_scope() {
    let store = store();
    assert!(!format!("{store:?}").contains("scope"));
    assert!(format!("{:?}", store.scoped("a/").scoped([0xff].to_vec())).contains(r#""a/\xff""#));
}

/// An operation that is applied to a scoped handle and to a separate store.
#[derive(Clone, Debug)]
enum ScopeTestOp {
    Put(Vec<u8>, u8),
    Get(Vec<u8>, u64),
    Range(RangeChoice, ReadChoice),
    Chunks(RangeChoice, usize),
    Delete(RangeChoice),
    /// Puts the key and reads the range if the range is empty. Otherwise deletes the range.
    Txn(RangeChoice, Vec<u8>),
    /// Reads the range and puts the number of its keys under a key, in a `transact` call.
    Transact(RangeChoice, Vec<u8>),
    /// Reads the new batches of a watcher of all keys.
    Watch,
    /// Lists and watches a range. This includes ranges that cannot be watched.
    List(RangeChoice),
    /// Reads a range of a cache of all keys.
    ReadCache(RangeChoice),
    Lease(LeaseTestOp),
}

/// An operation on a lease, on its keys, or on a lock or election.
#[derive(Clone, Debug)]
enum LeaseTestOp {
    Grant(u64),
    Put(Vec<u8>, u64),
    Revoke(u64),
    KeepAlive(u64),
    TimeToLive(u64),
    List,
    /// Tries to acquire the lock with this name.
    Lock(Vec<u8>),
    /// Campaigns in an election, unless it has a leader.
    Campaign(Vec<u8>),
    /// Releases the newest lock and resigns the newest leadership.
    Release,
}

/// The lease of the session for locks and elections. Other operations grant and revoke it too.
const SESSION_LEASE: u64 = 5;

/// Leases outside of the tested scope: one of the whole store, and one of another scope.
const WHOLE_STORE_LEASE: u64 = 8;
const OTHER_SCOPE_LEASE: u64 = 9;

#[derive(Clone, Debug)]
enum RangeChoice {
    Key(Vec<u8>),
    Between(Vec<u8>, Vec<u8>),
    From(Vec<u8>),
    Prefix(Vec<u8>),
    All,
}

#[derive(Clone, Copy, Debug)]
struct ReadChoice {
    limit: usize,
    descending: bool,
    by_value: bool,
    keys_only: bool,
    revisions_back: u64,
}

impl RangeChoice {
    fn range(&self) -> KeyRange {
        match self.clone() {
            Self::Key(key) => KeyRange::key(key),
            Self::Between(start, end) => KeyRange::from(start..end),
            Self::From(start) => KeyRange::from(start..),
            Self::Prefix(prefix) => KeyRange::prefix(prefix),
            Self::All => KeyRange::all(),
        }
    }
}

/// Returns keys of 0 to 3 bytes. The bytes 0 and 0xff are special cases at the end of a prefix.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![Just(0), Just(b'a'), Just(b'b'), Just(0xff)];
    proptest::collection::vec(byte, 0..4)
}

fn range_choice() -> impl Strategy<Value = RangeChoice> {
    prop_oneof![
        key().prop_map(RangeChoice::Key),
        (key(), key()).prop_map(|(start, end)| RangeChoice::Between(start, end)),
        key().prop_map(RangeChoice::From),
        key().prop_map(RangeChoice::Prefix),
        Just(RangeChoice::All),
    ]
}

fn op() -> impl Strategy<Value = ScopeTestOp> {
    let read_choice = (0..4_usize, any::<[bool; 3]>(), 0..6_u64);
    let read_choice =
        read_choice.prop_map(|(limit, [descending, by_value, keys_only], revisions_back)| {
            ReadChoice { limit, descending, by_value, keys_only, revisions_back }
        });
    prop_oneof![
        4 => (key(), any::<u8>()).prop_map(|(key, value)| ScopeTestOp::Put(key, value)),
        1 => (key(), 0..6_u64).prop_map(|(key, back)| ScopeTestOp::Get(key, back)),
        2 => (range_choice(), read_choice)
            .prop_map(|(range, read_choice)| ScopeTestOp::Range(range, read_choice)),
        1 => (range_choice(), 1..4_usize)
            .prop_map(|(range, keys)| ScopeTestOp::Chunks(range, keys)),
        1 => range_choice().prop_map(ScopeTestOp::Delete),
        2 => (range_choice(), key()).prop_map(|(range, key)| ScopeTestOp::Txn(range, key)),
        2 => (range_choice(), key()).prop_map(|(range, key)| ScopeTestOp::Transact(range, key)),
        1 => Just(ScopeTestOp::Watch),
        1 => range_choice().prop_map(ScopeTestOp::List),
        1 => range_choice().prop_map(ScopeTestOp::ReadCache),
        8 => lease_op().prop_map(ScopeTestOp::Lease),
    ]
}

fn lease_op() -> impl Strategy<Value = LeaseTestOp> {
    let own = || prop::sample::select(vec![1, SESSION_LEASE]);
    let any = || prop::sample::select(vec![1, SESSION_LEASE, WHOLE_STORE_LEASE, OTHER_SCOPE_LEASE]);
    prop_oneof![
        2 => own().prop_map(LeaseTestOp::Grant),
        // Without `WHOLE_STORE_LEASE`, which does not exist in the separate store.
        3 => (key(), prop::sample::select(vec![1, SESSION_LEASE, OTHER_SCOPE_LEASE]))
            .prop_map(|(key, lease)| LeaseTestOp::Put(key, lease)),
        1 => any().prop_map(LeaseTestOp::Revoke),
        1 => any().prop_map(LeaseTestOp::KeepAlive),
        2 => any().prop_map(LeaseTestOp::TimeToLive),
        1 => Just(LeaseTestOp::List),
        2 => key().prop_map(LeaseTestOp::Lock),
        2 => key().prop_map(LeaseTestOp::Campaign),
        1 => Just(LeaseTestOp::Release),
    ]
}

/// Removes the number at the end of a wait queue entry's key: it depends on the revision.
fn without_entry_number(key: &[u8]) -> &[u8] {
    key.rsplitn(2, |byte| *byte == b'-').last().unwrap_or_default()
}

/// A handle under test, and the revision of its store before the first operation.
struct HandleTester {
    store: Store,
    base: u64,
    watcher: RefCell<Watcher>,
    cache: Cache,
    session: Session,
    guards: RefCell<Vec<LockGuard>>,
    leaderships: RefCell<Vec<Leadership>>,
}

impl HandleTester {
    fn new(store: Store, whole: &Store) -> Self {
        let base = whole.range(..).wait().unwrap().header.revision.get();
        let watcher =
            RefCell::new(store.watch(..).include_reserved().prev_values().start().unwrap());
        let cache = store.cache(..).include_reserved().wait().unwrap();
        let ttl = Duration::from_secs(10);
        let lease = LeaseId::new(SESSION_LEASE);
        store.grant(ttl).id(lease).wait().unwrap();
        let session = store.session(ttl).lease(lease).wait().unwrap();
        Self {
            store,
            base,
            watcher,
            cache,
            session,
            guards: RefCell::default(),
            leaderships: RefCell::default(),
        }
    }

    fn relative_revision(&self, revision: Revision) -> u64 {
        // The create revision of a tombstone is 0.
        revision.get().saturating_sub(self.base)
    }

    fn format_kv(&self, kv: &KeyValue) -> String {
        let create = self.relative_revision(kv.create_revision());
        let last = self.relative_revision(kv.mod_revision());
        let key = without_entry_number(kv.key());
        let value = kv.value();
        let lease = kv.lease_or_zero();
        format!("{key:?}={value:?}@{create}/{last}/{} of {lease}", kv.version())
    }

    fn read_events(&self) -> crate::Result<String> {
        let mut shown = String::new();
        while let Some(batch) = self.watcher.borrow_mut().try_next()? {
            for event in &batch {
                let prev = event.prev().map(|kv| self.format_kv(kv));
                shown += &format!("{} was {prev:?}, ", self.format_kv(event.kv()));
            }
            shown += &format!("up to {}; ", self.relative_revision(batch.revision()));
        }
        Ok(shown)
    }

    /// Applies an operation and formats its response, with revisions relative to `base`.
    fn apply(&self, op: &ScopeTestOp) -> crate::Result<String> {
        let show = |kv: &KeyValue| self.format_kv(kv);
        let all = |kvs: &[KeyValue]| kvs.iter().map(show).collect::<Vec<_>>();
        let current = self.store.range(..).count_only().wait()?.header.revision.get();
        let older_revision = |by: u64| Revision::new(current.saturating_sub(by).max(self.base));
        Ok(match op {
            ScopeTestOp::Put(key, value) => {
                let put = self.store.put(key.clone(), vec![*value]).prev_value().wait()?;
                let at = put.header.revision.get() - self.base;
                format!("{at} {:?}", put.prev_kv.as_ref().map(show))
            }
            ScopeTestOp::Get(key, by) => {
                let get = self.store.get(key.clone()).at(older_revision(*by)).wait()?;
                format!("{:?}", get.kv.as_ref().map(show))
            }
            ScopeTestOp::Range(range, options) => {
                let mut read = self.store.range(range.range()).limit(options.limit);
                if options.descending {
                    read = read.order(Order::Descending);
                }
                if options.by_value {
                    read = read.sort_by(SortBy::Value);
                }
                if options.keys_only {
                    read = read.keys_only();
                }
                let read = read.at(older_revision(options.revisions_back)).wait()?;
                format!("{:?} {} {}", all(&read.kvs), read.more, read.count)
            }
            ScopeTestOp::Chunks(range, keys) => {
                let chunks = self.store.chunks(range.range()).chunk_keys(*keys).wait()?;
                let chunks = chunks.into_iter().collect::<crate::Result<Vec<_>>>()?;
                chunks.iter().map(|chunk| format!("{:?}", all(chunk))).collect()
            }
            ScopeTestOp::Delete(range) => {
                let gone = self.store.delete(range.range()).prev_values().wait()?;
                let at = gone.header.revision.get() - self.base;
                format!("{at} {} {:?}", gone.deleted, all(&gone.prev_kvs))
            }
            ScopeTestOp::Txn(range, key) => {
                use crate::api::Op;

                let then = (Op::put(key.clone(), "txn").prev_value(), Op::range(range.range()));
                let done = self
                    .store
                    .txn()
                    .when(Compare::absent(range.range()))
                    .then(then)
                    .or_else(Op::delete(range.range()).prev_values())
                    .wait()?;
                let at = done.header.revision.get() - self.base;
                if done.succeeded() {
                    let put = done.put(0)?;
                    let range = done.range(1)?;
                    format!("{at} {:?} {:?}", put.prev_kv.as_ref().map(show), all(&range.kvs))
                } else {
                    format!("{at} {:?}", all(&done.delete(0)?.prev_kvs))
                }
            }
            ScopeTestOp::Transact(range, key) => self.transact(range, key)?,
            ScopeTestOp::Watch => self.read_events()?,
            ScopeTestOp::List(range) => {
                let listing = self.store.watch(range.range()).list().wait()?;
                let next = self.relative_revision(listing.watcher.next_revision());
                format!("{:?} and from {next} on", all(&listing.kvs))
            }
            ScopeTestOp::ReadCache(range) => {
                format!("{:?}", all(&self.cache.range(range.range())?))
            }
            ScopeTestOp::Lease(leased) => self.apply_lease_op(leased)?,
        })
    }

    fn transact(&self, range: &RangeChoice, key: &[u8]) -> crate::Result<String> {
        let body = async |tx: &mut Transaction| -> crate::Result<_> {
            let all = tx.range(range.range()).await?;
            tx.put(key.to_vec(), all.len().to_string())?;
            let keys = all.iter().map(|(key, _)| without_entry_number(key).to_vec());
            Ok((keys.collect::<Vec<_>>(), tx.mod_revision(key.to_vec()).await?))
        };
        let done = self.store.transact(body).wait()?;
        let (keys, last) = &done.value;
        Ok(format!(
            "{keys:?} {} {}",
            self.relative_revision(*last),
            self.relative_revision(done.header.revision)
        ))
    }

    fn apply_lease_op(&self, op: &LeaseTestOp) -> crate::Result<String> {
        let store = &self.store;
        let id = |lease: &u64| LeaseId::new(*lease);
        Ok(match op {
            LeaseTestOp::Grant(lease) => {
                let granted = store.grant(Duration::from_secs(20)).id(id(lease)).wait()?;
                format!("{} for {:?}", granted.id, granted.ttl)
            }
            LeaseTestOp::Put(key, lease) => {
                let put = store.put(key.clone(), "leased").lease(id(lease)).wait()?;
                self.relative_revision(put.header.revision).to_string()
            }
            LeaseTestOp::Revoke(lease) => {
                self.relative_revision(store.revoke(id(lease)).wait()?.header.revision).to_string()
            }
            LeaseTestOp::KeepAlive(lease) => {
                format!("{:?}", store.keep_alive(id(lease)).wait()?.ttl)
            }
            LeaseTestOp::TimeToLive(lease) => {
                let info = store.time_to_live(id(lease)).keys().wait()?;
                let keys: Vec<_> = info.keys.iter().map(|key| without_entry_number(key)).collect();
                format!("{:?} of {:?} {keys:?}", info.remaining, info.granted)
            }
            LeaseTestOp::List => format!("{:?}", store.leases().wait()?.leases),
            LeaseTestOp::Lock(name) => {
                let guard = store.lock(name.clone()).try_acquire().session(&self.session).wait()?;
                let token = guard.as_ref().map(|guard| self.relative_revision(guard.token()));
                self.guards.borrow_mut().extend(guard);
                format!("{token:?}")
            }
            LeaseTestOp::Campaign(name) => {
                let election = store.election(name.clone());
                if let Some(leader) = election.leader().wait()? {
                    return Ok(format!("{:?} leads", leader.value));
                }
                let lead = election.campaign("me").session(&self.session).wait()?;
                let token = self.relative_revision(lead.token());
                self.leaderships.borrow_mut().push(lead);
                token.to_string()
            }
            LeaseTestOp::Release => {
                let locked = self.guards.borrow_mut().pop();
                let led = self.leaderships.borrow_mut().pop();
                let released = locked.map(|guard| guard.release().wait()).transpose()?;
                let resigned = led.map(|lead| lead.resign().wait()).transpose()?;
                format!("{released:?} {resigned:?}")
            }
        })
    }
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// HLP-1: a scoped handle behaves like a separate store, and changes nothing outside.
    #[test]
    fn a_scope_behaves_like_a_separate_store(
        outer in key(),
        inner in key(),
        outside in proptest::collection::vec(key(), 0..12),
        ops in proptest::collection::vec(op(), 0..40),
    ) {
        let prefix = [outer.clone(), inner.clone()].concat();
        let whole = store();
        // The key that is equal to the prefix is outside of the scope.
        let is_inside = |key: &[u8]| key.starts_with(&prefix) && key.len() > prefix.len();
        for key in outside.iter().chain([&prefix]).filter(|key| !key.is_empty()) {
            if !is_inside(key) {
                whole.put(key.clone(), "outside").wait().unwrap();
            }
        }
        if !prefix.is_empty() {
            let ttl = Duration::from_secs(30);
            let beside = whole.scoped("z");
            whole.grant(ttl).id(LeaseId::new(WHOLE_STORE_LEASE)).wait().unwrap();
            whole.put("y", "outside").lease(LeaseId::new(WHOLE_STORE_LEASE)).wait().unwrap();
            beside.grant(ttl).id(LeaseId::new(OTHER_SCOPE_LEASE)).wait().unwrap();
            beside.put("z", "outside").lease(LeaseId::new(OTHER_SCOPE_LEASE)).wait().unwrap();
        }
        let before = whole.range(..).include_reserved().wait().unwrap().kvs;
        let scoped = HandleTester::new(whole.scoped(outer).scoped(inner), &whole);
        let separate_store = store();
        let separate = HandleTester::new(separate_store.clone(), &separate_store);
        for op in ops.iter().chain([&ScopeTestOp::Watch, &ScopeTestOp::ReadCache(RangeChoice::All)])
        {
            match (scoped.apply(op), separate.apply(op)) {
                (Ok(actual), Ok(expected)) => prop_assert_eq!(actual, expected, "{:?}", op),
                (Err(actual), Err(expected)) => {
                    prop_assert_eq!(actual.to_string(), expected.to_string(), "{:?}", op);
                }
                (actual, expected) => prop_assert!(
                    false,
                    "{op:?}: {actual:?}, expected {expected:?}"
                ),
            }
        }
        let after = whole.range(..).include_reserved().wait().unwrap().kvs;
        let outside = after.into_iter().filter(|kv| !is_inside(kv.key()));
        prop_assert_eq!(outside.collect::<Vec<_>>(), before);
    }
}

#[test]
fn keys_are_not_copied_without_a_scope() {
    let key = Bytes::from_static(b"key");
    assert_eq!(Scope::default().full_key(key.clone()).unwrap().as_ptr(), key.as_ptr());
}
