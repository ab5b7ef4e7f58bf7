//! `--min` and `--max`: the bounds of an addition.

use std::ops::Bound;

use crate::output::failure::Failure;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct BoundArgs {
    /// Lowest sum that is allowed
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub min: Option<i64>,

    /// Highest sum that is allowed
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub max: Option<i64>,
}

impl BoundArgs {
    pub fn range(self) -> Result<(Bound<i64>, Bound<i64>), Failure> {
        if self.min.zip(self.max).is_some_and(|(min, max)| min > max) {
            return Err(Failure::usage("--min exceeds --max"));
        }
        let bound = |number: Option<i64>| number.map_or(Bound::Unbounded, Bound::Included);
        Ok((bound(self.min), bound(self.max)))
    }
}
