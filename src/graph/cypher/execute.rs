//! A query in progress: plans it, drives its pipeline, and cuts the result into pages.

use std::collections::VecDeque;
use std::marker::PhantomData;

use super::pipeline::{Context, Pipeline};
use super::plan::plan;
use super::report::StepReport;
use super::start::estimate;
use super::syntax::{Clause, Statement};
use super::value::{Match, Value, row_bytes};
use super::warnings::Evidence;
use crate::error::GraphError;
use crate::snapshot::GraphSnapshot;
use nodenomad_query::Warning;

/// The maximum number of rows in a page of the result.
const PAGE_ROWS: usize = 1024;
/// The first batch of a query without a `LIMIT`, for which small batches would only add round trips.
const UNLIMITED_FIRST_BATCH: usize = 1024;
/// The number of batches after which a query lets other tasks run.
const YIELD_BATCHES: u64 = 4;

/// A query in progress. Dropping it cancels the query.
pub struct Execution<'q> {
    /// The released type borrows its query.
    query: PhantomData<&'q Statement>,
    context: Context,
    /// `None` when no work is left.
    pipeline: Option<Pipeline>,
    ready: VecDeque<Match>,
    batches: u64,
    scans_all_vertices: bool,
}

impl<'q> Execution<'q> {
    pub(super) async fn new(
        statement: &'q Statement,
        mut snapshot: GraphSnapshot,
    ) -> Result<Execution<'q>, GraphError> {
        if statement.clauses.iter().filter_map(Clause::projection).all(|clause| clause.limit.is_none()) {
            snapshot.first_batch = UNLIMITED_FIRST_BATCH;
        }
        let mut meter = snapshot.meter("RETURN");
        meter.snapshot_ms = snapshot.at().ms();
        let estimates = estimate(statement, &snapshot, &meter).await?;
        let plan = plan(statement, &snapshot, &estimates);
        let report = |description| StepReport { description, ..StepReport::default() };
        let context = Context {
            meter,
            width: plan.width,
            // Only one match ever waits in front of the first of these steps.
            gathering_steps: plan.gathering_steps.saturating_sub(1),
            reports: plan.descriptions.into_iter().map(report).collect(),
            evidence: Evidence::new(&statement.expectations, snapshot.definition.rules()),
            has_scanned: false,
            snapshot,
        };
        let mut execution = Execution {
            query: PhantomData,
            context,
            pipeline: None,
            ready: VecDeque::new(),
            batches: 0,
            scans_all_vertices: plan.scans_all_vertices,
        };
        if statement.is_explain {
            let row = |step: &StepReport| Match { slots: vec![step.description.as_str().into()], weight: 1 };
            execution.ready = execution.context.reports.iter().map(row).collect();
        } else {
            let start = Match { slots: vec![Value::Null; plan.width], weight: 1 };
            execution.pipeline = Some(Pipeline::new(plan.steps, vec![start], &execution.context)?);
        }
        Ok(execution)
    }

    /// The steps of the plan, with their costs so far.
    pub fn steps(&self) -> &[StepReport] {
        &self.context.reports
    }

    /// Whether the plan reads the whole graph to find a vertex, for lack of an ID or an index.
    pub fn scans_all_vertices(&self) -> bool {
        self.scans_all_vertices
    }

    /// Returns the next rows of the result, or `None` at its end. After an error, the result is incomplete.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Vec<Value>>>, GraphError> {
        while self.ready.is_empty()
            && let Some(pipeline) = &mut self.pipeline
        {
            let has_work = pipeline.work(0, &mut self.context).await?;
            self.ready.extend(pipeline.take_output());
            if !has_work {
                self.pipeline = None;
            }
            // Joining pages that have already arrived never waits, and must still be cancellable.
            self.batches += 1;
            if self.batches.is_multiple_of(YIELD_BATCHES) {
                tokio::task::yield_now().await;
            }
            self.context.meter.check_time()?;
        }
        self.context.meter.check_time()?;
        let mut page = Vec::new();
        while page.len() < PAGE_ROWS
            && let Some(Match { slots, weight }) = self.ready.pop_front()
        {
            if weight > 1 {
                self.ready.push_front(Match { slots: slots.clone(), weight: weight - 1 });
            }
            page.push(slots);
        }
        Ok(Some(page).filter(|page| !page.is_empty()))
    }

    /// Returns all remaining rows, which count against the memory budget.
    pub async fn rows(&mut self) -> Result<Vec<Vec<Value>>, GraphError> {
        let meter = self.context.snapshot.meter("RETURN");
        let mut rows = Vec::new();
        let mut bytes = 0;
        while let Some(page) = self.next_page().await? {
            bytes += page.iter().map(|row| row_bytes(row)).sum::<usize>();
            meter.check_memory(bytes)?;
            rows.extend(page);
        }
        Ok(rows)
    }

    /// Returns the probable mistakes in the query, such as a misspelled label or property. Before the end of the
    /// result, these are mainly the ones that the schema shows. After a complete scan, this call may read the start of
    /// the graph again.
    pub async fn warnings(&mut self) -> Vec<Warning> {
        let Context { snapshot, meter, evidence, has_scanned, .. } = &mut self.context;
        if *has_scanned && self.pipeline.is_none() {
            evidence.survey(snapshot, meter).await;
        }
        evidence.warnings()
    }
}
