//! The cursors of `SCAN`.
//!
//! A Redis cursor is a number, but a scan position is a key. So the gateway stores the position and returns a
//! number that refers to it. The position is kept until newer cursors evict it.
//!
//! The numbers start at random, so that a cursor from before a restart is rejected, and is not taken for that of another
//! scan.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use nodenomad_model::id::NodeId;
use nodenomad_model::key::Key;
use nodenomad_net::rng::Rng;

/// The maximum number of stored cursors. The oldest is evicted first.
pub const CURSORS_MAX: usize = 16_384;
/// The maximum total size of the keys stored for cursors.
pub const CURSORS_MAX_BYTES: usize = 8 << 20;
/// The bit position of the node ID in a cursor, which lets other nodes reject the cursor.
const NODE_SHIFT: u32 = 40;

/// Maps cursors to scan positions.
pub struct Cursors {
    node: NodeId,
    table: Mutex<CursorTable>,
}

#[derive(Default)]
struct CursorTable {
    last: u64,
    positions: BTreeMap<u64, Key>,
    bytes: usize,
}

impl Cursors {
    pub fn new(node: NodeId, rng: &Rng) -> Cursors {
        let last = rng.between(0, 1 << (NODE_SHIFT - 1));
        Cursors { node, table: Mutex::new(CursorTable { last, ..CursorTable::default() }) }
    }

    pub fn insert(&self, next: Key) -> u64 {
        let mut table = self.table.lock();
        table.last += 1;
        table.bytes += next.name().len();
        let cursor = (self.node.0 << NODE_SHIFT) + table.last;
        table.positions.insert(cursor, next);
        while table.positions.len() > CURSORS_MAX || table.bytes > CURSORS_MAX_BYTES {
            table.bytes -= table.positions.pop_first().map_or(0, |(_, oldest)| oldest.name().len());
        }
        cursor
    }

    pub fn find(&self, cursor: u64) -> Option<Key> {
        self.table.lock().positions.get(&cursor).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_resolve_to_positions_until_evicted() {
        let rng = Rng::from_seed(1);
        let cursors = Cursors::new(NodeId(3), &rng);
        let key = |n: usize| Key::from_name(format!("k{n}").as_bytes()).unwrap();
        let first = cursors.insert(key(0));
        assert_eq!(cursors.find(first), Some(key(0)));
        assert_eq!(Cursors::new(NodeId(4), &rng).find(first), None);
        let last = (1..=CURSORS_MAX).map(|n| cursors.insert(key(n))).last().unwrap();
        assert_eq!((cursors.find(first), cursors.find(last)), (None, Some(key(CURSORS_MAX))));
        let long = Key::from_name(&[b'k'; 4096]).unwrap();
        (0..CURSORS_MAX_BYTES / 4096).for_each(|_| _ = cursors.insert(long.clone()));
        assert_eq!(cursors.find(last), None);
    }
}
