//! The handlers of requests that read and write data.

pub(super) mod memory_tier;
pub(super) mod classes;
pub(super) mod transactions;
pub mod function_rows;
pub(super) mod reads;
pub(super) mod writes;
pub(super) mod shared_gets;
pub(super) mod scan;
pub(super) mod sizes;
pub mod catalog;
pub(super) mod origins;
pub(super) mod feed;
