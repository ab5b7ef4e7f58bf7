//! The default TTL of writes.
//!
//! The node that receives a write fills in the TTL before it proposes the write, so replicas need not know the classes.
//!
//! An update, such as an increment or a change of a collection, keeps the key's expiry time, even if that is "never".
//! Most updates reach the node as puts, which [`Put::stay_permanent`] distinguishes from a replacement of the key.

use super::set::Classes;
use crate::clock::cluster_time::PendingStep;
use crate::data::row::RowKind;
use crate::version::ClusterVersion;
use crate::wire::{Operation, Put, operation};

/// The `expires_at_ms` of a put that declines the default TTL. Without a TTL, every release ignores that field when it
/// evaluates the put.
const STAYS_PERMANENT: u64 = 1;
/// From this version on, a class does not renew a TTL that the writer has chosen.
const FIXED_EXPIRY_SINCE: ClusterVersion = ClusterVersion(6);

impl Put {
    /// Turns this put into the update of a key that does not expire. It gets no default TTL.
    pub fn stay_permanent(self) -> Put {
        Put { ttl_ms: 0, expires_at_ms: STAYS_PERMANENT, ..self }
    }

    /// Whether this put declines the default TTL.
    pub fn stays_permanent(&self) -> bool {
        self.ttl_ms == 0 && self.expires_at_ms == STAYS_PERMANENT
    }
}

impl Operation {
    /// Extends a TTL that will count from the timestamp of the write.
    pub fn extend_ttl(&mut self, step: PendingStep) {
        match &mut self.change {
            Some(operation::Change::Put(put)) => put.ttl_ms = step.extend(put.ttl_ms),
            Some(operation::Change::Increment(increment)) => increment.ttl_ms = step.extend(increment.ttl_ms),
            _ => {}
        }
    }
}

impl Classes {
    /// Protects the TTL of an operation from renewal. Call it before [`Classes::fill_default_ttl`].
    #[doc(hidden)]
    pub fn fix_own_ttl(&self, operation: &mut Operation, version: ClusterVersion) {
        let is_renewed = version >= FIXED_EXPIRY_SINCE && self.of_stored(&operation.key).renew;
        match &mut operation.change {
            Some(operation::Change::Put(put)) => {
                put.fixed_expiry = is_renewed && put.ttl_ms > 0 && !put.renews
            }
            Some(operation::Change::Increment(increment)) => {
                increment.fixed_expiry = is_renewed && increment.ttl_ms > 0
            }
            _ => {}
        }
    }

    /// Gives the TTL of its key's class to a put that has none, and to an increment in case it creates its counter.
    /// Collection pages get no TTL, or they would expire under a live head.
    #[doc(hidden)]
    pub fn fill_default_ttl(&self, operation: &mut Operation) {
        let Some(default_ms) = self.of_stored(&operation.key).ttl_ms else { return };
        let ttl_ms = match &mut operation.change {
            Some(operation::Change::Put(put)) if put.stays_permanent() => return,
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
