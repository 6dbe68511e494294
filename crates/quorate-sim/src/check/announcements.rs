//! Checks that the format of a cluster rises only after all members have announced it (`BST-26`).

use std::collections::BTreeMap;

use crate::checker::CheckOutcome;
use quorate::internals::{Command, CommandResponse, Member, StateMachine};
use quorate::{Format, FormatRange, NodeId};

/// The range of formats that each member last announced in the log. The replay updates this map as
/// it applies entries.
#[derive(Debug, Default)]
pub struct AnnouncedFormats(BTreeMap<NodeId, FormatRange>);

impl AnnouncedFormats {
    /// Checks a command that `machine` has just applied.
    ///
    /// The member `from` has proposed the command, and `before` is the format before the command.
    pub fn on_applied(
        &mut self,
        machine: &StateMachine,
        before: Format,
        from: NodeId,
        command: &Command,
        response: &CommandResponse,
    ) -> CheckOutcome {
        if let (Command::Announce(announced), CommandResponse::Announced) = (command, response) {
            self.0.insert(from, announced.formats);
        }

        let format = machine.format();
        if format == before {
            return Ok(());
        }
        if *command != (Command::RaiseFormat { format }) || format.get() != before.get() + 1 {
            return Err(format!("BST-26: {command:?} changes format {before} to {format}"));
        }

        // The replay starts when the cluster opens, so earlier announcements are only in the member
        // list.
        let last = |member: &Member| self.0.get(&member.id).copied().or(member.formats);
        let mut bound = machine.members().iter().filter(|member| member.incarnation.is_some());
        match bound.find(|member| !last(member).is_some_and(|formats| formats.contains(format))) {
            Some(member) => Err(format!("BST-26: the format rises to {format} without {member:?}")),
            None => Ok(()),
        }
    }
}
