//! Offline integrity check of a stopped node's files. It reports what each file holds and what is damaged,
//! and modifies nothing.
//!
//! The check uses the same code as startup, and also reads every run completely. Files that a running node is
//! writing can appear damaged when they are not.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nodenomad_machine::disk::Disk;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_replication::replica::directory;
use nodenomad_replication::shards::{damage_reason, list_replicas};
use nodenomad_store as store;
use nodenomad_store::{DurableState, FILE_NAME, StoreError};
use nodenomad_wal as wal;
use nodenomad_wal::{GroupState, WalError, WalOptions, WalReport};

use crate::upkeep::salvage::log_options;

/// A data directory opened for inspection.
pub struct Inspection {
    disk: Arc<dyn Disk>,
    replicas: Vec<(ShardId, ReplicaId)>,
}

/// The result of checking one replica's file.
pub struct FileReport {
    pub shard: ShardId,
    pub replica: ReplicaId,
    /// Relative to the data directory.
    pub path: PathBuf,
    /// Why the node has set the replica aside as damaged, if it has.
    pub set_aside: Option<String>,
    /// The file's base state and key count, or the error found in it.
    pub contents: Result<(DurableState, u64), StoreError>,
}

impl Inspection {
    /// Lists the replicas of a data directory, which [`nodenomad_machine::storage::open_read_only`] has opened.
    pub fn open(disk: Arc<dyn Disk>) -> io::Result<Inspection> {
        let replicas = list_replicas(&*disk)?;
        Ok(Inspection { disk, replicas })
    }

    /// Reads and checks the whole log.
    pub fn wal(&self) -> Result<WalReport, WalError> {
        wal::inspect(&*self.disk, Path::new("wal"), &log_options(&self.disk, WalOptions::default())?)
    }

    /// Reads and checks every replica's file and the runs that it lists, except incomplete files that the next start recreates.
    pub fn files(&self) -> impl Iterator<Item = io::Result<FileReport>> {
        let is_half_made =
            |dir: &Path| store::is_incomplete_child(&*self.disk, dir).is_ok_and(|is_half_made| is_half_made);
        let complete = self.replicas.iter().filter(move |(shard, id)| !is_half_made(&directory(*shard, *id)));
        complete.map(|(shard, replica)| {
            let path = directory(*shard, *replica).join(FILE_NAME);
            let contents = store::inspect(&self.disk, &path, *shard);
            let set_aside = damage_reason(&*self.disk, *shard, *replica)?;
            Ok(FileReport { shard: *shard, replica: *replica, path, set_aside, contents })
        })
    }
}

/// Describes an inconsistency between a replica's file and its part of the log, if there is one.
pub fn log_mismatch(contents: &DurableState, log: Option<&GroupState>) -> Option<&'static str> {
    let flushed = contents.applied?.index;
    match log {
        None => Some("its part of the write-ahead log is gone"),
        Some(state) if state.vote.is_none() && state.last.is_none() => {
            Some("its part of the write-ahead log is gone")
        }
        Some(state) if state.purged.is_some_and(|purged| purged.index > flushed) => {
            Some("the file is older than its part of the write-ahead log")
        }
        Some(_) => None,
    }
}
