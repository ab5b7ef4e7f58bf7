//! `/v1/users`: adds and removes users, and changes their roles and passwords.

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use nodenomad_api::{Call, Json, Path, Problem};
use nodenomad_model::access::ROLES_OF_USER_MAX;
use nodenomad_net::identity::Secrets;
use nodenomad_net::identity::password::{PASSWORD_MAX_BYTES, PasswordHash, normalize};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{AccessReply, PasswordSet, Secret, UserAdd, UserGrant, UserRemove};
use nodenomad_view::access::{self, PASSWORD_MIN_CHARS, UserView};

use super::admin::{self, missing, only, refused};
use super::state::SharedState;
use super::values::{Name, NoBody, NoQuery, texts};

const HINT: &str = "nomad user ls; nomad role ls";

/// A user.
#[derive(Serialize, ToSchema)]
pub struct User {
    name: String,
    roles: Vec<String>,
    created_at_ms: u64,
    /// The number of certificates, tokens and passwords.
    credentials: usize,
}

#[derive(Serialize, ToSchema)]
pub struct Users {
    /// If false, every certificate of the cluster has full access, and roles have no effect.
    enforced: bool,
    /// Ordered by name.
    users: Vec<User>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"name": "ann", "roles": ["reader"]})))]
pub struct NewUser {
    name: Name,
    #[serde(default)]
    #[schema(max_items = 100)]
    roles: Vec<Name>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"grant": ["writer"]})))]
pub struct RoleChange {
    /// The roles to grant.
    #[serde(default)]
    #[schema(max_items = 100)]
    grant: Vec<Name>,
    /// The roles to revoke. The user must have them.
    #[serde(default)]
    #[schema(max_items = 100)]
    revoke: Vec<Name>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPassword {
    /// The new password, of at most 256 bytes. White space around it is ignored.
    #[schema(min_length = 8, max_length = 256)]
    password: String,
    /// The current password. With it, users can change their own password without the `access` permission.
    current: Option<String>,
}

/// List users
///
/// Needs the `access` permission.
#[utoipa::path(get, path = "/v1/users", operation_id = "listUsers", tag = "Users",
    responses((status = 200, description = "All users", body = Users)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Json<Users>, Problem> {
    let directory = admin::directory(&call).await?;
    Ok(Json(Users { enforced: directory.enforced, users: users(&directory).collect() }))
}

/// Add a user
///
/// A new user needs a role to do anything, and a token, certificate or password to authenticate. The status is 409 if
/// the name is taken or could be a node ID. Needs the `access` permission.
#[utoipa::path(post, path = "/v1/users", operation_id = "addUser", tag = "Users", request_body = NewUser,
    responses((status = 201, description = "The new user", body = User,
        headers(("Location" = String, description = "The URL of the user")))))]
pub async fn post(call: Call, _: NoQuery, Json(new): Json<NewUser>) -> Result<impl IntoResponse, Problem> {
    let name = new.name.0;
    let body = Body::UserAdd(UserAdd { name: name.clone(), roles: role_names(new.roles)? });
    let added = admin::access(&call, body, &format!("cannot add {name}"), HINT).await?;
    let user = only(users(&added).collect(), "user")?;
    Ok((StatusCode::CREATED, [(LOCATION, format!("/v1/users/{name}"))], Json(user)))
}

/// Get a user
///
/// Needs the `access` permission.
#[utoipa::path(get, path = "/v1/users/{name}", operation_id = "getUser", tag = "Users",
    params(("name" = inline(Name), Path)), responses((status = 200, description = "The user", body = User)))]
pub async fn get(call: Call, _: NoQuery, Path(Name(name)): Path<Name>) -> Result<Json<User>, Problem> {
    let found = users(&admin::directory(&call).await?).find(|user| user.name == name);
    found.map(Json).ok_or_else(|| missing(format!("user {name}"), "nomad user ls"))
}

/// Remove a user
///
/// Also revokes all the user's credentials and closes their connections. The status is 409 for the last user who can
/// manage permissions. Needs the `access` permission.
#[utoipa::path(delete, path = "/v1/users/{name}", operation_id = "removeUser", tag = "Users",
    params(("name" = inline(Name), Path)), responses((status = 204, description = "The user was removed")))]
pub async fn delete(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<StatusCode, Problem> {
    let failed = format!("cannot remove {name}");
    admin::access(&call, Body::UserRemove(UserRemove { name }), &failed, "nomad user ls").await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Grant and revoke roles
///
/// Both lists take effect together. The status is 409 if no user could manage permissions afterwards. Needs the
/// `access` permission.
#[utoipa::path(post, path = "/v1/users/{name}/roles", operation_id = "changeUserRoles", tag = "Users",
    params(("name" = inline(Name), Path)), request_body = RoleChange,
    responses((status = 200, description = "The user after the change", body = User)))]
pub async fn post_roles(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    Json(change): Json<RoleChange>,
) -> Result<Json<User>, Problem> {
    let failed = format!("cannot change the roles of {name}");
    let grant = UserGrant { name, add: role_names(change.grant)?, take: role_names(change.revoke)? };
    // Read first, because the change can revoke the caller's own permission.
    let credentials = admin::directory(&call).await?.credentials;
    let changed = admin::access(&call, Body::UserGrant(grant), &failed, HINT).await?;
    Ok(Json(only(users(&AccessReply { credentials, ..changed }).collect(), "user")?))
}

/// Set a user's password
///
/// Sessions that used the old password end. Needs the `access` permission, or the caller's own name and `current`.
#[utoipa::path(put, path = "/v1/users/{name}/password", operation_id = "setPassword", tag = "Users",
    params(("name" = inline(Name), Path)), request_body = NewPassword,
    responses((status = 204, description = "The password was set")))]
pub async fn put_password(
    call: Call,
    _: NoQuery,
    state: SharedState,
    Path(Name(user)): Path<Name>,
    Json(new): Json<NewPassword>,
) -> Result<StatusCode, Problem> {
    let failed = format!("cannot set the password of {user}");
    if !(PASSWORD_MIN_CHARS..=PASSWORD_MAX_BYTES).contains(&new.password.chars().count()) {
        return Err(Problem::invalid(failed).because(access::password_rule()));
    }
    let password = normalize(new.password.as_bytes()).filter(|text| access::is_valid_password(text));
    let password =
        password.ok_or_else(|| refused(&failed, access::password_rule(), "choose another password"))?;
    let permit = state.password_hashes.clone().acquire_owned().await.expect("the semaphore is never closed");
    let hash = call
        .host()
        .exec()
        .blocking(move || {
            let _permit = permit;
            PasswordHash::new(password.as_bytes(), &Secrets::System).to_text()
        })
        .await;
    let set = PasswordSet { user, password: hash, current: new.current.map(|text| Secret { text }) };
    admin::access(&call, Body::PasswordSet(set), &failed, "nomad user ls").await?;
    Ok(StatusCode::NO_CONTENT)
}

fn role_names(roles: Vec<Name>) -> Result<Vec<String>, Problem> {
    match roles.len() {
        ..=ROLES_OF_USER_MAX => Ok(texts(roles)),
        _ => Err(Problem::invalid(format!("a list can have at most {ROLES_OF_USER_MAX} roles"))),
    }
}

fn users(directory: &AccessReply) -> impl Iterator<Item = User> + use<> {
    access::users(directory).into_iter().map(|UserView { name, roles, created_at_ms, credentials }| User {
        name,
        roles,
        created_at_ms,
        credentials,
    })
}
