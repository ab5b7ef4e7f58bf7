//! Extends a set of partial matches by one step, a bounded batch at a time.
//!
//! A frame reads each adjacency list once, however many of its matches start there, and joins the result with those
//! matches. It holds one page of that result, so a vertex of any degree needs bounded memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::plan::{Access, Leg, Step};
use super::project::{Row, row_bytes};
use super::value::Value;
use crate::budget::Meter;
use crate::edges::EdgeCursor;
use crate::element::{Edge, Vertex};
use crate::error::GraphError;
use crate::search::Search;
use crate::snapshot::GraphSnapshot;
use crate::vertices::VertexCursor;

/// The maximum number of matches in a batch.
const BATCH_MATCHES: usize = 1024;

/// A partial match, and the number of paths that it stands for.
#[derive(Clone)]
pub(super) struct Match {
    pub slots: Row,
    pub weight: u64,
}

enum Source {
    Vertices(VertexCursor),
    /// The IDs of vertices that need not be read, until they have been returned.
    Implied(Option<Vec<String>>),
    Edges(EdgeCursor),
    /// The vertices from which to search, and the search in progress.
    Searches(Vec<String>, Option<Box<Search>>),
}

/// A vertex that continues the matches that are at `origin`.
struct Arrival {
    origin: String,
    vertex: Value,
    edge: Option<Arc<Edge>>,
}

pub(super) struct Frame {
    pub step: usize,
    /// The number of edges that the matches have followed in this step.
    pub depth: u32,
    /// The matches by the ID of the vertex from which they continue. A lookup continues all matches, under "".
    matches: BTreeMap<String, Vec<Match>>,
    match_bytes: usize,
    source: Source,
    page: std::vec::IntoIter<Arrival>,
    /// How many matches the first arrival of the page has been joined with.
    joined: usize,
}

impl Match {
    /// The ID of the vertex in a slot that is bound.
    pub fn id(&self, slot: usize) -> &str {
        match &self.slots[slot] {
            Value::Vertex(vertex) => &vertex.id,
            _ => unreachable!("the plan keeps a vertex while a later step needs it"),
        }
    }

    /// The edges in a slot.
    pub fn edges(&self, slot: usize) -> impl Iterator<Item = &Arc<Edge>> {
        let values = match &self.slots[slot] {
            Value::List(edges) => &edges[..],
            single => std::slice::from_ref(single),
        };
        values.iter().filter_map(|value| if let Value::Edge(edge) = value { Some(edge) } else { None })
    }

    /// Returns the match that continues with this arrival, unless that would repeat an edge.
    fn extended(&self, step: &Step, arrival: &Arrival) -> Option<Match> {
        let edges = step.leg().zip(arrival.edge.as_ref());
        if let Some((leg, edge)) = edges {
            let mut used = leg.distinct_from.iter().chain([&leg.edges]).flat_map(|slot| self.edges(*slot));
            if used.any(|other| other.id == edge.id) {
                return None;
            }
        }
        let mut extended = self.clone();
        extended.slots[step.to] = arrival.vertex.clone();
        if let Some((leg, edge)) = edges {
            extended.slots[leg.edges] = self.edges_with(leg, edge);
        }
        Some(extended)
    }

    /// A list of edges is kept in the order of the pattern.
    fn edges_with(&self, leg: &Leg, edge: &Arc<Edge>) -> Value {
        if leg.length.is_none() {
            return Value::Edge(edge.clone());
        }
        let mut edges: Vec<Value> = self.edges(leg.edges).cloned().map(Value::Edge).collect();
        edges.insert(if leg.is_reversed { 0 } else { edges.len() }, Value::Edge(edge.clone()));
        Value::List(edges.into())
    }
}

pub(super) fn batch_bytes(matches: &[Match]) -> usize {
    matches.iter().map(|found| row_bytes(&found.slots)).sum()
}

/// A vertex of which only the ID is known.
pub(super) fn unread_vertex(id: &str) -> Value {
    Value::Vertex(Arc::new(Vertex::new(id)))
}

impl Frame {
    pub fn new(
        snapshot: &GraphSnapshot,
        steps: &[Step],
        step: usize,
        depth: u32,
        all: Vec<Match>,
    ) -> Result<Frame, GraphError> {
        let (planned, match_bytes) = (&steps[step], batch_bytes(&all));
        let origin = planned.leg().map(|leg| if depth == 0 { leg.from } else { planned.to });
        let mut matches: BTreeMap<String, Vec<Match>> = BTreeMap::new();
        for found in all {
            matches.entry(origin.map_or("", |slot| found.id(slot)).to_owned()).or_default().push(found);
        }
        let origins = matches.keys().cloned();
        let source = match &planned.access {
            Access::Lookup(lookup) => match planned.is_implied.then(|| lookup.plain_ids()).flatten() {
                Some(ids) => Source::Implied(Some(ids)),
                None => Source::Vertices(snapshot.vertex_cursor(lookup.clone(), planned.needs_vertex)),
            },
            Access::Expand(leg) => {
                let cursor = snapshot.edge_cursor(origins.map(|id| (id, None)).collect(), &leg.selection)?;
                Source::Edges(cursor.with_properties(leg.needs_properties))
            }
            Access::Reach(_) => Source::Searches(origins.rev().collect(), None),
        };
        Ok(Frame { step, depth, matches, match_bytes, source, page: Vec::new().into_iter(), joined: 0 })
    }

    pub fn bytes(&self) -> usize {
        match &self.source {
            Source::Searches(_, Some(search)) => self.match_bytes + search.bytes(),
            _ => self.match_bytes,
        }
    }

    /// Returns the next batch of extended matches, which may be empty, or `None` at the end.
    pub async fn next(
        &mut self,
        snapshot: &GraphSnapshot,
        step: &Step,
        meter: &mut Meter,
    ) -> Result<Option<Vec<Match>>, GraphError> {
        if self.page.as_slice().is_empty() {
            let Some(page) = self.source.next(snapshot, step, meter).await? else { return Ok(None) };
            self.page = page.into_iter();
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(arrival) = self.page.as_slice().first() {
            for found in &self.matches[&arrival.origin][self.joined..] {
                if batch.len() >= BATCH_MATCHES || bytes > meter.max_bytes() / 64 {
                    return Ok(Some(batch));
                }
                self.joined += 1;
                if let Some(extended) = found.extended(step, arrival) {
                    bytes += row_bytes(&extended.slots);
                    batch.push(extended);
                }
            }
            self.page.next();
            self.joined = 0;
        }
        Ok(Some(batch))
    }
}

impl Source {
    async fn next(
        &mut self,
        snapshot: &GraphSnapshot,
        step: &Step,
        meter: &mut Meter,
    ) -> Result<Option<Vec<Arrival>>, GraphError> {
        match self {
            Source::Vertices(cursor) => Ok(cursor.next(meter).await?.map(|page| {
                let arrive = |vertex| Arrival {
                    origin: String::new(),
                    vertex: Value::Vertex(Arc::new(vertex)),
                    edge: None,
                };
                page.into_iter().map(arrive).collect()
            })),
            Source::Implied(ids) => Ok(ids.take().map(|ids| {
                let arrive =
                    |id: &String| Arrival { origin: String::new(), vertex: unread_vertex(id), edge: None };
                ids.iter().map(arrive).collect()
            })),
            Source::Edges(cursor) => Ok(cursor.next(meter).await?.map(|page| {
                let arrivals = page.into_iter().map(|link| Arrival {
                    origin: link.near().to_owned(),
                    vertex: unread_vertex(link.far()),
                    edge: Some(Arc::new(link.edge)),
                });
                arrivals.collect()
            })),
            Source::Searches(origins, current) => {
                let leg = step.leg().expect("a search follows a leg");
                let (min, max) = leg.length.expect("a search has a variable length");
                let mut search = match current.take() {
                    Some(search) => search,
                    None => match origins.pop() {
                        Some(origin) => Box::new(Search::new(snapshot, &origin, &leg.selection, max)),
                        None => return Ok(None),
                    },
                };
                let origin = search.start().to_owned();
                let arrive =
                    |id: &str| Arrival { origin: origin.clone(), vertex: unread_vertex(id), edge: None };
                Ok(Some(match search.next(meter).await? {
                    Some(links) => {
                        *current = Some(search);
                        links.iter().map(|link| arrive(link.far())).collect()
                    }
                    None => Vec::from_iter((min == 0 || search.has_cycle()).then(|| arrive(&origin))),
                }))
            }
        }
    }
}
