//! The errors of etcd. Clients recognize them by their texts, so these must not change.

use quorate::watch::WatchEnd;
use quorate::{ErrorKind, Escaped, WriteOutcome};
use tonic::{Code, Status};

macro_rules! etcd_errors {
    ($($name:ident: $code:ident, $text:literal;)+) => {
        /// The reason why a call has failed.
        #[derive(Debug)]
        pub enum EtcdError {
            $($name,)+
            /// An error that etcd does not have.
            Other(Code, String),
        }

        impl EtcdError {
            pub(super) fn text(&self) -> &str {
                match self {
                    $(Self::$name => $text,)+
                    Self::Other(_, text) => text,
                }
            }

            pub(super) fn code(&self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)+
                    Self::Other(code, _) => *code,
                }
            }
        }
    };
}

etcd_errors! {
    EmptyKey: InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound: InvalidArgument, "etcdserver: key not found";
    ValueProvided: InvalidArgument, "etcdserver: value is provided";
    LeaseProvided: InvalidArgument, "etcdserver: lease is provided";
    TooManyOps: InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey: InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidSortOption: InvalidArgument, "etcdserver: invalid sort option";
    RequestTooLarge: InvalidArgument, "etcdserver: request is too large";
    Compacted: OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision: OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NoSpace: ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    TooManyRequests: ResourceExhausted, "etcdserver: too many requests";

    LeaseNotFound: NotFound, "etcdserver: requested lease not found";
    LeaseExists: FailedPrecondition, "etcdserver: lease already exists";
    LeaseTtlTooLarge: OutOfRange, "etcdserver: too large lease TTL";

    EmptyWatchRange: Unknown, "mvcc: watcher range is empty";
    DuplicateWatchId: Unknown, "mvcc: duplicate watch ID provided on the WatchStream";

    SessionExpired: Unknown, "mutex: session is expired";
    ElectionNotLeader: Unknown, "election: not leader";
    ElectionNoLeader: Unknown, "election: no leader";
    MissingLeaderKey: Unknown, "\"leader\" field must be provided";

    PeerUrlExists: FailedPrecondition, "etcdserver: Peer URLs already exists";
    NotEnoughStarted: FailedPrecondition,
        "etcdserver: re-configuration failed due to not enough started members";
    BadMemberUrls: InvalidArgument, "etcdserver: given member URLs are invalid";
    MemberNotFound: NotFound, "etcdserver: member not found";
    NotLearner: FailedPrecondition, "etcdserver: can only promote a learner member";
    LearnerNotReady: FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader";
    TooManyLearners: FailedPrecondition, "etcdserver: too many learner members in cluster";
    Unhealthy: Unavailable, "etcdserver: unhealthy cluster";
    NotLeader: FailedPrecondition, "etcdserver: not leader";
    BadTransferee: FailedPrecondition, "etcdserver: bad leader transferee";
    TransferTimeout: Unknown, "etcdserver: request timed out, leader transfer took too long";

    NoLeader: Unavailable, "etcdserver: no leader";
    Stopped: Unavailable, "etcdserver: server stopped";
    Timeout: Unavailable, "etcdserver: request timed out";
    LeaderFailed: Unavailable,
        "etcdserver: request timed out, possibly due to previous leader failure";

    AuthNotEnabled: FailedPrecondition, "etcdserver: authentication is not enabled";
    AuthFailed: InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    InvalidToken: Unauthenticated, "etcdserver: invalid auth token";
    OldAuthRevision: InvalidArgument, "etcdserver: revision of auth store is old";
    // A write had no effect because the users or roles had changed. The services retry it under the
    // new policy.
    PolicyChanged: InvalidArgument, "etcdserver: revision of auth store is old";
    PermissionDenied: PermissionDenied, "etcdserver: permission denied";
    InvalidAuthManagement: InvalidArgument, "etcdserver: invalid auth management";
    RootUserMissing: FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleMissing: FailedPrecondition, "etcdserver: root user does not have root role";
    UserEmpty: InvalidArgument, "etcdserver: user name is empty";
    UserExists: FailedPrecondition, "etcdserver: user name already exists";
    UserNotFound: FailedPrecondition, "etcdserver: user name not found";
    RoleEmpty: InvalidArgument, "etcdserver: role name is empty";
    RoleExists: FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound: FailedPrecondition, "etcdserver: role name not found";
    RoleNotGranted: FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGiven: InvalidArgument, "etcdserver: permission not given";
    PermissionNotGranted: FailedPrecondition, "etcdserver: permission is not granted to the role";
}

impl EtcdError {
    /// Returns the error for a `value` that is not a known variant of the enum `field`.
    pub(super) fn unknown_value(field: &str, value: i32) -> Self {
        Self::Other(Code::InvalidArgument, format!("unknown {field}: {value}"))
    }

    /// Returns whether the caller lacks a valid user or a permission.
    pub(super) fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::UserEmpty
                | Self::UserNotFound
                | Self::InvalidToken
                | Self::OldAuthRevision
                | Self::PermissionDenied
        )
    }

    /// Converts an error of the lock or the election service. etcd gives these the code `Unknown`.
    pub(super) fn without_code(self) -> Status {
        Status::unknown(self.text())
    }
}

impl From<quorate::Error> for EtcdError {
    fn from(error: quorate::Error) -> Self {
        // Log the details, because the client gets only the fixed text of etcd.
        tracing::debug!(error = %Escaped(&error), "a call has failed");
        match error.kind() {
            ErrorKind::Compacted(_) => Self::Compacted,
            ErrorKind::FutureRevision(_) => Self::FutureRevision,
            ErrorKind::KeyNotFound => Self::KeyNotFound,
            ErrorKind::DuplicateKey => Self::DuplicateKey,
            ErrorKind::LeaseNotFound => Self::LeaseNotFound,
            ErrorKind::LeaseExists => Self::LeaseExists,
            ErrorKind::TooLarge => Self::RequestTooLarge,
            ErrorKind::MemberNotFound => Self::MemberNotFound,
            ErrorKind::MemberExists => Self::PeerUrlExists,
            ErrorKind::NoQuorum => Self::Unhealthy,
            ErrorKind::Timeout => Self::Timeout,
            ErrorKind::Closed | ErrorKind::Halted | ErrorKind::Removed => Self::Stopped,
            // Keep the library's message, because it names the keys whose values are unreadable.
            _ if error.is_corrupt() => Self::Other(Code::DataLoss, error.to_string()),
            // The arms after this one tell a client that its write has had no effect, so a write
            // with an unknown outcome must not reach them.
            _ if error.outcome() == WriteOutcome::Unknown => Self::LeaderFailed,
            ErrorKind::PermissionDenied => Self::PermissionDenied,
            ErrorKind::Conflict => Self::PolicyChanged,
            ErrorKind::NoSpace => Self::NoSpace,
            ErrorKind::Overloaded => Self::TooManyRequests,
            ErrorKind::Unavailable => Self::NoLeader,
            ErrorKind::Invalid => Self::Other(Code::InvalidArgument, error.to_string()),
            _ => Self::Other(Code::Unknown, error.to_string()),
        }
    }
}

impl From<WatchEnd> for EtcdError {
    fn from(end: WatchEnd) -> Self {
        quorate::Error::from(end).into()
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Self {
        Self::new(error.code(), error.text())
    }
}

/// Returns whether a call has failed because authentication is on, and the call has no user.
pub(crate) fn lacks_user(status: &Status) -> bool {
    status.message() == EtcdError::UserEmpty.text()
}

/// Converts an error of the library to the status that etcd returns in the same case.
pub fn status(error: quorate::Error) -> Status {
    EtcdError::from(error).into()
}
