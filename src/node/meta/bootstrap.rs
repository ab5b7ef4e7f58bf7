//! Cluster bootstrap: creates a new cluster on its first node.
//!
//! Every step is idempotent, so an interrupted bootstrap resumes when the node starts again.
//!
//! 1. Initialize the meta shard, with replica 1 on this node as its only voter.
//! 2. Write the initial cluster metadata, on the condition that it does not exist yet. Many shards need several
//!    batches, of which the last has the cluster ID.
//! 3. Initialize the user shards, each with one replica on this node.
//!
//! Before its first log entry, each replica persists a marker that it is its shard's only voter.
//!
//! ## Invariants and what guards each
//!
//! - A cluster is created exactly once, wherever its first start is interrupted: guarded by
//!   `cluster::node::interrupted_bootstrap_resumes`.
//! - The initial shards cover all user keys without gaps or overlaps: guarded by
//!   `cluster::node::interrupted_bootstrap_resumes`, and in `initial_ranges`.

use nodenomad_machine::member::{Bootstrap, Member};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::system::{Counter, SystemKey};
use nodenomad_model::shard::evaluate::OPERATIONS_MAX;
use nodenomad_model::version::{ClusterVersion, VersionRange};
use nodenomad_model::wire::{
    AuthorityRecord, FormationRecord, MemberName, NodeRecord, ReplicaRecord, ReplicaRole, ShardRecord,
    VersionRecord,
};
use nodenomad_net::rng::Rng;
use nodenomad_replication::replica::{InitializeError, ReplicaError};
use nodenomad_replication::shards::Shards;
use prost::Message;

use super::metadata::{MetaError, MetadataBatch, MetadataStore};

/// The ID of the first node.
pub const FIRST_NODE: NodeId = NodeId(1);
/// The ID of the first node's replica of the meta shard.
pub const FIRST_REPLICA: ReplicaId = ReplicaId(1);
/// The number of shard records in one batch. The last batch needs some operations for other records.
const SHARDS_PER_BATCH: usize = OPERATIONS_MAX - 24;

/// Why a cluster could not be created.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("invalid split key: {0}")]
    SplitKey(#[from] nodenomad_model::data::key::KeyError),
    #[error("the split keys must be user keys in strictly ascending order")]
    SplitOrder,
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Begin(#[from] InitializeError),
    #[error("this node's replica of the meta shard or of an initial shard has an unexpected ID")]
    OtherReplica,
}

/// Returns the key ranges of the initial user shards.
pub fn initial_ranges(bootstrap: &Bootstrap) -> Result<Vec<KeyRange>, BootstrapError> {
    let keys = bootstrap.split_at.iter().map(|name| Key::from_name(name)).collect::<Result<Vec<_>, _>>()?;
    if keys.windows(2).any(|pair| pair[0] >= pair[1]) || keys.iter().any(Key::is_system) {
        return Err(BootstrapError::SplitOrder);
    }
    let starts = std::iter::once(Key::FIRST_USER).chain(keys.iter().cloned());
    let ends = keys.iter().cloned().map(Some).chain(std::iter::once(None));
    Ok(starts.zip(ends).map(|(start, end)| KeyRange::new(start, end)).collect())
}

/// Creates the cluster, or resumes an interrupted bootstrap.
pub async fn create_cluster(
    member: &Member,
    bootstrap: &Bootstrap,
    shards: &Shards,
    metadata: &MetadataStore,
    rng: &Rng,
    own: NodeRecord,
    authority: Option<AuthorityRecord>,
) -> Result<(), BootstrapError> {
    let ranges = initial_ranges(bootstrap)?;
    // The first entries need the version too. Another release may have begun an interrupted bootstrap, so only the
    // metadata has the version in that case.
    if shards.get(ShardId::META).is_none() {
        let _ = shards.versions().observe(initial_version(member, &own));
    }
    let meta = shards.open(ShardId::META, FIRST_REPLICA).await?.ok_or(BootstrapError::OtherReplica)?;
    let system = KeyRange::system();
    meta.initialize(FIRST_NODE, &system.start, system.end.as_ref()).await?;
    if metadata.read(&SystemKey::ClusterId)?.is_none() {
        for change in initial_metadata(member, &ranges, rng, own, authority) {
            match metadata.commit(change).await {
                Ok(_) | Err(MetaError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    for (n, range) in ranges.iter().enumerate() {
        let (shard, replica) = initial_placement(n);
        let replica = shards.open(shard, replica).await?.ok_or(BootstrapError::OtherReplica)?;
        replica.initialize(FIRST_NODE, &range.start, range.end.as_ref()).await?;
    }
    Ok(())
}

/// Returns the IDs of the `n`-th user shard and of its first replica.
fn initial_placement(n: usize) -> (ShardId, ReplicaId) {
    (ShardId(n as u64 + 1), ReplicaId(FIRST_REPLICA.0 + n as u64 + 1))
}

/// Returns the highest version that all founders support.
fn initial_version(member: &Member, own: &NodeRecord) -> ClusterVersion {
    let terms = member.bootstrap.as_ref().and_then(|bootstrap| bootstrap.founding.as_ref());
    terms.map_or(VersionRange::from_wire(own.versions).highest, |terms| ClusterVersion(terms.version))
}

/// Returns the batches in the order in which they must be committed.
fn initial_metadata(
    member: &Member,
    ranges: &[KeyRange],
    rng: &Rng,
    own: NodeRecord,
    authority: Option<AuthorityRecord>,
) -> Vec<MetadataBatch> {
    let shards = ranges.len() as u64;
    let mut change = MetadataBatch::default()
        .put(&SystemKey::ClusterId, member.cluster_id.clone(), None)
        .put(&SystemKey::Next(Counter::Node), (FIRST_NODE.0 + 1).to_string(), None)
        .put(&SystemKey::Next(Counter::Shard), (shards + 1).to_string(), None)
        .put(&SystemKey::Next(Counter::Replica), (FIRST_REPLICA.0 + shards + 1).to_string(), None)
        .put(&SystemKey::Node(FIRST_NODE), own.encode_to_vec(), None);
    if let Some(terms) = member.bootstrap.as_ref().and_then(|bootstrap| bootstrap.founding.as_ref()) {
        let record = FormationRecord {
            founders: terms.founders,
            secret_key: terms.secret_key.clone().into(),
            names: vec![MemberName { node: FIRST_NODE.0, name: terms.name.clone() }],
            ..FormationRecord::default()
        };
        change = change.put(&SystemKey::Formation, record.encode_to_vec(), None);
    }
    let record = VersionRecord { version: initial_version(member, &own).0, held: false };
    change = change.put(&SystemKey::ClusterVersion, record.encode_to_vec(), None);
    if let Some(authority) = authority {
        change = change.put(&SystemKey::SealedCa, authority.encode_to_vec(), None);
    }
    let meta = (ShardId::META, FIRST_REPLICA, KeyRange::system());
    let users = ranges.iter().enumerate().map(|(n, range)| {
        let (shard, replica) = initial_placement(n);
        (shard, replica, range.clone())
    });
    let mut batches = Vec::new();
    for (n, (shard, replica, range)) in std::iter::once(meta).chain(users).enumerate() {
        if n > 0 && n % SHARDS_PER_BATCH == 0 {
            batches.push(std::mem::take(&mut change));
        }
        let record = ShardRecord {
            shard: shard.0,
            start: range.start.to_bytes(),
            end: range.end.as_ref().map(Key::to_bytes).unwrap_or_default(),
            epoch: 1,
            replicas: vec![ReplicaRecord {
                replica: replica.0,
                node: FIRST_NODE.0,
                role: ReplicaRole::RoleVoter.into(),
            }],
            ring_position: rng.number(),
            by_itself: false,
        };
        change = change.put(&SystemKey::Shard(shard), record.encode_to_vec(), None);
    }
    batches.push(change);
    batches.reverse();
    batches
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn many_shards_fit_into_writes_of_which_the_last_has_the_cluster_id() {
        let member = Member {
            cluster_id: "test".to_owned(),
            node: FIRST_NODE,
            meta_replica: FIRST_REPLICA,
            insecure: true,
            seeds: Vec::new(),
            opened: false,
            fenced: false,
            bootstrap: None,
        };
        for shards in [1, SHARDS_PER_BATCH - 1, SHARDS_PER_BATCH, 3000] {
            let split_at = (1..shards).map(|n| format!("k{n:04}").into_bytes()).collect();
            let ranges = initial_ranges(&Bootstrap { split_at, founding: None }).unwrap();
            let batches = initial_metadata(&member, &ranges, &Rng::from_seed(1), NodeRecord::default(), None);
            let keys: Vec<_> = batches.iter().map(MetadataBatch::keys).collect();
            assert!(keys.iter().all(|batch| (1..=OPERATIONS_MAX).contains(&batch.len())));
            assert!(keys.last().unwrap().contains(&SystemKey::ClusterId.key().to_bytes()));
            let all: BTreeSet<_> = keys.concat().into_iter().collect();
            assert!(
                (0..=shards as u64).all(|id| all.contains(&SystemKey::Shard(ShardId(id)).key().to_bytes()))
            );
        }
    }
}
