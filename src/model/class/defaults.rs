//! The default TTL of writes.
//!
//! The node that receives a write fills in the TTL before it proposes the write, so replicas need not know the classes.

use super::super::row::RowKind;
use super::super::wire::{Operation, operation};
use super::set::Classes;

impl Classes {
    /// Gives the TTL of its key's class to a put that has none, and to an increment in case it creates its counter.
    /// Collection pages get no TTL, or they would expire under a live head.
    pub fn fill_default_ttl(&self, operation: &mut Operation) {
        let Some(default_ms) = self.of_stored(&operation.key).ttl_ms else { return };
        let ttl_ms = match &mut operation.change {
            Some(operation::Change::Put(put)) if put.ttl_ms == 0 && put.kind != RowKind::Page.number() => {
                // Without a TTL this field is ignored, and it must not take effect now.
                put.expires_at_ms = 0;
                &mut put.ttl_ms
            }
            Some(operation::Change::Increment(increment)) if increment.ttl_ms == 0 => &mut increment.ttl_ms,
            _ => return,
        };
        *ttl_ms = default_ms;
    }
}
