//! How a data directory becomes a member of a cluster.
//!
//! [`enrollment`] initializes a directory, and [`formation`] finds or founds a cluster from a list of peers.

pub mod enrollment;
pub mod formation;
