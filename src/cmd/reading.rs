//! The options that all reads share.
//!
//! Promises: without options a read is linearizable. Does not: read.

use crate::fail::Failure;
use crate::ui::Ui;
use crate::when::When;
use nodenomad_client::{Client, Consistency, ReadOptions};

/// How fresh a read must be, and as of when.
#[derive(Clone, Debug, clap::Args)]
pub struct Reading {
    /// How fresh the answer must be
    #[arg(long, value_name = "LEVEL", default_value = "linearizable")]
    consistency: Level,

    /// As of a timestamp: a number as shown by `ts_text`, a time such as 2026-01-31T12:00:00Z, or -3m for three minutes ago
    #[arg(long, value_name = "TS", allow_hyphen_values = true, value_parser = When::parse)]
    at: Option<When>,
}

/// How fresh an answer must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Level {
    /// Everything acknowledged before
    Linearizable,
    /// Everything this client has seen
    Session,
    /// Whatever the nearest replica has
    Stale,
}

impl Reading {
    /// The same for the client library.
    pub async fn options(&self, ui: &Ui, client: &Client) -> Result<ReadOptions, Failure> {
        Ok(ReadOptions {
            consistency: self.consistency.into(),
            at: When::resolve(self.at, ui, client).await?,
        })
    }
}

impl From<Level> for Consistency {
    fn from(level: Level) -> Consistency {
        match level {
            Level::Linearizable => Consistency::Linearizable,
            Level::Session => Consistency::Session,
            Level::Stale => Consistency::Stale,
        }
    }
}
