//! Chooses the vertex at which a pattern starts, and how to find it.
//!
//! The order of preference is an ID, a unique index, another index, and a scan. Among other indexes, the one with the
//! fewest matching entries wins. A condition such as `a.name = name` on an earlier variable counts like one on a
//! constant: the lookup then reads the values of a whole batch of matches, and a hash join combines the two.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_client::data::index_reader::SortKey;
use nodenomad_query as shared;
use nodenomad_query::BinaryOp;

use super::pushdown;
use super::syntax::{Binary, Clause, Expr, Pattern, Projection, Statement};
use super::value::Value;
use crate::budget::Meter;
use crate::error::GraphError;
use crate::filter::Filter;
use crate::snapshot::GraphSnapshot;
use crate::vertices::{Lookup, Method};

/// The number of values that one lookup in an index reads.
const LOOKUP_VALUES: usize = 256;
/// An estimate stops after this many bytes of keys.
const ESTIMATE_MAX_BYTES: usize = 32 << 10;
/// The maximum number of vertices in a query whose index entries are counted.
const ESTIMATES_MAX: usize = 8;

/// The number of index entries that match the conditions on a vertex, by its slot.
pub(super) type Estimates = BTreeMap<usize, usize>;

pub(super) struct Start {
    /// The lookup for the conditions on constants.
    pub lookup: Lookup,
    filter: Option<Filter>,
    /// A property that must equal an expression of earlier variables.
    pub key: Option<(String, Expr)>,
    /// An example of the lookup for values of the key, if that is the cheaper one.
    narrowed: Option<Lookup>,
    /// The IDs, if the vertices need not be read because the next step follows an edge, which proves that they exist.
    pub implied_ids: Option<Vec<String>>,
}

/// Counts index entries for the patterns whose cheapest ends are several indexes that are not unique.
pub(super) async fn estimate(
    statement: &Statement,
    snapshot: &GraphSnapshot,
    meter: &Meter,
) -> Result<Estimates, GraphError> {
    let mut rivals = Vec::new();
    for clause in &statement.clauses {
        let Clause::Match(pattern) = clause else { continue };
        // An index needs a label and one more condition.
        if pattern.vertices.len() < 2 || pattern.conditions.len() < 4 {
            continue;
        }
        let mut indexed = Vec::new();
        for (slot, _) in &pattern.vertices {
            let lookup = snapshot.plan_lookup(pushdown::filter(&pattern.conditions, *slot, true));
            match lookup.method {
                Method::Index { choice, .. } if !choice.best().is_some_and(|best| best.is_unique) => {
                    indexed.push((*slot, choice));
                }
                Method::Scan(_) => {}
                _ => {
                    indexed.clear();
                    break;
                }
            }
        }
        if indexed.len() > 1 {
            rivals.extend(indexed);
        }
    }
    let mut estimates = Estimates::new();
    for (slot, choice) in rivals.into_iter().take(ESTIMATES_MAX) {
        let probe = snapshot.graph.client().probe_indexes(&choice, ESTIMATE_MAX_BYTES, snapshot.at());
        estimates.extend(meter.wait(probe).await??.map(|found| (slot, found.keys.len())));
    }
    Ok(estimates)
}

impl Start {
    pub fn new(pattern: &Pattern, slot: usize, bound: &BTreeSet<usize>, snapshot: &GraphSnapshot) -> Start {
        let filter = pushdown::filter(&pattern.conditions, slot, true);
        let lookup = snapshot.plan_lookup(filter.clone());
        let mut start = Start { lookup, filter, key: None, narrowed: None, implied_ids: None };
        for (name, value) in pattern.conditions.iter().filter_map(|condition| key_of(condition, slot, bound))
        {
            let narrowed = start.lookup_of(name, vec![shared::Value::from("?")], snapshot);
            let is_cheaper = !narrowed.is_scan() && narrowed.cost() < start.cheapest().cost();
            if is_cheaper || start.key.is_none() {
                start.key = Some((name.to_owned(), value.clone()));
                start.narrowed = is_cheaper.then_some(narrowed);
            }
        }
        start
    }

    pub fn cheapest(&self) -> &Lookup {
        self.narrowed.as_ref().unwrap_or(&self.lookup)
    }

    /// A rank by which to choose among the ends of a pattern. Lower is cheaper.
    pub fn cost(&self, estimate: Option<usize>) -> (u8, usize, usize) {
        let (method, detail) = self.cheapest().cost();
        // The cheapest kind of index is unique, and needs no estimate.
        (method, if detail == 0 { 0 } else { estimate.unwrap_or(usize::MAX) }, detail)
    }

    /// Lets an index supply only the first vertices in the order of a projection, if `pattern` is this vertex alone.
    pub fn limit_by(
        &mut self,
        pattern: &Pattern,
        slot: usize,
        clause: &Projection,
        snapshot: &GraphSnapshot,
    ) {
        let sort_key = |(expr, descending): &(Expr, bool)| {
            let expr = if let Expr::Column(index) = expr { &clause.columns[*index].1 } else { expr };
            Some(SortKey {
                expr: pushdown::field(expr, slot)?,
                descending: *descending,
                nulls_first: *descending,
            })
        };
        let is_alone = pattern.vertices.len() == 1
            && pattern.hops.is_empty()
            && pattern
                .conditions
                .iter()
                .all(|condition| pushdown::translate(condition, slot, true).is_some());
        if let Some(limit) = clause.limit
            && is_alone
            && !clause.distinct
            && clause.aggregates.is_empty()
            && !clause.order.is_empty()
            && let Some(order) = clause.order.iter().map(sort_key).collect::<Option<Vec<_>>>()
        {
            let needed = usize::try_from(limit.saturating_add(clause.skip)).unwrap_or(usize::MAX);
            self.lookup = snapshot.plan_first(self.filter.clone(), &order, needed);
        }
    }

    /// The lookups that find the vertices for these distinct values of the key, each vertex once, in reverse order.
    pub fn lookups(&self, keys: &[&Value], snapshot: &GraphSnapshot) -> Vec<Lookup> {
        let whole = || Vec::from_iter((!keys.is_empty()).then(|| self.lookup.clone()));
        let Some((name, _)) = self.key.as_ref().filter(|_| self.narrowed.is_some()) else { return whole() };
        let Some(values) = keys.iter().map(|key| key.to_scalar()).collect::<Option<Vec<_>>>() else {
            return whole();
        };
        let chunks = values.chunks(if name == "id" { usize::MAX } else { LOOKUP_VALUES }).rev();
        let lookups: Vec<Lookup> =
            chunks.map(|values| self.lookup_of(name, values.to_vec(), snapshot)).collect();
        if lookups.iter().any(Lookup::is_scan) { whole() } else { lookups }
    }

    fn lookup_of(&self, name: &str, values: Vec<shared::Value>, snapshot: &GraphSnapshot) -> Lookup {
        let values = shared::Expr::Literal(shared::Value::List(values));
        let test = Filter(shared::Expr::binary(BinaryOp::In, shared::Expr::Field(name.to_owned()), values));
        snapshot.plan_lookup([test].into_iter().chain(self.filter.clone()).reduce(Filter::and))
    }
}

/// The property and the value, if a condition equates a property of the vertex with something that is already known.
fn key_of<'e>(condition: &'e Expr, slot: usize, bound: &BTreeSet<usize>) -> Option<(&'e str, &'e Expr)> {
    let Expr::Binary(Binary::Equal, left, right) = condition else { return None };
    [(left, right), (right, left)].into_iter().find_map(|(property, value)| {
        let (_, name) = property.as_property().filter(|(of, _)| *of == slot)?;
        (!matches!(**value, Expr::Literal(_)) && value.slots().is_subset(bound)).then_some((name, &**value))
    })
}
