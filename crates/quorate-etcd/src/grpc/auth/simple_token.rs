//! Simple tokens: the time of the login and the name of the user, with a signature.
//!
//! Any member can verify a token from its signature alone, so a login writes nothing. Using a token
//! extends its lifetime, but as in etcd, only at the member that serves the call.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use parking_lot::Mutex;

use super::policy::{AuthPolicy, UserRights};
use crate::grpc::error::EtcdError;

const SIGNATURE_BYTES: usize = 32;

/// The maximum number of tokens in each table of [`TokenUses`]. A full table takes 5 MiB.
const MAX_TOKENS: usize = 100_000;

type TokenSignature = [u8; SIGNATURE_BYTES];

pub(super) struct SimpleTokens {
    ttl_ms: u64,
    uses: Mutex<TokenUses>,
}

impl SimpleTokens {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl_ms: ttl.as_millis().try_into().unwrap_or(u64::MAX), uses: Mutex::default() }
    }

    pub(super) fn issue(policy: &AuthPolicy, now_ms: u64, name: &str) -> String {
        let time = now_ms.to_be_bytes();
        let token = [policy.sign(name, &time).as_ref(), &time, name.as_bytes()].concat();
        BASE64_URL_SAFE_NO_PAD.encode(token)
    }

    /// Verifies `token`, extends its lifetime, and returns its user's rights.
    pub(super) fn verify(
        &self,
        policy: &AuthPolicy,
        now_ms: u64,
        token: &[u8],
    ) -> Result<Arc<UserRights>, EtcdError> {
        let token = BASE64_URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
        let split = || {
            let (signature, rest) = token.split_first_chunk::<SIGNATURE_BYTES>()?;
            let (time, name) = rest.split_first_chunk::<8>()?;
            Some((signature, time, str::from_utf8(name).ok()?))
        };
        let (signature, time, name) = split().ok_or(EtcdError::InvalidToken)?;

        // Building the rights can be slow, so reject a forged or expired token first.
        if verify_slices_are_equal(policy.sign(name, time).as_ref(), signature).is_err() {
            return Err(EtcdError::InvalidToken);
        }
        let issued_ms = u64::from_be_bytes(*time);
        let is_live = self.uses.lock().extend(now_ms, *signature, issued_ms, self.ttl_ms);
        if !is_live {
            return Err(EtcdError::InvalidToken);
        }
        policy.rights(name)
    }
}

/// The time at which this member has last seen each token.
///
/// The TTL of a token that is in neither table counts from its login.
#[derive(Debug, Default)]
pub struct TokenUses {
    recent: HashMap<TokenSignature, u64>,
    /// The previous content of `recent`. Once per TTL, or when `recent` is full, `recent` replaces
    /// this table and starts empty again.
    older: HashMap<TokenSignature, u64>,
    moved_at_ms: u64,
}

impl TokenUses {
    /// Records the use of a token. Returns `false` instead if it has expired.
    pub fn extend(
        &mut self,
        now_ms: u64,
        token: TokenSignature,
        issued_ms: u64,
        ttl_ms: u64,
    ) -> bool {
        let used_ms = self.recent.get(&token).or_else(|| self.older.get(&token)).copied();
        if now_ms.saturating_sub(issued_ms.max(used_ms.unwrap_or(0))) >= ttl_ms {
            return false;
        }
        if self.recent.len() >= MAX_TOKENS || now_ms.abs_diff(self.moved_at_ms) >= ttl_ms {
            self.older = std::mem::take(&mut self.recent);
            self.moved_at_ms = now_ms;
        }
        self.recent.insert(token, now_ms);
        true
    }
}
