//! The files of the directory `outbox`: an append-only log for each lane.
//!
//! | file | contents |
//! |---|---|
//! | `NODE-NUMBER-SALT.lane` | frames: a length, its checksum, the payload's checksum, and a `LaneFrame` |
//! | `NUMBER.done` | nothing; an own lane was delivered, and its progress row may still exist |
//!
//! The checksums are CRC-32C, seeded with the file's random salt. A reader can therefore search for the next frame
//! after a corrupt one without mistaking a user's value for a frame.
//!
//! Every frame says how many operations were durable before it was written, and an unsynced frame follows each sync.
//! A missing operation below that count was acknowledged and is *lost*. Above it, it is a torn write and ends the lane.
//! If a power cut takes the frame after the last sync, corruption of the last operations looks like a torn write.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nodenomad_machine::disk::{Disk, DiskFile};
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::{LaneFrame, LaneHeader, LaneId, LaneOperation};
use prost::Message;

pub const DIRECTORY: &str = "outbox";
const FRAME_HEADER_BYTES: usize = 12;

/// Identifies a lane in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LaneName {
    pub node: u64,
    pub number: u64,
}

/// The contents of a lane's file.
#[derive(Debug)]
pub struct StoredLane {
    pub name: LaneName,
    /// `None` if the first frame is corrupt.
    pub header: Option<LaneHeader>,
    /// At least this many operations have been delivered.
    pub delivered: u64,
    /// The operations after those. `None` is a lost operation.
    pub pending: Vec<Option<LaneOperation>>,
    pub(crate) file: LaneFile,
}

/// The contents of the directory.
#[derive(Debug, Default)]
pub struct StoredOutbox {
    /// In the order of their names.
    pub lanes: Vec<StoredLane>,
    pub finished: BTreeSet<u64>,
}

/// A lane's file, which is created by the first write.
#[derive(Clone)]
pub(crate) struct LaneFile {
    path: PathBuf,
    salt: u32,
    handle: Option<Arc<dyn DiskFile>>,
    pub bytes: u64,
}

impl std::fmt::Debug for LaneFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.path.display())
    }
}

impl std::fmt::Display for LaneName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "n{}/{}", self.node, self.number)
    }
}

impl From<LaneId> for LaneName {
    fn from(LaneId { node, number }: LaneId) -> LaneName {
        LaneName { node, number }
    }
}

impl From<LaneName> for LaneId {
    fn from(LaneName { node, number }: LaneName) -> LaneId {
        LaneId { node, number }
    }
}

impl LaneFile {
    pub fn new(name: LaneName, salt: u32) -> LaneFile {
        let path = Path::new(DIRECTORY).join(format!("{}-{}-{salt:08x}.lane", name.node, name.number));
        LaneFile { path, salt, handle: None, bytes: 0 }
    }

    /// Appends operations from the sequence number `first` on, and syncs them. Without operations, it only notes the
    /// progress.
    pub fn append<'a>(
        &mut self,
        disk: &dyn Disk,
        header: &LaneHeader,
        (delivered, first): (u64, u64),
        operations: impl Iterator<Item = &'a LaneOperation>,
    ) -> io::Result<()> {
        let frame = |synced| LaneFrame { synced, delivered, ..LaneFrame::default() };
        let (mut bytes, mut sequence) = (Vec::new(), first);
        if self.bytes == 0 {
            self.encode(&LaneFrame { header: Some(header.clone()), ..frame(first) }, &mut bytes);
        }
        for operation in operations {
            self.encode(
                &LaneFrame { sequence, operation: Some(operation.clone()), ..frame(first) },
                &mut bytes,
            );
            sequence += 1;
        }
        let file = self.open(disk)?;
        if !bytes.is_empty() {
            file.write_at(self.bytes, &bytes)?;
            file.sync_data()?;
            self.bytes += bytes.len() as u64;
            bytes.clear();
        }
        self.encode(&frame(sequence), &mut bytes);
        // The operations are durable whether or not this note is written.
        if file.write_at(self.bytes, &bytes).is_ok() {
            self.bytes += bytes.len() as u64;
        }
        Ok(())
    }

    fn open(&mut self, disk: &dyn Disk) -> io::Result<Arc<dyn DiskFile>> {
        match &self.handle {
            Some(handle) => Ok(Arc::clone(handle)),
            None => Ok(Arc::clone(self.handle.insert(create(disk, &self.path)?))),
        }
    }

    /// Makes everything that was read from the file durable. A crashed process may have left it unsynced.
    pub fn sync(&self) -> io::Result<()> {
        self.handle.as_ref().map_or(Ok(()), |handle| handle.sync_data())
    }

    pub fn remove(self, disk: &dyn Disk) -> io::Result<()> {
        if self.handle.is_some() { disk.remove(&self.path) } else { Ok(()) }
    }

    fn checksum(&self, bytes: &[u8]) -> [u8; 4] {
        crc32c::crc32c_append(self.salt, bytes).to_le_bytes()
    }

    fn encode(&self, frame: &LaneFrame, out: &mut Vec<u8>) {
        let payload = frame.encode_to_vec();
        let length = (payload.len() as u32).to_le_bytes();
        out.extend([length, self.checksum(&length), self.checksum(&payload)].as_flattened());
        out.extend(payload);
    }

    /// Returns the frame at the start of `bytes` and its size, if it is intact.
    fn decode(&self, bytes: &[u8]) -> Option<(LaneFrame, usize)> {
        let ([length, of_length, of_payload, ..], _) = bytes.as_chunks::<4>() else { return None };
        if self.checksum(length) != *of_length {
            return None;
        }
        let end = FRAME_HEADER_BYTES + u32::from_le_bytes(*length) as usize;
        let payload =
            bytes.get(FRAME_HEADER_BYTES..end).filter(|payload| self.checksum(payload) == *of_payload)?;
        Some((LaneFrame::decode(payload).ok()?, end))
    }
}

/// Creates a file whose name survives a power cut.
fn create(disk: &dyn Disk, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
    disk.create_dir(Path::new(DIRECTORY))?;
    disk.sync_dir(Path::new(""))?;
    let file = disk.open(path, true)?;
    disk.sync_dir(Path::new(DIRECTORY))?;
    Ok(file)
}

fn marker(number: u64) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{number}.done"))
}

pub(crate) fn mark_finished(disk: &dyn Disk, number: u64) -> io::Result<()> {
    create(disk, &marker(number)).map(drop)
}

pub(crate) fn remove_marker(disk: &dyn Disk, number: u64) -> io::Result<()> {
    disk.remove(&marker(number))
}

/// Reads the whole directory without changing it.
pub fn read_all(disk: &dyn Disk) -> io::Result<StoredOutbox> {
    let mut stored = StoredOutbox::default();
    if !disk.exists(Path::new(DIRECTORY))? {
        return Ok(stored);
    }
    for file in disk.list(Path::new(DIRECTORY))? {
        stored.finished.extend(file.strip_suffix(".done").and_then(|number| number.parse::<u64>().ok()));
        if let Some((name, salt)) = parse_name(&file) {
            stored.lanes.push(read_lane(disk, name, salt)?);
        }
    }
    stored.lanes.sort_by_key(|lane| lane.name);
    Ok(stored)
}

/// The operations in a node's directory that are not known to be delivered, in the order of their lanes. Any of them may
/// have been delivered just before the node stopped, or by a second node. `None` is a lost operation.
pub fn export(disk: &dyn Disk) -> io::Result<Vec<(LaneName, Option<LaneOperation>)>> {
    let mut lanes = read_all(disk)?.lanes;
    if planted(Bug::ExportsNewestLane) {
        lanes = lanes.pop().into_iter().collect();
    }
    let operations = |lane: StoredLane| lane.pending.into_iter().map(move |operation| (lane.name, operation));
    Ok(lanes.into_iter().flat_map(operations).collect())
}

fn parse_name(file: &str) -> Option<(LaneName, u32)> {
    let mut parts = file.strip_suffix(".lane")?.split('-');
    let name = LaneName { node: parts.next()?.parse().ok()?, number: parts.next()?.parse().ok()? };
    Some((name, u32::from_str_radix(parts.next()?, 16).ok()?))
}

fn read_lane(disk: &dyn Disk, name: LaneName, salt: u32) -> io::Result<StoredLane> {
    let mut file = LaneFile::new(name, salt);
    let handle = disk.open(&file.path, false)?;
    file.bytes = handle.len()?;
    let mut bytes = vec![0; file.bytes as usize];
    handle.read_at(0, &mut bytes)?;
    file.handle = Some(handle);

    let (mut header, mut operations, mut delivered, mut length) = (None, BTreeMap::new(), 0, 0);
    let mut at = 0;
    while at < bytes.len() {
        let Some((frame, size)) = file.decode(&bytes[at..]) else {
            at = if planted(Bug::DamageEndsLane) { bytes.len() } else { at + 1 };
            continue;
        };
        at += size;
        header = header.or(frame.header);
        operations.extend(frame.operation.map(|operation| (frame.sequence, operation)));
        delivered = frame.delivered.max(delivered);
        length = frame.synced.max(delivered).max(length);
    }
    while operations.contains_key(&length) {
        length += 1;
    }
    let pending = (delivered..length).map(|sequence| operations.remove(&sequence)).collect();
    Ok(StoredLane { name, header, delivered, pending, file })
}

#[cfg(test)]
mod tests {
    use nodenomad_machine::disk::encrypted::{EncryptedDisk, Keyring, WrappingKey};
    use nodenomad_machine::disk::sim::{PowerLoss, SimDisk};
    use nodenomad_net::identity::Secrets;
    use nodenomad_net::rng::Rng;

    use super::*;

    const NAME: LaneName = LaneName { node: 1, number: 7 };

    fn operation(sequence: u64) -> LaneOperation {
        LaneOperation { accepted_ms: sequence, base: Some(vec![7; 40].into()), ..LaneOperation::default() }
    }

    /// Writes four groups of three operations.
    fn write(disk: &SimDisk) -> LaneFile {
        let mut file = LaneFile::new(NAME, 0xabc);
        for first in (0..12).step_by(3) {
            let group: Vec<_> = (first..first + 3).map(operation).collect();
            file.append(disk, &LaneHeader::default(), (0, first), group.iter()).unwrap();
        }
        file
    }

    #[test]
    fn synced_operations_survive_a_power_cut() {
        for seed in 0..50 {
            let disk = SimDisk::new();
            write(&disk).append(&disk, &LaneHeader::default(), (2, 12), [].iter()).unwrap();
            let lane = read_all(&disk.power_cut_with(PowerLoss::Random, &Rng::from_seed(seed)))
                .unwrap()
                .lanes
                .remove(0);
            assert!([0, 2].contains(&lane.delivered) && lane.header.is_some());
            assert_eq!(lane.pending, (lane.delivered..12).map(|n| Some(operation(n))).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_power_cut_during_an_append_loses_nothing_that_was_acknowledged() {
        let keyring = Arc::new(Keyring::new(vec![WrappingKey::parse(&"01".repeat(32)).unwrap()]));
        for seed in 0..200 {
            let (sim, rng, is_encrypted) = (SimDisk::new(), Rng::from_seed(seed), seed % 2 == 0);
            let mount = |sim: &SimDisk| -> Arc<dyn Disk> {
                let (stored, secrets) = (Arc::new(sim.clone()), Secrets::Simulated(rng.fork()));
                if is_encrypted {
                    Arc::new(EncryptedDisk::new(stored, keyring.clone(), secrets))
                } else {
                    stored
                }
            };
            let (disk, mut file, mut acknowledged) = (mount(&sim), LaneFile::new(NAME, 0xabc), 0);
            sim.stop_after(rng.between(0, 30) as u32);
            loop {
                let group: Vec<_> = (acknowledged..acknowledged + 9).map(operation).collect();
                if file.append(&*disk, &LaneHeader::default(), (0, acknowledged), group.iter()).is_err() {
                    break;
                }
                acknowledged += 9;
            }
            let found = export(&*mount(&sim.power_cut_with(PowerLoss::Random, &rng))).unwrap();
            assert!(found.len() as u64 >= acknowledged, "seed {seed}");
            // A torn write must not be reported as a lost operation.
            assert!((0..).zip(found).all(|(n, (_, found))| found == Some(operation(n))), "seed {seed}");
        }
    }

    #[test]
    fn a_flipped_bit_loses_at_most_one_operation_and_is_noticed() {
        let disk = SimDisk::new();
        let (file, mut losses) = (write(&disk), 0);
        for at in 0..file.bytes {
            disk.flip_bit(&file.path, at, 3);
            let pending = read_all(&disk).unwrap().lanes.remove(0).pending;
            disk.flip_bit(&file.path, at, 3);
            let intact = (0..12).zip(&pending).filter(|(n, found)| **found == Some(operation(*n))).count();
            assert_eq!((pending.len(), intact), (12, pending.iter().flatten().count()), "byte {at}");
            assert!(intact >= 11, "byte {at}");
            losses += 12 - intact;
        }
        assert!(losses > 12 * 40);
    }
}
