//! Deletes a vertex of any degree with one commit, and removes its edges afterwards if there are many.
//!
//! A vertex with few edges is deleted together with them. Otherwise one transaction deletes the vertex and writes its
//! `D` row and tombstone. From that timestamp readers hide its edges, no edge to it can be created, and its ID cannot be
//! used again. [`Graph::finish_deletion`] then removes the edges in batches, always with all their rows, and the two
//! markers last. Any client can continue that work, and several can do so at once. The cluster continues it if
//! no client does.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Consistency, RangeQuery, ReadOptions, Row, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;

use crate::element::{Element, validate_id};
use crate::error::GraphError;
use crate::graph::{Definition, Graph};
use crate::layout::{RowKey, key_of};

/// The maximum number of rows of a vertex's adjacency lists that one transaction removes.
pub const DELETION_ROWS: usize = 2000;
/// The maximum number of unfinished deletions in a graph. Every snapshot reads their IDs.
pub const PENDING_DELETIONS_MAX: usize = 1000;
/// After this many conflicts, a deletion stops depending on the edges, which other writers keep changing.
const ATOMIC_ATTEMPTS: u32 = 2;

/// The result of [`Graph::delete_vertex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a pending deletion must be finished"]
pub enum Deletion {
    /// The vertex did not exist.
    Absent,
    /// The vertex and its edges are gone.
    Done,
    /// The vertex and its edges are gone for all readers. The edges occupy space, and the ID cannot be used again,
    /// until [`Graph::finish_deletion`] has completed.
    Pending,
}

/// Where the removal of edges continues, so that it does not scan its own deletions again.
#[derive(Clone)]
struct Position {
    /// The timestamp of the marker. If it changes, the ID has been used and deleted again meanwhile.
    began: Timestamp,
    next: Key,
}

impl Graph {
    /// Deletes a vertex and its edges.
    pub async fn delete_vertex(&self, id: &str) -> Result<Deletion, GraphError> {
        validate_id(id)?;
        let layout = self.layout();
        self.transact(|txn, definition, attempt| async move {
            let (vertex, snapshot) = (layout.vertex(id), self.snapshot_for(&txn).await?);
            if !txn.exists(vertex.name()).await? {
                let is_pending = txn.exists(layout.tombstone(id).name()).await?;
                return Ok(if is_pending { Deletion::Pending } else { Deletion::Absent });
            }
            txn.remove(vertex)?;
            let lists =
                RangeQuery { limit: Some(DELETION_ROWS as u64 + 1), ..RangeQuery::new(layout.lists(id)) };
            // This read is not in the read set, because new edges must not abort the deletion of a large vertex.
            let rows: Vec<Row> = snapshot.range(lists.clone()).try_collect().await?;
            if rows.len() <= DELETION_ROWS && attempt < ATOMIC_ATTEMPTS {
                self.remove_rows(&txn, &definition, &txn.range(lists).await?)?;
                return Ok(Deletion::Done);
            }
            if self.snapshot_at(snapshot.at()).await?.deleted.len() >= PENDING_DELETIONS_MAX {
                let reason = format!("{PENDING_DELETIONS_MAX} deletions of vertices must be finished first");
                return Err(GraphError::Invalid(reason));
            }
            for marker in [layout.deletion(id), layout.tombstone(id)] {
                txn.write(marker, <_>::default(), RowKind::Value, None)?;
            }
            Ok(Deletion::Pending)
        })
        .await
    }

    /// Removes the edges of a vertex whose deletion is pending. `progress` receives the number removed so far. It is safe
    /// to cancel this call and to repeat it.
    pub async fn finish_deletion(&self, id: &str, mut progress: impl FnMut(u64)) -> Result<(), GraphError> {
        validate_id(id)?;
        let (mut position, mut total) = (None, 0);
        loop {
            let from = &position;
            let batch = self.transact(|txn, definition, _| async move {
                self.remove_batch(&txn, &definition, id, from.as_ref()).await
            });
            let Some((next, edges)) = batch.await.map_err(|error| error.after(from.is_some()))? else {
                return Ok(());
            };
            (position, total) = (Some(next), total + edges);
            progress(total);
        }
    }

    /// The pending deletions, each with the first key that remains in its vertex's lists. The reads are stale, so that
    /// they do not wake an idle shard.
    #[doc(hidden)]
    pub async fn deletion_positions(&self) -> Result<BTreeMap<String, Option<Bytes>>, GraphError> {
        let keys = |range, limit| {
            let options = ReadOptions { consistency: Consistency::Stale, at: None };
            self.client().keys(RangeQuery { limit, options, ..RangeQuery::new(range) })
        };
        let markers: Vec<_> = keys(self.layout().header(), None).try_collect().await?;
        let mut positions = BTreeMap::new();
        for marker in &markers {
            if let Some(RowKey::Deletion(id)) = self.layout().parse(&marker.key) {
                let first = keys(self.layout().lists(id), Some(1)).try_next().await?;
                positions.insert(id.to_owned(), first.map(|listed| listed.key));
            }
        }
        Ok(positions)
    }

    /// Returns the next position and the number of edges removed, or `None` if the deletion is complete.
    async fn remove_batch(
        &self,
        txn: &Txn,
        definition: &Definition,
        id: &str,
        from: Option<&Position>,
    ) -> Result<Option<(Position, u64)>, GraphError> {
        let (layout, lists) = (self.layout(), self.layout().lists(id));
        let snapshot = self.snapshot_for(txn).await?;
        let (markers, vertex) = ([layout.deletion(id), layout.tombstone(id)], layout.vertex(id));
        // While the markers are unchanged, no edge can be added, so the lists need not be in the read set.
        let found = txn.get_many(&[markers[0].clone(), markers[1].clone(), vertex.clone()]).await?;
        let Some(marker) = markers.iter().find_map(|key| found[key].as_ref()) else { return Ok(None) };
        let began = marker.value.stamp;
        let start = from.filter(|from| from.began == began).map_or(lists.start, |from| from.next.clone());
        let rest = RangeQuery {
            limit: Some(DELETION_ROWS as u64),
            ..RangeQuery::new(KeyRange::new(start, lists.end))
        };
        let rows: Vec<Row> = snapshot.range(rest).try_collect().await?;
        // A restore over the graph can bring the vertex back. Its edges then stay.
        let Some(last) = rows.last().filter(|_| found[&vertex].is_none()) else {
            markers.into_iter().try_for_each(|marker| txn.remove(marker))?;
            return Ok(None);
        };
        Ok(Some((
            Position { began, next: key_of(&last.key).successor() },
            self.remove_rows(txn, definition, &rows)?,
        )))
    }

    /// Removes rows of adjacency lists, and all other rows of their edges. Returns the number of edges.
    fn remove_rows(&self, txn: &Txn, definition: &Definition, rows: &[Row]) -> Result<u64, GraphError> {
        let mut edges = 0;
        for row in rows {
            txn.remove(key_of(&row.key))?;
            if let Some(Element::Edge(edge)) = self.layout().decode(&row.key, &row.value, None) {
                self.remove_edge(txn, definition, &edge)?;
            }
            edges += u64::from(
                matches!(self.layout().parse(&row.key), Some(RowKey::Edge(key)) if !key.list.is_ordered()),
            );
        }
        Ok(edges)
    }
}
