//! Tied leases: leases that end with the process of their holder, and not only by their TTL.
//!
//! The members report what they observe of a process, and ticks delete its leases:
//!
//! ```text
//!   entry                               clock   process
//!   grant 7, tied to client 5            1000   link 0
//!   client 5 is on link 1                1000   link 1
//!   client 5 is gone from link 1, 300    1200   link 1, ends after 1500
//!   client 5 is on link 2                1250   link 2
//!   client 5 is gone from link 1, 300    1260   link 2: the report is late, and changes nothing
//! ```
//!
//! A client numbers its links (connections) in ascending order, and gets a grace period to
//! reconnect. A member has neither links nor a grace period, because a boot that has ended never
//! resumes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::ids::{BootId, LeaseId, NodeId};

/// The process to which a lease is tied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseProcess {
    /// `boot` is a packed [`BootId`].
    Member { node: NodeId, boot: u64 },
    /// A client chooses its own `id`. `name` is included so that a client with a different name
    /// cannot use that id.
    Client { name: Bytes, id: u64 },
}

impl_encode!(enum LeaseProcess { 1: Member { node, boot }, 2: Client { name, id } });

impl LeaseProcess {
    pub fn of_member(node: NodeId, boot: BootId) -> Self {
        Self::Member { node, boot: boot.get() }
    }

    /// Returns a deep copy, so that no slice keeps a whole log entry or snapshot in memory.
    fn detached(&self) -> Self {
        match self {
            Self::Client { name, id } => Self::Client { name: name.to_vec().into(), id: *id },
            Self::Member { .. } => self.clone(),
        }
    }
}

/// The processes that have tied leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessTable {
    by_id: BTreeMap<LeaseProcess, ProcessRecord>,
    by_lease: BTreeMap<LeaseId, LeaseProcess>,
    /// The processes that are reported as gone, in order of `ends_at`.
    gone: BTreeSet<(u64, LeaseProcess)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ProcessRecord {
    /// The highest link number in any `ProcessGone` or `ProcessConnected` for this process.
    link: u64,
    /// The lease clock time from which ticks delete the leases. `None` unless the process is gone.
    ends_at: Option<u64>,
    /// The leases that are tied to the process. Never empty.
    leases: BTreeSet<LeaseId>,
}

impl_encode!(struct ProcessRecord { link, ends_at; skip leases });

impl ProcessTable {
    pub(super) fn tie(&mut self, lease: LeaseId, process: &LeaseProcess) {
        let process = process.detached();
        self.by_id.entry(process.clone()).or_default().leases.insert(lease);
        self.by_lease.insert(lease, process);
    }

    /// Forgets a lease that has ended. Also forgets its process if this was the process's last
    /// lease.
    pub(super) fn untie(&mut self, lease: LeaseId) {
        let Some(process) = self.by_lease.remove(&lease) else { return };
        let record = self.by_id.get_mut(&process).expect("a tied lease has a process");
        record.leases.remove(&lease);
        if record.leases.is_empty() {
            self.set_end(&process, None);
            self.by_id.remove(&process);
        }
    }

    pub fn is_tied(&self, lease: LeaseId) -> bool {
        self.by_lease.contains_key(&lease)
    }

    /// Returns whether a process has leases, and is not reported as gone.
    pub fn is_running(&self, process: &LeaseProcess) -> bool {
        self.by_id.get(process).is_some_and(|record| record.ends_at.is_none())
    }

    /// Schedules the leases of `process` to end at `ends_at`. Does nothing if the process has a
    /// link newer than `link`.
    pub(super) fn on_gone(&mut self, process: &LeaseProcess, link: u64, ends_at: u64) {
        if let Some(record) = self.by_id.get_mut(process).filter(|record| record.link <= link) {
            record.link = link;
            let ends_at = record.ends_at.map_or(ends_at, |earlier| earlier.min(ends_at));
            self.set_end(process, Some(ends_at));
        }
    }

    /// Records that `process` has connected on `link`. If `link` is new, cancels the scheduled end
    /// of the process's leases.
    pub(super) fn on_connected(&mut self, process: &LeaseProcess, link: u64) {
        if let Some(record) = self.by_id.get_mut(process).filter(|record| record.link < link) {
            record.link = link;
            self.set_end(process, None);
        }
    }

    /// Ends the leases tied to all boots of `node` except `boot`. Those boots can no longer write.
    pub(super) fn on_boot(&mut self, node: NodeId, boot: BootId) {
        let [first, last] = [0, u64::MAX].map(|boot| LeaseProcess::Member { node, boot });
        let boots: Vec<_> =
            self.by_id.range(first..=last).map(|(process, _)| process.clone()).collect();
        for process in
            boots.iter().filter(|process| **process != LeaseProcess::of_member(node, boot))
        {
            self.set_end(process, Some(0));
        }
    }

    fn set_end(&mut self, process: &LeaseProcess, ends_at: Option<u64>) {
        let record = self.by_id.get_mut(process).expect("the caller has found the process");
        if let Some(old) = std::mem::replace(&mut record.ends_at, ends_at) {
            self.gone.remove(&(old, process.clone()));
        }
        if let Some(at) = ends_at {
            self.gone.insert((at, process.detached()));
        }
    }

    /// Returns the time of the lease clock at which the next process ends.
    pub(super) fn next_end(&self) -> Option<u64> {
        self.gone.first().map(|(at, _)| *at)
    }

    /// Returns the leases of the processes that have ended by `now`.
    pub(super) fn ended_leases(&self, now: u64) -> impl Iterator<Item = LeaseId> {
        let ended = self.gone.iter().take_while(move |(at, _)| *at <= now);
        ended.flat_map(|(_, process)| self.by_id[process].leases.iter().copied())
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = LeaseId> {
        self.by_lease.keys().copied()
    }
}

impl Encode for ProcessTable {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.by_lease.encode_to(out);
        self.by_id.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let mut table = Self::default();
        for (lease, process) in BTreeMap::<LeaseId, LeaseProcess>::decode_from(reader, what)? {
            table.tie(lease, &process);
        }
        let records = BTreeMap::<LeaseProcess, ProcessRecord>::decode_from(reader, what)?;
        if !records.keys().eq(table.by_id.keys()) {
            return Err(Malformed { what });
        }
        for (process, ProcessRecord { link, ends_at, .. }) in records {
            table.on_connected(&process, link);
            table.set_end(&process, ends_at);
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::decode_all;

    const LEASE: LeaseId = LeaseId::new(7);

    fn client(name: &'static str) -> LeaseProcess {
        LeaseProcess::Client { name: name.into(), id: 5 }
    }

    /// LSE-30. A positive number reports a connection, and a negative one the end of that link.
    #[test]
    fn a_client_ends_only_if_its_newest_link_has_ended_in_any_order_of_the_reports() {
        let cases: [(&[i64], bool); 8] = [
            (&[-1], true),
            (&[1, -1], true),
            (&[-1, 1], true),
            (&[1, -1, 2], false),
            (&[1, 2, -1], false),
            (&[2, -1, 1], false),
            (&[1, -2, 2], true),
            (&[-2, 1, -1], true),
        ];
        for (reports, ends) in cases {
            let mut table = ProcessTable::default();
            table.tie(LEASE, &client("a"));
            table.on_gone(&client("b"), 9, 0);
            for &link in reports {
                if link > 0 {
                    table.on_connected(&client("a"), link.unsigned_abs());
                } else {
                    table.on_gone(&client("a"), link.unsigned_abs(), 100);
                }
            }
            let mut encoded = bytes::BytesMut::new();
            table.encode_to(&mut encoded);
            assert_eq!(decode_all(ByteReader::new(encoded.freeze()), "table"), Ok(table.clone()));
            assert_eq!(table.ended_leases(99).count(), 0, "{reports:?}");
            assert_eq!(table.ended_leases(100).count(), usize::from(ends), "{reports:?}");
            table.untie(LEASE);
            assert_eq!(table, ProcessTable::default());
        }
    }
}
