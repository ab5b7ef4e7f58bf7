//! `/v1/clients`: who causes the load, and the rate limit and the disconnection of a user.

use std::time::Duration;

use axum::http::StatusCode;
use nodenomad_admin::clients;
use nodenomad_api::{Call, Json, Path, Problem};
use nodenomad_view::clients::ClientView;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::admin::{ForCaller, Warned, no_content};
use super::values::{CredentialTtlMs, Name, NoBody, NoQuery, NodeName, RequestRate};

#[derive(Serialize, ToSchema)]
pub struct ClientLoads {
    /// The most work first.
    clients: Vec<ClientLoad>,
    /// The nodes that are down or run an older release, so that their clients are missing.
    unknown: Vec<NodeName>,
    warnings: Vec<String>,
}

/// One user at one IP address, with one protocol, during the last 5 to 10 seconds.
#[derive(Serialize, ToSchema)]
struct ClientLoad {
    /// Empty without authentication.
    user: String,
    address: String,
    /// `native`, `redis`, `grpc` or `rest`.
    protocol: String,
    requests_per_s: f64,
    /// The requests that the rate limit has refused.
    refused_per_s: f64,
    bytes_per_s: f64,
    /// The estimated number of processors that the requests occupy.
    work: f64,
    /// Of the work of all clients, from 0 to 1.
    share: f64,
    /// 0 if no request has ended.
    p99_us: u64,
    in_progress: u64,
    watches: u64,
    /// The folder with the most work, if you are allowed to read it. Unprintable bytes are escaped.
    prefix: Option<String>,
    limit_per_s: Option<u32>,
    limit_ends_in_ms: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserLimit {
    #[schema(inline)]
    requests_per_s: RequestRate,
    /// Without it, the limit stays until it is lifted.
    #[schema(inline)]
    duration_ms: Option<CredentialTtlMs>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Disconnection {
    /// Empty selects the clients that have not authenticated.
    user: String,
    /// Closes only the connections from this IP address.
    #[serde(default)]
    address: String,
    /// Closes only the connections of this protocol: `native`, `redis`, `grpc` or `rest`.
    #[serde(default)]
    protocol: String,
}

#[derive(Serialize, ToSchema)]
pub struct Disconnected {
    /// The number of connections.
    closed: u32,
    warnings: Vec<String>,
}

/// List the heaviest clients
///
/// Works without a quorum. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/clients", operation_id = "listClients", tag = "Cluster",
    responses((status = 200, description = "The clients", body = ClientLoads)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Warned<Json<ClientLoads>>, Problem> {
    let outcome = clients::list(call.client()).await.for_caller(&call)?;
    let clients = outcome.result.clients.into_iter().map(describe).collect();
    let unknown = outcome.result.unknown.into_iter().map(NodeName).collect();
    Ok(Warned(outcome.warnings.clone(), Json(ClientLoads { clients, unknown, warnings: outcome.warnings })))
}

/// Close a user's connections
///
/// The connection of this request stays open. Works without a quorum. Needs the `operate` permission.
#[utoipa::path(post, path = "/v1/clients/disconnect", operation_id = "disconnectClients", tag = "Cluster",
    request_body = Disconnection, responses((status = 200, description = "The result", body = Disconnected)))]
pub async fn post_disconnect(
    call: Call,
    _: NoQuery,
    Json(Disconnection { user, address, protocol }): Json<Disconnection>,
) -> Result<Warned<Json<Disconnected>>, Problem> {
    let outcome = clients::disconnect(call.client(), &user, &address, &protocol).await.for_caller(&call)?;
    Ok(Warned(
        outcome.warnings.clone(),
        Json(Disconnected { closed: outcome.result, warnings: outcome.warnings }),
    ))
}

/// Limit a user's requests
///
/// The limit applies at each node, to all protocols together. If the user's roles have a lower limit, that one applies.
/// Needs the `operate` permission.
#[utoipa::path(put, path = "/v1/users/{name}/limit", operation_id = "limitUser", tag = "Users",
    params(("name" = inline(Name), Path)), request_body = UserLimit,
    responses((status = 204, description = "The limit was set")))]
pub async fn put_limit(
    call: Call,
    _: NoQuery,
    Path(Name(user)): Path<Name>,
    Json(limit): Json<UserLimit>,
) -> Result<Warned<StatusCode>, Problem> {
    let duration = limit.duration_ms.map(|ms| Duration::from_millis(ms.0));
    clients::limit(call.client(), &user, Some(limit.requests_per_s.0), duration)
        .await
        .for_caller(&call)
        .map(no_content)
}

/// Lift a user's limit
///
/// The limits of the user's roles still apply. Needs the `operate` permission.
#[utoipa::path(delete, path = "/v1/users/{name}/limit", operation_id = "liftUserLimit", tag = "Users",
    params(("name" = inline(Name), Path)), responses((status = 204, description = "The limit was lifted")))]
pub async fn delete_limit(
    call: Call,
    _: NoQuery,
    Path(Name(user)): Path<Name>,
    _: NoBody,
) -> Result<Warned<StatusCode>, Problem> {
    clients::limit(call.client(), &user, None, None).await.for_caller(&call).map(no_content)
}

fn describe(view: ClientView) -> ClientLoad {
    ClientLoad {
        user: view.user,
        address: view.address,
        protocol: view.protocol,
        requests_per_s: view.requests_per_s,
        refused_per_s: view.refused_per_s,
        bytes_per_s: view.bytes_per_s,
        work: view.work,
        share: view.share,
        p99_us: view.p99_us,
        in_progress: view.in_progress,
        watches: view.watches,
        prefix: view.prefix,
        limit_per_s: view.limit_per_s,
        limit_ends_in_ms: view.limit_ends_in_ms,
    }
}
