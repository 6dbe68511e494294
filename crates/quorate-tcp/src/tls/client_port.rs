//! The certificates of the port for clients.

use std::io;
use std::path::PathBuf;

use super::{CertificateHolder, InMemoryFiles, Tls, TlsContext, TlsOptions};
use crate::codec::invalid_data;

/// The certificates with which a member and its clients authenticate each other.
///
/// There are two authorities. The member presents its usual certificate, which a client verifies
/// with the authority of the members. A client presents a certificate of the authority of the
/// clients. Neither members nor other clients trust the clients' authority, so a client cannot pose
/// as a member.
///
/// ```no_run
/// # fn main() -> std::io::Result<()> {
/// let tls = quorate_tcp::Tls::from_pem_files("tls/ca.pem", "tls/a.pem", "tls/a.key")?;
/// let for_clients = tls.for_clients("tls/clients-ca.pem")?.with_revocations("tls/clients.crl")?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ClientPortTls {
    pub(crate) context: TlsContext,
    members: TlsContext,
}

impl Tls {
    /// Reads the authorities that sign clients, for [`serve_clients`](crate::serve_clients).
    ///
    /// Call this on the `Tls` of the transport, or on a clone. You can replace the file like the
    /// [others](Self::from_pem_files). From now on, the member ignores a new file of either kind
    /// of authorities, and logs a warning, while the two files may overlap (see the errors).
    ///
    /// With [credentials](Self::from_credentials), pass the file of the members again.
    ///
    /// Prefer a self-signed authority. The checks see only the two files, so they miss a second
    /// certificate for the key of an authority (cross-signing). They compare an issuer that is in
    /// neither file only by its name and its key identifier.
    ///
    /// # Errors
    ///
    /// - If the file cannot be read or is invalid.
    /// - If a certificate in one of the two files of authorities is also in the other one, or is
    ///   signed by an authority in the other one. A client could then act as a member.
    /// - If a certificate in `authorities` is not self-signed, and its issuer is not in that file,
    ///   because an authority of the members could be above that issuer. The exception is an issuer
    ///   that has also signed all authorities of the members.
    /// - If the members [verify no certificates](Self::without_verification).
    pub fn for_clients(&self, authorities: impl Into<PathBuf>) -> io::Result<ClientPortTls> {
        self.load_client_port(authorities.into(), self.0.options().in_memory.clone())
    }

    /// Like [`for_clients`](Self::for_clients), with the content of the file in the PEM format.
    ///
    /// # Errors
    ///
    /// The errors of [`for_clients`](Self::for_clients) that concern the content.
    pub fn for_clients_from_pem(&self, authorities: impl AsRef<[u8]>) -> io::Result<ClientPortTls> {
        let mut in_memory = self.0.options().in_memory.clone();
        let authorities = in_memory.add("authorities of the clients", authorities.as_ref());
        self.load_client_port(authorities, in_memory)
    }

    fn load_client_port(
        &self,
        authorities: PathBuf,
        in_memory: InMemoryFiles,
    ) -> io::Result<ClientPortTls> {
        self.0.check_user(CertificateHolder::Member)?;
        let members = self.0.options();
        if members.authorities.is_none() {
            return Err(invalid_data(
                "the members accept every certificate, also a client's certificate: use \
                 `Tls::from_pem_files` for them",
            ));
        }
        let options = TlsOptions {
            authorities: Some(authorities),
            other_side: CertificateHolder::Client,
            bundle: members.bundle,
            in_memory,
            identity: members.identity.clone(),
            cipher_suites: members.cipher_suites.clone(),
            ..TlsOptions::default()
        };
        ClientPortTls::load(self.0.clone(), options)
    }
}

impl ClientPortTls {
    fn load(members: TlsContext, options: TlsOptions) -> io::Result<Self> {
        let context = TlsContext::load(options)?;
        context.separate_from(&members)?;
        Ok(Self { context, members })
    }

    /// Rejects the certificates whose serial numbers are in the revocation lists of a file.
    ///
    /// The file contains lists in the PEM format, or one in the DER format. Their signatures and
    /// dates are not checked. You can replace the file at any time: an open connection ends within
    /// three seconds after its certificate is revoked.
    ///
    /// # Errors
    ///
    /// If the file cannot be read or is invalid, and the errors of [`Tls::for_clients`].
    pub fn with_revocations(self, path: impl Into<PathBuf>) -> io::Result<Self> {
        let options = self.context.options().clone();
        Self::load(self.members, TlsOptions { revocations: Some(path.into()), ..options })
    }
}
