//! `cors` and `host-whitelist`, which limit what the pages in a browser can do with the HTTP APIs.
//!
//! As in etcd, a request from an origin that `cors` does not allow still runs. The browser only
//! hides the response from the page.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN, VARY,
};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, StatusCode};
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
    pub(crate) fn new(values: &SettingValues) -> Self {
        let allowed = |name| {
            let items: Vec<String> = values.list(name).map(String::from).collect();
            (!items.is_empty() && items.iter().all(|item| item != "*")).then_some(items)
        };
        Self { origins: allowed("cors"), hosts: allowed("host-whitelist") }
    }

    /// Wraps `routes` with the checks for `cors` and `host-whitelist`.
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

    /// Returns the origin that may read the response.
    fn allowed_origin(&self, request: &Request) -> Option<HeaderValue> {
        let Some(origins) = &self.origins else { return Some(HeaderValue::from_static("*")) };
        let origin = request.headers().get(ORIGIN)?;
        origins.iter().any(|allowed| origin == allowed).then(|| origin.clone())
    }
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
    if access.origins.is_some() {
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
