//! Reads of a graph at one timestamp.
//!
//! A snapshot loads the IDs of the vertices that are being deleted, and every read hides the edges to those vertices.
//! Results are therefore exact while the rows of such edges are still being removed.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use nodenomad_client::{Error, ReadOptions, Scan, ScanPage, ScanRange, Snapshot};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_query::{Expr, Output, Program, ScannedRow, Value};
use serde_json::Value as Json;

use crate::budget::{Budget, Meter, ReadCounter};
use crate::element::{Edge, EdgeId, Element, Properties, Vertex, validate_id};
use crate::error::GraphError;
use crate::graph::{Definition, Graph, Header, Present};
use crate::layout::Layout;
use crate::shared_scan::ScanStart;

/// The number of vertices in the first batch of a read that may stop early.
const FIRST_BATCH: usize = 32;

pub(crate) type Pages = BoxStream<'static, Result<ScanPage, Error>>;
/// The rows of each page.
pub(crate) type RowPages = BoxStream<'static, Result<Vec<ScannedRow>, Error>>;

/// A read-only view of a graph at one timestamp. It is cheap to clone, and stays readable for as long as the cluster
/// retains history.
#[derive(Clone)]
pub struct GraphSnapshot {
    pub(crate) graph: Graph,
    pub(crate) definition: Arc<Definition>,
    pub(crate) rows: Snapshot,
    /// The vertices that are deleted, but whose edges may still be stored.
    pub(crate) deleted: Arc<BTreeSet<String>>,
    pub(crate) budget: Budget,
    pub(crate) counter: ReadCounter,
    /// The number of vertices in the first batch of each read.
    pub(crate) first_batch: usize,
}

impl Graph {
    /// Returns a snapshot that includes every write that was acknowledged before this call.
    pub async fn snapshot(&self) -> Result<GraphSnapshot, GraphError> {
        let Present { at, header } = self.present().await?;
        self.snapshot_with(at, header.await?)
    }

    /// Returns the graph as it was at a timestamp.
    pub async fn snapshot_at(&self, at: Timestamp) -> Result<GraphSnapshot, GraphError> {
        self.snapshot_with(at, self.header_at(at).await?)
    }

    fn snapshot_with(&self, at: Timestamp, header: Header) -> Result<GraphSnapshot, GraphError> {
        let Header::Deletions(deleted) = header else {
            return Err(GraphError::NoGraph(self.prefix().to_owned()));
        };
        Ok(GraphSnapshot {
            graph: self.clone(),
            definition: self.definition(),
            rows: self.client().snapshot(at),
            deleted,
            budget: Budget::default(),
            counter: <_>::default(),
            first_batch: FIRST_BATCH,
        })
    }

    /// Returns the latest version of a vertex, with one request.
    pub async fn vertex(&self, id: &str) -> Result<Option<Vertex>, GraphError> {
        validate_id(id)?;
        let key = self.layout().vertex(id);
        self.client().get(key.name()).await?.map(|found| self.layout().vertex_in(&key, &found)).transpose()
    }
}

/// The output of a scan that returns keys, and their values if these are needed.
pub(crate) fn rows_output(needs_values: bool) -> Output {
    Output::Rows(if needs_values { vec![Expr::Document] } else { Vec::new() })
}

/// Takes the value of a row from [`rows_output`]. A value that was not requested is an empty object.
pub(crate) fn document_of(row: &mut ScannedRow) -> Json {
    row.values.pop().map_or_else(|| Json::Object(Properties::new()), Value::into_json)
}

pub(crate) fn rows_of(pages: Pages) -> RowPages {
    pages.map_ok(|page| page.rows).boxed()
}

impl Layout {
    pub(crate) fn vertex_in(&self, key: &Key, row: &nodenomad_client::Value) -> Result<Vertex, GraphError> {
        match self.decode(key.name(), &row.value, None) {
            Some(Element::Vertex(vertex)) => Ok(vertex),
            _ => Err(GraphError::damaged(key.name())),
        }
    }

    pub(crate) fn edge_in(&self, key: &Key, row: &nodenomad_client::Value) -> Result<Edge, GraphError> {
        match self.decode(key.name(), &row.value, row.expires_at_ms) {
            Some(Element::Edge(edge)) => Ok(edge),
            _ => Err(GraphError::damaged(key.name())),
        }
    }
}

impl GraphSnapshot {
    /// The timestamp of the snapshot.
    pub fn at(&self) -> Timestamp {
        self.rows.at()
    }

    /// Sets the budget that applies to each read.
    pub fn with_budget(self, budget: Budget) -> GraphSnapshot {
        GraphSnapshot { budget, ..self }
    }

    /// Returns a counter of the vertices and edges read so far, for progress reports.
    pub fn counter(&self) -> ReadCounter {
        self.counter.clone()
    }

    /// The IDs of the vertices that await [`Graph::finish_deletion`].
    pub fn pending_deletions(&self) -> Vec<String> {
        self.deleted.iter().cloned().collect()
    }

    /// Returns a vertex.
    pub async fn vertex(&self, id: &str) -> Result<Option<Vertex>, GraphError> {
        validate_id(id)?;
        let key = self.layout().vertex(id);
        self.rows.get(key.name()).await?.map(|found| self.layout().vertex_in(&key, &found)).transpose()
    }

    /// Returns an edge.
    pub async fn edge(&self, id: &EdgeId) -> Result<Option<Edge>, GraphError> {
        id.validate()?;
        let key = self.layout().edge(id);
        let found = self.rows.get(key.name()).await?.filter(|_| !self.hides(&id.from, &id.to));
        found.map(|found| self.layout().edge_in(&key, &found)).transpose()
    }

    /// Returns the stored vertex or edge with the ID of each element, with one request for each shard. The IDs must be
    /// valid.
    pub async fn counterparts(&self, elements: &[Element]) -> Result<Vec<Option<Element>>, GraphError> {
        let layout = self.layout();
        let key = |element: &Element| match element {
            Element::Vertex(vertex) => layout.vertex(&vertex.id),
            Element::Edge(edge) => layout.edge(&edge.id),
        };
        let keys: Vec<Key> = elements.iter().map(key).collect();
        let rows = self.rows.get_many(&keys).await?;
        let decode = |(element, key): (&Element, &Key)| {
            let row = &rows.get(key)?.as_ref()?.value;
            match element {
                Element::Vertex(_) => Some(layout.vertex_in(key, row).map(Element::Vertex)),
                Element::Edge(edge) if self.hides(&edge.id.from, &edge.id.to) => None,
                Element::Edge(_) => Some(layout.edge_in(key, row).map(Element::Edge)),
            }
        };
        elements.iter().zip(&keys).map(decode).map(Option::transpose).collect()
    }

    pub(crate) async fn require_vertex(&self, id: &str) -> Result<(), GraphError> {
        self.vertex(id).await?.map(drop).ok_or_else(|| GraphError::NoVertex(id.to_owned()))
    }

    /// Reloads the schema. An index is usable only according to a schema that was read after the snapshot was taken.
    pub(crate) async fn with_indexes(&self) -> Result<GraphSnapshot, GraphError> {
        Ok(GraphSnapshot { definition: self.graph.reload().await?, ..self.clone() })
    }

    /// Whether an edge between these vertices has been deleted with one of them.
    pub(crate) fn hides(&self, one: &str, other: &str) -> bool {
        self.deleted.contains(one) || self.deleted.contains(other)
    }

    pub(crate) fn layout(&self) -> &Layout {
        self.graph.layout()
    }

    pub(crate) fn meter(&self, step: &str) -> Meter {
        Meter::new(self.budget, self.counter.clone(), step)
    }

    pub(crate) fn scan(
        &self,
        ranges: Vec<ScanRange>,
        program: Program,
        reverse: bool,
        parallel: usize,
    ) -> Pages {
        let options = ReadOptions { at: Some(self.at()), ..ReadOptions::default() };
        self.graph.client().scan_pages(Scan { ranges, program, reverse, options, parallel })
    }

    /// Like [`GraphSnapshot::scan`] on one shard at a time. The first request is shared with concurrent calls.
    pub(crate) fn shared_scan(&self, ranges: Vec<ScanRange>, program: Program, reverse: bool) -> RowPages {
        let options = ReadOptions { at: Some(self.at()), ..ReadOptions::default() };
        let scan = Scan { ranges, program, reverse, options, parallel: 1 };
        let graph = self.graph.clone();
        let pages = async move {
            let start = graph.shared_scans().start(graph.client(), scan.clone()).await;
            let Some(ScanStart { rows, rest }) = start else {
                return rows_of(graph.client().scan_pages(scan));
            };
            let first = stream::iter([Ok::<_, Error>(rows)]);
            if rest.is_empty() {
                return first.boxed();
            }
            first.chain(rows_of(graph.client().scan_pages(Scan { ranges: rest, ..scan }))).boxed()
        };
        pages.flatten_stream().boxed()
    }
}
