//! The methods of [`Cluster`] that bootstrap a cluster, add and move members, and replace their
//! disks.

use std::time::Duration;

use super::{Cluster, backup};
use crate::disk::MemoryDisk;
use crate::node::{ProcessState, SimNode};
use quorate::internals::ErrorKind;
use quorate::members::{MemberState, Members};
use quorate::{Call, Config, Error, Result};

/// These methods change the members of the cluster.
///
/// A method that takes the name of a member fails with [`is_invalid`](Error::is_invalid) if no
/// machine has that name.
///
/// A replica that has lost its data heals: it rejoins as a new member. If a replica was removed
/// permanently or cannot heal, it halts and stays down until the test [starts](Self::start) it. The
/// simulation fails if a member reports a removal or a data loss that has not happened.
///
/// ```
/// use quorate_sim::{Cluster, Seed};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = Cluster::new(Seed::new(7))?;
/// cluster.store("c")?.put("color", "green").wait()?;
///
/// let old = cluster.id("c")?;
/// cluster.wipe("c")?;
/// cluster.start("c")?;
/// cluster.join("d", "addr-d")?;
/// cluster.settle()?;
/// assert_ne!(cluster.id("c")?, old);
/// assert_eq!(cluster.members("a")?.list().wait()?.members.len(), 4);
/// assert!(cluster.store("d")?.get("color").wait()?.kv.is_some());
/// # Ok(())
/// # }
/// ```
#[allow(clippy::missing_errors_doc, reason = "the common error is described once, above")]
impl Cluster {
    /// Returns a handle for listing and changing the members through a running member.
    ///
    /// Fails with [`Closed`](ErrorKind::Closed) while the member is down.
    pub fn members(&self, member: &str) -> Result<Members> {
        Ok(quorate::internals::members(&self.backend(member)?))
    }

    /// Returns whether a member takes part in the cluster, or why it has halted permanently.
    ///
    /// Fails with [`Closed`](ErrorKind::Closed) while the member is down for another reason.
    pub fn state(&self, member: &str) -> Result<MemberState> {
        self.with_machine(member, |node| match &node.state {
            ProcessState::Up(running) => Ok(running.driver.core.status().state),
            ProcessState::Retired(state) => Ok(*state),
            _ => Err(Error::new(ErrorKind::Closed, format!("{member} is down"))),
        })?
    }

    /// Returns a call that bootstraps the cluster on a running replica.
    ///
    /// The call behaves like [`Node::bootstrap`](quorate::Node::bootstrap), or like
    /// `bootstrap_from` if the builder was given a [backup](crate::Builder::backup).
    ///
    /// Fails with [`Closed`](ErrorKind::Closed) while the replica is down.
    pub fn bootstrap(&self, member: &str) -> Result<Call<()>> {
        let backend = self.backend(member)?;
        let has_backup = self.shared.world.lock().machines.has_backup;
        self.with_machine(member, |node| {
            if let Some(running) = node.running_mut() {
                running.may_bootstrap = true;
            }
        })?;
        Ok(quorate::internals::bootstrap(&backend, has_backup.then(|| backup::PATH.into())))
    }

    /// Starts a replica with an empty disk.
    ///
    /// If the autopilot is off, the replica needs an [invitation](Members::invite) for its address.
    ///
    /// If a machine already has the name, the replica takes over that machine, and the old data is
    /// lost. Otherwise the simulation adds a machine, which fails if there are already 32.
    ///
    /// As after [`start`](Self::start), the replica is down until the simulation has run.
    pub fn join(&self, name: &str, address: &str) -> Result<()> {
        self.shared.world.lock().join(name, address)
    }

    /// Announces the stop of a member like [`Node::begin_stop`](quorate::Node::begin_stop).
    pub fn begin_stop(&self, member: &str) -> Result<()> {
        quorate::internals::begin_stop(&self.backend(member)?);
        Ok(())
    }

    /// Closes a member like [`Node::close`](quorate::Node::close), and switches its machine off.
    pub async fn close(self, member: impl AsRef<str>, timeout: Duration) -> Result<()> {
        let timeout = self.wait_for_guards(member.as_ref(), timeout).await?;
        let successor = self.with_machine(member.as_ref(), |node| node.core()?.successor())?;
        self.mark_closing(member.as_ref())?;
        quorate::internals::drain(self.backend(member.as_ref())?, successor, timeout).await;
        let handed_over = self.with_machine(member.as_ref(), |node| {
            node.core().map_or(Ok(()), quorate::internals::Core::check_handed_over)
        })?;
        self.switch_off(member.as_ref()).and(handed_over)
    }

    /// Removes a member like [`Node::leave`](quorate::Node::leave), and switches its machine off.
    ///
    /// The machine is switched off even if the removal fails.
    pub async fn leave(self, member: impl AsRef<str>, timeout: Duration) -> Result<()> {
        let timeout = self.wait_for_guards(member.as_ref(), timeout).await?;
        self.mark_closing(member.as_ref())?;
        let left = quorate::internals::leave(self.backend(member.as_ref())?, timeout).await;
        self.switch_off(member.as_ref()).and(left)
    }

    /// Lets the guards of a stopping member finish. Returns the rest of `timeout`.
    async fn wait_for_guards(&self, member: &str, timeout: Duration) -> Result<Duration> {
        let backend = self.backend(member)?;
        let Some(grace) = quorate::internals::guard_grace(&backend, timeout) else {
            return Ok(timeout);
        };
        quorate::internals::stop_guards(&backend, grace).await?;
        Ok(timeout - grace)
    }

    fn mark_closing(&self, member: &str) -> Result<()> {
        self.with_machine(member, |node| {
            if let Some(running) = node.running_mut() {
                running.is_closing = true;
            }
        })
    }

    /// Kills a member, and takes its machine out of use until the test [starts](Self::start) it.
    ///
    /// The seeds no longer resolve to the machine, and `end_faults` does not restart it.
    pub fn switch_off(&self, member: &str) -> Result<()> {
        let position = self.position(member)?;
        self.shared.world.lock().stopper().switch_off(position);
        Ok(())
    }

    /// Changes the configuration that a member uses when it is next started.
    pub fn configure(&self, member: &str, change: impl FnOnce(Config) -> Config) -> Result<()> {
        let config = change(self.with_machine(member, |node| node.config.clone())?);
        self.with_machine(member, |node| node.set_config(config))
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
    /// Use only a copy that the other members can recognize as outdated. The simulation fails if
    /// the member takes part in the cluster again under its old id.
    pub fn restore_disk(&self, member: &str, copy: &MemoryDisk) -> Result<()> {
        let position = self.position(member)?;
        self.shared.world.lock().stopper().replace_disk(position, copy.fork());
        Ok(())
    }

    /// Calls `with` on the machine of a member, while the world is locked.
    #[doc(hidden)]
    pub fn with_machine<T>(&self, member: &str, with: impl FnOnce(&mut SimNode) -> T) -> Result<T> {
        let position = self.position(member)?;
        Ok(with(&mut self.shared.world.lock().machines[position]))
    }
}
