//! Hashes and verifies passwords with bcrypt, on a limited number of other threads.

use std::num::NonZeroUsize;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::{HashParts, Version};
use bytes::Bytes;
use quorate_tcp::internals::run_blocking;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Code;

use crate::grpc::ClientConnection;
use crate::grpc::error::EtcdError;

/// The number of password bytes that bcrypt uses. It ignores any further bytes.
pub(super) const MAX_PASSWORD_BYTES: usize = 72;

/// The maximum number of logins in progress at a member. Further logins fail.
const MAX_PENDING_LOGINS: usize = 1_024;

/// Limits the threads that hash passwords, and the number of logins in progress at a member.
#[derive(Debug)]
pub struct PasswordHasher {
    cost: u32,
    permits: Semaphore,
    /// Limits the threads that verify logins to half of the processors, so that other calls still
    /// run during a flood of logins.
    login_threads: Arc<Semaphore>,
    /// Allows one extra thread for hashing new passwords, so that root can set a password during a
    /// flood of logins.
    new_password_thread: Arc<Semaphore>,
}

/// Counts a login against the limits of its connection and of the member.
#[derive(Debug)]
pub struct HashingPermit<'a> {
    hasher: &'a PasswordHasher,
    _permits: [SemaphorePermit<'a>; 2],
}

impl PasswordHasher {
    /// Creates a hasher with this cost of bcrypt.
    pub fn new(cost: u32) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        Self {
            cost,
            permits: Semaphore::new(MAX_PENDING_LOGINS),
            login_threads: Arc::new(Semaphore::new((processors / 2).max(1))),
            new_password_thread: Arc::new(Semaphore::new(1)),
        }
    }

    /// Counts a new login.
    ///
    /// # Errors
    ///
    /// If the connection or the member has too many logins in progress.
    pub fn admit_login<'a>(
        &'a self,
        connection: &'a ClientConnection,
    ) -> Result<HashingPermit<'a>, EtcdError> {
        let take = |from: &'a Semaphore| from.try_acquire().or(Err(EtcdError::TooManyRequests));
        let permits = [take(connection.logins())?, take(&self.permits)?];
        Ok(HashingPermit { hasher: self, _permits: permits })
    }

    /// Returns the hash of `password`. If `password` is empty, decodes `hashed` from Base64
    /// instead.
    ///
    /// # Errors
    ///
    /// If the password is empty or too long, or the hash is invalid.
    pub async fn hash(&self, password: &str, hashed: &str) -> Result<Bytes, EtcdError> {
        let invalid = |text: String| EtcdError::Other(Code::InvalidArgument, text);
        if password.is_empty() && !hashed.is_empty() {
            let hash = BASE64_STANDARD.decode(hashed).ok().filter(|hash| parse(hash).is_some());
            let text = "hashedPassword must be a bcrypt hash in Base64";
            return hash.map(Bytes::from).ok_or_else(|| invalid(text.to_owned()));
        }
        if !(1..=MAX_PASSWORD_BYTES).contains(&password.len()) {
            return Err(invalid(format!(
                "a password must have 1 to {MAX_PASSWORD_BYTES} bytes: for a user without one, \
                 set no_password"
            )));
        }
        let password = password.to_owned();
        let cost = self.cost;
        let work = move || bcrypt::hash_with_result(password, cost);
        let hash = run_on(&self.new_password_thread, work).await?;
        let hash = hash.map_err(|error| EtcdError::Other(Code::Internal, error.to_string()))?;
        // etcd writes its hashes in the format `$2a$`.
        Ok(hash.format_for_version(Version::TwoA).into())
    }
}

impl HashingPermit<'_> {
    /// Returns whether a password matches. The check takes just as long if `hash` is invalid.
    ///
    /// # Errors
    ///
    /// If the runtime shuts down.
    pub async fn verify(&self, password: &[u8], hash: &[u8]) -> Result<bool, EtcdError> {
        let password = password.to_vec();
        let hash = parse(hash).map(str::to_owned);
        let cost = self.hasher.cost;
        self.run(move || match hash {
            Some(hash) => bcrypt::verify(password, &hash).unwrap_or(false),
            None => {
                // Compute a dummy hash, so that the response time does not reveal whether the user
                // exists.
                let _ = std::hint::black_box(bcrypt::hash_with_salt(password, cost, [0; 16]));
                false
            }
        })
        .await
    }

    /// Runs the slow work of a login on another thread.
    ///
    /// # Errors
    ///
    /// If the work panics, or the runtime shuts down.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        run_on(&self.hasher.login_threads, work).await
    }
}

/// Waits for a permit from `threads`, and then runs `work` on a blocking thread.
///
/// The permit is held until the work ends, even if the client cancels.
async fn run_on<T: Send + 'static>(
    threads: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, EtcdError> {
    let thread = Arc::clone(threads).acquire_owned().await.expect("the semaphore is never closed");
    let task = run_blocking(move || {
        let _thread = thread;
        work()
    });
    task.await.map_err(|error| EtcdError::Other(Code::Internal, error.to_string()))
}

/// Returns `hash` as a string, or `None` if it is not a valid bcrypt hash.
fn parse(hash: &[u8]) -> Option<&str> {
    let is_valid = |parts: HashParts| (4..=31).contains(&parts.get_cost());
    str::from_utf8(hash).ok().filter(|text| text.parse().is_ok_and(is_valid))
}
