//! The validation of the settings. The error contains the name, the value and the limit.

use std::fmt::Debug;
use std::path::{Component, Path, PathBuf};

use super::Config;
use super::mistyped::check_path;
use crate::base::application_version::ApplicationVersion;
use crate::base::members::{MAX_ADDRESS_BYTES, MAX_MEMBERS, MAX_NAME_BYTES};
use crate::error::{Error, Result};

/// The size of the largest write that any valid configuration allows, in bytes.
pub const MAX_REQUEST_BYTES: usize = 64 << 20;
/// The minimum of `max_request_bytes`.
pub(super) const MIN_REQUEST_BYTES: usize = 1 << 10;
/// The minimum of `max_message_bytes`. Every member accepts envelopes of this size.
pub const MIN_MESSAGE_BYTES: usize = 64 << 10;

impl Config {
    pub(super) fn check_settings(&self) -> Result<()> {
        self.check_names()?;
        self.check_paths()?;
        self.check_ranges()?;
        self.parse_application_version()?;

        let min_election = self.heartbeat_interval.saturating_mul(5);
        let reason = " (5 times heartbeat_interval)";
        check_min("election_timeout", self.election_timeout, min_election, reason)?;
        if !self.state_check_interval.is_zero() {
            let interval = self.state_check_interval;
            let reason = " (election_timeout), or zero";
            check_min("state_check_interval", interval, self.election_timeout, reason)?;
        }

        // Both limits must be at least `max_request_bytes`, or the largest write could never be
        // accepted.
        let largest_write = self.effective_max_request_bytes() as u64;
        let reason = " (max_request_bytes)";
        check_min(
            "max_pending_bytes",
            self.effective_max_pending_bytes() as u64,
            largest_write,
            reason,
        )?;
        check_min("quota_bytes", self.quota_bytes, largest_write, reason)?;

        if self.map_history_files && self.vfs.0.is_some() {
            return Err(Error::config("map_history_files is true: vfs must not be set"));
        }

        let limits = [
            ("retain_revisions", self.retain_revisions.is_some()),
            ("retain_time", self.retain_time.is_some()),
            ("retain_bytes", self.retain_bytes.is_some()),
        ];
        for (limit, is_set) in limits {
            if self.retain_all && is_set {
                return Err(Error::config(format!("retain_all is true: {limit} must not be set")));
            }
        }
        Ok(())
    }

    pub(crate) fn parse_application_version(&self) -> Result<Option<ApplicationVersion>> {
        self.application_version.as_deref().map(parse_version_setting).transpose()
    }

    fn check_names(&self) -> Result<()> {
        check_text("name", &self.name, MAX_NAME_BYTES)?;
        check_text("cluster_token", &self.cluster_token, MAX_NAME_BYTES)?;
        if let Some(address) = &self.address {
            check_text("address", address, MAX_ADDRESS_BYTES)?;
        }
        if let Some(zone) = &self.zone {
            check_text("zone", zone, MAX_NAME_BYTES)?;
        }
        check_range("the number of seeds", Some(self.seeds.len()), 0, MAX_MEMBERS)?;
        self.seeds.iter().try_for_each(|seed| check_text("a seed", seed, MAX_ADDRESS_BYTES))
    }

    fn check_paths(&self) -> Result<()> {
        if self.data_dir.as_os_str().is_empty() {
            return Err(Error::config("data_dir is empty: it must name a directory"));
        }
        check_path("data_dir", &self.data_dir)?;
        let Some(wal_dir) = &self.wal_dir else { return Ok(()) };
        if wal_dir.as_os_str().is_empty() {
            return Err(Error::config("wal_dir is empty: it must name a directory"));
        }
        check_path("wal_dir", wal_dir)?;

        let dir = normalize(wal_dir);
        let data_dir = normalize(&self.data_dir);
        let problem = if dir == data_dir {
            "it must not be the data_dir"
        } else if dir.starts_with(data_dir.join("snap")) {
            "it is reserved for snapshots"
        } else {
            return Ok(());
        };
        Err(Error::config(format!("wal_dir is {}: {problem}", wal_dir.display())))
    }
}

/// Parses the setting `application_version` of a member or of a client.
pub fn parse_version_setting(text: &str) -> Result<ApplicationVersion> {
    ApplicationVersion::parse("application_version", text).map_err(Error::config)
}

/// Removes empty and `.` components from a path: `./a//b` becomes `a/b`.
fn normalize(path: &Path) -> PathBuf {
    path.components().filter(|component| *component != Component::CurDir).collect()
}

/// Checks that a text is neither empty nor too long.
pub fn check_text(setting: &str, value: &str, max_bytes: usize) -> Result<()> {
    if value.is_empty() {
        let text = format!("{setting} is empty: it must have 1 to {max_bytes} bytes");
        return Err(Error::config(text));
    }
    if value.len() > max_bytes {
        let text =
            format!("{setting} is {} bytes: it must be at most {max_bytes} bytes", value.len());
        return Err(Error::config(text));
    }
    Ok(())
}

/// Checks a setting with a constant range. `None` is valid.
pub(super) fn check_range<T: Copy + Debug + PartialOrd>(
    setting: &str,
    value: Option<T>,
    min: T,
    max: T,
) -> Result<()> {
    let Some(value) = value else { return Ok(()) };
    check_min(setting, value, min, "")?;
    if value > max {
        let unit = unit(setting);
        let text = format!("{setting} is {value:?}{unit}: it must be at most {max:?}{unit}");
        return Err(Error::config(text));
    }
    Ok(())
}

/// Checks that a setting is at least `min`. The error text ends with `reason`.
fn check_min<T: Copy + Debug + PartialOrd>(
    setting: &str,
    value: T,
    min: T,
    reason: &str,
) -> Result<()> {
    if value < min {
        let unit = unit(setting);
        let text =
            format!("{setting} is {value:?}{unit}: it must be at least {min:?}{unit}{reason}");
        return Err(Error::config(text));
    }
    Ok(())
}

/// Returns the unit to print after the value of `setting`. Durations print their own unit.
fn unit(setting: &str) -> &'static str {
    if is_size(setting) { " bytes" } else { "" }
}

/// Returns whether a setting is a number of bytes.
pub(super) const fn is_size(setting: &str) -> bool {
    matches!(setting.as_bytes(), [.., b'_', b'b', b'y', b't', b'e', b's'])
}
