//! `/v1/scrubs`: starts scrubs of shards, and lists their results.

use axum::http::header::LOCATION;
use axum::http::{HeaderName, StatusCode};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use nodenomad_admin::scrubs::{self, ReplicaScrubView, ScrubView};
use nodenomad_api::{Call, Json, Problem};
use nodenomad_model::id::ShardId;

use super::admin::ForCaller;
use super::values::{NoQuery, NodeName, ShardName};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScrubOptions {
    /// The shards to scrub. If the list is missing or empty, all shards are scrubbed.
    #[serde(default)]
    shards: Vec<ShardName>,
}

#[derive(Serialize, ToSchema)]
pub struct Scrubs {
    scrubs: Vec<Scrub>,
}

/// The scrub of one shard.
#[derive(Serialize, ToSchema)]
pub struct Scrub {
    shard: ShardName,
    /// `running`, `sound`, `unchecked` or `damaged`.
    result: &'static str,
    /// The bytes verified so far, in all replicas.
    bytes: u64,
    /// Empty while the scrub is running.
    replicas: Vec<ScrubbedReplica>,
}

/// The result of a scrub for one replica.
#[derive(Serialize, ToSchema)]
pub struct ScrubbedReplica {
    node: NodeName,
    /// Its Raft member ID.
    replica: u64,
    /// `sound`, `unchecked`, `corrupt`, `diverged` or `disputed`.
    result: &'static str,
    /// Why the replica is not sound. Empty if it is.
    detail: String,
}

type Accepted = (StatusCode, [(HeaderName, &'static str); 1], Json<Scrubs>);

/// List scrubs
///
/// Lists the last requested scrub of each shard. A new meta leader starts with an empty list, and does not continue
/// the scrubs that were requested from its predecessor. Needs the `monitor` or the `operate` permission.
#[utoipa::path(get, path = "/v1/scrubs", operation_id = "listScrubs", tag = "Shards",
    responses((status = 200, description = "The scrubs, ordered by shard", body = Scrubs)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Json<Scrubs>, Problem> {
    Ok(Json(scrubs::list(call.client()).await.for_caller(&call)?.into()))
}

/// Scrub shards
///
/// Each replica rereads its files, and the replicas are compared. The cluster replaces damaged replicas where that is
/// safe. Needs the `operate` permission.
#[utoipa::path(post, path = "/v1/scrubs", operation_id = "startScrubs", tag = "Shards",
    request_body = ScrubOptions,
    responses((status = 202, description = "The scrubs have started", body = Scrubs,
        headers(("Location" = String, description = "The URL that shows the progress")))))]
pub async fn post(call: Call, _: NoQuery, Json(options): Json<ScrubOptions>) -> Result<Accepted, Problem> {
    let shards: Vec<ShardId> = options.shards.iter().map(|shard| ShardId(shard.0)).collect();
    let started = scrubs::start(call.client(), &shards).await.for_caller(&call)?;
    Ok((StatusCode::ACCEPTED, [(LOCATION, "/v1/scrubs")], Json(started.into())))
}

impl From<Vec<ScrubView>> for Scrubs {
    fn from(views: Vec<ScrubView>) -> Scrubs {
        let replica = |view: ReplicaScrubView| ScrubbedReplica {
            node: NodeName(view.node),
            replica: view.replica,
            result: view.result,
            detail: view.detail,
        };
        let scrub = |view: ScrubView| Scrub {
            shard: ShardName(view.shard),
            result: view.result.name(),
            bytes: view.bytes,
            replicas: view.replicas.into_iter().map(replica).collect(),
        };
        Scrubs { scrubs: views.into_iter().map(scrub).collect() }
    }
}
