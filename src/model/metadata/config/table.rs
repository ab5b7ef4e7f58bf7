//! The default, the allowed values and the description of each setting.

use super::{Allowed, DAY_MS, GIB, HEARTBEAT_MAX_MS, HEARTBEAT_MIN_MS, MIB, MINUTE_MS, Setting, Unit};
use crate::data::key::{VALUE_DEFAULT_MAX_BYTES, VALUE_MAX_BYTES};

/// Minimum and maximum lifetime of a certificate. The maximum is the lifetime of the certificate authority.
const CERTIFICATE_MIN_MS: u64 = 5_000;
const CERTIFICATE_MAX_MS: u64 = 3652 * DAY_MS;

/// All settings, sorted by name.
pub const TABLE: &[Setting] = &[
    Setting {
        name: "balance_leaders",
        default: 1,
        unit: Unit::Count,
        allowed: Allowed::OneOf(&[0, 1]),
        doc: "1: balance leaders across nodes automatically, by CPU load, or by count for idle shards; 0: \
             disabled",
        field: |all| &mut all.balance_leaders,
    },
    Setting {
        name: "client_certificate_ms",
        default: 365 * DAY_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(CERTIFICATE_MIN_MS, CERTIFICATE_MAX_MS),
        doc: "lifetime of a client certificate; clients renew theirs after two thirds of it",
        field: |all| &mut all.client_certificate_ms,
    },
    Setting {
        name: "cold_after_ms",
        default: 30 * DAY_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(10_000, 3650 * DAY_MS),
        doc: "how long a shard with tier=auto must receive no request before it moves to the cold nodes",
        field: |all| &mut all.cold_after_ms,
    },
    Setting {
        name: "cold_move_interval_ms",
        default: 7 * DAY_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(0, 365 * DAY_MS),
        doc: "minimum time between two moves of a shard with tier=auto to or from the cold nodes",
        field: |all| &mut all.cold_move_interval_ms,
    },
    Setting {
        name: "cold_return_after_ms",
        default: 60 * MINUTE_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(5_000, 30 * DAY_MS),
        doc: "how long a cold shard with tier=auto must receive over one request per second before it moves back",
        field: |all| &mut all.cold_return_after_ms,
    },
    Setting {
        name: "data_undo_window_ms",
        default: 15 * MINUTE_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::ZeroOrBetween(1_000, DAY_MS),
        doc: "how long a flush, deletion, drop or schema migration can be undone; 0 disables undo",
        field: |all| &mut all.data_undo_window_ms,
    },
    Setting {
        name: "disk_reserve_bytes",
        default: 256 * MIB,
        unit: Unit::Bytes,
        allowed: Allowed::Between(MIB, 1024 * GIB),
        doc: "disk space each node keeps free; below it only reads and deletes are accepted, and restarts \
             still work",
        field: |all| &mut all.disk_reserve_bytes,
    },
    Setting {
        name: "follow_workload_after_ms",
        default: 10 * MINUTE_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::ZeroOrBetween(10_000, DAY_MS),
        doc: "how long a region must send most of a shard's requests before the leader moves there; 0: never",
        field: |all| &mut all.follow_workload_after_ms,
    },
    Setting {
        name: "follow_workload_percent",
        default: 67,
        unit: Unit::Count,
        allowed: Allowed::Between(55, 99),
        doc: "percentage of a shard's requests that a region must send for the leader to move there",
        field: |all| &mut all.follow_workload_percent,
    },
    Setting {
        name: "follow_workload_round_trip_ms",
        default: 10,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(0, 1_000),
        doc: "a leader follows the requests only to a region whose round-trip time is longer than this",
        field: |all| &mut all.follow_workload_round_trip_ms,
    },
    Setting {
        name: "heartbeat_ms",
        default: 0,
        unit: Unit::Milliseconds,
        allowed: Allowed::ZeroOrBetween(HEARTBEAT_MIN_MS, HEARTBEAT_MAX_MS),
        doc: "interval of leader heartbeats, and the time allowed for a response; 0: derived from round-trip \
             times",
        field: |all| &mut all.heartbeat_ms,
    },
    Setting {
        name: "hibernate_after_ms",
        default: 10_000,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(0, DAY_MS),
        doc: "how long a shard is idle before its replicas stop exchanging heartbeats; 0: never",
        field: |all| &mut all.hibernate_after_ms,
    },
    Setting {
        name: "log_keep_bytes",
        default: 256 * MIB,
        unit: Unit::Bytes,
        allowed: Allowed::Between(MIB, 64 * GIB),
        doc: "total Raft log that a node retains for lagging replicas; replicas further behind receive \
             snapshots; auto: 256MiB, and more for large shards",
        field: |all| &mut all.log_keep_bytes,
    },
    Setting {
        name: "max_concurrent_migrations",
        default: 8,
        unit: Unit::Count,
        allowed: Allowed::Between(1, 64),
        doc: "maximum concurrent migrations for draining and rebalancing; at most four per node",
        field: |all| &mut all.max_concurrent_migrations,
    },
    Setting {
        name: "member_certificate_ms",
        default: 90 * DAY_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(CERTIFICATE_MIN_MS, CERTIFICATE_MAX_MS),
        doc: "lifetime of a node certificate; nodes renew theirs after two thirds of it",
        field: |all| &mut all.member_certificate_ms,
    },
    Setting {
        name: "memtable_bytes",
        default: 1024 * MIB,
        unit: Unit::Bytes,
        allowed: Allowed::Between(MIB / 16, 64 * GIB),
        doc: "memory that a node uses for unflushed writes, capped at an eighth of the machine's memory",
        field: |all| &mut all.memtable_bytes,
    },
    Setting {
        name: "merge_after_ms",
        default: 10 * MINUTE_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::ZeroOrBetween(1_000, 30 * DAY_MS),
        doc: "how long automatically split shards must be small and idle before they are merged; 0: never; \
             auto: 10m, and surplus shards also merge if they are large or busy",
        field: |all| &mut all.merge_after_ms,
    },
    Setting {
        name: "migration_bytes_per_s",
        default: 0,
        unit: Unit::Bytes,
        // At a lower rate the receiver would time out waiting for the sender.
        allowed: Allowed::ZeroOrBetween(MIB, 64 * GIB),
        doc: "maximum bytes per second that each node sends when copying shards; 0: unlimited",
        field: |all| &mut all.migration_bytes_per_s,
    },
    Setting {
        name: "migration_keep_p99_ms",
        default: 0,
        unit: Unit::Milliseconds,
        allowed: Allowed::ZeroOrBetween(1, MINUTE_MS),
        doc: "throttle migrations while p99 request latency exceeds this; 0: disabled",
        field: |all| &mut all.migration_keep_p99_ms,
    },
    Setting {
        name: "move_degraded_leaders",
        default: 1,
        unit: Unit::Count,
        allowed: Allowed::OneOf(&[0, 1]),
        doc: "1: move leaders away from nodes with broken links or a slow disk; 0: disabled",
        field: |all| &mut all.move_degraded_leaders,
    },
    Setting {
        name: "rebalance",
        default: 1,
        unit: Unit::Count,
        allowed: Allowed::OneOf(&[0, 1]),
        doc: "1: move replicas automatically to balance load and size, or the count of small, idle shards; \
             0: disabled",
        field: |all| &mut all.rebalance,
    },
    Setting {
        name: "redis_keyspace_events",
        default: 0,
        unit: Unit::Count,
        allowed: Allowed::Between(0, 8191),
        doc: "keyspace notifications of the Redis gateway, as bits; change it with CONFIG SET notify-keyspace-events",
        field: |all| &mut all.redis_keyspace_events,
    },
    Setting {
        name: "replicas",
        default: 3,
        unit: Unit::Count,
        allowed: Allowed::OneOf(&[1, 3, 5]),
        doc: "replicas of each user shard, if there are enough nodes; 3 tolerates one node failure, 5 \
             tolerates two",
        field: |all| &mut all.replicas,
    },
    Setting {
        name: "retention_ms",
        default: 5 * MINUTE_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(1_000, 365 * DAY_MS),
        doc: "how long old versions of keys remain readable (MVCC history)",
        field: |all| &mut all.retention_ms,
    },
    Setting {
        name: "scrub_interval_ms",
        default: 7 * DAY_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::ZeroOrBetween(MINUTE_MS, 365 * DAY_MS),
        doc: "how often the files of each shard are verified and its replicas compared; 0: only on request",
        field: |all| &mut all.scrub_interval_ms,
    },
    Setting {
        name: "silent_after_ms",
        default: 5 * MINUTE_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(5_000, 365 * DAY_MS),
        doc: "how long a node can be unresponsive before its replicas are rebuilt on other nodes",
        field: |all| &mut all.silent_after_ms,
    },
    Setting {
        name: "slow_ms",
        default: 100,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(0, MINUTE_MS),
        doc: "requests that take longer are recorded in the slow-request log; 0: only traced requests are",
        field: |all| &mut all.slow_ms,
    },
    Setting {
        name: "split_bytes",
        default: 768 * MIB,
        unit: Unit::Bytes,
        allowed: Allowed::ZeroOrBetween(64 << 10, 1024 * GIB),
        doc: "size of a shard's keys and newest values at which the shard is split in two; 0: disabled; \
             auto: 768MiB, and up to 8GiB once the cluster has enough shards",
        field: |all| &mut all.split_bytes,
    },
    Setting {
        name: "split_per_s",
        default: 25_000,
        unit: Unit::Count,
        allowed: Allowed::ZeroOrBetween(10, 1_000_000_000),
        doc: "requests per second at which a shard is split if that spreads its load; 0: no splits for load; \
             auto: when a node is saturated, or a shard exceeds 25000",
        field: |all| &mut all.split_per_s,
    },
    Setting {
        name: "strict_reads",
        default: 0,
        unit: Unit::Count,
        allowed: Allowed::OneOf(&[0, 1]),
        doc: "1: all Redis reads across shards are strictly serializable, also in EXEC, scripts and pipelines; \
              0: only MGET and EXISTS",
        field: |all| &mut all.strict_reads,
    },
    Setting {
        name: "undo_window_ms",
        default: MINUTE_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(0, DAY_MS),
        doc: "how long the source replica is kept after a migration, so that the migration can be undone \
             quickly; auto: 1m, but none for moves that relieve a busy node or prepare a merge",
        field: |all| &mut all.undo_window_ms,
    },
    Setting {
        name: "upgrade_settle_ms",
        default: 10 * MINUTE_MS,
        unit: Unit::Milliseconds,
        allowed: Allowed::Between(0, 365 * DAY_MS),
        doc: "how long all nodes must run a newer release before the upgrade is finalized; until then, \
             rollback is possible",
        field: |all| &mut all.upgrade_settle_ms,
    },
    Setting {
        name: "value_max_bytes",
        default: VALUE_DEFAULT_MAX_BYTES as u64,
        unit: Unit::Bytes,
        allowed: Allowed::Between(1, VALUE_MAX_BYTES as u64),
        doc: "maximum size of a value",
        field: |all| &mut all.value_max_bytes,
    },
];
