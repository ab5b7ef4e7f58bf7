//! Random writes and reads of a graph, compared with an in-memory model that enumerates every path.

mod queries;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_graph::{
    Deletion, Direction, Edge, EdgeId, EdgeSelection, Element, Filter, Graph, GraphError, GraphSnapshot,
    Properties, Vertex,
};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::for_first;
use serde_json::json;
use tokio::time::sleep;

use super::{PREFIX, assert_consistent, cypher, start};

const VERTICES: u64 = 9;
/// The round in which the graph gets an index.
const INDEX_ROUND: usize = 6;
const TYPES: [&str; 2] = ["plain", "ordered"];
const LABELS: [&str; 2] = ["x", "y"];
const DIRECTIONS: [Direction; 3] = [Direction::Out, Direction::In, Direction::Both];

struct Model {
    rng: Rng,
    vertices: BTreeMap<String, Vertex>,
    edges: BTreeMap<EdgeId, Edge>,
}

/// A hop of a pattern: its edges, and the minimum and maximum number of them.
struct Hop {
    direction: Direction,
    types: Vec<&'static str>,
    weight: Option<u64>,
    length: Option<(usize, usize)>,
}

/// A path as its vertices at the ends of the hops, and its edges.
type Walk<'m> = (Vec<&'m str>, Vec<&'m Edge>);

fn sorted<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort();
    items
}

fn sorted_rows(rows: &serde_json::Value) -> Vec<String> {
    sorted(rows.as_array().unwrap().iter().map(ToString::to_string))
}

impl Hop {
    fn selection(&self) -> EdgeSelection {
        let filter = self.weight.map(|weight| Filter::parse(&format!("w = {weight}")).unwrap());
        EdgeSelection { filter, ..EdgeSelection::new(self.direction, &self.types) }
    }

    fn pattern(&self) -> String {
        let types = if self.types.is_empty() { String::new() } else { format!(":{}", self.types.join("|")) };
        let length = self.length.map(|(min, max)| format!("*{min}..{max}")).unwrap_or_default();
        let weight = self.weight.map(|weight| format!(" {{w: {weight}}}")).unwrap_or_default();
        let left = if self.direction == Direction::In { "<" } else { "" };
        let right = if self.direction == Direction::Out { ">" } else { "" };
        format!("{left}-[{types}{length}{weight}]-{right}")
    }
}

impl Model {
    fn pick<T: Clone>(&self, items: &[T]) -> T {
        items[self.rng.between(0, items.len() as u64) as usize].clone()
    }

    fn one_in(&self, n: u64) -> bool {
        self.rng.between(0, n) == 0
    }

    fn random_id(&self) -> String {
        format!("v{}", self.rng.between(0, VERTICES))
    }

    fn random_vertex(&self) -> Vertex {
        Vertex::new(self.random_id()).labeled(self.pick(&LABELS)).with("n", self.rng.between(0, 4))
    }

    fn random_edge(&self) -> Edge {
        let mut edge = Edge::new(self.random_id(), self.pick(&TYPES), self.random_id());
        edge.id.rank = u64::from(self.one_in(4));
        if self.one_in(5) { edge } else { edge.with("w", self.rng.between(0, 3)) }
    }

    fn random_hop(&self) -> Hop {
        Hop {
            direction: self.pick(&DIRECTIONS),
            types: TYPES.into_iter().filter(|_| self.one_in(2)).collect(),
            weight: self.one_in(5).then(|| self.rng.between(0, 3)),
            length: self.one_in(2).then(|| self.pick(&[(0, 1), (1, 2), (1, 3), (2, 2), (0, 0)])),
        }
    }

    fn has_ends(&self, edge: &Edge) -> bool {
        self.vertices.contains_key(&edge.id.from) && self.vertices.contains_key(&edge.id.to)
    }

    async fn write(&mut self, graph: &Graph) {
        let (vertex, mut edge) = (self.random_vertex(), self.random_edge());
        match self.rng.between(0, 16) {
            0..2 => {
                graph.put_vertex(&vertex).await.unwrap();
                self.vertices.insert(vertex.id.clone(), vertex);
            }
            2 => {
                let batch: Vec<_> = (0..8).map(|_| self.random_vertex()).collect();
                graph.put_vertices(&batch).await.unwrap();
                self.vertices.extend(batch.into_iter().map(|vertex| (vertex.id.clone(), vertex)));
            }
            3 => {
                let changes =
                    Properties::from_iter([("n".to_owned(), json!(null)), ("m".to_owned(), json!(0.1))]);
                let expected = self.vertices.get_mut(&vertex.id).map(|known| {
                    known.properties = Properties::from_iter([("m".to_owned(), json!(0.1))]);
                    known.clone()
                });
                assert_eq!(graph.update_vertex(&vertex.id, &changes).await.ok(), expected);
            }
            4..6 => {
                let expected = if self.vertices.remove(&vertex.id).is_some() {
                    Deletion::Done
                } else {
                    Deletion::Absent
                };
                assert_eq!(graph.delete_vertex(&vertex.id).await.unwrap(), expected);
                self.edges.retain(|id, _| id.from != vertex.id && id.to != vertex.id);
            }
            6..8 => {
                let id = self.edges.range(edge.id.clone()..).next().map_or(edge.id, |(id, _)| id.clone());
                let (existed, known) = (graph.delete_edge(&id).await.unwrap(), self.edges.remove(&id));
                assert!(existed == known.is_some() || known.is_some_and(|edge| edge.expires_at_ms.is_some()));
            }
            8 => {
                let batch: Vec<_> =
                    (0..6).map(|_| self.random_edge()).filter(|edge| self.has_ends(edge)).collect();
                graph.put_edges(&batch).await.unwrap();
                self.edges.extend(batch.into_iter().map(|edge| (edge.id.clone(), edge)));
            }
            9 if self.has_ends(&edge) => {
                graph.put_edge_for(&edge, Duration::from_secs(3)).await.unwrap();
                edge.expires_at_ms =
                    graph.snapshot().await.unwrap().edge(&edge.id).await.unwrap().unwrap().expires_at_ms;
                assert!(edge.expires_at_ms.is_some());
                self.edges.insert(edge.id.clone(), edge);
            }
            _ => match graph.put_edge(&edge).await {
                Ok(()) if self.has_ends(&edge) => _ = self.edges.insert(edge.id.clone(), edge),
                Err(GraphError::NoVertex(id)) if !self.vertices.contains_key(&id) => {}
                other => panic!("{edge:?}: {other:?}"),
            },
        }
    }

    /// The edges of a vertex that a hop can follow, each with its other end.
    fn follow<'m>(&'m self, id: &str, hop: &Hop) -> Vec<(&'m str, &'m Edge)> {
        let matching = self.edges.values().filter(|edge| {
            let is_incident = (edge.id.from == id && hop.direction != Direction::In)
                || (edge.id.to == id && hop.direction != Direction::Out);
            is_incident
                && (hop.types.is_empty() || hop.types.contains(&edge.id.edge_type.as_str()))
                && hop.weight.is_none_or(|weight| edge.properties.get("w") == Some(&json!(weight)))
        });
        matching.map(|edge| (edge.id.other_end(id), edge)).collect()
    }

    fn distances<'m>(&'m self, start: &'m str, hop: &Hop) -> BTreeMap<&'m str, u32> {
        let mut distances = BTreeMap::from([(start, 0)]);
        for depth in 1..=VERTICES as u32 {
            for (id, _) in distances.clone() {
                self.follow(id, hop)
                    .into_iter()
                    .for_each(|(far, _)| _ = distances.entry(far).or_insert(depth));
            }
        }
        distances
    }

    fn extend<'m>(
        &'m self,
        walk: &Walk<'m>,
        at: &'m str,
        hop: &Hop,
        depth: usize,
        found: &mut Vec<Walk<'m>>,
    ) {
        let (min, max) = hop.length.unwrap_or((1, 1));
        if depth >= min {
            found.push(([&walk.0[..], &[at]].concat(), walk.1.clone()));
        }
        for (far, edge) in
            self.follow(at, hop).into_iter().filter(|(_, edge)| depth < max && !walk.1.contains(edge))
        {
            self.extend(&(walk.0.clone(), [&walk.1[..], &[edge]].concat()), far, hop, depth + 1, found);
        }
    }

    async fn compare_contents(&self, snapshot: &GraphSnapshot, is_indexed: bool) {
        let (mut vertices, mut edges) = (Vec::new(), BTreeMap::new());
        for element in snapshot.elements().try_collect::<Vec<_>>().await.unwrap() {
            match element {
                Element::Vertex(vertex) => vertices.push(vertex),
                Element::Edge(edge) => _ = edges.insert(edge.id.clone(), edge),
            }
        }
        assert_eq!((&vertices, &edges), (&self.vertices.values().cloned().collect(), &self.edges));
        let stats = snapshot.stats().await.unwrap();
        assert_eq!((stats.vertices, stats.edges), (vertices.len() as u64, edges.len() as u64));
        for degree in stats.highest_degrees {
            assert_eq!(degree.incoming, edges.keys().filter(|id| id.to == degree.id).count() as u64);
        }
        assert_eq!(snapshot.find(None).await.unwrap().all().await.unwrap(), vertices);
        let filter = Filter::label("x").and(Filter::parse("n >= 1 AND id <> 'v2'").unwrap());
        vertices.retain(|vertex| {
            let n = vertex.properties.get("n").and_then(serde_json::Value::as_u64);
            vertex.label.as_deref() == Some("x") && n >= Some(1) && vertex.id != "v2"
        });
        let search = snapshot.find(Some(filter)).await.unwrap();
        assert_eq!(search.scans_all_vertices(), !is_indexed);
        let mut found = search.all().await.unwrap();
        // A scan returns the vertices in order, but an index lookup reads the shards in parallel.
        if is_indexed {
            found.sort_by(|a, b| a.id.cmp(&b.id));
        }
        assert_eq!(found, vertices);
    }

    async fn compare_traversals(&self, snapshot: &GraphSnapshot) {
        let (id, other, hop, depth) =
            (self.random_id(), self.random_id(), self.random_hop(), self.pick(&[1, 2, 5]));
        let (selection, context) = (hop.selection(), format!("{id}{}", hop.pattern()));
        let neighbors = snapshot.neighbors(&id, &selection).unwrap().with_vertices(None).all().await;
        if !self.vertices.contains_key(&id) {
            return assert!(matches!(neighbors, Err(GraphError::NoVertex(_))), "{context}: {neighbors:?}");
        }
        let found = neighbors.unwrap().into_iter().map(|found| (found.edge.id, found.vertex.unwrap().id));
        let expected =
            sorted(self.follow(&id, &hop).into_iter().map(|(far, edge)| (edge.id.clone(), far.to_owned())));
        assert_eq!(sorted(found), expected, "{context}");
        assert_eq!(snapshot.count_edges(&id, &selection).await.unwrap(), expected.len() as u64, "{context}");

        let distances = self.distances(&id, &hop);
        let reached = snapshot.traverse(&id, &selection, depth).unwrap().all().await.unwrap();
        let expected = distances.iter().map(|(id, at)| (*id, *at)).filter(|(_, at)| (1..=depth).contains(at));
        assert_eq!(
            sorted(reached.iter().map(|found| (&found.id[..], found.depth))),
            sorted(expected),
            "{context}"
        );

        if self.vertices.contains_key(&other) {
            let path = snapshot.shortest_path(&id, &other, &selection, depth).await.unwrap();
            let expected = distances.get(other.as_str()).copied().filter(|distance| *distance <= depth);
            assert_eq!(path.as_ref().map(|path| path.edges.len() as u32), expected, "{context}{other}");
            for (ends, edge) in path.iter().flat_map(|path| path.vertices.windows(2).zip(&path.edges)) {
                assert!(
                    self.follow(&ends[0].id, &hop).contains(&(ends[1].id.as_str(), edge)),
                    "{context}{other}"
                );
            }
            let pattern = Hop { length: Some((0, depth as usize)), ..hop }.pattern();
            let text = format!(
                "MATCH p = shortestPath(({{id: '{id}'}}){pattern}({{id: '{other}'}})) RETURN length(p)"
            );
            assert_eq!(
                cypher(snapshot, &text).await,
                json!(Vec::from_iter(expected.map(|length| [length]))),
                "{text}"
            );
        }

        let hop = Hop {
            direction: self.pick(&DIRECTIONS[..2]),
            types: vec!["ordered"],
            weight: None,
            length: None,
        };
        let weight = |edge: &Edge| edge.properties.get("w").and_then(serde_json::Value::as_u64);
        let newest = snapshot.neighbors(&id, &hop.selection().newest(2)).unwrap().all().await.unwrap();
        let expected =
            sorted(self.follow(&id, &hop).into_iter().map(|(_, edge)| weight(edge))).into_iter().rev();
        assert_eq!(
            Vec::from_iter(newest.iter().map(|found| weight(&found.edge))),
            Vec::from_iter(expected.take(2))
        );
    }

    async fn compare_cypher(&self, snapshot: &GraphSnapshot) {
        let hops: Vec<Hop> = (0..self.pick(&[1, 1, 2, 2, 3])).map(|_| self.random_hop()).collect();
        let longest: usize = hops.iter().map(|hop| hop.length.map_or(1, |(_, max)| max)).sum();
        if longest > 4 {
            return;
        }
        let mut walks: Vec<Walk<'_>> =
            self.vertices.keys().map(|id| (vec![id.as_str()], Vec::new())).collect();
        let mut chain = "(a0)".to_owned();
        for (index, hop) in hops.iter().enumerate() {
            for walk in std::mem::take(&mut walks) {
                self.extend(&walk, walk.0[index], hop, 0, &mut walks);
            }
            chain += &format!("{}(a{})", hop.pattern(), index + 1);
        }
        let (at, last, id, probe) = (
            self.rng.between(0, hops.len() as u64 + 1) as usize,
            hops.len(),
            self.random_id(),
            self.random_hop(),
        );
        let probe = Hop { length: None, ..probe };
        let condition = match self.rng.between(0, 5) {
            0 => {
                walks.retain(|walk| walk.0[at] == id);
                format!("id(a{at}) = '{id}'")
            }
            1 => {
                walks.retain(|walk| self.vertices[walk.0[at]].label.as_deref() == Some("y"));
                format!("a{at}:y")
            }
            2 => {
                walks.retain(|walk| {
                    self.follow(walk.0[0], &probe).iter().all(|(far, _)| *far != walk.0[last])
                });
                format!("NOT (a0){}(a{last})", probe.pattern())
            }
            3 => {
                walks.retain(|walk| walk.0[0] == walk.0[last]);
                format!("a0 = a{last}")
            }
            _ => "true".to_owned(),
        };
        let ends: BTreeSet<_> = walks.iter().map(|walk| (walk.0[0], walk.0[last])).collect();
        let paths = walks.iter().map(|walk| json!([walk.0[0], walk.1]));
        for (path, result, expected) in [
            ("", "count(*)".to_owned(), json!([[walks.len()]])),
            ("", format!("DISTINCT a0.id, a{last}.id"), json!(ends)),
            ("p = ", "nodes(p)[0].id, relationships(p)".to_owned(), json!(Vec::from_iter(paths))),
        ] {
            let text = format!("MATCH {path}{chain} WHERE {condition} RETURN {result}");
            if path.is_empty() || walks.len() < 500 {
                let found = cypher(snapshot, &text).await;
                assert_eq!(sorted_rows(&found), sorted_rows(&expected), "{text} on {:?}", self.edges.keys());
            }
        }
    }
}

#[test]
fn a_graph_matches_the_model() {
    for_first("a_graph_matches_the_model", 0..2, |world| async move {
        let (client, graph) = start(&world, 3).await;
        let mut model = Model { rng: world.rng.fork(), vertices: BTreeMap::new(), edges: BTreeMap::new() };
        let mut most_edges = 0;
        for round in 0..12 {
            if round == INDEX_ROUND {
                let indexed = json!({ "title": "g", "x-prefix": PREFIX, "x-graph": {
                    "open": true,
                    "vertices": { "x": { "properties": { "n": { "type": "integer", "x-index": true } } } },
                    "edges": { "ordered": { "x-order-by": "w" } },
                } });
                client.apply_schema(&indexed.to_string()).await.unwrap();
            }
            for _ in 0..12 {
                model.write(&graph).await;
            }
            sleep(world.random_duration_ms(0, 2000)).await;
            let snapshot = graph.snapshot().await.unwrap();
            model.edges.retain(|_, edge| edge.expires_at_ms.is_none_or(|end_ms| end_ms > snapshot.at().ms()));
            most_edges = most_edges.max(model.edges.len());
            // The snapshot must not see this vertex.
            graph.put_vertex(&Vertex::new("later")).await.unwrap();
            model.compare_contents(&snapshot, round >= INDEX_ROUND).await;
            for _ in 0..6 {
                model.compare_traversals(&snapshot).await;
                model.compare_cypher(&snapshot).await;
                model.compare_clauses(&snapshot).await;
            }
            assert_eq!(graph.delete_vertex("later").await.unwrap(), Deletion::Done);
        }
        assert!(most_edges > 5, "the graph is too small to test anything");
        assert_consistent(&graph).await;
    });
}
