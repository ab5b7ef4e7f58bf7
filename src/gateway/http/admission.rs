//! Admits a request within its user's rate limit and the node's limit on open requests.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use nodenomad_api::{Code, Problem};
use nodenomad_gateway::{Caller, Host};
use nodenomad_model::reports::client_table::Protocol;

/// The maximum number of requests in progress that have no caller, such as logins and gRPC health checks.
pub const ANONYMOUS_REQUESTS_MAX: usize = 512;

/// The limits that all connections share.
pub struct Admission {
    /// One HTTP/2 connection carries many requests, so the connection limit does not bound them.
    requests: Arc<Semaphore>,
    anonymous_requests: Arc<Semaphore>,
}

impl Admission {
    pub fn new(host: &Host) -> Admission {
        Admission {
            requests: Arc::new(Semaphore::new(host.budgets().gateway_connections)),
            anonymous_requests: Arc::new(Semaphore::new(ANONYMOUS_REQUESTS_MAX)),
        }
    }

    /// Returns the permit that a request holds until its response has been sent.
    pub fn admit(
        &self,
        caller: Option<&Caller>,
        protocol: Protocol,
        is_urgent: bool,
    ) -> Result<OwnedSemaphorePermit, Problem> {
        caller.map(|caller| check_rate(caller, protocol, is_urgent)).transpose()?;
        let permits = if caller.is_some() { &self.requests } else { &self.anonymous_requests };
        let permit = Arc::clone(permits).try_acquire_owned();
        permit.map_err(|_| Problem::new(Code::Overloaded, "the node has too many open requests"))
    }
}

/// Counts one request toward the rate limit of its user.
pub fn check_rate(caller: &Caller, protocol: Protocol, is_urgent: bool) -> Result<(), Problem> {
    caller.check_rate(protocol, 1, is_urgent).map_err(|refusal| {
        let mut problem = Problem::new(Code::RateLimited, "too many requests").because(refusal.message);
        problem.retry_after_ms = Some(refusal.retry_after_ms);
        problem
    })
}
