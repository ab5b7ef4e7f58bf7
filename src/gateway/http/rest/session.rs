//! `/v1/session` and `/v1/whoami`: logins for browsers, and the caller's identity.

use std::time::Duration;

use axum::Extension;
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{AppendHeaders, IntoResponse, Response};
use nodenomad_api::call::Via;
use nodenomad_api::extract::NoParameters;
use nodenomad_api::{Call, Code, Json, Problem, Query};
use nodenomad_gateway::ticket::TICKET_LIFETIME;
use nodenomad_gateway::{AuthError, Caller, Host, PresentedSecret, RequiredPermission};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::access::logout::LOGOUT_SINCE;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::authenticate::{parse_token, refusal};
use crate::cookie;
use crate::origin::Origin;

/// Either `user` and `password`, or `token`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"user": "ann", "password": "PASSWORD"}))]
pub struct Login {
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub struct WhoAmI {
    /// The user's name. It is null in a cluster that runs with `--insecure`.
    #[schema(required)]
    user: Option<String>,
    roles: Vec<String>,
    /// The user's permissions that do not concern keys.
    permissions: Vec<String>,
    via: Via,
    /// The node that responded.
    node: String,
    cluster_id: String,
}

impl WhoAmI {
    pub fn of(host: &Host, caller: &Caller, via: Via) -> WhoAmI {
        let verbs = Verb::ALL.into_iter().filter(|verb| !verb.takes_keys());
        let allowed = verbs.filter(|verb| caller.is_allowed(RequiredPermission::Cluster(*verb)));
        WhoAmI {
            user: caller.name().map(str::to_owned),
            roles: caller.roles(),
            permissions: allowed.map(|verb| verb.name().to_owned()).collect(),
            via,
            node: host.node().to_string(),
            cluster_id: host.cluster_id().to_owned(),
        }
    }
}

/// Show the caller
#[utoipa::path(
    get, path = "/v1/whoami", tag = "Session", operation_id = "whoami",
    responses((status = 200, description = "The caller's user and roles.", body = WhoAmI)),
)]
pub async fn whoami(call: Call, _: Query<NoParameters>) -> Json<WhoAmI> {
    Json(WhoAmI::of(call.host(), call.caller(), call.via()))
}

/// Log in
///
/// Exchanges a password or token for a cookie. The cookie lasts 12 hours, or until a logout, a change of the password or
/// the revocation of the token. A login needs no quorum.
#[utoipa::path(
    post, path = "/v1/session", tag = "Session", operation_id = "log_in", security(()),
    request_body = Login,
    responses((status = 200, description = "The response sets the cookie.", body = WhoAmI)),
)]
pub async fn log_in(
    Extension(host): Extension<Host>,
    Extension(origin): Extension<Origin>,
    _: Query<NoParameters>,
    Json(login): Json<Login>,
) -> Result<Response, Problem> {
    if host.is_insecure() {
        return Err(Problem::new(Code::Refused, "this cluster runs with --insecure, and has no users")
            .hint("send requests without a credential"));
    }
    let proof = match login {
        Login { user: Some(user), password: Some(password), token: None } => {
            PresentedSecret::Password { user, password: password.into() }
        }
        Login { user: None, password: None, token: Some(token) } => {
            let token = parse_token(&token)?;
            PresentedSecret::Token { id: token.id.clone(), secret: token.secret().to_vec().into() }
        }
        _ => {
            return Err(Problem::new(
                Code::Unauthenticated,
                "a login needs either `user` and `password`, or `token`",
            ));
        }
    };
    let caller = host.authenticate(origin.client, proof).await.map_err(refusal)?;
    let ticket = host.issue_ticket(&caller);
    let ticket = ticket
        .ok_or_else(|| Problem::new(Code::Unavailable, "this node cannot read the cluster metadata"))?;
    let cookie = cookie::write(&host, &origin, &ticket, TICKET_LIFETIME);
    Ok(([(SET_COOKIE, cookie)], Json(WhoAmI::of(&host, &caller, Via::Cookie))).into_response())
}

/// Log out
///
/// Ends the login on all nodes, which needs a quorum and cluster version 6. The cookie is deleted from the browser even
/// if that fails. To end all logins of a user, change the password or revoke the token.
#[utoipa::path(
    delete, path = "/v1/session", tag = "Session", operation_id = "log_out", security(()),
    responses((status = 204, description = "The response deletes the cookie.")),
)]
pub async fn log_out(
    Extension(host): Extension<Host>,
    Extension(origin): Extension<Origin>,
    _: Query<NoParameters>,
    headers: HeaderMap,
) -> Response {
    const FAILED: &str = "this browser has logged out, but a copy of its cookie may still be valid";
    const HINT: &str = "to end all logins, change the password or revoke the token";
    let ended = match cookie::read(&host, &origin, &headers) {
        None => Ok(Vec::new()),
        Some(_) if host.is_replaying() => Err(refusal(AuthError::Replaying)),
        Some(_) if host.cluster_version() < LOGOUT_SINCE => Err(Problem::new(Code::ClusterVersion, FAILED)
            .because(format!("a logout on all nodes needs cluster version {LOGOUT_SINCE}"))
            .hint(HINT)),
        Some(ticket) => Box::pin(host.end_login(ticket))
            .await
            .map_err(|error| Problem::from_error(FAILED, &error).hint(HINT)),
    };
    let response = ended.map(|warnings| {
        (StatusCode::NO_CONTENT, AppendHeaders(warnings.into_iter().map(|text| ("nomad-warning", text))), ())
    });
    ([(SET_COOKIE, cookie::write(&host, &origin, "", Duration::ZERO))], response).into_response()
}
