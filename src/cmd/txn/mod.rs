//! # `nomad txn`: atomic multi-key transactions
//!
//! There are two ways to run a transaction. [`run`] executes a script as one transaction. Alternatively, a
//! shell script issues one command per step ([`begin`], [`operations`], [`end`]), and [`state`] stores the
//! read set and buffered writes between the commands.
//!
//! Exit code 5 means that nothing changed and that a retry may succeed. After exit code 6, repeating the
//! commit or running `nomad txn show` reports the outcome. The cluster, not this module, validates
//! transactions.

pub mod state;
pub mod steps;
pub mod deletions;
pub mod report;
pub mod begin;
pub mod run;
pub mod operations;
pub mod end;
pub mod show;
pub mod why;

use crate::cluster::global::Global;
use crate::output::failure::CommandResult;

/// Run atomic transactions across keys and shards
///
/// Run a script with nomad txn run FILE. Or work step by step: T=$(nomad txn begin), then get, put and
/// commit.
#[derive(Debug, clap::Subcommand)]
pub enum Txn {
    Run(run::Run),
    Begin(begin::Begin),
    Get(operations::Get),
    Put(operations::Put),
    Del(operations::Del),
    Incr(operations::Incr),
    Add(operations::Add),
    #[command(add = crate::input::effect::ReadOnly)]
    Range(operations::Range),
    Commit(end::Commit),
    Rollback(end::Rollback),
    Show(show::Show),
    Ls(show::Ls),
}

impl Txn {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            Txn::Run(run) => run.run(global).await,
            Txn::Begin(begin) => begin.run(global).await,
            Txn::Get(get) => get.run(global).await,
            Txn::Put(put) => put.run(global).await,
            Txn::Del(del) => del.run(global).await,
            Txn::Incr(incr) => incr.run(global).await,
            Txn::Add(add) => add.run(global).await,
            Txn::Range(range) => range.run(global).await,
            Txn::Commit(commit) => commit.run(global).await,
            Txn::Rollback(rollback) => rollback.run(global).await,
            Txn::Show(show) => show.run(global).await,
            Txn::Ls(ls) => ls.run(global),
        }
    }
}
