//! The description of a coming rise of the format.

use std::fmt;
use std::time::Duration;

use super::Format;
use crate::base::codec::impl_encode;

/// When the [format](Format) of a cluster will rise. Until then, a rollback is possible.
///
/// It is part of a [`Status`](crate::Status). `Display` writes one line for people.
///
/// ```no_run
/// # fn example(node: quorate::Node) {
/// if let Some(rise) = node.status().format_rise {
///     println!("the format rises {rise}");
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct FormatRise {
    /// The format that the cluster will have.
    pub format: Format,
    /// The time until the rise if all members keep serving, in whole minutes up to an hour.
    ///
    /// It is `None` while a member has an older release, or holds the format back with
    /// [`max_format`](crate::Config::max_format). At zero, the rise waits for all to respond.
    pub remaining: Option<Duration>,
    /// The names of the members that have served least, or else of those that lack the format.
    pub members: Vec<String>,
}

impl_encode!(struct FormatRise { format, remaining, members });

impl fmt::Display for FormatRise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = self.format;
        let names = self.members.join(", ");
        match self.remaining.map(|remaining| remaining.as_secs().div_ceil(60)) {
            None => write!(
                f,
                "to {format} an hour after all members allow it: upgrade {names}, or remove \
                 max_format"
            ),
            Some(0) => write!(f, "to {format} as soon as all members respond"),
            Some(minutes) => write!(f, "to {format} in {minutes} min of serving on {names}"),
        }
    }
}
