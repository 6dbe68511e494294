//! What the clients have reported, and the comparison with the data of the store.

use std::collections::BTreeMap;

use quorate::KeyValue;

/// What a client has learned about a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReportedOutcome {
    Committed { revision: u64 },
    NotApplied,
    Unknown,
}

impl ReportedOutcome {
    pub(crate) fn parse(text: &str) -> Self {
        match text {
            "failed" => Self::NotApplied,
            "unknown" => Self::Unknown,
            revision => Self::Committed { revision: revision.parse().expect("invalid outcome") },
        }
    }

    /// Returns whether this agrees with the revision at which the store has the write.
    fn agrees_with(self, found: Option<u64>) -> bool {
        match self {
            Self::Committed { revision } => found == Some(revision),
            Self::NotApplied => found.is_none(),
            Self::Unknown => true,
        }
    }
}

/// A key with the result of a job or a write under the lock, as the store has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredWrite {
    /// The number of the job, or the step of the holder of the lock.
    number: u64,
    /// The token of the claim or of the lock.
    token: u64,
    revision: u64,
    version: u64,
}

impl StoredWrite {
    /// Parses `work/done/JOB` with the token as its value, or `work/writes/TOKEN-STEP`.
    pub(crate) fn parse(kv: &KeyValue) -> Self {
        let name = kv.key_str().unwrap().rsplit('/').next().unwrap();
        let (token, number) = name.split_once('-').unwrap_or((kv.value_str().unwrap(), name));
        let [token, number] = [token, number].map(|text| text.parse().expect("invalid key"));
        Self { number, token, revision: kv.mod_revision().get(), version: kv.version() }
    }
}

/// The reports of the workers, by number and token. A killed worker does not report its last ones.
#[derive(Clone, Default)]
pub(crate) struct WorkLedger {
    pub(crate) acks: BTreeMap<(u64, u64), ReportedOutcome>,
    pub(crate) writes: BTreeMap<(u64, u64), ReportedOutcome>,
    /// The results of the jobs, as a watcher has received them.
    pub(crate) watched: Vec<StoredWrite>,
}

impl WorkLedger {
    pub(crate) fn acknowledged(&self) -> usize {
        self.watched.len()
    }

    /// Compares the reports with the store, whose queue is empty. Returns the first violation.
    ///
    /// `jobs` are the outcomes of adding the jobs. `done` and `writes` are sorted by revision.
    pub(crate) fn check(
        &self,
        jobs: &[ReportedOutcome],
        done: &[StoredWrite],
        writes: &[StoredWrite],
    ) -> Result<(), String> {
        if let Some(twice) = done.iter().chain(writes).find(|it| it.version != 1) {
            return Err(format!("written more than once: {twice:?}"));
        }
        for (job, outcome) in (0..).zip(jobs) {
            match (outcome, done.iter().any(|it| it.number == job)) {
                (ReportedOutcome::Committed { .. }, false) => {
                    return Err(format!("job {job} is lost"));
                }
                (ReportedOutcome::NotApplied, true) => {
                    return Err(format!("job {job} is done, but was reported as not added"));
                }
                _ => {}
            }
        }
        if let Some(pair) = writes.windows(2).find(|pair| pair[0].token > pair[1].token) {
            return Err(format!("a write has committed under an old token: {pair:?}"));
        }
        for (reports, stored) in [(&self.acks, done), (&self.writes, writes)] {
            let stored: BTreeMap<_, _> =
                stored.iter().map(|it| ((it.number, it.token), it.revision)).collect();
            for (key, outcome) in reports {
                let found = stored.get(key).copied();
                if !outcome.agrees_with(found) {
                    return Err(format!(
                        "{key:?} was reported as {outcome:?}, but is at {found:?}"
                    ));
                }
            }
        }
        if self.watched != done {
            return Err("the watcher has not received each result once and in order".to_owned());
        }
        Ok(())
    }

    pub(crate) fn count(&self, outcome: ReportedOutcome) -> usize {
        self.acks.values().chain(self.writes.values()).filter(|it| **it == outcome).count()
    }
}

#[test]
fn wrong_data_is_detected() {
    let stored = |number, token, revision| StoredWrite { number, token, revision, version: 1 };
    let at = |revision| ReportedOutcome::Committed { revision };
    let (jobs, done) = ([at(2), ReportedOutcome::NotApplied], [stored(0, 3, 4)]);
    let writes = [stored(0, 5, 7), stored(0, 6, 8)];
    let ledger = WorkLedger {
        acks: [((0, 3), at(4))].into(),
        writes: [((0, 5), at(7)), ((1, 6), ReportedOutcome::NotApplied)].into(),
        watched: done.into(),
    };
    assert_eq!(ledger.check(&jobs, &done, &writes), Ok(()));
    let fails = |ledger: &WorkLedger, done: &[_], writes: &[_], reason: &str| {
        let error = ledger.check(&jobs, done, writes).unwrap_err();
        assert!(error.contains(reason), "{error}");
    };
    fails(&ledger, &[], &writes, "job 0 is lost");
    fails(&ledger, &[StoredWrite { version: 2, ..done[0] }], &writes, "more than once");
    fails(&ledger, &[done[0], stored(1, 5, 6)], &writes, "not added");
    fails(&ledger, &done, &[writes[0], writes[1], stored(1, 5, 9)], "under an old token");
    fails(&ledger, &done, &[writes[0], stored(1, 6, 9)], "reported as NotApplied");
    fails(&ledger, &done, &writes[1..], "but is at None");
    fails(&WorkLedger { watched: Vec::new(), ..ledger.clone() }, &done, &writes, "the watcher");
    let acks = [((0, 3), at(4)), ((0, 5), at(6))].into();
    fails(&WorkLedger { acks, ..ledger }, &done, &writes, "(0, 5) was reported as Committed");
}
