//! Unit tests of `group.rs`.

use super::*;
use crate::testing::values::rev;

/// Returns a group with `count` idle watchers that have read up to revision 1.
fn idle_group(count: u64) -> (WatchGroup, Vec<Arc<WatcherSlot>>) {
    let group = WatchGroup::new(&KeyRange::key("k"));
    let spec = WatchSpec::new(KeyRange::key("k"));
    let slot = |id| Arc::new(WatcherSlot::new(id, Notifier::Own(Box::default()), rev(2), &spec, 0));
    let slots: Vec<_> = (0..count).map(slot).collect();
    for slot in &slots {
        group.join(slot);
        assert_eq!(group.try_idle(slot, rev(2), rev(1)), IdleOutcome::Idle(rev(2)));
    }
    (group, slots)
}

/// WAT-29
#[test]
fn a_watcher_that_is_idle_again_waits_for_the_next_round() {
    let (group, slots) = idle_group(50);
    assert!(group.record_change(rev(2)));
    let mut notified = Vec::new();
    let mut round = NotifyRound::default();
    for now in 3..=12 {
        let mut taken = Vec::new();
        assert!(group.take_idle(&mut round, 5, &mut taken));
        for slot in &taken {
            // The watcher reads everything and becomes idle, and there is another change.
            let next = rev(now);
            assert!(matches!(group.try_idle(slot, next, rev(now - 1)), IdleOutcome::Idle(_)));
        }
        notified.extend(taken.iter().map(|slot| slot.id));
        assert!(!group.record_change(rev(now)), "the group is queued already");
    }
    notified.sort_unstable();
    assert_eq!(notified, (0..50).collect::<Vec<_>>(), "each watcher is notified once");
    let mut again = Vec::new();
    let mut more = true;
    while more {
        again.clear();
        more = group.take_idle(&mut round, 7, &mut again);
    }
    assert!(slots.iter().all(|slot| slot.cursor() > rev(2)));
}

/// WAT-2
#[test]
fn a_watcher_of_a_future_revision_stays_idle() {
    let (group, slots) = idle_group(3);
    group.try_idle(&slots[1], rev(2), rev(8));
    assert!(group.record_change(rev(5)));
    let mut taken = Vec::new();
    assert!(!group.take_idle(&mut NotifyRound::default(), 9, &mut taken));
    let ids: Vec<_> = taken.iter().map(|slot| slot.id).collect();
    assert_eq!(ids, [2, 0], "watcher 1 has read up to 8");
    assert_eq!(taken[0].cursor(), rev(5), "the first change that concerns it");
    assert!(group.record_change(rev(9)));
    assert!(!group.take_idle(&mut NotifyRound::default(), 9, &mut taken));
    assert_eq!(taken.last().map(|slot| slot.cursor()), Some(rev(9)));
}

#[test]
fn a_watcher_that_leaves_does_not_disturb_the_round() {
    let (group, slots) = idle_group(9);
    assert!(group.record_change(rev(2)));
    let mut taken = Vec::new();
    let mut round = NotifyRound::default();
    assert!(group.take_idle(&mut round, 2, &mut taken));
    for slot in slots.iter().step_by(2) {
        group.leave(slot);
    }
    while group.take_idle(&mut round, taken.len() + 1, &mut taken) {}
    let left: Vec<_> = slots.iter().skip(1).step_by(2).map(|slot| slot.id).collect();
    let is_notified = |id: &u64| taken.iter().any(|slot| slot.id == *id);
    assert!(left.iter().all(is_notified), "{left:?}");
}
