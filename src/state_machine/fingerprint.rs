//! The hash of the state that members compare with each other.

use bytes::BytesMut;

use super::{MachineState, StateMachine};
use crate::base::codec::{Encode, checksum};
use crate::base::format::Format;

impl StateMachine {
    /// Returns a hash of the state without its history. Members that have applied the same log
    /// entries compute the same hash.
    ///
    /// The hash covers the live keys, the revision, the compacted revision, the members, the
    /// leases, the attributes and the dedup windows. Computing it reads no key. In format 1, it
    /// encodes all leases. Later formats use the hash that the table of leases keeps up to date.
    ///
    /// Each release must compute the same hash for a state of the same format. Otherwise the first
    /// member that is upgraded would count as diverged.
    pub fn fingerprint(&self) -> u64 {
        let mut head = BytesMut::new();
        let MachineState {
            format,
            cluster,
            metadata,
            members,
            windows,
            leases,
            attributes,
            clients,
        } = &self.state;
        format.encode_to(&mut head);
        cluster.encode_to(&mut head);
        metadata.encode_to(&mut head);
        members.encode_to(&mut head);
        windows.encode_to(&mut head);
        if *format >= Format::SECOND {
            leases.encode_summary(&mut head);
        } else {
            leases.encode_to(&mut head);
        }
        attributes.encode_to(&mut head);
        clients.encode_to(&mut head);
        (self.mvcc.revision(), self.mvcc.compacted()).encode_to(&mut head);
        self.unfinished_since().encode_to(&mut head);
        self.mvcc.live_hash().wrapping_add(checksum(0, &head).into())
    }

    /// Puts a key without a log entry, so that this state differs from that of the other members.
    #[cfg(any(test, feature = "internals"))]
    pub fn corrupt(&mut self, key: &[u8], value: &[u8]) {
        self.mvcc.begin().put(key, value, crate::base::ids::LeaseId::new(0));
        self.mvcc.publish();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::base::ids::{Index, LeaseId, Revision, Term};
    use crate::state_machine::Genesis;

    fn fingerprint_after(value: &[u8], change: fn(&mut StateMachine)) -> u64 {
        let mut machine = StateMachine::new(Genesis::default());
        machine.corrupt(b"key", value);
        change(&mut machine);
        machine.fingerprint()
    }

    /// HSH-7
    #[test]
    fn each_part_of_the_state_changes_the_fingerprint() {
        let changes: [fn(&mut StateMachine); 5] = [
            |machine| machine.state.format = machine.state.format.next(),
            |machine| machine.mvcc.skip_revisions(1).unwrap(),
            |machine| machine.mvcc.compact(Revision::new(2)).unwrap(),
            |machine| {
                let changes = [(Bytes::from("a"), Some(Bytes::new()))].into();
                machine.state.attributes.apply(&changes);
            },
            |machine| {
                let id = LeaseId::new(1);
                let index = Index::new(1);
                let term = Term::new(1);
                machine.state.leases.grant(id, index, 1, b"", b"", term).unwrap();
            },
        ];
        let unchanged = fingerprint_after(b"1", |_| {});
        assert_ne!(fingerprint_after(b"2", |_| {}), unchanged);
        for (number, change) in changes.into_iter().enumerate() {
            assert_ne!(fingerprint_after(b"1", change), unchanged, "change {number}");
        }
    }

    /// After a release, only a new format may change the hash.
    #[test]
    fn the_fingerprint_changes_only_with_the_format() {
        let fingerprint = fingerprint_after(b"1", |_| {});
        assert_eq!(fingerprint, 12_022_872_681_911_468_750);
    }
}
