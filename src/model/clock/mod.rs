//! Timestamps, and the time that the members of a cluster agree on despite faulty clocks.

pub mod time;
pub mod cluster_time;
