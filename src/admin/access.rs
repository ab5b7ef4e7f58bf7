//! Reads the directory of users and roles, explains authorization decisions, and turns enforcement on and off.

use bytes::Bytes;
use nodenomad_client::{self as client, Client};
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{AccessEnforce, AccessList, AccessReply, AccessWhy};
use nodenomad_view::access::{AffectedUser, affected_users};
use serde::Serialize;

use super::error::Error;
use super::outcome::Outcome;
use super::request::Request;

#[derive(Serialize)]
pub struct Decision {
    pub allowed: bool,
    /// If false, everything is allowed, and `because` describes the decision with enforcement.
    pub enforced: bool,
    pub because: String,
}

/// Fetches all users, roles and credentials.
pub async fn directory(client: &Client) -> Result<AccessReply, Error> {
    Ok(Request::access(Body::List(AccessList {}), "cannot list users and roles").send_access(client).await?.0)
}

/// Says whether a user has a permission. An empty `user` is the caller, and an empty `key` stands for all keys.
pub async fn why(client: &Client, user: String, verb: Verb, key: Bytes) -> Result<Decision, Error> {
    let body = Body::Why(AccessWhy { user, verb: verb.name().to_owned(), key });
    let (reply, _) = Request::access(body, "cannot check the permission").send_access(client).await?;
    Ok(Decision { allowed: reply.allowed, enforced: reply.enforced, because: reply.sentence })
}

/// The dry run of [`enforce`]: who would lose full access. `None` if permissions are already enforced.
pub async fn preview_enforcement(client: &Client) -> Result<Option<Vec<AffectedUser>>, Error> {
    let directory = directory(client).await?;
    Ok(if directory.enforced { None } else { Some(affected_users(client, &directory).await) })
}

pub async fn enforce(client: &Client) -> Result<Outcome, Error> {
    let request =
        Request::access(Body::Enforce(AccessEnforce { off: false }), "cannot turn on permission enforcement");
    let (_, outcome) =
        request.hint("nomad user ls; nomad cert ls; nomad user assign --help").send(client).await?;
    Ok(outcome.with("permissions are now enforced", ()))
}

/// Turns enforcement off.
pub async fn open(client: &Client) -> Result<Outcome, Error> {
    let request =
        Request::access(Body::Enforce(AccessEnforce { off: true }), "cannot turn off permission enforcement");
    let warning = "every certificate now has full access; to undo this, run nomad access enforce".to_owned();
    Ok(request.send(client).await?.1.warn([warning]).with("permissions are no longer enforced", ()))
}

/// Whether a user or role could not be created because its name is taken. The error alone could also mean a conflict
/// with a concurrent change.
pub(crate) async fn is_taken(
    client: &Client,
    error: &Error,
    has_name: impl FnOnce(AccessReply) -> bool,
) -> bool {
    matches!(error.cluster_error(), Some(client::Error::Conflict(_)))
        && directory(client).await.is_ok_and(has_name)
}
