//! What the clients have reported, and the comparison with the data of the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use quorate::{Header, KeyValue, Revision, WriteOutcome};

use crate::ordering::check_syncs;
use crate::service::{ATTEMPTS, Chore};

/// The beginning of the ids of the scheduled jobs. The due time in milliseconds follows it.
const TICK_PREFIX: &str = "schedule/tick@";

/// Prints the outcome of a write of a worker, for the ledger.
pub(crate) fn report(
    key: &str,
    token: Revision,
    result: quorate::Result<Header>,
) -> quorate::Result<()> {
    match ReportedOutcome::of(&result) {
        ReportedOutcome::Committed { revision } => println!("write {key} {token} {revision}"),
        ReportedOutcome::NotApplied => println!("write {key} {token} failed"),
        ReportedOutcome::Unknown => println!("write {key} {token} unknown"),
    }
    result.map(drop)
}

/// Returns a number that this process has not used before.
pub(crate) fn unique_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// What a client has learned about a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReportedOutcome {
    Committed { revision: u64 },
    NotApplied,
    Unknown,
}

impl ReportedOutcome {
    pub(crate) fn of(result: &quorate::Result<Header>) -> Self {
        match result {
            Ok(header) => Self::Committed { revision: header.revision.get() },
            Err(error) if error.outcome() == WriteOutcome::Unknown => Self::Unknown,
            Err(_) => Self::NotApplied,
        }
    }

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

/// A job that the driver has tried to enqueue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AddedJob {
    /// `None` if the job is undecodable.
    pub(crate) chore: Option<Chore>,
    /// The earliest end of its delay.
    pub(crate) not_before: Instant,
    pub(crate) outcome: ReportedOutcome,
}

/// A write of a worker or of the producer, as the store has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredWrite {
    /// `results/ID`, `log/SHARD/NAME`, `changes/OBJECT/NUMBER` or `syncs/OBJECT/TOKEN/STEP`.
    pub(crate) key: String,
    /// The token of the claim or of the shard.
    pub(crate) token: u64,
    /// The number of the attempt or of the change, or the name of the owner.
    pub(crate) detail: String,
    pub(crate) revision: u64,
    version: u64,
}

impl StoredWrite {
    pub(crate) fn parse(kv: &KeyValue) -> Self {
        let (token, detail) = kv.value_str().unwrap().split_once(' ').expect("invalid value");
        Self {
            key: kv.key_str().unwrap().to_owned(),
            token: token.parse().expect("invalid token"),
            detail: detail.to_owned(),
            revision: kv.mod_revision().get(),
            version: kv.version(),
        }
    }
}

/// Returns the shard, if the key is an entry of its log.
pub(crate) fn shard_of(key: &str) -> Option<&str> {
    Some(key.strip_prefix("log/")?.split_once('/')?.0)
}

/// The data of a store whose queues are empty. The writes are sorted by revision.
#[derive(Clone)]
pub(crate) struct FinalData {
    pub(crate) results: Vec<StoredWrite>,
    pub(crate) log: Vec<StoredWrite>,
    pub(crate) changes: Vec<StoredWrite>,
    pub(crate) syncs: Vec<StoredWrite>,
    /// The failed attempts of each dead letter, by its id.
    pub(crate) dead: BTreeMap<String, u32>,
    /// The id of the last job that the schedule has enqueued.
    pub(crate) last_tick: String,
}

/// What the driver has added and seen, and what the workers have reported.
#[derive(Clone, Default)]
pub(crate) struct WorkLedger {
    pub(crate) added: BTreeMap<String, AddedJob>,
    /// The writes of the workers, by key and token. A killed worker does not report its last ones.
    pub(crate) reports: BTreeMap<(String, u64), ReportedOutcome>,
    /// The results of the jobs, with the times at which a watcher has received them.
    pub(crate) watched: Vec<(StoredWrite, Instant)>,
}

impl WorkLedger {
    /// Compares the ledger with the store. Returns the first violation.
    pub(crate) fn check(&self, data: &FinalData) -> Result<(), String> {
        let writes = || data.results.iter().chain(&data.log);
        if let Some(twice) = writes().find(|write| write.version != 1) {
            return Err(format!("written more than once: {twice:?}"));
        }
        check_shards(&data.log)?;
        check_syncs(&data.changes, &data.syncs)?;
        let stored: BTreeMap<_, _> =
            writes().map(|write| ((&write.key, write.token), write.revision)).collect();
        for ((key, token), outcome) in &self.reports {
            let found = stored.get(&(key, *token)).copied();
            if !outcome.agrees_with(found) {
                return Err(format!("{key} was reported as {outcome:?}, but is at {found:?}"));
            }
        }
        if !self.watched.iter().map(|(result, _)| result).eq(&data.results) {
            return Err("the watcher has not received each result once and in order".to_owned());
        }
        self.check_jobs(data)
    }

    fn check_jobs(&self, data: &FinalData) -> Result<(), String> {
        let mut ended: BTreeSet<&str> = data.dead.keys().map(String::as_str).collect();
        if let Some((id, failures)) = data.dead.iter().find(|(_, failures)| **failures != ATTEMPTS)
        {
            return Err(format!("{id} is dead after {failures} attempts"));
        }
        for (result, seen_at) in &self.watched {
            let id = result.key.trim_start_matches("results/");
            if !ended.insert(id) {
                return Err(format!("{id} has a result and a dead letter"));
            }
            let Some(job) = self.added.get(id) else { continue };
            if *seen_at < job.not_before {
                return Err(format!("{id} is done before the end of its delay"));
            }
            let is_retried = job.chore == Some(Chore::Flaky) && result.detail != "1";
            if job.chore != Some(Chore::Good) && !is_retried {
                return Err(format!("{job:?} cannot have the result {result:?}"));
            }
        }
        for (id, job) in &self.added {
            match (job.outcome, ended.remove(id.as_str())) {
                (ReportedOutcome::Committed { .. }, false) => return Err(format!("{id} is lost")),
                (ReportedOutcome::NotApplied, true) => {
                    return Err(format!("{id} has run, but was reported as not added"));
                }
                _ => {}
            }
        }
        check_ticks(&ended, &data.last_tick)
    }

    /// Returns the number of the writes with this outcome.
    pub(crate) fn count(&self, outcome: ReportedOutcome) -> usize {
        self.reports.values().filter(|reported| **reported == outcome).count()
    }
}

/// Checks that the ids are those of consecutive due times, up to the last one.
fn check_ticks(ids: &BTreeSet<&str>, last: &str) -> Result<(), String> {
    let last: u64 = last.trim_start_matches(TICK_PREFIX).parse().expect("invalid id");
    let mut due =
        (0..ids.len().max(1) as u64).map(|age| format!("{TICK_PREFIX}{}", last - age * 1000));
    due.find(|id| !ids.contains(id.as_str())).map_or(Ok(()), |id| Err(format!("{id} is lost")))
}

/// Checks that the tokens of each shard never fall, and that each token has one owner.
fn check_shards(log: &[StoredWrite]) -> Result<(), String> {
    let mut newest = BTreeMap::new();
    for write in log {
        let Some(before) = newest.insert(shard_of(&write.key), write) else { continue };
        if before.token > write.token {
            return Err(format!("an older owner has written {write:?} after {before:?}"));
        }
        if before.token == write.token && before.detail != write.detail {
            return Err(format!("two owners have one token: {before:?} and {write:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::service::SECOND;

    pub(crate) fn stored(key: &str, token: u64, detail: &str, revision: u64) -> StoredWrite {
        StoredWrite { key: key.into(), token, detail: detail.into(), revision, version: 1 }
    }

    fn valid_round() -> (WorkLedger, FinalData) {
        let now = Instant::now();
        let at = |revision| ReportedOutcome::Committed { revision };
        let job = |chore, outcome| AddedJob { chore, not_before: now, outcome };
        let added = [
            ("flaky", job(Some(Chore::Flaky), at(2))),
            ("hanging", job(Some(Chore::Hanging), at(3))),
            ("refused", job(Some(Chore::Good), ReportedOutcome::NotApplied)),
        ];
        let data = FinalData {
            results: vec![
                stored("results/flaky", 4, "2", 5),
                stored("results/schedule/tick@9000", 6, "1", 7),
            ],
            log: vec![
                stored("log/0/a", 8, "old", 10),
                stored("log/0/b", 9, "new", 11),
                stored("log/1/c", 8, "old", 12),
            ],
            changes: Vec::new(),
            syncs: Vec::new(),
            dead: [("hanging".into(), ATTEMPTS), ("schedule/tick@8000".into(), ATTEMPTS)].into(),
            last_tick: "schedule/tick@9000".into(),
        };
        let reports = [("log/0/a", at(10)), ("log/0/late", ReportedOutcome::NotApplied)];
        let ledger = WorkLedger {
            added: added.map(|(id, job)| (id.to_owned(), job)).into(),
            reports: reports.map(|(key, outcome)| ((key.to_owned(), 8), outcome)).into(),
            watched: data.results.iter().map(|result| (result.clone(), now)).collect(),
        };
        (ledger, data)
    }

    #[test]
    fn wrong_data_is_detected() {
        type Corruption = fn(&mut WorkLedger, &mut FinalData);
        fn flaky(ledger: &mut WorkLedger) -> &mut AddedJob {
            ledger.added.get_mut("flaky").unwrap()
        }
        let cases: [(Corruption, &str); 14] = [
            (|_, data| data.results[0].version = 2, "more than once"),
            (|_, data| data.log.push(stored("log/0/d", 8, "old", 13)), "an older owner"),
            (|_, data| data.log.push(stored("log/0/d", 9, "old", 13)), "two owners"),
            (|_, data| data.log.insert(0, stored("log/0/late", 8, "old", 9)), "as NotApplied"),
            (|_, data| _ = data.log.remove(0), "but is at None"),
            (|ledger, _| ledger.watched.reverse(), "the watcher"),
            (|_, data| data.dead.extend([("hanging".into(), 1)]), "after 1 attempts"),
            (|_, data| data.dead.extend([("flaky".into(), ATTEMPTS)]), "and a dead letter"),
            (|_, data| data.dead.extend([("refused".into(), ATTEMPTS)]), "not added"),
            (|_, data| data.dead.retain(|id, _| id != "hanging"), "hanging is lost"),
            (|ledger, _| flaky(ledger).not_before += SECOND, "its delay"),
            (|ledger, _| flaky(ledger).chore = None, "cannot have the result"),
            (|_, data| data.last_tick = "schedule/tick@10000".into(), "@10000 is lost"),
            (
                |_, data| data.dead.extend([("schedule/tick@6000".into(), ATTEMPTS)]),
                "@7000 is lost",
            ),
        ];
        let (ledger, data) = valid_round();
        assert_eq!(ledger.check(&data), Ok(()));
        for (corruption, reason) in cases {
            let (mut ledger, mut data) = valid_round();
            corruption(&mut ledger, &mut data);
            let error = ledger.check(&data).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
