use std::collections::BTreeMap;

use super::*;
use crate::testing::rng::{Seed, SimRng};

fn assert_matches(map: &SharedMap<usize, usize>, model: &BTreeMap<usize, usize>) {
    let entries = || model.iter().map(|(key, value)| (*key, *value));
    assert_eq!((map.len(), map.iter().len()), (model.len(), model.len()));
    assert!(map.iter().copied().eq(entries()));
    assert!(map.iter().rev().copied().eq(entries().rev()));
}

#[test]
fn a_map_and_its_clones_match_their_reference_models() {
    let mut rng = SimRng::for_component(Seed::new(1), "shared map");
    let mut map = SharedMap::default();
    let mut model = BTreeMap::new();
    let mut clones = Vec::new();
    // The map grows and shrinks in turns, so that chunks split, merge and disappear.
    for (round, insertions) in [9, 1, 0, 5, 0, 0, 9].into_iter().enumerate() {
        for step in 0..4000 {
            let key = rng.position(1000);
            if rng.position(10) < insertions {
                assert_eq!(map.insert(key, step), !model.contains_key(&key));
                model.entry(key).or_insert(step);
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }

            let key = rng.position(1000);
            assert_eq!(map.get(&key), model.get(&key));
            for value in [map.get_mut(&key), model.get_mut(&key)].into_iter().flatten() {
                *value += round;
            }
            for start in [Bound::Included(&key), Bound::Excluded(&key), Bound::Unbounded] {
                let expected = model.range((start, Bound::Unbounded)).map(|(key, _)| key);
                assert!(map.iter_from(start).map(|(key, _)| key).take(3).eq(expected.take(3)));
            }
            if step % 500 == 0 {
                clones.push((map.clone(), model.clone()));
            }
        }
        assert_matches(&map, &model);
        assert!(map.chunks.len() <= 2 + map.len() / 8, "{} chunks", map.chunks.len());
    }
    for (map, model) in &clones {
        assert_matches(map, model);
    }
}

#[test]
fn a_change_copies_one_chunk_of_a_clone() {
    let mut map = SharedMap::default();
    for key in 0..10_000 {
        map.insert(key, 0);
    }
    let clone = map.clone();
    *map.get_mut(&5000).unwrap() = 1;
    let chunks = map.chunks.iter().zip(&clone.chunks);
    assert_eq!(chunks.filter(|(one, other)| !Arc::ptr_eq(&one.entries, &other.entries)).count(), 1);
}

#[test]
fn removing_the_first_keys_does_not_move_the_last_chunk() {
    let mut map = SharedMap::default();
    for key in 0..10_000 {
        map.insert(key, ());
    }
    let last_chunk = |map: &SharedMap<usize, ()>| map.chunks.back().map(std::ptr::from_ref);
    let before = last_chunk(&map);
    // So few removals do not shrink the list of chunks.
    for key in 0..1000 {
        assert_eq!(map.remove(&key), Some(()));
        assert_eq!(last_chunk(&map), before);
    }
}

#[test]
fn keys_below_the_first_key_are_found() {
    let mut map = SharedMap::default();
    for key in (0..1000).rev() {
        assert!(map.insert(key, key));
    }
    assert_matches(&map, &(0..1000).map(|key| (key, key)).collect());
    assert!((0..1000).all(|key| map.get(&key) == Some(&key)));
}
