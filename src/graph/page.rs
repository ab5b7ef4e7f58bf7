//! Keyset pagination: reads a part of a list in key order, and continues after a position without reading the rest again.
//!
//! A position is the key of a row without the graph's prefix. It stays valid when that row is deleted, and in other
//! snapshots.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::TryStreamExt;
use nodenomad_client::ScanRange;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_query::{BinaryOp, Expr, Output, Program, ScannedRow};

use crate::element::{Direction, Edge, Vertex, validate_id, validate_name};
use crate::error::GraphError;
use crate::filter::Filter;
use crate::layout::{List, RowKey, decode_edge, key_of};
use crate::snapshot::{GraphSnapshot, document_of};
use crate::vertices::Method;

/// An index is in the order of its values, so a page must read and sort all matching entries. If their keys have more
/// bytes than this, the page scans the graph instead.
const INDEX_KEYS_MAX_BYTES: usize = 256 << 10;

/// A part of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// The vertices or edges.
    pub items: Vec<T>,
    /// The position of the last item, after which the next page starts.
    pub end: Option<Vec<u8>>,
    /// Whether the list has more items.
    pub has_more: bool,
}

/// The rows of a list.
struct Listing {
    /// In key order. A listing in reverse order has one range.
    ranges: Vec<KeyRange>,
    filter: Option<Expr>,
    reverse: bool,
}

impl GraphSnapshot {
    /// Returns those of the vertices that exist, by ID.
    pub async fn vertices(&self, ids: BTreeSet<String>) -> Result<BTreeMap<String, Vertex>, GraphError> {
        self.fetch(ids, None, &mut self.meter("the vertices")).await
    }

    /// Returns up to `limit` vertices that pass a filter, in the order of their IDs.
    pub async fn vertex_page(
        &self,
        filter: Option<Filter>,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Page<Vertex>, GraphError> {
        let all = self.layout().vertices("");
        let after = after.map(|position| self.key_at(position, &all)).transpose()?;
        let ranges = match &filter {
            Some(filter) => self.candidates(filter).await?,
            None => vec![all],
        };
        let (mut terms, residual) = filter.as_ref().map(Filter::split).unwrap_or_default();
        // This keeps nearly all edges on the shard.
        terms.insert(0, Expr::binary(BinaryOp::EndsWith, Expr::Key, Expr::literal("\0\u{1}")));
        let listing = Listing { ranges, filter: Expr::all(terms), reverse: false };
        self.page(listing, after, limit, Vertex::bytes, |row| self.scanned_vertex(row, residual.as_ref()))
            .await
    }

    /// Returns up to `limit` edges of a vertex in one direction, of one type or of all types. They are ordered by type,
    /// by the ID of the other end and by rank. If the type is named and the graph orders it, the newest edge comes first
    /// instead. A vertex that does not exist has no edges.
    pub async fn edge_page(
        &self,
        id: &str,
        direction: Direction,
        edge_type: Option<&str>,
        filter: Option<Filter>,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Page<Edge>, GraphError> {
        validate_id(id)?;
        edge_type.iter().try_for_each(|name| validate_name("an edge type", name))?;
        let is_ordered = edge_type.is_some_and(|name| self.definition.options.order.contains_key(name));
        let list = match (direction, is_ordered) {
            (Direction::Out, false) => List::Out,
            (Direction::In, false) => List::In,
            (Direction::Out, true) => List::OrderedOut,
            (Direction::In, true) => List::OrderedIn,
            (Direction::Both, _) => {
                return Err(GraphError::Invalid("a page of edges needs one direction".to_owned()));
            }
        };
        let range = self.layout().list(id, list, edge_type.as_slice());
        let after = after.map(|position| self.key_at(position, &range)).transpose()?;
        let listing =
            Listing { ranges: vec![range], filter: filter.map(|filter| filter.0), reverse: is_ordered };
        self.page(listing, after, limit, Edge::bytes, |mut row| {
            let value = document_of(&mut row);
            let Some(RowKey::Edge(key)) = self.layout().parse(&row.key) else {
                return Err(GraphError::damaged(&row.key));
            };
            if self.hides(key.owner, key.other) {
                return Ok(None);
            }
            decode_edge(key.id(), value, row.expires_at_ms)
                .map(Some)
                .ok_or_else(|| GraphError::damaged(&row.key))
        })
        .await
    }

    fn key_at(&self, position: &[u8], list: &KeyRange) -> Result<Key, GraphError> {
        let key = Key::from_name(&[self.layout().prefix().as_bytes(), position].concat()).ok();
        key.filter(|key| list.contains(key))
            .ok_or_else(|| GraphError::Invalid("the cursor does not belong to this list".to_owned()))
    }

    /// Returns ranges in key order that contain all vertices that can pass the filter.
    async fn candidates(&self, filter: &Filter) -> Result<Vec<KeyRange>, GraphError> {
        let mut keys = BTreeSet::new();
        match self.with_indexes().await?.plan_lookup(Some(filter.clone())).method {
            Method::Scan(prefix) => return Ok(vec![self.layout().vertices(&prefix)]),
            Method::Ids(ids) => {
                keys.extend(
                    ids.iter().filter(|id| validate_id(id).is_ok()).map(|id| self.layout().vertex(id)),
                );
            }
            Method::Index { choice, .. } => {
                match self.graph.client().probe_indexes(&choice, INDEX_KEYS_MAX_BYTES, self.at()).await? {
                    Some(found) => keys = found.keys,
                    None => return Ok(vec![self.layout().vertices("")]),
                }
            }
        }
        Ok(keys.iter().map(KeyRange::of).collect())
    }

    /// `decode` returns `None` for a row that is not an item.
    async fn page<T>(
        &self,
        listing: Listing,
        mut after: Option<Key>,
        limit: usize,
        size: fn(&T) -> usize,
        decode: impl Fn(ScannedRow) -> Result<Option<T>, GraphError>,
    ) -> Result<Page<T>, GraphError> {
        let Listing { ranges, filter, reverse } = listing;
        let program = Program { filter, output: Output::Rows(vec![Expr::Document]) };
        let (mut page, mut bytes) = (Page { items: Vec::new(), end: None, has_more: false }, 0);
        // One more row shows whether the list continues.
        let (meter, mut wanted) = (self.meter("the page"), (limit as u64).saturating_add(1));
        loop {
            let rest = match &after {
                None => self.layout().all(),
                Some(key) if reverse => KeyRange::new(Key::FIRST_USER, Some(key.clone())),
                Some(key) => KeyRange::new(key.successor(), None),
            };
            let remaining =
                ranges.iter().map(|range| range.intersection(&rest)).filter(|range| !range.is_empty());
            let remaining = remaining.map(|range| ScanRange { limit: Some(wanted), ..ScanRange::new(range) });
            let (mut pages, mut rows) = (self.scan(remaining.collect(), program.clone(), reverse, 1), 0);
            while let Some(scanned) = meter.wait(pages.try_next()).await?? {
                for row in scanned.rows {
                    let key = key_of(&row.key);
                    if let Some(item) = decode(row)? {
                        if page.items.len() == limit {
                            return Ok(Page { has_more: true, ..page });
                        }
                        bytes += size(&item);
                        meter.check_memory(bytes)?;
                        page.items.push(item);
                        page.end = Some(key.name()[self.layout().prefix().len()..].to_vec());
                    }
                    (after, rows) = (Some(key), rows + 1);
                }
            }
            if rows < wanted {
                return Ok(page);
            }
            // Some rows were not items, and the scan may have ended at its limit.
            wanted = wanted.saturating_mul(2);
        }
    }
}
