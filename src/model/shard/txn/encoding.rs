//! Serialization of a shard's transaction state.
//!
//! Guarantees: decoding returns what was encoded. An empty table is not encoded at all, so a shard that has
//! never seen a transaction keeps its earlier storage format.

use super::{
    KeyRequirement, ReadDependency, TxnId, TxnLocks, TxnOutcome, TxnTable, UnresolvedParts, WriteIntent,
};
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyError, KeyRange};
use crate::data::row::{Expiry, PendingVersion, RowKind};
use crate::wire;

impl TxnTable {
    /// Encodes the table for storage. Returns `None` if it is empty.
    pub fn to_wire(&self) -> Option<wire::Transactions> {
        if *self == TxnTable::default() {
            return None;
        }
        Some(wire::Transactions {
            horizon: self.horizon.0,
            parts: self.parts.iter().map(|(id, part)| self.part_to_wire(*id, part)).collect(),
            ended: self.ended.iter().map(|(id, end)| end_to_wire(*id, end)).collect(),
        })
    }

    /// Decodes a table from its stored representation.
    pub fn from_wire(stored: Option<wire::Transactions>) -> Result<TxnTable, KeyError> {
        let stored = stored.unwrap_or_default();
        let mut table = TxnTable { horizon: Timestamp(stored.horizon), ..TxnTable::default() };
        for part in stored.parts {
            let id = TxnId::from_wire(&part.id.unwrap_or_default());
            let new = TxnLocks::new(Key::from_internal(part.home)?, Timestamp(part.since));
            let held = part.keys.into_iter().map(|key| held_from_wire(id, key));
            let held = held.collect::<Result<Vec<_>, _>>()?;
            let relies_on =
                part.relies_on.into_iter().filter_map(|on| ReadDependency::from_wire(on).transpose());
            let relies_on = relies_on.collect::<Result<Vec<_>, _>>()?;
            table.insert_locks(id, &new, held, relies_on);
        }
        for end in stored.ended {
            let id = TxnId::from_wire(&end.id.unwrap_or_default());
            let primary =
                Some(end.home).filter(|primary| !primary.is_empty()).map(Key::from_internal).transpose()?;
            let open = primary.map(|primary| UnresolvedParts { home: primary, others: end.others });
            let committed_at = (end.committed_at != 0).then_some(Timestamp(end.committed_at));
            if open.is_some() {
                table.open.insert(id);
            }
            table.ended.insert(id, TxnOutcome { committed_at, open });
        }
        Ok(table)
    }

    fn part_to_wire(&self, id: TxnId, part: &TxnLocks) -> wire::HeldPart {
        let keys = part.keys.iter().map(|key| held_to_wire(key, &self.held[key]));
        wire::HeldPart {
            id: Some(id.to_wire()),
            home: part.home.to_bytes(),
            since: part.since.0,
            keys: keys.collect(),
            relies_on: part
                .dependencies_in(&KeyRange::new(Key::FIRST, None))
                .iter()
                .map(ReadDependency::to_wire)
                .collect(),
        }
    }
}

impl ReadDependency {
    /// Converts a dependency from its wire representation. Returns `None` if the message names neither a key
    /// nor a range.
    pub fn from_wire(message: wire::ReadSetEntry) -> Result<Option<ReadDependency>, KeyError> {
        let need = if message.there { KeyRequirement::There } else { KeyRequirement::Unchanged };
        Ok(match message.what {
            None => None,
            Some(wire::read_set_entry::What::Key(key)) => {
                Some(ReadDependency::Key(Key::from_internal(key)?, need))
            }
            Some(wire::read_set_entry::What::Span(span)) => Some(ReadDependency::Span(range_of(span)?)),
        })
    }

    /// Converts the dependency to its wire representation.
    pub fn to_wire(&self) -> wire::ReadSetEntry {
        let (what, exists) = match self {
            ReadDependency::Key(key, need) => {
                (wire::read_set_entry::What::Key(key.to_bytes()), *need == KeyRequirement::There)
            }
            ReadDependency::Span(span) => (wire::read_set_entry::What::Span(span_of(span)), false),
        };
        wire::ReadSetEntry { what: Some(what), there: exists, ends_at_ms: 0 }
    }
}

/// Converts a key range from its wire representation.
pub fn range_of(span: wire::Span) -> Result<KeyRange, KeyError> {
    let end = Some(span.end).filter(|end| !end.is_empty()).map(Key::from_internal).transpose()?;
    Ok(KeyRange::new(Key::from_internal(span.start)?, end))
}

/// Converts a key range to its wire representation.
pub fn span_of(range: &KeyRange) -> wire::Span {
    let end = range.end.as_ref().map(Key::to_bytes).unwrap_or_default();
    wire::Span { start: range.start.to_bytes(), end }
}

fn end_to_wire(id: TxnId, end: &TxnOutcome) -> wire::EndedTransaction {
    let open = end.open.as_ref();
    wire::EndedTransaction {
        id: Some(id.to_wire()),
        committed_at: end.committed_at.map_or(0, |at| at.0),
        home: open.map(|open| open.home.to_bytes()).unwrap_or_default(),
        others: open.map(|open| open.others.clone()).unwrap_or_default(),
    }
}

fn held_to_wire(key: &Key, held: &WriteIntent) -> wire::HeldKey {
    let PendingVersion { value, life: expiry, kind } = &held.draft;
    let (expires_at, ttl_ms) = match *expiry {
        Expiry::Forever => (0, 0),
        Expiry::Until(end) => (end.0, 0),
        Expiry::For { ms, .. } => (0, ms),
    };
    wire::HeldKey {
        key: key.to_bytes(),
        value: value.clone().unwrap_or_default(),
        deleted: value.is_none(),
        expires_at,
        ttl_ms,
        fixed_expiry: matches!(expiry, Expiry::For { is_fixed: true, .. }),
        since: held.since.0,
        kind: kind.number(),
    }
}

fn held_from_wire(by: TxnId, stored: wire::HeldKey) -> Result<(Key, WriteIntent), KeyError> {
    let expiry = match (stored.expires_at, stored.ttl_ms) {
        (0, 0) => Expiry::Forever,
        (0, ms) => Expiry::For { ms, is_fixed: stored.fixed_expiry },
        (end, _) => Expiry::Until(Timestamp(end)),
    };
    let (value, kind) = ((!stored.deleted).then_some(stored.value), RowKind::from_number(stored.kind));
    let held = WriteIntent {
        by,
        since: Timestamp(stored.since),
        draft: PendingVersion { value, life: expiry, kind },
    };
    Ok((Key::from_internal(stored.key)?, held))
}
