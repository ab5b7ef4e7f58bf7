//! Reads of a whole graph at one snapshot: its export and its statistics. No edge or time budget applies to them.

use std::collections::BTreeMap;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, future};
use serde::Serialize;

use crate::element::{Element, OVERHEAD_BYTES};
use crate::error::GraphError;
use crate::layout::{List, RowKey};
use crate::snapshot::GraphSnapshot;
use nodenomad_client::{RangeQuery, ScanRange};
use nodenomad_query::{Expr, Output, Program, Value};

/// The number of vertices in [`Stats::highest_degrees`].
const TOP_VERTICES: usize = 10;

/// The size and shape of a graph.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Stats {
    /// The number of vertices.
    pub vertices: u64,
    /// The number of edges.
    pub edges: u64,
    /// The size of the graph's keys and values, in bytes.
    pub bytes: u64,
    /// The number of vertices with each label.
    pub labels: BTreeMap<String, u64>,
    /// The number of edges of each type.
    pub types: BTreeMap<String, u64>,
    /// The vertices with the most edges, in descending order.
    pub highest_degrees: Vec<Degree>,
    /// The deleted vertices whose edges still occupy space.
    pub pending_deletions: Vec<String>,
}

/// The number of edges of a vertex.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Degree {
    /// The ID of the vertex.
    pub id: String,
    /// The number of edges that end there.
    pub incoming: u64,
    /// The number of edges that start there.
    pub outgoing: u64,
}

impl Stats {
    fn rank(&mut self, degree: Degree) {
        let total = |degree: &Degree| degree.incoming + degree.outgoing;
        let place = self.highest_degrees.partition_point(|higher| total(higher) >= total(&degree));
        if total(&degree) > 0 {
            self.highest_degrees.insert(place, degree);
            self.highest_degrees.truncate(TOP_VERTICES);
        }
    }
}

impl GraphSnapshot {
    /// Returns every vertex, each followed by its outgoing edges.
    pub fn elements(&self) -> BoxStream<'static, Result<Element, GraphError>> {
        let snapshot = self.clone();
        let rows = self.rows.range(RangeQuery::new(self.layout().vertices(""))).map_err(GraphError::from);
        let elements = rows.try_filter_map(move |row| {
            snapshot.counter.add(1);
            let layout = snapshot.layout();
            let is_wanted = match layout.parse(&row.key) {
                Some(RowKey::Edge(key)) => key.list == List::Out && !snapshot.hides(key.owner, key.other),
                other => !matches!(other, Some(RowKey::Tombstone(_))),
            };
            let decode = || layout.decode(&row.key, &row.value, row.expires_at_ms);
            future::ready(
                is_wanted.then(|| decode().ok_or_else(|| GraphError::damaged(&row.key))).transpose(),
            )
        });
        elements.boxed()
    }

    /// Counts the vertices by label and the edges by type, and finds the vertices with the most edges.
    pub async fn stats(&self) -> Result<Stats, GraphError> {
        let program = Program { filter: None, output: Output::Rows(vec![Expr::Field("label".to_owned())]) };
        let mut pages = self.scan(vec![ScanRange::new(self.layout().vertices(""))], program, false, 1);
        let mut stats = Stats { pending_deletions: self.pending_deletions(), ..Stats::default() };
        let (mut degree, mut name_bytes, meter) =
            (Degree::default(), 0, self.meter("the list of labels and types"));
        while let Some(page) = pages.try_next().await? {
            stats.bytes += page.bytes_read;
            self.counter.add(page.rows.len());
            for row in &page.rows {
                let (counts, name) = match self.layout().parse(&row.key) {
                    Some(RowKey::Vertex(id)) => {
                        stats.rank(std::mem::replace(
                            &mut degree,
                            Degree { id: id.to_owned(), ..Degree::default() },
                        ));
                        stats.vertices += 1;
                        let Some(label) = row.values.first().and_then(Value::as_text) else { continue };
                        (&mut stats.labels, label)
                    }
                    Some(RowKey::Edge(key))
                        if !key.list.is_ordered() && !self.hides(key.owner, key.other) =>
                    {
                        if key.list == List::In {
                            degree.incoming += 1;
                            continue;
                        }
                        degree.outgoing += 1;
                        stats.edges += 1;
                        (&mut stats.types, key.edge_type)
                    }
                    _ => continue,
                };
                if let Some(count) = counts.get_mut(name) {
                    *count += 1;
                } else {
                    counts.insert(name.to_owned(), 1);
                    name_bytes += OVERHEAD_BYTES + name.len();
                }
            }
            meter.check_memory(name_bytes)?;
        }
        stats.rank(degree);
        Ok(stats)
    }
}
