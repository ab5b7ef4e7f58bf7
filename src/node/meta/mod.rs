//! # The meta shard: Raft-replicated cluster metadata, and the tasks that act on it
//!
//! Shard 0 holds the cluster metadata: members, the shard map, jobs, settings, tokens and users. Every member
//! has a replica of this shard, and one, three or five of those replicas vote. A new leader can continue any
//! interrupted work, because every action is conditional on the state that was read and is idempotent.
//!
//! | Node | Responsibilities |
//! |---|---|
//! | every node | follows the metadata ([`crate::metadata_view`]), opens and removes its replicas accordingly ([`agent`]), creates its child replicas after a split ([`split_children`]), rebuilds a shard without a quorum ([`recovery_agent`], [`survivor`]), reports its status to the meta leader ([`reports`]), and tracks the other members' addresses ([`addresses`]) and public keys ([`trusted_keys`], [`endorsements`]) |
//! | the first node | creates the cluster ([`bootstrap`]) |
//! | the meta leader | admits new nodes ([`join`], [`secret_join`]), and runs the [`controller`], which does all other cluster-wide work |
//!
//! [`metadata`] changes the metadata records with compare-and-set.
//!
//! The rules that decide what to do are in [`nodenomad_model`]. State that does not need to survive a leader
//! change (progress, load and liveness) is not written to the Raft log.

pub mod metadata;
pub mod authority;
pub mod bootstrap;
pub mod trusted_keys;
pub mod token_use;
pub mod addresses;
pub mod endorsements;
pub mod reports;
pub mod join;
pub mod secret_join;
pub mod agent;
pub mod split_children;
pub mod survivor;
pub mod recovery_agent;
pub mod controller;
