//! JSON web tokens with the claims of etcd: `username`, `revision` and `exp`.
//!
//! This program adds the claim `login`, which becomes invalid when the user's password changes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation};
use quorate_tcp::internals::{find_key, parse_sections};
use serde_json::{Value, json};
use tokio_rustls::rustls::pki_types::PrivateSec1KeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tonic::Code;

use super::policy::{AuthPolicy, UserRights};
use crate::grpc::error::EtcdError;

const METHODS: &str = "HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256, \
                       ES384 or EdDSA";

/// The keys with which a member signs and verifies JSON web tokens.
pub struct JwtKeys {
    algorithm: Algorithm,
    /// The signing key, or `None` if another program issues the tokens.
    private: Option<EncodingKey>,
    public: DecodingKey,
    validation: Validation,
    ttl: Duration,
}

impl JwtKeys {
    /// Parses the keys for a signing method, such as `RS256`. All keys are PEM, except for HMAC.
    ///
    /// # Errors
    ///
    /// If the method is unknown, if there is no key, or if the keys are invalid or do not match.
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        ttl: Duration,
    ) -> Result<Self> {
        let Ok(algorithm) = method.parse::<Algorithm>() else {
            bail!("sign-method is {method:?}: it must be {METHODS}");
        };
        let invalid = |name: &str| format!("{name} is not a key for {method}");
        let private = private.map(|key| private_key(algorithm, key).context(invalid("priv-key")));
        let private = private.transpose()?;
        // HMAC has no public key, and its secret is not in the PEM format.
        let public = public.filter(|_| algorithm.family() != AlgorithmFamily::Hmac);
        let public = public.map(|file| only_key(file, "PUBLIC KEY").context(invalid("pub-key")));
        let public = match (algorithm.family(), &public.transpose()?, &private) {
            (AlgorithmFamily::Hmac, _, Some(key)) => DecodingKey::from_secret(key.as_bytes()),
            (AlgorithmFamily::Rsa, Some(key), _) => DecodingKey::from_rsa_pem(key),
            (AlgorithmFamily::Ec, Some(key), _) => DecodingKey::from_ec_pem(key),
            (AlgorithmFamily::Ed, Some(key), _) => DecodingKey::from_ed_pem(key),
            (_, _, Some(key)) => {
                let jwk = Jwk::from_encoding_key(key, algorithm).context(invalid("priv-key"))?;
                DecodingKey::from_jwk(&jwk)
            }
            (_, _, None) => bail!("{method} has no key: set priv-key"),
        };
        let public = public.context(invalid("pub-key"))?;

        let mut validation = Validation::new(algorithm);
        validation.leeway = 0;
        validation.validate_nbf = true;
        validation.validate_aud = false;
        let keys = Self { algorithm, private, public, validation, ttl };
        if keys.private.is_some() {
            // Sign and verify one token, to detect keys that do not match.
            let probe = keys.sign(&json!({ "exp": u64::MAX })).ok().context(invalid("priv-key"))?;
            keys.decode(probe.as_bytes()).context("pub-key does not belong to priv-key")?;
        }
        Ok(keys)
    }

    pub(super) fn claims(&self, policy: &AuthPolicy, now_ms: u64, name: &str) -> Value {
        json!({
            "username": name,
            "revision": policy.mode.revision,
            "exp": Duration::from_millis(now_ms).saturating_add(self.ttl).as_secs(),
            "login": login_claim(policy, name),
        })
    }

    pub(super) fn sign(&self, claims: &Value) -> Result<String, EtcdError> {
        let Some(key) = &self.private else {
            let text = "this member only verifies tokens: add priv-key to auth-token";
            return Err(EtcdError::Other(Code::FailedPrecondition, text.to_owned()));
        };
        jsonwebtoken::encode(&Header::new(self.algorithm), claims, key)
            .map_err(|error| EtcdError::Other(Code::Internal, format!("cannot sign: {error}")))
    }

    /// Verifies `token`, and returns its user's rights.
    ///
    /// A token with an outdated auth revision is normally rejected. If `accepts_old` is set, the
    /// token stays valid as long as its `login` claim matches, so changes to roles or to other
    /// users do not affect it.
    pub(super) fn verify(
        &self,
        policy: &AuthPolicy,
        token: &[u8],
        accepts_old: bool,
    ) -> Result<Arc<UserRights>, EtcdError> {
        let claims = self.decode(token).ok_or(EtcdError::InvalidToken)?;
        let user = claims["username"].as_str().zip(claims["revision"].as_u64());
        let (name, revision) = user.ok_or(EtcdError::InvalidToken)?;

        // A token that another program has issued has no `login` claim.
        let is_same_login = claims.get("login").map(|claim| *claim == login_claim(policy, name));
        if revision < policy.mode.revision && !(accepts_old && is_same_login == Some(true)) {
            return Err(EtcdError::OldAuthRevision);
        }
        if is_same_login == Some(false) {
            return Err(EtcdError::InvalidToken);
        }
        policy.rights(name)
    }

    fn decode(&self, token: &[u8]) -> Option<Value> {
        Some(jsonwebtoken::decode(token, &self.public, &self.validation).ok()?.claims)
    }
}

impl fmt::Debug for JwtKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JwtKeys").field("algorithm", &self.algorithm).finish_non_exhaustive()
    }
}

fn login_claim(policy: &AuthPolicy, name: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(policy.login_id(name))
}

/// Returns the only key whose label has this end, or else the first certificate, in a clean form.
fn only_key(file: &[u8], label_end: &str) -> Result<Vec<u8>> {
    let sections = parse_sections(file).map_err(|problem| anyhow!("the file {problem}"))?;
    let key = find_key(&sections, label_end).map_err(|problem| anyhow!("the file {problem}"))?;
    let certificate = sections.iter().find(|section| section.tag() == "CERTIFICATE");
    let key = key.or(certificate);
    Ok(key.with_context(|| format!("the file has no section {label_end}"))?.to_string().into())
}

fn private_key(algorithm: Algorithm, file: &[u8]) -> Result<EncodingKey> {
    let key = || only_key(file, "PRIVATE KEY");
    Ok(match algorithm.family() {
        AlgorithmFamily::Hmac if file.is_empty() => bail!("the file is empty"),
        AlgorithmFamily::Hmac => EncodingKey::from_secret(file)?,
        AlgorithmFamily::Rsa => EncodingKey::from_rsa_pem(&key()?)?,
        AlgorithmFamily::Ed => EncodingKey::from_ed_pem(&key()?)?,
        // `openssl ecparam` writes SEC 1, and `jsonwebtoken` reads only PKCS #8.
        AlgorithmFamily::Ec => match PrivateSec1KeyDer::from_pem_slice(&key()?) {
            Ok(key) => {
                let curve = if algorithm == Algorithm::ES256 {
                    &ECDSA_P256_SHA256_FIXED_SIGNING
                } else {
                    &ECDSA_P384_SHA384_FIXED_SIGNING
                };
                let pair = EcdsaKeyPair::from_private_key_der(curve, key.secret_sec1_der())?;
                EncodingKey::from_ec_der(pair.to_pkcs8v1()?.as_ref())
            }
            Err(_) => EncodingKey::from_ec_pem(&key()?)?,
        },
    })
}
