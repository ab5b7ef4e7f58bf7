//! The settings that were added after [`super::Settings`] was frozen. They need cluster version 4.
//!
//! They are stored like the others. [`crate::map::ShardMap::setting`] returns their values.

use super::{Allowed, DAY_MS, MINUTE_MS, Setting, TABLE, Unit};

/// How long a data job can be undone after its end.
pub static DATA_UNDO_WINDOW_MS: Setting = Setting {
    name: "data_undo_window_ms",
    default: 15 * MINUTE_MS,
    unit: Unit::Milliseconds,
    allowed: Allowed::ZeroOrBetween(1_000, DAY_MS),
    doc: "how long a flush, deletion, drop or schema migration can be undone; 0 disables undo",
    field: None,
};

/// Whether the Redis gateway validates every transaction that spans shards and writes nothing.
pub static STRICT_READS: Setting = Setting {
    name: "strict_reads",
    default: 0,
    unit: Unit::Count,
    allowed: Allowed::OneOf(&[0, 1]),
    doc: "1: all Redis reads across shards are strictly serializable, also in EXEC, scripts and pipelines; \
          0: only MGET and EXISTS",
    field: None,
};

/// How often each shard is scrubbed.
pub static SCRUB_INTERVAL_MS: Setting = Setting {
    name: "scrub_interval_ms",
    default: 7 * DAY_MS,
    unit: Unit::Milliseconds,
    allowed: Allowed::ZeroOrBetween(MINUTE_MS, 365 * DAY_MS),
    doc: "how often the files of each shard are verified and its replicas compared; 0: only on request",
    field: None,
};

/// Whether leadership leaves a node that serves, but has worse links or a much slower disk than another voter.
pub static MOVE_DEGRADED_LEADERS: Setting = Setting {
    name: "move_degraded_leaders",
    default: 1,
    unit: Unit::Count,
    allowed: Allowed::OneOf(&[0, 1]),
    doc: "1: move leaders away from nodes with broken links or a slow disk; 0: disabled",
    field: None,
};

static ADDED: [&Setting; 4] =
    [&DATA_UNDO_WINDOW_MS, &STRICT_READS, &SCRUB_INTERVAL_MS, &MOVE_DEGRADED_LEADERS];

/// The settings that only earlier releases have. A cluster can still have their rows, which are ignored.
pub(super) const REMOVED: [&str; 1] = ["redis_separate_versions"];

/// Returns the settings of both tables, ordered by name.
pub fn all() -> Vec<&'static Setting> {
    let mut all: Vec<&'static Setting> = unordered().collect();
    all.sort_by_key(|setting| setting.name);
    all
}

pub(super) fn unordered() -> impl Iterator<Item = &'static Setting> {
    TABLE.iter().chain(ADDED)
}

impl Setting {
    /// Whether the setting belongs to this module, and has no field in [`super::Settings`].
    #[doc(hidden)]
    pub fn is_added(&self) -> bool {
        self.field.is_none()
    }

    /// Returns the value of a setting whose row has this text. A missing or invalid row means the default.
    #[doc(hidden)]
    pub fn value_of(&self, stored: Option<&str>) -> u64 {
        stored.and_then(|text| self.parse(text).ok()).unwrap_or(self.default)
    }
}
