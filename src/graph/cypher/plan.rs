//! Orders the vertices of a chain into steps, and decides what each step reads, checks and keeps.
//!
//! The plan starts at the vertex that is cheapest to look up: by ID, through an index, or by a scan. It then follows
//! the chain to the right and to the left. Each condition is checked as soon as its slots are bound.
//!
//! After a step, the slots that nothing needs any more are cleared. Matches that then look the same are merged, and
//! their weights are added. Counting paths therefore multiplies degrees instead of enumerating the paths.

use super::pushdown;
use super::syntax::{Binary, Expr, Function, Hop, Statement, edge_slot, vertex_slot};
use crate::edges::EdgeSelection;
use crate::element::Direction;
use crate::filter::Filter;
use crate::snapshot::GraphSnapshot;
use crate::vertices::Lookup;
use nodenomad_query::AggregateKind;

/// How a step finds its vertices.
pub(super) enum Access {
    /// Independently of the earlier steps.
    Lookup(Lookup),
    /// By following every path that does not repeat an edge.
    Expand(Leg),
    /// By a breadth-first search, if only the set of reachable vertices matters.
    Reach(Leg),
}

/// A hop in the direction in which the plan follows it.
pub(super) struct Leg {
    /// The slot of the vertex at which the leg starts, and the slot of its edges.
    pub from: usize,
    pub edges: usize,
    pub selection: EdgeSelection,
    /// The minimum and maximum number of edges, unless the hop is a single edge.
    pub length: Option<(u32, u32)>,
    /// The leg runs from right to left.
    pub is_reversed: bool,
    /// The edge slots of earlier legs that may hold the same edge.
    pub distinct_from: Vec<usize>,
    /// Whether more than the identity of the edges is used.
    pub needs_properties: bool,
}

/// Whether later steps need a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retention {
    Keep,
    Clear,
    /// The next leg could follow this edge again only if it is a self-loop.
    KeepLoop,
}

pub(super) struct Step {
    pub description: String,
    pub access: Access,
    /// The slot of the vertex that the step binds.
    pub to: usize,
    /// Whether the label or the properties of that vertex are needed, and what a shard can check about them.
    pub needs_vertex: bool,
    pub filter: Option<Filter>,
    /// The next step follows an edge from the vertex, which proves that it exists, and nothing else about it matters.
    pub is_implied: bool,
    pub conditions: Vec<Expr>,
    /// The pattern predicates to evaluate next, by their index.
    pub probes: Vec<usize>,
    /// The conditions that use a pattern predicate or the path.
    pub late_conditions: Vec<Expr>,
    pub retention: Vec<Retention>,
}

pub(super) struct Plan {
    pub steps: Vec<Step>,
    /// The hop that a shortest path must fill in after the last step.
    pub shortest: Option<Leg>,
    pub needs_path: bool,
    /// Whether more than the length of the path is used.
    pub needs_path_vertices: bool,
}

pub(super) fn plan(statement: &Statement, snapshot: &GraphSnapshot) -> Plan {
    let filter = |position| pushdown::filter(&statement.conditions, vertex_slot(position), true);
    let lookup = |position| snapshot.plan_lookup(filter(position));
    let count = statement.vertices.len();
    let mut lookups: Vec<Option<Lookup>> = (0..count).map(|position| Some(lookup(position))).collect();
    let start = (0..count).min_by_key(|position| lookups[*position].as_ref().map(Lookup::cost)).unwrap_or(0);
    let order: Vec<usize> = (start..count).chain((0..start).rev()).collect();
    let uses = || statement.conditions.iter().chain(outputs(statement));
    let needs_path = uses().any(|expr| expr.uses_slot(statement.path_slot()));
    let mut steps: Vec<Step> = Vec::new();
    for &position in &order {
        let (to, shown) = (vertex_slot(position), &statement.vertices[position]);
        let (access, description) = if position == start || statement.is_shortest {
            let lookup = lookups[position].take().expect("each position has one step");
            let description = format!("find {shown} {lookup}");
            (Access::Lookup(lookup), description)
        } else {
            follow(statement, position, position < start, &steps, needs_path)
        };
        let needs_vertex = uses().any(|expr| needs_content(expr, to));
        let (conditions, probes, late_conditions, retention) = Default::default();
        let filter = if needs_vertex { filter(position) } else { None };
        steps.push(Step {
            description,
            access,
            to,
            needs_vertex,
            filter,
            is_implied: false,
            conditions,
            probes,
            late_conditions,
            retention,
        });
    }
    schedule(statement, &mut steps);
    for step in steps.iter_mut().filter(|step| step.leg().is_none()) {
        // Testing each vertex against the list of IDs that found it would take quadratic time.
        step.conditions.retain(|condition| !pushdown::is_id_test(condition, step.to));
    }
    if let [first, next, ..] = &mut steps[..] {
        let is_checked =
            !(first.conditions.is_empty() && first.probes.is_empty() && first.late_conditions.is_empty());
        let needs_edge = next.leg().is_some_and(|leg| leg.length.is_none_or(|(min, _)| min > 0));
        first.is_implied = needs_edge && !is_checked && !first.needs_vertex;
    }
    for index in 0..steps.len() {
        let of_slot =
            |slot| if needs_path { Retention::Keep } else { retention(statement, &steps, index, slot) };
        steps[index].retention = (0..statement.slots()).map(of_slot).collect();
    }
    let shortest = statement.is_shortest.then(|| leg(statement, 0, false));
    let needs_path_vertices = uses().any(|expr| needs_content(expr, statement.path_slot()));
    Plan { steps, shortest, needs_path, needs_path_vertices }
}

/// The expressions that the projection evaluates on a match.
fn outputs(statement: &Statement) -> impl Iterator<Item = &Expr> {
    let columns = statement.columns.iter().map(|(_, expr)| expr);
    let arguments = statement.aggregates.iter().map(|of| &of.argument);
    columns.chain(arguments).chain(statement.order.iter().map(|(expr, _)| expr))
}

/// Whether an expression needs more of the slot than the identity of a vertex or the edges of a path.
fn needs_content(expr: &Expr, slot: usize) -> bool {
    let is_slot = |expr: &Expr| matches!(expr, Expr::Slot(_));
    match expr {
        Expr::Slot(used) => *used == slot,
        Expr::Binary(Binary::Equal, left, right) if is_slot(left) && is_slot(right) => false,
        Expr::Call(Function::Id | Function::Length | Function::Relationships, of) if is_slot(&of[0]) => false,
        Expr::Property(of, name) if is_slot(of) && name == "id" => false,
        _ => expr.children().into_iter().any(|child| needs_content(child, slot)),
    }
}

fn leg(statement: &Statement, index: usize, is_reversed: bool) -> Leg {
    let hop = &statement.hops[index];
    let conditions = if hop.length.is_none() { &statement.conditions[..] } else { &[] };
    let mut selection = pushdown::selection(hop, conditions, edge_slot(index));
    if is_reversed {
        selection.direction = selection.direction.reversed();
    }
    let from = vertex_slot(index + usize::from(is_reversed));
    Leg {
        from,
        edges: edge_slot(index),
        selection,
        length: hop.length,
        is_reversed,
        distinct_from: Vec::new(),
        needs_properties: true,
    }
}

/// Plans the hop that leads to the vertex at `position`.
fn follow(
    statement: &Statement,
    position: usize,
    is_reversed: bool,
    before: &[Step],
    needs_path: bool,
) -> (Access, String) {
    let index = if is_reversed { position } else { position - 1 };
    let (hop, mut leg) = (&statement.hops[index], leg(statement, index, is_reversed));
    let others =
        statement.hops.iter().enumerate().filter(|(at, other)| *at != index && may_share_edges(hop, other));
    let shared: Vec<usize> = others.map(|(at, _)| edge_slot(at)).collect();
    leg.distinct_from =
        before.iter().filter_map(Step::leg).map(|leg| leg.edges).filter(|at| shared.contains(at)).collect();
    let is_used = statement.conditions.iter().chain(outputs(statement)).any(|expr| expr.uses_slot(leg.edges));
    leg.needs_properties = is_used || needs_path;
    let ignores_repeats = match &statement.aggregates[..] {
        [] => statement.distinct,
        all => all.iter().all(|of| of.distinct || matches!(of.kind, AggregateKind::Min | AggregateKind::Max)),
    };
    let is_search = matches!(hop.length, Some((0 | 1, _)))
        && ignores_repeats
        && shared.is_empty()
        && !is_used
        && !needs_path;
    let shown =
        format!("{}{}{}", statement.vertices[leg.from / 2], show_leg(&leg), statement.vertices[position]);
    match is_search {
        true => (Access::Reach(leg), format!("search {shown}")),
        false => (Access::Expand(leg), format!("follow {shown}")),
    }
}

fn may_share_edges(a: &Hop, b: &Hop) -> bool {
    a.types.is_empty() || b.types.is_empty() || a.types.iter().any(|name| b.types.contains(name))
}

fn show_leg(leg: &Leg) -> String {
    let colon = if leg.selection.types.is_empty() { "" } else { ":" };
    let length = match leg.length {
        None => String::new(),
        Some((min, u32::MAX)) => format!("*{min}.."),
        Some((min, max)) => format!("*{min}..{max}"),
    };
    let (left, right) = match leg.selection.direction {
        Direction::Out => ("", ">"),
        Direction::In => ("<", ""),
        Direction::Both => ("", ""),
    };
    format!("{left}-[{colon}{}{length}]-{right}", leg.selection.types.join("|"))
}

/// Assigns each pattern predicate and each condition to the first step after which it can be evaluated.
fn schedule(statement: &Statement, steps: &mut [Step]) {
    let mut bound_at = vec![steps.len().saturating_sub(1); statement.slots()];
    for (index, step) in steps.iter().enumerate() {
        bound_at[step.to] = index;
        step.leg().into_iter().for_each(|leg| bound_at[leg.edges] = index);
    }
    for (index, probe) in statement.probes.iter().enumerate() {
        bound_at[probe.result] = bound_at[probe.from].max(probe.to.map_or(0, |to| bound_at[to]));
        steps[bound_at[probe.result]].probes.push(index);
    }
    for condition in &statement.conditions {
        let slots: Vec<usize> = (0..statement.slots()).filter(|slot| condition.uses_slot(*slot)).collect();
        let step = &mut steps[slots.iter().map(|slot| bound_at[*slot]).max().unwrap_or(0)];
        let is_late = slots.last().is_some_and(|slot| *slot >= statement.path_slot());
        let conditions = if is_late { &mut step.late_conditions } else { &mut step.conditions };
        conditions.push(condition.clone());
    }
}

/// Whether anything after step `index` needs the slot.
fn retention(statement: &Statement, steps: &[Step], index: usize, slot: usize) -> Retention {
    let later = &steps[index + 1..];
    let conditions = later.iter().flat_map(|step| step.conditions.iter().chain(&step.late_conditions));
    let mut probes = later.iter().flat_map(|step| &step.probes).map(|probe| &statement.probes[*probe]);
    let legs = || later.iter().filter_map(Step::leg);
    if statement.is_shortest
        || conditions.chain(outputs(statement)).any(|expr| expr.uses_slot(slot))
        || probes.any(|probe| probe.from == slot || probe.to == Some(slot))
        || legs().any(|leg| leg.from == slot)
    {
        return Retention::Keep;
    }
    let rivals: Vec<&Leg> = legs().filter(|leg| leg.distinct_from.contains(&slot)).collect();
    match (&rivals[..], steps[index].leg()) {
        ([], _) => Retention::Clear,
        ([next], Some(own))
            if own.edges == slot
                && next.from == steps[index].to
                && (own.length, next.length) == (None, None)
                && own.selection.direction == next.selection.direction
                && own.selection.direction != Direction::Both =>
        {
            Retention::KeepLoop
        }
        _ => Retention::Keep,
    }
}

impl Step {
    pub fn leg(&self) -> Option<&Leg> {
        match &self.access {
            Access::Lookup(_) => None,
            Access::Expand(leg) | Access::Reach(leg) => Some(leg),
        }
    }
}
