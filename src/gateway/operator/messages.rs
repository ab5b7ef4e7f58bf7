//! Converts the results of the operator functions to gRPC messages. Both have the same field names.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use nodenomad_admin::outbox::WriteView;
use nodenomad_api::proto;

use super::action::Action;
use super::classes::{IdleShard, IdleShards};
use super::config::Setting;
use super::health::{ClusterHealth, Load, WorkerTask};
use super::migration_status::Migration;
use super::monitor::{MonitorEvent, ShardSummary, Update};
use super::nodes::Node;
use super::outbox::{DeadLetter, Outbox, OutboxLane};
use super::outlook::HealthProblem;
use super::plans::{DiskSpace, Plan, PlanProgress, PlannedChange};
use super::shards::{Replica, Shard};
use super::values::{MigrationName, NodeName, PlanName, Severity, ShardName};

/// Converts a value to its representation in a message.
pub trait IntoProto<T> {
    fn into_proto(self) -> T;
}

/// Defines conversions by expressions.
macro_rules! values {
    ($($($from:ty),+ => $to:ty: $convert:expr;)*) => {$($(
        impl IntoProto<$to> for $from {
            fn into_proto(self) -> $to {
                let convert: fn($from) -> $to = $convert;
                convert(self)
            }
        }
    )+)*};
}

/// Defines conversions of structs, field by field. The compiler checks that no field of a message is left out.
macro_rules! messages {
    ($($from:ty => $to:ident { $($field:ident),* })*) => {$(
        impl IntoProto<proto::$to> for $from {
            fn into_proto(self) -> proto::$to {
                proto::$to { $($field: self.$field.into_proto()),* }
            }
        }
    )*};
}

impl<A: IntoProto<B>, B> IntoProto<Vec<B>> for Vec<A> {
    fn into_proto(self) -> Vec<B> {
        self.into_iter().map(A::into_proto).collect()
    }
}

impl<A: IntoProto<B>, B> IntoProto<Option<B>> for Option<A> {
    fn into_proto(self) -> Option<B> {
        self.map(A::into_proto)
    }
}

values! {
    bool => bool: |same| same;
    u32 => u32: |same| same;
    u64 => u64: |same| same;
    i64 => i64: |same| same;
    String => String: |same| same;
    &'static str => String: str::to_owned;
    NodeName, ShardName, MigrationName, PlanName => String: |name| name.to_string();
    WriteView => proto::OutboxWrite: |write| proto::OutboxWrite {
        key: write.raw_key, operation: write.operation.to_owned(), arguments: write.raw_arguments, ttl_ms: write.ttl_ms
    };
    Severity => i32: |severity| i32::from(match severity {
        Severity::Good => proto::Severity::Good,
        Severity::Busy => proto::Severity::Busy,
        Severity::Warning => proto::Severity::Warning,
        Severity::Failure => proto::Severity::Failure,
    });
}

messages! {
    ClusterHealth => StatusResponse {
        cluster_id, now_ms, reported_by, quorum, healthy, severity, nodes, nodes_up, shards, leaderless,
        under_replicated, replicas, bytes, keys, problems, notes, load, workers
    }
    WorkerTask => WorkerTask { node, kind, subject, state, error, for_ms }
    HealthProblem => HealthProblem { id, severity, text, since_ms, forecast, command, nodes, shards }
    Load => Load { reads_per_s, writes_per_s, read_p50_us, read_p99_us, write_p50_us, write_p99_us }
    ShardSummary => ShardSummary {
        id, severity, status, leader, voters, learners, unhealthy, bytes, keys, operations_per_s, p99_us
    }
    MonitorEvent => ClusterEvent { at_ms, kind, shard, node, node_before }
    Node => Node {
        id, addr, http, zone, state, severity, leaders, replicas, bytes, weight, version, uptime_ms, silent_ms,
        wal_bytes, memtable_bytes, free_bytes, reserve_bytes, disk_used_percent, cpu_permille, processors,
        memory_bytes, clock_ahead_ms, certificate_left_ms, share_permille, target_permille, redis, region, labels,
        address_failure
    }
    Replica => Replica { node, replica, role, state, term, applied_index, last_index, flushed_index }
    Migration => Migration {
        id, shard, source, target, stage, state, settled, bytes_done, bytes_total, bytes_per_s, seconds_left,
        write_pause_us, keep_p99_us, p99_before_us, p99_during_us, p99_after_us, reason, started_at_ms,
        ended_at_ms, undo_left_ms, actions, summary, check
    }
    Action => ActionResponse { dry_run, summary, command, warnings, plan, migration, shard }
    Plan => MigrationPlan { made_for, changes, disk_space, bytes, seconds, summary, warnings }
    PlannedChange => PlannedChange { shard, source, target, bytes, may_fail, reason }
    DiskSpace => DiskSpace { node, needed_bytes, free_bytes }
    PlanProgress => PlanProgress { id, moves, moved, in_progress, state, reason, started_at_ms, ended_at_ms }
    Setting => Setting { name, value, text, default, unit, doc, allowed, version }
    IdleShards => AdviseResponse { shards, summary, warnings }
    IdleShard => IdleShard { shard, label, bytes, idle_ms, tier }
    Outbox => OutboxResponse { lanes, unreachable_nodes, dead_letters, next, warnings }
    OutboxLane => OutboxLane { lane, node, pending, bytes, oldest_ms, lost, problem }
    DeadLetter => DeadLetter { number, node, accepted_ms, user, reason, message, write }
}

impl IntoProto<proto::Shard> for Shard {
    fn into_proto(self) -> proto::Shard {
        let key = |text: Option<String>, base64: Option<String>| {
            text.map(Bytes::from).or_else(|| BASE64_STANDARD.decode(base64?).ok().map(Bytes::from))
        };
        proto::Shard {
            id: self.id.into_proto(),
            start: key(self.start, self.start_b64).unwrap_or_default(),
            end: key(self.end, self.end_b64),
            label: self.label,
            epoch: self.epoch,
            leader: self.leader.into_proto(),
            severity: self.severity.into_proto(),
            status: self.status,
            bytes: self.bytes,
            keys: self.keys,
            operations_per_s: self.operations_per_s,
            p99_us: self.p99_us,
            replicas: self.replicas.into_proto(),
        }
    }
}

impl IntoProto<proto::MonitorResponse> for Update {
    fn into_proto(self) -> proto::MonitorResponse {
        let range = |(id, label): (ShardName, String)| proto::ShardRange { id: id.into_proto(), label };
        let sample = |(at_ms, load): (u64, Load)| proto::LoadSample { at_ms, load: Some(load.into_proto()) };
        proto::MonitorResponse {
            cursor: self.cursor,
            cluster: Some(self.cluster.into_proto()),
            nodes: self.nodes.into_proto(),
            migrations: self.migrations.into_proto(),
            plans: self.plans.into_proto(),
            ranges: self.ranges.into_iter().flatten().map(range).collect(),
            full: self.full,
            shards: self.shards.into_proto(),
            samples: self.samples.into_iter().map(sample).collect(),
            events: self.events.into_proto(),
        }
    }
}
