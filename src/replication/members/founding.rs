//! How a cluster begins: one node makes itself the only voter of a cluster with a random id.
//!
//! Empty nodes cannot tell a new cluster from one whose data is out of reach. So only a call of
//! `found` begins a cluster, or the setting `found_if_all_empty`. Both first ask the seeds, and
//! give up if a node with data answers.
//!
//! The cluster accepts no request until it *opens*, when a majority of `voters` have become voters.
//! A founder that stays alone has therefore acknowledged nothing, and can still join another
//! cluster (`search.rs`).

use std::path::PathBuf;

use super::super::io::{RequestId, Response};
use super::super::{NodeIdentity, Replica, ReplicaSettings};
use super::creation::{MemberPlan, OldFiles};
use super::probe::{Contact, NodeReport, hash};
use crate::entry::{ConfState, SnapshotMetadata};
use crate::error::{Error, ErrorKind};
use crate::ids::{BootId, ClusterId, Incarnation, Index, NodeId, Term};
use crate::membership::{ClusterView, MAX_MEMBERS};
use crate::state_machine::{Genesis, Member};
use crate::time::Instant;
use crate::vec_map::VecSet;

/// How many election timeouts a call of `found` waits for the answers of silent seeds.
const ANSWER_TIMEOUTS: u32 = 2;

/// The random number of a boot, from which the node derives all others. It never leaves the node.
#[derive(Clone, Copy, Debug)]
pub struct SecretSeed(pub u64);

/// What a random number is for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Boot,
    Incarnation,
    Member,
    Cluster,
    InvitedSeed,
    Nonce,
    Secret,
}

impl SecretSeed {
    /// Returns the `nth` number for a purpose. It is never 0, and the hash hides the seed.
    pub(super) fn number(self, purpose: Purpose, nth: u64) -> u64 {
        hash(&[self.0, purpose as u64, nth], "")
    }

    /// Returns the nonce of the probes to `target` in a round of the search.
    pub(super) fn nonce(self, round: u64, target: &str) -> u64 {
        hash(&[self.0, Purpose::Nonce as u64, round], target)
    }

    /// Returns the id of this boot, in a directory that has been opened `count` times.
    pub fn boot(self, count: u32) -> BootId {
        BootId { count, ..BootId::new(self.number(Purpose::Boot, 0)) }
    }

    /// Returns the identity of the `nth` directory that this boot creates.
    pub fn identity(self, nth: u64) -> NodeIdentity {
        NodeIdentity {
            node: NodeId::new(self.number(Purpose::Member, nth)),
            incarnation: Incarnation::new(self.number(Purpose::Incarnation, nth)),
            boot: self.boot(1),
        }
    }
}

/// A call of `found`.
#[derive(Debug)]
pub struct FoundRequest {
    pub request_id: RequestId,
    pub backup: Option<PathBuf>,
}

/// A call of `found` that waits for the answers of the seeds.
#[derive(Debug)]
pub(super) struct PendingFounding {
    request: FoundRequest,
    until: Instant,
}

impl MemberPlan {
    /// Returns the plan of a founder at `address`, for the `nth` directory of this boot.
    ///
    /// The state has index 1 and term 1, and already contains the voter (R12).
    pub fn founder(settings: &ReplicaSettings, address: &str, seed: SecretSeed, nth: u64) -> Self {
        let identity = seed.identity(nth);
        let founder = Member {
            id: identity.node,
            name: settings.name.clone(),
            address: address.to_owned(),
            incarnation: Some(identity.incarnation),
            ..Member::default()
        };
        // Without the autopilot, the other replicas can join only with invitations.
        let others: VecSet<_> =
            settings.seeds.iter().filter(|it| !settings.autopilot && *it != address).collect();
        let invited = (0..).zip(others).take(MAX_MEMBERS - 1).map(|(number, address)| Member {
            id: NodeId::new(seed.number(Purpose::InvitedSeed, number)),
            address: address.clone(),
            learner: true,
            ..Member::default()
        });
        let invited: Vec<_> = invited.collect();
        let mut learners: Vec<_> = invited.iter().map(|member| member.id).collect();
        learners.sort_unstable();
        let conf = ConfState { voters: vec![founder.id], learners, ..ConfState::default() };
        let genesis = Genesis {
            // The other replicas may still have the previous release.
            format: settings.formats.oldest(),
            cluster: ClusterId::new(seed.number(Purpose::Cluster, nth)),
            members: invited.into_iter().chain([founder]).collect(),
            metadata: SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf },
            min_voters: settings.voters,
            secret: seed.number(Purpose::Secret, 0),
        };
        Self { identity, genesis, backup: None, old_files: OldFiles::None }
    }
}

impl Replica {
    pub(super) fn start_founding(&mut self, request: FoundRequest) {
        if self.search.founding.is_some() {
            let text = "another call is founding a cluster on this node";
            return self.cx.fail(request.request_id, ErrorKind::ClusterExists, text);
        }
        let until = self.cx.now.after(self.cx.settings.election * ANSWER_TIMEOUTS);
        self.search.founding = Some(PendingFounding { request, until });
        // Only answers from after the call count.
        self.search.restart();
        self.advance_search();
    }

    /// Founds a cluster, or fails the call, once the seeds have answered.
    pub(super) fn advance_founding(&mut self) {
        let Some(pending) = &self.search.founding else {
            if self.cx.settings.found_if_all_empty && self.is_first_of_empty_nodes() {
                self.found(None);
            }
            return;
        };
        // A report without a cluster can be from an earlier call that has failed, so wait for the
        // answer that replaces it.
        let is_decided =
            !self.is_empty() || self.search.all_reports().any(|(_, it)| it.knows_cluster());
        if !is_decided && self.cx.now < pending.until && !self.silent_seeds().is_empty() {
            return;
        }
        let conflict = self.existing_data();
        let request = self.search.founding.take().expect("a call is pending").request;
        match conflict {
            Some(error) => self.cx.respond(request.request_id, Response::Failed(error)),
            None => self.found(Some(request)),
        }
    }

    /// Returns the error of `found` if this node or another one has data.
    fn existing_data(&self) -> Option<Error> {
        let (holder, cluster) = if self.is_empty() {
            let (Contact { name, address }, report) =
                self.search.all_reports().find(|(_, report)| !report.is_empty)?;
            (format!("{name:?} at {address:?}"), report.cluster)
        } else {
            ("this node".to_owned(), self.cx.peers.address.cluster)
        };
        let data = match cluster.get() {
            0 => "is creating its directory, or cannot read it".to_owned(),
            _ => format!("has the data of cluster {cluster}"),
        };
        let text = format!(
            "cannot found a cluster: {holder} {data}: a new cluster needs empty directories on all \
             replicas"
        );
        Some(Error::new(ErrorKind::ClusterExists, text))
    }

    /// Returns the names of this node and of all nodes that it has heard of, with its token.
    pub(super) fn known_replicas(&self) -> VecSet<&str> {
        let settings = &self.cx.settings;
        let others = self.search.all_reports().filter(|(_, it)| it.accepts(&settings.token));
        others.map(|(contact, _)| contact.name.as_str()).chain([settings.name.as_str()]).collect()
    }

    /// Returns whether enough nodes are empty, none has data, and this one has the lowest name.
    ///
    /// A seed records each probe that it answers. So of two nodes of which one is a seed of the
    /// other, at most one finds that it is the first.
    fn is_first_of_empty_nodes(&self) -> bool {
        let own = (self.cx.settings.name.as_str(), self.own_address());
        let is_empty_and_later = |(contact, report): (&Contact, &NodeReport)| {
            report.is_empty && (contact.name.as_str(), contact.address.as_str()) >= own
        };
        // A member that waits for its first snapshot knows a cluster, which may still have data.
        let can_ask = self.cx.settings.seeds.iter().any(|seed| seed != own.1);
        self.is_empty()
            && self.admission.may_search()
            && (can_ask || !self.admission.is_member())
            && self.search.all_reports().all(is_empty_and_later)
            && self.silent_seeds().is_empty()
            && self.known_replicas().len() >= self.cx.settings.voters
    }

    fn found(&mut self, request: Option<FoundRequest>) {
        let (seed, nth) = (self.search.seed, self.search.generation);
        let plan = MemberPlan::founder(&self.cx.settings, self.own_address(), seed, nth);
        let (request_id, backup) = request.map(|it| (it.request_id, it.backup)).unzip();
        let plan = MemberPlan { backup: backup.flatten(), ..plan };
        self.start_creation(plan, ClusterView::default(), request_id);
    }
}
