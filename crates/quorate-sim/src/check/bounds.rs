//! Checks that no data structure of a member grows without limit.
//!
//! A setting or a constant limits every collection of pending, running or cached items in a member.
//! Members report the current size and the limit of each collection ([`Core::inspector`],
//! [`Driver::sizes`]), and this checker compares them. A collection that grows without limit stays
//! large, so a periodic check is enough.
//!
//! The part of the log that stays in memory has no fixed limit, but must meet two conditions:
//!
//! ```text
//!   base                    snapshot                         applied  last
//!    │  max_catchup_entries  │  less than snapshot_log_bytes  │        │
//!    └───────────────────────┴────────────────────────────────┴────────┘
//! ```
//!
//! - The log keeps at most `max_catchup_entries` entries before a new snapshot. It may keep more if
//!   another member was receiving an older snapshot and needs the entries that follow. With a
//!   budget, it may keep more for any member, but only up to `max_catchup_bytes`.
//! - The next snapshot must start when the entries after the last snapshot reach
//!   `snapshot_log_bytes`. While a snapshot is being written or received, the log grows further,
//!   because writes are not delayed.

use std::collections::BTreeMap;

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent};
use quorate::internals::{BoundedSize, Core, Driver, Mailbox, RetainedLog};
use quorate::{Index, NodeId};

/// The number of event-loop iterations between two checks of a member.
const CHECK_INTERVAL: u32 = 16;

/// Compares the sizes of all collections with their limits. See the module documentation.
#[derive(Debug, Default)]
pub struct BoundsChecker {
    members: BTreeMap<NodeId, BoundsState>,
    /// A buffer that all checks reuse.
    sizes: Vec<BoundedSize>,
}

#[derive(Debug, Default)]
struct BoundsState {
    /// The number of event-loop iterations until the next check.
    countdown: u32,
    /// The index of the newest snapshot at the last check.
    snapshot_index_seen: Index,
    /// Whether the member has been sending a snapshot to another member since the last check.
    was_sending: bool,
    /// Whether the member was sending an older snapshot when it created the newest snapshot. The
    /// log may then keep more than `max_catchup_entries` entries.
    may_keep_more: bool,
}

impl BoundsChecker {
    fn on_iteration(&mut self, node: NodeId, core: &Core) -> CheckOutcome {
        let member = self.members.entry(node).or_default();
        let retained = core.inspector().retained_log();
        member.was_sending |= retained.is_some_and(|log| log.outgoing_transfers > 0);
        if let Some(countdown) = member.countdown.checked_sub(1) {
            member.countdown = countdown;
            return Ok(());
        }

        member.countdown = CHECK_INTERVAL - 1;
        if let Some(retained) = retained {
            member.check_retained_log(node, core, &retained)?;
        }
        self.sizes.clear();
        core.sizes(&mut self.sizes);
        check_limits(node, &self.sizes)
    }
}

impl BoundsState {
    fn check_retained_log(
        &mut self,
        node: NodeId,
        core: &Core,
        retained: &RetainedLog,
    ) -> CheckOutcome {
        let RetainedLog {
            base,
            snapshot_index,
            outgoing_transfers,
            is_snapshot_in_progress,
            max_catchup_entries,
            max_catchup_bytes,
            log_bytes,
            snapshot_log_bytes,
        } = *retained;
        let was_sending = std::mem::replace(&mut self.was_sending, outgoing_transfers > 0);
        if std::mem::replace(&mut self.snapshot_index_seen, snapshot_index) != snapshot_index {
            self.may_keep_more = was_sending;
        }

        // A joining member has no entries to count: its log is empty until it receives a snapshot.
        let kept =
            if base.get() == 0 { 0 } else { snapshot_index.get().saturating_sub(base.get()) };
        if kept > max_catchup_entries
            && let Some(limit) = max_catchup_bytes
        {
            let name = "bytes of entries for members that catch up";
            let value = core.inspector().catch_up_bytes();
            check_limits(node, &[BoundedSize { name, value, limit }])?;
        } else if kept > max_catchup_entries && !self.may_keep_more {
            return Err(format!(
                "member {node} keeps too many entries before its snapshot at {snapshot_index} in \
                 memory: {kept} (limit {max_catchup_entries})"
            ));
        }

        if log_bytes >= snapshot_log_bytes && !is_snapshot_in_progress {
            return Err(format!(
                "member {node} has not started a snapshot: {log_bytes} bytes of entries since the \
                 last one (limit {snapshot_log_bytes})"
            ));
        }
        Ok(())
    }
}

fn check_limits(node: NodeId, sizes: &[BoundedSize]) -> CheckOutcome {
    for BoundedSize { name, value, limit } in sizes {
        if value > limit {
            return Err(format!("member {node} exceeds a limit: {value} {name} (limit {limit})"));
        }
    }
    Ok(())
}

impl Checker for BoundsChecker {
    fn name(&self) -> &'static str {
        "bounds"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, _: Clocks<'_>) -> CheckOutcome {
        match event {
            MemberEvent::Opened { node, .. } | MemberEvent::Created { node, .. } => {
                self.members.remove(node);
                Ok(())
            }
            MemberEvent::Iterated { node, core } => self.on_iteration(*node, core),
            _ => Ok(()),
        }
    }

    fn check_driver(&mut self, node: NodeId, driver: &Driver, mailbox: &Mailbox) -> CheckOutcome {
        self.sizes.clear();
        driver.sizes(mailbox, &mut self.sizes);
        check_limits(node, &self.sizes)
    }

    fn end(&mut self, members: &[(NodeId, &Core)]) -> CheckOutcome {
        for (node, core) in members {
            self.members.entry(*node).or_default().countdown = 0;
            self.on_iteration(*node, core)?;
        }
        Ok(())
    }
}
