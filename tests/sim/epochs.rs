//! Checks epoch fencing: a write must not take effect if the shard's membership has changed since the write
//! was issued.
//!
//! The checker follows each shard's log as its replicas apply it. The epoch increases with every completed
//! membership change and every split. After a merge, the checker reads the epoch from the replica again. A
//! write that carries a different epoch must not create a version. Entries that are truncated before the
//! checker sees them are skipped.

use std::cell::RefCell;
use std::collections::HashMap;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{self, Membership};
use nodenomad_replication::raft::types::{decode_entry, membership_to_wire};
use nodenomad_replication::replica::Replica;
use nodenomad_wal::LogRecord;
use openraft::EntryPayload;
use prost::Message;

/// The checker's position in a shard's log, and the shard's state at that position.
struct LogCursor {
    next: u64,
    epoch: u64,
    members: Membership,
}

#[derive(Default)]
pub struct EpochChecker(RefCell<HashMap<ShardId, LogCursor>>);

impl EpochChecker {
    /// Checks an entry that a replica has applied, if it is the next entry of its shard.
    pub fn follow(&self, replica: &Replica, record: &LogRecord) {
        let mut shards = self.0.borrow_mut();
        let index = record.point.index;
        let Some(shard) = shards.get_mut(&replica.shard).filter(|shard| shard.next == index) else { return };
        shard.next += 1;
        let entry = decode_entry(record.bytes.clone()).expect("an applied entry can be decoded");
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                let new_members = membership_to_wire(None, &membership);
                if new_members.configs.len() == 1 && !same_members(&new_members, &shard.members) {
                    (shard.epoch, shard.members) = (shard.epoch + 1, new_members);
                }
            }
            EntryPayload::Normal(proposal) => {
                let entry = wire::Entry::decode(proposal.entry).expect("an applied entry can be decoded");
                match entry.kind {
                    Some(wire::entry::Kind::Batch(batch)) => check_batch(replica, index, shard.epoch, &batch),
                    // The simulation never requests an invalid split.
                    Some(wire::entry::Kind::Split(split)) => {
                        shard.epoch += u64::from(split.epoch == shard.epoch)
                    }
                    // The new epoch depends on the absorbed shard, so stop following until `catch_up` reads
                    // it.
                    Some(wire::entry::Kind::TakeOver(_)) => shard.next = 0,
                    _ => {}
                }
            }
        }
    }

    /// Skips ahead to a replica's applied index if the log before that index can no longer be followed.
    pub fn catch_up(&self, replica: &Replica) {
        let (Some(applied), members) = replica.store.applied() else { return };
        let mut shards = self.0.borrow_mut();
        let is_followed = shards.get(&replica.shard).is_some_and(|shard| shard.next > applied.index);
        if !is_followed && members.configs.len() == 1 {
            let epoch = replica.store.state(|state| state.epoch);
            shards.insert(replica.shard, LogCursor { next: applied.index + 1, epoch, members });
        }
    }
}

fn same_members(one: &Membership, other: &Membership) -> bool {
    (&one.configs, &one.members) == (&other.configs, &other.members)
}

fn check_batch(replica: &Replica, index: u64, epoch: u64, batch: &wire::Batch) {
    for (n, write) in batch.writes.iter().enumerate() {
        if write.epoch == 0 || write.epoch == epoch {
            continue;
        }
        let stamp = Timestamp(batch.stamp).plus(n as u64);
        for operation in &write.operations {
            let key = Key::from_internal(operation.key.clone()).expect("a key");
            let found = replica.store.get(&key, Some(stamp)).ok().flatten();
            // A transaction that has locked the key gets its timestamp from another shard, which can choose the same.
            let is_own = |value: Option<&[u8]>| match &operation.change {
                Some(wire::operation::Change::Put(put)) => value == Some(&put.value[..]),
                _ => true,
            };
            assert!(
                found.is_none_or(|found| found.stamp != stamp || !is_own(found.value.as_deref())),
                "epoch: entry {index} of {} has a write for epoch {} that took effect in epoch {epoch}",
                replica.shard,
                write.epoch
            );
        }
    }
}
