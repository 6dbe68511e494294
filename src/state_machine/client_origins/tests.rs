//! Unit tests of `client_origins.rs`. The script `clients` tests the writes of clients.

use super::*;
use crate::base::ids::Revision;

fn stamp(name: &'static str, origin: usize, sequence: u64) -> ClientStamp {
    let origin = Index::new(origin as u64);
    ClientStamp {
        name: name.into(),
        owns_all_leases: false,
        origin,
        sequence,
        watermark: 1,
        address: "host:1".into(),
    }
}

/// Returns a full table. The first `count` origins belong to "a", and the others to "b".
fn full_table(count: usize) -> ClientOrigins {
    let mut origins = ClientOrigins::default();
    for id in 1..=MAX_ORIGINS {
        open(&mut origins, if id <= count { "a" } else { "b" }, id);
    }
    origins
}

fn open(origins: &mut ClientOrigins, name: &str, id: usize) {
    let id = Index::new(id as u64);
    assert_eq!(
        origins.open(name.as_bytes(), None, id, MAX_ORIGINS, &mut 0),
        CommandResponse::OriginOpened(id)
    );
}

fn missing(origins: &ClientOrigins) -> Vec<usize> {
    assert_eq!(origins.iter().len(), MAX_ORIGINS);
    (1..=MAX_ORIGINS).filter(|id| !origins.by_id.contains_key(&Index::new(*id as u64))).collect()
}

#[test]
fn a_new_origin_evicts_the_least_recently_used_one() {
    let mut origins = full_table(MAX_ORIGINS / 2 + 1);
    assert!(matches!(
        origins.admit(&stamp("a", 1, 1), Index::new(5000), newest()),
        Execution::Apply
    ));
    // A stamp with another name is not a use.
    assert!(matches!(
        origins.admit(&stamp("b", 2, 1), Index::new(5001), newest()),
        Execution::Skip(_)
    ));
    open(&mut origins, "b", 5002);
    assert_eq!(missing(&origins), [2]);
    let evicted = stamp("a", 2, 1);
    let before = origins.clone();
    let Execution::Skip(response) = origins.admit(&evicted, Index::new(5003), newest()) else {
        panic!()
    };
    assert_eq!(response, CommandResponse::Rejected(Rejection::OriginUnknown));
    origins.record(&ClientWrite::new(&evicted, false), &CommandResponse::Announced);
    assert_eq!(origins, before, "an evicted origin never returns");
}

#[test]
fn a_name_with_half_of_all_origins_evicts_its_own() {
    let mut origins = full_table(MAX_ORIGINS / 2);
    open(&mut origins, "b", 5000);
    open(&mut origins, "b", 5001);
    assert_eq!(missing(&origins), [MAX_ORIGINS / 2 + 1, MAX_ORIGINS / 2 + 2]);
}

#[test]
fn a_snapshot_must_respect_the_limits() {
    let mut origins = full_table(1);
    let applied = Index::new(5000);
    let last = stamp("a", 1, MAX_CLIENT_WINDOW as u64);
    assert!(matches!(origins.admit(&last, applied, newest()), Execution::Apply));
    let response = CommandResponse::Put { revision: Revision::new(2), prev: None };
    origins.record(&ClientWrite::new(&last, false), &response);
    assert!(origins.is_valid(applied) && !origins.is_valid(Index::new(4999)));
    let changes: [fn(&mut ClientOrigin); 5] = [
        |origin| origin.name = Bytes::new(),
        |origin| origin.name = vec![b'a'; MAX_NAME_BYTES + 1].into(),
        |origin| origin.last_use = Index::new(0),
        |origin| origin.responses.slots.push_front(None),
        |origin| {
            origin.responses.slots.pop_back();
        },
    ];
    for change in changes {
        let mut changed = origins.clone();
        change(changed.by_id.get_mut(&Index::new(1)).unwrap());
        assert!(!changed.is_valid(applied));
    }
    origins.by_id.insert(applied, origins.by_id[&Index::new(1)].clone());
    assert!(!origins.is_valid(applied), "one origin too many");
}

/// Three names open and use origins at random, and chosen ones are requested again at any time.
#[test]
fn a_chosen_origin_is_never_opened_after_its_eviction_or_its_refusal() {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut origins = ClientOrigins::default();
    let mut requests: Vec<(&str, ChosenOrigin)> = Vec::new();
    let mut opened = std::collections::BTreeSet::new();
    let mut refused = std::collections::BTreeSet::new();
    for number in 1..20_000 {
        let index = Index::new(number);
        if requests.is_empty() || rng.u8(..4) == 0 {
            let since = Index::new(number - 1);
            requests
                .push((["a", "b", "c"][rng.usize(..3)], ChosenOrigin { client: number, since }));
        }
        let (name, chosen) = requests[rng.usize(requests.len().saturating_sub(12)..requests.len())];
        let id = chosen.id(name.as_bytes());
        let exists = origins.by_id.contains_key(&id);
        if exists && rng.bool() {
            origins.admit(&ClientStamp { origin: id, ..stamp(name, 0, 1) }, index, newest());
        } else if origins.open(name.as_bytes(), Some(chosen), index, 8, &mut 0)
            == CommandResponse::OriginOpened(id)
        {
            assert!(exists || (opened.insert(id) && !refused.contains(&id)), "entry {index}");
        } else {
            assert!(!exists);
            refused.insert(id);
        }
        assert!(origins.is_valid(index));
    }
    assert!(opened.len() > 1000 && opened.intersection(&refused).count() > 100);
}

#[test]
fn a_client_cannot_choose_the_id_of_another_name() {
    let chosen = ChosenOrigin { client: 7, since: Index::new(1) };
    let open = |name| {
        ClientOrigins::default().open(name, Some(chosen), Index::new(2), MAX_ORIGINS, &mut 0)
    };
    assert_eq!(open(b"a"), CommandResponse::OriginOpened(chosen.id(b"a")));
    assert_ne!(open(b"b"), open(b"a"));
}

fn newest() -> Format {
    crate::FormatRange::SUPPORTED.newest()
}

/// SEL-42: Logs of the earlier formats replay, so their window never changes.
#[test]
fn the_window_has_256_slots_before_format_3() {
    for (format, size) in [(Format::FIRST, 256), (Format::SECOND, 256), (newest(), 1_024)] {
        let mut origins = full_table(1);
        let is_applied = [size, size + 1].map(|sequence| {
            let execution = origins.admit(&stamp("a", 1, sequence), Index::new(5000), format);
            matches!(execution, Execution::Apply)
        });
        assert_eq!(is_applied, [true, false], "format {format}");
    }
}
