//! `/v1/graphql`: GraphQL over HTTP. A mistake in the query yields status 200 with `errors`, as GraphQL clients expect.
//! Every other failure is a problem, as at the other endpoints.

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use nodenomad_api::json::Object;
use nodenomad_api::{Call, Code, Json, Problem, Query, Ts};
use nodenomad_graphql::{ExecuteError, Request};
use nodenomad_model::clock::time::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use utoipa::{IntoParams, ToSchema};

use super::graph::problem;

const WHAT: &str = "the GraphQL query failed";

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct GraphqlTarget {
    /// The name of the schema whose rows or graph to read.
    #[param(example = "graph")]
    schema: String,
    /// Reads the data at this timestamp. The default is a fresh snapshot.
    at: Option<Ts>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct GraphqlRequest {
    /// The text of the query.
    #[schema(example = "{ vertices(first: 10) { nodes { id label } } }")]
    query: String,
    /// The operation to run, if the text has several.
    operation_name: Option<String>,
    /// The values of the variables.
    #[schema(value_type = Option<Object>)]
    variables: Option<Box<RawValue>>,
    /// Ignored. Some clients describe themselves here.
    #[serde(rename = "extensions")]
    #[schema(value_type = Option<Object>)]
    _extensions: Option<Object<IgnoredAny>>,
}

/// Run a GraphQL query
///
/// Reads the rows or the graph of one schema at one snapshot. The types are generated from the schema, and introspection
/// describes them. Mutations and subscriptions are refused.
#[utoipa::path(
    post, path = "/v1/graphql", tag = "Graphs", operation_id = "query_graphql",
    params(GraphqlTarget), request_body = GraphqlRequest,
    responses((status = 200, description = "Either `data` with the whole result, or `errors`.", body = Object)),
)]
pub async fn graphql(
    call: Call,
    Query(target): Query<GraphqlTarget>,
    Json(body): Json<GraphqlRequest>,
) -> Result<Response, Problem> {
    let variables = body.variables.as_deref().map(RawValue::get);
    if variables.is_some_and(|json| !json.starts_with('{')) {
        return Err(Problem::invalid("invalid JSON body").because("variables: expected an object"));
    }
    let stored = call.client().schema(&target.schema).await;
    let stored =
        stored.map_err(|error| Problem::from_error("cannot read the schema", &error))?.ok_or_else(|| {
            Problem::new(Code::NotFound, format!("there is no schema named {}", target.schema))
                .hint("GET /v1/schemas lists the schemas, including those of graphs")
        })?;
    let request = Request {
        query: &body.query,
        operation: body.operation_name.as_deref().filter(|name| !name.is_empty()),
        variables,
        at: target.at.map(|at| Timestamp(at.0)),
    };
    let execution = nodenomad_graphql::execute(call.client(), &stored, request, |bytes| call.reserve(bytes));
    let mut text = match tokio::time::timeout(call.timeout(), Box::pin(execution)).await {
        Ok(Ok(text)) => text,
        Ok(Err(ExecuteError::Read(error))) => return Err(problem(WHAT, error)),
        Ok(Err(ExecuteError::Memory(problem))) => return Err(problem),
        Err(_) => {
            return Err(Problem::new(Code::TooLarge, WHAT)
                .because(format!("it took longer than its time limit of {:?}", call.timeout()))
                .hint("lower `first`, raise Nomad-Timeout-Ms, or check the cluster with nomad status"));
        }
    };
    text.push('\n');
    text.shrink_to_fit();
    // A slow client then holds only the memory of the response and of its compressed copy.
    call.memory().shrink(2 * text.len());
    Ok(([(CONTENT_TYPE, "application/json")], text).into_response())
}
