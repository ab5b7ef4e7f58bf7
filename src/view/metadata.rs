//! Reads the cluster metadata, and decodes its records for display.

use bytes::Bytes;
use nodenomad_client::{Client, ClusterMap, Error};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::wire::{
    AccessRecord, BackupRuns, JobRecord, LabelsRecord, MigrationRecord, NodeRecord, ReplicaRecord,
    ReplicaRole, RoleRecord, SettingHistory, ShardRecord, TierRecord, TokenRecord, UserRecord, VersionRecord,
};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{Leader, MapReply, MetaGet, Row};
use prost::Message;
use serde_json::{Value, json};

use super::{access, escape};

/// Fetches the metadata records whose keys start with `prefix`. The cluster never returns secrets.
pub async fn rows(client: &Client, prefix: &[u8]) -> Result<Vec<Row>, Error> {
    let range = KeyRange::with_prefix(prefix).map_err(|error| Error::Invalid(error.into()))?;
    let end = range.end.as_ref().map_or(&b"_0"[..], |end| match end == &Key::FIRST_USER {
        true => &b"_0"[..],
        false => end.name(),
    });
    let body = Body::MetaGet(MetaGet { start: prefix.to_vec().into(), end: end.to_vec().into() });
    Ok(client.admin(body).await?.rows)
}

/// Fetches the records of the unfinished shard jobs, which include the migrations that can still be undone.
pub async fn shard_jobs(client: &Client) -> Result<Vec<JobRecord>, Error> {
    Ok(rows(client, b"_/jobs/")
        .await?
        .into_iter()
        .filter_map(|row| JobRecord::decode(row.value).ok())
        .collect())
}

/// Returns the user-visible name of a row's system key.
pub fn name(row: &Row) -> Vec<u8> {
    match Key::from_internal(row.key.clone()) {
        Ok(key) if key.is_system() => key.name().to_vec(),
        _ => row.key.to_vec(),
    }
}

/// Decodes a record whose type is known from its key.
pub fn decode_record(name: &[u8], value: &[u8]) -> Option<Value> {
    let under = |prefix: &str| name.starts_with(prefix.as_bytes());
    if under("_/nodes/") {
        let node = NodeRecord::decode(value).ok()?;
        return Some(json!({"node": node.node, "quic": node.quic, "http": node.http, "zone": node.zone,
            "weight": node.weight, "joined_at_ms": node.joined_at_ms, "state": node.state}));
    }
    if under("_/labels/") {
        let record = LabelsRecord::decode(value).ok()?;
        return Some(json!({"labels": record.labels, "started_with": record.started_with}));
    }
    if under("_/tiers/") {
        let TierRecord { used_until_ms, cold, moved_at_ms } = TierRecord::decode(value).ok()?;
        return Some(json!({"used_until_ms": used_until_ms, "cold": cold, "moved_at_ms": moved_at_ms}));
    }
    if under("_/cluster/version") {
        let record = VersionRecord::decode(value).ok()?;
        return Some(json!({"version": record.version.max(1), "held": record.held}));
    }
    if under("_/shards/") {
        let shard = ShardRecord::decode(value).ok()?;
        let replicas: Vec<Value> = shard.replicas.iter().map(replica).collect();
        return Some(json!({"shard": shard.shard, "start": bound(&shard.start), "end": bound(&shard.end),
            "epoch": shard.epoch, "replicas": replicas,
            "ring_position": format!("{:016x}", shard.ring_position)}));
    }
    if under("_/jobs/") {
        let job = JobRecord::decode(value).ok()?;
        return Some(json!({"id": job.id, "shard": job.shard, "reason": job.reason,
            "started_at_ms": job.started_at_ms, "phase": enum_label(job.phase().as_str_name())}));
    }
    if under("_/migrations/") {
        let record = MigrationRecord::decode(value).ok()?;
        let migration = record.migration.clone().unwrap_or_default();
        let node = |replica: Option<ReplicaRecord>| replica.map(|replica| replica.node);
        return Some(json!({"id": record.id, "shard": record.shard, "source": node(migration.source),
            "target": node(migration.target), "end": enum_label(record.end().as_str_name()), "because": migration.because,
            "started_at_ms": record.started_at_ms, "ended_at_ms": record.ended_at_ms}));
    }
    if under("_/cluster/config_history") {
        return Some(json!({"changes": SettingHistory::decode(value).ok()?.changes.len()}));
    }
    if under("_/backups/runs") {
        return Some(json!({"runs": BackupRuns::decode(value).ok()?.runs.len()}));
    }
    if under("_/cluster/access") {
        return Some(json!({"enforced": AccessRecord::decode(value).ok()?.enforced}));
    }
    if under("_/users/") {
        let user = UserRecord::decode(value).ok()?;
        let limit = user
            .limit
            .map(|it| json!({"requests_per_s": it.requests_per_s, "expires_at_ms": it.expires_at_ms}));
        return Some(
            json!({"name": user.name, "roles": user.roles, "created_at_ms": user.created_at_ms, "limit": limit}),
        );
    }
    if under("_/roles/") {
        let role = RoleRecord::decode(value).ok()?;
        let rules: Vec<String> = role.rules.iter().map(access::rule).collect();
        return Some(json!({"name": role.name, "rules": rules, "requests_per_s": role.requests_per_s}));
    }
    if under("_/tokens/") {
        let token = TokenRecord::decode(value).ok()?;
        return Some(json!({"id": token.id, "created_at_ms": token.created_at_ms,
            "expires_at_ms": token.expires_at_ms, "uses_left": token.uses_left, "nodes": token.nodes}));
    }
    None
}

fn replica(replica: &ReplicaRecord) -> Value {
    let role = match replica.role() {
        ReplicaRole::RoleVoter => "voter",
        ReplicaRole::RoleLearner => "learner",
        ReplicaRole::RoleUnspecified => "unknown",
    };
    json!({"replica": replica.replica, "node": replica.node, "role": role})
}

/// Formats a range bound without its keyspace byte, as `shard ls` does. `None` for the end of the keyspace.
fn bound(internal: &Bytes) -> Option<String> {
    let key = Key::from_internal(internal.clone()).ok()?;
    Some(escape::cell(&key.display_name()))
}

/// Converts a protobuf enum name for display: `END_ROLLED_BACK` becomes `rolled back`.
fn enum_label(name: &str) -> String {
    let word = name.split_once('_').map_or(name, |(_, word)| word);
    word.to_lowercase().replace('_', " ")
}

/// Converts the client's map to the wire format, from which all views are built.
pub fn to_wire(client: &Client, map: &ClusterMap) -> MapReply {
    let nodes = map.members().map(|(node, member)| NodeRecord {
        node: node.0,
        quic: member.address.0.clone(),
        http: member.http.clone(),
        host: map.host(node).to_owned(),
        zone: member.zone.clone(),
        weight: member.weight,
        state: if member.draining { NodeState::Draining } else { NodeState::Member }.name().to_owned(),
        ..NodeRecord::default()
    });
    let shards = map.shards().map(|route| ShardRecord {
        shard: route.shard.0,
        start: route.range.start.to_bytes(),
        end: route.range.end.as_ref().map(|end| end.to_bytes()).unwrap_or_default(),
        epoch: route.epoch,
        replicas: route
            .replicas
            .iter()
            .map(|replica| ReplicaRecord {
                replica: replica.replica.0,
                node: replica.node.0,
                role: if replica.voter { ReplicaRole::RoleVoter } else { ReplicaRole::RoleLearner } as i32,
            })
            .collect(),
        ..ShardRecord::default()
    });
    let leader = |shard: ShardId| client.leader(shard).map(|node| Leader { shard: shard.0, node: node.0 });
    MapReply {
        version: map.version,
        cluster_id: map.cluster_id.clone(),
        nodes: nodes.collect(),
        shards: shards.collect(),
        leaders: map.shards().filter_map(|route| leader(route.shard)).collect(),
        classes: map.classes().to_wire(),
        placement: map.placement().cloned().map(Box::new),
        ..MapReply::default()
    }
}
