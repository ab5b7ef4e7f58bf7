//! The context of one authenticated request.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use serde::Serialize;
use tokio::time::Instant;

use super::leader_hint;
use super::problem::{Code, Problem};
use super::proto::LeaderHint;
use nodenomad_client::{Client, TraceParent};
use nodenomad_gateway::memory::{Reservation, WAIT_MAX};
use nodenomad_gateway::{Caller, Host, ReadPurpose};

/// The time limit of an operation, unless the request sets one.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The highest time limit that a request can set.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// How a caller has authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Via {
    Token,
    Cookie,
    Certificate,
    Guest,
    Insecure,
}

/// What the headers of a request ask for.
pub struct CallOptions {
    pub timeout: Duration,
    pub request_id: String,
    pub trace: Option<TraceParent>,
    pub wants_leader_hint: bool,
}

/// One authenticated request. Its memory is reserved until the last clone is dropped. The server keeps a clone until
/// the response has been sent.
#[derive(Clone)]
pub struct Call(Arc<CallState>);

struct CallState {
    host: Host,
    caller: Caller,
    via: Via,
    client: Client,
    options: CallOptions,
    leader_hint: OnceLock<LeaderHint>,
    body_memory: Reservation,
    decompression_memory: OnceLock<Reservation>,
    memory: Reservation,
}

impl Call {
    pub fn new(host: &Host, caller: Caller, via: Via, options: CallOptions) -> Call {
        Call(Arc::new(CallState {
            client: traced(
                caller.client(ReadPurpose::ForCaller).with_timeout(options.timeout),
                options.trace,
            ),
            body_memory: host.request_memory().reservation(),
            decompression_memory: OnceLock::new(),
            memory: host.execution_memory().reservation(),
            host: host.clone(),
            caller,
            via,
            options,
            leader_hint: OnceLock::new(),
        }))
    }

    /// The context of one of the independent calls that this request carries. It has its own time limit and memory.
    pub fn part(&self, timeout: Duration) -> Call {
        let options = CallOptions { timeout, request_id: self.request_id().to_owned(), ..self.0.options };
        Call::new(self.host(), self.caller().clone(), self.via(), options)
    }

    pub fn host(&self) -> &Host {
        &self.0.host
    }

    pub fn caller(&self) -> &Caller {
        &self.0.caller
    }

    pub fn via(&self) -> Via {
        self.0.via
    }

    /// A client that the node restricts to the caller's permissions, with the request's time limit.
    /// [`Client::with_timeout`] returns one with another limit.
    pub fn client(&self) -> &Client {
        &self.0.client
    }

    /// Like [`Call::client`], for reads that only serve to compute a write.
    pub fn client_for_update(&self) -> Client {
        traced(
            self.caller().client(ReadPurpose::ForUpdate).with_timeout(self.timeout()),
            self.0.options.trace,
        )
    }

    /// The time limit of each operation of this request.
    pub fn timeout(&self) -> Duration {
        self.0.options.timeout
    }

    pub fn request_id(&self) -> &str {
        &self.0.options.request_id
    }

    /// Notes the leader of the key that this request has read or written, if the client has asked for a hint.
    pub fn note_leader(&self, key: &[u8]) {
        if self.0.options.wants_leader_hint
            && let Some(hint) = leader_hint::find(self.host(), self.caller(), key)
        {
            let _ = self.0.leader_hint.set(hint);
        }
    }

    /// The hint that the response should carry.
    pub fn leader_hint(&self) -> Option<&LeaderHint> {
        self.0.leader_hint.get()
    }

    /// The reservation for the request's body.
    pub fn body_memory(&self) -> &Reservation {
        &self.0.body_memory
    }

    /// The reservation for decompressing and decoding the request's body. It is part of the budget for execution, because requests
    /// that hold a part of the budget for bodies would deadlock if they waited for more of it.
    pub(super) fn decompression_memory(&self) -> &Reservation {
        self.0.decompression_memory.get_or_init(|| self.0.host.execution_memory().reservation())
    }

    /// The reservation for what the request reads, and for its response.
    pub fn memory(&self) -> &Reservation {
        &self.0.memory
    }

    /// Waits until [`Call::memory`] covers `bytes`.
    pub async fn reserve(&self, bytes: usize) -> Result<(), Problem> {
        Ok(self.0.memory.grow(bytes, Instant::now() + WAIT_MAX).await?)
    }
}

fn traced(client: Client, trace: Option<TraceParent>) -> Client {
    trace.map(|trace| client.with_trace(trace)).unwrap_or(client)
}

/// The result of authentication, which the server stores in the request's extensions.
#[derive(Clone)]
pub struct Authentication(pub Result<Call, Problem>);

impl Authentication {
    /// The call of a request. A request that the server has not authenticated has none.
    pub fn of(extensions: &axum::http::Extensions) -> Result<Call, Problem> {
        match extensions.get::<Authentication>() {
            Some(Authentication(result)) => result.clone(),
            None => Err(Problem::new(Code::Unauthenticated, "the request is not authenticated")),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Call {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Call, Problem> {
        Authentication::of(&parts.extensions)
    }
}
