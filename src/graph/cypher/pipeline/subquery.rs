//! Runs a subquery for a whole batch of matches at once, so that its reads are batched too.
//!
//! The matches that agree in what the subquery reads share one input row. Each input row has its number in the
//! subquery's slot, and enters a pipeline of its own. That number identifies the input of each result.

use std::collections::BTreeMap;
use std::vec::IntoIter;

use super::{BATCH_MATCHES, Context, Pipeline};
use crate::cypher::evaluate::Scope;
use crate::cypher::failures::overflow;
use crate::cypher::plan::SubqueryPlan;
use crate::cypher::syntax::SubqueryKind;
use crate::cypher::value::{Match, Value, exact_key};
use crate::error::GraphError;

/// What the subquery has found for one input.
#[derive(Default)]
struct Found {
    count: u64,
    items: Vec<Value>,
    /// The items as a list, which all matches with this input share.
    list: Option<Value>,
}

pub(super) struct SubqueryRun {
    kind: SubqueryKind,
    slot: usize,
    /// `None` once the results are complete.
    pipeline: Option<Pipeline>,
    /// The matches in their order, each with the number of its input.
    outer: IntoIter<(Match, usize)>,
    found: Vec<Found>,
    item_bytes: usize,
}

/// The number of the input from which a match of a subquery stems.
pub(super) fn input_of(found: &Match, slot: usize) -> usize {
    match found.slots[slot] {
        Value::Integer(number) => number as usize,
        _ => unreachable!("the plan keeps the slot of a subquery"),
    }
}

impl SubqueryRun {
    pub fn new(
        plan: &SubqueryPlan,
        matches: Vec<Match>,
        context: &Context,
    ) -> Result<SubqueryRun, GraphError> {
        let mut numbers = BTreeMap::new();
        let mut inputs = Vec::new();
        let mut outer = Vec::with_capacity(matches.len());
        for found in matches {
            let mut number = inputs.len();
            if matches!(plan.kind, SubqueryKind::Optional) {
                // The results go on as matches, so they need all slots and the weight.
                inputs.push(found.clone());
            } else {
                let mut slots = vec![Value::Null; found.slots.len()];
                plan.imports.iter().for_each(|slot| slots[*slot] = found.slots[*slot].clone());
                number = *numbers.entry(exact_key(slots)).or_insert_with_key(|(slots, _)| {
                    inputs.push(Match { slots: slots.clone(), weight: 1 });
                    number
                });
            }
            outer.push((found, number));
        }
        inputs
            .iter_mut()
            .zip(0..)
            .for_each(|(input, number)| input.slots[plan.slot] = Value::Integer(number));
        Ok(SubqueryRun {
            kind: plan.kind.clone(),
            slot: plan.slot,
            outer: outer.into_iter(),
            found: inputs.iter().map(|_| Found::default()).collect(),
            item_bytes: 0,
            pipeline: Some(Pipeline::new(plan.steps.clone(), inputs, context)?),
        })
    }

    /// The memory in addition to that of the matches.
    pub fn bytes(&self) -> usize {
        self.item_bytes + self.pipeline.as_ref().map_or(0, Pipeline::bytes)
    }

    /// Returns the next batch of matches, which may be empty, or `None` at the end.
    pub async fn next(
        &mut self,
        held: usize,
        context: &mut Context,
    ) -> Result<Option<Vec<Match>>, GraphError> {
        let Some(pipeline) = &mut self.pipeline else { return self.next_completed() };
        let has_work = pipeline.work(held + self.item_bytes, context).await?;
        let mut results = pipeline.take_output();
        for result in &results {
            let input = input_of(result, self.slot);
            let found = &mut self.found[input];
            found.count = found.count.saturating_add(result.weight);
            match &self.kind {
                SubqueryKind::Exists => pipeline.settle(self.slot, input),
                SubqueryKind::Collect(item) => {
                    let item = Scope::of(&result.slots, &context.meter).evaluate(item)?;
                    let bytes = item.bytes().saturating_mul(result.weight as usize);
                    self.item_bytes = self.item_bytes.saturating_add(bytes);
                    context.meter.check_memory(held.saturating_add(self.item_bytes))?;
                    found.items.extend(std::iter::repeat_n(item, result.weight as usize));
                }
                SubqueryKind::Optional | SubqueryKind::Count => {}
            }
        }
        if !has_work || pipeline.settled() == self.found.len() {
            self.pipeline = None;
        }
        if !matches!(self.kind, SubqueryKind::Optional) {
            results.clear();
        }
        Ok(Some(results))
    }

    fn next_completed(&mut self) -> Result<Option<Vec<Match>>, GraphError> {
        if self.outer.as_slice().is_empty() {
            return Ok(None);
        }
        let mut batch = Vec::new();
        for (mut outer, input) in self.outer.by_ref().take(BATCH_MATCHES) {
            let Found { count, items, list } = &mut self.found[input];
            outer.slots[self.slot] = match self.kind {
                SubqueryKind::Optional if *count > 0 => continue,
                SubqueryKind::Optional => Value::Null,
                SubqueryKind::Exists => Value::Bool(*count > 0),
                SubqueryKind::Count => Value::Integer(i64::try_from(*count).map_err(|_| overflow())?),
                SubqueryKind::Collect(_) => {
                    list.get_or_insert_with(|| Value::List(std::mem::take(items).into())).clone()
                }
            };
            batch.push(outer);
        }
        Ok(Some(batch))
    }
}
