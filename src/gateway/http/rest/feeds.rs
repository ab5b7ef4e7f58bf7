//! `/v1/feeds`: named feeds, whose position the cluster stores.

use axum::response::Response;
use nodenomad_api::data::feeds;
use nodenomad_api::extract::NoParameters;
use nodenomad_api::json::{Base64, Text, integer, required, text_or_base64};
use nodenomad_api::{Call, Json, Problem, Query, Ts, proto};
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::changes::{ChangeSet, event, event_stream};

/// Either `prefix` or `prefix_b64` is required. An empty prefix selects all keys.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "orders", "prefix": "/order/"}))]
pub struct FeedDefinition {
    #[schema(pattern = "^[a-z0-9_.-]{1,64}$")]
    name: String,
    prefix: Option<Text>,
    prefix_b64: Option<Base64>,
    /// How long a change waits for the consumer before the feed breaks. The default is a day.
    #[serde(default, deserialize_with = "integer")]
    #[schema(value_type = Option<u64>)]
    keep_ms: Option<std::num::NonZeroU64>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct FeedName {
    /// The name of the feed.
    #[param(example = "orders")]
    name: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct FollowParameters {
    /// The name of the feed.
    #[param(example = "orders")]
    name: String,
    /// Adds the previous value of its key to each change.
    previous: Option<bool>,
    /// With `false`, the stream ends after the changes that were acknowledged before the request.
    #[param(example = false)]
    follow: Option<bool>,
}

/// A feed. Its position, lag and held bytes are updated every 10 s.
#[derive(Serialize, ToSchema)]
pub struct Feed {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    prefix: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    prefix_b64: Option<Base64>,
    keep_ms: u64,
    /// The user who may consume the feed. Empty if there is none.
    owner: String,
    /// `ready`, `paused` while the owner lacks the permission, or `broken`.
    state: String,
    /// All changes up to this timestamp have been consumed.
    position: Ts,
    /// The age of the position.
    lag_ms: u64,
    /// The size of the history that is kept only for this feed.
    held_bytes: u64,
    /// Why the feed is paused or broken.
    error: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub struct FeedList {
    feeds: Vec<Feed>,
}

#[derive(Serialize, ToSchema)]
pub struct FeedRemoval {
    existed: bool,
}

pub fn router() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(list, create, delete)).routes(routes!(follow))
}

/// List the feeds
///
/// Returns the feeds whose keys the caller is allowed to read.
#[utoipa::path(
    get, path = "/v1/feeds", tag = "Feeds", operation_id = "list_feeds",
    responses((status = 200, description = "The feeds, by name.", body = FeedList)),
)]
pub async fn list(call: Call, _: Query<NoParameters>) -> Result<Json<FeedList>, Problem> {
    let listed = feeds::list(call, proto::ListFeedsRequest {}).await?;
    Ok(Json(FeedList { feeds: listed.feeds.into_iter().map(Feed::from).collect() }))
}

/// Create a feed
///
/// The feed has the changes from now on, and the caller owns it. If the same feed exists, it keeps its position.
#[utoipa::path(
    post, path = "/v1/feeds", tag = "Feeds", operation_id = "create_feed",
    request_body = FeedDefinition,
    responses((status = 200, description = "The feed.", body = Feed)),
)]
pub async fn create(
    call: Call,
    _: Query<NoParameters>,
    Json(body): Json<FeedDefinition>,
) -> Result<Json<Feed>, Problem> {
    let prefix = required("prefix", body.prefix, body.prefix_b64)?;
    let request =
        proto::CreateFeedRequest { name: body.name, prefix, keep_ms: body.keep_ms.map_or(0, u64::from) };
    Ok(Json(feeds::create(call, request).await?.into()))
}

/// Remove a feed
///
/// Releases its history. Pending changes are not delivered.
#[utoipa::path(
    delete, path = "/v1/feeds", tag = "Feeds", operation_id = "delete_feed",
    params(FeedName),
    responses((status = 200, description = "Whether the feed existed.", body = FeedRemoval)),
)]
pub async fn delete(call: Call, Query(query): Query<FeedName>) -> Result<Json<FeedRemoval>, Problem> {
    let removed = feeds::delete(call, proto::DeleteFeedRequest { name: query.name }).await?;
    Ok(Json(FeedRemoval { existed: removed.existed }))
}

/// Follow a feed
///
/// Streams server-sent events from the feed's stored position. A `batch` event is `{"cursor":C,"sets":[...]}`, where each
/// set has the form of a `changes` event of `/v1/changes`. Pass each cursor, in order, as `advance` to `/v1/txn`, with the
/// writes that the batch causes. An `idle` event comes first and then at least every 15 s. The stream ends with an
/// `error` event, or without `follow`, with an `end` event.
#[utoipa::path(
    get, path = "/v1/feeds/follow", tag = "Feeds", operation_id = "follow_feed",
    params(FollowParameters),
    responses((status = 200, description = "The events.", content_type = "text/event-stream")),
)]
pub async fn follow(call: Call, Query(query): Query<FollowParameters>) -> Result<Response, Problem> {
    let (previous, once) = (query.previous == Some(true), query.follow == Some(false));
    let batches =
        feeds::follow(call.clone(), proto::FollowFeedRequest { name: query.name, previous, once }).await?;
    Ok(event_stream(call, batches, |batch| {
        let sets: Vec<ChangeSet> = batch.sets.into_iter().map(ChangeSet::from).collect();
        match sets.is_empty() {
            true => event("idle", None, &json!({})),
            false => event("batch", None, &json!({ "cursor": batch.cursor, "sets": sets })),
        }
    }))
}

impl From<proto::Feed> for Feed {
    fn from(feed: proto::Feed) -> Feed {
        let proto::Feed { name, prefix, keep_ms, owner, state, position, lag_ms, held_bytes, error } = feed;
        let ((prefix, prefix_b64), position) = (text_or_base64(prefix), Ts(position));
        let error = Some(error).filter(|error| !error.is_empty());
        Feed { name, prefix, prefix_b64, keep_ms, owner, state, position, lag_ms, held_bytes, error }
    }
}
