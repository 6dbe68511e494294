//! The users and roles at one position of the log, and the rights that follow from them.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use aws_lc_rs::hmac;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use quorate::{Access, KeyRange, Store};
use tonic::Code;

use crate::database::{
    AUTH_ATTRIBUTE, AuthMode, PASSWORD_ATTRIBUTES, ROLE_ATTRIBUTES, SECRET_ATTRIBUTE,
    USER_ATTRIBUTES,
};
use crate::grpc::ClientConnection;
use crate::grpc::error::EtcdError;
use crate::proto::authpb::permission::Type as PermissionType;
use crate::proto::authpb::{Permission, Role, User};

/// The name of the user that authentication requires, and of the role that allows everything.
pub(super) const ROOT: &str = "root";

/// The approximate size limit of the cache of rights.
///
/// The cache can outgrow the attributes, because each user has its own copy of a shared role.
const MAX_CACHED_BYTES: usize = 32 << 20;

/// The approximate memory overhead of one cached user, or of one permission in an [`Access`].
const ITEM_OVERHEAD_BYTES: usize = 256;

/// A snapshot of the attributes that define authentication. Users and roles stay encoded until they
/// are needed.
pub(in crate::grpc) struct AuthPolicy {
    pub(super) mode: AuthMode,
    pub(super) attributes: BTreeMap<Bytes, Bytes>,
    secret: hmac::Key,
    store: Store,
    /// The rights of every caller while authentication is off.
    pub(super) unlimited: Arc<UserRights>,
    cache: Mutex<RightsCache>,
    /// The result of [`Self::enabled_if_possible`], if it differs from this policy.
    enabled: OnceLock<Option<Arc<Self>>>,
}

/// The rights of the users that have made calls.
#[derive(Default)]
struct RightsCache {
    by_user: HashMap<String, Arc<UserRights>>,
    /// The estimated memory of `by_user`.
    bytes: usize,
}

impl AuthPolicy {
    pub(super) fn new(store: Store, attributes: BTreeMap<Bytes, Bytes>) -> Self {
        let mode = attributes.get(AUTH_ATTRIBUTE.as_bytes());
        let secret = attributes.get(SECRET_ATTRIBUTE.as_bytes()).cloned();
        Self {
            mode: AuthMode::decode(mode),
            secret: hmac::Key::new(hmac::HMAC_SHA256, &secret.unwrap_or_else(new_secret)),
            unlimited: Arc::new(UserRights::new(&store, mode, "", None, None)),
            cache: Mutex::default(),
            enabled: OnceLock::new(),
            store,
            attributes,
        }
    }

    /// Returns this policy as it would be after `auth enable`. Returns `self` if authentication is
    /// already on, or cannot be turned on.
    pub(super) fn enabled_if_possible(self: Arc<Self>) -> Arc<Self> {
        let enabled = self.enabled.get_or_init(|| {
            let changes = self.enable().ok().filter(|changes| !changes.is_empty())?;
            let mut attributes = self.attributes.clone();
            attributes.extend(changes.into_iter().filter_map(|(key, value)| Some((key, value?))));
            Some(Arc::new(Self::new(self.store.clone(), attributes)))
        });
        enabled.clone().unwrap_or(self)
    }

    /// Returns the bcrypt hash of a user, which is empty if the user cannot log in.
    pub(super) fn password_hash(&self, name: &str) -> Result<Bytes, EtcdError> {
        let user: Option<User> = self.record(USER_ATTRIBUTES, name)?;
        let user = user.filter(|user| !user.options.is_some_and(|options| options.no_password));
        Ok(user.map_or_default(|user| user.password))
    }

    pub(super) fn user(&self, name: &str) -> Result<User, EtcdError> {
        self.record(USER_ATTRIBUTES, name)?.ok_or(EtcdError::UserNotFound)
    }

    pub(super) fn role(&self, name: &str) -> Result<Role, EtcdError> {
        self.record(ROLE_ATTRIBUTES, name)?.ok_or(EtcdError::RoleNotFound)
    }

    pub(super) fn record<M: Message + Default>(
        &self,
        prefix: &str,
        name: &str,
    ) -> Result<Option<M>, EtcdError> {
        let value = self.attributes.get(&attribute_key(prefix, name));
        value.map(|value| M::decode(value.clone())).transpose().map_err(|error| {
            EtcdError::Other(Code::Internal, format!("{prefix}{name} is corrupt: {error}"))
        })
    }

    /// Returns the names of all users or all roles, in order.
    pub(super) fn names(&self, prefix: &str) -> Vec<String> {
        let names = self.attributes.keys().filter_map(|key| key.strip_prefix(prefix.as_bytes()));
        names.map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    }

    /// Returns the rights of a user. An unknown user has no permissions.
    pub(super) fn rights(&self, name: &str) -> Result<Arc<UserRights>, EtcdError> {
        if let Some(rights) = self.cache.lock().by_user.get(name) {
            return Ok(Arc::clone(rights));
        }

        let user: Option<User> = self.record(USER_ATTRIBUTES, name)?;
        let roles = user.as_ref().map_or(&[][..], |user| &user.roles);
        let mut access = Access::none();
        let mut bytes = 4 * ITEM_OVERHEAD_BYTES + 2 * name.len();
        for role_name in roles {
            let role: Role = self.record(ROLE_ATTRIBUTES, role_name)?.unwrap_or_default();
            bytes += 4 * role.encoded_len() + (role.key_permission.len() + 1) * ITEM_OVERHEAD_BYTES;
            access = role.key_permission.into_iter().fold(access, add_permission);
        }
        let access = roles.iter().all(|role| role != ROOT).then_some(access);
        let mode = self.attributes.get(AUTH_ATTRIBUTE.as_bytes());
        let rights = UserRights::new(&self.store, mode, name, user, access);
        let rights = Arc::new(UserRights { login_id: self.login_id(name), ..rights });

        if rights.user.is_some() {
            let mut cache = self.cache.lock();
            if cache.bytes + bytes > MAX_CACHED_BYTES {
                *cache = RightsCache::default();
            }
            cache.by_user.insert(name.to_owned(), Arc::clone(&rights));
            cache.bytes += bytes;
        }
        Ok(rights)
    }

    /// Returns a value that identifies the user's current logins. It changes whenever those logins
    /// become invalid, for example after a password change.
    pub(super) fn login_id(&self, name: &str) -> Vec<u8> {
        self.sign(name, b"login").as_ref().to_vec()
    }

    /// Signs `data` for a user, without decoding a record.
    ///
    /// The signature changes when the secret changes, when the user is added or deleted, and when
    /// the password of the user is set, even to an earlier value.
    pub(super) fn sign(&self, name: &str, data: &[u8]) -> hmac::Tag {
        let attribute = |prefix| self.attributes.get(&attribute_key(prefix, name));
        let exists = [u8::from(attribute(USER_ATTRIBUTES).is_some())];
        let revision = attribute(PASSWORD_ATTRIBUTES).map_or(&[][..], |revision| revision);
        let mut context = hmac::Context::with_key(&self.secret);
        for part in [name.as_bytes(), &exists, revision, data] {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
        context.sign()
    }
}

/// What a caller may do under one policy.
pub(in crate::grpc) struct UserRights {
    /// A store handle that allows only the user's key ranges. Writes through it fail if the policy
    /// has changed.
    pub(in crate::grpc) store: Store,
    pub(super) name: String,
    /// The user's record. `None` if the user does not exist, or authentication is off.
    pub(super) user: Option<User>,
    /// The key ranges that the user may read or write. `None` allows everything.
    pub(super) access: Option<Access>,
    /// See [`AuthPolicy::login_id`]. Empty while authentication is off.
    pub(super) login_id: Vec<u8>,
}

impl UserRights {
    fn new(
        store: &Store,
        mode: Option<&Bytes>,
        name: &str,
        user: Option<User>,
        access: Option<Access>,
    ) -> Self {
        // Grant maintenance access to every user. Each put reads the alarms, and reading these
        // attributes requires that access. The services separately check that only root performs
        // other maintenance.
        let enforced = access.clone().map_or_else(Access::all, Access::maintenance);
        let store = store.restricted(enforced.only_while(AUTH_ATTRIBUTE, mode.cloned()));
        let store = store.with_share(name.to_owned());
        Self { store, name: name.to_owned(), user, access, login_id: Vec::new() }
    }

    /// Returns rights whose writes count against `connection`'s share of the node's capacity.
    ///
    /// This applies only to a caller without a user. Otherwise the rights are returned unchanged,
    /// because each user already has its own share.
    pub(super) fn for_connection(self: Arc<Self>, connection: &ClientConnection) -> Arc<Self> {
        if !self.name.is_empty() || self.access.is_some() {
            return self;
        }
        let store = self.store.with_share(connection.id());
        Arc::new(Self {
            store,
            name: String::new(),
            user: None,
            access: None,
            login_id: Vec::new(),
        })
    }

    pub(in crate::grpc) fn check_root(&self) -> Result<(), EtcdError> {
        match (&self.access, &self.user) {
            (None, _) => Ok(()),
            (Some(_), None) => Err(EtcdError::UserNotFound),
            (Some(_), Some(_)) => Err(EtcdError::PermissionDenied),
        }
    }

    pub(in crate::grpc) fn check_read(&self, range: &KeyRange) -> Result<(), EtcdError> {
        self.check(|access| access.can_read(range))
    }

    pub(in crate::grpc) fn check_read_write(&self, range: &KeyRange) -> Result<(), EtcdError> {
        self.check(|access| access.can_read(range) && access.can_write(range))
    }

    fn check(&self, allows: impl FnOnce(&Access) -> bool) -> Result<(), EtcdError> {
        if self.access.as_ref().is_none_or(allows) {
            Ok(())
        } else {
            Err(EtcdError::PermissionDenied)
        }
    }
}

/// Adds `permission` to `access`. Tolerates an empty key or an empty range, both of which can occur
/// in a snapshot from etcd 3.4.
fn add_permission(access: Access, permission: Permission) -> Access {
    let Permission { perm_type, key, range_end } = permission;
    let key = if key.is_empty() && !range_end.is_empty() { Bytes::from_static(&[0]) } else { key };
    if !is_valid_range(&key, &range_end) {
        return access;
    }
    let range = KeyRange::from_etcd(key, range_end);
    match PermissionType::try_from(perm_type) {
        Ok(PermissionType::Read) => access.read(range),
        Ok(PermissionType::Write) => access.write(range),
        Ok(PermissionType::Readwrite) => access.read_write(range),
        Err(_) => access,
    }
}

pub(super) fn is_valid_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (matches!(range_end, [] | [0]) || key < range_end)
}

pub(super) fn attribute_key(prefix: &str, name: &str) -> Bytes {
    [prefix, name].concat().into()
}

pub(super) fn new_secret() -> Bytes {
    let mut secret = [0; 32];
    aws_lc_rs::rand::fill(&mut secret).expect("the system provides random numbers");
    Bytes::copy_from_slice(&secret)
}
