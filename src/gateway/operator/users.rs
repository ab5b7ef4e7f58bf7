//! `/v1/users`: adds and removes users, and changes their roles and passwords.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::{IntoResponse, Response};
use nodenomad_admin::{access::directory, users};
use nodenomad_api::{Call, Code, Json, Path, Problem, Query, UndoRequest};
use nodenomad_model::metadata::access::ROLES_OF_USER_MAX;
use nodenomad_model::wire::{CredentialRecord, UserRecord};
use nodenomad_net::identity::Secrets;
use nodenomad_net::identity::password::{PASSWORD_MAX_BYTES, PasswordHash, normalize};
use nodenomad_net::wire::Handover;
use nodenomad_view::access::{self, PASSWORD_MIN_CHARS, UserView};
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::{IntoParams, ToSchema};

use super::admin::{ForCaller, Warned, missing, no_content, refused};
use super::dry_run::{DryRun, DryRunQuery};
use super::state::SharedState;
use super::values::{Name, NoBody, NoQuery, texts};

/// A user.
#[derive(Serialize, ToSchema)]
pub struct User {
    name: String,
    roles: Vec<String>,
    created_at_ms: u64,
    /// The number of certificates, tokens and passwords.
    credentials: usize,
    /// In the response to a change of roles: the request that reverts it, unless the caller can no longer send it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    undo: Option<UndoRequest>,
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
    /// The status is 412 unless the user has exactly these roles when the request arrives.
    #[schema(max_items = 100)]
    if_roles: Option<Vec<Name>>,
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

/// What happens to the views and backups that a change would stop. By default, such a change is refused.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HandoverQuery {
    /// The user who takes over the views and backups that the change would stop.
    #[param(inline, nullable = false)]
    new_owner: Option<Name>,
    /// Lets them stop, unless there is a `new_owner`. Without either, the status is 409 if any would stop.
    #[serde(default)]
    stop_work: bool,
    /// Makes all checks, and changes nothing. The status is then 200, and the response has `summary` and `warnings`.
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"work": "backup-log"})))]
pub struct Assignment {
    /// `view:NAME`, `feed:NAME`, `backup-schedule` or `backup-log`.
    work: String,
}

impl HandoverQuery {
    pub fn decision(self) -> Option<Handover> {
        let new_owner = self.new_owner.map(|name| name.0).or(self.stop_work.then(String::new))?;
        Some(Handover { new_owner })
    }
}

/// List users
///
/// Needs the `access` permission.
#[utoipa::path(get, path = "/v1/users", operation_id = "listUsers", tag = "Users",
    responses((status = 200, description = "All users", body = Users)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Json<Users>, Problem> {
    let all = directory(call.client()).await.for_caller(&call)?;
    Ok(Json(Users {
        enforced: all.enforced,
        users: all.users.iter().map(|it| user(it, &all.credentials)).collect(),
    }))
}

/// Add a user
///
/// A new user needs a role to do anything, and a token, certificate or password to authenticate. The status is 409 if
/// the name is taken or could be a node ID. Needs the `access` permission.
#[utoipa::path(post, path = "/v1/users", operation_id = "addUser", tag = "Users", request_body = NewUser,
    params(DryRunQuery),
    responses((status = 200, description = "The dry run; nothing was changed", body = DryRun),
        (status = 201, description = "The new user", body = User,
        headers(("Location" = String, description = "The URL of the user")))))]
pub async fn post(
    call: Call,
    Query(query): Query<DryRunQuery>,
    Json(new): Json<NewUser>,
) -> Result<Response, Problem> {
    let name = new.name.0;
    let added =
        users::add(call.client(), &name, role_names(new.roles)?, query.dry_run).await.for_caller(&call)?;
    if query.dry_run {
        return Ok(DryRun::new(&added).into_response());
    }
    let location = [(LOCATION, format!("/v1/users/{name}"))];
    Ok(Warned(added.warnings, (StatusCode::CREATED, location, Json(user(&added.result, &[]))))
        .into_response())
}

/// Get a user
///
/// Needs the `access` permission.
#[utoipa::path(get, path = "/v1/users/{name}", operation_id = "getUser", tag = "Users",
    params(("name" = inline(Name), Path)), responses((status = 200, description = "The user", body = User)))]
pub async fn get(call: Call, _: NoQuery, Path(Name(name)): Path<Name>) -> Result<Json<User>, Problem> {
    let all = directory(call.client()).await.for_caller(&call)?;
    let found = all.users.iter().find(|it| it.name == name).map(|it| user(it, &all.credentials));
    found.map(Json).ok_or_else(|| missing(format!("user {name}"), "nomad user ls"))
}

/// Remove a user
///
/// Also revokes all the user's credentials and closes their connections. The status is 409 for the last user who can
/// manage permissions. Needs the `access` permission.
#[utoipa::path(delete, path = "/v1/users/{name}", operation_id = "removeUser", tag = "Users",
    params(("name" = inline(Name), Path), HandoverQuery),
    responses((status = 200, description = "The dry run; nothing was changed", body = DryRun),
        (status = 204, description = "The user was removed")))]
pub async fn delete(
    call: Call,
    Query(handover): Query<HandoverQuery>,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<Response, Problem> {
    let (dry_run, is_own) = (handover.dry_run, call.caller().name().is_some_and(|own| own == name));
    let mut removed =
        users::remove(call.client(), &name, handover.decision(), dry_run).await.for_caller(&call)?;
    if !dry_run {
        return Ok(no_content(removed).into_response());
    }
    removed.warnings.extend(is_own.then(|| "this is your own user, so your login ends".to_owned()));
    Ok(DryRun::new(&removed).into_response())
}

/// Grant and revoke roles
///
/// Both lists take effect together. The status is 409 if no user could manage permissions afterwards. Needs the
/// `access` permission.
#[utoipa::path(post, path = "/v1/users/{name}/roles", operation_id = "changeUserRoles", tag = "Users",
    params(("name" = inline(Name), Path), HandoverQuery), request_body = RoleChange,
    responses((status = 200, description = "The user after the change", body = User)))]
pub async fn post_roles(
    call: Call,
    Query(handover): Query<HandoverQuery>,
    Path(Name(name)): Path<Name>,
    Json(change): Json<RoleChange>,
) -> Result<Response, Problem> {
    let expected = change.if_roles.map(role_names).transpose()?;
    let change = users::RoleChange { grant: role_names(change.grant)?, revoke: role_names(change.revoke)? };
    // Read first, because the change can revoke the caller's own permission.
    let (all, dry_run) = (directory(call.client()).await.for_caller(&call)?, handover.dry_run);
    let before = all.users.iter().find(|it| it.name == name).map(|it| &it.roles[..]);
    if let Some((before, expected)) = before.zip(expected)
        && BTreeSet::from_iter(before) != BTreeSet::from_iter(&expected)
    {
        return Err(Problem::new(Code::ConditionFailed, format!("cannot change the roles of {name}"))
            .because("they have changed in the meantime")
            .hint("nomad user ls"));
    }
    let changed = users::change_roles(call.client(), &name, change, handover.decision(), dry_run).await;
    let mut changed = changed.for_caller(&call)?;
    let user = user(&changed.result, &all.credentials);
    let is_own = call.caller().name().is_some_and(|own| own == name);
    let lockout = users::lockout(&all, &user.roles).filter(|_| is_own);
    if dry_run {
        changed.warnings.extend(lockout);
        return Ok(DryRun::new(&changed).with(user));
    }
    let undo = before.filter(|_| lockout.is_none()).map(|before| {
        let users::RoleChange { grant, revoke } = users::RoleChange::between(&user.roles, before);
        let body = json!({ "grant": grant, "revoke": revoke, "if_roles": user.roles });
        UndoRequest::post(format!("/v1/users/{name}/roles"), Some(body))
    });
    Ok(Warned(changed.warnings, Json(User { undo, ..user })).into_response())
}

/// Make a user the owner of a view or a backup
///
/// The work runs only while its owner has the permissions that it needs. The status is 409 if this user lacks one. Needs
/// the `access` permission.
#[utoipa::path(post, path = "/v1/users/{name}/work", operation_id = "assignWork", tag = "Users",
    params(("name" = inline(Name), Path)), request_body = Assignment,
    responses((status = 204, description = "The user owns the work")))]
pub async fn post_work(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    Json(Assignment { work }): Json<Assignment>,
) -> Result<Warned<StatusCode>, Problem> {
    users::assign(call.client(), &name, &work).await.for_caller(&call).map(no_content)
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
) -> Result<Warned<StatusCode>, Problem> {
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
    let new = users::NewPassword { hash, current: new.current };
    users::set_password(call.client(), &user, new).await.for_caller(&call).map(no_content)
}

fn role_names(roles: Vec<Name>) -> Result<Vec<String>, Problem> {
    match roles.len() {
        ..=ROLES_OF_USER_MAX => Ok(texts(roles)),
        _ => Err(Problem::invalid(format!("a list can have at most {ROLES_OF_USER_MAX} roles"))),
    }
}

fn user(record: &UserRecord, credentials: &[CredentialRecord]) -> User {
    let UserView { name, roles, created_at_ms, credentials, .. } = access::user(record, credentials);
    User { name, roles, created_at_ms, credentials, undo: None }
}
