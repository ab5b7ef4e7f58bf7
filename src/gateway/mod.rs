//! # Gateways: protocols besides the native one
//!
//! A gateway lets programs use the cluster without the client library. It can run on any node, serves the whole key
//! space and stores no data. Each protocol is a crate in a folder below this one, which holds that protocol's syntax,
//! number formats and errors.
//!
//! | folder | crate |
//! |---|---|
//! | `resp` | the wire format of Redis |
//! | `lua` | the sandbox for scripts |
//! | `redis` | the Redis gateway |
//! | `api` | what REST and gRPC share: errors, request context, messages and the data operations |
//! | `operator` | the REST and gRPC endpoints for operators |
//! | `graphql` | the read-only GraphQL API that is generated from a schema |
//! | `http` | the HTTP gateway: its server, the endpoints for data, and the web console |
//!
//! This crate is the only interface between a protocol and its node. A protocol crate does not depend on
//! `nodenomad-node`, so it cannot act with the node's privileges.
//!
//! | item | purpose |
//! |---|---|
//! | [`Host`] | listens, terminates TLS ([`tls`]) and authenticates; all gateways of a node share its limits |
//! | [`Caller`] | one authenticated client; the node authorizes and audits every request that is made through it |
//! | [`Subscription`] | a caller's channels, which end when its permission does |
//! | [`MessageStream`] | a subscription of gRPC, REST or a native client, with its keyspace notifications |
//! | `shared_writes` | which writes can share a commit under a schema |
//! | [`schema_lookups`] | concurrent reads of a schema that share a request |
//! | [`channels`] | shard channels, and the relay between gateways |
//! | [`key_watch`] | the names of the keys that change |
//! | [`keyspace_events`] | relays and delivers keyspace notifications |
//! | [`mailbox`] | a bounded queue of messages for one subscriber |
//! | [`changes`] | change streams that share watches |
//! | [`ticket`] | signed proofs of a login, for cookies |
//! | [`memory`] | the budgets for requests and replies |
//! | [`page_gc`] | removes the pages of a deleted collection |
//!
//! ## Invariants and what guards each
//!
//! - A protocol that forgets a permission check is denied by the node: guarded by
//!   `gateway_interface::a_caller_has_only_the_permissions_of_its_user`.
//! - A protocol crate has no access to the node: guarded by `rules::workspace::a_protocol_crate_cannot_reach_the_node`.

#![forbid(unsafe_code)]
// The future of a request nests deeply, and the compiler recurses to compute its layout.
#![recursion_limit = "256"]

pub mod memory;
pub mod local_client;
pub mod operator_certificate;
pub mod tls;
pub mod page_gc;
pub mod channels;
pub mod key_watch;
pub mod mailbox;
pub mod keyspace_events;
mod caller;
pub mod function_store;
mod shared_writes;
pub mod schema_lookups;
mod subscription;
mod message_stream;
pub mod changes;
pub mod ticket;
mod host;

pub use caller::{Caller, CountedRequest, Denied, OPERATION_TIMEOUT};
pub use host::{FRAME_TIMEOUT, Host, MetadataChanges, TlsRefusal};
pub use message_stream::{ChannelNames, MessageStream, PubSubError};
pub use shared_writes::SharedWrites;
pub use subscription::{SubscribeError, Subscription};

// Plain data and limits of the node, which grant no access to it.
pub use nodenomad_machine::process::{cpu_times, usage};
pub use nodenomad_node::counters::http_metrics::HttpMetrics;
pub use nodenomad_node::counters::redis_metrics::{CommandKind, RedisMetrics};
pub use nodenomad_node::features::authentication::{AuthError, PresentedSecret};
pub use nodenomad_node::features::pubsub::{
    CHANNEL_MAX_BYTES, CONTROL_MAX_BYTES, Delivery, MESSAGE_MAX_BYTES,
};
pub use nodenomad_node::meta::controller::records::scripts::SCRIPT_MAX_BYTES;
pub use nodenomad_node::serve::{ReadPurpose, RequiredPermission};
