//! Disaster recovery: builds a backup from the data directories of stopped nodes, after a cluster has
//! permanently lost its quorums.
//!
//! Such a cluster cannot elect leaders, so nothing is repaired in place. The surviving data is written as a
//! backup, which is then restored into a new cluster ([`super::restore`]). The old files stay unchanged, and
//! a node that returns from the old cluster is not a member of the new one.
//!
//! **Choice of replica.** For each shard, recovery uses the replica with the most up-to-date log, as a Raft
//! election does. Several shards can claim a key if a replica lags behind a split or merge. The shard with
//! the newest write then wins, and a shard that is frozen for a merge is used only if there is no other. Keys
//! that were being split off may have no replica of their own yet; they are read from the parent shard.
//!
//! **Transactions** that were in progress have left locks. The writes of a committed transaction are
//! included. If no surviving replica knows a transaction's status, its writes are omitted and the transaction
//! is reported.
//!
//! Recovery never guesses. A range without a surviving replica is reported, and is left empty only if the
//! user agrees.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog_rows::CatalogRows;
use super::chunk::ChunkWriter;
use super::classes::StoredClasses;
use super::error::BackupError;
use super::functions::StoredFunctions;
use super::log::write::to_stored_row;
use super::manifest::{BackupPart, FORMAT_VERSION, Manifest, user_key_bounds};
use super::repository::{BackupState, Repository};
use nodenomad_client::StoredRow;
use nodenomad_client::schema::Schemas;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::map::ShardMap;
use nodenomad_model::row::Version;
use nodenomad_model::system::SystemKey;
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::TxnId;
use nodenomad_net::exec::Exec;
use nodenomad_node::salvage::{OfflineNode, SalvageError, SalvagedReplica};
use nodenomad_node::serve::catalog::recovered_value;
use nodenomad_node::serve::function_rows::{catalog_key, source_ranges};
use nodenomad_node::store::{ScanPage, StoreError};

/// The approximate size of the keys and values in one chunk.
const CHUNK_BYTES: usize = 32 << 20;

/// The data that can be recovered from a set of data directories.
pub struct RecoveryPlan {
    pub cluster: String,
    /// Adjacent ranges that cover all keys.
    pub ranges: Vec<RecoveredRange>,
    /// Replicas that could not be read, and why.
    pub unusable: Vec<(NodeId, ShardId, ReplicaId, SalvageError)>,
    /// Transactions that were in progress and whose outcome is unknown.
    pub undecided: BTreeSet<TxnId>,
    survivors: Vec<SalvagedReplica>,
    schemas: Vec<String>,
    classes: StoredClasses,
    /// The rows of the catalog in the cluster metadata.
    catalog: CatalogRows,
    /// The writes of committed transactions that were not yet applied.
    unapplied: BTreeMap<Key, Option<Version>>,
}

/// A key range, and the replica that it is recovered from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredRange {
    pub range: KeyRange,
    /// `None` if no replica of the range survived.
    pub source: Option<RecoverySource>,
}

/// The replica that a range is recovered from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoverySource {
    survivor: usize,
    pub shard: ShardId,
    pub node: NodeId,
    /// The timestamp of the replica's newest write.
    pub newest: Timestamp,
    /// How many of the shard's `voters` were found.
    pub found: usize,
    pub voters: usize,
    /// Whether a majority of the voters was found, so that every acknowledged write is in the surviving
    /// replicas.
    pub is_complete: bool,
}

/// The IDs of a shard's surviving replicas.
type ReplicaSet = BTreeSet<ReplicaId>;

impl RecoveryPlan {
    /// Reads the data directories of stopped nodes.
    pub fn from_nodes(nodes: &[OfflineNode], exec: Exec) -> RecoveryPlan {
        let (mut all, mut unusable) = (Vec::new(), Vec::new());
        for node in nodes {
            for (shard, replica, found) in node.salvage_all(exec) {
                match found {
                    Ok(survivor) => all.push(survivor),
                    Err(error) => unusable.push((node.member.node, shard, replica, error)),
                }
            }
        }
        let (schemas, classes, catalog) = surviving_metadata(&all);
        let mut survivors = most_up_to_date(all);
        let mut ranges = assign_ranges(&survivors);
        for recovered in ranges.iter_mut().filter(|recovered| recovered.source.is_none()) {
            // The range may have been in the middle of a split, so try the parent shard.
            let parent = survivors.iter().find_map(|survivor| {
                let (_, entry) =
                    survivor.1.splits.iter().rev().find(|(at, _)| *at <= recovered.range.start)?;
                let node = nodes.iter().find(|node| node.member.node == survivor.1.node)?;
                let before = node.salvage_before(&survivor.1, *entry, exec).ok()?;
                covers(&before, &recovered.range).then(|| (survivor.0.clone(), before))
            });
            if let Some((found, before)) = parent {
                recovered.source = Some(source(survivors.len(), &found, &before));
                survivors.push((found, before));
            }
        }
        let cluster = nodes.first().map_or(String::new(), |node| node.member.cluster_id.clone());
        let survivors: Vec<SalvagedReplica> = survivors.into_iter().map(|(_, survivor)| survivor).collect();
        let (unapplied, undecided) = resolve_locks(&survivors);
        RecoveryPlan { cluster, ranges, unusable, undecided, survivors, unapplied, schemas, classes, catalog }
    }

    /// Writes the recovered data as a backup.
    pub async fn write(
        &self,
        repository: &Repository,
        now_ms: u64,
        mut report: impl FnMut(u64),
    ) -> Result<Manifest, BackupError> {
        let newest = self.ranges.iter().filter_map(|recovered| Some(recovered.source.as_ref()?.newest)).max();
        let at = newest.unwrap_or_default().plus(1);
        let (mut parts, mut rows) = (Vec::new(), 0);
        for recovered in &self.ranges {
            for part in self.write_range(repository, recovered, at).await? {
                rows += part.rows;
                report(rows);
                parts.push(part);
            }
        }
        let written_bytes =
            parts.iter().flat_map(|part: &BackupPart| &part.tiles).map(|chunk| chunk.bytes).sum();
        let mut catalog = self.catalog.clone();
        for range in source_ranges() {
            self.surviving_functions(range).iter().for_each(|row| catalog.apply(row));
        }
        let manifest = Manifest {
            form: FORMAT_VERSION,
            id: repository.new_id(now_ms),
            cluster: self.cluster.clone(),
            at,
            complete: true,
            recovered: true,
            // This program scans the replicas itself, whichever release wrote them.
            reliable_scan: true,
            manual: true,
            prefix: None,
            classes: self.classes.clone(),
            began_at_ms: now_ms,
            ended_at_ms: now_ms,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            written_bytes,
            schemas: self.schemas.clone(),
            views: Vec::new(),
            functions: StoredFunctions(catalog.rows.get(&catalog_key()).cloned().unwrap_or_default()),
            catalog: Some(catalog),
            parts,
        };
        assert_eq!(manifest.check(), Ok(()), "the ranges cover all keys");
        repository.put_manifest(&manifest, BackupState::Complete).await?;
        Ok(manifest)
    }

    /// The rows of the functions in `range`. The keys matter more, so rows that cannot be read are left out.
    fn surviving_functions(&self, range: KeyRange) -> Vec<StoredRow> {
        let claims = self.survivors.iter().filter(|survivor| covers(survivor, &range));
        let chosen = claims.max_by_key(|survivor| (!survivor.is_frozen, survivor.newest));
        let mut remaining = range.clone();
        let mut rows = Vec::new();
        while let Some(Ok(page)) = chosen.map(|survivor| survivor.rows(&remaining)) {
            rows.extend(page.rows);
            let Some(next) = page.next else { break };
            remaining.start = next;
        }
        self.with_unapplied(rows, &range)
    }

    async fn write_range(
        &self,
        repository: &Repository,
        recovered: &RecoveredRange,
        at: Timestamp,
    ) -> Result<Vec<BackupPart>, BackupError> {
        let (mut parts, mut remaining) = (Vec::new(), recovered.range.clone());
        loop {
            let (id, key) = repository.new_chunk(&self.cluster);
            let (mut writer, mut bytes) = (ChunkWriter::new(key), 0);
            let start = remaining.start.clone();
            let mut end = None;
            while let Some(source) =
                recovered.source.as_ref().filter(|_| bytes < CHUNK_BYTES && end.is_none())
            {
                let found = self.survivors[source.survivor].rows(&remaining);
                let ScanPage { rows, next } = found.map_err(|error| unreadable(source, &error))?;
                let scanned = KeyRange::new(remaining.start.clone(), next.clone().or(remaining.end.clone()));
                for row in self.with_unapplied(rows, &scanned) {
                    bytes += row.bytes();
                    writer.push(&row);
                }
                match next {
                    Some(next) => remaining.start = next,
                    None => end = remaining.end.clone(),
                }
            }
            let end = match (end, &recovered.source) {
                (None, Some(_)) => remaining.start.clone(),
                _ => recovered.range.end.clone().expect("every user key range is bounded"),
            };
            let (rows, mut chunks) = (writer.rows(), Vec::new());
            if rows > 0 {
                chunks.push(repository.put_chunk(&self.cluster, id, writer.finish()).await?);
            }
            parts.push(BackupPart { start, end: end.clone(), at, rows, bytes: bytes as u64, tiles: chunks });
            if Some(&end) == recovered.range.end.as_ref() {
                return Ok(parts);
            }
        }
    }

    /// Merges `rows` with the unapplied writes of committed transactions in `scanned`.
    fn with_unapplied(&self, rows: Vec<(Key, Version)>, scanned: &KeyRange) -> Vec<StoredRow> {
        let unapplied =
            self.unapplied.range(scanned.start.clone()..).take_while(|(key, _)| scanned.contains(key));
        let mut all: BTreeMap<Key, Option<Version>> =
            rows.into_iter().map(|(key, version)| (key, Some(version))).collect();
        all.extend(unapplied.map(|(key, version)| (key.clone(), version.clone())));
        let rows = all.into_iter().filter_map(|(key, version)| Some(to_stored_row((key, version?))));
        rows.filter(|row| row.value.is_some()).collect()
    }
}

fn unreadable(source: &RecoverySource, error: &StoreError) -> BackupError {
    BackupError::NotFound(format!("{} on {} cannot be read: {error}", source.shard, source.node))
}

/// The texts of the schemas, the classes and the catalog in the newest surviving metadata. The keys matter more, so
/// records that cannot be read are left out.
fn surviving_metadata(all: &[SalvagedReplica]) -> (Vec<String>, StoredClasses, CatalogRows) {
    let mut schemas = Schemas::default();
    let mut map = ShardMap::default();
    let mut remaining = KeyRange::system();
    let replicas = all.iter().filter(|survivor| survivor.shard == ShardId::META);
    let newest = replicas.max_by_key(|survivor| (survivor.last.term, survivor.last.index));
    let mut catalog = CatalogRows { rows: BTreeMap::new(), has_users: newest.is_some() };
    while let Some(Ok(page)) = newest.map(|meta| meta.rows(&remaining)) {
        for (key, version) in &page.rows {
            _ = map.set(key, version.value.as_deref(), version.stamp);
            if let Some(value) = version.value.clone().and_then(|value| recovered_value(key, value)) {
                catalog.rows.insert(key.clone(), value);
            }
            if let Some(SystemKey::Schema(name)) = SystemKey::parse(key) {
                _ = schemas.set(&name, version.value.as_deref());
            }
        }
        let Some(next) = page.next else { break };
        remaining.start = next;
    }
    let live = schemas.iter().filter(|stored| !stored.record.dropped);
    (live.map(|stored| stored.record.text.clone()).collect(), StoredClasses(map.classes().clone()), catalog)
}

/// For each shard, the IDs of its surviving replicas and the replica with the most up-to-date log.
fn most_up_to_date(all: Vec<SalvagedReplica>) -> Vec<(ReplicaSet, SalvagedReplica)> {
    let mut best: BTreeMap<ShardId, (ReplicaSet, SalvagedReplica)> = BTreeMap::new();
    for survivor in all.into_iter().filter(|survivor| survivor.shard != ShardId::META) {
        match best.remove(&survivor.shard) {
            None => _ = best.insert(survivor.shard, ([survivor.replica].into(), survivor)),
            Some((mut found, other)) => {
                found.insert(survivor.replica);
                let log_position = |one: &SalvagedReplica| (one.last.term, one.last.index);
                let better = if log_position(&survivor) > log_position(&other) { survivor } else { other };
                best.insert(better.shard, (found, better));
            }
        }
    }
    best.into_values().collect()
}

fn covers(survivor: &SalvagedReplica, range: &KeyRange) -> bool {
    survivor.range.as_ref().is_some_and(|own| own.intersection(range) == *range)
}

/// Only voters are counted. A non-voter, such as a replica that was migrated away but can still be brought
/// back, may lack any write.
fn source(index: usize, found: &ReplicaSet, survivor: &SalvagedReplica) -> RecoverySource {
    let voters: ReplicaSet = survivor.voters.iter().flatten().copied().collect();
    RecoverySource {
        survivor: index,
        shard: survivor.shard,
        node: survivor.node,
        newest: survivor.newest,
        found: found.intersection(&voters).count(),
        voters: voters.len(),
        is_complete: is_majority(found, &survivor.voters),
    }
}

fn is_majority(found: &ReplicaSet, sets: &[Vec<ReplicaId>]) -> bool {
    let has_majority =
        |set: &Vec<ReplicaId>| set.iter().filter(|voter| found.contains(voter)).count() > set.len() / 2;
    !sets.is_empty() && sets.iter().all(has_majority)
}

/// Divides the key space wherever the source replica changes.
fn assign_ranges(survivors: &[(ReplicaSet, SalvagedReplica)]) -> Vec<RecoveredRange> {
    let (first, last) = user_key_bounds();
    let mut boundaries: BTreeSet<Key> = [first.clone(), last.clone()].into();
    for range in survivors.iter().filter_map(|(_, survivor)| survivor.range.as_ref()) {
        let ends = [Some(&range.start), range.end.as_ref()].into_iter().flatten();
        boundaries.extend(ends.filter(|key| **key > first && **key < last).cloned());
    }
    let boundaries: Vec<Key> = boundaries.into_iter().collect();
    let recovered = |pair: &[Key]| {
        let range = KeyRange::new(pair[0].clone(), Some(pair[1].clone()));
        let claims = survivors.iter().enumerate().filter(|(_, (_, survivor))| covers(survivor, &range));
        let chosen = claims.max_by_key(|(_, (_, survivor))| (!survivor.is_frozen, survivor.newest));
        let source = chosen.map(|(index, (found, survivor))| source(index, found, survivor));
        RecoveredRange { range, source }
    };
    let mut ranges: Vec<RecoveredRange> = Vec::new();
    for recovered in boundaries.windows(2).map(recovered) {
        match ranges.last_mut() {
            Some(before) if before.source == recovered.source => before.range.end = recovered.range.end,
            _ => ranges.push(recovered),
        }
    }
    ranges
}

/// Resolves locks. Returns the unapplied writes of committed transactions, and the transactions whose status
/// is unknown.
fn resolve_locks(survivors: &[SalvagedReplica]) -> (BTreeMap<Key, Option<Version>>, BTreeSet<TxnId>) {
    let (mut unapplied, mut undecided) = (BTreeMap::new(), BTreeSet::new());
    for survivor in survivors {
        for (id, primary, key, draft) in survivor.pending_writes() {
            let is_primary =
                |other: &&SalvagedReplica| other.range.as_ref().is_some_and(|range| range.contains(&primary));
            match survivors.iter().find_map(|other| other.txn_outcome(id)) {
                Some(end) => {
                    if let Some(at) = end.committed_at {
                        let version = draft.version(at);
                        unapplied.insert(key, version.value.is_some().then_some(version));
                    }
                }
                // The primary shard has no record of a commit, so the whole transaction is omitted.
                None if survivors.iter().any(|other| is_primary(&other)) => {}
                None => _ = undecided.insert(id),
            }
        }
    }
    (unapplied, undecided)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completeness_requires_a_majority_of_voters() {
        let sets = |sets: &[&[u64]]| -> Vec<Vec<ReplicaId>> {
            sets.iter().map(|set| set.iter().copied().map(ReplicaId).collect()).collect()
        };
        let has_all = |found: &[u64], voters: &[&[u64]]| {
            is_majority(&found.iter().copied().map(ReplicaId).collect(), &sets(voters))
        };
        assert!(has_all(&[1, 2], &[&[1, 2, 3]]) && !has_all(&[1], &[&[1, 2, 3]]));
        assert!(!has_all(&[1, 9], &[&[1, 2, 3]]), "replica 9 is not a voter");
        assert!(!has_all(&[1, 2], &[&[1, 2, 3], &[2, 3, 4]]) && has_all(&[2, 3], &[&[1, 2, 3], &[2, 3, 4]]));
        assert!(!has_all(&[1], &[]));
    }
}
