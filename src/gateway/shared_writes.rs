//! Decides which independent writes can share a commit without evading a schema.
//!
//! A commit validates only the final state of its keys. If one command overwrites the value of another, or releases a
//! unique value that another has duplicated, the commit would acknowledge a write that the schema refuses. So a commit
//! takes only one writer for each key under a schema, and only one for a whole schema that has a unique index.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_node::metadata_view::ClusterMetadata;

use super::caller::Caller;

/// The writers that have joined one commit.
pub struct SharedWrites {
    cluster: Arc<ClusterMetadata>,
    /// The names of their keys, or the prefix of a schema with a unique index.
    taken: BTreeSet<Bytes>,
}

impl SharedWrites {
    /// Returns `None` if the cluster has no schema, so that all writes can share a commit.
    pub fn new(caller: &Caller) -> Option<SharedWrites> {
        let cluster = caller.requests().view.current();
        let has_schemas = cluster.schemas.iter().next().is_some();
        has_schemas.then(|| SharedWrites { cluster, taken: BTreeSet::new() })
    }

    /// Adds a writer of these keys of database 0. Returns false if the writer needs another commit.
    pub fn admit<'n>(&mut self, names: impl Iterator<Item = &'n [u8]>) -> bool {
        let wanted = Vec::from_iter(names.filter_map(|name| {
            let mut records = self.cluster.schemas.iter().map(|stored| &stored.record);
            let record = records.find(|record| !record.dropped && name.starts_with(&record.prefix))?;
            let has_unique_index = record.indexes.iter().chain(&record.replaced).any(|index| index.unique);
            Some(if has_unique_index { record.prefix.clone() } else { Bytes::copy_from_slice(name) })
        }));
        let is_free = wanted.iter().all(|name| !self.taken.contains(name));
        if is_free {
            self.taken.extend(wanted);
        }
        is_free
    }
}
