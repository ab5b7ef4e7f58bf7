//! Moves data from Redis into the cluster and back, as a client of both.
//!
//! Every source is read into the same *pieces*: parts of values, in batches of bounded size. One writer stores them in
//! transactions, with the gateway's own code for collections and commands.
//!
//! | subject | modules |
//! |---|---|
//! | what sources produce | `piece` |
//! | a live server | [`resp_client`], `server`; `scan` and `groups` read it page by page |
//! | RDB data | `snapshot` |
//! | either source | `source` |
//! | the cluster's side | `target`, `writer`, `functions`, `key_filter` |
//! | a single copy, and a dry run | `plan` checks it, and `copy` writes it |
//! | comparing both sides | `verify` |
//! | writing the cluster as an RDB file | `export` |
//! | following a server as its replica | `follow`, with `checkpoint`, `deferral`, `replay`, `replica` and `lag` |

pub mod resp_client;
mod checkpoint;
mod piece;
mod error;
mod key_filter;
mod groups;
mod server;
mod scan;
mod snapshot;
mod target;
mod source;
mod functions;
mod writer;
mod deferral;
mod verify;
mod plan;
mod copy;
mod export;
mod replay;
mod replica;
mod lag;
mod follow;

pub use crate::values::dump::packed::BackLength;
pub use checkpoint::CHECKPOINT_KEY;
pub use copy::{Copied, Inspection};
pub use error::ImportError;
pub use export::{ExportOptions, Exported};
pub use follow::{FollowOptions, FollowState, FollowStatus};
pub use piece::{NAMED_KEYS_MAX, NamedKey, Tally};
pub use plan::Plan;
pub use server::Server;
pub use source::{OpenFile, Source};
pub use target::{Import, ImportOptions};
pub use verify::{Surplus, Verification};
