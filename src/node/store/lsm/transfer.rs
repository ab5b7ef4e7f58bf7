//! File streaming: a snapshot is sent as its manifest and the bytes of its run files, without decoding any row.
//!
//! The sender pins the files, so it needs no copy and delays no flush. Only the receiver verifies each file's hash,
//! while it writes the file under a number of its own. The sender looks for damage after a rejection.
//!
//! Complete files are *staged*: they stay for some time, so that a repeated
//! transfer skips them. Finally the receiver writes a redb file with the manifest, whose renaming installs the snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use nodenomad_machine::disk::DiskFile;
use nodenomad_model::wire;
use nodenomad_net::fault::ExtraBug;
use nodenomad_runs::{HashCheck, ReadMode, Run, RunDescription, RunError};

use super::directory::{Reservation, RunDirectory};
use super::engine::RunEngine;
use super::manifest::{Manifest, StoredPartition};
use super::snapshot::RunSnapshot;
use crate::backend::CorruptionFlag;
use crate::engine::{BoxError, EngineError};
use crate::record::FileHeader;

/// How long received files are kept after the last one arrived.
const STAGED_TIMEOUT: Duration = Duration::from_secs(600);

/// Everything in a snapshot but its files.
#[derive(Clone, PartialEq, prost::Message)]
struct SentManifest {
    #[prost(message, required, tag = "1")]
    header: FileHeader,
    #[prost(message, required, tag = "2")]
    state: wire::ShardState,
    #[prost(message, repeated, tag = "3")]
    partitions: Vec<StoredPartition>,
}

/// The files of a snapshot that remain to be sent, in the order of their first appearance in the manifest.
pub struct OutgoingFiles {
    waiting: VecDeque<Arc<Run>>,
    /// The bytes of the first waiting file that have been read.
    offset: u64,
    /// The files that have been read completely. They are no longer pinned.
    sent: Vec<Weak<Run>>,
}

/// The complete files of the last incoming snapshot, by hash.
#[derive(Default)]
pub struct StagedRuns {
    runs: BTreeMap<Bytes, (u64, Arc<Run>)>,
    changed_at: Option<Instant>,
}

/// A snapshot that is being received.
pub struct IncomingFiles {
    directory: Arc<RunDirectory>,
    staged: Arc<Mutex<StagedRuns>>,
    sent: SentManifest,
    /// The files that this replica has, with their local numbers, by hash.
    received: BTreeMap<Bytes, (u64, Arc<Run>)>,
    /// The other files, each with its position among all files.
    missing: VecDeque<(usize, RunDescription)>,
    current: Option<IncomingFile>,
}

struct IncomingFile {
    reservation: Reservation,
    file: Arc<dyn DiskFile>,
    check: HashCheck,
    /// The range whose writeback was started last.
    writing_back: Range<u64>,
}

impl OutgoingFiles {
    /// Returns the encoded manifest of a snapshot, and its files.
    pub fn new(snapshot: &RunSnapshot, state: wire::ShardState) -> (Bytes, OutgoingFiles) {
        let manifest = snapshot.manifest();
        let sent =
            SentManifest { header: snapshot.header().clone(), state, partitions: manifest.to_stored() };
        let waiting = manifest.files().map(|one| one.file().clone()).collect();
        (sent.encode_to_vec().into(), OutgoingFiles { waiting, offset: 0, sent: Vec::new() })
    }

    /// The size of the files that have not been read completely.
    pub fn waiting_bytes(&self) -> u64 {
        self.waiting.iter().map(|run| run.description().file_bytes).sum()
    }

    /// Keeps only the files at these positions. Call this before the first chunk.
    pub fn select(&mut self, positions: &[usize]) {
        let wanted = BTreeSet::from_iter(positions);
        let all = std::mem::take(&mut self.waiting).into_iter().enumerate();
        self.waiting = all.filter(|(position, _)| wanted.contains(position)).map(|(_, run)| run).collect();
    }

    /// Reads the next bytes of one file, without verifying them. Returns their number, or 0 after the last file.
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<usize, RunError> {
        let Some(run) = self.waiting.front() else { return Ok(0) };
        let file_bytes = run.description().file_bytes;
        let bytes = (file_bytes - self.offset).min(buffer.len() as u64) as usize;
        run.read_into(self.offset, &mut buffer[..bytes], ReadMode::Bulk)?;
        self.offset += bytes as u64;
        if self.offset == file_bytes {
            self.sent.push(Arc::downgrade(run));
            self.waiting.pop_front();
            self.offset = 0;
        }
        Ok(bytes)
    }

    /// The files that have been read completely and that the store still uses, the last one first.
    pub fn into_sent(self) -> impl Iterator<Item = Arc<Run>> {
        self.sent.into_iter().rev().filter_map(|run| run.upgrade())
    }
}

impl IncomingFile {
    /// Starts the writeback of the bytes up to `end`, and waits only for the previous one. The device then works while
    /// further bytes arrive, and a sync of the log queues behind two steps at most.
    fn write_back(&mut self, end: u64) -> io::Result<()> {
        let next = self.writing_back.end..end;
        self.file.start_write_back(next.clone())?;
        let previous = std::mem::replace(&mut self.writing_back, next);
        if previous.is_empty() { Ok(()) } else { self.file.write_back(previous) }
    }
}

impl StagedRuns {
    /// Releases the files if no transfer has added one for a long time.
    pub fn expire(&mut self) {
        if self.changed_at.is_some_and(|at| at.elapsed() > STAGED_TIMEOUT) {
            *self = StagedRuns::default();
        }
    }
}

impl IncomingFiles {
    /// Starts to receive the files of an encoded manifest. Releases the staged files that it does not list.
    pub fn new(
        manifest: &[u8],
        directory: Arc<RunDirectory>,
        staged: Arc<Mutex<StagedRuns>>,
    ) -> Result<IncomingFiles, BoxError> {
        let sent = SentManifest::decode(manifest)?;
        for run in sent.partitions.iter().flat_map(|partition| &partition.stack) {
            let mut check = HashCheck::default();
            check.add(run.inline.as_deref().unwrap_or_default());
            if run.inline.is_some() && !check.matches(&run.description) {
                return Err("an inline run has the wrong hash".into());
            }
        }
        let earlier = std::mem::take(&mut staged.lock().runs);
        let mut received = BTreeMap::new();
        let mut missing = VecDeque::new();
        let mut seen = BTreeSet::new();
        let runs = sent.partitions.iter().flat_map(|partition| &partition.stack);
        for (position, run) in runs.filter(|run| run.inline.is_none() && seen.insert(run.number)).enumerate()
        {
            match earlier.get(&run.description.hash) {
                Some(file) => _ = received.insert(run.description.hash.clone(), file.clone()),
                None => missing.push_back((position, run.description.clone())),
            }
        }
        let incoming = IncomingFiles { directory, staged, sent, received, missing, current: None };
        incoming.stage();
        Ok(incoming)
    }

    /// The position and the size of each file that is still needed.
    pub fn missing(&self) -> impl Iterator<Item = (usize, u64)> {
        self.missing.iter().map(|(position, description)| (*position, description.file_bytes))
    }

    /// Writes the next bytes of the missing files.
    ///
    /// # Errors
    /// `InvalidInput` if the bytes differ from those that the manifest describes.
    pub fn write(&mut self, mut chunk: &[u8]) -> Result<(), RunError> {
        while !chunk.is_empty() {
            let Some((_, description)) = self.missing.front() else {
                return Err(RunError::InvalidInput("the snapshot has more bytes than its manifest lists"));
            };
            let mut current = self.current.take().map_or_else(|| self.start_file(), Ok)?;
            let offset = current.check.bytes();
            let (part, rest) =
                chunk.split_at((description.file_bytes - offset).min(chunk.len() as u64) as usize);
            current.file.write_at(offset, part).map_err(RunError::Io)?;
            current.check.add(part);
            chunk = rest;
            let end = current.check.bytes();
            if end == description.file_bytes {
                self.end_file(current)?;
                continue;
            }
            if end - current.writing_back.end >= self.directory.write_back_bytes() {
                current.write_back(end).map_err(RunError::Sync)?;
            }
            self.current = Some(current);
        }
        Ok(())
    }

    /// Writes the manifest with the local numbers to a new redb file at `path`.
    pub fn finish(self, path: &Path, corruption: &CorruptionFlag) -> Result<(), EngineError> {
        self.stage();
        let IncomingFiles { directory, sent, received, .. } = self;
        let SentManifest { header, state, mut partitions } = sent;
        for run in partitions.iter_mut().flat_map(|partition| &mut partition.stack) {
            run.number = match (&run.inline, received.get(&run.description.hash)) {
                (Some(_), _) => directory.reserve().number,
                (None, Some((number, _))) => *number,
                (None, None) => return Err(EngineError::Damaged("a file of the snapshot is missing".into())),
            };
        }
        let manifest = Manifest::load(partitions, &directory)?;
        RunEngine::create((&directory, path), corruption, (header, &state), manifest).map(drop)
    }

    fn start_file(&self) -> Result<IncomingFile, RunError> {
        let reservation = self.directory.reserve();
        let path = self.directory.path_of(reservation.number);
        let file = self.directory.disk.create_new(&path).map_err(RunError::Io)?;
        Ok(IncomingFile { reservation, file, check: HashCheck::default(), writing_back: 0..0 })
    }

    fn end_file(
        &mut self,
        IncomingFile { reservation, file, check, .. }: IncomingFile,
    ) -> Result<(), RunError> {
        let (_, description) = self.missing.pop_front().expect("a file is written only while one is missing");
        if !check.matches(&description) && !ExtraBug::ReceivedRunNotVerified.is_planted() {
            return Err(RunError::InvalidInput("a file of the snapshot has the wrong hash"));
        }
        file.sync_data().map_err(RunError::Sync)?;
        let number = reservation.number;
        let hash = description.hash.clone();
        let run = self.directory.open(number, self.directory.file(number), description)?;
        self.received.insert(hash, (number, run));
        self.stage();
        Ok(())
    }

    fn stage(&self) {
        *self.staged.lock() = StagedRuns { runs: self.received.clone(), changed_at: Some(Instant::now()) };
    }
}
