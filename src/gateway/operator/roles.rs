//! `/v1/roles`: manages roles, which are named sets of permissions with an optional rate limit.

use std::str::FromStr;

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::{IntoResponse, Response};
use nodenomad_admin::{ErrorKind, Outcome, access::directory, roles};
use nodenomad_api::{Call, Json, Path, Problem, Query, UndoRequest, Undoable};
use nodenomad_model::metadata::access::{AccessError, RULES_MAX, Rule};
use nodenomad_net::wire::Handover;
use nodenomad_view::access::{self, RoleView};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;
use utoipa::openapi::{RefOr, Schema};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use super::admin::{ForCaller, Warned, missing, no_content};
use super::dry_run::{DryRun, DryRunQuery};
use super::users::HandoverQuery;
use super::values::{Name, NoBody, NoQuery, RequestRate, parsed, text_schema};

/// A named set of permissions.
#[derive(Serialize, ToSchema)]
pub struct Role {
    name: String,
    /// The permissions, in the syntax that a request accepts.
    rules: Vec<String>,
    /// The rate limit for each user with this role, at each node.
    requests_per_s: Option<u32>,
    /// The role is predefined and cannot be changed.
    built_in: bool,
    description: &'static str,
    /// In the response to a change: the nodes that have not confirmed the change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Serialize, ToSchema)]
pub struct Roles {
    /// The built-in roles, followed by the custom roles.
    roles: Vec<Role>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"name": "shop", "rules": ["read:shop/", "write:shop/orders/"]})))]
pub struct NewRole {
    name: Name,
    #[serde(default)]
    #[schema(max_items = 100)]
    rules: Vec<RuleText>,
    /// Limits the requests of each user with this role, at each node.
    requests_per_s: Option<RequestRate>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"rules": ["read:shop/"], "requests_per_s": 100})))]
pub struct RoleDefinition {
    #[serde(default)]
    #[schema(max_items = 100)]
    rules: Vec<RuleText>,
    /// Limits the requests of each user with this role, at each node.
    requests_per_s: Option<RequestRate>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemovalQuery {
    /// Returns the request that creates the role again, with status 200.
    #[serde(default)]
    undo: bool,
}

/// A rule with valid syntax.
struct RuleText(String);

impl FromStr for RuleText {
    type Err = String;

    fn from_str(text: &str) -> Result<RuleText, String> {
        // A reserved or ambiguous prefix has valid syntax, and is refused later.
        let is_reserved = Rule::parse(&access::unescape_rule(text.as_bytes())) == Err(AccessError::System);
        match roles::parse_rule("", text.as_bytes()) {
            Err(error) if matches!(error.kind, ErrorKind::Invalid) && !is_reserved => {
                Err(error.because.unwrap_or(error.what))
            }
            _ => Ok(RuleText(text.to_owned())),
        }
    }
}

impl<'de> Deserialize<'de> for RuleText {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parsed(from)
    }
}

impl PartialSchema for RuleText {
    fn schema() -> RefOr<Schema> {
        let description = "`read` or `write`, optionally with `:PREFIX`; or `monitor`, `operate`, `config` or \
                           `access`. In a prefix, `\\\\` is a backslash, and `\\xNN` is any byte.";
        text_schema(description, r"^(monitor|operate|config|access|(read|write)(:[\s\S]+)?)$", "read:shop/")
    }
}

impl ToSchema for RuleText {}

/// List roles
///
/// Needs the `access` permission.
#[utoipa::path(get, path = "/v1/roles", operation_id = "listRoles", tag = "Roles",
    responses((status = 200, description = "All roles", body = Roles)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Json<Roles>, Problem> {
    Ok(Json(Roles { roles: list(&call).await? }))
}

/// Create a role
///
/// The status is 409 if the name is taken, or if the role has neither a rule nor a rate limit. Needs the `access`
/// permission.
#[utoipa::path(post, path = "/v1/roles", operation_id = "addRole", tag = "Roles", request_body = NewRole,
    params(DryRunQuery),
    responses((status = 200, description = "The dry run; nothing was changed", body = DryRun),
        (status = 201, description = "The new role", body = Role,
        headers(("Location" = String, description = "The URL of the role")))))]
pub async fn post(
    call: Call,
    Query(query): Query<DryRunQuery>,
    Json(new): Json<NewRole>,
) -> Result<Response, Problem> {
    let NewRole { name, rules, requests_per_s } = new;
    let location = [(LOCATION, format!("/v1/roles/{}", name.0))];
    let stored =
        store(&call, name, RoleDefinition { rules, requests_per_s }, false, None, query.dry_run).await?;
    Ok(match query.dry_run {
        true => DryRun::new(&stored).into_response(),
        false => (StatusCode::CREATED, location, respond(stored)).into_response(),
    })
}

/// Get a role
///
/// Needs the `access` permission.
#[utoipa::path(get, path = "/v1/roles/{name}", operation_id = "getRole", tag = "Roles",
    params(("name" = inline(Name), Path, example = "reader")),
    responses((status = 200, description = "The role", body = Role)))]
pub async fn get(call: Call, _: NoQuery, Path(Name(name)): Path<Name>) -> Result<Json<Role>, Problem> {
    let found = list(&call).await?.into_iter().find(|role| role.name == name);
    found.map(Json).ok_or_else(|| missing(format!("role {name}"), "nomad role ls"))
}

/// Create or replace a role
///
/// The change affects all users who have the role. The status is 409 for a built-in role. Needs the `access`
/// permission.
#[utoipa::path(put, path = "/v1/roles/{name}", operation_id = "putRole", tag = "Roles",
    params(("name" = inline(Name), Path, example = "shop"), HandoverQuery), request_body = RoleDefinition,
    responses((status = 200, description = "The role", body = Role)))]
pub async fn put(
    call: Call,
    Query(handover): Query<HandoverQuery>,
    Path(name): Path<Name>,
    Json(role): Json<RoleDefinition>,
) -> Result<Response, Problem> {
    let dry_run = handover.dry_run;
    let stored = store(&call, name, role, true, handover.decision(), dry_run).await?;
    Ok(match dry_run {
        true => DryRun::new(&stored).with(Role::from(stored.result)),
        false => respond(stored).into_response(),
    })
}

/// Remove a role
///
/// The status is 409 if the role is built in, or if a user still has it. Needs the `access` permission.
#[utoipa::path(delete, path = "/v1/roles/{name}", operation_id = "removeRole", tag = "Roles",
    params(("name" = inline(Name), Path, example = "shop"), RemovalQuery),
    responses((status = 200, description = "The role was removed", body = Undoable),
        (status = 204, description = "The role was removed")))]
pub async fn delete(
    call: Call,
    Query(query): Query<RemovalQuery>,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<Response, Problem> {
    let before = if query.undo { list(&call).await? } else { Vec::new() };
    let removed = roles::remove(call.client(), &name).await.for_caller(&call)?;
    let Some(role) = before.into_iter().find(|role| role.name == name) else {
        return Ok(no_content(removed).into_response());
    };
    // No user had the role, so creating it restores everything.
    let body = json!({ "name": name, "rules": role.rules, "requests_per_s": role.requests_per_s });
    let undo = Some(UndoRequest::post("/v1/roles".to_owned(), Some(body)));
    Ok(Warned(removed.warnings, Json(Undoable { undo })).into_response())
}

async fn store(
    call: &Call,
    Name(name): Name,
    role: RoleDefinition,
    replace: bool,
    handover: Option<Handover>,
    dry_run: bool,
) -> Result<Outcome<RoleView>, Problem> {
    if role.rules.len() > RULES_MAX {
        return Err(Problem::invalid(format!("cannot create the role {name}")).because(AccessError::Rules));
    }
    let rules: Result<_, _> =
        role.rules.iter().map(|rule| roles::parse_rule(&name, rule.0.as_bytes())).collect();
    let requests_per_s = role.requests_per_s.map(|rate| rate.0);
    let definition = roles::Definition { rules: rules.for_caller(call)?, requests_per_s, replace };
    roles::put(call.client(), &name, definition, handover, dry_run).await.for_caller(call)
}

fn respond(stored: Outcome<RoleView>) -> Warned<Json<Role>> {
    Warned(stored.warnings.clone(), Json(Role { warnings: stored.warnings, ..stored.result.into() }))
}

async fn list(call: &Call) -> Result<Vec<Role>, Problem> {
    Ok(access::roles(&directory(call.client()).await.for_caller(call)?.roles)
        .into_iter()
        .map(Role::from)
        .collect())
}

impl From<RoleView> for Role {
    fn from(RoleView { name, rules, requests_per_s, built_in, meaning }: RoleView) -> Role {
        Role { name, rules, requests_per_s, built_in, description: meaning, warnings: Vec::new() }
    }
}
