//! Keeps the order from `ORDER BY` or `UNWIND` through later patterns, by sorting their results a batch at a time.
//!
//! The steps of a pattern merge matches and read the graph in key order. If the result depends on the earlier order, the
//! pattern therefore runs in a pipeline of its own, in which each match carries the number of its input row. The matches
//! of the first row move on at once, and the others wait until the pipeline has ended. For example,
//! `WITH a ORDER BY a.age MATCH (a)-->(b) RETURN collect(b)` needs this, and the same with `count(b)` does not.

use std::collections::BTreeMap;

use super::subquery::input_of;
use super::{BATCH_MATCHES, Context, Pipeline};
use crate::cypher::plan::OrderedPlan;
use crate::cypher::value::{Match, Row, Value, exact_key, row_bytes};
use crate::error::GraphError;

pub(super) struct OrderedRun {
    slot: usize,
    enough: Option<u64>,
    /// `None` once the results are complete.
    pipeline: Option<Pipeline>,
    /// The number of results for each input row.
    counts: Vec<u64>,
    /// The weight of each result that must wait, by its input row. Equal results merge.
    delayed: BTreeMap<(usize, Row, Vec<bool>), u64>,
    delayed_bytes: usize,
}

impl OrderedRun {
    pub fn new(
        plan: &OrderedPlan,
        mut inputs: Vec<Match>,
        context: &Context,
    ) -> Result<OrderedRun, GraphError> {
        for (number, input) in inputs.iter_mut().enumerate() {
            input.slots[plan.slot] = Value::Integer(number as i64);
        }
        let counts = vec![0; inputs.len()];
        let pipeline = Some(Pipeline::new(plan.steps.clone(), inputs, context)?);
        Ok(OrderedRun {
            slot: plan.slot,
            enough: plan.enough,
            pipeline,
            counts,
            delayed: BTreeMap::new(),
            delayed_bytes: 0,
        })
    }

    /// The memory in addition to that of the input rows.
    pub fn bytes(&self) -> usize {
        self.delayed_bytes + self.pipeline.as_ref().map_or(0, Pipeline::bytes)
    }

    /// Returns the next batch of matches, which may be empty, or `None` at the end.
    pub async fn next(
        &mut self,
        held: usize,
        context: &mut Context,
    ) -> Result<Option<Vec<Match>>, GraphError> {
        let Some(pipeline) = &mut self.pipeline else { return Ok(self.next_delayed()) };
        let has_work = pipeline.work(held + self.delayed_bytes, context).await?;
        let mut batch = Vec::new();
        for found in pipeline.take_output() {
            let input = input_of(&found, self.slot);
            self.counts[input] = self.counts[input].saturating_add(found.weight);
            if self.enough.is_some_and(|enough| self.counts[input] >= enough) {
                pipeline.settle(self.slot, input);
            }
            if input == 0 {
                batch.push(found);
                continue;
            }
            let (slots, are_floats) = exact_key(found.slots);
            let bytes = row_bytes(&slots);
            let total = self.delayed.entry((input, slots, are_floats)).or_insert(0);
            if *total == 0 {
                self.delayed_bytes += bytes;
            }
            *total = total.saturating_add(found.weight);
        }
        if !has_work {
            self.pipeline = None;
        }
        Ok(Some(batch))
    }

    fn next_delayed(&mut self) -> Option<Vec<Match>> {
        let mut batch = Vec::new();
        while batch.len() < BATCH_MATCHES
            && let Some(((_, slots, _), weight)) = self.delayed.pop_first()
        {
            self.delayed_bytes -= row_bytes(&slots);
            batch.push(Match { slots, weight });
        }
        Some(batch).filter(|batch| !batch.is_empty())
    }
}
