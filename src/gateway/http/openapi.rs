//! The OpenAPI description. utoipa derives it from the handlers; this module adds what all operations have in common.

use serde_json::{Value, json};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;

use super::rest;
use nodenomad_api::call::TIMEOUT_MAX;
use nodenomad_api::json::{Base64, Text};
use nodenomad_api::{Code, Ts, etag};

#[derive(OpenApi)]
#[openapi(info(title = "NodeNomad"), components(schemas(Ts, Base64, Text, Code)))]
struct Root;

/// All REST endpoints.
pub(super) fn endpoints() -> OpenApiRouter {
    OpenApiRouter::with_openapi(Root::openapi()).merge(rest::router()).merge(nodenomad_operator::rest())
}

/// The description that the gateway serves at `/openapi.json`.
pub fn description() -> Value {
    complete(&endpoints().into_openapi())
}

pub(super) fn complete(generated: &utoipa::openapi::OpenApi) -> Value {
    let mut description = serde_json::to_value(generated).expect("a description is serializable");
    description["info"]["description"] = "The REST API of NodeNomad. Every node serves all keys and all operator \
        actions. Timestamps are strings, because JavaScript and jq round numbers above 2^53. A key or value that is not \
        UTF-8 is in a field whose name ends with `_b64`. Unknown parameters and fields are refused. An operator \
        action returns each of its warnings in a `Nomad-Warning` header."
        .into();
    description["security"] = json!([{ "token": [] }]);
    rest::constraints::add(&mut description);
    let components = &mut description["components"];
    components["securitySchemes"] = json!({
        "token": { "type": "http", "scheme": "bearer", "description": "A user token, from `nomad user token NAME`." }
    });
    components["schemas"]["Problem"] = problem_schema();
    components["responses"]["Problem"] = json!({
        "description": "The request failed. `outcome` says whether it may have changed something.",
        "content": { "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } } }
    });
    components["parameters"]["Timeout"] = json!({
        "name": "Nomad-Timeout-Ms", "in": "header",
        "description": "The time limit of the request, in milliseconds. The default is 10 s.",
        "schema": { "type": "integer", "minimum": 1, "maximum": TIMEOUT_MAX.as_millis() as u64 }
    });
    let schemas = components["schemas"].clone();
    let paths = description["paths"].as_object_mut().into_iter().flat_map(|paths| paths.values_mut());
    for operation in paths.filter_map(Value::as_object_mut).flat_map(|path| path.values_mut()) {
        for statuses in ["4XX", "5XX"] {
            operation["responses"][statuses] = json!({ "$ref": "#/components/responses/Problem" });
        }
        if let Some(body) = operation.get_mut("requestBody") {
            body["required"] = (!can_be_empty(body, &schemas)).into();
        }
        let mut parameters = operation["parameters"].as_array().cloned().unwrap_or_default();
        // The routes state the pattern of a single tag, which is the released one.
        for parameter in parameters.iter_mut().filter(|parameter| parameter["name"] == "If-Match") {
            if let Some(Value::String(pattern)) = parameter.pointer_mut("/schema/pattern") {
                *pattern = format!("{pattern}|{}", etag::list_pattern());
            }
        }
        parameters.push(json!({ "$ref": "#/components/parameters/Timeout" }));
        operation["parameters"] = parameters.into();
    }
    description
}

/// An empty body is an empty value or batch, and counts as `{}` in JSON. A JSON body that has no named schema is a
/// document of the user, which cannot be empty.
fn can_be_empty(body: &Value, schemas: &Value) -> bool {
    let json = &body["content"]["application/json"]["schema"];
    json.is_null() || json["$ref"].is_string() && accepts_empty_object(json, schemas)
}

fn accepts_empty_object(schema: &Value, schemas: &Value) -> bool {
    if let Some(name) = schema["$ref"].as_str().and_then(|reference| reference.rsplit('/').next()) {
        return accepts_empty_object(&schemas[name], schemas);
    }
    let accepts = |part: &Value| accepts_empty_object(part, schemas);
    schema["required"].as_array().is_none_or(Vec::is_empty)
        && schema["minProperties"].as_u64().unwrap_or(0) == 0
        && schema["allOf"].as_array().is_none_or(|parts| parts.iter().all(accepts))
        && schema["anyOf"].as_array().is_none_or(|parts| parts.iter().any(accepts))
        && schema["oneOf"]
            .as_array()
            .is_none_or(|parts| parts.iter().filter(|part| accepts(part)).count() == 1)
}

fn problem_schema() -> Value {
    let text = |description: &str| json!({ "type": "string", "description": description });
    json!({
        "type": "object",
        "description": "An error (RFC 9457).",
        "required": ["type", "status", "code", "error", "because", "try", "exit_code", "outcome", "request_id"],
        "properties": {
            "type": { "type": "string" },
            "title": text("The phrase of the status, such as `Conflict`."),
            "detail": text("`error` and `because` in one line."),
            "status": { "type": "integer" },
            "code": { "$ref": "#/components/schemas/Code" },
            "reason": text("A stable name for the cause, such as `duplicate_value`. Later releases add names."),
            "schema": text("With `schema_violation` and `duplicate_value`: the name of the schema."),
            "field": text("With `schema_violation` and `duplicate_value`: the path of the field."),
            "error": text("What failed."),
            "because": { "type": "array", "items": { "type": "string" }, "description": "The causes, outermost first." },
            "try": text("A command or action that may fix the problem."),
            "exit_code": { "type": "integer", "description": "The exit code of a command that fails in this way." },
            "outcome": { "type": "string", "enum": ["nothing_changed", "unknown"] },
            "request_id": text("The ID under which the node logs the request."),
            "key": text("The key that caused a conflict."),
            "key_b64": { "$ref": "#/components/schemas/Base64" },
            "transaction": text("The name of a transaction whose outcome is unknown."),
            "ticket": text("After the conflict of an optimistic transaction: gives its next run a turn; see `/v1/snapshot`."),
            "current": {
                "description": "With status 412 from `/v1/kv`: the key's row, or null if the key does not exist.",
                "oneOf": [{ "$ref": "#/components/schemas/Row" }, { "type": "null" }]
            },
            "at": {
                "description": "With status 410: a fresh timestamp at which to start again.",
                "$ref": "#/components/schemas/Timestamp"
            }
        }
    })
}
