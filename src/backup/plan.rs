//! Planning of an incremental backup: divides the key space into ranges, based on the previous backup.
//!
//! Each part of the previous backup becomes a range that is scanned for changes. Small adjacent parts are
//! merged, so that deletions do not leave many tiny files. Ranges that no backup covers yet are split at
//! shard boundaries, so that they can be read in parallel.

use nodenomad_model::data::key::{Key, KeyRange};

use super::manifest::BackupPart;

/// Adjacent parts are merged while their total size is at most this.
const MERGE_MAX_BYTES: u64 = 8 << 20;

/// A key range to back up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedRange {
    pub range: KeyRange,
    /// The previous backup's part for exactly this range, if there is one.
    pub previous: Option<BackupPart>,
}

/// Returns adjacent ranges that cover the keys between `from` and `end`. `parts` are the sorted parts of the previous
/// backup, which may have gaps. `boundaries` are the sorted start keys of the shards. `merge_small` merges small
/// adjacent parts.
pub fn plan_ranges(
    (mut from, end): (Key, Key),
    parts: &[BackupPart],
    boundaries: &[Key],
    merge_small: bool,
) -> Vec<PlannedRange> {
    let mut ranges = Vec::new();
    let groups = if merge_small { group_small_parts(parts) } else { parts.chunks(1).collect() };
    for group in groups {
        let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
        // Ignore a part that overlaps an earlier part or extends past the keys to back up.
        if first.start < from || last.end > end {
            continue;
        }
        push_uncovered(&mut ranges, &from, &first.start, boundaries);
        let range = KeyRange::new(first.start.clone(), Some(last.end.clone()));
        let previous = (group.len() == 1).then(|| first.clone());
        ranges.push(PlannedRange { range, previous });
        from = last.end.clone();
    }
    push_uncovered(&mut ranges, &from, &end, boundaries);
    ranges
}

/// Groups adjacent parts whose total size is small.
fn group_small_parts(parts: &[BackupPart]) -> Vec<&[BackupPart]> {
    let mut groups = Vec::new();
    let (mut begin, mut bytes) = (0, 0);
    for (at, part) in parts.iter().enumerate() {
        let is_adjacent = at == begin || parts[at - 1].end == part.start;
        if at > begin && (!is_adjacent || bytes + part.bytes > MERGE_MAX_BYTES) {
            groups.push(&parts[begin..at]);
            (begin, bytes) = (at, 0);
        }
        bytes += part.bytes;
    }
    groups.push(&parts[begin..]);
    groups
}

/// Adds ranges for the keys from `from` to `to`, which the previous backup does not cover.
fn push_uncovered(ranges: &mut Vec<PlannedRange>, from: &Key, to: &Key, boundaries: &[Key]) {
    let inside = boundaries.iter().filter(|boundary| *boundary > from && *boundary < to);
    let ends = inside.chain([to]).cloned();
    let mut start = from.clone();
    for end in ends.filter(|end| end > from) {
        ranges.push(PlannedRange { range: KeyRange::new(start, Some(end.clone())), previous: None });
        start = end;
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;
    use proptest::prelude::*;

    use super::*;
    use crate::manifest::user_key_bounds;

    fn key(number: u8) -> Key {
        Key::from_name(&[b'a' + number]).unwrap()
    }

    fn part((start, length, mib): (u8, u8, u64)) -> BackupPart {
        let (start, end, bytes) = (key(start), key(start + length), mib << 20);
        BackupPart { start, end, at: Timestamp(1), rows: 1, bytes, tiles: Vec::new() }
    }

    proptest! {
        #[test]
        fn every_key_is_in_exactly_one_range(parts in prop::collection::vec((0..20_u8, 1..4_u8, 0..20_u64), 0..12),
                                          boundaries in prop::collection::btree_set(0..24_u8, 0..5), merge_small in any::<bool>()) {
            let mut parts: Vec<BackupPart> = parts.into_iter().map(part).collect();
            parts.sort_by(|a, b| a.start.cmp(&b.start));
            let ranges = plan_ranges(user_key_bounds(), &parts, &boundaries.into_iter().map(key).collect::<Vec<_>>(), merge_small);
            let (mut from, end) = user_key_bounds();
            for PlannedRange { range, previous } in ranges {
                prop_assert_eq!(&range.start, &from);
                prop_assert!(!range.is_empty());
                prop_assert!(previous.is_none_or(|previous| previous.range() == range));
                from = range.end.unwrap();
            }
            prop_assert_eq!(from, end);
        }
    }

    #[test]
    fn small_adjacent_parts_are_merged() {
        let parts = [(0, 1, 1), (1, 1, 2), (2, 1, 30), (3, 1, 1), (5, 1, 1)].map(part);
        let ranges = plan_ranges(user_key_bounds(), &parts, &[key(4)], true);
        let known: Vec<bool> = ranges.iter().map(|planned| planned.previous.is_some()).collect();
        // The start of the key space, two merged parts, a large part, a small part, a gap, a small part, the
        // rest.
        assert_eq!(known, [false, false, true, true, false, true, false]);
        assert_eq!(ranges[1].range, KeyRange::new(key(0), Some(key(2))));
    }
}
