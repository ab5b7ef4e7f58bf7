//! Liveness analysis: after each step, the slots that nothing needs any more are cleared.
//!
//! Matches that then look the same are merged, and their weights are added. Counting paths therefore multiplies degrees
//! instead of enumerating the paths.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Access, Leg, Step};
use crate::cypher::syntax::{Expr, SubqueryKind};
use crate::cypher::value::{Match, Value};
use crate::element::Direction;

/// Whether later steps need a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cypher) enum Retention {
    Keep,
    Clear,
    /// The next leg could follow this edge again only if it is a self-loop.
    KeepLoop,
}

/// `live` are the slots that are needed after the last step.
pub(super) fn assign_retention(mut steps: &mut [Step], mut live: BTreeSet<usize>, width: usize) {
    let mut rivals: Vec<Rival> = Vec::new();
    while let [earlier @ .., step] = steps {
        step.retention = vec![Retention::Clear; width];
        for rival in &rivals {
            step.retention[rival.edges] = Retention::Keep;
        }
        if let Some(own) =
            step.leg().filter(|own| can_repeat_only_loops(own, step.to, &rivals)).map(|own| own.edges)
        {
            step.retention[own] = Retention::KeepLoop;
        }
        for slot in &live {
            step.retention[*slot] = Retention::Keep;
        }
        live.extend(step.conditions.iter().flat_map(Expr::slots));
        match &mut step.access {
            Access::Pass => {}
            Access::Lookup(start) => live.extend(start.key.iter().flat_map(|(_, value)| value.slots())),
            Access::Expand(leg) | Access::Reach(leg) => {
                live.insert(leg.from);
                let continues = single_direction(leg).map(|direction| (leg.from, direction));
                rivals.extend(leg.distinct_from.iter().map(|edges| Rival { edges: *edges, continues }));
            }
            Access::Shortest(leg) => live.extend([leg.from, step.to]),
            Access::Path(path) => live.extend(path.edges.iter().chain([&path.start])),
            Access::Unwind(list) => live.extend(list.slots()),
            Access::Subquery(plan) => {
                let mut results = match &plan.kind {
                    SubqueryKind::Optional => live.clone(),
                    SubqueryKind::Collect(item) => item.slots(),
                    SubqueryKind::Exists | SubqueryKind::Count => BTreeSet::new(),
                };
                results.insert(plan.slot);
                assign_retention(
                    Arc::get_mut(&mut plan.steps).expect("the plan is not shared yet"),
                    results,
                    width,
                );
                live.extend(&plan.imports);
            }
            Access::Ordered(plan) => {
                let mut results = live.clone();
                results.insert(plan.slot);
                let steps = Arc::get_mut(&mut plan.steps).expect("the plan is not shared yet");
                assign_retention(steps, results, width);
                live.extend(&plan.reads);
            }
            Access::Project(projection) => live = projection.expressions().flat_map(Expr::slots).collect(),
        }
        steps = earlier;
    }
}

/// A later leg that must not repeat the edges in a slot.
struct Rival {
    edges: usize,
    /// The slot at which that leg starts and its direction, if it is one directed edge.
    continues: Option<(usize, Direction)>,
}

fn single_direction(leg: &Leg) -> Option<Direction> {
    Some(leg.selection.direction).filter(|direction| leg.length.is_none() && *direction != Direction::Both)
}

fn can_repeat_only_loops(own: &Leg, to: usize, rivals: &[Rival]) -> bool {
    let Some(direction) = single_direction(own) else { return false };
    let mut rivals = rivals.iter().filter(|rival| rival.edges == own.edges).peekable();
    rivals.peek().is_some() && rivals.all(|rival| rival.continues == Some((to, direction)))
}

impl Step {
    pub fn clear_unneeded(&self, found: &mut Match) {
        for (value, retention) in found.slots.iter_mut().zip(&self.retention) {
            let is_loop = matches!(value, Value::Edge(edge) if edge.id.from == edge.id.to);
            if *retention == Retention::Clear || (*retention == Retention::KeepLoop && !is_loop) {
                *value = Value::Null;
            }
        }
    }
}
