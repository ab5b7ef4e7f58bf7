//! `nomad bench graph`: loads a random graph, measures each kind of operation on it, and runs the LinkBench mix.
//!
//! The mix has the proportions of LinkBench's default workload (Armstrong et al., SIGMOD 2013), and chooses vertices
//! with a Zipf exponent of 0.8. It is not LinkBench itself: all vertices start with the same number of edges.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hdrhistogram::Histogram;
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::bench::zipfian::ExactZipfian;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::graph::OrGraphFail;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::ui::Ui;
use nodenomad_graph::cypher::Query;
use nodenomad_graph::{
    Deletion, Direction, Edge, EdgeId, EdgeSelection, Graph, GraphError, GraphOptions, Properties, Vertex,
};
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;

/// The number of vertices or edges in one batch of the load.
const LOAD_BATCH: u64 = 16_384;
/// The number of adjacency lists that one batched read requests.
const LISTS_PER_QUERY: u64 = 256;
/// LinkBench's limit on the length of a list.
const LIST_MAX: u64 = 10_000;

/// Measure graph writes, reads and the LinkBench mix on a random graph
///
/// Creates a graph, loads it in batches, and then runs each measurement for --seconds. The graph is dropped at the end.
/// After ctrl-C, remove it with nomad graph drop.
#[derive(Clone, Debug, clap::Args)]
pub struct GraphBench {
    /// Number of vertices
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2..=10_000_000))]
    vertices: u64,
    /// Number of outgoing edges per vertex
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    degree: u64,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1024))]
    clients: u64,
    /// Duration of each measurement in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Random seed for the edges and the operations
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Prefix of the graph, which must not exist
    #[arg(long, value_name = "PREFIX", default_value = "/bench/graph/")]
    prefix: String,
    /// Keep the graph
    #[arg(long)]
    keep: bool,
}

#[derive(Clone, Copy)]
enum Operation {
    VertexPut,
    EdgePut,
    EdgeList,
    EdgeLists,
    Path,
    LinkBench,
}

#[derive(Serialize)]
struct Measurement {
    name: &'static str,
    per_s: u64,
    /// The latency of one request, which in a batched measurement covers the whole batch.
    p50_us: u64,
    p99_us: u64,
    errors: u64,
}

struct Tally {
    completed: u64,
    latency_us: Histogram<u64>,
    errors: u64,
    first_error: Option<GraphError>,
}

/// What the clients share.
struct Workload {
    graph: Graph,
    vertices: u64,
    degree: u64,
    seed: u64,
    popularity: ExactZipfian,
    /// The source of new vertex numbers and of edge times.
    sequence: AtomicU64,
}

fn id(number: u64) -> String {
    // Scatters consecutive numbers, as random IDs would be.
    format!("{:08x}", (number as u32).wrapping_mul(0x9e37_79b1))
}

fn vertex(number: u64, version: u64) -> Vertex {
    Vertex::new(id(number)).labeled("item").with("version", version).with("data", "x".repeat(64))
}

impl Tally {
    fn new() -> Tally {
        let latency_us = Histogram::new(3).expect("three digits are a valid precision");
        Tally { completed: 0, latency_us, errors: 0, first_error: None }
    }

    fn record(&mut self, began: Instant, outcome: Result<u64, GraphError>) {
        match outcome {
            Ok(count) => {
                self.completed += count;
                self.latency_us
                    .record(began.elapsed().as_micros() as u64)
                    .expect("the histogram resizes itself");
            }
            Err(error) => {
                self.errors += 1;
                self.first_error.get_or_insert(error);
            }
        }
    }

    fn merge(mut self, other: Tally) -> Tally {
        self.latency_us += other.latency_us;
        let (completed, errors) = (self.completed + other.completed, self.errors + other.errors);
        Tally { completed, errors, first_error: self.first_error.or(other.first_error), ..self }
    }

    fn finish(self, name: &'static str, began: Instant) -> Result<Measurement, Failure> {
        if let Some(error) = self.first_error.filter(|_| self.completed == 0) {
            return Err(error).or_graph_fail(&format!("cannot measure {name}"));
        }
        let per_s = (self.completed as f64 / began.elapsed().as_secs_f64()) as u64;
        let [p50_us, p99_us] = [0.5, 0.99].map(|quantile| self.latency_us.value_at_quantile(quantile));
        Ok(Measurement { name, per_s, p50_us, p99_us, errors: self.errors })
    }
}

impl GraphBench {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, client) = (global.ui(), session::connect(global).await?);
        let options = GraphOptions::default().order_by("link", "time");
        let graph =
            Graph::create(&client, &self.prefix, &options).await.or_graph_fail("cannot create the graph")?;
        let (vertices, degree, seed) = (self.vertices, self.degree, self.seed);
        let (popularity, sequence) = (ExactZipfian::new(vertices, 0.8), AtomicU64::new(vertices));
        let measured = self
            .measure(&ui, Arc::new(Workload { graph, vertices, degree, seed, popularity, sequence }))
            .await;
        if let Ok(measurements) = &measured {
            let row = |of: &Measurement| {
                let [p50, p99] = [of.p50_us, of.p99_us].map(|us| format!("{:.2}", us as f64 / 1000.0));
                vec![of.name.to_owned(), format::count(of.per_s), p50, p99, format::count(of.errors)]
            };
            let header = ["OPERATION", ">PER SECOND", ">P50 MS", ">P99 MS", ">ERRORS"];
            ui.list(measurements, &header, row, |of| format!("{}\t{}", of.name, of.per_s))?;
        }
        if !self.keep {
            Graph::drop_all(&client, &self.prefix, |_| ()).await.or_graph_fail("cannot drop the graph")?;
        }
        measured.map(|_| Exit::Done)
    }

    async fn measure(&self, ui: &Ui, workload: Arc<Workload>) -> Result<Vec<Measurement>, Failure> {
        let (mut measurements, rng) = (Vec::new(), Rng::from_seed(self.seed));
        let loads = [
            ("vertices, batched", None),
            ("edges, batched", Some("follows")),
            ("ordered edges, batched", Some("link")),
        ];
        for (name, edge_type) in loads {
            ui.note(&format!("loading {name}"));
            measurements.push(workload.load(name, edge_type).await?);
        }
        for (name, operation) in [
            ("edge lists, single", Operation::EdgeList),
            ("edge lists, batched", Operation::EdgeLists),
            ("paths of up to 3 edges", Operation::Path),
            ("vertices, single", Operation::VertexPut),
            ("edges, single", Operation::EdgePut),
            ("LinkBench mix", Operation::LinkBench),
        ] {
            ui.note(&format!("measuring {name}"));
            let (began, duration) = (Instant::now(), Duration::from_secs(self.seconds));
            let clients = (0..self.clients)
                .map(|_| Exec::Threads.spawn(workload.clone().run(operation, rng.fork(), began + duration)));
            let tallies =
                join_all(clients).await.into_iter().map(|tally| tally.expect("a panic ends the process"));
            measurements.push(tallies.fold(Tally::new(), Tally::merge).finish(name, began)?);
        }
        Ok(measurements)
    }
}

impl Workload {
    /// The edge in one of a vertex's slots. The load fills the first `degree` slots.
    fn edge(&self, edge_type: &str, from: u64, slot: u64) -> EdgeId {
        let mixed = (((from << 12) | slot) ^ self.seed.rotate_left(40)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        EdgeId::new(id(from), edge_type, id((mixed >> 24) % self.vertices))
    }

    fn timed(&self, id: EdgeId) -> Edge {
        Edge { id, ..Edge::default() }.with("time", self.sequence.fetch_add(1, Ordering::Relaxed))
    }

    async fn load(&self, name: &'static str, edge_type: Option<&str>) -> Result<Measurement, Failure> {
        let total = if edge_type.is_some() { self.vertices * self.degree } else { self.vertices };
        let (mut tally, began) = (Tally::new(), Instant::now());
        for start in (0..total).step_by(LOAD_BATCH as usize) {
            let (numbers, batch_began) = (start..total.min(start + LOAD_BATCH), Instant::now());
            let count = numbers.end - start;
            let written = match edge_type {
                None => self.graph.put_vertices(&numbers.map(|n| vertex(n, 0)).collect::<Vec<_>>()).await,
                Some(name) => {
                    let edges =
                        numbers.map(|n| self.timed(self.edge(name, n / self.degree, n % self.degree)));
                    self.graph.put_edges(&edges.collect::<Vec<_>>()).await
                }
            };
            written.or_graph_fail("cannot load the graph")?;
            tally.record(batch_began, Ok(count));
        }
        tally.finish(name, began)
    }

    async fn run(self: Arc<Self>, operation: Operation, rng: Rng, end: Instant) -> Tally {
        let mut tally = Tally::new();
        while Instant::now() < end {
            let began = Instant::now();
            tally.record(began, self.execute(operation, &rng).await);
        }
        tally
    }

    /// Returns the number of operations that the request stands for.
    async fn execute(&self, operation: Operation, rng: &Rng) -> Result<u64, GraphError> {
        let (graph, any) = (&self.graph, || rng.between(0, self.vertices));
        let follows = EdgeSelection::new(Direction::Out, &["follows"]);
        match operation {
            Operation::VertexPut => graph.put_vertex(&vertex(any(), 1)).await?,
            Operation::EdgePut => graph.put_edge(&Edge::new(id(any()), "follows", id(any()))).await?,
            Operation::EdgeList => _ = graph.snapshot().await?.neighbors(&id(any()), &follows)?.all().await?,
            Operation::Path => {
                _ = graph.snapshot().await?.shortest_path(&id(any()), &id(any()), &follows, 3).await?
            }
            Operation::EdgeLists => {
                let (first, count) = (any(), LISTS_PER_QUERY.min(self.vertices));
                let ids: Vec<_> = (first..first + count).map(|n| id(n % self.vertices)).collect();
                let parameters = Properties::from_iter([("ids".to_owned(), json!(ids))]);
                let query = Query::parse(
                    "MATCH (a)-[:follows]->(b) WHERE a.id IN $ids RETURN a.id, b.id",
                    &parameters,
                )?;
                graph.snapshot().await?.query(&query).await?;
                return Ok(count);
            }
            Operation::LinkBench => self.link_bench(rng).await?,
        }
        Ok(1)
    }

    async fn link_bench(&self, rng: &Rng) -> Result<(), GraphError> {
        let (graph, from) = (&self.graph, self.popularity.key(rng));
        let links = EdgeSelection::new(Direction::Out, &["link"]);
        let loaded = self.edge("link", from, rng.between(0, self.degree));
        // Deletions choose among the added vertices, so that the popular ones keep their edges.
        let added = self.vertices + rng.between(0, self.vertices);
        match rng.between(0, 1000) {
            0..507 => {
                _ = graph.snapshot().await?.neighbors(&id(from), &links.newest(LIST_MAX))?.all().await?
            }
            507..597 => {
                graph.put_edge(&self.timed(self.edge("link", from, rng.between(0, 2 * self.degree)))).await?
            }
            597..677 => graph.put_edge(&self.timed(loaded)).await?,
            677..726 => _ = graph.snapshot().await?.count_edges(&id(from), &links).await?,
            726..756 => _ = graph.delete_edge(&loaded).await?,
            756..761 => _ = graph.snapshot().await?.edge(&loaded).await?,
            761..890 => _ = graph.vertex(&id(from)).await?,
            890..964 => graph.put_vertex(&vertex(from, rng.number() >> 1)).await?,
            964..990 => graph.put_vertex(&vertex(added, 0)).await?,
            _ => {
                if graph.delete_vertex(&id(added)).await? == Deletion::Pending {
                    graph.finish_deletion(&id(added), |_| ()).await?;
                }
            }
        }
        Ok(())
    }
}
