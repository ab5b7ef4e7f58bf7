//! Errors of the REST and gRPC APIs: what failed, the causes, a hint, and whether anything was changed.
//!
//! The status comes from a [`Code`], not from the CLI's exit code, which stands for several kinds of error.

use std::error::Error as StdError;
use std::ops::{Deref, DerefMut};

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::memory::Exhausted;
use nodenomad_model::data::key::KeyError;
use nodenomad_model::reason::{self, Reason};
use nodenomad_model::wire::Refusal;
use nodenomad_net::wire::FailureCode;
use nodenomad_sql::SyntaxError;
use serde::Serialize;

use super::proto;

/// The maximum number of causes in an error.
const CAUSES_MAX: usize = 4;
/// Longer texts are cut, because they can quote the request, and gRPC libraries limit the size of trailers.
const TEXT_MAX_BYTES: usize = 400;

/// A stable name for a kind of error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    Invalid,
    Unauthenticated,
    Forbidden,
    NotFound,
    NoEndpoint,
    MethodNotAllowed,
    RequestTimeout,
    Conflict,
    Refused,
    Collection,
    WrongType,
    NotANumber,
    Overflow,
    BoundExceeded,
    ClusterVersion,
    TooOld,
    ConditionFailed,
    TooLarge,
    UnsupportedMediaType,
    RangeNotSatisfiable,
    IdempotencyMismatch,
    RateLimited,
    Internal,
    Unavailable,
    Overloaded,
    UnknownOutcome,
    DiskFull,
}

/// What a [`Code`] means in each protocol.
pub struct CodeInfo {
    pub status: StatusCode,
    pub grpc: tonic::Code,
    /// The exit code of a command that fails in the same way.
    pub exit_code: u8,
    hint: &'static str,
}

impl Code {
    pub fn info(self) -> CodeInfo {
        use tonic::Code as Grpc;
        const DOCS: &str = "compare the request with the reference at /docs";
        const RETRY: &str = "retry after a short delay, preferably at another node";
        let (status, grpc, exit_code, hint) = match self {
            Code::Invalid => (400, Grpc::InvalidArgument, 2, DOCS),
            Code::Unauthenticated => (
                401,
                Grpc::Unauthenticated,
                4,
                "send `Authorization: Bearer TOKEN`; nomad user token NAME creates a token",
            ),
            Code::Forbidden => {
                (403, Grpc::PermissionDenied, 4, "ask an administrator for a role with the permission")
            }
            Code::NotFound => {
                (404, Grpc::NotFound, 1, "list the existing objects, and use one of their names")
            }
            Code::NoEndpoint => (404, Grpc::Unimplemented, 2, DOCS),
            Code::MethodNotAllowed => {
                (405, Grpc::Unimplemented, 2, "use a method that the `Allow` header lists")
            }
            Code::RequestTimeout => (408, Grpc::Unavailable, 3, "send the whole request without pauses"),
            Code::Conflict => (409, Grpc::Aborted, 5, "read the current state, then retry"),
            Code::Refused => (409, Grpc::FailedPrecondition, 2, "nomad status"),
            Code::Collection => {
                (409, Grpc::FailedPrecondition, 2, "read it with GET /v1/collections or Collections.Read")
            }
            Code::WrongType => {
                (409, Grpc::FailedPrecondition, 2, "use the operations of the key's type, or delete the key")
            }
            Code::NotANumber => {
                (409, Grpc::FailedPrecondition, 2, "write a decimal integer to the key, or delete it")
            }
            Code::Overflow => {
                (409, Grpc::FailedPrecondition, 2, "keep the sum within a signed 64-bit integer")
            }
            Code::BoundExceeded => {
                (409, Grpc::FailedPrecondition, 1, "read the number, and add an amount that fits the bounds")
            }
            Code::ClusterVersion => {
                (409, Grpc::FailedPrecondition, 2, "nomad upgrade shows what each node supports")
            }
            Code::TooOld => (
                410,
                Grpc::OutOfRange,
                1,
                "start again at a later timestamp; retention_ms limits the history, and many overwrites shorten it",
            ),
            Code::ConditionFailed => (412, Grpc::FailedPrecondition, 1, "read the current state, then retry"),
            Code::TooLarge => (413, Grpc::ResourceExhausted, 2, "send or request less data at a time"),
            Code::UnsupportedMediaType => (415, Grpc::Unimplemented, 2, DOCS),
            Code::RangeNotSatisfiable => {
                (416, Grpc::OutOfRange, 2, "request bytes within the value's length")
            }
            Code::IdempotencyMismatch => {
                (422, Grpc::InvalidArgument, 2, "use a new Idempotency-Key for each write")
            }
            Code::RateLimited => {
                (429, Grpc::ResourceExhausted, 3, "send fewer requests, or raise the role's rate limit")
            }
            Code::Internal => (500, Grpc::Internal, 70, "nomad doctor; the node's log has details"),
            Code::Unavailable => {
                (503, Grpc::Unavailable, 3, "retry; if the error persists, run nomad status")
            }
            Code::Overloaded => (503, Grpc::Unavailable, 3, RETRY),
            Code::UnknownOutcome => (504, Grpc::Unknown, 6, "check the result before you write again"),
            Code::DiskFull => {
                (507, Grpc::ResourceExhausted, 3, "free disk space on that node, or delete keys")
            }
        };
        let status = StatusCode::from_u16(status).expect("the table has only valid statuses");
        CodeInfo { status, grpc, exit_code, hint }
    }

    /// The name of the code in responses.
    pub fn name(self) -> String {
        let name = serde_json::to_value(self).ok();
        name.as_ref().and_then(|name| name.as_str()).expect("a code is serialized as a string").to_owned()
    }
}

/// A failed request. It is boxed to keep results small.
#[derive(Clone, Debug)]
pub struct Problem(Box<Details>);

/// The content of a [`Problem`].
#[derive(Clone, Debug)]
pub struct Details {
    pub code: Code,
    /// Tells apart errors that have the same code.
    pub reason: Option<Reason>,
    pub error: String,
    pub because: Vec<String>,
    pub hint: String,
    /// See `Error.conclusive` in error.proto.
    pub conclusive: bool,
    /// A part of the request was applied, whatever the code says about the rest.
    pub is_partial: bool,
    /// A retry cannot help, whatever the code says.
    pub is_final: bool,
    pub retry_after_ms: Option<u64>,
    /// The key that caused a conflict.
    pub key: Option<Bytes>,
    /// The name of a transaction whose outcome is unknown.
    pub transaction: Option<String>,
    /// The ticket with which the next run of a transaction gets a turn.
    pub ticket: Option<Bytes>,
    /// Further members of the JSON object.
    pub members: serde_json::Map<String, serde_json::Value>,
}

impl Deref for Problem {
    type Target = Details;

    fn deref(&self) -> &Details {
        &self.0
    }
}

impl DerefMut for Problem {
    fn deref_mut(&mut self) -> &mut Details {
        &mut self.0
    }
}

impl Problem {
    /// Creates a problem with the default hint of its code. `error` says what failed.
    pub fn new(code: Code, error: impl Into<String>) -> Problem {
        Problem(Box::new(Details {
            code,
            reason: None,
            error: shorten(error.into()),
            because: Vec::new(),
            hint: code.info().hint.to_owned(),
            conclusive: false,
            is_partial: false,
            is_final: false,
            retry_after_ms: matches!(code, Code::Unavailable | Code::Overloaded).then_some(1000),
            key: None,
            transaction: None,
            ticket: None,
            members: serde_json::Map::new(),
        }))
    }

    /// A malformed request.
    pub fn invalid(error: impl Into<String>) -> Problem {
        Problem::new(Code::Invalid, error)
    }

    /// A malformed query or condition, with the position of the mistake. `hint` applies unless the parser has one.
    pub fn syntax(what: &str, error: &SyntaxError, hint: &str) -> Problem {
        let problem = Problem::invalid(what).because(error).hint(error.hint.as_deref().unwrap_or(hint));
        problem.with("line", error.line).with("column", error.column)
    }

    /// Appends a cause.
    pub fn because(mut self, cause: impl ToString) -> Problem {
        self.because.push(shorten(cause.to_string()));
        self
    }

    /// Replaces the hint.
    pub fn hint(mut self, hint: impl Into<String>) -> Problem {
        self.hint = hint.into();
        self
    }

    /// Replaces the reason, and the hint if the reason has its own.
    pub fn with_reason(mut self, reason: Option<Reason>) -> Problem {
        if let Some(Reason::Reserved { job }) = &reason
            && !self.is_outcome_unknown()
        {
            self.hint = format!("nomad job show {job}");
        }
        match reason {
            Some(Reason::FeedBroken) => {
                "remove the feed, create it again, and then read the current data".clone_into(&mut self.hint)
            }
            Some(Reason::FeedMoved) => "follow the feed again".clone_into(&mut self.hint),
            Some(Reason::FeedExists) => "use another name, or remove the feed".clone_into(&mut self.hint),
            _ => {}
        }
        self.reason = reason;
        self
    }

    /// Adds a member to the JSON object.
    pub fn with(mut self, name: &str, value: impl Serialize) -> Problem {
        self.members.insert(name.to_owned(), serde_json::to_value(value).unwrap_or_default());
        self
    }

    /// Converts an error of the client library. `what` says what failed.
    pub fn from_error(what: impl Into<String>, error: &Error) -> Problem {
        if let Some(exhausted) = Exhausted::from_error(error) {
            return Problem::new(Code::Overloaded, what).because(memory_message(exhausted));
        }
        let mut problem = Problem::new(code_of(error), what).with_reason(error.reason());
        // The text of `Invalid` would wrongly blame the request for what the cluster's state refuses.
        let first: &dyn StdError = if matches!(error, Error::Invalid(_)) { error.cause() } else { error };
        for cause in std::iter::successors(Some(first), |&cause| cause.source()).take(CAUSES_MAX) {
            let text = cause.to_string();
            if !problem.because.last().is_some_and(|above| above.contains(&text)) {
                problem = problem.because(text);
            }
        }
        match error.cause() {
            Cause::Changed { key } | Cause::Held { key } => problem.key = Some(key.clone()),
            Cause::NotANumber { key } | Cause::SumTooLarge { key } | Cause::BoundExceeded { key } => {
                problem.key = Some(key.clone())
            }
            Cause::Undecided { name, .. } => problem.transaction = Some(name.to_string()),
            Cause::Partial { applied, .. } => {
                problem.is_partial = true;
                problem = problem.with("applied", applied);
            }
            _ => {}
        }
        problem
    }

    /// Like [`Problem::from_error`], but a refusal keeps its code after a part of the request was applied. Repeating
    /// the request would not help, which the code of an unknown outcome suggests.
    pub fn from_batch_error(what: &str, error: &Error) -> Problem {
        let mut problem = Problem::from_error(what, error);
        if let Some((_, step @ (Error::Invalid(_) | Error::Forbidden(_) | Error::Full(_)))) = error.partial()
        {
            problem.code = code_of(step);
            problem = problem.hint("remove the cause, then send the whole batch again");
        }
        problem
    }

    /// Whether the request may have changed something.
    pub fn is_outcome_unknown(&self) -> bool {
        self.code == Code::UnknownOutcome || self.is_partial
    }

    /// Whether the same request may succeed later or at another node.
    pub fn is_retryable(&self) -> bool {
        use Code::*;
        !self.is_final
            && matches!(
                self.code,
                Unavailable | Overloaded | RateLimited | RequestTimeout | Conflict | UnknownOutcome
            )
    }

    /// The error object of the REST API (RFC 9457).
    pub fn to_json(&self, request_id: &str) -> serde_json::Value {
        let info = self.code.info();
        let mut object = self.members.clone();
        let mut set = |name: &str, value: serde_json::Value| object.insert(name.to_owned(), value);
        set("type", "about:blank".into());
        // With this type, the title is the phrase of the status (RFC 9457, 4.2.1).
        set("title", info.status.canonical_reason().into());
        set("detail", [std::slice::from_ref(&self.error), &self.because[..]].concat().join(": ").into());
        set("status", info.status.as_u16().into());
        set("code", self.code.name().into());
        set("error", self.error.clone().into());
        set("because", self.because.clone().into());
        set("try", self.hint.clone().into());
        let exit_code = if self.is_partial { Code::UnknownOutcome.info().exit_code } else { info.exit_code };
        set("exit_code", exit_code.into());
        set("outcome", if self.is_outcome_unknown() { "unknown" } else { "nothing_changed" }.into());
        set("request_id", request_id.into());
        for (name, value) in self.reason.iter().flat_map(reason::members) {
            set(name, value.into());
        }
        if let Some(name) = &self.transaction {
            set("transaction", name.clone().into());
        }
        if let Some(ticket) = &self.ticket {
            set("ticket", base64::Engine::encode(&base64::prelude::BASE64_URL_SAFE_NO_PAD, ticket).into());
        }
        match self.key.as_deref().map(|key| (key, std::str::from_utf8(key))) {
            Some((_, Ok(text))) => set("key", text.into()),
            Some((key, Err(_))) => {
                set("key_b64", base64::Engine::encode(&base64::prelude::BASE64_STANDARD, key).into())
            }
            None => None,
        };
        object.into()
    }

    /// The error object of the gRPC API.
    pub fn to_proto(&self, request_id: &str, seen: u64) -> proto::Error {
        let outcome =
            if self.is_outcome_unknown() { proto::Outcome::Unknown } else { proto::Outcome::NothingChanged };
        let reason = self.reason.as_ref();
        proto::Error {
            code: self.code.name(),
            reason: reason.map(Reason::name).unwrap_or_default().to_owned(),
            schema: reason.and_then(Reason::schema).unwrap_or_default().to_owned(),
            field: shorten(reason.and_then(Reason::field).unwrap_or_default().to_owned()),
            error: self.error.clone(),
            because: self.because.clone(),
            hint: self.hint.clone(),
            outcome: outcome.into(),
            request_id: request_id.to_owned(),
            conclusive: self.conclusive,
            retryable: self.is_retryable(),
            // Clients with their own backoff should not wait a whole second for a leader election.
            retry_after_ms: self.retry_after_ms.filter(|_| self.code == Code::RateLimited).unwrap_or(0),
            key: self.key.clone().filter(|key| key.len() <= TEXT_MAX_BYTES).unwrap_or_default(),
            transaction: self
                .transaction
                .clone()
                .filter(|name| name.len() <= TEXT_MAX_BYTES)
                .unwrap_or_default(),
            seen,
            ticket: self.ticket.clone().unwrap_or_default(),
            operation: self.members.get("operation").and_then(serde_json::Value::as_u64),
        }
    }
}

/// The response has no body yet. The server renders the problem, because it knows the protocol and the request ID.
impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = self.code.info().status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

impl From<Exhausted> for Problem {
    fn from(exhausted: Exhausted) -> Problem {
        Problem::new(Code::Overloaded, "the node has no memory for this request")
            .because(memory_message(exhausted))
    }
}

impl From<KeyError> for Problem {
    fn from(error: KeyError) -> Problem {
        Problem::invalid("invalid key").because(error)
    }
}

/// Converts an error of the client library into a [`Problem`].
pub trait OrProblem<T> {
    /// `what` says what failed, such as "cannot read the key".
    fn or_problem(self, what: &str) -> Result<T, Problem>;
}

impl<T> OrProblem<T> for Result<T, Error> {
    fn or_problem(self, what: &str) -> Result<T, Problem> {
        self.map_err(|error| Problem::from_error(what, &error))
    }
}

fn code_of(error: &Error) -> Code {
    match error {
        Error::Unreachable(_) | Error::TimedOut(_) => Code::Unavailable,
        Error::Unknown(_) => Code::UnknownOutcome,
        Error::Conflict(_) => Code::Conflict,
        Error::Forbidden(_) => Code::Forbidden,
        Error::Full(_) => Code::DiskFull,
        Error::NotFound(_) => Code::NotFound,
        Error::TooOld(_) => Code::TooOld,
        Error::Damaged(_) | Error::Internal(_) => Code::Internal,
        Error::Invalid(_) if error.reason() == Some(Reason::OlderRelease) => Code::ClusterVersion,
        Error::Invalid(_) if error.reason() == Some(Reason::ValueTooLarge) => Code::TooLarge,
        Error::Invalid(_)
            if matches!(
                error.reason(),
                Some(Reason::FeedBroken | Reason::FeedMoved | Reason::FeedExists)
            ) =>
        {
            Code::Refused
        }
        Error::Invalid(cause) => match cause {
            Cause::Failure { code: FailureCode::FailureNotYet, .. } => Code::ClusterVersion,
            Cause::Failure { code: FailureCode::FailureTooLarge, .. }
            | Cause::TransactionKeys { .. }
            | Cause::TransactionBytes { .. } => Code::TooLarge,
            Cause::Refused { reason: Refusal::NotANumber, .. } | Cause::NotANumber { .. } => Code::NotANumber,
            Cause::Refused { reason: Refusal::Overflow, .. } | Cause::SumTooLarge { .. } => Code::Overflow,
            Cause::BoundExceeded { .. } => Code::BoundExceeded,
            _ => Code::Invalid,
        },
    }
}

fn memory_message(exhausted: Exhausted) -> String {
    format!(
        "all gateway requests share {} MiB, which `nomad serve --memory` scales",
        exhausted.budget_bytes >> 20
    )
}

fn shorten(mut text: String) -> String {
    if text.len() > TEXT_MAX_BYTES {
        text.truncate(text.floor_char_boundary(TEXT_MAX_BYTES));
        text.push_str("...");
    }
    text
}
