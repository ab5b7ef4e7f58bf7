//! Admits a request within its user's rate limit and the node's limit on open requests.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::rate_limit::RateLimiter;
use nodenomad_api::{Code, Problem};
use nodenomad_gateway::{Caller, Host};

/// The maximum number of requests in progress that have no caller, such as logins and gRPC health checks.
pub const ANONYMOUS_REQUESTS_MAX: usize = 512;

/// The limits that all connections share.
pub struct Admission {
    rate_limiter: RateLimiter,
    /// One HTTP/2 connection carries many requests, so the connection limit does not bound them.
    requests: Arc<Semaphore>,
    anonymous_requests: Arc<Semaphore>,
}

impl Admission {
    pub fn new(host: &Host) -> Admission {
        Admission {
            rate_limiter: RateLimiter::default(),
            requests: Arc::new(Semaphore::new(host.budgets().gateway_connections)),
            anonymous_requests: Arc::new(Semaphore::new(ANONYMOUS_REQUESTS_MAX)),
        }
    }

    /// Returns the permit that a request holds until its response has been sent.
    pub fn admit(&self, caller: Option<&Caller>) -> Result<OwnedSemaphorePermit, Problem> {
        if let Some((user, limit)) = caller.and_then(|caller| caller.name().zip(caller.rate_limit())) {
            self.rate_limiter.admit(user, limit)?;
        }
        let permits = if caller.is_some() { &self.requests } else { &self.anonymous_requests };
        let permit = Arc::clone(permits).try_acquire_owned();
        permit.map_err(|_| Problem::new(Code::Overloaded, "the node has too many open requests"))
    }
}
