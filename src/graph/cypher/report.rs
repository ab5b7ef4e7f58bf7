//! The description and the cost of a step, as callers see them.

use std::time::Duration;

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
