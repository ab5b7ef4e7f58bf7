//! Maintenance of the replicas on this node: flushes, compactions, changes of the storage tier, and offline salvage.

pub mod salvage;
pub mod tier_change;
pub mod flusher;
pub mod compactor;
