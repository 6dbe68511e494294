//! Compares a cache with a map to which the same operations are applied.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::api::Op as TxnOp;
use crate::testing::effort::proptest_cases;

#[derive(Clone, Debug)]
enum CacheTestOp {
    Put(u8, u8),
    Delete(u8, u8),
    /// Several puts at one revision.
    Puts(Vec<u8>, u8),
    /// Also collects the garbage, including versions that the cache has not read yet.
    Compact,
    Check,
    AddCallback,
}

fn op() -> impl Strategy<Value = CacheTestOp> {
    prop_oneof![
        4 => (0..8_u8, any::<u8>()).prop_map(|(key, value)| CacheTestOp::Put(key, value)),
        2 => (0..8_u8, 0..8_u8).prop_map(|(start, end)| CacheTestOp::Delete(start, end)),
        2 => (proptest::sample::subsequence((0..8_u8).collect::<Vec<_>>(), 1..4), any::<u8>())
            .prop_map(|(keys, value)| CacheTestOp::Puts(keys, value)),
        1 => Just(CacheTestOp::Compact),
        2 => Just(CacheTestOp::Check),
        1 => Just(CacheTestOp::AddCallback),
    ]
}

/// The map that a callback builds from the changes it receives.
#[derive(Clone, Default)]
struct ChangeReplay(Arc<Mutex<BTreeMap<Vec<u8>, KeyValue>>>);

impl ChangeReplay {
    /// Applies a change, and checks that its previous version is the one in the map.
    fn apply(&self, change: &CacheChange) {
        let mut map = self.0.lock();
        let key = change.key().to_vec();
        match change {
            CacheChange::Put { kv, prev } => {
                assert_eq!(map.insert(key, kv.clone()), *prev, "{change:?}");
            }
            CacheChange::Delete { prev, .. } => {
                assert_eq!(map.remove(&key).as_ref(), Some(prev), "{change:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// INV-7, INV-8: the cache equals the model, and so do the maps that callbacks build.
    #[test]
    fn a_cache_and_its_callbacks_match_the_model(
        ops in vec(op(), 1..60),
        bounds in (0..8_u8, 0..9_u8),
        is_scoped in any::<bool>(),
    ) {
        let (node, whole_store) = fake_node(FakeMode::RespondAtOnce);
        node.set_leads_alone(true);
        let store = if is_scoped { whole_store.scoped("t/") } else { whole_store.clone() };
        let key = |number: u8| vec![b'a' + number];
        let start = bounds.0.min(bounds.1);
        let end = bounds.0.max(bounds.1) + 1;
        let range = KeyRange::from(key(start)..key(end));
        let cache = store.cache(range).wait().unwrap();
        let mut model = BTreeMap::new();
        let mut replays = Vec::<ChangeReplay>::new();
        for op in ops.iter().chain([&CacheTestOp::Check]) {
            match op {
                CacheTestOp::Put(number, value) => {
                    store.put(key(*number), vec![*value]).wait().unwrap();
                    model.insert(key(*number), vec![*value]);
                }
                CacheTestOp::Delete(start, end) => {
                    store.delete(key(*start)..key(*end)).wait().unwrap();
                    model.retain(|stored, _| !(key(*start)..key(*end)).contains(stored));
                }
                CacheTestOp::Puts(numbers, value) => {
                    let puts = numbers.iter().map(|number| TxnOp::put(key(*number), vec![*value]));
                    store.txn().then(puts.collect::<Vec<_>>()).wait().unwrap();
                    model.extend(numbers.iter().map(|number| (key(*number), vec![*value])));
                }
                CacheTestOp::Compact => {
                    // Fails if the revision is compacted already, which is fine here.
                    let _ = whole_store.compact(node.revision()).wait();
                    node.collect_garbage(0);
                }
                CacheTestOp::AddCallback => {
                    let replay = ChangeReplay::default();
                    replays.push(replay.clone());
                    cache.on_change(move |_, change| replay.apply(change)).unwrap().detach();
                }
                CacheTestOp::Check => {
                    let actual = cache.range(..).unwrap();
                    let pairs = actual.iter().map(|kv| (kv.key().to_vec(), kv.value().to_vec()));
                    let expected = model.range(key(start)..key(end));
                    let expected = expected.map(|(key, value)| (key.clone(), value.clone()));
                    prop_assert_eq!(pairs.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
                    prop_assert_eq!(cache.revision().unwrap(), node.revision());
                    run_callbacks(&cache);
                    for replay in &replays {
                        let replayed = replay.0.lock().values().cloned().collect::<Vec<_>>();
                        prop_assert_eq!(&replayed, &actual);
                    }
                }
            }
        }
    }
}
