//! The login cookie, which holds a signed ticket ([`nodenomad_gateway::ticket`]).

use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::COOKIE;

use super::origin::Origin;
use nodenomad_gateway::Host;

/// Browsers ignore the port of a cookie, so the name includes it and the cluster. They accept the prefix `__Host-` only
/// over TLS.
fn name(host: &Host, origin: &Origin) -> String {
    let prefix = if origin.is_https { "__Host-" } else { "" };
    let port = origin.authority.as_ref().and_then(|authority| authority.port_u16()).unwrap_or(0);
    format!("{prefix}nomad-{}-{port}", host.cluster_id())
}

/// Returns the ticket in a request's cookies.
pub fn read<'h>(host: &Host, origin: &Origin, headers: &'h HeaderMap) -> Option<&'h str> {
    let lines = headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
    let mut cookies =
        lines.flat_map(|line| line.split(';')).filter_map(|cookie| cookie.trim().split_once('='));
    cookies.find(|(found, _)| *found == name(host, origin)).map(|(_, ticket)| ticket)
}

/// Returns a `Set-Cookie` header. A lifetime of zero deletes the cookie.
pub fn write(host: &Host, origin: &Origin, ticket: &str, lifetime: Duration) -> String {
    let (name, secure) = (name(host, origin), if origin.is_https { "; Secure" } else { "" });
    format!("{name}={ticket}; Path=/; Max-Age={}; HttpOnly; SameSite=Strict{secure}", lifetime.as_secs())
}
