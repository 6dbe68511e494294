//! The secret in the address of a dashboard, which keeps out the other users of the machine.
//!
//! The secret is a file in the data directory, so it has the protection of the data that the
//! dashboard shows, and a bookmark or an open page outlasts a restart. Each member has its own,
//! because a dashboard must work before there is a cluster.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::Monitor;
use crate::base::application_code::log_event;
use crate::base::escaped::Escaped;
use crate::base::random::random_number;
use crate::base::vfs::{OpenMode, Vfs, parent_dir};
use crate::error::{Error, ErrorKind, Result};

const SECRET_FILE: &str = "dashboard-secret";

/// A secret has 128 bits, as hexadecimal digits.
const SECRET_BYTES: usize = 32;

impl Monitor {
    /// Returns the URL that `with_secret` makes of the node's secret. The call blocks for the disk.
    ///
    /// [`Admin::dashboard_url`](super::Admin::dashboard_url) returns that URL until the caller
    /// drops it.
    ///
    /// ```no_run
    /// # fn example(node: quorate::Node) -> quorate::Result<()> {
    /// let _url = node.monitor().publish_dashboard(&|secret| format!("http://[::1]/{secret}"))?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Io`](ErrorKind::Io) if the system has no random numbers.
    #[doc(hidden)]
    pub fn publish_dashboard(&self, with_secret: &dyn Fn(&str) -> String) -> Result<Arc<String>> {
        let new = format!("{:016x}{:016x}", random_number()?, random_number()?);
        let path = self.node.data_dir().join(SECRET_FILE);
        // The lock keeps two callers from both creating the file.
        let mut published = self.node.dashboard_url();
        let stored = load_or_store(self.node.vfs(), &path, &new);
        let url = Arc::new(with_secret(stored.as_ref().unwrap_or(&new)));
        *published = Arc::downgrade(&url);
        drop(published);

        // An operator needs the dashboard most when the disk is full or fails.
        if let Err(error) = stored {
            let member = self.status().name;
            log_event(move || {
                tracing::warn!(
                    member, path = %Escaped(path.display()), error = %Escaped(&error),
                    "the address of the dashboard lasts only until a restart"
                );
            });
        }
        Ok(url)
    }

    pub(super) fn dashboard_url(&self) -> Result<String> {
        let url = self.node.dashboard_url().upgrade();
        let missing = || Error::new(ErrorKind::Config, "the member serves no dashboard of its own");
        url.map(Arc::unwrap_or_clone).ok_or_else(missing)
    }
}

/// Returns the secret in the file. If the file has none, stores and returns `new`.
fn load_or_store(vfs: &dyn Vfs, path: &Path, new: &str) -> io::Result<String> {
    match vfs.open(path, OpenMode::Read) {
        Ok(file) => {
            let mut bytes = [0; SECRET_BYTES];
            let read = file.read_at(0, &mut bytes)?;
            if read == SECRET_BYTES && bytes.iter().all(u8::is_ascii_hexdigit) {
                return Ok(bytes.map(char::from).iter().collect());
            }
            // A crash or a full disk has interrupted the creation.
            drop(file);
            vfs.remove(path)?;
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let file = vfs.open(path, OpenMode::Create)?;
    file.write_at(0, format!("{new}\n").as_bytes())?;
    file.sync()?;
    vfs.sync_dir(parent_dir(path))?;
    Ok(new.to_owned())
}
