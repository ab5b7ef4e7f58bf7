//! Failure detection and failover.
//!
//! | subject | modules |
//! |---|---|
//! | rolled-back and copied disks | [`incarnation`], [`handshake`] and [`copies`] prevent such a node from voting |
//! | failures of this node | [`stall`] detects a hung disk, and [`quorum`] an isolated leader; `isolation_detector` finds the shards that the node cannot commit to, and [`isolation`] publishes them |
//! | failures of other nodes | [`suspicion`] detects them; [`failover`] replaces their leaders before the timeouts of Raft expire |
//! | broken links | [`relay`] routes calls around them; [`handover`] transfers leadership |
//! | idle shards | [`node_heartbeat`] replaces the heartbeats of sleeping Raft groups |
//! | readiness after a start | [`catch_up`] |

pub mod incarnation;
pub(super) mod member_call;
pub mod suspicion;
pub mod handshake;
pub mod copies;
pub mod stall;
pub mod quorum;
pub mod isolation;
pub mod node_heartbeat;
pub mod relay;
pub(super) mod isolation_detector;
pub mod handover;
pub mod catch_up;
pub mod failover;
