//! A scratch buffer for the pages of one generation, for work on collections that do not fit in memory.
//!
//! These pages do not join the read set. The collection's head is in it, and every write of a page also writes the head.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use nodenomad_client::{Cause, Client, Error, FoundRow, ReadOptions};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::{PageNumber, Pages};
use nodenomad_model::data::key::Key;
use parking_lot::Mutex;

use crate::memory_usage::KEY_OVERHEAD_BYTES;

/// The number of pages in one read request.
const REQUEST_PAGES: usize = 512;

/// The pages of a generation that are in memory.
pub struct LoadedPages {
    pub owner: Key,
    pub generation: u64,
    pages: HashMap<PageNumber, Bytes>,
    /// The approximate memory of the pages.
    bytes: usize,
    missing: Mutex<BTreeSet<PageNumber>>,
}

/// Why work on loaded pages ends early.
pub enum PageError {
    /// The pages exceed the size that the caller allows.
    TooLarge,
    Damaged(&'static str),
    Failed(Error),
}

impl From<Error> for PageError {
    fn from(error: Error) -> PageError {
        match error {
            Error::Invalid(Cause::TransactionBytes { .. }) => PageError::TooLarge,
            error => PageError::Failed(error),
        }
    }
}

impl LoadedPages {
    pub fn new(owner: Key, generation: u64) -> LoadedPages {
        LoadedPages { owner, generation, pages: HashMap::new(), bytes: 0, missing: Mutex::default() }
    }

    pub fn key(&self, number: PageNumber) -> Key {
        self.owner.page(self.generation, number)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn clear(&mut self) {
        (self.pages, self.bytes) = (HashMap::new(), 0);
    }

    pub fn insert(&mut self, number: PageNumber, page: Bytes) {
        self.bytes += KEY_OVERHEAD_BYTES + page.len();
        self.bytes -= self.pages.insert(number, page).map_or(0, |old| KEY_OVERHEAD_BYTES + old.len());
    }

    /// Returns the pages that a collection has requested since the last call and that are not in memory.
    pub fn take_missing(&mut self) -> Vec<PageNumber> {
        std::mem::take(self.missing.get_mut()).into_iter().collect()
    }

    /// Reads pages as of a timestamp. After each response, `meter` receives the memory of all pages and can end the read.
    pub async fn read(
        &mut self,
        client: &Client,
        at: Timestamp,
        numbers: &[PageNumber],
        meter: &(dyn Fn(usize) -> Result<(), Error> + Sync),
    ) -> Result<(), PageError> {
        let (options, bytes) =
            (ReadOptions { at: Some(at), ..ReadOptions::default() }, AtomicUsize::new(self.bytes));
        let meter = |rows: &[Option<FoundRow>]| {
            let more = rows.iter().flatten().map(|row| KEY_OVERHEAD_BYTES + row.value.value.len()).sum();
            meter(bytes.fetch_add(more, Ordering::Relaxed) + more)
        };
        for numbers in numbers.chunks(REQUEST_PAGES) {
            let keys: Vec<Key> = numbers.iter().map(|number| self.key(*number)).collect();
            let mut rows = client.get_rows(&keys, &options, &meter).await?;
            for (number, key) in numbers.iter().zip(&keys) {
                let row = rows.remove(key).flatten().ok_or(PageError::Damaged("a page is missing"))?;
                self.insert(*number, row.value.value);
            }
        }
        Ok(())
    }
}

impl Pages for &LoadedPages {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        let page = self.pages.get(&number).cloned();
        if page.is_none() {
            self.missing.lock().insert(number);
        }
        page
    }
}
