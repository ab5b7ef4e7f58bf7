//! Identifies the caller of a request.
//!
//! The first credential that is present decides: a token, a client certificate, a cookie. A wrong credential never
//! falls back to the guest user, except for an expired cookie, which the browser sends on its own.
//!
//! A connection keeps the caller of its latest token. That saves parsing the token and building the caller's clients,
//! but revocation and expiry are still checked for every request.
//!
//! ## Invariants and what guards each
//!
//! - A revoked or expired token is refused on the connections that have used it: guarded by
//!   `access::tokens_and_certificates_authenticate_until_they_are_revoked`,
//!   `multiplex::each_call_needs_its_permission_a_valid_token_and_a_share_of_the_rate`.
//! - Each request of a connection acts with its own token: guarded by
//!   `access::the_requests_of_one_connection_can_have_different_tokens`.

use std::net::SocketAddr;
use std::sync::OnceLock;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;

use super::cookie;
use super::options::HttpOptions;
use super::origin::{Origin, Transport};
use nodenomad_api::call::Via;
use nodenomad_api::{Call, Code, Problem};
use nodenomad_gateway::{AuthError, Caller, Host};
use nodenomad_net::identity::UserToken;
use nodenomad_net::listener::socket_owner;

/// What is known about the client of a connection.
pub struct Peer {
    pub transport: Transport,
    /// The caller of the client certificate, or why the certificate is not valid.
    certificate: Option<Result<Caller, &'static str>>,
    /// The hash of the latest valid `Authorization` header, and its caller. Hashes are compared in constant time, which
    /// matters because the users of a proxy share its connections.
    last_token: Mutex<Option<(blake3::Hash, Caller)>>,
    /// The caller of the latest request, by which an operator selects the connection.
    pub last_caller: Mutex<Option<Caller>>,
    /// The Unix user of a local client, once a request has needed it.
    uid: OnceLock<Option<u32>>,
}

impl Peer {
    pub fn new(transport: Transport, certificate: Option<Result<Caller, &'static str>>) -> Peer {
        Peer {
            transport,
            certificate,
            last_token: Mutex::new(None),
            last_caller: Mutex::new(None),
            uid: OnceLock::new(),
        }
    }

    fn uid(&self) -> Option<u32> {
        *self.uid.get_or_init(|| socket_owner::uid(self.transport.remote, self.transport.local))
    }

    /// Returns the caller of the latest token, if the same client presents it again and it is still valid.
    fn token_caller(&self, host: &Host, digest: blake3::Hash, client: SocketAddr) -> Option<Caller> {
        let (known, caller) = self.last_token.lock().clone()?;
        (known == digest && caller.address() == client && host.still_accepts(&caller)).then_some(caller)
    }
}

pub async fn authenticate(
    host: &Host,
    options: &HttpOptions,
    peer: &Peer,
    origin: &Origin,
    headers: &HeaderMap,
) -> Result<(Caller, Via), Problem> {
    if host.is_insecure() {
        return Ok((host.anonymous(origin.client, peer.transport.local, None).await, Via::Insecure));
    }
    if let Some(header) = headers.get(AUTHORIZATION) {
        let digest = blake3::hash(header.as_bytes());
        if let Some(caller) = peer.token_caller(host, digest, origin.client) {
            return Ok((caller, Via::Token));
        }
        // Boxed, so that the other requests don't each carry this future.
        let caller = Box::pin(verify_token(host, origin.client, header)).await?;
        *peer.last_token.lock() = Some((digest, caller.clone()));
        return Ok((caller, Via::Token));
    }
    match &peer.certificate {
        Some(Ok(caller)) if caller.is_authenticated() => return Ok((caller.clone(), Via::Certificate)),
        _ if host.is_replaying() => return Err(refusal(AuthError::Replaying)),
        Some(certificate) => {
            let reason = certificate.as_ref().err().unwrap_or(&"it has been revoked or has expired");
            return Err(Problem::new(Code::Unauthenticated, "the client certificate is not valid")
                .because(reason)
                .hint("nomad login, or ask an administrator for a new certificate"));
        }
        None => {}
    }
    if let Some(ticket) = cookie::read(host, origin, headers)
        && let Some(caller) = host.redeem_ticket(origin.client, ticket).await
    {
        return Ok((caller, Via::Cookie));
    }
    match options.guest.as_deref().filter(|_| origin.is_local) {
        Some(_) if options.guest_uid.is_some_and(|uid| peer.uid() != Some(uid)) => {
            Err(Problem::new(Code::Unauthenticated, "the request has no credential")
                .because("only the Unix user who runs this node needs none"))
        }
        Some(guest) => {
            Ok((host.anonymous(origin.client, peer.transport.local, Some(guest)).await, Via::Guest))
        }
        None => Err(Problem::new(Code::Unauthenticated, "the request has no credential")),
    }
}

/// Whether the credential with which a lasting stream was opened is still valid.
pub fn still_accepts(call: &Call) -> bool {
    match call.via() {
        Via::Token => call.host().still_accepts(call.caller()),
        Via::Certificate | Via::Cookie => call.caller().is_authenticated(),
        Via::Guest | Via::Insecure => true,
    }
}

async fn verify_token(host: &Host, client: SocketAddr, header: &HeaderValue) -> Result<Caller, Problem> {
    let token = header.to_str().ok().and_then(|header| header.split_once(' '));
    let token = token.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let token = parse_token(token.map_or("", |(_, token)| token))?;
    host.verify_token(client, &token).await.map_err(refusal)?.ok_or_else(|| {
        Problem::new(Code::Unavailable, "cannot verify the token")
            .because("this node has restarted, and may not know all credentials yet")
    })
}

pub fn parse_token(text: &str) -> Result<UserToken, Problem> {
    text.trim().parse().map_err(|_| {
        Problem::new(Code::Unauthenticated, "authentication failed")
            .because("the credential is not a user token, which starts with `nnt1`")
    })
}

pub fn refusal(error: AuthError) -> Problem {
    let code = match error {
        AuthError::Invalid => Code::Unauthenticated,
        AuthError::Busy => Code::Overloaded,
        AuthError::Replaying => Code::Unavailable,
    };
    Problem::new(code, "authentication failed").because(error)
}
