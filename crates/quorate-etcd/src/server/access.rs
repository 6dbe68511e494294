//! `cors` and `host-whitelist`, which limit what the pages in a browser can do with the HTTP APIs.
//!
//! etcd runs a request from any origin, and the browser at most hides the response. This program
//! refuses a request with the header `Origin` unless `cors` allows it. Browsers send that header
//! with each request that can write, and etcd's clients send none. An origin that equals the host
//! has no exception: the member serves no page, and DNS rebinding gives a foreign page that origin.

use std::sync::Arc;

use anyhow::{Context, Result};
use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN, VARY,
};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};

use crate::settings::SettingValues;

/// The origins and host names with which a browser may use the member. In either field, `None`
/// allows all.
#[derive(Clone, Debug)]
pub(crate) struct BrowserAccess {
    origins: Option<Vec<String>>,
    hosts: Option<Vec<String>>,
}

impl BrowserAccess {
    pub(crate) fn new(values: &SettingValues) -> Result<Self> {
        let has_star = |name| values.list(name).any(|item| item == "*");
        let origins = values.list("cors").map(parse_origin).collect::<Result<_>>()?;
        let hosts = Vec::from_iter(values.list("host-whitelist").map(String::from));
        Ok(Self {
            origins: (!has_star("cors")).then_some(origins),
            hosts: (!hosts.is_empty() && !has_star("host-whitelist")).then_some(hosts),
        })
    }

    /// Wraps all routes of a port, so that they refuse the origins that `cors` does not allow.
    pub(super) fn refuse_foreign_origins(&self, routes: Router) -> Router {
        routes.layer(from_fn_with_state(Arc::new(self.clone()), check_origin))
    }

    /// Wraps the HTTP APIs with the check for `host-whitelist`, and with the headers of CORS.
    pub(super) fn protect(&self, routes: Router, has_tls: bool) -> Router {
        // Skip the host check with TLS. The check protects against DNS rebinding, and with TLS the
        // browser detects that attack itself, because the certificate does not match the host name.
        let hosts = self.hosts.clone().filter(|_| !has_tls);
        let access = Self { origins: self.origins.clone(), hosts };
        routes.layer(from_fn_with_state(Arc::new(access), check_request))
    }

    fn allows_host(&self, request: &Request) -> bool {
        let Some(hosts) = &self.hosts else { return true };
        let header = || Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok();
        let Some(authority) = request.uri().authority().cloned().or_else(header) else {
            return false;
        };
        let name = authority.host().trim_matches(['[', ']']);
        hosts.iter().any(|host| host.trim_matches(['[', ']']).eq_ignore_ascii_case(name))
    }

    /// Returns the origin that may send the request and read the response.
    fn allowed_origin(&self, request: &Request) -> Option<HeaderValue> {
        let Some(origins) = &self.origins else { return Some(HeaderValue::from_static("*")) };
        let origin = request.headers().get(ORIGIN)?;
        origins.iter().any(|allowed| origin == allowed).then(|| origin.clone())
    }
}

/// Parses an item of `cors`. Fails for an item that can match no request.
fn parse_origin(typed: &str) -> Result<String> {
    let origin = as_sent_by_browsers(typed);
    // A page that is a local file has the origin `null`.
    let is_valid = matches!(&*origin, "*" | "null") || origin_of(&origin).as_ref() == Some(&origin);
    is_valid.then_some(origin).with_context(|| {
        format!(
            "cors has {typed:?}, which is no origin: write SCHEME://HOST or SCHEME://HOST:PORT, \
             such as https://app.example, or only * for all origins"
        )
    })
}

/// Returns the scheme, the host and the port of a URL, unless the host is a pattern.
fn origin_of(url: &str) -> Option<String> {
    let url = Uri::try_from(url).ok()?;
    let host = url.host().filter(|host| !host.is_empty() && !host.contains('*'))?;
    let port = url.port_u16().map_or_default(|port| format!(":{port}"));
    Some(format!("{}://{host}{port}", url.scheme()?))
}

/// Returns an origin in lower case, and without a final slash or the default port of its scheme.
fn as_sent_by_browsers(typed: &str) -> String {
    let origin = typed.trim_end_matches('/').to_ascii_lowercase();
    let default_port = if origin.starts_with("https://") { ":443" } else { ":80" };
    origin.strip_suffix(default_port).unwrap_or(&origin).to_owned()
}

async fn check_origin(
    State(access): State<Arc<BrowserAccess>>,
    request: Request,
    next: Next,
) -> Response {
    if request.headers().contains_key(ORIGIN) && access.allowed_origin(&request).is_none() {
        let text =
            "the header Origin is not in cors: add the origin there, as SCHEME://HOST:PORT\n";
        return (StatusCode::FORBIDDEN, text).into_response();
    }
    next.run(request).await
}

async fn check_request(
    State(access): State<Arc<BrowserAccess>>,
    request: Request,
    next: Next,
) -> Response {
    if !access.allows_host(&request) {
        let text = "the header Host is not in host-whitelist: add the name there, or use TLS\n";
        return (StatusCode::MISDIRECTED_REQUEST, text).into_response();
    }
    let origin = access.allowed_origin(&request);
    let is_preflight = request.method() == Method::OPTIONS;
    let mut response = if is_preflight { Response::default() } else { next.run(request).await };
    let headers = response.headers_mut();
    if access.origins.as_ref().is_some_and(|origins| !origins.is_empty()) {
        headers.insert(VARY, HeaderValue::from_static("origin"));
    }
    if let Some(origin) = origin {
        let methods = "POST, GET, OPTIONS, PUT, DELETE";
        let names = "accept, content-type, authorization";
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(methods));
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(names));
    }
    response
}
