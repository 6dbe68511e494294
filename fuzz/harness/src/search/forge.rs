//! Creates forged probes and answers.
//!
//! Zero bytes in the case select field values that the receiver accepts.

use super::super::input::CaseReader;
use super::super::members::CLUSTER;
use quorate::internals::{
    Answer, BootId, ClusterView, Contact, Core, Incarnation, Input, JoinRequest, MemberIdentity,
    MemberInput, NodeReport, OldData, Probe, SearchInput, SearchMessage, ViewMember,
};
use quorate::{ClusterId, FormatRange, Index, NodeId};

/// The strings used as names and addresses. The first is a stranger's, the others are the members'.
const TEXTS: [&str; 4] = ["d", "a", "b", "c"];

/// The default of `cluster_token`.
const TOKEN: &str = "quorate";

/// A valid message and its sender.
pub(in super::super) struct ForgedSearch {
    pub(super) from: Contact,
    pub(super) message: SearchMessage,
    /// Whether the sender's name and address match none of the members that the receiver knows.
    pub(in super::super) is_from_stranger: bool,
}

impl ForgedSearch {
    /// Creates a message for `replica`, whose most recent probe is `asked`.
    ///
    /// Returns `None` if the message is invalid. A node never passes such a message to its replica.
    pub(in super::super) fn new(
        input: &mut CaseReader<'_>,
        core: &Core,
        asked: Option<&Probe>,
    ) -> Option<Self> {
        let places = usize::from(input.byte());
        let shape = input.byte();
        let name = TEXTS[places % 4];
        let address = TEXTS[(places + places / 4) % 4];
        let from = Contact { name: name.to_owned(), address: address.to_owned() };
        let sender = report(input, core);
        let message = if shape & 1 == 0 {
            let id = NodeId::new(input.number());
            let incarnation = match input.number() {
                0 => sender.member.map_or_default(|member| member.incarnation),
                number => Incarnation::new(number),
            };
            let join = (shape & 2 == 0).then_some(JoinRequest {
                formats: FormatRange::SUPPORTED,
                cluster: sender.cluster,
                id,
                incarnation,
                is_displaced: shape & 8 != 0,
                old_data: if shape & 16 == 0 { OldData::None } else { OldData::Copy },
            });
            let expected_name = (shape & 4 != 0).then(|| TEXTS[usize::from(shape >> 6)].to_owned());
            SearchMessage::Probe(Probe {
                nonce: 1,
                target: "a".to_owned(),
                expected_name,
                sender,
                join,
            })
        } else {
            let nonce = asked.map_or(0, |probe| probe.nonce) ^ u64::from(shape == 0xff);
            let join = asked.and_then(|probe| probe.join).filter(|_| shape & 4 == 0);
            let view = (shape & 2 == 0).then(|| view(input, core, join));
            let refusal = (shape & 8 != 0).then(|| "refused".to_owned());
            // The nonce is valid only for the target of the probe.
            let other = TEXTS[(places + usize::from(shape >> 4)) % 4];
            let asked = asked.filter(|_| shape >> 4 != 0xe);
            let target = asked.map_or(other, |probe| &probe.target).to_owned();
            SearchMessage::Answer(Answer {
                nonce,
                is_copy: shape & 16 != 0,
                target,
                sender,
                view,
                refusal,
                ..Answer::default()
            })
        };
        let opened = SearchMessage::open(&from, &message.seal()).ok()?;
        assert_eq!(opened, message);
        Some(Self::of(from, message, core))
    }

    /// Wraps a message, and removes the receiver's secrets from it if the sender is a stranger.
    pub(super) fn of(from: Contact, mut message: SearchMessage, core: &Core) -> Self {
        let known = core.inspector().known_view();
        let is_sender =
            |member: &ViewMember| member.name == from.name && member.address == from.address;
        let applied = core.machine().members().view();
        let is_from_stranger = !known.members.iter().chain(&applied.members).any(is_sender);
        if let SearchMessage::Answer(Answer { view: Some(view), .. }) = &mut message {
            view.secrets.retain(|secret| !is_from_stranger || !known.secrets.contains(secret));
        }
        Self { from, message, is_from_stranger }
    }

    pub(in super::super) fn into_input(self) -> Input {
        MemberInput::Search(SearchInput::Message(self.from, Box::new(self.message))).into()
    }
}

/// Returns a node report. Zero bytes describe a member of an open cluster that has a leader.
fn report(input: &mut CaseReader<'_>, core: &Core) -> NodeReport {
    let flags = input.byte();
    let choice = input.byte();
    let own =
        Some(core.address().cluster).filter(|cluster| cluster.get() != 0).unwrap_or(CLUSTER).get();
    let cluster = [own, own.wrapping_sub(1), own.wrapping_add(1), 0][usize::from(choice % 4)];
    let known = core.inspector().known_view().members.get(usize::from(choice >> 2 & 3));
    let boot = BootId { count: u32::from(choice >> 4 & 3), random: u32::from(choice >> 6) };
    NodeReport {
        never_votes: false,
        token: if flags & 0x0f == 0x0f { "other" } else { TOKEN }.to_owned(),
        is_empty: flags & 0x10 != 0,
        is_healing: flags & 0x08 != 0,
        cluster: ClusterId::new(cluster),
        is_open: flags & 0x20 == 0,
        leader: (flags & 0x40 == 0).then(|| TEXTS[usize::from(flags % 4)].to_owned()),
        member: known.filter(|_| flags & 0x80 == 0).map(|member| MemberIdentity {
            node: member.id,
            incarnation: member.incarnation.unwrap_or_default(),
            boot,
        }),
    }
}

/// Returns a modified copy of the receiver's view. The copy accepts the request `join`, if any.
fn view(input: &mut CaseReader<'_>, core: &Core, join: Option<JoinRequest>) -> ClusterView {
    let mut view = core.inspector().known_view().clone();
    view.version = Index::new(view.version.get().wrapping_add(input.number()));
    view.members.truncate(view.members.len().saturating_sub(input.below(4)));
    for _ in 0..input.below(4) {
        let id = NodeId::new(input.number());
        let shape = usize::from(input.byte());
        let name = TEXTS[shape % 4].to_owned();
        let address = TEXTS[shape / 4 % 4].to_owned();
        let incarnation = (shape & 0x10 == 0).then(|| Incarnation::new(input.number()));
        let is_voter = shape & 0x20 == 0;
        view.members.insert(
            0,
            ViewMember { id, name, address, incarnation, is_voter, has_predecessor: false },
        );
    }
    if let Some(join) = join {
        accept(&mut view, join, input.number(), input.flag());
    }
    view.members.sort_by_key(|member| member.id);
    view.members.dedup_by_key(|member| member.id);
    view
}

/// Adds the node "a" to `view`, as if the cluster had accepted its request `join`.
///
/// The new entry has the id `id`, or the requested id if `id` is 0.
pub(super) fn accept(view: &mut ClusterView, join: JoinRequest, id: u64, is_voter: bool) {
    let id = if id == 0 { join.id } else { NodeId::new(id) };
    let name = "a".to_owned();
    let address = "a".to_owned();
    let incarnation = Some(join.incarnation);
    view.members.retain(|member| member.id != id);
    view.members.push(ViewMember {
        id,
        name,
        address,
        incarnation,
        is_voter,
        has_predecessor: false,
    });
    view.members.sort_by_key(|member| member.id);
}
