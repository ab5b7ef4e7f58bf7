//! The run files in a replica's directory: their numbers, and their removal by reference counting.
//!
//! The durable manifest holds a reference to each of its runs. So do readers, compactions and transfers. A file without
//! references is therefore unused, and that includes the leftovers of a crash. Numbers are not reused while the store is
//! open.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use nodenomad_machine::disk::{Disk, is_out_of_descriptors};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::fault::ExtraBug;
use nodenomad_runs::policy::Policy;
use nodenomad_runs::{
    CacheOptions, ReadContext, Run, RunCache, RunDescription, RunError, RunSource, RunWriter, WriterOptions,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use crate::backend::CorruptionFlag;
use crate::engine::EngineError;
use crate::tracking::permanent_keys::PermanentKeyTable;

/// The suffix of run files.
pub const RUN_SUFFIX: &str = ".run";
/// Indexes and filters get the cache size divided by this.
const INDEX_SHARE_DIVISOR: u64 = 2;
/// The cache of permanent keys gets the cache size divided by this, out of the share of the indexes.
const KEY_SHARE_DIVISOR: u64 = 16;
const KEY_SHARE_MAX_BYTES: u64 = 32 << 20;
/// Client reads that wait for the disk at the same time, per node. Prefetching has the same limit.
const DISK_READS_MAX: usize = 64;
/// The bytes of all unfinished run files of a node that the device has not accepted yet. A sync of the log can queue
/// behind them.
const UNSYNCED_MAX_BYTES: u64 = 4 << 20;

/// The resources and sizes that the runs of all stores of a node share.
#[derive(Clone, Debug)]
pub struct RunOptions {
    pub cache: Arc<RunCache>,
    pub permanent_keys: Arc<PermanentKeyTable>,
    /// Bounds the threads on which client reads wait for the disk.
    pub disk_reads: Arc<Semaphore>,
    /// The same for prefetching, which must not queue behind client reads, because writes wait for it.
    pub prefetch_reads: Arc<Semaphore>,
    pub layout: RunLayout,
    /// Notified when any of the stores has new runs, so that a compaction may be due.
    pub changed: Arc<Notify>,
    /// Each file that is being written holds a weak reference to this, so that they can be counted.
    pub writers: Arc<()>,
}

/// Sizes that never change a result. Tests shrink them, so that a few rows cross every bound.
#[derive(Clone, Copy, Debug)]
pub struct RunLayout {
    pub writer: WriterOptions,
    pub policy: Policy,
    /// About this many keys of a flush are looked up, to estimate how much the flush replaces.
    pub sample_keys: usize,
    /// The most bytes of rows in one step of a compaction, and between two write-backs.
    pub step_bytes: u64,
}

/// The run files of one replica.
pub struct RunDirectory {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
    pub layout: RunLayout,
    context: ReadContext,
    files: Mutex<Files>,
    writers: Arc<()>,
}

#[derive(Default)]
struct Files {
    next_number: u64,
    holders: BTreeMap<u64, Holder>,
}

/// What keeps a file from being removed.
enum Holder {
    Reserved(Weak<()>),
    Open(Weak<Run>),
}

/// The number of a file that is being written. Hold it until the run is open.
pub struct Reservation {
    pub number: u64,
    _token: Arc<()>,
    _writer: Weak<()>,
}

impl RunOptions {
    /// Options with caches of `cache_bytes` in all, and at most `descriptors` open run files.
    pub fn new(cache_bytes: u64, descriptors: usize) -> RunOptions {
        let key_bytes = (cache_bytes / KEY_SHARE_DIVISOR).min(KEY_SHARE_MAX_BYTES);
        let index_bytes = cache_bytes / INDEX_SHARE_DIVISOR - key_bytes;
        let data_bytes = cache_bytes - index_bytes - key_bytes;
        let cache = CacheOptions { data_bytes, index_bytes, descriptors };
        RunOptions {
            cache: RunCache::new(cache),
            permanent_keys: PermanentKeyTable::new(key_bytes),
            disk_reads: Arc::new(Semaphore::new(DISK_READS_MAX)),
            prefetch_reads: Arc::new(Semaphore::new(DISK_READS_MAX)),
            layout: RunLayout::default(),
            changed: Arc::default(),
            writers: Arc::default(),
        }
    }
}

impl Default for RunLayout {
    fn default() -> RunLayout {
        RunLayout {
            // Inline runs stay in memory, and a node can have thousands of replicas.
            writer: WriterOptions { inline_bytes: 16 << 10, ..WriterOptions::default() },
            policy: Policy::default(),
            sample_keys: 4096,
            step_bytes: 1 << 20,
        }
    }
}

impl RunDirectory {
    /// Takes charge of the run files in `path`. Each counts as unused until it is opened.
    pub fn new(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: &RunOptions,
        corruption: &CorruptionFlag,
    ) -> io::Result<Arc<RunDirectory>> {
        let mut files = Files::default();
        for name in disk.list(path)? {
            if let Some(number) = name.strip_suffix(RUN_SUFFIX).and_then(|number| number.parse().ok()) {
                files.adopt(number);
            }
        }
        let context = ReadContext { cache: options.cache.clone(), corruption: corruption.shared() };
        let files = Mutex::new(files);
        let (layout, writers) = (options.layout, options.writers.clone());
        Ok(Arc::new(RunDirectory { disk, path: path.to_owned(), layout, context, files, writers }))
    }

    /// How many bytes a file may grow by between two write-backs: its part of the node's limit.
    pub fn write_back_bytes(&self) -> u64 {
        self.layout.step_bytes.min(UNSYNCED_MAX_BYTES / Arc::weak_count(&self.writers).max(1) as u64)
    }

    /// Takes charge of a file that was linked into the directory. It counts as unused until it is opened.
    pub fn adopt(&self, number: u64) {
        self.files.lock().adopt(number);
    }

    pub fn has_files(&self) -> bool {
        !self.files.lock().holders.is_empty()
    }

    pub fn path_of(&self, number: u64) -> PathBuf {
        self.path.join(format!("{number}{RUN_SUFFIX}"))
    }

    pub fn reserve(&self) -> Reservation {
        let token = Arc::new(());
        let mut files = self.files.lock();
        let number = files.next_number;
        files.skip(number);
        files.holders.insert(number, Holder::Reserved(Arc::downgrade(&token)));
        Reservation { number, _token: token, _writer: Arc::downgrade(&self.writers) }
    }

    /// Starts a new run. `now` distinguishes it from an earlier file with the same name.
    pub fn create(&self, now: Timestamp, options: WriterOptions) -> (Reservation, RunWriter) {
        let reservation = self.reserve();
        let path = self.path_of(reservation.number);
        let mut hasher = blake3::Hasher::new();
        hasher.update(path.as_os_str().as_encoded_bytes()).update(&now.0.to_le_bytes());
        let mut salt = [0; size_of::<u64>()];
        hasher.finalize_xof().fill(&mut salt);
        (reservation, RunWriter::new(self.disk.clone(), path, u64::from_le_bytes(salt), options))
    }

    /// Opens another replica's run under a new number, through a hard link if it has a file.
    pub fn link(&self, run: &Run) -> Result<(u64, Arc<Run>), RunError> {
        let reservation = self.reserve();
        let number = reservation.number;
        let RunSource::File { path, .. } = run.source() else {
            return Ok((number, run.linked(run.source().clone(), &self.context)));
        };
        self.disk.link(path, &self.path_of(number)).map_err(RunError::Io)?;
        let linked = run.linked(self.file(number), &self.context);
        self.files.lock().holders.insert(number, Holder::Open(Arc::downgrade(&linked)));
        Ok((number, linked))
    }

    /// The location of the file with this number.
    pub fn file(&self, number: u64) -> RunSource {
        RunSource::File { disk: self.disk.clone(), path: self.path_of(number) }
    }

    /// Opens a run, unless it is open already.
    pub fn open(
        &self,
        number: u64,
        source: RunSource,
        description: RunDescription,
    ) -> Result<Arc<Run>, RunError> {
        let known = match self.files.lock().holders.get(&number) {
            Some(Holder::Open(run)) => run.upgrade(),
            _ => None,
        };
        if let Some(run) = known {
            return match run.description().hash == description.hash {
                true => Ok(run),
                false => Err(RunError::Damaged(format!("two different runs have the number {number}"))),
            };
        }
        let has_file = matches!(source, RunSource::File { .. });
        let run = Run::open(source, description, &self.context)?;
        let mut files = self.files.lock();
        files.skip(number);
        if has_file {
            files.holders.insert(number, Holder::Open(Arc::downgrade(&run)));
        }
        Ok(run)
    }

    /// Removes the files without references. The caller must ensure that the durable manifest is in memory, which is
    /// not so after a failed commit or after closing. A file that cannot be removed stays for the next call.
    pub fn remove_unused(&self, is_listed: impl Fn(u64) -> bool) -> Result<(), EngineError> {
        let is_unused = |number: u64, holder: &Holder| match holder {
            Holder::Reserved(token) => token.strong_count() == 0,
            Holder::Open(_) if ExtraBug::PinnedRunRemoved.is_planted() => !is_listed(number),
            Holder::Open(run) => run.strong_count() == 0,
        };
        let unused: Vec<(u64, Holder)> =
            self.files.lock().holders.extract_if(.., |number, holder| is_unused(*number, holder)).collect();
        let mut has_removed = false;
        for (number, holder) in unused {
            assert!(!is_listed(number), "the manifest holds a reference to each of its runs");
            match self.disk.remove(&self.path_of(number)) {
                Ok(()) => has_removed = true,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(path = %self.path_of(number).display(), %error, "cannot remove an unused run");
                    self.files.lock().holders.insert(number, holder);
                }
            }
        }
        // A file system may keep the space until the removal is durable, and a full disk causes no further commit.
        if has_removed { self.sync_names() } else { Ok(()) }
    }

    /// Makes the creation and the removal of files durable.
    pub fn sync_names(&self) -> Result<(), EngineError> {
        if ExtraBug::RunNamesNotSynced.is_planted() {
            return Ok(());
        }
        self.disk.sync_dir(&self.path).map_err(|error| match is_out_of_descriptors(&error) {
            true => EngineError::Exhausted(error),
            false => EngineError::Disk(error.into()),
        })
    }
}

impl Files {
    fn adopt(&mut self, number: u64) {
        self.skip(number);
        self.holders.insert(number, Holder::Reserved(Weak::new()));
    }

    fn skip(&mut self, number: u64) {
        self.next_number = self.next_number.max(number.saturating_add(1));
    }
}
