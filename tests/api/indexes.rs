//! The indexes of caches.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate::internals::repetitions;
use quorate::typed::{Codec, CodecError, Json};
use quorate::{ErrorKind, Op};

use super::cluster::{SOON, TIMEOUT};
use super::records::fill;
use super::via::{Via, test_both};

test_both! {
    async:
    an_index_matches_the_data_after_any_writes,
    a_look_up_decodes_only_its_result_and_the_changes,
    a_record_whose_function_panics_hides_no_other,
}

/// HLP-33, HLP-34. The writes are untyped, and go through another member.
async fn an_index_matches_the_data_after_any_writes(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open_with(3, |_, config| config.max_pinned_revisions(0));
    let lists = stores[0].scoped("l/").typed::<Vec<u8>>();
    let writer = stores[1].scoped("l/");
    writer.put("first", "[1,1]").await?;
    let cache = lists.cache(..).await?;
    let index = cache.index(Vec::clone).await?;

    let mut rng = fastrand::Rng::with_seed(7);
    for _ in 0..repetitions(200_u32).max(30) {
        for _ in 0..rng.u8(1..5) {
            let key = format!("{}", rng.u8(..8));
            let op = match rng.u8(..6) {
                0 => Op::delete(key),
                1 => Op::put(key, "not a list"),
                _ => Op::put(key, format!("{:?}", [rng.u8(..4), rng.u8(..4)])),
            };
            writer.txn().then(op).await?;
        }
        if rng.u8(..5) == 0 {
            stores[1].compact(stores[1].put("other", "").await?.header.revision).await?;
        }
        cache.catch_up().timeout(TIMEOUT).await?;
        let found = [0, 1, 2, 3]
            .map(|term| (term, index.get(&term), index.keys(&term), index.count(&term)));
        let all = Vec::from_iter(lists.range(..).await?.into_iter().flatten());
        for (term, records, keys, count) in found {
            let expected =
                Vec::from_iter(all.iter().filter(|list| list.value.contains(&term)).cloned());
            assert_eq!(records?, expected);
            assert!(keys?.iter().eq(expected.iter().map(|list| list.kv.key())));
            assert_eq!(count?, expected.len());
        }
    }
    Ok(())
}

/// JSON that counts its decodings.
struct Counting(Arc<AtomicUsize>);

impl Codec<u32> for Counting {
    fn encode(&self, value: &u32) -> Result<Vec<u8>, CodecError> {
        Json.encode(value)
    }

    fn decode(&self, bytes: &[u8]) -> Result<u32, CodecError> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Json.decode(bytes)
    }
}

/// HLP-33
async fn a_look_up_decodes_only_its_result_and_the_changes(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    fill(&store, 2_000).await?;
    let decodings = Arc::<AtomicUsize>::default();
    let cache = store.typed_with(Counting(Arc::clone(&decodings))).cache(..).await?;
    let by_ten = cache.index(|number| [number / 10]).await?;
    let take_count = || decodings.swap(0, Ordering::Relaxed);
    assert_eq!(take_count(), 2_000);

    assert_eq!((by_ten.get(&7)?.len(), take_count()), (10, 10));
    for value in ["1", "2", "75"] {
        store.put("0000", value).await?;
    }
    cache.catch_up().await?;
    assert_eq!((by_ten.count(&7)?, by_ten.keys(&0)?.len(), take_count()), (11, 9, 1));
    Ok(())
}

/// HLP-33
async fn a_record_whose_function_panics_hides_no_other(via: Via) -> anyhow::Result<()> {
    let (cluster, store) = via.open_single();
    fill(&store, 3).await?;
    let cache = store.typed::<u32>().cache(..).await?;
    let index = cache.index(|number| [100 / number > 0]).await?;
    assert_eq!(index.keys(&true)?, ["0001", "0002"]);
    store.txn().then([Op::put("0000", "5"), Op::put("0001", "0"), Op::put("0003", "5")]).await?;
    cache.catch_up().await?;
    assert_eq!(index.keys(&true)?, ["0000", "0002", "0003"]);

    via.stop(&cluster, &store);
    assert_eq!(index.count(&true).unwrap_err().kind(), ErrorKind::Closed);
    Ok(())
}

/// HLP-34
#[tokio::test]
async fn a_cache_cannot_catch_up_without_a_quorum() -> anyhow::Result<()> {
    let (cluster, stores) = Via::Node.open(2);
    let cache = stores[0].cache(..).await?;
    cluster.crash(1).await?;
    assert!(cache.catch_up().timeout(SOON).await.unwrap_err().is_transient());
    assert!(cache.is_empty()?);
    Ok(())
}
