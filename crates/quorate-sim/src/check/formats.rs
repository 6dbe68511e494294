//! Checks that a cluster raises its format only when allowed, and that nothing uses the new format
//! earlier.
//!
//! - The format rises by one, and only if the last announcement of every member in the log has the
//!   new format (`BST-26`).
//! - Until then, no command, envelope or file has that format (`BST-26`).
//! - A release refuses a directory or halts only if the format is outside its range (`BST-27`).
//!
//! The replay checks the announcements, with `announcements.rs`. `world/open.rs` checks that a
//! release leaves a directory unchanged if it refuses to open it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent, SentEnvelope, is_open};
use crate::node::SimNode;
use quorate::internals::{Core, EntryKind, TRIAL_FORMAT, header_format, raised_format};
use quorate::{Format, FormatRange, Index, NodeId};

/// Checks the use of formats.
///
/// All clusters of a simulation share this checker, because the format can rise in only one
/// cluster.
#[derive(Debug, Default)]
pub struct FormatChecker {
    /// Whether any machine has run a different release of the library, or has held the format back.
    /// Until then, only one format exists.
    has_releases: bool,
    /// The newest format seen in any member's state.
    newest: Format,
    /// The last index in the log of each machine.
    scanned: BTreeMap<NodeId, Index>,
    /// The highest index at which any log has had a command that raises the format.
    last_raise: Option<Index>,
    /// The index at which the format must have risen, according to a member that has stopped.
    ///
    /// The stopped member may have been the first to apply the command that raises the format. So
    /// the checker can verify this index only later, in the states of other members.
    risen_at: Option<Index>,
}

impl FormatChecker {
    fn observe(&mut self, node: NodeId, core: &Core) -> CheckOutcome {
        let Some(view) = core.inspect() else { return Ok(()) };
        let format = core.machine().format();
        let applied = view.applied.index;
        if self.risen_at.is_some_and(|at| at <= applied) && format < TRIAL_FORMAT && is_open(core) {
            return Err(format!(
                "BST-27: a release has stopped because of a raise, but the state at {applied} has \
                 format {format}"
            ));
        }

        let scanned = self.scanned.insert(node, view.last().index).unwrap_or_default();
        let new = view.log.entries.iter_from(scanned.next().get());
        for entry in new.filter(|entry| entry.kind == EntryKind::Normal) {
            if raised_format(&entry.data).is_some() {
                self.last_raise = self.last_raise.max(Some(entry.index));
            }
            if header_format(&entry.data) > Some(self.newest) {
                return Err(self.too_early(&format!("entry {}", entry.index)));
            }
        }
        Ok(())
    }

    fn check_files(&self, node: &SimNode) -> CheckOutcome {
        if self.newest == TRIAL_FORMAT {
            return Ok(());
        }
        // A node that ends while it bootstraps has files in the format of its own new cluster.
        let own = node.settings.agreed_formats.newest();
        let allowed =
            if self.scanned.contains_key(&node.id) { self.newest } else { self.newest.max(own) };
        let is_new = |path: &PathBuf| {
            path.starts_with(&node.settings.data_dir)
                && node
                    .file_format(path)
                    .is_some_and(|format| allowed < format && format <= TRIAL_FORMAT)
        };
        let found = node.disk.paths().into_iter().find(is_new);
        found.map_or(Ok(()), |path| Err(self.too_early(&path.display().to_string())))
    }

    fn too_early(&self, subject: &str) -> String {
        format!("BST-26: {subject} has a newer format than the cluster, which has {}", self.newest)
    }
}

impl Checker for FormatChecker {
    fn name(&self) -> &'static str {
        "formats"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, clocks: Clocks<'_>) -> CheckOutcome {
        if matches!(event, MemberEvent::Opened { .. }) {
            let is_other = |node: &SimNode| {
                [node.settings.formats, node.settings.agreed_formats] != [FormatRange::SUPPORTED; 2]
            };
            self.has_releases |= clocks.nodes.iter().any(is_other);
        }
        if let Some((_, core)) = event.core() {
            self.newest = self.newest.max(core.machine().format());
        }
        match *event {
            _ if !self.has_releases => Ok(()),
            MemberEvent::Ended { node } => {
                let machine = clocks.nodes.iter().find(|machine| machine.id == node);
                self.check_files(machine.expect("the machine exists"))
            }
            _ => event.core().map_or(Ok(()), |(node, core)| self.observe(node, core)),
        }
    }

    fn on_sent(&mut self, sent: &SentEnvelope<'_>) -> CheckOutcome {
        let is_newer = sent.envelope.first().is_some_and(|format| *format > self.newest.get());
        if is_newer { Err(self.too_early("an envelope")) } else { Ok(()) }
    }

    fn on_unsupported_format(&mut self, release: FormatRange) -> CheckOutcome {
        if !release.contains(TRIAL_FORMAT) {
            self.risen_at = self.risen_at.or(self.last_raise);
            if self.risen_at.is_some() || self.newest == TRIAL_FORMAT {
                return Ok(());
            }
        }
        Err(format!("BST-27: a release with {release} stops, but the format is {}", self.newest))
    }
}
