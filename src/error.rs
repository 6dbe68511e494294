//! The error type of the library.
//!
//! [`Error`] is opaque: callers classify it by its kind and print it for people, so new causes can
//! be added without a breaking change.

use std::fmt;
use std::sync::Arc;

use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::ids::Revision;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error type of this crate.
///
/// [`kind`](Self::kind) classifies it. Its text contains the invalid value,
/// the limit that the value exceeds, and every underlying cause, such as "No space left on device".
/// Therefore [`source`](std::error::Error::source) returns `None`. [`io_error`](Self::io_error) and
/// [`codec_error`](Self::codec_error) return the underlying errors.
#[derive(Clone)]
pub struct Error(Box<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    /// The complete text, including the texts of all causes.
    message: String,
    cause: Option<Arc<dyn std::error::Error + Send + Sync>>,
    outcome: WriteOutcome,
    is_contended: bool,
}

/// The kind of an error: see [`Error::kind`](crate::Error::kind).
///
/// The [table of errors](crate::guides::errors) says what to do after each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum ErrorKind {
    /// The caller passed a value that is never accepted.
    Invalid,
    /// A value exceeds a configured limit.
    TooLarge,
    /// A setting of [`Config`](crate::Config) is invalid or contradicts another.
    Config,
    /// The requested revision has been compacted. Holds the oldest readable revision.
    Compacted(Revision),
    /// The revision does not exist yet, or has not reached this member. Holds the current revision.
    FutureRevision(Revision),
    /// The lease does not exist, or is outside this [scope](crate::Store::scoped).
    LeaseNotFound,
    /// A lease with this id already exists.
    LeaseExists,
    /// A put that keeps the value or the lease names a key that does not exist, or a queue does
    /// not have the requested outcome.
    KeyNotFound,
    /// A transaction writes the same key twice.
    DuplicateKey,
    /// Every attempt of a transaction conflicted with other writes, a record has changed before it
    /// was written back, or the rights of the caller changed before its write was applied.
    Conflict,
    /// A lock, a leadership or a session has been lost. The call changed nothing.
    Lost,
    /// The request is outside the [`Access`](crate::Access) of the handle or the client. The call
    /// changed nothing.
    PermissionDenied,
    /// The members [refuse](crate::client::ConnectionState::Refused) this client.
    ///
    /// The error's text names the cause. Calls work again once that cause is gone. If the cluster
    /// was restored from a backup, only a new client can use the cluster.
    Refused,
    /// The live data has reached the [quota](crate::Config::quota_bytes), or disks are full.
    ///
    /// At the quota, reads, deletions and compactions still work. A deletion frees space
    /// immediately. With [`retain_all`](crate::Config::retain_all), the history counts too, and
    /// deleted data frees space after it has been compacted.
    ///
    /// Writes also fail if the disk of this member is full, which
    /// [`DiskStatus::is_full`](crate::DiskStatus::is_full) shows, or if no majority of the voters
    /// has room on its disk. On a node, such an error has an [`io_error`](Error::io_error).
    /// Deletions, compactions and locks still work, unless other files have taken the last space.
    NoSpace,
    /// A bounded queue is full (backpressure). Retry after a pause.
    ///
    /// The call has usually changed nothing. Rarely, another copy of a write may still be applied,
    /// so check the [outcome](Error::outcome) before you repeat the write.
    Overloaded,
    /// The deadline has passed. If a lock was busy until then, [`Error::is_contended`] is true.
    Timeout,
    /// No Raft leader is known, or the Raft leader has changed. A later retry may succeed.
    Unavailable,
    /// No member has this id.
    MemberNotFound,
    /// Another member has this name or address.
    MemberExists,
    /// This node or one of its seeds has the data of a cluster already.
    ClusterExists,
    /// A change of the members would leave the cluster without a quorum. The text names the missing
    /// members.
    NoQuorum,
    /// The member was removed from its cluster.
    ///
    /// A running node reports `Halted` instead. [`Error::is_removed`] tests for both.
    Removed,
    /// The data directory is an old copy or was deleted, and the member cannot heal automatically.
    ///
    /// A node that this has halted reports `Halted`. [`Error::is_data_lost`] tests for both.
    DataLost,
    /// The node is closed or closing, or the client is disconnected.
    Closed,
    /// The node stopped itself after a failure.
    ///
    /// The text contains the cause. Close the node and open it again: this verifies the directory.
    /// That does not help if [`is_removed`](Error::is_removed),
    /// [`is_data_lost`](Error::is_data_lost) or
    /// [`is_unsupported_format`](Error::is_unsupported_format) is true as well.
    Halted,
    /// Another node has the directory open.
    Locked,
    /// The directory belongs to another cluster or member.
    Foreign,
    /// This release does not support the format of a file, a cluster or a client.
    ///
    /// A running node reports `Halted` instead. [`Error::is_unsupported_format`] tests for both.
    UnsupportedFormat,
    /// Stored bytes are corrupt.
    Corrupt,
    /// A stored value cannot be decoded as the requested type.
    ///
    /// The text names the key, unless the value belongs to a job. Reads of typed values (feature
    /// `serde`) and methods such as [`value_str`](crate::KeyValue::value_str) return this error.
    Undecodable,
    /// The operating system returned an error.
    Io,
}

/// Whether a write that returned an error may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum WriteOutcome {
    /// The write was not applied and never will be.
    NotApplied,
    /// The write may have been applied, or may still be applied, at most once. Read the key to find
    /// out, or repeat the write in a transaction that compares the modification revision.
    Unknown,
}

impl Error {
    /// Creates an error, for example to test how your code handles it.
    ///
    /// Its [outcome](Self::outcome) is [`WriteOutcome::NotApplied`].
    ///
    /// ```
    /// use quorate::{Error, ErrorKind, WriteOutcome};
    ///
    /// fn may_repeat(error: &Error) -> bool {
    ///     error.is_transient() && error.outcome() == WriteOutcome::NotApplied
    /// }
    ///
    /// let timeout = || Error::new(ErrorKind::Timeout, "the deadline has passed");
    /// assert!(may_repeat(&timeout()));
    /// assert!(!may_repeat(&timeout().with_unknown_outcome()));
    /// ```
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self(Box::new(Inner {
            kind,
            message: message.into(),
            cause: None,
            outcome: WriteOutcome::NotApplied,
            is_contended: false,
        }))
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn denied(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::PermissionDenied, message)
    }

    /// Returns the error for requests to a member whose state differs from the majority's state.
    pub(crate) fn diverged() -> Self {
        let text = "the state of this member differs from the state of a majority: use another \
                    member until this one has healed";
        Self::new(ErrorKind::Unavailable, text)
    }

    /// Returns the response to a discarded write, which no caller receives.
    pub(crate) fn dropped_write() -> Self {
        Self::new(ErrorKind::Closed, "the caller has dropped the write")
    }

    pub(crate) fn closed() -> Self {
        Self::new(ErrorKind::Closed, "the node is closed")
    }

    pub(crate) fn config(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Config, message)
    }

    pub(crate) fn corrupt(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Corrupt, message)
    }

    pub(crate) fn io(message: impl Into<String>, cause: std::io::Error) -> Self {
        Self::new(ErrorKind::Io, message).because(cause)
    }

    pub(crate) fn full_disk(reason: &str) -> Self {
        let cause = std::io::Error::new(std::io::ErrorKind::StorageFull, "free some space");
        Self::new(ErrorKind::NoSpace, reason).because(cause)
    }

    /// Refuses to bootstrap a cluster. `evidence` says which node has data.
    pub(crate) fn cluster_exists(evidence: &str) -> Self {
        let text = format!(
            "cannot bootstrap a cluster: {evidence}: use the existing cluster, since a new one \
             needs empty directories on all replicas"
        );
        Self::new(ErrorKind::ClusterExists, text)
    }

    pub(crate) fn compacted(asked: Revision, compacted: Revision) -> Self {
        Self::new(
            ErrorKind::Compacted(compacted),
            format!("revision {asked} has been compacted (oldest readable revision: {compacted})"),
        )
    }

    pub(crate) fn future_revision(asked: Revision, current: Revision) -> Self {
        Self::new(
            ErrorKind::FutureRevision(current),
            format!("revision {asked} does not exist yet (current revision: {current})"),
        )
    }

    /// Returns the error with which all calls fail after `cause` has halted the node.
    pub(crate) fn halted(cause: &Arc<Self>) -> Self {
        Self::new(ErrorKind::Halted, "the node has halted").because(Arc::clone(cause))
    }

    /// Sets the underlying cause, and appends its text to the message.
    pub(crate) fn because(
        mut self,
        cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        let cause: Arc<dyn std::error::Error + Send + Sync> = Arc::from(cause.into());
        let mut next: Option<&(dyn std::error::Error + 'static)> = Some(&*cause);
        while let Some(error) = next {
            self.0.message.push_str(&format!(": {error}"));
            next = error.source();
        }
        self.0.cause = Some(cause);
        self
    }

    /// Sets the underlying cause, but not its text, which may contain a stored value.
    #[cfg(feature = "serde")]
    pub(crate) fn with_hidden_cause(
        mut self,
        cause: Box<dyn std::error::Error + Send + Sync>,
    ) -> Self {
        self.0.cause = Some(Arc::from(cause));
        self
    }

    /// Appends a semicolon and `note` to the text. The kind and the cause do not change.
    ///
    /// ```
    /// use quorate::{Error, ErrorKind};
    ///
    /// let mut error = Error::new(ErrorKind::Io, "cannot create /data");
    /// error.add_note("check --dir");
    /// assert_eq!(error.to_string(), "cannot create /data; check --dir");
    /// ```
    pub fn add_note(&mut self, note: impl fmt::Display) {
        self.0.message.push_str(&format!("; {note}"));
    }

    /// Sets the [outcome](Self::outcome) to [`WriteOutcome::Unknown`]: the write may be applied.
    #[must_use]
    pub fn with_unknown_outcome(mut self) -> Self {
        self.0.outcome = WriteOutcome::Unknown;
        self
    }

    /// Sets the outcome to [`WriteOutcome::NotApplied`], for a write that is undone if it applies.
    pub(crate) fn without_effect(mut self) -> Self {
        if self.0.outcome == WriteOutcome::Unknown {
            self.add_note("if the write is applied, it is undone, so the call has no effect");
        }
        self.0.outcome = WriteOutcome::NotApplied;
        self
    }

    /// Returns the kind of the error.
    ///
    /// Each `is_*` method tests several kinds, a kind with a value, or a cause.
    ///
    /// ```no_run
    /// # fn example(store: quorate::Store) -> quorate::Result<()> {
    /// use quorate::{ErrorKind, Revision};
    ///
    /// match store.get("k").at(Revision::new(7)).wait() {
    ///     Ok(response) => println!("{response:?}"),
    ///     Err(error) => match error.kind() {
    ///         ErrorKind::Compacted(oldest) => println!("oldest revision: {oldest}"),
    ///         ErrorKind::Timeout | ErrorKind::Unavailable => println!("try again"),
    ///         _ => return Err(error),
    ///     },
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns whether the failed write may have been applied.
    ///
    /// The result is [`WriteOutcome::NotApplied`] for all calls that are not writes.
    ///
    /// ```no_run
    /// # fn example(store: quorate::Store) {
    /// use quorate::WriteOutcome;
    ///
    /// if let Err(error) = store.put("color", "green").wait() {
    ///     match error.outcome() {
    ///         WriteOutcome::NotApplied => println!("not written: {error}"),
    ///         _ => println!("may have been written, read the key to find out: {error}"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn outcome(&self) -> WriteOutcome {
        self.0.outcome
    }

    /// Returns whether the error is temporary, so that the same work can succeed later.
    ///
    /// This covers [`Timeout`](ErrorKind::Timeout), [`Unavailable`](ErrorKind::Unavailable),
    /// [`Overloaded`](ErrorKind::Overloaded), [`NoSpace`](ErrorKind::NoSpace) and
    /// [`Lost`](ErrorKind::Lost). After a loss, acquire the guard again first. Before you repeat a
    /// write, check its [`outcome`](Self::outcome).
    ///
    /// [`Closed`](ErrorKind::Closed), [`Halted`](ErrorKind::Halted) and
    /// [`Refused`](ErrorKind::Refused) are not transient, but another process may be able to do the
    /// work. So a server reports them as unavailability too.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// match store.put("last-seen", "now").await {
    ///     Ok(_) => {}
    ///     Err(error) if error.is_transient() => println!("skipped: {error}"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn is_transient(&self) -> bool {
        use ErrorKind::{Lost, NoSpace, Overloaded, Timeout, Unavailable};

        matches!(self.0.kind, Lost | NoSpace | Overloaded | Timeout | Unavailable)
    }

    /// Returns whether a call has timed out because other callers held a lock or led an election.
    ///
    /// The caller was in the wait queue, and its node or client was in contact with a quorum. After
    /// any other [`Timeout`](ErrorKind::Timeout), the cluster has not responded in time.
    ///
    /// ```
    /// fn http_status(error: &quorate::Error) -> u16 {
    ///     if error.is_contended() { 409 } else { 503 }
    /// }
    /// ```
    #[doc(alias("busy", "409"))]
    pub fn is_contended(&self) -> bool {
        self.0.is_contended
    }

    pub(crate) fn request_too_large(bytes: usize, max: usize) -> Self {
        let text =
            format!("request too large: {bytes} bytes when encoded (max_request_bytes is {max})");
        Self::new(ErrorKind::TooLarge, text)
    }

    /// Returns the timeout error of a caller that has waited for other callers.
    pub(crate) fn contended(message: String) -> Self {
        let mut error = Self::new(ErrorKind::Timeout, message);
        error.0.is_contended = true;
        error
    }

    /// Returns whether an argument is invalid: the same call always fails.
    pub fn is_invalid(&self) -> bool {
        matches!(self.0.kind, ErrorKind::Invalid | ErrorKind::TooLarge)
    }

    /// Returns whether the requested revision has been compacted.
    pub fn is_compacted(&self) -> bool {
        matches!(self.0.kind, ErrorKind::Compacted(_))
    }

    /// Returns whether the node has halted because its member was removed from the cluster.
    ///
    /// Delete its data directory. With an empty one, the replica joins as a new member.
    pub fn is_removed(&self) -> bool {
        self.root_kind() == ErrorKind::Removed
    }

    /// Returns whether the data directory is an old copy or is gone, and the member cannot heal.
    ///
    /// A member cannot heal if its own data lists it as the only voter, or if it has already healed
    /// within the last hour. Find out why the directory went back in time. Then move the directory
    /// away, and open the node again.
    ///
    /// This is also true if the other members have continued from old copies, so that the logs have
    /// diverged. Keep the directory: it may have the only copy of some writes.
    pub fn is_data_lost(&self) -> bool {
        self.root_kind() == ErrorKind::DataLost
    }

    /// Returns whether a full disk or a lack of file descriptors is among the causes.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.io_error().is_some_and(crate::base::vfs::disk::is_exhausted)
            || self.inner_error().is_some_and(Self::is_exhausted)
    }

    /// Returns whether a full disk is among the causes.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.find_cause().is_some_and(crate::base::vfs::disk::is_full)
    }

    /// Returns the first error of type `T` in the chain of causes.
    pub(crate) fn find_cause<T: std::error::Error + 'static>(&self) -> Option<&T> {
        self.0.cause.as_deref()?.downcast_ref().or_else(|| self.inner_error()?.find_cause())
    }

    /// Returns the cause, if it is an error of this library.
    fn inner_error(&self) -> Option<&Self> {
        self.0.cause.as_deref()?.downcast_ref()
    }

    /// Returns this error's kind. For a `Halted` error, returns the kind of its cause instead.
    fn root_kind(&self) -> ErrorKind {
        let cause = self.0.cause.as_deref().and_then(|cause| cause.downcast_ref::<Arc<Self>>());
        match cause {
            Some(cause) if self.kind() == ErrorKind::Halted => cause.kind(),
            _ => self.0.kind,
        }
    }

    /// Returns whether this release does not support the [format](crate::Format) of a file, of the
    /// cluster or of a client.
    ///
    /// The text names that format and the supported formats. If a running node encountered the
    /// format, the kind is [`Halted`](ErrorKind::Halted).
    pub fn is_unsupported_format(&self) -> bool {
        self.root_kind() == ErrorKind::UnsupportedFormat
    }

    /// Returns whether stored data is corrupt.
    ///
    /// This includes an applied write whose response needs a corrupt value. Such an error also
    /// [has an unknown outcome](WriteOutcome::Unknown).
    pub fn is_corrupt(&self) -> bool {
        self.0.kind == ErrorKind::Corrupt
            || (self.kind() == ErrorKind::Unavailable
                && self.inner_error().is_some_and(Self::is_corrupt))
    }

    /// Returns the error of the operating system that caused this one, if there is one.
    pub fn io_error(&self) -> Option<&std::io::Error> {
        let cause = self.0.cause.as_deref()?;
        cause.downcast_ref().or_else(|| cause.downcast_ref::<Arc<Self>>()?.io_error())
    }

    /// Returns the error of the codec that failed to encode or decode a value, if there is one.
    ///
    /// It can quote the stored value, which the text of this error never does.
    pub fn codec_error(&self) -> Option<&(dyn std::error::Error + Send + Sync + 'static)> {
        let from_codec = matches!(self.0.kind, ErrorKind::Undecodable | ErrorKind::Invalid);
        self.0.cause.as_deref().filter(|_| from_codec)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("kind", &self.0.kind)
            .field("message", &self.0.message)
            .field("outcome", &self.0.outcome)
            .finish()
    }
}

/// `source` returns `None`, because the text already contains every cause.
impl std::error::Error for Error {}

/// A client receives the kind, the text and the outcome of an error, but not its cause.
impl Encode for Error {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        // Without the cause, a client would take a lack of file descriptors for a corrupt value.
        let lacks_descriptors =
            self.kind() == ErrorKind::Io && self.is_exhausted() && !self.is_disk_full();
        let kind = if lacks_descriptors { ErrorKind::Overloaded } else { self.0.kind };
        kind.encode_to(out);
        self.0.message.encode_to(out);
        (self.outcome() == WriteOutcome::Unknown).encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let kind = ErrorKind::decode_from(reader, what)?;
        let message = String::decode_from(reader, what)?;
        let is_unknown = bool::decode_from(reader, what)?;
        let error = Self::new(kind, message);
        Ok(if is_unknown { error.with_unknown_outcome() } else { error })
    }
}

impl_encode!(enum ErrorKind {
    1: Invalid, 2: TooLarge, 3: Config, 4: Compacted(revision), 5: FutureRevision(revision),
    6: LeaseNotFound, 7: LeaseExists, 8: KeyNotFound, 9: DuplicateKey, 10: Conflict, 11: Lost,
    12: PermissionDenied, 13: NoSpace, 14: Overloaded, 15: Timeout, 16: Unavailable,
    17: MemberNotFound, 18: MemberExists, 19: ClusterExists, 20: NoQuorum, 21: Removed,
    22: DataLost, 23: Closed, 24: Halted, 25: Locked, 26: Foreign, 27: UnsupportedFormat,
    28: Corrupt, 29: Undecodable, 30: Io, 31: Refused,
});
