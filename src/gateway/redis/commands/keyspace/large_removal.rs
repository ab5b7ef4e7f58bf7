//! Executes the removals that commands defer ([`crate::collections::range_removal`]), with bounded memory.
//!
//! The search of `LREM` and a rebuild proceed in steps. The size of the entries is unknown in advance, so a step that
//! reads too much is abandoned and repeated with fewer entries.

use bytes::Bytes;
use nodenomad_client::{Cause, Error, TRANSACTION_MAX_BYTES};
use nodenomad_gateway::memory::Exhausted;
use nodenomad_model::data::collection::{Changes, CollectionError};
use nodenomad_resp::reply::Reply;

use super::loaded_pages::{LoadedPages, PageError};
use super::{Keyspace, StoredValue, corruption_reply};
use crate::collections::range_removal::{DeferredRemoval, IN_PLACE_MAX, ItemSearch, Matches, Removal};
use crate::collections::rebuild::Rebuild;
use crate::collections::view::{KeyContent, KeyRow, KeyView, KeyWrite};
use crate::command_table::Command;
use crate::memory_usage::{KEY_OVERHEAD_BYTES, READ_MAX_BYTES, WRITE_COPIES};

/// The maximum number of entries in one step, and (below) the size of the pages that a step of several may read.
const STEP_ENTRIES_MAX: u64 = 16 << 10;
const STEP_BYTES: usize = 4 << 20;
/// Loaded pages and the entries that are decoded from them take about this many times the size of the pages.
const DECODED_FACTOR: usize = 4;

/// The memory that a rebuild usually needs.
const REBUILD_BYTES: usize = 12 * STEP_BYTES;

/// Adapts the number of entries in a step to their size.
struct StepSize {
    entries: u64,
    /// The size of the loaded pages when the step began.
    start_bytes: usize,
}

impl Keyspace {
    /// Executes the removal that a command has deferred, and returns the command's final reply.
    pub(super) async fn remove_deferred(
        &mut self,
        command: Command,
        (name, deferred): (Bytes, DeferredRemoval),
        reply: Reply,
    ) -> Result<Reply, Error> {
        self.begin_long_work()?;
        // `XADD` has written the key already, and a second write would repeat its event.
        let journal = self.journal.take_if(|_| command == Command::Xadd);
        let result = self.remove(&name, deferred, reply.clone()).await;
        self.journal = self.journal.take().or(journal);
        match result {
            Ok(reply) => Ok(reply),
            Err(PageError::Damaged(reason)) if command == Command::Xadd => {
                tracing::warn!(reason, "XADD added an entry, but cannot trim the stream");
                Ok(reply)
            }
            Err(PageError::Damaged(reason)) => Ok(corruption_reply(reason)),
            Err(PageError::TooLarge) => Err(Error::Invalid(Cause::TransactionBytes { max: READ_MAX_BYTES })),
            Err(PageError::Failed(error)) => Err(error),
        }
    }

    async fn remove(
        &mut self,
        name: &Bytes,
        deferred: DeferredRemoval,
        reply: Reply,
    ) -> Result<Reply, PageError> {
        let Some(stored) = self.get(name).await? else { return Ok(reply) };
        let (Some(generation), Some((kind, head))) = (stored.generation(), stored.collection()) else {
            return Ok(reply);
        };
        let source = &mut LoadedPages::new(self.database.key(name).map_err(Error::from)?, generation);
        let (removal, reply) = match deferred {
            DeferredRemoval::Known(removal) => (removal, reply),
            DeferredRemoval::Search(search) => match self.search(search, &head, source).await? {
                Matches { count: 0, .. } => return Ok(Reply::Integer(0)),
                matches @ Matches { count, .. } => (Removal::Items(matches), Reply::Integer(count as i64)),
            },
        };
        let expires_at_ms = stored.expires_at_ms;
        match self.try_in_place(&removal, &head, source).await {
            Ok(Some(Changes { head, pages })) => {
                let row =
                    head.map(|head| KeyRow { content: KeyContent::Collection { kind, head }, expires_at_ms });
                self.write(name.clone(), KeyWrite { row, is_new: false, pages });
                return Ok(reply);
            }
            Ok(None) | Err(PageError::TooLarge) => {}
            Err(PageError::Failed(error)) if Exhausted::from_error(&error).is_some() => {}
            Err(error) => return Err(error),
        }
        source.clear();
        self.usage.shrink(REBUILD_BYTES);
        self.rebuild(name, &stored, Rebuild::new(removal, head), source).await?;
        Ok(reply)
    }

    async fn search(
        &self,
        mut search: ItemSearch,
        head: &Bytes,
        source: &mut LoadedPages,
    ) -> Result<Matches, PageError> {
        let mut size = StepSize::new();
        while !search.is_finished() {
            if unless_missing(search.step(head, &*source, size.entries))?.is_some() {
                size.next_step(source).await;
            } else {
                self.load_for_step(source, &mut size, 0).await?;
            }
        }
        Ok(search.matches)
    }

    /// Returns the writes of a removal in place, unless they are too large or a rebuild is cheaper.
    async fn try_in_place(
        &self,
        removal: &Removal,
        head: &Bytes,
        source: &mut LoadedPages,
    ) -> Result<Option<Changes>, PageError> {
        if unless_missing(removal.may_suit_in_place(head, &*source))? == Some(false) {
            return Ok(None);
        }
        let changes = loop {
            match unless_missing(removal.in_place(head, &*source))? {
                Some(changes) => break changes,
                None => self.load(source, READ_MAX_BYTES, 0).await?,
            }
        };
        // The limits also cover what the transaction has written so far.
        let rows = self.pages.len() + changes.pages.len();
        let bytes = changes
            .pages
            .values()
            .map(|page| source.owner.name().len() + page.as_ref().map_or(0, Bytes::len));
        let bytes: usize = bytes.sum();
        self.usage.reserve(rows * KEY_OVERHEAD_BYTES + WRITE_COPIES * bytes)?;
        let fits =
            rows as u64 <= IN_PLACE_MAX && self.usage.written_bytes + bytes <= TRANSACTION_MAX_BYTES / 4 * 3;
        Ok(fits.then_some(changes))
    }

    async fn rebuild(
        &mut self,
        name: &Bytes,
        stored: &StoredValue,
        mut rebuild: Rebuild,
        source: &mut LoadedPages,
    ) -> Result<(), PageError> {
        let (mut new, mut size) =
            (self.new_generation(source.owner.clone(), source.owner.clone()), StepSize::new());
        while !rebuild.is_finished() {
            if size.entries == 1 {
                rebuild.limit_steps();
            }
            let step = rebuild.step(&*source, &new.loaded, size.entries);
            let Some(Changes { pages, .. }) = unless_missing(step)? else {
                let missing = new.loaded.take_missing();
                if !missing.is_empty() {
                    new.loaded.read(self.txn.client(), new.staged_at, &missing, &|_| Ok(())).await?;
                } else if !self.load_for_step(source, &mut size, new.memory_bytes()).await? {
                    rebuild.limit_steps();
                }
                continue;
            };
            pages.iter().for_each(|(number, page)| new.write(*number, page.clone()));
            if new.is_batch_full() {
                self.stage(&mut new).await?;
                new.loaded.clear();
            }
            // The next step continues on the last of these pages.
            pages
                .into_iter()
                .filter_map(|(number, page)| Some((number, page?)))
                .for_each(|(number, page)| new.loaded.insert(number, page));
            size.next_step(source).await;
        }
        match rebuild.into_head() {
            Some(head) => self.adopt(new, &head, stored.expires_at_ms).await?,
            None => self.delete(name),
        }
        Ok(())
    }

    /// Reads the pages that a step lacks. If they are too large, makes the step smaller and returns false.
    async fn load_for_step(
        &self,
        source: &mut LoadedPages,
        size: &mut StepSize,
        other_bytes: usize,
    ) -> Result<bool, PageError> {
        let max_bytes = size.start_bytes + if size.entries > 1 { STEP_BYTES } else { READ_MAX_BYTES };
        match self.load(source, max_bytes, other_bytes).await {
            Err(PageError::TooLarge) if size.entries > 1 => {
                source.clear();
                *size = StepSize { entries: size.entries.div_ceil(8), start_bytes: 0 };
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    /// Reads the missing pages as the transaction sees them. Fails once all loaded pages exceed `max_bytes`.
    async fn load(
        &self,
        source: &mut LoadedPages,
        max_bytes: usize,
        other_bytes: usize,
    ) -> Result<(), PageError> {
        let meter = |bytes: usize| match bytes <= max_bytes {
            true => self.usage.reserve(other_bytes + DECODED_FACTOR * bytes),
            false => Err(Error::Invalid(Cause::TransactionBytes { max: max_bytes })),
        };
        let mut missing = source.take_missing();
        if missing.is_empty() {
            return Err(PageError::Damaged("a page is missing"));
        }
        meter(source.bytes() + missing.len() * KEY_OVERHEAD_BYTES)?;
        missing.retain(|number| {
            let known = self.page_at(&source.key(*number));
            known.map(|page| source.insert(*number, page)).is_none()
        });
        let at = self.timestamp_for(&source.key(0)).await?;
        source.read(self.txn.client(), at, &missing, &meter).await
    }
}

impl StepSize {
    fn new() -> StepSize {
        StepSize { entries: STEP_ENTRIES_MAX, start_bytes: 0 }
    }

    async fn next_step(&mut self, source: &mut LoadedPages) {
        if source.bytes().saturating_sub(self.start_bytes) < STEP_BYTES / 4 {
            self.entries = (2 * self.entries).min(STEP_ENTRIES_MAX);
        }
        if source.bytes() > STEP_BYTES / 4 {
            source.clear();
        }
        self.start_bytes = source.bytes();
        // Reads from this node may complete at once, and other tasks must not starve.
        tokio::task::yield_now().await;
    }
}

/// Turns missing pages into `None`. The [`LoadedPages`] have recorded which they are.
fn unless_missing<T>(result: Result<T, CollectionError>) -> Result<Option<T>, PageError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(CollectionError::Missing(_)) => Ok(None),
        Err(CollectionError::Damaged(what)) => Err(PageError::Damaged(what)),
    }
}
