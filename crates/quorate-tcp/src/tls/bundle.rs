//! The files of `quorate credentials`, each of which bundles all that its holder needs.
//!
//! A bundle has these sections in the PEM format, in any order:
//!
//! | label | members | client |
//! |---|---|---|
//! | `CERTIFICATE`, `PRIVATE KEY` | yes | yes |
//! | [`MEMBERS_AUTHORITY`], once or more | yes | yes |
//! | [`CLIENTS_AUTHORITY`], once or more | yes | no |
//!
//! During a rotation, the first authority with each label is the new one.
//!
//! The authorities have labels of their own, which other programs skip. If they were ordinary
//! certificates, a program that trusts the members' file would trust the clients as members.

use std::path::Path;

use tokio_rustls::rustls::pki_types::CertificateDer;

use super::advice::date;
use super::credentials::periods_of;
use super::sections::{CERTIFICATE, sections_of, with_label};

/// The label of the certificate of an authority that signs the members.
pub const MEMBERS_AUTHORITY: &str = "QUORATE MEMBERS AUTHORITY";
/// The label of the certificate of an authority that signs the clients.
pub const CLIENTS_AUTHORITY: &str = "QUORATE CLIENTS AUTHORITY";
/// A trusted certificate with this DNS name is valid for every member. No host has the name, and
/// no public authority signs it, because RFC 6761 reserves `invalid`.
pub const ANY_MEMBER: &str = "any-member.quorate.invalid";
/// The name of the client that administers a cluster.
pub const OPERATOR: &str = "operator";
/// The name of the members' file, without its extension.
pub const MEMBERS: &str = "members";

/// The remedy for an expired bundle.
pub(super) const RENEW: &str = "run `quorate credentials --renew`, and use the new file";

/// The kind of process that holds a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateHolder {
    /// A member of the cluster.
    Member,
    /// A client, such as a worker or the operator.
    Client,
}

impl CertificateHolder {
    /// Returns the holder of a bundle, or fails if `content` is not a bundle.
    pub(super) fn of_bundle(path: &Path, content: &[u8]) -> Result<Self, String> {
        let sections = sections_of((path, content))?;
        let has = |label| with_label(&sections, label).next().is_some();
        if ![MEMBERS_AUTHORITY, CERTIFICATE, "PRIVATE KEY"].into_iter().all(has) {
            return Err(format!(
                "{} is not a complete file of credentials: use members.pem or the file of a \
                 client, as `quorate credentials` writes them",
                path.display()
            ));
        }
        Ok(if has(CLIENTS_AUTHORITY) { Self::Member } else { Self::Client })
    }

    /// Fails unless the bundle at `path`, which is for `self`, suits `user`.
    pub(super) fn check_user(self, path: &Path, user: Self) -> Result<(), String> {
        let path = path.display();
        match (self, user) {
            (Self::Member, Self::Member) | (Self::Client, Self::Client) => Ok(()),
            (Self::Client, Self::Member) => {
                Err(format!("{path} has the credentials of a client: a member needs members.pem"))
            }
            (Self::Member, Self::Client) => Err(format!(
                "{path} has the credentials of the members: a client needs operator.pem, or its \
                 own file from `quorate credentials NAME`"
            )),
        }
    }

    /// Returns the label of the authorities of this kind of holder.
    pub(super) fn authority_label(self) -> &'static str {
        match self {
            Self::Member => MEMBERS_AUTHORITY,
            Self::Client => CLIENTS_AUTHORITY,
        }
    }
}

/// Fails unless `chain`, from the bundle at `path`, is valid `now`, in seconds since 1970.
pub(super) fn check_dates(
    path: &Path,
    chain: &[CertificateDer<'_>],
    now: u64,
) -> Result<(), String> {
    let path = path.display();
    for period in periods_of(chain) {
        if now > period.not_after {
            return Err(format!("{path} expired at {}: {RENEW}", date(period.not_after)));
        }
        if now < period.not_before {
            let start = date(period.not_before);
            return Err(format!("{path} is not valid before {start}: check the clocks"));
        }
    }
    Ok(())
}
