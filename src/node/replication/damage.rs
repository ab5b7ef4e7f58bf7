//! A node's durable record of damage: a mark for each replica that is still damaged, and the most recent findings.
//!
//! The file `damage` holds a `DamageRecords` message, followed by its CRC-32C. No safety rule depends on the file: if
//! it is lost, the next read or scrub finds the damage again. A failure to read or write it is therefore only logged.

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;

use nodenomad_machine::clock::Clock;
use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::{read_file, write_file};
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_net::wire::{DamageEvent, DamageMark, DamageRecords, Integrity};

const FILE: &str = "damage";
/// The number of findings that a node keeps.
pub const EVENTS_MAX: usize = 64;
/// How long a finding is reported.
const RECENT_MS: u64 = 24 * 3600 * 1000;
/// A longer cause is cut.
const CAUSE_MAX_CHARS: usize = 300;

/// Damage in one replica.
#[derive(Clone, Copy, Debug)]
pub struct Finding<'a> {
    pub shard: ShardId,
    pub replica: ReplicaId,
    pub integrity: Integrity,
    pub cause: &'a str,
    pub is_set_aside: bool,
}

/// Whether a replica's own data is known to be wrong. A disputed replica may be right, and serves as usual.
pub fn is_damage(integrity: Integrity) -> bool {
    matches!(integrity, Integrity::Corrupt | Integrity::Diverged)
}

/// The records of one node. A change is durable after `DamageLog::save`.
pub struct DamageLog {
    disk: Arc<dyn Disk>,
    clock: Clock,
    records: Mutex<DamageRecords>,
    /// Held while the file is written, so that status reports do not wait for the disk.
    saving: Mutex<()>,
}

impl DamageLog {
    pub(crate) fn new(disk: Arc<dyn Disk>, clock: Clock) -> DamageLog {
        DamageLog { disk, clock, records: Mutex::default(), saving: Mutex::default() }
    }

    /// Reads the file, and drops the marks of all replicas but the `present` ones. Blocks.
    pub(crate) fn load(&self, present: &[(ShardId, ReplicaId)]) {
        let Some(mut records) = read(&*self.disk) else { return };
        records.marks.retain(|mark| present.contains(&(ShardId(mark.shard), ReplicaId(mark.replica))));
        *self.records.lock() = records;
    }

    /// Blocks.
    pub(crate) fn save(&self) {
        let _saving = self.saving.lock();
        let mut bytes = self.records.lock().encode_to_vec();
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend(checksum.to_le_bytes());
        if let Err(error) = write_file(&*self.disk, Path::new(FILE), &bytes) {
            tracing::warn!(%error, "cannot persist the record of damage");
        }
    }

    /// Marks a replica. Setting a marked replica aside is no new event. Returns false if nothing has changed.
    pub(crate) fn add(&self, finding: Finding<'_>) -> bool {
        let Finding { shard, replica, integrity, cause, is_set_aside } = finding;
        let at_ms = self.clock.wall_ms();
        let mut records = self.records.lock();
        match records.marks.iter_mut().find(|mark| mark.replica == replica.0) {
            Some(mark) if is_set_aside => return !std::mem::replace(&mut mark.is_set_aside, true),
            Some(mark) if mark.integrity() == integrity => return false,
            Some(mark) => mark.set_integrity(integrity),
            None => {
                let integrity = integrity.into();
                records.marks.push(DamageMark {
                    shard: shard.0,
                    replica: replica.0,
                    integrity,
                    is_set_aside,
                });
            }
        }
        if records.events.len() >= EVENTS_MAX {
            records.events.remove(0);
        }
        let cause = cause.chars().take(CAUSE_MAX_CHARS).collect();
        records.events.push(DamageEvent { shard: shard.0, replica: replica.0, at_ms, cause });
        true
    }

    /// Removes a replica's mark. Returns false if it had none.
    pub(crate) fn remove_mark(&self, replica: ReplicaId) -> bool {
        let mut records = self.records.lock();
        let position = records.marks.iter().position(|mark| mark.replica == replica.0);
        position.map(|position| records.marks.remove(position)).is_some()
    }

    /// A replica's mark, or `Sound` if it has none.
    pub fn integrity(&self, replica: ReplicaId) -> Integrity {
        integrity_in(&self.records.lock(), replica)
    }

    /// The marks of all damaged replicas, including those that are set aside.
    pub fn marks(&self) -> Vec<DamageMark> {
        self.records.lock().marks.clone()
    }

    /// The IDs of the corrupt and diverged replicas, including those that are set aside.
    pub fn marked_replicas(&self) -> Vec<u64> {
        let records = self.records.lock();
        records.marks.iter().filter(|mark| is_damage(mark.integrity())).map(|mark| mark.replica).collect()
    }

    /// The findings of the last day.
    pub fn recent_events(&self) -> Vec<DamageEvent> {
        let since_ms = self.clock.wall_ms().saturating_sub(RECENT_MS);
        self.records.lock().events.iter().filter(|event| event.at_ms >= since_ms).cloned().collect()
    }
}

/// A replica's mark in the data directory `disk`, or `Sound` if it has none. Blocks.
pub fn stored_integrity(disk: &dyn Disk, replica: ReplicaId) -> Integrity {
    integrity_in(&read(disk).unwrap_or_default(), replica)
}

fn integrity_in(records: &DamageRecords, replica: ReplicaId) -> Integrity {
    let mark = records.marks.iter().find(|mark| mark.replica == replica.0);
    mark.map_or(Integrity::Sound, DamageMark::integrity)
}

fn read(disk: &dyn Disk) -> Option<DamageRecords> {
    let records = read_file(disk, Path::new(FILE)).transpose()?.ok().and_then(|bytes| decode(&bytes));
    if records.is_none() {
        tracing::warn!(file = FILE, "cannot read the record of earlier damage; ignoring it");
    }
    records
}

fn decode(bytes: &[u8]) -> Option<DamageRecords> {
    let (message, checksum) = bytes.split_last_chunk::<4>()?;
    DamageRecords::decode(message).ok().filter(|_| crc32c::crc32c(message) == u32::from_le_bytes(*checksum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_machine::disk::sim::SimDisk;
    use nodenomad_machine::wall_clock::SimWallClock;

    #[test]
    fn events_are_bounded_survive_a_restart_and_expire() {
        let disk = SimDisk::new();
        let wall = Arc::new(SimWallClock::new(10 * RECENT_MS));
        let start = || {
            let log = DamageLog::new(Arc::new(disk.clone()), Clock::new(wall.clone()));
            log.load(&[(ShardId(1), ReplicaId(7))]);
            log
        };
        let corrupt = |replica| Finding {
            shard: ShardId(1),
            replica: ReplicaId(replica),
            integrity: Integrity::Corrupt,
            cause: "a flipped bit",
            is_set_aside: false,
        };
        let log = start();
        assert!((0..100).all(|replica| log.add(corrupt(replica))));
        assert!(!log.add(corrupt(7)) && log.add(Finding { is_set_aside: true, ..corrupt(7) }));
        log.save();
        assert!(log.add(Finding { integrity: Integrity::Disputed, ..corrupt(100) }));
        assert_eq!(log.marked_replicas(), (0..100).collect::<Vec<u64>>(), "a dispute is no damage");
        let stored = [7, 100].map(|replica| stored_integrity(&disk, ReplicaId(replica)));
        assert_eq!(stored, [Integrity::Corrupt, Integrity::Sound], "the second mark is not saved");

        let log = start();
        let events = log.recent_events();
        assert_eq!((events.len(), events[EVENTS_MAX - 1].replica), (EVENTS_MAX, 99));
        assert!(matches!(log.marks()[..], [DamageMark { replica: 7, is_set_aside: true, .. }]));
        wall.set_offset_ms(RECENT_MS as i64 + 1000);
        assert!(log.recent_events().is_empty() && log.integrity(ReplicaId(7)) == Integrity::Corrupt);

        disk.flip_bit(Path::new(FILE), 3, 0);
        assert!(start().marks().is_empty(), "a corrupt file is ignored");
    }
}
