//! Unit tests of `client_responses.rs`.

use super::*;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::{KeyValue, Record, RecordFields, RecordPages};
use crate::state_machine::queue::{ClaimResponse, ClaimedJob};

fn write(origin: u64, sequence: u64, watermark: u64) -> ClientWrite {
    ClientWrite { origin: Index::new(origin), sequence, watermark, returns_data: true }
}

fn claimed(value_bytes: usize) -> CommandResponse {
    let revision = Revision::new(2);
    let fields = RecordFields {
        key: b"item",
        value: &vec![7; value_bytes],
        position: (revision, 0),
        create: revision,
        version: 1,
        lease: LeaseId::new(0),
    };
    let value = KeyValue::new(Record::build(&mut RecordPages::default(), &fields));
    let job = ClaimedJob {
        token: revision,
        value,
        metadata_bytes: 0,
        ordering_key: None,
        priority: 0,
        attempts: 0,
    };
    CommandResponse::Claimed(Box::new(ClaimResponse {
        jobs: vec![job],
        ..ClaimResponse::default()
    }))
}

fn at(seconds: u64) -> Instant {
    Instant::default().after(Duration::from_secs(seconds))
}

/// Applies a response as entry `index`, at the time of `index` seconds.
fn apply(kept: &mut ClientResponses, index: u64, write: ClientWrite, response: &CommandResponse) {
    kept.on_applied(at(index), Index::new(index), &write, response);
}

fn writes(kept: &ClientResponses) -> Vec<(u64, u64)> {
    assert_eq!(kept.bytes(), kept.by_write.values().map(|response| response.bytes).sum::<usize>());
    assert_eq!(kept.by_age.len(), kept.by_write.len());
    kept.by_write.keys().map(|(origin, sequence)| (origin.get(), *sequence)).collect()
}

#[test]
fn a_response_is_kept_until_the_watermark_of_its_client_passes() {
    let mut kept = ClientResponses::new(BufferBudget::default());
    apply(&mut kept, 10, write(1, 1, 1), &claimed(1));
    apply(&mut kept, 11, write(2, 1, 1), &claimed(2));
    apply(&mut kept, 12, write(2, 2, 1), &claimed(3));
    apply(&mut kept, 13, write(2, 2, 1), &CommandResponse::Repeated(Box::new(claimed(0))));
    assert_eq!(kept.get(&write(2, 2, 1)), Some(claimed(3)));
    let put = CommandResponse::Put { revision: Revision::new(3), prev: None };
    apply(&mut kept, 14, ClientWrite { returns_data: false, ..write(2, 3, 2) }, &put);
    apply(&mut kept, 15, write(2, 4, 2), &CommandResponse::Unfinished);
    assert_eq!(writes(&kept), [(1, 1), (2, 2)]);
    assert_eq!(kept.get(&write(2, 1, 1)), None);
    // The absence of a previous value counts as data too.
    apply(&mut kept, 16, write(2, 4, 2), &put);
    assert_eq!(kept.get(&write(2, 4, 2)), Some(put));
}

#[test]
fn old_responses_expire() {
    let mut kept = ClientResponses::new(BufferBudget::default());
    apply(&mut kept, 10, write(2, 1, 1), &claimed(1));
    apply(&mut kept, 11, write(1, 1, 1), &claimed(1));
    kept.expire(at(609));
    assert_eq!(writes(&kept), [(1, 1), (2, 1)]);
    kept.expire(at(610));
    assert_eq!(writes(&kept), [(1, 1)]);
}

#[test]
fn the_oldest_responses_make_room() {
    let mut kept = ClientResponses::new(BufferBudget::default());
    let large = claimed(MAX_RESPONSE_BYTES - claimed(0).data_bytes() - 8);
    for index in 1..=9 {
        apply(&mut kept, index, write(10 - index, 1, 1), &large);
    }
    apply(&mut kept, 10, write(10, 1, 1), &claimed(MAX_RESPONSE_BYTES));
    assert_eq!(writes(&kept), (1..=7).map(|origin| (origin, 1)).collect::<Vec<_>>());
    assert!(kept.bytes() <= MAX_CLIENT_RESPONSES_BYTES);
}
