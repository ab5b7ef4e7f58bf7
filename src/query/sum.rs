//! Exact summation with floating-point expansions (Shewchuk, 1997).
//!
//! The fractions are kept as a list of non-overlapping partial sums whose mathematical sum is exact, and the result
//! is rounded once. It is therefore the same however the rows are divided among shards and pages, and a materialized
//! view can add and subtract terms for ever without drifting from its query.

use super::error::EvalError;
use super::value::Value;

const OVERFLOW: EvalError = EvalError::Overflow("sum");

/// The state of `sum` and `avg`.
#[derive(Clone, Debug, Default)]
pub(super) struct ExactSum {
    /// The number of terms.
    pub(super) terms: i64,
    /// The number of terms that are fractions. The sum is an integer if there are none.
    pub(super) fractions: i64,
    pub(super) integers: i128,
    /// In ascending order of magnitude.
    pub(super) partials: Vec<f64>,
}

impl ExactSum {
    /// Adds a term. Values that are not numbers are skipped.
    pub(super) fn add(&mut self, term: &Value) -> Result<(), EvalError> {
        match *term {
            Value::Int(int) => self.integers += i128::from(int),
            Value::BigInt(_) => return Err(OVERFLOW),
            Value::Float(float) => {
                self.add_partial(float)?;
                self.fractions += 1;
            }
            _ => return Ok(()),
        }
        self.terms += 1;
        Ok(())
    }

    /// Adds the terms of `other` if `sign` is 1, and removes them if it is -1.
    pub(super) fn merge(&mut self, other: &ExactSum, sign: i8) -> Result<(), EvalError> {
        let integers = other.integers.checked_mul(sign.into()).and_then(|n| n.checked_add(self.integers));
        self.integers = integers.ok_or(OVERFLOW)?;
        self.terms = self.terms.wrapping_add(other.terms.wrapping_mul(sign.into()));
        self.fractions = self.fractions.wrapping_add(other.fractions.wrapping_mul(sign.into()));
        other.partials.iter().try_for_each(|partial| self.add_partial(partial * f64::from(sign)))
    }

    pub(super) fn total(&self) -> Result<Value, EvalError> {
        match (self.terms, self.fractions) {
            (0, _) => Ok(Value::Null),
            (_, 0) => i64::try_from(self.integers).map(Value::Int).map_err(|_| OVERFLOW),
            _ => self.rounded().map(Value::from),
        }
    }

    pub(super) fn average(&self) -> Result<Value, EvalError> {
        Ok(if self.terms == 0 { Value::Null } else { (self.rounded()? / self.terms as f64).into() })
    }

    fn add_partial(&mut self, mut carry: f64) -> Result<(), EvalError> {
        self.partials.retain_mut(|partial| {
            (carry, *partial) = two_sum(carry, *partial);
            *partial != 0.0
        });
        if carry != 0.0 {
            self.partials.push(carry);
        }
        if carry.is_finite() { Ok(()) } else { Err(OVERFLOW) }
    }

    /// Returns the fraction nearest to the exact sum.
    fn rounded(&self) -> Result<f64, EvalError> {
        const LIMB: i128 = 1 << 43;
        let mut exact = self.clone();
        // Each limb has fewer than 53 bits, so it converts exactly.
        for scale in [1, LIMB, LIMB * LIMB] {
            exact.add_partial((self.integers / scale % LIMB * scale) as f64)?;
        }
        let mut total = 0.0;
        while let Some(partial) = exact.partials.pop() {
            let error;
            (total, error) = two_sum(total, partial);
            if error != 0.0 {
                // If the addition was a tie, the sign of the remaining partials decides the direction.
                let is_pushed_over = exact.partials.last().is_some_and(|rest| (*rest < 0.0) == (error < 0.0));
                let neighbor = total + error * 2.0;
                return Ok(if is_pushed_over && neighbor - total == error * 2.0 { neighbor } else { total });
            }
        }
        Ok(total)
    }
}

/// Returns the rounded sum and its rounding error.
fn two_sum(a: f64, b: f64) -> (f64, f64) {
    let (large, small) = if a.abs() < b.abs() { (b, a) } else { (a, b) };
    let sum = large + small;
    (sum, small - (sum - large))
}
