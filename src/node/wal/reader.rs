//! Offline reading of a write-ahead log that is no longer being written.
//!
//! Guarantees: entries are verified against their checksums before they are returned. The reader does not
//! change the log's contents or start a new segment.

use std::path::Path;

use nodenomad_machine::disk::Disk;

use super::group_log::select_slots;
use super::groups::WalIndex;
use super::{GroupId, GroupState, LogPoint, LogRecord, WalError, WalOptions, recover};

/// Reads the groups of a log that is not open for writing.
pub struct WalReader {
    index: WalIndex,
    /// The damaged groups whose entries still reach the end of their log.
    complete: Vec<GroupId>,
}

impl WalReader {
    /// Reads the log in `dir`. A damaged group has no vote, and only the entries from its last flush up to the damage.
    pub fn open(disk: &dyn Disk, dir: &Path, options: &WalOptions) -> Result<WalReader, WalError> {
        let recovered = recover::recover(disk, dir, options)?;
        let mut reader = WalReader { index: recovered.groups, complete: Vec::new() };
        for remnant in recovered.remnants {
            reader.complete.extend(remnant.is_complete.then_some(GroupId(remnant.group)));
            reader.index.insert_recovered(remnant.group, None, remnant.flushed, remnant.slots);
        }
        Ok(reader)
    }

    /// Returns a group's state, or `None` if the group is absent.
    pub fn state(&self, group: GroupId) -> Option<GroupState> {
        self.index.groups.get(&group.0).map(|group| group.state())
    }

    /// Whether damage may have cost the group entries after its last readable one.
    pub fn is_cut(&self, group: GroupId) -> bool {
        self.index.groups.get(&group.0).is_some_and(|found| found.damaged) && !self.complete.contains(&group)
    }

    /// Reads entries starting at index `from`, up to `max_bytes` in total but at least one. An empty result
    /// means that there are no more entries.
    pub fn read(&self, group: GroupId, from: u64, max_bytes: usize) -> Result<Vec<LogRecord>, WalError> {
        let damaged = || WalError::Damaged { group };
        let found = self.index.groups.get(&group.0).ok_or_else(damaged)?;
        let mut records = Vec::new();
        for (expected, (index, slot)) in (from..).zip(select_slots(found, &(from..u64::MAX), max_bytes)) {
            if index != expected {
                return Err(WalError::NoSuchEntry { index: expected });
            }
            let bytes = match (slot.bytes, slot.location) {
                (Some(bytes), _) => bytes,
                (None, Some(location)) => {
                    let mut bytes = vec![0; slot.len as usize];
                    location.file.read_at(location.offset, &mut bytes)?;
                    if crc32c::crc32c(&bytes) != location.crc {
                        return Err(damaged());
                    }
                    bytes.into()
                }
                (None, None) => return Err(damaged()),
            };
            records.push(LogRecord { point: LogPoint { term: slot.term, index }, bytes });
        }
        Ok(records)
    }
}
