//! The durable state of an import that follows its source. It is an ordinary key of database 0, so that it can be
//! written in the same transaction as the source's changes.

use nodenomad_client::{Cause, Error, Txn};
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::data::row::RowKind;
use prost::Message;

/// The key exists from the first write of an import with `--follow` until its expiry times are in effect.
pub const CHECKPOINT_KEY: &str = "nomad:redis-import";

/// The default value stands for the absence of the key.
#[derive(Clone, PartialEq, Message)]
pub struct Checkpoint {
    /// A new random number, other than 0, with each write.
    #[prost(fixed64, tag = "1")]
    pub token: u64,
    #[prost(string, tag = "2")]
    pub source: String,
    /// `None` for all databases.
    #[prost(uint32, optional, tag = "3")]
    pub database: Option<u32>,
    /// One for each primary, in the order of their slots.
    #[prost(message, repeated, tag = "4")]
    pub positions: Vec<Position>,
    /// Clients may have written to the cluster, so nothing may be taken from the source any more.
    #[prost(bool, tag = "5")]
    pub is_switched: bool,
    /// The streams cannot be resumed. The positions still identify the source of the copy, and allow a forced switch.
    #[prost(bool, tag = "6")]
    pub needs_snapshot: bool,
}

/// How much of one primary's replication stream has been applied.
#[derive(Clone, PartialEq, Message)]
pub struct Position {
    /// The primary's ranges of slots. Empty outside a Redis Cluster.
    #[prost(string, tag = "1")]
    pub slots: String,
    /// The replication ID. Empty until the snapshot has been loaded.
    #[prost(string, tag = "2")]
    pub id: String,
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    /// The selected database. A primary does not repeat `SELECT` when a replica resumes.
    #[prost(uint64, tag = "4")]
    pub database: u64,
}

impl Checkpoint {
    pub fn key() -> Key {
        Database::default().key(CHECKPOINT_KEY.as_bytes()).expect("the name has a valid length")
    }

    pub fn exists(&self) -> bool {
        self.token != 0
    }

    /// Whether the snapshot of every primary has been loaded.
    pub fn is_loaded(&self) -> bool {
        !self.positions.is_empty() && self.positions.iter().all(|position| !position.id.is_empty())
    }

    pub async fn read(txn: &Txn) -> Result<Checkpoint, Error> {
        let found = txn.get_many(&[Checkpoint::key()]).await?.into_values().flatten().next();
        let unreadable =
            |_| Error::Damaged(Cause::Senseless { what: "the import's checkpoint cannot be decoded" });
        Checkpoint::decode(found.map(|found| found.value.value).unwrap_or_default()).map_err(unreadable)
    }

    pub fn write(&self, txn: &Txn) -> Result<(), Error> {
        match self.exists() {
            true => txn.write(Checkpoint::key(), self.encode_to_vec().into(), RowKind::Value, None),
            false => txn.remove(Checkpoint::key()),
        }
    }
}
