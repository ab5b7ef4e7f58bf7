//! What is left of a cluster that has lost its majorities for good, from the directories of nodes that do not run.
//!
//! Nobody can lead there any more, so nothing is mended in place. What survives is written down as a backup, and a new
//! cluster is made of that ([`super::fill`]): the old files stay as they are, and whoever comes back from the old cluster is
//! no member of the new one.
//!
//! **Who is believed.** Of the replicas of a shard the one whose log goes furthest, as in an election. Where several shards
//! claim a key, since one replica lags behind a split or a merge, the one with the newest write, and one that stands still
//! for a merge only if there is no other. Keys that were being split off when all ended may be in no directory of their own:
//! the shard that had them until then is asked.
//!
//! **Transactions** that were under way have locks. Where one was decided, what it wrote is taken in; where nobody here knows
//! that, it is left out, and said.
//!
//! Promises: nothing is guessed. A range without a copy is told, and left empty only when somebody has agreed to that.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::error::BackupError;
use super::record::{FORM, Part, Record, all_keys};
use super::repository::{Kind, Repository};
use super::tile::TileWriter;
use nodenomad_client::StoredRow;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::TxnId;
use nodenomad_net::exec::Exec;
use nodenomad_node::store::{Page, StoreError};
use nodenomad_node::survivor::{LostError, LostNode, Survivor};

/// Keys and values of a tile, about.
const TILE_BYTES: usize = 32 << 20;

/// What there is.
pub struct Remains {
    pub cluster: String,
    /// All keys, side by side.
    pub pieces: Vec<Piece>,
    /// Replicas that could not be read, and why.
    pub unusable: Vec<(NodeId, ShardId, ReplicaId, LostError)>,
    /// Transactions that were under way, of which nobody knows how they ended.
    pub undecided: BTreeSet<TxnId>,
    survivors: Vec<Survivor>,
    /// What decided transactions have yet to write.
    late: BTreeMap<Key, Option<Version>>,
}

/// Some keys, and who has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub range: KeyRange,
    /// `None`: nobody.
    pub source: Option<Source>,
}

/// Whose copy is taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    survivor: usize,
    pub shard: ShardId,
    pub node: NodeId,
    /// Of its newest write.
    pub newest: Timestamp,
    /// Voters of it that were found, of so many.
    pub found: usize,
    pub voters: usize,
    /// They are a majority: all that was acknowledged is in the copies that were found.
    pub is_complete: bool,
}

/// Replicas of a shard that were found.
type Found = BTreeSet<ReplicaId>;

impl Remains {
    /// Reads the directories of nodes that do not run.
    pub fn of(nodes: &[LostNode], exec: Exec) -> Remains {
        let (mut all, mut unusable) = (Vec::new(), Vec::new());
        for node in nodes {
            for (shard, replica, found) in node.survivors(exec) {
                match found {
                    Ok(survivor) => all.push(survivor),
                    Err(error) => unusable.push((node.member.node, shard, replica, error)),
                }
            }
        }
        let mut survivors = furthest(all);
        let mut pieces = pieces(&survivors);
        for piece in pieces.iter_mut().filter(|piece| piece.source.is_none()) {
            // It was being split off.
            let parent = survivors.iter().find_map(|survivor| {
                let (_, entry) = survivor.1.splits.iter().rev().find(|(at, _)| *at <= piece.range.start)?;
                let node = nodes.iter().find(|node| node.member.node == survivor.1.node)?;
                let before = node.before(&survivor.1, *entry, exec).ok()?;
                covers(&before, &piece.range).then(|| (survivor.0.clone(), before))
            });
            if let Some((found, before)) = parent {
                piece.source = Some(source(survivors.len(), &found, &before));
                survivors.push((found, before));
            }
        }
        let cluster = nodes.first().map_or(String::new(), |node| node.member.cluster_id.clone());
        let survivors: Vec<Survivor> = survivors.into_iter().map(|(_, survivor)| survivor).collect();
        let (late, undecided) = under_way(&survivors);
        Remains { cluster, pieces, unusable, undecided, survivors, late }
    }

    /// Writes it all down as a backup.
    pub async fn write(
        &self,
        repository: &Repository,
        now_ms: u64,
        mut report: impl FnMut(u64),
    ) -> Result<Record, BackupError> {
        let newest = self.pieces.iter().filter_map(|piece| Some(piece.source.as_ref()?.newest)).max();
        let at = newest.unwrap_or_default().plus(1);
        let (mut parts, mut rows) = (Vec::new(), 0);
        for piece in &self.pieces {
            for part in self.write_piece(repository, piece, at).await? {
                rows += part.rows;
                report(rows);
                parts.push(part);
            }
        }
        let written_bytes = parts.iter().flat_map(|part: &Part| &part.tiles).map(|tile| tile.bytes).sum();
        let record = Record {
            form: FORM,
            id: repository.new_id(now_ms),
            cluster: self.cluster.clone(),
            at,
            complete: true,
            recovered: true,
            // This program scans the replicas itself, whichever release wrote them.
            reliable_scan: true,
            manual: true,
            began_at_ms: now_ms,
            ended_at_ms: now_ms,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            written_bytes,
            parts,
        };
        assert_eq!(record.check(), Ok(()), "pieces hold all keys");
        repository.put_record(&record, Kind::Whole).await?;
        Ok(record)
    }

    async fn write_piece(
        &self,
        repository: &Repository,
        piece: &Piece,
        at: Timestamp,
    ) -> Result<Vec<Part>, BackupError> {
        let (mut parts, mut left) = (Vec::new(), piece.range.clone());
        loop {
            let (id, key) = repository.new_tile(&self.cluster);
            let (mut writer, mut bytes) = (TileWriter::new(key), 0);
            let start = left.start.clone();
            let mut end = None;
            while let Some(source) = piece.source.as_ref().filter(|_| bytes < TILE_BYTES && end.is_none()) {
                let found = self.survivors[source.survivor].rows(&left);
                let Page { rows, next } = found.map_err(|error| unreadable(source, &error))?;
                let told = KeyRange::new(left.start.clone(), next.clone().or(left.end.clone()));
                for row in self.with_late(rows, &told) {
                    bytes += row.bytes();
                    writer.push(&row);
                }
                match next {
                    Some(next) => left.start = next,
                    None => end = left.end.clone(),
                }
            }
            let end = match (end, &piece.source) {
                (None, Some(_)) => left.start.clone(),
                _ => piece.range.end.clone().expect("all keys have an end"),
            };
            let (rows, mut tiles) = (writer.rows(), Vec::new());
            if rows > 0 {
                tiles.push(repository.put_tile(&self.cluster, id, writer.finish()).await?);
            }
            parts.push(Part { start, end: end.clone(), at, rows, bytes: bytes as u64, tiles });
            if Some(&end) == piece.range.end.as_ref() {
                return Ok(parts);
            }
        }
    }

    /// Rows with what decided transactions have yet to write among them.
    fn with_late(&self, rows: Vec<(Key, Version)>, told: &KeyRange) -> Vec<StoredRow> {
        let late = self.late.range(told.start.clone()..).take_while(|(key, _)| told.contains(key));
        let mut all: BTreeMap<Key, Option<Version>> =
            rows.into_iter().map(|(key, version)| (key, Some(version))).collect();
        all.extend(late.map(|(key, version)| (key.clone(), version.clone())));
        let there = all.into_iter().filter_map(|(key, version)| {
            let Version { stamp, expires_at, value, kind } = version?;
            Some(StoredRow {
                key,
                value: Some(value?),
                stamp,
                expires_at_ms: expires_at.map(Timestamp::ms),
                kind,
            })
        });
        there.collect()
    }
}

fn unreadable(source: &Source, error: &StoreError) -> BackupError {
    BackupError::NotFound(format!("{} on {} cannot be read: {error}", source.shard, source.node))
}

/// Of each shard the replica whose log goes furthest, and which there are.
fn furthest(all: Vec<Survivor>) -> Vec<(Found, Survivor)> {
    let mut best: BTreeMap<ShardId, (Found, Survivor)> = BTreeMap::new();
    for survivor in all.into_iter().filter(|survivor| survivor.shard != ShardId::META) {
        match best.remove(&survivor.shard) {
            None => _ = best.insert(survivor.shard, ([survivor.replica].into(), survivor)),
            Some((mut found, other)) => {
                found.insert(survivor.replica);
                let place = |one: &Survivor| (one.last.term, one.last.index);
                let better = if place(&survivor) > place(&other) { survivor } else { other };
                best.insert(better.shard, (found, better));
            }
        }
    }
    best.into_values().collect()
}

fn covers(survivor: &Survivor, range: &KeyRange) -> bool {
    survivor.range.as_ref().is_some_and(|own| own.intersection(range) == *range)
}

/// Copies that do not vote, as one that was moved away and can still be brought back, may lack anything: they do not count.
fn source(place: usize, found: &Found, survivor: &Survivor) -> Source {
    let voters: Found = survivor.voters.iter().flatten().copied().collect();
    Source {
        survivor: place,
        shard: survivor.shard,
        node: survivor.node,
        newest: survivor.newest,
        found: found.intersection(&voters).count(),
        voters: voters.len(),
        is_complete: is_majority(found, &survivor.voters),
    }
}

fn is_majority(found: &Found, sets: &[Vec<ReplicaId>]) -> bool {
    let of = |set: &Vec<ReplicaId>| set.iter().filter(|voter| found.contains(voter)).count() > set.len() / 2;
    !sets.is_empty() && sets.iter().all(of)
}

/// All keys, cut where those who have them change.
fn pieces(survivors: &[(Found, Survivor)]) -> Vec<Piece> {
    let (first, last) = all_keys();
    let mut cuts: BTreeSet<Key> = [first.clone(), last.clone()].into();
    for range in survivors.iter().filter_map(|(_, survivor)| survivor.range.as_ref()) {
        let ends = [Some(&range.start), range.end.as_ref()].into_iter().flatten();
        cuts.extend(ends.filter(|key| **key > first && **key < last).cloned());
    }
    let cuts: Vec<Key> = cuts.into_iter().collect();
    let piece = |pair: &[Key]| {
        let range = KeyRange::new(pair[0].clone(), Some(pair[1].clone()));
        let claims = survivors.iter().enumerate().filter(|(_, (_, survivor))| covers(survivor, &range));
        let believed = claims.max_by_key(|(_, (_, survivor))| (!survivor.is_frozen, survivor.newest));
        let source = believed.map(|(place, (found, survivor))| source(place, found, survivor));
        Piece { range, source }
    };
    let mut pieces: Vec<Piece> = Vec::new();
    for piece in cuts.windows(2).map(piece) {
        match pieces.last_mut() {
            Some(before) if before.source == piece.source => before.range.end = piece.range.end,
            _ => pieces.push(piece),
        }
    }
    pieces
}

/// What transactions have yet to write that were decided, and those of which nobody knows.
fn under_way(survivors: &[Survivor]) -> (BTreeMap<Key, Option<Version>>, BTreeSet<TxnId>) {
    let (mut late, mut undecided) = (BTreeMap::new(), BTreeSet::new());
    for survivor in survivors {
        for (id, home, key, draft) in survivor.held() {
            let decides = |other: &&Survivor| other.range.as_ref().is_some_and(|range| range.contains(&home));
            match survivors.iter().find_map(|other| other.end_of(id)) {
                Some(end) => {
                    if let Some(at) = end.committed_at {
                        let version = draft.version(at);
                        late.insert(key, version.value.is_some().then_some(version));
                    }
                }
                // As far as its home is known it has not decided: it is left out whole.
                None if survivors.iter().any(|other| decides(&other)) => {}
                None => _ = undecided.insert(id),
            }
        }
    }
    (late, undecided)
}

/// Opens the directories of nodes that do not run.
pub fn open_all(
    dirs: &[std::path::PathBuf],
) -> Result<Vec<LostNode>, (std::path::PathBuf, Option<LostError>)> {
    let open = |dir: &std::path::PathBuf| match LostNode::open(Path::new(dir)) {
        Ok(Some(node)) => Ok(node),
        Ok(None) => Err((dir.clone(), None)),
        Err(error) => Err((dir.clone(), Some(error))),
    };
    dirs.iter().map(open).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_voters_has_all() {
        let sets = |sets: &[&[u64]]| -> Vec<Vec<ReplicaId>> {
            sets.iter().map(|set| set.iter().copied().map(ReplicaId).collect()).collect()
        };
        let has_all = |found: &[u64], voters: &[&[u64]]| {
            is_majority(&found.iter().copied().map(ReplicaId).collect(), &sets(voters))
        };
        assert!(has_all(&[1, 2], &[&[1, 2, 3]]) && !has_all(&[1], &[&[1, 2, 3]]));
        assert!(!has_all(&[1, 9], &[&[1, 2, 3]]), "the other one does not vote");
        assert!(!has_all(&[1, 2], &[&[1, 2, 3], &[2, 3, 4]]) && has_all(&[2, 3], &[&[1, 2, 3], &[2, 3, 4]]));
        assert!(!has_all(&[1], &[]));
    }
}
