//! The private folder of a replica in dev mode, which the CLI reads too.
//!
//! | file | content |
//! |---|---|
//! | `.gitignore` | ignores the whole folder, and marks it as one of these |
//! | `data/` | the data directory of the node |
//! | `credentials/` | the files of `quorate credentials`, for each client that is allowed |
//! | `endpoint` | the address of the port for clients |
//! | `dashboard` | the address of the dashboard, with its secret |
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these files are not data of the node"
)]
#![cfg_attr(not(feature = "replica"), expect(dead_code, reason = "the CLI only reads the folder"))]

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The content of `.gitignore`.
const MARKER: &str = "# The folder of a replica of quorate in dev mode.\n*\n";

/// The folder of a replica in dev mode.
#[derive(Clone, Debug)]
pub struct DevFolder(PathBuf);

impl DevFolder {
    /// The default path, in the working directory.
    pub const DEFAULT: &str = ".quorate";

    /// Names a folder, which need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the address of the port for clients, or `None` if no replica has run here.
    ///
    /// # Errors
    ///
    /// Fails if the folder cannot be read, or if another user could have written it.
    pub fn endpoint(&self) -> io::Result<Option<String>> {
        let endpoint = read_if_exists(&self.0.join("endpoint"))?;
        if endpoint.is_some() {
            self.check_owner()?;
        }
        Ok(endpoint.map(|endpoint| endpoint.trim().to_owned()))
    }

    /// Returns the path of the credentials with this name.
    pub fn credentials(&self, name: &str) -> PathBuf {
        self.credentials_dir().join(format!("{name}.pem"))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Creates the folder if it is missing or empty, and makes it private. Refuses any other one.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&self.0)?;
        self.check_owner()?;
        let marker = self.0.join(".gitignore");
        let is_empty = fs::read_dir(&self.0)?.next().is_none();
        if !is_empty && read_if_exists(&marker)?.as_deref() != Some(MARKER) {
            return Err(io::Error::other(
                "it has other files, perhaps of a larger cluster: choose a new folder",
            ));
        }
        #[cfg(unix)]
        fs::set_permissions(&self.0, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        if is_empty {
            write_synced(&marker, MARKER)?;
        }
        builder.create(self.credentials_dir())
    }

    /// Creates the missing credentials. Existing ones stay, because clients may have copies.
    #[cfg(any(feature = "aws-lc-rs", feature = "ring"))]
    pub(crate) fn issue<'a>(&self, clients: impl Iterator<Item = &'a str>) -> io::Result<()> {
        use crate::tls::authorities::{
            AUTHORITIES_FILE, Authorities, encode_sections, parse_client_name,
        };

        /// The files of a developer should never need a renewal.
        const LIFETIME: std::time::Duration = std::time::Duration::from_secs(36_500 * 24 * 3600);

        let keys = read_or_create(&self.credentials_dir().join(AUTHORITIES_FILE), || {
            Ok(encode_sections(&Authorities::create()?))
        })?;
        let authorities = Authorities::parse(keys.as_bytes(), std::iter::empty())?;
        for name in clients.chain([crate::tls::MEMBERS]) {
            parse_client_name(name)
                .map_err(|error| io::Error::other(format!("the client {name:?}: {error}")))?;
            let issue = || Ok(encode_sections(&authorities.issue(name, LIFETIME)?));
            read_or_create(&self.credentials(name), issue)?;
        }
        Ok(())
    }

    #[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
    pub(crate) fn issue<'a>(&self, _: impl Iterator<Item = &'a str>) -> io::Result<()> {
        Err(io::Error::other("enable the feature `aws-lc-rs` or `ring` of quorate-tcp"))
    }

    /// Records where the replica listens.
    pub(crate) fn publish(&self, endpoint: &str, dashboard: &str) -> io::Result<()> {
        replace(&self.0.join("endpoint"), &format!("{endpoint}\n"))?;
        replace(&self.0.join("dashboard"), &format!("{dashboard}\n"))
    }

    fn credentials_dir(&self) -> PathBuf {
        self.0.join("credentials")
    }

    /// Another user could have prepared the folder, to read the keys or to receive the requests.
    fn check_owner(&self) -> io::Result<()> {
        let metadata = fs::metadata(&self.0)?;
        #[cfg(unix)]
        if std::os::unix::fs::MetadataExt::uid(&metadata) != rustix::process::geteuid().as_raw() {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "it belongs to another user",
            ));
        }
        #[cfg(unix)]
        if std::os::unix::fs::MetadataExt::mode(&metadata) & 0o022 != 0 {
            let text = "other users can write to it: choose a new folder";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        }
        if metadata.is_dir() { Ok(()) } else { Err(io::ErrorKind::NotADirectory.into()) }
    }
}

fn read_if_exists(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        content => content.map(Some),
    }
}

#[cfg(any(feature = "aws-lc-rs", feature = "ring"))]
fn read_or_create(path: &Path, create: impl FnOnce() -> io::Result<String>) -> io::Result<String> {
    if let Some(content) = read_if_exists(path)? {
        return Ok(content);
    }
    let content = create()?;
    replace(path, &content)?;
    Ok(content)
}

/// Writes a file so that neither a reader nor a crash sees a part of it.
fn replace(path: &Path, content: &str) -> io::Result<()> {
    let part = path.with_extension("part");
    write_synced(&part, content)?;
    fs::rename(part, path)
}

fn write_synced(path: &Path, content: &str) -> io::Result<()> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.write(true).create(true).truncate(true).open(path)?;
    file.write_all(content.as_bytes())?;
    file.sync_all()
}
