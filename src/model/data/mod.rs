//! What a shard stores: keys, the MVCC versions of rows, collections, and the changes that a feed delivers.

pub mod key;
pub mod materialized;
pub mod row;
pub mod checksum;
pub mod collection;
pub mod feed;
