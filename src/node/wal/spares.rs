//! Segment recycling and preallocation: manages the files that can become the next segment, which are old
//! segments without live entries and one preallocated file.
//!
//! Filling a segment-sized file with zeros keeps the disk busy for a long time, and writers would have to
//! wait. The next segment is therefore preallocated in the background, in chunks, while the current segment
//! is written. After each chunk the task pauses for as long as the chunk took, which leaves half of the
//! disk's time to the log. If no file is ready when a segment is needed, the committer creates a small one.
//! If there is no space for that at startup, it uses a ballast file ([`super::ballast`]).
//!
//! Prefilling with zeros pays off when many small batches are synced. When a shard is being copied in batches
//! of megabytes, the zeros would be half of all disk writes. In that case the segment's space is allocated
//! without writing zeros, if the file system supports it.
//!
//! Guarantees: a file that is handed out is durable, including its zeros. Old segments are removed in order,
//! so the segments that remain after a crash have no gaps. Relies on startup removing all files whose names
//! begin with `spare-`.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use nodenomad_machine::disk::{Disk, is_out_of_space};
use nodenomad_net::exec::Exec;

use super::ballast::Ballast;
use super::zeros;

/// Name of a file that is created while writers wait for it.
const ON_DEMAND_FILE: &str = "spare-now";
/// Name of a file that is preallocated in the background.
const PREALLOCATED_FILE: &str = "spare-ahead";

/// A file that holds no needed data.
pub struct SpareFile {
    pub path: PathBuf,
    pub bytes: u64,
}

/// The pool of spare files. Only the committer accesses it.
pub struct SparePool {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The normal size of a segment.
    segment_bytes: u64,
    /// Old segments that can be reused, oldest first.
    old: VecDeque<SpareFile>,
    /// Available only while the log is being opened.
    ballast: Option<Arc<Ballast>>,
    /// Sends preallocation requests. Dropping it stops the background task.
    request_sender: mpsc::Sender<()>,
    preallocated: Arc<Mutex<Option<PathBuf>>>,
}

impl SparePool {
    pub fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        segment_bytes: u64,
        old: VecDeque<SpareFile>,
        ballast: Arc<Ballast>,
        exec: Exec,
    ) -> SparePool {
        let (request_sender, requests) = mpsc::channel(1);
        let preallocated = Arc::default();
        let preallocator = Preallocator { disk: disk.clone(), dir: dir.clone(), bytes: segment_bytes, exec };
        exec.spawn(preallocator.run(requests, Arc::clone(&preallocated)));
        SparePool { disk, dir, segment_bytes, old, ballast: Some(ballast), request_sender, preallocated }
    }

    /// Records that the log is open. The remaining ballast is kept for the next startup.
    pub fn finish_startup(&mut self) {
        self.ballast = None;
    }

    /// Whether a file of the normal segment size is ready.
    pub fn is_ready(&self) -> bool {
        self.old.iter().any(|spare| spare.bytes == self.segment_bytes) || self.preallocated.lock().is_some()
    }

    /// Requests preallocation of a file in the background. This is harmless if one is already being
    /// preallocated.
    pub fn request_preallocation(&self) {
        // A full channel means that a request is already pending. A closed channel means that the process is
        // exiting.
        let _ = self.request_sender.try_send(());
    }

    /// Adds an old segment without live entries. It must be newer than all segments added before.
    pub fn add(&mut self, spare: SpareFile) {
        self.old.push_back(spare);
    }

    /// The number of old segments.
    pub fn old_count(&self) -> usize {
        self.old.len()
    }

    /// Removes the oldest spares in excess of `keep`, but at most `max` of them.
    pub fn shrink(&mut self, keep: usize, max: usize) -> io::Result<()> {
        for _ in 0..self.old.len().saturating_sub(keep).min(max) {
            self.remove_oldest()?;
        }
        Ok(())
    }

    /// Returns a file for the next segment. If none is ready, creates one of `small_bytes`. For large batches
    /// (`is_bulk`), creates one of the normal size instead if its space can be allocated without writing.
    pub fn take(&mut self, small_bytes: u64, is_bulk: bool) -> io::Result<PathBuf> {
        while let Some(oldest) = self.old.front() {
            if oldest.bytes == self.segment_bytes {
                return Ok(self.old.pop_front().expect("the queue is not empty").path);
            }
            // The file is a small segment that was created on demand, or it is damaged.
            self.remove_oldest()?;
        }
        if let Some(path) = self.preallocated.lock().take() {
            return Ok(path);
        }
        if is_bulk && let Ok(path) = self.create_on_demand(self.segment_bytes, zeros::reserve) {
            return Ok(path);
        }
        match self.create_on_demand(small_bytes, zeros::create) {
            Err(error) if is_out_of_space(&error) => {
                let ballast = self.ballast.as_ref().and_then(|ballast| ballast.take(small_bytes));
                ballast
                    .inspect(|_| {
                        tracing::warn!("the disk is full; using a ballast file as a write-ahead log segment")
                    })
                    .ok_or(error)
            }
            result => result,
        }
    }

    fn create_on_demand(
        &self,
        bytes: u64,
        make: fn(&dyn Disk, &Path, u64) -> io::Result<()>,
    ) -> io::Result<PathBuf> {
        let path = self.dir.join(ON_DEMAND_FILE);
        let result = make(&*self.disk, &path, bytes).and_then(|()| self.disk.sync_dir(&self.dir));
        if result.is_err() {
            // Best effort: a partial file must not occupy space that the fallback needs.
            let _ = self.disk.remove(&path);
        }
        result.map(|()| path)
    }

    /// Removes the oldest spare. Each removal is synced separately, so the segments that remain after a crash
    /// have no gaps.
    fn remove_oldest(&mut self) -> io::Result<()> {
        if let Some(oldest) = self.old.pop_front() {
            self.disk.remove(&oldest.path)?;
            self.disk.sync_dir(&self.dir)?;
        }
        Ok(())
    }
}

/// The background task that preallocates segment files.
struct Preallocator {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    bytes: u64,
    exec: Exec,
}

impl Preallocator {
    async fn run(self, mut requests: mpsc::Receiver<()>, ready: Arc<Mutex<Option<PathBuf>>>) {
        while requests.recv().await.is_some() {
            if ready.lock().is_some() {
                continue;
            }
            match self.preallocate(&requests).await {
                Ok(path) => *ready.lock() = path,
                // The committer will create a segment when it needs one, and will see the error then.
                Err(error) => tracing::warn!(%error, "cannot preallocate a write-ahead log segment"),
            }
        }
    }

    /// Preallocates a file. Returns `None` if the log was dropped in the meantime.
    async fn preallocate(&self, requests: &mpsc::Receiver<()>) -> io::Result<Option<PathBuf>> {
        let path = self.dir.join(PREALLOCATED_FILE);
        let (disk, name) = (self.disk.clone(), path.clone());
        let file = self.exec.blocking(move || disk.open_direct(&name, true)).await?;
        let (mut at, bytes) = (0, self.bytes);
        while at < bytes {
            if requests.is_closed() {
                return Ok(None);
            }
            let (file, begin) = (file.clone(), Instant::now());
            let chunk = move || {
                zeros::fill_chunk(&*file, at, bytes).and_then(|chunk| file.sync_data().map(|()| chunk))
            };
            at += self.exec.blocking(chunk).await?;
            tokio::time::sleep(begin.elapsed()).await;
        }
        let (disk, dir) = (self.disk.clone(), self.dir.clone());
        self.exec.blocking(move || disk.sync_dir(&dir)).await?;
        Ok(Some(path))
    }
}
