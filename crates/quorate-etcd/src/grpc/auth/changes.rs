//! The rules for changes of users and roles. Each change becomes one write of attributes.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use tonic::Code;

use super::policy::{AuthPolicy, ROOT, attribute_key, is_valid_range, new_secret};
use crate::database::{
    AUTH_ATTRIBUTE, AuthMode, PASSWORD_ATTRIBUTES, ROLE_ATTRIBUTES, SECRET_ATTRIBUTE,
    USER_ATTRIBUTES,
};
use crate::grpc::error::EtcdError;
use crate::proto::authpb::permission::Type as PermissionType;
use crate::proto::authpb::{Permission, Role, User, UserAddOptions};

pub(super) const MAX_NAME_BYTES: usize = 1_000;

/// The maximum size of one user or role, which is the maximum size of an attribute.
const MAX_RECORD_BYTES: usize = 64 << 10;

/// The maximum total size of all users and roles. It leaves room for the other attributes: the
/// members' URLs and alarms.
const MAX_TOTAL_BYTES: usize = 3 << 20;

/// The bytes that the library adds to each attribute's key and value when it computes the size.
const ATTRIBUTE_OVERHEAD_BYTES: usize = 64;

/// The attribute writes that make up one policy change. A value of `None` deletes the attribute.
/// The list is empty if nothing changes.
pub(super) type PolicyChange = Result<Vec<(Bytes, Option<Bytes>)>, EtcdError>;

impl AuthPolicy {
    pub(super) fn enable(&self) -> PolicyChange {
        if self.mode.is_enabled {
            return Ok(Vec::new());
        }
        let root: User = self.record(USER_ATTRIBUTES, ROOT)?.ok_or(EtcdError::RootUserMissing)?;
        if root.roles.iter().all(|role| role != ROOT) {
            return Err(EtcdError::RootRoleMissing);
        }
        let mode = AuthMode { is_enabled: true, ..self.mode };
        Ok(vec![mode_change(mode), (SECRET_ATTRIBUTE.into(), Some(new_secret()))])
    }

    pub(super) fn disable(&self) -> Vec<(Bytes, Option<Bytes>)> {
        if !self.mode.is_enabled {
            return Vec::new();
        }
        let mode = AuthMode { is_enabled: false, ..self.next_mode() };
        vec![mode_change(mode), (SECRET_ATTRIBUTE.into(), None)]
    }

    /// Adds a user. A user without a password hash can only authenticate with a certificate.
    pub(super) fn add_user(&self, name: &str, hash: Option<Bytes>) -> PolicyChange {
        if name.is_empty() {
            return Err(EtcdError::UserEmpty);
        }
        if self.user(name).is_ok() {
            return Err(EtcdError::UserExists);
        }
        let user = User {
            name: Bytes::copy_from_slice(name.as_bytes()),
            options: Some(UserAddOptions { no_password: hash.is_none() }),
            password: hash.unwrap_or_default(),
            roles: Vec::new(),
        };
        self.put_with_new_password(name, &user)
    }

    pub(super) fn delete_user(&self, name: &str) -> PolicyChange {
        self.protect_root(name == ROOT)?;
        self.user(name)?;
        let deletions = [USER_ATTRIBUTES, PASSWORD_ATTRIBUTES]
            .map(|prefix| (attribute_key(prefix, name), None));
        Ok([mode_change(self.next_mode())].into_iter().chain(deletions).collect())
    }

    pub(super) fn change_password(&self, name: &str, hash: Bytes) -> PolicyChange {
        let user = self.user(name)?;
        if user.options.is_some_and(|options| options.no_password) {
            let text = format!("the user {name:?} has no_password: delete it, and add it again");
            return Err(EtcdError::Other(Code::FailedPrecondition, text));
        }
        self.put_with_new_password(name, &User { password: hash, ..user })
    }

    pub(super) fn grant_role(&self, name: &str, role: &str) -> PolicyChange {
        let mut user = self.user(name)?;
        if role != ROOT {
            self.role(role)?;
        }
        if user.roles.iter().any(|held| held == role) {
            return Ok(Vec::new());
        }
        user.roles.push(role.to_owned());
        user.roles.sort();
        self.put(USER_ATTRIBUTES, name, &user)
    }

    pub(super) fn revoke_role(&self, name: &str, role: &str) -> PolicyChange {
        self.protect_root(name == ROOT && role == ROOT)?;
        let user = without_role(self.user(name)?, role).ok_or(EtcdError::RoleNotGranted)?;
        self.put(USER_ATTRIBUTES, name, &user)
    }

    pub(super) fn add_role(&self, name: &str) -> PolicyChange {
        if name.is_empty() {
            return Err(EtcdError::RoleEmpty);
        }
        if self.role(name).is_ok() {
            return Err(EtcdError::RoleExists);
        }
        let role = Role { name: Bytes::copy_from_slice(name.as_bytes()), ..Role::default() };
        self.put(ROLE_ATTRIBUTES, name, &role)
    }

    /// Deletes a role, and revokes it from all users.
    pub(super) fn delete_role(&self, role: &str) -> PolicyChange {
        self.protect_root(role == ROOT)?;
        self.role(role)?;
        let mut changes =
            vec![mode_change(self.next_mode()), (attribute_key(ROLE_ATTRIBUTES, role), None)];
        for name in self.names(USER_ATTRIBUTES) {
            if let Some(user) = without_role(self.user(&name)?, role) {
                let record = user.encode_to_vec().into();
                changes.push((attribute_key(USER_ATTRIBUTES, &name), Some(record)));
            }
        }
        Ok(changes)
    }

    /// Adds a permission to the role `name`, replacing any of its permissions for the same range.
    pub(super) fn grant_permission(&self, name: &str, new: Option<&Permission>) -> PolicyChange {
        let new = new.ok_or(EtcdError::PermissionNotGiven)?;
        PermissionType::try_from(new.perm_type)
            .map_err(|_| EtcdError::unknown_value("permission type", new.perm_type))?;
        if !is_valid_range(&new.key, &new.range_end) {
            return Err(EtcdError::InvalidAuthManagement);
        }
        let mut role = self.role(name)?;
        role.key_permission.retain(|old| old.key != new.key || old.range_end != new.range_end);
        role.key_permission.push(new.clone());
        role.key_permission.sort_by(|a, b| a.key.cmp(&b.key));
        self.put(ROLE_ATTRIBUTES, name, &role)
    }

    pub(super) fn revoke_permission(&self, name: &str, key: &[u8], end: &[u8]) -> PolicyChange {
        let mut role = self.role(name)?;
        let before = role.key_permission.len();
        role.key_permission
            .retain(|permission| permission.key != key || permission.range_end != end);
        if role.key_permission.len() == before {
            return Err(EtcdError::PermissionNotGranted);
        }
        self.put(ROLE_ATTRIBUTES, name, &role)
    }

    /// Fails for a change that could leave the cluster without an administrator.
    fn protect_root(&self, concerns_root: bool) -> Result<(), EtcdError> {
        if concerns_root && self.mode.is_enabled {
            return Err(EtcdError::InvalidAuthManagement);
        }
        Ok(())
    }

    fn put(&self, prefix: &str, name: &str, record: &impl Message) -> PolicyChange {
        self.put_all([(attribute_key(prefix, name), record.encode_to_vec().into())].into())
    }

    /// Writes a user, and invalidates its tokens even if the hash of the password is unchanged.
    fn put_with_new_password(&self, name: &str, user: &User) -> PolicyChange {
        let revision = Bytes::copy_from_slice(&self.next_mode().revision.to_be_bytes());
        self.put_all(BTreeMap::from([
            (attribute_key(USER_ATTRIBUTES, name), user.encode_to_vec().into()),
            (attribute_key(PASSWORD_ATTRIBUTES, name), revision),
        ]))
    }

    fn put_all(&self, new: BTreeMap<Bytes, Bytes>) -> PolicyChange {
        let others = self.attributes.iter().filter(|(key, _)| !new.contains_key(*key));
        check_limits(others.chain(&new))
            .map_err(|text| EtcdError::Other(Code::InvalidArgument, text))?;
        let puts = new.into_iter().map(|(key, value)| (key, Some(value)));
        Ok([mode_change(self.next_mode())].into_iter().chain(puts).collect())
    }

    fn next_mode(&self) -> AuthMode {
        AuthMode { revision: self.mode.revision + 1, ..self.mode }
    }
}

fn mode_change(mode: AuthMode) -> (Bytes, Option<Bytes>) {
    (AUTH_ATTRIBUTE.into(), Some(mode.encode()))
}

/// Returns the user with `role` removed, or `None` if the user does not have that role.
fn without_role(mut user: User, role: &str) -> Option<User> {
    let before = user.roles.len();
    user.roles.retain(|held| held != role);
    (user.roles.len() < before).then_some(user)
}

/// Returns the kind ("user" or "role") and the name of the record with this attribute key.
fn record_name(key: &[u8]) -> Option<(&'static str, &[u8])> {
    let user = key.strip_prefix(USER_ATTRIBUTES.as_bytes()).map(|name| ("user", name));
    user.or_else(|| key.strip_prefix(ROLE_ATTRIBUTES.as_bytes()).map(|name| ("role", name)))
}

fn check_limits<'a>(all: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Result<(), String> {
    let mut total = 0;
    for (key, value) in all.filter(|(key, _)| key.starts_with(AUTH_ATTRIBUTE.as_bytes())) {
        total += ATTRIBUTE_OVERHEAD_BYTES + key.len() + value.len();
        let Some((kind, name)) = record_name(key) else { continue };
        if name.len() > MAX_NAME_BYTES {
            let bytes = name.len();
            return Err(format!("the name of a {kind} has {bytes} bytes (limit {MAX_NAME_BYTES})"));
        }
        if value.len() > MAX_RECORD_BYTES {
            let name = String::from_utf8_lossy(name);
            let bytes = value.len();
            return Err(format!(
                "the {kind} {name:?} needs {bytes} bytes (limit {MAX_RECORD_BYTES}): split it"
            ));
        }
    }
    if total > MAX_TOTAL_BYTES {
        return Err(format!(
            "the users and roles need {total} bytes (limit {MAX_TOTAL_BYTES}): delete some"
        ));
    }
    Ok(())
}

/// Checks the users and roles among the attributes of a database, and adds a secret for tokens.
///
/// # Errors
///
/// The reason why a record is invalid or too large.
pub fn prepare_restored_users(attributes: &mut BTreeMap<Bytes, Bytes>) -> Result<(), String> {
    check_limits(attributes.iter())?;
    for (key, value) in &*attributes {
        let Some((kind, name)) = record_name(key) else { continue };
        let is_valid = match kind {
            "user" => User::decode(value.clone()).is_ok(),
            _ => Role::decode(value.clone()).is_ok(),
        };
        if !is_valid || str::from_utf8(name).is_err() {
            return Err(format!("the {kind} {:?} is corrupt", String::from_utf8_lossy(name)));
        }
    }
    if AuthMode::decode(attributes.get(AUTH_ATTRIBUTE.as_bytes())).is_enabled {
        attributes.insert(SECRET_ATTRIBUTE.into(), new_secret());
    }
    Ok(())
}
