//! Identifies the caller of a request.
//!
//! The first credential that is present decides: a token, a client certificate, a cookie. A wrong credential never
//! falls back to the guest user, except for an expired cookie, which the browser sends on its own.

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;

use super::cookie;
use super::options::HttpOptions;
use super::origin::{Origin, Transport};
use nodenomad_api::call::Via;
use nodenomad_api::{Code, Problem};
use nodenomad_gateway::{AuthError, Caller, Host};
use nodenomad_net::identity::UserToken;

/// What is known about the client when its connection is established.
pub struct Peer {
    pub transport: Transport,
    /// The caller of the client certificate, or why the certificate is not valid.
    pub certificate: Option<Result<Caller, &'static str>>,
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
        let token = header.to_str().ok().and_then(|header| header.split_once(' '));
        let token = token.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let token = parse_token(token.map_or("", |(_, token)| token))?;
        let caller = host.verify_token(origin.client, &token).await.map_err(refusal)?;
        return caller.map(|caller| (caller, Via::Token)).ok_or_else(|| {
            Problem::new(Code::Unavailable, "cannot verify the token")
                .because("this node has restarted, and may not know all credentials yet")
        });
    }
    match &peer.certificate {
        Some(Ok(caller)) if caller.is_authenticated() => return Ok((caller.clone(), Via::Certificate)),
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
        Some(guest) => {
            Ok((host.anonymous(origin.client, peer.transport.local, Some(guest)).await, Via::Guest))
        }
        None => Err(Problem::new(Code::Unauthenticated, "the request has no credential")),
    }
}

pub fn parse_token(text: &str) -> Result<UserToken, Problem> {
    text.trim().parse().map_err(|_| {
        Problem::new(Code::Unauthenticated, "authentication failed")
            .because("the credential is not a user token, which starts with `nnt1`")
    })
}

pub fn refusal(error: AuthError) -> Problem {
    let code = if error == AuthError::Busy { Code::Overloaded } else { Code::Unauthenticated };
    Problem::new(code, "authentication failed").because(error)
}
