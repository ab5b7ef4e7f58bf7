//! `/v1/tokens`: manages join tokens (`nn1...`), which admit nodes, and user tokens (`nnt1...`).

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use nodenomad_admin::tokens::{self, Issued};
use nodenomad_api::{Call, Json, Path, Problem, Query};
use nodenomad_model::wire::{CredentialRecord, TokenRecord};

use super::admin::{ForCaller, Warned, no_content, refused};
use super::dry_run::{DryRun, DryRunQuery};
use super::values::{CredentialTtlMs, JoinTtlMs, JoinUses, Name, NoBody, NodeName};

const JOIN_TTL_DEFAULT_MS: u64 = 3600 * 1000;
const USER_TTL_DEFAULT_MS: u64 = 30 * 24 * 3600 * 1000;

/// A `join` token admits new nodes. A `user` token authenticates a user.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TokenKind {
    Join,
    User,
}

/// A token, without its secret.
#[derive(Serialize, ToSchema)]
pub struct Token {
    id: String,
    kind: TokenKind,
    /// For a user token: its owner.
    user: Option<String>,
    created_at_ms: u64,
    expires_at_ms: u64,
    /// For a join token: how many more nodes can join.
    uses_left: Option<u32>,
    /// For a join token: the nodes that have joined with it.
    nodes: Vec<NodeName>,
}

#[derive(Serialize, ToSchema)]
pub struct Tokens {
    tokens: Vec<Token>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TokenQuery {
    /// List only tokens of this kind.
    #[param(inline, nullable = false)]
    kind: Option<TokenKind>,
    /// List only the tokens of this user.
    #[param(inline, nullable = false)]
    user: Option<Name>,
}

#[derive(Deserialize, ToSchema)]
#[serde(
    untagged,
    expecting = "expected `kind` \"user\" with `user` and an optional `ttl_ms` of at most ten years, or `kind` \
                 \"join\" with an optional `ttl_ms` of at most 30 days and 1 to 1000 `uses`"
)]
pub enum NewToken {
    User(NewUserToken),
    Join(NewJoinToken),
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"kind": "user", "user": "ann"})))]
pub struct NewUserToken {
    #[serde(rename = "kind")]
    #[schema(inline)]
    _kind: UserKind,
    user: Name,
    /// The default is 30 days.
    ttl_ms: Option<CredentialTtlMs>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewJoinToken {
    #[serde(rename = "kind")]
    #[schema(inline)]
    _kind: JoinKind,
    /// The default is one hour.
    ttl_ms: Option<JoinTtlMs>,
    /// The default is 1.
    uses: Option<JoinUses>,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum UserKind {
    User,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum JoinKind {
    Join,
}

/// A new token.
#[derive(Serialize, ToSchema)]
pub struct IssuedToken {
    id: String,
    kind: TokenKind,
    /// The secret. It is shown only this once.
    token: String,
    expires_at_ms: u64,
    /// A command that uses the token.
    command: String,
}

/// List tokens
///
/// Secrets are never listed. Join tokens need the `monitor` permission, and user tokens the `access` permission.
#[utoipa::path(get, path = "/v1/tokens", operation_id = "listTokens", tag = "Credentials", params(TokenQuery),
    responses((status = 200, description = "The join tokens, followed by the user tokens", body = Tokens)))]
pub async fn get_all(call: Call, Query(query): Query<TokenQuery>) -> Result<Json<Tokens>, Problem> {
    let mut tokens = Vec::new();
    if query.kind != Some(TokenKind::User) && query.user.is_none() {
        tokens.extend(
            tokens::list_for_nodes(call.client()).await.for_caller(&call)?.into_iter().map(Token::from),
        );
    }
    if query.kind != Some(TokenKind::Join) {
        let is_listed =
            |token: &CredentialRecord| query.user.as_ref().is_none_or(|user| user.0 == token.user);
        let all = tokens::list_for_users(call.client()).await.for_caller(&call)?;
        tokens.extend(all.into_iter().filter(is_listed).map(Token::from));
    }
    Ok(Json(Tokens { tokens }))
}

/// Create a token
///
/// The response contains the secret, which cannot be shown again. Only a user token has a dry run. Needs the `access`
/// permission.
#[utoipa::path(post, path = "/v1/tokens", operation_id = "createToken", tag = "Credentials", request_body = NewToken,
    params(DryRunQuery),
    responses((status = 200, description = "The dry run; nothing was changed", body = DryRun),
        (status = 201, description = "The new token", body = IssuedToken)))]
pub async fn post(
    call: Call,
    Query(query): Query<DryRunQuery>,
    Json(new): Json<NewToken>,
) -> Result<Response, Problem> {
    let (kind, issued) = match new {
        NewToken::Join(_) if query.dry_run => {
            return Err(refused("cannot check the token", "a join token has no dry run", "omit dry_run"));
        }
        NewToken::Join(NewJoinToken { ttl_ms, uses, .. }) => {
            let ttl_ms = ttl_ms.map_or(JOIN_TTL_DEFAULT_MS, |ttl| ttl.0);
            (TokenKind::Join, tokens::for_nodes(call.client(), ttl_ms, uses.map_or(1, |uses| uses.0)).await)
        }
        NewToken::User(NewUserToken { user, ttl_ms, .. }) => {
            let ttl_ms = ttl_ms.map_or(USER_TTL_DEFAULT_MS, |ttl| ttl.0);
            if query.dry_run {
                let checked =
                    tokens::check_for_user(call.client(), &user.0, ttl_ms).await.for_caller(&call)?;
                return Ok(DryRun::new(&checked).into_response());
            }
            (TokenKind::User, tokens::for_user(call.client(), &user.0, ttl_ms).await)
        }
    };
    let issued = issued.for_caller(&call)?;
    let Issued { id, token, expires_at_ms, command } = issued.result;
    Ok(Warned(
        issued.warnings,
        (StatusCode::CREATED, Json(IssuedToken { id, kind, token, expires_at_ms, command })),
    )
    .into_response())
}

/// Revoke a token
///
/// Revokes a join token or a user token. Sessions that were started with a user token end too. Needs the `access`
/// permission.
#[utoipa::path(delete, path = "/v1/tokens/{id}", operation_id = "revokeToken", tag = "Credentials",
    params(("id" = inline(Name), Path, example = "3fa1c2d4"), DryRunQuery),
    responses((status = 200, description = "The dry run; nothing was changed", body = DryRun),
        (status = 204, description = "The token was revoked")))]
pub async fn delete(
    call: Call,
    Query(query): Query<DryRunQuery>,
    Path(Name(id)): Path<Name>,
    _: NoBody,
) -> Result<Response, Problem> {
    let revoked = tokens::revoke(call.client(), &id, query.dry_run).await.for_caller(&call)?;
    Ok(if query.dry_run {
        DryRun::new(&revoked).into_response()
    } else {
        no_content(revoked).into_response()
    })
}

impl From<TokenRecord> for Token {
    fn from(TokenRecord { id, created_at_ms, expires_at_ms, uses_left, nodes, .. }: TokenRecord) -> Token {
        let (uses_left, nodes) = (Some(uses_left), nodes.into_iter().map(NodeName).collect());
        Token { id, kind: TokenKind::Join, user: None, created_at_ms, expires_at_ms, uses_left, nodes }
    }
}

impl From<CredentialRecord> for Token {
    fn from(CredentialRecord { id, user, created_at_ms, expires_at_ms, .. }: CredentialRecord) -> Token {
        let (kind, user) = (TokenKind::User, Some(user));
        Token { id, kind, user, created_at_ms, expires_at_ms, uses_left: None, nodes: Vec::new() }
    }
}
