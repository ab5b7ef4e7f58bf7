//! Bounds the memory and the concurrency of one request while it runs, and ends it at its first error.
//!
//! The library would start all items of a list at once, and would return the other fields after an error. An extension
//! around every field prevents both, and counts the memory of the response as it grows.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_graphql::async_trait::async_trait;
use async_graphql::extensions::{Extension, ExtensionContext, ExtensionFactory, NextResolve, ResolveInfo};
use async_graphql::{QueryPathSegment, ServerError, ServerResult, Value};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

use crate::failure::Failure;

/// The maximum nesting of fields. The introspection query of the reference implementation needs 15 levels.
pub const DEPTH_MAX: usize = 20;
/// The maximum memory for the types of a request, the data that it holds and its response.
pub const MEMORY_MAX_BYTES: usize = 32 << 20;
/// The maximum memory for the items of one page.
pub const PAGE_MAX_BYTES: usize = 16 << 20;
/// The number of reads that run at once, and of list items that are resolved at once at each depth.
pub const CONCURRENCY: usize = 4;
/// The approximate size of the library's future for one field or list item.
pub const FUTURE_BYTES: usize = 1024;
/// The alias of a field that keeps the library from turning an object without fields into null. No query can use it.
pub const PLACEHOLDER: &str = "";
/// A read is repeated with the next of these budgets if it needs more, so that a small read reserves little.
const READ_BUDGETS: [usize; 3] = [512 << 10, 4 << 20, PAGE_MAX_BYTES];
/// A page from a shard comes on top of the budget of a read.
const SHARD_PAGE_BYTES: usize = 1 << 20;
/// Memory is reserved in multiples of this.
const STEP_BYTES: usize = 256 << 10;
/// The approximate memory of a value in the response and of its punctuation in the text, without its content.
const VALUE_BYTES: usize = 160;

pub struct Governor {
    /// The memory that counts against [`MEMORY_MAX_BYTES`].
    used: AtomicUsize,
    /// The budgets of the reads in progress.
    reading: AtomicUsize,
    wanted: watch::Sender<usize>,
    reserved: watch::Sender<usize>,
    reads: Semaphore,
    /// The permits for list items, by the number of enclosing lists. An item waits only for deeper items, so these
    /// cannot deadlock.
    items: Vec<Semaphore>,
    error: Mutex<Option<ServerError>>,
    failed: Notify,
}

/// Memory that counts against the limit until this is dropped.
pub struct Held(Arc<Governor>, usize);

/// Installs a governor in the library.
#[derive(Clone)]
pub struct Hook(pub Arc<Governor>);

impl Governor {
    pub fn new() -> Arc<Governor> {
        Arc::new(Governor {
            used: AtomicUsize::new(0),
            reading: AtomicUsize::new(0),
            wanted: watch::Sender::new(0),
            reserved: watch::Sender::new(0),
            reads: Semaphore::new(CONCURRENCY),
            items: (0..=DEPTH_MAX).map(|_| Semaphore::new(CONCURRENCY)).collect(),
            error: Mutex::new(None),
            failed: Notify::new(),
        })
    }

    /// Reserves the memory that the request asks for, until that fails. It must run beside the request.
    pub async fn supply<E, F: Future<Output = Result<(), E>>>(&self, reserve: impl Fn(usize) -> F) -> E {
        let mut wanted = self.wanted.subscribe();
        loop {
            let reserved = *self.reserved.borrow();
            let bytes =
                *wanted.wait_for(|bytes| *bytes > reserved).await.expect("the governor has the sender");
            if let Err(error) = reserve(bytes).await {
                return error;
            }
            self.reserved.send_replace(bytes);
        }
    }

    /// Waits for the first error of a field. The request makes no more progress then, and must be dropped.
    pub async fn first_error(&self) -> ServerError {
        self.failed.notified().await;
        self.error.lock().take().expect("the error is stored before the notification")
    }

    /// Counts memory until the request ends.
    pub async fn charge(&self, bytes: usize) -> Result<(), Failure> {
        if self.used.fetch_add(bytes, Ordering::Relaxed) + bytes > MEMORY_MAX_BYTES {
            return Err(Failure::TooLarge(format!(
                "the request needs more than {MEMORY_MAX_BYTES} bytes of memory; lower `first`, or select fewer fields"
            )));
        }
        self.await_reservation().await;
        Ok(())
    }

    pub async fn hold(self: &Arc<Governor>, bytes: usize) -> Result<Held, Failure> {
        self.charge(bytes).await.map(|()| Held(self.clone(), bytes))
    }

    /// Runs a read, which receives its memory budget. The caller must count what it keeps of the result.
    pub async fn read<T, F>(&self, work: impl Fn(usize) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let _permit = self.reads.acquire().await;
        let mut budgets = READ_BUDGETS.into_iter();
        loop {
            let bytes = budgets.next().expect("the last budget ends the loop");
            self.reading.fetch_add(bytes + SHARD_PAGE_BYTES, Ordering::Relaxed);
            self.await_reservation().await;
            // Boxed, so that the future of every field does not carry this large one.
            let outcome = Box::pin(work(bytes)).await;
            self.reading.fetch_sub(bytes + SHARD_PAGE_BYTES, Ordering::Relaxed);
            if budgets.len() == 0 || !matches!(outcome, Err(Failure::TooLarge(_))) {
                return outcome;
            }
        }
    }

    async fn await_reservation(&self) {
        let bytes = self.used.load(Ordering::Relaxed) + self.reading.load(Ordering::Relaxed);
        if bytes > *self.reserved.borrow() {
            self.wanted.send_modify(|wanted| *wanted = bytes.next_multiple_of(STEP_BYTES).max(*wanted));
            let mut reserved = self.reserved.subscribe();
            drop(reserved.wait_for(|reserved| *reserved >= bytes).await);
        }
    }

    async fn resolve(
        &self,
        context: &ExtensionContext<'_>,
        info: ResolveInfo<'_>,
        next: NextResolve<'_>,
    ) -> ServerResult<Option<Value>> {
        let (position, is_leaf) = (info.field.name.pos, info.field.selection_set.node.items.is_empty());
        let _permit = match info.path_node.segment {
            QueryPathSegment::Index(_) => {
                let lists =
                    info.path_node.parents().filter(|it| matches!(it.segment, QueryPathSegment::Index(_)));
                Some(self.items[lists.count()].acquire().await)
            }
            QueryPathSegment::Name(_) => None,
        };
        let mut value = next.run(context, info).await?;
        if !is_leaf {
            value.iter_mut().for_each(remove_placeholder);
        }
        let bytes = match &value {
            Some(value) if is_leaf => value_bytes(value),
            // The values of the fields have been counted.
            Some(Value::Object(fields)) => {
                fields.keys().map(|key| VALUE_BYTES + key.len()).sum::<usize>().max(VALUE_BYTES)
            }
            _ => 0,
        };
        self.charge(bytes).await.map_err(|failure| failure.at(position))?;
        Ok(value)
    }
}

/// Removes the [`PLACEHOLDER`] from the value of a field that has a selection.
pub fn remove_placeholder(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.shift_remove(PLACEHOLDER);
    }
}

/// The memory of the content of a value, and of its text in the response.
pub fn value_bytes(value: &Value) -> usize {
    let text_bytes = |text: &str| {
        2 * text.len() + 5 * text.bytes().filter(|byte| matches!(byte, ..0x20 | b'"' | b'\\')).count()
    };
    match value {
        Value::String(text) => text_bytes(text),
        Value::List(items) => items.iter().map(|item| VALUE_BYTES + value_bytes(item)).sum(),
        Value::Object(fields) => {
            fields.iter().map(|(key, item)| VALUE_BYTES + text_bytes(key) + value_bytes(item)).sum()
        }
        _ => 0,
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.used.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl ExtensionFactory for Hook {
    fn create(&self) -> Arc<dyn Extension> {
        Arc::new(self.clone())
    }
}

#[async_trait]
impl Extension for Hook {
    async fn resolve(
        &self,
        context: &ExtensionContext<'_>,
        info: ResolveInfo<'_>,
        next: NextResolve<'_>,
    ) -> ServerResult<Option<Value>> {
        match self.0.resolve(context, info, next).await {
            Ok(value) => return Ok(value),
            Err(error) => _ = self.0.error.lock().get_or_insert(error),
        }
        self.0.failed.notify_one();
        std::future::pending().await
    }
}
