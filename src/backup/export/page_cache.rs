//! The pages of one collection that are in memory. The user of the cache clears it once it is full.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use nodenomad_client::{Cause, Client, Error, FoundRow, ReadOptions};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::{CollectionError, PageNumber, Pages};
use nodenomad_model::data::key::Key;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::FailureCode;

/// The size at which a cache is full.
const CAPACITY_KIB: usize = 16 << 10;

pub struct PageCache {
    client: Client,
    pub owner: Key,
    pub generation: u64,
    /// The snapshot from which pages are loaded. `None` loads the current ones.
    at: Option<Timestamp>,
    /// The time by which the fields of a hash have expired. It stays the same for all batches of the collection.
    now_ms: u64,
    pages: BTreeMap<PageNumber, Bytes>,
    bytes: usize,
}

pub fn capacity_bytes() -> usize {
    knob(Knob::RestoreRows, CAPACITY_KIB) << 10
}

/// Returns the error for a stored collection that cannot be read.
pub fn damaged(client: &Client, key: &Key, cause: CollectionError) -> Error {
    let node = client.map().members().map(|(node, _)| node).next().unwrap_or_default();
    let message = format!("`{}`: {cause}", key.name().escape_ascii());
    Error::Damaged(Cause::Failure { node, code: FailureCode::FailureInternal, message })
}

impl Pages for &PageCache {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        self.get(number)
    }

    fn now_ms(&self) -> Option<u64> {
        Some(self.now_ms)
    }
}

impl PageCache {
    pub fn new(client: &Client, owner: Key, generation: u64, at: Option<Timestamp>) -> PageCache {
        let now_ms = at.unwrap_or_else(|| client.seen()).ms();
        PageCache { client: client.clone(), owner, generation, at, now_ms, pages: BTreeMap::new(), bytes: 0 }
    }

    pub fn key_of(&self, number: PageNumber) -> Key {
        self.owner.page(self.generation, number)
    }

    pub fn get(&self, number: PageNumber) -> Option<Bytes> {
        self.pages.get(&number).cloned()
    }

    /// Adds, replaces or removes a page.
    pub fn set(&mut self, number: PageNumber, page: Option<Bytes>) {
        self.bytes += page.as_ref().map_or(0, Bytes::len);
        let old = match page {
            Some(page) => self.pages.insert(number, page),
            None => self.pages.remove(&number),
        };
        self.bytes -= old.map_or(0, |old| old.len());
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= capacity_bytes()
    }

    pub fn clear(&mut self) {
        self.pages.clear();
        self.bytes = 0;
    }

    /// Loads the pages that an operation has missed, and passes on its other errors. Returns false, and loads nothing,
    /// if the cache would exceed `max_bytes`.
    pub async fn load_missing(&mut self, failure: CollectionError, max_bytes: usize) -> Result<bool, Error> {
        let keys: Vec<Key> = match failure {
            CollectionError::Missing(numbers) => {
                numbers.into_iter().map(|number| self.key_of(number)).collect()
            }
            other => return Err(damaged(&self.client, &self.owner, other)),
        };
        // A page can be as large as a value, so the read must stop before it has them all.
        let total = AtomicUsize::new(self.bytes);
        let meter = |rows: &[Option<FoundRow>]| {
            let bytes: usize = rows.iter().flatten().map(|row| row.value.value.len()).sum();
            match total.fetch_add(bytes, Ordering::Relaxed) + bytes > max_bytes {
                true => Err(Error::Full(Cause::Abandoned)),
                false => Ok(()),
            }
        };
        let options = ReadOptions { at: self.at, ..ReadOptions::default() };
        let found = self.client.get_rows(&keys, &options, &meter).await;
        if total.load(Ordering::Relaxed) > max_bytes {
            return Ok(false);
        }
        for (key, row) in found? {
            let Some((number, row)) = key.page_number().zip(row) else {
                return Err(damaged(
                    &self.client,
                    &self.owner,
                    CollectionError::Damaged("a page is missing"),
                ));
            };
            self.set(number, Some(row.value.value));
        }
        Ok(true)
    }
}
