//! Writes a run in one pass over sorted rows.
//!
//! The writer holds one group of blocks per section, one output buffer, and a root entry per group. It creates its file
//! only when the output is too large to be stored inline. It can be paused between any two rows, and moved to another
//! thread.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_machine::disk::{Disk, DiskFile};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::VALUE_MAX_BYTES;

use super::block::{Block, BlockBuilder};
use super::description::RunDescription;
use super::error::RunError;
use super::filter::{self, KeyHash};
use super::format::{
    self, BLOCK_MAX_BYTES, FORMAT, FORMAT_WITHOUT_OUTLINES, Footer, Handle, Outline, SHARED_BLOCK_MAX_BYTES,
    Section, TRAILER_BYTES,
};
use super::row::Row;
use super::run::RunSource;

/// How a run is laid out. Readers need none of these options.
#[derive(Clone, Copy, Debug)]
pub struct WriterOptions {
    /// The maximum size of a data block before compression, unless it has only one row.
    pub block_bytes: usize,
    /// Data blocks per index and filter. A group of large rows ends earlier, at twice the usual size.
    pub group_blocks: usize,
    /// Whether to compress data blocks.
    pub compress: bool,
    /// Whether to write format 2, whose indexes outline the large rows.
    pub outlines: bool,
    /// A run below this size gets no file.
    pub inline_bytes: usize,
    /// The file is written in multiples of this size. Aligned pieces are faster to hash and to encrypt.
    pub write_bytes: usize,
}

/// A run that is being written. After an error, drop the writer and remove its file, unless the file existed before.
pub struct RunWriter {
    options: WriterOptions,
    /// Indexed by [`Section`].
    sections: [SectionWriter; 2],
    output: Output,
    description: RunDescription,
    last_key: Vec<u8>,
    /// `None` before the first row.
    last_stamp: Option<Timestamp>,
}

#[derive(Default)]
struct SectionWriter {
    block: BlockBuilder,
    /// The finished blocks of the current group. They are written together, so that a scan of one section reads
    /// sequentially.
    group: Vec<Block>,
    group_bytes: usize,
    /// The keys of the current group. Empty in the older section, which has no filters.
    keys: Vec<KeyHash>,
    root: BlockBuilder,
    blocks_written: u64,
}

/// The buffered end of the file.
struct Output {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    salt: u64,
    buffer: Vec<u8>,
    /// Bytes in the file. They precede the buffer, and have been hashed.
    written: u64,
    written_back: u64,
    hasher: blake3::Hasher,
}

impl Default for WriterOptions {
    fn default() -> WriterOptions {
        WriterOptions {
            block_bytes: 4 << 10,
            group_blocks: 128,
            compress: false,
            outlines: false,
            inline_bytes: 64 << 10,
            write_bytes: 256 << 10,
        }
    }
}

impl RunWriter {
    /// Starts a run. `path` must not exist, and `salt` must be a new random number.
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf, salt: u64, options: WriterOptions) -> RunWriter {
        assert!(options.block_bytes <= SHARED_BLOCK_MAX_BYTES, "readers expect one row in a larger block");
        let hasher = blake3::Hasher::new();
        RunWriter {
            options,
            sections: Default::default(),
            output: Output {
                disk,
                path,
                file: None,
                salt,
                buffer: Vec::new(),
                written: 0,
                written_back: 0,
                hasher,
            },
            description: RunDescription {
                salt,
                is_compressed: options.compress,
                ..RunDescription::default()
            },
            last_key: Vec::new(),
            last_stamp: None,
        }
    }

    /// Adds a version. Keys must ascend, and the timestamps of one key must descend.
    ///
    /// # Errors
    /// `InvalidInput` if the row is out of order or too large. `Io` if the file cannot be created or written.
    pub fn add(&mut self, row: Row<'_>) -> Result<(), RunError> {
        if row.key.len() > usize::from(u16::MAX)
            || row.value.is_some_and(|value| value.len() > VALUE_MAX_BYTES)
        {
            return Err(RunError::InvalidInput("a key or a value is too large"));
        }
        let section = match self.last_stamp {
            Some(stamp) if row.sort_key() <= (&self.last_key[..], Reverse(stamp)) => {
                return Err(RunError::InvalidInput("the rows are out of order"));
            }
            Some(_) if row.key == self.last_key => Section::Older,
            Some(_) => Section::Newest,
            None => {
                self.description.first_key = Bytes::copy_from_slice(row.key);
                Section::Newest
            }
        };
        let writer = &mut self.sections[section as usize];
        if writer.block.bytes_with(&row) > self.options.block_bytes {
            writer.end_block();
            if writer.is_group_full(&self.options) {
                writer.end_group(&mut self.output, &self.options)?;
                self.output.write_aligned(&self.options)?;
            }
        }
        writer.block.add(&row);
        if section == Section::Newest {
            writer.keys.push(KeyHash::of(row.key));
            row.key.clone_into(&mut self.last_key);
        }
        self.last_stamp = Some(row.stamp);
        self.description.count(section, &row);
        Ok(())
    }

    /// Bytes of the keys and values in the newest section so far, by which a caller can decide to start another run.
    pub fn newest_bytes(&self) -> u64 {
        self.description.newest.bytes
    }

    /// Passes the bytes that were written since the last call to the device. Long work calls this after each step, so
    /// that the final sync does not delay the syncs of the log.
    ///
    /// # Errors
    /// `Sync`.
    pub fn write_back(&mut self) -> Result<(), RunError> {
        let Output { file, written, written_back, .. } = &mut self.output;
        if let Some(file) = file.as_ref().filter(|_| *written_back < *written) {
            file.write_back(*written_back..*written).map_err(RunError::Sync)?;
            *written_back = *written;
        }
        Ok(())
    }

    /// Completes the run. If it has a file, that file is synced, but its directory is not.
    ///
    /// # Errors
    /// Those of [`RunWriter::add`], and `Sync`.
    pub fn finish(self) -> Result<(RunSource, RunDescription), RunError> {
        let RunWriter { options, mut sections, mut output, mut description, last_key, .. } = self;
        for section in &mut sections {
            section.end_block();
            section.end_group(&mut output, &options)?;
        }
        let format = if options.outlines { FORMAT } else { FORMAT_WITHOUT_OUTLINES };
        let mut footer = Footer { roots: Default::default(), salt: output.salt, format };
        for (section, handle) in sections.iter_mut().zip(&mut footer.roots) {
            if let Some(root) = section.root.finish() {
                *handle = output.append(&root, false)?;
            }
        }
        footer.encode(&mut output.buffer);
        description.newest.blocks = sections[Section::Newest as usize].blocks_written;
        description.older.blocks = sections[Section::Older as usize].blocks_written;
        description.last_key = last_key.into();
        description.file_bytes = output.len();
        let source = if output.is_inline(&options) {
            output.hasher.update(&output.buffer);
            RunSource::Inline(output.buffer.into_boxed_slice().into())
        } else {
            output.write(output.buffer.len())?.sync_data().map_err(RunError::Sync)?;
            RunSource::File { disk: output.disk, path: output.path }
        };
        description.hash = Bytes::copy_from_slice(output.hasher.finalize().as_bytes());
        Ok((source, description))
    }
}

impl SectionWriter {
    fn end_block(&mut self) {
        if let Some(block) = self.block.finish() {
            self.group_bytes += block.as_bytes().len();
            self.group.push(block);
        }
    }

    fn is_group_full(&self, options: &WriterOptions) -> bool {
        self.group.len() >= options.group_blocks
            || self.group_bytes >= 2 * options.group_blocks * options.block_bytes
    }

    /// Appends the finished blocks, their index and their filter to the output.
    fn end_group(&mut self, output: &mut Output, options: &WriterOptions) -> Result<(), RunError> {
        let mut builder = BlockBuilder::default();
        for block in self.group.drain(..) {
            let is_outlined = options.outlines && block.as_bytes().len() > options.block_bytes;
            let outline = Outline::of(block.last_row()).filter(|_| is_outlined);
            add_entry(&mut builder, &block, &[output.append(&block, options.compress)?], outline);
            self.blocks_written += 1;
        }
        self.group_bytes = 0;
        let Some(index) = builder.finish() else { return Ok(()) };
        let mut handles = vec![output.append(&index, false)?];
        if !self.keys.is_empty() {
            builder.add(&Row::plain(&[], Timestamp::ZERO, &filter::build(&self.keys)));
            handles.push(output.append(&builder.finish().expect("a row was added"), false)?);
            self.keys.clear();
        }
        add_entry(&mut self.root, &index, &handles, None);
        Ok(())
    }
}

/// Adds the entry for `child` to an index or a root.
fn add_entry(parent: &mut BlockBuilder, child: &Block, handles: &[Handle], outline: Option<Outline<'_>>) {
    let mut value = Vec::new();
    handles.iter().for_each(|handle| handle.encode(&mut value));
    if let Some(outline) = outline {
        outline.encode(&mut value);
    }
    let last = child.last_row();
    parent.add(&Row::plain(last.key, last.stamp, &value));
}

impl Output {
    fn len(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    fn is_inline(&self, options: &WriterOptions) -> bool {
        self.len() < options.inline_bytes as u64
    }

    fn append(&mut self, block: &Block, compress: bool) -> Result<Handle, RunError> {
        if block.as_bytes().len() + TRAILER_BYTES > BLOCK_MAX_BYTES {
            return Err(RunError::InvalidInput("a block exceeds the size that readers accept"));
        }
        let offset = self.len();
        format::encode_block(block, self.salt, offset, compress, &mut self.buffer);
        Ok(Handle { offset, bytes: (self.len() - offset) as u32 })
    }

    /// Writes as many whole pieces as the buffer holds, unless the run may still be stored inline.
    fn write_aligned(&mut self, options: &WriterOptions) -> Result<(), RunError> {
        let bytes = self.buffer.len() - self.buffer.len() % options.write_bytes.max(1);
        if bytes > 0 && !self.is_inline(options) {
            self.write(bytes)?;
        }
        Ok(())
    }

    /// Moves the first `bytes` of the buffer to the file, and returns the file.
    fn write(&mut self, bytes: usize) -> Result<&dyn DiskFile, RunError> {
        let file = match self.file.take() {
            Some(file) => file,
            // An existing name may be a hard link to the run of another shard.
            None => self.disk.create_new(&self.path).map_err(RunError::Io)?,
        };
        let file = self.file.insert(file);
        file.write_at(self.written, &self.buffer[..bytes]).map_err(RunError::Io)?;
        self.hasher.update(&self.buffer[..bytes]);
        self.buffer.drain(..bytes);
        self.written += bytes as u64;
        Ok(&**file)
    }
}
