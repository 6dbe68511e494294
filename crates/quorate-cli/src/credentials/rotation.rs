//! Replaces the authorities while the cluster runs.
//!
//! Processes see a new file at different times. So the files of each step work together with those
//! of the step before:
//!
//! | files after | trust | are signed by |
//! |---|---|---|
//! | `add` | the old and the new authorities | the old ones |
//! | `switch` | the old and the new authorities | the new ones |
//! | `remove` | the new authorities | the new ones |
//!
//! No step needs the old keys. The files themselves show how far a rotation has come, and the
//! members' file is written last, so an interrupted step can be repeated.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use quorate_tcp::internals::MEMBERS_AUTHORITY;

use super::{Authorities, FileChange, Folder, MEMBERS, is_authority, write};
use crate::output::Output;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RotationStep {
    /// 1. Creates new authorities, which all files trust too
    Add,
    /// 2. Renews all files with the new authorities
    Switch,
    /// 3. Removes the old authorities from all files
    Remove,
}

pub(super) fn run(
    step: RotationStep,
    folder: &Folder<'_>,
    lifetime: Duration,
    out: &mut Output,
) -> Result<()> {
    let authorities = match step {
        RotationStep::Add => add(folder, out)?,
        RotationStep::Switch => switch(folder, out)?,
        RotationStep::Remove => remove(folder, out)?,
    };
    let mut bundles = Vec::from_iter(&folder.bundles);
    bundles.sort_by_key(|(name, _)| *name == MEMBERS);
    for (name, sections) in bundles {
        let (sections, change) = if step == RotationStep::Switch {
            (authorities.issue(name, lifetime)?, FileChange::Renewed)
        } else {
            let mut updated = authorities.trusted_by(name);
            updated.extend(sections.iter().filter(|section| !is_authority(section)).cloned());
            (updated, FileChange::Updated)
        };
        write(&folder.path(name), &sections, change)?;
        folder.list(name, change, out);
    }
    let next = match step {
        RotationStep::Add => "when all have them, run `--rotate switch`",
        RotationStep::Switch => {
            "when no member logs \"connections still need the old authority\" any more, run \
             `--rotate remove`"
        }
        RotationStep::Remove => "each then refuses the old files, and ends their connections",
    };
    out.note(format_args!("distribute these files to all members and clients: {next}"));
    Ok(())
}

/// Says how to continue a rotation, if one has begun.
pub(super) fn note_pending_step(folder: &Folder<'_>, authorities: &Authorities, out: &mut Output) {
    if !authorities.previous.is_empty() {
        let step = if find_old_file(folder, authorities).is_some() { "switch" } else { "remove" };
        out.note(format_args!(
            "warning: the old authorities are still trusted: when all members and clients have \
             these files, run `--rotate {step}`"
        ));
    }
}

fn add(folder: &Folder<'_>, out: &mut Output) -> Result<Authorities> {
    let members = folder.path(MEMBERS);
    let oldest = folder.trusted().filter(|section| section.tag() == MEMBERS_AUTHORITY).last();
    let oldest = oldest
        .with_context(|| format!("{} is missing: copy it from a member", members.display()))?;
    folder.check_trusts(oldest, &members)?;
    // Processes may already have the files of an earlier run of this step. After the next step,
    // however, the files of these authorities may be the stolen ones.
    if let Ok(authorities) = pending_authorities(folder)
        && !authorities.members.has_issued(&folder.bundles[MEMBERS])
    {
        return Ok(authorities);
    }
    out.confirm(format_args!("replace {}, and change all files", folder.keys().display()))?;
    folder.create_authorities(out)?;
    folder.authorities()
}

fn switch(folder: &Folder<'_>, out: &mut Output) -> Result<Authorities> {
    let authorities = pending_authorities(folder)?;
    out.confirm("renew all files, which only processes with the files of `--rotate add` accept")?;
    Ok(authorities)
}

fn remove(folder: &Folder<'_>, out: &mut Output) -> Result<Authorities> {
    let authorities = pending_authorities(folder)?;
    if let Some(name) = find_old_file(folder, &authorities) {
        bail!("{name}.pem still needs an old authority: run `--rotate switch` first");
    }
    out.confirm("lock out all processes that lack the files of `--rotate switch`")?;
    Ok(Authorities { previous: Vec::new(), ..authorities })
}

/// Returns the authorities if the first step is complete, and the last one is not.
fn pending_authorities(folder: &Folder<'_>) -> Result<Authorities> {
    let authorities = folder.authorities()?;
    let new = &authorities.members.certificate;
    ensure!(
        !authorities.previous.is_empty() && folder.trusted().any(|section| section == new),
        "no rotation has begun: run `--rotate add` first"
    );
    folder.check_trusts(new, &folder.keys())?;
    Ok(authorities)
}

/// Returns the name of a file that the current authorities have not signed.
fn find_old_file<'a>(folder: &'a Folder<'_>, authorities: &Authorities) -> Option<&'a str> {
    let mut bundles = folder.bundles.iter();
    let old = bundles.find(|(name, sections)| !authorities.signer(name).has_issued(sections));
    old.map(|(name, _)| name.as_str())
}
