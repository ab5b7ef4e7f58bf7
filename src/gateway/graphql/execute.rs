//! Runs one request: checks its limits, generates the API, executes the query, and encodes the response.

use std::sync::{Arc, PoisonError};

use async_graphql::{ServerError, Value, Variables};
use nodenomad_client::Client;
use nodenomad_graph::{GraphError, parse_json};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_schema::{Schema, StoredSchema};

use crate::document::{Document, NESTING_MAX, TEXT_MAX_BYTES};
use crate::failure::{self, Failure};
use crate::generate::{generate, memory_bytes};
use crate::governor::{Governor, Hook, MEMORY_MAX_BYTES, remove_placeholder};
use crate::source::Source;

/// The approximate memory that one byte of a query or of its variables takes after parsing.
const PARSED_BYTES: usize = 64;

/// A GraphQL request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// The text of the query.
    pub query: &'a str,
    /// The operation to run, if the text has several.
    pub operation: Option<&'a str>,
    /// The values of the variables, as a JSON object.
    pub variables: Option<&'a str>,
    /// The timestamp at which to read. The default is a fresh snapshot.
    pub at: Option<Timestamp>,
}

/// A failure for which the query is not to blame.
#[derive(Debug)]
pub enum ExecuteError<E> {
    /// The cluster did not serve a read.
    Read(GraphError),
    /// The error of the function that reserves memory.
    Memory(E),
}

/// Runs a request on the data of a schema, and returns the response as JSON, with either `data` or `errors`.
///
/// `reserve` receives the total memory that the request needs, whenever that grows. The caller must limit the time, and
/// cancels the request by dropping the future.
pub async fn execute<E, F: Future<Output = Result<(), E>>>(
    client: &Client,
    stored: &StoredSchema,
    request: Request<'_>,
    reserve: impl Fn(usize) -> F,
) -> Result<String, ExecuteError<E>> {
    let governor = Governor::new();
    let source = Source::new(client, stored, request.at, governor.clone());
    respond(&stored.schema, request, &governor, Some(source), reserve).await
}

/// Introspection needs no source.
pub(crate) async fn respond<E, F: Future<Output = Result<(), E>>>(
    schema: &Schema,
    request: Request<'_>,
    governor: &Arc<Governor>,
    source: Option<Source>,
    reserve: impl Fn(usize) -> F,
) -> Result<String, ExecuteError<E>> {
    let outcome = tokio::select! {
        biased;
        error = governor.first_error() => Err(vec![error]),
        error = governor.supply(reserve) => return Err(ExecuteError::Memory(error)),
        outcome = run(schema, request, governor, source) => outcome,
    };
    outcome.or_else(|errors| Ok(failure::response(errors).map_err(ExecuteError::Read)?.to_string()))
}

async fn run(
    schema: &Schema,
    request: Request<'_>,
    governor: &Arc<Governor>,
    source: Option<Source>,
) -> Result<String, Vec<ServerError>> {
    let Document { parsed, variables, keys, .. } = prepare(schema, request, governor).await?;
    let api = generate(schema).extension(Hook(governor.clone())).limit_recursive_depth(NESTING_MAX).finish();
    let api = api.expect("the generated types have distinct, valid names");
    let mut query = async_graphql::Request::new("").variables(variables);
    query.set_parsed_query(parsed);
    query.operation_name = request.operation.map(str::to_owned);
    let warnings = source.as_ref().map(|source| source.warnings.clone()).unwrap_or_default();
    if let Some(source) = source {
        query = query.data(source);
    }
    let response = api.execute(query).await;
    if !response.errors.is_empty() {
        return Err(response.errors);
    }
    // The library lists the top-level fields in the order in which they finish.
    let mut data = if let Value::Object(data) = response.data { data } else { <_>::default() };
    data.sort_by_cached_key(|key, _| keys.iter().position(|other| other == key));
    // `__schema` and `__type` bypass the governor.
    data.values_mut().for_each(remove_placeholder);
    let mut text = b"{\"data\":".to_vec();
    serde_json::to_writer(&mut text, &Value::Object(data)).expect("a response is serializable");
    let warnings = warnings.lock().unwrap_or_else(PoisonError::into_inner);
    if !warnings.is_empty() {
        text.extend(format!(",\"extensions\":{}", serde_json::json!({ "warnings": *warnings })).bytes());
    }
    text.push(b'}');
    Ok(String::from_utf8(text).expect("JSON is UTF-8"))
}

/// Parses the request, and counts the memory that it needs before its first read.
async fn prepare(
    schema: &Schema,
    request: Request<'_>,
    governor: &Governor,
) -> Result<Document, ServerError> {
    let (api_bytes, variables) = (memory_bytes(schema), request.variables.unwrap_or("{}"));
    if api_bytes > MEMORY_MAX_BYTES / 2 {
        let message =
            "the schema has too many labels and edge types for GraphQL; give its edges `x-from` and `x-to`";
        return Err(Failure::TooLarge(message.to_owned()).into());
    }
    if request.query.len().max(variables.len()) > TEXT_MAX_BYTES {
        let message = format!("the query and its variables can each have at most {TEXT_MAX_BYTES} bytes");
        return Err(Failure::TooLarge(message).into());
    }
    governor.charge(api_bytes + PARSED_BYTES * (request.query.len() + variables.len())).await?;
    let variables = parse_json(variables.as_bytes()).filter(serde_json::Value::is_object);
    let variables = variables.ok_or_else(|| {
        Failure::Invalid("`variables` must be a JSON object, with integers of 64 bits".to_owned())
    })?;
    let document = Document::parse(request.query, request.operation, Variables::from_json(variables))?;
    governor.charge(document.working_bytes).await?;
    Ok(document)
}
