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
//! **Damage.** Where the chosen replica has unknown keys, the other replicas fill the gap
//! ([`nodenomad_store::salvage`]). The range is *stale* if that takes a replica with a shorter log. A
//! collection with a page in a gap is omitted as a whole. Indexes and views are not in a backup, so the restore
//! derives them from the rows that survive.
//!
//! A replica with a [`Flaw`] does not count toward a majority, and its range is stale if the shard has no other kind.
//! A corrupt manifest is used only if no other replica of its shard can be read.
//!
//! **Transactions** that were in progress have left locks. The writes of a committed transaction are
//! included. If no surviving replica knows a transaction's status, its writes are omitted and the transaction
//! is reported.
//!
//! Recovery never guesses. A range that is stale, damaged or without a surviving replica is reported, and is
//! saved in that state only if the user agrees.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use nodenomad_client::StoredRow;
use nodenomad_client::schema::Schemas;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::shard::txn::TxnId;
use nodenomad_net::error_chain;
use nodenomad_node::serve::data::catalog::recovered_value;
use nodenomad_node::serve::data::function_rows::{catalog_key, source_ranges};
use nodenomad_node::upkeep::salvage::{Flaw, OfflineNode, SalvageError, SalvagedReplica};
use nodenomad_store::salvage::{Combination, Origin, collection_span, is_paged};
use nodenomad_store::{ScanPage, StoreError};

use super::catalog_rows::CatalogRows;
use super::chunk::ChunkWriter;
use super::classes::StoredClasses;
use super::error::BackupError;
use super::functions::StoredFunctions;
use super::log::write::to_stored_row;
use super::manifest::{BackupPart, FORMAT_VERSION, Gap, Manifest, user_key_bounds};
use super::repository::{BackupState, Repository};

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
    /// Replicas that were read although their nodes had set them aside, and why they had.
    pub set_aside: Vec<(NodeId, ShardId, ReplicaId, String)>,
    /// Replicas that were read although a scrub had found that their rows differ, and that finding.
    pub diverged: Vec<(NodeId, ShardId, ReplicaId, &'static str)>,
    /// Replicas that were read despite damage of unknown extent.
    pub flawed: Vec<(NodeId, ShardId, ReplicaId, Flaw)>,
    /// Whether damage may have cost definitions, users, settings or functions, or made them stale.
    pub has_catalog_gaps: bool,
    /// Adjacent ranges that cover all keys, each with its rows if a replica survived.
    contents: Vec<(KeyRange, Option<Combination>)>,
    schemas: Vec<String>,
    classes: StoredClasses,
    /// The rows of the catalog in the cluster metadata, and those of the functions.
    catalog: CatalogRows,
    /// The writes of committed transactions that were not yet applied.
    unapplied: BTreeMap<Key, Version>,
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
    pub condition: RangeCondition,
}

/// What damaged files have done to a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeCondition {
    Intact,
    /// Its most up-to-date replicas are damaged or lost, and it comes from one that lacks later writes.
    Stale,
    /// It is damaged in all replicas, so some of its keys are missing.
    Damaged,
}

/// The readable replicas, ordered by descending log position.
struct Survivors(Vec<SalvagedReplica>);

/// A replica that can own a range: the most up-to-date one of its shard, or that replica before a split.
struct Candidate<'s> {
    found: ReplicaSet,
    replica: &'s SalvagedReplica,
    /// The split was finalized, so the later writes are in replicas of the child that did not survive.
    is_superseded: bool,
}

/// The IDs of a shard's surviving replicas that have no flaw.
type ReplicaSet = BTreeSet<ReplicaId>;

impl RecoveredRange {
    fn gap(&self) -> Option<Gap> {
        let is_whole = !self.has_gaps() && self.source.as_ref().is_some_and(|source| source.is_complete);
        self.range.end.clone().filter(|_| !is_whole).map(|end| Gap(self.range.start.clone(), end))
    }

    /// Whether keys are missing, or older than in the shard's most up-to-date replica.
    pub fn has_gaps(&self) -> bool {
        self.source.as_ref().is_none_or(|source| source.condition != RangeCondition::Intact)
    }
}

impl RecoveryPlan {
    /// Reads the data directories of stopped nodes.
    ///
    /// # Errors
    /// `Failed` if a disk fails after its replicas have been read once.
    pub fn from_nodes(nodes: &[OfflineNode]) -> Result<RecoveryPlan, StoreError> {
        let mut all: Vec<SalvagedReplica> = Vec::new();
        let mut unusable = Vec::new();
        for node in nodes {
            for (shard, replica, found) in node.salvage_all() {
                match found {
                    Ok(survivor) => all.push(survivor),
                    Err(error) => unusable.push((node.member.node, shard, replica, error)),
                }
            }
        }
        let readable: BTreeSet<ShardId> =
            all.iter().filter(|one| one.range.is_some()).map(|one| one.shard).collect();
        unusable.retain(|(node, shard, replica, error)| {
            let is_last_resort = !readable.contains(shard)
                && matches!(error, SalvageError::DamagedManifest(_) | SalvageError::DamagedFile(_));
            let node = nodes.iter().find(|one| is_last_resort && one.member.node == *node);
            let Some(Ok(survivor)) = node.map(|node| node.salvage_unverified(*shard, *replica)) else {
                return true;
            };
            all.push(survivor);
            false
        });
        // Among equal logs, rows that no scrub has doubted come first.
        all.sort_by_key(|one| {
            (Reverse(one.last), one.divergence.is_some(), one.flaw.is_some(), one.set_aside.is_some())
        });
        let survivors = Survivors(all);
        let mut candidates = survivors.most_up_to_date();
        let mut assigned = assign_ranges(&candidates);
        // A range without a replica may have been in the middle of a split, so try the parent shard.
        let mut parents = Vec::new();
        for (range, owner) in assigned.iter_mut().filter(|(_, owner)| owner.is_none()) {
            let parent = candidates.iter().find_map(|Candidate { found, replica, .. }| {
                let (_, entry) = replica.splits.iter().rev().find(|(at, _)| *at <= range.start)?;
                let node = nodes.iter().find(|node| node.member.node == replica.node)?;
                let before = node.salvage_before(replica, *entry).ok()?;
                let is_superseded = replica.store.state().birth.is_none();
                covers(&before, range).then(|| (found.clone(), before, is_superseded))
            });
            if let Some(parent) = parent {
                *owner = Some(candidates.len() + parents.len());
                parents.push(parent);
            }
        }
        candidates.extend(parents.iter().map(|(found, replica, is_superseded)| Candidate {
            found: found.clone(),
            replica,
            is_superseded: *is_superseded,
        }));
        let mut ranges = Vec::new();
        let mut contents = Vec::new();
        for (range, owner) in assigned {
            let rows = match owner {
                Some(owner) => Some(survivors.recover(&candidates[owner], &range, &mut ranges)?),
                None => {
                    ranges.push(RecoveredRange { range: range.clone(), source: None });
                    None
                }
            };
            contents.push((range, rows));
        }
        let (unapplied, undecided) = resolve_locks(&survivors.as_up_to_date_as(&candidates));
        let set_aside = survivors
            .0
            .iter()
            .filter_map(|one| Some((one.node, one.shard, one.replica, one.set_aside.clone()?)));
        let diverged =
            survivors.0.iter().filter_map(|one| Some((one.node, one.shard, one.replica, one.divergence?)));
        let flawed = survivors.0.iter().filter_map(|one| Some((one.node, one.shard, one.replica, one.flaw?)));
        let mut plan = RecoveryPlan {
            cluster: nodes.first().map_or(String::new(), |node| node.member.cluster_id.clone()),
            ranges,
            unusable,
            undecided,
            set_aside: set_aside.collect(),
            diverged: diverged.collect(),
            flawed: flawed.collect(),
            has_catalog_gaps: false,
            contents,
            schemas: Vec::new(),
            classes: StoredClasses::default(),
            catalog: CatalogRows::default(),
            unapplied,
        };
        plan.read_metadata(&survivors)?;
        plan.read_functions(&survivors, &candidates)?;
        Ok(plan)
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
        for (range, content) in &self.contents {
            for part in self.write_range(repository, range, content.as_ref(), at).await? {
                rows += part.rows;
                report(rows);
                parts.push(part);
            }
        }
        let written_bytes =
            parts.iter().flat_map(|part: &BackupPart| &part.tiles).map(|chunk| chunk.bytes).sum();
        let catalog = self.catalog.clone();
        let manifest = Manifest {
            form: FORMAT_VERSION,
            id: repository.new_id(now_ms),
            cluster: self.cluster.clone(),
            at,
            complete: true,
            recovered: true,
            gaps: self.ranges.iter().filter_map(RecoveredRange::gap).collect(),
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

    /// Reads the texts of the schemas, the classes and the catalog in the newest surviving metadata. The keys matter
    /// more, so records that cannot be read are left out.
    fn read_metadata(&mut self, survivors: &Survivors) -> Result<(), StoreError> {
        let range = KeyRange::system();
        let Some(newest) = survivors.0.iter().find(|survivor| survivor.shard == ShardId::META) else {
            self.has_catalog_gaps = true;
            return Ok(());
        };
        let mut schemas = Schemas::default();
        let mut map = ShardMap::default();
        for (key, version) in self.read_catalog_rows(survivors, newest, &range)? {
            _ = map.set(&key, version.value.as_deref(), version.stamp);
            if let Some(value) = version.value.clone().and_then(|value| recovered_value(&key, value)) {
                self.catalog.rows.insert(key.clone(), value);
            }
            if let Some(SystemKey::Schema(name)) = SystemKey::parse(&key) {
                _ = schemas.set(&name, version.value.as_deref());
            }
        }
        let live = schemas.iter().filter(|stored| !stored.record.dropped);
        self.schemas = live.map(|stored| stored.record.text.clone()).collect();
        self.classes = StoredClasses(map.classes().clone());
        self.catalog.has_users = !self.has_catalog_gaps;
        Ok(())
    }

    fn read_functions(
        &mut self,
        survivors: &Survivors,
        candidates: &[Candidate<'_>],
    ) -> Result<(), StoreError> {
        for range in source_ranges() {
            let rows = match owner_of(candidates, &range) {
                Some(owner) => self.read_catalog_rows(survivors, candidates[owner].replica, &range)?,
                None => Vec::new(),
            };
            for row in self.with_unapplied(rows, &range) {
                self.catalog.apply(&row);
            }
        }
        Ok(())
    }

    /// All rows in a range of the catalog. Records whether the range has gaps.
    fn read_catalog_rows(
        &mut self,
        survivors: &Survivors,
        first: &SalvagedReplica,
        range: &KeyRange,
    ) -> Result<Vec<(Key, Version)>, StoreError> {
        let combination = combine(&survivors.starting_with(first, range), range)?;
        self.has_catalog_gaps |= survivors.0.iter().all(|one| one.shard != first.shard || one.flaw.is_some());
        self.has_catalog_gaps |=
            combination.pieces().iter().any(|piece| !matches!(piece.origin, Origin::Current(_)));
        let mut remaining = range.clone();
        let mut rows = Vec::new();
        loop {
            let page = combination.rows(&remaining)?;
            rows.extend(page.rows);
            let Some(next) = page.next else { return Ok(rows) };
            remaining.start = next;
        }
    }

    async fn write_range(
        &self,
        repository: &Repository,
        range: &KeyRange,
        content: Option<&Combination>,
        at: Timestamp,
    ) -> Result<Vec<BackupPart>, BackupError> {
        let (mut parts, mut remaining) = (Vec::new(), range.clone());
        loop {
            let (id, key) = repository.new_chunk(&self.cluster);
            let (mut writer, mut bytes) = (ChunkWriter::new(key), 0);
            let start = remaining.start.clone();
            let mut end = None;
            while let Some(content) = content.filter(|_| bytes < CHUNK_BYTES && end.is_none()) {
                let ScanPage { mut rows, next } =
                    content.rows(&remaining).map_err(|error| unreadable(&error))?;
                rows.retain(|(key, version)| !self.is_cut(key, version));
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
            let end = match (end, content) {
                (None, Some(_)) => remaining.start.clone(),
                _ => range.end.clone().expect("every user key range is bounded"),
            };
            let (rows, mut chunks) = (writer.rows(), Vec::new());
            if rows > 0 {
                chunks.push(repository.put_chunk(&self.cluster, id, writer.finish()).await?);
            }
            parts.push(BackupPart { start, end: end.clone(), at, rows, bytes: bytes as u64, tiles: chunks });
            if Some(&end) == range.end.as_ref() {
                return Ok(parts);
            }
        }
    }

    /// The recovered ranges that overlap `keys`.
    fn ranges_in(&self, keys: &KeyRange) -> &[RecoveredRange] {
        let first = self.ranges.partition_point(|one| one.range.start <= keys.start).saturating_sub(1);
        let rest = &self.ranges[first..];
        &rest[..rest.partition_point(|one| !one.range.intersection(keys).is_empty())]
    }

    /// Whether a row is the head of a collection that spans several shards, of which one has a gap in it. Its pages are
    /// then invisible, and the new cluster garbage-collects them.
    fn is_cut(&self, key: &Key, version: &Version) -> bool {
        if version.kind != RowKind::Collection || !is_paged(version) {
            return false;
        }
        let ranges = self.ranges_in(&collection_span(key));
        ranges.len() > 1 && ranges.iter().any(RecoveredRange::has_gaps)
    }

    /// Whether a write can be applied to the recovered rows. A change of a collection needs its current pages.
    fn can_apply(&self, key: &Key, version: &Version) -> bool {
        let keys = match version.kind {
            RowKind::Collection => collection_span(key),
            RowKind::Value | RowKind::Page => KeyRange::of(key),
        };
        !is_paged(version) || !self.ranges_in(&keys).iter().any(RecoveredRange::has_gaps)
    }

    /// Merges `rows` with the unapplied writes of committed transactions in `scanned`.
    fn with_unapplied(&self, rows: Vec<(Key, Version)>, scanned: &KeyRange) -> Vec<StoredRow> {
        let unapplied =
            self.unapplied.range(scanned.start.clone()..).take_while(|(key, _)| scanned.contains(key));
        let mut all: BTreeMap<Key, Version> = rows.into_iter().collect();
        let unapplied = unapplied.filter(|(key, version)| self.can_apply(key, version));
        for (key, version) in unapplied {
            // The lock may be that of an outdated replica, whose keys another shard has since taken over.
            if all.get(key).is_none_or(|stored| stored.stamp <= version.stamp) {
                all.insert(key.clone(), version.clone());
            }
        }
        all.into_iter().map(to_stored_row).filter(|row| row.value.is_some()).collect()
    }
}

fn unreadable(error: &StoreError) -> BackupError {
    BackupError::NotFound(format!("a replica cannot be read: {}", error_chain::one_line(error)))
}

impl Survivors {
    /// For each user shard, the replica with the most up-to-date log.
    fn most_up_to_date(&self) -> Vec<Candidate<'_>> {
        let mut best: BTreeMap<ShardId, Candidate<'_>> = BTreeMap::new();
        for replica in self.0.iter().filter(|survivor| survivor.shard != ShardId::META) {
            let candidate = best.entry(replica.shard).or_insert(Candidate {
                found: ReplicaSet::new(),
                replica,
                is_superseded: false,
            });
            candidate.found.extend(replica.flaw.is_none().then_some(replica.replica));
        }
        best.into_values().collect()
    }

    /// The candidates, and the other replicas that have applied the same log as one of them.
    fn as_up_to_date_as<'s>(&'s self, candidates: &[Candidate<'s>]) -> Vec<&'s SalvagedReplica> {
        let same_log = |first: &'s SalvagedReplica| {
            let others = self.0.iter().filter(move |other| {
                other.shard == first.shard
                    && other.replica != first.replica
                    && other.store.applied() == first.store.applied()
            });
            std::iter::once(first).chain(others)
        };
        candidates.iter().map(|candidate| candidate.replica).flat_map(same_log).collect()
    }

    /// `first`, and the replicas that can fill its gaps in `range`. Those of the same shard come first.
    fn starting_with<'s>(&'s self, first: &'s SalvagedReplica, range: &KeyRange) -> Vec<&'s SalvagedReplica> {
        let others = self.0.iter().filter(|other| other.replica != first.replica && covers(other, range));
        let mut replicas: Vec<&SalvagedReplica> = std::iter::once(first).chain(others).collect();
        replicas.sort_by_key(|replica| replica.shard != first.shard);
        replicas
    }

    /// Returns the rows of a range that `owner` owns, and adds its parts to `ranges`.
    fn recover(
        &self,
        owner: &Candidate<'_>,
        range: &KeyRange,
        ranges: &mut Vec<RecoveredRange>,
    ) -> Result<Combination, StoreError> {
        let replicas = self.starting_with(owner.replica, range);
        let combination = combine(&replicas, range)?;
        for piece in combination.pieces() {
            let source = match piece.origin {
                Origin::Current(n) if !owner.is_superseded && !owner.found.is_empty() => {
                    source(owner, replicas[n], RangeCondition::Intact)
                }
                Origin::Current(n) | Origin::Stale(n) => source(owner, replicas[n], RangeCondition::Stale),
                Origin::Missing => source(owner, owner.replica, RangeCondition::Damaged),
            };
            ranges.push(RecoveredRange { range: piece.range.clone(), source: Some(source) });
        }
        Ok(combination)
    }
}

fn combine(replicas: &[&SalvagedReplica], range: &KeyRange) -> Result<Combination, StoreError> {
    Combination::new(range, replicas.iter().map(|replica| replica.store.clone()).collect())
}

fn covers(survivor: &SalvagedReplica, range: &KeyRange) -> bool {
    survivor.range.as_ref().is_some_and(|own| own.intersection(range) == *range)
}

/// Only voters are counted. A non-voter, such as a replica that was migrated away but can still be brought
/// back, may lack any write.
fn source(owner: &Candidate<'_>, from: &SalvagedReplica, condition: RangeCondition) -> RecoverySource {
    let voters: ReplicaSet = owner.replica.voters.iter().flatten().copied().collect();
    RecoverySource {
        shard: from.shard,
        node: from.node,
        newest: from.newest,
        found: owner.found.intersection(&voters).count(),
        voters: voters.len(),
        is_complete: is_majority(&owner.found, &owner.replica.voters),
        condition,
    }
}

fn is_majority(found: &ReplicaSet, sets: &[Vec<ReplicaId>]) -> bool {
    let has_majority =
        |set: &Vec<ReplicaId>| set.iter().filter(|voter| found.contains(voter)).count() > set.len() / 2;
    !sets.is_empty() && sets.iter().all(has_majority)
}

/// The position of the candidate that `range` is recovered from.
fn owner_of(candidates: &[Candidate<'_>], range: &KeyRange) -> Option<usize> {
    let claims = candidates.iter().enumerate().filter(|(_, candidate)| covers(candidate.replica, range));
    let chosen = claims.max_by_key(|(_, Candidate { replica, found, .. })| {
        // The bounds and the timestamp in a corrupt manifest must not displace another shard.
        (
            replica.flaw != Some(Flaw::UnverifiedManifest),
            !replica.is_frozen,
            replica.newest,
            !found.is_empty(),
        )
    });
    chosen.map(|(position, _)| position)
}

/// Divides the key space wherever the owner changes.
fn assign_ranges(candidates: &[Candidate<'_>]) -> Vec<(KeyRange, Option<usize>)> {
    let (first, last) = user_key_bounds();
    let mut boundaries: BTreeSet<Key> = [first.clone(), last.clone()].into();
    for range in candidates.iter().filter_map(|candidate| candidate.replica.range.as_ref()) {
        let ends = [Some(&range.start), range.end.as_ref()].into_iter().flatten();
        boundaries.extend(ends.filter(|key| **key > first && **key < last).cloned());
    }
    let boundaries: Vec<Key> = boundaries.into_iter().collect();
    let mut assigned: Vec<(KeyRange, Option<usize>)> = Vec::new();
    for pair in boundaries.windows(2) {
        let range = KeyRange::new(pair[0].clone(), Some(pair[1].clone()));
        let owner = owner_of(candidates, &range);
        match assigned.last_mut() {
            Some((before, same)) if *same == owner => before.end = range.end,
            _ => assigned.push((range, owner)),
        }
    }
    assigned
}

/// Resolves locks. Returns the unapplied writes of committed transactions, and the transactions whose status
/// is unknown.
fn resolve_locks(survivors: &[&SalvagedReplica]) -> (BTreeMap<Key, Version>, BTreeSet<TxnId>) {
    let (mut unapplied, mut undecided) = (BTreeMap::new(), BTreeSet::new());
    for survivor in survivors {
        for (id, primary, key, draft) in survivor.pending_writes() {
            let would_know = |other: &&SalvagedReplica| {
                other.range.as_ref().is_some_and(|range| range.contains(&primary))
                    && !other.store.is_in_doubt(id)
                    && other.flaw.is_none()
            };
            match survivors.iter().find_map(|other| other.txn_outcome(id)) {
                Some(end) => {
                    if let Some(at) = end.committed_at {
                        unapplied.insert(key, draft.version(at));
                    }
                }
                // The primary shard has no record of a commit, so the whole transaction is omitted.
                None if survivors.iter().any(would_know) => {}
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
