//! The cursors of `SCAN`.
//!
//! A Redis cursor is a number, but a scan position is a key. So the gateway stores the position and returns a
//! number that refers to it. The position is kept until newer cursors evict it. The number contains the ID of its node,
//! from which any other gateway fetches the position. The cursors of collections need no such table.
//!
//! If that node does not respond, the scan starts over, because `SCAN` may return a key more than once. The cursor counts
//! these restarts, so that a scan ends even if a pool alternates between nodes that cannot reach each other.
//!
//! ## Invariants and what guards each
//!
//! - Every node continues a scan and misses no key, even if the cursor's node is down: guarded by
//!   `cluster::redis_gateways::any_node_continues_a_scan`.
//! - A cursor from before a restart is not taken for that of another scan, because the numbers start at random: guarded
//!   by `cluster::gateway::a_cursor_from_before_a_restart_is_invalid`.
//! - A cursor reveals nothing to another user: guarded by `tests::cursors_resolve_to_positions_until_evicted`.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_gateway::{Caller, Host};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::NodeId;
use nodenomad_net::rng::Rng;
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;

use crate::error_replies::INVALID_CURSOR;
use crate::peer_query::{PeerQuery, Unreachable};

/// The maximum number of stored cursors. The oldest is evicted first.
pub const CURSORS_MAX: usize = 16_384;
/// The maximum total size of the keys stored for cursors.
pub const CURSORS_MAX_BYTES: usize = 8 << 20;
/// The bit position of the node ID in a cursor.
const NODE_SHIFT: u32 = 40;
/// The bit position of the number of restarts, which fills the bits up to the node ID.
const RESTARTS_SHIFT: u32 = 37;
/// How often a scan starts over before it fails.
const RESTARTS_MAX: u64 = (1 << (NODE_SHIFT - RESTARTS_SHIFT)) - 1;
const RESTARTS_MASK: u64 = RESTARTS_MAX << RESTARTS_SHIFT;

/// Maps cursors to scan positions.
pub struct Cursors {
    node: NodeId,
    table: Mutex<CursorTable>,
}

#[derive(Default)]
struct CursorTable {
    last: u64,
    positions: BTreeMap<u64, Position>,
    bytes: usize,
}

struct Position {
    user: Option<String>,
    next: Key,
}

/// What remains of a scan.
pub struct Remaining {
    pub range: KeyRange,
    /// How often the scan has started over.
    pub restarts: u64,
}

impl Cursors {
    pub fn new(node: NodeId, rng: &Rng) -> Cursors {
        let last = rng.between(0, 1 << (RESTARTS_SHIFT - 1));
        Cursors { node, table: Mutex::new(CursorTable { last, ..CursorTable::default() }) }
    }

    /// Returns a new cursor, which only `user` can use.
    pub fn insert(&self, next: Key, restarts: u64, user: Option<&str>) -> u64 {
        let mut table = self.table.lock();
        table.last += 1;
        table.bytes += next.name().len();
        let cursor = (self.node.0 << NODE_SHIFT) + table.last;
        table.positions.insert(cursor, Position { user: user.map(str::to_owned), next });
        while table.positions.len() > CURSORS_MAX || table.bytes > CURSORS_MAX_BYTES {
            table.bytes -= table.positions.pop_first().map_or(0, |(_, oldest)| oldest.next.name().len());
        }
        cursor | (restarts << RESTARTS_SHIFT)
    }

    /// The position of a cursor that this node has returned to `user`, as a stored key.
    pub fn find(&self, cursor: u64, user: Option<&str>) -> Option<Bytes> {
        let table = self.table.lock();
        let position = table
            .positions
            .get(&(cursor & !RESTARTS_MASK))
            .filter(|position| position.user.as_deref() == user)?;
        Some(position.next.to_bytes())
    }

    /// The part of `range` that remains after a cursor of any node, or the error reply.
    pub async fn remaining(
        &self,
        cursor: u64,
        range: KeyRange,
        caller: &Caller,
        host: &Host,
    ) -> Result<Remaining, Reply> {
        let restarts = (cursor & RESTARTS_MASK) >> RESTARTS_SHIFT;
        if cursor == 0 {
            return Ok(Remaining { range, restarts });
        }
        let node = NodeId(cursor >> NODE_SHIFT);
        let stored = if node != self.node && host.members().contains(&node) {
            match Box::pin(PeerQuery::ScanPosition(cursor).send(node, caller, host)).await {
                Ok(stored) => stored,
                Err(Unreachable) if restarts < RESTARTS_MAX => {
                    return Ok(Remaining { range, restarts: restarts + 1 });
                }
                Err(Unreachable) => {
                    let cause = format!("its node {node} does not respond; start the scan again");
                    return Err(Reply::error(format!("{INVALID_CURSOR}: {cause}")));
                }
            }
        } else {
            self.find(cursor, caller.name())
        };
        match stored.and_then(|stored| Key::from_internal(stored).ok()) {
            Some(next) if range.contains(&next) => {
                Ok(Remaining { range: KeyRange::new(next, range.end), restarts })
            }
            _ => Err(Reply::error(INVALID_CURSOR)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: Option<&str> = Some("ann");

    #[test]
    fn cursors_resolve_to_positions_until_evicted() {
        let rng = Rng::from_seed(1);
        let cursors = Cursors::new(NodeId(3), &rng);
        let key = |n: usize| Key::from_name(format!("k{n}").as_bytes()).unwrap();
        let first = cursors.insert(key(0), RESTARTS_MAX, ANN);
        assert_eq!(cursors.find(first, ANN), Some(key(0).to_bytes()));
        assert_eq!([Some("bob"), None].map(|user| cursors.find(first, user)), [None, None]);
        assert_eq!(Cursors::new(NodeId(4), &rng).find(first, ANN), None);
        let last = (1..=CURSORS_MAX).map(|n| cursors.insert(key(n), 0, ANN)).last().unwrap();
        assert_eq!(cursors.find(first, ANN), None);
        assert_eq!(cursors.find(last, ANN), Some(key(CURSORS_MAX).to_bytes()));
        let long = Key::from_name(&[b'k'; 4096]).unwrap();
        (0..CURSORS_MAX_BYTES / 4096).for_each(|_| _ = cursors.insert(long.clone(), 0, ANN));
        assert_eq!(cursors.find(last, ANN), None);
    }
}
