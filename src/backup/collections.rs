//! Atomic copying of Redis collections. A collection consists of a head row and of pages whose keys contain
//! the collection's generation ([`nodenomad_model::data::key::Key::page`]).
//!
//! A copy gets a new generation. Its pages are written first, and are invisible because no head refers to
//! them. The head is written last, in one transaction with the final pages. A reader therefore sees all of
//! the collection or none of it, whatever its size. An abandoned copy leaves orphaned pages, which are
//! garbage-collected after an hour.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt};
use futures_util::{TryStreamExt, stream};
use nodenomad_client::{Cause, Client, Error, Snapshot, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::rng::Rng;
use tokio::time::Instant;

/// The maximum number of pages, and of bytes, that one transaction writes.
const BATCH_PAGES: usize = 4_096;
const BATCH_BYTES: usize = 4 << 20;
/// A copy must finish before the garbage collector could mistake its pages for orphans.
pub(crate) const COPY_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const GENERATION_BYTES: usize = 8;

/// The head row of a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionHead {
    /// The head's value, without the generation.
    pub bytes: Bytes,
    pub generation: u64,
}

/// A collection that is being written. It is invisible until the result of [`CollectionCopy::finish`] is
/// committed.
pub struct CollectionCopy {
    client: Client,
    owner: Key,
    generation: u64,
    started: Instant,
    pages: Vec<(Key, Bytes)>,
    bytes: usize,
}

/// The writes that complete a collection. The caller commits them in one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalWrites {
    pub pages: Vec<(Key, Bytes)>,
    /// The new value of the collection's key.
    pub head: Bytes,
}

impl CollectionHead {
    /// Returns `None` if the row is not a collection.
    pub fn parse(kind: RowKind, value: &Bytes) -> Option<CollectionHead> {
        let generation = *value.last_chunk::<GENERATION_BYTES>()?;
        (kind == RowKind::Collection).then(|| CollectionHead {
            bytes: value.slice(..value.len() - GENERATION_BYTES),
            generation: u64::from_be_bytes(generation),
        })
    }

    /// Encodes the head as a row value that refers to the pages of `generation`.
    pub fn encode_with_generation(&self, generation: u64) -> Bytes {
        [&self.bytes[..], &generation.to_be_bytes()].concat().into()
    }
}

/// Streams the pages of a collection in a snapshot, each with its page number.
pub fn pages(
    snapshot: &Snapshot,
    owner: &Key,
    generation: u64,
) -> BoxStream<'static, Result<(u64, Bytes), Error>> {
    let rows = snapshot.stored(owner.pages(generation), Timestamp::ZERO);
    let rows = rows.map_ok(|rows| stream::iter(rows.into_iter().map(Ok))).try_flatten();
    rows.try_filter_map(async |row| Ok(row.key.page_number().zip(row.value))).boxed()
}

/// Whether a collection has the same content in two snapshots, ignoring its generation.
pub async fn has_same_content(
    owner: &Key,
    (then, one): (&Snapshot, &CollectionHead),
    (now, other): (&Snapshot, &CollectionHead),
) -> Result<bool, Error> {
    if one.bytes != other.bytes {
        return Ok(false);
    }
    let mut one = pages(then, owner, one.generation);
    let mut other = pages(now, owner, other.generation);
    loop {
        match (one.try_next().await?, other.try_next().await?) {
            (None, None) => return Ok(true),
            (a, b) if a != b => return Ok(false),
            _ => {}
        }
    }
}

impl CollectionCopy {
    pub fn new(client: &Client, owner: Key, rng: &Rng) -> CollectionCopy {
        let generation = rng.number();
        let started = Instant::now();
        CollectionCopy { client: client.clone(), owner, generation, started, pages: Vec::new(), bytes: 0 }
    }

    /// Adds a page.
    pub async fn add_page(&mut self, number: u64, value: Bytes) -> Result<(), Error> {
        if self.pages.len() >= knob(Knob::RestoreRows, BATCH_PAGES) || self.bytes + value.len() > BATCH_BYTES
        {
            self.flush().await?;
        }
        self.bytes += value.len();
        self.pages.push((self.owner.page(self.generation, number), value));
        Ok(())
    }

    /// Returns the remaining writes. The collection becomes visible when they are committed.
    pub fn finish(self, head: &CollectionHead) -> Result<FinalWrites, Error> {
        self.check_deadline()?;
        Ok(FinalWrites { pages: self.pages, head: head.encode_with_generation(self.generation) })
    }

    async fn flush(&mut self) -> Result<(), Error> {
        self.check_deadline()?;
        let pages = &self.pages;
        let write = |txn: Txn| async move {
            let mut pages = pages.iter();
            pages.try_for_each(|(key, value)| txn.write(key.clone(), value.clone(), RowKind::Page, None))
        };
        self.client.txn(write).await?;
        self.pages.clear();
        self.bytes = 0;
        Ok(())
    }

    fn check_deadline(&self) -> Result<(), Error> {
        match self.started.elapsed() < COPY_TIMEOUT {
            true => Ok(()),
            false => Err(Error::TimedOut(Cause::Abandoned)),
        }
    }
}
