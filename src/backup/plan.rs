//! What is to be done for the next backup, given the one before.
//!
//! Parts of the last one are looked at for what has changed. Small neighbours become one, so that what was deleted does not
//! leave a crowd of tiny files behind. What nobody has copied yet is cut where shards are, to be read side by side.

use super::record::{Part, all_keys};
use nodenomad_model::key::{Key, KeyRange};

/// Parts that are this small together become one, bytes.
const SMALL_BYTES: u64 = 8 << 20;

/// A range of keys to be copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub range: KeyRange,
    /// What is known of it.
    pub before: Option<Part>,
}

/// Pieces that hold all keys, side by side. `parts`: of the last backup, in order, perhaps not of all keys. `cuts`: where
/// shards begin, in order. `joins`: small neighbours are to become one.
pub fn pieces(parts: &[Part], cuts: &[Key], joins: bool) -> Vec<Piece> {
    let (mut from, end) = all_keys();
    let mut pieces = Vec::new();
    let groups = if joins { grouped(parts) } else { parts.chunks(1).collect() };
    for group in groups {
        let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
        // Whoever does not lie side by side with the others is not believed.
        if first.start < from || last.end > end {
            continue;
        }
        fresh(&mut pieces, &from, &first.start, cuts);
        let range = KeyRange::new(first.start.clone(), Some(last.end.clone()));
        let before = (group.len() == 1).then(|| first.clone());
        pieces.push(Piece { range, before });
        from = last.end.clone();
    }
    fresh(&mut pieces, &from, &end, cuts);
    pieces
}

/// Neighbours that are small together.
fn grouped(parts: &[Part]) -> Vec<&[Part]> {
    let mut groups = Vec::new();
    let (mut begin, mut bytes) = (0, 0);
    for (at, part) in parts.iter().enumerate() {
        let meets = at == begin || parts[at - 1].end == part.start;
        if at > begin && (!meets || bytes + part.bytes > SMALL_BYTES) {
            groups.push(&parts[begin..at]);
            (begin, bytes) = (at, 0);
        }
        bytes += part.bytes;
    }
    groups.push(&parts[begin..]);
    groups
}

/// What lies between two keys and was never copied.
fn fresh(pieces: &mut Vec<Piece>, from: &Key, to: &Key, cuts: &[Key]) {
    let inside = cuts.iter().filter(|cut| *cut > from && *cut < to);
    let ends = inside.chain([to]).cloned();
    let mut start = from.clone();
    for end in ends.filter(|end| end > from) {
        pieces.push(Piece { range: KeyRange::new(start, Some(end.clone())), before: None });
        start = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    use nodenomad_model::time::Timestamp;

    fn key(number: u8) -> Key {
        Key::from_name(&[b'a' + number]).unwrap()
    }

    fn part((start, length, mib): (u8, u8, u64)) -> Part {
        let (start, end, bytes) = (key(start), key(start + length), mib << 20);
        Part { start, end, at: Timestamp(1), rows: 1, bytes, tiles: Vec::new() }
    }

    proptest! {
        #[test]
        fn all_keys_are_in_one_piece_each(parts in prop::collection::vec((0..20_u8, 1..4_u8, 0..20_u64), 0..12),
                                          cuts in prop::collection::btree_set(0..24_u8, 0..5), joins in any::<bool>()) {
            let mut parts: Vec<Part> = parts.into_iter().map(part).collect();
            parts.sort_by(|a, b| a.start.cmp(&b.start));
            let pieces = pieces(&parts, &cuts.into_iter().map(key).collect::<Vec<_>>(), joins);
            let (mut from, end) = all_keys();
            for Piece { range, before } in pieces {
                prop_assert_eq!(&range.start, &from);
                prop_assert!(!range.is_empty());
                prop_assert!(before.is_none_or(|before| before.range() == range));
                from = range.end.unwrap();
            }
            prop_assert_eq!(from, end);
        }
    }

    #[test]
    fn small_neighbours_become_one() {
        let parts = [(0, 1, 1), (1, 1, 2), (2, 1, 30), (3, 1, 1), (5, 1, 1)].map(part);
        let pieces = pieces(&parts, &[key(4)], true);
        let known: Vec<bool> = pieces.iter().map(|piece| piece.before.is_some()).collect();
        // Before all, two small ones, a large one, a small one, what lies between, a small one, behind all.
        assert_eq!(known, [false, false, true, true, false, true, false]);
        assert_eq!(pieces[1].range, KeyRange::new(key(0), Some(key(2))));
    }
}
