//! The operator's configuration of the gateway.

use std::net::IpAddr;

/// The options of `nomad serve` that concern the gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpOptions {
    /// The user of requests that have no credential and arrive at a loopback address.
    pub guest: Option<String>,
    /// If set, only the processes of this Unix user can be the guest.
    pub guest_uid: Option<u32>,
    /// The names under which clients reach the node, besides `localhost` and its advertised host.
    pub hosts: Vec<String>,
    /// The reverse proxies whose `X-Forwarded-*` headers are trusted.
    pub proxies: Vec<IpAddr>,
}
