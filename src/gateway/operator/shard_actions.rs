//! `/v1/shards/{id}/...`: splits and merges shards, and transfers their leadership.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_admin::shards::{self, SplitOptions};
use nodenomad_api::json::Base64;
use nodenomad_api::{Call, Json, Path, Problem};
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use serde::Deserialize;
use utoipa::ToSchema;

use super::action::{Action, ActionOptions, Started, shell_word};
use super::admin::{ForCaller, refused};
use super::state::{OperatorState, SharedState};
use super::values::{NoQuery, NodeName, ShardName};

/// How long a split waits for the scan that finds the shard's midpoint.
const MIDPOINT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected an object with `dry_run`, and at most one key in `at` or `at_b64`")]
pub enum SplitRequest {
    Text(SplitAtText),
    Binary(SplitAtBinary),
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SplitAtText {
    /// The first key of the new shard. The default is the key that divides the data in half by size.
    at: Option<String>,
    /// Only describe the split.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SplitAtBinary {
    /// The first key of the new shard.
    at_b64: Base64,
    /// Only describe the split.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeadRequest {
    /// The node that should lead the shard. It must have a voting replica.
    to: NodeName,
    /// Only describe the transfer.
    #[serde(default)]
    dry_run: bool,
}

/// Split a shard
///
/// The upper part of the key range becomes a new shard on the same nodes. No data is sent over the network. The split
/// is complete when the new shard is listed; its URL returns 404 until then. The status is 409 while another job
/// changes the shard. Needs the `operate` permission; a dry run needs `monitor`.
#[utoipa::path(post, path = "/v1/shards/{id}/split", operation_id = "splitShard", tag = "Shards",
    params(("id" = inline(ShardName), Path)), request_body = SplitRequest, responses(Started))]
pub async fn post_split(
    call: Call,
    _: NoQuery,
    state: SharedState,
    Path(id): Path<ShardName>,
    Json(request): Json<SplitRequest>,
) -> Result<Action, Problem> {
    let (at, dry_run) = match request {
        SplitRequest::Text(SplitAtText { at, dry_run }) => (at.map(Bytes::from), dry_run),
        SplitRequest::Binary(SplitAtBinary { at_b64, dry_run }) => (Some(at_b64.0), dry_run),
    };
    split(&call, &state, id, at, dry_run).await
}

/// Merge two shards
///
/// The shard absorbs the next shard in key order, which can hold at most 16 MiB, including old versions. The merge is
/// complete when the absorbed shard is no longer listed. Needs the `operate` permission; a dry run needs `monitor`.
#[utoipa::path(post, path = "/v1/shards/{id}/merge", operation_id = "mergeShard", tag = "Shards",
    params(("id" = inline(ShardName), Path)), request_body = ActionOptions, responses(Started))]
pub async fn post_merge(
    call: Call,
    _: NoQuery,
    state: SharedState,
    Path(id): Path<ShardName>,
    Json(options): Json<ActionOptions>,
) -> Result<Action, Problem> {
    merge(&call, &state, id, options.dry_run).await
}

/// Transfer a shard's leadership
///
/// No data is copied, and writes pause briefly. The cluster balances leaders automatically, but leaves this one in
/// place for a minute. Needs the `operate` permission; a dry run needs `monitor`.
#[utoipa::path(post, path = "/v1/shards/{id}/lead", operation_id = "leadShard", tag = "Shards",
    params(("id" = inline(ShardName), Path)), request_body = LeadRequest,
    responses((status = 200, description = "The node leads the shard, or would lead it", body = Action)))]
pub async fn post_lead(
    call: Call,
    _: NoQuery,
    state: SharedState,
    Path(id): Path<ShardName>,
    Json(request): Json<LeadRequest>,
) -> Result<Action, Problem> {
    lead(&call, &state, id, request.to, request.dry_run).await
}

pub async fn split(
    call: &Call,
    state: &OperatorState,
    id: ShardName,
    at: Option<Bytes>,
    dry_run: bool,
) -> Result<Action, Problem> {
    let option = at.as_ref().map_or(String::new(), |at| format!(" --at={}", shell_word(at)));
    let command = format!("nomad shard split {id}{option}");
    let at = at.map(|at| Key::from_name(&at)).transpose();
    let at = at.map_err(|error| refused(&format!("cannot split {id}"), error, "choose another key"))?;
    if dry_run {
        let model = state.observer.observe(call).await?.model;
        let preview = shards::preview_split(call.client(), &model, ShardId(id.0), at).await;
        return Ok(Action::new(&preview.for_caller(call)?, command, dry_run));
    }
    let options = SplitOptions { at, scan_timeout: Some(MIDPOINT_TIMEOUT), on_scan: None };
    let started = shards::split(call.client(), ShardId(id.0), options).await.for_caller(call)?;
    let (ShardId(child), _) = started.result;
    let progress_at = Some(format!("/v1/shards/{id}"));
    Ok(Action { shard: Some(ShardName(child)), progress_at, ..Action::new(&started, command, dry_run) })
}

pub async fn merge(
    call: &Call,
    state: &OperatorState,
    id: ShardName,
    dry_run: bool,
) -> Result<Action, Problem> {
    let outcome = match dry_run {
        true => shards::preview_merge(&state.observer.observe(call).await?.model, ShardId(id.0)),
        false => shards::merge(call.client(), ShardId(id.0)).await,
    };
    let outcome = outcome.for_caller(call)?;
    let action = Action::new(&outcome, format!("nomad shard merge {id}"), dry_run);
    Ok(Action {
        shard: Some(ShardName(outcome.result.0)),
        progress_at: Some(format!("/v1/shards/{id}")),
        ..action
    })
}

pub async fn lead(
    call: &Call,
    state: &OperatorState,
    id: ShardName,
    to: NodeName,
    dry_run: bool,
) -> Result<Action, Problem> {
    let command = format!("nomad shard lead {id} --to {to}");
    if dry_run {
        let preview =
            shards::preview_lead(&state.observer.observe(call).await?.model, ShardId(id.0), NodeId(to.0));
        return Ok(Action::new(&preview.for_caller(call)?, command, dry_run));
    }
    let outcome = shards::lead(call.client(), ShardId(id.0), NodeId(to.0)).await;
    Ok(Action::new(&outcome.for_caller(call)?, command, dry_run))
}
