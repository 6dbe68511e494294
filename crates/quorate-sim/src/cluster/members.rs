//! The methods of [`Cluster`] that add and move members, and replace their disks.

use std::sync::Arc;

use super::Cluster;
use crate::disk::MemoryDisk;
use crate::node::{ProcessState, SimNode};
use quorate::internals::{ErrorInternals, ErrorKind};
use quorate::members::{Invitation, MemberState, Members};
use quorate::{Config, Error, Result};

/// Changes of the members. The methods that name a member fail with
/// [`is_invalid`](Error::is_invalid) if no machine has this name.
///
/// A member that was removed or has lost its data halts, and stays down until the test
/// [starts](Self::start) it. The simulation fails if a member reports a removal or a data loss that
/// has not happened.
///
/// ```
/// use quorate::members::MemberState;
/// use quorate_sim::{Cluster, Seed};
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = Cluster::new(Seed::new(7))?;
/// cluster.store("c")?.put("color", "green").wait()?;
///
/// cluster.wipe("c")?;
/// cluster.start("c")?;
/// cluster.run_for(Duration::from_secs(5))?;
/// assert_eq!(cluster.state("c")?, MemberState::DataLost);
///
/// let invitation = cluster.members("a")?.replace(cluster.id("c")?, "d", "addr-d").wait()?;
/// cluster.join(invitation)?;
/// cluster.settle()?;
/// assert_eq!(cluster.names(), ["a", "b", "d"]);
/// assert!(cluster.store("d")?.get("color").wait()?.kv.is_some());
/// # Ok(())
/// # }
/// ```
#[allow(clippy::missing_errors_doc, reason = "the common error is described once, above")]
impl Cluster {
    /// Returns the handle of a running member that lists and changes the members.
    ///
    /// Fails with [`is_closed`](Error::is_closed) while the member is down.
    pub fn members(&self, member: &str) -> Result<Members> {
        Ok(quorate::internals::members(&self.node_api(member)?))
    }

    /// Returns whether a member takes part in the cluster, or why it has halted permanently.
    ///
    /// Fails with [`is_closed`](Error::is_closed) while the member is down for another reason.
    pub fn state(&self, member: &str) -> Result<MemberState> {
        self.with_machine(member, |node| match &node.state {
            ProcessState::Up(running) => Ok(running.driver.replica.status().state),
            ProcessState::Retired(state) => Ok(state.clone()),
            _ => Err(Error::new(ErrorKind::Closed, format!("{member} is down"))),
        })?
    }

    /// Starts an invited member with an empty disk, at the address in its invitation.
    ///
    /// If a machine already has the member's name, the member takes over that machine, and the old
    /// data is lost. Otherwise the member gets a new machine. Fails if there are 32 machines
    /// already.
    pub fn join(&self, invitation: Invitation) -> Result<()> {
        self.shared.world.lock().join(invitation)
    }

    /// Changes the configuration of a member from its next start on.
    pub fn configure(&self, member: &str, change: impl FnOnce(Config) -> Config) -> Result<()> {
        let config = change(self.with_machine(member, |node| node.config.clone())?);
        self.with_machine(member, |node| node.config = config.vfs(Arc::new(node.disk.clone())))
    }

    /// Kills a member, and moves it to another address. [Start](Self::start) it afterwards.
    ///
    /// This also sets [`Config::address`]. Envelopes to its old addresses are lost.
    pub fn move_to(&self, member: &str, address: &str) -> Result<()> {
        self.crash(member)?;
        self.configure(member, |config| config.address(address))?;
        self.with_machine(member, |node| node.addresses = vec![address.to_owned()])
    }

    /// Makes a machine reachable at one more address, for [`Members::set_address`].
    pub fn add_address(&self, member: &str, address: &str) -> Result<()> {
        self.with_machine(member, |node| node.addresses.push(address.to_owned()))
    }

    /// Kills a member, and empties its disk. [Start](Self::start) it afterwards.
    pub fn wipe(&self, member: &str) -> Result<()> {
        self.restore_disk(member, &MemoryDisk::new())
    }

    /// Returns a copy of the disk of a member, like a snapshot of a virtual machine.
    pub fn copy_disk(&self, member: &str) -> Result<MemoryDisk> {
        self.with_machine(member, |node| node.disk.fork())
    }

    /// Kills a member, and resets its disk to a copy. [Start](Self::start) it afterwards.
    ///
    /// The simulation fails if the member takes part with its old id again, so use only a copy that
    /// the other members can recognize as outdated.
    pub fn restore_disk(&self, member: &str, copy: &MemoryDisk) -> Result<()> {
        let position = self.position(member)?;
        self.shared.world.lock().replace_disk(position, copy.fork());
        Ok(())
    }

    pub(crate) fn with_machine<T>(
        &self,
        member: &str,
        with: impl FnOnce(&mut SimNode) -> T,
    ) -> Result<T> {
        let position = self.position(member)?;
        let found = self.shared.world.lock().nodes.get_mut(position).map(with);
        found.ok_or_else(|| Error::invalid(format!("no member {member:?}")))
    }
}
