//! Run-length encoding of the results in a stored outcome.
//!
//! The operations of a large write usually have equal results: a put returns nothing, and a delete only that its key
//! existed. The table therefore keeps the last result once, with the number of its repetitions.

use crate::wire::{self, Outcome, outcome::Kind};

/// The memory that the table accounts for one result, without its value. All replicas must use the same number.
const RESULT_BYTES: usize = 24;

/// The outcome of a write, as the deduplication table keeps it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct KeptOutcome {
    /// Its last result differs from the one before.
    outcome: Outcome,
    /// How many copies of the last result follow it.
    repeated_results: u32,
}

impl KeptOutcome {
    pub(super) fn new(mut outcome: Outcome) -> KeptOutcome {
        let mut repeated_results = 0;
        if let Some(Kind::Applied(wire::Applied { results, .. })) = &mut outcome.kind {
            while matches!(&results[..], [.., previous, last] if previous == last) {
                results.pop();
                repeated_results += 1;
            }
            results.shrink_to_fit();
        }
        KeptOutcome { outcome, repeated_results }
    }

    pub(super) fn from_wire(stored: wire::CachedOutcome) -> KeptOutcome {
        let kept = KeptOutcome::new(stored.outcome.unwrap_or_default());
        KeptOutcome {
            repeated_results: kept.repeated_results.saturating_add(stored.repeated_results),
            ..kept
        }
    }

    /// Returns the outcome with all its results.
    pub(super) fn expand(&self) -> Outcome {
        let mut outcome = self.outcome.clone();
        if let Some(Kind::Applied(wire::Applied { results, .. })) = &mut outcome.kind
            && let Some(last) = results.last().cloned()
        {
            results.resize(results.len() + self.repeated_results as usize, last);
        }
        outcome
    }

    /// Returns the stored form, which lists every result unless `is_compact`.
    pub(super) fn to_wire(&self, sequence: u64, is_compact: bool) -> wire::CachedOutcome {
        let (outcome, repeated_results) =
            if is_compact { (self.outcome.clone(), self.repeated_results) } else { (self.expand(), 0) };
        wire::CachedOutcome { sequence, outcome: Some(outcome), repeated_results }
    }

    /// The size of the results, keys and values in the outcome.
    pub(super) fn bytes(&self) -> usize {
        match &self.outcome.kind {
            Some(Kind::Applied(applied)) => {
                let found = applied.results.iter().filter_map(|result| result.found.as_ref());
                applied.results.len() * RESULT_BYTES
                    + found.map(|found| 3 * RESULT_BYTES + found.value.len()).sum::<usize>()
            }
            Some(Kind::ConditionFailed(failed)) => failed.value.len(),
            Some(Kind::Conflict(conflict)) => conflict.key.len(),
            Some(Kind::BoundExceeded(exceeded)) => exceeded.key.len(),
            _ => 0,
        }
    }
}
