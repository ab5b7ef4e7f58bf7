//! The memtables, which hold applied writes until they are flushed.

pub(super) mod version_chain;
pub(super) mod row_arena;
pub(super) mod order_key;
pub(super) mod memtable;
pub(super) mod memtable_stack;
