//! The processes of the clients in a simulation.
//!
//! Machines have the positions below [`MAX_MACHINES`], and clients have the positions from there
//! on. So a position identifies any process.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::checkers::Checkers;
use super::context::Context;
use super::machines::MAX_MACHINES;
use crate::backend::Runtime;
use crate::client::{SimClient, SimClientHost};
use crate::local_clock::LocalClock;
use quorate::internals::ClientHost;
use quorate::{Access, NodeId};

/// The clock of a new client is ahead by up to this time.
const MAX_CLOCK_OFFSET: Duration = Duration::from_secs(1_000);

/// All clients that were ever started, including those that have ended.
#[derive(Default)]
pub struct Clients(Vec<SimClient>);

impl Clients {
    /// Adds the process of a client, and returns its position.
    pub(super) fn add(
        &mut self,
        cx: &mut Context,
        runtime: Weak<dyn Runtime>,
        name: &str,
        access: Access,
    ) -> usize {
        let position = MAX_MACHINES + self.0.len();
        let clock = LocalClock::ahead_by(cx.rng.duration(Duration::ZERO, MAX_CLOCK_OFFSET));
        self.0.push(SimClient {
            id: NodeId::new(position as u64),
            name: name.to_owned(),
            access,
            host: Arc::new(SimClientHost::new(runtime, position)),
            clock,
            is_running: true,
            #[cfg(feature = "selftest")]
            is_closing: false,
            paused_until: 0,
        });
        position
    }

    /// Records that a client has ended, and wakes its task so that the client's pending calls fail.
    pub(crate) fn end(&mut self, checkers: &mut Checkers, position: usize) {
        let Some(client) = self.get_mut(position) else { return };
        if client.is_running {
            client.is_running = false;
            client.paused_until = 0;
            client.host.wake();
            checkers.on_client_ended(client.id);
        }
    }

    pub(crate) fn get(&self, position: usize) -> Option<&SimClient> {
        self.0.get(position.checked_sub(MAX_MACHINES)?)
    }

    pub fn get_mut(&mut self, position: usize) -> Option<&mut SimClient> {
        self.0.get_mut(position.checked_sub(MAX_MACHINES)?)
    }

    pub(crate) fn name(&self, position: usize) -> String {
        self.get(position).map_or("?", |client| &client.name).to_owned()
    }

    /// Returns the positions of the running clients.
    pub fn running(&self) -> Vec<usize> {
        let all = (MAX_MACHINES..).zip(&self.0);
        all.filter(|(_, client)| client.is_running).map(|(position, _)| position).collect()
    }

    /// Returns all clients, oldest first. A client's position is its index in this slice plus
    /// `MAX_MACHINES`.
    pub(crate) fn as_slice(&self) -> &[SimClient] {
        &self.0
    }
}
