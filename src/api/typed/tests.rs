use std::collections::BTreeMap;

use futures_executor::block_on;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde::Deserialize;

use super::*;
use crate::api::tests::fake::{FakeMode, MAX_REQUEST_BYTES, fake_node};
use crate::base::ids::Revision;
use crate::error::{ErrorKind, WriteOutcome};
use crate::testing::effort::proptest_cases;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct TypedTestJob {
    command: String,
    tries: u32,
}

fn job(tries: u32) -> TypedTestJob {
    TypedTestJob { command: "sweep".to_owned(), tries }
}

fn store() -> Store {
    fake_node(FakeMode::RespondAtOnce).1
}

#[test]
fn typed_values_round_trip() {
    let store = store();
    let jobs = store.typed::<TypedTestJob>();
    let first = jobs.put("a", job(1)).wait().unwrap().header.revision;
    let put = block_on(jobs.put("b", job(2)).prev_value()).unwrap();
    assert_eq!(put.prev_kv, None);
    let got = jobs.get("a").wait().unwrap().unwrap();
    assert_eq!((got.value, got.kv.key(), got.kv.mod_revision()), (job(1), &b"a"[..], first));
    assert!(block_on(jobs.get("c")).unwrap().is_none());
    let all = jobs.range(..).wait().unwrap();
    assert_eq!((all.count, all.more, all.header.revision), (2, false, Revision::new(3)));
    let tries: Vec<_> = all.kvs.iter().flatten().map(|job| job.value.tries).collect();
    assert_eq!(tries, [1, 2]);
    assert_eq!(
        store.get("a").wait().unwrap().kv.unwrap().value(),
        br#"{"command":"sweep","tries":1}"#
    );
    assert_eq!(jobs.delete(..).wait().unwrap().deleted, 2);
}

#[test]
fn typed_reads_accept_the_options_of_untyped_reads() {
    let jobs = store().typed::<TypedTestJob>();
    let first = jobs.put("a", job(1)).wait().unwrap().header.revision;
    let before = jobs.put("a", job(2)).prev_value().wait().unwrap().prev_kv.unwrap();
    assert_eq!(jobs.decode(before).unwrap().value, job(1));
    let then = jobs.get("a").at(first).wait().unwrap().unwrap();
    assert_eq!(then.value, job(1));
    let page = block_on(jobs.range(..).limit(1).at(first)).unwrap();
    assert_eq!((page.kvs.len(), page.more), (1, false));
    let count = jobs.range(..).count_only().wait().unwrap();
    assert_eq!((count.kvs.len(), count.count), (0, 1));
    assert!(jobs.get("").wait().unwrap_err().is_invalid(), "SEL-4");
}

#[test]
fn a_decoding_error_names_the_key_and_the_revision() {
    let store = store();
    let jobs = store.scoped("jobs/").typed::<TypedTestJob>();
    jobs.put("1", job(1)).wait().unwrap();
    store.put("jobs/2", "{\"command\":7}").wait().unwrap();
    for error in [
        jobs.get("2").wait().unwrap_err(),
        jobs.range(..).wait().unwrap().kvs.remove(1).unwrap_err().into(),
        block_on(jobs.get("2")).unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Undecodable);
        assert!(error.outcome() == WriteOutcome::NotApplied && !error.is_corrupt());
        let text = error.to_string();
        assert!(
            text.starts_with(r#"cannot decode the value of "2" at revision 3: invalid type"#),
            "{text}"
        );
        assert!(error.codec_error().unwrap().is::<serde_json::Error>());
    }
    let without_value = jobs.store().range("1").keys_only().wait().unwrap().kvs.remove(0);
    assert_eq!(jobs.decode(without_value).unwrap_err().kind(), ErrorKind::Undecodable);
    assert!(jobs.get("1").wait().unwrap().is_some(), "other keys are readable");
}

#[test]
fn an_encoding_error_is_returned_before_a_request_is_sent() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    // Only strings can be keys of a JSON object.
    let maps = store.typed::<BTreeMap<Vec<u8>, u8>>();
    let error = maps.put("k", BTreeMap::from([(vec![1], 2)])).wait().unwrap_err();
    assert!(error.is_invalid() && error.outcome() == WriteOutcome::NotApplied, "{error}");
    assert!(error.to_string().starts_with("cannot encode the value: "), "{error}");
    assert!(error.codec_error().is_some());
    let error = maps.put("", BTreeMap::from([(vec![1], 2)])).wait().unwrap_err();
    assert!(error.to_string().starts_with("the key is empty"), "SEL-9: {error}");
    assert_eq!(node.take_log(), [""; 0]);
}

#[test]
fn a_custom_codec_can_be_used() {
    struct BigEndian;

    impl Codec<u32> for BigEndian {
        fn encode(&self, value: &u32) -> Result<Vec<u8>, CodecError> {
            Ok(value.to_be_bytes().to_vec())
        }

        fn decode(&self, bytes: &[u8]) -> Result<u32, CodecError> {
            Ok(u32::from_be_bytes(bytes.try_into()?))
        }
    }

    let store = store();
    let counters = store.typed_with(BigEndian);
    counters.put("n", 258).wait().unwrap();
    assert_eq!(store.get("n").wait().unwrap().kv.unwrap().value(), [0, 0, 1, 2]);
    assert_eq!(counters.clone().get("n").wait().unwrap().unwrap().value, 258);
    assert_eq!(
        counters.store().typed::<TypedTestJob>().get("n").wait().unwrap_err().kind(),
        ErrorKind::Undecodable
    );
}

#[test]
fn typed_handles_and_requests_are_send_and_static() {
    fn movable<T: Send + Unpin + 'static>(_: &T) {}
    fn shared<T: Send + Sync + Clone + 'static>(_: &T) {}
    let jobs = store().typed::<TypedTestJob>();
    shared(&jobs);
    movable(&jobs.get("a"));
    movable(&jobs.range(..));
    // A handle contains no value, so it is `Send` even if the values are not.
    shared(&store().typed_with(RcCodec));
}

struct RcCodec;

impl Codec<std::rc::Rc<u8>> for RcCodec {
    fn encode(&self, value: &std::rc::Rc<u8>) -> Result<Vec<u8>, CodecError> {
        Ok(vec![**value])
    }

    fn decode(&self, bytes: &[u8]) -> Result<std::rc::Rc<u8>, CodecError> {
        bytes.first().copied().map(std::rc::Rc::new).ok_or_else(|| "empty".into())
    }
}

/// A value with each kind of part that JSON can represent.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Nested {
    Unit,
    Float(Option<f64>),
    Numbers(f32, i64, u128),
    Text { text: String, letter: char, flag: bool },
    List(Vec<Nested>),
    Map(BTreeMap<i32, Nested>),
}

fn nested_values() -> impl Strategy<Value = Nested> {
    let double = any::<u64>().prop_map(f64::from_bits).prop_filter("finite", |x| x.is_finite());
    let single = any::<u32>().prop_map(f32::from_bits).prop_filter("finite", |x| x.is_finite());
    let leaf = prop_oneof![
        Just(Nested::Unit),
        proptest::option::of(double).prop_map(Nested::Float),
        (single, any::<i64>(), any::<u128>()).prop_map(|(a, b, c)| Nested::Numbers(a, b, c)),
        (vec(any::<char>(), 0..8), any::<char>(), any::<bool>()).prop_map(
            |(text, letter, flag)| { Nested::Text { text: String::from_iter(text), letter, flag } }
        ),
    ];
    leaf.prop_recursive(4, 12, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Nested::List),
            btree_map(any::<i32>(), inner, 0..4).prop_map(Nested::Map),
        ]
    })
}

proptest! {
    #![proptest_config(proptest_cases(2_000))]

    /// The `Debug` text of a float identifies its bits, unlike `==`, which equates 0 and -0.
    #[test]
    fn a_value_returns_as_it_was_written(value in nested_values()) {
        let values = store().typed::<Nested>();
        prop_assume!(values.encode(&value).unwrap().len() < MAX_REQUEST_BYTES - 100);
        values.put("k", &value).wait().unwrap();
        let read = values.get("k").wait().unwrap().unwrap().value;
        prop_assert_eq!(format!("{read:?}"), format!("{value:?}"));
    }
}

#[test]
fn a_value_that_would_not_return_is_refused() {
    let values = store().typed::<Nested>();
    let deep = (0..100).fold(Nested::Unit, |inner, _| Nested::List(vec![inner]));
    let in_map = Nested::Map([(1, Nested::Float(Some(f64::NEG_INFINITY)))].into());
    for value in [Nested::Float(Some(f64::NAN)), Nested::Numbers(f32::INFINITY, 0, 0), in_map, deep]
    {
        assert!(values.put("k", &value).wait().unwrap_err().is_invalid(), "{value:?}");
    }
    assert!(values.get("k").wait().unwrap().is_none());
}
