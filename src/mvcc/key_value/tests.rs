//! Unit tests of `key_value.rs`.

use super::*;
use crate::mvcc::record::{RecordFields, RecordPages};

fn key_value(main: u64) -> KeyValue {
    let position = (Revision::new(main), 7);
    let create = Revision::new(2);
    let lease = LeaseId::new(9);
    let fields = RecordFields { key: b"key", value: b"value", position, create, version: 3, lease };
    KeyValue::new(Record::build(&mut RecordPages::default(), &fields))
}

#[test]
fn value_bytes_do_not_copy() {
    let shown = key_value(5);
    let bytes = shown.value_bytes();
    assert_eq!(bytes.as_ptr(), shown.value().as_ptr());
    drop(shown);
    assert_eq!(bytes, "value");
}

/// KV-7
#[test]
fn only_the_value_is_hidden() {
    let without_value = key_value(5).without_value();
    assert_eq!((without_value.key(), without_value.value()), (b"key".as_slice(), b"".as_slice()));
    assert!(without_value.value_bytes().is_empty());
    assert_eq!((without_value.version(), without_value.lease_or_zero()), (3, LeaseId::new(9)));
    assert_ne!(without_value, key_value(5));
}

#[test]
fn a_hidden_prefix_is_not_part_of_the_key() {
    let short = key_value(5).without_prefix(b"k");
    assert_eq!(short.key(), b"ey");
    assert_eq!(format!("{short:?}"), "(5,7) ey=value create 2 version 3 lease 9");
}

#[test]
fn equality_ignores_hidden_parts() {
    assert_eq!(key_value(5), key_value(5));
    assert_ne!(key_value(5), key_value(6));
    assert_ne!(key_value(5), key_value(5).without_prefix(b"k"));
}

fn encoded(kv: &KeyValue) -> Bytes {
    let mut out = bytes::BytesMut::new();
    kv.encode_to(&mut out);
    out.freeze()
}

fn decoded(bytes: Bytes) -> Result<KeyValue, Malformed> {
    crate::base::codec::decode_all(ByteReader::new(bytes), "kv")
}

#[test]
fn only_the_visible_parts_are_encoded() {
    let whole = key_value(5);
    let tombstone = Record::tombstone(&mut RecordPages::default(), b"key", whole.position());
    let short = whole.clone().without_prefix(b"k");
    let samples = [
        (whole.clone().without_value(), 5),
        (short.clone().without_value(), 6),
        (short, 1),
        (KeyValue::new(tombstone), 6),
        (whole.clone(), 0),
    ];
    for (kv, saved_bytes) in samples {
        let bytes = encoded(&kv);
        assert_eq!(bytes.len() + saved_bytes, encoded(&whole).len(), "{kv:?}");
        assert!(bytes.len() <= kv.encoded_bytes());
        let read = decoded(bytes.clone()).unwrap();
        assert_eq!((&read, read.position()), (&kv, kv.position()));
        assert!(!bytes.as_ptr_range().contains(&read.key().as_ptr()), "the key is a copy");
    }
}

#[test]
fn an_invalid_record_is_not_decoded() {
    decoded(encoded(&key_value(1))).unwrap_err();
    let last = Record::tombstone(&mut RecordPages::default(), b"k", (Revision::new(2), u32::MAX));
    decoded(encoded(&KeyValue::new(last))).unwrap_err();
    let good = encoded(&key_value(5));
    for (at, byte) in (0..good.len()).flat_map(|at| [0, 1, 0x7f, 0xff].map(|byte| (at, byte))) {
        let mut changed = good.to_vec();
        changed[at] = byte;
        if let Ok(kv) = decoded(changed.clone().into()) {
            assert_eq!(encoded(&kv), changed, "{kv:?}");
        }
    }
}

#[test]
fn a_key_without_the_prefix_stays_whole() {
    assert_eq!(key_value(5).without_prefix(b"a longer prefix").key(), b"key");
}
