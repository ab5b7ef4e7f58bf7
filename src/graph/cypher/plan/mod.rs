//! Turns the clauses of a query into one sequence of steps, and decides what each step reads and checks.
//!
//! A pattern grows from the vertices that are already bound, and otherwise from the one that is cheapest to look up.
//! Each subquery and each condition runs as soon as its slots are bound.

mod order;
mod retention;

use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) use self::order::OrderedPlan;
use self::order::order_matters;
use self::retention::{Retention, assign_retention};
use super::functions::Function;
use super::pushdown;
use super::start::{Estimates, Start};
use super::syntax::{
    Binary, Clause, Expr, Hop, NamedPath, Pattern, Projection, Statement, Subquery, SubqueryKind, Unary,
};
use crate::edges::EdgeSelection;
use crate::element::Direction;
use crate::filter::Filter;
use crate::snapshot::GraphSnapshot;
use nodenomad_query::AggregateKind;

/// What a step does with each match.
pub(super) enum Access {
    /// Only checks conditions.
    Pass,
    /// Finds vertices without following an edge.
    Lookup(Box<Start>),
    /// Follows every path that does not repeat an edge.
    Expand(Leg),
    /// Searches breadth first, if only the set of reachable vertices matters.
    Reach(Leg),
    /// Connects two bound vertices.
    Shortest(Leg),
    Path(NamedPath),
    Unwind(Expr),
    Subquery(SubqueryPlan),
    /// Runs the steps of a pattern, and keeps the order of the matches.
    Ordered(OrderedPlan),
    Project(Arc<Projection>),
}

/// A hop in the direction in which the plan follows it.
pub(super) struct Leg {
    /// The slot of the vertex at which the leg starts, and the slot of its edges.
    pub from: usize,
    pub edges: usize,
    /// The slot of the vertex at which a single edge must end, if that is bound too.
    pub target: Option<usize>,
    pub selection: EdgeSelection,
    /// The minimum and maximum number of edges, unless the hop is a single edge.
    pub length: Option<(u32, u32)>,
    /// The leg runs from right to left.
    pub is_reversed: bool,
    /// The edge slots of the pattern's earlier legs that may hold the same edge.
    pub distinct_from: Vec<usize>,
    /// Whether more than the identity of the edges is used.
    pub needs_properties: bool,
}

pub(super) struct SubqueryPlan {
    pub kind: SubqueryKind,
    pub slot: usize,
    pub imports: BTreeSet<usize>,
    pub steps: Arc<[Step]>,
}

pub(super) struct Step {
    pub access: Access,
    /// The index in [`Plan::descriptions`], if plans show the step.
    pub report: Option<usize>,
    /// The slot of the vertex at which the step arrives, or of the item that it unwinds.
    pub to: usize,
    /// Whether the label or the properties of that vertex are needed, and what a shard can check about them.
    pub needs_vertex: bool,
    pub filter: Option<Filter>,
    /// Whether the consumer of the matches can use some of them before it has all.
    pub streams: bool,
    /// Whether a projection yields its groups in the order of their first matches, instead of by their keys.
    pub keeps_order: bool,
    pub conditions: Vec<Expr>,
    pub retention: Vec<Retention>,
}

pub(super) struct Plan {
    pub steps: Arc<[Step]>,
    pub descriptions: Vec<String>,
    /// The number of slots in a match.
    pub width: usize,
    /// The number of steps in front of which matches gather, also in subqueries.
    pub gathering_steps: usize,
    pub scans_all_vertices: bool,
}

/// What the projection or the subquery that receives the matches of a pattern needs.
#[derive(Clone, Copy)]
struct Consumer<'s> {
    streams: bool,
    ignores_repeats: bool,
    /// The start of each step's description.
    prefix: &'static str,
    /// The projection, if it directly follows a pattern that starts the query.
    sole: Option<&'s Projection>,
}

struct Planner<'s> {
    snapshot: &'s GraphSnapshot,
    estimates: &'s Estimates,
    /// The slots that some expression reads, and those of which it needs more than the identity.
    used: BTreeSet<usize>,
    content: BTreeSet<usize>,
    bound: BTreeSet<usize>,
    descriptions: Vec<String>,
    width: usize,
    gathering_steps: usize,
    scans_all_vertices: bool,
}

pub(super) fn plan(statement: &Statement, snapshot: &GraphSnapshot, estimates: &Estimates) -> Plan {
    let mut planner = Planner {
        snapshot,
        estimates,
        used: statement.clauses.iter().flat_map(Clause::expressions).flat_map(Expr::slots).collect(),
        content: content_slots(statement),
        bound: BTreeSet::new(),
        descriptions: Vec::new(),
        width: statement.slots,
        gathering_steps: 0,
        scans_all_vertices: false,
    };
    let mut steps = Vec::new();
    for (index, clause) in statement.clauses.iter().enumerate() {
        let next =
            statement.clauses[index..].iter().find_map(Clause::projection).expect("a query ends with RETURN");
        let sole = statement.clauses.get(1).and_then(Clause::projection).filter(|_| index == 0);
        let consumer =
            Consumer { streams: next.streams(), ignores_repeats: next.ignores_repeats(), prefix: "", sole };
        let keeps_order = order_matters(&statement.clauses, index);
        match clause {
            Clause::Match(pattern) => {
                let own = planner.pattern(pattern, consumer);
                if keeps_order && own.iter().any(Step::merges) {
                    let plan = OrderedPlan::new(pattern, own, planner.width, &statement.clauses[index + 1]);
                    planner.width += 1;
                    steps.push(planner.step(Access::Ordered(plan), None, consumer));
                } else {
                    steps.extend(own);
                }
            }
            Clause::Unwind { list, slot, name } => {
                let step =
                    planner.step(Access::Unwind(list.clone()), Some(format!("unwind {name}")), consumer);
                steps.push(Step { to: *slot, ..step });
                planner.bound.insert(*slot);
            }
            Clause::Project(projection) => {
                if steps.is_empty() {
                    steps.push(planner.step(Access::Pass, None, consumer));
                }
                let names =
                    projection.columns.iter().map(|(name, _)| name.as_str()).filter(|name| !name.is_empty());
                let description =
                    projection.slots.as_ref().map(|_| format!("with {}", Vec::from_iter(names).join(", ")));
                let step = planner.step(Access::Project(projection.clone()), description, consumer);
                steps.push(Step { keeps_order, ..step });
                planner.bound.extend(projection.slots.iter().flatten());
            }
        }
    }
    let Planner { descriptions, width, gathering_steps, scans_all_vertices, .. } = planner;
    assign_retention(&mut steps, BTreeSet::new(), width);
    Plan { steps: steps.into(), descriptions, width, gathering_steps, scans_all_vertices }
}

/// The slots of which the query needs more than the identity of a vertex or the edges of a path.
fn content_slots(statement: &Statement) -> BTreeSet<usize> {
    fn add(expr: &Expr, slots: &mut BTreeSet<usize>) {
        let is_slot = |expr: &Expr| matches!(expr, Expr::Slot(_));
        match expr {
            Expr::Slot(slot) => _ = slots.insert(*slot),
            Expr::Binary(Binary::Equal, left, right) if is_slot(left) && is_slot(right) => {}
            Expr::Call(Function::Id | Function::Length | Function::Relationships, of) if is_slot(&of[0]) => {}
            Expr::Unary(Unary::IsNull | Unary::IsVertex, of) if is_slot(of) => {}
            Expr::Property(of, name) if is_slot(of) && name == "id" => {}
            _ => expr.children().into_iter().for_each(|child| add(child, slots)),
        }
    }
    let mut slots = BTreeSet::new();
    for clause in &statement.clauses {
        let mut all = clause.expressions();
        if let Some(projection) = clause.projection() {
            // `WITH` leaves a variable in its slot, so only its later uses matter, and those through its column.
            let is_whole = |expr: &Expr| !matches!(expr, Expr::Slot(_));
            let is_read = |index: usize| {
                projection.expressions().any(|expr| expr.any(&|part| *part == Expr::Column(index)))
            };
            let columns = projection.columns.iter().map(|(_, expr)| expr).enumerate();
            let columns = columns
                .filter(|(index, expr)| projection.slots.is_none() || is_whole(expr) || is_read(*index));
            let arguments = projection
                .aggregates
                .iter()
                .filter(|of| of.kind != AggregateKind::Count || is_whole(&of.argument));
            all = columns.map(|(_, expr)| expr).collect();
            all.extend(arguments.map(|of| &of.argument).chain(projection.order.iter().map(|(expr, _)| expr)));
        }
        all.into_iter().for_each(|expr| add(expr, &mut slots));
    }
    slots
}

impl Planner<'_> {
    fn step(&mut self, access: Access, description: Option<String>, consumer: Consumer<'_>) -> Step {
        let report = description.map(|description| {
            self.descriptions.push(format!("{}{description}", consumer.prefix));
            self.descriptions.len() - 1
        });
        let step = Step {
            access,
            report,
            to: 0,
            needs_vertex: false,
            filter: None,
            streams: consumer.streams,
            keeps_order: false,
            conditions: Vec::new(),
            retention: Vec::new(),
        };
        self.gathering_steps += usize::from(step.gathers());
        step
    }

    fn pattern(&mut self, pattern: &Pattern, consumer: Consumer<'_>) -> Vec<Step> {
        let mut paths: Vec<&NamedPath> =
            pattern.paths.iter().filter(|path| self.used.contains(&path.slot)).collect();
        self.used.extend(paths.iter().flat_map(|path| &path.edges));
        let mut conditions: Vec<_> = pattern.conditions.iter().map(|test| (test, test.slots())).collect();
        let mut subqueries: Vec<_> =
            pattern.subqueries.iter().map(|inner| (inner, inner.imports())).collect();
        let mut steps = vec![self.step(Access::Pass, None, consumer)];
        loop {
            let last = steps.last_mut().expect("the first step is there");
            for (test, _) in conditions.extract_if(.., |(_, slots)| slots.is_subset(&self.bound)) {
                // Testing each vertex against the list of IDs that found it would take quadratic time.
                if !(matches!(last.access, Access::Lookup(_)) && pushdown::is_id_test(test, last.to)) {
                    last.conditions.push(test.clone());
                }
            }
            let step = if let Some(at) = subqueries.iter().position(|(_, slots)| slots.is_subset(&self.bound))
            {
                let (subquery, imports) = subqueries.remove(at);
                self.subquery(subquery, imports, consumer)
            } else if let Some(hop) = self.next_hop(pattern) {
                self.follow(pattern, hop, consumer)
            } else if let Some(step) = self.lookup(pattern, consumer) {
                step
            } else if let Some(path) = paths.pop() {
                self.bound.insert(path.slot);
                let step = self.step(Access::Path(path.clone()), None, consumer);
                Step { needs_vertex: self.content.contains(&path.slot), ..step }
            } else {
                break;
            };
            imply_vertices(last, &step);
            steps.push(step);
        }
        assert!(conditions.is_empty() && subqueries.is_empty(), "a pattern binds all slots that it uses");
        if steps.len() > 1 && steps[0].conditions.is_empty() {
            steps.remove(0);
        }
        steps
    }

    fn subquery(&mut self, subquery: &Subquery, imports: BTreeSet<usize>, outer: Consumer<'_>) -> Step {
        let (streams, ignores_repeats, prefix) = match subquery.kind {
            SubqueryKind::Optional => (outer.streams, outer.ignores_repeats, "optional: "),
            SubqueryKind::Exists => (true, true, "exists: "),
            SubqueryKind::Count => (false, false, "count: "),
            SubqueryKind::Collect(_) => (false, false, "list: "),
        };
        let steps =
            self.pattern(&subquery.pattern, Consumer { streams, ignores_repeats, prefix, sole: None }).into();
        self.bound.insert(subquery.slot);
        let plan = SubqueryPlan { kind: subquery.kind.clone(), slot: subquery.slot, imports, steps };
        self.step(Access::Subquery(plan), None, outer)
    }

    /// Prefers a hop that only closes a cycle, then one to the right, then one to the left, and then a shortest path.
    fn next_hop<'p>(&self, pattern: &'p Pattern) -> Option<&'p Hop> {
        let rank = |hop: &Hop| match (
            self.bound.contains(&hop.left),
            self.bound.contains(&hop.right),
            hop.is_shortest,
        ) {
            (true, true, false) if hop.length.is_none() => Some(0),
            (true, _, false) => Some(1),
            (false, true, false) => Some(2),
            (true, true, true) => Some(3),
            _ => None,
        };
        let open = pattern.hops.iter().filter(|hop| !self.bound.contains(&hop.edges));
        open.filter_map(|hop| Some((rank(hop)?, hop))).min_by_key(|(rank, _)| *rank).map(|(_, hop)| hop)
    }

    /// Plans the lookup of the cheapest vertex that is not bound, if there is one.
    fn lookup(&mut self, pattern: &Pattern, consumer: Consumer<'_>) -> Option<Step> {
        let open = pattern.vertices.iter().filter(|(slot, _)| !self.bound.contains(slot));
        let starts =
            open.map(|(slot, shown)| (*slot, shown, Start::new(pattern, *slot, &self.bound, self.snapshot)));
        let (to, shown, mut start) =
            starts.min_by_key(|(slot, _, start)| start.cost(self.estimates.get(slot).copied()))?;
        if let Some(projection) = consumer.sole {
            start.limit_by(pattern, to, projection, self.snapshot);
        }
        self.scans_all_vertices |= start.cheapest().is_scan();
        self.bound.insert(to);
        let description = format!("find {shown} {}", start.cheapest());
        let step = self.step(Access::Lookup(Box::new(start)), Some(description), consumer);
        Some(Step { to, needs_vertex: self.content.contains(&to), ..step })
    }

    fn follow(&mut self, pattern: &Pattern, hop: &Hop, consumer: Consumer<'_>) -> Step {
        let is_reversed = !self.bound.contains(&hop.left);
        let (from, end) = if is_reversed { (hop.right, hop.left) } else { (hop.left, hop.right) };
        let is_closing = self.bound.contains(&end);
        let mut selection = pushdown::selection(hop, &pattern.conditions);
        if is_reversed {
            selection.direction = selection.direction.reversed();
        }
        let others =
            pattern.hops.iter().filter(|other| other.edges != hop.edges && may_share_edges(hop, other));
        let rivals: Vec<usize> = others.map(|other| other.edges).collect();
        let leg = Leg {
            from,
            edges: hop.edges,
            target: (is_closing && hop.length.is_none()).then_some(end),
            selection,
            length: hop.length,
            is_reversed,
            distinct_from: rivals.iter().copied().filter(|slot| self.bound.contains(slot)).collect(),
            needs_properties: self.used.contains(&hop.edges),
        };
        self.bound.extend([end, hop.edges]);
        let vertex = |slot| {
            pattern
                .vertices
                .iter()
                .find(|(listed, _)| *listed == slot)
                .map_or("", |(_, shown)| shown.as_str())
        };
        let shown = format!("{}{}{}", vertex(from), show_leg(&leg), vertex(end));
        if hop.is_shortest {
            return Step {
                to: end,
                ..self.step(Access::Shortest(leg), Some(format!("connect {shown}")), consumer)
            };
        }
        let is_search = matches!(hop.length, Some((0 | 1, _)))
            && consumer.ignores_repeats
            && rivals.is_empty()
            && !leg.needs_properties;
        let mut step = match is_search {
            true => self.step(Access::Reach(leg), Some(format!("search {shown}")), consumer),
            false => self.step(Access::Expand(leg), Some(format!("follow {shown}")), consumer),
        };
        if is_closing {
            // The bound vertex stays in its slot, and the leg arrives in a new one.
            step.to = self.width;
            self.width += 1;
            step.conditions.push(Expr::binary(Binary::Equal, Expr::Slot(step.to), Expr::Slot(end)));
        } else {
            step.to = end;
            step.needs_vertex = self.content.contains(&end);
            step.filter = pushdown::filter(&pattern.conditions, end, true).filter(|_| step.needs_vertex);
        }
        step
    }
}

/// Skips the reads of a lookup by ID if only the existence of its vertices matters, and `next` proves that.
fn imply_vertices(step: &mut Step, next: &Step) {
    let needs_edge =
        next.leg().is_some_and(|leg| leg.from == step.to && leg.length.is_none_or(|(min, _)| min > 0));
    if let Access::Lookup(start) = &mut step.access
        && needs_edge
        && step.conditions.is_empty()
        && !step.needs_vertex
    {
        start.implied_ids = start.lookup.plain_ids();
    }
}

/// A shortest path is independent of the other hops.
fn may_share_edges(a: &Hop, b: &Hop) -> bool {
    !a.is_shortest
        && !b.is_shortest
        && (a.types.is_empty() || b.types.is_empty() || a.types.iter().any(|name| b.types.contains(name)))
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

impl Step {
    /// The leg, if the step follows edges to new vertices.
    pub fn leg(&self) -> Option<&Leg> {
        if let Access::Expand(leg) | Access::Reach(leg) = &self.access { Some(leg) } else { None }
    }

    /// Whether equal matches merge in front of the step, which loses their order.
    pub fn merges(&self) -> bool {
        match &self.access {
            Access::Lookup(_) | Access::Expand(_) | Access::Reach(_) => true,
            Access::Subquery(plan) => matches!(plan.kind, SubqueryKind::Optional),
            _ => false,
        }
    }

    /// Whether the step waits for many matches, so that it needs few requests.
    pub fn gathers(&self) -> bool {
        self.merges() || matches!(self.access, Access::Subquery(_) | Access::Ordered(_))
    }
}
