//! Crash-safe state machines for changes that take several steps.
//!
//! | change | modules |
//! |---|---|
//! | bulk changes of data | [`bulk`] plans them, [`data_job`] runs and undoes them; [`work_owner`] has the owners of views and backups |
//! | consumption of changes | [`named_feed`] stores a consumer's position, and holds its history |
//! | migrations, splits and merges | [`job`], [`copy_pass`], [`link_merge`] and [`migration_target`]; [`stall`] detects jobs without progress |
//! | repairs | [`scrub`] replaces damaged replicas, [`recovery`] rebuilds a shard without a quorum, and [`history_cut`] records the loss |

pub mod bulk;
pub mod work_owner;
pub mod data_job;
pub mod named_feed;
pub mod job;
pub mod copy_pass;
pub mod link_merge;
pub mod stall;
pub mod scrub;
pub mod recovery;
pub mod history_cut;
pub mod migration_target;
