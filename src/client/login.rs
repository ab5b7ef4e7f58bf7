//! Login: exchanges a token or password for a client certificate, before the user has a context.
//!
//! The secret is sent only to a member of the cluster whose certificate authority the transport trusts
//! ([`Security::JoinOnly`](nodenomad_net::transport::quic::Security)). A login can be retried with the same
//! key. This module does not generate the key or store anything.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use nodenomad_net::exec::Exec;
use nodenomad_net::kind;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::{self, Address, Class, ConnectError, Transport};
use nodenomad_net::wire::{LoginReply, LoginRequest};

/// How long to wait for one member's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of redirects to follow in one round.
const REDIRECTS_MAX: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why a login failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The cluster rejected the login, for the given reason.
    #[error("{0}")]
    Refused(String),
    /// The peer is not a member of the expected cluster. The secret was not sent to it.
    #[error("{address} does not belong to the expected cluster: {reason}")]
    Foreign {
        /// The address of the peer.
        address: String,
        /// Why the peer's identity was rejected.
        reason: String,
    },
    /// No member could process the login in time.
    #[error("{0}")]
    Unreachable(String),
}

/// Requests a certificate from the members at `addresses`, and retries until one is issued or `limit` has
/// elapsed.
pub async fn login(
    dialer: &dyn Transport,
    exec: Exec,
    addresses: &[Address],
    request: &LoginRequest,
    limit: Duration,
) -> Result<LoginReply, LoginError> {
    let deadline = Instant::now() + limit;
    let mut last = LoginError::Unreachable("no address was specified".to_owned());
    while Instant::now() < deadline {
        let mut next = transport::resolve_all(dialer, addresses).await;
        next.reverse();
        for _ in 0..next.len() + REDIRECTS_MAX {
            let Some(address) = next.pop() else { break };
            let left = deadline.saturating_duration_since(Instant::now()).min(RESPONSE_TIMEOUT);
            let result = timeout(left, request_login(dialer, exec, &address, request)).await;
            let timed_out = |_| Err(LoginError::Unreachable(format!("{address} did not respond in time")));
            match result.unwrap_or_else(timed_out) {
                Ok(reply) if reply.refused.is_empty() => return Ok(reply),
                Ok(reply) if !reply.retry => return Err(LoginError::Refused(reply.refused)),
                Ok(reply) if !reply.redirect.is_empty() => next.push(Address(reply.redirect)),
                Ok(reply) => last = LoginError::Unreachable(reply.refused),
                // The only address belongs to another cluster, so a retry cannot succeed.
                Err(error @ LoginError::Foreign { .. }) if addresses.len() == 1 => return Err(error),
                Err(error) => last = error,
            }
        }
        sleep(RETRY_DELAY).await;
    }
    Err(last)
}

async fn request_login(
    dialer: &dyn Transport,
    exec: Exec,
    address: &Address,
    request: &LoginRequest,
) -> Result<LoginReply, LoginError> {
    let failed = |error: &dyn std::error::Error| LoginError::Unreachable(error.to_string());
    let connection = dialer.connect(address, Class::Join, None).await.map_err(|error| match error {
        ConnectError::Identity { address, reason } => LoginError::Foreign { address, reason },
        error => failed(&error),
    })?;
    let caller = Caller::open(Arc::clone(&connection), exec).await.map_err(|error| failed(&error))?;
    let response = caller.call(kind::LOGIN, request.encode_to_vec().into()).await;
    let reply =
        LoginReply::decode(response.map_err(|error| failed(&error))?).map_err(|error| failed(&error))?;
    connection.close("answered");
    Ok(reply)
}
