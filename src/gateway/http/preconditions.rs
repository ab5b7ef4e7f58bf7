//! Refuses the request headers that restrict an operation, unless its route evaluates them.
//!
//! A client that sends a precondition, `Content-Range` or `Idempotency-Key` relies on it, so ignoring the header can
//! lose data or repeat a write. A route declares that it evaluates a header by listing it among the parameters of its
//! OpenAPI description. Every REST request passes through [`Preconditions::check`], so a route that declares nothing
//! ignores a header only where that cannot change the result.
//!
//! ## Invariants and what guards each
//!
//! - No route ignores a header that could change its result: guarded by
//!   `tests::a_header_is_evaluated_refused_or_without_effect`.

use std::collections::BTreeMap;

use axum::http::{HeaderMap, Method};
use serde_json::Value;

use nodenomad_api::Problem;

const CONTENT_RANGE: &str = "Content-Range";
const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
const IF_MATCH: &str = "If-Match";
const IF_NONE_MATCH: &str = "If-None-Match";
const IF_UNMODIFIED_SINCE: &str = "If-Unmodified-Since";
const GUARDED: [&str; 5] = [CONTENT_RANGE, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE, IDEMPOTENCY_KEY];

/// The operations that need no `Idempotency-Key`, and therefore ignore it.
const REPEATABLE: &[&str] = &[
    // These only read.
    "get_keys",
    "query",
    "query_graph",
    "query_graphql",
    "list_neighbors",
    "find_path",
    "computePlan",
    "checkSchema",
    // A repetition of these sets the same state again.
    "log_in",
    "log_out",
    "setSetting",
    "resetSetting",
    "setMigrationLimit",
    "setClass",
    "applySchema",
    "createView",
    "putMergeFunction",
    "putRole",
    "changeUserRoles",
    "setPassword",
    "enforceAccess",
    "openAccess",
    "holdUpgrade",
    "drainNode",
    "undrainNode",
    "leadShard",
    "pauseMigration",
    "resumeMigration",
    // The holder ID or the registered value identifies the request, so a repetition never affects another owner.
    "acquire_lock",
    "renew_lock",
    "release_lock",
    "register_key",
    "deregister_key",
];

/// The described operations, by path template and then by method in upper case.
pub struct Preconditions(BTreeMap<String, BTreeMap<String, Operation>>);

#[derive(Default)]
struct Operation {
    /// The headers of [`GUARDED`] that the operation evaluates.
    evaluated: Vec<&'static str>,
    is_repeatable: bool,
    /// The operation deletes the object that its path names, and fails with 404 if there is none.
    deletes_object: bool,
}

impl Preconditions {
    /// Reads the declarations of the routes from their OpenAPI description.
    pub fn new(description: &Value) -> Preconditions {
        let mut paths: BTreeMap<String, BTreeMap<String, Operation>> = BTreeMap::new();
        for (path, methods) in description["paths"].as_object().into_iter().flatten() {
            for (method, described) in methods.as_object().into_iter().flatten() {
                let operation = Operation {
                    evaluated: GUARDED.into_iter().filter(|name| declares(described, name)).collect(),
                    is_repeatable: REPEATABLE.iter().any(|id| described["operationId"] == *id),
                    deletes_object: method == "delete" && path.ends_with('}'),
                };
                paths.entry(path.clone()).or_default().insert(method.to_uppercase(), operation);
            }
        }
        Preconditions(paths)
    }

    /// Fails if the request's route would ignore a header that could change the result.
    pub fn check(&self, method: &Method, path: &str, headers: &HeaderMap) -> Result<(), Problem> {
        let mut present = GUARDED.into_iter().filter(|name| headers.contains_key(*name)).peekable();
        if present.peek().is_none() {
            return Ok(());
        }
        let undescribed = Operation::default();
        let described_as = if *method == Method::HEAD { "GET" } else { method.as_str() };
        let operation = match self.methods_of(path).map(|methods| methods.get(described_as)) {
            Some(Some(operation)) => operation,
            // The router responds with 405.
            Some(None) => return Ok(()),
            None => &undescribed,
        };
        match present.find(|name| !operation.accepts(name, method, headers)) {
            Some(name) => Err(operation.refusal(name, path)),
            None => Ok(()),
        }
    }

    /// Finds the template of a path. Like the router, it prefers a literal segment to a parameter.
    fn methods_of(&self, path: &str) -> Option<&BTreeMap<String, Operation>> {
        let fits = |template: &str| {
            template.split('/').count() == path.split('/').count()
                && template
                    .split('/')
                    .zip(path.split('/'))
                    .all(|(part, given)| part == given || part.starts_with('{'))
        };
        let parameters =
            |template: &str| template.split('/').map(|part| part.starts_with('{')).collect::<Vec<_>>();
        let fitting = self.0.iter().filter(|(template, _)| fits(template));
        fitting.min_by_key(|(template, _)| parameters(template)).map(|(_, methods)| methods)
    }
}

impl Operation {
    fn accepts(&self, name: &'static str, method: &Method, headers: &HeaderMap) -> bool {
        let is_read = method.is_safe();
        match name {
            _ if self.evaluated.contains(&name) => true,
            // `*` only requires that the target exists, which these operations require anyway.
            IF_MATCH => {
                (is_read || self.deletes_object) && headers.get_all(IF_MATCH).iter().all(|tag| tag == "*")
            }
            // The standard gives `If-Match` precedence over the date.
            IF_UNMODIFIED_SINCE => headers.contains_key(IF_MATCH),
            // The repetition of a conditional request would fail its own condition.
            IDEMPOTENCY_KEY => {
                is_read || self.is_repeatable && headers.get(IF_MATCH).is_none_or(|tag| tag == "*")
            }
            // In a read, `If-None-Match` only saves a transfer, and `Content-Range` has no meaning.
            _ => is_read,
        }
    }

    fn refusal(&self, name: &str, path: &str) -> Problem {
        let problem = Problem::invalid(format!("this request cannot have the header {name}"));
        let unevaluated = "the endpoint cannot evaluate that condition";
        let (cause, hint) = match name {
            CONTENT_RANGE => (
                "a request replaces the whole value, so an upload cannot be resumed",
                "send the whole body, without Content-Range",
            ),
            IDEMPOTENCY_KEY => (
                "the endpoint cannot record its response, so it would execute a repeated request again",
                "send the request without the header, and check its result before you repeat it",
            ),
            _ if matches!(path, "/v1/txn" | "/v1/batch") => {
                (unevaluated, "put the conditions into the `if` of /v1/txn")
            }
            _ if self.evaluated.contains(&IF_MATCH) => (unevaluated, "send the ETag in If-Match instead"),
            _ => (unevaluated, "send the request without the header"),
        };
        problem.because(cause).hint(hint)
    }
}

fn declares(operation: &Value, header: &str) -> bool {
    operation["parameters"].as_array().into_iter().flatten().any(|parameter| {
        parameter["in"] == "header"
            && parameter["name"].as_str().is_some_and(|name| name.eq_ignore_ascii_case(header))
    })
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    #[test]
    fn a_header_is_evaluated_refused_or_without_effect() {
        let description = crate::description();
        let text = description.to_string();
        for id in REPEATABLE {
            assert!(text.contains(&format!("\"operationId\":\"{id}\"")), "there is no operation {id}");
        }
        let preconditions = Preconditions::new(&description);
        for (request, is_accepted) in [
            ("PUT /v1/kv if-match=7 if-unmodified-since=x idempotency-key=k", true),
            ("PUT /v1/kv content-range=x", false),
            ("PUT /v1/kv if-unmodified-since=x", false),
            ("HEAD /v1/kv if-match=7 content-range=x idempotency-key=k", true),
            ("DELETE /v1/kv if-none-match=*", true),
            ("POST /v1/kv/incr if-match=7", true),
            ("POST /v1/kv/incr if-none-match=*", true),
            ("POST /v1/kv/get idempotency-key=k", true),
            ("POST /v1/kv/expire idempotency-key=k", false),
            ("POST /v1/kv/expire if-match=7", false),
            ("POST /v1/kv/delete-prefix idempotency-key=k", false),
            ("POST /v1/collections idempotency-key=k", true),
            ("POST /v1/collections if-match=7", false),
            ("GET /v1/collections if-match=7", false),
            ("GET /v1/browse/key if-none-match=7 idempotency-key=k", true),
            ("POST /v1/lock/acquire idempotency-key=k", true),
            ("POST /v1/lock/release if-match=7", false),
            ("POST /v1/registration/register idempotency-key=k", true),
            ("POST /v1/registration/register if-none-match=*", false),
            ("POST /v1/publish idempotency-key=k", false),
            ("POST /v1/txn idempotency-key=k", true),
            ("POST /v1/txn if-match=*", false),
            ("POST /v1/batch idempotency-key=k", false),
            ("POST /v1/query idempotency-key=k", true),
            ("GET /v1/range if-match=7", false),
            ("GET /v1/range if-match=* if-none-match=7", true),
            ("PUT /v1/graph/vertex idempotency-key=k", false),
            ("DELETE /v1/graph/vertex if-match=*", false),
            ("PUT /v1/classes if-none-match=*", false),
            ("GET /v1/config/retention_ms if-match=7", true),
            ("GET /v1/config/history if-match=7", false),
            ("PUT /v1/config/retention_ms idempotency-key=k", true),
            ("PUT /v1/config/retention_ms idempotency-key=k if-match=7", false),
            ("PUT /v1/config/retention_ms if-none-match=*", false),
            ("TRACE /v1/config/retention_ms if-match=7", true),
            ("POST /v1/tokens idempotency-key=k", false),
            ("POST /v1/certs idempotency-key=k", false),
            ("POST /v1/shards/s1/split idempotency-key=k", false),
            ("PUT /v1/roles/ops if-match=*", false),
            ("DELETE /v1/users/ann if-match=*", true),
            ("DELETE /v1/users/ann if-match=7", false),
            ("POST /v1/undescribed idempotency-key=k", false),
            ("PUT /v1/undescribed if-none-match=*", false),
        ] {
            let words: Vec<&str> = request.split(' ').collect();
            let mut headers = HeaderMap::new();
            for (name, value) in words[2..].iter().map(|header| header.split_once('=').unwrap()) {
                headers.insert(HeaderName::from_static(name), value.parse().unwrap());
            }
            let result = preconditions.check(&words[0].parse().unwrap(), words[1], &headers);
            assert_eq!(result.is_ok(), is_accepted, "{request}: {result:?}");
        }
    }
}
