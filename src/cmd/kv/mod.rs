//! # `nomad kv`: commands for individual keys
//!
//! Each subcommand has its own file. Keys and values are the raw bytes passed by the shell, and the value `-`
//! means stdin. Values are printed as exact bytes on a pipe, and with unprintable characters escaped on a
//! terminal. Keys that start with `_/` are reserved for the cluster and are rejected before any request is
//! sent.
//!
//! These commands do not retry; the client library decides what is safe to retry.

pub mod write_state;
pub mod elements;
pub mod get;
pub mod ls;
pub mod du;
pub mod put;
pub mod del;
pub mod cas;
pub mod incr;
pub mod reset;
pub mod batch;
pub mod import;
pub mod watch;

use crate::cluster::global::Global;
use crate::output::failure::CommandResult;

/// Read, write and watch individual keys
#[derive(Debug, clap::Subcommand)]
pub enum Kv {
    Get(get::Get),
    Ls(ls::Ls),
    Du(du::Du),
    Put(put::Put),
    Del(del::Del),
    Cas(cas::Cas),
    Incr(incr::Incr),
    Reset(reset::Reset),
    Batch(batch::Batch),
    Import(import::Import),
    #[command(add = crate::input::effect::ReadOnly)]
    Watch(watch::Watch),
}

impl Kv {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            Kv::Get(get) => get.run(global).await,
            Kv::Ls(ls) => Box::pin(ls.run(global)).await,
            Kv::Du(du) => Box::pin(du.run(global)).await,
            Kv::Put(put) => put.run(global).await,
            Kv::Del(del) => del.run(global).await,
            Kv::Cas(cas) => cas.run(global).await,
            Kv::Incr(incr) => incr.run(global).await,
            Kv::Reset(reset) => reset.run(global).await,
            Kv::Batch(batch) => batch.run(global).await,
            Kv::Import(import) => Box::pin(import.run(global)).await,
            Kv::Watch(watch) => watch.run(global).await,
        }
    }
}
