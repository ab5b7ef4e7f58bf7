//! Execution of commands as optimistic transactions, with queues for writers and blocked clients.

pub mod barrier;
pub mod commit_order;
pub mod side_effects;
pub mod round;
pub mod job;
pub(crate) mod small_reads;
pub(crate) mod strict_reads;
pub mod speculation;
pub mod remote_waiters;
pub mod wait_queue;
pub mod escalation;
pub mod batch;
pub mod forwarding;
mod backlog;
pub mod scheduler;
