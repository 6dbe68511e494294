//! Restarts machines with other releases, and checks the releases that do not fit the cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::{World, first_violation};
use crate::coverage::RarePath;
use crate::node::SimNode;
use crate::trace::TraceEvent;
use quorate::internals::{NEXT_RELEASE, with_formats};
use quorate::{Error, FormatRange};

/// The contents of the files on a disk, without the empty ones.
pub(super) type KeptContents = BTreeMap<PathBuf, Vec<u8>>;

impl World {
    /// Installs a release on a machine, and restarts its process if that is running.
    pub(crate) fn install(&mut self, position: usize, release: FormatRange, max_format: u8) {
        let node = &mut self.nodes[position];
        node.set_config(with_formats(node.config.clone(), release).max_format(max_format));
        node.format_error = None;
        let is_running = node.running().is_some();
        let text = format!("{} gets the release with {release}, up to {max_format}", node.name);
        self.add(TraceEvent::Note { text });
        if is_running {
            self.crash(position, false);
            self.open_after(position, Duration::ZERO);
        }
    }

    /// Passes an envelope of a member to the checkers.
    pub(super) fn notify_sent(&mut self, position: usize, envelope: &[u8]) {
        let violation = first_violation(&mut self.checkers, |it| it.on_sent(envelope));
        self.fail_on_violation(position, violation);
    }

    /// Handles a release that refuses its directory. `before` is from [`contents_to_keep`].
    pub(super) fn on_format_refused(
        &mut self,
        position: usize,
        error: &Error,
        before: Option<KeptContents>,
    ) {
        self.on_unsupported_format(position, format!("refuses: {error}"));
        self.coverage.hit(RarePath::FormatRefused);
        // Only a replica can apply some entries, so it may be the one that finds a raise.
        let is_only_in_log = error.to_string().starts_with("the cluster has format");
        if let Some(before) = before.filter(|_| !is_only_in_log) {
            let after = contents(&self.nodes[position]);
            let mut paths = before.keys().chain(after.keys());
            if let Some(path) = paths.find(|path| before.get(*path) != after.get(*path)) {
                let text = format!("BST-12: the open changes {}, and fails", path.display());
                self.fail_on_violation(position, Some(format!("{text}: {error}")));
            }
        }
        self.open_later(position);
    }

    /// Records why a release cannot run, and lets the checkers verify that reason.
    pub(super) fn on_unsupported_format(&mut self, position: usize, text: String) {
        let node = &mut self.nodes[position];
        node.format_error = Some(text);
        let release = node.settings.formats;
        let violation = first_violation(&mut self.checkers, |it| it.on_unsupported_format(release));
        self.fail_on_violation(position, violation);
    }
}

/// Returns the files that the next open must not change if it refuses their format.
///
/// Only a release that a test has [installed](World::install) can refuse. On a faulty disk, it may
/// set a snapshot aside before it finds the format.
pub(super) fn contents_to_keep(node: &SimNode) -> Option<KeptContents> {
    let may_refuse = node.settings.max_format.is_some() && node.settings.formats != NEXT_RELEASE;
    (may_refuse && !node.may_fail_reads).then(|| contents(node))
}

fn contents(node: &SimNode) -> KeptContents {
    let read = |path: PathBuf| {
        let bytes = node.disk.look(&path, <[u8]>::to_vec).ok()?;
        (!bytes.is_empty()).then_some((path, bytes))
    };
    node.disk.paths().into_iter().filter_map(read).collect()
}
