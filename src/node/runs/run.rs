//! An open run: verified reads of its blocks through the caches.
//!
//! Only the two roots stay in memory.

use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use nodenomad_machine::disk::{Disk, DiskFile, is_out_of_descriptors, newer_format_error};

use super::block::Block;
use super::cache::{BlockCache, RunCache, RunId};
use super::description::RunDescription;
use super::error::{Malformed, RunError};
use super::filter::{self, KeyHash};
use super::format::{self, FOOTER_BYTES, FORMAT, Footer, Handle, Outline, Section};
use super::row::Row;

/// Where the bytes of a run are.
#[derive(Clone)]
pub enum RunSource {
    File {
        disk: Arc<dyn Disk>,
        path: PathBuf,
    },
    /// A small run, which the caller stores in its manifest.
    Inline(Bytes),
}

/// What the runs of one replica share.
#[derive(Clone)]
pub struct ReadContext {
    pub cache: Arc<RunCache>,
    /// Set whenever a run reports damage, so that the replica is replaced even if a caller drops the error.
    pub corruption: Arc<AtomicBool>,
}

/// How a read obtains blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// Through the block cache, waiting for the disk if necessary.
    Cached,
    /// Through the block cache. Fails with [`RunError::WouldBlock`] instead of opening a file or waiting for the disk.
    NonBlocking,
    /// Without the block cache, for work that reads each block once. Forward scans read ahead.
    Bulk,
}

/// An open run. Dropping it closes its descriptor.
pub struct Run {
    pub(crate) id: RunId,
    source: RunSource,
    description: RunDescription,
    /// Indexed by [`Section`].
    roots: [Option<Block>; 2],
    context: ReadContext,
}

impl Run {
    /// Opens a run, and verifies its length, its footer and its roots. Other blocks are verified when they are read.
    ///
    /// # Errors
    /// `Damaged` if the file is missing, corrupt or not the described one. `Io` if it cannot be read, or has a newer
    /// format.
    pub fn open(
        source: RunSource,
        description: RunDescription,
        context: &ReadContext,
    ) -> Result<Arc<Run>, RunError> {
        Run::open_sections(source, description, context, &[Section::Newest, Section::Older])
    }

    /// Like [`Run::open`], but the other sections appear empty.
    pub(crate) fn open_sections(
        source: RunSource,
        description: RunDescription,
        context: &ReadContext,
        sections: &[Section],
    ) -> Result<Arc<Run>, RunError> {
        let id = context.cache.new_run_id();
        let mut run = Run { id, source, description, roots: [None, None], context: context.clone() };
        let footer = run.read_footer()?;
        for section in sections.iter().map(|section| *section as usize) {
            let root = footer.roots[section];
            if root != Handle::default() {
                run.roots[section] = Some(run.block(root, &context.cache.indexes, ReadMode::Bulk)?);
            }
        }
        Ok(Arc::new(run))
    }

    /// Opens the same file under another name, without reading it again.
    pub fn linked(&self, source: RunSource, context: &ReadContext) -> Arc<Run> {
        Arc::new(Run {
            id: context.cache.new_run_id(),
            source,
            description: self.description.clone(),
            roots: self.roots.clone(),
            context: context.clone(),
        })
    }

    pub fn description(&self) -> &RunDescription {
        &self.description
    }

    pub fn source(&self) -> &RunSource {
        &self.source
    }

    fn read_footer(&self) -> Result<Footer, RunError> {
        let expected = self.description.file_bytes;
        let actual = match &self.source {
            RunSource::File { disk, path } => {
                let bytes = self.descriptor(&**disk, path, ReadMode::Bulk).and_then(|file| file.len());
                bytes.map_err(|error| self.classify(error))?
            }
            RunSource::Inline(bytes) => bytes.len() as u64,
        };
        if actual != expected {
            return Err(self.damaged(format_args!("it has {actual} bytes instead of {expected}")));
        }
        let offset = actual.saturating_sub(FOOTER_BYTES as u64);
        let stored = self.read(offset..actual, ReadMode::Bulk)?;
        let footer = Footer::decode(&stored).map_err(|why| self.malformed(offset, why))?;
        match footer.format {
            _ if footer.salt != self.description.salt => Err(self.damaged("it holds a different run")),
            1..=FORMAT => Ok(footer),
            0 => Err(self.damaged("it has no format number")),
            _ => Err(RunError::Io(newer_format_error())),
        }
    }

    pub(crate) fn may_contain(
        &self,
        group: Row<'_>,
        hash: KeyHash,
        mode: ReadMode,
    ) -> Result<bool, RunError> {
        let handle = Handle::all_in(group).nth(1).ok_or_else(|| self.damaged("a group has no filter"))?;
        let block = self.block(handle, &self.context.cache.indexes, mode)?;
        let bits = block.row(0).value.unwrap_or_default();
        filter::may_contain(bits, hash).map_err(|why| self.malformed(handle.offset, why))
    }

    pub(crate) fn root(&self, section: Section) -> Option<&Block> {
        self.roots[section as usize].as_ref()
    }

    /// The block that an entry of a root refers to.
    pub(crate) fn index_block(&self, entry: Row<'_>, mode: ReadMode) -> Result<Block, RunError> {
        self.check_child(entry, self.child(entry, &self.context.cache.indexes, mode)?)
    }

    /// The block that an entry of an index refers to.
    pub(crate) fn data_block(&self, entry: Row<'_>, mode: ReadMode) -> Result<Block, RunError> {
        self.check_data(entry, self.child(entry, &self.context.cache.data, mode)?)
    }

    fn child(&self, entry: Row<'_>, cache: &BlockCache, mode: ReadMode) -> Result<Block, RunError> {
        self.block(self.handle(entry)?, cache, mode).inspect(Block::prefetch)
    }

    /// Checks what readers conclude from an index entry without reading its data block.
    pub(crate) fn check_data(&self, entry: Row<'_>, block: Block) -> Result<Block, RunError> {
        let differs = |outline| Outline::of(block.last_row()) != Some(outline);
        if format::has_single_row(entry)
            && (block.rows() > 1 || Outline::in_entry(entry).is_some_and(differs))
        {
            return Err(self.damaged("a large row does not match its index entry"));
        }
        self.check_child(entry, block)
    }

    /// Checks that a block ends as its parent's entry says, which every seek relies on.
    fn check_child(&self, entry: Row<'_>, child: Block) -> Result<Block, RunError> {
        match child.last_row().sort_key() == entry.sort_key() {
            true => Ok(child),
            false => Err(self.damaged("a block does not match its index entry")),
        }
    }

    pub(crate) fn handle(&self, entry: Row<'_>) -> Result<Handle, RunError> {
        Handle::all_in(entry).next().ok_or_else(|| self.damaged("an index entry refers to no block"))
    }

    pub(crate) fn range_of(&self, handle: Handle) -> Result<Range<u64>, RunError> {
        handle.range_within(self.description.file_bytes).map_err(|why| self.malformed(handle.offset, why))
    }

    fn block(&self, handle: Handle, cache: &BlockCache, mode: ReadMode) -> Result<Block, RunError> {
        let cache = (mode != ReadMode::Bulk).then_some(cache);
        if let Some(block) = cache.and_then(|cache| cache.get(self.id, handle.offset)) {
            return Ok(block);
        }
        let block = self.decode(handle.offset, self.read(self.range_of(handle)?, mode)?)?;
        if let Some(cache) = cache {
            cache.insert(self.id, handle.offset, &block);
        }
        Ok(block)
    }

    pub(crate) fn decode(&self, offset: u64, stored: Bytes) -> Result<Block, RunError> {
        format::decode_block(stored, self.description.salt, offset).map_err(|why| self.malformed(offset, why))
    }

    /// Reads bytes without verifying them. The range must be within the described length.
    pub(crate) fn read(&self, range: Range<u64>, mode: ReadMode) -> Result<Bytes, RunError> {
        // Also for an inline run, because a cached slice would keep the whole run alive.
        let mut buffer = vec![0; (range.end - range.start) as usize];
        self.read_into(range.start, &mut buffer, mode)?;
        Ok(buffer.into())
    }

    /// Fills `buffer` from `offset` on, without verifying the bytes. They must be within the described length.
    ///
    /// # Errors
    /// `Damaged` if the bytes are unreadable. Also `Io` and `WouldBlock`.
    pub fn read_into(&self, offset: u64, buffer: &mut [u8], mode: ReadMode) -> Result<(), RunError> {
        let (disk, path) = match &self.source {
            RunSource::File { disk, path } => (disk, path),
            RunSource::Inline(bytes) => {
                let start = offset as usize;
                buffer.copy_from_slice(&bytes[start..start + buffer.len()]);
                return Ok(());
            }
        };
        let file = self.descriptor(&**disk, path, mode).map_err(|error| self.classify(error))?;
        let read = match mode {
            ReadMode::NonBlocking => file.try_read_at(offset, buffer),
            ReadMode::Cached | ReadMode::Bulk => file.read_at(offset, buffer),
        };
        read.map_err(|error| self.classify(error))
    }

    fn descriptor(&self, disk: &dyn Disk, path: &Path, mode: ReadMode) -> io::Result<Arc<dyn DiskFile>> {
        let descriptors = &self.context.cache.descriptors;
        if let Some(file) = descriptors.get(&self.id) {
            return Ok(file);
        }
        if mode == ReadMode::NonBlocking {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let file = match disk.open(path, false) {
            // A failed read would stop the replica, so the other runs give up their descriptors.
            Err(error) if is_out_of_descriptors(&error) => {
                descriptors.clear();
                disk.open(path, false)?
            }
            file => file?,
        };
        descriptors.insert(self.id, file.clone());
        Ok(file)
    }

    fn classify(&self, error: io::Error) -> RunError {
        use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof, WouldBlock};
        match error.kind() {
            WouldBlock => RunError::WouldBlock,
            NotFound | UnexpectedEof | InvalidData => self.damaged(error),
            // An unreadable sector.
            _ if error.raw_os_error() == Some(libc::EIO) => self.damaged(error),
            _ => RunError::Io(error),
        }
    }

    fn malformed(&self, offset: u64, Malformed(why): Malformed) -> RunError {
        self.damaged(format_args!("{why}, at byte {offset}"))
    }

    /// Sets the corruption flag, and returns the error.
    pub(crate) fn damaged(&self, cause: impl Display) -> RunError {
        self.context.corruption.store(true, Ordering::Release);
        RunError::Damaged(match &self.source {
            RunSource::File { path, .. } => format!("the run file {} is damaged: {cause}", path.display()),
            RunSource::Inline(_) => format!("an inline run is damaged: {cause}"),
        })
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        // The space of a removed file is freed only when its last descriptor is closed.
        self.context.cache.descriptors.remove(&self.id);
    }
}
