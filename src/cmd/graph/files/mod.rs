//! The file formats of graph imports and exports: JSON lines, CSV and GraphML.
//!
//! Each format stores a graph without loss: importing an export yields the same vertices and edges. Readers and
//! writers stream, and the content of a file determines its format. The readers also know the conventions of Neo4j,
//! Gremlin, Gephi, NetworkX and igraph.

pub mod property;
pub mod column;
pub mod record;
pub mod json_reader;
pub mod edge_list;
pub mod csv_reader;
pub mod csv_writer;
pub mod graphml_reader;
pub mod graphml_writer;
pub mod reader;
pub mod writer;
pub mod references;

#[cfg(test)]
mod tests;
