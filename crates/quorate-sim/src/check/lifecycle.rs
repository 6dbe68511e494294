//! Checks that a node bootstraps a cluster, searches, heals or replaces its files only when
//! allowed.
//!
//! This module checks invariants 10, 11 and 14 of `members.rs`. They span all clusters, so there is
//! only one instance of this checker.

use std::collections::{BTreeMap, BTreeSet};

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent, is_open};
use crate::node::SimNode;
use quorate::internals::{Core, Incarnation, MemberPlan, OldFiles};
use quorate::members::MemberState;
use quorate::{ClusterId, Error, Index, NodeId, Revision};

/// Checks how clusters and data directories are created. See the module documentation.
#[derive(Debug, Default)]
pub struct LifecycleChecker {
    clusters: BTreeMap<ClusterId, ObservedCluster>,
    /// The data directory of each machine on which a node has ever opened.
    directories: BTreeMap<NodeId, ObservedDirectory>,
    /// Whether any node has run an iteration of its event loop.
    ///
    /// Before the first iteration, a node may open with a cluster that this checker has not seen,
    /// because the simulation prepares the initial cluster.
    has_iterated: bool,
}

#[derive(Debug, Default)]
struct ObservedCluster {
    is_open: bool,
    /// The revision of the cluster's initial state.
    first_revision: Option<Revision>,
    /// The newest version of the member list that any node has applied.
    version: Index,
    /// Every member that was ever committed, with the incarnation of its data directory.
    bound: BTreeSet<(NodeId, Incarnation)>,
    /// The members at `version`.
    current: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ObservedDirectory {
    /// Whether the directory is known to contain the files of a member.
    has_files: bool,
    /// The cluster whose state the directory contains.
    state_of: Option<ClusterId>,
    /// Whether the cluster is open (accepts requests) according to the directory's state.
    is_open: bool,
    /// Whether the simulation has corrupt or replaced the disk since the directory was created.
    is_corrupt: bool,
    is_replaced: bool,
}

impl LifecycleChecker {
    fn on_opened(&mut self, machine: &SimNode, core: &Core) -> CheckOutcome {
        let cluster = core.address().cluster;
        if cluster != ClusterId::default() && !self.clusters.contains_key(&cluster) {
            if self.has_iterated && !machine.settings.bootstrap_if_all_empty {
                return Err(format!("invariant 10: the cluster {cluster} begins without a call"));
            }
            self.clusters.insert(cluster, ObservedCluster::default());
        }

        let directory = self.directories.entry(machine.id).or_default();
        let status = core.status();
        if status.state == MemberState::Searching && directory.has_files {
            return Err("invariant 14: a directory with data opens as an empty one".to_owned());
        }

        // A node that was interrupted while it created a new member may have set its old state
        // aside. Forget that state if the node opens without it.
        let has_no_state =
            status.raft.last_index.get() == 0 && status.state != MemberState::Healing;
        if !directory.has_files && has_no_state {
            directory.state_of = None;
            directory.is_open = false;
        }
        Ok(())
    }

    fn observe(&mut self, node: NodeId, core: &Core) -> CheckOutcome {
        let own = core.address();
        let machine = core.machine();
        let directory = self.directories.entry(node).or_default();
        let cluster = self.clusters.entry(own.cluster).or_default();
        if !core.inspector().is_member() {
            let is_removed = cluster.bound.contains(&(own.node, own.incarnation))
                && !cluster.current.contains(&own.node);
            let has_cause = directory.is_corrupt || directory.is_replaced || is_removed;
            if !has_cause && core.status().state == MemberState::Healing {
                let obstacle = core.status().obstacle.unwrap_or_default();
                return Err(format!("invariant 11: a member with intact data heals: {obstacle}"));
            }
            return Ok(());
        }

        directory.has_files = true;
        let members = machine.members();
        if members.get(own.node).is_none() {
            return Ok(());
        }
        directory.state_of = Some(own.cluster);
        directory.is_open = members.is_open();
        if members.version() > cluster.version {
            cluster.version = members.version();
            cluster
                .bound
                .extend(members.iter().filter_map(|member| Some((member.id, member.incarnation?))));
            cluster.current = members.iter().map(|member| member.id).collect();
        }
        cluster.check_opening(core)
    }

    /// Checks the plan of a node that is about to create a new member in its directory.
    fn on_creating(&mut self, node: &SimNode, plan: &MemberPlan, all: &[SimNode]) -> CheckOutcome {
        let old = *self.directories.entry(node.id).or_default();
        let id = plan.identity.node;
        let cluster = plan.genesis.cluster;
        let is_set_aside = matches!(plan.old_files, OldFiles::SetAside { .. });
        if old.state_of.is_some() && !is_set_aside {
            return Err(format!("invariant 14: member {id} deletes the data of its predecessor"));
        }

        if plan.genesis.members.is_empty() {
            let bound = self.clusters.get(&cluster).map(|cluster| &cluster.bound);
            if !bound.is_some_and(|bound| bound.contains(&(id, plan.identity.incarnation))) {
                return Err(format!(
                    "invariant 14: member {id} is created before its id is committed"
                ));
            }
            // Skip the check if the disk is corrupt, because the node cannot read its cluster id
            // from a corrupt identity file.
            if old.is_open && old.state_of != Some(cluster) && !old.is_corrupt {
                return Err(format!(
                    "invariant 10: a member leaves its open cluster for {cluster}"
                ));
            }
        } else if is_set_aside {
            return Err("invariant 10: a node with data bootstraps a cluster".to_owned());
        } else {
            self.check_bootstrap_node(node, all)?;
            self.clusters.insert(cluster, ObservedCluster::default());
        }
        self.directories.entry(node.id).or_default().has_files = false;
        Ok(())
    }

    /// Checks that a node bootstraps a cluster only if `bootstrap` was called or all its seeds are
    /// empty.
    fn check_bootstrap_node(&self, bootstrap_node: &SimNode, all: &[SimNode]) -> CheckOutcome {
        if bootstrap_node.running().is_some_and(|running| running.may_bootstrap) {
            return Ok(());
        }
        if !bootstrap_node.settings.bootstrap_if_all_empty {
            return Err("invariant 10: a cluster begins without a call".to_owned());
        }

        let seeds = &bootstrap_node.settings.seeds;
        for seed in
            all.iter().filter(|machine| seeds.iter().any(|seed| machine.is_behind_seed(seed)))
        {
            let problem = match self.directories.get(&seed.id) {
                None => "has never answered",
                Some(directory) if directory.state_of.is_some() => "has data",
                Some(_) => continue,
            };
            return Err(format!("invariant 10: a cluster begins although {} {problem}", seed.name));
        }
        Ok(())
    }
}

impl ObservedCluster {
    /// Checks that the cluster opens with a majority of its voters, and before its first write.
    fn check_opening(&mut self, core: &Core) -> CheckOutcome {
        if self.is_open {
            return Ok(());
        }
        let machine = core.machine();
        let revision = machine.mvcc().revision();
        let voters = machine.conf().voters.len();
        if *self.first_revision.get_or_insert(revision) != revision {
            return Err("invariant 10: a write is applied before the cluster opens".to_owned());
        }
        let target_voters = machine.members().target_voters();
        self.is_open = is_open(core);
        if self.is_open && voters <= target_voters / 2 {
            return Err(format!(
                "invariant 10: the cluster opens with {voters} of {target_voters} voters"
            ));
        }
        Ok(())
    }
}

impl Checker for LifecycleChecker {
    fn name(&self) -> &'static str {
        "lifecycle"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, clocks: Clocks<'_>) -> CheckOutcome {
        let machine =
            |id| clocks.nodes.iter().find(|machine| machine.id == id).expect("the machine exists");
        match *event {
            MemberEvent::Opened { node, core } => {
                self.on_opened(machine(node), core)?;
                self.observe(node, core)
            }
            MemberEvent::Creating { node, plan } => {
                self.on_creating(machine(node), plan, clocks.nodes)
            }
            MemberEvent::Created { node, .. } => {
                self.directories.insert(node, ObservedDirectory::default());
                Ok(())
            }
            MemberEvent::Iterated { node, core } => {
                self.has_iterated = true;
                self.observe(node, core)
            }
            MemberEvent::Durable { .. } | MemberEvent::Ended { .. } => Ok(()),
        }
    }

    fn on_disk_corrupt(&mut self, node: NodeId) {
        self.directories.entry(node).or_default().is_corrupt = true;
    }

    fn on_disk_replaced(&mut self, node: NodeId) {
        let directory = ObservedDirectory { is_replaced: true, ..ObservedDirectory::default() };
        if let Some(old) = self.directories.get_mut(&node) {
            *old = directory;
        }
    }

    fn on_retired(&mut self, node: NodeId, error: &Error) -> CheckOutcome {
        if error.is_data_lost()
            && !self.directories.get(&node).is_some_and(|directory| directory.is_replaced)
        {
            return Err(format!("invariant 11: a member with intact data halts: {error}"));
        }
        Ok(())
    }
}
