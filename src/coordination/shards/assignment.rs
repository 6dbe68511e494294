//! Which worker should own which shard.
//!
//! Every worker computes the assignment from the registered workers and the current owners, so a
//! crash cannot interrupt a central plan. The alternative, a leader that stores the assignment,
//! would need an election and a second set of keys too large for one transaction. It would also
//! cause a pause when the leader crashes. Rendezvous hashing needs no owners as input, but spreads
//! the shards unevenly over the workers.
//!
//! The number of shards is stored until a call resets it. If the number were forgotten when the
//! last worker stops, a restart of all workers could change it by accident. Keys would then map to
//! shards that do not have their data.

/// Returns the worker that should own each shard. Workers are numbered from 0.
///
/// `owners` has the current owner of each shard, or `None` if the owner is not a registered worker.
/// In the result, the workers' shard counts differ by at most one, and as few shards as possible
/// change their owner.
///
/// The result stays the same after each [planned step](is_planned). So the workers agree throughout
/// a rebalance, even if they see different stages of it.
pub(super) fn assign(workers: usize, owners: &[Option<usize>]) -> Vec<Option<usize>> {
    if workers == 0 {
        return vec![None; owners.len()];
    }
    let share = owners.len() / workers;
    let remainder = owners.len() % workers;
    let mut counts = vec![0; workers];
    for worker in owners.iter().flatten() {
        counts[*worker] += 1;
    }

    // Each worker has room for `share` shards, and `remainder` of the workers have room for one
    // extra shard. Give the extra room to the workers that already own more than `share`, because
    // that saves a move.
    let mut by_need: Vec<usize> = (0..workers).collect();
    by_need.sort_by_key(|worker| counts[*worker] <= share);
    let mut room = vec![share; workers];
    for worker in &by_need[..remainder] {
        room[*worker] += 1;
    }

    // Each owner keeps as many of its shards as it has room for.
    let mut assigned = vec![None; owners.len()];
    for (assignee, owner) in assigned.iter_mut().zip(owners) {
        if let Some(worker) = owner.filter(|worker| room[*worker] > 0) {
            room[worker] -= 1;
            *assignee = Some(worker);
        }
    }

    // The other shards fill the remaining room.
    let mut places = (0..workers).flat_map(|worker| std::iter::repeat_n(worker, room[worker]));
    for assignee in assigned.iter_mut().filter(|assignee| assignee.is_none()) {
        *assignee = places.next();
    }
    assigned
}

/// Returns whether the change of a shard's owner from `old` to `new` is a step towards `assignee`:
/// another worker has released the shard, or the assignee has claimed it.
pub(super) fn is_planned<W: PartialEq>(assignee: &W, old: Option<&W>, new: Option<&W>) -> bool {
    match new {
        Some(new) => new == assignee,
        None => old != Some(assignee),
    }
}

#[cfg(test)]
mod tests {
    use super::{assign, is_planned};

    /// Parses one letter for each shard: its worker, or "-".
    fn parse(owners: &str) -> Vec<Option<usize>> {
        owners.bytes().map(|letter| letter.checked_sub(b'a').map(usize::from)).collect()
    }

    /// REC-66
    #[test]
    fn shards_move_only_for_the_balance() {
        for (workers, before, after) in [
            (0, "---", "---"),
            (1, "---", "aaa"),
            (3, "-------", "aaabbcc"),
            (2, "aaaa", "aabb"),
            (3, "ababab", "ababcc"),
            (3, "ccbbaac", "ccbbaac"),
            (3, "cccc-bb", "cccaabb"),
            (2, "a-b-a-", "aabbab"),
            (4, "dc", "dc"),
            (4, "dd", "da"),
        ] {
            assert_eq!(assign(workers, &parse(before)), parse(after), "{before}");
        }
    }

    /// Returns all ways in which 5 shards can be owned.
    fn all_owners(workers: usize) -> impl Iterator<Item = Vec<Option<usize>>> {
        let base = workers + 1;
        (0..base.pow(5))
            .map(move |code| (0..5).map(|at| (code / base.pow(at) % base).checked_sub(1)).collect())
    }

    fn is_balanced(workers: usize, owners: &[Option<usize>]) -> bool {
        let counts = (0..workers)
            .map(|worker| owners.iter().filter(|owner| **owner == Some(worker)).count());
        !owners.contains(&None) && counts.clone().max() <= counts.min().map(|least| least + 1)
    }

    /// REC-66
    #[test]
    fn every_assignment_is_balanced_minimal_and_stable() {
        for workers in 1..=4 {
            let balanced: Vec<_> =
                all_owners(workers).filter(|owners| is_balanced(workers, owners)).collect();
            for owners in all_owners(workers) {
                let assigned = assign(workers, &owners);
                let moves =
                    |to: &Vec<_>| owners.iter().zip(to).filter(|(old, new)| old != new).count();
                assert!(is_balanced(workers, &assigned), "{owners:?}");
                assert_eq!(Some(moves(&assigned)), balanced.iter().map(moves).min(), "{owners:?}");
                for (shard, assignee) in assigned.iter().flatten().enumerate() {
                    let old = owners[shard].as_ref();
                    assert!(is_planned(assignee, old, Some(assignee)));
                    assert!(is_planned(assignee, old, None) || old == Some(assignee));
                    let candidates = (0..workers).map(Some).chain([None]);
                    for new in candidates.filter(|new| is_planned(assignee, old, new.as_ref())) {
                        let mut next = owners.clone();
                        next[shard] = new;
                        assert_eq!(assign(workers, &next), assigned, "{owners:?}, then {next:?}");
                    }
                }
            }
        }
    }
}
