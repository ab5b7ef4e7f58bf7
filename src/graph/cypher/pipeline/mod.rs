//! Runs the steps of a plan as a depth-first pipeline of batches.
//!
//! Matches that have passed a step wait in front of the next one. In front of a step that reads the graph, equal
//! matches merge, and they move on when enough of them have gathered, or when no earlier step has work left. With a
//! `LIMIT`, the threshold starts at 32 and doubles, so the query reads little, and a full `LIMIT` cancels all earlier
//! steps. The other steps keep the order of their matches, and `order` restores it where a query needs that.
//!
//! The work is on an explicit stack, so the length of a path does not depend on the call stack. All that a pipeline
//! holds counts against the memory budget.

mod join;
mod subquery;
mod order;
mod frame;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use self::frame::Frame;
use self::subquery::input_of;
use super::evaluate::Scope;
use super::plan::{Access, Leg, Step};
use super::project::Projector;
use super::report::StepReport;
use super::value::{Match, Row, Value, batch_bytes, exact_key, row_bytes};
use super::warnings::Evidence;
use crate::budget::Meter;
use crate::error::GraphError;
use crate::snapshot::GraphSnapshot;

/// The maximum number of matches in a batch.
pub(super) const BATCH_MATCHES: usize = 1024;
/// The maximum memory of the matches that wait in front of all steps.
const WAITING_MAX_BYTES: usize = 64 << 20;

/// What all pipelines of a query share.
pub(super) struct Context {
    pub snapshot: GraphSnapshot,
    pub meter: Meter,
    /// The number of slots in a match.
    pub width: usize,
    /// The number of steps in front of which matches gather.
    pub gathering_steps: usize,
    pub reports: Vec<StepReport>,
    pub evidence: Evidence,
    /// Whether a scan has reached the end of the graph.
    pub has_scanned: bool,
}

#[derive(Default)]
struct Waiting {
    merged: BTreeMap<(Row, Vec<bool>), u64>,
    ordered: Vec<Match>,
    bytes: usize,
    /// How often the matches have moved on.
    rounds: u32,
}

pub(super) struct Pipeline {
    steps: Arc<[Step]>,
    /// The frames of later steps are on top.
    stack: Vec<Frame>,
    stack_bytes: usize,
    /// The matches in front of each step.
    waiting: Vec<Waiting>,
    /// The projections that can still receive matches, by their step.
    projectors: BTreeMap<usize, Projector>,
    /// In a subquery, its slot, and the inputs for which further matches do not matter.
    input_slot: usize,
    settled: BTreeSet<usize>,
    output: Vec<Match>,
}

impl Context {
    pub fn batch_max_bytes(&self) -> usize {
        self.meter.max_bytes() / 64
    }

    fn count_matches(&mut self, step: &Step, matches: usize) {
        if let Some(report) = step.report {
            self.reports[report].matches += matches as u64;
        }
    }

    /// Names a step as the place at which a budget is exceeded.
    fn enter(&mut self, step: &Step) {
        if let Some(report) = step.report {
            self.meter.step = format!("step {} ({})", report + 1, self.reports[report].description);
        }
    }
}

impl Waiting {
    fn count(&self) -> usize {
        self.merged.len() + self.ordered.len()
    }

    fn add(&mut self, found: Match, merges: bool) {
        if merges {
            let total = self.merged.entry(exact_key(found.slots)).or_insert_with_key(|(slots, _)| {
                self.bytes += row_bytes(slots);
                0
            });
            *total = total.saturating_add(found.weight);
        } else {
            self.bytes += row_bytes(&found.slots);
            self.ordered.push(found);
        }
    }

    /// The number of matches that a streaming step waits for.
    fn threshold(&self, context: &Context) -> usize {
        context.snapshot.first_batch << self.rounds.min(16)
    }

    /// Takes all merged matches, and the first `ordered_max` of the others.
    fn take(&mut self, ordered_max: usize) -> Vec<Match> {
        let rest = self.ordered.split_off(ordered_max.min(self.ordered.len()));
        let rounds = self.rounds.saturating_add(1);
        let next = Waiting { merged: BTreeMap::new(), bytes: batch_bytes(&rest), ordered: rest, rounds };
        let Waiting { merged, mut ordered, .. } = std::mem::replace(self, next);
        ordered.extend(merged.into_iter().map(|((slots, _), weight)| Match { slots, weight }));
        ordered
    }
}

impl Pipeline {
    /// The first step must not be a projection, so that nothing is evaluated before [`Pipeline::work`].
    pub fn new(steps: Arc<[Step]>, input: Vec<Match>, context: &Context) -> Result<Pipeline, GraphError> {
        let projectors = steps.iter().enumerate().filter_map(|(index, step)| match &step.access {
            Access::Project(clause) => {
                Some((index, Projector::new(clause.clone(), context.width, step.keeps_order)))
            }
            _ => None,
        });
        let mut pipeline = Pipeline {
            projectors: projectors.collect(),
            stack: Vec::new(),
            stack_bytes: 0,
            waiting: steps.iter().map(|_| Waiting::default()).collect(),
            input_slot: 0,
            settled: BTreeSet::new(),
            output: Vec::new(),
            steps,
        };
        input.into_iter().for_each(|found| pipeline.waiting[0].add(found, false));
        context.meter.check_memory(pipeline.bytes())?;
        Ok(pipeline)
    }

    pub fn bytes(&self) -> usize {
        let waiting: usize = self.waiting.iter().map(|waiting| waiting.bytes).sum();
        self.stack_bytes + waiting + self.projectors.values().map(Projector::bytes).sum::<usize>()
    }

    /// Takes the matches that have passed the last step.
    pub fn take_output(&mut self) -> Vec<Match> {
        std::mem::take(&mut self.output)
    }

    /// Abandons the matches that stem from one input of a subquery.
    pub fn settle(&mut self, input_slot: usize, input: usize) {
        self.input_slot = input_slot;
        self.settled.insert(input);
    }

    /// The number of inputs that have been abandoned.
    pub fn settled(&self) -> usize {
        self.settled.len()
    }

    /// Processes one batch, and returns false if no work is left. `held` is the memory of the query around a subquery.
    // Boxed, because a subquery makes this call recursive.
    pub fn work<'w>(
        &'w mut self,
        held: usize,
        context: &'w mut Context,
    ) -> BoxFuture<'w, Result<bool, GraphError>> {
        async move {
            self.cancel_before_full_limit();
            let first = self.stack.last().map_or(0, |frame| frame.step + 1);
            if let Some(due) = (first..self.steps.len()).rfind(|index| self.is_due(*index, context)) {
                self.start_step(due, context).await?;
            } else if let Some(frame) = self.stack.pop() {
                self.stack_bytes -= frame.bytes();
                self.advance(frame, held, context).await?;
            } else {
                let has_work =
                    |index: &usize| self.waiting[*index].count() > 0 || self.projectors.contains_key(index);
                let Some(index) = (0..self.steps.len()).find(has_work) else { return Ok(false) };
                match self.projectors.remove(&index) {
                    Some(projector) => {
                        let rows = projector.finish(&context.meter)?;
                        context.count_matches(&self.steps[index], rows.len());
                        self.pass_on(index + 1, rows, context)?;
                    }
                    None => self.start_step(index, context).await?,
                }
            }
            context.meter.check_memory(held + self.bytes())?;
            Ok::<_, GraphError>(true)
        }
        .boxed()
    }

    fn cancel_before_full_limit(&mut self) {
        let Some((&last, _)) = self.projectors.iter().rfind(|(_, projector)| projector.is_full()) else {
            return;
        };
        self.projectors.retain(|index, _| *index > last);
        self.waiting[..last].fill_with(Waiting::default);
        self.stack.retain(|frame| frame.step > last);
        self.stack_bytes = self.stack.iter().map(Frame::bytes).sum();
    }

    fn is_due(&self, index: usize, context: &Context) -> bool {
        let step = &self.steps[index];
        let waiting = &self.waiting[index];
        let share = (context.meter.max_bytes() / 4).min(WAITING_MAX_BYTES) / context.gathering_steps.max(1);
        let batch = waiting.threshold(context);
        waiting.count() > 0
            && (!step.gathers() || waiting.bytes > share || (step.streams && waiting.count() >= batch))
    }

    fn push(&mut self, frame: Frame) {
        self.stack_bytes += frame.bytes();
        self.stack.push(frame);
    }

    /// Moves the matches that wait in front of a step into a frame.
    async fn start_step(&mut self, index: usize, context: &mut Context) -> Result<(), GraphError> {
        let steps = self.steps.clone();
        let step = &steps[index];
        let waiting = &mut self.waiting[index];
        // An ordered step finishes all that it takes before a `LIMIT` can stop it.
        let takes_part = step.streams && matches!(step.access, Access::Ordered(_));
        let ordered_max = if takes_part { waiting.threshold(context) } else { usize::MAX };
        let matches = waiting.take(ordered_max);
        context.enter(step);
        if let Access::Expand(leg @ Leg { length: Some((0, _)), .. }) = &step.access {
            let mut unmoved = matches.clone();
            for found in &mut unmoved {
                found.slots[step.to] = found.slots[leg.from].clone();
                found.slots[leg.edges] = Value::List(Arc::new([]));
            }
            self.arrive(index, unmoved, context).await?;
        }
        match step.leg().and_then(|leg| leg.length) {
            Some((min, max)) if min > max || (max == 0 && matches!(step.access, Access::Expand(_))) => {}
            _ => self.push(Frame::new(&steps, index, 0, matches, context)?),
        }
        Ok(())
    }

    async fn advance(
        &mut self,
        mut frame: Frame,
        held: usize,
        context: &mut Context,
    ) -> Result<(), GraphError> {
        let steps = self.steps.clone();
        let index = frame.step;
        let step = &steps[index];
        let began = Instant::now();
        let edges_before = context.meter.edges;
        context.enter(step);
        if let Some(mut batch) = frame.next(step, held + self.bytes(), context).await? {
            if !self.settled.is_empty() {
                batch.retain(|found| !self.settled.contains(&input_of(found, self.input_slot)));
            }
            let depth = frame.depth + 1;
            self.push(frame);
            let (min, max) = match &step.access {
                Access::Expand(Leg { length: Some(length), .. }) => *length,
                _ => (1, 1),
            };
            if depth < max && !batch.is_empty() {
                self.push(Frame::new(&steps, index, depth, batch.clone(), context)?);
            }
            if depth >= min {
                self.arrive(index, batch, context).await?;
            }
        }
        if let Some(report) = step.report {
            context.reports[report].edges += context.meter.edges - edges_before;
            context.reports[report].time += began.elapsed();
        }
        Ok(())
    }

    /// Completes a step for matches whose new slots are bound.
    async fn arrive(
        &mut self,
        index: usize,
        mut batch: Vec<Match>,
        context: &mut Context,
    ) -> Result<(), GraphError> {
        let steps = self.steps.clone();
        let step = &steps[index];
        if step.needs_vertex && step.leg().is_some() {
            let ids = batch.iter().map(|found| found.id(step.to).to_owned()).collect();
            let vertices = context.snapshot.fetch(ids, step.filter.clone(), &mut context.meter).await?;
            vertices.values().for_each(|vertex| context.evidence.add_vertex(vertex));
            let vertices: BTreeMap<_, _> =
                vertices.into_iter().map(|(id, found)| (id, Arc::new(found))).collect();
            batch.retain_mut(|found| {
                let vertex = vertices.get(found.id(step.to)).cloned();
                vertex.map(|vertex| found.slots[step.to] = Value::Vertex(vertex)).is_some()
            });
        }
        let mut passed = Vec::with_capacity(batch.len());
        'matches: for mut found in batch {
            for condition in &step.conditions {
                if !Scope::of(&found.slots, &context.meter).holds(condition)? {
                    continue 'matches;
                }
            }
            step.clear_unneeded(&mut found);
            passed.push(found);
        }
        context.count_matches(step, passed.len());
        self.pass_on(index + 1, passed, context)
    }

    /// Puts matches in front of a step. A projection takes them at once.
    fn pass_on(
        &mut self,
        mut index: usize,
        mut batch: Vec<Match>,
        context: &mut Context,
    ) -> Result<(), GraphError> {
        while let Some(projector) = self.projectors.get_mut(&index) {
            for found in &batch {
                projector.add(&found.slots, found.weight, &context.meter)?;
            }
            batch = projector.take_ready();
            context.count_matches(&self.steps[index], batch.len());
            index += 1;
        }
        match self.steps.get(index) {
            Some(step) => batch.into_iter().for_each(|found| self.waiting[index].add(found, step.merges())),
            None => self.output.extend(batch),
        }
        Ok(())
    }
}
