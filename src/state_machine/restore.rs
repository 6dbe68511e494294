//! Begins a new cluster with the state of a backup, at a revision that no cluster has used.
//!
//! Fencing tokens and generated job ids come from revisions, and generated lease ids from log
//! indexes. A backup cannot know what was issued after it, by its own cluster or by an earlier
//! restore. So both counters jump to a *mark* that rises with the wall clock, faster than a cluster
//! writes. Every cluster therefore stays below the mark, and a later restore begins above it.
//!
//! A user can put the revision above the mark. Such a revision jumps by as many writes as were
//! possible since the mark passed the index of the backup. Only a restore with a wrong clock puts
//! the index above the mark, and later restores then need `above` until the mark has passed it.

use std::ops::Range;
use std::time::Duration;

use super::{AttributeChanges, CommandResponse, Genesis, StateMachine, check_attribute_changes};
use crate::base::ids::{Index, Revision};
use crate::error::{Error, ErrorKind, Result};

/// The time at which the mark is 0, since the Unix epoch: the start of 2024. It must never change.
const MARK_EPOCH: Duration = Duration::from_secs(1_704_067_200);

/// The mark rises by 200,000 a second, which is twice the rate of writes that a restore allows for.
/// The rest is for entries without a write, and for the difference between two clocks.
///
/// A faster mark would soon have more than 14 digits, which clients in Lua round. This one has 14
/// until 2039.
const MICROS_PER_MARK: u128 = 5;

/// The times that a correct clock can show, since the Unix epoch: the years 2025 to 2099.
const PLAUSIBLE_TIMES: Range<Duration> =
    Duration::from_secs(1_735_689_600)..Duration::from_secs(4_102_444_800);

/// The jump of both counters without a clock. At 100,000 writes a second, it covers 115 days.
const FIXED_JUMP: u64 = 1_000_000_000_000;

impl StateMachine {
    /// Moves the keys, leases and attributes into a new cluster, without members and windows.
    ///
    /// `now` is the time since the Unix epoch, or `None` in a simulation. An implausible time is an
    /// error, unless the caller knows the revisions so far: `above` is then at least the backup's.
    pub fn into_cluster(
        mut self,
        now: Option<Duration>,
        genesis: Genesis,
        above: Revision,
    ) -> Result<Self> {
        if self.unfinished.is_some() {
            return Err(Error::corrupt("a backup has no unfinished command"));
        }
        let (index, term) = self.applied();
        let revision = self.mvcc.revision();
        let jump = match now.map(|now| RestoreJump::by_clock(now, index, revision)) {
            Some(Ok(jump)) => jump,
            Some(Err(error)) if above < revision => return Err(error),
            Some(Err(_)) | None => RestoreJump { indexes: FIXED_JUMP, revisions: FIXED_JUMP },
        };
        self.mvcc.skip_revisions(jump.revisions)?;
        let Self { mvcc, jobs, schedules, .. } = self;
        let mut restored = Self { mvcc, jobs, schedules, ..Self::new(genesis) };
        restored.state.format = restored.state.format.max(self.state.format);
        restored.state.leases = self.state.leases;
        restored.state.attributes = self.state.attributes;
        restored.set_applied(Index::new(index.get() + jump.indexes), term);
        Ok(restored)
    }

    /// Changes the attributes of a new cluster.
    pub fn begin_with_attributes(&mut self, changes: &AttributeChanges) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        check_attribute_changes(changes)?;
        if let CommandResponse::Rejected(_) = self.state.attributes.apply(changes) {
            return Err(Error::new(ErrorKind::TooLarge, "the attributes of the backup are full"));
        }
        Ok(())
    }
}

/// How far a restore advances the counters of a backup. Neither number is 0.
#[derive(Debug)]
struct RestoreJump {
    indexes: u64,
    revisions: u64,
}

impl RestoreJump {
    fn by_clock(now: Duration, index: Index, revision: Revision) -> Result<Self> {
        let refuse = |problem: &str| {
            Error::invalid(format!(
                "cannot restore: the clock of this node shows the Unix time {}, which is \
                 {problem}: correct the clock, or pass the highest revision that any cluster has \
                 used (at least {revision}) as `above-revision`",
                now.as_secs()
            ))
        };
        if !PLAUSIBLE_TIMES.contains(&now) {
            return Err(refuse("not in the years 2025 to 2099"));
        }
        let mark = mark_at(now);
        // An index beyond all marks comes from another store, and says nothing about the clock.
        let is_foreign = index.get() > mark_at(PLAUSIBLE_TIMES.end);
        let indexes = if is_foreign { mark } else { mark.saturating_sub(index.get()) };
        if indexes == 0 {
            return Err(refuse(
                "before the backup was taken, unless its cluster was restored with a wrong clock",
            ));
        }
        let revisions = mark.saturating_sub(revision.get()).max(indexes.div_ceil(2));
        Ok(Self { indexes, revisions })
    }
}

fn mark_at(time: Duration) -> u64 {
    let mark = time.saturating_sub(MARK_EPOCH).as_micros() / MICROS_PER_MARK;
    u64::try_from(mark).expect("the time is plausible")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::rng::{Seed, SimRng};

    const WRITES_PER_SECOND: u64 = 100_000;

    /// The start of 2027.
    const TODAY: u64 = 1_798_761_600;

    #[derive(Clone, Copy, Debug)]
    struct Counters {
        index: u64,
        revision: u64,
    }

    impl Counters {
        fn restored_at(self, seconds: u64) -> Result<Self> {
            let now = Duration::from_secs(seconds);
            let jump =
                RestoreJump::by_clock(now, Index::new(self.index), Revision::new(self.revision))?;
            Ok(Self { index: self.index + jump.indexes, revision: self.revision + jump.revisions })
        }

        /// Returns the counters after writes at the full rate, with a tick after every second one.
        fn after(self, seconds: u64) -> Self {
            let writes = seconds * WRITES_PER_SECOND;
            Self { index: self.index + writes * 3 / 2, revision: self.revision + writes }
        }
    }

    /// SNP-9, SNP-10: all clusters keep writing, and each restore uses any backup so far.
    #[test]
    fn a_restore_begins_above_all_earlier_clusters() {
        let mut rng = SimRng::for_component(Seed::new(1), "restores");
        let first = Counters { index: 7, revision: 1 };
        let mut backups = vec![first];
        let mut clusters = vec![(TODAY, first)];
        let mut now = TODAY;
        for _ in 0..300 {
            now += rng.pick(&[1, 2, 60, 86_400, 10_000_000]).unwrap();
            let running = Vec::from_iter(clusters.iter().map(|(at, start)| start.after(now - at)));
            backups.push(*rng.pick(&running).unwrap());
            let new = rng.pick(&backups).unwrap().restored_at(now).unwrap();
            assert!(running.iter().all(|old| new.index > old.index && new.revision > old.revision));
            assert!(new.revision < 1 << 53);
            clusters.push((now, new));
            // The next restore is at least a second later.
            backups.push(new.after(0));
        }
    }

    /// SNP-10, SNP-17
    #[test]
    fn restores_of_one_backup_also_differ_if_its_revision_is_above_the_mark() {
        let restored = Counters { index: 7, revision: 1 }.restored_at(TODAY).unwrap();
        for index in [7, restored.index, 1 << 61] {
            for revision in [restored.revision + 1_000_000, 1 << 52, 2_000_000_000_000_000_000] {
                let backup = Counters { index, revision };
                let mut issued = backup.after(1).revision;
                // The lowest of these revisions falls below the mark meanwhile.
                for seconds in 1..20 {
                    let new = backup.restored_at(TODAY + seconds).unwrap();
                    assert!(new.revision >= issued, "{backup:?} after {seconds} s");
                    issued = new.after(1).revision;
                }
            }
        }
    }

    /// SNP-12
    #[test]
    fn an_implausible_clock_is_refused() {
        let backup = Counters { index: 7, revision: 1 };
        for seconds in [0, 946_684_800, PLAUSIBLE_TIMES.end.as_secs(), u64::MAX] {
            let error = backup.restored_at(seconds).unwrap_err();
            assert!(error.is_invalid() && error.to_string().contains("2025 to 2099"), "{error}");
        }
        let latest = backup.restored_at(PLAUSIBLE_TIMES.end.as_secs() - 1).unwrap();
        assert!(latest.revision < 1 << 53);
        let error = backup.restored_at(TODAY).unwrap().restored_at(TODAY - 1).unwrap_err();
        assert!(error.to_string().contains("before the backup was taken"), "{error}");
    }
}
