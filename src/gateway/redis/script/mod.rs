//! Redis-compatible Lua scripting. A function is a script that is part of a stored library, and runs in the same way.
//!
//! | subject | modules |
//! |---|---|
//! | the interpreter and its libraries | [`nodenomad_lua`], re-exported here |
//! | this node's script cache | [`cache`] |
//! | the cluster's function libraries | [`libraries`] |
//! | executing a script's commands, and running a script on a thread | [`calls`] |
//! | running a script ([`run`]), without a thread if it is short | `inline` |
//! | `FUNCTION` | `function_commands`, `function_dump` |
//! | `EVAL`, `EVALSHA`, `FCALL` and `SCRIPT` | [`commands`] |
//!
//! A script runs in one optimistic transaction. It reads from a [`Keyspace`](crate::commands::keyspace::Keyspace),
//! which also buffers its writes. The caller then commits the transaction, or restarts it and runs the script
//! again. So all other side effects must wait for the commit: published messages are collected in
//! [`ScriptEffects`].
//!
//! A script that raises an error keeps the writes that it has made so far. A script that is stopped changes
//! nothing. Each command is authorized before it runs, whether or not its keys were declared. Scripts do not
//! run when a log entry is applied: replicas receive the writes, not the script.

pub mod libraries;
pub mod calls;
mod inline;
pub mod cache;
pub(crate) mod function_dump;
mod function_commands;
pub mod commands;

pub use nodenomad_lua::*;

pub use calls::{ScriptAbort, ScriptCall, ScriptEffects, ScriptMessage};
pub use commands::{ScriptPlan, ScriptResults, ScriptRuntime};
pub use function_commands::{NOT_BUSY, changes_libraries};
pub use inline::run;
