//! The longest refusals of a leader must reach the node that it refuses.

use std::sync::Arc;

use super::super::Core;
use super::super::search::SearchHandler;
use super::*;
use crate::base::format::FormatRange;
use crate::base::ids::NodeId;
use crate::base::members::{MAX_ADDRESS_BYTES, MAX_MEMBERS, MAX_NAME_BYTES};
use crate::base::time::Instant;
use crate::cluster::io::{DiskInput, Input, Output};
use crate::cluster::members::{MemberPlan, SearchInput, SearchMessage, SecretSeed};
use crate::cluster::replication::{ReplicationSettings, test_settings};
use crate::config::Config;
use crate::node::driver;
use crate::state_machine::MachineLimits;
use crate::storage::read_in_turn;
use crate::testing::simulated_disk::MemoryDisk;

/// Returns a contact with the longest name and address. Error texts escape all their characters.
fn escaped_contact() -> Contact {
    Contact { name: "\x1f".repeat(MAX_NAME_BYTES), address: "\x1f".repeat(MAX_ADDRESS_BYTES) }
}

/// Returns a leader that is [`escaped_contact`], and has invitations for the `seeds`.
fn leader(autopilot: bool, seeds: Vec<String>) -> Core {
    let Contact { name, address } = escaped_contact();
    let config = Config::new(&name, "data").autopilot(autopilot).segment_bytes(64 << 10);
    let config = config.vfs(Arc::new(MemoryDisk::new()));
    let settings = ReplicationSettings { name, seeds, autopilot: false, ..test_settings() };
    let seed = SecretSeed(1);
    let now = Instant::default();
    driver::create(&config, &MemberPlan::bootstrap_node(&settings, &address, seed, 7)).unwrap();
    let mut core = driver::open(&config, now, MachineLimits::default(), read_in_turn, seed)
        .unwrap()
        .driver
        .core;
    while let Some(output) = core.poll().unwrap() {
        if let Output::Persist(write) = output {
            core.handle(now, Input::Disk(DiskInput::Persisted(write.ticket))).unwrap();
        }
    }
    assert!(core.serving.cx.is_leader());
    core
}

fn join_request(leader: &Core) -> Probe {
    let NodeReport { token, cluster, .. } = leader.view().own_report();
    let join = Some(JoinRequest {
        formats: FormatRange::SUPPORTED,
        cluster,
        id: NodeId::new(5),
        incarnation: Incarnation::new(6),
        is_displaced: false,
        old_data: OldData::None,
    });
    let sender = NodeReport { token, is_empty: true, ..NodeReport::default() };
    Probe { sender, join, ..Probe::default() }
}

/// Asks the leader for a place, and returns the refusal as the node receives it.
fn refusal(leader: &Core, from: &Contact) -> String {
    let (answer, _) = answer(&leader.view(), from, &join_request(leader));
    assert_eq!(answer.view, None);
    let sent = SearchMessage::Answer(answer.clone());
    assert_eq!(SearchMessage::open(&escaped_contact(), &sent.seal()).unwrap(), sent);
    answer.refusal.unwrap()
}

/// MEM-38.
#[test]
fn the_refusal_of_a_name_in_use_fits_into_an_answer() {
    let reason = refusal(&leader(true, Vec::new()), &escaped_contact());
    assert!(reason.starts_with("the member at"), "{reason}");
}

/// MEM-43.
#[test]
fn the_refusal_of_a_node_without_an_invitation_fits_into_an_answer() {
    let from = Contact { name: "\x1e".repeat(MAX_NAME_BYTES), ..escaped_contact() };
    let reason = refusal(&leader(false, Vec::new()), &from);
    assert!(reason.starts_with("no member has the name"), "{reason}");
}

/// MEM-20.
#[test]
fn a_refusal_that_lists_many_invitations_fits_into_an_answer() {
    let address = |number| format!("{number:02}{}", "\u{10ffff}".repeat(MAX_ADDRESS_BYTES / 4 - 1));
    let leader = leader(true, (2..MAX_MEMBERS).map(address).collect());
    let reason = refusal(&leader, &Contact { name: "b".into(), address: "b".into() });
    assert!(reason.starts_with("too many members are joining"), "{reason}");
}

/// MEM-43. A stranger can prove its own name, and claim any address.
#[test]
fn a_node_takes_an_invitation_only_after_it_has_answered_at_the_address() {
    let mut leader = leader(false, vec!["invited".to_owned()]);
    let from = Contact { name: "b".to_owned(), address: "invited".to_owned() };
    let request = join_request(&leader);
    let answer_with = |leader: &mut Core, nonce| {
        let target = from.address.clone();
        let sender = request.sender.clone();
        let answer = SearchMessage::Answer(Answer { nonce, target, sender, ..Answer::default() });
        let mut handler = SearchHandler::new(leader);
        let mut deliver =
            |message| handler.handle(SearchInput::Message(from.clone(), Box::new(message)));
        deliver(answer);
        deliver(SearchMessage::Probe(request.clone())).is_some()
    };
    assert!(!answer_with(&mut leader, 0), "the stranger does not know the nonce");

    let Some(Output::SendTo { address, message }) = leader.serving.cx.next_output() else {
        panic!()
    };
    assert_eq!(address, "invited");
    let Ok(SearchMessage::Probe(probe)) = SearchMessage::open(&from, &message) else { panic!() };

    SearchHandler::new(&mut leader)
        .probe(Probe { target: "elsewhere".to_owned(), ..Probe::default() });
    let mut outputs = std::iter::from_fn(|| leader.serving.cx.next_output());
    let elsewhere = outputs.find_map(|output| match output {
        Output::SendTo { address, message } if address == "elsewhere" => Some(message),
        _ => None,
    });
    let Ok(SearchMessage::Probe(other)) = SearchMessage::open(&from, &elsewhere.unwrap()) else {
        panic!()
    };
    assert!(!answer_with(&mut leader, other.nonce), "that nonce is for another address");
    assert!(answer_with(&mut leader, probe.nonce));
}
