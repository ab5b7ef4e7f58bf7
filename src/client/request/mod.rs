//! The request path, which every feature shares.
//!
//! [`cluster`] caches the members and the shard map, and [`pool`] their connections. [`routing`] sends a request and repeats
//! it as [`retry`], [`failover`] and [`congestion`] decide. [`write`](mod@write) gives a write its identity from the [`session`], and
//! [`shared_get`] and [`shared_write`] let concurrent operations share a request.

pub(super) mod warnings;
pub(super) mod session;
pub(super) mod pool;
pub(super) mod congestion;
pub(super) mod contention;
pub(super) mod retry;
pub(super) mod request_queue;
pub(super) mod cert_renewal;
pub(super) mod cluster;
pub(super) mod cut_off;
pub(super) mod failover;
pub(super) mod routing;
pub(super) mod shared_get;
pub(super) mod shared_write;
pub(super) mod write;
