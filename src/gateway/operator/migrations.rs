//! `/v1/migrations`: starts, lists and controls migrations. The cluster executes them, whether or not anyone waits.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::{IntoParams, ToSchema};

use nodenomad_admin::Outcome;
use nodenomad_admin::migrations::{self, Control, LIMIT_SETTING};
use nodenomad_admin::plans::{self, Event};
use nodenomad_api::{Call, Json, Path, Problem, Query};
use nodenomad_model::id::{MigrationId, ShardId};
use nodenomad_view::migration::MigrationView;

use super::action::{Action, ActionOptions, Started, flag};
use super::admin::{ForCaller, Warned};
use super::config;
use super::migration_status::Migration;
use super::plans::{Move, Plan};
use super::values::{LatencyMs, MigrationName, NoQuery, NodeName, Quantity, ShardName, WaitMs};

/// How often a waiting request polls the meta leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Serialize, ToSchema)]
pub struct Migrations {
    /// Oldest first.
    migrations: Vec<Migration>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"shard": "s1", "to": "n4", "dry_run": true})))]
pub struct NewMigration {
    pub shard: ShardName,
    pub to: NodeName,
    /// The node whose replica is moved. The default is the fullest node that has a replica.
    pub from: Option<NodeName>,
    /// Throttle the transfer while p99 latency exceeds this. The default is the setting `migration_keep_p99_ms`.
    pub keep_p99_ms: Option<LatencyMs>,
    /// Proceed even if the move needlessly puts two replicas in one zone.
    #[serde(default)]
    pub force: bool,
    /// Only describe the migration.
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WaitQuery {
    /// Wait up to this long until the migration is settled.
    #[param(inline, nullable = false)]
    wait_ms: Option<WaitMs>,
}

/// The rate limit for migrations.
#[derive(Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MigrationLimit {
    /// The maximum number of bytes per second that each node sends. 0 means unlimited.
    bytes_per_s: Quantity,
}

/// List migrations
///
/// Lists running migrations and those that ended within the last day. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/migrations", operation_id = "listMigrations", tag = "Migrations",
    responses((status = 200, description = "The migrations", body = Migrations)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Json<Migrations>, Problem> {
    let all = migrations::list(call.client()).await.for_caller(&call)?;
    Ok(Json(Migrations { migrations: all.iter().map(Migration::from).collect() }))
}

/// Start a migration
///
/// Moves one replica of a shard to another node without downtime. You can cancel the migration before its cutover,
/// and undo it for `undo_left_ms` afterwards. Needs the `operate` permission; a dry run needs `monitor`.
#[utoipa::path(post, path = "/v1/migrations", operation_id = "startMigration", tag = "Migrations",
    request_body = NewMigration, responses(Started))]
pub async fn post(call: Call, _: NoQuery, Json(request): Json<NewMigration>) -> Result<Action, Problem> {
    start(&call, request).await
}

/// Get a migration
///
/// With `wait_ms`, the response is delayed until the migration is settled or the time is up; check `settled`. Needs
/// the `monitor` permission.
#[utoipa::path(get, path = "/v1/migrations/{id}", operation_id = "getMigration", tag = "Migrations",
    params(("id" = inline(MigrationName), Path), WaitQuery),
    responses((status = 200, description = "The migration", body = Migration)))]
pub async fn get(
    call: Call,
    Path(id): Path<MigrationName>,
    Query(query): Query<WaitQuery>,
) -> Result<Json<Migration>, Problem> {
    let deadline = Instant::now() + Duration::from_millis(query.wait_ms.map_or(0, |wait| wait.0));
    loop {
        let migration =
            Migration::from(&migrations::find(call.client(), MigrationId(id.0)).await.for_caller(&call)?);
        if migration.settled || Instant::now() >= deadline {
            return Ok(Json(migration));
        }
        tokio::time::sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
    }
}

/// Pause a migration
///
/// The status is 409 after the cutover. Needs the `operate` permission; a dry run needs `monitor`.
#[utoipa::path(post, path = "/v1/migrations/{id}/pause", operation_id = "pauseMigration", tag = "Migrations",
    params(("id" = inline(MigrationName), Path)), request_body = ActionOptions, responses(Started))]
pub async fn post_pause(
    call: Call,
    _: NoQuery,
    Path(id): Path<MigrationName>,
    Json(options): Json<ActionOptions>,
) -> Result<Action, Problem> {
    control(&call, id, Control::Pause, options.dry_run).await
}

/// Resume a paused migration
///
/// Needs the `operate` permission; a dry run needs `monitor`.
#[utoipa::path(post, path = "/v1/migrations/{id}/resume", operation_id = "resumeMigration", tag = "Migrations",
    params(("id" = inline(MigrationName), Path)), request_body = ActionOptions, responses(Started))]
pub async fn post_resume(
    call: Call,
    _: NoQuery,
    Path(id): Path<MigrationName>,
    Json(options): Json<ActionOptions>,
) -> Result<Action, Problem> {
    control(&call, id, Control::Resume, options.dry_run).await
}

/// Cancel a migration
///
/// Rolls the migration back. The status is 409 after the cutover, and for a migration that belongs to a drain; cancel
/// the drain instead. Needs the `operate` permission; a dry run needs `monitor`.
#[utoipa::path(post, path = "/v1/migrations/{id}/cancel", operation_id = "cancelMigration", tag = "Migrations",
    params(("id" = inline(MigrationName), Path)), request_body = ActionOptions, responses(Started))]
pub async fn post_cancel(
    call: Call,
    _: NoQuery,
    Path(id): Path<MigrationName>,
    Json(options): Json<ActionOptions>,
) -> Result<Action, Problem> {
    control(&call, id, Control::Cancel, options.dry_run).await
}

/// Undo a migration
///
/// Moves the replica back after the cutover, without copying data. The status is 409 once `undo_left_ms` is 0. Needs
/// the `operate` permission; a dry run needs `monitor`.
#[utoipa::path(post, path = "/v1/migrations/{id}/undo", operation_id = "undoMigration", tag = "Migrations",
    params(("id" = inline(MigrationName), Path)), request_body = ActionOptions, responses(Started))]
pub async fn post_undo(
    call: Call,
    _: NoQuery,
    Path(id): Path<MigrationName>,
    Json(options): Json<ActionOptions>,
) -> Result<Action, Problem> {
    control(&call, id, Control::Undo, options.dry_run).await
}

/// Get the migration rate limit
///
/// Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/migrations/limit", operation_id = "getMigrationLimit", tag = "Migrations",
    responses((status = 200, description = "The limit", body = MigrationLimit)))]
pub async fn get_limit(call: Call, _: NoQuery) -> Result<Json<MigrationLimit>, Problem> {
    let setting = config::read(&call, LIMIT_SETTING).await?;
    Ok(Json(MigrationLimit { bytes_per_s: Quantity(setting.value) }))
}

/// Set the migration rate limit
///
/// Changes the setting `migration_bytes_per_s`, which also affects running migrations. Needs the `config` permission.
#[utoipa::path(put, path = "/v1/migrations/limit", operation_id = "setMigrationLimit", tag = "Migrations",
    request_body = MigrationLimit, responses((status = 200, description = "The new limit", body = MigrationLimit)))]
pub async fn put_limit(
    call: Call,
    _: NoQuery,
    Json(limit): Json<MigrationLimit>,
) -> Result<Warned<Json<MigrationLimit>>, Problem> {
    let changed = config::change(&call, LIMIT_SETTING, Some(limit.bytes_per_s.0.to_string()), None).await?;
    Ok(Warned(changed.0, Json(limit)))
}

pub async fn start(call: &Call, request: NewMigration) -> Result<Action, Problem> {
    let NewMigration { shard, to, from, keep_p99_ms, force, dry_run } = request;
    let one = Move { shard, to, from }.with_force(force);
    let command = format!(
        "nomad migrate --shard {shard} --to {to}{}{}{}",
        from.map_or(String::new(), |from| format!(" --from {from}")),
        keep_p99_ms.map_or(String::new(), |keep| format!(" --keep-p99 {}ms", keep.0)),
        flag(force, "force")
    );
    if dry_run && one.shard == ShardId::META {
        let checked = migrations::preview_vote(call.client(), one).await.for_caller(call)?;
        return Ok(Action::new(&checked, command, dry_run));
    }
    if dry_run {
        let plan = Plan::from(plans::compute(call.client(), Event::Move(one)).await.for_caller(call)?.result);
        let source = plan.changes.first().and_then(|change| change.source);
        let source = source.map_or(String::new(), |source| format!(" from {source}"));
        let summary = format!("{shard} would move{source} to {to}: {}", plan.summary);
        let warnings = plan.warnings.clone();
        return Ok(Action { dry_run, summary, command, warnings, plan: Some(plan), ..Action::default() });
    }
    let started = migrations::start(call.client(), one, keep_p99_ms.map_or(0, |keep| keep.0 * 1000)).await;
    Ok(with_migration(&started.for_caller(call)?, command, dry_run))
}

pub async fn control(
    call: &Call,
    id: MigrationName,
    action: Control,
    dry_run: bool,
) -> Result<Action, Problem> {
    let outcome = match dry_run {
        true => migrations::preview(call.client(), MigrationId(id.0), action).await,
        false => migrations::control(call.client(), MigrationId(id.0), action).await,
    };
    Ok(with_migration(&outcome.for_caller(call)?, format!("nomad migrate {} {id}", action.name()), dry_run))
}

fn with_migration(outcome: &Outcome<MigrationView>, command: String, dry_run: bool) -> Action {
    let migration = Migration::from(&outcome.result);
    let progress_at = Some(format!("/v1/migrations/{}", migration.id));
    Action { migration: Some(migration), progress_at, ..Action::new(outcome, command, dry_run) }
}
