//! The reasons why a request ends without data, and their form in a GraphQL response.

use std::sync::Arc;

use async_graphql::{Pos, ServerError};
use serde_json::{Value as Json, json};

use nodenomad_graph::{GraphError, Limit, OverBudget};
use nodenomad_model::reason::{self, Reason};
use nodenomad_sql::QueryError;

/// The maximum number of errors in a response.
const ERRORS_MAX: usize = 20;
/// Longer messages are cut, because they can quote the request.
const MESSAGE_MAX_BYTES: usize = 1000;

/// Why a request fails. It does not implement `Display`, because the library would then convert it to mere text.
#[derive(Debug)]
pub enum Failure {
    /// The request is wrong.
    Invalid(String),
    /// The request cannot be answered from the stored data, for example because a value does not match the schema.
    Data(String, Option<Reason>),
    /// The request exceeds a limit.
    TooLarge(String),
    /// The cluster did not serve a read.
    Read(GraphError),
}

impl Failure {
    pub fn large_page() -> Failure {
        Failure::TooLarge("the items of one page need too much memory; lower `first`".to_owned())
    }

    /// Places the failure in the text of the query.
    pub fn at(self, position: Pos) -> ServerError {
        async_graphql::Error::from(self).into_server_error(position)
    }
}

impl From<GraphError> for Failure {
    fn from(error: GraphError) -> Failure {
        match error {
            GraphError::OverBudget(OverBudget { limit: Limit::Bytes(_), .. }) => Failure::large_page(),
            GraphError::Invalid(reason) | GraphError::Evaluation(reason) => Failure::Invalid(reason),
            _ => Failure::Read(error),
        }
    }
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Failure {
        match error {
            QueryError::Cluster(error) => Failure::Read(error.into()),
            _ => Failure::Data(error.to_string(), error.reason()),
        }
    }
}

impl From<Failure> for async_graphql::Error {
    fn from(failure: Failure) -> async_graphql::Error {
        async_graphql::Error { message: String::new(), source: Some(Arc::new(failure)), extensions: None }
    }
}

impl From<Failure> for ServerError {
    fn from(failure: Failure) -> ServerError {
        ServerError { source: Some(Arc::new(failure)), ..ServerError::new("", None) }
    }
}

/// Returns the response for a request that failed, or the error of the read that is to blame.
pub fn response(errors: Vec<ServerError>) -> Result<Json, GraphError> {
    let mut list = Vec::new();
    for error in errors.into_iter().take(ERRORS_MAX) {
        let failure =
            error.source.and_then(|source| source.downcast::<Failure>().ok()).and_then(Arc::into_inner);
        let (code, mut message, cause) = match failure.unwrap_or(Failure::Invalid(error.message)) {
            Failure::Invalid(message) => ("invalid", message, None),
            Failure::Data(message, cause) => ("invalid", message, cause),
            Failure::TooLarge(message) => ("too_large", message, None),
            Failure::Read(error) => return Err(error),
        };
        message.truncate(message.floor_char_boundary(MESSAGE_MAX_BYTES));
        let mut entry = json!({ "message": message, "extensions": { "code": code } });
        for (name, value) in cause.iter().flat_map(reason::members) {
            entry["extensions"][name] = value.into();
        }
        if !error.locations.is_empty() {
            entry["locations"] = json!(error.locations);
        }
        list.push(entry);
    }
    Ok(json!({ "errors": list }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_query::EvalError;

    #[test]
    fn extensions_have_the_reason() {
        let extensions =
            |failure: Failure| response(vec![failure.into()]).unwrap()["errors"][0]["extensions"].take();
        let overflow = QueryError::Evaluation(EvalError::Overflow("+"));
        assert_eq!(extensions(overflow.into()), json!({ "code": "invalid", "reason": "query_overflow" }));
        let mismatch = Reason::SchemaViolation { schema: "g".into(), field: Some("age".into()) };
        assert_eq!(
            extensions(Failure::Data(String::new(), Some(mismatch))),
            json!({ "code": "invalid", "reason": "schema_violation", "schema": "g", "field": "age" })
        );
        assert_eq!(extensions(Failure::large_page()), json!({ "code": "too_large" }));
    }
}
