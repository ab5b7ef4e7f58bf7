//! `/v1/views`: creates, lists and drops materialized views. Their rows are ordinary keys, which the data endpoints read.

use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use nodenomad_admin::jobs::JobOptions;
use nodenomad_admin::views;
use nodenomad_api::{Call, Code, Json, Path, Problem, Query, Ts};
use nodenomad_sql::views::{View, ViewQuery, ViewStatus};

use super::admin::{ForCaller, Warned, no_content, refused};
use super::dry_run::{DryRun, DryRunQuery};
use super::values::{Name, NoBody, NoQuery};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"query": "SELECT city, count(*) AS users FROM '/user/' GROUP BY city", "target": "/by-city/"})))]
pub struct ViewDefinition {
    /// A SELECT statement, which can have WHERE, GROUP BY, `count`, `sum` and `avg`.
    query: String,
    /// The key prefix for the view's rows. It must have no keys.
    target: String,
}

/// A materialized view, and how current it is.
#[derive(Serialize, ToSchema)]
pub struct MaterializedView {
    name: String,
    query: String,
    /// The key prefix that the query reads.
    source: String,
    /// The key prefix of the view's rows.
    target: String,
    /// `building`, `ready`, `stopped` or `dropping`.
    state: &'static str,
    rows: u64,
    /// The rows equal the query at this timestamp. Null until the view has been built.
    at: Option<Ts>,
    /// The age of `at`, in milliseconds. It reaches 10 s while the source is idle.
    age_ms: Option<u64>,
    /// Why the view has stopped.
    error: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub struct MaterializedViews {
    views: Vec<MaterializedView>,
}

pub fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(get_all)).routes(routes!(get, put, delete))
}

/// List materialized views
///
/// Returns the views whose rows the caller is allowed to read.
#[utoipa::path(get, path = "/v1/views", operation_id = "listViews", tag = "Views",
    responses((status = 200, description = "The views, oldest first", body = MaterializedViews)))]
async fn get_all(call: Call, _: NoQuery) -> Result<Json<MaterializedViews>, Problem> {
    let all = views::list(call.client()).await.for_caller(&call)?;
    Ok(Json(MaterializedViews { views: all.into_iter().map(describe).collect() }))
}

/// Get a materialized view
///
/// Needs permission to read its target.
#[utoipa::path(get, path = "/v1/views/{name}", operation_id = "getView", tag = "Views",
    params(("name" = inline(Name), Path, example = "by-city")),
    responses((status = 200, description = "The view", body = MaterializedView)))]
async fn get(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
) -> Result<Json<MaterializedView>, Problem> {
    let view = views::find(call.client(), &name).await.for_caller(&call)?;
    let status = views::status(call.client(), &view).await.for_caller(&call)?;
    Ok(Json(describe((view, status))))
}

/// Create a materialized view
///
/// Succeeds if the same view exists. The rows are built in the background, and `state` is `building` until then. The
/// status is 409 if a view cannot maintain the query, or if the name or the target is in use. Needs permission to read
/// the query's prefix, and to read and write the target.
#[utoipa::path(put, path = "/v1/views/{name}", operation_id = "createView", tag = "Views",
    params(("name" = inline(Name), Path, example = "by-city"), DryRunQuery), request_body = ViewDefinition,
    responses((status = 200, description = "The view", body = MaterializedView)))]
async fn put(
    call: Call,
    Query(DryRunQuery { dry_run }): Query<DryRunQuery>,
    Path(Name(name)): Path<Name>,
    Json(body): Json<ViewDefinition>,
) -> Result<Response, Problem> {
    const FAILED: &str = "cannot create the view";
    let query = ViewQuery::parse(&body.query).map_err(|error| {
        refused(FAILED, &error, error.hint.as_deref().unwrap_or("correct the query"))
            .with("line", error.line)
            .with("column", error.column)
    })?;
    if dry_run {
        let checked =
            views::check_create(call.client(), &name, &query, &body.target).await.for_caller(&call)?;
        return Ok(DryRun::new(&checked).with(describe((checked.result, ViewStatus::default()))));
    }
    let created = views::create(call.client(), &name, &query, &body.target).await.for_caller(&call)?;
    Ok(Warned(created.warnings, Json(describe(created.result))).into_response())
}

/// Drop a materialized view
///
/// Deletes the view and its rows. After the request's timeout, the deletion continues in the background. Needs
/// permission to read and write the target.
#[utoipa::path(delete, path = "/v1/views/{name}", operation_id = "dropView", tag = "Views",
    params(("name" = inline(Name), Path, example = "by-city"), DryRunQuery),
    responses((status = 200, description = "The dry run; nothing was changed", body = DryRun),
        (status = 204, description = "The view and its rows were deleted")))]
async fn delete(
    call: Call,
    Query(query): Query<DryRunQuery>,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<Response, Problem> {
    let view = views::find(call.client(), &name).await.for_caller(&call)?;
    if query.dry_run {
        return Ok(
            DryRun::new(&views::check_remove(call.client(), &view).await.for_caller(&call)?).into_response()
        );
    }
    match timeout(call.timeout(), views::remove(call.client(), &view, &JobOptions::default())).await {
        Ok(removed) => Ok(no_content(removed.for_caller(&call)?).into_response()),
        Err(_) => Err(Problem::new(Code::UnknownOutcome, "the view has not been deleted yet")
            .hint("send the same request again; the status is 404 once the view is gone")),
    }
}

fn describe((view, status): (View, ViewStatus)) -> MaterializedView {
    let (state, at, age_ms) = (view.state(&status), status.at.map(|at| Ts(at.0)), status.age_ms());
    let View { name, query, source, target, .. } = view;
    MaterializedView {
        name,
        query,
        source,
        target,
        state,
        rows: status.rows,
        at,
        age_ms,
        error: status.error,
    }
}
