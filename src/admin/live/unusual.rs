//! Orders a list so that a cut keeps what differs from the rest.

use std::collections::BTreeMap;

/// Moves the items with the rarest `value` to the front, and those without one to the end.
///
/// Items whose values are equally frequent keep their order.
pub(super) fn sort_rarest_first<T, V: Ord>(items: &mut [T], value: impl Fn(&T) -> Option<V>) {
    let mut counts = BTreeMap::<V, usize>::new();
    for value in items.iter().filter_map(&value) {
        *counts.entry(value).or_default() += 1;
    }
    items.sort_by_cached_key(|item| value(item).map_or(usize::MAX, |value| counts[&value]));
}
