//! Registers, counters, sets, maps and lists. Under a prefix with `writes=available`, they merge as CRDTs.
//!
//! Each write returns a [`WriteState`], which says whether it was committed or only accepted. The types also work on
//! ordinary prefixes on disk, where every write is committed or fails. They use the storage format of the Redis
//! gateway, so Redis clients see a counter as a string and a map as a hash.
//!
//! ```no_run
//! # use nodenomad_client::{Client, Error, WriteState};
//! # async fn run(client: Client) -> Result<(), Error> {
//! match client.counter(b"/cart/total").add(5).await? {
//!     WriteState::Committed { number, .. } => println!("the total is {number}"),
//!     WriteState::Accepted { copies } => println!("stored on {copies} nodes, to be delivered later"),
//! }
//!
//! // This read needs no quorum. The removal affects only the additions that the read has seen.
//! let items = client.set(b"/cart/items").local();
//! let read = items.members().await?;
//! let _ = items.seen(read.seen).remove_all(read.value).await?;
//! # Ok(())
//! # }
//! ```

mod loaded_key;
mod target;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::data::available::WriteState;
use super::error::{Cause, Error};
use super::kv::{Client, Value};
#[doc(hidden)]
pub use loaded_key::{LoadedKey, ReadSource};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::{self, Collection, Kind, dict};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{Elements, FieldIncrement};
pub use target::Observed;
use target::Target;

macro_rules! data_type {
    ($(#[$doc:meta])* $name:ident, $constructor:ident) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub struct $name(Target);

        impl Client {
            #[doc = concat!("Returns the [`", stringify!($name), "`] at `key`, without a request.")]
            pub fn $constructor(&self, key: &[u8]) -> $name {
                $name(Target::new(self, key))
            }
        }

        impl $name {
            /// Bases writes on the read with this [`Observed::seen`]. A write that is delivered late supersedes only
            /// what that read observed, and the earlier writes of the node that accepted it.
            pub fn seen(self, seen: Timestamp) -> $name {
                $name(Target { seen, ..self.0 })
            }

            /// Sets the time to live of a put, and of a key that another write creates.
            pub fn ttl(self, ttl: Duration) -> $name {
                $name(Target { ttl: Some(ttl), ..self.0 })
            }

            /// Reads from one node's replica, overlaid with that node's undelivered writes. Such a read needs no
            /// quorum and has no consistency guarantee. By default, reads are linearizable.
            pub fn local(self) -> $name {
                $name(Target { is_local: true, ..self.0 })
            }

            /// Deletes the key. Its result is 1 if the key existed.
            pub async fn delete(&self) -> Result<WriteState, Error> {
                self.0.write(Change::Delete(true)).await
            }
        }
    };
}

data_type! {
    /// A plain value. The class's `conflict` option decides between concurrent puts.
    Register, register
}
data_type! {
    /// A PN-counter, stored as a decimal integer. Concurrent increments add up.
    Counter, counter
}
data_type! {
    /// An observed-remove set. An addition wins over a concurrent removal.
    Set, set
}
data_type! {
    /// A map whose fields are registers, counters or flags, and merge separately.
    Map, hash_map
}
data_type! {
    /// A list. Items are added in the order in which they are delivered.
    List, list
}

impl Register {
    /// Sets the value.
    pub async fn put(&self, value: impl Into<Bytes>) -> Result<WriteState, Error> {
        self.0.write(Change::Put(value.into())).await
    }

    /// Returns the value, or `None` if the key does not exist.
    pub async fn get(&self) -> Result<Observed<Option<Value>>, Error> {
        self.0.read_value().await
    }
}

impl Counter {
    /// Adds `by`, which can be negative. Its result is the sum.
    pub async fn add(&self, by: i64) -> Result<WriteState, Error> {
        self.0.write(Change::Increment(by)).await
    }

    /// Subtracts the observed value, so that concurrent increments are kept. Its result is the remainder.
    pub async fn reset(&self) -> Result<WriteState, Error> {
        self.0.write(Change::Reset(true)).await
    }

    /// Returns the count. A missing key counts as 0.
    pub async fn get(&self) -> Result<Observed<i64>, Error> {
        let Observed { value, seen, pending } = self.0.read_value().await?;
        let number = value.map_or(Some(0), |found| str::from_utf8(&found.value).ok()?.parse().ok());
        let value = number.ok_or_else(|| Error::Invalid(Cause::NotANumber { key: self.0.name.clone() }))?;
        Ok(Observed { value, seen, pending })
    }
}

impl Set {
    /// Adds a member. Its result is 1 if the member is new.
    pub async fn add(&self, member: impl Into<Bytes>) -> Result<WriteState, Error> {
        self.add_all(vec![member.into()]).await
    }

    /// Adds members atomically. Its result is the number of new members.
    pub async fn add_all(&self, members: Vec<Bytes>) -> Result<WriteState, Error> {
        self.0.write(Change::SetAdd(Elements { items: members })).await
    }

    /// Removes a member. Its result is 1 if the set had the member.
    pub async fn remove(&self, member: impl Into<Bytes>) -> Result<WriteState, Error> {
        self.remove_all(vec![member.into()]).await
    }

    /// Removes members atomically. Its result is the number of removed members.
    pub async fn remove_all(&self, members: Vec<Bytes>) -> Result<WriteState, Error> {
        self.0.write(Change::SetRemove(Elements { items: members })).await
    }

    /// Returns whether the set has this member.
    pub async fn contains(&self, member: &[u8]) -> Result<Observed<bool>, Error> {
        self.0.read_collection(Kind::Set, |head, pages| dict::Set::open(head, pages)?.contains(member)).await
    }

    /// Returns all members, sorted.
    pub async fn members(&self) -> Result<Observed<Vec<Bytes>>, Error> {
        let mut read =
            self.0.read_collection(Kind::Set, |head, pages| dict::Set::open(head, pages)?.names()).await?;
        read.value.sort_unstable();
        Ok(read)
    }
}

impl Map {
    /// Sets a field. Its result is 1 if the field is new.
    pub async fn put(&self, field: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<WriteState, Error> {
        self.put_all(vec![(field.into(), value.into())]).await
    }

    /// Sets fields atomically. Its result is the number of new fields.
    pub async fn put_all(&self, fields: Vec<(Bytes, Bytes)>) -> Result<WriteState, Error> {
        let items = fields.into_iter().flat_map(|(field, value)| [field, value]).collect();
        self.0.write(Change::MapPut(Elements { items })).await
    }

    /// Adds to the counter in a field. Its result is the sum.
    pub async fn incr(&self, field: impl Into<Bytes>, by: i64) -> Result<WriteState, Error> {
        self.0.write(Change::MapIncrement(FieldIncrement { field: field.into(), by })).await
    }

    /// Deletes fields. Its result is the number of deleted fields.
    pub async fn remove(&self, fields: Vec<Bytes>) -> Result<WriteState, Error> {
        self.0.write(Change::MapRemove(Elements { items: fields })).await
    }

    /// Turns flags on, which sets these fields to `1`. Its result is the number of flags that were off.
    pub async fn turn_on(&self, flags: Vec<Bytes>) -> Result<WriteState, Error> {
        self.0.write(Change::FlagOn(Elements { items: flags })).await
    }

    /// Turns flags off, unless they are turned on concurrently. Its result is the number of flags that were on.
    pub async fn turn_off(&self, flags: Vec<Bytes>) -> Result<WriteState, Error> {
        self.0.write(Change::FlagOff(Elements { items: flags })).await
    }

    /// Returns the value of one field.
    pub async fn get(&self, field: &[u8]) -> Result<Observed<Option<Bytes>>, Error> {
        let names = [Bytes::copy_from_slice(field)];
        self.0
            .read_collection(Kind::Hash, |head, pages| {
                Ok(dict::Hash::open(head, pages)?.get(&names)?.pop().flatten())
            })
            .await
    }

    /// Returns all fields.
    pub async fn fields(&self) -> Result<Observed<BTreeMap<Bytes, Bytes>>, Error> {
        self.0
            .read_collection(Kind::Hash, |head, pages| {
                Ok(dict::Hash::open(head, pages)?.all()?.into_iter().collect())
            })
            .await
    }
}

impl List {
    /// Appends an item. Its result is the length of the list.
    pub async fn push(&self, item: impl Into<Bytes>) -> Result<WriteState, Error> {
        self.push_all(vec![item.into()]).await
    }

    /// Appends items atomically. Its result is the length of the list.
    pub async fn push_all(&self, items: Vec<Bytes>) -> Result<WriteState, Error> {
        self.0.write(Change::PushBack(Elements { items })).await
    }

    /// Adds items to the front, one after the other. Its result is the length of the list.
    pub async fn push_front(&self, items: Vec<Bytes>) -> Result<WriteState, Error> {
        self.0.write(Change::PushFront(Elements { items })).await
    }

    /// Returns the items at these positions, counted from 0. Positions beyond the end are ignored.
    pub async fn range(&self, positions: Range<u64>) -> Result<Observed<Vec<Bytes>>, Error> {
        self.0
            .read_collection(Kind::List, |head, pages| {
                let mut list = collection::list::List::open(head, pages)?;
                let end = positions.end.min(list.len());
                list.range(positions.start.min(end)..end)
            })
            .await
    }
}
