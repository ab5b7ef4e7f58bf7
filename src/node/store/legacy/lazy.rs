//! A B-tree file that is closed to release its page cache, and that is reopened when its rows are needed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;

use super::engine::{IDLE_SNAPSHOT_REFS, Reopener, SweepResult, TreeEngine};
use crate::engine::{EngineError, FrozenState, HistoryScan, ReadSnapshot, RowScan};
use crate::record::FileHeader;

/// The snapshot of a closed file. The first access to its rows reopens the file.
struct LazySnapshot {
    header: FileHeader,
    /// Locked while the file is being closed. `None` once the file was reopened or has lost its owner.
    opener: Mutex<Option<Reopener>>,
    opened: OnceLock<Result<Arc<dyn ReadSnapshot>, EngineError>>,
    /// Holds the reopened engine until a writer takes it.
    engine: Mutex<Option<Box<dyn TreeEngine>>>,
    /// The file has been replaced, and now belongs to the holders of this snapshot.
    is_retired: AtomicBool,
}

/// An engine whose file stays closed until it is needed.
enum LazyEngine {
    Closed(FileOwner),
    Open(Box<dyn TreeEngine>),
}

/// The right to write the file. Once the owner is dropped, the file cannot be reopened, unless it was retired
/// and left to its readers.
struct FileOwner(Arc<LazySnapshot>);

/// Closes a file that has no readers. `publish` must make new readers use the given snapshot, and drop the previous one.
pub fn close(
    engine: Box<dyn TreeEngine>,
    publish: impl FnOnce(Arc<dyn ReadSnapshot>),
) -> Box<dyn TreeEngine> {
    let closed = LazySnapshot::new(engine.snapshot().header().clone());
    // New readers wait on this lock until the file is closed.
    let mut opener = closed.opener.lock();
    publish(closed.clone());
    *opener = Some(engine.close());
    drop(opener);
    Box::new(LazyEngine::Closed(FileOwner(closed)))
}

fn closed_error() -> EngineError {
    EngineError::Disk("the file is closed".into())
}

impl LazySnapshot {
    fn new(header: FileHeader) -> Arc<LazySnapshot> {
        let (opener, opened, engine) = (Mutex::default(), OnceLock::new(), Mutex::default());
        Arc::new(LazySnapshot { header, opener, opened, engine, is_retired: AtomicBool::new(false) })
    }

    fn open(&self) -> Result<&dyn ReadSnapshot, EngineError> {
        let opened = self.opened.get_or_init(|| {
            let opener = self.opener.lock().take();
            let engine = opener.ok_or_else(closed_error)?()?;
            let snapshot = engine.snapshot();
            *self.engine.lock() = Some(engine);
            Ok(snapshot)
        });
        match opened {
            Ok(snapshot) => Ok(&**snapshot),
            Err(EngineError::Damaged(why)) => Err(EngineError::Damaged(why.clone())),
            Err(EngineError::Disk(error)) => Err(EngineError::Disk(error.to_string().into())),
            Err(error) => Err(EngineError::Disk(error.to_string().into())),
        }
    }
}

impl ReadSnapshot for LazySnapshot {
    fn header(&self) -> &FileHeader {
        &self.header
    }

    fn is_closed(&self) -> bool {
        self.opened.get().is_none()
    }

    fn ensure_open(&self) -> Result<(), EngineError> {
        self.open().map(drop)
    }

    fn get(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, EngineError> {
        self.open()?.get(key, at)
    }

    fn scan<'a>(&'a self, range: &KeyRange, reverse: bool) -> Result<RowScan<'a>, EngineError> {
        self.open()?.scan(range, reverse)
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError> {
        self.open()?.changed_since(range, since)
    }

    fn versions<'a>(
        &'a self,
        range: &KeyRange,
        changed_after: Option<Timestamp>,
    ) -> Result<Vec<HistoryScan<'a>>, EngineError> {
        self.open()?.versions(range, changed_after)
    }
}

impl FileOwner {
    /// Takes the reopened engine or the function that reopens it, whichever exists.
    fn take(self) -> (Option<Box<dyn TreeEngine>>, Option<Reopener>) {
        (self.0.engine.lock().take(), self.0.opener.lock().take())
    }
}

impl Drop for FileOwner {
    fn drop(&mut self) {
        if self.0.is_retired.load(Ordering::Acquire) {
            return;
        }
        // Wait for a concurrent reopening, and prevent later ones.
        let _ = self.0.opened.get_or_init(|| Err(closed_error()));
        *self.0.opener.lock() = None;
        *self.0.engine.lock() = None;
    }
}

impl LazyEngine {
    /// Opens the file for writing.
    fn open(&mut self) -> Result<&mut dyn TreeEngine, EngineError> {
        if let LazyEngine::Closed(FileOwner(closed)) = self {
            closed.open()?;
            let engine = closed.engine.lock().take();
            *self = LazyEngine::Open(engine.expect("reopening stores the engine for the owner"));
        }
        match self {
            LazyEngine::Open(engine) => Ok(&mut **engine),
            LazyEngine::Closed(_) => unreachable!("the file was just opened"),
        }
    }
}

impl TreeEngine for LazyEngine {
    fn snapshot(&self) -> Arc<dyn ReadSnapshot> {
        match self {
            LazyEngine::Open(engine) => engine.snapshot(),
            LazyEngine::Closed(FileOwner(closed)) => closed.clone(),
        }
    }

    fn has_readers(&self) -> bool {
        match self {
            LazyEngine::Open(engine) => engine.has_readers(),
            LazyEngine::Closed(FileOwner(closed)) => Arc::strong_count(closed) > IDLE_SNAPSHOT_REFS,
        }
    }

    fn has_outgrown_cache(&self) -> bool {
        match self {
            LazyEngine::Open(engine) => engine.has_outgrown_cache(),
            LazyEngine::Closed(_) => false,
        }
    }

    fn close(self: Box<Self>) -> Reopener {
        let owner = match *self {
            LazyEngine::Open(engine) => return engine.close(),
            LazyEngine::Closed(owner) => owner,
        };
        // Taking the engine drops the owner, and with it the snapshot, before the file is closed.
        match owner.take() {
            (Some(engine), _) => engine.close(),
            (None, Some(opener)) => opener,
            (None, None) => Box::new(|| Err(closed_error())),
        }
    }

    fn retire(self: Box<Self>) {
        match *self {
            LazyEngine::Open(engine) => engine.retire(),
            LazyEngine::Closed(owner) => owner.0.is_retired.store(true, Ordering::Release),
        }
    }

    fn block_checksums(&self) -> Vec<u32> {
        match self {
            LazyEngine::Open(engine) => engine.block_checksums(),
            LazyEngine::Closed(FileOwner(closed)) => {
                // If the file cannot be opened, no checksums are known.
                let _ = closed.open();
                closed.engine.lock().as_ref().map(|engine| engine.block_checksums()).unwrap_or_default()
            }
        }
    }

    fn flush(&mut self, frozen: &FrozenState) -> Result<Arc<dyn ReadSnapshot>, EngineError> {
        self.open()?.flush(frozen)
    }

    fn free_pages(&mut self) -> Result<(), EngineError> {
        self.open()?.free_pages()
    }

    fn sweep(&mut self, from: Option<&Key>) -> Result<SweepResult, EngineError> {
        self.open()?.sweep(from)
    }
}
