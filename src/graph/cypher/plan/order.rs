//! Decides whether a pattern must keep the order of its input rows.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Step;
use crate::cypher::syntax::{Clause, Expr, Pattern};
use nodenomad_query::AggregateKind;

pub(in crate::cypher) struct OrderedPlan {
    /// The slot for the number of the input row.
    pub slot: usize,
    pub reads: BTreeSet<usize>,
    pub steps: Arc<[Step]>,
    /// The number of rows that fills the `LIMIT` of the next clause.
    pub enough: Option<u64>,
}

/// Whether the rows in front of a clause have an order on which the query's result depends.
pub(super) fn order_matters(clauses: &[Clause], index: usize) -> bool {
    let (earlier, later) = clauses.split_at(index);
    let has_order = earlier.iter().rev().find_map(|clause| match clause {
        Clause::Unwind { .. } => Some(true),
        Clause::Project(projection) if projection.is_one_group() => Some(false),
        Clause::Project(projection) if !projection.order.is_empty() => Some(true),
        Clause::Project(_) | Clause::Match(_) => None,
    });
    let shows_order = later.iter().filter_map(Clause::projection).find_map(|projection| {
        if projection.aggregates.iter().any(|of| of.kind == AggregateKind::Collect) {
            Some(true)
        } else if projection.is_one_group() || !projection.order.is_empty() {
            Some(false)
        } else {
            (projection.slots.is_none() || projection.skip > 0 || projection.limit.is_some()).then_some(true)
        }
    });
    has_order == Some(true) && shows_order == Some(true)
}

impl OrderedPlan {
    /// `steps` are those of the pattern, and `next` is the clause after it.
    pub fn new(pattern: &Pattern, steps: Vec<Step>, slot: usize, next: &Clause) -> OrderedPlan {
        let plain = next.projection().filter(|projection| projection.streams() && !projection.distinct);
        OrderedPlan {
            slot,
            reads: pattern.expressions().into_iter().flat_map(Expr::slots).collect(),
            steps: steps.into(),
            enough: plain.and_then(|projection| projection.limit?.checked_add(projection.skip)),
        }
    }
}
