//! The methods of [`Cluster`] that start clients and inject their faults.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use super::Cluster;
use crate::transport::spawn_host;
use crate::world::World;
use quorate::internals::Client;
use quorate::{Access, Call, Error, ErrorKind, Result, Store};

/// These methods concern [clients](quorate::client), which use the cluster without being members.
///
/// A fault affects all running clients with the given name. It fails with
/// [`is_invalid`](Error::is_invalid) if there is none. There are no other errors.
#[allow(clippy::missing_errors_doc, reason = "the errors are described once, above")]
impl Cluster {
    /// Starts a client in its own process, as [`connect`](quorate::client::connect) does.
    ///
    /// All members accept the client under `name` and give it `access`. The client begins at a
    /// random member, and has its own clock. It ends with its last handle or when it crashes, and
    /// is never restarted.
    ///
    /// ```
    /// use quorate::{Access, KeyRange};
    /// use quorate_sim::{Cluster, Seed};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let cluster = Cluster::new(Seed::new(7))?;
    /// let access = Access::none().read_write(KeyRange::prefix("jobs/"));
    /// let store = cluster.connect("worker", access).wait()?;
    /// let error = store.put("config", "1").wait().unwrap_err();
    /// assert_eq!(error.kind(), quorate::ErrorKind::PermissionDenied);
    ///
    /// // The client moves to another member automatically.
    /// cluster.crash(&cluster.member_of("worker").unwrap())?;
    /// store.put("jobs/1", "done").wait()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn connect(&self, name: &str, access: Access) -> Call<Store> {
        self.start_client(name, access, None).1
    }

    /// Like [`connect`](Self::connect), for a client that states the
    /// [version of its application](quorate::client::Connector::application_version).
    pub fn connect_with_version(&self, name: &str, access: Access, version: &str) -> Call<Store> {
        self.start_client(name, access, Some(version)).1
    }

    /// Like [`connect`](Self::connect), but also returns the position of the client.
    pub(crate) fn start_client(
        &self,
        name: &str,
        access: Access,
        version: Option<&str>,
    ) -> (usize, Call<Store>) {
        let mut world = self.shared.world.lock();
        let position = world.add_client(name, access);
        let id = world.cx.rng.number();
        let host =
            Arc::clone(&world.clients.get(position).expect("the client was just added").host);
        drop(world);
        let (client, store) = Client::create(host, id, "*");
        spawn_host(&self.shared, Arc::clone(&client), position);
        (position, client.connect(&store, version.map(str::to_owned), || Ok(())))
    }

    /// Returns the member to which the oldest running client with this name has a connection.
    pub fn member_of(&self, client: &str) -> Option<String> {
        let world = self.shared.world.lock();
        let position = *clients_named(&world, client).first()?;
        world.connections.member_of(position).map(|member| world.machines.name(member))
    }

    /// Kills the process of a client. Its handles are closed, and its sessions expire.
    pub fn crash_client(&self, client: &str) -> Result<()> {
        self.for_each_client(client, |world, position| world.injector().crash_client(position))
    }

    /// Pauses a client for `duration`: it sends, receives and renews nothing.
    pub fn pause_client(&self, client: &str, duration: Duration) -> Result<()> {
        self.for_each_client(client, |world, position| world.injector().pause(position, duration))
    }

    /// Breaks the connection of a client, and loses the bytes on their way. Both ends find out.
    pub fn reset_connection(&self, client: &str) -> Result<()> {
        self.for_each_client(client, |world, position| world.connections.reset(position, [true; 2]))
    }

    /// Lets nothing arrive on the current connection of a client for `duration`.
    pub fn hold_connection(&self, client: &str, duration: Duration) -> Result<()> {
        self.for_each_client(client, |world, position| {
            world.injector().hold_connections(position, duration);
        })
    }

    /// Limits the connections of a client in each direction, until [`heal`](Self::heal).
    pub fn limit_client_bandwidth(&self, client: &str, bytes_per_second: NonZeroU32) -> Result<()> {
        self.for_each_client(client, |world, position| {
            world.network.limit_bandwidth(position, bytes_per_second);
        })
    }

    fn for_each_client(&self, name: &str, inject: impl Fn(&mut World, usize)) -> Result<()> {
        let mut world = self.shared.world.lock();
        let positions = clients_named(&world, name);
        if positions.is_empty() {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("no running client has the name {name:?}"),
            ));
        }
        for position in positions {
            inject(&mut world, position);
        }
        Ok(())
    }
}

/// Returns the positions of the running clients with this name, oldest first.
fn clients_named(world: &World, name: &str) -> Vec<usize> {
    world
        .clients
        .running()
        .into_iter()
        .filter(|position| world.clients.name(*position) == name)
        .collect()
}
