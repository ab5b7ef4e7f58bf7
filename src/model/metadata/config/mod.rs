//! Cluster settings: their names, units, allowed values and descriptions.
//!
//! Guarantees: an accepted value reads back identically on every node. An unknown or corrupt stored row is
//! reported and leaves the setting at its default, because another release may have written the row. This
//! module does not store or watch settings.

mod table;

use std::fmt;

pub use table::TABLE;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
/// Minimum interval between a leader's Raft heartbeats, in milliseconds.
pub const HEARTBEAT_MIN_MS: u64 = 200;
/// Maximum interval between a leader's Raft heartbeats, in milliseconds.
pub const HEARTBEAT_MAX_MS: u64 = 400;
/// Maximum edit distance at which a setting name is suggested.
const SUGGEST_EDITS_MAX: usize = 4;
/// Maximum length of a setting's name or value that is considered for suggestions and error messages, in
/// bytes.
const TEXT_MAX_BYTES: usize = 64;
/// The settings that no longer exist. A cluster can still have their rows, which are ignored.
const REMOVED: [&str; 1] = ["redis_separate_versions"];
/// The default of the settings in [`AUTOMATIC`]. Setting it removes the stored value.
const AUTO: &str = "auto";
/// The settings that the cluster adapts to its size and load, starting from [`Setting::default`], unless they are set.
const AUTOMATIC: [&str; 5] =
    ["log_keep_bytes", "merge_after_ms", "split_bytes", "split_per_s", "undo_window_ms"];

/// The values of all settings. Each field has the name of its setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Number of replicas of each user shard.
    pub replicas: u64,
    /// How long MVCC history remains readable.
    pub retention_ms: u64,
    /// Requests that take longer than this are recorded in the slow-request log; 0 disables that.
    pub slow_ms: u64,
    /// Maximum size of a value.
    pub value_max_bytes: u64,
    /// How long a node can be unresponsive before its replicas are rebuilt on other nodes.
    pub silent_after_ms: u64,
    /// Memory that a node uses for unflushed writes.
    pub memtable_bytes: u64,
    /// Raft log that a node retains, across all its shards, for lagging replicas.
    pub log_keep_bytes: u64,
    /// Disk space that each node keeps free. Below it, only reads and deletes are accepted.
    pub disk_reserve_bytes: u64,
    /// Raft heartbeat interval; 0 derives it from measured round-trip times.
    pub heartbeat_ms: u64,
    /// How long a shard is idle before its replicas stop exchanging heartbeats; 0 disables hibernation.
    pub hibernate_after_ms: u64,
    /// How long the source replica of a migration is kept, so that the migration can be undone.
    pub undo_window_ms: u64,
    /// Limit on the migration traffic that each node sends; 0 means unlimited.
    pub migration_bytes_per_s: u64,
    /// Maximum number of automatic migrations that run at the same time.
    pub max_concurrent_migrations: u64,
    /// 1 if replicas are rebalanced automatically, otherwise 0.
    pub rebalance: u64,
    /// Migrations are throttled while p99 request latency exceeds this; 0 disables throttling.
    pub migration_keep_p99_ms: u64,
    /// 1 if leaders are balanced automatically, otherwise 0.
    pub balance_leaders: u64,
    /// How long a region must dominate a shard's requests before the leader moves there; 0 disables this.
    pub follow_workload_after_ms: u64,
    /// Percentage of a shard's requests from which a region dominates them.
    pub follow_workload_percent: u64,
    /// A leader follows the workload only to a node whose round-trip time is longer than this.
    pub follow_workload_round_trip_ms: u64,
    /// Size of live data at which a shard is split; 0 disables splitting by size.
    pub split_bytes: u64,
    /// Request rate at which a hot shard is split; 0 disables splitting by load.
    pub split_per_s: u64,
    /// How long an automatic split must be unnecessary before its shards are merged; 0 disables merging.
    pub merge_after_ms: u64,
    /// How long a shard with `tier=auto` must be idle before it moves to the cold tier.
    pub cold_after_ms: u64,
    /// How long a cold shard with `tier=auto` must be busy before it moves back.
    pub cold_return_after_ms: u64,
    /// Minimum time between two automatic tier changes of one shard.
    pub cold_move_interval_ms: u64,
    /// How long all nodes must run a newer release before the upgrade is finalized.
    pub upgrade_settle_ms: u64,
    /// Lifetime of a node certificate.
    pub member_certificate_ms: u64,
    /// Lifetime of a client certificate.
    pub client_certificate_ms: u64,
    /// The flags of the Redis parameter `notify-keyspace-events`, one bit for each letter.
    pub redis_keyspace_events: u64,
    /// How long a data job can be undone after its end.
    pub data_undo_window_ms: u64,
    /// 1 if the Redis gateway validates every transaction that spans shards and writes nothing, otherwise 0.
    pub strict_reads: u64,
    /// How often each shard is scrubbed; 0 means only on request.
    pub scrub_interval_ms: u64,
    /// 1 if leadership leaves a node that has worse links or a much slower disk than another voter, otherwise 0.
    pub move_degraded_leaders: u64,
}

/// The unit of a setting, which determines the suffixes that its value accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A plain number without a suffix.
    Count,
    /// A duration: `300000`, `300000ms`, `300s`, `5m`, `1h`, `1d`.
    Milliseconds,
    /// A size: `1048576`, `1024KiB`, `1MiB`, `1GiB`. `K`, `M` and `G` mean the same as `KiB`, `MiB` and
    /// `GiB`.
    Bytes,
}

/// The values that a setting accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// One of the listed values.
    OneOf(&'static [u64]),
    /// A value in this inclusive range.
    Between(u64, u64),
    /// 0, or a value in this inclusive range.
    ZeroOrBetween(u64, u64),
}

/// The definition of one setting, as `nomad config ls` shows it.
#[derive(Debug)]
pub struct Setting {
    /// The setting's name.
    pub name: &'static str,
    /// The value that applies if the setting has not been set.
    pub default: u64,
    /// The unit of the value.
    pub unit: Unit,
    /// The accepted values.
    pub allowed: Allowed,
    /// A one-line description for users.
    pub doc: &'static str,
    field: fn(&mut Settings) -> &mut u64,
}

/// The reason why a setting cannot be changed as requested. The message says what is accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// No setting has this name.
    #[error("there is no setting `{name}`{}", did_you_mean(*.suggestion))]
    Unknown {
        /// The name that was given.
        name: String,
        /// An existing setting with a similar name, if there is one.
        suggestion: Option<&'static str>,
    },
    /// The value cannot be parsed.
    #[error("invalid value `{value}` for `{name}`: {expected}")]
    Unreadable {
        /// The name of the setting.
        name: &'static str,
        /// The rejected value.
        value: String,
        /// A description of the values that the setting accepts.
        expected: String,
    },
    /// The value is not among those that the setting accepts.
    #[error("`{name}` cannot be {value}: {expected}")]
    NotAllowed {
        /// The name of the setting.
        name: &'static str,
        /// The rejected value.
        value: String,
        /// A description of the values that the setting accepts.
        expected: String,
    },
}

/// Returns the setting with this name.
///
/// # Errors
///
/// Fails if there is no such setting. The error suggests the closest name.
pub fn setting(name: &str) -> Result<&'static Setting, ConfigError> {
    if let Some(found) = TABLE.iter().find(|setting| setting.name == name) {
        return Ok(found);
    }
    let name: String = name.chars().take(TEXT_MAX_BYTES).collect();
    let near = TABLE.iter().map(|setting| (strsim::levenshtein(setting.name, &name), setting.name));
    let start = TABLE.iter().find(|setting| !name.is_empty() && setting.name.starts_with(&name));
    let nearest = near.min().filter(|(edits, _)| *edits <= SUGGEST_EDITS_MAX).map(|(_, name)| name);
    Err(ConfigError::Unknown { suggestion: start.map(|setting| setting.name).or(nearest), name })
}

impl Setting {
    /// Parses a value as a user writes it, such as `5m` or `off`. The returned number is what is stored, in decimal.
    ///
    /// # Errors
    ///
    /// Fails if the value cannot be parsed or is not allowed.
    pub fn parse(&self, text: &str) -> Result<u64, ConfigError> {
        let value = || text.chars().take(TEXT_MAX_BYTES).collect::<String>();
        let number = self.unit.parse(text.trim()).or_else(|| self.parse_on_off(text.trim()));
        let number = number.ok_or_else(|| ConfigError::Unreadable {
            name: self.name,
            value: value(),
            expected: format!("expected {}, {}", self.unit.syntax_hint(), self.expected()),
        })?;
        let allowed = match self.allowed {
            Allowed::OneOf(values) => values.contains(&number),
            Allowed::Between(low, high) => (low..=high).contains(&number),
            Allowed::ZeroOrBetween(low, high) => number == 0 || (low..=high).contains(&number),
        };
        let refusal =
            || ConfigError::NotAllowed { name: self.name, value: value(), expected: self.expected() };
        allowed.then_some(number).ok_or_else(refusal)
    }

    /// Accepts `on` for a switch, and `off` only where 0 disables something. For example, 0 in `upgrade_settle_ms`
    /// finalizes an upgrade at once, which is the opposite of what `off` suggests.
    fn parse_on_off(&self, text: &str) -> Option<u64> {
        let is_switch = matches!(self.allowed, Allowed::OneOf([0, 1]));
        let zero_disables = match self.name {
            "heartbeat_ms" => false,
            "hibernate_after_ms" | "redis_keyspace_events" | "slow_ms" | "undo_window_ms" => true,
            _ => is_switch || matches!(self.allowed, Allowed::ZeroOrBetween(..)),
        };
        match text.to_ascii_lowercase().as_str() {
            "on" | "true" | "yes" if is_switch => Some(1),
            "off" | "false" | "no" if zero_disables => Some(0),
            _ => None,
        }
    }

    /// Returns the value of a setting whose row has this text. A missing or invalid row means the default.
    pub fn value_of(&self, stored: Option<&str>) -> u64 {
        stored.and_then(|text| self.parse(text).ok()).unwrap_or(self.default)
    }

    /// Returns the value of this setting in `settings`.
    pub fn get(&self, settings: &Settings) -> u64 {
        *(self.field)(&mut settings.clone())
    }

    fn store(&self, settings: &mut Settings, number: u64) {
        *(self.field)(settings) = number;
    }

    /// Formats a value of this setting for users, such as `5m`. [`parse`](Setting::parse) accepts the result.
    pub fn show(&self, number: u64) -> String {
        let exact = self
            .unit
            .suffixes()
            .iter()
            .find(|(_, multiplier)| number != 0 && number.is_multiple_of(*multiplier));
        exact.map_or_else(
            || number.to_string(),
            |(suffix, multiplier)| format!("{}{suffix}", number / multiplier),
        )
    }

    /// Returns true if the default is `auto`, which differs from every number.
    pub fn is_automatic(&self) -> bool {
        AUTOMATIC.contains(&self.name)
    }

    /// Returns true if `text` is `auto`, and that is the default.
    pub fn is_auto(&self, text: &str) -> bool {
        self.is_automatic() && text.trim().eq_ignore_ascii_case(AUTO)
    }

    /// Formats the default for users.
    pub fn show_default(&self) -> String {
        if self.is_automatic() { AUTO.to_owned() } else { self.show(self.default) }
    }

    /// Describes the accepted values, such as `from 1s to 1d`.
    pub fn expected(&self) -> String {
        let numbers = match self.allowed {
            Allowed::OneOf(values) => {
                let values: Vec<String> = values.iter().map(|value| self.show(*value)).collect();
                format!("one of {}", values.join(", "))
            }
            Allowed::Between(low, high) => format!("from {} to {}", self.show(low), self.show(high)),
            Allowed::ZeroOrBetween(low, high) => {
                format!("0, or from {} to {}", self.show(low), self.show(high))
            }
        };
        if self.is_automatic() { format!("{AUTO}, or {numbers}") } else { numbers }
    }
}

impl Unit {
    /// Returns the suffixes and their multipliers, largest first. The first suffix for each multiplier is
    /// used for display.
    fn suffixes(self) -> &'static [(&'static str, u64)] {
        match self {
            Unit::Count => &[],
            Unit::Milliseconds => {
                &[("d", DAY_MS), ("h", 60 * MINUTE_MS), ("m", MINUTE_MS), ("s", 1_000), ("ms", 1)]
            }
            Unit::Bytes => {
                &[("GiB", GIB), ("G", GIB), ("MiB", MIB), ("M", MIB), ("KiB", 1024), ("K", 1024), ("B", 1)]
            }
        }
    }

    fn syntax_hint(self) -> &'static str {
        match self {
            Unit::Count => "a number",
            Unit::Milliseconds => "a duration such as `5m`, `300s` or `300000` (milliseconds)",
            Unit::Bytes => "a size such as `64MiB` or `1048576` (bytes)",
        }
    }

    /// Parses a number with an optional suffix of this unit. Returns `None` if the text is invalid or the
    /// value overflows.
    pub fn parse(self, text: &str) -> Option<u64> {
        let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (number, suffix) = text.split_at(digits);
        let known =
            self.suffixes().iter().find(|(known, _)| suffix == *known).map(|(_, multiplier)| *multiplier);
        // These spellings are never displayed. They are powers of 1024, as in PostgreSQL and Redis.
        let multiplier = match (self, suffix) {
            (_, "") => Some(1),
            (Unit::Bytes, "KB" | "kB" | "kb") => Some(1024),
            (Unit::Bytes, "MB" | "mb") => Some(MIB),
            (Unit::Bytes, "GB" | "gb") => Some(GIB),
            (Unit::Bytes, "TiB" | "TB" | "tb") => Some(1024 * GIB),
            _ => known,
        };
        number.parse::<u64>().ok()?.checked_mul(multiplier?)
    }
}

impl Default for Settings {
    fn default() -> Settings {
        let mut all = Settings {
            replicas: 0,
            retention_ms: 0,
            slow_ms: 0,
            value_max_bytes: 0,
            silent_after_ms: 0,
            memtable_bytes: 0,
            log_keep_bytes: 0,
            disk_reserve_bytes: 0,
            heartbeat_ms: 0,
            hibernate_after_ms: 0,
            undo_window_ms: 0,
            migration_bytes_per_s: 0,
            max_concurrent_migrations: 0,
            rebalance: 0,
            migration_keep_p99_ms: 0,
            balance_leaders: 0,
            follow_workload_after_ms: 0,
            follow_workload_percent: 0,
            follow_workload_round_trip_ms: 0,
            split_bytes: 0,
            split_per_s: 0,
            merge_after_ms: 0,
            cold_after_ms: 0,
            cold_return_after_ms: 0,
            cold_move_interval_ms: 0,
            upgrade_settle_ms: 0,
            member_certificate_ms: 0,
            client_certificate_ms: 0,
            redis_keyspace_events: 0,
            data_undo_window_ms: 0,
            strict_reads: 0,
            scrub_interval_ms: 0,
            move_degraded_leaders: 0,
        };
        for setting in TABLE {
            setting.store(&mut all, setting.default);
        }
        all
    }
}

impl Settings {
    /// Builds the settings from stored (name, value) rows. Also returns an error for each row that is not
    /// understood.
    pub fn from_rows<'a>(rows: impl IntoIterator<Item = (&'a str, &'a str)>) -> (Settings, Vec<ConfigError>) {
        let (mut all, mut errors) = (Settings::default(), Vec::new());
        for (name, value) in rows.into_iter().filter(|(name, _)| !REMOVED.contains(name)) {
            match setting(name).and_then(|setting| Ok((setting, setting.parse(value)?))) {
                Ok((setting, number)) => setting.store(&mut all, number),
                Err(error) => errors.push(error),
            }
        }
        (all, errors)
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Unit::Count => "count",
            Unit::Milliseconds => "ms",
            Unit::Bytes => "bytes",
        })
    }
}

fn did_you_mean(suggestion: Option<&str>) -> String {
    let all = "; `nomad config ls` lists them".to_owned();
    suggestion.map_or(all, |name| format!("; did you mean `{name}`?"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::data::key::VALUE_MAX_BYTES;

    #[test]
    fn values_parse_with_unit_suffixes() {
        let retention = setting("retention_ms").unwrap();
        for (text, ms) in [("5m", 300_000), ("300000", 300_000), ("300s", 300_000), ("1500ms", 1_500)] {
            assert_eq!(retention.parse(text), Ok(ms));
        }
        let value = setting("value_max_bytes").unwrap();
        assert_eq!(value.parse("16MiB"), Ok(VALUE_MAX_BYTES as u64));
        assert_eq!(value.parse("64K"), Ok(65_536));
        for bad in ["", "m", "5 minutes", "-1", "1e3", "99999999999999999999", "18446744073709551615G", "5x"]
        {
            assert!(matches!(value.parse(bad), Err(ConfigError::Unreadable { .. })), "{bad}");
        }
        for bad in ["17MiB", "0"] {
            assert!(matches!(value.parse(bad), Err(ConfigError::NotAllowed { .. })), "{bad}");
        }
    }

    #[test]
    fn on_off_and_common_size_units_are_accepted_where_they_are_unambiguous() {
        for (name, text, expected) in [
            ("rebalance", "on", Some(1)),
            ("strict_reads", "OFF", Some(0)),
            ("split_bytes", "off", Some(0)),
            ("slow_ms", "off", Some(0)),
            ("slow_ms", "on", None),
            ("replicas", "on", None),
            ("heartbeat_ms", "off", None),
            ("upgrade_settle_ms", "off", None),
            ("split_bytes", "1GB", Some(GIB)),
            ("split_bytes", "64kB", Some(65_536)),
            ("split_bytes", "1TB", Some(1 << 40)),
            ("migration_bytes_per_s", "100Mb", None),
            ("retention_ms", "1MB", None),
        ] {
            assert_eq!(setting(name).unwrap().parse(text).ok(), expected, "{name} {text}");
        }
    }

    #[test]
    fn errors_suggest_valid_input() {
        let replicas = setting("replicas").unwrap();
        let error = replicas.parse("2").unwrap_err().to_string();
        assert_eq!(error, "`replicas` cannot be 2: one of 1, 3, 5");
        let error = setting("replcas").unwrap_err().to_string();
        assert_eq!(error, "there is no setting `replcas`; did you mean `replicas`?");
        let error = setting("retention").unwrap_err().to_string();
        assert_eq!(error, "there is no setting `retention`; did you mean `retention_ms`?");
        let error = setting("something else").unwrap_err().to_string();
        assert_eq!(error, "there is no setting `something else`; `nomad config ls` lists them");
    }

    #[test]
    fn row_of_a_removed_setting_is_ignored() {
        let (settings, errors) = Settings::from_rows([("redis_separate_versions", "0")]);
        assert_eq!((settings, errors), (Settings::default(), Vec::new()));
        assert!(setting("redis_separate_versions").is_err());
    }

    #[test]
    fn unknown_row_does_not_affect_other_settings() {
        let rows = [("replicas", "5"), ("from_the_future", "1"), ("retention_ms", "soon")];
        let (settings, errors) = Settings::from_rows(rows);
        assert_eq!(settings, Settings { replicas: 5, ..Settings::default() });
        assert_eq!(errors.len(), 2);
    }

    #[test]
    fn table_is_sorted_and_defaults_are_valid() {
        assert!(TABLE.is_sorted_by_key(|setting| setting.name));
        let defaults = Settings::default();
        for setting in TABLE {
            assert_eq!(setting.get(&defaults), setting.default);
            assert_eq!(
                setting.parse(&setting.show(setting.default)),
                Ok(setting.default),
                "{}",
                setting.name
            );
        }
        assert_eq!(setting("retention_ms").unwrap().show(300_000), "5m");
    }

    proptest! {
        #[test]
        fn formatted_values_parse_back(number in 1u64..VALUE_MAX_BYTES as u64) {
            let value = setting("value_max_bytes").unwrap();
            prop_assert_eq!(value.parse(&value.show(number)), Ok(number));
            prop_assert_eq!(value.parse(&number.to_string()), Ok(number));
        }

        #[test]
        fn arbitrary_text_does_not_panic(name in ".{0,80}", text in ".{0,80}") {
            let _ = setting(&name);
            for setting in TABLE {
                let _ = setting.parse(&text);
            }
        }
    }
}
