//! Extends a set of partial matches by the vertices of a lookup, or by one edge, a bounded batch at a time.
//!
//! A join reads each vertex or adjacency list once, however many of its matches need it, and combines the result with
//! those matches. It holds one page of that result, so a vertex of any degree needs bounded memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{BATCH_MATCHES, Context};
use crate::cypher::evaluate::{Scope, property};
use crate::cypher::plan::{Access, Leg, Step};
use crate::cypher::value::{Match, Value, row_bytes};
use crate::edges::{EdgeCursor, Origin};
use crate::element::{Edge, Vertex};
use crate::error::GraphError;
use crate::search::Search;
use crate::vertices::{Lookup, VertexCursor};

/// Up to this many edges from one vertex to known others are read one by one. For more, the whole list is cheaper.
const POINT_READS_MAX: usize = 16;

/// What a match and an arrival have in common: the value of a lookup's key, or the IDs of the vertices at which an edge
/// must start and end. A part that does not matter is null.
type Key = (Value, Value);

enum Source {
    /// The remaining lookups, and the one in progress.
    Vertices(Vec<Lookup>, Option<Box<VertexCursor>>),
    /// The IDs of vertices that need not be read, until they have been returned.
    Implied(Option<Vec<String>>),
    Edges(Box<EdgeCursor>),
    /// The vertices from which to search, and the search in progress.
    Searches(Vec<String>, Option<Box<Search>>),
}

/// A vertex that continues the matches that have this key.
struct Arrival {
    key: Key,
    vertex: Value,
    edge: Option<Arc<Edge>>,
}

pub(super) struct Join {
    matches: BTreeMap<Key, Vec<Match>>,
    source: Source,
    page: std::vec::IntoIter<Arrival>,
    /// How many matches the first arrival of the page has been joined with.
    joined: usize,
}

impl Match {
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

/// A vertex of which only the ID is known.
fn unread_vertex(id: &str) -> Value {
    Value::Vertex(Arc::new(Vertex::new(id)))
}

impl Join {
    /// `depth` is the number of edges that the matches have followed in this step.
    pub fn new(step: &Step, depth: u32, all: Vec<Match>, context: &Context) -> Result<Join, GraphError> {
        let mut matches: BTreeMap<Key, Vec<Match>> = BTreeMap::new();
        for found in all {
            let key = match &step.access {
                Access::Lookup(start) => match &start.key {
                    Some((_, key)) => match Scope::of(&found.slots, &context.meter).evaluate(key)? {
                        Value::Null => continue,
                        value => (value, Value::Null),
                    },
                    None => Key::default(),
                },
                _ => {
                    let leg = step.leg().expect("a join has a lookup or a leg");
                    let origin = found.id(if depth == 0 { leg.from } else { step.to });
                    (origin.into(), leg.target.map(|slot| Value::from(found.id(slot))).unwrap_or_default())
                }
            };
            matches.entry(key).or_default().push(found);
        }
        let id = |value: &Value| if let Value::Text(id) = value { Some(id.to_string()) } else { None };
        let origins = || matches.keys().filter_map(|(from, to)| Some((id(from)?, id(to))));
        let source = match &step.access {
            Access::Lookup(start) => match start.implied_ids.clone() {
                Some(ids) => Source::Implied(Some(ids)),
                None => {
                    let keys: Vec<&Value> = matches.keys().map(|(key, _)| key).collect();
                    Source::Vertices(start.lookups(&keys, &context.snapshot), None)
                }
            },
            Access::Expand(leg) => {
                let cursor = context.snapshot.edge_cursor(lists(origins().collect(), leg), &leg.selection)?;
                Source::Edges(Box::new(cursor.with_properties(leg.needs_properties)))
            }
            _ => Source::Searches(origins().rev().map(|(from, _)| from).collect(), None),
        };
        Ok(Join { matches, source, page: Vec::new().into_iter(), joined: 0 })
    }

    /// The memory in addition to that of the matches.
    pub fn bytes(&self) -> usize {
        if let Source::Searches(_, Some(search)) = &self.source { search.bytes() } else { 0 }
    }

    /// Returns the next batch of extended matches, which may be empty, or `None` at the end.
    pub async fn next(
        &mut self,
        step: &Step,
        context: &mut Context,
    ) -> Result<Option<Vec<Match>>, GraphError> {
        if self.page.as_slice().is_empty() {
            let Some(page) = self.source.next(step, context).await? else { return Ok(None) };
            self.page = page.into_iter();
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(arrival) = self.page.as_slice().first() {
            for found in self.matches.get(&arrival.key).map_or(&[][..], |all| &all[self.joined..]) {
                if batch.len() >= BATCH_MATCHES || bytes > context.batch_max_bytes() {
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

/// The adjacency lists, or the parts of them, that hold the edges between these sorted pairs of vertices.
fn lists(pairs: Vec<Origin>, leg: &Leg) -> Vec<Origin> {
    if leg.target.is_none() {
        return pairs;
    }
    let lists = pairs.chunk_by(|a, b| a.0 == b.0).flat_map(|targets| {
        match leg.selection.types.is_empty() || targets.len() > POINT_READS_MAX {
            true => vec![(targets[0].0.clone(), None)],
            false => targets.to_vec(),
        }
    });
    lists.collect()
}

impl Source {
    async fn next(&mut self, step: &Step, context: &mut Context) -> Result<Option<Vec<Arrival>>, GraphError> {
        match self {
            Source::Vertices(lookups, current) => {
                let mut cursor = match current.take() {
                    Some(cursor) => cursor,
                    None => match lookups.pop() {
                        Some(lookup) => Box::new(context.snapshot.vertex_cursor(lookup, step.needs_vertex)),
                        None => return Ok(None),
                    },
                };
                let Access::Lookup(start) = &step.access else {
                    unreachable!("only a lookup reads vertices")
                };
                let Some(page) = cursor.next(&mut context.meter).await? else {
                    context.has_scanned |= start.cheapest().is_scan();
                    return Ok(Some(Vec::new()));
                };
                *current = Some(cursor);
                let key = start.key.as_ref();
                let mut arrivals = Vec::with_capacity(page.len());
                for vertex in page {
                    context.evidence.add_vertex(&vertex);
                    let vertex = Value::Vertex(Arc::new(vertex));
                    let value = key.map(|(name, _)| property(&vertex, name)).transpose()?;
                    arrivals.push(Arrival {
                        key: (value.unwrap_or_default(), Value::Null),
                        vertex,
                        edge: None,
                    });
                }
                Ok(Some(arrivals))
            }
            Source::Implied(ids) => Ok(ids.take().map(|ids| {
                let arrive =
                    |id: &String| Arrival { key: Key::default(), vertex: unread_vertex(id), edge: None };
                ids.iter().map(arrive).collect()
            })),
            Source::Edges(cursor) => {
                let Some(page) = cursor.next(&mut context.meter).await? else { return Ok(None) };
                let has_target = step.leg().is_some_and(|leg| leg.target.is_some());
                page.iter().for_each(|link| context.evidence.add_edge(&link.edge));
                let arrivals = page.into_iter().map(|link| Arrival {
                    key: (link.near().into(), if has_target { link.far().into() } else { Value::Null }),
                    vertex: unread_vertex(link.far()),
                    edge: Some(Arc::new(link.edge)),
                });
                Ok(Some(arrivals.collect()))
            }
            Source::Searches(origins, current) => {
                let leg = step.leg().expect("a search follows a leg");
                let (min, max) = leg.length.expect("a search has a variable length");
                let mut search = match current.take() {
                    Some(search) => search,
                    None => match origins.pop() {
                        Some(origin) => {
                            Box::new(Search::new(&context.snapshot, &origin, &leg.selection, max))
                        }
                        None => return Ok(None),
                    },
                };
                let key: Key = (search.start().into(), Value::Null);
                let arrive = |id: &str| Arrival { key: key.clone(), vertex: unread_vertex(id), edge: None };
                Ok(Some(match search.next(&mut context.meter).await? {
                    Some(links) => {
                        *current = Some(search);
                        links.iter().for_each(|link| context.evidence.add_edge(&link.edge));
                        links.iter().map(|link| arrive(link.far())).collect()
                    }
                    None => Vec::from_iter((min == 0 || search.has_cycle()).then(|| arrive(search.start()))),
                }))
            }
        }
    }
}
