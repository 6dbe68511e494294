//! A compact list of record positions, used to describe a set of existing or requested records.
//!
//! The list consists of *runs*. A run either steps through main revisions, as in `(5,0) (6,0)`, or
//! through sub-revisions, as in `(5,1) (5,2)`. Each run is encoded as two or three variable-length
//! integers:
//!
//! ```text
//!   1. (length - 1) * 4, plus 2 if the run is within one revision, plus 1 if number 3 follows
//!   2. the first main revision of the run, minus the last main revision of the previous run
//!   3. the first sub-revision of the run, which is omitted if it is 0
//! ```

use bytes::{Bytes, BytesMut};

use super::Position;
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed};
use crate::base::ids::{COUNTER_LIMIT, Revision};

/// Positions in ascending order. See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PositionList {
    encoded: Bytes,
    len: u64,
}

/// Consecutive positions. There is at least one.
#[derive(Clone, Copy, Debug)]
struct PositionRun {
    first: Position,
    len: u64,
    /// True if the run steps through sub-revisions, false if it steps through main revisions.
    is_within_revision: bool,
}

impl PositionList {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn iter(&self) -> PositionCursor {
        let reader = ByteReader::new(self.encoded.clone());
        let mut cursor = PositionCursor { reader, run: None, last_main: 0 };
        cursor.next_run();
        cursor
    }
}

/// The positions must ascend.
impl FromIterator<Position> for PositionList {
    fn from_iter<I: IntoIterator<Item = Position>>(positions: I) -> Self {
        let mut out = BytesMut::new();
        let mut len = 0;
        let mut last_main = 0;
        let mut current: Option<PositionRun> = None;
        for position in positions {
            len += 1;
            if let Some(run) = &mut current {
                let is_added = run.extend(position);
                if is_added {
                    continue;
                }
                run.write(&mut last_main, &mut out);
            }
            current = Some(PositionRun { first: position, len: 1, is_within_revision: false });
        }
        if let Some(run) = current {
            run.write(&mut last_main, &mut out);
        }
        Self { encoded: out.freeze(), len }
    }
}

impl Encode for PositionList {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.encoded.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let encoded = Bytes::decode_from(reader, what)?;
        let mut runs = ByteReader::new(encoded.clone());
        let mut len = 0_u64;
        let mut last_main = 0;
        let mut last = None;
        while runs.remaining() > 0 {
            let run = PositionRun::read(&mut runs, &mut last_main);
            let run = run.filter(|run| last < Some(run.first)).ok_or(Malformed { what })?;
            last = Some(run.last());
            len = len.checked_add(run.len).ok_or(Malformed { what })?;
        }
        Ok(Self { encoded, len })
    }
}

impl PositionRun {
    fn nth(self, nth: u64) -> Position {
        let (main, sub) = self.first;
        if !self.is_within_revision {
            return (Revision::new(main.get() + nth), sub);
        }
        (main, u32::try_from(u64::from(sub) + nth).expect("the run is valid"))
    }

    fn last(self) -> Position {
        self.nth(self.len - 1)
    }

    /// Appends `position` if it directly continues the run. Returns whether it was appended.
    fn extend(&mut self, position: Position) -> bool {
        let (main, sub) = self.last();
        let is_within = position == (main, sub + 1);
        let is_next = sub == 0 && position == (main.next(), 0);
        let fits =
            (is_within || is_next) && (self.len == 1 || is_within == self.is_within_revision);
        if fits {
            self.len += 1;
            self.is_within_revision = is_within;
        }
        fits
    }

    /// Encodes the run into `out`.
    ///
    /// `last_main` is the previous run's last main revision. The call sets it to this run's last.
    fn write(self, last_main: &mut u64, out: &mut BytesMut) {
        let (main, sub) = self.first;
        let flags = u64::from(self.is_within_revision) << 1 | u64::from(sub > 0);
        let head = (self.len - 1) << 2 | flags;
        let distance = main.get() - *last_main;
        head.encode_to(out);
        distance.encode_to(out);
        if sub > 0 {
            sub.encode_to(out);
        }
        *last_main = self.last().0.get();
    }

    /// Reads a run. Returns `None` if it is truncated, or if a position is out of range.
    fn read(reader: &mut ByteReader, last_main: &mut u64) -> Option<Self> {
        let head = u64::decode_from(reader, "run").ok()?;
        let distance = u64::decode_from(reader, "run").ok()?;
        let sub = if head & 1 == 1 { u32::decode_from(reader, "run").ok()? } else { 0 };

        let len = (head >> 2) + 1;
        let is_within_revision = head & 2 == 2;
        let main = last_main.checked_add(distance).filter(|main| *main < COUNTER_LIMIT)?;
        let is_valid = if is_within_revision || len == 1 {
            u32::try_from(u64::from(sub) + len).is_ok()
        } else {
            sub == 0 && main + len <= COUNTER_LIMIT
        };
        if !is_valid {
            return None;
        }

        let run = Self { first: (Revision::new(main), sub), len, is_within_revision };
        *last_main = run.last().0.get();
        Some(run)
    }
}

/// An iterator over a [`PositionList`]. The iterator can skip whole runs.
#[derive(Clone, Debug)]
pub struct PositionCursor {
    reader: ByteReader,
    /// The rest of the current run, or `None` at the end.
    run: Option<PositionRun>,
    last_main: u64,
}

impl PositionCursor {
    /// Skips all positions before `target`, and returns whether the list contains `target`.
    pub fn seek(&mut self, target: Position) -> bool {
        while self.run.is_some_and(|run| run.last() < target) {
            self.next_run();
        }
        if let Some(run) = self.run.filter(|run| run.first < target) {
            let skipped = if run.is_within_revision {
                u64::from(target.1 - run.first.1)
            } else {
                target.0.get() - run.first.0.get() + u64::from(target.1 > 0)
            };
            self.advance(skipped);
        }
        self.run.is_some_and(|run| run.first == target)
    }

    fn advance(&mut self, count: u64) {
        match &mut self.run {
            Some(run) if count < run.len => {
                run.first = run.nth(count);
                run.len -= count;
            }
            _ => self.next_run(),
        }
    }

    fn next_run(&mut self) {
        self.run = PositionRun::read(&mut self.reader, &mut self.last_main);
    }
}

impl Iterator for PositionCursor {
    type Item = Position;

    fn next(&mut self) -> Option<Position> {
        let position = self.run?.first;
        self.advance(1);
        Some(position)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::codec::decode_all;
    use crate::testing::effort::proptest_cases;

    fn position((main, sub): (u64, u32)) -> Position {
        (Revision::new(main), sub)
    }

    proptest! {
        #![proptest_config(proptest_cases(256))]

        #[test]
        fn a_list_has_exactly_its_positions(
            set in prop::collection::btree_set((2..30_u64, prop_oneof![Just(0), 0..4_u32]), 0..60),
            targets in prop::collection::btree_set((0..32_u64, 0..5_u32), 0..40),
        ) {
            let list: PositionList = set.iter().copied().map(position).collect();
            let mut encoded = BytesMut::new();
            list.encode_to(&mut encoded);
            let decoded = decode_all(ByteReader::new(encoded.freeze()), "list");
            prop_assert_eq!(&decoded, &Ok(list.clone()));
            prop_assert!(list.iter().eq(set.iter().copied().map(position)));
            let mut cursor = list.iter();
            for target in targets {
                prop_assert_eq!(cursor.seek(position(target)), set.contains(&target));
                prop_assert!(cursor.clone().eq(set.range(target..).copied().map(position)));
            }
        }

        #[test]
        fn any_numbers_are_rejected_or_ascend(
            numbers in prop::collection::vec(prop_oneof![0..9_u64, any::<u64>()], 0..8),
        ) {
            let mut runs = BytesMut::new();
            let mut encoded = BytesMut::new();
            numbers.iter().for_each(|number| number.encode_to(&mut runs));
            runs.freeze().encode_to(&mut encoded);
            let reader = ByteReader::new(encoded.freeze());
            if let Ok(list) = decode_all::<PositionList>(reader, "list") {
                prop_assert!(list.iter().take(100).is_sorted_by(|a, b| a < b));
                prop_assert!(!list.iter().seek(position((u64::MAX, 0))));
            }
        }
    }

    #[test]
    fn a_million_consecutive_revisions_take_a_few_bytes() {
        let list: PositionList = (2..1_000_002).map(|main| position((main, 0))).collect();
        assert_eq!((list.len(), list.encoded.len()), (1_000_000, 5));
    }
}
