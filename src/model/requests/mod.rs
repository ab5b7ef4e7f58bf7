//! Rules for single requests: their admission, turns, tracing and sharing, whether a node can commit them, and the syntax of
//! their scripts, patterns and locks.

pub mod commit_progress;
pub mod stages;
pub mod trace_parent;
pub mod admission;
pub mod shared_write;
pub mod text;
pub mod script;
pub mod glob;
pub mod lock;
pub mod turns;
