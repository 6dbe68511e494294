//! Hashes and verifies passwords with bcrypt, on a limited number of other threads.

use std::num::NonZeroUsize;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::{HashParts, Version};
use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Code;

use crate::grpc::error::EtcdError;

/// bcrypt ignores the rest of a longer password.
pub(super) const MAX_PASSWORD_BYTES: usize = 72;

/// The number of calls with a password that are in progress at a time. Further ones fail.
const MAX_PENDING_CALLS: usize = 1_024;

pub(super) struct PasswordHasher {
    cost: u32,
    places: Semaphore,
    /// Half of the processors, so that a flood of logins leaves the others to the remaining calls.
    threads: Arc<Semaphore>,
}

/// A place among the calls that wait for a hash.
pub(super) struct HashingTurn<'a> {
    hasher: &'a PasswordHasher,
    _place: SemaphorePermit<'a>,
}

impl PasswordHasher {
    pub(super) fn new(cost: u32) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let threads = Arc::new(Semaphore::new((processors / 2).max(1)));
        Self { cost, places: Semaphore::new(MAX_PENDING_CALLS), threads }
    }

    pub(super) fn take_turn(&self) -> Result<HashingTurn<'_>, EtcdError> {
        let place = self.places.try_acquire().or(Err(EtcdError::TooManyRequests))?;
        Ok(HashingTurn { hasher: self, _place: place })
    }

    /// Returns the hash to store: that of `password`, or else the one that a client sent in Base64.
    pub(super) async fn hash(&self, password: &str, hashed: &str) -> Result<Bytes, EtcdError> {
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
        let (password, cost) = (password.to_owned(), self.cost);
        let hash = self.take_turn()?.run(move || bcrypt::hash_with_result(password, cost)).await?;
        let hash = hash.map_err(|error| EtcdError::Other(Code::Internal, error.to_string()))?;
        // The version that etcd writes.
        Ok(hash.format_for_version(Version::TwoA).into())
    }
}

impl HashingTurn<'_> {
    /// Returns whether a password matches. Without a valid hash, this takes as long as with one.
    pub(super) async fn verify(&self, password: &[u8], hash: &[u8]) -> Result<bool, EtcdError> {
        let (password, hash) = (password.to_vec(), parse(hash).map(str::to_owned));
        let cost = self.hasher.cost;
        self.run(move || match hash {
            Some(hash) => bcrypt::verify(password, &hash).unwrap_or(false),
            None => {
                drop(std::hint::black_box(bcrypt::hash_with_salt(password, cost, [0; 16])));
                false
            }
        })
        .await
    }

    /// Runs slow work on another thread. It keeps that thread also if the client cancels its call.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let thread = Arc::clone(&self.hasher.threads).acquire_owned().await;
        let thread = thread.expect("the semaphore is never closed");
        let task = tokio::task::spawn_blocking(move || {
            let _thread = thread;
            work()
        });
        task.await.map_err(|error| EtcdError::Other(Code::Internal, error.to_string()))
    }
}

/// Returns the text of a valid hash.
fn parse(hash: &[u8]) -> Option<&str> {
    let is_valid = |it: HashParts| (4..=31).contains(&it.get_cost());
    str::from_utf8(hash).ok().filter(|text| text.parse().is_ok_and(is_valid))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_waiting_calls_are_limited() {
        let hasher = PasswordHasher::new(4);
        let turns: Vec<_> = (0..MAX_PENDING_CALLS).map(|_| hasher.take_turn().unwrap()).collect();
        assert!(matches!(hasher.hash("a", "").await, Err(EtcdError::TooManyRequests)));
        drop(turns);
        assert!(hasher.hash("a", "").await.unwrap().starts_with(b"$2a$04$"));
    }

    /// The runtime of this test has one thread, which the work must not block.
    #[tokio::test]
    async fn a_cancelled_call_keeps_its_thread_until_the_work_ends() {
        let hasher =
            PasswordHasher { threads: Arc::new(Semaphore::new(1)), ..PasswordHasher::new(4) };
        let (turn, (finish, finished)) = (hasher.take_turn().unwrap(), std::sync::mpsc::channel());
        assert!(turn.run(move || finished.recv()).now_or_never().is_none());
        assert_eq!(hasher.threads.available_permits(), 0);
        finish.send(()).unwrap();
        assert!(!turn.verify(b"", b"").await.unwrap());
    }
}
