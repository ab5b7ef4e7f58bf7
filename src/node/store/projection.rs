//! Projection pushdown: a read states which values it needs, so that the other large values stay on the disk.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_runs::LazyVersion;

use super::engine::{EngineError, load};

/// Selects the values that a read needs. It returns the other values empty.
#[derive(Clone, Copy, Debug)]
pub struct Projection {
    /// Only the heads of collections keep their values, which state the collection's type.
    pub keys_only: bool,
    /// The values that were written at or before this timestamp are not needed.
    pub known: Option<Timestamp>,
}

impl Projection {
    pub const ALL: Projection = Projection { keys_only: false, known: None };
    pub const KEYS: Projection = Projection { keys_only: true, known: None };
    pub const NO_VALUES: Projection = Projection { keys_only: true, known: Some(Timestamp::MAX) };

    pub(super) fn needs_value(self, version: &Version) -> bool {
        Some(version.stamp) > self.known && (!self.keys_only || version.kind == RowKind::Collection)
    }

    pub(super) fn apply(self, version: LazyVersion<'_>) -> Result<Version, EngineError> {
        if self.needs_value(version.head()) { load(version) } else { Ok(version.without_value()) }
    }
}
