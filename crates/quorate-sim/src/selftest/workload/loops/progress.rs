//! Decides whether a loop has made progress, by comparing its record with the reference model.

use super::roles::runner_scope;
use super::{CACHED_PREFIX, LoopInstance, LoopKind, NAME};
use crate::check::jobs::is_queue_key;
use crate::check::lock::{HOLDER_SCOPE, QueueName};
use crate::check::model::Model;
use crate::check::shards::{check_balance, owner_key};
use crate::checker::CheckOutcome;
use crate::history::Kv;
use quorate::{KeyRange, Revision};

impl LoopInstance {
    /// Checks that the loop has done its work after the revision `since`, or is doing it now.
    pub(crate) fn check_progress(&self, model: &Model, since: Revision) -> CheckOutcome {
        let has_new_token = self.record.lock().token > since;
        match self.kind {
            LoopKind::Lead | LoopKind::Hold => require(has_new_token, "it gets no turn"),
            LoopKind::Work => require(has_new_token, "it completes no job"),
            LoopKind::RunSchedules => {
                let scope = [HOLDER_SCOPE, &runner_scope(self.number)].concat();
                let kvs = live_below(model, scope.as_bytes());
                let has_new_job = kvs.iter().any(|kv| is_queue_key(&kv.key) && kv.create > since);
                require(has_new_job, "it enqueues no job")
            }
            LoopKind::RunShards => self.check_shards(model),
            LoopKind::JoinGroup => {
                let name = self.name();
                let is_listed = entries_of(model, "group").iter().any(|kv| kv.value == name);
                require(is_listed, "it is not in the group")
            }
            LoopKind::WatchShards
            | LoopKind::WatchGroup
            | LoopKind::Observe
            | LoopKind::RunCache => {
                // An empty state proves nothing, because every view begins with that state.
                require(!self.expected_view(model).is_empty(), "it has nothing to show")?;
                self.check_view(model)
            }
        }
    }

    /// Checks that the shards are balanced, and that this worker has begun to work on its share.
    fn check_shards(&self, model: &Model) -> CheckOutcome {
        let plan = &self.workload.plan;
        let owners = self.owners(model);
        if owners.len() < plan.shards {
            return Err(format!("{} of {} shards have an owner", owners.len(), plan.shards));
        }
        check_balance(model, plan.shards, plan.rivals)?;

        let name = self.name();
        let record = self.record.lock();
        let mut own = owners.iter().enumerate().filter(|(_, kv)| kv.value == name);
        let is_working = own.all(|(index, kv)| record.shards.get(&index) == Some(&kv.create));
        require(is_working, "it does not work on all of its shards")
    }

    /// Checks that a view shows the newest state.
    pub(crate) fn check_view(&self, model: &Model) -> CheckOutcome {
        let expected = self.expected_view(model);
        match &self.record.lock().shown {
            Some(shown) if *shown == expected => Ok(()),
            Some(shown) => Err(format!("it shows the revisions {shown:?}, expected {expected:?}")),
            None => Err("it shows nothing".to_owned()),
        }
    }

    fn expected_view(&self, model: &Model) -> Vec<Revision> {
        let mut revisions: Vec<_> = match self.kind {
            LoopKind::WatchShards => self.owners(model).iter().map(|kv| kv.create).collect(),
            LoopKind::WatchGroup => entries_of(model, "group").iter().map(|kv| kv.create).collect(),
            LoopKind::Observe => {
                Vec::from_iter(entries_of(model, "election").iter().map(|kv| kv.create).min())
            }
            LoopKind::RunCache => {
                let prefix = [HOLDER_SCOPE, CACHED_PREFIX].concat();
                live_below(model, prefix.as_bytes()).iter().map(|kv| kv.modified).collect()
            }
            kind => unreachable!("{kind:?} is not a view"),
        };
        revisions.sort_unstable();
        revisions
    }

    /// Returns the keys of the owners, in the order of their shards.
    fn owners<'a>(&self, model: &'a Model) -> Vec<&'a Kv> {
        let indexes = 0..self.workload.plan.shards;
        indexes.filter_map(|index| model.get(&owner_key(index), model.revision())).collect()
    }
}

fn require(holds: bool, problem: &str) -> CheckOutcome {
    if holds { Ok(()) } else { Err(problem.to_owned()) }
}

/// Returns the keys of the election or of the group.
fn entries_of(model: &Model, kind: &str) -> Vec<Kv> {
    live_below(model, &QueueName::reserved(kind, NAME).directory())
}

fn live_below(model: &Model, prefix: &[u8]) -> Vec<Kv> {
    model.live(&KeyRange::prefix(prefix.to_vec()), model.revision()).cloned().collect()
}
