//! Runs a plan as a depth-first pipeline of batches.
//!
//! Matches that have passed a step wait in front of the next one, where equal matches merge. They move on when enough
//! of them have gathered, or when no earlier step has work left. With a `LIMIT`, the threshold starts at 32 and doubles,
//! so the query reads little. The work is on an explicit stack, so the length of a path does not depend on the call
//! stack.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::evaluate::Scope;
use super::frame::{Frame, Match, batch_bytes};
use super::plan::{Access, Leg, Plan, Retention, plan};
use super::project::{Projection, Row, row_bytes};
use super::pushdown;
use super::syntax::{Expr, Probe, Statement, edge_slot, vertex_slot};
use super::value::Value;
use crate::budget::Meter;
use crate::element::{Path, Vertex};
use crate::error::GraphError;
use crate::snapshot::GraphSnapshot;

/// The maximum number of rows in a page of the result.
const PAGE_ROWS: usize = 1024;
/// The first batch of a query without a `LIMIT`, for which small batches would only add round trips.
const UNLIMITED_FIRST_BATCH: usize = 1024;
/// The maximum memory of the matches that wait in front of all steps.
const WAITING_MAX_BYTES: usize = 64 << 20;
/// Up to this many targets of one vertex are probed one by one. For more, the whole adjacency list is cheaper.
const POINT_PROBES_MAX: usize = 16;

/// What one step of a plan does, and what it has cost so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepReport {
    /// The step, with the pattern that it matches.
    pub description: String,
    /// The number of edges received.
    pub edges: u64,
    /// The number of partial matches that passed the step's conditions.
    pub matches: u64,
    /// The time spent in the step.
    pub time: Duration,
}

#[derive(Default)]
struct Waiting {
    weights: BTreeMap<Row, u64>,
    bytes: usize,
    /// How often the matches have moved on.
    rounds: u32,
}

/// A query in progress. Dropping it cancels the query.
pub struct Execution<'q> {
    statement: &'q Statement,
    snapshot: GraphSnapshot,
    plan: Arc<Plan>,
    meter: Meter,
    stack: Vec<Frame>,
    stack_bytes: usize,
    /// The matches in front of each step.
    waiting: Vec<Waiting>,
    projection: Projection<'q>,
    ready: VecDeque<(Row, u64)>,
    is_done: bool,
    reports: Vec<StepReport>,
}

impl<'q> Execution<'q> {
    pub(super) fn new(
        statement: &'q Statement,
        mut snapshot: GraphSnapshot,
    ) -> Result<Execution<'q>, GraphError> {
        if statement.limit.is_none() {
            snapshot.first_batch = UNLIMITED_FIRST_BATCH;
        }
        let plan = Arc::new(plan(statement, &snapshot));
        let report =
            |description: &String| StepReport { description: description.clone(), ..StepReport::default() };
        let mut execution = Execution {
            statement,
            meter: snapshot.meter("RETURN"),
            snapshot,
            stack: Vec::new(),
            stack_bytes: 0,
            waiting: plan.steps.iter().map(|_| Waiting::default()).collect(),
            projection: Projection::new(statement),
            ready: VecDeque::new(),
            is_done: false,
            reports: plan.steps.iter().map(|step| report(&step.description)).collect(),
            plan,
        };
        execution.pass_on(0, vec![Match { slots: vec![Value::Null; statement.slots()], weight: 1 }])?;
        Ok(execution)
    }

    /// The steps of the plan, with their costs so far.
    pub fn steps(&self) -> &[StepReport] {
        &self.reports
    }

    /// Whether the plan reads the whole graph to find a vertex, for lack of an ID or an index.
    pub fn scans_all_vertices(&self) -> bool {
        self.plan.steps.iter().any(|step| matches!(&step.access, Access::Lookup(lookup) if lookup.is_scan()))
    }

    /// Returns the next rows of the result, or `None` at its end. After an error, the result is incomplete.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Vec<Value>>>, GraphError> {
        while self.ready.is_empty() && !self.is_done {
            self.is_done = self.projection.is_full() || !self.work().await?;
            self.ready.extend(if self.is_done {
                self.projection.finish(&self.meter)?
            } else {
                self.projection.take_ready()
            });
        }
        self.meter.check_time()?;
        let mut page = Vec::new();
        while page.len() < PAGE_ROWS
            && let Some((row, repeats)) = self.ready.pop_front()
        {
            if repeats > 1 {
                self.ready.push_front((row.clone(), repeats - 1));
            }
            page.push(row);
        }
        Ok(Some(page).filter(|page| !page.is_empty()))
    }

    /// Processes one batch. Returns false if no work is left.
    async fn work(&mut self) -> Result<bool, GraphError> {
        let Some(mut frame) = self.stack.pop() else {
            let step = self.waiting.iter().position(|waiting| !waiting.weights.is_empty());
            return Ok(match step {
                Some(step) => self.start_step(step).await.map(|()| true)?,
                None => false,
            });
        };
        let (plan, index, depth) = (self.plan.clone(), frame.step, frame.depth + 1);
        let (step, began, edges_before) = (&plan.steps[index], Instant::now(), self.meter.edges);
        self.meter.step = format!("step {} ({})", index + 1, step.description);
        self.stack_bytes -= frame.bytes();
        if let Some(batch) = frame.next(&self.snapshot, step, &mut self.meter).await? {
            self.push(frame)?;
            let (min, max) = match &step.access {
                Access::Expand(Leg { length: Some(length), .. }) => *length,
                _ => (1, 1),
            };
            if depth < max && !batch.is_empty() {
                self.push(Frame::new(&self.snapshot, &plan.steps, index, depth, batch.clone())?)?;
            }
            if depth >= min {
                self.arrive(index, batch).await?;
            }
        }
        self.reports[index].edges += self.meter.edges - edges_before;
        self.reports[index].time += began.elapsed();
        if index + 1 < plan.steps.len() && self.is_due(index + 1) {
            self.start_step(index + 1).await?;
        }
        // Joining pages that have already arrived never waits, and must still be cancellable.
        tokio::task::yield_now().await;
        self.meter.check_time()?;
        Ok(true)
    }

    fn push(&mut self, frame: Frame) -> Result<(), GraphError> {
        self.stack_bytes += frame.bytes();
        self.stack.push(frame);
        self.check_memory(0)
    }

    fn check_memory(&self, more: usize) -> Result<(), GraphError> {
        let waiting: usize = self.waiting.iter().map(|waiting| waiting.bytes).sum();
        Ok(self.meter.check_memory(self.stack_bytes + waiting + self.projection.bytes() + more)?)
    }

    fn is_due(&self, step: usize) -> bool {
        let waiting = &self.waiting[step];
        let streams = self.statement.aggregates.is_empty() && self.statement.order.is_empty();
        let share = (self.meter.max_bytes() / 4).min(WAITING_MAX_BYTES) / (self.waiting.len() - 1);
        let batch = self.snapshot.first_batch << waiting.rounds.min(16);
        waiting.bytes > share || (streams && waiting.weights.len() >= batch)
    }

    /// Moves the matches that wait in front of a step into a frame.
    async fn start_step(&mut self, index: usize) -> Result<(), GraphError> {
        let (plan, rounds) = (self.plan.clone(), self.waiting[index].rounds + 1);
        let waiting = std::mem::replace(&mut self.waiting[index], Waiting { rounds, ..Waiting::default() });
        let matches: Vec<Match> =
            waiting.weights.into_iter().map(|(slots, weight)| Match { slots, weight }).collect();
        let step = &plan.steps[index];
        if let Access::Expand(leg @ Leg { length: Some((0, _)), .. }) = &step.access {
            let mut unmoved = matches.clone();
            for found in &mut unmoved {
                found.slots[step.to] = found.slots[leg.from].clone();
                found.slots[leg.edges] = Value::List(Arc::new([]));
            }
            self.arrive(index, unmoved).await?;
        }
        match step.leg().and_then(|leg| leg.length) {
            Some((min, max)) if min > max || (max == 0 && matches!(step.access, Access::Expand(_))) => Ok(()),
            _ => self.push(Frame::new(&self.snapshot, &plan.steps, index, 0, matches)?),
        }
    }

    /// Completes a step for matches whose vertex is bound.
    async fn arrive(&mut self, index: usize, mut batch: Vec<Match>) -> Result<(), GraphError> {
        let plan = self.plan.clone();
        let step = &plan.steps[index];
        if step.needs_vertex && step.leg().is_some() {
            let ids = batch.iter().map(|found| found.id(step.to).to_owned()).collect();
            let vertices = self.snapshot.fetch(ids, step.filter.clone(), &mut self.meter).await?;
            let vertices: BTreeMap<_, _> =
                vertices.into_iter().map(|(id, found)| (id, Arc::new(found))).collect();
            batch.retain_mut(|found| {
                let vertex = vertices.get(found.id(step.to)).cloned();
                vertex.map(|vertex| found.slots[step.to] = Value::Vertex(vertex)).is_some()
            });
        }
        batch = passing(batch, &step.conditions)?;
        for probe in &step.probes {
            let statement = self.statement;
            self.probe(&statement.probes[*probe], &mut batch).await?;
        }
        if index + 1 == plan.steps.len() {
            if let Some(leg) = &plan.shortest {
                batch = self.shortest_paths(leg, batch).await?;
            }
            if plan.needs_path {
                self.build_paths(&mut batch).await?;
            }
        }
        batch = passing(batch, &step.late_conditions)?;
        self.reports[index].matches += batch.len() as u64;
        for found in &mut batch {
            for (value, retention) in found.slots.iter_mut().zip(&step.retention) {
                let is_loop = matches!(value, Value::Edge(edge) if edge.id.from == edge.id.to);
                if *retention == Retention::Clear || (*retention == Retention::KeepLoop && !is_loop) {
                    *value = Value::Null;
                }
            }
        }
        self.pass_on(index + 1, batch)
    }

    /// Puts matches in front of a step, or into the projection after the last step.
    fn pass_on(&mut self, step: usize, batch: Vec<Match>) -> Result<(), GraphError> {
        for Match { slots, weight } in batch {
            let Some(waiting) = self.waiting.get_mut(step) else {
                self.projection.add(&slots, weight, &self.meter)?;
                continue;
            };
            let total = waiting.weights.entry(slots).or_insert_with_key(|slots| {
                waiting.bytes += row_bytes(slots);
                0
            });
            *total = total.saturating_add(weight);
        }
        self.check_memory(0)
    }

    async fn probe(&mut self, probe: &Probe, batch: &mut [Match]) -> Result<(), GraphError> {
        let pair =
            |found: &Match| (found.id(probe.from).to_owned(), probe.to.map(|to| found.id(to).to_owned()));
        let mut missing: BTreeSet<_> = batch.iter().map(pair).collect();
        let pairs = Vec::from_iter(missing.iter().cloned());
        let lists = pairs.chunk_by(|a, b| a.0 == b.0).flat_map(|targets| {
            match probe.hop.types.is_empty() || targets.len() > POINT_PROBES_MAX {
                true => vec![(targets[0].0.clone(), None)],
                false => targets.to_vec(),
            }
        });
        let mut cursor =
            self.snapshot.edge_cursor(lists.collect(), &pushdown::selection(&probe.hop, &[], 0))?;
        while !missing.is_empty()
            && let Some(links) = cursor.next(&mut self.meter).await?
        {
            for link in links {
                missing.remove(&(link.near().to_owned(), probe.to.map(|_| link.far().to_owned())));
            }
        }
        for found in batch {
            found.slots[probe.result] = Value::Bool(!missing.contains(&pair(found)));
        }
        Ok(())
    }

    async fn shortest_paths(&mut self, leg: &Leg, batch: Vec<Match>) -> Result<Vec<Match>, GraphError> {
        let (min, max) = leg.length.expect("the parser requires a variable length");
        let mut connected = Vec::new();
        for mut found in batch {
            let (from, to) = (found.id(vertex_slot(0)), found.id(vertex_slot(1)));
            let edges = self.snapshot.connect(from, to, &leg.selection, max, &mut self.meter).await?;
            if let Some(edges) = edges.filter(|edges| edges.len() >= min as usize) {
                found.slots[leg.edges] =
                    Value::List(edges.into_iter().map(Arc::new).map(Value::Edge).collect());
                connected.push(found);
            }
        }
        self.check_memory(batch_bytes(&connected))?;
        Ok(connected)
    }

    async fn build_paths(&mut self, batch: &mut [Match]) -> Result<(), GraphError> {
        let hops = self.statement.hops.len();
        let edges_of =
            |found: &Match| Vec::from_iter((0..hops).flat_map(|hop| found.edges(edge_slot(hop))).cloned());
        let mut vertices = BTreeMap::new();
        if self.plan.needs_path_vertices {
            let mut ids: BTreeSet<String> =
                batch.iter().map(|found| found.id(vertex_slot(0)).to_owned()).collect();
            ids.extend(
                batch.iter().flat_map(edges_of).flat_map(|edge| [edge.id.from.clone(), edge.id.to.clone()]),
            );
            vertices = self.snapshot.fetch(ids, None, &mut self.meter).await?;
        }
        let mut bytes = 0;
        for found in batch {
            let edges = edges_of(found).into_iter().map(Arc::unwrap_or_clone).collect();
            let vertex = |id: &str| vertices.get(id).cloned().unwrap_or_else(|| Vertex::new(id));
            let path = Value::Path(Arc::new(Path::along(found.id(vertex_slot(0)), edges, vertex)));
            bytes += path.bytes();
            self.check_memory(bytes)?;
            found.slots[self.statement.path_slot()] = path;
        }
        Ok(())
    }
}

fn passing(batch: Vec<Match>, conditions: &[Expr]) -> Result<Vec<Match>, GraphError> {
    let mut passed = Vec::with_capacity(batch.len());
    'matches: for found in batch {
        for condition in conditions {
            if !Scope::of(&found.slots).holds(condition)? {
                continue 'matches;
            }
        }
        passed.push(found);
    }
    Ok(passed)
}
