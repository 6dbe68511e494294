//! A group whose members watch each other through an outage (`REC-98`).
//!
//! Each process shows with a write of its own when it has returned. So the loop under test cannot
//! excuse its own delay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::waker::unless;
use crate::cluster::Cluster;
use quorate::Store;
use quorate::group::{GroupMembers, GroupValue};
use quorate::role::RoleHandle;

const NAME: &str = "registry";

/// The TTL in election timeouts. When an outage begins, each lease has more than the grace left.
const TTL_ELECTIONS: u32 = 12;

pub struct Registry {
    cluster: Cluster,
    election_timeout: Duration,
    state: Mutex<RegistryState>,
}

#[derive(Default)]
struct RegistryState {
    /// The living processes, by name.
    instances: BTreeMap<String, RegisteredProcess>,
    /// The number of outages so far, which is the value of all members.
    outages: u32,
    /// The names that have left the list of any watcher since the last outage began.
    missed: BTreeSet<String>,
    /// When each process has completed its first write since the last outage began.
    returns: BTreeMap<String, Duration>,
}

struct RegisteredProcess {
    store: Store,
    value: GroupValue,
    handle: RoleHandle,
    /// The last item of the watcher in this process.
    list: GroupMembers,
}

impl Registry {
    pub fn new(cluster: &Cluster, election_timeout: Duration) -> Arc<Self> {
        Arc::new(Self { cluster: cluster.clone(), election_timeout, state: Mutex::default() })
    }

    /// Lets a process join and watch the group.
    pub fn add(self: &Arc<Self>, name: &str, store: Store) {
        let mut state = self.state.lock();
        let value = GroupValue::new(state.outages.to_string());
        let join = store.group(NAME).join(name, value.clone()).ttl(self.ttl());
        let watch = Arc::clone(self).watch(name.to_owned(), store.clone());
        let list = GroupMembers::default();
        let instance = RegisteredProcess { store, value, handle: join.handle(), list };
        state.instances.insert(name.to_owned(), instance);
        self.cluster.spawn(async move {
            unless(join, watch).await;
        });
    }

    async fn watch(self: Arc<Self>, name: String, store: Store) {
        let mut watcher = loop {
            match store.group(NAME).watch().await {
                Ok(watcher) => break watcher,
                Err(_) => self.cluster.clock().sleep(self.election_timeout).await,
            }
        };
        while let Some(Ok(list)) = watcher.next().await {
            let state = &mut *self.state.lock();
            let Some(instance) = state.instances.get_mut(&name) else { continue };
            for previous in &instance.list {
                if list.iter().all(|member| member.name != previous.name) {
                    state.missed.insert(previous.name.clone());
                }
            }
            instance.list = list;
        }
    }

    /// Records that a process was killed, and so must leave all lists.
    pub fn mark_dead(&self, name: &str) {
        self.state.lock().instances.remove(name);
    }

    /// Records that an outage has just begun, and changes the values of all members.
    pub fn begin_outage(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.outages += 1;
        state.missed.clear();
        state.returns.clear();
        for (name, instance) in &state.instances {
            instance.value.set(state.outages.to_string());
            self.cluster.spawn(Arc::clone(self).await_return(name.clone(), instance.store.clone()));
        }
    }

    async fn await_return(self: Arc<Self>, name: String, store: Store) {
        while self.state.lock().instances.contains_key(&name) {
            if store.put(NAME, "").await.is_ok() {
                let now = self.cluster.clock().now();
                self.state.lock().returns.insert(name, now);
                return;
            }
            self.cluster.clock().sleep(self.election_timeout / 10).await;
        }
    }

    pub(crate) fn stop(&self) {
        let instances = std::mem::take(&mut self.state.lock().instances);
        for instance in instances.values() {
            instance.handle.stop();
        }
    }

    pub fn ttl(&self) -> Duration {
        self.election_timeout * TTL_ELECTIONS
    }

    /// Returns the time of the first write since the last outage began.
    pub fn quorum_returned_at(&self) -> Option<Duration> {
        self.state.lock().returns.values().min().copied()
    }

    /// Returns a process that a list has missed, although it was back within `delay` of the quorum.
    pub fn find_missed(&self, delay: Duration) -> Option<String> {
        let deadline = self.quorum_returned_at()? + delay;
        let state = self.state.lock();
        let is_in_time =
            |name: &&String| state.returns.get(*name).is_some_and(|at| *at <= deadline);
        state.missed.iter().find(is_in_time).cloned()
    }

    /// Describes a list that does not show exactly the living processes with their latest values.
    pub fn find_wrong_list(&self) -> Option<String> {
        let state = self.state.lock();
        let value = state.outages.to_string();
        state.instances.iter().find_map(|(name, RegisteredProcess { list, .. })| {
            let is_right = list.iter().map(|member| &member.name).eq(state.instances.keys())
                && list.iter().all(|member| member.value == value);
            (!is_right).then(|| format!("{name} shows {list:?}"))
        })
    }
}
