//! Predicts the splits at the ends of classes, so that a forecast can name the shards that do not exist yet.

use prost::Message;

use super::set;
use crate::data::key::{Key, KeyRange};
use crate::id::ShardId;
use crate::metadata::map::{Shard, ShardMap};
use crate::metadata::system::SystemKey;
use crate::schedule::placement::Liveness;
use crate::wire::ShardRecord;

/// Returns the ring position of a shard that starts at the end of a class. Other shards get a random position, which a
/// forecast could not predict.
pub fn boundary_ring_position(start: &Key) -> u64 {
    let hash = blake3::hash(start.as_bytes());
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

/// Returns the map and the sizes once the shards are split at all ends of classes. The splits happen in key order, and
/// the new shards are numbered from `next_id`. It is unknown how a split divides the data, so each part is assumed to
/// have the size of the whole.
pub fn with_boundaries(map: &ShardMap, liveness: &Liveness, next_id: ShardId) -> (ShardMap, Liveness) {
    let (mut split, mut liveness, mut id) = (map.clone(), liveness.clone(), next_id);
    for key in map.classes().boundaries() {
        let Some(parent) = split.shard_of(&key).filter(|shard| shard.range.start != key).cloned() else {
            continue;
        };
        let child = Shard {
            id,
            range: KeyRange::new(key.clone(), parent.range.end.clone()),
            ring_position: boundary_ring_position(&key),
            by_itself: true,
            ..parent.clone()
        };
        if let Some(bytes) = liveness.stored_bytes.get(&parent.id).copied() {
            liveness.stored_bytes.insert(id, bytes);
        }
        if let Some(tier) = split.tiers().get(&parent.id).copied() {
            set(&mut split, &SystemKey::Tier(id), &tier.encode_to_vec());
        }
        let parent = Shard { range: KeyRange::new(parent.range.start.clone(), Some(key)), ..parent };
        for shard in [parent, child] {
            set(&mut split, &SystemKey::Shard(shard.id), &ShardRecord::from(&shard).encode_to_vec());
        }
        id = ShardId(id.0 + 1);
    }
    (split, liveness)
}
