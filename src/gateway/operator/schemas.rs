//! `/v1/schemas`: applies, lists, checks, migrates and removes schemas.
//!
//! These operations read every row of a prefix, so a node runs only a few at a time, and each request ends at its
//! timeout. A change that is not finished by then continues in the background.

use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use nodenomad_admin::jobs::{JobOptions, acknowledge, are_schema_jobs};
use nodenomad_admin::schemas::{self, current};
use nodenomad_api::extract::read_body;
use nodenomad_api::{Call, Code, Json, Path, Problem, Query};
use nodenomad_client::schema::{
    self, ApplyOptions, MigrateOptions, Migration, Phase, Placement, SchemaError, StoredSchema,
    TEXT_MAX_BYTES,
};
use nodenomad_client::{Client, Effects, Error};
use nodenomad_model::jobs::data_job::wire::Migrate;
use nodenomad_view::jobs::JobView;
use nodenomad_view::schema::{ChangeView, CheckView, PreviewView, SchemaView};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::admin::{Warned, missing, no_content, refused};
use super::dry_run::DryRun;
use super::values::{Name, NoBody, NoQuery};

/// Maximum number of changes, checks and migrations of schemas that one node runs at a time.
pub const SCHEMA_JOBS_MAX: usize = 4;

#[derive(Clone)]
struct Jobs(Arc<Semaphore>);

/// One version of a schema.
#[derive(Serialize, ToSchema)]
pub struct KeySchema {
    name: String,
    /// The prefix of the keys that the schema describes.
    prefix: String,
    version: u64,
    /// `rows` or `graph`.
    kind: &'static str,
    /// `ready`, or the work that remains: `unverified`, `indexing`, `cleaning up`, `migrating` or `dropping`.
    state: &'static str,
    /// The user who applied this version.
    author: Option<String>,
    applied_at_ms: u64,
    /// The indexes, each with `label`, `field`, `unique` and `ready`.
    #[schema(value_type = Vec<Object>)]
    indexes: Value,
    /// The JSON Schema, as it was applied.
    text: String,
}

#[derive(Serialize, ToSchema)]
pub struct KeySchemas {
    schemas: Vec<KeySchema>,
}

#[derive(Serialize, ToSchema)]
pub struct SchemaChange {
    /// The version that the body describes.
    schema: KeySchema,
    /// The differences from the previous version, each with `subject`, `change` and `requires`.
    #[schema(value_type = Vec<Object>)]
    changes: Value,
    /// False if the cluster already had this text.
    new_version: bool,
}

#[derive(Serialize, ToSchema)]
pub struct SchemaCheck {
    rows: u64,
    index_entries: u64,
    invalid_rows: u64,
    /// The number of index entries that are missing, or that no row accounts for.
    wrong_entries: u64,
    /// The first ten problems.
    examples: Vec<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct ApplyQuery {
    /// Fails unless the schema is at this version. 0 requires that it does not exist.
    if_version: Option<u64>,
    /// Checks the existing rows and returns the differences, but changes nothing.
    #[serde(default)]
    dry_run: bool,
    /// The prefix of the keys, for a generated JSON Schema. It becomes the body's `x-prefix`, and the name in the path
    /// becomes its `title`.
    prefix: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct RemoveQuery {
    /// Fails unless the schema is at this version.
    if_version: Option<u64>,
    /// Makes all checks, and changes nothing. The status is then 200, and the response has `summary` and `warnings`.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"set": ["label = city || ' ' || zip"], "where": "label IS NULL"})))]
pub struct RowMigration {
    /// Assignments of the form `FIELD = EXPRESSION`.
    #[serde(default)]
    set: Vec<String>,
    /// The fields to remove.
    #[serde(default)]
    unset: Vec<String>,
    /// Changes only the rows for which this expression is true.
    #[serde(rename = "where")]
    condition: Option<String>,
    /// Validates all results and returns the first five changes, but changes nothing.
    #[serde(default)]
    dry_run: bool,
    /// Starts at the first row, even if this migration was interrupted.
    #[serde(default)]
    restart: bool,
    /// Starts although another migration of the schema is unfinished.
    #[serde(default)]
    ignore_unfinished: bool,
}

#[derive(Serialize, ToSchema)]
pub struct RowMigrationResult {
    /// The number of rows that were changed, or that would be.
    changed: u64,
    /// For a dry run: the first `changes`, and the `check` of all results.
    #[schema(value_type = Option<Object>)]
    preview: Option<Value>,
}

/// The endpoints. Call this once per node.
pub fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(get_all))
        .routes(routes!(get, put, delete))
        .routes(routes!(get_versions))
        .routes(routes!(post_check))
        .routes(routes!(post_migrate))
        .layer(Extension(Jobs(Arc::new(Semaphore::new(SCHEMA_JOBS_MAX)))))
}

/// List schemas
///
/// Returns the schemas whose keys the caller is allowed to read or write.
#[utoipa::path(get, path = "/v1/schemas", operation_id = "listSchemas", tag = "Schemas",
    responses((status = 200, description = "The schemas, ordered by prefix", body = KeySchemas)))]
async fn get_all(call: Call, _: NoQuery) -> Result<Json<KeySchemas>, Problem> {
    let all =
        call.client().schemas().await.map_err(|error| problem("cannot list the schemas", error.into()))?;
    Ok(Json(KeySchemas { schemas: describe_current(call.client(), &all).await }))
}

/// Get a schema
///
/// Needs permission to read or write its keys.
#[utoipa::path(get, path = "/v1/schemas/{name}", operation_id = "getSchema", tag = "Schemas",
    params(("name" = inline(Name), Path, example = "person")),
    responses((status = 200, description = "The current version", body = KeySchema)))]
async fn get(call: Call, _: NoQuery, Path(Name(name)): Path<Name>) -> Result<Json<KeySchema>, Problem> {
    let stored =
        current(call.client(), &name).await.map_err(|error| problem("cannot read the schema", error))?;
    Ok(Json(describe_current(call.client(), &[stored]).await.swap_remove(0)))
}

/// List the versions of a schema
///
/// Needs permission to read or write its keys.
#[utoipa::path(get, path = "/v1/schemas/{name}/versions", operation_id = "listSchemaVersions", tag = "Schemas",
    params(("name" = inline(Name), Path, example = "person")),
    responses((status = 200, description = "The stored versions, oldest first", body = KeySchemas)))]
async fn get_versions(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
) -> Result<Json<KeySchemas>, Problem> {
    let all = schemas::versions(call.client(), &name)
        .await
        .map_err(|error| problem("cannot read the schema", error))?;
    Ok(Json(KeySchemas { schemas: all.iter().map(KeySchema::from).collect() }))
}

/// Create a schema or its next version
///
/// The body is a JSON Schema whose `title` is the name. The response is sent when the existing rows are validated and
/// the indexes are ready. The status is 409 if the schema is not supported or the rows do not match it. After the
/// request's timeout, the change continues in the background. Needs the `config` permission, and permission to read the
/// prefix.
#[utoipa::path(put, path = "/v1/schemas/{name}", operation_id = "applySchema", tag = "Schemas",
    params(("name" = inline(Name), Path, example = "person"), ApplyQuery),
    request_body(content = Object, content_type = "application/json",
        example = json!({"title": "person", "x-prefix": "/person/", "properties": {"age": {"type": "integer"}}})),
    responses((status = 200, description = "The schema and its changes", body = SchemaChange)))]
async fn put(
    call: Call,
    Extension(jobs): Extension<Jobs>,
    Path(Name(name)): Path<Name>,
    Query(query): Query<ApplyQuery>,
    request: Request,
) -> Result<Warned<Json<SchemaChange>>, Problem> {
    const FAILED: &str = "cannot apply the schema";
    let body = read_body(request, 4 * TEXT_MAX_BYTES).await?;
    let text = schema::Schema::decode_file(&body).map_err(|error| Problem::invalid(FAILED).because(error))?;
    serde_json::from_str::<serde_json::Map<_, _>>(&text)
        .map_err(|error| Problem::invalid(FAILED).because(error))?;
    let prefix = query.prefix.as_deref();
    let placement = Placement { name: prefix.and(Some(name.as_str())), prefix };
    let text = schema::Schema::place(&text, placement).map_err(|error| problem(FAILED, error.into()))?;
    let title = schema::Schema::parse(&text).map_err(|error| problem(FAILED, error.into()))?.name;
    if title != name {
        return Err(refused(
            FAILED,
            format!("its title is {title}"),
            "use the title as the name in the path",
        ));
    }
    let client = call.client().clone();
    let effects = Arc::new(Effects::default());
    let counter = effects.clone();
    let apply = async move {
        let options = ApplyOptions { expected_version: query.if_version, progress: None };
        match query.dry_run {
            true => schemas::preview(&client, &text, &options).await,
            false => schemas::apply(&client, &text, &options, &schema_job(), &counter).await,
        }
    };
    let outcome = match query.dry_run {
        true => jobs.run(&call, FAILED, apply).await?,
        false => jobs.run_to_end(&call, FAILED, apply).await.map_err(|mut problem| {
            // A version that was rolled back has been in force meanwhile.
            problem.is_partial |= !effects.is_empty();
            problem
        })?,
    };
    let applied = outcome.result;
    let changes = json!(applied.changes.iter().map(ChangeView::from).collect::<Vec<_>>());
    let change = SchemaChange {
        schema: KeySchema::from(&applied.schema),
        changes,
        new_version: applied.is_new_version,
    };
    Ok(Warned(outcome.warnings, Json(change)))
}

/// Remove a schema
///
/// Deletes its indexes and versions. The rows stay. Needs the `config` permission, and permission to read the prefix.
#[utoipa::path(delete, path = "/v1/schemas/{name}", operation_id = "removeSchema", tag = "Schemas",
    params(("name" = inline(Name), Path, example = "person"), RemoveQuery),
    responses((status = 200, description = "The dry run; nothing was changed", body = DryRun),
        (status = 204, description = "The schema was removed")))]
async fn delete(
    call: Call,
    Extension(jobs): Extension<Jobs>,
    Query(RemoveQuery { if_version, dry_run }): Query<RemoveQuery>,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<Response, Problem> {
    const FAILED: &str = "cannot remove the schema";
    let client = call.client().clone();
    if dry_run {
        let checked = schemas::check_remove(&client, &name, if_version).await;
        return Ok(DryRun::new(&checked.map_err(|error| problem(FAILED, error))?).into_response());
    }
    let remove = async move { schemas::remove(&client, &name, if_version, &schema_job()).await };
    Ok(no_content(jobs.run_to_end(&call, FAILED, remove).await?).into_response())
}

/// Check the rows and indexes of a schema
///
/// Changes nothing. Needs permission to read the prefix.
#[utoipa::path(post, path = "/v1/schemas/{name}/check", operation_id = "checkSchema", tag = "Schemas",
    params(("name" = inline(Name), Path, example = "person")),
    responses((status = 200, description = "What the check found", body = SchemaCheck)))]
async fn post_check(
    call: Call,
    Extension(jobs): Extension<Jobs>,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<Json<SchemaCheck>, Problem> {
    let report =
        jobs.run(&call, "cannot check the schema", call.client().check_schema(&name, &|_, _| {})).await?;
    let CheckView { rows, index_entries, invalid_rows, wrong_entries, examples } = CheckView::from(&report);
    Ok(Json(SchemaCheck { rows, index_entries, invalid_rows, wrong_entries, examples }))
}

/// Rewrite the rows of a schema
///
/// All results are validated before the first write. The request's timeout starts after that. The migration continues as a
/// job, and the same request waits for it again. Once a request has returned its result, the next starts a new migration. An error after a write has
/// the number of changed rows in `applied`. Needs the `config` permission, and permission to read and write the prefix.
#[utoipa::path(post, path = "/v1/schemas/{name}/migrate", operation_id = "migrateSchema", tag = "Schemas",
    params(("name" = inline(Name), Path, example = "person")), request_body = RowMigration,
    responses((status = 200, description = "The migration has ended", body = RowMigrationResult)))]
async fn post_migrate(
    call: Call,
    Extension(jobs): Extension<Jobs>,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    Json(body): Json<RowMigration>,
) -> Result<Warned<Json<RowMigrationResult>>, Problem> {
    const FAILED: &str = "cannot migrate the schema";
    if body.set.is_empty() && body.unset.is_empty() {
        return Err(refused(FAILED, "the migration changes no field", "give `set` or `unset`"));
    }
    let migration = Migration::from_parts(&body.set, &body.unset, body.condition.as_deref());
    let migration = migration.map_err(|error| refused(FAILED, error, "correct the expression"))?;
    let client = call.client();
    let effects = Effects::default();
    let has_written = Notify::new();
    let progress = |phase: Phase, _: u64| {
        if phase != Phase::Checking {
            has_written.notify_one();
        }
    };
    let options = MigrateOptions {
        restart: body.restart,
        ignore_unfinished: body.ignore_unfinished,
        ..MigrateOptions::new(&progress)
    };
    let migrate = async {
        let plan = client.plan_schema(&current(client, &name).await?.record.text).await?;
        if body.dry_run {
            let preview =
                PreviewView::from(&client.preview_migration_with(&plan, &migration, &options).await?);
            let is_new = client.migration_position(&plan.next, &migration).await.is_ok_and(|it| it.is_none());
            let others = schemas::unfinished(client, &plan).await.ok().flatten().filter(|_| is_new);
            let result = RowMigrationResult { changed: preview.changed, preview: Some(json!(preview)) };
            return Ok(Warned(Vec::from_iter(others), Json(result)));
        }
        let request = Migrate {
            name: plan.next.record.name.clone(),
            set: body.set.clone(),
            unset: body.unset.clone(),
            filter: body.condition.clone(),
            to: None,
            restart: body.restart,
            ignore_unfinished: body.ignore_unfinished,
        };
        let is_harmless = |job: &JobView| {
            body.restart || body.ignore_unfinished || job.kind != "schema_migrate" || job.changed == 0
        };
        let job = JobOptions {
            supersedes: &|jobs| are_schema_jobs(jobs) && jobs.iter().all(is_harmless),
            progress: &|job| {
                progress(if job.changed > 0 { Phase::Migrating } else { Phase::Checking }, job.done)
            },
            ..JobOptions::default()
        };
        let mut outcome = schemas::migrate(client, &plan, request, &job, &effects).await?;
        if let Some(job) = &outcome.job {
            outcome.warnings.extend(acknowledge(client, job).await);
        }
        Ok::<_, SchemaError>(Warned(
            outcome.warnings,
            Json(RowMigrationResult { changed: outcome.result, preview: None }),
        ))
    };
    if body.dry_run {
        return jobs.run(&call, FAILED, migrate).await;
    }
    let _permit = jobs.permit()?;
    // The check cannot be continued, so a timeout that included it could prevent all progress.
    let pause = async {
        has_written.notified().await;
        sleep(call.timeout()).await;
    };
    let result = tokio::select! {
        biased;
        result = migrate => result,
        () = pause => {
            let paused = unfinished("the migration has not finished within the request's timeout");
            return Err(paused.with("applied", effects.committed()));
        }
    };
    result.map_err(|error| match error {
        SchemaError::Rows { rows, examples } => {
            let cause = format!("{rows} of the rows would be invalid");
            refused(FAILED, cause, "correct the expressions or the rows").with("examples", examples)
        }
        error => problem(FAILED, error),
    })
}

/// A change of a schema replaces an earlier change that has halted.
fn schema_job() -> JobOptions<'static> {
    JobOptions { supersedes: &are_schema_jobs, ..JobOptions::default() }
}

async fn describe_current(client: &Client, schemas: &[StoredSchema]) -> Vec<KeySchema> {
    let migrations = client.visible_migrations(schemas).await;
    schemas
        .iter()
        .zip(migrations)
        .map(|(stored, unfinished)| SchemaView::current(stored, &unfinished).into())
        .collect()
}

impl Jobs {
    fn permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let busy = |_| {
            Problem::new(
                Code::Overloaded,
                format!("this node already runs {SCHEMA_JOBS_MAX} schema operations"),
            )
        };
        self.0.clone().try_acquire_owned().map_err(busy)
    }

    /// Runs a job that changes nothing, until the request's timeout.
    async fn run<T>(
        &self,
        call: &Call,
        failed: &str,
        job: impl Future<Output = Result<T, SchemaError>>,
    ) -> Result<T, Problem> {
        let _permit = self.permit()?;
        let slow =
            |_| refused(failed, "the rows cannot be read within the request's timeout", "use nomad schema");
        timeout(call.timeout(), job).await.map_err(slow)?.map_err(|error| problem(failed, error))
    }

    /// Runs a job in the background, and waits for it until the request's timeout.
    async fn run_to_end<T: Send + 'static>(
        &self,
        call: &Call,
        failed: &str,
        job: impl Future<Output = Result<T, SchemaError>> + Send + 'static,
    ) -> Result<T, Problem> {
        let (permit, (sender, receiver)) = (self.permit()?, oneshot::channel());
        call.host().until_stopped(async move {
            let result = job.await;
            drop(permit);
            if let Err(Err(error)) = sender.send(result) {
                tracing::warn!(%error, "a change of a schema failed after its request had ended");
            }
        });
        match timeout(call.timeout(), receiver).await {
            Ok(Ok(result)) => result.map_err(|error| problem(failed, error)),
            _ => Err(unfinished("the change of the schema is not finished yet")),
        }
    }
}

fn unfinished(what: &str) -> Problem {
    Problem::new(Code::UnknownOutcome, what).hint("send the same request again, which continues the work")
}

fn problem(failed: &str, error: SchemaError) -> Problem {
    match &error {
        SchemaError::Request(error) if error.partial().is_some() => {
            let mut problem = Problem::from_batch_error(failed, error);
            if problem.code == Code::Invalid {
                problem.code = Code::Refused;
            }
            problem.hint("remove the cause, then send the same request again, which continues the work")
        }
        SchemaError::Request(Error::Invalid(cause)) if !cause.is_older_release() => {
            refused(failed, cause, "nomad schema ls").with_reason(cause.reason())
        }
        SchemaError::Request(error) => Problem::from_error(failed, error),
        SchemaError::NotFound(name) => missing(format!("schema {name}"), "nomad schema ls"),
        SchemaError::Definition(invalid) => {
            refused(failed, invalid, invalid.hint.as_deref().unwrap_or("correct the schema"))
        }
        SchemaError::Conflict { changes, .. } => {
            let changes: Vec<_> = changes.iter().map(ChangeView::from).collect();
            Problem::new(Code::Conflict, failed).because(&error).with("changes", changes)
        }
        SchemaError::NotInForce => unfinished(failed).because(&error),
        SchemaError::Rows { examples, .. } => {
            refused(failed, &error, "correct the rows").with("examples", examples)
        }
        SchemaError::Impossible(_) => refused(failed, &error, "use another name, or remove the schema first"),
        SchemaError::Migration { .. } => {
            refused(failed, &error, "correct the expressions, or set `restart` if the rows were restored")
        }
    }
}

impl From<&StoredSchema> for KeySchema {
    fn from(stored: &StoredSchema) -> KeySchema {
        SchemaView::from(stored).into()
    }
}

impl From<SchemaView> for KeySchema {
    fn from(view: SchemaView) -> KeySchema {
        let SchemaView { name, prefix, version, kind, state, author, applied_at_ms, indexes, text } = view;
        KeySchema { name, prefix, version, kind, state, author, applied_at_ms, indexes: json!(indexes), text }
    }
}
