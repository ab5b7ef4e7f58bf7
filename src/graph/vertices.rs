//! Finds vertices: by ID if the filter names one, otherwise through an index, otherwise by a scan.
//!
//! The shards apply the filter in all three cases. A scan also reads the edges, which are stored between the vertices.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::ops::Bound;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use crate::budget::Meter;
use crate::edges::{BATCH_MAX, PARALLEL_SHARDS};
use crate::element::{Vertex, validate_id};
use crate::error::GraphError;
use crate::filter::Filter;
use crate::layout::{RowKey, decode_vertex, key_of};
use crate::snapshot::{GraphSnapshot, Pages, document_of, rows_output};
use nodenomad_client::{Error, ScanRange};
use nodenomad_model::key::KeyRange;
use nodenomad_query::{BinaryOp, Expr, Output, Program, ScannedRow, Value};

/// The maximum number of vertices that a cursor returns at a time.
const PAGE_VERTICES: usize = 1024;

#[derive(Clone, Debug)]
pub(crate) enum Method {
    Ids(BTreeSet<String>),
    Index {
        name: String,
        entries: KeyRange,
        is_exact: bool,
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
            Method::Index { is_exact, .. } => (1, usize::from(!is_exact)),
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
            Method::Index { name, .. } => write!(f, "in the index on {name}"),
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
            _ => self.index_method(label?, field, op, value),
        });
        let lookups = methods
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

    fn index_method(&self, label: &str, field: &str, op: BinaryOp, value: &Value) -> Option<Method> {
        let included = || Bound::Included(value.clone());
        let bounds = match op {
            BinaryOp::Equal => (included(), included()),
            BinaryOp::Less | BinaryOp::LessOrEqual => (Bound::Unbounded, included()),
            BinaryOp::Greater | BinaryOp::GreaterOrEqual => (included(), Bound::Unbounded),
            _ => return None,
        };
        let entries = self.definition.schema.index(label, field, self.at())?.range(bounds)?;
        Some(Method::Index { name: format!("{label}.{field}"), entries, is_exact: op == BinaryOp::Equal })
    }

    /// Without `needs_content`, the vertices may lack their labels and properties.
    pub(crate) fn vertex_cursor(&self, lookup: Lookup, needs_content: bool) -> VertexCursor {
        let (mut terms, residual) = lookup.filter.as_ref().map(Filter::split).unwrap_or_default();
        if matches!(lookup.method, Method::Scan(_)) {
            // This keeps nearly all edges on the shard. The cursor skips the rest.
            terms.insert(0, Expr::binary(BinaryOp::EndsWith, Expr::Key, Expr::literal("\0\u{1}")));
        }
        let program =
            Program { filter: Expr::all(terms), output: rows_output(needs_content || residual.is_some()) };
        let (keys, pages) = match lookup.method {
            Method::Ids(ids) => {
                let valid = ids.iter().filter(|id| validate_id(id).is_ok());
                let keys: Vec<_> = valid.map(|id| Ok(self.layout().vertex(id).to_name())).collect();
                (stream::iter(keys).boxed(), None)
            }
            Method::Index { entries, .. } => (self.graph.client().index_keys(entries, self.at()), None),
            Method::Scan(prefix) => {
                let ranges = vec![ScanRange::new(self.layout().vertices(&prefix))];
                (stream::empty().boxed(), Some(self.scan(ranges, program.clone(), false, 1)))
            }
        };
        let keys = keys.fuse().boxed();
        VertexCursor {
            snapshot: self.clone(),
            program,
            residual,
            keys,
            batch: self.first_batch,
            pages,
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
    /// Returns the next vertices, which may be none, or `None` at the end.
    pub async fn next(&mut self, meter: &mut Meter) -> Result<Option<Vec<Vertex>>, GraphError> {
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
