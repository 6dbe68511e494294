//! The parts of the v2 API that describe the cluster, and change its members.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::error::{AUTH_IS_ON, break_connection};
use super::{V2Api, media_type};
use crate::grpc::{lacks_user, visible_leader};
use crate::proto::etcdserverpb as pb;
use crate::request_body::RequestBody;

/// The size of the largest request that adds or moves a member.
const MAX_BODY_BYTES: usize = 64 << 10;

type MembersResult = Result<Response, MembersError>;

pub(super) fn routes() -> Router<Arc<V2Api>> {
    Router::new()
        .route("/v2/members", get(list).post(add))
        .route("/v2/members/", get(list).post(add))
        .route("/v2/members/leader", get(leader))
        .route("/v2/members/{id}", axum::routing::delete(remove).put(update))
        .route("/v2/machines", get(machines))
        .route("/v2/stats/self", get(own_statistics))
        .route("/v2/stats/leader", get(leader_statistics))
        .route("/v2/auth/enable", get(auth_status))
}

async fn list(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    let members: Vec<_> = read_members(&api, request).await?.iter().map(member_json).collect();
    Ok(api.with_status_headers(reply(StatusCode::OK, &json!({ "members": members }))))
}

async fn leader(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    let members = read_members(&api, request).await?;
    let id = visible_leader(&api.node.status()).map(quorate::NodeId::get);
    let Some(leader) = members.iter().find(|member| Some(member.id) == id) else {
        return Err(MembersError(StatusCode::SERVICE_UNAVAILABLE, "During election".into()));
    };
    Ok(api.with_status_headers(reply(StatusCode::OK, &member_json(leader))))
}

async fn add(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    let mut cluster = api.calls_for(&request).cluster();
    let add = pb::MemberAddRequest { peer_urls: peer_urls(request).await?, is_learner: false };
    let member = cluster.member_add(add).await?.into_inner().member.unwrap_or_default();
    Ok(api.with_status_headers(reply(StatusCode::CREATED, &member_json(&member))))
}

async fn remove(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    let mut cluster = api.calls_for(&request).cluster();
    let id = member_id(&request)?;
    cluster.member_remove(pb::MemberRemoveRequest { id }).await?;
    Ok(api.with_status_headers(StatusCode::NO_CONTENT.into_response()))
}

async fn update(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    let mut cluster = api.calls_for(&request).cluster();
    let id = member_id(&request)?;
    let peer_urls = peer_urls(request).await?;
    cluster.member_update(pb::MemberUpdateRequest { id, peer_urls }).await?;
    Ok(api.with_status_headers(StatusCode::NO_CONTENT.into_response()))
}

async fn machines(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    let members = read_members(&api, request).await?;
    let mut urls: Vec<_> = members.into_iter().flat_map(|member| member.client_urls).collect();
    urls.sort();
    Ok(urls.join(", ").into_response())
}

/// Returns the fields from which scripts and clients learn the leader. `/metrics` has the counters.
async fn own_statistics(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    // Read the members only as an access check: the read fails while authentication is on.
    read_members(&api, request).await?;
    let status = api.node.status();
    let leader = visible_leader(&status);
    let body = json!({
        "name": status.name,
        "id": hex(status.id.get()),
        "state": if leader == Some(status.id) { "StateLeader" } else { "StateFollower" },
        "leaderInfo": { "leader": leader.map_or_default(|id| hex(id.get())) },
    });
    Ok(reply(StatusCode::OK, &body))
}

/// Succeeds only on the leader, which is how load balancers find it.
async fn leader_statistics(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    let members = read_members(&api, request).await?;
    let status = api.node.status();
    if visible_leader(&status) != Some(status.id) {
        return Err(MembersError(StatusCode::FORBIDDEN, "not current leader".into()));
    }
    let followers = members.iter().filter(|member| member.id != status.id.get());
    let followers: Value =
        Value::Object(followers.map(|member| (hex(member.id), json!({}))).collect());
    Ok(reply(StatusCode::OK, &json!({ "leader": hex(status.id.get()), "followers": followers })))
}

async fn auth_status(State(api): State<Arc<V2Api>>, request: Request) -> MembersResult {
    let is_enabled = match read_members(&api, request).await {
        Ok(_) => false,
        Err(MembersError(StatusCode::UNAUTHORIZED, _)) => true,
        Err(error) => return Err(error),
    };
    Ok(reply(StatusCode::OK, &json!({ "enabled": is_enabled })))
}

async fn read_members(api: &V2Api, request: Request) -> Result<Vec<pb::Member>, MembersError> {
    let mut cluster = api.calls_for(&request).cluster();
    let list = cluster.member_list(pb::MemberListRequest { linearizable: false }).await?;
    Ok(list.into_inner().members)
}

fn member_id(request: &Request) -> Result<u64, MembersError> {
    let id = request.uri().path().rsplit('/').next().unwrap_or("");
    u64::from_str_radix(id, 16)
        .map_err(|_| MembersError(StatusCode::NOT_FOUND, format!("No such member: {id}")))
}

async fn peer_urls(request: Request) -> Result<Vec<String>, MembersError> {
    let media_type = media_type(request.headers());
    // Require JSON, because a web page can send other content types without a CORS preflight
    // request.
    if !media_type.eq_ignore_ascii_case("application/json") {
        let message = format!("Bad Content-Type {media_type}, accept application/json");
        return Err(MembersError(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    let invalid = |message| MembersError(StatusCode::BAD_REQUEST, message);
    let body = RequestBody::new(request.into_body(), MAX_BODY_BYTES).read_all().await;
    let body = body.map_err(|error| invalid(error.message().to_owned()))?;
    let urls = serde_json::from_slice(&body).and_then(|body: Value| {
        serde_json::from_value(body.get("peerURLs").cloned().unwrap_or_default())
    });
    urls.map_err(|error| invalid(format!("the body must have the list peerURLs: {error}")))
}

fn member_json(member: &pb::Member) -> Value {
    json!({
        "id": hex(member.id),
        "name": member.name,
        "peerURLs": member.peer_urls,
        "clientURLs": member.client_urls,
    })
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

fn reply(status: StatusCode, body: &Value) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
}

/// The status and the message of a failed request.
struct MembersError(StatusCode, String);

impl From<Status> for MembersError {
    fn from(status: Status) -> Self {
        if lacks_user(&status) {
            return Self(StatusCode::UNAUTHORIZED, AUTH_IS_ON.to_owned());
        }
        let code = match status.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ if status.message().ends_with("Peer URLs already exists") => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self(code, status.message().to_owned())
    }
}

impl IntoResponse for MembersError {
    fn into_response(self) -> Response {
        let response = reply(self.0, &json!({ "message": self.1 }));
        if self.0 == StatusCode::SERVICE_UNAVAILABLE {
            break_connection(response)
        } else {
            response
        }
    }
}
