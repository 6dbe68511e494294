//! Tests of commands that several log entries carry out.

use super::*;

/// Applies a proposal, and continues it until it is complete.
fn apply_in_steps(machine: &mut StateMachine, proposal: &Proposal) -> CommandResponse {
    let (reader, mut response) = (machine.reader(), apply(machine, proposal));
    let (before, hash) = (reader.revision(), machine.mvcc().pin_history().hash(None).unwrap());
    while response == CommandResponse::Unfinished {
        machine.publish();
        assert_eq!(reader.revision(), before, "no change is visible before the last one");
        assert_eq!(machine.mvcc().pin_history().hash(None).unwrap(), hash);
        let other = Proposal { command: Command::Compact { revision: before }, ..proposal.clone() };
        assert_eq!(apply(machine, &other), CommandResponse::Postponed);
        let command = Command::SetAttribute { key: "a".into(), value: None };
        let other = Proposal { command, ..proposal.clone() };
        assert_eq!(apply(machine, &other), CommandResponse::Postponed);
        let next = Proposal { origin: origin(1, 1, 0, 0), command: Command::Continue };
        let entry = entry(machine, &next);
        response = machine.apply(&entry).unwrap().response;
    }
    machine.publish();
    response
}

proptest! {
    /// `SEL-14`: a command that takes several entries has the same result as in one entry.
    #[test]
    fn sel_14_steps_have_the_result_of_one_entry(
        log in log(),
        txns in proptest::collection::vec(proptest::collection::vec(command(), 1..6), 1..10),
        max_changes in 1_usize..5,
    ) {
        let [mut whole, mut divided] = [(); 2].map(|()| StateMachine::new(genesis()));
        divided.limit_changes(max_changes);
        let lease = Command::Grant { lease: LeaseId::new(1), ttl: 1000, scope: Bytes::new() };
        let grant = Proposal { origin: origin(1, 1, 1, 1), command: lease };
        prop_assert_eq!(apply(&mut whole, &grant), apply(&mut divided, &grant));
        for (mut proposal, number) in log.into_iter().zip(0..) {
            if number % 3 == 0 {
                let op = |command: Command| match command {
                    Command::Put(put) => Some(OpCommand::Put(put)),
                    Command::Delete(delete) => Some(OpCommand::Delete(delete)),
                    _ => None,
                };
                let success = txns[number % txns.len()].iter().cloned().filter_map(op).collect();
                proposal.command = Command::Txn(TxnCommand { success, ..TxnCommand::default() });
            }
            let response = apply(&mut whole, &proposal);
            whole.publish();
            prop_assert_eq!(apply_in_steps(&mut divided, &proposal), response);
            prop_assert_eq!(whole.mvcc().stats(), divided.mvcc().stats());
        }
        prop_assert_eq!(&whole.state.sessions, &divided.state.sessions);
        let keys = |machine: &StateMachine| machine.lease_keys(LeaseId::new(1));
        prop_assert_eq!(keys(&whole), keys(&divided));
        let hash = |machine: &StateMachine| machine.mvcc().pin_history().hash(None).unwrap();
        prop_assert_eq!(hash(&whole), hash(&divided));
    }
}
