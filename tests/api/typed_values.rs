//! Typed values in queues, caches and transactions.

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc;
use std::time::Duration;

use quorate::queue::Outcome;
use quorate::typed::{Codec, CodecError};
use quorate::{Compare, ErrorKind, Order};
use serde::{Deserialize, Serialize};

use super::cluster::TIMEOUT;
use super::log_events;
use super::via::{Via, test_both};

test_both! {
    async:
    a_typed_queue_delivers_values,
    a_job_that_cannot_be_decoded_is_not_lost,
    a_typed_cache_decodes_reads_and_changes,
    an_undecodable_value_hides_no_other_key_of_a_range,
    a_transaction_reads_and_keeps_the_lease_of_a_key,
    a_compare_and_set_of_a_hash_map_fails_only_after_another_write,
    typed_requests_have_options_and_are_operations_of_transactions,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Resize {
    width: u32,
}

async fn a_typed_queue_delivers_values(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(Duration::from_secs(60)).await?;
    let jobs = store.typed::<Resize>().queue("jobs");
    let done = store.typed::<u32>();
    let id = jobs.enqueue(Resize { width: 2 }).priority(5).await?.id;
    let Some(Resize { width: 2 }) = jobs.value(id).await? else { panic!("another value") };
    store.txn().then(jobs.enqueue(Resize { width: 1 }).priority(1)).await?;
    assert_eq!(jobs.counts().await?.len(), 2);
    let first = tokio::spawn(jobs.claim().session(&session)).await??;
    assert_eq!(first.value().width, 1);
    let job = jobs.claim().session(&session).await?;
    let record = done.put("done", job.value().width);
    job.ack().then(record).await?;
    assert_eq!(done.get("done").await?.unwrap().value, 2);
    assert!(jobs.try_claim().session(&session).await?.is_none());
    Ok(())
}

/// JOB-10
async fn a_job_that_cannot_be_decoded_is_not_lost(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(Duration::from_secs(60)).await?;
    let jobs = store.typed::<Resize>().queue("jobs");
    jobs.untyped().enqueue("crop").await?;
    assert!(jobs.try_claim().session(&session).await?.is_none());
    let job = jobs.untyped().claim().session(&session).timeout(TIMEOUT).await?;
    assert_eq!((job.value_str()?, job.attempt()), ("crop", 2));
    assert_eq!(jobs.value(job.id()).await.unwrap_err().kind(), ErrorKind::Undecodable);
    Ok(())
}

async fn a_typed_cache_decodes_reads_and_changes(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let ports = store.scoped("ports/").typed::<u16>();
    ports.put("web", 80).await?;
    let cache = ports.cache(..).serializable().await?;
    let (sender, changes) = mpsc::channel();
    let _subscription = cache.on_change(move |_, port| {
        sender.send(port.ok().map(|port| port.map(|port| port.value))).unwrap();
    })?;
    let written = ports.store().put("ssh", "twenty-two").await?.header.revision;
    via.wait_for_cache(&cache, written).await;
    assert_eq!(cache.get("web")?.unwrap().value, 80);
    assert_eq!(cache.get("ssh").unwrap_err().kind(), ErrorKind::Undecodable);
    cache.wait_for(ports.delete("ssh").await?.header.revision).timeout(TIMEOUT).await?;
    assert_eq!((cache.range(..)?.len(), cache.len()?), (1, 1));
    assert_eq!(changes.try_iter().collect::<Vec<_>>(), [Some(Some(80)), None, Some(None)]);
    Ok(())
}

async fn typed_requests_have_options_and_are_operations_of_transactions(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let sizes = store.scoped("sizes/").typed::<Resize>();
    let small = Resize { width: 1 };
    let large = Resize { width: 9 };
    let first = sizes.put("a", &small).await?.header.revision;
    let done = store
        .txn()
        .when(Compare::value("sizes/a").equals(sizes.encode(&small)?))
        .then((sizes.put("a", &large), sizes.put("b", &small), sizes.get("a")))
        .await?;
    let got = sizes.decode(done.get(2)?.kv.clone().unwrap())?;
    assert_eq!((got.kv.key_str()?, &got.value), ("a", &large));

    assert_eq!(sizes.get("a").at(first).serializable().await?.unwrap().value, small);
    let last = sizes.range(..).order(Order::Descending).limit(1).timeout(TIMEOUT).await?;
    assert_eq!((last.kvs[0].clone()?.kv.key_str()?, last.more), ("b", true));

    let sum = store.transact(async |tx| -> quorate::Result<_> {
        let all = tx.typed::<Resize>().range("sizes/".."sizes0").await?;
        tx.typed::<u32>().put(
            "sum",
            all.into_iter().flat_map(|(_, size)| size).map(|size| size.width).sum::<u32>(),
        )?;
        tx.typed::<u32>().get("sum").await
    });
    assert_eq!(sum.await?.value, Some(10));

    // JSON has no keys that are lists.
    let maps = store.typed::<BTreeMap<Vec<u8>, u8>>();
    let map = BTreeMap::from([(vec![1], 1)]);
    assert!(store.txn().then(maps.put("map", &map)).await.unwrap_err().is_invalid());
    assert!(maps.queue("maps").enqueue(&map).await.unwrap_err().is_invalid());
    assert_eq!(store.range("map".."mb").await?.count, 0);
    Ok(())
}

async fn an_undecodable_value_hides_no_other_key_of_a_range(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let numbers = store.typed::<u8>();
    store.txn().then((numbers.put("a", 1), store.put("b", "two"), numbers.put("c", 3))).await?;
    for items in [numbers.range(..).await?.kvs, numbers.cache(..).await?.range(..)?] {
        assert_eq!(Vec::from_iter(items.iter().flatten().map(|item| item.value)), [1, 3]);
        assert_eq!(items[1].as_ref().unwrap_err().kv.key(), b"b");
    }
    let read = store.transact(async |tx| tx.typed::<u8>().range(..).await).await?.value;
    assert_eq!(
        Vec::from_iter(read.into_iter().map(|(_, value)| value.ok())),
        [Some(1), None, Some(3)]
    );
    Ok(())
}

async fn a_transaction_reads_and_keeps_the_lease_of_a_key(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(TIMEOUT).await?;
    let lease = session.lease();
    store.put("leased", "0").lease(lease).await?;
    store.put("plain", "0").await?;
    let update = store.transact(async move |tx| {
        tx.put_leased("new", "0", lease)?;
        let mut leases = Vec::new();
        for key in ["leased", "new", "plain"] {
            tx.typed::<u8>().put_keeping_lease(key, 1).await?;
            leases.push(tx.lease(key).await?);
        }
        Ok::<_, quorate::Error>(leases)
    });
    assert_eq!(update.await?.value, [Some(lease), Some(lease), None]);
    assert_eq!(store.get("leased").await?.kv.unwrap().value(), b"1");
    session.close().await?;
    let late = store.transact(async |tx| tx.put_keeping_lease("leased", "2").await);
    assert_eq!(late.await.unwrap_err().kind(), ErrorKind::KeyNotFound);
    assert_eq!(store.range(..).await?.count, 1);
    Ok(())
}

/// The documentation of `encode` advises this condition. The bytes of equal maps can differ.
async fn a_compare_and_set_of_a_hash_map_fails_only_after_another_write(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let maps = store.typed::<HashMap<u8, u8>>();
    maps.put("k", (0..50).map(|key| (key, 0)).collect::<HashMap<u8, u8>>()).await?;
    let old = maps.get("k").await?.unwrap();
    for succeeds in [true, false] {
        let unchanged = Compare::mod_revision("k").equals(old.kv.mod_revision());
        let txn = store.txn().when(unchanged).then(maps.put("k", HashMap::<u8, u8>::new()));
        assert_eq!(txn.await?.succeeded(), succeeds);
    }
    Ok(())
}

const SECRET: &str = "SECRET-4111";

/// A codec that quotes the value, in its error or in a panic.
struct Quoting {
    panics: bool,
}

impl Codec<u32> for Quoting {
    fn encode(&self, _: &u32) -> Result<Vec<u8>, CodecError> {
        Ok(Vec::new())
    }

    fn decode(&self, bytes: &[u8]) -> Result<u32, CodecError> {
        let text = format!("cannot read {}", bytes.escape_ascii());
        if self.panics {
            std::panic::resume_unwind(Box::new(text));
        }
        Err(text.into())
    }
}

/// HLP-23
#[tokio::test]
async fn the_payload_of_an_undecodable_job_does_not_reach_the_log() -> anyhow::Result<()> {
    log_events::record();
    let (_cluster, store) = Via::Node.open_single();
    for (name, jobs) in [
        ("secret-json", store.typed::<u32>().queue("secret-json")),
        ("secret-error", store.typed_with(Quoting { panics: false }).queue("secret-error")),
        ("secret-panic", store.typed_with(Quoting { panics: true }).queue("secret-panic")),
    ] {
        let enqueue = jobs.untyped().enqueue(format!("\"{SECRET}\""));
        let job = enqueue.keep_outcome(Duration::from_secs(600)).await?;
        let worker = jobs.work(async |_| anyhow::Ok(())).max_attempts(1);
        let outcome = tokio::select! {
            ended = worker => panic!("the worker has ended: {ended:?}"),
            outcome = jobs.outcome(&job).timeout(TIMEOUT) => outcome?,
        };
        let Outcome::Dead { reason, .. } = outcome else { panic!("{outcome:?}") };
        let warnings = log_events::warnings_with(name).concat();
        for text in [warnings, reason] {
            assert!(text.contains("cannot decode the job"), "{text}");
            assert!(!text.contains(SECRET), "{text}");
        }
    }
    Ok(())
}

/// HLP-23
#[tokio::test]
async fn a_decoding_error_says_what_is_expected_and_quotes_no_value() -> anyhow::Result<()> {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Order {
        width: u8,
        kind: Option<Kind>,
        never: Option<Never>,
        card: Option<Card>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    enum Kind {
        Small,
    }

    #[derive(Debug, Serialize, Deserialize)]
    enum Never {}

    #[derive(Debug, Serialize, Deserialize)]
    #[serde(try_from = "String")]
    struct Card(String);

    impl TryFrom<String> for Card {
        type Error = String;

        fn try_from(number: String) -> Result<Self, String> {
            Err(format!("bad card, expected no {number}"))
        }
    }

    let (_cluster, store) = Via::Node.open_single();
    let orders = store.typed::<Order>();
    for (value, expected) in [
        (r#"{"width":"SECRET-4111"}"#, "invalid type, expected u8 at line 1 column 22"),
        (r#"{"width":"x, expected 4111"}"#, "invalid type, expected u8 at line 1 column 27"),
        (r#"{"width":4111}"#, "invalid value, expected u8 at line 1 column 13"),
        (r#"{"kind":"4111"}"#, "unknown variant, expected `Small` at line 1 column 14"),
        (r#"{"never":"x, expected 4111"}"#, "unknown variant at line 1 column 27"),
        (r#"{"4111":1}"#, "unknown field, expected one of `width`"),
        (r#"{"card":"4111"}"#, "the type refuses the value at line 1 column 15"),
        ("{}", "missing field `width` at line 1 column 2"),
        ("SECRET-4111", "expected value at line 1 column 1"),
    ] {
        store.put("k", value).await?;
        let item = orders.range("k").await?.kvs.remove(0).unwrap_err();
        let in_function = store.transact(async |tx| tx.typed::<Order>().get("k").await);
        let error = in_function.await.unwrap_err();
        for text in [format!("{item} {item:?}"), format!("{error} {error:?}")] {
            assert!(text.contains(expected) && !text.contains("4111"), "{text}");
        }
        assert!(error.codec_error().unwrap().is::<serde_json::Error>());
    }

    // The codec decodes each value that it has encoded.
    let error = store.typed::<Card>().put("k", Card(SECRET.into())).await.unwrap_err();
    assert!(error.is_invalid() && !error.to_string().contains(SECRET), "{error}");
    Ok(())
}
