//! The settings of tokens and passwords.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_etcd::grpc::{AuthSettings, JwtKeys};

use super::values::{SettingValues, parse_duration};

const DEFAULT_TTL: Duration = Duration::from_secs(300);
const DEFAULT_COST: u32 = 10;

const JWT_OPTIONS: [&str; 4] = ["sign-method", "priv-key", "pub-key", "ttl"];

pub(super) fn auth_settings(values: &SettingValues) -> Result<AuthSettings> {
    let mut bcrypt_cost = values.number("bcrypt-cost")?;
    if !(4..=31).contains(&bcrypt_cost) {
        // This is only a warning, because etcd also starts with an invalid cost.
        tracing::warn!("bcrypt-cost is {bcrypt_cost}, which is not 4 to 31: using {DEFAULT_COST}");
        bcrypt_cost = DEFAULT_COST;
    }
    let token_ttl = match values.number("auth-token-ttl")? {
        0 => DEFAULT_TTL,
        seconds => Duration::from_secs(seconds),
    };
    let mut parts = values.list("auth-token");
    let jwt = match parts.next().unwrap_or_default() {
        "simple" => None,
        "jwt" => Some(Arc::new(jwt_keys(parts).context("auth-token")?)),
        other => bail!("auth-token begins with {other:?}: it must begin with simple or jwt"),
    };
    Ok(AuthSettings { jwt, token_ttl, bcrypt_cost })
}

fn jwt_keys<'a>(parts: impl Iterator<Item = &'a str>) -> Result<JwtKeys> {
    let mut options = BTreeMap::new();
    for part in parts {
        let option = part.split_once('=').filter(|(name, _)| JWT_OPTIONS.contains(name));
        let valid = JWT_OPTIONS.join(", ");
        let (name, value) =
            option.with_context(|| format!("{part:?} must be NAME=VALUE, with one of {valid}"))?;
        ensure!(options.insert(name, value).is_none(), "{name} is set twice");
    }
    options.retain(|_, value| !value.is_empty());
    let read = |name| {
        let read = |path| std::fs::read(path).with_context(|| format!("cannot read {name} {path}"));
        options.get(name).copied().map(read).transpose()
    };
    let ttl = match options.get("ttl") {
        Some(text) => {
            let invalid = || format!("ttl is {text:?}: it must be a duration of at least 1s");
            let ttl = parse_duration(text).with_context(invalid)?;
            ensure!(ttl.as_secs() > 0, invalid());
            ttl
        }
        None => DEFAULT_TTL,
    };
    let method = options.get("sign-method").copied().unwrap_or_default();
    JwtKeys::new(method, read("priv-key")?.as_deref(), read("pub-key")?.as_deref(), ttl)
}
