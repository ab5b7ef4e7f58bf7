//! `/v1/jobs`: lists and controls data jobs. The cluster executes them, whether or not anyone waits.

use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::{IntoResponse, Response};
use nodenomad_admin::jobs::{self, JobOptions, Reversal};
use nodenomad_admin::{Error, Outcome};
use nodenomad_api::{Call, Json, Path, Problem, Query};
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::jobs::data_job::{OnConflict, RestoreChoice};
use nodenomad_view::escape::text_or_b64;
use nodenomad_view::jobs::JobView;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::admin::{ForCaller, Warned, refused};
use super::values::{NoBody, NoOptions, NoQuery, Quantity, WaitMs};

/// The number of kept keys in one response.
pub const KEPT_KEYS_MAX: usize = 1000;
/// How often a waiting request polls the meta leader.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A bulk change that the cluster runs.
#[derive(Serialize, ToSchema)]
struct Job {
    id: u64,
    /// `delete`, `schema_apply`, `schema_migrate`, `schema_drop`, `graph_drop`, `view_drop`, `history_restore`,
    /// `backup_restore` or `undo`.
    kind: &'static str,
    description: String,
    /// `queued`, `running`, `pausing`, `paused`, `stopping`, `stopped`, `undoing`, `done`, `failed`, `undone`,
    /// `cancelled` or `forgotten`.
    state: &'static str,
    /// The job has ended or halted, and its state changes only with another action.
    settled: bool,
    /// The user whose permissions the job uses.
    user: Option<String>,
    started_at_ms: u64,
    /// Null while the job is unfinished.
    ended_at_ms: Option<u64>,
    /// What a running job is doing.
    phase: Option<&'static str>,
    /// The number of keys that the phase has processed.
    done: u64,
    /// The number of keys that the phase expects, if that is known.
    total: Option<u64>,
    /// The number of keys that were written or deleted.
    changed: u64,
    /// The number of keys that were left as they are, because another client had written them.
    kept: u64,
    /// The first few of those keys, escaped.
    kept_examples: Vec<String>,
    /// Whether the job can be undone or cancelled.
    can_undo: bool,
    /// When the undo window of a complete job ends.
    undo_until_ms: Option<u64>,
    /// Why the job cannot be undone.
    undo_obstacle: Option<String>,
    /// The job that this one reverts.
    undoes: Option<u64>,
    /// The unfinished job that reverts this one.
    undone_by: Option<u64>,
    /// Why the job has stopped, has failed, or cannot advance.
    error: Option<String>,
    /// The rows that the error is about.
    examples: Vec<String>,
    warnings: Vec<String>,
    /// The actions that its state allows: `pause`, `resume`, `cancel`, `undo` and `forget`.
    actions: Vec<&'static str>,
}

#[derive(Serialize, ToSchema)]
struct Jobs {
    /// Oldest first.
    jobs: Vec<Job>,
}

/// An action that was performed on a job.
#[derive(Serialize, ToSchema)]
struct JobAction {
    summary: String,
    warnings: Vec<String>,
    /// After a cancellation or an undo, this is the new job that reverts the changes.
    job: Job,
}

/// The options of an undo or a cancellation.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UndoOptions {
    /// Also revert the keys that other clients have written since.
    #[serde(default)]
    overwrite: bool,
    /// Resolve each conflict for its own key, and revert all other keys.
    #[schema(inline, nullable = false)]
    on_conflict: Option<ConflictPolicy>,
    /// Count the keys and name the conflicts, and change nothing. That needs a job that is not running; for a
    /// running job, only the start of its cancellation is checked.
    #[serde(default)]
    dry_run: bool,
}

/// What happens to a changed key. `rename` keeps it, and writes its old value to `restored/KEY`.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ConflictPolicy {
    Keep,
    Overwrite,
    Rename,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct WaitQuery {
    /// Wait up to this long until the job is settled.
    #[param(inline, nullable = false)]
    wait_ms: Option<WaitMs>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct KeptQuery {
    /// Skip this many keys.
    #[param(inline, nullable = false)]
    from: Option<Quantity>,
}

#[derive(Serialize, ToSchema)]
struct KeptKeys {
    keys: Vec<KeptKey>,
    /// The `from` of the next page. Null after the last page.
    next: Option<u64>,
}

/// A key that a job has left as it is.
#[derive(Serialize, ToSchema)]
struct KeptKey {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// Replaces `key` if the key is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    database: u8,
}

pub fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(get_all))
        .routes(routes!(get))
        .routes(routes!(get_kept))
        .routes(routes!(post_pause))
        .routes(routes!(post_resume))
        .routes(routes!(post_cancel))
        .routes(routes!(post_undo))
        .routes(routes!(post_forget))
}

/// List jobs
///
/// Returns the caller's own jobs, and those that the caller is allowed to control. With the `monitor` permission, it
/// returns all jobs, but hides keys that the caller is not allowed to read.
#[utoipa::path(get, path = "/v1/jobs", operation_id = "listJobs", tag = "Jobs",
    responses((status = 200, description = "The jobs", body = Jobs)))]
async fn get_all(call: Call, _: NoQuery) -> Result<Json<Jobs>, Problem> {
    let all = jobs::list(call.client()).await.for_caller(&call)?;
    Ok(Json(Jobs { jobs: all.into_iter().map(Job::from).collect() }))
}

/// Get a job
///
/// With `wait_ms`, the response is delayed until the job is settled or the time is up; check `settled`. Needs the
/// `monitor` permission or the job's permissions, unless the caller has started the job.
#[utoipa::path(get, path = "/v1/jobs/{id}", operation_id = "getJob", tag = "Jobs",
    params(("id" = inline(Quantity), Path, example = 1), WaitQuery),
    responses((status = 200, description = "The job", body = Job)))]
async fn get(
    call: Call,
    Path(id): Path<Quantity>,
    Query(query): Query<WaitQuery>,
) -> Result<Json<Job>, Problem> {
    let deadline = Instant::now() + Duration::from_millis(query.wait_ms.map_or(0, |wait| wait.0));
    loop {
        let job = Job::from(jobs::find(call.client(), id.0).await.for_caller(&call)?);
        if job.settled || Instant::now() >= deadline {
            return Ok(Json(job));
        }
        tokio::time::sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
    }
}

/// List the keys that a job has kept
///
/// An undo or a deletion leaves these keys as they are, because other clients had written them. The list expires with
/// the undo window. Needs permission to read the job's keys.
#[utoipa::path(get, path = "/v1/jobs/{id}/kept", operation_id = "listKeptKeys", tag = "Jobs",
    params(("id" = inline(Quantity), Path, example = 1), KeptQuery),
    responses((status = 200, description = "One page of the keys", body = KeptKeys)))]
async fn get_kept(
    call: Call,
    Path(id): Path<Quantity>,
    Query(query): Query<KeptQuery>,
) -> Result<Json<KeptKeys>, Problem> {
    let from = query.from.map_or(0, |from| from.0);
    let mut page = KeptKeys { keys: Vec::new(), next: None };
    let mut position = 0;
    // An error of `None` only ends the listing.
    let visit = |keys: Vec<Key>| -> Result<(), Option<Error>> {
        for key in keys {
            if page.keys.len() == KEPT_KEYS_MAX {
                page.next = Some(position);
                return Err(None);
            }
            if position >= from {
                let database = key.database().map_or(0, Database::number);
                let (key, key_b64) = text_or_b64(key.name());
                page.keys.push(KeptKey { key, key_b64, database });
            }
            position += 1;
        }
        Ok(())
    };
    let listed = jobs::kept_keys(call.client(), id.0, visit).await;
    let listed: Result<(), Error> = listed.err().flatten().map_or(Ok(()), Err);
    listed.for_caller(&call)?;
    Ok(Json(page))
}

/// Pause a job
///
/// Responds once the job changes no more keys. The status is 409 if the job has ended. Needs the job's permissions, or
/// the `operate` permission.
#[utoipa::path(post, path = "/v1/jobs/{id}/pause", operation_id = "pauseJob", tag = "Jobs",
    params(("id" = inline(Quantity), Path, example = 1)), request_body = NoOptions,
    responses((status = 200, description = "The job has halted", body = JobAction)))]
async fn post_pause(
    call: Call,
    _: NoQuery,
    Path(id): Path<Quantity>,
    _: NoBody,
) -> Result<Response, Problem> {
    jobs::pause(call.client(), id.0).await.for_caller(&call).map(respond)
}

/// Resume a paused or stopped job
///
/// The status is 409 if the job has ended. Needs the job's permissions.
#[utoipa::path(post, path = "/v1/jobs/{id}/resume", operation_id = "resumeJob", tag = "Jobs",
    params(("id" = inline(Quantity), Path, example = 1)), request_body = NoOptions,
    responses((status = 202, description = "The job continues", body = JobAction,
        headers(("Location" = String, description = "The URL that shows the progress")))))]
async fn post_resume(
    call: Call,
    _: NoQuery,
    Path(id): Path<Quantity>,
    _: NoBody,
) -> Result<Response, Problem> {
    jobs::resume(call.client(), id.0).await.for_caller(&call).map(accepted)
}

/// Cancel an unfinished job
///
/// Halts the job, and starts a new job that reverts the finished part. The response has the new job, and does not wait
/// for it. The status is 409 if the job has ended or cannot be undone. Needs the job's permissions.
#[utoipa::path(post, path = "/v1/jobs/{id}/cancel", operation_id = "cancelJob", tag = "Jobs",
    params(("id" = inline(Quantity), Path, example = 1)), request_body = UndoOptions,
    responses((status = 200, description = "The dry run; nothing was changed", body = JobAction),
        (status = 202, description = "The cancellation has started", body = JobAction,
        headers(("Location" = String, description = "The URL that shows the progress")))))]
async fn post_cancel(
    call: Call,
    _: NoQuery,
    Path(id): Path<Quantity>,
    Json(options): Json<UndoOptions>,
) -> Result<Response, Problem> {
    revert(&call, id.0, Reversal::Cancel, options).await
}

/// Undo a complete job
///
/// Starts a new job that reverts the changes, except in keys that other clients have written since. The response has
/// the new job, and does not wait for it; that job fails without a change if the result would break a schema. The
/// status is 409 if the job is unfinished or cannot be undone. Needs the job's permissions.
#[utoipa::path(post, path = "/v1/jobs/{id}/undo", operation_id = "undoJob", tag = "Jobs",
    params(("id" = inline(Quantity), Path, example = 1)), request_body = UndoOptions,
    responses((status = 200, description = "The dry run; nothing was changed", body = JobAction),
        (status = 202, description = "The undo has started", body = JobAction,
        headers(("Location" = String, description = "The URL that shows the progress")))))]
async fn post_undo(
    call: Call,
    _: NoQuery,
    Path(id): Path<Quantity>,
    Json(options): Json<UndoOptions>,
) -> Result<Response, Problem> {
    revert(&call, id.0, Reversal::Undo, options).await
}

/// Forget a job
///
/// Ends the job, and keeps its changes permanently. Needs the job's permissions.
#[utoipa::path(post, path = "/v1/jobs/{id}/forget", operation_id = "forgetJob", tag = "Jobs",
    params(("id" = inline(Quantity), Path, example = 1)), request_body = NoOptions,
    responses((status = 200, description = "The job has ended", body = JobAction)))]
async fn post_forget(
    call: Call,
    _: NoQuery,
    Path(id): Path<Quantity>,
    _: NoBody,
) -> Result<Response, Problem> {
    jobs::forget(call.client(), id.0).await.for_caller(&call).map(respond)
}

async fn revert(call: &Call, id: u64, reversal: Reversal, undo: UndoOptions) -> Result<Response, Problem> {
    let policy = match undo.on_conflict {
        None => OnConflict::Unspecified,
        Some(ConflictPolicy::Keep) => OnConflict::Keep,
        Some(ConflictPolicy::Overwrite) => OnConflict::Overwrite,
        Some(ConflictPolicy::Rename) => OnConflict::Rename,
    };
    let choice = RestoreChoice { dry_run: undo.dry_run, ..RestoreChoice::new(&[], policy) };
    let options = JobOptions { detach: !undo.dry_run, choice: Some(&choice), ..JobOptions::default() };
    let revert = jobs::revert(call.client(), id, reversal, undo.overwrite, &options);
    if !undo.dry_run {
        return revert.await.for_caller(call).map(accepted);
    }
    let slow = |_| {
        let cause = "the keys cannot be read within the request's timeout";
        let verb = if reversal == Reversal::Undo { "undo" } else { "cancel" };
        refused("cannot complete the dry run", cause, &format!("nomad job {verb} {id} --dry-run"))
    };
    tokio::time::timeout(call.timeout(), revert).await.map_err(slow)?.for_caller(call).map(respond)
}

fn respond(outcome: Outcome<JobView>) -> Response {
    let Outcome { summary, warnings, result, .. } = outcome;
    Warned(warnings.clone(), Json(JobAction { summary, warnings, job: Job::from(result) })).into_response()
}

/// The response to an action whose job the cluster continues.
fn accepted(outcome: Outcome<JobView>) -> Response {
    let location = format!("/v1/jobs/{}", outcome.result.id);
    (StatusCode::ACCEPTED, [(LOCATION, location)], respond(outcome)).into_response()
}

fn actions(job: &JobView) -> Vec<&'static str> {
    // Only its own command can pause or continue a restore from a backup.
    let can_halt = job.kind != "backup_restore";
    let all = [
        ("pause", can_halt && matches!(job.state, "queued" | "running")),
        ("resume", can_halt && matches!(job.state, "paused" | "stopped")),
        ("cancel", job.can_undo && job.is_unfinished()),
        ("undo", job.can_undo && !job.is_unfinished()),
        ("forget", job.undone_by.is_none() && (job.can_undo || job.is_unfinished())),
    ];
    all.into_iter().filter_map(|(name, is_allowed)| is_allowed.then_some(name)).collect()
}

impl From<JobView> for Job {
    fn from(view: JobView) -> Job {
        Job {
            actions: actions(&view),
            settled: !matches!(view.state, "queued" | "running" | "pausing" | "stopping" | "undoing"),
            id: view.id,
            kind: view.kind,
            description: view.description,
            state: view.state,
            user: view.user,
            started_at_ms: view.started_at_ms,
            ended_at_ms: view.ended_at_ms,
            phase: view.phase,
            done: view.done,
            total: view.total,
            changed: view.changed,
            kept: view.kept,
            kept_examples: view.kept_examples,
            can_undo: view.can_undo,
            undo_until_ms: view.undo_until_ms,
            undo_obstacle: view.undo_obstacle,
            undoes: view.undoes,
            undone_by: view.undone_by,
            error: view.error,
            examples: view.examples,
            warnings: view.warnings,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unfinished_job_offers_the_actions_of_its_state() {
        let offered = |kind, state, can_undo, undone_by| {
            actions(&JobView { kind, state, can_undo, undone_by, ..JobView::default() }).join(" ")
        };
        assert_eq!(offered("delete", "running", true, None), "pause cancel forget");
        assert_eq!(offered("delete", "stopped", false, None), "resume forget");
        assert_eq!(offered("delete", "undoing", false, Some(2)), "");
        assert_eq!(offered("backup_restore", "running", false, None), "forget");
    }
}
