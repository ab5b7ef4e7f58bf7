//! # `nomad demo`: the guided tour
//!
//! The demo runs three real nodes, and later a fourth, as child processes in a temporary directory, with real
//! sockets and files. The tour is a list of steps, each in its own file or function. To add a step, add a
//! line to `Tour::run` and a row to the final table.
//!
//! | step | shows |
//! |---|---|
//! | start | a new three-node cluster, with three replicas of each shard |
//! | load | 100,000 keys, each durable on a majority |
//! | read | point reads and a range scan |
//! | delete | 10,000 keys are deleted by prefix, and the deletion is undone |
//! | fail over | how long writes pause when a shard's leader is killed with SIGKILL |
//! | restart | the killed node restarts and catches up |
//! | join | a fourth node joins during writes, and shards migrate to it |
//! | cancel | a migration is cancelled halfway |
//! | undo | a completed migration is reverted |
//! | drain | the fourth node is drained and removed |
//! | verify | all replicas have equal digests; every acknowledged key is read back |
//!
//! On a terminal, the demo then offers the *playground*: `top` on the same cluster, with sample data and load.
//!
//! Guarantees: the tour exits with 0 only if every acknowledged write was found on every replica. It leaves
//! no processes or files behind, even after SIGKILL or a failure. On a failure, it first prints the end of the
//! logs. It does not use or change the user's contexts.

pub mod cluster;
pub mod ledger;
pub mod writers;
pub mod load;
pub mod read;
pub mod deletion;
pub mod failover;
pub mod rebalance;
pub mod rollback;
pub mod verify;
pub mod tour;
mod shop;
mod playground;
mod command;

pub use command::Demo;
