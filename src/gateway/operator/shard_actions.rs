//! Splits and merges shards, and transfers their leadership.
//!
//! The meta leader has no dry run for these actions. A dry run therefore checks what the shard map and the status
//! reports show, and the action itself can still be refused.

use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use nodenomad_api::json::Base64;
use nodenomad_api::{Call, Json, OrProblem, Path, Problem};
use nodenomad_model::id::ShardId;
use nodenomad_model::key::Key;
use nodenomad_model::sizing::MERGED_MAX_BYTES;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{LeadSet, ShardMerge, ShardSplit, SplitReply};
use nodenomad_view::escape;
use nodenomad_view::humanize::{format_duration, size};
use nodenomad_view::view_model::{ShardRow, ViewModel};

use super::action::{Action, ActionOptions, Started, shell_word};
use super::admin::{self, missing, refused};
use super::shards::find;
use super::state::{OperatorState, SharedState};
use super::values::{NoQuery, NodeName, ShardName};

/// How long a split waits for the scan that finds the shard's midpoint.
const MIDPOINT_TIMEOUT: Duration = Duration::from_secs(30);
/// A short pause is enough, because each request already waits on the meta leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
    let (failed, hint) = (format!("cannot split {id}"), why_hint(id));
    let option = at.as_ref().map_or(String::new(), |at| format!(" --at={}", shell_word(at)));
    let action = Action { dry_run, command: format!("nomad shard split {id}{option}"), ..Action::default() };
    let key = at.map(|at| Key::from_name(&at)).transpose();
    let key = key.map_err(|error| refused(&failed, error.to_string(), &hint))?;
    if dry_run {
        let model = state.observer.observe(call).await?.model;
        let shard = resizable(&model, id, &failed)?;
        let map = call.client().newest_map().await.or_problem(&failed)?;
        let range = map.shard(ShardId(id.0)).map(|route| &route.range);
        let at = match &key {
            None => "in the middle".to_owned(),
            Some(key) if range.is_some_and(|range| range.contains(key) && range.start != *key) => {
                format!("at {}", escape::short(&key.display_name(), 60))
            }
            Some(_) => {
                return Err(refused(&failed, format!("the key is not inside {id} ({})", shard.range), &hint));
            }
        };
        let bytes = size(shard.view.bytes);
        let summary = format!("{id} would be split {at}; each of its nodes copies about {bytes} locally");
        let pause = "requests for the upper part wait briefly for the new shard to start".to_owned();
        let warnings = unhealthy_replicas(shard).chain([pause]).collect();
        return Ok(Action { summary, warnings, ..action });
    }
    let request = ShardSplit { shard: id.0, at: key.map(|key| key.to_bytes()).unwrap_or_default() };
    let started = start_split(call, &request, &failed).await?;
    let at = Key::from_internal(started.at).map(|key| key.display_name()).unwrap_or_default();
    let child = ShardName(started.child);
    let summary = format!("{id} is being split at {}; the new shard is {child}", escape::short(&at, 60));
    Ok(Action { summary, shard: Some(child), progress_at: Some(format!("/v1/shards/{id}")), ..action })
}

/// Repeats the request until the split starts. Without a key, the leader first scans the whole shard.
async fn start_split(call: &Call, request: &ShardSplit, failed: &str) -> Result<SplitReply, Problem> {
    let (deadline, hint) = (Instant::now() + MIDPOINT_TIMEOUT, why_hint(ShardName(request.shard)));
    while Instant::now() < deadline {
        let response = admin::send(call, Body::ShardSplit(request.clone()), failed, &hint).await?;
        match response.split.unwrap_or_default() {
            SplitReply { later: true, .. } => tokio::time::sleep(POLL_INTERVAL).await,
            started => return Ok(started),
        }
    }
    Err(refused(failed, "the scan for its midpoint is still running", "repeat the request, or set `at`"))
}

pub async fn merge(
    call: &Call,
    state: &OperatorState,
    id: ShardName,
    dry_run: bool,
) -> Result<Action, Problem> {
    let (failed, hint) = (format!("cannot merge {id}"), why_hint(id));
    let action = Action { dry_run, command: format!("nomad shard merge {id}"), ..Action::default() };
    if !dry_run {
        let body = Body::ShardMerge(ShardMerge { shard: id.0 });
        let absorbed = ShardName(admin::send(call, body, &failed, &hint).await?.gone);
        let (summary, progress_at) =
            (format!("{absorbed} is being merged into {id}"), format!("/v1/shards/{id}"));
        return Ok(Action { summary, shard: Some(absorbed), progress_at: Some(progress_at), ..action });
    }
    let model = state.observer.observe(call).await?.model;
    let left = resizable(&model, id, &failed)?;
    let right = model.shards.iter().find(|shard| shard.key_index == left.key_index + 1);
    let right = right.ok_or_else(|| refused(&failed, format!("{id} is the last shard"), "nomad shard ls"))?;
    let absorbed = ShardName(right.view.id);
    let bytes = size(resizable(&model, absorbed, &failed)?.view.bytes);
    if right.view.bytes > MERGED_MAX_BYTES {
        let because =
            format!("{absorbed} holds {bytes}, but at most {} can be merged", size(MERGED_MAX_BYTES));
        return Err(refused(&failed, because, &hint));
    }
    let summary =
        format!("{absorbed} would be merged into {id}; about {bytes} are copied through the log of {id}");
    let pause = format!("requests for the keys of {absorbed} wait during the merge");
    let warnings = unhealthy_replicas(left).chain(unhealthy_replicas(right)).chain([pause]).collect();
    Ok(Action { summary, warnings, shard: Some(absorbed), ..action })
}

pub async fn lead(
    call: &Call,
    state: &OperatorState,
    id: ShardName,
    to: NodeName,
    dry_run: bool,
) -> Result<Action, Problem> {
    let failed = format!("cannot transfer the leadership of {id} to {to}");
    let hint = format!("nomad shard show {id}; nomad node ls");
    let action = Action { dry_run, command: format!("nomad shard lead {id} --to {to}"), ..Action::default() };
    let unchanged = format!("{to} already leads {id}");
    if !dry_run {
        let body = Body::LeadSet(LeadSet { shard: id.0, node: to.0 });
        let reply = admin::send(call, body, &failed, &hint).await?.lead.unwrap_or_default();
        let (before, waited) = (NodeName(reply.before), format_duration(reply.write_pause_us.div_ceil(1000)));
        let changed = format!("{to} now leads {id} (previously {before}); writes waited at most {waited}");
        return Ok(Action { summary: if before == to { unchanged } else { changed }, ..action });
    }
    let model = state.observer.observe(call).await?.model;
    let shard = &find(&model, id)?.view;
    model.node(to.0).ok_or_else(|| missing(format!("node {to}"), "nomad node ls"))?;
    if shard.leader == Some(to.0) {
        return Ok(Action { summary: unchanged, ..action });
    }
    if !shard.replicas.iter().any(|it| it.node == to.0 && it.role == "voter" && it.state.is_healthy()) {
        return Err(refused(&failed, format!("{to} has no healthy voter of {id}"), &hint));
    }
    let warnings = vec![format!("writes to {id} pause briefly")];
    Ok(Action { summary: format!("{to} would lead {id}; no data is copied"), warnings, ..action })
}

/// Returns the shard, unless it cannot be split or merged now.
fn resizable<'a>(model: &'a ViewModel, id: ShardName, failed: &str) -> Result<&'a ShardRow, Problem> {
    let shard = find(model, id)?;
    let because = match shard {
        _ if id.0 == ShardId::META.0 => format!("{id} is the meta shard"),
        ShardRow { moving: Some(_), .. } => format!("{id} is being migrated"),
        _ if shard.view.leader.is_none() => format!("{id} has no leader"),
        _ => return Ok(shard),
    };
    Err(refused(failed, because, &why_hint(id)))
}

fn unhealthy_replicas(shard: &ShardRow) -> impl Iterator<Item = String> {
    shard.view.replicas.iter().filter(|replica| !replica.state.is_healthy()).map(|replica| {
        let (node, id) = (NodeName(replica.node), ShardName(shard.view.id));
        format!(
            "the replica on {node} is {}, and a split or merge needs every replica of {id}",
            replica.state
        )
    })
}

fn why_hint(id: ShardName) -> String {
    format!("nomad shard show {id}; nomad why shard {id}")
}
