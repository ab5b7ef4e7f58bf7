//! Sends admin requests on behalf of the caller, and classifies their errors.
//!
//! The meta leader reports some refusals as invalid or forbidden requests, for example "the node still holds
//! replicas". In this API, 400 means that a request violates the schema, and 403 that the caller lacks a permission.
//! Every other refusal is therefore 409.

use nodenomad_api::{Call, Code, OrProblem, Problem};
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::access::Verb;
use nodenomad_model::version::ClusterVersion;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    AccessList, AccessReply, AccessRequest, AdminReply, FailureCode, MigrationList, access_request,
};
use nodenomad_view::migration::MigrationView;

/// Sends a request to the meta leader. `failed` is the error message, and `hint` helps if the cluster refuses.
pub async fn send(call: &Call, body: Body, failed: &str, hint: &str) -> Result<AdminReply, Problem> {
    let is_permitted = is_permitted(call, &body);
    call.client().admin(body).await.map_err(|error| classify(&error, is_permitted, failed, hint))
}

/// Like [`send`], for a request about users, roles or credentials.
pub async fn access(
    call: &Call,
    body: access_request::Body,
    failed: &str,
    hint: &str,
) -> Result<AccessReply, Problem> {
    let body = Body::Access(AccessRequest { body: Some(body) });
    Ok(send(call, body, failed, hint).await?.access.unwrap_or_default())
}

/// Fetches all users, roles and credentials.
pub async fn directory(call: &Call) -> Result<AccessReply, Problem> {
    access(call, access_request::Body::List(AccessList {}), "cannot list users and roles", "nomad status")
        .await
}

/// Fetches all migrations, oldest first.
pub async fn migrations(call: &Call) -> Result<Vec<MigrationView>, Problem> {
    let listed =
        send(call, Body::MigrationList(MigrationList {}), "cannot list the migrations", "nomad status")
            .await?;
    Ok(listed.migrations.iter().map(MigrationView::new).collect())
}

/// Fails below cluster version `since`, where the meta leader may run a release that would ignore part of a request.
pub async fn require_version(
    call: &Call,
    since: ClusterVersion,
    failed: &str,
    feature: &str,
) -> Result<(), Problem> {
    match call.client().cluster_version().await.or_problem(failed)? {
        Some(version) if version >= since => Ok(()),
        _ => Err(Problem::new(Code::ClusterVersion, failed)
            .because(format!("{feature} require cluster version {since}"))),
    }
}

/// The error for an object that does not exist, such as `node n9`.
pub fn missing(object: String, hint: &str) -> Problem {
    Problem::new(Code::NotFound, format!("{object} does not exist")).hint(hint)
}

/// The error for a well-formed request that the cluster's state does not allow.
pub fn refused(failed: &str, cause: impl ToString, hint: &str) -> Problem {
    Problem::new(Code::Refused, failed).because(cause).hint(hint)
}

/// Extracts the record from the response to a change.
pub fn only<T>(mut records: Vec<T>, what: &str) -> Result<T, Problem> {
    records
        .pop()
        .ok_or_else(|| Problem::new(Code::UnknownOutcome, format!("the response contains no {what}")))
}

/// Converts the error of a read that follows a change, because the error must not say that nothing was changed.
pub fn after_change(error: Error) -> Error {
    Error::Unknown(error.cause().clone())
}

/// Whether the caller has the permissions for a request. This only selects the status; the node authorizes.
fn is_permitted(call: &Call, body: &Body) -> bool {
    let verb = match body {
        Body::Access(_) | Body::TokenNew(_) | Body::TokenRevoke(_) | Body::SecretRotate(_) => Verb::Access,
        Body::ConfigSet(_) => Verb::Config,
        Body::MigrationList(_) | Body::PlanGet(_) | Body::PlanList(_) | Body::WhyGet(_) => Verb::Monitor,
        Body::TokenList(_) | Body::Backup(_) => Verb::Monitor,
        _ => Verb::Operate,
    };
    call.caller().is_allowed(RequiredPermission::Cluster(verb))
}

pub fn classify(error: &Error, is_permitted: bool, failed: &str, hint: &str) -> Problem {
    let problem = Problem::from_error(failed, error);
    let code = match (problem.code, error.cause()) {
        (Code::Invalid, _) => Code::Refused,
        (Code::Forbidden, Cause::Failure { .. }) if is_permitted => Code::Refused,
        // The client has retried until its time limit, while another job kept the object busy.
        (Code::Unavailable, Cause::Failure { code: FailureCode::FailureBusy, .. }) => Code::Conflict,
        (code @ (Code::NotFound | Code::Conflict), _) => code,
        _ => return problem,
    };
    Problem::new(code, failed).because(error.cause()).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::id::NodeId;

    #[test]
    fn only_a_missing_permission_is_forbidden() {
        let cause = |code| Cause::Failure { node: NodeId(1), code, message: "no".to_owned() };
        let code = |error: Error, is_permitted| classify(&error, is_permitted, "", "").code;
        assert_eq!(code(Error::Forbidden(cause(FailureCode::FailureForbidden)), false), Code::Forbidden);
        assert_eq!(code(Error::Forbidden(cause(FailureCode::FailureForbidden)), true), Code::Refused);
        assert_eq!(code(Error::Invalid(cause(FailureCode::FailureInvalid)), true), Code::Refused);
        assert_eq!(code(Error::Invalid(cause(FailureCode::FailureNotYet)), true), Code::ClusterVersion);
        assert_eq!(code(Error::TimedOut(cause(FailureCode::FailureBusy)), true), Code::Conflict);
        assert_eq!(code(Error::TimedOut(Cause::NoRoute), true), Code::Unavailable);
        assert_eq!(code(Error::Unknown(cause(FailureCode::FailureBusy)), true), Code::UnknownOutcome);
    }
}
