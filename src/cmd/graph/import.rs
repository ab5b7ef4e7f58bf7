//! `nomad graph import`: writes the vertices and edges of files.
//!
//! The first pass over the files validates every record and finds repeated IDs. The second checks that the ends of
//! every edge exist, and the third compares the records with the stored ones. Only then does one pass write the
//! vertices, and another the edges. The order of records and files therefore does not matter. One batch is written while
//! the next one is parsed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join;
use nodenomad_client::RangeQuery;
use nodenomad_graph::{
    CHUNK_ELEMENTS, CHUNKS_IN_FLIGHT, Edge, Element, Filter, Graph, GraphError, RecordDefaults, Vertex,
};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::wording::counted;
use nodenomad_net::rng::Rng;
use nodenomad_query::{BinaryOp, Expr, Value};
use nodenomad_view::escape;
use serde::Serialize;
use tokio::io::AsyncBufRead;

use super::arguments::GraphArg;
use super::failures::OrGraphFail;
use super::files::column::{MapRule, Mapping};
use super::files::reader::Reader;
use super::files::record::ReadOptions;
use super::files::references::{Location, References};
use crate::cluster::global::Global;
use crate::input::duplicates::MEMORY_BYTES;
use crate::input::lines::EncodingArg;
use crate::input::path_arg::path_parser;
use crate::input::source::{file_size, is_stdin, open};
use crate::input::spool::Spool;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

/// The maximum number of records in a batch, and their approximate memory.
pub const BATCH_RECORDS: usize = 2 * CHUNKS_IN_FLIGHT * CHUNK_ELEMENTS;
pub const BATCH_MAX_BYTES: usize = 32 << 20;
/// How many records are parsed before the writes in progress get their turn.
const RECORDS_PER_TURN: u64 = 256;
/// How many vertices are looked up in one snapshot.
const LOOKUP_IDS: usize = 4096;
/// How many records are compared with the stored ones at a time.
const COMPARED_RECORDS: usize = 1024;

/// Import vertices and edges from CSV, JSON lines, GraphML or an edge list
///
/// The format and the delimiter are detected, as are the conventions of
/// Neo4j, Gremlin, Gephi, NetworkX and igraph. A table has a header, and its
/// other columns are properties:
///
///   id,label,name,zip:string        from,type,to,since
///   alice,person,Alice,01234        alice,knows,bob,2020
///
/// JSON lines have the same names as members. All input is checked before the
/// first write. A vertex or edge that exists with other content needs
/// --overwrite. The import is not a transaction: if anything was written before
/// a failure, the exit code is 6, and you can repeat it.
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
    /// Read a column, key or member as :ID, :LABEL, :START_ID, :END_ID, :TYPE or :IGNORE, or as a property such as zip or zip:string; can be repeated
    #[arg(long, value_name = "NAME=MEANING", value_parser = MapRule::parse)]
    map: Vec<MapRule>,
    /// Create the vertices that edges name but that do not exist
    #[arg(long)]
    create_vertices: bool,
    /// Read the first line of an edge list as an edge, although it could be a header
    #[arg(long, requires = "create_vertices")]
    no_header: bool,
    /// Keep all edges with the same ends and type, instead of refusing them; repeating the import adds them again
    #[arg(long)]
    parallel: bool,
    /// Time to live for the edges that have no expiry time, such as 2h
    #[arg(long, value_name = "DURATION", value_parser = format::parse_duration)]
    ttl: Option<Duration>,
    /// Replace existing vertices and edges that have another label or other properties
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    encoding: EncodingArg,
    #[command(flatten)]
    graph: GraphArg,
}

#[derive(Default, Serialize)]
struct Summary {
    vertices: u64,
    edges: u64,
    /// The edges that were skipped because they had already expired.
    expired: u64,
    /// The records that replaced a stored one with other content. `vertices` and `edges` include them.
    replaced: u64,
    duration_ms: u64,
}

#[derive(Default)]
struct Batch {
    vertices: Vec<Vertex>,
    edges: Vec<Edge>,
}

/// The passes over the files, in their order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Check,
    Ends,
    Compare,
    Vertices,
    Edges,
}

struct Importer<'i> {
    options: &'i Import,
    ui: Ui,
    graph: Graph,
    read_options: ReadOptions,
    now_ms: u64,
    rng: Rng,
}

/// A file, and what the first pass has found in it.
struct Input<'i> {
    name: String,
    path: &'i Path,
    /// The copy of a pipe. A regular file is opened for each pass, so that an import can have any number of them.
    spool: Option<Spool>,
    content: Content,
}

/// The kinds of records that a file has. Expired edges are only counted.
#[derive(Default)]
struct Content {
    has_vertices: bool,
    has_edges: bool,
    has_edge_without_rank: bool,
    has_edge_without_expiry: bool,
    expired: u64,
}

/// One pass over one file.
struct Source<'s> {
    name: &'s str,
    reader: Reader<'s, Box<dyn AsyncBufRead + Unpin>>,
    progress: Progress,
    records: u64,
}

impl Import {
    pub async fn run(self, global: &Global) -> CommandResult {
        let graph = self.graph.open(global).await?;
        let now_ms = graph.snapshot().await.or_graph_fail("cannot read the graph")?.at().ms();
        let read_options = ReadOptions {
            defaults: RecordDefaults { label: self.label.clone(), edge_type: self.edge_type.clone() },
            mapping: Mapping::new(self.map.clone()),
            encoding: self.encoding,
            refuses_unknown_header: self.create_vertices && !self.no_header,
            ..ReadOptions::default()
        };
        let importer =
            Importer { options: &self, ui: global.ui(), graph, read_options, now_ms, rng: Rng::system() };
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
        let mut remarks =
            if summary.expired > 0 { format!("; {expired} had expired") } else { String::new() };
        if summary.replaced > 0 {
            remarks += &format!("; {} replaced", counted(summary.replaced, "record was", "records were"));
        }
        let took = format::format_duration(summary.duration_ms);
        match importer.ui.is_json() {
            true => importer.ui.after_write().show_json(&summary)?,
            false => importer.ui.note(&format!("imported {vertices} and {edges} in {took}{remarks}")),
        }
        Ok(Exit::Done)
    }
}

impl<'i> Input<'i> {
    async fn open(path: &'i Path) -> Result<Input<'i>, Failure> {
        let name = if is_stdin(path) { "stdin".to_owned() } else { path.display().to_string() };
        let is_file = !is_stdin(path) && file_size(path).is_some();
        let spool = if is_file { None } else { Some(Spool::open(path).await?) };
        Ok(Input { name, path, spool, content: Content::default() })
    }
}

impl Source<'_> {
    async fn next(&mut self) -> Result<Option<Element>, Failure> {
        self.records += 1;
        if self.records.is_multiple_of(RECORDS_PER_TURN) {
            self.progress.set_position(self.reader.bytes());
            tokio::task::yield_now().await;
        }
        let element = self.reader.next().await;
        element.map_err(|failure| self.at_line(failure))
    }

    fn at_line(&self, failure: Failure) -> Failure {
        failure.at(format!("{}, line {}", self.name, self.reader.line()))
    }
}

impl Importer<'_> {
    async fn run(&self, summary: &mut Summary) -> Result<(), Failure> {
        let mut references = References::new(MEMORY_BYTES);
        let mut inputs = Vec::new();
        for (file, path) in self.options.files.iter().enumerate() {
            let input = Input::open(path).await?;
            let content = self.check(&input, file, &mut references).await?;
            summary.expired += content.expired;
            inputs.push(Input { content, ..input });
        }
        self.check_options(&inputs)?;
        self.check_references(&inputs, &mut references).await?;
        summary.replaced = self.compare(&inputs).await?;
        for input in inputs.iter().filter(|input| input.content.has_vertices) {
            self.import(input, Pass::Vertices, summary).await?;
        }
        for input in inputs.iter().filter(|input| input.content.has_edges) {
            self.import(input, Pass::Edges, summary).await?;
        }
        Ok(())
    }

    async fn start<'s>(
        &'s self,
        input: &'s Input<'_>,
        pass: Pass,
        warn: &'s dyn Fn(&str),
    ) -> Result<Source<'s>, Failure> {
        let stream = || input.spool.as_ref().map_or_else(|| open(input.path), Spool::stream);
        let reader = Reader::open(&stream, &self.read_options, warn).await;
        let reader = reader.map_err(|failure| failure.at(&input.name))?;
        let label = match pass {
            Pass::Check => "checking",
            Pass::Ends => "checking edges",
            Pass::Compare => "comparing",
            Pass::Vertices => "importing",
            Pass::Edges => "writing edges",
        };
        let size = input.spool.as_ref().map(Spool::size).or_else(|| file_size(input.path));
        let progress = Progress::start(&self.ui, label, Unit::Bytes, size);
        Ok(Source { name: &input.name, reader, progress, records: 0 })
    }

    async fn check(
        &self,
        input: &Input<'_>,
        file: usize,
        references: &mut References,
    ) -> Result<Content, Failure> {
        let warn = |text: &str| self.ui.warn(&format!("{}: {text}", input.name));
        let mut source = self.start(input, Pass::Check, &warn).await?;
        let mut content = Content::default();
        let mut has_warned = false;
        while let Some(mut element) = source.next().await? {
            if let Element::Vertex(vertex) = &mut element
                && let Some(name) = source.reader.id_property()
                && self.remove_if_refused(vertex, name)
                && !std::mem::replace(&mut has_warned, true)
            {
                let name = escape::short(name.as_bytes(), 40);
                warn(&format!(
                    "the ID is not copied to the property `{name}`, because the schema refuses it"
                ));
            }
            let validated = self.graph.validate(&element).or_graph_fail("invalid record");
            validated.map_err(|failure| source.at_line(failure.hint("correct the file")))?;
            let location = Location { file, line: source.reader.line() };
            match element {
                Element::Vertex(vertex) => {
                    content.has_vertices = true;
                    references.add_vertex(&vertex.id, location)?;
                }
                Element::Edge(edge) if self.has_expired(&edge) => {
                    let checked = self.graph.client().check_expiries(edge.expires_at_ms, self.now_ms);
                    let checked = checked.or_fail(|| "cannot import the edge".to_owned());
                    checked.map_err(|failure| source.at_line(failure))?;
                    content.expired += 1;
                }
                Element::Edge(edge) => {
                    content.has_edges = true;
                    content.has_edge_without_rank |= edge.id.rank == 0;
                    content.has_edge_without_expiry |= edge.expires_at_ms.is_none();
                    if !self.gets_random_rank(&edge) {
                        references.add_edge(&edge.id, location)?;
                    }
                }
            }
        }
        source.progress.finish();
        Ok(content)
    }

    /// Removes a property if the vertex is only valid without it. A named ID is copied to a property, which the
    /// graph's schema may not allow.
    fn remove_if_refused(&self, vertex: &mut Vertex, name: &str) -> bool {
        let is_valid = |vertex: &Vertex| self.graph.validate(&Element::Vertex(vertex.clone())).is_ok();
        if is_valid(vertex) {
            return false;
        }
        let Some(value) = vertex.properties.remove(name) else { return false };
        if is_valid(vertex) {
            return true;
        }
        vertex.properties.insert(name.to_owned(), value);
        false
    }

    /// Warns of defaults that no record needs. An unused `--map` is refused, because its column may be misspelled.
    fn check_options(&self, inputs: &[Input<'_>]) -> Result<(), Failure> {
        let any = |has: fn(&Content) -> bool| inputs.iter().any(|input| has(&input.content));
        let has_edges = any(|content| content.has_edges);
        let options = self.options;
        let is_label_used = self.read_options.is_label_used.get() || (options.create_vertices && has_edges);
        let is_type_used = self.read_options.is_type_used.get();
        let is_parallel_used = any(|content| content.has_edge_without_rank);
        let is_ttl_used = any(|content| content.has_edge_without_expiry);
        for (is_unused, option, cause) in [
            (options.label.is_some() && !is_label_used, "--label", "no vertex lacks a label"),
            (options.edge_type.is_some() && !is_type_used, "--type", "no edge lacks a type"),
            (options.create_vertices && !has_edges, "--create-vertices", "the input has no edges"),
            (options.parallel && !is_parallel_used, "--parallel", "no edge lacks a rank"),
            (options.ttl.is_some() && !is_ttl_used, "--ttl", "no edge lacks an expiry time"),
        ] {
            if is_unused {
                self.ui.warn(&format!("{option} has no effect: {cause}"));
            }
        }
        let Some(name) = self.read_options.mapping.unused().into_iter().next() else { return Ok(()) };
        Err(Failure::usage(format!("--map has no effect on `{}`", escape::short(name.as_bytes(), 40)))
            .because("no suitable record has that name")
            .hint("correct the name, or remove that --map"))
    }

    /// Fails if records repeat each other, or if an edge names a vertex that will not exist.
    async fn check_references(
        &self,
        inputs: &[Input<'_>],
        references: &mut References,
    ) -> Result<(), Failure> {
        for (file, input) in inputs.iter().enumerate() {
            if input.content.has_edges && !self.options.create_vertices {
                let mut source = self.start(input, Pass::Ends, &ignore).await?;
                while let Some(element) = source.next().await? {
                    if let Element::Edge(edge) = element
                        && !self.has_expired(&edge)
                    {
                        references.add_ends(&edge.id, Location { file, line: source.reader.line() })?;
                    }
                }
                source.progress.finish();
            }
        }
        let mut missing = 0;
        let mut earliest: Option<(Location, String)> = None;
        while let Some(ends) = references.next_undefined().await? {
            for ends in ends.chunks(LOOKUP_IDS) {
                let absent = self.absent(ends).await.or_graph_fail("cannot look up the ends of the edges")?;
                missing += absent.len();
                earliest = absent.into_iter().map(|(id, location)| (location, id)).chain(earliest).min();
            }
        }
        let names: Vec<&str> = inputs.iter().map(|input| input.name.as_str()).collect();
        references.require_distinct(&names)?;
        let Some((location, id)) = earliest else { return Ok(()) };
        Err(Failure::new(Exit::No, format!("there is no vertex `{}`", escape::short(id.as_bytes(), 40)))
            .at(location.describe(&names))
            .because(format!(
                "the edges name {} that neither the input nor the graph has",
                counted(missing, "vertex", "vertices")
            ))
            .hint("import the vertices too, or pass --create-vertices"))
    }

    /// Returns the ends that are not in the graph.
    async fn absent(&self, ends: &[(String, Location)]) -> Result<BTreeMap<String, Location>, GraphError> {
        let ids = Value::List(ends.iter().map(|(id, _)| Value::Text(id.clone())).collect());
        let filter = Expr::binary(BinaryOp::In, Expr::Field("id".to_owned()), Expr::Literal(ids));
        let mut found = self.graph.snapshot().await?.find(Some(Filter::from_expr(filter))).await?;
        let mut absent: BTreeMap<String, Location> = ends.iter().cloned().collect();
        while let Some(page) = found.next_page().await? {
            for vertex in page {
                absent.remove(&vertex.id);
            }
        }
        Ok(absent)
    }

    /// Counts the records that differ from the stored ones, and refuses the first without `--overwrite`.
    async fn compare(&self, inputs: &[Input<'_>]) -> Result<u64, Failure> {
        const WHAT: &str = "cannot compare the input with the graph";
        let rows =
            KeyRange::with_prefix(self.graph.prefix().as_bytes()).expect("the prefix of a graph is valid");
        let mut keys = self.graph.client().keys(RangeQuery { limit: Some(1), ..RangeQuery::new(rows) });
        if keys.try_next().await.or_fail(|| WHAT.to_owned())?.is_none() {
            return Ok(0);
        }
        let mut different = 0;
        for input in inputs {
            let mut source = self.start(input, Pass::Compare, &ignore).await?;
            loop {
                let (mut elements, mut lines, mut bytes) = (Vec::new(), Vec::new(), 0);
                while elements.len() < COMPARED_RECORDS
                    && bytes < BATCH_MAX_BYTES
                    && let Some(element) = self.next_to_write(&mut source).await?
                {
                    bytes += if let Element::Vertex(vertex) = &element { vertex.bytes() } else { 0 };
                    elements.push(element);
                    lines.push(source.reader.line());
                }
                if elements.is_empty() {
                    break;
                }
                let snapshot = self.graph.snapshot().await.or_graph_fail(WHAT)?;
                let stored = snapshot.counterparts(&elements).await.or_graph_fail(WHAT)?;
                for ((element, stored), line) in elements.iter().zip(stored).zip(lines) {
                    if stored.is_some_and(|stored| differs(element, &stored)) {
                        different += 1;
                        if !self.options.overwrite {
                            return Err(would_replace(element).at(format!("{}, line {line}", input.name)));
                        }
                    }
                }
            }
            source.progress.finish();
        }
        Ok(different)
    }

    /// Writes the vertices or the edges of a file.
    async fn import(&self, input: &Input<'_>, pass: Pass, summary: &mut Summary) -> Result<(), Failure> {
        let mut source = self.start(input, pass, &ignore).await?;
        let mut batch = self.read(&mut source, pass).await?;
        while batch.vertices.len() + batch.edges.len() > 0 {
            let (written, next) = join(self.write(&batch, summary), self.read(&mut source, pass)).await;
            batch = written.and(next)?;
        }
        source.progress.finish();
        Ok(())
    }

    /// Returns an empty batch at the end of the file.
    async fn read(&self, source: &mut Source<'_>, pass: Pass) -> Result<Batch, Failure> {
        let mut batch = Batch::default();
        let mut bytes = 0;
        while batch.vertices.len() + batch.edges.len() < BATCH_RECORDS && bytes < BATCH_MAX_BYTES {
            match self.next_to_write(source).await? {
                None => break,
                Some(Element::Vertex(vertex)) if pass == Pass::Vertices => {
                    bytes += vertex.bytes();
                    batch.vertices.push(vertex);
                }
                Some(Element::Edge(edge)) if pass == Pass::Edges => {
                    bytes += edge.bytes();
                    batch.edges.push(edge);
                }
                Some(_) => {}
            }
        }
        Ok(batch)
    }

    /// Returns the next record that has not expired, as it will be stored.
    async fn next_to_write(&self, source: &mut Source<'_>) -> Result<Option<Element>, Failure> {
        loop {
            match source.next().await? {
                None => return Ok(None),
                Some(Element::Vertex(mut vertex)) => {
                    if let Some(name) = source.reader.id_property() {
                        self.remove_if_refused(&mut vertex, name);
                    }
                    return Ok(Some(Element::Vertex(vertex)));
                }
                Some(Element::Edge(edge)) if self.has_expired(&edge) => {}
                Some(Element::Edge(edge)) => return Ok(Some(Element::Edge(self.with_options(edge)))),
            }
        }
    }

    fn has_expired(&self, edge: &Edge) -> bool {
        edge.expires_at_ms.is_some_and(|ms| ms <= self.now_ms)
    }

    fn gets_random_rank(&self, edge: &Edge) -> bool {
        self.options.parallel && edge.id.rank == 0
    }

    fn with_options(&self, mut edge: Edge) -> Edge {
        let step = self.graph.client().step_after(self.now_ms);
        let end_ms =
            self.options.ttl.map(|ttl| self.now_ms.saturating_add(step.extend(ttl.as_millis() as u64)));
        edge.expires_at_ms = edge.expires_at_ms.or(end_ms);
        if self.gets_random_rank(&edge) {
            edge.id = edge.id.parallel(&self.rng);
        }
        edge
    }

    async fn write(&self, batch: &Batch, summary: &mut Summary) -> Result<(), Failure> {
        self.graph.put_vertices(&batch.vertices).await.or_graph_fail("cannot write the vertices")?;
        summary.vertices += batch.vertices.len() as u64;
        if self.options.create_vertices {
            let ids: BTreeSet<&String> =
                batch.edges.iter().flat_map(|edge| [&edge.id.from, &edge.id.to]).collect();
            let ends: Vec<_> = ids
                .into_iter()
                .map(|id| Vertex { label: self.options.label.clone(), ..Vertex::new(id) })
                .collect();
            summary.vertices +=
                self.graph.put_missing_vertices(&ends).await.or_graph_fail("cannot create the vertices")?;
        }
        self.graph.put_edges(&batch.edges).await.or_graph_fail("cannot write the edges")?;
        summary.edges += batch.edges.len() as u64;
        Ok(())
    }
}

/// Two expiry times count as equal, because each repetition of an import with `--ttl` has a later one.
fn differs(new: &Element, stored: &Element) -> bool {
    match (new, stored) {
        (Element::Edge(new), Element::Edge(stored)) => {
            new.properties != stored.properties
                || new.expires_at_ms.is_some() != stored.expires_at_ms.is_some()
        }
        _ => new != stored,
    }
}

fn would_replace(element: &Element) -> Failure {
    let shown = |id: &str| escape::short(id.as_bytes(), 40);
    let (name, alternative) = match element {
        Element::Vertex(vertex) => {
            (format!("vertex `{}`", shown(&vertex.id)), "an ID space, with the header :ID(space)")
        }
        Element::Edge(Edge { id, .. }) => {
            (format!("edge `{} {} {}`", shown(&id.from), shown(&id.edge_type), shown(&id.to)), "--parallel")
        }
    };
    Failure::usage(format!("the {name} exists with other content; nothing was imported"))
        .hint(format!("--overwrite to replace it; to keep both, use {alternative}"))
}

/// Only the first pass over a file prints its warnings.
fn ignore(_: &str) {}
