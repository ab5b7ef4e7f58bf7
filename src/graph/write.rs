//! Writes vertices and edges, singly and in batches.
//!
//! All rows of an edge are written by one transaction, which holds a shared existence lock on both vertices. That lock
//! conflicts with the deletion of a vertex, but not with its other edges or an update of its properties. An edge of an
//! unordered type is written without any read. An ordered edge first reads its old value, to find its old position.
//!
//! A vertex cannot be written while its ID is being deleted. A single write makes that a condition on the tombstone,
//! which is next to the vertex. A batch instead has the `D` rows in its read set, which costs nothing per vertex.
//!
//! Writes that need no read first try the shortcut of [`crate::blind_write`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use nodenomad_client::{BranchOperation, Branches, Effects, Error, Expected, RangeQuery, ScanRange, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;

use crate::blind_write::BlindWrite;
use crate::element::{EDGE_MAX_BYTES, Edge, EdgeId, Element, Properties, Vertex, validate_id};
use crate::error::GraphError;
use crate::graph::{Definition, Graph, Header, Present};
use crate::layout::{List, RowKey, encode_edge, encode_vertex};

/// The maximum number of vertices or edges in one transaction of a batch, and their approximate size.
pub const CHUNK_ELEMENTS: usize = 1024;
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of concurrent transactions of a batch.
pub const CHUNKS_IN_FLIGHT: usize = 8;

type Outcome<T = ()> = Result<T, GraphError>;

/// A vertex that has been validated and encoded.
struct VertexRow<'v> {
    id: &'v str,
    key: Key,
    value: Bytes,
}

impl Graph {
    /// Checks that a vertex or an edge is valid and conforms to the graph's schema, without writing it.
    pub fn validate(&self, element: &Element) -> Outcome {
        let definition = self.definition();
        match element {
            Element::Vertex(vertex) => encode_vertex(vertex).and_then(|_| definition.check_vertex(vertex)),
            Element::Edge(edge) => self.edge_rows(edge, &definition).map(drop),
        }
    }

    /// Creates a vertex, or replaces its label and all its properties. Its edges stay.
    pub async fn put_vertex(&self, vertex: &Vertex) -> Outcome {
        let value = encode_vertex(vertex)?;
        if self.put_vertex_in_group(&vertex.id, &value).await? {
            return Ok(());
        }
        let branches = &Branches {
            conditions: vec![(self.layout().tombstone(&vertex.id).to_name(), Expected::Absent)],
            then: vec![BranchOperation::Put {
                key: self.layout().vertex(&vertex.id).to_name(),
                value,
                ttl: None,
            }],
            otherwise: Vec::new(),
        };
        let write = self.with_definition(|definition| async move {
            Ok(definition.writer.if_then_else(branches.clone()).await?.held)
        });
        if write.await? { Ok(()) } else { Err(self.being_deleted(&vertex.id).await) }
    }

    async fn put_vertex_in_group(&self, id: &str, value: &Bytes) -> Outcome<bool> {
        let definition = self.definition();
        // The limit on the value bounds the size of a shared commit.
        if value.len() > EDGE_MAX_BYTES || definition.schema.has_indexes() {
            return Ok(false);
        }
        let write = BlindWrite {
            rows: vec![(self.layout().vertex(id), value.clone())],
            absent: vec![self.layout().tombstone(id)],
            ..BlindWrite::default()
        };
        Ok(self.commit_in_group(write, &definition).await?)
    }

    /// Changes some properties of a vertex, and returns the result. A null value removes its property.
    pub async fn update_vertex(&self, id: &str, changes: &Properties) -> Outcome<Vertex> {
        validate_id(id)?;
        let key = &self.layout().vertex(id);
        self.transact(|txn, _, _| async move {
            txn.snapshot_of(&[KeyRange::of(key)]).await?;
            let found = txn.get(key.name()).await?.ok_or_else(|| GraphError::NoVertex(id.to_owned()))?;
            let mut vertex = self.layout().vertex_in(key, &found)?;
            vertex.properties.extend(changes.clone());
            vertex.properties.retain(|_, value| !value.is_null());
            txn.write(key.clone(), encode_vertex(&vertex)?, RowKind::Value, None)?;
            Ok(vertex)
        })
        .await
    }

    /// Writes many vertices in parallel transactions. If an ID is repeated, the last vertex counts.
    pub async fn put_vertices(&self, vertices: &[Vertex]) -> Outcome {
        self.write_vertices(vertices, true).await.map(drop)
    }

    /// Like [`Graph::put_vertices`], but leaves existing vertices unchanged. Returns how many it created.
    pub async fn put_missing_vertices(&self, vertices: &[Vertex]) -> Outcome<u64> {
        self.write_vertices(vertices, false).await
    }

    /// Returns the row of the last vertex with each ID, sorted by ID.
    fn vertex_rows<'v>(&self, vertices: &'v [Vertex]) -> Outcome<Vec<VertexRow<'v>>> {
        // The cluster is idle until all vertices are encoded. In the order of their IDs, each would be a cache miss.
        let mut values: Vec<Outcome<Bytes>> = vertices.iter().map(encode_vertex).collect();
        let latest: BTreeMap<&str, usize> =
            vertices.iter().map(|vertex| vertex.id.as_str()).zip(0..).collect();
        let mut rows = Vec::with_capacity(latest.len());
        for (id, position) in latest {
            let value = std::mem::replace(&mut values[position], Ok(Bytes::new()))?;
            rows.push(VertexRow { id, key: self.layout().vertex(id), value });
        }
        Ok(rows)
    }

    async fn write_vertices(&self, vertices: &[Vertex], replace: bool) -> Outcome<u64> {
        let rows = self.vertex_rows(vertices)?;
        // All chunks share one timestamp, because a new one would have to wait for the chunks that are being committed.
        let blind_at =
            if replace && !rows.is_empty() { self.timestamp_without_deletions().await? } else { None };
        // A transaction within one shard writes its rows in one step, without locking them first.
        let map = self.client().map();
        let shard = |row: &VertexRow<'_>| map.route(&row.key).map(|route| route.shard);
        let by_shard = rows.chunk_by(|a, b| shard(a) == shard(b));
        let chunks = by_shard.flat_map(|rows| chunks(rows, |row| row.value.len()));
        let writes: Vec<_> =
            chunks.map(|chunk| self.write_vertex_chunk(chunk, replace, blind_at).boxed()).collect();
        Ok(run_all(writes).await?.into_iter().sum())
    }

    /// Returns a fresh timestamp at which the graph exists and no deletion is pending, if there is one.
    async fn timestamp_without_deletions(&self) -> Outcome<Option<Timestamp>> {
        let Present { at, header } = self.present().await?;
        match header.await {
            Ok(Header::Deletions(deleted)) if deleted.is_empty() => Ok(Some(at)),
            Ok(_) | Err(Error::TooOld(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Commits only if the header is still as empty as it was at `at`.
    async fn put_vertices_blindly(&self, rows: &[VertexRow<'_>], at: Timestamp) -> Outcome<bool> {
        let write = BlindWrite {
            rows: rows.iter().map(|row| (row.key.clone(), row.value.clone())).collect(),
            unchanged: Some((self.layout().header(), at)),
            ..BlindWrite::default()
        };
        let definition = self.definition();
        Ok(write.commit(&definition.writer).await?)
    }

    /// With `blind_at`, first tries [`Graph::put_vertices_blindly`].
    async fn write_vertex_chunk(
        &self,
        rows: &[VertexRow<'_>],
        replace: bool,
        blind_at: Option<Timestamp>,
    ) -> Outcome<u64> {
        if let Some(at) = blind_at
            && self.put_vertices_blindly(rows, at).await?
        {
            return Ok(rows.len() as u64);
        }
        self.transact(|txn, _, _| async move {
            self.snapshot_for(&txn).await?;
            for marker in txn.range(RangeQuery::new(self.layout().header())).await? {
                if let Some(RowKey::Deletion(id)) = self.layout().parse(&marker.key)
                    && rows.binary_search_by(|row| row.id.cmp(id)).is_ok()
                {
                    return Err(self.being_deleted(id).await);
                }
            }
            let mut existing = BTreeMap::new();
            if !replace {
                let keys: Vec<Key> = rows.iter().map(|row| row.key.clone()).collect();
                existing = txn.get_many(&keys).await?;
            }
            let mut written = 0;
            for row in rows.iter().filter(|row| existing.get(&row.key).is_none_or(Option::is_none)) {
                txn.write(row.key.clone(), row.value.clone(), RowKind::Value, None)?;
                written += 1;
            }
            Ok(written)
        })
        .await
    }

    async fn being_deleted(&self, id: &str) -> GraphError {
        match self.stored_edges(id).await {
            Ok(edges) => GraphError::BeingDeleted { id: id.to_owned(), edges },
            Err(error) => error,
        }
    }

    /// Counts the edges that are stored with a vertex, even if it is being deleted. A self-loop counts twice.
    pub async fn stored_edges(&self, id: &str) -> Outcome<u64> {
        validate_id(id)?;
        let lists = [List::In, List::Out].map(|list| ScanRange::new(self.layout().list(id, list, &[])));
        self.snapshot().await?.count_rows(lists.to_vec(), None).await
    }

    /// Creates an edge, or replaces its properties and its expiry time. Both vertices must exist.
    pub async fn put_edge(&self, edge: &Edge) -> Outcome {
        let definition = self.definition();
        if let Some(write) = self.blind_write_of(&[edge], &definition)
            && self.commit_in_group(write, &definition).await?
        {
            return Ok(());
        }
        self.write_edge_chunk(&[edge], None).await
    }

    /// Like [`Graph::put_edge`], for an edge that expires `ttl` after the write.
    pub async fn put_edge_for(&self, edge: &Edge, ttl: Duration) -> Outcome {
        if ttl < Duration::from_millis(1) || edge.expires_at_ms.is_some() {
            return Err(GraphError::Invalid(
                "a time to live must be at least 1 ms, and excludes an expiry time".into(),
            ));
        }
        self.write_edge_chunk(&[edge], Some(ttl)).await
    }

    /// Writes many edges in parallel transactions. If an edge is repeated, the last one counts.
    pub async fn put_edges(&self, edges: &[Edge]) -> Outcome {
        let latest: BTreeMap<&EdgeId, &Edge> = edges.iter().map(|edge| (&edge.id, edge)).collect();
        let edges: Vec<&Edge> = latest.into_values().collect();
        let chunks = chunks(&edges, |edge| edge.bytes()).into_iter();
        let writes: Vec<_> = chunks.map(|chunk| self.put_edge_chunk(chunk).boxed()).collect();
        run_all(writes).await.map(drop)
    }

    async fn put_edge_chunk(&self, edges: &[&Edge]) -> Outcome {
        let definition = self.definition();
        if let Some(write) = self.blind_write_of(edges, &definition)
            && write.commit(&definition.writer).await?
        {
            return Ok(());
        }
        self.write_edge_chunk(edges, None).await
    }

    /// Returns `None` if one of the edges needs a read, or is invalid.
    fn blind_write_of(&self, edges: &[&Edge], definition: &Definition) -> Option<BlindWrite> {
        let needs_read = |edge: &&Edge| {
            edge.expires_at_ms.is_some()
                || definition.options.order.contains_key(&edge.id.edge_type)
                || definition.constrains_ends(&edge.id.edge_type)
        };
        if edges.iter().any(needs_read) {
            return None;
        }
        let mut write = BlindWrite::default();
        for edge in edges {
            let (keys, value) = self.edge_rows(edge, definition).ok()?;
            write.rows.extend(keys.into_iter().map(|key| (key, value.clone())));
        }
        let mut ends =
            Vec::from_iter(edges.iter().flat_map(|edge| [edge.id.from.as_str(), edge.id.to.as_str()]));
        ends.sort_unstable();
        ends.dedup();
        write.present = ends.into_iter().map(|id| self.layout().vertex(id)).collect();
        Some(write)
    }

    async fn write_edge_chunk(&self, edges: &[&Edge], ttl: Option<Duration>) -> Outcome {
        edges.iter().try_for_each(|edge| edge.id.validate())?;
        self.transact(|txn, definition, attempt| async move {
            let is_ordered = |edge: &Edge| definition.options.order.contains_key(&edge.id.edge_type);
            let ordered: Vec<&EdgeId> =
                edges.iter().filter(|edge| is_ordered(edge)).map(|edge| &edge.id).collect();
            // A conflict may mean that a vertex is missing, so only a retry has to look.
            if attempt > 0 || edges.iter().any(|edge| definition.constrains_ends(&edge.id.edge_type)) {
                self.check_ends(&txn, &definition, edges).await?;
            }
            self.remove_edges(&txn, &definition, &ordered).await?;
            for edge in edges {
                txn.require_exists(self.layout().vertex(&edge.id.from))?;
                txn.require_exists(self.layout().vertex(&edge.id.to))?;
                self.write_edge(&txn, &definition, edge, ttl).await?;
            }
            Ok(())
        })
        .await
    }

    fn edge_rows(&self, edge: &Edge, definition: &Definition) -> Outcome<(Vec<Key>, Bytes)> {
        let value = encode_edge(edge)?;
        definition.check_edge(edge)?;
        Ok((self.layout().edge_keys(edge, &definition.options)?, value))
    }

    /// Adds all rows of an edge to a transaction. They expire at the same instant.
    pub(crate) async fn write_edge(
        &self,
        txn: &Txn,
        definition: &Definition,
        edge: &Edge,
        ttl: Option<Duration>,
    ) -> Outcome {
        let (keys, value) = self.edge_rows(edge, definition)?;
        for key in keys {
            match edge.expires_at_ms {
                Some(end_ms) => txn.write_until(key, value.clone(), RowKind::Value, end_ms.max(1)).await?,
                None => txn.write(key, value.clone(), RowKind::Value, ttl)?,
            }
        }
        Ok(())
    }

    /// Adds the removal of all rows of an edge to a transaction.
    pub(crate) fn remove_edge(&self, txn: &Txn, definition: &Definition, edge: &Edge) -> Outcome {
        let keys = self.layout().edge_keys(edge, &definition.options)?;
        Ok(keys.into_iter().try_for_each(|key| txn.remove(key))?)
    }

    async fn check_ends(&self, txn: &Txn, definition: &Definition, edges: &[&Edge]) -> Outcome {
        let ids: BTreeSet<String> =
            edges.iter().flat_map(|edge| [edge.id.from.clone(), edge.id.to.clone()]).collect();
        let snapshot = self.snapshot_at(self.snapshot_for(txn).await?.at()).await?;
        let labels = snapshot.labels(ids).await?;
        for edge in edges {
            let label = |id: &String| labels.get(id).ok_or_else(|| GraphError::NoVertex(id.clone()));
            definition.check_ends(
                &edge.id,
                label(&edge.id.from)?.as_deref(),
                label(&edge.id.to)?.as_deref(),
            )?;
        }
        Ok(())
    }

    /// Reads edges in a transaction and removes all their rows. Returns how many of them existed.
    async fn remove_edges(&self, txn: &Txn, definition: &Definition, ids: &[&EdgeId]) -> Outcome<usize> {
        if ids.is_empty() {
            return Ok(0);
        }
        self.snapshot_for(txn).await?;
        let keys: Vec<Key> = ids.iter().map(|id| self.layout().edge(id)).collect();
        let mut removed = 0;
        for (key, found) in txn.get_many(&keys).await? {
            let Some(found) = found else { continue };
            let edge = self.layout().edge_in(&key, &found.value)?;
            self.remove_edge(txn, definition, &edge)?;
            removed += 1;
        }
        Ok(removed)
    }

    /// Deletes an edge. Returns whether it existed.
    pub async fn delete_edge(&self, id: &EdgeId) -> Outcome<bool> {
        id.validate()?;
        self.transact(|txn, definition, _| async move {
            if self.remove_edges(&txn, &definition, &[id]).await? == 0 {
                return Ok(false);
            }
            // The rows of an edge can outlast the deletion of one of its vertices.
            let (from, to) = (self.layout().vertex(&id.from), self.layout().vertex(&id.to));
            Ok(try_join(txn.exists(from.name()), txn.exists(to.name())).await? == (true, true))
        })
        .await
    }
}

/// Splits a batch into the parts that each get a transaction.
fn chunks<T>(mut items: &[T], bytes_of: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let mut chunks = Vec::new();
    while !items.is_empty() {
        let mut bytes = 0;
        let fitting = items.iter().take(CHUNK_ELEMENTS).take_while(|item| {
            bytes += bytes_of(item);
            bytes <= CHUNK_BYTES
        });
        let (chunk, rest) = items.split_at(fitting.count().max(1));
        chunks.push(chunk);
        items = rest;
    }
    chunks
}

/// Runs writes with bounded concurrency. After a failure it starts no more, but waits for those in progress.
async fn run_all<T>(writes: Vec<BoxFuture<'_, Outcome<T>>>) -> Outcome<Vec<T>> {
    let (mut writes, mut running) = (writes.into_iter(), FuturesUnordered::new());
    let mut results = Vec::new();
    let mut failure = None::<GraphError>;
    let effects = Effects::default();
    loop {
        if failure.is_none() {
            running.extend(writes.by_ref().take(CHUNKS_IN_FLIGHT - running.len()));
        }
        match running.next().await {
            Some(Ok(result)) => {
                effects.commit(1);
                results.push(result);
            }
            Some(Err(error)) => {
                if let GraphError::Client(error) = &error {
                    effects.record_failure(1, error);
                }
                failure.get_or_insert(error);
            }
            None => break,
        }
    }
    match failure {
        Some(error) => Err(error.after(!effects.is_empty())),
        None => Ok(results),
    }
}
