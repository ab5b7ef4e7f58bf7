//! # Property graphs on top of transactions and scans
//!
//! A graph is stored under a key prefix, and has vertices and directed edges with JSON properties. This crate runs in
//! the client. The cluster knows a graph only as a schema, whose fence refuses all other writes under the prefix.
//!
//! ```no_run
//! # mod nodenomad { pub use {nodenomad_client as client, nodenomad_graph as graph}; }
//! use nodenomad::graph::cypher::Query;
//! use nodenomad::graph::{Direction, Edge, EdgeSelection, Graph, GraphError, GraphOptions, Properties, Vertex};
//!
//! # async fn run(client: nodenomad::client::Client) -> Result<(), GraphError> {
//! let graph = Graph::create(&client, "/social/", &GraphOptions::default().order_by("knows", "since")).await?;
//! graph.put_vertex(&Vertex::new("alice").labeled("person").with("age", 30)).await?;
//! graph.put_vertex(&Vertex::new("bob").labeled("person")).await?;
//! graph.put_edge(&Edge::new("alice", "knows", "bob").with("since", 2020)).await?;
//!
//! let snapshot = graph.snapshot().await?;
//! let newest = EdgeSelection::new(Direction::Out, &["knows"]).newest(10);
//! assert_eq!(snapshot.neighbors("alice", &newest)?.all().await?[0].id, "bob");
//!
//! let query = Query::parse("MATCH (a:person)-[:knows*1..3]-(b) RETURN a.id, count(DISTINCT b)", &Properties::new())?;
//! assert_eq!(snapshot.query(&query).await?.len(), 2);
//! # Ok(())
//! # }
//! ```
//!
//! ## Invariants and what guards each
//!
//! - At every timestamp, an edge has all its rows, with the same value and expiry time, and each of its vertices exists
//!   or has a `D` row: guarded by `cluster::graph::faults::edges_stay_whole_under_faults_and_restores`.
//! - Every read sees one snapshot, without the edges of deleted vertices: guarded by
//!   `cluster::graph::model::a_graph_matches_the_model`,
//!   `cluster::graph::large::a_high_degree_vertex_is_read_extended_and_deleted`.
//! - A read returns its whole result or an error: guarded by `cluster::graph::large::a_read_over_its_budget_fails`.
//! - Only this crate writes under the prefix of a graph: guarded by
//!   `cluster::graph::lifecycle::a_graph_is_protected_until_it_is_dropped`.

#![warn(missing_docs)]
#![forbid(unsafe_code)]

mod budget;
mod batches;
mod blind_write;
mod shared_scan;
mod error;
mod element;
mod record;
mod layout;
mod filter;
mod graph;
mod snapshot;
mod edges;
mod vertices;
mod search;
mod neighbors;
mod page;
mod write;
mod delete;
mod inspect;
mod check;
pub mod cypher;

pub use budget::{Budget, Limit, OverBudget, ReadCounter};
pub use check::{CheckReport, EXAMPLES_MAX};
pub use delete::{DELETION_ROWS, Deletion, PENDING_DELETIONS_MAX};
pub use edges::{EdgeSelection, TYPES_MAX};
pub use element::{
    Direction, EDGE_MAX_BYTES, Edge, EdgeId, Element, GraphOptions, ID_MAX_BYTES, NAME_MAX_BYTES,
    NESTING_MAX, Path, Properties, VERTEX_MAX_BYTES, Vertex, parse_json,
};
pub use error::GraphError;
pub use filter::Filter;
pub use graph::Graph;
pub use inspect::{Degree, Stats};
pub use layout::{POSITION_MAX_BYTES, PREFIX_MAX_BYTES};
pub use neighbors::{Neighbor, Neighbors};
pub use page::Page;
pub use record::RecordDefaults;
pub use snapshot::GraphSnapshot;
pub use vertices::Vertices;
pub use write::{CHUNK_ELEMENTS, CHUNKS_IN_FLIGHT};
