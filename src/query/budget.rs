//! Bounds the memory and the processor time that the expressions of a query spend on one row.
//!
//! Evaluation cannot be interrupted within a row, so all expressions share one budget for it.

use super::error::EvalError;
use super::expr::Expr;
use super::refusal::{Fault, Refusal};

/// Maximum total size of the intermediate results for one row, in bytes.
pub const WORK_MAX_BYTES: usize = 64 << 20;
/// Maximum total size of the operands for one row, in bytes. An operand counts each time that it is used.
pub const OPERANDS_MAX_BYTES: usize = 256 << 20;

/// The bytes that expressions have built and read so far, and the limits of both.
#[derive(Debug)]
pub struct WorkBudget {
    built: usize,
    built_max: usize,
    read: usize,
    read_max: usize,
    /// The first value of the row that an expression did not accept.
    pub(super) refusal: Option<Refusal>,
}

/// The budget of one row.
impl Default for WorkBudget {
    fn default() -> WorkBudget {
        WorkBudget::new(WORK_MAX_BYTES, OPERANDS_MAX_BYTES)
    }
}

impl WorkBudget {
    pub(super) fn new(built_max: usize, read_max: usize) -> WorkBudget {
        WorkBudget { built: 0, built_max, read: 0, read_max, refusal: None }
    }

    /// The bytes that were built or read, which is a measure of processor time.
    pub fn spent(&self) -> usize {
        self.built.saturating_add(self.read)
    }

    /// The first value that an expression did not accept.
    #[doc(hidden)]
    pub fn refusal(&self) -> Option<Refusal> {
        self.refusal
    }

    pub(super) fn refuse(&mut self, expr: &Expr, fault: Fault) {
        self.refusal.get_or_insert_with(|| Refusal::new(expr, fault));
    }

    pub(super) fn build(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.built = self.built.saturating_add(bytes);
        if self.built > self.built_max { Err(EvalError::TooLarge("an intermediate result")) } else { Ok(()) }
    }

    pub(super) fn read(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.read = self.read.saturating_add(bytes);
        if self.read > self.read_max { Err(EvalError::TooLarge("the work for one row")) } else { Ok(()) }
    }
}
