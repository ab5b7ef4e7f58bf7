//! `/v1/roles`: manages roles, which are named sets of permissions with an optional rate limit.

use std::str::FromStr;

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::IntoResponse;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use nodenomad_api::{Call, Code, Json, Path, Problem};
use nodenomad_model::access::{AccessError, RULES_MAX, Rule, built_in};
use nodenomad_model::version::RATE_LIMITS_SINCE;
use nodenomad_model::wire::{RoleRecord, RuleRecord};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{RolePut, RoleRemove};
use nodenomad_view::access::{self, RoleView};

use super::admin::{self, missing, only, refused};
use super::values::{Name, NoBody, NoQuery, RequestRate, parsed, text_schema};

/// A named set of permissions.
#[derive(Serialize, ToSchema)]
pub struct Role {
    name: String,
    /// The permissions. Unprintable bytes in a prefix are escaped.
    rules: Vec<String>,
    /// The rate limit for each user with this role, at each node.
    requests_per_s: Option<u32>,
    /// The role is predefined and cannot be changed.
    built_in: bool,
    description: &'static str,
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
    /// Limits the REST and gRPC requests of each user with this role, at each node.
    requests_per_s: Option<RequestRate>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"rules": ["read:shop/"], "requests_per_s": 100})))]
pub struct RoleDefinition {
    #[serde(default)]
    #[schema(max_items = 100)]
    rules: Vec<RuleText>,
    /// Limits the REST and gRPC requests of each user with this role, at each node.
    requests_per_s: Option<RequestRate>,
}

/// A rule with valid syntax.
struct RuleText(RuleRecord);

impl FromStr for RuleText {
    type Err = String;

    fn from_str(text: &str) -> Result<RuleText, String> {
        let (verb, prefix) = text.split_once(':').unwrap_or((text, ""));
        match Rule::parse(text.as_bytes()) {
            Ok(_) if prefix.is_empty() && text.ends_with(':') => Err(access::empty_prefix(verb)),
            // A reserved prefix has valid syntax. The cluster refuses it.
            Ok(_) | Err(AccessError::System) => {
                Ok(RuleText(RuleRecord { verb: verb.to_owned(), prefix: prefix.to_owned().into() }))
            }
            Err(error) => Err(error.to_string()),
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
        let description =
            "`read` or `write`, optionally with `:PREFIX`; or `monitor`, `operate`, `config` or `access`.";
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
    Ok(Json(Roles { roles: roles(&admin::directory(&call).await?.roles) }))
}

/// Create a role
///
/// The status is 409 if the name is taken, or if the role has neither a rule nor a rate limit. Needs the `access`
/// permission.
#[utoipa::path(post, path = "/v1/roles", operation_id = "addRole", tag = "Roles", request_body = NewRole,
    responses((status = 201, description = "The new role", body = Role,
        headers(("Location" = String, description = "The URL of the role")))))]
pub async fn post(call: Call, _: NoQuery, Json(new): Json<NewRole>) -> Result<impl IntoResponse, Problem> {
    let NewRole { name, rules, requests_per_s } = new;
    let role = store(&call, name, RoleDefinition { rules, requests_per_s }, false).await?;
    Ok((StatusCode::CREATED, [(LOCATION, format!("/v1/roles/{}", role.name))], Json(role)))
}

/// Get a role
///
/// Needs the `access` permission.
#[utoipa::path(get, path = "/v1/roles/{name}", operation_id = "getRole", tag = "Roles",
    params(("name" = inline(Name), Path, example = "reader")),
    responses((status = 200, description = "The role", body = Role)))]
pub async fn get(call: Call, _: NoQuery, Path(Name(name)): Path<Name>) -> Result<Json<Role>, Problem> {
    let found = roles(&admin::directory(&call).await?.roles).into_iter().find(|role| role.name == name);
    found.map(Json).ok_or_else(|| missing(format!("role {name}"), "nomad role ls"))
}

/// Create or replace a role
///
/// The change affects all users who have the role. The status is 409 for a built-in role. Needs the `access`
/// permission.
#[utoipa::path(put, path = "/v1/roles/{name}", operation_id = "putRole", tag = "Roles",
    params(("name" = inline(Name), Path, example = "shop")), request_body = RoleDefinition,
    responses((status = 200, description = "The role", body = Role)))]
pub async fn put(
    call: Call,
    _: NoQuery,
    Path(name): Path<Name>,
    Json(role): Json<RoleDefinition>,
) -> Result<Json<Role>, Problem> {
    Ok(Json(store(&call, name, role, true).await?))
}

/// Remove a role
///
/// The status is 409 if the role is built in, or if a user still has it. Needs the `access` permission.
#[utoipa::path(delete, path = "/v1/roles/{name}", operation_id = "removeRole", tag = "Roles",
    params(("name" = inline(Name), Path, example = "shop")),
    responses((status = 204, description = "The role was removed")))]
pub async fn delete(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<StatusCode, Problem> {
    let failed = format!("cannot remove the role {name}");
    let hint = format!("nomad user revoke USER {name}, for each user who has the role");
    match admin::access(&call, Body::RoleRemove(RoleRemove { name: name.clone() }), &failed, &hint).await {
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        Err(problem) if problem.code != Code::NotFound => Err(problem),
        Err(_) if built_in(&name).is_some() => {
            Err(refused(&failed, AccessError::BuiltIn(name), "nomad role ls"))
        }
        Err(problem) => Err(problem.hint("nomad role ls")),
    }
}

async fn store(call: &Call, Name(name): Name, role: RoleDefinition, replace: bool) -> Result<Role, Problem> {
    let failed = format!("cannot create the role {name}");
    if role.rules.len() > RULES_MAX {
        return Err(Problem::invalid(failed).because(AccessError::Rules));
    }
    if role.requests_per_s.is_some() {
        admin::require_version(call, RATE_LIMITS_SINCE, &failed, "rate limits").await?;
    }
    let role = RoleRecord {
        name,
        rules: role.rules.into_iter().map(|rule| rule.0).collect(),
        requests_per_s: role.requests_per_s.map_or(0, |rate| rate.0),
    };
    let stored =
        admin::access(call, Body::RolePut(RolePut { role: Some(role), replace }), &failed, "nomad role ls")
            .await?;
    only(roles(&stored.roles).into_iter().filter(|role| !role.built_in).collect(), "role")
}

fn roles(custom: &[RoleRecord]) -> Vec<Role> {
    let role = |RoleView { name, rules, requests_per_s, built_in, meaning }| Role {
        name,
        rules,
        requests_per_s,
        built_in,
        description: meaning,
    };
    access::roles(custom).into_iter().map(role).collect()
}
