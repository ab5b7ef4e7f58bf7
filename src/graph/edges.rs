//! Reads the adjacency lists of many vertices, with one request per shard and batch.
//!
//! The shards select the edges by type, direction and filter. The first batch is small and each later one twice as
//! large, so a caller that stops early has read little.

use std::collections::VecDeque;

use futures_util::TryStreamExt;
use nodenomad_client::ScanRange;
use nodenomad_model::data::key::KeyRange;
use nodenomad_query::{Aggregate, Grouping, Groups, Output, Program, ScannedRow};

use crate::budget::Meter;
use crate::element::{Direction, Edge, validate_id, validate_name};
use crate::error::GraphError;
use crate::filter::Filter;
use crate::layout::{EdgeKey, List, RowKey, decode_edge, key_of};
use crate::snapshot::{GraphSnapshot, RowPages, document_of, rows_of, rows_output};

/// The number of vertices in the largest batch of a read.
pub(crate) const BATCH_MAX: usize = 4096;
/// The number of shards that a read uses at once.
pub(crate) const PARALLEL_SHARDS: usize = 4;
/// The maximum number of edge types in a selection.
pub const TYPES_MAX: usize = 64;
/// The maximum number of edges that a cursor returns at a time.
const PAGE_EDGES: usize = 1024;

/// Which edges of a vertex to follow. The default is all outgoing edges.
#[derive(Clone, Debug, Default)]
pub struct EdgeSelection {
    /// The direction of the edges.
    pub direction: Direction,
    /// The allowed types, or all types if empty.
    pub types: Vec<String>,
    /// A condition on the properties of the edges.
    pub filter: Option<Filter>,
    /// Follows only this many edges of each vertex: those with the highest values of the ordering property, in
    /// descending order. This needs one ordered type and one direction.
    pub newest: Option<u64>,
}

/// An edge as seen from one of its ends.
pub(crate) struct Link {
    pub edge: Edge,
    is_outgoing: bool,
}

/// A vertex whose edges to read, and optionally the only vertex that they may lead to.
pub(crate) type Origin = (String, Option<String>);

pub(crate) struct EdgeCursor {
    snapshot: GraphSnapshot,
    selection: EdgeSelection,
    origins: VecDeque<Origin>,
    batch: usize,
    needs_properties: bool,
    /// The ranges of the current scan, by their tags. Empty unless some of them may have to be continued.
    ranges: Vec<RangeProgress>,
    pages: Option<RowPages>,
    rows: VecDeque<ScannedRow>,
}

/// A range with a limit must be continued if some of its rows turn out to be edges to deleted vertices.
struct RangeProgress {
    rest: ScanRange,
    hidden: u64,
}

impl EdgeSelection {
    /// Selects the edges of these types, or of all types if there are none.
    pub fn new(direction: Direction, types: &[&str]) -> EdgeSelection {
        EdgeSelection {
            direction,
            types: types.iter().map(|name| (*name).to_owned()).collect(),
            ..<_>::default()
        }
    }

    /// Sets [`EdgeSelection::newest`].
    pub fn newest(self, count: u64) -> EdgeSelection {
        EdgeSelection { newest: Some(count), ..self }
    }

    fn lists(&self) -> &'static [List] {
        match (self.direction, self.newest) {
            (Direction::Out, None) => &[List::Out],
            (Direction::In, None) => &[List::In],
            (Direction::Out, Some(_)) => &[List::OrderedOut],
            (Direction::In, Some(_)) => &[List::OrderedIn],
            (Direction::Both, _) => &[List::In, List::Out],
        }
    }

    fn program(&self, output: Output) -> Program {
        Program { filter: self.filter.clone().map(|filter| filter.0), output }
    }

    /// Whether the row is the second sighting of a self-loop.
    fn repeats(&self, key: &EdgeKey<'_>) -> bool {
        self.direction == Direction::Both && key.list == List::In && key.owner == key.other
    }
}

impl Link {
    pub fn near(&self) -> &str {
        if self.is_outgoing { &self.edge.id.from } else { &self.edge.id.to }
    }

    pub fn far(&self) -> &str {
        if self.is_outgoing { &self.edge.id.to } else { &self.edge.id.from }
    }
}

impl GraphSnapshot {
    /// Counts the selected edges of a vertex. The shards do the counting, so only the time budget applies.
    pub async fn count_edges(&self, id: &str, selection: &EdgeSelection) -> Result<u64, GraphError> {
        validate_id(id)?;
        let (selection, meter) = (self.validated(selection)?, self.meter("the count"));
        let ranges =
            self.ranges(&(id.to_owned(), None), &selection).into_iter().map(ScanRange::new).collect();
        let mut count = 0;
        if self.deleted.is_empty() && selection.direction != Direction::Both {
            count = meter.wait(self.count_rows(ranges, selection.filter.clone())).await??;
        } else {
            // Only the keys show which edges are self-loops or lead to deleted vertices.
            let mut pages =
                self.scan(ranges, selection.program(Output::Rows(Vec::new())), false, PARALLEL_SHARDS);
            while let Some(page) = meter.wait(pages.try_next()).await?? {
                for row in &page.rows {
                    let key = self.edge_key(row)?;
                    count += u64::from(!self.hides(key.owner, key.other) && !selection.repeats(&key));
                }
            }
        }
        if count == 0 {
            self.require_vertex(id).await?;
        }
        Ok(count.min(selection.newest.unwrap_or(u64::MAX)))
    }

    pub(crate) async fn count_rows(
        &self,
        ranges: Vec<ScanRange>,
        filter: Option<Filter>,
    ) -> Result<u64, GraphError> {
        let failed = |error: nodenomad_query::EvalError| GraphError::Evaluation(error.to_string());
        let grouping = Grouping { by: Vec::new(), aggregates: vec![Aggregate::COUNT_ROWS] };
        let program =
            Program { filter: filter.map(|filter| filter.0), output: Output::Groups(grouping.clone()) };
        let (mut pages, mut total) = (self.scan(ranges, program, false, PARALLEL_SHARDS), Groups::default());
        while let Some(page) = pages.try_next().await? {
            total.merge(page.groups).map_err(failed)?;
        }
        let counts = total.finish(&grouping).map_err(failed)?.into_iter().flatten();
        Ok(counts.filter_map(|count| count.as_int()).sum::<i64>() as u64)
    }

    /// Creates a cursor over the edges of vertices whose IDs are valid.
    pub(crate) fn edge_cursor(
        &self,
        origins: Vec<Origin>,
        selection: &EdgeSelection,
    ) -> Result<EdgeCursor, GraphError> {
        let (snapshot, selection, origins) = (self.clone(), self.validated(selection)?, origins.into());
        Ok(EdgeCursor {
            snapshot,
            selection,
            origins,
            batch: self.first_batch,
            needs_properties: true,
            ranges: vec![],
            pages: None,
            rows: [].into(),
        })
    }

    /// Checks a selection, and removes repeated types.
    fn validated(&self, selection: &EdgeSelection) -> Result<EdgeSelection, GraphError> {
        let mut selection = selection.clone();
        selection.types.sort_unstable();
        selection.types.dedup();
        selection.types.iter().try_for_each(|name| validate_name("an edge type", name))?;
        let reason = match (selection.newest, &selection.types[..]) {
            (_, types) if types.len() > TYPES_MAX => {
                format!("a read can name at most {TYPES_MAX} edge types")
            }
            (None, _) => return Ok(selection),
            (Some(_), [name]) if !self.definition.options.order.contains_key(name) => {
                format!("`{name}` edges have no newest ones, because the graph declares no order for them")
            }
            (Some(_), [_]) if selection.direction != Direction::Both => return Ok(selection),
            (Some(_), _) => "reading the newest edges needs one edge type and one direction".to_owned(),
        };
        Err(GraphError::Invalid(reason))
    }

    fn ranges(&self, (id, other): &Origin, selection: &EdgeSelection) -> Vec<KeyRange> {
        let mut ranges = Vec::new();
        for list in selection.lists() {
            if selection.types.is_empty() {
                ranges.push(self.layout().list(id, *list, &[]));
            }
            for name in &selection.types {
                let names = Vec::from_iter([name].into_iter().chain(other).map(String::as_str));
                ranges.push(self.layout().list(id, *list, &names));
            }
        }
        ranges
    }

    fn edge_key<'r>(&self, row: &'r ScannedRow) -> Result<EdgeKey<'r>, GraphError> {
        match self.layout().parse(&row.key) {
            Some(RowKey::Edge(key)) => Ok(key),
            _ => Err(GraphError::damaged(&row.key)),
        }
    }
}

impl EdgeCursor {
    /// Unless they are needed, the shards neither parse nor send the properties, and the edges have none.
    pub fn with_properties(self, needs_properties: bool) -> EdgeCursor {
        EdgeCursor { needs_properties, ..self }
    }

    /// Returns the next edges, or `None` at the end. The edges of a single vertex arrive in key order.
    pub async fn next(&mut self, meter: &mut Meter) -> Result<Option<Vec<Link>>, GraphError> {
        while self.rows.is_empty() {
            match &mut self.pages {
                Some(pages) => match meter.wait(pages.try_next()).await?? {
                    Some(rows) => self.rows = rows.into(),
                    None => self.pages = None,
                },
                None => {
                    if !self.start_scan() {
                        return Ok(None);
                    }
                }
            }
        }
        let count = self.rows.len().min(PAGE_EDGES);
        let mut links = Vec::with_capacity(count);
        for mut row in self.rows.drain(..count) {
            let value = document_of(&mut row);
            let key = self.snapshot.edge_key(&row)?;
            let is_hidden = self.snapshot.hides(key.owner, key.other);
            if let Some(range) = self.ranges.get_mut(row.tag as usize) {
                range.rest.range.end = Some(key_of(&row.key));
                range.hidden += u64::from(is_hidden);
            }
            if !is_hidden && !self.selection.repeats(&key) {
                meter.count_edge(key.owner)?;
                let edge = decode_edge(key.id(), value, row.expires_at_ms);
                let edge = edge.ok_or_else(|| GraphError::damaged(&row.key))?;
                links.push(Link { edge, is_outgoing: key.list.is_outgoing() });
            }
        }
        Ok(Some(links))
    }

    /// Returns false if nothing is left to read.
    fn start_scan(&mut self) -> bool {
        let unfinished = self.ranges.drain(..).filter(|range| range.hidden > 0);
        let mut ranges: Vec<_> =
            unfinished.map(|range| ScanRange { limit: Some(range.hidden), ..range.rest }).collect();
        let count = self.origins.len().min(self.batch).min(BATCH_MAX / self.selection.types.len().max(1));
        self.batch = BATCH_MAX.min(2 * self.batch);
        for origin in self.origins.drain(..count) {
            let lists = self.snapshot.ranges(&origin, &self.selection).into_iter();
            ranges.extend(
                lists.map(|range| ScanRange { limit: self.selection.newest, ..ScanRange::new(range) }),
            );
        }
        if ranges.is_empty() {
            return false;
        }
        let reverse = self.selection.newest.is_some();
        if reverse && !self.snapshot.deleted.is_empty() {
            ranges.iter_mut().zip(0..).for_each(|(range, tag)| range.tag = tag);
            self.ranges =
                ranges.iter().map(|range| RangeProgress { rest: range.clone(), hidden: 0 }).collect();
        }
        let program = self.selection.program(rows_output(self.needs_properties));
        // A shared scan needs the tags, and a filter could make it slow for the other callers.
        let can_share = count == 1 && self.ranges.is_empty() && self.selection.filter.is_none();
        self.pages = Some(match can_share {
            true => self.snapshot.shared_scan(ranges, program, reverse),
            false => rows_of(self.snapshot.scan(
                ranges,
                program,
                reverse,
                if count > 1 { PARALLEL_SHARDS } else { 1 },
            )),
        });
        true
    }
}
