//! Keeps this member's copy of the users and roles (the policy) current, and issues and verifies
//! tokens.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use quorate::{ErrorKind, Node};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::interval;

use super::changes::MAX_NAME_BYTES;
use super::jwt::JwtKeys;
use super::passwords::{MAX_PASSWORD_BYTES, PasswordHasher};
use super::policy::{AuthPolicy, UserRights};
use super::simple_token::SimpleTokens;
use crate::database::AUTH_ATTRIBUTE;
use crate::grpc::error::EtcdError;
use crate::grpc::{ClientConnection, visible_leader};
use crate::proto::etcdserverpb::AuthenticateRequest;

/// The maximum number of concurrent `catch_up` calls. Each makes a linearizable read, so without a
/// limit, unauthenticated callers could overload the node.
const MAX_CATCH_UPS: usize = 64;

/// How long to wait before reading the attributes again after a failure, such as an overload.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// How often a call is attempted at most, if the users and roles change during every attempt.
pub(super) const MAX_ATTEMPTS: usize = 64;

/// The settings of authentication. The settings for tokens must be the same on all members.
#[derive(Clone, Debug)]
pub struct AuthSettings {
    /// The keys for JSON web tokens. Without them, the member issues simple tokens.
    pub jwt: Option<Arc<JwtKeys>>,
    /// The time for which a simple token is valid after its last use.
    pub token_ttl: Duration,
    /// The cost of new password hashes, from 4 to 31. Each step doubles the time of a login.
    pub bcrypt_cost: u32,
}

/// The latest policy that this member has read from its attributes.
pub(super) struct LoadedPolicy {
    /// The policy contains all changes up to this version of the attributes.
    version: u64,
    policy: Arc<AuthPolicy>,
}

pub(in crate::grpc) struct Authenticator {
    node: Node,
    /// The latest policy, or `None` until the attributes have been read once. The channel closes
    /// when the node ends.
    pub(super) loaded: watch::Receiver<Option<LoadedPolicy>>,
    jwt: Option<Arc<JwtKeys>>,
    simple_tokens: SimpleTokens,
    pub(super) hasher: PasswordHasher,
    catch_ups: Semaphore,
    /// Lets this member make one change of the policy at a time. Concurrent changes would conflict.
    pub(super) changing: Mutex<()>,
}

impl Authenticator {
    /// Creates an authenticator, and starts a task that reloads the policy whenever the attributes
    /// change. The task ends when the node ends or the authenticator is dropped.
    pub(in crate::grpc) fn start(node: Node, settings: &AuthSettings) -> Self {
        let (sender, loaded) = watch::channel(None);
        let followed = node.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = follow(&followed, &sender) => {}
                () = sender.closed() => {}
            }
        });
        Self {
            node,
            loaded,
            jwt: settings.jwt.clone(),
            simple_tokens: SimpleTokens::new(settings.token_ttl),
            hasher: PasswordHasher::new(settings.bcrypt_cost),
            catch_ups: Semaphore::new(MAX_CATCH_UPS),
            changing: Mutex::new(()),
        }
    }

    /// Returns a policy that is at least as new as all data that this member has returned so far.
    pub(super) async fn policy(&self) -> Result<Arc<AuthPolicy>, EtcdError> {
        let version = self.node.attributes_version();
        let current = move |loaded: &Option<LoadedPolicy>| match loaded {
            Some(loaded) if loaded.version >= version => Some(Arc::clone(&loaded.policy)),
            _ => None,
        };
        if let Some(policy) = current(&self.loaded.borrow()) {
            return Ok(policy);
        }
        // Box the waiting future. Otherwise it would enlarge the future of every call and idle
        // stream.
        Box::pin(async {
            let mut receiver = self.loaded.clone();
            let loaded = receiver.wait_for(|loaded| current(loaded).is_some()).await;
            loaded.ok().and_then(|loaded| current(&loaded)).ok_or(EtcdError::Stopped)
        })
        .await
    }

    /// Returns the policy for a call. See [`StartingMember`](super::StartingMember).
    pub(super) async fn policy_for(&self, is_starting: bool) -> Result<Arc<AuthPolicy>, EtcdError> {
        let policy = self.policy().await?;
        Ok(if is_starting { policy.enabled_if_possible() } else { policy })
    }

    /// Waits until this member has applied every completed change to the users and roles.
    pub(super) async fn catch_up(&self) -> Result<(), EtcdError> {
        let _permit = self.catch_ups.acquire().await.expect("the semaphore is never closed");
        self.node.store().attributes().get(AUTH_ATTRIBUTE).await?;
        Ok(())
    }

    /// Catches up if this member knows a leader.
    ///
    /// Without a leader, the local policy applies, so that root can still save a snapshot.
    pub(super) async fn catch_up_if_possible(&self) -> Result<(), EtcdError> {
        if visible_leader(&self.node.status()).is_none() {
            return Ok(());
        }
        Box::pin(self.catch_up()).await
    }

    /// Checks a password, and returns a token.
    pub(super) async fn log_in(
        &self,
        request: AuthenticateRequest,
        connection: &ClientConnection,
        is_starting: bool,
    ) -> Result<String, EtcdError> {
        let permit = self.hasher.admit_login(connection)?;
        // Many logins may be waiting, so copy only the bytes that matter and drop the request. A
        // name above `MAX_NAME_BYTES` matches no user, and bcrypt ignores everything after
        // `MAX_PASSWORD_BYTES`.
        let name =
            if request.name.len() > MAX_NAME_BYTES { String::new() } else { request.name.clone() };
        let password: Vec<u8> = request.password.bytes().take(MAX_PASSWORD_BYTES).collect();
        drop(request);
        self.catch_up_if_possible().await?;

        // The password can change while bcrypt runs. So one iteration verifies the password, and
        // the next iteration issues the token if the user's hash is still the same.
        let mut verified: Option<Bytes> = None;
        for _ in 0..MAX_ATTEMPTS {
            let policy = self.policy_for(is_starting).await?;
            if !policy.mode.is_enabled {
                return Err(EtcdError::AuthNotEnabled);
            }
            let hash = policy.password_hash(&name)?;
            if verified.is_some_and(|verified| verified == hash) {
                let Some(keys) = self.jwt.clone() else {
                    return Ok(SimpleTokens::issue(&policy, wall_clock_ms(), &name));
                };
                let claims = keys.claims(&policy, wall_clock_ms(), &name);
                return permit.run(move || keys.sign(&claims)).await?;
            }
            // Release the policy before waiting for bcrypt. Otherwise waiting logins would keep
            // many old policies in memory.
            drop(policy);
            if !permit.verify(&password, &hash).await? {
                return Err(EtcdError::AuthFailed);
            }
            verified = Some(hash);
        }
        Err(EtcdError::OldAuthRevision)
    }

    /// Verifies `token`, and returns its user's rights. See [`JwtKeys::verify`] for `accepts_old`.
    pub(super) fn verify(
        &self,
        policy: &AuthPolicy,
        token: &[u8],
        accepts_old: bool,
    ) -> Result<Arc<UserRights>, EtcdError> {
        match &self.jwt {
            Some(keys) => keys.verify(policy, token, accepts_old),
            None => self.simple_tokens.verify(policy, wall_clock_ms(), token),
        }
    }
}

/// Publishes the policy after each change of the attributes, until the node ends.
async fn follow(node: &Node, sender: &watch::Sender<Option<LoadedPolicy>>) {
    let mut retries = interval(RETRY_INTERVAL);
    loop {
        let step = async {
            let version = node.attributes_version();
            let attributes = node.store().attributes().list_local(AUTH_ATTRIBUTE).await?;
            let attributes = BTreeMap::from_iter(attributes);
            let old = sender.borrow().as_ref().map(|loaded| Arc::clone(&loaded.policy));
            let policy = match old.filter(|old| old.attributes == attributes) {
                Some(unchanged) => unchanged,
                None => Arc::new(AuthPolicy::new(node.store(), attributes)),
            };
            sender.send_replace(Some(LoadedPolicy { version, policy }));
            node.attributes_changed(version).await
        };
        match step.await {
            Ok(()) => {}
            Err(error) if matches!(error.kind(), ErrorKind::Closed | ErrorKind::Halted) => return,
            Err(_) => {
                retries.reset();
                retries.tick().await;
            }
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "other members compare the time in a token")]
fn wall_clock_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis().try_into().unwrap_or(u64::MAX))
}
