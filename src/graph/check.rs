//! Verifies that every edge has all its rows and both its vertices, and repairs the edges that do not.
//!
//! Transactions maintain these invariants. They can be violated only by writes that bypass the graph, above all by a
//! restore that has not finished. The check scans one snapshot and looks up the other rows of each batch of edges.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{FoundRow, RangeQuery, Row};
use nodenomad_model::data::key::Key;
use serde::Serialize;

use crate::element::{Edge, EdgeId, Element};
use crate::error::GraphError;
use crate::graph::Graph;
use crate::layout::{List, RowKey, key_of};
use crate::snapshot::GraphSnapshot;

/// The number of problems that a report describes.
pub const EXAMPLES_MAX: usize = 10;
/// The number of rows whose counterparts are looked up together.
const BATCH_ROWS: usize = 2048;
/// The number of edges that are repaired concurrently.
const REPAIRS_IN_FLIGHT: usize = 32;

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CheckReport {
    /// The number of vertices.
    pub vertices: u64,
    /// The number of edges.
    pub edges: u64,
    /// The number of rows that violate an invariant.
    pub problems: u64,
    /// Descriptions of the first problems.
    pub examples: Vec<String>,
    /// The number of problems that were repaired.
    pub repaired: u64,
    /// The deleted vertices whose edges still occupy space. They are not problems.
    pub pending_deletions: Vec<String>,
}

struct Problem {
    key: Key,
    reason: &'static str,
    edge: Option<EdgeId>,
}

struct Checker<'s> {
    snapshot: &'s GraphSnapshot,
    report: CheckReport,
    /// The latest vertex in the scan. Its adjacency lists follow it.
    vertex: String,
}

impl GraphSnapshot {
    /// Checks the invariants of the graph.
    pub async fn check(&self) -> Result<CheckReport, GraphError> {
        self.check_and(false).await
    }

    /// Like [`GraphSnapshot::check`], and repairs the current state of each faulty edge. An edge whose vertices both
    /// exist gets its missing rows back, and any other edge is deleted. Rows that cannot be decoded stay.
    pub async fn repair(&self) -> Result<CheckReport, GraphError> {
        self.check_and(true).await
    }

    async fn check_and(&self, repair: bool) -> Result<CheckReport, GraphError> {
        let report = CheckReport { pending_deletions: self.pending_deletions(), ..CheckReport::default() };
        let mut checker = Checker { snapshot: self, report, vertex: String::new() };
        let mut rows = self.rows.range(RangeQuery::new(self.layout().all())).fuse();
        loop {
            let has_written = checker.report.repaired > 0;
            let batch: Result<Vec<Row>, _> = rows.by_ref().take(BATCH_ROWS).try_collect().await;
            let batch = batch.map_err(|error| GraphError::Client(error).after(has_written))?;
            if batch.is_empty() {
                return Ok(checker.report);
            }
            self.counter.add(batch.len());
            let problems = checker.check(&batch).await.map_err(|error| error.after(has_written))?;
            let report = &mut checker.report;
            report.problems += problems.len() as u64;
            report
                .examples
                .extend(problems.iter().take(EXAMPLES_MAX - report.examples.len()).map(Problem::describe));
            for some in problems.chunks(REPAIRS_IN_FLIGHT).filter(|_| repair) {
                let mut repairs = Vec::new();
                for problem in some {
                    repairs
                        .extend(problem.edge.as_ref().map(|edge| self.graph.repair_edge(edge, &problem.key)));
                }
                let repaired = futures_util::future::try_join_all(repairs).await;
                report.repaired += repaired.map_err(|error| error.after(true))?.len() as u64;
            }
        }
    }
}

impl Problem {
    fn describe(&self) -> String {
        match &self.edge {
            Some(edge) => format!("the edge {} {} {} {}", edge.from, edge.edge_type, edge.to, self.reason),
            None => format!("the row {} {}", self.key.name().escape_ascii(), self.reason),
        }
    }
}

impl Checker<'_> {
    async fn check(&mut self, batch: &[Row]) -> Result<Vec<Problem>, GraphError> {
        let (mut problems, mut counterparts) = (Vec::new(), Vec::new());
        for row in batch {
            match self.check_row(row) {
                Ok((_, keys)) if keys.is_empty() => {}
                Ok((edge, keys)) => counterparts.push((row, edge, keys)),
                Err(problem) => problems.push(*problem),
            }
        }
        let keys: Vec<Key> = counterparts.iter().flat_map(|(.., keys)| keys).cloned().collect();
        let found = self.snapshot.rows.get_many(&keys).await?;
        for (row, edge, keys) in counterparts {
            let reason = keys.iter().find_map(|key| compare(row, key, &found));
            problems.extend(reason.map(|reason| Problem { key: key_of(&row.key), reason, edge }));
        }
        Ok(problems)
    }

    /// Checks a row by itself, and returns its edge and the keys that must hold the same value.
    fn check_row(&mut self, row: &Row) -> Result<(Option<EdgeId>, Vec<Key>), Box<Problem>> {
        let (snapshot, layout, own) = (self.snapshot, self.snapshot.layout(), key_of(&row.key));
        let problem = |reason, edge: Option<&Edge>| {
            Box::new(Problem { key: own.clone(), reason, edge: edge.map(|e| e.id.clone()) })
        };
        match (layout.parse(&row.key), layout.decode(&row.key, &row.value, row.expires_at_ms)) {
            (Some(RowKey::Deletion(id)), _) => Ok((None, vec![layout.tombstone(id)])),
            (Some(RowKey::Tombstone(id)), _) if id == self.vertex => {
                Err(problem("marks an existing vertex as deleted", None))
            }
            (Some(RowKey::Tombstone(id)), _) => Ok((None, vec![layout.deletion(id)])),
            (_, Some(Element::Vertex(vertex))) => {
                self.report.vertices += 1;
                self.vertex = vertex.id;
                Ok((None, Vec::new()))
            }
            (Some(RowKey::Edge(key)), Some(Element::Edge(edge))) => {
                if key.owner != self.vertex && !snapshot.deleted.contains(key.owner) {
                    return Err(problem("lacks one of its vertices", Some(&edge)));
                }
                let keys = layout.edge_keys(&edge, &snapshot.definition.options);
                let mut keys = keys.map_err(|_| problem("has a value that cannot be ordered", None))?;
                if !keys.contains(&own) {
                    return Err(problem(
                        "has a row for an order that the graph does not declare",
                        Some(&edge),
                    ));
                }
                self.report.edges +=
                    u64::from(key.list == List::Out && !snapshot.hides(key.owner, key.other));
                // The outgoing row is the first. It is compared with all others, and they only with it.
                let others = keys.split_off(1);
                Ok((Some(edge.id), if key.list == List::Out { others } else { keys }))
            }
            _ => Err(problem("is not a valid part of a graph", None)),
        }
    }
}

fn compare(row: &Row, key: &Key, found: &BTreeMap<Key, Option<FoundRow>>) -> Option<&'static str> {
    match found.get(key).and_then(Option::as_ref) {
        None => Some("lacks one of its rows"),
        Some(other) if other.value.value != row.value => Some("has rows with different properties"),
        Some(other) if other.value.expires_at_ms != row.expires_at_ms => {
            Some("has rows with different expiry times")
        }
        Some(_) => None,
    }
}

impl Graph {
    /// Rewrites an edge from its outgoing row, or from its incoming row if that is missing.
    async fn repair_edge(&self, id: &EdgeId, faulty: &Key) -> Result<(), GraphError> {
        let layout = self.layout();
        self.transact(|txn, definition, _| async move {
            let halves = layout.edge_keys(&Edge { id: id.clone(), ..Edge::default() }, &<_>::default())?;
            let found = txn.get_many(&halves).await?;
            let edge = halves.iter().find_map(|key| layout.edge_in(key, &found[key].as_ref()?.value).ok());
            txn.remove(faulty.clone())?;
            let Some(edge) = edge else { return Ok(()) };
            if txn.exists(layout.vertex(&id.from).name()).await?
                && txn.exists(layout.vertex(&id.to).name()).await?
            {
                return self.write_edge(&txn, &definition, &edge, None).await;
            }
            self.remove_edge(&txn, &definition, &edge)
        })
        .await
    }
}
