//! The indexes of caches.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate::alarm::Alarm;
use quorate::internals::repetitions;
use quorate::typed::{Codec, CodecError, Json};
use quorate::{Access, ErrorKind, KeyRange, Op};

use super::administration::admin;
use super::cluster::{ClusterChecks, SOON, TIMEOUT, assert_says};
use super::records::fill;
use super::via::{Via, test_both};

test_both! {
    async:
    an_index_matches_the_data_after_any_writes,
    a_look_up_decodes_only_its_result_and_the_changes,
    a_look_up_fails_while_a_record_cannot_be_decoded,
    a_record_whose_function_panics_hides_no_other,
}

/// HLP-33, HLP-34. The writes are untyped, and go through another member.
async fn an_index_matches_the_data_after_any_writes(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open_with(3, |_, config| config.max_pinned_revisions(0));
    let lists = stores[0].scoped("l/").typed::<Vec<u8>>();
    let writer = stores[1].scoped("l/");
    writer.put("first", "[1,1]").await?;
    let cache = lists.cache(..).await?;
    let index = cache.index(Vec::clone).await?.skip_undecodable();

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

#[derive(serde::Serialize, serde::Deserialize)]
struct Task {
    worker: String,
    state: TaskState,
}

#[derive(serde::Serialize, serde::Deserialize)]
enum TaskState {
    Running,
}

const RUNNING_TASK: &str = r#"{"worker":"ada","state":"Running"}"#;
const NEWER_TASK: &str = r#"{"worker":"ada","state":"Secret"}"#;

/// HLP-33
async fn a_look_up_fails_while_a_record_cannot_be_decoded(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let store = store.scoped("tasks/");
    store.put("7", NEWER_TASK).await?;
    let cache = store.typed::<Task>().cache(..).await?;
    let index = cache.index(|task| [task.worker.clone()]).await?;
    let assert_names = |key: &str| {
        let errors = [index.count("ada").err(), index.keys("ada").err(), index.get("eve").err()];
        for error in errors {
            let error = error.expect("the look-up fails");
            let text = error.to_string();
            assert_eq!(error.kind(), ErrorKind::Undecodable);
            assert!(text.contains(key) && !text.contains("Secret"), "{text}");
        }
    };
    assert_names("\"7\"");

    store.txn().then([Op::put("7", RUNNING_TASK), Op::put("8", RUNNING_TASK)]).await?;
    cache.catch_up().await?;
    assert_eq!(index.count("ada")?, 2);

    store.put("8", NEWER_TASK).await?;
    cache.catch_up().await?;
    assert_eq!(index.clone().skip_undecodable().keys("ada")?, ["7"]);
    assert_names("\"8\"");

    store.delete("8").await?;
    cache.catch_up().await?;
    assert_eq!(index.count("ada")?, 1);
    Ok(())
}

/// Returns the problems of the alarms about records.
fn record_alarms(alarms: Vec<Alarm>) -> Vec<String> {
    let found = alarms.into_iter().filter(|alarm| alarm.kind.name() == "undecodable_record");
    found.map(|alarm| alarm.problem).collect()
}

/// HLP-33
#[tokio::test]
async fn an_alarm_names_an_undecodable_record_until_it_changes() -> anyhow::Result<()> {
    let (cluster, store) = Via::Node.open_single();
    let node = cluster.at(0);
    let alarms = || record_alarms(node.alarms());
    let store = store.scoped("tasks/");
    store.put("7", NEWER_TASK).await?;
    let cache = store.typed::<Task>().cache(..).await?;
    let by_worker = cache.index(|task| [task.worker.clone()]).await?;
    let by_length = cache.index(|task| [task.worker.len()]).await?.skip_undecodable();
    assert_eq!(alarms(), [r#"an index cannot read the record "tasks/7""#]);

    for (prefix, count) in [("tasks/", 1), ("other/", 0)] {
        let caller = admin(&node, Access::none().read(KeyRange::prefix(prefix)));
        assert_eq!(record_alarms(caller.summary()?.alarms).len(), count, "{prefix}");
    }

    // The repair ends the alarm, although no look-up follows.
    store.put("7", RUNNING_TASK).await?;
    assert_eq!(alarms(), [""; 0]);

    for key in 0..100 {
        store.put(format!("{key:02}"), NEWER_TASK).await?;
    }
    assert!(by_worker.count("ada").is_err());
    assert_eq!(alarms()[5..], ["at least 59 more alarms of the kind undecodable_record"]);
    drop(by_worker);
    assert_eq!(alarms().len(), 0);
    assert_eq!((by_length.count(&3)?, alarms().len()), (1, 6));
    drop(by_length);
    assert_eq!(alarms(), [""; 0]);
    Ok(())
}

/// HLP-33
async fn a_record_whose_function_panics_hides_no_other(via: Via) -> anyhow::Result<()> {
    let (cluster, store) = via.open_single();
    fill(&store, 3).await?;
    let cache = store.typed::<u32>().cache(..).await?;
    let index = cache.index(|number| [100 / number > 0]).await?;
    assert_says(&index.keys(&true).unwrap_err(), "has panicked for the value of \"0000\"");
    let index = index.skip_undecodable();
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
