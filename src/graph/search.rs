//! Breadth-first search with a visited set, and shortest paths by searching from both ends.
//!
//! A search reads the edges of each vertex at most once, so its cost does not depend on the number of paths.

use std::collections::HashMap;

use crate::budget::Meter;
use crate::edges::{EdgeCursor, EdgeSelection, Link};
use crate::element::{Direction, Edge, OVERHEAD_BYTES, Path, Vertex, validate_id};
use crate::error::GraphError;
use crate::snapshot::GraphSnapshot;

#[derive(Clone, Copy)]
struct Visit {
    depth: u32,
    /// Identifies the neighbor of the start through which the search came here.
    branch: usize,
}

pub(crate) struct Search {
    snapshot: GraphSnapshot,
    start: String,
    selection: EdgeSelection,
    max_depth: u32,
    /// The distance of the vertices that the current level discovers.
    depth: u32,
    visited: HashMap<String, Visit>,
    /// The vertices whose edges the next level reads.
    frontier: Vec<String>,
    level: Option<EdgeCursor>,
    has_cycle: bool,
    bytes: usize,
}

impl Search {
    pub fn new(snapshot: &GraphSnapshot, start: &str, selection: &EdgeSelection, max_depth: u32) -> Search {
        Search {
            snapshot: snapshot.clone(),
            start: start.to_owned(),
            selection: selection.clone(),
            max_depth,
            depth: 0,
            visited: HashMap::from([(start.to_owned(), Visit { depth: 0, branch: 0 })]),
            frontier: vec![start.to_owned()],
            level: None,
            has_cycle: false,
            bytes: 0,
        }
    }

    pub fn start(&self) -> &str {
        &self.start
    }

    /// The distance of the vertices that were returned last.
    pub fn depth(&self) -> u32 {
        self.depth
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a path within the maximum depth returns to the start without repeating an edge.
    pub fn has_cycle(&self) -> bool {
        self.has_cycle
    }

    /// Returns the edges that lead to the next new vertices, or `None` at the end.
    pub async fn next(&mut self, meter: &mut Meter) -> Result<Option<Vec<Link>>, GraphError> {
        loop {
            if let Some(links) = self.next_in_level(meter).await? {
                return Ok(Some(links));
            }
            if !self.start_level()? {
                return Ok(None);
            }
        }
    }

    /// Returns false if the search is complete.
    fn start_level(&mut self) -> Result<bool, GraphError> {
        if self.frontier.is_empty() || self.depth == self.max_depth {
            return Ok(false);
        }
        self.depth += 1;
        self.frontier.sort_unstable();
        let origins = self.frontier.drain(..).map(|id| (id, None)).collect();
        self.level = Some(self.snapshot.edge_cursor(origins, &self.selection)?);
        Ok(true)
    }

    async fn next_in_level(&mut self, meter: &mut Meter) -> Result<Option<Vec<Link>>, GraphError> {
        let Some(level) = &mut self.level else { return Ok(None) };
        let Some(mut links) = level.next(meter).await? else { return Ok(None) };
        links.retain(|link| self.visit(link));
        meter.check_memory(self.bytes)?;
        Ok(Some(links))
    }

    /// Returns whether the link leads to a new vertex.
    fn visit(&mut self, link: &Link) -> bool {
        let near = self.visited[link.near()];
        let Some(far) = self.visited.get(link.far()) else {
            let branch = if near.depth == 0 { self.visited.len() } else { near.branch };
            self.visited.insert(link.far().to_owned(), Visit { depth: self.depth, branch });
            self.frontier.push(link.far().to_owned());
            self.bytes += 2 * (OVERHEAD_BYTES + link.far().len());
            return true;
        };
        self.has_cycle |= match self.selection.direction {
            Direction::Out | Direction::In => far.depth == 0,
            // This may be the edge by which the search left the start. A parallel edge was seen in the first level.
            Direction::Both if far.depth == 0 => near.depth == 0,
            Direction::Both => {
                let length = if near.depth == 0 { 2 } else { near.depth + far.depth + 1 };
                near.branch != far.branch && length <= self.max_depth
            }
        };
        false
    }
}

impl GraphSnapshot {
    /// Returns a path with the fewest edges from one vertex to another, if one has at most `max_edges`.
    pub async fn shortest_path(
        &self,
        from: &str,
        to: &str,
        selection: &EdgeSelection,
        max_edges: u32,
    ) -> Result<Option<Path>, GraphError> {
        if selection.newest.is_some() {
            return Err(GraphError::Invalid(
                "a shortest path cannot be limited to the newest edges".to_owned(),
            ));
        }
        validate_id(from)?;
        validate_id(to)?;
        let (mut meter, mut sides) = (self.meter("the search for a path"), self.sides(from, to, selection));
        let found = meet(&mut sides, max_edges, &mut meter).await;
        // An edge proves that its vertices exist, so most searches need not read their ends.
        let has_edges = sides.map(|side| side.visited.len() > 1);
        let checks_ends = match &found {
            Ok(Some(edges)) => edges.is_empty(),
            Ok(None) => true,
            Err(error) => !matches!(error, GraphError::Client(_)),
        };
        for (id, has_edges) in [from, to].into_iter().zip(has_edges) {
            if checks_ends && !has_edges {
                self.require_vertex(id).await?;
            }
        }
        let Some(edges) = found? else { return Ok(None) };
        let ends = edges.iter().flat_map(|edge| [edge.id.from.clone(), edge.id.to.clone()]);
        let ids = ends.chain([from.to_owned()]).collect();
        let vertices = self.fetch(ids, None, &mut meter).await?;
        Ok(Some(Path::along(from, edges, |id| vertices.get(id).cloned().unwrap_or_else(|| Vertex::new(id)))))
    }

    /// Returns the edges of a shortest path between two vertices that exist.
    pub(crate) async fn connect(
        &self,
        from: &str,
        to: &str,
        selection: &EdgeSelection,
        max_edges: u32,
        meter: &mut Meter,
    ) -> Result<Option<Vec<Edge>>, GraphError> {
        meet(&mut self.sides(from, to, selection), max_edges, meter).await
    }

    /// The searches from both ends of a path.
    fn sides(&self, from: &str, to: &str, selection: &EdgeSelection) -> [Search; 2] {
        let backwards = EdgeSelection { direction: selection.direction.reversed(), ..selection.clone() };
        [Search::new(self, from, selection, u32::MAX), Search::new(self, to, &backwards, u32::MAX)]
    }
}

/// Returns the edges of a shortest path. Each round expands the smaller frontier by a whole level, so the first vertex
/// that both searches have visited is on a shortest path.
async fn meet(
    sides: &mut [Search; 2],
    max_edges: u32,
    meter: &mut Meter,
) -> Result<Option<Vec<Edge>>, GraphError> {
    if sides[0].start == sides[1].start {
        return Ok(Some(Vec::new()));
    }
    let (mut parents, mut bytes) = ([HashMap::new(), HashMap::new()], 0);
    for _ in 0..max_edges {
        let side = usize::from(sides[1].frontier.len() < sides[0].frontier.len());
        if !sides[side].start_level()? {
            break;
        }
        while let Some(links) = sides[side].next_in_level(meter).await? {
            for link in links {
                let id = link.far().to_owned();
                bytes += link.edge.bytes() + id.len();
                parents[side].insert(id.clone(), link.edge);
                if sides[1 - side].visited.contains_key(&id) {
                    let [first, second] = parents.map(|parents| edges_to_start(parents, &id));
                    return Ok(Some(first.into_iter().rev().chain(second).collect()));
                }
            }
            meter.check_memory(bytes + sides[0].bytes + sides[1].bytes)?;
        }
    }
    Ok(None)
}

fn edges_to_start(mut parents: HashMap<String, Edge>, id: &str) -> Vec<Edge> {
    let (mut edges, mut id) = (Vec::new(), id.to_owned());
    while let Some(edge) = parents.remove(&id) {
        id = edge.id.other_end(&id).to_owned();
        edges.push(edge);
    }
    edges
}
