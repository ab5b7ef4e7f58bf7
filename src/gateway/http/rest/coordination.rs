//! `/v1/lock` and `/v1/registration`: locks, elections and keys that disappear with their process.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt};
use nodenomad_api::data::coordination;
use nodenomad_api::extract::NoParameters;
use nodenomad_api::json::{Base64, Text, either, integer, required, text_or_base64};
use nodenomad_api::{Call, Json, Problem, Query, Ts, proto};
use nodenomad_model::requests::lock::TTL_DEFAULT;
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::changes::event;
use super::row::Entry;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "nightly", "holder": "host-1 7f3a9c2e41d0b865", "wait_ms": 5000}))]
pub struct LockAcquisition {
    /// The name of the lock, which is the key `/locks/NAME`.
    name: String,
    /// Identifies this acquisition. Choose a new, random ID for each one.
    holder: String,
    /// How long the lock, or the place in its queue, outlives the last request. The default is 15 s.
    #[serde(default, deserialize_with = "integer")]
    ttl_ms: Option<u64>,
    /// How long to wait in the queue. The default, 0, tries once without joining it.
    #[serde(default, deserialize_with = "integer")]
    wait_ms: Option<u64>,
    /// What observers see once this contender holds the lock.
    value: Option<Text>,
    value_b64: Option<Base64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "nightly", "holder": "host-1 7f3a9c2e41d0b865"}))]
pub struct LockRenewal {
    name: String,
    holder: String,
    /// How long the lock outlives this request. The default is 15 s.
    #[serde(default, deserialize_with = "integer")]
    ttl_ms: Option<u64>,
    /// Replaces the published value.
    value: Option<Text>,
    value_b64: Option<Base64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "nightly", "holder": "host-1 7f3a9c2e41d0b865"}))]
pub struct LockRelease {
    name: String,
    holder: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LockParameters {
    /// The name of the lock.
    #[param(example = "nightly")]
    name: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ObserveParameters {
    /// The name of the lock.
    #[param(example = "nightly")]
    name: String,
    /// With `false`, the stream ends after the current holder.
    #[param(example = false)]
    follow: Option<bool>,
}

/// The state of a lock.
#[derive(Serialize, ToSchema)]
pub struct LockState {
    /// After an acquisition or a renewal: whether the caller holds the lock. Otherwise: whether any contender does.
    held: bool,
    /// The holder's ID. Without `held`, it names another holder.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    holder: Option<String>,
    /// The fencing token, which increases with every acquisition. A holder that does not use the queue has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    token: Option<Ts>,
    /// The value that the holder has published.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value_b64: Option<Base64>,
    /// A condition for the `if` of `/v1/txn`, which holds only while this acquisition lasts.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    fence: Option<Entry>,
}

/// A key and a value are required, each as text or as base64.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"key": "/services/api/1", "value": "10.0.0.7:8080"}))]
pub struct KeyRegistration {
    key: Option<Text>,
    key_b64: Option<Base64>,
    /// The key's value, which also identifies its owner.
    value: Option<Text>,
    value_b64: Option<Base64>,
    /// How long the key outlives this request. The default is 15 s.
    #[serde(default, deserialize_with = "integer")]
    ttl_ms: Option<u64>,
    /// Reports a key that has disappeared, instead of creating it again.
    renew: Option<bool>,
}

/// The key and the value of a registration, each as text or as base64.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"key": "/services/api/1", "value": "10.0.0.7:8080"}))]
pub struct KeyDeregistration {
    key: Option<Text>,
    key_b64: Option<Base64>,
    value: Option<Text>,
    value_b64: Option<Base64>,
}

#[derive(Serialize, ToSchema)]
pub struct RegistrationState {
    /// Whether the key now has the caller's value.
    registered: bool,
}

pub fn router() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(acquire))
        .routes(routes!(renew))
        .routes(routes!(release))
        .routes(routes!(get_lock))
        .routes(routes!(observe))
        .routes(routes!(register))
        .routes(routes!(deregister))
}

/// Acquire a lock, or campaign in an election
///
/// Takes the lock, or joins its first-come, first-served queue and waits. One request waits for at most a third of the
/// TTL, and half of its time limit. Repeat it with the same `holder`, at any node, until `held` is true; each request
/// renews the place in the queue. To give up, release the lock. The lock lasts for the TTL from when the request was sent.
#[utoipa::path(
    post, path = "/v1/lock/acquire", tag = "Locks", operation_id = "acquire_lock",
    request_body = LockAcquisition,
    responses((status = 200, description = "Whether the caller holds the lock.", body = LockState)),
)]
pub async fn acquire(
    call: Call,
    _: Query<NoParameters>,
    Json(body): Json<LockAcquisition>,
) -> Result<Json<LockState>, Problem> {
    let request = proto::AcquireLockRequest {
        name: body.name.into(),
        holder: body.holder,
        ttl_ms: ttl_or_default(body.ttl_ms),
        wait_ms: body.wait_ms.unwrap_or(0),
        value: either("value", body.value, body.value_b64)?.unwrap_or_default(),
    };
    Ok(Json(coordination::acquire(call, request).await?.into()))
}

/// Renew a lock, or proclaim a value
///
/// Renew after every third of the TTL. The lock is lost if `held` is false, and must be treated as lost if no renewal has
/// succeeded after two thirds. The request is safe to repeat.
#[utoipa::path(
    post, path = "/v1/lock/renew", tag = "Locks", operation_id = "renew_lock",
    request_body = LockRenewal,
    responses((status = 200, description = "Whether the caller still holds the lock.", body = LockState)),
)]
pub async fn renew(
    call: Call,
    _: Query<NoParameters>,
    Json(body): Json<LockRenewal>,
) -> Result<Json<LockState>, Problem> {
    let request = proto::RenewLockRequest {
        name: body.name.into(),
        holder: body.holder,
        ttl_ms: ttl_or_default(body.ttl_ms),
        value: either("value", body.value, body.value_b64)?,
    };
    Ok(Json(coordination::renew(call, request).await?.into()))
}

/// Release a lock, or leave its queue
///
/// The next waiter gets the lock. The request is safe to repeat, and never affects another holder.
#[utoipa::path(
    post, path = "/v1/lock/release", tag = "Locks", operation_id = "release_lock",
    request_body = LockRelease,
    responses((status = 200, description = "The caller neither holds the lock nor waits for it.", body = LockState)),
)]
pub async fn release(
    call: Call,
    _: Query<NoParameters>,
    Json(body): Json<LockRelease>,
) -> Result<Json<LockState>, Problem> {
    coordination::release(call, proto::ReleaseLockRequest { name: body.name.into(), holder: body.holder })
        .await?;
    Ok(Json(proto::LockResponse::default().into()))
}

/// Get the holder of a lock
///
/// In an election, the holder is the leader.
#[utoipa::path(
    get, path = "/v1/lock", tag = "Locks", operation_id = "get_lock",
    params(LockParameters),
    responses((status = 200, description = "The current holder, if there is one.", body = LockState)),
)]
pub async fn get_lock(call: Call, Query(query): Query<LockParameters>) -> Result<Json<LockState>, Problem> {
    Ok(Json(coordination::get(call, proto::GetLockRequest { name: query.name.into() }).await?.into()))
}

/// Observe the holder of a lock
///
/// Streams server-sent events. A `lock` event has the same data as `/v1/lock`. One comes first, then after each change of
/// the holder or its value, and at least every 15 s. A state that lasts only briefly can be skipped. The stream ends with
/// an `error` event, or without `follow`, with an `end` event.
#[utoipa::path(
    get, path = "/v1/lock/observe", tag = "Locks", operation_id = "observe_lock",
    params(ObserveParameters),
    responses((status = 200, description = "The events.", content_type = "text/event-stream")),
)]
pub async fn observe(call: Call, Query(query): Query<ObserveParameters>) -> Result<Response, Problem> {
    let states = coordination::observe(call.clone(), query.name.into(), query.follow == Some(false)).await?;
    let events = stream::unfold(Some((states, call)), |state| async move {
        let (mut states, call) = state?;
        Some(match states.next().await {
            Some(Ok(message)) => (event("lock", None, &LockState::from(message)), Some((states, call))),
            Some(Err(problem)) => (event("error", None, &problem.to_json(call.request_id())), None),
            None => (event("end", None, &json!({})), None),
        })
    });
    // Without the second header, nginx buffers the events.
    let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(events.map(Ok::<_, Infallible>))).into_response())
}

/// Register a key
///
/// Writes a key with a TTL, unless it exists with another value. Repeat the request with `renew` after every third of the
/// TTL; the key disappears when that stops. The request is safe to repeat.
#[utoipa::path(
    post, path = "/v1/registration/register", tag = "Locks", operation_id = "register_key",
    request_body = KeyRegistration,
    responses((status = 200, description = "Whether the key is registered.", body = RegistrationState)),
)]
pub async fn register(
    call: Call,
    _: Query<NoParameters>,
    Json(body): Json<KeyRegistration>,
) -> Result<Json<RegistrationState>, Problem> {
    let request = proto::RegisterRequest {
        key: required("key", body.key, body.key_b64)?,
        value: required("value", body.value, body.value_b64)?,
        ttl_ms: ttl_or_default(body.ttl_ms),
        renew: body.renew.unwrap_or(false),
    };
    Ok(Json(RegistrationState { registered: coordination::register(call, request).await?.registered }))
}

/// Deregister a key
///
/// Deletes the key, unless it has another value. The request is safe to repeat.
#[utoipa::path(
    post, path = "/v1/registration/deregister", tag = "Locks", operation_id = "deregister_key",
    request_body = KeyDeregistration,
    responses((status = 200, description = "The key no longer has this value.", body = RegistrationState)),
)]
pub async fn deregister(
    call: Call,
    _: Query<NoParameters>,
    Json(body): Json<KeyDeregistration>,
) -> Result<Json<RegistrationState>, Problem> {
    let request = proto::DeregisterRequest {
        key: required("key", body.key, body.key_b64)?,
        value: required("value", body.value, body.value_b64)?,
    };
    coordination::deregister(call, request).await?;
    Ok(Json(RegistrationState { registered: false }))
}

impl From<proto::LockResponse> for LockState {
    fn from(state: proto::LockResponse) -> LockState {
        let (value, value_b64) = if state.held { text_or_base64(state.value) } else { (None, None) };
        LockState {
            held: state.held,
            holder: Some(state.holder).filter(|holder| !holder.is_empty()),
            token: (state.token != 0).then_some(Ts(state.token)),
            value,
            value_b64,
            fence: state.held.then(|| Entry::new(state.fence_key, Some(state.fence_value), 0)),
        }
    }
}

fn ttl_or_default(ttl_ms: Option<u64>) -> u64 {
    ttl_ms.unwrap_or(TTL_DEFAULT.as_millis() as u64)
}
