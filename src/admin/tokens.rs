//! Manages join tokens (`nn1...`), which admit nodes, user tokens (`nnt1...`), and the shared secret of the nodes.

use bytes::Bytes;

use nodenomad_client::Client;
use nodenomad_model::wire::{CredentialKind, CredentialRecord, TokenRecord};
use nodenomad_net::identity::cluster_secret::ClusterSecret;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::credential_revoke::Whose;
use nodenomad_net::wire::{
    CredentialRevoke, SecretRotate, TokenList, TokenNew, TokenRevoke, UserTokenNew, access_request,
};
use nodenomad_view::access::{addresses, login_target};
use nodenomad_view::humanize::format_duration;

use super::access::directory;
use super::error::Error;
use super::outcome::Outcome;
use super::request::{Request, only};

const LIST: &str = "nomad token ls; nomad cert ls";
const SHOWN_ONCE: &str = "the token is shown only once";

/// A new token.
pub struct Issued {
    pub id: String,
    /// The secret, which cannot be read again.
    pub token: String,
    pub expires_at_ms: u64,
    /// A command that uses the token.
    pub command: String,
}

/// Creates a token with which `uses` nodes can join.
pub async fn for_nodes(client: &Client, ttl_ms: u64, uses: u32) -> Result<Outcome<Issued>, Error> {
    let (reply, outcome) =
        Request::new(Body::TokenNew(TokenNew { ttl_ms, uses }), "cannot create a token").send(client).await?;
    let TokenRecord { id, expires_at_ms, .. } = only(reply.tokens, "token", LIST)?;
    let command = join_command(&reply.token, &format!("--join {}", addresses(client)));
    Ok(outcome.with(SHOWN_ONCE, Issued { id, token: reply.token, expires_at_ms, command }))
}

/// The command that joins a node through `members`, an option of `nomad serve`. The token is in the environment,
/// because every user of a machine can read the arguments of a process.
pub fn join_command(token: &str, members: &str) -> String {
    format!("NODENOMAD_TOKEN={token} nomad serve --data DIR {members}")
}

pub async fn for_user(client: &Client, user: &str, ttl_ms: u64) -> Result<Outcome<Issued>, Error> {
    let (reply, outcome) = user_token_request(user, ttl_ms).send_access(client).await?;
    let command = format!("nomad login {} --token -", login_target(client, &reply));
    let CredentialRecord { id, expires_at_ms, .. } = only(reply.credentials, "token", LIST)?;
    let token = reply.token.map(|token| token.text).unwrap_or_default();
    Ok(outcome.with(SHOWN_ONCE, Issued { id, token, expires_at_ms, command }))
}

/// The dry run of [`for_user`].
pub async fn check_for_user(client: &Client, user: &str, ttl_ms: u64) -> Result<Outcome, Error> {
    let (_, outcome) = user_token_request(user, ttl_ms).dry_run(true).send(client).await?;
    Ok(outcome
        .with(format!("the token would have the roles of {user}, and last {}", format_duration(ttl_ms)), ()))
}

fn user_token_request(user: &str, ttl_ms: u64) -> Request {
    let body = access_request::Body::UserTokenNew(UserTokenNew { user: user.to_owned(), ttl_ms });
    Request::access(body, format!("cannot create a token for {user}")).hint("nomad user ls")
}

pub async fn list_for_nodes(client: &Client) -> Result<Vec<TokenRecord>, Error> {
    Ok(Request::new(Body::TokenList(TokenList {}), "cannot list the tokens").send(client).await?.0.tokens)
}

pub async fn list_for_users(client: &Client) -> Result<Vec<CredentialRecord>, Error> {
    let credentials = directory(client).await?.credentials.into_iter();
    Ok(credentials.filter(|credential| credential.kind() == CredentialKind::CredentialToken).collect())
}

/// Revokes a join token or a user token.
pub async fn revoke(client: &Client, id: &str, dry_run: bool) -> Result<Outcome, Error> {
    let what = format!("cannot revoke the token {id}");
    // Trying the join token first records a denied caller in the audit log as the attempt that it was.
    let mut sent = Request::new(Body::TokenRevoke(TokenRevoke { id: id.to_owned() }), &what)
        .list(LIST)
        .dry_run(dry_run)
        .send(client)
        .await;
    if sent.as_ref().is_err_and(Error::is_not_found)
        && list_for_users(client).await?.iter().any(|token| token.id == id)
    {
        let body = access_request::Body::CredentialRevoke(CredentialRevoke {
            whose: Some(Whose::Id(id.to_owned())),
        });
        sent = Request::access(body, what).hint(LIST).dry_run(dry_run).send(client).await;
    }
    let verb = if dry_run { "could" } else { "can" };
    Ok(sent?.1.with(format!("the token {id} {verb} no longer be used"), ()))
}

/// Makes a secret the one with which nodes join. Only its public key is sent.
pub async fn rotate_secret(client: &Client, secret: &ClusterSecret) -> Result<Outcome, Error> {
    let body = Body::SecretRotate(SecretRotate { public_key: Bytes::copy_from_slice(secret.public_key()) });
    Ok(Request::new(body, "cannot rotate the secret").send(client).await?.1.with("rotated the secret", ()))
}
