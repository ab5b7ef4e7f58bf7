//! `/v1/access`: explains authorization decisions, and turns permission enforcement on and off.

use bytes::Bytes;
use nodenomad_admin::access;
use nodenomad_api::json::{Base64, Text, either};
use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_model::metadata::access::Verb;
use nodenomad_view::access::permitted_users;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::action::ActionOptions;
use super::admin::{ForCaller, Warned, refused};
use super::values::{Name, NoOptions, NoQuery};

/// A permission. Only `read` and `write` apply to keys.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Permission {
    Read,
    Write,
    Monitor,
    Operate,
    Config,
    Access,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WhyQuery {
    #[param(inline)]
    verb: Permission,
    /// The user to check. The default is the caller.
    #[param(inline, nullable = false)]
    user: Option<Name>,
    /// The key to read or write. The default is all keys.
    #[param(inline, nullable = false)]
    key: Option<Text>,
    /// Like `key`, in base64.
    #[param(inline, nullable = false)]
    key_b64: Option<Base64>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WhoQuery {
    #[param(inline)]
    verb: Permission,
    /// The key to read or write. The default is all keys.
    #[param(inline, nullable = false)]
    key: Option<Text>,
    /// Like `key`, in base64.
    #[param(inline, nullable = false)]
    key_b64: Option<Base64>,
}

/// An authorization decision.
#[derive(Serialize, ToSchema)]
pub struct Decision {
    allowed: bool,
    /// If false, everything is allowed, and `because` describes the decision with enforcement.
    enforced: bool,
    because: String,
}

#[derive(Serialize, ToSchema)]
pub struct PermittedUsers {
    /// If false, every certificate of the cluster has the permission too.
    enforced: bool,
    /// Ordered by name.
    users: Vec<PermittedUser>,
}

#[derive(Serialize, ToSchema)]
struct PermittedUser {
    name: String,
    roles: Vec<String>,
    /// Names the role and the rule that grant the permission.
    because: String,
}

#[derive(Serialize, ToSchema)]
pub struct Enforcement {
    /// Whether permissions are enforced now.
    enforced: bool,
    /// The users and unregistered certificates that lose full access, or would lose it.
    affected: Vec<AffectedUser>,
}

#[derive(Serialize, ToSchema)]
struct AffectedUser {
    name: String,
    /// The ID of the certificate, if it is not registered.
    id: Option<String>,
    /// The roles that remain.
    keeps: String,
    /// The time since the certificate was last used.
    silent_ms: Option<u64>,
}

/// Explain a permission
///
/// Says whether a user has a permission, and which rule grants it. Checking another user needs the `access`
/// permission.
#[utoipa::path(get, path = "/v1/access/why", operation_id = "explainAccess", tag = "Access", params(WhyQuery),
    responses((status = 200, description = "The decision", body = Decision)))]
pub async fn get_why(call: Call, Query(query): Query<WhyQuery>) -> Result<Json<Decision>, Problem> {
    let user = query.user.map(|user| user.0).unwrap_or_default();
    let decision = access::why(call.client(), user, query.verb.into(), key(query.key, query.key_b64)?).await;
    let access::Decision { allowed, enforced, because } = decision.for_caller(&call)?;
    Ok(Json(Decision { allowed, enforced, because }))
}

/// List the users with a permission
///
/// Needs the `access` permission.
#[utoipa::path(get, path = "/v1/access/who", operation_id = "listPermittedUsers", tag = "Access", params(WhoQuery),
    responses((status = 200, description = "The users whose roles grant the permission", body = PermittedUsers)))]
pub async fn get_who(call: Call, Query(query): Query<WhoQuery>) -> Result<Json<PermittedUsers>, Problem> {
    let key = key(query.key, query.key_b64)?;
    let directory = access::directory(call.client()).await.for_caller(&call)?;
    let permitted = permitted_users(&directory, query.verb.into(), &key);
    let permitted =
        permitted.map_err(|error| refused("cannot check the permission", error, "omit the key"))?;
    let users = permitted.into_iter().map(|(user, because)| PermittedUser {
        name: user.name.clone(),
        roles: user.roles.clone(),
        because,
    });
    Ok(Json(PermittedUsers { enforced: directory.enforced, users: users.collect() }))
}

/// Enforce permissions
///
/// New clusters enforce permissions from the start. A dry run lists who would lose permissions. The status is 409 if
/// no user could manage permissions afterwards. Needs the `access` permission.
#[utoipa::path(post, path = "/v1/access/enforce", operation_id = "enforceAccess", tag = "Access",
    request_body = ActionOptions, responses((status = 200, description = "The result", body = Enforcement)))]
pub async fn post_enforce(
    call: Call,
    _: NoQuery,
    Json(options): Json<ActionOptions>,
) -> Result<Warned<Json<Enforcement>>, Problem> {
    let affected = access::preview_enforcement(call.client()).await.for_caller(&call)?;
    let enforced = affected.is_none() || !options.dry_run;
    let warnings = match affected.is_some() && enforced {
        true => access::enforce(call.client()).await.for_caller(&call)?.warnings,
        false => Vec::new(),
    };
    let affected = affected.into_iter().flatten();
    let affected = affected.map(|it| AffectedUser {
        name: it.name,
        id: it.id,
        keeps: it.keeps,
        silent_ms: it.silent_ms,
    });
    Ok(Warned(warnings, Json(Enforcement { enforced, affected: affected.collect() })))
}

/// Stop enforcing permissions
///
/// Gives every certificate of the cluster full access. Needs the `access` permission.
#[utoipa::path(post, path = "/v1/access/open", operation_id = "openAccess", tag = "Access", request_body = NoOptions,
    responses((status = 200, description = "Permissions are not enforced", body = Enforcement)))]
pub async fn post_open(
    call: Call,
    _: NoQuery,
    _: Json<NoOptions>,
) -> Result<Warned<Json<Enforcement>>, Problem> {
    let opened = access::open(call.client()).await.for_caller(&call)?;
    Ok(Warned(opened.warnings, Json(Enforcement { enforced: false, affected: Vec::new() })))
}

/// An empty key stands for all keys.
fn key(text: Option<Text>, base64: Option<Base64>) -> Result<Bytes, Problem> {
    Ok(either("key", text, base64)?.unwrap_or_default())
}

impl From<Permission> for Verb {
    fn from(permission: Permission) -> Verb {
        match permission {
            Permission::Read => Verb::Read,
            Permission::Write => Verb::Write,
            Permission::Monitor => Verb::Monitor,
            Permission::Operate => Verb::Operate,
            Permission::Config => Verb::Config,
            Permission::Access => Verb::Access,
        }
    }
}
