//! Increments with bounds, which let a transaction change a popular counter without reading it.
//!
//! The shard checks the bounds when it applies the log entry, so concurrent increments do not conflict. A sum outside
//! the bounds is a final outcome of the whole write or transaction, and changes nothing.
//!
//! ## Invariants and what guards each
//!
//! - No commit takes a number past its bounds, and an increment is refused only if it would: guarded by
//!   `cluster::additions::buyers_take_exactly_the_stock_without_a_second_run`,
//!   `cluster::transactions::transactions_are_serializable_despite_crashes`.
//! - Combined increments succeed exactly if each of them would: guarded by `tests::a_combination_keeps_both_bounds`.

use std::ops::{Bound, RangeBounds};

use crate::version::ClusterVersion;
use crate::wire::{Increment, Operation, operation};

/// The version from which nodes accept bounds, and puts that keep an expiry time. Earlier releases would drop both.
///
/// The evaluation does not depend on the version of the log entry, because a leader can learn of this version later than
/// the node that has accepted the operation.
pub const BOUNDS_SINCE: ClusterVersion = ClusterVersion(6);
/// What requires [`BOUNDS_SINCE`], for error messages.
pub const BOUNDS_FEATURES: &str = "bounds, and puts that keep a TTL,";

impl Increment {
    /// Creates an increment whose sum must be within `bounds`.
    pub fn within(by: i64, bounds: impl RangeBounds<i64>) -> Increment {
        let inclusive = |bound: Bound<&i64>, inwards: i64| match bound {
            Bound::Included(number) => Some(*number),
            Bound::Excluded(number) => Some(number.saturating_add(inwards)),
            Bound::Unbounded => None,
        };
        let (min, max) = (inclusive(bounds.start_bound(), 1), inclusive(bounds.end_bound(), -1));
        Increment { by, min, max, ..Increment::default() }
    }

    /// Whether the increment has a minimum or a maximum.
    pub fn is_bounded(&self) -> bool {
        self.min.is_some() || self.max.is_some()
    }

    /// Whether `sum` is within the bounds.
    pub fn allows(&self, sum: i64) -> bool {
        self.min.is_none_or(|min| min <= sum) && self.max.is_none_or(|max| sum <= max)
    }

    /// Combines this increment with a later one of the same key. Returns `None` if the amount overflows.
    pub fn followed_by(&self, next: &Increment) -> Option<Increment> {
        let shifted = |bound: Option<i64>| bound.map(|bound| bound.saturating_add(next.by));
        Some(Increment {
            by: self.by.checked_add(next.by)?,
            min: shifted(self.min).into_iter().chain(next.min).max(),
            max: shifted(self.max).into_iter().chain(next.max).min(),
            ..*self
        })
    }
}

impl Operation {
    /// Whether the operation requires [`BOUNDS_SINCE`].
    pub fn needs_bounds_version(&self) -> bool {
        match &self.change {
            Some(operation::Change::Increment(increment)) => increment.is_bounded(),
            Some(operation::Change::Put(put)) => put.keeps_expiry,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn increment() -> impl Strategy<Value = Increment> {
        let bound = || prop::option::of(-9..9_i64);
        (-5..5_i64, bound(), bound()).prop_map(|(by, min, max)| Increment {
            by,
            min,
            max,
            ..Default::default()
        })
    }

    #[test]
    fn excluded_bounds_become_inclusive() {
        let bounds = |increment: Increment| (increment.min, increment.max);
        assert_eq!(bounds(Increment::within(1, 0..10)), (Some(0), Some(9)));
        assert_eq!(bounds(Increment::within(1, ..=10)), (None, Some(10)));
        assert!(!Increment::within(1, ..).is_bounded());
    }

    proptest! {
        #[test]
        fn a_combination_keeps_both_bounds(old in -9..9_i64, first in increment(), next in increment()) {
            let (both, sum) = (first.followed_by(&next).unwrap(), old + first.by + next.by);
            prop_assert_eq!(old + both.by, sum);
            prop_assert_eq!(both.allows(sum), first.allows(old + first.by) && next.allows(sum));
        }
    }
}
