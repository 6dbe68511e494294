//! Runs each call with its user's rights.
//!
//! The policy (the users and roles) can change while a call runs. A write therefore carries the
//! auth revision under which it was checked, and has no effect if the policy changes before the
//! write is applied. For a read, the rights are checked again once the result is ready. A refused
//! call is checked again after this member has caught up with the cluster.

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use tokio::sync::watch;
use tonic::{Request, Status};

use super::authenticator::{Authenticator, LoadedPolicy, MAX_ATTEMPTS};
use super::policy::{AuthPolicy, UserRights};
use crate::grpc::error::EtcdError;
use crate::grpc::{ClientConnection, Services};

/// The common name of the verified certificate of a client, as an extension of its requests.
///
/// This name is the user of a call without a token.
#[derive(Clone, Debug)]
pub struct CertificateUser(pub Arc<str>);

/// An extension that marks a request to a member that may not have caught up since its start.
///
/// Such a member may not have applied the entry that turned authentication on. So it treats
/// authentication as on if the user `root` has the role `root`.
#[derive(Clone, Copy, Debug)]
pub struct StartingMember;

impl StartingMember {
    pub(super) fn marks<T>(request: &Request<T>) -> bool {
        request.extensions().get::<Self>().is_some()
    }
}

/// The sender of a call or a stream.
#[derive(Clone)]
pub(in crate::grpc) struct RpcCaller {
    auth: Arc<Authenticator>,
    token: Option<HeaderValue>,
    certificate: Option<CertificateUser>,
    connection: Option<ClientConnection>,
    /// The rights of the token's user, saved when the token was first verified. The token is not
    /// verified again, so a call continues after its token has expired.
    login: Option<Arc<UserRights>>,
    accepts_old_token: bool,
    is_starting: bool,
}

impl Services {
    pub(in crate::grpc) fn caller<T>(&self, request: &Request<T>) -> RpcCaller {
        let headers: &HeaderMap = request.metadata().as_ref();
        let token = headers.get("token").or_else(|| headers.get("authorization"));
        RpcCaller {
            auth: Arc::clone(&self.auth),
            token: token.filter(|token| !token.is_empty()).cloned(),
            certificate: request.extensions().get().cloned(),
            connection: request.extensions().get().cloned(),
            login: None,
            accepts_old_token: false,
            is_starting: StartingMember::marks(request),
        }
    }
}

impl RpcCaller {
    /// Makes the caller accept a JWT with an outdated auth revision. Each change to users or roles
    /// raises that revision, so an administrator would otherwise have to log in after every change.
    pub(super) fn accepting_old_token(self) -> Self {
        Self { accepts_old_token: true, ..self }
    }

    /// Runs a read-only call, and checks the caller's rights again once the result is ready.
    pub(in crate::grpc) async fn read<T, F: Future<Output = Result<T, EtcdError>>>(
        &mut self,
        call: impl Fn(Arc<UserRights>) -> F,
    ) -> Result<T, EtcdError> {
        self.run(false, call).await
    }

    /// Runs a call that makes one write. `call` must write through the `store` field of its
    /// argument.
    pub(in crate::grpc) async fn write<T, F: Future<Output = Result<T, EtcdError>>>(
        &mut self,
        call: impl Fn(Arc<UserRights>) -> F,
    ) -> Result<T, EtcdError> {
        self.run(true, call).await
    }

    /// Fails unless the caller has a user whose rights pass `check`.
    pub(in crate::grpc) async fn require(
        &mut self,
        check: impl Fn(&UserRights) -> Result<(), EtcdError>,
    ) -> Result<(), EtcdError> {
        self.read(|rights| std::future::ready(check(&rights))).await
    }

    /// Catches up with the latest users and roles, and fails unless the caller is root.
    ///
    /// Use this for changes that bypass the store. Unlike a write, such a change is not checked
    /// again when it is applied.
    pub(in crate::grpc) async fn require_current_root(&mut self) -> Result<(), EtcdError> {
        self.auth.catch_up().await?;
        self.require(UserRights::check_root).await
    }

    /// Waits for `work`, but fails as soon as the caller's rights no longer pass `check`.
    ///
    /// `work` can finish just after the caller has lost its rights, so check the rights again
    /// before using the result.
    pub(in crate::grpc) async fn unless_refused<T>(
        &mut self,
        check: impl Fn(&UserRights) -> Result<(), EtcdError>,
        work: impl Future<Output = T>,
    ) -> Result<T, EtcdError> {
        let mut work = std::pin::pin!(work);
        loop {
            let mut changes = self.changes();
            check(&*self.rights().await?)?;
            tokio::select! {
                biased;
                result = &mut work => return Ok(result),
                () = changes.next() => {}
            }
        }
    }

    /// Wraps `messages` so that the stream ends with an error once the caller's rights fail
    /// `check`.
    pub(in crate::grpc) fn restrict<T: Send + 'static>(
        self,
        check: impl Fn(&UserRights) -> Result<(), EtcdError> + Send + Sync + 'static,
        messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<T, Status>> {
        let state = (self, check, messages.boxed());
        let restricted =
            stream::try_unfold(state, |(mut caller, check, mut messages)| async move {
                let message = caller.unless_refused(&check, messages.next()).await?;
                check(&*caller.rights().await?)?;
                Ok(message.transpose()?.map(|message| (message, (caller, check, messages))))
            });
        restricted.boxed()
    }

    /// Returns a subscription to the changes of the policy from now on.
    pub(in crate::grpc) fn changes(&self) -> PolicyChanges {
        let mut loaded = self.auth.loaded.clone();
        loaded.mark_unchanged();
        PolicyChanges(loaded)
    }

    /// Returns the rights under the current policy of this member.
    pub(in crate::grpc) async fn rights(&mut self) -> Result<Arc<UserRights>, EtcdError> {
        let policy = self.auth.policy_for(self.is_starting).await?;
        self.rights_under(&policy)
    }

    pub(super) fn rights_under(
        &mut self,
        policy: &AuthPolicy,
    ) -> Result<Arc<UserRights>, EtcdError> {
        if !policy.mode.is_enabled {
            return Ok(Arc::clone(&policy.unlimited));
        }
        let rights = match (&self.login, &self.token, &self.certificate) {
            (Some(login), ..) => match policy.rights(&login.name)? {
                rights if rights.user.is_none() => return Err(EtcdError::PermissionDenied),
                rights if rights.login_id == login.login_id => rights,
                _ => return Err(EtcdError::InvalidToken),
            },
            (None, Some(token), _) => {
                self.auth.verify(policy, token.as_bytes(), self.accepts_old_token)?
            }
            (None, None, Some(CertificateUser(name))) => return policy.rights(name),
            (None, None, None) => return Err(EtcdError::UserEmpty),
        };
        self.login = Some(Arc::clone(&rights));
        Ok(rights)
    }

    /// Returns the rights to use for one attempt at a call. If the call is a write without a user,
    /// it counts against its connection's share of the node's capacity.
    fn with_share(&self, rights: &Arc<UserRights>, is_write: bool) -> Arc<UserRights> {
        match &self.connection {
            Some(connection) if is_write => Arc::clone(rights).for_connection(connection),
            _ => Arc::clone(rights),
        }
    }

    /// Runs `call`, and repeats it if the policy has changed or if this member may be behind.
    async fn run<T, F: Future<Output = Result<T, EtcdError>>>(
        &mut self,
        is_write: bool,
        call: impl Fn(Arc<UserRights>) -> F,
    ) -> Result<T, EtcdError> {
        let mut has_caught_up = false;
        for _ in 0..MAX_ATTEMPTS {
            let error = match self.rights().await {
                Err(error) => error,
                Ok(rights) => match call(self.with_share(&rights, is_write)).await {
                    Err(EtcdError::PolicyChanged) => continue,
                    Err(error) if error.is_refusal() => error,
                    result if is_write => return result,
                    result => match self.rights().await {
                        Ok(now) if Arc::ptr_eq(&now, &rights) || now.access == rights.access => {
                            return result;
                        }
                        _ => continue,
                    },
                },
            };
            if !error.is_refusal() || has_caught_up {
                return Err(error);
            }

            // This member may not have applied the new user or permission yet, so catch up and try
            // again. If catching up fails, return the original refusal. On a watch stream, a
            // refusal ends only one watcher, but any other error would end the whole stream.
            has_caught_up = true;
            if self.auth.catch_up_if_possible().await.is_err() {
                return Err(error);
            }
        }
        Err(EtcdError::OldAuthRevision)
    }
}

/// A subscription to the changes of the policy.
pub(in crate::grpc) struct PolicyChanges(watch::Receiver<Option<LoadedPolicy>>);

impl PolicyChanges {
    /// Waits until the policy may have changed. Never returns after the node has ended.
    pub(in crate::grpc) async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
