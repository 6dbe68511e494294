//! The processes through which the workloads make their calls: members and clients.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::check::replay::SharedReplay;
use crate::check::replay::clients::{GUEST, guest_access};
use crate::cluster::Cluster;
use crate::rng::SimRng;
use crate::selftest::holder_checks::ProcessId;
use quorate::{Access, Call, Store};

/// The chance, in parts per million, that a call is made on a client, if there are clients.
const CLIENT_RATE: u32 = 700_000;

/// A running member or client.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) name: String,
    pub(crate) process: ProcessId,
    pub(crate) store: Store,
}

/// The members and clients of a run. A new client replaces one that has crashed. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Endpoints {
    pub(crate) cluster: Cluster,
    pub(crate) replay: SharedReplay,
    /// The clients. A slot is `None` while its client connects. Slot 0 has the guest, a client with
    /// restricted access.
    slots: Arc<Mutex<Vec<Option<Endpoint>>>>,
}

impl Endpoints {
    /// Creates the endpoints of a run without clients.
    pub(crate) fn new(cluster: &Cluster, replay: &SharedReplay) -> Self {
        Self { cluster: cluster.clone(), replay: Arc::clone(replay), slots: Arc::default() }
    }

    /// Starts a guest (a client with restricted access), and `count` clients with full access.
    pub(crate) fn start_clients(&self, count: usize) {
        self.slots.lock().resize(count + 1, None);
        for slot in 0..=count {
            self.connect(slot);
        }
    }

    /// Kills all clients, and starts no more.
    pub(crate) fn stop_clients(&self) {
        let stopped = std::mem::take(&mut *self.slots.lock());
        let mut world = self.cluster.shared.world.lock();
        for position in world.clients.running() {
            world.injector().crash_client(position);
        }
        drop(world);
        drop(stopped);
    }

    fn connect(&self, slot: usize) {
        let (kind, access) = if slot == 0 {
            (GUEST, guest_access())
        } else {
            ("app", Access::all().administration())
        };
        let (name, process, connect) = self.start_client(kind, access);
        let endpoints = self.clone();
        self.cluster.spawn(async move {
            let connected = connect.await;
            let mut slots = endpoints.slots.lock();
            match (slots.get_mut(slot), connected) {
                (Some(slot), Ok(store)) => *slot = Some(Endpoint { name, process, store }),
                (Some(_), Err(_)) => endpoints.connect(slot),
                (None, _) => {}
            }
        });
    }

    /// Starts a client with full access that is never drawn or replaced.
    pub(crate) fn start_extra_client(&self) -> (String, Call<Store>) {
        let (name, _, connect) = self.start_client("extra", Access::all());
        (name, connect)
    }

    /// Returns the name and the process of a new client, and the call that connects it.
    fn start_client(&self, kind: &str, access: Access) -> (String, ProcessId, Call<Store>) {
        let name = format!("{kind}{}", self.cluster.shared.world.lock().clients.as_slice().len());
        let (position, connect) = self.cluster.start_client(&name, access, None);
        let process = self.cluster.client_process(position);
        self.replay.lock().clients.add(process.node, name.clone());
        (name, process, connect)
    }

    /// Returns the client in `slot` if it is connected. If the client has crashed, starts a new
    /// one.
    fn client(&self, slot: usize) -> Option<Endpoint> {
        let client = self.slots.lock()[slot].clone()?;
        if self.cluster.is_running(client.process) {
            return Some(client);
        }
        self.slots.lock()[slot] = None;
        self.connect(slot);
        None
    }

    /// Returns the clients with full access, or `None` while any of them is connecting.
    pub(crate) fn clients(&self) -> Option<Vec<Endpoint>> {
        let slots = self.slots.lock().len();
        // Visit every slot before looking for a `None`, so that all crashed clients are replaced.
        let clients: Vec<_> = (1..slots).map(|slot| self.client(slot)).collect();
        clients.into_iter().collect()
    }

    /// Draws a client, which may be a guest. Returns `None` if the call goes to a member.
    pub(super) fn draw_any_client(&self, rng: &mut SimRng) -> Option<Endpoint> {
        self.draw_client(rng, 0)
    }

    fn draw_client(&self, rng: &mut SimRng, first: usize) -> Option<Endpoint> {
        let slots = self.slots.lock().len();
        if slots == 0 || !rng.chance(CLIENT_RATE) {
            return None;
        }
        self.client(first + rng.position(slots - first))
    }

    /// Draws a running member, or a client with full access.
    pub(crate) fn draw(&self, rng: &mut SimRng) -> Option<Endpoint> {
        self.draw_client(rng, 1).or_else(|| self.draw_member(rng))
    }

    pub(super) fn draw_member(&self, rng: &mut SimRng) -> Option<Endpoint> {
        let mut names = self.cluster.names();
        names.retain(|name| self.cluster.is_up(name).unwrap_or_default());
        self.member(rng.pick(&names)?.clone())
    }

    /// Returns the running members.
    pub(crate) fn members(&self) -> Vec<Endpoint> {
        self.cluster.names().into_iter().filter_map(|name| self.member(name)).collect()
    }

    fn member(&self, name: String) -> Option<Endpoint> {
        let process = self.cluster.process_of(&name)?;
        let store = self.cluster.store(&name).ok()?;
        Some(Endpoint { name, process, store })
    }
}
