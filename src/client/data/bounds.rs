//! Increments with bounds. [`nodenomad_model::shard::increment`] has the rules.

use std::ops::RangeBounds;
use std::time::Duration;

use nodenomad_model::shard::increment::{BOUNDS_FEATURES, BOUNDS_SINCE};
use nodenomad_model::wire::Increment;
use nodenomad_net::wire::FailureCode;

use crate::error::{Cause, Error};
use crate::kv::{Client, ttl_to_ms};

impl Client {
    /// Like [`Client::incr`], but the sum must be within `bounds`, such as `0..` or `..=100`. With `ttl`, a counter that
    /// this call creates expires, as with [`Client::incr_for`].
    ///
    /// # Errors
    /// [`Error::Invalid`] with [`Cause::BoundExceeded`] if the sum would be outside the bounds. Bounds require cluster
    /// version 6, and a key without `writes=available`.
    pub async fn incr_within(
        &self,
        key: &[u8],
        by: i64,
        bounds: impl RangeBounds<i64>,
        ttl: Option<Duration>,
    ) -> Result<i64, Error> {
        let increment = Increment { ttl_ms: ttl.map_or(Ok(0), ttl_to_ms)?, ..Increment::within(by, bounds) };
        self.increment(key, increment).await
    }

    /// The nodes check the version too, but a node of the previous release would ignore a bound.
    pub(crate) async fn require_bounds_version(&self) -> Result<(), Error> {
        match self.has_version(BOUNDS_SINCE).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Error::Invalid(Cause::Failure {
                node: self.0.nearest_member().unwrap_or_default(),
                code: FailureCode::FailureNotYet,
                message: format!("{BOUNDS_FEATURES} require cluster version {BOUNDS_SINCE}"),
            })),
            // Another gateway may have executed an earlier attempt.
            Err(error) if self.0.write_id.is_some_and(|id| id.in_doubt) => {
                Err(Error::Unknown(error.cause().clone()))
            }
            Err(error) => Err(error),
        }
    }
}
