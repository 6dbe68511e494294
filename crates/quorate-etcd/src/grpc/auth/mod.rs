//! Users and roles: the Auth service, and the checks of all other calls.
//!
//! The users and roles are attributes (`database/users.rs`), which each member follows
//! (`authenticator.rs`). The library enforces the permissions: a call uses a restricted store
//! (`policy.rs`, `caller.rs`). Only the hash of a password reaches the log.
//!
//! The README lists the main differences from etcd. These are the others:
//!
//! - A stream outlives the expiry of its token, and ends when authentication is turned on again.
//! - A list of leases omits those with keys that the user cannot read.
//! - Each renewal by a user without the role `root` takes a log entry.
//! - A member that starts or stops may not have applied `auth enable` yet. So it checks the
//!   permission for a snapshot and its status as soon as the user `root` has the role `root`.
//! - A new password has 1 to 72 bytes, and a name up to 1,000. A user or a role takes up to 64 KiB,
//!   and all together 3 MiB.
//!
//! While authentication is on, the calls need these rights:
//!
//! | call | needs |
//! |---|---|
//! | read, watch, condition | to read the whole range |
//! | put, delete | to write the whole range; also to read it, for `prev_kv` |
//! | transaction | what all its conditions and operations need, in both branches |
//! | put with a lease, renewal, revocation | to write all keys of the lease |
//! | lock or campaign `name` | to read and write the prefix `name/` |
//! | `auth status` | no user |
//! | lease grant, `endpoint status`, list of members or alarms | any user |
//! | compaction, other maintenance, changes of members | the role `root` |
//! | the rest of the Auth service | the role `root`; a user can read its own record and roles |
//!
//! A write is checked at its position in the log, and a change of the members before it starts.
//! An `etcdctl` from before March 2026 sends no user for `endpoint --cluster`, so it needs all
//! members in `--endpoints`.

mod authenticator;
mod caller;
mod changes;
mod jwt;
pub(super) mod passwords;
mod policy;
pub(super) mod simple_token;

use std::sync::Arc;

use bytes::Bytes;
use quorate::ErrorKind;
use tonic::{Code, Request, Response};

pub use self::authenticator::AuthSettings;
pub(super) use self::authenticator::Authenticator;
use self::authenticator::MAX_ATTEMPTS;
pub use self::caller::{CertificateUser, StartingMember};
pub(super) use self::caller::{PolicyChanges, RpcCaller};
use self::changes::PolicyChange;
pub use self::changes::prepare_restored_users;
pub use self::jwt::JwtKeys;
pub(super) use self::policy::UserRights;
use self::policy::{AuthPolicy, ROOT};
use super::error::EtcdError;
use super::{ClientConnection, RpcResult, Services};
use crate::database::{AuthMode, ROLE_ATTRIBUTES, USER_ATTRIBUTES};
use crate::proto::authpb::{Permission, permission};
use crate::proto::etcdserverpb::{self as pb, ResponseHeader, auth_server::Auth};

#[tonic::async_trait]
impl Auth for Services {
    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> RpcResult<pb::AuthenticateResponse> {
        let connection = ClientConnection::of(&request);
        let is_starting = StartingMember::marks(&request);
        let token = self.auth.log_in(request.into_inner(), &connection, is_starting).await?;
        Ok(Response::new(pb::AuthenticateResponse { header: self.current_header()?, token }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> RpcResult<pb::AuthStatusResponse> {
        self.auth.catch_up().await?;
        let policy = self.auth.policy().await?;
        // As in etcd, the call needs no user, but an invalid token is an error.
        match self.caller(&request).accepting_old_token().rights_under(&policy) {
            Ok(_) | Err(EtcdError::UserEmpty) => {}
            Err(error) => return Err(error.into()),
        }
        let AuthMode { revision: auth_revision, is_enabled: enabled } = policy.mode;
        let header = self.current_header()?;
        Ok(Response::new(pb::AuthStatusResponse { header, enabled, auth_revision }))
    }

    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> RpcResult<pb::AuthEnableResponse> {
        let caller = self.administrator(&request).await?;
        let header = self.change_policy(caller, AuthPolicy::enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> RpcResult<pb::AuthDisableResponse> {
        let caller = self.administrator(&request).await?;
        let header = self.change_policy(caller, |policy| Ok(policy.disable())).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> RpcResult<pb::AuthUserAddResponse> {
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request.get_ref();
        let caller = self.administrator(&request).await?;
        let hash = if name.is_empty() || options.is_some_and(|options| options.no_password) {
            None
        } else {
            Some(self.auth.hasher.hash(password, hashed_password).await?)
        };
        let header =
            self.change_policy(caller, |policy| policy.add_user(name, hash.clone())).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> RpcResult<pb::AuthUserGetResponse> {
        let name = &request.get_ref().name;
        let policy = self.read_policy(&request, |rights| rights.name == *name).await?;
        let header = self.current_header()?;
        let roles = policy.user(name)?.roles;
        Ok(Response::new(pb::AuthUserGetResponse { header, roles }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> RpcResult<pb::AuthUserListResponse> {
        let users = self.read_policy(&request, |_| false).await?.names(USER_ATTRIBUTES);
        let response = pb::AuthUserListResponse { header: self.current_header()?, users };
        Ok(self.send(&ClientConnection::of(&request), response).await)
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> RpcResult<pb::AuthUserDeleteResponse> {
        let pb::AuthUserDeleteRequest { name } = request.get_ref();
        let caller = self.administrator(&request).await?;
        let header = self.change_policy(caller, |policy| policy.delete_user(name)).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> RpcResult<pb::AuthUserChangePasswordResponse> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } =
            request.get_ref();
        let caller = self.administrator(&request).await?;
        let hash = self.auth.hasher.hash(password, hashed_password).await?;
        let header =
            self.change_policy(caller, |policy| policy.change_password(name, hash.clone())).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> RpcResult<pb::AuthUserGrantRoleResponse> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.get_ref();
        let caller = self.administrator(&request).await?;
        let header = self.change_policy(caller, |policy| policy.grant_role(user, role)).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> RpcResult<pb::AuthUserRevokeRoleResponse> {
        let pb::AuthUserRevokeRoleRequest { name, role } = request.get_ref();
        let caller = self.administrator(&request).await?;
        let header = self.change_policy(caller, |policy| policy.revoke_role(name, role)).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> RpcResult<pb::AuthRoleAddResponse> {
        let pb::AuthRoleAddRequest { name } = request.get_ref();
        let caller = self.administrator(&request).await?;
        let header = self.change_policy(caller, |policy| policy.add_role(name)).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> RpcResult<pb::AuthRoleGetResponse> {
        let name = &request.get_ref().role;
        let holds_role = |rights: &UserRights| {
            rights.user.as_ref().is_some_and(|user| user.roles.contains(name))
        };
        let mut perm = self.read_policy(&request, holds_role).await?.role(name)?.key_permission;
        if name == ROOT {
            let perm_type = permission::Type::Readwrite.into();
            perm = vec![Permission { perm_type, key: Bytes::new(), range_end: "\0".into() }];
        }
        let response = pb::AuthRoleGetResponse { header: self.current_header()?, perm };
        Ok(self.send(&ClientConnection::of(&request), response).await)
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> RpcResult<pb::AuthRoleListResponse> {
        let roles = self.read_policy(&request, |_| false).await?.names(ROLE_ATTRIBUTES);
        let response = pb::AuthRoleListResponse { header: self.current_header()?, roles };
        Ok(self.send(&ClientConnection::of(&request), response).await)
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> RpcResult<pb::AuthRoleDeleteResponse> {
        let pb::AuthRoleDeleteRequest { role } = request.get_ref();
        let caller = self.administrator(&request).await?;
        let header = self.change_policy(caller, |policy| policy.delete_role(role)).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> RpcResult<pb::AuthRoleGrantPermissionResponse> {
        let pb::AuthRoleGrantPermissionRequest { name, perm } = request.get_ref();
        let caller = self.administrator(&request).await?;
        let header = self
            .change_policy(caller, |policy| policy.grant_permission(name, perm.as_ref()))
            .await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> RpcResult<pb::AuthRoleRevokePermissionResponse> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref();
        let caller = self.administrator(&request).await?;
        let header = self
            .change_policy(caller, |policy| policy.revoke_permission(role, key, range_end))
            .await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}

impl Services {
    /// Returns the latest policy. Fails unless the caller is root, or `is_own` confirms that the
    /// caller asks about its own user or role.
    async fn read_policy<T>(
        &self,
        request: &Request<T>,
        is_own: impl Fn(&UserRights) -> bool,
    ) -> Result<Arc<AuthPolicy>, EtcdError> {
        let mut caller = self.caller(request).accepting_old_token();
        self.auth.catch_up().await?;
        let policy = self.auth.policy().await?;
        let rights = caller.rights_under(&policy)?;
        if !is_own(&rights) {
            rights.check_root()?;
        }
        Ok(policy)
    }

    /// Catches up with the latest users and roles, and returns the caller. Fails unless it is root.
    async fn administrator<T>(&self, request: &Request<T>) -> Result<RpcCaller, EtcdError> {
        let mut caller = self.caller(request).accepting_old_token();
        self.auth.catch_up().await?;
        caller.rights().await?.check_root()?;
        Ok(caller)
    }

    /// Calls `change` with the current policy, and writes the result. Starts over if another member
    /// has changed the policy in the meantime.
    async fn change_policy(
        &self,
        mut caller: RpcCaller,
        change: impl Fn(&AuthPolicy) -> PolicyChange,
    ) -> Result<Option<ResponseHeader>, EtcdError> {
        let _turn = self.auth.changing.lock().await;
        for _ in 0..MAX_ATTEMPTS {
            let policy = self.auth.policy().await?;
            let rights = caller.rights_under(&policy)?;
            rights.check_root()?;
            let changes = change(&policy)?;
            if changes.is_empty() {
                return self.current_header();
            }
            match rights.store.attributes().write(changes).await {
                Ok(()) => return self.current_header(),
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) if error.kind() == ErrorKind::TooLarge => {
                    let text = format!("{error}: revoke the role from some of its users first");
                    return Err(EtcdError::Other(Code::InvalidArgument, text));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(EtcdError::OldAuthRevision)
    }
}
