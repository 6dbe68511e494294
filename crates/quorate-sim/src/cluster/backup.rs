//! Backups of simulated members, which are byte vectors because a simulation has no real files.

use std::io;
use std::path::Path;

use super::Cluster;
use super::builder::Builder;
use crate::disk::MemoryDisk;
use crate::node::SimNode;
use quorate::internals::{ErrorInternals, ErrorKind, Incarnation, save_backup};
use quorate::{Error, OpenMode, Result, Vfs};

/// The path of the initial backup on the simulated disk of each member.
pub(crate) const PATH: &str = "/backup";

impl Builder {
    /// Starts the cluster from a backup.
    ///
    /// The backup can come from a real member ([`Node::backup`](quorate::Node::backup)) or from a
    /// [simulated one](Cluster::backup).
    ///
    /// In an [`unbootstrapped`](Self::unbootstrapped) cluster, [`Cluster::bootstrap`] uses the
    /// backup.
    ///
    /// ```
    /// # use quorate_sim::{Builder, Cluster, Seed};
    /// let old = Cluster::new(Seed::new(7))?;
    /// old.store("a")?.put("color", "green").wait()?;
    ///
    /// let new = Builder::new(Seed::new(8)).backup(old.backup("a")?).build()?;
    /// assert_eq!(new.store("b")?.get("color").wait()?.kv.unwrap().value(), b"green");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn backup(mut self, file: impl Into<Vec<u8>>) -> Self {
        self.backup = Some(file.into());
        self
    }
}

impl Cluster {
    /// Returns a backup of the current state of a member.
    ///
    /// The bytes have the format that [`Node::backup`](quorate::Node::backup) writes. Pass them to
    /// [`Builder::backup`] to start a cluster from the backup.
    ///
    /// ```
    /// # use quorate_sim::{Cluster, Seed};
    /// let cluster = Cluster::new(Seed::new(7))?;
    /// let backup = cluster.backup("a")?;
    /// # let temporary = tempfile::tempdir()?;
    /// # let path = temporary.path().join("backup");
    /// std::fs::write(&path, backup)?;
    /// assert_eq!(quorate::Backup::read(&path).wait()?.keys, 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`is_invalid`](Error::is_invalid) if there is no such member,
    /// [`Closed`](ErrorKind::Closed) if it is not running.
    pub fn backup(&self, member: &str) -> Result<Vec<u8>> {
        let position = self.position(member)?;
        let world = self.shared.world.lock();
        let Some(core) = world.machines.get(position).and_then(SimNode::core) else {
            return Err(Error::new(ErrorKind::Closed, format!("{member} is down")));
        };
        let disk = MemoryDisk::new();
        let path = Path::new(PATH);
        save_backup(&disk, path, Incarnation::default(), &core.machine().snapshot())?;
        read(&disk, path).map_err(|error| Error::io("cannot read the simulated backup", error))
    }
}

fn read(disk: &MemoryDisk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; usize::try_from(file.size()?).unwrap_or(usize::MAX)];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Writes a backup to [`PATH`] on a simulated disk, for the first start of its member.
pub(crate) fn write_backup(disk: &MemoryDisk, backup: &[u8]) -> io::Result<()> {
    let file = disk.open(Path::new(PATH), OpenMode::Create)?;
    file.write_at(0, backup)?;
    file.sync()?;
    disk.sync_dir(Path::new("/"))
}
