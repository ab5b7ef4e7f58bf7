//! The neighbors of a vertex and the vertices within several hops of it, as streams of pages.

use serde::Serialize;

use crate::budget::Meter;
use crate::edges::{EdgeCursor, EdgeSelection};
use crate::element::{Edge, Vertex, validate_id};
use crate::error::GraphError;
use crate::filter::Filter;
use crate::search::Search;
use crate::snapshot::GraphSnapshot;

/// A vertex that a read has reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Neighbor {
    /// The ID of the vertex.
    pub id: String,
    /// The number of edges between the start and the vertex.
    pub depth: u32,
    /// The last of those edges.
    pub edge: Edge,
    /// The vertex, after [`Neighbors::with_vertices`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vertex: Option<Vertex>,
}

enum Source {
    Edges(Box<EdgeCursor>),
    Search(Box<Search>),
}

/// The result of [`GraphSnapshot::neighbors`] and [`GraphSnapshot::traverse`]. Dropping it cancels the read.
pub struct Neighbors {
    snapshot: GraphSnapshot,
    start: String,
    source: Source,
    meter: Meter,
    needs_vertices: bool,
    filter: Option<Filter>,
}

impl GraphSnapshot {
    /// Returns one neighbor for each selected edge of a vertex. Reading it fails if the vertex does not exist.
    pub fn neighbors(&self, id: &str, selection: &EdgeSelection) -> Result<Neighbors, GraphError> {
        validate_id(id)?;
        Ok(self
            .stream(id, Source::Edges(Box::new(self.edge_cursor(vec![(id.to_owned(), None)], selection)?))))
    }

    /// Returns each other vertex within `depth` edges of a vertex once, nearest first. Reading it fails if the vertex
    /// does not exist.
    pub fn traverse(&self, id: &str, selection: &EdgeSelection, depth: u32) -> Result<Neighbors, GraphError> {
        validate_id(id)?;
        Ok(self.stream(id, Source::Search(Box::new(Search::new(self, id, selection, depth)))))
    }

    fn stream(&self, id: &str, source: Source) -> Neighbors {
        let (snapshot, start, meter) = (self.clone(), id.to_owned(), self.meter("hop 1"));
        Neighbors { snapshot, start, source, meter, needs_vertices: false, filter: None }
    }
}

impl Neighbors {
    /// Also reads the vertices, and returns only those that pass the filter. A traversal continues through the others.
    pub fn with_vertices(self, filter: Option<Filter>) -> Neighbors {
        Neighbors { needs_vertices: true, filter, ..self }
    }

    /// Returns the next neighbors, which may be none, or `None` at the end.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Neighbor>>, GraphError> {
        let (links, depth) = match &mut self.source {
            Source::Edges(cursor) => (cursor.next(&mut self.meter).await?, 1),
            Source::Search(search) => (search.next(&mut self.meter).await?, search.depth()),
        };
        let Some(links) = links else {
            // An edge proves that the vertex exists.
            if self.meter.edges == 0 {
                self.snapshot.require_vertex(&self.start).await?;
            }
            return Ok(None);
        };
        self.meter.step = format!("hop {depth}");
        let neighbors = links.into_iter().map(|link| Neighbor {
            id: link.far().to_owned(),
            depth,
            edge: link.edge,
            vertex: None,
        });
        let mut neighbors: Vec<Neighbor> = neighbors.collect();
        if self.needs_vertices {
            let ids = neighbors.iter().map(|neighbor| neighbor.id.clone()).collect();
            let vertices = self.snapshot.fetch(ids, self.filter.clone(), &mut self.meter).await?;
            // Parallel edges repeat a vertex.
            self.meter.check_memory(
                neighbors.iter().filter_map(|n| vertices.get(&n.id)).map(Vertex::bytes).sum(),
            )?;
            neighbors.iter_mut().for_each(|neighbor| neighbor.vertex = vertices.get(&neighbor.id).cloned());
            neighbors.retain(|neighbor| neighbor.vertex.is_some());
        }
        Ok(Some(neighbors))
    }

    /// Returns all remaining neighbors, which count against the memory budget.
    pub async fn all(self) -> Result<Vec<Neighbor>, GraphError> {
        self.first(usize::MAX).await
    }

    /// Like [`Neighbors::all`], but stops after `limit` neighbors.
    pub async fn first(mut self, limit: usize) -> Result<Vec<Neighbor>, GraphError> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        while all.len() < limit
            && let Some(mut page) = self.next_page().await?
        {
            page.truncate(limit - all.len());
            bytes += page.iter().map(Neighbor::bytes).sum::<usize>();
            self.meter.check_memory(bytes)?;
            all.extend(page);
        }
        Ok(all)
    }
}

impl Neighbor {
    /// The approximate memory that the neighbor uses.
    pub fn bytes(&self) -> usize {
        self.id.len() + self.edge.bytes() + self.vertex.as_ref().map_or(0, Vertex::bytes)
    }
}
