//! Rereads the certificate files regularly, and warns before a certificate expires.
//!
//! Changes are detected by comparing the files' contents. A file's modification time and size are
//! not reliable: they can stay the same, and the path can come to point at another file.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate::Escaped;
use quorate::alarm::{Alarm, AlarmKind, AlarmSource};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::UnixTime;

use super::TlsOptions;
use super::advice::date;
use super::bundle::{CertificateHolder, check_dates};
use super::certificate::ValidityPeriod;
use super::credentials::{OwnCertificate, TrustedCertificates, parse_certificates};
use super::provider::choose_provider;
use super::revocation::RevokedSerials;
use super::rotation::{OldConnections, REPORT_INTERVAL};
use crate::codec::invalid_data;
use crate::logging::log_event;
use crate::runtime::run_blocking;

/// How often the files are reread when no new connection triggers a read. The interval is short in
/// unit tests, which wait for these reads.
const READ_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 1_000 });
/// How long a new connection waits for the files to be reread. After that, it uses their previous
/// content.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const DAY_SECONDS: u64 = 24 * 60 * 60;
/// Warnings about a certificate begin at most this long before it expires.
const WARNING_SECONDS: u64 = 30 * DAY_SECONDS;

/// Held while new authorities are checked for overlap and adopted. The members' file and a client
/// port's file can change at the same time, and each must be checked against the other's latest
/// content.
static ADOPTION: Mutex<()> = Mutex::new(());

/// What the files contained when they were last valid.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    pub(super) trusted: Option<Arc<TrustedCertificates>>,
    pub(super) own: Option<Arc<OwnCertificate>>,
    pub(super) own_as_client: Option<Arc<OwnCertificate>>,
    /// Why the present content of a file was not adopted. A restart would fail with this error.
    rejections: BTreeMap<FilePurpose, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FilePurpose {
    Authorities,
    Revocations,
    Identity,
    ClientIdentity,
}

impl Credentials {
    /// Records whether the file for `purpose` is usable, and returns the parsed value if so.
    fn record<T>(&mut self, purpose: FilePurpose, parsed: ReadResult<T>) -> Option<T> {
        match &parsed {
            Ok(_) => self.rejections.remove(&purpose),
            Err(error) => self.rejections.insert(purpose, error.clone()),
        };
        parsed.ok()
    }

    /// Returns the distinct errors. A bundle has several purposes, which fail with the same error.
    fn errors(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        self.rejections.values().filter(|error| seen.insert(*error)).cloned().collect()
    }

    /// Returns the alarms about unusable files, the own certificates, and the authorities that
    /// these certificates need.
    fn alarms(&self, now: u64) -> Vec<Alarm> {
        // Finding the needed authority verifies signatures, so skip it while none is due.
        let trusted =
            self.trusted.as_ref().filter(|trusted| due_warning(&trusted.periods, now).is_some());
        let mut alarms = Vec::new();
        for error in self.errors() {
            let remedy = "correct the file before the member restarts: until then, the member \
                          uses the previous content";
            alarms.push(Alarm::new(AlarmKind::CertificateUnusable, error, remedy));
        }
        for own in self.own.iter().chain(&self.own_as_client) {
            let due = due_warning(&own.periods, now);
            alarms.extend(due.map(|due| due.to_alarm("a certificate", &own.path)));
            if let Some(trusted) = trusted {
                let due = due_warning(trusted.period_for(own).as_slice(), now);
                alarms.extend(due.map(|due| due.to_alarm("an authority", &trusted.path)));
            }
        }
        alarms
    }
}

pub(super) struct CertificateFiles {
    pub(super) options: TlsOptions,
    pub(super) provider: Arc<CryptoProvider>,
    /// The trusted certificates against which open connections are rechecked. New authorities or
    /// revocations appear here only after they have stayed the same for one `READ_INTERVAL`. A
    /// half-written file can be valid but incomplete, and must not end open connections.
    pub(super) settled: watch::Sender<Option<Arc<TrustedCertificates>>>,
    pub(super) old_connections: OldConnections,
    current: Mutex<Credentials>,
    /// The file contents at the last read. The lock is held throughout a read, so that older
    /// content never replaces newer content.
    last_read: Arc<tokio::sync::Mutex<Option<FileContents>>>,
    started_reads: AtomicU64,
    /// Whether the last wait for the files has timed out.
    is_slow: AtomicBool,
    /// If `self` belongs to a client port: the certificate files used between members. The
    /// authorities of clients and of members must not overlap.
    members: Mutex<Weak<Self>>,
    /// If `self` is used between members: the certificate files of all client ports.
    client_ports: Mutex<Vec<Weak<Self>>>,
    /// Whether the last read rejected the authorities file because the authorities of clients and
    /// of members would overlap. If so, the next read checks again even if the file is unchanged.
    has_overlap: AtomicBool,
    /// Held by the running [`monitor`](Self::monitor), so that only one runs even if many clients
    /// share these files.
    monitoring: tokio::sync::Mutex<()>,
}

/// The content of each file, or why it cannot be read.
#[derive(PartialEq)]
struct FileContents {
    authorities: Option<ReadResult<Vec<u8>>>,
    revocations: Option<ReadResult<Vec<u8>>>,
    /// The certificate and the key, first of `TlsOptions::identity` and then of `client_identity`.
    identities: [Option<ReadResult<[Vec<u8>; 2]>>; 2],
}

type ReadResult<T> = Result<T, String>;

impl FileContents {
    /// Reads the files of `options`. `in_use` is the certificate that this side presents.
    fn read(options: &TlsOptions, in_use: Option<&OwnCertificate>, now: UnixTime) -> Self {
        let read_path =
            |path: &Path| options.in_memory.get(path).map_or_else(|| read_file(path), Ok);
        let read_bundle = |path, holder| {
            let content = read_path(path)?;
            CertificateHolder::of_bundle(path, &content)?.check_user(path, holder)?;
            let chain = parse_certificates((path, &content), options)?;
            // Skip the dates of the certificate in use: `certificate_expired` reports its expiry.
            if in_use.is_none_or(|own| own.key.cert != chain) {
                check_dates(path, &chain, now.as_secs())?;
            }
            ReadResult::Ok(content)
        };
        // Read a bundle only once, so that all its parts come from the same version of the file.
        let bundle = options.own_bundle().map(|(path, holder)| (path, read_bundle(path, holder)));
        let read_part = |path: &Path| match &bundle {
            Some((bundle_path, content)) if *bundle_path == path => content.clone(),
            _ => read_path(path),
        };
        let read_both = |(certificate, key): &(PathBuf, PathBuf)| {
            Ok([read_part(certificate)?, read_part(key)?])
        };
        let identities = [&options.identity, &options.client_identity];
        Self {
            authorities: options.authorities.as_deref().map(read_part),
            revocations: options.revocations.as_deref().map(read_part),
            identities: identities.map(|paths| paths.as_ref().map(read_both)),
        }
    }
}

impl CertificateFiles {
    pub(super) fn load(options: TlsOptions) -> io::Result<Self> {
        let cipher_suites = options.cipher_suites.clone();
        let files = Self {
            options,
            provider: Arc::new(CryptoProvider { cipher_suites, ..choose_provider()? }),
            settled: watch::Sender::new(None),
            old_connections: OldConnections::default(),
            current: Mutex::default(),
            last_read: Arc::default(),
            started_reads: AtomicU64::new(0),
            is_slow: AtomicBool::new(false),
            members: Mutex::default(),
            client_ports: Mutex::default(),
            has_overlap: AtomicBool::new(false),
            monitoring: tokio::sync::Mutex::default(),
        };
        let mut last_read = files.last_read.try_lock().map_err(io::Error::other)?;
        if let Some(error) = files.read(&mut last_read, UnixTime::now()).into_iter().next() {
            return Err(invalid_data(error));
        }
        drop(last_read);
        files.settled.send_replace(files.current.lock().trusted.clone());
        Ok(files)
    }

    /// Fails if the client authorities in `self` may overlap with the authorities in `members`.
    ///
    /// On success, it links `self` and `members`, so that both reject any later file that would
    /// create an overlap.
    pub(super) fn separate_from(self: &Arc<Self>, members: &Arc<Self>) -> Result<(), String> {
        let _adoption = ADOPTION.lock();
        if let Some((own, members)) = self.current().trusted.zip(members.current().trusted) {
            own.check_separate(&members)?;
        }
        *self.members.lock() = Arc::downgrade(members);
        let mut ports = members.client_ports.lock();
        ports.retain(|port| port.strong_count() > 0);
        ports.push(Arc::downgrade(self));
        Ok(())
    }

    /// Fails if the `new` authorities may overlap with those of the linked files, which are
    /// `members` or `client_ports`.
    fn check_overlap(&self, new: &TrustedCertificates) -> Result<(), String> {
        let trusted_by = |files: &Weak<Self>| files.upgrade()?.current().trusted;
        let members = self.members.lock().clone();
        let ports = self.client_ports.lock().clone();
        if let Some(members) = trusted_by(&members) {
            new.check_separate(&members)?;
        }
        ports.iter().filter_map(trusted_by).try_for_each(|clients| clients.check_separate(new))
    }

    /// Returns the content of the files at the last read.
    pub(super) fn current(&self) -> Credentials {
        self.current.lock().clone()
    }

    /// Reads the files again, and returns their content.
    ///
    /// Returns the previous content if a file is invalid, or if the read takes too long.
    pub(super) async fn reload(self: &Arc<Self>) -> Credentials {
        let reads_before = self.started_reads.load(Ordering::SeqCst);
        let read = async {
            let mut last_read = Arc::clone(&self.last_read).lock_owned().await;
            // If another read has started since this call began, its result is fresh enough.
            // Connections that arrive together thus share one read and one thread.
            if self.started_reads.load(Ordering::SeqCst) != reads_before {
                return Ok(());
            }
            let files = Arc::clone(self);
            let read = move || {
                for error in files.read(&mut last_read, UnixTime::now()) {
                    log_event(|| {
                        tracing::warn!(
                            error = %Escaped(&error),
                            "cannot load the certificates: using the previous ones"
                        );
                    });
                }
            };
            run_blocking(read).await
        };
        let is_slow = match timeout(READ_TIMEOUT, read).await {
            // Without a thread, the read is delayed until a later call. Other errors occur only
            // while the runtime shuts down.
            Ok(read) => read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock),
            Err(_) => true,
        };
        let was_slow = self.is_slow.swap(is_slow, Ordering::Relaxed);
        if is_slow && !was_slow {
            log_event(|| {
                tracing::warn!("reading the certificates takes too long: using the previous ones");
            });
        }
        self.current()
    }

    /// Reads the files, and adopts the valid ones. Returns the errors if the content has changed.
    ///
    /// The authorities, the revocations and each certificate are adopted independently, so that an
    /// invalid key cannot keep a removed authority trusted.
    fn read(&self, last_read: &mut Option<FileContents>, now: UnixTime) -> Vec<String> {
        self.started_reads.fetch_add(1, Ordering::SeqCst);
        let options = &self.options;
        let contents = FileContents::read(options, self.current().own.as_deref(), now);
        let is_unchanged = last_read.as_ref() == Some(&contents);
        // If the last read found an overlap of client and member authorities, check again even if
        // these files are unchanged. A change to the linked files may have ended the overlap.
        let had_overlap = self.has_overlap.swap(false, Ordering::Relaxed);
        if is_unchanged && !had_overlap {
            return Vec::new();
        }

        let _adoption = ADOPTION.lock();
        let mut new = self.current();
        let is_new = last_read.as_ref().is_none_or(|last| last.authorities != contents.authorities);
        if let Some((path, content)) =
            options.authorities.as_ref().zip(contents.authorities.clone())
            && (is_new || had_overlap)
        {
            let parsed = content.and_then(|bytes| {
                TrustedCertificates::parse((path, &bytes), options, &self.provider)
            });
            let overlap =
                parsed.as_ref().ok().and_then(|trusted| self.check_overlap(trusted).err());
            self.has_overlap.store(overlap.is_some(), Ordering::Relaxed);
            let parsed = overlap.map_or(parsed, Err);
            if let Some(mut trusted) = new.record(FilePurpose::Authorities, parsed) {
                trusted.revoked = new.trusted.and_then(|previous| previous.revoked.clone());
                new.trusted = Some(Arc::new(trusted));
            }
        }

        if let Some((path, content)) =
            options.revocations.as_ref().zip(contents.revocations.clone())
            && last_read.as_ref().is_none_or(|last| last.revocations != contents.revocations)
        {
            let parsed = content.and_then(|bytes| RevokedSerials::parse((path, &bytes)));
            if let Some(revoked) = new.record(FilePurpose::Revocations, parsed)
                && let Some(trusted) = &mut new.trusted
            {
                Arc::make_mut(trusted).revoked = Some(Arc::new(revoked));
            }
        }

        let shared = new.trusted.clone().filter(|_| options.shares_authorities);
        let mut adopt = |purpose, paths: &Option<(PathBuf, PathBuf)>, content: Option<_>| {
            let parsed = self.parse_own(paths.as_ref()?, content?, shared.as_deref());
            new.record(purpose, parsed).map(Arc::new)
        };
        let [identity, client_identity] = contents.identities.clone();
        let own = adopt(FilePurpose::Identity, &options.identity, identity);
        let own_as_client =
            adopt(FilePurpose::ClientIdentity, &options.client_identity, client_identity);
        new.own = own.or(new.own);
        new.own_as_client = own_as_client.or(new.own_as_client);

        // Report the errors only if a file has changed.
        let errors = if is_unchanged { Vec::new() } else { new.errors() };
        *self.current.lock() = new;
        *last_read = Some(contents);
        errors
    }

    /// Parses a certificate and its key. `shared` holds the authorities that both sides trust.
    fn parse_own(
        &self,
        (certificate_path, key_path): &(PathBuf, PathBuf),
        content: ReadResult<[Vec<u8>; 2]>,
        shared: Option<&TrustedCertificates>,
    ) -> ReadResult<OwnCertificate> {
        let [certificate, key] = content?;
        let own = OwnCertificate::parse(
            (certificate_path, &certificate),
            (key_path, &key),
            &self.options,
            &self.provider,
        )?;
        if let Some(trusted) = shared {
            trusted.check_form(&own)?;
        }
        Ok(own)
    }

    /// Keeps the alarms of `source` current. Each node runs this, even if nodes share the files.
    pub(super) async fn report_alarms(&self, source: AlarmSource) -> Infallible {
        loop {
            source.set(self.current().alarms(UnixTime::now().as_secs()));
            tokio::time::sleep(READ_INTERVAL).await;
        }
    }

    /// Rereads the files once a second, publishes new authorities in `settled`, and reports when
    /// the certificates expire and which connections need an old authority.
    pub(super) async fn monitor(self: Arc<Self>) -> Infallible {
        let _monitoring = self.monitoring.lock().await;
        let mut interval = interval(READ_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut previous = None;
        let mut warnings = BTreeMap::new();
        let mut next_report_at = None;
        loop {
            let ticked_at = interval.tick().await;
            if next_report_at.is_none_or(|due_at| due_at <= ticked_at) {
                next_report_at = Some(ticked_at + REPORT_INTERVAL);
                self.old_connections.report();
            }
            let Credentials { trusted, own, own_as_client, .. } = self.reload().await;
            let is_same = |other: &Option<Arc<TrustedCertificates>>| {
                other.as_ref().map(Arc::as_ptr) == trusted.as_ref().map(Arc::as_ptr)
            };
            if is_same(&previous) && !is_same(&self.settled.borrow()) {
                self.settled.send_replace(trusted.clone());
            }

            let now = UnixTime::now().as_secs();
            let own = own.iter().chain(&own_as_client).map(|own| (&own.path, &own.periods));
            let mut files = BTreeMap::<_, Vec<_>>::new();
            // Group the validity periods by file, because one file can hold both the authorities
            // and this side's own certificate.
            for (path, periods) in
                own.chain(trusted.iter().map(|trusted| (&trusted.path, &trusted.periods)))
            {
                files.entry(path).or_default().extend(periods);
            }
            for (path, periods) in files {
                report_expiry(path, &periods, now, warnings.entry(path.clone()).or_default());
            }
            previous = trusted;
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "certificates are not data of the node")]
pub(super) fn read_file(path: &Path) -> ReadResult<Vec<u8>> {
    std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// The content of a warning about a certificate. The same warning is logged only once.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ExpiryWarning {
    /// The time at which the certificate expires, in seconds since 1970.
    not_after: u64,
    /// The number of whole days until `not_after`; negative once the certificate has expired.
    days_left: i128,
}

impl ExpiryWarning {
    fn to_alarm(self, subject: &str, path: &Path) -> Alarm {
        let has_expired = self.days_left < 0;
        let kind = if has_expired {
            AlarmKind::CertificateExpired
        } else {
            AlarmKind::CertificateExpiring
        };
        let verb = if has_expired { "has expired" } else { "expires" };
        let problem = format!("{subject} in {} {verb} at {}", path.display(), date(self.not_after));
        let remedy = "renew it: after that date, new connections can fail, also the connections \
                      of a member that restarts; a replaced file needs no restart";
        Alarm::new(kind, problem, remedy)
    }
}

/// Publishes the time until a file's earliest certificate expiry, and logs a warning if one is due.
/// `logged` is the last warning, which is not repeated.
fn report_expiry(
    path: &Path,
    periods: &[ValidityPeriod],
    now: u64,
    logged: &mut Option<ExpiryWarning>,
) {
    #[cfg(feature = "metrics")]
    if let Some(first) = periods.iter().map(|period| period.not_after).min() {
        crate::metrics_publisher::publish_expiry(path, first, now);
    }
    let Some(due) = due_warning(periods, now) else { return };
    if *logged != Some(due) {
        *logged = Some(due);
        let file = path.display();
        let not_after = date(due.not_after);
        log_event(|| {
            if due.days_left < 0 {
                tracing::error!(
                    file = %Escaped(&file), %not_after, "a certificate has expired: replace it"
                );
            } else {
                tracing::warn!(
                    file = %Escaped(&file), %not_after, "a certificate expires soon: replace it"
                );
            }
        });
    }
}

/// Returns the warning for the first certificate that is about to expire. It changes once a day.
///
/// Tools renew a certificate when a third of its lifetime is left, so the renewal is overdue when
/// only a quarter is left.
fn due_warning(periods: &[ValidityPeriod], now: u64) -> Option<ExpiryWarning> {
    let is_due = |period: &&ValidityPeriod| {
        let notice = (period.not_after.saturating_sub(period.not_before) / 4).min(WARNING_SECONDS);
        now >= period.not_after - notice
    };
    let not_after = periods.iter().filter(is_due).map(|period| period.not_after).min()?;
    let days_left = (i128::from(not_after) - i128::from(now)).div_euclid(DAY_SECONDS.into());
    Some(ExpiryWarning { not_after, days_left })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_kit::TestAuthority;
    use crate::tls::MEMBERS_AUTHORITY;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "replaces certificates")]
    fn authorities_that_overlapped_are_adopted_when_the_other_file_changes() {
        for (first, second) in [(0, 1), (1, 0)] {
            let authorities = [(); 3].map(|()| TestAuthority::new());
            let path = |index: usize| authorities[index].dir().join("ca.pem");
            let files = [0, 1].map(|index| {
                let options = TlsOptions { authorities: Some(path(index)), ..Default::default() };
                Arc::new(CertificateFiles::load(options).unwrap())
            });
            files[0].separate_from(&files[1]).unwrap();
            // Returns the number of warnings, and whether the authorities have changed.
            let read = |index: usize| {
                let files = &files[index];
                let before = files.current().trusted.unwrap();
                let errors = files.read(&mut files.last_read.try_lock().unwrap(), UnixTime::now());
                (errors.len(), !Arc::ptr_eq(&before, &files.current().trusted.unwrap()))
            };
            std::fs::copy(path(second), path(first)).unwrap();
            assert_eq!([read(first), read(first)], [(1, false), (0, false)]);
            std::fs::copy(path(2), path(second)).unwrap();
            assert_eq!([second, first, first].map(read), [(0, true), (0, true), (0, false)]);
        }
    }

    /// ALM-10
    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test writes a bundle")]
    fn an_authority_is_an_alarm_until_its_successor_is_in_use() {
        let old = TestAuthority::expiring_after(2030);
        let new = TestAuthority::new();
        let unrelated = TestAuthority::new();
        // This is 2030-12-20.
        let now = 1_923_955_200;
        let kinds = |bundle: &[&TestAuthority], issuer: &TestAuthority, last_year| {
            let read =
                |authority: &&TestAuthority| read_file(&authority.dir().join("ca.pem")).unwrap();
            let path = |name| issuer.dir().join(name);
            std::fs::write(path("bundle.pem"), Vec::from_iter(bundle.iter().flat_map(read)))
                .unwrap();
            issuer.issue("a", last_year);
            let options = TlsOptions {
                authorities: Some(path("bundle.pem")),
                identity: Some((path("a.pem"), path("a.key"))),
                ..TlsOptions::default()
            };
            let alarms = CertificateFiles::load(options).unwrap().current().alarms(now);
            Vec::from_iter(alarms.iter().map(|alarm| alarm.kind))
        };
        let raised = [AlarmKind::CertificateExpiring];
        assert_eq!(kinds(&[&old], &old, 2090), raised);
        assert_eq!(kinds(&[&old, &new], &old, 2090), raised);
        assert_eq!(kinds(&[&old, &new], &new, 2030), raised);
        assert_eq!(kinds(&[&old, &new], &new, 2090), []);
        // The authorities of a port for clients have not signed its own certificate.
        assert_eq!(kinds(&[&old], &unrelated, 2090), raised);
        assert_eq!(kinds(&[&old, &new], &unrelated, 2090), []);
    }

    /// ALM-10
    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test replaces a bundle")]
    fn the_dates_of_a_bundle_decide_only_whether_it_is_adopted() {
        let members = TestAuthority::new();
        let path = members.write_bundle(2080);
        let options = TlsOptions {
            bundle: Some(CertificateHolder::Member),
            authorities: Some(path.clone()),
            identity: Some((path.clone(), path.clone())),
            ..TlsOptions::default()
        };
        let files = CertificateFiles::load(options).unwrap();
        let kinds_in = |year: u64| {
            let now = (year - 1970) * 366 * DAY_SECONDS;
            let time = UnixTime::since_unix_epoch(Duration::from_secs(now));
            files.read(&mut files.last_read.try_lock().unwrap(), time);
            Vec::from_iter(files.current().alarms(now).iter().map(|alarm| alarm.kind))
        };
        assert_eq!(kinds_in(2081), [AlarmKind::CertificateExpired]);
        let in_use = std::fs::read_to_string(&path).unwrap();
        members.write_bundle(2070);
        let expired_and_unusable = [AlarmKind::CertificateUnusable, AlarmKind::CertificateExpired];
        assert_eq!(kinds_in(2081), expired_and_unusable);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(kinds_in(2081), expired_and_unusable);
        // The expired certificate in use does not block a change of the authorities.
        let added = std::fs::read_to_string(TestAuthority::new().dir().join("ca.pem")).unwrap();
        let added = added.replace("CERTIFICATE", MEMBERS_AUTHORITY);
        std::fs::write(&path, [in_use, added].concat()).unwrap();
        assert_eq!(kinds_in(2081), [AlarmKind::CertificateExpired]);
        assert_eq!(files.current().trusted.unwrap().periods.len(), 2);
        // The certificates of the tests are valid from 1975 on.
        members.write_bundle(2090);
        assert_eq!(kinds_in(1970), [AlarmKind::CertificateUnusable]);
        assert_eq!(kinds_in(2081), []);
    }

    #[test]
    fn a_warning_is_due_30_days_before_the_end_or_in_the_last_quarter() {
        let days_left = |lifetime_days: u64, now| {
            let period = ValidityPeriod { not_before: 0, not_after: lifetime_days * DAY_SECONDS };
            due_warning(&[period], now).map(|warning| warning.days_left)
        };
        assert_eq!(days_left(365, 335 * DAY_SECONDS - 1), None);
        assert_eq!(days_left(365, 335 * DAY_SECONDS + 1), Some(29));
        assert_eq!(days_left(365, 336 * DAY_SECONDS), Some(29));
        assert_eq!(days_left(365, 365 * DAY_SECONDS + 1), Some(-1));
        assert_eq!(days_left(1, 17 * 60 * 60), None);
        assert_eq!(days_left(1, 18 * 60 * 60), Some(0));
    }
}
