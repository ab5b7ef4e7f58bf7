//! The replicated state machine of a shard.
//!
//! [`evaluate`] applies log entries. The other modules are the parts of its state: [`dedup`] for idempotent retries, [`txn`]
//! and [`layers`] for transactions, [`fence`] for changes of the write rules, [`retention`] for MVCC garbage collection,
//! [`delete_record`] for the deletes that an undo must respect, and [`tier`] for the storage tier. [`increment`] has
//! the rules for the bounds of counters.

pub mod delete_record;
pub mod dedup;
pub mod txn;
pub mod layers;
pub mod fence;
pub mod retention;
pub mod tier;
pub mod increment;
pub mod evaluate;
