//! The results of all writes, and the comparison with the data of a member.

use std::collections::HashMap;

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteResult {
    /// There is no response yet. Contains the number of the process that received the write.
    Pending(u64),
    Acknowledged {
        revision: u64,
    },
    NotApplied,
    Unknown,
}

/// The results of all writes so far. The number of a write is its position.
pub(crate) struct WriteLog {
    /// The lengths of the values vary up to about this size.
    max_value_bytes: usize,
    results: Vec<WriteResult>,
    /// The acknowledged writes, in the order of their responses.
    acknowledged: Vec<usize>,
}

/// A key as a member returned it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FoundKey {
    version: u64,
    revision: u64,
    value: String,
}

impl WriteLog {
    pub(crate) fn new(max_value_bytes: usize) -> Self {
        Self { max_value_bytes, results: Vec::new(), acknowledged: Vec::new() }
    }

    /// Adds a pending write of a process, and returns its command.
    pub(crate) fn add_write(&mut self, process_number: u64) -> String {
        let write = self.results.len();
        self.results.push(WriteResult::Pending(process_number));
        format!("put {} {}", key(write), self.value(write))
    }

    /// Records the response to a write.
    pub(crate) fn record_response(&mut self, write: usize, response: &str) {
        let result = if let Some(revision) = response.strip_prefix("revision ") {
            self.acknowledged.push(write);
            WriteResult::Acknowledged { revision: revision.parse().expect("invalid revision") }
        } else if response.starts_with("failed: ") {
            WriteResult::NotApplied
        } else if response.starts_with("unknown: ") {
            WriteResult::Unknown
        } else {
            panic!("invalid response to write {write}: {response:?}")
        };
        let before = std::mem::replace(&mut self.results[write], result);
        assert!(
            matches!(before, WriteResult::Pending(_)),
            "write {write}: {result:?} after {before:?}"
        );
    }

    /// Sets the result of all pending writes of a process to unknown, because the process has
    /// ended.
    pub(crate) fn process_ended(&mut self, process_number: u64) {
        for result in self
            .results
            .iter_mut()
            .filter(|result| **result == WriteResult::Pending(process_number))
        {
            *result = WriteResult::Unknown;
        }
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    pub(crate) fn pending(&self) -> usize {
        self.results.iter().filter(|result| matches!(result, WriteResult::Pending(_))).count()
    }

    /// Compares the results with all keys of a member, as it has printed them.
    ///
    /// The first `certain` acknowledged writes must exist, because their responses arrived before
    /// the read started.
    pub(crate) fn check(&self, certain: usize, lines: &[String]) {
        let found: HashMap<usize, FoundKey> = lines.iter().map(|line| parse(line)).collect();
        assert_eq!(found.len(), lines.len(), "the member returned a key twice");
        for write in &self.acknowledged[..certain] {
            assert!(found.contains_key(write), "write {write} was acknowledged but is lost");
        }
        for (&write, found) in &found {
            let result = self.results.get(write).unwrap_or_else(|| panic!("unknown write {write}"));
            assert_eq!(found.version, 1, "write {write} was applied more than once");
            assert_eq!(found.value, self.value(write), "write {write}");
            match *result {
                WriteResult::NotApplied => {
                    panic!("write {write} exists but was reported as not applied")
                }
                WriteResult::Acknowledged { revision } => {
                    assert_eq!(found.revision, revision, "write {write}");
                }
                WriteResult::Pending(_) | WriteResult::Unknown => {}
            }
        }
    }

    pub(crate) fn summary(&self) -> String {
        let count = |result| self.results.iter().filter(|other| **other == result).count();
        format!(
            "{} writes: {} acknowledged, {} not applied, {} unknown",
            self.results.len(),
            self.acknowledged.len(),
            count(WriteResult::NotApplied),
            count(WriteResult::Unknown)
        )
    }

    fn value(&self, write: usize) -> String {
        format!("{write}:{}", "x".repeat(write * 37 % self.max_value_bytes))
    }
}

fn key(write: usize) -> String {
    format!("w/{write}")
}

/// Parses a line such as `  w/7=7:xxx (revision 9, version 1)`.
fn parse(line: &str) -> (usize, FoundKey) {
    let parts = || {
        let (key, rest) = line.trim_start().strip_prefix("w/")?.split_once('=')?;
        let (value, rest) = rest.split_once(" (revision ")?;
        let (revision, version) = rest.strip_suffix(')')?.split_once(", version ")?;
        let revision = revision.parse().ok()?;
        let version = version.parse().ok()?;
        Some((key.parse().ok()?, FoundKey { version, revision, value: value.to_owned() }))
    };
    parts().unwrap_or_else(|| panic!("invalid line: {line:?}"))
}

#[test]
fn wrong_data_is_detected() {
    let mut ledger = WriteLog::new(100);
    for answer in ["revision 2", "failed: no leader", "unknown: timeout"] {
        let write = ledger.results.len();
        ledger.add_write(1);
        ledger.record_response(write, answer);
    }
    let line = |write: usize, version: u64, revision: u64| {
        let key = key(write);
        let value = ledger.value(write);
        format!("  {key}={value} (revision {revision}, version {version})")
    };
    let fails = |lines: &[String]| {
        let ledger = std::panic::AssertUnwindSafe(&ledger);
        std::panic::catch_unwind(|| ledger.check(1, lines)).is_err()
    };
    assert!(!fails(&[line(0, 1, 2)]));
    assert!(!fails(&[line(0, 1, 2), line(2, 1, 3)]), "an unknown write may exist");
    assert!(fails(&[]), "a lost write");
    assert!(fails(&[line(0, 2, 2)]), "a write that was applied twice");
    assert!(fails(&[line(0, 1, 3)]), "a wrong revision");
    assert!(fails(&[line(0, 1, 2), line(1, 1, 3)]), "a write that was reported as not applied");
    assert!(fails(&[line(0, 1, 2), line(3, 1, 3)]), "an unknown key");
}
