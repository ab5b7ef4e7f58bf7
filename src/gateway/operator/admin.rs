//! Converts the errors and warnings of [`nodenomad_admin`] to responses.
//!
//! The meta leader reports some refusals as invalid or forbidden requests, for example "the node still holds
//! replicas". In this API, 400 means that a request violates the schema, and 403 that the caller lacks a permission.
//! Every other refusal is therefore 409.

use axum::http::StatusCode;
use axum::response::{AppendHeaders, IntoResponse, Response};

use nodenomad_admin::{ErrorKind, Outcome};
use nodenomad_api::{Call, Code, Problem};
use nodenomad_client::{Cause, Error};
use nodenomad_net::wire::{AdminRequest, FailureCode, request};

/// The number and the length of the warnings in a response's headers, which proxies limit to a few KiB.
const WARNING_HEADERS_MAX: usize = 6;
const WARNING_MAX_CHARS: usize = 400;

/// A response with a `Nomad-Warning` header for each warning, because not every response has a body.
pub struct Warned<R>(pub Vec<String>, pub R);

impl<R: IntoResponse> IntoResponse for Warned<R> {
    fn into_response(self) -> Response {
        let header = |warning: &String| {
            let ascii = warning.chars().map(|c| if matches!(c, ' '..='~') { c } else { '?' });
            ("nomad-warning", ascii.take(WARNING_MAX_CHARS).collect::<String>())
        };
        (AppendHeaders(self.0.iter().take(WARNING_HEADERS_MAX).map(header)), self.1).into_response()
    }
}

pub fn no_content<T>(outcome: Outcome<T>) -> Warned<StatusCode> {
    Warned(outcome.warnings, StatusCode::NO_CONTENT)
}

/// Converts the error of an operation. Its status depends on the caller's permissions.
pub trait ForCaller<T> {
    fn for_caller(self, call: &Call) -> Result<T, Problem>;
}

impl<T> ForCaller<T> for Result<T, nodenomad_admin::Error> {
    fn for_caller(self, call: &Call) -> Result<T, Problem> {
        self.map_err(|error| problem_for(call, error))
    }
}

fn problem_for(call: &Call, error: nodenomad_admin::Error) -> Problem {
    let nodenomad_admin::Error { kind, what, because, hint } = error;
    let code = match kind {
        ErrorKind::Cluster { error, request: sent } => {
            let sent =
                sent.map(|body| request::Body::Admin(AdminRequest { body: Some(*body), on_behalf_of: None }));
            let is_permitted = sent.is_some_and(|sent| call.caller().is_allowed_to_send(&sent));
            return classify(&error, is_permitted, &what, hint);
        }
        ErrorKind::Missing => Code::NotFound,
        ErrorKind::Invalid | ErrorKind::Refused | ErrorKind::NotReady => Code::Refused,
        ErrorKind::Taken => Code::Conflict,
        ErrorKind::Unknown => Code::UnknownOutcome,
        ErrorKind::Internal => Code::Internal,
    };
    hint.into_iter().fold(because.into_iter().fold(Problem::new(code, what), Problem::because), Problem::hint)
}

/// The error for an object that does not exist, such as `node n9`.
pub fn missing(object: String, hint: &str) -> Problem {
    Problem::new(Code::NotFound, format!("{object} does not exist")).hint(hint)
}

/// The error for a well-formed request that the cluster's state does not allow.
pub fn refused(failed: &str, cause: impl ToString, hint: &str) -> Problem {
    Problem::new(Code::Refused, failed).because(cause).hint(hint)
}

fn classify(error: &Error, is_permitted: bool, failed: &str, hint: Option<String>) -> Problem {
    let problem = Problem::from_error(failed, error);
    let code = match (problem.code, error.cause()) {
        (Code::Invalid, _) => Code::Refused,
        (Code::Forbidden, Cause::Failure { .. }) if is_permitted => Code::Refused,
        // The client has retried until its time limit, while another job kept the object busy.
        (Code::Unavailable, Cause::Failure { code: FailureCode::FailureBusy, .. }) => Code::Conflict,
        (code @ (Code::NotFound | Code::Conflict), _) => code,
        _ => return problem,
    };
    hint.into_iter()
        .fold(Problem::new(code, failed).because(error.cause()).with_reason(error.reason()), Problem::hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::id::NodeId;

    #[test]
    fn only_a_missing_permission_is_forbidden() {
        let cause = |code| Cause::Failure { node: NodeId(1), code, message: "no".to_owned() };
        let code = |error: Error, is_permitted| classify(&error, is_permitted, "", None).code;
        assert_eq!(code(Error::Forbidden(cause(FailureCode::FailureForbidden)), false), Code::Forbidden);
        assert_eq!(code(Error::Forbidden(cause(FailureCode::FailureForbidden)), true), Code::Refused);
        assert_eq!(code(Error::Invalid(cause(FailureCode::FailureInvalid)), true), Code::Refused);
        assert_eq!(code(Error::Invalid(cause(FailureCode::FailureNotYet)), true), Code::ClusterVersion);
        assert_eq!(code(Error::TimedOut(cause(FailureCode::FailureBusy)), true), Code::Conflict);
        assert_eq!(code(Error::TimedOut(Cause::NoRoute), true), Code::Unavailable);
        assert_eq!(code(Error::Unknown(cause(FailureCode::FailureBusy)), true), Code::UnknownOutcome);
    }

    #[test]
    fn warning_headers_are_valid_and_bounded() {
        let hostile = format!("a\r\n\u{e9}{}", "x".repeat(5000));
        let response = Warned(vec![hostile; 100], StatusCode::NO_CONTENT).into_response();
        let headers: Vec<_> = response.headers().get_all("nomad-warning").iter().collect();
        assert_eq!((response.status(), headers.len()), (StatusCode::NO_CONTENT, WARNING_HEADERS_MAX));
        assert!(headers[0].len() == WARNING_MAX_CHARS && headers[0].as_bytes().starts_with(b"a???x"));
    }
}
