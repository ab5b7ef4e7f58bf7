//! # Networking: authenticated connections and RPC
//!
//! This crate provides mutually authenticated connections between cluster members and clients, connections
//! for joining nodes, and remote procedure calls and frame streams on top of them. It also provides the
//! abstractions for random numbers, task execution and the network, so that the same code runs in a
//! deterministic simulation.
//!
//! ## Connection classes and who is allowed to use them
//!
//! The handshake fixes the class of a connection. Each pair of members has one connection per class and
//! direction, so that a snapshot transfer never delays a vote.
//!
//! | class | carries | members | clients | unauthenticated peers |
//! |---|---|---|---|---|
//! | control | votes, heartbeats, status reports, small requests | yes | no | no |
//! | append | log entries | yes | no | no |
//! | bulk | snapshots | yes | no | no |
//! | client | client requests | yes | yes | no |
//! | join | the single request of a joining node | unauthenticated | unauthenticated | yes |
//!
//! The accepting side checks the class before it reads anything else ([`transport::Class::admits`]). Higher
//! layers authorize each *call* by the connection's [`transport::Peer`]. A request carries no other identity.
//!
//! ## Frames
//!
//! Small calls are multiplexed on one long-lived stream, which gives three times the throughput of one stream
//! per call at a quarter of the CPU time. Large calls and payload streams each get their own stream. [`rpc`]
//! describes the framing, and the files in `proto/` define the frame bodies.
//!
//! ## Connection failures
//!
//! A call that was not handed to the transport fails with `NotSent` and is safe to retry. A call that was
//! handed to the transport fails with `Lost`: the server may have executed it, so it may be retried only if
//! it carries a request identity that makes it idempotent. Handlers run to completion even if the connection
//! fails. A stream that ends without its end marker is reported as an error, never as a shorter stream. This
//! crate does not retry calls.
//!
//! A dead machine is detected after 10 s without traffic ([`transport::IDLE_TIMEOUT_MS`]). A restarted member
//! is detected as soon as it receives the next packet of an old connection. On Linux, a transport can also report
//! that a host has closed a peer's port. None of these events decides leadership: Raft has its own timeouts.
//!
//! ## Other protocols
//!
//! Clients of other protocols connect over TCP, with the same [`tls`] configuration or in plain text.
//! [`listener`] limits the number of these connections, and [`http`] limits the resources of each HTTP
//! connection.
//!
//! ## Limits
//!
//! | resource | limit |
//! |---|---|
//! | frame body; on a shared stream; on a shared bulk stream | 20 MiB; 256 KiB; 8 MiB |
//! | outgoing calls in flight | 8192, and 96 MiB not yet handed to the transport; further calls fail with `Busy` |
//! | incoming calls in flight per connection | 4096 from members (16 for bulk), 1024 from clients, 1 from joining nodes; then reading pauses |
//! | unread responses per connection | reading pauses at 16 MiB; the connection is closed at 256 MiB or after a stall of 10 s |
//! | connections; handshakes in progress; unauthenticated connections | 4096; 256; 16; one address gets at most half of the connections and handshakes |
//! | connection attempts | 3 s each, with a backoff of 50 ms to 1 s |
//!
//! ## Invariants and what guards each
//!
//! - A peer gets only the connection classes that its certificate allows, and cannot impersonate another
//!   peer:
//!   guarded by `transport::quic::tests::peer_without_a_certificate_can_only_join`,
//!   `transport::quic::tests::client_certificate_cannot_act_as_a_member`,
//!   `transport::quic::tests::certificates_of_another_authority_are_refused`,
//!   `transport::quic::tests::members_of_another_cluster_are_refused_even_under_the_same_key`,
//!   `transport::quic::tests::the_wrong_member_is_refused`,
//!   `transport::quic::tests::expired_certificates_are_refused`.
//! - Insecure mode, which has no authentication, serves only loopback addresses: guarded by
//!   `transport::quic::tests::insecure_mode_allows_only_loopback_and_insecure_peers`.
//! - Clients cannot make member calls, and unauthenticated peers can make only join-class calls: guarded by
//!   `kind::tests::every_number_has_one_rule`,
//!   `cluster::access::every_rpc_kind_is_authorized_by_peer_and_connection_class`,
//!   `cluster::node::unauthorized_and_misaddressed_messages_change_nothing`.
//! - One address cannot use all connection permits, and clients leave capacity for members: guarded by
//!   `transport::quic::limiter::tests::handshakes_are_limited_per_address_and_in_total`,
//!   `transport::quic::limiter::tests::connections_are_limited_per_address_and_reserved_for_members`.
//! - The simulated network enforces the same rules, and a seed determines the whole run: guarded by
//!   `transport::sim::tests::classes_and_expected_identities_are_enforced`,
//!   `cluster::faults::same_seed_gives_the_same_run`.
//!
//! This crate depends on `model` only for IDs. It does not know the shard map, route requests, retry them, or
//! decide whether a node is alive.

#![warn(missing_docs)]

pub mod rng;
pub mod backoff;
pub mod error_chain;
pub mod future;
pub mod io_digest;
pub mod fault;
pub mod planted_bug;
pub mod containment;
pub mod exec;
pub mod scheduler;
pub mod identity;
pub mod tls;
pub mod happy_eyeballs;
pub mod transport;
pub mod rpc;
pub mod peers;
pub mod wire;
mod request_context;
pub mod request_work;
pub mod kind;
pub mod relay;
pub mod fair_semaphore;
pub mod commit_delay;
pub mod rounds;
pub mod renewal;
pub mod listener;
pub mod http;
pub mod event_stream;

pub use nodenomad_macros::compile_once;
