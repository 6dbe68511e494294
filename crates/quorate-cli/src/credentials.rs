//! The command `credentials`, which creates and renews the files for TLS.
//!
//! A renewal keeps the authorities, so old and new files work together, and can be replaced in any
//! order. Only a rotation replaces them.
//!
//! A renewal asks for confirmation. A replaced file keeps its owner and its mode.

pub(crate) mod rotation;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use pem::Pem;
use quorate_tcp::internals::{
    AUTHORITIES_FILE, Authorities, CLIENTS_AUTHORITY, MEMBERS, MEMBERS_AUTHORITY, OPERATOR,
    encode_sections, own_certificate, parse_client_name, parse_sections,
};
use tempfile::NamedTempFile;

use crate::arguments::Credentials;
use crate::output::{Field, Output};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) fn run(arguments: &Credentials, out: &mut Output) -> Result<()> {
    let dir = &arguments.dir;
    let lifetime = DAY * arguments.days;
    let named: BTreeSet<&str> = arguments.names.iter().map(String::as_str).collect();
    let renews = arguments.renew;

    let bundles =
        read_bundles(dir, out).with_context(|| format!("cannot read {}", dir.display()))?;
    let folder = Folder { dir, bundles };
    if let Some(step) = arguments.rotate {
        return rotation::run(step, &folder, lifetime, out);
    }
    // If files exist, new authorities would sign files that the running members reject.
    if !folder.keys().exists() && folder.bundles.is_empty() && !renews {
        create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        folder.create_authorities(out)?;
    }
    let authorities = folder.authorities()?;
    folder.check_trusts(&authorities.members.certificate, &folder.keys())?;
    rotation::note_pending_step(&folder, &authorities, out);

    if renews && let Some(name) = named.iter().find(|name| !folder.path(name).exists()) {
        bail!("{} does not exist: correct the name, or omit --renew", folder.path(name).display());
    }

    let known = folder.bundles.keys().map(String::as_str).chain([MEMBERS, OPERATOR]);
    let change_of = |name| {
        if folder.path(name).symlink_metadata().is_err() {
            FileChange::Created
        } else if renews && (named.is_empty() || named.contains(name)) {
            FileChange::Renewed
        } else {
            FileChange::Kept
        }
    };
    let changes: BTreeMap<_, _> =
        known.chain(named.iter().copied()).map(|name| (name, change_of(name))).collect();
    let renewed = changes.iter().filter(|(_, change)| **change == FileChange::Renewed);
    let renewed = Vec::from_iter(renewed.map(|(name, _)| folder.path(name).display().to_string()));
    if !renewed.is_empty() {
        out.confirm(format_args!("replace {}", renewed.join(", ")))?;
    }

    for (name, change) in changes {
        if change != FileChange::Kept {
            write(&folder.path(name), &authorities.issue(name, lifetime)?, change)?;
        }
        folder.list(name, change, out);
    }
    Ok(())
}

/// The directory with the files of one cluster.
struct Folder<'a> {
    dir: &'a Path,
    /// The sections that the files had at the start, by the names of the files.
    bundles: BTreeMap<String, Vec<Pem>>,
}

impl Folder<'_> {
    fn keys(&self) -> PathBuf {
        self.dir.join(AUTHORITIES_FILE)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.pem"))
    }

    /// Returns the certificates of the authorities in the members' file, the newest first.
    fn trusted(&self) -> impl Iterator<Item = &Pem> {
        self.bundles.get(MEMBERS).into_iter().flatten().filter(|section| is_authority(section))
    }

    fn create_authorities(&self, out: &mut Output) -> Result<()> {
        let keys = self.keys();
        let change = if keys.exists() { FileChange::Renewed } else { FileChange::Created };
        write(&keys, &Authorities::create()?, change)?;
        out.note(format_args!("keep {} secret: only this command needs it", keys.display()));
        Ok(())
    }

    fn authorities(&self) -> Result<Authorities> {
        let keys = self.keys();
        let remedy = "restore it, replace it with `--rotate add`, or pass another --dir";
        ensure!(keys.exists(), "{} is missing: {remedy}", keys.display());
        let authorities = fs::read(&keys)
            .and_then(|file| Authorities::parse(&file, self.trusted()))
            .with_context(|| format!("cannot use {} ({remedy})", keys.display()))?;
        // Old keys from a backup would turn a rotation around, and keep the stolen files valid.
        let mut older = self.trusted().filter(|section| section.tag() == MEMBERS_AUTHORITY).skip(1);
        ensure!(
            older.all(|section| *section != authorities.members.certificate),
            "{} is from before the rotation: restore the newer file, or run `--rotate add` again",
            keys.display()
        );
        Ok(authorities)
    }

    /// Fails unless all files trust `authority`, which is from the file `source`.
    fn check_trusts(&self, authority: &Pem, source: &Path) -> Result<()> {
        for (name, sections) in &self.bundles {
            ensure!(
                sections.contains(authority),
                "{} does not belong to {}: keep one directory for each cluster",
                self.path(name).display(),
                source.display()
            );
        }
        Ok(())
    }

    /// Prints the row of a file.
    fn list(&self, name: &str, change: FileChange, out: &mut Output) {
        let path = self.path(name);
        let file = Field::Text(path.display().to_string());
        let change = Field::Text(change.as_str().to_owned());
        let expiry = read_expiry(&path);
        if expiry.is_some_and(|expiry| expiry < Timestamp::now()) {
            out.note(format_args!("warning: {name}.pem has expired: `--renew {name}` replaces it"));
        }
        let expires = expiry.map_or(Field::Missing, |expiry| Field::Text(expiry.to_string()));
        out.row(vec![("file", file), ("change", change), ("expires", expires)]);
    }
}

fn is_authority(section: &Pem) -> bool {
    [MEMBERS_AUTHORITY, CLIENTS_AUTHORITY].contains(&section.tag())
}

/// Returns when the certificate in a file expires, or `None` if the file is corrupt.
fn read_expiry(path: &Path) -> Option<Timestamp> {
    let certificate = own_certificate(&parse_sections(&fs::read(path).ok()?).ok()?)?;
    let since_epoch = certificate.tbs_certificate().validity().not_after.to_unix_duration();
    Timestamp::UNIX_EPOCH.checked_add(since_epoch).ok()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FileChange {
    Created,
    Renewed,
    /// The file has other authorities, but the same certificate.
    Updated,
    Kept,
}

impl FileChange {
    fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Renewed => "renewed",
            Self::Updated => "updated",
            Self::Kept => "kept",
        }
    }
}

/// Returns the sections of the files in `dir` that this command has written, by their names.
fn read_bundles(dir: &Path, out: &mut Output) -> Result<BTreeMap<String, Vec<Pem>>> {
    let mut bundles = BTreeMap::new();
    if !dir.try_exists()? {
        return Ok(bundles);
    }
    for entry in fs::read_dir(dir)? {
        let file = entry?.file_name();
        let name = file.to_str().and_then(|file| file.strip_suffix(".pem"));
        let Some(Ok(name)) = name.map(parse_client_name) else { continue };
        let content = fs::read(dir.join(&file)).with_context(|| format!("{name}.pem"))?;
        let problem = match parse_sections(&content) {
            Ok(sections) if sections.iter().any(|section| section.tag() == MEMBERS_AUTHORITY) => {
                bundles.insert(name, sections);
                continue;
            }
            Ok(_) => "is corrupt or from elsewhere".to_owned(),
            Err(problem) => problem,
        };
        out.note(format_args!("warning: {name}.pem {problem}: `--renew {name}` replaces it"));
    }
    Ok(bundles)
}

/// Creates a private directory that git ignores. Leaves an existing directory as it is.
fn create_dir(dir: &Path) -> Result<()> {
    if dir.exists() {
        return Ok(());
    }
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(dir)?;
    Ok(fs::write(dir.join(".gitignore"), "*\n")?)
}

/// Writes a file atomically, because a running member may read it. A new file is private.
fn write(path: &Path, sections: &[Pem], change: FileChange) -> Result<()> {
    let dir = path.parent().expect("the file is in a directory");
    let attempt = || {
        let mut file = NamedTempFile::new_in(dir)?;
        file.write_all(encode_sections(sections).as_bytes())?;
        file.as_file().sync_all()?;
        if change == FileChange::Created {
            file.persist_noclobber(path)?;
        } else {
            copy_access(path, file.as_file())?;
            file.persist(path)?;
        }
        std::io::Result::Ok(())
    };
    attempt().with_context(|| format!("cannot write {}", path.display()))?;
    #[cfg(unix)]
    fs::File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| {
        format!("{} is written, but the sync of its directory has failed", path.display())
    })?;
    Ok(())
}

/// Gives `to` the owner and the mode of `from`, so that the same processes can read it.
fn copy_access(from: &Path, to: &fs::File) -> std::io::Result<()> {
    let metadata = from.metadata()?;
    #[cfg(unix)]
    {
        use std::os::unix::fs::{MetadataExt, fchown};
        fchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    }
    to.set_permissions(metadata.permissions())
}
