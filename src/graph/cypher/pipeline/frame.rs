//! The work in progress of one step, on one set of matches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::vec::IntoIter;

use super::join::Join;
use super::order::OrderedRun;
use super::subquery::SubqueryRun;
use super::{BATCH_MATCHES, Context};
use crate::cypher::evaluate::Scope;
use crate::cypher::plan::{Access, Leg, Step};
use crate::cypher::syntax::{Expr, NamedPath};
use crate::cypher::value::{Match, Value, batch_bytes, row_bytes};
use crate::element::{Path, Vertex};
use crate::error::GraphError;

pub(super) struct Frame {
    pub step: usize,
    /// The number of edges that the matches have followed in this step.
    pub depth: u32,
    match_bytes: usize,
    work: Work,
}

enum Work {
    Join(Box<Join>),
    Subquery(Box<SubqueryRun>),
    Ordered(Box<OrderedRun>),
    /// The remaining matches, and the one whose list is being unwound.
    Unwind(IntoIter<Match>, Option<Unwinding>),
    /// The remaining matches of a step that yields at most one match for each.
    Each(IntoIter<Match>),
}

struct Unwinding {
    base: Match,
    base_bytes: usize,
    items: Arc<[Value]>,
    position: usize,
}

impl Frame {
    pub fn new(
        steps: &[Step],
        step: usize,
        depth: u32,
        matches: Vec<Match>,
        context: &Context,
    ) -> Result<Frame, GraphError> {
        let match_bytes = batch_bytes(&matches);
        let work = match &steps[step].access {
            Access::Lookup(_) | Access::Expand(_) | Access::Reach(_) => {
                Work::Join(Box::new(Join::new(&steps[step], depth, matches, context)?))
            }
            Access::Subquery(plan) => Work::Subquery(Box::new(SubqueryRun::new(plan, matches, context)?)),
            Access::Ordered(plan) => Work::Ordered(Box::new(OrderedRun::new(plan, matches, context)?)),
            Access::Unwind(_) => Work::Unwind(matches.into_iter(), None),
            _ => Work::Each(matches.into_iter()),
        };
        Ok(Frame { step, depth, match_bytes, work })
    }

    pub fn bytes(&self) -> usize {
        self.match_bytes
            + match &self.work {
                Work::Join(join) => join.bytes(),
                Work::Subquery(run) => run.bytes(),
                Work::Ordered(run) => run.bytes(),
                Work::Unwind(..) | Work::Each(_) => 0,
            }
    }

    /// Returns the next batch of matches, which may be empty, or `None` at the end. `held` is the memory of the rest of
    /// the query.
    pub async fn next(
        &mut self,
        step: &Step,
        held: usize,
        context: &mut Context,
    ) -> Result<Option<Vec<Match>>, GraphError> {
        let held = held + self.match_bytes;
        match (&mut self.work, &step.access) {
            (Work::Join(join), _) => join.next(step, context).await,
            (Work::Subquery(run), _) => run.next(held, context).await,
            (Work::Ordered(run), _) => run.next(held, context).await,
            (Work::Unwind(rest, current), Access::Unwind(list)) => unwind(rest, current, list, step, context),
            (Work::Each(rest) | Work::Unwind(rest, _), access) => {
                let mut batch: Vec<Match> = rest.by_ref().take(BATCH_MATCHES).collect();
                match access {
                    _ if batch.is_empty() => return Ok(None),
                    Access::Shortest(leg) => {
                        batch = shortest_paths(leg, step.to, batch, held, context).await?
                    }
                    Access::Path(path) => {
                        build_paths(path, step.needs_vertex, &mut batch, held, context).await?
                    }
                    _ => {}
                }
                Ok(Some(batch))
            }
        }
    }
}

fn unwind(
    rest: &mut IntoIter<Match>,
    current: &mut Option<Unwinding>,
    list: &Expr,
    step: &Step,
    context: &Context,
) -> Result<Option<Vec<Match>>, GraphError> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH_MATCHES && bytes <= context.batch_max_bytes() {
        if let Some(unwinding) = current.as_mut().filter(|at| at.position < at.items.len()) {
            let mut found = unwinding.base.clone();
            found.slots[step.to] = unwinding.items[unwinding.position].clone();
            unwinding.position += 1;
            bytes += unwinding.base_bytes + found.slots[step.to].bytes();
            batch.push(found);
            continue;
        }
        let Some(mut base) = rest.next() else { return Ok(Some(batch).filter(|batch| !batch.is_empty())) };
        let items: Arc<[Value]> = match Scope::of(&base.slots, &context.meter).evaluate(list)? {
            Value::Null => Arc::new([]),
            Value::List(items) => items,
            single => Arc::new([single]),
        };
        // The list itself is usually not needed any more, and would count once for each of its items.
        step.clear_unneeded(&mut base);
        let base_bytes = row_bytes(&base.slots);
        bytes += base_bytes;
        *current = Some(Unwinding { base, base_bytes, items, position: 0 });
    }
    Ok(Some(batch))
}

async fn shortest_paths(
    leg: &Leg,
    to: usize,
    batch: Vec<Match>,
    mut held: usize,
    context: &mut Context,
) -> Result<Vec<Match>, GraphError> {
    let (min, max) = leg.length.expect("the parser requires a variable length");
    let mut connected = Vec::new();
    for mut found in batch {
        let search = context.snapshot.connect(
            found.id(leg.from),
            found.id(to),
            &leg.selection,
            max,
            &mut context.meter,
        );
        if let Some(edges) = search.await?.filter(|edges| edges.len() >= min as usize) {
            edges.iter().for_each(|edge| context.evidence.add_edge(edge));
            found.slots[leg.edges] = Value::List(edges.into_iter().map(Arc::new).map(Value::Edge).collect());
            held += found.slots[leg.edges].bytes();
            context.meter.check_memory(held)?;
            connected.push(found);
        }
    }
    Ok(connected)
}

async fn build_paths(
    path: &NamedPath,
    needs_vertices: bool,
    batch: &mut [Match],
    mut held: usize,
    context: &mut Context,
) -> Result<(), GraphError> {
    let edges_of =
        |found: &Match| Vec::from_iter(path.edges.iter().flat_map(|slot| found.edges(*slot)).cloned());
    let mut vertices = BTreeMap::new();
    if needs_vertices {
        let mut ids: BTreeSet<String> = batch.iter().map(|found| found.id(path.start).to_owned()).collect();
        ids.extend(
            batch.iter().flat_map(edges_of).flat_map(|edge| [edge.id.from.clone(), edge.id.to.clone()]),
        );
        vertices = context.snapshot.fetch(ids, None, &mut context.meter).await?;
    }
    for found in batch {
        let edges = edges_of(found).into_iter().map(Arc::unwrap_or_clone).collect();
        let vertex = |id: &str| vertices.get(id).cloned().unwrap_or_else(|| Vertex::new(id));
        let built = Value::Path(Arc::new(Path::along(found.id(path.start), edges, vertex)));
        held += built.bytes();
        context.meter.check_memory(held)?;
        found.slots[path.slot] = built;
    }
    Ok(())
}
