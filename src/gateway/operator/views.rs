//! `/v1/views`: creates, lists and drops materialized views. Their rows are ordinary keys, which the data endpoints read.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use nodenomad_api::{Call, Code, Json, OrProblem, Path, Problem, Ts};
use nodenomad_sql::QueryError;
use nodenomad_sql::views::{View, ViewQuery};

use super::admin::{after_change, classify, missing, refused};
use super::values::{Name, NoBody, NoQuery};

const HINT: &str = "nomad view ls";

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
    let mut views = Vec::new();
    for view in list(&call).await? {
        views.push(describe(&call, view).await.map_err(|error| problem("cannot read a view", error))?);
    }
    Ok(Json(MaterializedViews { views }))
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
    let view = find(&call, &name).await?;
    describe(&call, view).await.map(Json).map_err(|error| problem("cannot read the view", error))
}

/// Create a materialized view
///
/// Succeeds if the same view exists. The rows are built in the background, and `state` is `building` until then. The
/// status is 409 if a view cannot maintain the query, or if the name or the target is in use. Needs permission to read
/// the query's prefix, and to read and write the target.
#[utoipa::path(put, path = "/v1/views/{name}", operation_id = "createView", tag = "Views",
    params(("name" = inline(Name), Path, example = "by-city")), request_body = ViewDefinition,
    responses((status = 200, description = "The view", body = MaterializedView)))]
async fn put(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    Json(body): Json<ViewDefinition>,
) -> Result<Json<MaterializedView>, Problem> {
    const FAILED: &str = "cannot create the view";
    let query = ViewQuery::parse(&body.query).map_err(|error| {
        refused(FAILED, &error, error.hint.as_deref().unwrap_or("correct the query"))
            .with("line", error.line)
            .with("column", error.column)
    })?;
    let created = View::create(call.client(), &name, &query, &body.target).await;
    let view = created.map_err(|error| problem(FAILED, error))?;
    describe(&call, view).await.map(Json).map_err(|error| {
        let error = match error {
            QueryError::Cluster(error) => after_change(error).into(),
            other => other,
        };
        problem("the view was created, but cannot be read", error)
    })
}

/// Drop a materialized view
///
/// Deletes the view and its rows. After the request's timeout, the deletion continues in the background. Needs
/// permission to read and write the target.
#[utoipa::path(delete, path = "/v1/views/{name}", operation_id = "dropView", tag = "Views",
    params(("name" = inline(Name), Path, example = "by-city")),
    responses((status = 204, description = "The view and its rows were deleted")))]
async fn delete(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<StatusCode, Problem> {
    let view = find(&call, &name).await?;
    match timeout(call.timeout(), view.delete(call.client())).await {
        Ok(Ok(())) => Ok(StatusCode::NO_CONTENT),
        Ok(Err(error)) => Err(problem("cannot drop the view", error.into())),
        Err(_) => Err(Problem::new(Code::UnknownOutcome, "the view has not been deleted yet")
            .hint("send the same request again; the status is 404 once the view is gone")),
    }
}

async fn list(call: &Call) -> Result<Vec<View>, Problem> {
    View::list(call.client()).await.or_problem("cannot list the views")
}

async fn find(call: &Call, name: &str) -> Result<View, Problem> {
    let found = list(call).await?.into_iter().find(|view| view.name == name);
    found.ok_or_else(|| missing(format!("view {name}"), HINT))
}

async fn describe(call: &Call, view: View) -> Result<MaterializedView, QueryError> {
    let status = view.status(call.client()).await?;
    let (state, at, age_ms) = (view.state(&status), status.at.map(|at| Ts(at.0)), status.age_ms());
    let View { name, query, source, target, .. } = view;
    Ok(MaterializedView {
        name,
        query,
        source,
        target,
        state,
        rows: status.rows,
        at,
        age_ms,
        error: status.error,
    })
}

fn problem(failed: &str, error: QueryError) -> Problem {
    match error {
        QueryError::Cluster(error) => classify(&error, false, failed, HINT),
        other => refused(failed, other, HINT),
    }
}
