//! Finds vertices: by ID if the filter names one, otherwise through an index, otherwise by a scan.
//!
//! The shards apply the filter in all three cases. A scan also reads the edges, which are stored between the vertices.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::data::index_reader::{
    ENTRIES_MAX, IndexChoice, IndexRequest, KEYS_MAX_BYTES, OrderedLookup, OrderedStep, SortKey,
};
use nodenomad_client::{Error, ScanRange};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::compile_once;
use nodenomad_query::{BinaryOp, Dialect, Expr, Output, Program, ScannedRow, Value};

use crate::budget::Meter;
use crate::edges::{BATCH_MAX, PARALLEL_SHARDS};
use crate::element::{Vertex, validate_id};
use crate::error::GraphError;
use crate::filter::Filter;
use crate::layout::{RowKey, decode_vertex, key_of};
use crate::snapshot::{GraphSnapshot, Pages, document_of, rows_output};

/// The maximum number of vertices that a cursor returns at a time.
const PAGE_VERTICES: usize = 1024;

#[derive(Clone, Debug)]
pub(crate) enum Method {
    Ids(BTreeSet<String>),
    /// Has at least one candidate. The cursor counts their entries before it reads a vertex.
    Index {
        choice: Box<IndexChoice>,
        /// The number of vertices that are needed from an ordered index.
        needed: usize,
    },
    /// Reads the vertices whose IDs have this prefix.
    Scan(String),
}

/// How to find the vertices that pass a filter.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub method: Method,
    filter: Option<Filter>,
}

pub(crate) struct VertexCursor {
    snapshot: GraphSnapshot,
    program: Program,
    /// The part of the filter that the shards cannot evaluate.
    residual: Option<Filter>,
    /// The keys of the vertices that have not been requested yet.
    keys: BoxStream<'static, Result<Bytes, Error>>,
    /// The method, until the first read starts it.
    method: Option<Method>,
    batch: usize,
    pages: Option<Pages>,
    rows: VecDeque<ScannedRow>,
}

/// The result of [`GraphSnapshot::find`].
pub struct Vertices {
    cursor: VertexCursor,
    meter: Meter,
    is_scan: bool,
}

impl Lookup {
    /// A rank by which to choose among lookups. Lower is cheaper.
    pub fn cost(&self) -> (u8, usize) {
        match &self.method {
            Method::Ids(ids) => (0, ids.len()),
            Method::Index { choice, .. } => match choice.best() {
                Some(best) if best.is_unique => (1, 0),
                Some(best) if best.is_exact => (1, 1),
                _ => (1, 2),
            },
            Method::Scan(prefix) => {
                let terms = self.filter.as_ref().map_or(0, |filter| filter.0.conjuncts().len());
                (2 + u8::from(prefix.is_empty()), usize::MAX - terms)
            }
        }
    }

    /// The valid IDs that the lookup names, if it checks nothing but their existence.
    pub fn plain_ids(&self) -> Option<Vec<String>> {
        let (Method::Ids(ids), None) = (&self.method, &self.filter) else { return None };
        Some(ids.iter().filter(|id| validate_id(id).is_ok()).cloned().collect())
    }

    pub fn is_scan(&self) -> bool {
        matches!(&self.method, Method::Scan(prefix) if prefix.is_empty())
    }
}

impl fmt::Display for Lookup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.method {
            Method::Ids(_) => write!(f, "by ID"),
            Method::Index { choice, .. } => {
                let ordered =
                    choice.ordered.iter().map(|order| format!("{} in order", order.lookup.describe()));
                let all: Vec<String> = choice.lookups.iter().map(|it| it.describe()).chain(ordered).collect();
                write!(f, "in {}", all.join(" or "))?;
                if all.len() > 1 { write!(f, ", whichever has fewer entries") } else { Ok(()) }
            }
            Method::Scan(_) if self.is_scan() => write!(f, "by scanning the graph"),
            Method::Scan(prefix) => write!(f, "by scanning the IDs that start with {prefix}"),
        }
    }
}

/// Returns the parts of a term that compares a field with a constant, with the field on the left.
fn comparison(term: &Expr) -> Option<(&str, BinaryOp, &Value)> {
    let Expr::Binary(op, left, right) = term else { return None };
    match (&**left, *op, &**right) {
        (Expr::Field(field), op, Expr::Literal(value))
        | (Expr::Literal(value), op @ BinaryOp::Equal, Expr::Field(field)) => {
            Some((field.as_str(), op, value))
        }
        _ => None,
    }
}

impl GraphSnapshot {
    /// Finds the vertices that pass a filter, or all vertices.
    pub async fn find(&self, filter: Option<Filter>) -> Result<Vertices, GraphError> {
        let lookup = self.with_indexes().await?.plan_lookup(filter);
        Ok(Vertices {
            is_scan: lookup.is_scan(),
            cursor: self.vertex_cursor(lookup, true),
            meter: self.meter("the search"),
        })
    }

    pub(crate) fn plan_lookup(&self, filter: Option<Filter>) -> Lookup {
        self.plan_first(filter, &[], 0)
    }

    /// Plans a lookup that returns at least the first `needed` vertices in Cypher's order by these properties. The
    /// caller must sort them, and must have no condition that `filter` lacks.
    pub(crate) fn plan_first(&self, filter: Option<Filter>, order: &[SortKey], needed: usize) -> Lookup {
        let terms: Vec<_> =
            filter.iter().flat_map(|filter| filter.0.conjuncts()).filter_map(comparison).collect();
        let label = terms.iter().find(|(field, op, _)| (*field, *op) == ("label", BinaryOp::Equal));
        let label = label.and_then(|(.., label)| label.as_text());
        let ids =
            |ids: &[Value]| Method::Ids(ids.iter().filter_map(Value::as_text).map(String::from).collect());
        let methods = terms.iter().filter_map(|&(field, op, value)| match (field, op, value) {
            ("id", BinaryOp::Equal, _) => Some(ids(std::slice::from_ref(value))),
            ("id", BinaryOp::In, Value::List(values)) => Some(ids(values)),
            ("id", BinaryOp::StartsWith, Value::Text(prefix)) => {
                validate_id(prefix).ok().map(|()| Method::Scan(prefix.clone()))
            }
            _ => None,
        });
        let index = label.and_then(|label| self.index_method(label, filter.as_ref()?, order, needed));
        let lookups = methods
            .chain(index)
            .chain([Method::Scan(String::new())])
            .map(|method| Lookup { method, filter: filter.clone() });
        let mut best = lookups.min_by_key(Lookup::cost).expect("a scan is always possible");
        // Testing each vertex against the list of IDs that found it would take quadratic time.
        let names_ids =
            |term: &Expr| matches!(comparison(term), Some(("id", BinaryOp::Equal | BinaryOp::In, _)));
        let all = filter.iter().flat_map(|filter| filter.0.conjuncts()).cloned();
        let (on_ids, others): (Vec<Expr>, Vec<Expr>) = all.partition(names_ids);
        if on_ids.len() == 1 && matches!(best.method, Method::Ids(_)) {
            best.filter = Expr::all(others).map(Filter);
        }
        best
    }

    fn index_method(&self, label: &str, filter: &Filter, order: &[SortKey], needed: usize) -> Option<Method> {
        // The ID is not a stored property, so no index has it.
        let stored = Expr::all(filter.split().0);
        let is_by_id =
            order.first().is_some_and(|key| matches!(&key.expr, Expr::Field(name) if name == "id"));
        let order = if is_by_id || needed > ENTRIES_MAX { &[] } else { order };
        let request =
            IndexRequest { label, filter: stored.as_ref(), order, dialect: Dialect::Cypher, at: self.at() };
        let choice = self.definition.schema.choose_indexes(&request);
        choice.best().is_some().then(|| Method::Index { choice: Box::new(choice), needed })
    }

    /// Without `needs_content`, the vertices may lack their labels and properties.
    pub(crate) fn vertex_cursor(&self, lookup: Lookup, needs_content: bool) -> VertexCursor {
        let (terms, residual) = lookup.filter.as_ref().map(Filter::split).unwrap_or_default();
        let program =
            Program { filter: Expr::all(terms), output: rows_output(needs_content || residual.is_some()) };
        VertexCursor {
            snapshot: self.clone(),
            program,
            residual,
            keys: stream::empty().boxed(),
            method: Some(lookup.method),
            batch: self.first_batch,
            pages: None,
            rows: [].into(),
        }
    }

    /// Reads the label of each vertex that exists, without transferring its properties.
    pub(crate) async fn labels(
        &self,
        ids: BTreeSet<String>,
    ) -> Result<BTreeMap<String, Option<String>>, GraphError> {
        let ranges = ids.iter().map(|id| ScanRange::new(KeyRange::of(&self.layout().vertex(id)))).collect();
        let program = Program { filter: None, output: Output::Rows(vec![Expr::Field("label".to_owned())]) };
        let (mut pages, mut labels) = (self.scan(ranges, program, false, PARALLEL_SHARDS), BTreeMap::new());
        while let Some(page) = pages.try_next().await? {
            for row in &page.rows {
                if let Some(RowKey::Vertex(id)) = self.layout().parse(&row.key) {
                    labels
                        .insert(id.to_owned(), row.values.first().and_then(Value::as_text).map(String::from));
                }
            }
        }
        Ok(labels)
    }

    /// Reads the vertices that exist and pass the filter.
    #[compile_once]
    pub(crate) async fn fetch(
        &self,
        ids: BTreeSet<String>,
        filter: Option<Filter>,
        meter: &mut Meter,
    ) -> Result<BTreeMap<String, Vertex>, GraphError> {
        let cursor = VertexCursor {
            batch: BATCH_MAX,
            ..self.vertex_cursor(Lookup { method: Method::Ids(ids), filter }, true)
        };
        Ok(cursor.all(meter).await?.into_iter().map(|vertex| (vertex.id.clone(), vertex)).collect())
    }

    /// Decodes a row of a scan, unless it is not a vertex or does not pass the part of the filter that the shards left.
    pub(crate) fn scanned_vertex(
        &self,
        mut row: ScannedRow,
        residual: Option<&Filter>,
    ) -> Result<Option<Vertex>, GraphError> {
        let value = document_of(&mut row);
        let Some(RowKey::Vertex(id)) = self.layout().parse(&row.key) else { return Ok(None) };
        let vertex = decode_vertex(id, value).ok_or_else(|| GraphError::damaged(&row.key))?;
        Ok(residual.map_or(Ok(true), |filter| filter.accepts(&vertex))?.then_some(vertex))
    }
}

impl VertexCursor {
    async fn start(&mut self, method: Method, meter: &mut Meter) -> Result<(), GraphError> {
        match method {
            Method::Ids(ids) => {
                let valid = ids.iter().filter(|id| validate_id(id).is_ok());
                let keys = valid.map(|id| self.snapshot.layout().vertex(id)).collect();
                self.read_keys(keys);
            }
            Method::Scan(prefix) => self.scan(&prefix),
            Method::Index { choice, needed } => self.start_index(*choice, needed, meter).await?,
        }
        Ok(())
    }

    async fn start_index(
        &mut self,
        choice: IndexChoice,
        needed: usize,
        meter: &mut Meter,
    ) -> Result<(), GraphError> {
        let client = self.snapshot.graph.client().clone();
        let at = self.snapshot.at();
        // A scan also reads the edges, so an index with many entries is still better.
        let streamed = choice
            .best()
            .filter(|best| !best.can_repeat && best.is_narrowed())
            .map(|best| best.ranges.clone());
        let has_rivals = choice.lookups.len() > 1 || choice.ordered.is_some();
        if (has_rivals || streamed.is_none())
            && let Some(found) = meter.wait(client.probe_indexes(&choice, KEYS_MAX_BYTES, at)).await??
        {
            self.read_keys(found.keys.into_iter().collect());
            return Ok(());
        }
        if let Some(order) = choice.ordered
            && let Some(rows) = self.first_rows(order, needed, meter).await?
        {
            self.rows = rows.into();
            return Ok(());
        }
        match streamed {
            Some(ranges) => {
                let lists: Vec<_> = ranges.into_iter().map(|range| client.index_keys(range, at)).collect();
                self.keys = stream::iter(lists).flatten().fuse().boxed();
            }
            None => self.scan(""),
        }
        Ok(())
    }

    /// Returns matching rows that include the first `needed` ones, sorted by key, or `None` if the index has too few.
    async fn first_rows(
        &mut self,
        order: OrderedLookup,
        needed: usize,
        meter: &mut Meter,
    ) -> Result<Option<Vec<ScannedRow>>, GraphError> {
        let mut ordered = self.snapshot.graph.client().ordered_keys(order, needed, self.snapshot.at());
        let mut rows: Vec<ScannedRow> = Vec::new();
        let mut bytes = 0;
        loop {
            let keys = match meter.wait(ordered.next(rows.len())).await?? {
                OrderedStep::Read(keys) => keys,
                OrderedStep::Done => break,
                OrderedStep::Scan => return Ok(None),
            };
            let ranges = keys.iter().map(|key| ScanRange::new(KeyRange::of(key))).collect();
            let mut pages = self.snapshot.scan(ranges, self.program.clone(), false, PARALLEL_SHARDS);
            while let Some(page) = meter.wait(pages.try_next()).await?? {
                self.snapshot.counter.add(page.rows_read as usize);
                for row in page.rows {
                    if self.snapshot.scanned_vertex(row.clone(), self.residual.as_ref())?.is_some() {
                        bytes += row.key.len() + row.values.iter().map(Value::size).sum::<usize>();
                        rows.push(row);
                    }
                }
                // The caller of a scan keeps fewer vertices than a large group of ties has.
                if meter.check_memory(bytes).is_err() {
                    return Ok(None);
                }
            }
        }
        rows.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(Some(rows))
    }

    fn read_keys(&mut self, keys: Vec<Key>) {
        let names: Vec<Result<Bytes, Error>> = keys.iter().map(|key| Ok(key.to_name())).collect();
        self.keys = stream::iter(names).boxed();
    }

    fn scan(&mut self, prefix: &str) {
        // This keeps nearly all edges on the shard. The cursor skips the rest.
        let is_vertex = Expr::binary(BinaryOp::EndsWith, Expr::Key, Expr::literal("\0\u{1}"));
        let terms = self.program.filter.iter().flat_map(Expr::conjuncts).cloned();
        let filter = Expr::all([is_vertex].into_iter().chain(terms).collect());
        let ranges = vec![ScanRange::new(self.snapshot.layout().vertices(prefix))];
        let program = Program { filter, output: self.program.output.clone() };
        self.pages = Some(self.snapshot.scan(ranges, program, false, 1));
    }

    /// Returns the next vertices, which may be none, or `None` at the end.
    pub async fn next(&mut self, meter: &mut Meter) -> Result<Option<Vec<Vertex>>, GraphError> {
        if let Some(method) = self.method.clone() {
            self.start(method, meter).await?;
            self.method = None;
        }
        while self.rows.is_empty() {
            match &mut self.pages {
                Some(pages) => match meter.wait(pages.try_next()).await?? {
                    Some(page) => {
                        self.snapshot.counter.add(page.rows_read as usize);
                        self.rows = page.rows.into();
                    }
                    None => self.pages = None,
                },
                None => {
                    let mut keys: Vec<Bytes> =
                        meter.wait(self.keys.by_ref().take(self.batch).try_collect()).await??;
                    if keys.is_empty() {
                        return Ok(None);
                    }
                    keys.sort_unstable();
                    self.batch = BATCH_MAX.min(2 * self.batch);
                    let ranges =
                        keys.iter().map(|name| ScanRange::new(KeyRange::of(&key_of(name)))).collect();
                    self.pages =
                        Some(self.snapshot.scan(ranges, self.program.clone(), false, PARALLEL_SHARDS));
                }
            }
        }
        let mut vertices = Vec::new();
        for row in self.rows.drain(..self.rows.len().min(PAGE_VERTICES)) {
            vertices.extend(self.snapshot.scanned_vertex(row, self.residual.as_ref())?);
        }
        Ok(Some(vertices))
    }

    /// Returns all remaining vertices, which count against the memory budget.
    async fn all(mut self, meter: &mut Meter) -> Result<Vec<Vertex>, GraphError> {
        let mut all = Vec::new();
        let mut bytes = 0;
        while let Some(page) = self.next(meter).await? {
            bytes += page.iter().map(Vertex::bytes).sum::<usize>();
            meter.check_memory(bytes)?;
            all.extend(page);
        }
        Ok(all)
    }
}

impl Vertices {
    /// Whether the search reads the whole graph, for lack of an ID or an index.
    pub fn scans_all_vertices(&self) -> bool {
        self.is_scan
    }

    /// Returns the next vertices, which may be none, or `None` at the end.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Vertex>>, GraphError> {
        self.cursor.next(&mut self.meter).await
    }

    /// Returns all remaining vertices, which count against the memory budget.
    pub async fn all(mut self) -> Result<Vec<Vertex>, GraphError> {
        self.cursor.all(&mut self.meter).await
    }
}
