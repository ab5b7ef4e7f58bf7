//! The options that all read commands share.
//!
//! Reads are linearizable unless the user or a data class asks for less. This module only builds the options; it does not read.

use nodenomad_client::{Client, Consistency, ReadOptions};
use nodenomad_model::data::key::KeyRange;

use crate::input::time_arg::TimeArg;
use crate::output::failure::Failure;

/// The consistency level and timestamp of a read.
#[derive(Clone, Debug, clap::Args)]
pub struct ReadArgs {
    /// Read consistency level [default: linearizable, or stale if the keys' class has reads=stale]
    #[arg(long, value_name = "LEVEL")]
    consistency: Option<ConsistencyLevel>,

    /// Read as of a past time: a timestamp as shown in `ts_text`, a time such as 2026-01-31T12:00:00Z, or -3m
    /// for three minutes ago
    #[arg(long, value_name = "TS", allow_hyphen_values = true, value_parser = TimeArg::parse)]
    at: Option<TimeArg>,
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ConsistencyLevel {
    /// See every write that was acknowledged before the read
    Linearizable,
    /// See at least everything that this client has already seen
    Session,
    /// Read from the nearest replica, which may be behind
    Stale,
}

impl ReadArgs {
    /// Converts the arguments into the client library's options for a read of `keys`.
    pub async fn options(&self, client: &Client, keys: &KeyRange) -> Result<ReadOptions, Failure> {
        Ok(ReadOptions {
            consistency: match (self.consistency, self.at) {
                (Some(level), _) => level.into(),
                (None, Some(_)) => Consistency::Linearizable,
                (None, None) => match client.default_consistency(keys) {
                    // A new process has seen nothing, so a session read could miss the write of the previous command.
                    Consistency::Session => Consistency::Linearizable,
                    level => level,
                },
            },
            at: TimeArg::resolve(self.at, client).await?,
        })
    }
}

impl From<ConsistencyLevel> for Consistency {
    fn from(level: ConsistencyLevel) -> Consistency {
        match level {
            ConsistencyLevel::Linearizable => Consistency::Linearizable,
            ConsistencyLevel::Session => Consistency::Session,
            ConsistencyLevel::Stale => Consistency::Stale,
        }
    }
}
