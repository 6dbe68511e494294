//! What an operator learns of a role: its log events, and its record for the alarms and metrics.

use std::sync::Arc;
use std::time::Duration;

use crate::api::Store;
use crate::base::application_code::contain_panic;
use crate::base::ids::Revision;
use crate::base::role_records::RoleRecord;
use crate::coordination::name::ObjectName;

/// Reports the events of one loop. Its methods can run during a drop, so they never panic.
#[derive(Clone)]
pub(in crate::coordination) struct RoleLog {
    store: Store,
    /// The kind and the name of the role, such as "election cron".
    pub(super) name: Arc<str>,
    record: Arc<RoleRecord>,
}

/// A stall, which ends when this value is dropped.
pub(super) struct Stall(RoleLog);

impl RoleLog {
    pub(in crate::coordination) fn new(
        store: &Store,
        kind: &'static str,
        name: &ObjectName,
    ) -> Self {
        // A loop with an invalid name fails before it reports anything.
        let directory = name.directory().unwrap_or_default();
        Self {
            store: store.clone(),
            name: format!("{kind} {}", name.escape_ascii()).into(),
            record: store.role_record(kind, name, &directory),
        }
    }

    /// `token` is `None` for a role without a key.
    pub(in crate::coordination) fn gained(&self, token: Option<Revision>) {
        self.record.on_gained();
        let token = token.map(Revision::get);
        self.log(|name| tracing::info!(name, token, "gained a role"));
    }

    pub(in crate::coordination) fn ended(&self, token: Option<Revision>, reason: &str) {
        self.record.on_ended();
        let token = token.map(Revision::get);
        self.log(|name| tracing::info!(name, token, reason, "a role has ended"));
    }

    /// Shards are logged at a lower level, because a worker can gain thousands in one step.
    pub(in crate::coordination) fn gained_shard(&self, index: usize, token: Revision) {
        self.record.on_gained();
        self.log(|name| tracing::debug!(name, index, %token, "gained a shard"));
    }

    pub(in crate::coordination) fn ended_shard(&self, index: usize, token: Revision, reason: &str) {
        self.record.on_ended();
        self.log(|name| tracing::debug!(name, index, %token, reason, "a shard has ended"));
    }

    /// Counts an error or a panic of the work. The caller logs it.
    pub(in crate::coordination) fn count_failure(&self) {
        self.record.on_failed(self.store.now());
    }

    pub(in crate::coordination) fn failed_to_stop(&self, error: &str) {
        self.log(|name| tracing::warn!(name, error, "work has failed while it was stopping"));
    }

    pub(super) fn failed_after_release(&self, error: &str) {
        self.log(|name| tracing::warn!(name, error, "work has failed after its release"));
    }

    pub(in crate::coordination) fn dropped_work(&self, grace: Duration) {
        self.log(|name| tracing::warn!(name, ?grace, "dropping work that has not stopped"));
    }

    pub(super) fn stall(&self, reason: &str) -> Stall {
        self.record.on_stalled();
        self.log(|name| tracing::warn!(name, reason, "work has stalled: its session will expire"));
        Stall(self.clone())
    }

    fn log(&self, event: impl FnOnce(&str)) {
        contain_panic("a tracing subscriber", || event(&self.name));
    }
}

impl Stall {
    /// Ends the stall, because the work has made progress again.
    pub(super) fn recover(self) {
        self.0.log(|name| tracing::info!(name, "work continues after a stall"));
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.record.on_stall_ended(self.0.store.now());
    }
}
