//! `nomad graph import`: writes the vertices and edges of files.
//!
//! The first pass over the files validates every record, the second writes the vertices, and the third the edges. The
//! order of records and files therefore does not matter. A pipe can be read only once, so it is validated as it is
//! written, and a vertex must precede its edges. One batch is written while the next one is parsed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join;
use serde::Serialize;
use tokio::io::AsyncBufRead;

use super::arguments::GraphArg;
use super::failures::OrGraphFail;
use super::files::reader::Reader;
use crate::cluster::global::Global;
use crate::input::path_arg::path_parser;
use crate::input::source::{file_size, is_stdin, open};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use nodenomad_graph::{
    CHUNK_ELEMENTS, CHUNKS_IN_FLIGHT, Edge, Element, Graph, GraphError, RecordDefaults, Vertex,
};
use nodenomad_model::wording::counted;
use nodenomad_net::rng::Rng;

/// The maximum number of records in a batch, and their approximate memory.
pub const BATCH_RECORDS: usize = 2 * CHUNKS_IN_FLIGHT * CHUNK_ELEMENTS;
pub const BATCH_MAX_BYTES: usize = 32 << 20;
/// How many records are parsed before the writes in progress get their turn.
const RECORDS_PER_TURN: usize = 256;

/// Import vertices and edges from CSV, JSON lines or GraphML
///
/// The format, delimiter and encoding are detected. A table has a header, and its
/// other columns are properties:
///
///   id,label,name,zip:string        from,type,to,since
///   alice,person,Alice,01234        alice,knows,bob,2020
///
/// JSON lines have the same names as members. An existing vertex or edge is
/// replaced, so an import that has failed can be repeated. It is not a transaction:
/// if anything was written before a failure, the exit code is 6.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Import {
    /// Input files; `-` reads from stdin
    #[arg(value_name = "FILE", required = true, value_parser = path_parser())]
    files: Vec<PathBuf>,
    /// Label for the vertices that have none
    #[arg(long)]
    label: Option<String>,
    /// Type for the edges that have none
    #[arg(long = "type", value_name = "TYPE")]
    edge_type: Option<String>,
    /// Create the vertices that edges name but that do not exist
    #[arg(long)]
    create_vertices: bool,
    /// Keep all edges with the same ends and type, instead of only the last; repeating the import adds them again
    #[arg(long)]
    parallel: bool,
    /// Time to live for the edges that have no expiry time, such as 2h
    #[arg(long, value_name = "DURATION", value_parser = format::parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    graph: GraphArg,
}

#[derive(Default, Serialize)]
struct Summary {
    vertices: u64,
    edges: u64,
    /// The edges that were skipped because they had already expired.
    expired: u64,
    duration_ms: u64,
}

#[derive(Default)]
struct Batch {
    vertices: Vec<Vertex>,
    edges: Vec<Edge>,
    /// The line of each edge.
    lines: Vec<u64>,
}

/// Which records of a file a pass writes. The passes run in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pass {
    Check,
    Vertices,
    Both,
    Edges,
}

impl Pass {
    fn is_first(self) -> bool {
        matches!(self, Pass::Check | Pass::Both)
    }
}

struct Importer<'i> {
    options: &'i Import,
    ui: Ui,
    graph: Graph,
    defaults: RecordDefaults,
    now_ms: u64,
    rng: Rng,
}

/// One pass over one file.
struct Source<'s> {
    name: String,
    pass: Pass,
    reader: Reader<Box<dyn AsyncBufRead + Unpin>>,
    /// The passes that the records so far need.
    needs: BTreeSet<Pass>,
    progress: Progress,
    expired: u64,
    warn: &'s dyn Fn(&str),
}

impl Import {
    pub async fn run(self, global: &Global) -> CommandResult {
        let graph = self.graph.open(global).await?;
        let now_ms = graph.snapshot().await.or_graph_fail("cannot read the graph")?.at().ms();
        let defaults = RecordDefaults { label: self.label.clone(), edge_type: self.edge_type.clone() };
        let importer =
            Importer { options: &self, ui: global.ui(), graph, defaults, now_ms, rng: Rng::system() };
        let (mut summary, began) = (Summary::default(), tokio::time::Instant::now());
        if let Err(failure) = importer.run(&mut summary).await {
            // The failed batch is not counted, although some of its transactions may have committed.
            let written = format!(
                "at least {} and {} were written",
                counted(summary.vertices, "vertex", "vertices"),
                counted(summary.edges, "edge", "edges")
            );
            return Err(if summary.vertices + summary.edges > 0 {
                failure.because(written).after_changes()
            } else {
                failure
            });
        }
        summary.duration_ms = began.elapsed().as_millis() as u64;
        let vertices = counted(summary.vertices, "vertex", "vertices");
        let [edges, expired] = [summary.edges, summary.expired].map(|edges| counted(edges, "edge", "edges"));
        let skipped = if summary.expired > 0 { format!("; {expired} had expired") } else { String::new() };
        let took = format::format_duration(summary.duration_ms);
        match importer.ui.is_json() {
            true => importer.ui.after_write().show_json(&summary)?,
            false => importer.ui.note(&format!("imported {vertices} and {edges} in {took}{skipped}")),
        }
        Ok(Exit::Done)
    }
}

fn at_line(name: &str, line: u64, failure: Failure) -> Failure {
    failure.at(format!("{name}, line {line}"))
}

impl Importer<'_> {
    async fn run(&self, summary: &mut Summary) -> Result<(), Failure> {
        let (files, pipes): (Vec<_>, Vec<_>) = self
            .options
            .files
            .iter()
            .partition(|path| !is_stdin(path) && (file_size(path).is_some() || !path.exists()));
        let mut passes: Vec<_> = pipes.into_iter().map(|path| (Pass::Both, path)).collect();
        for path in files {
            passes
                .extend(self.import(path, Pass::Check, summary).await?.into_iter().map(|pass| (pass, path)));
        }
        passes.sort_by_key(|(pass, _)| *pass);
        for (pass, path) in passes {
            self.import(path, pass, summary).await?;
        }
        Ok(())
    }

    /// Makes one pass over a file. [`Pass::Check`] returns the passes that write the file.
    async fn import(
        &self,
        path: &Path,
        pass: Pass,
        summary: &mut Summary,
    ) -> Result<BTreeSet<Pass>, Failure> {
        let name = if is_stdin(path) { "stdin".to_owned() } else { path.display().to_string() };
        let warn = |text: &str| {
            if pass.is_first() {
                self.ui.warn(&format!("{name}: {text}"));
            }
        };
        let reader = Reader::open(open(path)?, &warn).await.map_err(|failure| failure.at(&name))?;
        let label = match pass {
            Pass::Check => "checking",
            Pass::Vertices | Pass::Both => "importing",
            Pass::Edges => "writing edges",
        };
        let progress = Progress::start(&self.ui, label, Unit::Bytes, file_size(path));
        let mut source = Source {
            name: name.clone(),
            pass,
            reader,
            needs: BTreeSet::new(),
            progress,
            expired: 0,
            warn: &warn,
        };
        let mut batch = self.read(&mut source).await;
        let outcome = loop {
            match batch {
                Ok(current) if current.vertices.len() + current.edges.len() > 0 => {
                    let (written, next) =
                        join(self.write(&name, &current, summary), self.read(&mut source)).await;
                    batch = written.and(next);
                }
                last => break last.map(|_| source.needs),
            }
        };
        source.progress.finish();
        summary.expired += source.expired;
        outcome
    }

    /// Returns an empty batch at the end of the file.
    async fn read(&self, source: &mut Source<'_>) -> Result<Batch, Failure> {
        let (mut batch, mut bytes, mut records) = (Batch::default(), 0, 0);
        while batch.vertices.len() + batch.edges.len() < BATCH_RECORDS && bytes < BATCH_MAX_BYTES {
            let element = self
                .next(source)
                .await
                .map_err(|failure| at_line(&source.name, source.reader.line(), failure))?;
            match element {
                None => break,
                Some(Element::Vertex(_)) if matches!(source.pass, Pass::Check | Pass::Edges) => {
                    source.needs.insert(Pass::Vertices);
                }
                Some(Element::Edge(_)) if matches!(source.pass, Pass::Check | Pass::Vertices) => {
                    source.needs.insert(Pass::Edges);
                }
                Some(Element::Vertex(vertex)) => {
                    bytes += vertex.bytes();
                    batch.vertices.push(vertex);
                }
                Some(Element::Edge(edge)) if edge.expires_at_ms.is_some_and(|ms| ms <= self.now_ms) => {
                    source.expired += 1
                }
                Some(Element::Edge(edge)) => {
                    bytes += edge.bytes();
                    batch.edges.push(self.with_options(edge));
                    batch.lines.push(source.reader.line());
                }
            }
            records += 1;
            if records % RECORDS_PER_TURN == 0 {
                source.progress.set_position(source.reader.bytes());
                tokio::task::yield_now().await;
            }
        }
        Ok(batch)
    }

    async fn next(&self, source: &mut Source<'_>) -> Result<Option<Element>, Failure> {
        let Some(mut element) = source.reader.next(&self.defaults, source.warn).await? else {
            return Ok(None);
        };
        if let Element::Vertex(Vertex { id, properties, .. }) = &mut element
            && properties
                .get("id")
                .is_some_and(|value| value.as_str().map_or(value.to_string(), String::from) == *id)
        {
            // Many exports repeat the ID as a property.
            properties.remove("id");
        }
        if source.pass.is_first() {
            self.graph
                .validate(&element)
                .or_graph_fail("invalid record")
                .map_err(|failure| failure.hint("correct the file"))?;
        }
        Ok(Some(element))
    }

    fn with_options(&self, mut edge: Edge) -> Edge {
        let end_ms = self.options.ttl.map(|ttl| self.now_ms.saturating_add(ttl.as_millis() as u64));
        edge.expires_at_ms = edge.expires_at_ms.or(end_ms);
        if self.options.parallel && edge.id.rank == 0 {
            edge.id = edge.id.parallel(&self.rng);
        }
        edge
    }

    async fn write(&self, name: &str, batch: &Batch, summary: &mut Summary) -> Result<(), Failure> {
        self.graph.put_vertices(&batch.vertices).await.or_graph_fail("cannot write the vertices")?;
        summary.vertices += batch.vertices.len() as u64;
        if self.options.create_vertices {
            let ids: BTreeSet<&String> =
                batch.edges.iter().flat_map(|edge| [&edge.id.from, &edge.id.to]).collect();
            let ends: Vec<_> = ids
                .into_iter()
                .map(|id| Vertex { label: self.defaults.label.clone(), ..Vertex::new(id) })
                .collect();
            summary.vertices +=
                self.graph.put_missing_vertices(&ends).await.or_graph_fail("cannot create the vertices")?;
        }
        let written = self.graph.put_edges(&batch.edges).await;
        let line = written.as_ref().err().and_then(missing_vertex).and_then(|id| {
            batch
                .edges
                .iter()
                .position(|edge| edge.id.from == id || edge.id.to == id)
                .map(|index| batch.lines[index])
        });
        written.or_graph_fail("cannot write the edges").map_err(|failure| match line {
            Some(line) => {
                at_line(name, line, failure).hint("import the vertex too, or pass --create-vertices")
            }
            None => failure,
        })?;
        summary.edges += batch.edges.len() as u64;
        Ok(())
    }
}

fn missing_vertex(error: &GraphError) -> Option<&str> {
    match error {
        GraphError::NoVertex(id) => Some(id),
        GraphError::Partial(error) => missing_vertex(error),
        _ => None,
    }
}
