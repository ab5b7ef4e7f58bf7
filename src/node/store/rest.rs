//! A store at rest: its file is closed until somebody needs it.
//!
//! redb keeps what was read and written of each file, up to tens of MiB, and has no other way to let go of
//! it. Hundreds of shards that nobody uses would hold that for ever.
//!
//! A file that has outgrown its cache ([`super::cache`]) is closed and opened again at once, behind a flush.
//!
//! Closing and opening a file takes some syncs. Who looks at what the store says of itself does not wait for
//! them: only who reads rows of this file does, or writes them.
//!
//! Promises: what the store holds is as it was. Does not decide when; a file that was opened stays open.
//! Relies on being woken before anybody reads on a thread that others need.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use nodenomad_model::evaluate::ShardState;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;

use super::engine::{Engine, EngineError, Frozen, History, Opener, Picture, Scan, Swept, UNREAD_HOLDERS};
use super::error::StoreError;
use super::handle::{Shared, Store};
use super::memtable::Memtable;
use super::place::{Place, Sweeps};
use super::record::Head;

/// Looks at whether somebody still reads a file before it is left as it is: to read one row takes less.
const READ_LOOKS: usize = 1000;

/// The picture of a file that is closed, which the first look at its rows opens.
struct Closed {
    head: Head,
    /// Locked while the file is being closed. `None`: it was opened, or has no owner any more.
    opener: Mutex<Option<Opener>>,
    opened: OnceLock<Result<Arc<dyn Picture>, EngineError>>,
    /// From when it was opened until somebody writes.
    engine: Mutex<Option<Box<dyn Engine>>>,
    /// The file has lost its name, and belongs to whoever has this picture.
    is_retired: AtomicBool,
}

/// The engine of a file that is closed until somebody writes.
enum Resting {
    Closed(Owner),
    Open(Box<dyn Engine>),
}

/// Whoever may write the file. Without one nobody may open it, but where it was left to its readers.
struct Owner(Arc<Closed>);

fn closed() -> EngineError {
    EngineError::Disk("the file is closed".into())
}

impl Closed {
    fn new(head: Head) -> Arc<Closed> {
        let (opener, opened, engine) = (Mutex::default(), OnceLock::new(), Mutex::default());
        Arc::new(Closed { head, opener, opened, engine, is_retired: AtomicBool::new(false) })
    }

    fn open(&self) -> Result<&dyn Picture, EngineError> {
        let opened = self.opened.get_or_init(|| {
            let opener = self.opener.lock().take();
            let engine = opener.ok_or_else(closed)?()?;
            let picture = engine.picture();
            *self.engine.lock() = Some(engine);
            Ok(picture)
        });
        match opened {
            Ok(picture) => Ok(&**picture),
            Err(EngineError::Damaged(why)) => Err(EngineError::Damaged(why.clone())),
            Err(EngineError::Disk(error)) => Err(EngineError::Disk(error.to_string().into())),
        }
    }
}

impl Picture for Closed {
    fn head(&self) -> &Head {
        &self.head
    }

    fn is_closed(&self) -> bool {
        self.opened.get().is_none()
    }

    fn state(&self) -> Result<ShardState, EngineError> {
        self.open()?.state()
    }

    fn inherited(&self) -> Result<Memtable, EngineError> {
        self.open()?.inherited()
    }

    fn get(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, EngineError> {
        self.open()?.get(key, at)
    }

    fn replaced(&self, key: &Key, at: Timestamp) -> Result<Option<Version>, EngineError> {
        self.open()?.replaced(key, at)
    }

    fn scan<'a>(&'a self, range: &KeyRange, reverse: bool) -> Result<Scan<'a>, EngineError> {
        self.open()?.scan(range, reverse)
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError> {
        self.open()?.changed_since(range, since)
    }

    fn history<'a>(&'a self, range: &KeyRange) -> Result<Vec<History<'a>>, EngineError> {
        self.open()?.history(range)
    }
}

impl Owner {
    /// What there is instead of the file.
    fn take(self) -> (Option<Box<dyn Engine>>, Option<Opener>) {
        (self.0.engine.lock().take(), self.0.opener.lock().take())
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if self.0.is_retired.load(Ordering::Acquire) {
            return;
        }
        // Whoever is just opening it does so first.
        let _ = self.0.opened.get_or_init(|| Err(closed()));
        *self.0.opener.lock() = None;
        *self.0.engine.lock() = None;
    }
}

impl Resting {
    /// Opens the file, to write it.
    fn open(&mut self) -> Result<&mut dyn Engine, EngineError> {
        if let Resting::Closed(Owner(closed)) = self {
            closed.open()?;
            let engine = closed.engine.lock().take();
            *self = Resting::Open(engine.expect("whoever opens it leaves it for the owner"));
        }
        match self {
            Resting::Open(engine) => Ok(&mut **engine),
            Resting::Closed(_) => unreachable!("it was opened"),
        }
    }
}

impl Engine for Resting {
    fn picture(&self) -> Arc<dyn Picture> {
        match self {
            Resting::Open(engine) => engine.picture(),
            Resting::Closed(Owner(closed)) => closed.clone(),
        }
    }

    fn is_read(&self) -> bool {
        match self {
            Resting::Open(engine) => engine.is_read(),
            Resting::Closed(Owner(closed)) => Arc::strong_count(closed) > UNREAD_HOLDERS,
        }
    }

    fn has_outgrown_cache(&self) -> bool {
        match self {
            Resting::Open(engine) => engine.has_outgrown_cache(),
            Resting::Closed(_) => false,
        }
    }

    fn close(self: Box<Self>) -> Opener {
        let owner = match *self {
            Resting::Open(engine) => return engine.close(),
            Resting::Closed(owner) => owner,
        };
        // Its picture goes first.
        match owner.take() {
            (Some(engine), _) => engine.close(),
            (None, Some(opener)) => opener,
            (None, None) => Box::new(|| Err(closed())),
        }
    }

    fn retire(self: Box<Self>) {
        match *self {
            Resting::Open(engine) => engine.retire(),
            Resting::Closed(owner) => owner.0.is_retired.store(true, Ordering::Release),
        }
    }

    fn sums(&self) -> Vec<u32> {
        match self {
            Resting::Open(engine) => engine.sums(),
            Resting::Closed(Owner(closed)) => {
                // If it cannot be opened nothing is known of it.
                let _ = closed.open();
                closed.engine.lock().as_ref().map(|engine| engine.sums()).unwrap_or_default()
            }
        }
    }

    fn flush(&mut self, frozen: &Frozen) -> Result<Arc<dyn Picture>, EngineError> {
        self.open()?.flush(frozen)
    }

    fn inherit(&mut self, rows: &[wire::Row], frozen: &Frozen) -> Result<Arc<dyn Picture>, EngineError> {
        self.open()?.inherit(rows, frozen)
    }

    fn settle(&mut self) -> Result<(), EngineError> {
        self.open()?.settle()
    }

    fn sweep(&mut self, from: Option<&Key>) -> Result<Swept, EngineError> {
        self.open()?.sweep(from)
    }
}

impl Store {
    /// Closes its file until somebody needs it, if nobody reads it, a sweep would find nothing, and
    /// `is_unused` still says so once nobody writes it.
    ///
    /// # Errors
    /// `Closed`; `Failed` if a write has failed before.
    pub async fn rest(&self, is_unused: impl Fn() -> bool + Send + 'static) -> Result<(), StoreError> {
        if self.shared.seen.read().picture.is_closed() {
            return Ok(());
        }
        let mut place = self.shared.place.clone().lock_owned().await;
        self.shared.check_usable()?;
        let shared = self.shared.clone();
        self.shared.exec.blocking(move || if is_unused() { shared.rest(&mut place) } else { Ok(()) }).await
    }

    /// Has its file opened if it is closed: else whoever reads the first row would wait for a disk on a
    /// thread that others need.
    pub async fn wake(&self) {
        let picture = {
            let seen = self.shared.seen.read();
            if !seen.picture.is_closed() {
                return;
            }
            seen.picture.clone()
        };
        let shared = self.shared.clone();
        self.shared.exec.blocking(move || shared.wake(&picture)).await;
    }
}

impl Shared {
    fn wake(&self, picture: &Arc<dyn Picture>) {
        let Err(error) = picture.state() else { return };
        // If the store has closed meanwhile, or has another file, that is no fault.
        if !self.closed.load(Ordering::Acquire) && Arc::ptr_eq(picture, &self.seen.read().picture) {
            let error = match error {
                EngineError::Damaged(_) => self.sort(error),
                EngineError::Disk(_) => self.fail(error),
            };
            tracing::error!(shard = %self.shard, %error, "a file that was closed cannot be opened again");
        }
    }

    fn rest(&self, place: &mut Place) -> Result<(), StoreError> {
        let may_be_swept = self.seen.read().picture.head().may_be_swept();
        if matches!(place.sweeps, Sweeps::Futile) || !may_be_swept {
            self.close_file(place, 1)?;
        }
        Ok(())
    }

    /// To be called behind a flush. If somebody reads the file all the time, the next one tries again.
    pub(super) fn fit_cache(&self, place: &mut Place) -> Result<(), StoreError> {
        let is_outgrown = place.engine.as_ref().is_some_and(|engine| engine.has_outgrown_cache());
        if is_outgrown && self.close_file(place, READ_LOOKS)? {
            let picture = self.seen.read().picture.clone();
            self.wake(&picture);
        }
        Ok(())
    }

    /// Closes the file until somebody needs it. False if somebody read it at each of so many looks.
    fn close_file(&self, place: &mut Place, looks: usize) -> Result<bool, StoreError> {
        let engine = place.engine.take().ok_or(StoreError::Closed)?;
        // Nobody begins to read while this is locked.
        let mut seen = self.seen.write();
        let is_unread = || {
            std::hint::spin_loop();
            !engine.is_read()
        };
        if !(0..looks).any(|_| is_unread()) {
            place.engine = Some(engine);
            return Ok(false);
        }
        let closed = Closed::new(seen.picture.head().clone());
        // Whoever reads from here on waits until it is closed.
        let mut opener = closed.opener.lock();
        let old = std::mem::replace(&mut seen.picture, closed.clone());
        drop(seen);
        drop(old);
        *opener = Some(engine.close());
        drop(opener);
        place.engine = Some(Box::new(Resting::Closed(Owner(closed))));
        Ok(true)
    }
}
